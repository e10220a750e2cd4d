//! The announcement of new file sizes to the mounts that have those files open (docs/design/overview.md).

use holdfast_types::{InodeId, LogIndex};
use serde::{Deserialize, Serialize};

/// The most files in one announcement. An estimate: far more than other hosts extend within a round trip.
pub const GROWN_FILES_MAX: usize = 4096;

/// The files that a session has open, and whose sizes have changed since its last confirmation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// The index of the newest of those changes. The session confirms them by naming it in its next request.
    pub through: LogIndex,
    /// Each file with its current size. At most [`GROWN_FILES_MAX`].
    pub sizes: Vec<(InodeId, u64)>,
}

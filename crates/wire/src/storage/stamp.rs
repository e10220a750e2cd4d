//! Stamps, by which a storage node validates a mount's disk cache. Feature level 5.
//!
//! Every change of a chunk gives it a new stamp, and no stamp returns: operation numbers rise with the epoch, and a metadata
//! restore makes the epochs leap. Each primary also skips a random number of counts, because a cluster that is installed
//! again or rolled back as a whole repeats its epochs. Members may have different stamps for the same content, for example after a resync.

use holdfast_types::{OpNumber, SnapshotNumber};
use serde::{Deserialize, Serialize};

/// Names the content of a chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// The layer of the version that is read. A snapshot and its clones share it until one of them changes the chunk.
    pub layer: SnapshotNumber,
    /// The last operation on that version.
    pub number: OpNumber,
    /// Its length in bytes.
    pub length: u32,
}

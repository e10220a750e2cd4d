//! Stores the newest revocations beside the data. A restore of the metadata service learns from them which credentials,
//! hosts and signing keys have ended after its backup, even if every node has restarted since.
//!
//! ```text
//! .revocations:  "HFREV001" | crc32 of the rest | the revocations (codec)
//! ```

use crate::kept::witnessed::{Witnessed, WitnessedFile};
use crate::kept::{Format, KeptFile};
use holdfast_types::MapVersion;
use holdfast_wire::revocations::Revocations;
use std::sync::Arc;

/// The file in each of a node's disk directories.
pub(crate) type RevocationsFile = WitnessedFile<Revocations>;

impl Witnessed for Revocations {
    const FILE: KeptFile<Self> = KeptFile::new(".revocations", Format::Sealed(b"HFREV001"));

    fn version(&self) -> MapVersion {
        self.version
    }
}

impl RevocationsFile {
    /// Keeps the newer revocations. Returns when the cores may confirm them.
    pub async fn take(self: &Arc<Self>, sent: Revocations) {
        let keep_newer = |known: &mut Revocations| {
            let is_newer = sent.version > known.version;
            if is_newer {
                *known = sent;
            }
            is_newer
        };
        self.change(keep_newer).await;
    }
}

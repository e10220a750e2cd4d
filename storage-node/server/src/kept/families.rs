//! Stores the newest families beside the data. A restore of the metadata service learns from them which snapshots and
//! volumes were deleted or rolled back after its backup, even if every node has restarted since.
//!
//! ```text
//! .families:  "HFFAM001" | crc32 of the rest | the families (codec)
//! ```

use crate::kept::witnessed::{Witnessed, WitnessedFile};
use crate::kept::{Format, KeptFile};
use holdfast_types::MapVersion;
use holdfast_wire::family::Family;
use holdfast_wire::inventory::KnownFamilies;
use holdfast_wire::map::MapUpdate;
use std::sync::Arc;

/// The file in each of a node's disk directories.
pub(crate) type FamiliesFile = WitnessedFile<KnownFamilies>;

impl Witnessed for KnownFamilies {
    const FILE: KeptFile<Self> = KeptFile::new(".families", Format::Sealed(b"HFFAM001"));

    fn version(&self) -> MapVersion {
        self.version
    }
}

impl FamiliesFile {
    /// Follows an update of the map. Returns when the cores may overwrite and delete versions for it.
    pub async fn take(self: &Arc<Self>, update: &MapUpdate, changed: &[Family]) {
        self.change(|known| known.follow(update, changed)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::VolumeId;
    use holdfast_wire::map::ClusterMap;

    #[tokio::test]
    async fn the_families_outlast_a_restart_although_one_disk_is_away() {
        let disk = tempfile::tempdir().expect("a directory");
        let directories = vec![disk.path().join("away"), disk.path().to_path_buf()];
        let file = Arc::new(FamiliesFile::open(directories.clone()));
        let update = MapUpdate::Full(ClusterMap { version: MapVersion(7), ..ClusterMap::default() }.into());
        file.take(&update, &[Family::of(VolumeId(1))]).await;
        file.saved.subscribe().wait_for(|saved| *saved == MapVersion(7)).await.expect("saved");
        let stored = FamiliesFile::open(directories).newest();
        assert_eq!((stored.families.len(), stored), (1, file.newest()));
    }
}

//! Notices when a disk that did not open deserves another try, such as one that is mounted after the node's start.
//!
//! A try restarts the node in its process, which interrupts the other disks. So it needs a change at the disk's path:
//! another directory or file system, new permission to write, or the operator's consent. Other files that appear in
//! the directory do not count, because an operator may still be copying a store there.

use crate::blank;
use crate::config::DiskConfig;
use holdfast_types::DiskId;
use holdfast_types::limits::NODE_HEARTBEAT;
use rustix::fs::Access;
use std::os::unix::fs::MetadataExt;

/// What is at a disk's path, or at its nearest ancestor if the path does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PathState {
    device: u64,
    inode: u64,
    is_writable: bool,
    has_consent: bool,
}

impl PathState {
    fn of(disk: &DiskConfig) -> Option<Self> {
        let (path, found) = disk.path.ancestors().find_map(|path| Some((path, path.metadata().ok()?)))?;
        Some(Self {
            device: found.dev(),
            inode: found.ino(),
            is_writable: found.is_dir() && rustix::fs::access(path, Access::WRITE_OK).is_ok(),
            has_consent: blank::has_consent(disk),
        })
    }
}

/// The path of one disk, as it was last seen.
pub(crate) struct PathWatch {
    disk: DiskConfig,
    seen: Option<PathState>,
}

impl PathWatch {
    /// Call it before the attempt to open the disk, so that a mount during that attempt counts as a change.
    pub fn new(disk: &DiskConfig) -> Self {
        Self { disk: disk.clone(), seen: PathState::of(disk) }
    }

    pub fn disk_id(&self) -> DiskId {
        self.disk.disk_id()
    }

    /// Whether the path has changed since the last look, so that the disk may open now. Blocks on I/O.
    fn has_arrived(&mut self, is_new: bool) -> bool {
        let before = std::mem::replace(&mut self.seen, PathState::of(&self.disk));
        // An unmount must not move a new disk to the file system below.
        let is_same_device = self.seen.map(|state| state.device) == before.map(|state| state.device);
        self.seen != before
            && self.seen.is_some_and(|state| state.is_writable)
            && ((is_new && is_same_device) || !blank::is_doubtful(&self.disk))
    }

    /// Waits until the disk may open. A disk that `is_new` needs no consent for an empty directory.
    pub async fn arrival(mut self, is_new: bool) -> DiskId {
        loop {
            tokio::time::sleep_until(holdfast_rpc::next_beat(NODE_HEARTBEAT)).await;
            // A hung disk must not block the runtime.
            match tokio::task::spawn_blocking(move || (self.has_arrived(is_new), self)).await {
                Ok((true, watch)) => return watch.disk_id(),
                Ok((false, watch)) => self = watch,
                // The runtime is ending.
                Err(_) => return std::future::pending().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk_store::IDENTITY_FILE;
    use std::fs;

    #[test]
    fn a_disk_arrives_once_for_each_change_and_not_during_a_copy() {
        let folder = tempfile::tempdir().unwrap();
        let (path, aside) = (folder.path().join("disk"), folder.path().join("aside"));
        fs::create_dir(&aside).unwrap();
        let mut watch = PathWatch::new(&DiskConfig::new(1, path.clone(), None));
        fs::create_dir(&path).unwrap();
        assert!(!watch.has_arrived(false), "a bare mount point");
        fs::write(path.join(IDENTITY_FILE), "").unwrap();
        assert!(!watch.has_arrived(false), "the first file of a copy");
        fs::rename(&path, &aside).unwrap();
        assert!(!watch.has_arrived(false), "nothing");
        fs::rename(&aside, &path).unwrap();
        assert!(watch.has_arrived(false), "a whole directory");
        assert!(!watch.has_arrived(false), "the same one");
        fs::rename(path.join(IDENTITY_FILE), path.join("new-disk")).unwrap();
        assert!(watch.has_arrived(false), "the operator's consent");
    }
}

//! Stores the node's newest cluster map beside the data. If the metadata service is lost and restored from a backup,
//! even nodes that have restarted since can report which disks held each group.
//!
//! ```text
//! .cluster-map:  "HFMAP001" | crc32 of the rest | the map (codec)
//! ```
//! * It is written when views or homes change, not for every session, and at most once a second. The last changes
//!   before a crash may be missing. A restore detects that from operations of later epochs on the disks.
//! * It is best effort. The node continues if the file is corrupt or cannot be written, and retries a failed write.

use crate::kept::{Format, KeptFile};
use holdfast_types::{MapVersion, prng};
use holdfast_wire::map::ClusterMap;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

const FILE: KeptFile<ClusterMap> = KeptFile::new(".cluster-map", Format::Sealed(b"HFMAP001"));
/// Minimum interval between writes.
const PAUSE: Duration = Duration::from_secs(1);

/// Delay before a failed write is retried.
const AGAIN: Duration = Duration::from_secs(30);

/// The map file in each of a node's disk directories, and the pending write.
pub(crate) struct MapFile {
    directories: Vec<PathBuf>,
    pending: Mutex<Pending>,
    /// Serializes writes, so that an older map never overwrites a newer one.
    writing: Mutex<()>,
    news: Notify,
}

#[derive(Default)]
struct Pending {
    /// Hash of the relevant parts of the last map taken.
    sum: u64,
    map: Option<Arc<ClusterMap>>,
    /// Directories where the write failed. `None` before the first attempt, which writes to all.
    left: Option<Vec<PathBuf>>,
}

impl MapFile {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories, pending: Mutex::default(), writing: Mutex::default(), news: Notify::new() }
    }

    /// The newest stored map, or version 0 if there is none.
    pub fn read(&self) -> ClusterMap {
        let kept = self.directories.iter().filter_map(|directory| FILE.read(directory));
        kept.max_by_key(|map| map.version).unwrap_or_default()
    }

    /// Queues a map for writing if its relevant parts have changed.
    pub fn take(&self, map: &ClusterMap) {
        let sum = sum(map);
        let mut pending = self.pending.lock();
        if map.version != MapVersion(0) && pending.sum != sum {
            *pending = Pending { sum, map: Some(Arc::new(map.clone())), left: None };
            self.news.notify_one();
        }
    }

    /// Writes queued maps forever.
    pub async fn run(self: Arc<Self>) {
        let mut written = true;
        loop {
            if written {
                self.news.notified().await;
            } else {
                let _ = tokio::time::timeout(AGAIN, self.news.notified()).await;
            }
            let file = Arc::clone(&self);
            // A hung disk must not block the runtime.
            written = tokio::task::spawn_blocking(move || file.write_pending()).await.unwrap_or(false);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Writes the queued map. Returns whether nothing is left to retry.
    pub fn write_pending(&self) -> bool {
        let _writing = self.writing.lock();
        let pending = || self.pending.lock();
        let (map, left) = {
            let mut pending = pending();
            (pending.map.take(), pending.left.take())
        };
        let Some(map) = map else { return true };
        let mut failed = Vec::new();
        for directory in left.as_ref().unwrap_or(&self.directories) {
            if let Err(error) = FILE.replace(directory, &map) {
                // Warn once per map.
                if left.is_none() {
                    tracing::warn!(directory = %directory.display(), %error, "cannot save the cluster map in this directory; will retry");
                }
                failed.push(directory.clone());
            }
        }
        let written = failed.is_empty();
        let mut pending = pending();
        if !written && pending.map.is_none() {
            pending.map = Some(map);
            pending.left = Some(failed);
        }
        written
    }
}

/// Whether the last map on a storage disk is that of an encrypted cluster.
pub fn was_encrypted(disk: &Path) -> bool {
    MapFile::new(vec![holdfast_datadir::store_of(disk)]).read().is_encrypted()
}

/// Hashes the views, homes, feature level, nodes, servers, replaced volumes, unmarked groups and encryption. Sessions change
/// constantly, and are irrelevant once the metadata service is lost.
fn sum(map: &ClusterMap) -> u64 {
    let epochs = map.groups().fold(0, |sum: u64, (_, view)| sum.wrapping_add(view.epoch.0));
    let homes = map.groups().flat_map(|(group, _)| map.homes_of(group));
    let homes = homes.fold(0, |sum: u64, (node, disk)| prng::mix(sum ^ node.0) ^ u64::from(disk.0));
    let nodes = map.nodes.keys().fold(homes, |sum, node| prng::mix(sum ^ node.0));
    let servers = map.servers.keys().fold(nodes, |sum, server| prng::mix(sum ^ server.0));
    // Every other break changes a view.
    let replaced = map.breaks.replaced.values().fold(servers, |sum, index| prng::mix(sum ^ index.0));
    // A restore marks the unmarked groups, which would undo the zeros that the operator has accepted since.
    let unmarked = prng::mix(replaced ^ map.unmarked.len() as u64);
    // A restore refuses a plain directory in an encrypted cluster.
    let encrypted = prng::mix(unmarked ^ u64::from(map.is_encrypted()));
    prng::mix(epochs) ^ prng::mix(encrypted ^ u64::from(map.feature_level))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{DiskId, Epoch, Incarnation, MemberId, NodeId, SessionId};
    use holdfast_wire::map::View;

    fn map(version: u64, epoch: u64) -> ClusterMap {
        let member = MemberId { node: NodeId(1), disk: DiskId(1), incarnation: Incarnation(1) };
        let view = View { epoch: Epoch(epoch), primary: member, in_sync: vec![member], syncing: Vec::new() };
        let homes = vec![vec![(NodeId(1), DiskId(1))]];
        ClusterMap { version: MapVersion(version), views: vec![view], homes, ..ClusterMap::default() }
    }

    #[test]
    fn the_newest_changed_map_is_saved_and_a_damaged_one_ignored() {
        let directories = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let file = MapFile::new(directories.iter().map(|directory| directory.path().into()).collect());
        assert_eq!(file.read(), ClusterMap::default());
        file.take(&ClusterMap::default());
        file.take(&map(5, 1));
        file.write_pending();
        assert_eq!(file.read(), map(5, 1));
        // A new session alone causes no write.
        file.take(&ClusterMap { session_newest: SessionId(9), ..map(6, 1) });
        file.write_pending();
        assert_eq!(file.read().version, MapVersion(5));
        file.take(&map(7, 2));
        file.take(&ClusterMap { homes: vec![vec![(NodeId(2), DiskId(1))]], ..map(8, 2) });
        file.write_pending();
        assert_eq!(file.read().version, MapVersion(8));
        for directory in &directories {
            let path = FILE.path(directory.path());
            let mut bytes = std::fs::read(&path).expect("kept in both");
            *bytes.last_mut().expect("not empty") ^= 1;
            std::fs::write(&path, bytes).expect("damaged");
        }
        assert_eq!(file.read(), ClusterMap::default());
    }

    #[test]
    fn a_failed_map_write_is_retried_unless_superseded() {
        let disks = tempfile::tempdir().expect("a directory");
        let [here, away] = ["here", "away"].map(|name| disks.path().join(name));
        std::fs::create_dir(&here).expect("made");
        let file = MapFile::new(vec![here.clone(), away.clone()]);
        file.take(&map(5, 1));
        assert!(!file.write_pending(), "one disk is away");
        assert_eq!(FILE.read(&here), Some(map(5, 1)));
        std::fs::create_dir(&away).expect("made");
        assert!(file.write_pending());
        assert_eq!(FILE.read(&away), Some(map(5, 1)));
        // A newer map replaces the unwritten one, and goes to all directories.
        std::fs::remove_dir_all(&away).expect("away");
        file.take(&map(6, 2));
        assert!(!file.write_pending());
        file.take(&map(7, 3));
        std::fs::create_dir(&away).expect("made");
        assert!(file.write_pending() && file.write_pending());
        assert_eq!([here, away].map(|disk| FILE.read(&disk)), [Some(map(7, 3)), Some(map(7, 3))]);
    }

    #[test]
    fn the_end_of_marking_and_a_replaced_volume_are_worth_a_write() {
        use holdfast_types::{GroupId, LogIndex, ShardId, VolumeId};
        let plain = map(1, 1);
        let unmarked = ClusterMap { unmarked: [(ShardId::VOLUMES, GroupId(0))].into(), ..plain.clone() };
        assert_ne!(sum(&unmarked), sum(&plain));
        let mut replaced = plain.clone();
        replaced.breaks.replaced.insert(VolumeId(1), LogIndex(1));
        assert_ne!(sum(&replaced), sum(&plain));
    }
}

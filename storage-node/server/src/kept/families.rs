//! Stores the newest families beside the data. A restore of the metadata service learns from them which snapshots and
//! volumes were deleted or rolled back after its backup, even if every node has restarted since.
//!
//! ```text
//! .families:  "HFFAM001" | crc32 of the rest | the families (codec)
//! ```
//! Invariant: a node stores a deletion or a rollback before its cores learn of it, because they then overwrite and
//! delete versions. It waits at most [`PATIENCE`] for that, since the other nodes store the same.

use crate::kept::{Format, KeptFile};
use holdfast_types::MapVersion;
use holdfast_wire::family::Family;
use holdfast_wire::inventory::KnownFamilies;
use holdfast_wire::map::MapUpdate;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const FILE: KeptFile<KnownFamilies> = KeptFile::new(".families", Format::Sealed(b"HFFAM001"));
/// How long a map waits for the first disk. By eye: many syncs, and far less than a node may be silent.
const PATIENCE: Duration = Duration::from_millis(300);

/// The file in each of a node's disk directories.
pub(crate) struct FamiliesFile {
    copies: Vec<FileCopy>,
    state: Mutex<State>,
    /// The newest version that is durable on some disk.
    saved: watch::Sender<MapVersion>,
}

struct FileCopy {
    directory: PathBuf,
    /// A write has yet to begin, so a hung disk holds at most two threads.
    is_queued: AtomicBool,
    /// Serializes writes, so that older families never overwrite newer ones.
    writing: Mutex<()>,
}

struct State {
    known: KnownFamilies,
    due: Due,
}

/// The last version that had to be saved, and until when maps wait for that.
#[derive(Clone, Copy)]
struct Due {
    version: MapVersion,
    deadline: Instant,
}

impl FamiliesFile {
    pub fn open(directories: Vec<PathBuf>) -> Self {
        let stored = directories.iter().filter_map(|directory| FILE.read(directory));
        let known = stored.max_by_key(|known: &KnownFamilies| known.version).unwrap_or_default();
        let copy = |directory| FileCopy { directory, is_queued: AtomicBool::new(false), writing: Mutex::default() };
        Self {
            copies: directories.into_iter().map(copy).collect(),
            saved: watch::Sender::new(known.version),
            state: Mutex::new(State { known, due: Due { version: MapVersion(0), deadline: Instant::now() } }),
        }
    }

    /// The families that were last read or taken.
    pub fn newest(&self) -> KnownFamilies {
        self.state.lock().known.clone()
    }

    /// Follows an update of the map. Returns when the cores may act on it.
    pub async fn take(self: &Arc<Self>, update: &MapUpdate, changed: &[Family]) {
        let Due { version, deadline } = {
            let mut state = self.state.lock();
            if state.known.follow(update, changed) {
                state.due = Due { version: state.known.version, deadline: Instant::now() + PATIENCE };
                for at in (0..self.copies.len()).filter(|at| !self.copies[*at].is_queued.swap(true, Ordering::AcqRel)) {
                    let file = Arc::clone(self);
                    tokio::task::spawn_blocking(move || file.write(&file.copies[at]));
                }
            }
            state.due
        };
        let mut saved = self.saved.subscribe();
        let _ = tokio::time::timeout_at(deadline, saved.wait_for(|saved| *saved >= version)).await;
    }

    fn write(&self, copy: &FileCopy) {
        let _writing = copy.writing.lock();
        copy.is_queued.store(false, Ordering::Release);
        let known = self.newest();
        if FILE.save(&copy.directory, &known) {
            self.saved.send_modify(|saved| *saved = known.version.max(*saved));
        }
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

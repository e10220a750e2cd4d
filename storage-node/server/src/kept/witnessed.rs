//! A record that a restore of the metadata service asks the storage nodes for, in each of a node's disk directories.
//!
//! Invariant: a node stores a change before its cores learn of it, because they then act on it and confirm it. It waits at
//! most [`PATIENCE`] for that, since the other nodes store the same.

use crate::kept::KeptFile;
use holdfast_types::MapVersion;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a map waits for the first disk. By eye: many syncs, and far less than a node may be silent.
const PATIENCE: Duration = Duration::from_millis(300);

/// A record that follows the map.
pub(crate) trait Witnessed: Clone + Default + Serialize + DeserializeOwned + Send + 'static {
    const FILE: KeptFile<Self>;

    /// The version of the map that it is as new as.
    fn version(&self) -> MapVersion;
}

/// The copies of one record.
pub(crate) struct WitnessedFile<T> {
    copies: Vec<FileCopy>,
    state: Mutex<State<T>>,
    /// The newest version that is durable on some disk.
    pub(super) saved: watch::Sender<MapVersion>,
}

struct FileCopy {
    directory: PathBuf,
    /// A write has yet to begin, so a hung disk holds at most two threads.
    is_queued: AtomicBool,
    /// Serializes writes, so that an older record never overwrites a newer one.
    writing: Mutex<()>,
}

struct State<T> {
    known: T,
    due: Due,
}

/// The last version that had to be saved, and until when maps wait for that.
#[derive(Clone, Copy)]
struct Due {
    version: MapVersion,
    deadline: Instant,
}

impl<T: Witnessed> WitnessedFile<T> {
    pub fn open(directories: Vec<PathBuf>) -> Self {
        let stored = directories.iter().filter_map(|directory| T::FILE.read(directory));
        let known = stored.max_by_key(T::version).unwrap_or_default();
        let copy = |directory| FileCopy { directory, is_queued: AtomicBool::new(false), writing: Mutex::default() };
        Self {
            copies: directories.into_iter().map(copy).collect(),
            saved: watch::Sender::new(known.version()),
            state: Mutex::new(State { known, due: Due { version: MapVersion(0), deadline: Instant::now() } }),
        }
    }

    /// The record that was last read or changed.
    pub fn newest(&self) -> T {
        self.state.lock().known.clone()
    }

    /// Applies `change`, which returns whether the result must be saved. Returns when the cores may act on it.
    pub(super) async fn change(self: &Arc<Self>, change: impl FnOnce(&mut T) -> bool) {
        let Due { version, deadline } = {
            let mut state = self.state.lock();
            if change(&mut state.known) {
                state.due = Due { version: state.known.version(), deadline: Instant::now() + PATIENCE };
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
        if T::FILE.save(&copy.directory, &known) {
            self.saved.send_modify(|saved| *saved = known.version().max(*saved));
        }
    }
}

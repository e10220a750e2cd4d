//! Where the kernel has each directory: its parent and its name there.
//!
//! The kernel keeps a directory's place for as long as a process works in it, and takes `..` and `getcwd(2)` from it
//! without asking. `fs::moves` corrects the place after another host has moved the directory.
//!
//! Invariant: a directory has at most one place, and a place at most one directory.

use crate::device::kernel::this_thread;
use holdfast_client::Call;
use holdfast_types::{FileName, InodeId};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// The least time between two checks of the working directories. A check reads one link for each process.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Checks go on for this long after a name has lost its lease. The recall precedes the rename, and a lookup precedes
/// the `chdir` that it serves.
const DOUBT_LASTS: Duration = Duration::from_millis(1500);

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    pub parent: InodeId,
    pub name: FileName,
}

impl Place {
    /// The call that looks the name up.
    pub fn lookup(&self) -> Call {
        Call::Lookup { parent: self.parent, name: self.name.clone() }
    }
}

#[derive(Default)]
struct Table {
    /// A directory keeps its parent in the kernel even after it has lost its name there.
    parents: HashMap<InodeId, InodeId>,
    places: HashMap<InodeId, Place>,
    directories: HashMap<Place, InodeId>,
    /// For each parent, the directories that a lookup has found there, and that the kernel may have failed to move.
    arrivals: HashMap<InodeId, Vec<InodeId>>,
    /// The mount's own threads that are looking up a path.
    walkers: HashSet<u32>,
    /// Until then, a directory may have moved without a further recall.
    doubted_until: Option<Instant>,
    /// When the last check began.
    checked: Option<Instant>,
    is_checking: bool,
}

impl Table {
    fn remove(&mut self, directory: InodeId) {
        self.parents.remove(&directory);
        if let Some(place) = self.places.remove(&directory) {
            self.directories.remove(&place);
        }
    }

    fn vacate(&mut self, place: &Place) -> Option<InodeId> {
        let directory = self.directories.remove(place)?;
        self.places.remove(&directory);
        Some(directory)
    }

    fn put(&mut self, directory: InodeId, place: Place) {
        self.remove(directory);
        self.vacate(&place);
        self.parents.insert(directory, place.parent);
        self.directories.insert(place.clone(), directory);
        self.places.insert(directory, place);
    }
}

/// The places of the directories that the kernel knows.
#[derive(Default)]
pub struct Places(Mutex<Table>);

impl Places {
    /// Records that the kernel has a directory under this name.
    pub fn put(&self, directory: InodeId, place: &Place) {
        let mut table = self.0.lock();
        if table.places.get(&directory) != Some(place) {
            table.put(directory, place.clone());
        }
    }

    /// Records the parent of a directory that the kernel gets without a name, and is about to connect there.
    pub(super) fn expect(&self, directory: InodeId, parent: InodeId) {
        self.0.lock().parents.entry(directory).or_insert(parent);
    }

    /// Records that a name is absent, or is not a directory's. The kernel drops it from a directory that had it.
    /// Returns whether one had.
    pub fn holds_no_directory(&self, place: &Place) -> bool {
        self.0.lock().vacate(place).is_some()
    }

    /// Records a rename, in which the kernel moves its own entries. Returns whether a directory has moved.
    pub fn renamed(&self, from: &Place, to: &Place, is_exchange: bool) -> bool {
        let mut table = self.0.lock();
        let source = table.vacate(from);
        let target = table.vacate(to);
        if let Some(directory) = source {
            table.put(directory, to.clone());
        }
        if is_exchange && let Some(directory) = target {
            table.put(directory, from.clone());
        }
        source.or(target).is_some()
    }

    /// Removes a directory whose place is no longer known, or that the kernel has forgotten.
    pub fn remove(&self, directory: InodeId) {
        let mut table = self.0.lock();
        table.remove(directory);
        table.arrivals.remove(&directory);
    }

    /// Whether the parent under which the kernel has a directory is recorded.
    pub fn knows(&self, directory: InodeId) -> bool {
        self.0.lock().parents.contains_key(&directory)
    }

    /// Records that a thread's lookup has found a directory in a new parent. Returns false if the thread is a walker.
    pub fn arrives(&self, directory: InodeId, parent: InodeId, thread: u32) -> bool {
        let mut table = self.0.lock();
        let is_program = !table.walkers.contains(&thread);
        if is_program {
            table.arrivals.entry(parent).or_default().push(directory);
        }
        is_program
    }

    /// The directories that have arrived in this one, and that no walk has confirmed yet.
    pub fn arrivals(&self, parent: InodeId) -> Vec<InodeId> {
        self.0.lock().arrivals.get(&parent).cloned().unwrap_or_default()
    }

    /// Records the end of the walk to a directory that had arrived in `parent`.
    pub fn confirm(&self, directory: InodeId, parent: InodeId) {
        let mut table = self.0.lock();
        let Some(arrivals) = table.arrivals.get_mut(&parent) else { return };
        arrivals.retain(|arrival| *arrival != directory);
        if arrivals.is_empty() {
            table.arrivals.remove(&parent);
        }
    }

    /// Runs `walk` on this thread, whose requests must wait for no other walk.
    pub fn walking<T>(&self, walk: impl FnOnce() -> T) -> T {
        let thread = this_thread();
        self.0.lock().walkers.insert(thread);
        let result = walk();
        self.0.lock().walkers.remove(&thread);
        result
    }

    /// Whether a thread is in [`Self::walking`].
    pub fn is_walker(&self, thread: u32) -> bool {
        self.0.lock().walkers.contains(&thread)
    }

    /// Whether a path walk must not pass a directory with this parent before the mount's own walk.
    pub fn needs_walk(&self, directory: InodeId, parent: InodeId) -> bool {
        self.has_other_parent(directory, parent) || self.0.lock().arrivals.contains_key(&directory)
    }

    /// The place of a directory. It is unknown for one that the kernel has from a previous worker.
    pub fn of(&self, directory: InodeId) -> Option<Place> {
        self.0.lock().places.get(&directory).cloned()
    }

    /// All directories that the kernel has got from this worker.
    pub fn directories(&self) -> Vec<InodeId> {
        self.0.lock().parents.keys().copied().collect()
    }

    /// The directory that the kernel has at a place.
    pub fn at(&self, place: &Place) -> Option<InodeId> {
        self.0.lock().directories.get(place).copied()
    }

    /// Whether the kernel is known to have a directory below another parent than this.
    pub fn has_other_parent(&self, directory: InodeId, parent: InodeId) -> bool {
        self.0.lock().parents.get(&directory).is_some_and(|known| *known != parent)
    }

    /// Records that another host can now move some directory without a recall. Returns whether checks were off.
    pub fn doubt(&self, now: Instant) -> bool {
        self.0.lock().doubted_until.replace(now + DOUBT_LASTS).is_none()
    }

    /// Whether a check is due now or later.
    pub fn is_in_doubt(&self) -> bool {
        self.0.lock().doubted_until.is_some()
    }

    /// Whether the caller must check the working directories now, and call [`Self::end_check`] afterwards.
    pub fn begin_check(&self, now: Instant) -> bool {
        let mut table = self.0.lock();
        let Some(until) = table.doubted_until else { return false };
        if table.is_checking || table.checked.is_some_and(|checked| now < checked + CHECK_INTERVAL) {
            return false;
        }
        if now >= until {
            table.doubted_until = None;
        }
        table.checked = Some(now);
        table.is_checking = true;
        true
    }

    /// Records the end of a check.
    pub fn end_check(&self) {
        self.0.lock().is_checking = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);
    const B: InodeId = InodeId(8);

    fn place(parent: u64, name: &str) -> Place {
        Place { parent: InodeId(parent), name: FileName::new(name.as_bytes()).expect("a name") }
    }

    #[test]
    fn places_follow_local_renames() {
        let (places, x, y) = (Places::default(), place(2, "x"), place(3, "y"));
        places.put(A, &x);
        places.put(B, &y);
        places.renamed(&x, &y, true);
        assert_eq!([places.of(A), places.of(B)], [Some(y.clone()), Some(x.clone())]);
        places.renamed(&x, &y, false);
        assert_eq!([places.of(A), places.of(B)], [None, Some(y.clone())]);
        assert!(places.has_other_parent(B, x.parent) && !places.has_other_parent(B, y.parent));
        places.holds_no_directory(&y);
        assert!(places.of(B).is_none() && places.has_other_parent(B, x.parent));
    }

    #[test]
    fn the_last_check_follows_the_end_of_the_doubt() {
        let (places, now) = (Places::default(), Instant::now());
        assert!(!places.begin_check(now));
        places.doubt(now);
        assert!(places.begin_check(now) && !places.begin_check(now + DOUBT_LASTS), "one at a time");
        places.end_check();
        assert!(!places.begin_check(now + CHECK_INTERVAL / 2) && places.is_in_doubt());
        assert!(places.begin_check(now + DOUBT_LASTS) && !places.is_in_doubt());
    }
}

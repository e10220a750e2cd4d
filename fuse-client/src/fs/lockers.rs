//! The lock owners that may hold locks, and the handle through which each one locked.

use crate::journal::Store;
use holdfast_client::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::InodeId;
use holdfast_wire::lock::{Lock, LockSpace};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

/// The end of a lock that covers a whole file.
pub(super) const FILE_END: u64 = i64::MAX as u64;

/// An owner that may hold locks of a file. Range queries rely on the order of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Locker {
    inode: InodeId,
    space: LockSpace,
    owner: u64,
    /// The handle that the lock was requested through.
    handle: u64,
}

/// The owners that may hold locks.
#[derive(Debug, Default)]
pub(super) struct Lockers {
    owners: Mutex<BTreeSet<Locker>>,
    /// Released handles whose unlocks wait until mapped pages are written back.
    deferred: Mutex<BTreeSet<(InodeId, u64)>>,
    store: OnceLock<Arc<Store>>,
}

impl Lockers {
    /// Starts recording owners in the recovery journal.
    pub(super) fn remember(&self, store: Arc<Store>) {
        // Called only once.
        let _ = self.store.set(store);
    }

    /// Restores the owners that the previous worker recorded.
    pub(super) fn restore(&self, memory: &JournalRecords) {
        let mut lockers = self.owners.lock();
        for (Key(_, inode, handle), value) in memory.of(Kind::Locker) {
            let owners: Vec<(LockSpace, u64)> = value.read().unwrap_or_default();
            lockers.extend(owners.into_iter().map(|(space, owner)| Locker {
                inode: InodeId(*inode),
                space,
                owner,
                handle: *handle,
            }));
        }
    }

    /// The files and handles through which locks were requested.
    pub(super) fn handles(&self) -> BTreeSet<(InodeId, u64)> {
        self.owners.lock().iter().map(|locker| (locker.inode, locker.handle)).collect()
    }

    /// Whether locks were requested through a handle.
    pub(super) fn has_locked_through(&self, inode: InodeId, handle: u64) -> bool {
        self.owners.lock().range(of_file(inode)).any(|locker| locker.handle == handle)
    }

    pub(super) fn defer(&self, inode: InodeId, handle: u64) {
        self.deferred.lock().insert((inode, handle));
    }

    /// The released handles of a file whose unlocks are not sent yet.
    pub(super) fn deferred(&self, inode: InodeId) -> Vec<u64> {
        self.deferred.lock().range((inode, 0)..=(inode, u64::MAX)).map(|(_, handle)| *handle).collect()
    }

    /// Returns whether the caller must send the unlocks of a released handle.
    pub(super) fn take_deferred(&self, inode: InodeId, handle: u64) -> bool {
        self.deferred.lock().remove(&(inode, handle))
    }

    /// Writes the current owners for these handles of a file to the recovery journal.
    pub(super) fn note(&self, inode: InodeId, handles: impl IntoIterator<Item = u64>) {
        let lockers = self.owners.lock();
        for handle in handles {
            self.note_one(&lockers, inode, handle);
        }
    }

    fn note_one(&self, lockers: &BTreeSet<Locker>, inode: InodeId, handle: u64) {
        let Some(store) = self.store.get() else { return };
        let through = lockers.range(of_file(inode)).filter(|locker| locker.handle == handle);
        let owners: Vec<(LockSpace, u64)> = through.map(|locker| (locker.space, locker.owner)).collect();
        let key = Key(Kind::Locker, inode.0, handle);
        if owners.is_empty() { store.remove(key) } else { store.put(key, &owners) }
    }

    pub(super) fn asked(&self, inode: InodeId, lock: &Lock, handle: u64) {
        let mut lockers = self.owners.lock();
        if lockers.insert(Locker { inode, space: lock.space, owner: lock.owner, handle }) {
            self.note_one(&lockers, inode, handle);
        }
    }

    /// Handles a process closing a descriptor. If it may hold byte-range locks, returns the unlock request and the
    /// handles that it locked through. The caller must [note](Self::note) them after the unlock.
    pub(super) fn closed(&self, inode: InodeId, owner: u64) -> Option<(Lock, Vec<u64>)> {
        let found = take(&mut self.owners.lock(), of_owner(inode, LockSpace::Range, owner), |_| true);
        let handles: Vec<u64> = found.into_iter().map(|locker| locker.handle).collect();
        (!handles.is_empty()).then(|| (unlock(LockSpace::Range, owner), handles))
    }

    /// Handles the release of an open file. Returns the unlock requests for all locks taken through the handle, which
    /// the caller must note afterwards.
    pub(super) fn released(&self, inode: InodeId, handle: u64) -> Vec<Lock> {
        let mut lockers = self.owners.lock();
        let found = take(&mut lockers, of_file(inode), |locker| locker.handle == handle);
        // RELEASE arrives late, so the kernel may already have reused the owner number for another open file.
        let goes = |space, owner| lockers.range(of_owner(inode, space, owner)).next().is_none();
        let gone = found.into_iter().filter(|locker| goes(locker.space, locker.owner));
        gone.map(|locker| unlock(locker.space, locker.owner)).collect()
    }
}

/// The key range of a file's lockers.
fn of_file(inode: InodeId) -> RangeInclusive<Locker> {
    let first = Locker { inode, space: LockSpace::Range, owner: 0, handle: 0 };
    first..=Locker { inode, space: LockSpace::Whole, owner: u64::MAX, handle: u64::MAX }
}

/// The key range of one owner, over all handles.
fn of_owner(inode: InodeId, space: LockSpace, owner: u64) -> RangeInclusive<Locker> {
    Locker { inode, space, owner, handle: 0 }..=Locker { inode, space, owner, handle: u64::MAX }
}

fn take(
    lockers: &mut BTreeSet<Locker>,
    range: RangeInclusive<Locker>,
    wanted: impl Fn(&&Locker) -> bool,
) -> Vec<Locker> {
    let found: Vec<Locker> = lockers.range(range).filter(wanted).copied().collect();
    for locker in &found {
        lockers.remove(locker);
    }
    found
}

fn unlock(space: LockSpace, owner: u64) -> Lock {
    Lock { space, owner, pid: holdfast_client::CLOSING_PID, start: 0, end: FILE_END, kind: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::lock::LockKind;

    const F: InodeId = InodeId(9);

    fn lock(space: LockSpace, owner: u64) -> Lock {
        Lock { space, owner, pid: 1, start: 5, end: 6, kind: Some(LockKind::Shared) }
    }

    #[test]
    fn close_frees_process_locks_and_release_frees_file_locks() {
        let lockers = Lockers::default();
        lockers.asked(F, &lock(LockSpace::Range, 1), 10);
        lockers.asked(F, &lock(LockSpace::Range, 1), 11);
        lockers.asked(F, &lock(LockSpace::Range, 2), 10);
        lockers.asked(F, &lock(LockSpace::Whole, 3), 10);
        lockers.asked(InodeId(8), &lock(LockSpace::Range, 1), 12);
        assert_eq!(lockers.closed(F, 1), Some((unlock(LockSpace::Range, 1), vec![10, 11])));
        assert_eq!(lockers.closed(F, 1), None, "through whichever handle it had locked");
        assert_eq!(lockers.closed(F, 3), None, "whole-file locks belong to the open file");
        assert_eq!(lockers.released(F, 11), []);
        lockers.asked(F, &lock(LockSpace::Range, 4), 10);
        lockers.asked(F, &lock(LockSpace::Range, 4), 13);
        assert_eq!(lockers.released(F, 10), [unlock(LockSpace::Range, 2), unlock(LockSpace::Whole, 3)]);
        assert_eq!(lockers.closed(InodeId(8), 1), Some((unlock(LockSpace::Range, 1), vec![12])));
    }
}

//! The locks that this mount holds, by file and owner.

use holdfast_types::limits::LOCKS_PER_FILE_MAX;
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace, replaced};
use std::collections::{BTreeMap, BTreeSet};

/// A lock owner on one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub inode: InodeId,
    pub space: LockSpace,
    /// As in [`Lock::owner`].
    pub number: u64,
}

impl Owner {
    pub fn of(inode: InodeId, lock: &Lock) -> Self {
        Self { inode, space: lock.space, number: lock.owner }
    }
}

/// All possible owners of locks on a file.
pub(crate) fn owners_of(inode: InodeId) -> std::ops::RangeInclusive<Owner> {
    let first = Owner { inode, space: LockSpace::Range, number: 0 };
    let last = Owner { inode, space: LockSpace::Whole, number: u64::MAX };
    first..=last
}

/// The request that releases all locks of an owner.
pub(crate) fn unlock_all(owner: Owner) -> Lock {
    Lock { space: owner.space, owner: owner.number, pid: 0, start: 0, end: i64::MAX as u64, kind: None }
}

/// The verdict on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asking {
    Granted,
    InTheWay,
    TooMany,
}

/// Invariants: an owner's locks are sorted, disjoint and not empty, and no two owners' locks conflict.
#[derive(Default)]
pub(crate) struct Table {
    held: BTreeMap<(InodeId, LockSpace), BTreeMap<u64, Vec<HeldLock>>>,
    /// Owners whose locks have changed since they were last journaled.
    touched: BTreeSet<Owner>,
}

impl Table {
    /// What an owner holds, in order.
    pub fn of(&self, owner: Owner) -> &[HeldLock] {
        let owners = self.held.get(&(owner.inode, owner.space));
        owners.and_then(|owners| owners.get(&owner.number)).map_or(&[], Vec::as_slice)
    }

    /// Every lock, as the request that sets it.
    pub fn all(&self) -> impl Iterator<Item = (InodeId, Lock)> {
        self.held.iter().flat_map(|(&(inode, space), owners)| {
            owners.values().flatten().map(move |&HeldLock { owner, pid, start, end, kind, .. }| {
                (inode, Lock { space, owner, pid, start, end, kind: Some(kind) })
            })
        })
    }

    /// Every lock on a file, as the request that sets it.
    pub fn on(&self, inode: InodeId) -> impl Iterator<Item = Lock> {
        let spaces = self.held.range((inode, LockSpace::Range)..=(inode, LockSpace::Whole));
        spaces.flat_map(|(&(_, space), owners)| {
            owners.values().flatten().map(move |&HeldLock { owner, pid, start, end, kind, .. }| Lock {
                space,
                owner,
                pid,
                start,
                end,
                kind: Some(kind),
            })
        })
    }

    /// Other owners' locks that exclude one, the first of each.
    pub fn in_the_way(&self, inode: InodeId, lock: &Lock) -> impl Iterator<Item = &HeldLock> {
        let owners = self.held.get(&(inode, lock.space)).into_iter().flatten();
        let others = owners.filter(move |(owner, _)| **owner != lock.owner);
        others.filter_map(move |(_, all)| all[near(all, lock)].iter().find(move |held| held.excludes(lock)))
    }

    /// The parts of its owner's locks that a request gives up or weakens. A conversion of a whole-file lock gives up
    /// the old one if it is refused.
    pub fn released_by(&self, inode: InodeId, lock: &Lock) -> impl Iterator<Item = Lock> {
        let own = self.of(Owner::of(inode, lock));
        let may_weaken = lock.kind != Some(LockKind::Exclusive) || lock.space == LockSpace::Whole;
        let part = |held: &HeldLock| Lock {
            start: held.start.max(lock.start),
            end: held.end.min(lock.end),
            kind: Some(held.kind),
            ..*lock
        };
        let parts = own[near(own, lock)].iter().map(part);
        parts.filter(move |part| may_weaken && part.start <= part.end && part.kind != lock.kind)
    }

    /// Grants a lock as the service would. A refused whole-file lock releases the old one, as on Linux.
    pub fn ask(&mut self, session: SessionId, inode: InodeId, lock: &Lock) -> Asking {
        if self.in_the_way(inode, lock).next().is_some() {
            if lock.space == LockSpace::Whole {
                self.set(session, inode, &Lock { kind: None, ..*lock });
            }
            return Asking::InTheWay;
        }
        let own = self.of(Owner::of(inode, lock));
        let before = &own[near(own, lock)];
        let more = replaced(before, session, lock).len().saturating_sub(before.len());
        if more > 0 && self.count(inode) + more > LOCKS_PER_FILE_MAX as usize {
            return Asking::TooMany;
        }
        self.set(session, inode, lock);
        Asking::Granted
    }

    /// Locks on a file.
    fn count(&self, inode: InodeId) -> usize {
        let spaces = [LockSpace::Range, LockSpace::Whole].iter().filter_map(|space| self.held.get(&(inode, *space)));
        spaces.flat_map(BTreeMap::values).map(Vec::len).sum()
    }

    /// Applies a granted lock or an unlock.
    pub fn set(&mut self, session: SessionId, inode: InodeId, lock: &Lock) {
        self.touched.insert(Owner::of(inode, lock));
        let owners = self.held.entry((inode, lock.space)).or_default();
        let own = owners.entry(lock.owner).or_default();
        let range = near(own, lock);
        let after = replaced(&own[range.clone()], session, lock);
        own.splice(range, after);
        if own.is_empty() {
            owners.remove(&lock.owner);
        }
        if owners.is_empty() {
            self.held.remove(&(inode, lock.space));
        }
    }

    /// Restores an owner's locks from the journal. If there are none, an unlock is due, which is journaled too.
    pub fn restore(&mut self, owner: Owner, held: Vec<HeldLock>) {
        if held.is_empty() {
            self.touch(owner);
        } else {
            self.held.entry((owner.inode, owner.space)).or_default().insert(owner.number, held);
        }
    }

    pub fn touch(&mut self, owner: Owner) {
        self.touched.insert(owner);
    }

    pub fn take_touched(&mut self) -> BTreeSet<Owner> {
        std::mem::take(&mut self.touched)
    }

    /// A file is gone, and all locks on it.
    pub fn forget(&mut self, inode: InodeId) {
        for ((_, space), owners) in self.held.range((inode, LockSpace::Range)..=(inode, LockSpace::Whole)) {
            self.touched.extend(owners.keys().map(|number| Owner { inode, space: *space, number: *number }));
        }
        self.held.retain(|(there, _), _| *there != inode);
    }
}

/// Which of an owner's locks overlap a range, or touch it.
fn near(own: &[HeldLock], lock: &Lock) -> std::ops::Range<usize> {
    let from = own.partition_point(|held| held.end.saturating_add(1) < lock.start);
    let to = own.partition_point(|held| held.start <= lock.end.saturating_add(1));
    from..to.max(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::lock::LockKind::{Exclusive, Shared};

    const F: InodeId = InodeId(3);
    const S: SessionId = SessionId(1);

    fn lock(owner: u64, start: u64, end: u64, kind: Option<LockKind>) -> Lock {
        Lock { space: LockSpace::Range, owner, pid: 9, start, end, kind }
    }

    #[test]
    fn what_excludes_is_refused_and_changes_nothing() {
        let mut table = Table::default();
        assert_eq!(table.ask(S, F, &lock(1, 0, 9, Some(Shared))), Asking::Granted);
        assert_eq!(table.ask(S, F, &lock(2, 5, 14, Some(Shared))), Asking::Granted);
        assert_eq!(table.ask(S, F, &lock(2, 9, 14, Some(Exclusive))), Asking::InTheWay);
        assert_eq!(table.of(Owner { inode: F, space: LockSpace::Range, number: 2 }).len(), 1);
        assert_eq!(table.ask(S, F, &lock(2, 10, 14, Some(Exclusive))), Asking::Granted);
        assert_eq!(table.of(Owner { inode: F, space: LockSpace::Range, number: 2 }).len(), 2);
        assert_eq!(table.ask(S, F, &lock(1, 0, 99, None)), Asking::Granted);
        assert!(table.of(Owner { inode: F, space: LockSpace::Range, number: 1 }).is_empty());
        assert_eq!(table.in_the_way(F, &lock(1, 0, 99, Some(Shared))).map(|held| held.start).collect::<Vec<_>>(), [10]);
        assert_eq!(table.in_the_way(InodeId(4), &lock(1, 0, 99, Some(Exclusive))).count(), 0);
        table.forget(F);
        assert_eq!(table.in_the_way(F, &lock(1, 0, 99, Some(Exclusive))).count(), 0);
    }

    #[test]
    fn a_whole_file_lock_that_cannot_be_changed_is_lost() {
        let mut table = Table::default();
        let whole = |owner, kind| Lock { space: LockSpace::Whole, ..lock(owner, 0, i64::MAX as u64, kind) };
        assert_eq!(table.ask(S, F, &whole(1, Some(Shared))), Asking::Granted);
        assert_eq!(table.ask(S, F, &whole(2, Some(Shared))), Asking::Granted);
        assert_eq!(table.ask(S, F, &whole(1, Some(Exclusive))), Asking::InTheWay);
        assert!(table.of(Owner { inode: F, space: LockSpace::Whole, number: 1 }).is_empty());
        assert_eq!(table.ask(S, F, &whole(2, Some(Exclusive))), Asking::Granted);
        assert_eq!(table.ask(S, F, &lock(1, 0, 9, Some(Exclusive))), Asking::Granted, "another space");
    }

    #[test]
    fn a_file_has_so_many_locks_and_no_more() {
        let mut table = Table::default();
        let all: Vec<HeldLock> = (0..u64::from(LOCKS_PER_FILE_MAX))
            .map(|at| HeldLock { session: S, owner: 0, pid: 9, start: at * 2, end: at * 2, kind: Exclusive })
            .collect();
        table.held.entry((F, LockSpace::Range)).or_default().insert(0, all);
        assert_eq!(table.ask(S, F, &lock(1, 1, 1, Some(Shared))), Asking::TooMany);
        assert_eq!(table.ask(S, F, &lock(0, 4, 4, Some(Shared))), Asking::Granted, "one in the place of another");
        assert_eq!(table.ask(S, F, &lock(0, 0, 0, None)), Asking::Granted);
        assert_eq!(table.ask(S, F, &lock(1, 1, 1, Some(Shared))), Asking::Granted);
    }
}

//! Advisory locks. They are replicated with the volume, so they survive a leader change.
//!
//! Invariants (checked by `invariants`):
//! * Locks of different owners do not conflict, and one owner's locks do not overlap.
//! * Only existing sessions hold locks, and only on existing files and directories.
//! * `SetLock` never waits. A blocking caller asks the leader to answer once the conflict ends, and then retries.

use super::{Op, find_inode};
use crate::error::{Applied, ensure};
use crate::tables::lock::{self, LockRow, LockScope, LocksRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::KeyRange;
use holdfast_types::limits::LOCKS_PER_FILE_MAX;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::level::Feature;
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace, replaced};
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome};

/// Rows read per scan. Most files have fewer locks.
const ROWS_AT_ONCE: usize = 16;

/// Who owns a lock, cluster-wide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) session: SessionId,
    pub(crate) number: u64,
}

impl Op<'_, '_> {
    pub(super) fn set_lock(&mut self, inode: InodeId, lock: &Lock) -> Applied<Outcome> {
        let kind = self.inode(inode)?.kind;
        let is_lockable = match kind {
            FileKind::Directory => lock.suits_directory() && self.txn.level()?.has(Feature::DirectoryLocks),
            other => other == FileKind::File,
        };
        if !is_lockable || lock.start > lock.end || lock.end > i64::MAX as u64 {
            return Err(NamespaceError::Invalid.into());
        }
        if lock.kind.is_some() && kind == FileKind::File {
            self.may_lock(inode, lock)?;
        }
        let place = LockScope { volume: self.volume, inode, space: lock.space };
        let mine = Owner { session: self.session, number: lock.owner };
        let mut own = touching(self.txn, place, mine, lock)?;
        let overlapping = own.iter().any(|held| held.overlaps(lock));
        let conflict = first_conflict(self.txn, place, mine, lock)?;
        if let Some(held) = conflict {
            // Linux releases a whole-file lock before converting it, so a failed conversion loses the old lock.
            if lock.space == LockSpace::Whole {
                self.write_locks(place, &own, &[])?;
            }
            return Ok(Outcome::Locked { in_the_way: Some(held.session), replaced: overlapping });
        }
        let after = replaced(&own, self.session, lock);
        own.retain(|held| !after.contains(held));
        self.write_locks(place, &own, &after)?;
        Ok(Outcome::Locked { in_the_way: None, replaced: overlapping })
    }

    /// Removes the session's locks in `gone`, writes those in `there`, and updates its count.
    fn write_locks(&mut self, place: LockScope, gone: &[HeldLock], there: &[HeldLock]) -> Applied<()> {
        let counted = lock::by_session(self.session, place.volume, place.inode);
        let mut count = self.txn.get::<LocksRow>(&counted)?.unwrap_or_default().count;
        for held in gone {
            self.txn.remove(lock::key(place, held.session, held.owner, held.end));
            ensure!(count > 0, "{}: {} holds more locks on {} than it counts", place.volume, self.session, place.inode);
            count -= 1;
        }
        for held in there {
            let key = lock::key(place, held.session, held.owner, held.end);
            let known: Option<LockRow> = self.txn.get(&key)?;
            count += u32::from(known.is_none());
            let exclusive = held.kind == LockKind::Exclusive;
            let since = known.filter(|known| known.exclusive == exclusive).map_or(self.stamp, |known| known.since);
            self.txn.put(key, &LockRow { start: held.start, exclusive, pid: held.pid, since });
        }
        if count > LOCKS_PER_FILE_MAX {
            return Err(NamespaceError::TooManyLocks.into());
        }
        if count > 0 {
            self.txn.put(counted, &LocksRow { count });
        } else {
            self.txn.remove(counted);
        }
        Ok(())
    }

    /// Releases up to `limit` of the session's locks on an inode. Returns the number released.
    pub(crate) fn drop_locks(&mut self, inode: InodeId, limit: usize) -> Applied<usize> {
        let mut dropped = 0;
        for space in [LockSpace::Range, LockSpace::Whole] {
            let place = LockScope { volume: self.volume, inode, space };
            let rows = self.txn.prefix(lock::of_session(place, self.session), limit - dropped)?;
            let gone: Vec<HeldLock> =
                rows.iter().map(|(key, row)| Ok(lock::held(key, &decode(key, row)?))).collect::<Applied<_>>()?;
            dropped += gone.len();
            self.write_locks(place, &gone, &[])?;
        }
        Ok(dropped)
    }

    /// Removes the locks of a deleted inode. A file has no openers by then, so only a directory should have any.
    pub(super) fn forget_locks(&mut self, inode: InodeId) -> Applied<()> {
        for (key, _) in self.txn.rows_of_inode(lock::of_inode(self.volume, inode), usize::MAX)? {
            self.txn.remove(lock::by_session(SessionId(number_at(&key, 3)), self.volume, inode));
            self.txn.remove(key.to_vec());
        }
        Ok(())
    }
}

/// An owner's locks that overlap a range or touch it.
fn touching(txn: &Txn<'_>, place: LockScope, owner: Owner, lock: &Lock) -> Applied<Vec<HeldLock>> {
    let mut found = Vec::new();
    let mut from = lock.start.saturating_sub(1);
    let end = KeyRange::prefix(lock::of_owner(place, owner.session, owner.number)).end;
    loop {
        let start = std::ops::Bound::Included(lock::key(place, owner.session, owner.number, from).into());
        let rows = txn.range(KeyRange { start, end: end.clone() }, ROWS_AT_ONCE)?;
        for (key, row) in &rows {
            let held = lock::held(key, &decode(key, row)?);
            if held.start > lock.end.saturating_add(1) {
                return Ok(found);
            }
            from = held.end + 1;
            found.push(held);
        }
        if rows.len() < ROWS_AT_ONCE {
            return Ok(found);
        }
    }
}

/// The first conflicting lock of another owner.
pub(crate) fn first_conflict(txn: &Txn<'_>, place: LockScope, asker: Owner, lock: &Lock) -> Applied<Option<HeldLock>> {
    let mut first = None;
    each_conflict(txn, place, asker, lock, |held| {
        first = Some(held);
        false
    })?;
    Ok(first)
}

/// The owners of all conflicting locks.
pub(crate) fn owners_in_the_way(txn: &Txn<'_>, place: LockScope, asker: Owner, lock: &Lock) -> Applied<Vec<Owner>> {
    let mut owners = Vec::new();
    each_conflict(txn, place, asker, lock, |held| {
        owners.push(Owner { session: held.session, number: held.owner });
        true
    })?;
    Ok(owners)
}

/// Calls `wanted` with one conflicting lock per owner, until it returns false.
fn each_conflict(
    txn: &Txn<'_>,
    place: LockScope,
    asker: Owner,
    lock: &Lock,
    mut wanted: impl FnMut(HeldLock) -> bool,
) -> Applied<()> {
    let space = lock::of_space(place);
    let end = KeyRange::prefix(space.clone()).end;
    let mut from = space;
    loop {
        let start = std::ops::Bound::Included(from.into());
        let rows = txn.range(KeyRange { start, end: end.clone() }, 1)?;
        let Some((key, _)) = rows.first() else { return Ok(()) };
        let owner = Owner { session: SessionId(number_at(key, 3)), number: number_at(key, 4) };
        if owner != asker
            && let Some(held) = touching(txn, place, owner, lock)?.into_iter().find(|held| held.excludes(lock))
            && !wanted(held)
        {
            return Ok(());
        }
        from = match owner.number.checked_add(1) {
            Some(next) => lock::of_owner(place, owner.session, next),
            None => lock::of_owner(place, owner.session.next(), 0),
        };
    }
}

/// Answers which lock, if any, conflicts with `lock`.
pub(super) fn test(
    txn: &Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    session: SessionId,
    lock: &Lock,
) -> Applied<Outcome> {
    find_inode(txn, volume, inode)?;
    let place = LockScope { volume, inode, space: lock.space };
    let conflict = first_conflict(txn, place, Owner { session, number: lock.owner }, lock)?;
    Ok(Outcome::Conflict(conflict))
}

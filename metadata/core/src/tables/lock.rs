//! Advisory locks: one row per lock, and one count per session and inode.
//!
//! A lock's key ends with its *last* byte. An owner's locks do not overlap, so a scan from the start of a range first
//! finds the locks that overlap or adjoin the range, and need not read the others.

use super::{Key, Row, number_at};
use holdfast_types::{InodeId, SessionId, Timestamp, VolumeId};
use holdfast_wire::lock::{HeldLock, LockKind, LockSpace};
use serde::{Deserialize, Serialize};

/// Locks.
pub(crate) const LOCK: u8 = 0x18;
/// Inodes that a session has locks on.
pub(crate) const LOCK_BY_SESSION: u8 = 0x19;

/// The scope within which locks can conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockScope {
    pub(crate) volume: VolumeId,
    pub(crate) inode: InodeId,
    pub(crate) space: LockSpace,
}

/// The fields of a lock that are not in its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockRow {
    pub(crate) start: u64,
    pub(crate) exclusive: bool,
    pub(crate) pid: u32,
    /// When the lock, or its remainder, was granted. Adjacent locks are merged.
    pub(crate) since: Timestamp,
}

impl Row for LockRow {}

/// How many locks a session holds on an inode; at least one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocksRow {
    pub(crate) count: u32,
}

impl Row for LocksRow {}

fn space_number(space: LockSpace) -> u64 {
    match space {
        LockSpace::Range => 0,
        LockSpace::Whole => 1,
    }
}

/// Key prefix of a volume's locks.
pub(crate) fn of_volume(volume: VolumeId) -> Vec<u8> {
    Key::of(LOCK).number(volume.0).done()
}

/// Key prefix of an inode's locks.
pub(crate) fn of_inode(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(LOCK).number(volume.0).number(inode.0).done()
}

fn in_space(place: LockScope) -> Key {
    Key::of(LOCK).number(place.volume.0).number(place.inode.0).number(space_number(place.space))
}

/// Key prefix of an inode's locks in one space.
pub(crate) fn of_space(place: LockScope) -> Vec<u8> {
    in_space(place).done()
}

/// Key prefix of a session's locks in one space of an inode.
pub(crate) fn of_session(place: LockScope, session: SessionId) -> Vec<u8> {
    in_space(place).number(session.0).done()
}

/// Key prefix of an owner's locks.
pub(crate) fn of_owner(place: LockScope, session: SessionId, owner: u64) -> Vec<u8> {
    in_space(place).number(session.0).number(owner).done()
}

/// Key of a lock that ends at `end`.
pub(crate) fn key(place: LockScope, session: SessionId, owner: u64, end: u64) -> Vec<u8> {
    in_space(place).number(session.0).number(owner).number(end).done()
}

/// The scope in a lock's key.
pub(crate) fn place(key: &[u8]) -> LockScope {
    let space = if number_at(key, 2) == space_number(LockSpace::Range) { LockSpace::Range } else { LockSpace::Whole };
    LockScope { volume: VolumeId(number_at(key, 0)), inode: InodeId(number_at(key, 1)), space }
}

/// A lock from its key and its row.
pub(crate) fn held(key: &[u8], row: &LockRow) -> HeldLock {
    HeldLock {
        session: SessionId(number_at(key, 3)),
        owner: number_at(key, 4),
        pid: row.pid,
        start: row.start,
        end: number_at(key, 5),
        kind: if row.exclusive { LockKind::Exclusive } else { LockKind::Shared },
    }
}

/// Key of a session's count on an inode.
pub(crate) fn by_session(session: SessionId, volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(LOCK_BY_SESSION).number(session.0).number(volume.0).number(inode.0).done()
}

/// Key prefix of a session's lock counts.
pub(crate) fn all_by_session(session: SessionId) -> Vec<u8> {
    Key::of(LOCK_BY_SESSION).number(session.0).done()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{assert_round_trip, mark};

    #[test]
    fn lock_round_trips_through_key_and_row() {
        let place = LockScope { volume: VolumeId(1), inode: InodeId(2), space: LockSpace::Whole };
        let key = key(place, SessionId(3), 4, 5);
        let row = LockRow { start: 1, exclusive: true, pid: 9, since: Timestamp::default() };
        let kind = LockKind::Exclusive;
        assert_eq!(held(&key, &row), HeldLock { session: SessionId(3), owner: 4, pid: 9, start: 1, end: 5, kind });
        assert_eq!(super::place(&key), place);
        assert!(
            key.starts_with(&of_owner(place, SessionId(3), 4)) && key.starts_with(&of_inode(place.volume, place.inode))
        );
        let counted = by_session(SessionId(3), VolumeId(1), InodeId(2));
        assert_eq!(mark::volume_and_inode(&counted), (VolumeId(1), InodeId(2)));
        assert_round_trip(row);
        assert_round_trip(LocksRow { count: 3 });
    }
}

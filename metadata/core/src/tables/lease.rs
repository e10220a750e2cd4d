//! Write leases on single inodes, from feature level 2. Each has one row by inode and one by session.

use super::{Key, Row, number_at};
use holdfast_types::{InodeId, LogIndex, SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// Write leases by inode.
pub(crate) const LEASE: u8 = 0x1a;
/// Write leases by session. The value is empty, or from feature level 3 [`APPENDS_ONLY`].
pub(crate) const LEASE_BY_SESSION: u8 = 0x1b;
/// Marks a turn at the end of a file. It is recalled like any write lease, but its holder may only append.
pub(crate) const APPENDS_ONLY: &[u8] = &[1];

/// A write lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRow {
    pub(crate) session: SessionId,
    /// The log index of the grant.
    pub(crate) seq: LogIndex,
    /// The time of the grant.
    pub(crate) since: Timestamp,
}

impl Row for LeaseRow {}

/// Key of an inode's write lease.
pub(crate) fn key(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(LEASE).number(volume.0).number(inode.0).done()
}

/// Volume and inode in a [`key`].
pub(crate) fn place(key: &[u8]) -> (VolumeId, InodeId) {
    (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))
}

/// Key of a write lease, by session.
pub(crate) fn by_session(session: SessionId, volume: VolumeId, inode: InodeId) -> Vec<u8> {
    Key::of(LEASE_BY_SESSION).number(session.0).number(volume.0).number(inode.0).done()
}

/// Key prefix of a session's write leases.
pub(crate) fn all_of(session: SessionId) -> Vec<u8> {
    Key::of(LEASE_BY_SESSION).number(session.0).done()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(LeaseRow {
            session: SessionId(3),
            seq: LogIndex(9),
            since: Timestamp::default(),
        });
        assert_eq!(place(&key(VolumeId(1), InodeId(2))), (VolumeId(1), InodeId(2)));
        assert!(by_session(SessionId(3), VolumeId(1), InodeId(2)).starts_with(&all_of(SessionId(3))));
    }
}

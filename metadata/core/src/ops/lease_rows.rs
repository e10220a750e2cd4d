//! Reads and removes the rows of a write lease.

use crate::error::Applied;
use crate::tables::lease::{self, LeaseRow};
use crate::txn::Txn;
use holdfast_types::{InodeId, SessionId, VolumeId};

/// The session that holds an inode's write lease.
pub(crate) fn holder(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Option<SessionId>> {
    Ok(txn.get::<LeaseRow>(&lease::key(volume, inode))?.map(|row| row.session))
}

/// Whether a session's lease on a file is a turn, at its end or beside readers.
pub(crate) fn is_turn(txn: &Txn<'_>, session: SessionId, volume: VolumeId, inode: InodeId) -> Applied<bool> {
    Ok(txn.get_raw(&lease::by_session(session, volume, inode))?.is_some_and(|value| value == lease::APPENDS_ONLY))
}

/// Removes a write lease.
pub(crate) fn remove(txn: &mut Txn<'_>, session: SessionId, volume: VolumeId, inode: InodeId) {
    txn.remove(lease::key(volume, inode));
    txn.remove(lease::by_session(session, volume, inode));
}

//! Reads and removes the rows of a write lease.

use crate::error::Applied;
use crate::tables::lease::{self, LeaseRow};
use crate::txn::Txn;
use holdfast_types::{InodeId, SessionId, VolumeId};

/// The session that holds an inode's write lease.
pub(crate) fn holder(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Option<SessionId>> {
    Ok(txn.get::<LeaseRow>(&lease::key(volume, inode))?.map(|row| row.session))
}

/// Removes a write lease.
pub(crate) fn remove(txn: &mut Txn<'_>, session: SessionId, volume: VolumeId, inode: InodeId) {
    txn.remove(lease::key(volume, inode));
    txn.remove(lease::by_session(session, volume, inode));
}

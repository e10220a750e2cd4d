//! Raises the sizes of files over what a late comparison has found above them (`purge/comparison.rs`). Feature level 5.
//!
//! Invariant: no mount has cached such a file. Recalling its leases could wait for ever, because the holder's writes wait
//! for the comparison.

use super::absences;
use crate::command::Grown;
use crate::error::Applied;
use crate::ops::Op;
use crate::tables::inode::{self, InodeRow};
use crate::tables::session::Phase;
use crate::tables::volume;
use crate::txn::Txn;
use holdfast_types::{SessionId, Timestamp};
use holdfast_wire::metadata::Response;

/// The files get the time of the restore, so that they still count as unchanged when a further group is compared.
pub(super) fn adopt(txn: &mut Txn<'_>, files: &[Grown], restored: Timestamp) -> Applied<Response> {
    for &Grown { volume, inode, ctime, length } in files {
        let is_mounted = absences::is_watched(txn, volume)?
            || txn.sessions_of(volume)?.iter().any(|(_, row)| row.phase == Phase::Attached);
        if is_mounted || txn.get_raw(&volume::dropped(volume))?.is_some() {
            continue;
        }
        let Some(row) = txn.get::<InodeRow>(&inode::key(volume, inode))? else { continue };
        // Bytes above a trim or a lost tail may be from before a truncation.
        if row.ctime == ctime && row.size < length && row.end() == row.size && row.lost_from().is_none() {
            let mut op = Op::at(txn, volume, SessionId::SERVICE, restored);
            op.extend_over_stored(inode, length, false)?;
            op.count_stored(inode, length)?;
        }
    }
    Ok(Response::Done)
}

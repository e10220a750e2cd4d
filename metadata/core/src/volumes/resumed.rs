//! Follows a mount from an ended session to the one that it has now.

use crate::error::Applied;
use crate::tables::absence::{self, AbsenceRow};
use crate::txn::Txn;
use holdfast_types::SessionId;

/// The latest session of the mount that once had this one.
pub(super) fn latest(txn: &Txn<'_>, mut session: SessionId) -> Applied<SessionId> {
    while let Some(AbsenceRow { resumed: Some((next, _)), .. }) = txn.get(&absence::key(session))? {
        session = next;
    }
    Ok(session)
}

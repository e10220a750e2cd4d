//! Applies the grant, the recall and the release of a volume's lease. Its recall is in the log too, because a session
//! that waits to attach depends on it.

use super::absences;
use super::reply_cache::live;
use super::rows::others;
use crate::error::Applied;
use crate::machine::Context;
use crate::ops::Op;
use crate::tables::session;
use crate::txn::Txn;
use holdfast_types::SessionId;
use holdfast_wire::lease::{Release, Rights};
use holdfast_wire::metadata::Response;

/// Grants the lease to a volume's only session.
///
/// From now on the session reports which file is open when it removes a name. Existing open records stay until it
/// closes them, because an unlink sent before it learned of the lease relies on them.
pub(super) fn grant(txn: &mut Txn<'_>, session: SessionId) -> Applied<Response> {
    let mut row = live(txn, session)?;
    if !row.lease.is_held() && others(txn, row.volume, session)?.is_empty() {
        row.lease.grant();
        txn.put(session::key(session), &row);
    }
    Ok(Response::Done)
}

/// Recalls the lease, unless its holder is exclusive.
pub(super) fn recall(txn: &mut Txn<'_>, session: SessionId) -> Applied<Response> {
    let mut row = live(txn, session)?;
    if !row.client.exclusive && row.lease.recall() {
        txn.put(session::key(session), &row);
    }
    Ok(Response::Done)
}

pub(super) fn release(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    release: &Release,
) -> Applied<Response> {
    let volume = live(txn, session)?.volume;
    let mut op = Op { txn, volume, session, rights: Rights::NONE, stamp: context.stamp, given: None };
    if op.release_lease(release)? {
        absences::volume_lease_ended(txn, context, volume, Some(session))?;
    }
    Ok(Response::Done)
}

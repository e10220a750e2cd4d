//! Which mounts may have acknowledged writes that the cluster lacks.

use crate::error::Applied;
use crate::tables::absence::{self, ReplayRow};
use crate::tables::session::SessionRow;
use crate::tables::{lease, mark};
use crate::txn::Txn;
use holdfast_types::SessionId;
use holdfast_wire::lease::Rights;
use holdfast_wire::open::Access;

/// Whether a session holds anything under which its mount buffers or stores a change without asking the leader first.
pub(super) fn holds_writable(txn: &Txn<'_>, session: SessionId, row: &SessionRow) -> Applied<bool> {
    if row.read_only {
        return Ok(false);
    }
    if row.lease.rights().has(Rights::BUFFER_DATA)
        || matches!(txn.get(&absence::replay(session))?, Some(ReplayRow::Awaited { .. }))
    {
        return Ok(true);
    }
    for prefix in [lease::all_of(session), mark::bounds_of(session), mark::staged_by(session)] {
        if !txn.prefix(prefix, 1)?.is_empty() {
            return Ok(true);
        }
    }
    for (key, _) in txn.prefix(mark::opened_by(session), usize::MAX)? {
        let (volume, inode) = mark::volume_and_inode(&key);
        let opener = mark::opener(volume, inode, session);
        if txn.get_raw(&opener)?.is_some_and(|value| mark::held(&opener, &value).1 == Access::Write) {
            return Ok(true);
        }
    }
    Ok(false)
}

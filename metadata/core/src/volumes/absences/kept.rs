//! Decides how long an absent mount's open files stay although their names are removed. `ops/keeping.rs` keeps them.

use super::rows::{remove_if_present, seconds_after};
use crate::error::Applied;
use crate::machine::Context;
use crate::ops::Op;
use crate::tables::absence::{self, WATCH_SECONDS};
use crate::tables::kept::{self, KeptRow};
use crate::tables::taking;
use crate::txn::Txn;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::metadata::Response;

/// How long files stay kept for a resumed mount that has yet to open them. That may take the fence of another host.
const REOPEN_SECONDS: i64 = 60;

/// Keeps the open files of a session whose absence begins.
pub(super) fn keep(txn: &mut Txn<'_>, context: &Context<'_>, volume: VolumeId, session: SessionId) -> Applied<()> {
    Op::new(txn, volume, session, context).keep_open_files(seconds_after(context.stamp, WATCH_SECONDS))?;
    Ok(())
}

/// Releases the files of `previous`, whose mount has resumed. If it has yet to open some, they stay for a while.
pub(super) fn resumed(op: &mut Op<'_, '_>, previous: SessionId, has_all_opens: bool) -> Applied<()> {
    if has_all_opens {
        Op { bugs: op.bugs, ..Op::at(op.txn, op.volume, previous, op.stamp) }.release_kept()?;
    } else if let Some(row) = op.txn.get::<KeptRow>(&kept::session(previous))? {
        op.txn.put(kept::session(previous), &KeptRow { until: seconds_after(op.stamp, REOPEN_SECONDS), ..row });
    }
    Ok(())
}

/// Applies a `ReleaseKept`.
pub(crate) fn release_kept(txn: &mut Txn<'_>, context: &Context<'_>, session: SessionId) -> Applied<Response> {
    if let Some(KeptRow { volume, .. }) = txn.get(&kept::session(session))? {
        Op::new(txn, volume, session, context).release_kept()?;
    }
    Ok(Response::Done)
}

/// Forgets the kept files and the removals of a volume whose inodes go as a whole.
pub(crate) fn forget_volume(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<()> {
    for (key, _) in txn.prefix(kept::files(volume), usize::MAX)? {
        txn.remove(key.to_vec());
    }
    remove_if_present(txn, kept::grace(volume))?;
    remove_if_present(txn, taking::changers(volume))?;
    remove_if_present(txn, absence::removals(volume))
}

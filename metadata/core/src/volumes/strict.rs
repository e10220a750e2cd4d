//! Records the sessions that have `strict_fence`, and who has last changed their volumes. Feature level 5.
//!
//! Invariant: from a volume's first such session on, each mutation that changes more than an access time is recorded.

use crate::error::Applied;
use crate::tables::absence::{self, NumberRow};
use crate::tables::inode;
use crate::tables::taking::{self, ChangersRow};
use crate::txn::Txn;
use holdfast_types::{LogIndex, SessionId, VolumeId};
use holdfast_wire::namespace::Mutation;

/// Marks a session as strict.
pub(super) fn begin(txn: &mut Txn<'_>, volume: VolumeId, session: SessionId) -> Applied<()> {
    txn.put_raw(taking::strict(session), bytes::Bytes::new());
    if txn.get_raw(&taking::changers(volume))?.is_none() {
        txn.put(taking::changers(volume), &ChangersRow::default());
    }
    Ok(())
}

/// Records when the leader last heard the sessions that it has just ended.
pub(super) fn note_last_heard(txn: &mut Txn<'_>, sessions: &[(SessionId, LogIndex)]) -> Applied<()> {
    for (session, at) in sessions {
        if txn.get_raw(&absence::key(*session))?.is_some() {
            txn.put(taking::last_heard(*session), &NumberRow(at.0));
        }
    }
    Ok(())
}

/// When an absent session was last heard, if the leader that ended it knew that.
pub(super) fn last_heard(txn: &Txn<'_>, session: SessionId) -> Applied<Option<LogIndex>> {
    Ok(txn.get(&taking::last_heard(session))?.map(|NumberRow(at)| LogIndex(at)))
}

/// Records a mutation that `txn` has just applied. Every inode row that it wrote counts, so none can be overlooked.
pub(super) fn mutated(
    txn: &mut Txn<'_>,
    at: LogIndex,
    session: SessionId,
    volume: VolumeId,
    mutation: &Mutation,
) -> Applied<()> {
    let Some(ChangersRow([newest, older])) = txn.get(&taking::changers(volume))? else { return Ok(()) };
    // Readers send these too.
    let is_read = matches!(mutation, Mutation::SetAccessTimes { .. } | Mutation::Close { .. });
    if !is_read && txn.written(inode::INODE).next().is_some() {
        let other = if newest.0 == session { older } else { newest };
        txn.put(taking::changers(volume), &ChangersRow([(session, at), other]));
    }
    Ok(())
}

/// The last session other than this one that has changed a volume, if it has done so after an index.
pub(super) fn changer(
    txn: &Txn<'_>,
    volume: VolumeId,
    except: SessionId,
    since: LogIndex,
) -> Applied<Option<SessionId>> {
    let ChangersRow(last) = txn.get(&taking::changers(volume))?.unwrap_or_default();
    Ok(last.into_iter().find(|(session, at)| *session != except && *at > since).map(|(session, _)| session))
}

//! Follows the mounts that hold names through their sessions, and forgets the removals that no longer count against
//! them. `ops/held_names.rs` records those removals. Feature level 6.
//!
//! Invariant: a maker's `heard` rises only while it is attached, and with its end and its resume. So a replacement during
//! its last silence stays on record for as long as the mount may try to resume.

use crate::command::HeardMaker;
use crate::error::Applied;
use crate::machine::Context;
use crate::ops::Op;
use crate::ops::held_names::maker_of;
use crate::tables::absence::{self, AbsenceRow, NumberRow};
use crate::tables::held::{self, MakerRow, Replacement};
use crate::tables::session::{self, Phase, SessionRow};
use crate::txn::Txn;
use holdfast_types::{LogIndex, SessionId, VolumeId};
use holdfast_wire::metadata::Response;

/// A session's maker, if its mount has made a name.
fn find(txn: &Txn<'_>, volume: VolumeId, session: SessionId) -> Applied<Option<(SessionId, MakerRow)>> {
    let maker = maker_of(txn, session)?;
    let row: Option<MakerRow> = txn.get(&held::maker(volume, maker))?;
    Ok(row.filter(|row| row.session == Some(session)).map(|row| (maker, row)))
}

/// How another mount has replaced a name of a session's mount since that was last heard. `heard` is the index of that, if
/// the caller knows it better than the log.
pub(super) fn replaced(
    txn: &Txn<'_>,
    volume: VolumeId,
    session: SessionId,
    heard: Option<LogIndex>,
) -> Applied<Option<Replacement>> {
    Ok(find(txn, volume, session)?.and_then(|(_, row)| row.replaced_after(heard.unwrap_or_default())))
}

/// Records when the leader last heard the sessions that it has just ended.
pub(super) fn note_last_heard(txn: &mut Txn<'_>, sessions: &[(SessionId, LogIndex)]) -> Applied<()> {
    for &(session, at) in sessions {
        if let Some(AbsenceRow { volume, .. }) = txn.get(&absence::key(session))?
            && let Some((maker, row)) = find(txn, volume, session)?
        {
            txn.put(held::maker(volume, maker), &MakerRow { heard: row.heard.max(at), ..row });
        }
    }
    Ok(())
}

/// Passes the names of `previous` to the session under which its mount resumes.
pub(super) fn resumed(op: &mut Op<'_, '_>, previous: SessionId) -> Applied<()> {
    let found = find(op.txn, op.volume, previous)?;
    forget_session(op.txn, previous)?;
    if let Some((maker, row)) = found {
        op.txn.put(held::resumed_as(op.session), &NumberRow(maker.0));
        op.txn.put(held::maker(op.volume, maker), &MakerRow { session: Some(op.session), heard: op.index, ..row });
    }
    Ok(())
}

/// Ends the hold on the names of a mount that will not go on after this session.
pub(super) fn retire(txn: &mut Txn<'_>, volume: VolumeId, session: SessionId) -> Applied<()> {
    match find(txn, volume, session)? {
        Some((maker, MakerRow { oldest_removal: None, .. })) => txn.remove(held::maker(volume, maker)),
        Some((maker, row)) => txn.put(held::maker(volume, maker), &MakerRow { session: None, ..row }),
        None => {}
    }
    forget_session(txn, session)
}

fn forget_session(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
    if txn.get_raw(&held::resumed_as(session))?.is_some() {
        txn.remove(held::resumed_as(session));
    }
    Ok(())
}

/// Applies a `ForgetRemovals`.
pub(super) fn forget_removals(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    makers: &[HeardMaker],
    limit: usize,
) -> Applied<Response> {
    let mut left = limit.max(1);
    for &HeardMaker { volume, maker, at } in makers {
        let Some(mut row) = txn.get::<MakerRow>(&held::maker(volume, maker))? else { continue };
        match (row.session, at) {
            (Some(session), Some(at)) if is_attached(txn, session)? => row.heard = row.heard.max(at),
            (Some(session), None) => {
                row.session = None;
                forget_session(txn, session)?;
            }
            _ => {}
        }
        left -= Op::new(txn, volume, SessionId::NONE, context).forget_removals(maker, row, left)?;
    }
    Ok(Response::Done)
}

fn is_attached(txn: &Txn<'_>, session: SessionId) -> Applied<bool> {
    Ok(txn.get::<SessionRow>(&session::key(session))?.is_some_and(|row| row.phase == Phase::Attached))
}

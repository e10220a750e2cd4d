//! The absences: begins one when a session ends for silence, lists them, and forgets them.
//!
//! Invariant: the absences form a ring of fixed size, so a new one displaces the oldest.

use super::awaited_replay::AwaitedReplay;
use super::kept;
use super::rows::remove_if_present;
use super::watch::{Watch, is_watched, volume_lease_ended};
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::absence::{self, AbsenceRow, NumberRow, UncommittedRow};
use crate::tables::answer::{self, AnswerRow, AnswersRow};
use crate::tables::session::SessionRow;
use crate::tables::{held, lease, lock, mark, number_at, taking};
use crate::txn::{Txn, decode};
use crate::volumes::unflushed::holds_writable;
use crate::volumes::{makers, succession};
use bytes::Bytes;
use holdfast_store::KeyRange;
use holdfast_types::{LogIndex, Sequence, SessionId, Timestamp, VolumeId};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::namespace::Outcome;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::resume::{Claim, Resumable};

/// Handles the end of an attached session.
pub(crate) fn ended(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    reason: &EndReason,
) -> Applied<()> {
    // A mount whose replay is awaited may have used the lease, but that concerns only other absent mounts.
    let has_one_absence = Watch::of(txn, row.volume)?.is_some_and(|watch| watch.has_one_absence());
    let is_only_absence = has_one_absence && AwaitedReplay::absence_of(txn, session)?.is_some();
    if row.lease.is_held() && !is_only_absence {
        // A mount that did not leave by itself may have used the lease again after a report.
        volume_lease_ended(txn, context, row.volume, (*reason == EndReason::Detached).then_some(session))?;
    }
    // The next attempt redoes its work, and the moved or promoted volume must not wait for a dead writer.
    let level = txn.level()?;
    let is_outside_writer =
        OutsideWriter::of(&row.client).is_some_and(|writer| Revision::confining(writer).holds_at(level));
    if reason.is_silence() && Revision::Resume.holds_at(level) && !is_outside_writer {
        begin_absence(txn, context, session, row)?;
        // A session that has expired has had its files for a day already.
        if *reason != EndReason::Expired && Revision::Footprints.holds_at(level) {
            kept::keep(txn, context, row.volume, session)?;
        }
        // The mount that a host has replaced returns only if that host was a clone.
        let is_expected = !matches!(reason, EndReason::Expired | EndReason::Displaced(Wanted::Place));
        if is_expected && level.has(Feature::SparedVolumes) && has_holds(txn, session, row)? {
            txn.put_raw(held::spared_for(row.volume, session), Bytes::new());
        }
    } else {
        makers::retire(txn, row.volume, session)?;
    }
    AwaitedReplay::end(txn, session)
}

/// Whether opens and locks that no record has could keep the mount of an ending session out.
fn has_holds(txn: &Txn<'_>, session: SessionId, row: &SessionRow) -> Applied<bool> {
    let is_strict = txn.get_raw(&taking::strict(session))?.is_some();
    if row.lease.is_held() || is_strict || AwaitedReplay::of(txn, session)?.is_some() {
        return Ok(true);
    }
    for prefix in [mark::opened_by(session), lock::all_by_session(session), lease::all_of(session)] {
        if !txn.prefix(prefix, 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether an absent mount of a volume has holds, and may resume. `counts` selects the absent sessions.
pub(crate) fn has_holder(
    txn: &Txn<'_>,
    volume: VolumeId,
    now: Timestamp,
    counts: impl Fn(SessionId, &ClientRecord) -> bool,
) -> Applied<bool> {
    if Watch::of(txn, volume)?.is_none_or(|watch| watch.has_expired(now)) {
        return Ok(false);
    }
    for (key, _) in txn.prefix(held::spared_for_any(volume), usize::MAX)? {
        let session = SessionId(number_at(&key, 2));
        if let Some(absent) = txn.get::<AbsenceRow>(&absence::key(session))?
            && counts(session, &absent.client)
            && may_resume(txn, &absent)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Ends the withholding of the volume lease for a mount that stays out. Returns whether there was any.
pub(crate) fn stop_sparing(txn: &mut Txn<'_>, volume: VolumeId, session: SessionId) -> Applied<bool> {
    let key = held::spared_for(volume, session);
    let was_spared = txn.get_raw(&key)?.is_some();
    if was_spared {
        txn.remove(key);
    }
    Ok(was_spared)
}

/// Records why the absent mounts of a volume that is about to be rolled back cannot resume.
pub(crate) fn note_rollback(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<()> {
    if txn.level()?.has(Feature::SparedVolumes) && is_watched(txn, volume)? {
        for absent in resumable(txn)?.into_iter().filter(|absent| absent.volume == volume) {
            txn.put_raw(held::rolled_back(absent.session), Bytes::new());
        }
    }
    Ok(())
}

fn begin_absence(txn: &mut Txn<'_>, context: &Context<'_>, session: SessionId, row: &SessionRow) -> Applied<()> {
    // The mount may still want to replay what it buffered before its previous absence.
    let earlier = AwaitedReplay::of(txn, session)?.map_or(Ok(None), |replay| replay.uncommitted(txn))?;
    let NumberRow(number) = txn.get(&absence::count())?.unwrap_or_default();
    if let Some(NumberRow(oldest)) = txn.get(&absence::ring(number))? {
        forget(txn, SessionId(oldest))?;
    }
    txn.put(absence::count(), &NumberRow(number + 1));
    txn.put(absence::ring(number), &NumberRow(session.0));
    let volume = row.volume;
    let since = context.index;
    let absent = AbsenceRow {
        volume,
        client: row.client.clone(),
        since,
        had_volume: row.lease.is_held(),
        unapplied_from: unapplied_from(txn, session)?,
        resumed: None,
    };
    txn.put(absence::key(session), &absent);
    if Revision::Replay.holds_at(txn.level()?) {
        let batches = applied_batches(txn, session)?;
        let since = earlier.map_or(since, |earlier| earlier.since);
        let held_writable = holds_writable(txn, session, row)?;
        txn.put(absence::uncommitted(session), &UncommittedRow { since, batches, held_writable });
    }
    Watch::add_absence(txn, context, volume)
}

/// The sequence above all that a session has had applied.
fn unapplied_from(txn: &Txn<'_>, session: SessionId) -> Applied<Sequence> {
    let kept: AnswersRow = txn.get(&answer::answers(session))?.unwrap_or_default();
    let range = KeyRange::between(answer::key(session, kept.floor), answer::key(session, Sequence(u64::MAX)));
    let answers = txn.range(range, usize::MAX)?;
    Ok(answers.last().map_or(kept.floor, |(key, _)| Sequence(number_at(key, 1)).next()))
}

/// The batches of asynchronous directory operations in a session's reply cache, and what may be size commits.
fn applied_batches(txn: &Txn<'_>, session: SessionId) -> Applied<Vec<Sequence>> {
    let kept: AnswersRow = txn.get(&answer::answers(session))?.unwrap_or_default();
    let range = KeyRange::between(answer::key(session, kept.floor), answer::key(session, Sequence(u64::MAX)));
    let mut batches = Vec::new();
    for (key, value) in txn.range(range, usize::MAX)? {
        let answer: AnswerRow = decode(&key, &value)?;
        let is_listed = match answer.result {
            Ok(Outcome::AsyncOps { .. }) => true,
            Ok(Outcome::Attributes { .. }) => Revision::Footprints.holds_at(txn.level()?),
            Ok(Outcome::SizesCommitted(_)) => Revision::Takings.holds_at(txn.level()?),
            _ => false,
        };
        if is_listed {
            batches.push(Sequence(number_at(&key, 1)));
        }
    }
    Ok(batches)
}

/// Records that a claim's absence has resumed as `session`, so that it does not resume again.
pub(super) fn resumed(txn: &mut Txn<'_>, claim: &Claim, session: SessionId, at: LogIndex) -> Applied<()> {
    let key = absence::key(claim.previous);
    let absent: AbsenceRow = txn.get(&key)?.ok_or_else(|| Fail::Broken("a checked absence is missing".into()))?;
    if Revision::Replay.holds_at(txn.level()?) && !claim.buffered.is_empty() {
        AwaitedReplay::begin(txn, session, claim.previous);
    } else {
        Watch::remove_absence(txn, &absent)?;
    }
    remove_if_present(txn, held::spared_for(absent.volume, claim.previous))?;
    txn.put(key, &AbsenceRow { resumed: Some((session, at)), ..absent });
    Ok(())
}

/// Makes sure that a session's mount does not resume from it.
pub(crate) fn forget(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
    if let Some(absent) = txn.get::<AbsenceRow>(&absence::key(session))? {
        match absent.resumed {
            Some((next, _)) => AwaitedReplay::forget(txn, next)?,
            None => Watch::remove_absence(txn, &absent)?,
        }
        txn.remove(absence::key(session));
        remove_if_present(txn, absence::uncommitted(session))?;
        remove_if_present(txn, taking::recovered(session))?;
        remove_if_present(txn, taking::last_heard(session))?;
        remove_if_present(txn, held::spared_for(absent.volume, session))?;
        remove_if_present(txn, held::rolled_back(session))?;
        makers::retire(txn, absent.volume, session)?;
    }
    Ok(())
}

/// Whether an absent mount may resume, as far as that does not depend on its claim.
pub(crate) fn may_resume(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<bool> {
    Ok(Watch::of_resumable(txn, absent)?.is_some_and(|watch| succession::decide(&watch.facts(absent)).is_ok()))
}

/// The ended sessions whose mounts may still resume.
pub(crate) fn resumable(txn: &Txn<'_>) -> Applied<Vec<Resumable>> {
    let mut found = Vec::new();
    for (key, value) in txn.prefix(absence::all(), usize::MAX)? {
        let absent: AbsenceRow = decode(&key, &value)?;
        if Watch::of_resumable(txn, &absent)?.is_some() {
            found.push(Resumable { session: absence::session_in(&key), volume: absent.volume, client: absent.client });
        }
    }
    Ok(found)
}

/// The absent mounts of a volume that may yet replay unflushed writes.
pub(crate) fn with_unflushed(txn: &Txn<'_>, volume: VolumeId) -> Applied<Vec<Resumable>> {
    if !is_watched(txn, volume)? {
        return Ok(Vec::new());
    }
    let mut found = Vec::new();
    for absent in resumable(txn)?.into_iter().filter(|absent| absent.volume == volume) {
        if txn.get::<UncommittedRow>(&absence::uncommitted(absent.session))?.is_some_and(|row| row.held_writable) {
            found.push(absent);
        }
    }
    Ok(found)
}

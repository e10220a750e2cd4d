//! Decides whether a mount whose session was ended for silence may resume under a new one, by the rule in
//! `succession.rs`.
//!
//! ```text
//! ended for silence ──▶ absent ──its claim conflicts with no use since──▶ resumed
//!                          └──fenced by an administrator, or a day without a newer absence──▶ forgotten
//! ```
//! Invariants:
//! * While a volume has an absence, every change of an inode that the absent mount can know, every lease that allows one
//!   and every granted lock is recorded in the command that applies it. `takings.rs` adds the changes of bytes.
//! * The holder of the volume lease opens and locks locally, and reports that before it gives up the lease. A lease
//!   that ends without a report counts as a use of everything.
//! * Whatever no longer fits in the bounded tables counts as a conflict.
//! * An absence resumes at most once.
//! * From feature level 3, a mount that resumes with buffered changes stays watched until it has its write leases back
//!   (`replays.rs`) or has gone on without them.

use super::inquiry::{self, Inquiry};
use super::succession::{self, Facts, Involvement};
use super::unflushed::holds_writable;
use super::{sharers, strict, traces};
use crate::compat;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::ops::{Op, find_inode};
use crate::tables::absence::{
    self, AbsenceRow, NumberRow, ReplayRow, UncommittedRow, UsesRow, WATCH_SECONDS, WatchRow,
};
use crate::tables::answer::{self, AnswerRow, AnswersRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::kept::{self, KeptRow};
use crate::tables::session::{self, EndedRow, Phase, SessionRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{inode, mark, number_at, taking};
use crate::txn::{Txn, decode};
use holdfast_store::KeyRange;
use holdfast_types::{InodeId, LogIndex, Sequence, SessionId, Timestamp, VolumeId, check};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::footprint::Footprint;
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::outside_writer::OutsideWriter;
use holdfast_wire::replay::Regain;
use holdfast_wire::resume::{Claim, Resumable, USES_MAX, Use, UseReport};
use std::collections::BTreeSet;

/// How long files stay kept for a resumed mount that has yet to open them. That may take the fence of another host.
const REOPEN_SECONDS: i64 = 60;

// ---- absences ----

/// Handles the end of an attached session.
pub(super) fn ended(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    reason: &EndReason,
) -> Applied<()> {
    // A mount whose replay is awaited may have used the lease, but that concerns only other absent mounts.
    let watch: Option<WatchRow> = txn.get(&absence::watch(row.volume))?;
    let is_only_absence = watch.is_some_and(|watch| watch.absent == 1) && awaited_absence(txn, session)?.is_some();
    if row.lease.is_held() && !is_only_absence {
        // A mount that did not leave by itself may have used the lease again after a report.
        volume_lease_ended(txn, context, row.volume, (*reason == EndReason::Detached).then_some(session))?;
    }
    // The next attempt redoes its work, and the moved or promoted volume must not wait for a dead writer.
    let level = txn.level()?;
    let is_outside_writer = OutsideWriter::of(&row.client).is_some_and(|writer| level.has(writer.confined_from()));
    if reason.is_silence() && level.has(Feature::Resume) && !is_outside_writer {
        begin_absence(txn, context, session, row)?;
        // A session that has expired has had its files for a day already.
        if *reason != EndReason::Expired && level.has(Feature::Footprints) {
            Op::new(txn, row.volume, session, context).keep_open_files(seconds_after(context.stamp, WATCH_SECONDS))?;
        }
    }
    stop_awaiting_replay(txn, session)
}

fn begin_absence(txn: &mut Txn<'_>, context: &Context<'_>, session: SessionId, row: &SessionRow) -> Applied<()> {
    // The mount may still want to replay what it buffered before its previous absence.
    let earlier = match txn.get(&absence::replay(session))? {
        Some(ReplayRow::Awaited { previous }) => txn.get::<UncommittedRow>(&absence::uncommitted(previous))?,
        Some(ReplayRow::Granted { .. }) | None => None,
    };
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
    if txn.level()?.has(Feature::Replay) {
        let batches = applied_batches(txn, session)?;
        let since = earlier.map_or(since, |earlier| earlier.since);
        let held_writable = holds_writable(txn, session, row)?;
        txn.put(absence::uncommitted(session), &UncommittedRow { since, batches, held_writable });
    }
    let totals: Option<VolumeRow> = txn.get(&volume::key(volume))?;
    let before: Option<WatchRow> = txn.get(&absence::watch(volume))?;
    let watch = WatchRow {
        from: before.map_or(since, |watch| watch.from),
        absent: before.map_or(0, |watch| watch.absent) + 1,
        newest: since,
        inode_next: totals.map_or(InodeId(u64::MAX), |totals| totals.inode_next),
        until: seconds_after(context.stamp, WATCH_SECONDS),
        written: before.map_or(LogIndex(0), |watch| watch.written),
        unknown: before.map_or(LogIndex(0), |watch| watch.unknown),
        reported: None,
    };
    txn.put(absence::watch(volume), &watch);
    Ok(())
}

fn seconds_after(stamp: Timestamp, seconds: i64) -> Timestamp {
    Timestamp { seconds: stamp.seconds.saturating_add(seconds), nanos: 0 }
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
            Ok(Outcome::Attributes { .. }) => txn.level()?.has(Feature::Footprints),
            Ok(Outcome::SizesCommitted(_)) => txn.level()?.has(Feature::Takings),
            _ => false,
        };
        if is_listed {
            batches.push(Sequence(number_at(&key, 1)));
        }
    }
    Ok(batches)
}

/// The watch that has recorded every use since an absence began.
fn watch_since(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<Option<WatchRow>> {
    let watch: Option<WatchRow> = txn.get(&absence::watch(absent.volume))?;
    Ok(watch.filter(|watch| watch.from <= absent.since))
}

/// The watch that covers an absence, if that may still resume.
fn watch_of(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<Option<WatchRow>> {
    Ok(watch_since(txn, absent)?.filter(|_| absent.resumed.is_none()))
}

/// Stops watching the volume for an absence.
fn unwatch(txn: &mut Txn<'_>, absent: &AbsenceRow) -> Applied<()> {
    match watch_since(txn, absent)? {
        Some(watch) if watch.absent > 1 => {
            txn.put(absence::watch(absent.volume), &WatchRow { absent: watch.absent - 1, ..watch });
        }
        Some(_) => txn.remove(absence::watch(absent.volume)),
        None => {}
    }
    Ok(())
}

/// Makes sure that a session's mount does not resume from it.
pub(super) fn forget(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
    if let Some(absent) = txn.get::<AbsenceRow>(&absence::key(session))? {
        match absent.resumed {
            Some((next, _)) => {
                stop_awaiting_replay(txn, next)?;
                remove_if_present(txn, absence::replay(next))?;
            }
            None => unwatch(txn, &absent)?,
        }
        txn.remove(absence::key(session));
        remove_if_present(txn, absence::uncommitted(session))?;
        remove_if_present(txn, taking::recovered(session))?;
        remove_if_present(txn, taking::last_heard(session))?;
    }
    Ok(())
}

/// A command must not write the keys of a higher feature level.
fn remove_if_present(txn: &mut Txn<'_>, key: Vec<u8>) -> Applied<()> {
    if txn.get_raw(&key)?.is_some() {
        txn.remove(key);
    }
    Ok(())
}

/// The ended sessions whose mounts may still resume.
pub(super) fn resumable(txn: &Txn<'_>) -> Applied<Vec<Resumable>> {
    let mut found = Vec::new();
    for (key, value) in txn.prefix(absence::all(), usize::MAX)? {
        let absent: AbsenceRow = decode(&key, &value)?;
        if watch_of(txn, &absent)?.is_some() {
            found.push(Resumable { session: absence::session_in(&key), volume: absent.volume, client: absent.client });
        }
    }
    Ok(found)
}

/// The absent mounts of a volume that may yet replay unflushed writes.
pub(super) fn with_unflushed(txn: &Txn<'_>, volume: VolumeId) -> Applied<Vec<Resumable>> {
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

// ---- kept files ----

/// Whether an absent mount may resume, as far as that does not depend on its claim.
pub(super) fn may_resume(txn: &Txn<'_>, absent: &AbsenceRow) -> Applied<bool> {
    Ok(watch_of(txn, absent)?.is_some_and(|watch| succession::decide(&volume_facts(absent, &watch)).is_ok()))
}

/// Applies a `ReleaseKept`.
pub(super) fn release_kept(txn: &mut Txn<'_>, context: &Context<'_>, session: SessionId) -> Applied<Response> {
    if let Some(KeptRow { volume, .. }) = txn.get(&kept::session(session))? {
        Op::new(txn, volume, session, context).release_kept()?;
    }
    Ok(Response::Done)
}

/// Forgets the kept files and the removals of a volume whose inodes go as a whole.
pub(super) fn forget_volume(txn: &mut Txn<'_>, volume: VolumeId) -> Applied<()> {
    for (key, _) in txn.prefix(kept::files(volume), usize::MAX)? {
        txn.remove(key.to_vec());
    }
    remove_if_present(txn, kept::grace(volume))?;
    remove_if_present(txn, taking::changers(volume))?;
    remove_if_present(txn, absence::removals(volume))
}

// ---- replays ----

/// The absence from which a session has resumed, while its replay is awaited.
fn awaited_absence(txn: &Txn<'_>, session: SessionId) -> Applied<Option<AbsenceRow>> {
    match txn.get(&absence::replay(session))? {
        Some(ReplayRow::Awaited { previous }) => txn.get(&absence::key(previous)),
        Some(ReplayRow::Granted { .. }) | None => Ok(None),
    }
}

fn stop_awaiting_replay(txn: &mut Txn<'_>, session: SessionId) -> Applied<()> {
    if let Some(absent) = awaited_absence(txn, session)? {
        unwatch(txn, &absent)?;
        txn.remove(absence::replay(session));
    }
    Ok(())
}

/// Whether a replay may change `inodes`, after all that other sessions have done since `previous` fell silent.
pub(super) fn may_replay(
    txn: &Txn<'_>,
    session: SessionId,
    previous: SessionId,
    regain: &Regain,
    footprint: &Footprint,
    inodes: &BTreeSet<InodeId>,
) -> Applied<bool> {
    let Some(absent) = txn.get::<AbsenceRow>(&absence::key(previous))? else { return Ok(false) };
    let Some(UncommittedRow { since, .. }) = txn.get(&absence::uncommitted(previous))? else { return Ok(false) };
    let Some(watch) = watch_since(txn, &absent)?.filter(|watch| watch.from <= since) else { return Ok(false) };
    let mut shared: BTreeSet<InodeId> = footprint.shared().collect();
    for (parent, name) in &regain.entries {
        // The replay would move or remove it with what other hosts have added.
        if let Some(EntryRow { inode, .. }) = txn.get(&entry::key(absent.volume, *parent, name))?
            && check!("a replay that moves a shared inode owns it")
        {
            shared.remove(&inode);
        }
    }
    let has_unreported_uses = watch.unknown > since;
    if check!("no replay of names after unreported uses", has_unreported_uses && inodes.is_empty()) {
        return Ok(false);
    }
    let buffered = regain.inodes.iter().copied().collect();
    let inquiry = Inquiry { txn, volume: absent.volume, session, since, footprint, buffered };
    let lock_names = inquiry.lock_names(regain.origin, absent.unapplied_from)?;
    let mut facts = Facts { has_unreported_uses, lock_names, ..Facts::default() };
    for inode in inodes {
        facts.inodes.push(
            inquiry.examine(*inode, if shared.contains(inode) { Involvement::Shares } else { Involvement::Owns })?,
        );
    }
    if check!("no replay over another host's write", succession::decide(&facts).is_err()) {
        return Ok(false);
    }
    Ok(true)
}

/// Records that a session has the write leases for its replay. To other absent mounts they count as writes.
pub(super) fn replay_granted(op: &mut Op<'_, '_>, at: LogIndex, leased: &[InodeId]) -> Applied<()> {
    stop_awaiting_replay(op.txn, op.session)?;
    op.txn.put(absence::replay(op.session), &ReplayRow::Granted { at });
    let uses: Vec<(InodeId, Use)> = leased.iter().map(|inode| (*inode, Use::Write)).collect();
    record(op.txn, at, op.stamp, op.volume, &uses)
}

// ---- uses ----

/// Whether a volume's uses are being recorded.
pub(super) fn is_watched(txn: &Txn<'_>, volume: VolumeId) -> Applied<bool> {
    Ok(txn.get_raw(&absence::watch(volume))?.is_some())
}

/// Records the uses of a mutation that `txn` has just applied. Every inode row that it wrote counts, so that no
/// operation can be overlooked.
pub(super) fn mutated(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    volume: VolumeId,
    mutation: &Mutation,
    outcome: &Outcome,
) -> Applied<()> {
    let has_footprints = txn.level()?.has(Feature::Footprints);
    if has_footprints {
        traces::mutated(txn, context.index, session, volume, mutation)?;
    }
    // A resumed mount opens files for reading before it asks for its leases.
    let only_opens = has_footprints && matches!(mutation, Mutation::Open { access: Access::Read, .. });
    if only_opens || !is_watched(txn, volume)? {
        return Ok(());
    }
    stop_awaiting_replay(txn, session)?;
    // Readers send these too.
    if matches!(mutation, Mutation::SetAccessTimes { .. } | Mutation::Close { .. }) {
        return Ok(());
    }
    let written = txn.written(inode::INODE).map(|key| (InodeId(number_at(key, 1)), Use::Write));
    let mut uses: Vec<(InodeId, Use)> = written.collect();
    match (mutation, outcome) {
        (Mutation::Open { access: Access::Write, .. } | Mutation::Create { open: Some(Access::Write), .. }, _) => {
            for Attributes { inode, .. } in outcome.attributes() {
                let opener = txn.get_raw(&mark::opener(volume, *inode, session))?;
                let is_delegated = opener.is_some_and(|value| mark::delegated_since(&value).is_some());
                // Below that level, nothing announces the writes that may follow.
                if is_delegated || !txn.level()?.has(Feature::Takings) {
                    uses.push((*inode, Use::Write));
                }
            }
        }
        (Mutation::SetLock { inode, lock }, Outcome::Locked { in_the_way: None, .. }) => {
            uses.extend(Use::of_lock(lock).map(|used| (*inode, used)));
        }
        (Mutation::Acquire { .. }, Outcome::Leases(granted)) => {
            // The holder opens and locks these files locally.
            for inode in granted {
                if find_inode(txn, volume, *inode)?.kind == FileKind::File {
                    uses.push((*inode, Use::Write));
                }
            }
        }
        _ => {}
    }
    record(txn, context.index, context.stamp, volume, &uses)
}

/// Records uses, if the volume is watched.
pub(super) fn record(
    txn: &mut Txn<'_>,
    at: LogIndex,
    stamp: Timestamp,
    volume: VolumeId,
    uses: &[(InodeId, Use)],
) -> Applied<()> {
    let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? else { return Ok(()) };
    if stamp > watch.until {
        txn.remove(absence::watch(volume));
        return Ok(());
    }
    if watch.written <= watch.newest && uses.iter().any(|(_, used)| *used == Use::Write) {
        txn.put(absence::watch(volume), &WatchRow { written: at, ..watch });
    }
    for (inode, used) in uses.iter().filter(|(inode, _)| *inode < watch.inode_next) {
        let key = absence::uses(volume, *inode);
        let mut row: UsesRow = txn.get(&key)?.unwrap_or_default();
        if row.add(*inode, *used, at, watch.newest) {
            txn.put(key, &row);
        }
    }
    Ok(())
}

/// Records what a session did locally under the volume lease that it is about to give up.
pub(super) fn reported(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    report: &UseReport,
) -> Applied<Response> {
    // A late copy of the report on an earlier lease says nothing about this one.
    if !row.lease.is_held() || report.event < row.lease.seq_before_recall() {
        return Ok(Response::Done);
    }
    let uses = report.uses.as_deref().filter(|uses| uses.len() <= USES_MAX);
    record(txn, context.index, context.stamp, row.volume, uses.unwrap_or_default())?;
    if let Some(watch) = txn.get::<WatchRow>(&absence::watch(row.volume))? {
        let unknown = if uses.is_some() { watch.unknown } else { context.index };
        txn.put(absence::watch(row.volume), &WatchRow { unknown, reported: Some(session), ..watch });
    }
    Ok(Response::Done)
}

/// Handles the end of a volume lease. `released_by` is its holder, if that gave it up.
pub(super) fn volume_lease_ended(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    released_by: Option<SessionId>,
) -> Applied<()> {
    if let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? {
        let is_known = released_by.is_some() && watch.reported == released_by;
        let unknown = if is_known { watch.unknown } else { context.index };
        txn.put(absence::watch(volume), &WatchRow { unknown, reported: None, ..watch });
    }
    Ok(())
}

// ---- resuming ----

fn refusal(why: impl std::fmt::Display) -> Fail {
    Fail::Unkept(MetadataError::SessionEnded { reason: EndReason::Other(format!("cannot resume: {why}")) })
}

/// Checks a claim against the uses recorded so far, and against the attached sessions.
///
/// # Errors
/// `SessionEnded`, with the conflict.
pub(super) fn check(
    txn: &Txn<'_>,
    volume: VolumeId,
    client: &ClientRecord,
    claim: &Claim,
    footprint: Option<&Footprint>,
) -> Applied<()> {
    let previous = claim.previous;
    let absent = txn.get::<AbsenceRow>(&absence::key(previous))?.filter(|absent| absent.volume == volume);
    let Some(absent) = absent else {
        if !check!("no resume after a deliberate fence") {
            return Ok(());
        }
        return Err(match end_reason(txn, previous)?.filter(|reason| !reason.is_silence()) {
            Some(reason) => refusal(reason),
            None => refusal(format_args!("session {} was fenced, or is no longer on record", previous.0)),
        });
    };
    let Some(watch) = watch_of(txn, &absent)? else {
        if !check!("no resume from an expired or used absence") {
            return Ok(());
        }
        return Err(refusal(format_args!("session {} ended over a day ago, or has already resumed", previous.0)));
    };
    let mut attached = txn.sessions_of(volume)?.into_iter().map(|(_, row)| row);
    if let Some(row) = attached.find(|row| row.phase == Phase::Attached && (row.client.exclusive || client.exclusive))
        && check!("no resume beside an exclusive mount")
    {
        let ClientRecord { host, mount_point, .. } = &row.client;
        return Err(refusal(format_args!("the volume is mounted at {host}:{mount_point}, and one mount is exclusive")));
    }
    if claim.is_too_large() || footprint.is_some_and(Footprint::is_too_large) {
        return Err(refusal("the mount held too many files and locks"));
    }
    let since = absent.since;
    let mut facts = volume_facts(&absent, &watch);
    let none = Footprint::default();
    let buffered = claim.buffered.iter().copied().collect();
    let inquiry = Inquiry { txn, volume, session: previous, since, footprint: footprint.unwrap_or(&none), buffered };
    for (inode, hold) in inquiry::involvements(claim, footprint) {
        facts.inodes.push(inquiry.examine(inode, hold)?);
    }
    for (inode, lock) in &claim.locks {
        let row: UsesRow = txn.get(&absence::uses(volume, *inode))?.unwrap_or_default();
        if row.evicted_lock > since || row.after(*inode, since).any(|used| used.takes(lock)) {
            facts.lost_lock.get_or_insert(*inode);
        }
    }
    facts.lock_names = inquiry.lock_names(previous, absent.unapplied_from)?;
    facts.is_overtaken = inquiry.is_overtaken(facts.has_unreported_uses)?;
    succession::decide(&facts).map_err(refusal)
}

/// The facts that hold whatever the mount claims.
fn volume_facts(absent: &AbsenceRow, watch: &WatchRow) -> Facts {
    Facts {
        had_volume: absent.had_volume,
        is_volume_changed: watch.written > absent.since,
        has_unreported_uses: watch.unknown > absent.since,
        ..Facts::default()
    }
}

fn end_reason(txn: &Txn<'_>, session: SessionId) -> Applied<Option<EndReason>> {
    Ok(match txn.get::<SessionRow>(&session::key(session))? {
        Some(SessionRow { phase: Phase::Ending { reason }, .. }) => Some(reason),
        Some(_) => None,
        None => txn.get::<EndedRow>(&session::ended(session))?.map(|row| row.reason),
    })
}

/// Gives a session that `txn` has just attached the claimed open files and locks.
///
/// # Errors
/// `SessionEnded`, if another session holds something that excludes one of them.
pub(super) fn restore(op: &mut Op<'_, '_>, at: LogIndex, claim: &Claim, footprint: Option<&Footprint>) -> Applied<()> {
    let gone = gone(op.txn, op.volume, claim)?;
    let exists = |inode: &InodeId| gone.binary_search(inode).is_err();
    let opens = claim.open.iter().map(|(inode, access)| (*inode, Mutation::Open { inode: *inode, access: *access }));
    let locks = claim.locks.iter().map(|(inode, lock)| (*inode, Mutation::SetLock { inode: *inode, lock: *lock }));
    let holds = inquiry::involvements(claim, footprint);
    let mut has_all_opens = true;
    for (inode, mutation) in opens.chain(locks).filter(|(inode, _)| exists(inode)) {
        // An attach recalls no lease on a file, so the mount opens this one with a request of its own.
        if matches!(holds[&inode], Involvement::Reads | Involvement::Shares) && op.leased_elsewhere(inode)?.is_some() {
            has_all_opens = false;
            continue;
        }
        match op.mutate(&mutation, at) {
            Ok(Outcome::Attributes { .. } | Outcome::Locked { in_the_way: None, .. }) => {}
            Ok(Outcome::Locked { .. }) if !check!("no resume while another host holds its lock") => {}
            Ok(Outcome::Locked { .. }) => {
                return Err(refusal(format_args!("another host has locked inode {}", inode.0)));
            }
            Ok(_) => {
                return Err(refusal(format_args!(
                    "another host has inode {} open, which excludes this mount",
                    inode.0
                )));
            }
            Err(Fail::Refused(error)) => return Err(refusal(format_args!("inode {}: {error}", inode.0))),
            Err(other) => return Err(other),
        }
    }
    if has_all_opens {
        Op { bugs: op.bugs, ..Op::at(op.txn, op.volume, claim.previous, op.stamp) }.release_kept()?;
    } else if let Some(row) = op.txn.get::<KeptRow>(&kept::session(claim.previous))? {
        op.txn.put(kept::session(claim.previous), &KeptRow { until: seconds_after(op.stamp, REOPEN_SECONDS), ..row });
    }
    if let Some((footprint, rule)) = footprint.and_then(|footprint| Some((footprint, footprint.rule()?))) {
        let session = op.session;
        for log in &footprint.logs {
            sharers::update(op.txn, op.volume, log.inode, |sharers| sharers.on_resume(claim.previous, session))?;
        }
        if rule.is_strict {
            strict::begin(op.txn, op.volume, session)?;
        }
    }
    let key = absence::key(claim.previous);
    let absent: AbsenceRow = op.txn.get(&key)?.ok_or_else(|| Fail::Broken("a checked absence is missing".into()))?;
    if op.txn.level()?.has(Feature::Replay) && !claim.buffered.is_empty() {
        op.txn.put(absence::replay(op.session), &ReplayRow::Awaited { previous: claim.previous });
    } else {
        unwatch(op.txn, &absent)?;
    }
    op.txn.put(key, &AbsenceRow { resumed: Some((op.session, at)), ..absent });
    Ok(())
}

/// The claimed inodes that do not exist, in order: their creation was not committed, or they had no name.
fn gone(txn: &Txn<'_>, volume: VolumeId, claim: &Claim) -> Applied<Vec<InodeId>> {
    let mut gone = Vec::new();
    for inode in claim.inodes().collect::<BTreeSet<_>>() {
        if txn.get_raw(&inode::key(volume, inode))?.is_none() {
            gone.push(inode);
        }
    }
    Ok(gone)
}

/// Extends the answer to an attach into the answer to a resume.
pub(super) fn answer(txn: &Txn<'_>, volume: VolumeId, claim: &Claim, attached: Response) -> Applied<Response> {
    let absent: Option<AbsenceRow> = txn.get(&absence::key(claim.previous))?;
    let unapplied_from = absent.map_or(Sequence(u64::MAX), |absent| absent.unapplied_from);
    Ok(compat::leases::resumed(attached, unapplied_from, gone(txn, volume, claim)?))
}

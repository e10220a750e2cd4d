//! Session liveness on the leader: silence, parking and ending.
//!
//! The volume lease:
//! ```text
//! second session attaches: lease recalled ──holder releases──▶ attached, no volume lease
//!                              └──silent for TTL and margin──▶ ending ──fenced──▶ attached
//! one session is left:     lease granted (committed before the session is told)
//! the others are parked:   they end after five minutes, so that the remaining session gets the lease
//! ```
//! * A holder that renews is never fenced, however long it takes to release the lease.
//! * A new leader restarts every timer.
//! * A silent session is parked. It loses nothing until another session needs what it holds, or a day has passed.

mod attaching;
mod endings;

use super::context::VolumesContext;
use super::generations::Superseded;
use super::leasing::Leasing;
use super::pending::{Leaving, Work};
use super::takeovers::{Claim, Takeovers};
use crate::api::{TICK, ticks};
use crate::command::VolumesCommand;
use crate::replica::Outcome;
use crate::replies::Waiter;
use crate::tables::session::{self, EndedFloorRow, Phase, SessionRow};
use attaching::Newcomers;
use endings::Endings;
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::resume::Resume;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A session that is parked for longer ends even if its resources are not wanted.
const PARKED_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a volume's only active session waits before the parked ones are ended. No other host has replaced the
/// silent ones, so the wait is long enough for an operator on duty to repair a network outage.
const ONE_ACTIVE_TICKS: u64 = ticks(Duration::from_secs(5 * 60));
/// A session that was opened but has not attached within this time is ended.
const UNATTACHED_TICKS_MAX: u64 = ticks(Duration::from_secs(60));
/// Ticks between scans for silent and unattached sessions.
const LOOK_TICKS: u64 = 20;

/// The sessions that hold something which others wait for, by what that is.
pub(super) type Blockers = [(BTreeMap<SessionId, Claim>, Wanted); 4];

/// The leader's in-memory state of sessions.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Something has happened that sessions may depend on.
    look: bool,
    newcomers: Newcomers,
    leaving: Vec<Leaving>,
    /// Requests waiting until the sessions of lower generations are fenced.
    raising: Vec<(Waiter, Superseded)>,
    /// Sessions that every storage node now refuses.
    fenced: BTreeSet<SessionId>,
    /// Sessions that are live in shard 0 but not attached here, with the tick at which that was first seen.
    unattached: BTreeMap<SessionId, u64>,
    /// Volumes with all sessions but one parked, with the tick at which that began.
    one_active_since: BTreeMap<VolumeId, u64>,
    endings: Endings,
    takeovers: Takeovers,
    to_park: Vec<(SessionId, bool)>,
}

impl Waiting {
    /// Restarts every timer when this server becomes leader.
    pub(super) fn begin(&mut self) {
        self.one_active_since.clear();
        self.look = true;
    }

    /// Makes the next drive look at all sessions.
    pub(super) fn look_again(&mut self) {
        self.look = true;
    }

    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        let leaving = self.leaving.iter().map(|leaving| leaving.waiter);
        self.newcomers.waiters().chain(leaving).chain(self.raising.iter().map(|(waiter, _)| *waiter))
    }

    /// Records that a session is alive.
    pub(super) fn heard_session(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        cx.liveness.hear(session, cx.ticks);
        self.endings.hear(session);
    }

    /// Queues a session that asks to attach.
    pub(super) fn attach(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        command: VolumesCommand,
    ) {
        self.look = true;
        self.newcomers.attach_request(cx, waiter, session, command);
    }

    /// Queues a session that asks to take the place of one that was ended for silence.
    pub(super) fn resume(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        resume: Box<Resume>,
    ) {
        self.look = true;
        self.newcomers.resume_request(cx, &mut self.endings, waiter, session, resume);
    }

    /// Handles the outcome of a proposed attach or resume.
    pub(super) fn attach_proposed(&mut self, cx: &mut VolumesContext<'_>, session: SessionId, outcome: Outcome) {
        self.look = true;
        self.newcomers.attach_proposed(cx, &mut self.endings, session, outcome);
    }

    /// Records that an administrator asks for a session's end.
    pub(super) fn request_end(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.takeovers.request_end(cx, session, None, cx.now);
    }

    /// Ends a silent session that holds up a snapshot, unless it sends a request first.
    pub(super) fn end_for_snapshot(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.takeovers.request_end(cx, session, None, cx.now);
        self.endings.end_if_silent(session, EndReason::Displaced(Wanted::Snapshot));
        self.look = true;
    }

    /// Reports the takeovers that a session change has completed.
    pub(super) fn follow_takeovers(&mut self, cx: &mut VolumesContext<'_>) {
        self.takeovers.follow_takeovers(cx);
    }

    /// Waits for an ended session's release, which may already be complete.
    pub(super) fn end_applied(&mut self, leaving: Leaving) {
        self.leaving.push(leaving);
    }

    /// Waits for the admitted sessions of lower generations to be fenced. New ones are already refused.
    pub(super) fn raise_applied(&mut self, waiter: Waiter, by: Superseded) {
        self.raising.push((waiter, by));
    }

    /// Answers the pending ends and generation raises that now have a result.
    pub(super) fn tell_sessions(&mut self, cx: &mut VolumesContext<'_>) {
        let (kept, done): (Vec<_>, Vec<_>) = std::mem::take(&mut self.leaving)
            .into_iter()
            .partition(|leaving| cx.volumes.machine.sessions().contains_key(&leaving.session));
        self.leaving = kept;
        for Leaving { waiter, .. } in done {
            cx.answer(waiter.asker, None, Ok(Response::Done));
        }
        let (kept, done): (Vec<_>, Vec<_>) = std::mem::take(&mut self.raising)
            .into_iter()
            .partition(|(_, by)| cx.volumes.machine.sessions().values().any(|row| by.is(row)));
        self.raising = kept;
        for (waiter, _) in done {
            cx.answer(waiter.asker, None, Ok(Response::Done));
        }
    }

    /// Answers the requests at their deadline, and now and then looks for sessions to park or end.
    pub(super) fn tick_waiting(
        &mut self,
        cx: &mut VolumesContext<'_>,
        wanted: impl FnOnce(&VolumesContext<'_>) -> Blockers,
    ) {
        let now = cx.now;
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.leaving).into_iter().partition(|l| l.waiter.is_due(now));
        self.leaving = kept;
        for Leaving { waiter, forced, .. } in due {
            if forced {
                let reason = "the session has ended, but its locks and open files are not released yet".into();
                cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
            } else {
                // The end is committed, so any later leader completes the release.
                cx.answer(waiter.asker, None, Ok(Response::Done));
            }
        }
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.raising).into_iter().partition(|(w, _)| w.is_due(now));
        self.raising = kept;
        for (waiter, _) in due {
            let reason =
                "sessions of older generations are fenced, but not every storage node has acknowledged the fence yet"
                    .into();
            cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        self.newcomers.tick_attaching(cx);
        if cx.ticks.is_multiple_of(LOOK_TICKS) && cx.volumes.is_ready_to_lead() {
            self.look_at_silence(cx);
            self.look_who_is_wanted(cx, wanted(cx));
            self.look_at_shard_0(cx);
        }
    }

    /// Parks silent sessions, and ends those parked for a day.
    fn look_at_silence(&mut self, cx: &mut VolumesContext<'_>) {
        let stamp = cx.stamp().as_nanos();
        let over =
            |row: &SessionRow| row.parked.is_some_and(|since| stamp - since.as_nanos() > PARKED_MAX.as_nanos() as i128);
        let live = || cx.volumes.machine.sessions().iter().filter(|(_, row)| row.phase == Phase::Attached);
        let parked: Vec<_> = live()
            .filter(|(session, row)| row.parked.is_none() && cx.is_session_silent(**session, row))
            .map(|(session, _)| (*session, true))
            .collect();
        let ended: Vec<_> =
            live().filter(|(_, row)| over(row)).map(|(session, _)| (*session, EndReason::Expired)).collect();
        self.to_park = parked;
        for (session, reason) in ended {
            self.endings.end_if_silent(session, reason);
        }
        let rows = cx.volumes.machine.sessions();
        cx.liveness.retain(|session| rows.contains_key(&session));
    }

    /// Ends the silent sessions whose resources are wanted.
    fn look_who_is_wanted(&mut self, cx: &VolumesContext<'_>, wanted: Blockers) {
        for (holder, (by, since), what) in
            wanted.into_iter().flat_map(|(all, what)| all.into_iter().map(move |(holder, claim)| (holder, claim, what)))
        {
            self.takeovers.request_end(cx, holder, Some(by), since);
            let row = cx.volumes.machine.sessions().get(&holder).filter(|row| row.phase == Phase::Attached);
            if row.is_some_and(|row| cx.is_session_silent(holder, row)) {
                self.endings.end_if_silent(holder, EndReason::Displaced(what));
            }
        }
        self.takeovers.expire_end_requests(cx.ticks);
    }

    /// Handles a change in shard 0. A session fenced by an administrator ends at once, because a caller is waiting.
    pub(super) fn sessions_changed(&mut self, cx: &mut VolumesContext<'_>) {
        if cx.volumes.is_ready_to_lead() {
            self.look_at_shard_0(cx);
        }
    }

    /// Reconciles the sessions that only one of the two shards knows. This server's shard 0 may be stale, but an ended
    /// session stays ended.
    fn look_at_shard_0(&mut self, cx: &mut VolumesContext<'_>) {
        let cluster = &cx.cluster.machine;
        let rows = cx.volumes.machine.sessions();
        let over =
            |session: &SessionId| *session <= cluster.settings.session_newest && !cluster.live.contains_key(session);
        let fenced: Vec<_> = rows
            .iter()
            .filter(|(session, row)| row.phase == Phase::Attached && over(session))
            .map(|(session, _)| (*session, EndReason::Fenced))
            .collect();
        let unattached: Vec<SessionId> =
            cluster.live.keys().filter(|session| !rows.contains_key(session)).copied().collect();
        let now = cx.ticks;
        let since = std::mem::take(&mut self.unattached);
        for session in unattached {
            let seen = since.get(&session).copied().unwrap_or(now);
            self.unattached.insert(session, seen);
            if is_ended(cx, session) {
                cx.forward_fence(session);
            } else if now > seen + UNATTACHED_TICKS_MAX && !self.newcomers.contains(session) {
                self.endings.end(session, EndReason::NeverAttached);
            }
        }
        self.look |= !fenced.is_empty();
        for (session, _) in &fenced {
            self.takeovers.request_end(cx, *session, None, cx.now);
        }
        for (session, reason) in fenced {
            self.endings.end(session, reason);
        }
    }

    /// Advances attaching, recalling and ending as far as currently possible.
    pub(super) fn drive_sessions(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) {
        if !std::mem::take(&mut self.look) {
            return;
        }
        self.drive_lists(cx);
        if cx.volumes.machine.sessions().is_empty() && self.newcomers.all().next().is_none() {
            return;
        }
        let mut volumes: BTreeMap<VolumeId, Vec<(SessionId, SessionRow)>> = BTreeMap::new();
        for (session, row) in cx.volumes.machine.sessions() {
            volumes.entry(row.volume).or_default().push((*session, row.clone()));
        }
        self.one_active_since.retain(|volume, _| volumes.contains_key(volume));
        let wanted: BTreeSet<VolumeId> = self.newcomers.all().map(|(_, volume)| volume).collect();
        for (volume, rows) in &volumes {
            if let [(session, row)] = rows.as_slice()
                && row.phase == Phase::Attached
                && !wanted.contains(volume)
                // With the lease, a dead host's session would hold up snapshots and mounts.
                && !cx.is_session_silent(*session, row)
            {
                leasing.with_leases(cx, |leases, view, out| leases.grant_volume(view, *session, out));
            }
            for (session, _) in rows.iter().filter(|(_, row)| matches!(row.phase, Phase::Ending { .. })) {
                self.drive_ending(cx, *session);
            }
            self.end_parked(cx, *volume, rows);
        }
        let waiting: Vec<SessionId> = self.newcomers.all().map(|(session, _)| session).collect();
        for session in waiting {
            self.newcomers.drive_attaching(cx, leasing, &mut self.endings, &mut self.takeovers, session, &volumes);
        }
        self.drive_lists(cx);
    }

    /// Ends long-parked sessions if one active session remains, so that it need not wait a day for the volume lease.
    fn end_parked(&mut self, cx: &VolumesContext<'_>, volume: VolumeId, rows: &[(SessionId, SessionRow)]) {
        let (parked, heard): (Vec<_>, Vec<_>) =
            rows.iter().filter(|(_, row)| row.phase == Phase::Attached).partition(|(_, row)| row.parked.is_some());
        let has_one_active = matches!(heard.as_slice(), [(session, row)] if !cx.is_session_silent(*session, row));
        if !has_one_active || parked.is_empty() {
            self.one_active_since.remove(&volume);
            return;
        }
        let since = *self.one_active_since.entry(volume).or_insert(cx.ticks);
        if cx.ticks < since + ONE_ACTIVE_TICKS {
            return;
        }
        let by = heard.first().map(|(session, _)| *session);
        let begun = cx.now - TICK * (cx.ticks - since) as u32;
        for (session, _) in parked {
            if cx.liveness.is_heard_lately(*session, cx.ticks) {
                continue;
            }
            self.takeovers.request_end(cx, *session, by, begun);
            self.endings.end_if_silent(*session, EndReason::Displaced(Wanted::VolumeLease));
        }
    }

    fn drive_lists(&mut self, cx: &mut VolumesContext<'_>) {
        if !cx.pending.is_busy(Work::End) {
            let sessions = self.endings.take();
            if !sessions.is_empty() {
                cx.propose_own(Work::End, VolumesCommand::End { sessions });
            }
        }
        if !self.to_park.is_empty() && !cx.pending.is_busy(Work::Park) {
            let sessions = std::mem::take(&mut self.to_park);
            cx.propose_own(Work::Park, VolumesCommand::Park { sessions });
        }
    }

    /// Fences an ending session, and then releases its resources.
    fn drive_ending(&self, cx: &mut VolumesContext<'_>, session: SessionId) {
        if self.fenced.contains(&session) {
            let rows = cx.config.limits.rows_per_command as u32;
            cx.propose_own(Work::EndStep(session), VolumesCommand::EndStep { session, rows });
        } else {
            cx.forward_fence(session);
        }
    }

    /// Records shard 0's confirmation that all storage nodes enforce a session's fence.
    pub(super) fn session_fenced(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.fenced.insert(session);
        self.look = true;
        // Forget the sessions that are already gone.
        let rows = cx.volumes.machine.sessions();
        self.fenced.retain(|session| rows.contains_key(session));
    }
}

/// Whether a session is known to have ended.
fn is_ended(cx: &VolumesContext<'_>, id: SessionId) -> bool {
    let floor = cx.look(|txn| txn.get::<EndedFloorRow>(&session::ended_floor())).unwrap_or_default();
    let below = floor.is_some_and(|row| id <= row.floor) && !cx.volumes.machine.sessions().contains_key(&id);
    below || cx.look(|txn| txn.get_raw(&session::ended(id))).is_ok_and(|row| row.is_some())
}

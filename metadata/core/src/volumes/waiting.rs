//! Session liveness on the leader: silence, parking and ending.
//!
//! The volume lease:
//! ```text
//! second session attaches: lease recalled ──holder releases──▶ attached, no volume lease
//!                              └──silent for TTL and margin──▶ ending ──fenced──▶ attached
//! one session is left:     lease granted (committed before the session is told), unless an absent mount has holds
//! the others are parked:   they end after five minutes, so that the remaining session gets the lease
//! ```
//! * A holder that renews is never fenced, however long it takes to release the lease.
//! * A waiting request ends a silent session only while its own session is heard.
//! * A new leader restarts every timer. Only a [predecessor](predecessors) ends before its timer has run out.
//! * An event drives only its own volume, and a tick only the volumes that wait for something.
//! * A silent session is parked. It loses nothing until another session needs what it holds, or a day has passed.
//!   It also ends if another session replaces a name that it holds, and with `strict_fence` after any change.

mod attaching;
mod endings;
mod overtaken;
mod predecessors;
mod unmatched;

use super::context::VolumesContext;
use super::generations::Superseded;
use super::leasing::Leasing;
use super::pending::{Leaving, Work};
use super::sparing;
use super::takeovers::{Claim, Takeovers};
use crate::api::{TICK, ticks};
use crate::command::{Taking, VolumesCommand};
use crate::long_polls::LongPolls;
use crate::replica::Outcome;
use crate::replies::{Waiter, leader_is_new};
use crate::tables::session::{Phase, SessionRow};
use attaching::Newcomers;
use endings::Endings;
use holdfast_types::limits::SESSION_TTL;
use holdfast_types::{SessionId, VolumeId, check};
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::predecessor::Predecessor;
use overtaken::Overtaken;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use unmatched::{Mismatch, Unmatched};

/// A session that is parked for longer ends even if its resources are not wanted.
const PARKED_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a volume's only active session waits before the parked ones are ended. No other host has replaced the
/// silent ones, so the wait is long enough for an operator on duty to repair a network outage.
const ONE_ACTIVE_TICKS: u64 = ticks(Duration::from_secs(5 * 60));
/// Ticks between scans for silent and unattached sessions.
const LOOK_TICKS: u64 = 20;

/// The sessions that hold one kind of thing which others wait for.
pub(super) type Claims = (Vec<(SessionId, Claim)>, Wanted);
/// Those of every kind.
pub(super) type Blockers = [Claims; 5];

/// The leader's in-memory state of sessions.
#[derive(Debug, Default)]
pub(super) struct SessionWaits {
    /// The volumes that the next drive looks at.
    due: BTreeSet<VolumeId>,
    /// The volumes that wait for time to pass, or for work outside their sessions.
    unsettled: BTreeSet<VolumeId>,
    /// No session falls silent before this tick.
    heard_until: u64,
    newcomers: Newcomers,
    /// Requests waiting until a session is gone, each with [`Leaving::forced`].
    leaving: LongPolls<SessionId, bool>,
    /// Requests waiting until the sessions of lower generations are fenced.
    raising: Vec<(Waiter, Superseded)>,
    /// Sessions that every storage node now refuses.
    fenced: BTreeSet<SessionId>,
    unmatched: Unmatched,
    /// Volumes with all sessions but one parked, with the tick at which that began.
    one_active_since: BTreeMap<VolumeId, u64>,
    endings: Endings,
    overtaken: Overtaken,
    takeovers: Takeovers,
    to_park: Vec<(SessionId, bool)>,
}

impl SessionWaits {
    /// Restarts every timer when this server becomes leader.
    pub(super) fn begin(&mut self, cx: &mut VolumesContext<'_>) {
        self.one_active_since.clear();
        self.overtaken = Overtaken::begin(cx);
        let sessions: Vec<_> = cx.volumes.machine.sessions().iter().map(|(id, row)| (*id, row.volume)).collect();
        for (session, volume) in sessions {
            self.takeovers.follow(cx, session);
            self.due.insert(volume);
        }
    }

    /// Makes the next drive look at all volumes that wait for something.
    pub(super) fn look_again(&mut self) {
        self.due.extend(&self.unsettled);
    }

    /// Handles the end of one of the leader's own commands.
    pub(super) fn work_done(&mut self, cx: &mut VolumesContext<'_>, work: Work) {
        match work {
            Work::Recall(session) | Work::Grant(session) | Work::EndStep(session) => {
                self.due.extend(cx.volumes.machine.sessions().get(&session).map(|row| row.volume));
            }
            // A session that was refused has no row, and counts as a mount until shard 0 has ended it too.
            Work::End if cx.volumes.is_ready_to_lead() => self.reconcile(cx, self.unmatched.all().collect()),
            // A newcomer may wait for these.
            Work::Cleaned | Work::Family(_) | Work::Level => self.look_again(),
            _ => {}
        }
    }

    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        let raising = self.raising.iter().map(|(waiter, _)| *waiter);
        self.newcomers.waiters().chain(self.leaving.waiters()).chain(raising)
    }

    /// Records that a session is alive.
    pub(super) fn heard_session(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        cx.liveness.note_return(session, cx.volumes.machine.sessions(), cx.ticks);
        cx.liveness.hear(session, cx.ticks);
        self.endings.hear(session);
        self.overtaken.hear(cx, session);
    }

    /// Whether the leader must no longer hear a session, because it was silent for its time to live while another one
    /// waited for something that it holds, or overtook it. It ends once the margin for its clock has passed too.
    pub(super) fn end_if_replaced(
        &mut self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        holds_wanted: impl FnOnce() -> Vec<Claims>,
    ) -> bool {
        let is_late = |row: &&SessionRow| {
            row.phase == Phase::Attached
                && cx.liveness.is_leading()
                && cx.liveness.has_missed_ttl(session, row, cx.ticks)
        };
        let Some(row) = cx.volumes.machine.sessions().get(&session).filter(is_late) else { return false };
        let (by, wanted) = if let Some(by) = self.overtaken.name_replaced_by(cx, session, row.volume) {
            // A shared outage gives it no more time: the other host has not waited, and already works under that lock.
            (by, Wanted::Name)
        } else if cx.liveness.is_overdue(session, row, cx.ticks) {
            let taker = holds_wanted()
                .into_iter()
                .flat_map(|(claims, wanted)| claims.into_iter().map(move |(holder, (by, _))| (holder, by, wanted)))
                .find(|(holder, by, _)| *holder == session && cx.liveness.is_present(*by, cx.ticks));
            match (taker, self.overtaken.by(cx, session, row.volume)) {
                (Some((_, by, wanted)), _) => (by, wanted),
                (None, Some(by)) => (by, Wanted::AnyChange),
                (None, None) => return false,
            }
        } else {
            return false;
        };
        if !check!("a replaced session is no longer heard") {
            return false;
        }
        if cx.is_session_silent(session, row) {
            self.takeovers.request_end(cx, session, Some(by), cx.now);
            self.endings.end(session, EndReason::Displaced(wanted));
        }
        true
    }

    /// Queues a session that asks to attach.
    pub(super) fn attach(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        command: VolumesCommand,
    ) {
        self.newcomers.attach_request(cx, waiter, session, command);
        self.due.extend(self.newcomers.volume_of(session));
    }

    /// Handles the outcome of a proposed attach or resume.
    pub(super) fn attach_proposed(&mut self, cx: &mut VolumesContext<'_>, session: SessionId, outcome: Outcome) {
        self.due.extend(self.newcomers.volume_of(session));
        self.newcomers.attach_proposed(cx, &mut self.endings, session, outcome);
    }

    /// Ends the session that a dead mount on `by`'s host has left. The request must be repeated until that is
    /// committed, so that a change of leaders does not lose it.
    pub(super) fn end_predecessor(
        &mut self,
        cx: &VolumesContext<'_>,
        by: SessionId,
        predecessor: Predecessor,
    ) -> Result<(), MetadataError> {
        let again = |reason: &str| Err(MetadataError::Unavailable { reason: reason.into() });
        if !cx.liveness.is_leading() {
            return Err(leader_is_new());
        }
        if !predecessors::may_end(cx, by, predecessor) {
            return Ok(());
        }
        self.takeovers.request_end(cx, predecessor.session, Some(by), cx.now);
        self.endings.end_if_silent(predecessor.session, EndReason::Displaced(Wanted::Place));
        again("the host's earlier session is being ended")
    }

    /// Records that an administrator asks for a session's end.
    pub(super) fn request_end(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.takeovers.request_end(cx, session, None, cx.now);
    }

    /// Ends a silent session that holds up a snapshot, unless it sends a request first.
    pub(super) fn end_for_snapshot(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.takeovers.request_end(cx, session, None, cx.now);
        self.endings.end_if_silent(session, EndReason::Displaced(Wanted::Snapshot));
    }

    /// Follows a change of a session's row, or its removal.
    pub(super) fn session_changed(&mut self, cx: &mut VolumesContext<'_>, session: SessionId, volume: VolumeId) {
        if cx.liveness.is_leading() {
            self.due.insert(volume);
            self.takeovers.follow(cx, session);
            // The next periodic look acts on a mismatch. Until then, shard 0 may catch up.
            self.unmatched.compare(cx, session);
        }
        if !cx.volumes.machine.sessions().contains_key(&session) {
            self.fenced.remove(&session);
            self.overtaken.remove_session(session);
            for (waiter, _) in self.leaving.take(session) {
                cx.answer(waiter.asker, None, Ok(Response::Done));
            }
            self.answer_raises(cx, volume);
        }
    }

    /// Waits for an ended session's release, which may already be complete.
    pub(super) fn end_applied(&mut self, cx: &mut VolumesContext<'_>, Leaving { waiter, session, forced }: Leaving) {
        if cx.volumes.machine.sessions().contains_key(&session) {
            self.leaving.push(session, waiter, forced);
        } else {
            if cx.volumes.is_ready_to_lead() {
                self.reconcile(cx, [session].into());
            }
            cx.answer(waiter.asker, None, Ok(Response::Done));
        }
    }

    /// Waits for the admitted sessions of lower generations to be fenced. New ones are already refused.
    pub(super) fn raise_applied(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, by: Superseded) {
        let volume = by.volume;
        self.raising.push((waiter, by));
        self.answer_raises(cx, volume);
    }

    /// Answers a volume's generation raises that no session holds up any more.
    fn answer_raises(&mut self, cx: &mut VolumesContext<'_>, volume: VolumeId) {
        let sessions = cx.volumes.machine.sessions();
        let is_done = |by: &Superseded| by.volume == volume && !sessions.of(volume).any(|(_, row)| by.is(row));
        for (waiter, _) in self.raising.extract_if(.., |(_, by)| is_done(by)).collect::<Vec<_>>() {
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
        while let Some((_, waiter, forced)) = self.leaving.pop_due(now) {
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
        if !cx.volumes.is_ready_to_lead() {
            return;
        }
        let is_time_to_look = cx.ticks.is_multiple_of(LOOK_TICKS);
        self.overtaken.forget_removals(cx, is_time_to_look);
        if is_time_to_look {
            if cx.ticks >= self.heard_until {
                self.look_at_silence(cx);
            }
            self.look_who_is_wanted(cx, wanted(cx));
            for session in Overtaken::candidates(cx) {
                self.end_if_replaced(cx, session, Vec::new);
            }
            let mut sessions = self.unmatched.changed_in_shard_0(cx);
            sessions.extend(self.unmatched.all());
            self.reconcile(cx, sessions);
        }
    }

    /// Parks silent sessions, and ends those parked for a day.
    fn look_at_silence(&mut self, cx: &mut VolumesContext<'_>) {
        let stamp = cx.stamp().as_nanos();
        let over =
            |row: &SessionRow| row.parked.is_some_and(|since| stamp - since.as_nanos() > PARKED_MAX.as_nanos() as i128);
        self.to_park.clear();
        let mut ticks_left = ticks(SESSION_TTL);
        for (session, row) in cx.volumes.machine.sessions().iter().filter(|(_, row)| row.phase == Phase::Attached) {
            if over(row) {
                self.endings.end_if_silent(*session, EndReason::Expired);
            } else if row.parked.is_none() {
                self.to_park.extend(cx.is_session_silent(*session, row).then_some((*session, true)));
                ticks_left = ticks_left.min(cx.liveness.ticks_left(*session, cx.ticks));
            }
        }
        self.heard_until = cx.ticks + ticks_left.saturating_sub(cx.hasty_ticks());
        let rows = cx.volumes.machine.sessions();
        cx.liveness.retain(|session| rows.contains_key(&session));
    }

    /// Ends the silent sessions whose resources a live session wants.
    fn look_who_is_wanted(&mut self, cx: &VolumesContext<'_>, wanted: Blockers) {
        for (holder, (by, since), what) in
            wanted.into_iter().flat_map(|(all, what)| all.into_iter().map(move |(holder, claim)| (holder, claim, what)))
        {
            // A request outlives its host's link, and the two hosts may be behind the same switch.
            if check!("a silent waiter causes no fence", !cx.liveness.is_present(by, cx.ticks)) {
                continue;
            }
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
            let sessions = self.unmatched.changed_in_shard_0(cx);
            self.reconcile(cx, sessions);
        }
    }

    /// Ends these sessions in one shard if the other has ended them, or if they never attached.
    fn reconcile(&mut self, cx: &mut VolumesContext<'_>, sessions: BTreeSet<SessionId>) {
        for session in sessions {
            match self.unmatched.compare(cx, session) {
                Some(Mismatch::Fenced) => {
                    self.takeovers.request_end(cx, session, None, cx.now);
                    self.endings.end(session, EndReason::Fenced);
                }
                Some(Mismatch::Ended) => cx.forward_fence(session),
                Some(Mismatch::Unattached) if !self.newcomers.contains(session) => {
                    self.endings.end(session, EndReason::NeverAttached);
                }
                Some(Mismatch::Unattached) | None => {}
            }
        }
    }

    /// Advances attaching, recalling and ending as far as currently possible.
    pub(super) fn drive_sessions(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) {
        self.drive_lists(cx, leasing);
        for volume in std::mem::take(&mut self.due) {
            if self.drive_volume(cx, leasing, volume) {
                self.unsettled.insert(volume);
            } else {
                self.unsettled.remove(&volume);
            }
        }
        self.drive_lists(cx, leasing);
    }

    /// Returns whether the volume still waits for something.
    fn drive_volume(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing, volume: VolumeId) -> bool {
        let rows: Vec<_> = cx.volumes.machine.sessions().of(volume).map(|(id, row)| (id, row.clone())).collect();
        let newcomers = self.newcomers.of(volume);
        let mut waits = !newcomers.is_empty();
        if let [(session, row)] = rows.as_slice()
            && row.phase == Phase::Attached
            && newcomers.is_empty()
        {
            waits |= !row.lease.is_held() && row.parked.is_none();
            // With the lease, a dead host's session would hold up snapshots and mounts.
            let is_spared =
                || cx.look(|txn| sparing::is_volume_spared(txn, volume, cx.stamp(), |_, _| true)) == Ok(true);
            if !row.lease.is_held() && !cx.is_session_silent(*session, row) && !is_spared() {
                leasing.with_leases(cx, |leases, view, out| leases.grant_volume(view, *session, out));
            }
        }
        for (session, _) in rows.iter().filter(|(_, row)| matches!(row.phase, Phase::Ending { .. })) {
            self.drive_ending(cx, *session);
            waits = true;
        }
        waits |= self.end_parked(cx, volume, &rows);
        for session in newcomers {
            self.newcomers.drive_attaching(cx, leasing, &mut self.endings, &mut self.takeovers, session, &rows);
        }
        waits
    }

    /// Ends long-parked sessions if one active session remains, so that it need not wait a day for the volume lease.
    /// Returns whether time alone may bring that about.
    fn end_parked(&mut self, cx: &VolumesContext<'_>, volume: VolumeId, rows: &[(SessionId, SessionRow)]) -> bool {
        let (parked, heard): (Vec<_>, Vec<_>) =
            rows.iter().filter(|(_, row)| row.phase == Phase::Attached).partition(|(_, row)| row.parked.is_some());
        let has_one_active = matches!(heard.as_slice(), [(session, row)] if !cx.is_session_silent(*session, row));
        if !has_one_active || parked.is_empty() {
            self.one_active_since.remove(&volume);
            return heard.len() == 1 && !parked.is_empty();
        }
        let since = *self.one_active_since.entry(volume).or_insert(cx.ticks);
        if cx.ticks < since + ONE_ACTIVE_TICKS {
            return true;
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
        true
    }

    fn drive_lists(&mut self, cx: &mut VolumesContext<'_>, leasing: &Leasing) {
        if !cx.pending.is_busy(Work::End) {
            let sessions = self.endings.take();
            if !sessions.is_empty() {
                cx.propose_own(Work::End, self.end_command(cx, leasing, sessions));
            }
        }
        if !self.to_park.is_empty() && !cx.pending.is_busy(Work::Park) {
            let sessions = std::mem::take(&mut self.to_park);
            cx.propose_own(Work::Park, VolumesCommand::Park { sessions });
        }
    }

    /// The command that ends sessions. For those that may resume, it also records what only the leader knows.
    fn end_command(
        &self,
        cx: &VolumesContext<'_>,
        leasing: &Leasing,
        ended: Vec<(SessionId, EndReason)>,
    ) -> VolumesCommand {
        let silent = || ended.iter().filter(|(_, reason)| reason.is_silence()).map(|(session, _)| *session);
        let takings: Vec<Taking> = silent()
            .flat_map(|holder| leasing.manager().wanted_from(holder))
            .filter(|taking| cx.liveness.is_present(taking.session, cx.ticks))
            .collect();
        let last_heard: Vec<_> =
            silent().filter_map(|session| Some((session, self.overtaken.last_heard(session)?))).collect();
        if takings.is_empty() && last_heard.is_empty() {
            return VolumesCommand::End { sessions: ended };
        }
        VolumesCommand::Take { ended, takings, last_heard }
    }

    /// Fences an ending session, and then releases its resources.
    fn drive_ending(&self, cx: &mut VolumesContext<'_>, session: SessionId) {
        if !check!("a session's resources wait for its fence", !self.fenced.contains(&session)) {
            let rows = cx.config.limits.rows_per_command as u32;
            cx.propose_own(Work::EndStep(session), VolumesCommand::EndStep { session, rows });
        } else {
            cx.forward_fence(session);
        }
    }

    /// Records shard 0's confirmation that all storage nodes enforce a session's fence.
    pub(super) fn session_fenced(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        if let Some(row) = cx.volumes.machine.sessions().get(&session) {
            self.fenced.insert(session);
            self.due.insert(row.volume);
        }
    }
}

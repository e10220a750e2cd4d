//! Session liveness on the leader: silence, parking, ending, and event delivery.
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

use super::context::VolumesContext;
use super::generations;
use super::lead::Work;
use super::leases::LeaseManager;
use super::takeovers::WANTED;
use crate::api::{TICK, ticks};
use crate::command::VolumesCommand;
use crate::replies::Waiter;
use crate::tables::session::{self, EndedFloorRow, Phase, SessionRow, Told};
use attaching::Attaching;
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{InjectedBug, InstanceGeneration, SessionId, VolumeId};
use holdfast_wire::metadata::{Event, MetadataError, Response};
use holdfast_wire::resume::{FENCED, NEVER_ATTACHED, SILENT};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A session that is parked for longer ends even if its resources are not wanted.
const PARKED_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a volume's only active session waits before the parked ones are ended. No other host has replaced the
/// silent ones, so the wait is long enough for an operator on duty to repair a network outage.
const ALONE_TICKS: u64 = ticks(Duration::from_secs(5 * 60));
/// A session that was opened but has not attached within this time is ended.
const UNATTACHED_TICKS_MAX: u64 = ticks(Duration::from_secs(60));
/// A session that is silent for longer has expired by every clock.
const SILENT_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
/// Ticks between scans for silent and unattached sessions.
const LOOK_TICKS: u64 = 20;

/// A request waiting until a session has ended and its resources are released.
#[derive(Debug)]
pub(super) struct Leaving {
    pub(super) waiter: Waiter,
    pub(super) session: SessionId,
    /// Whether an administrator ended it. If so, the reply waits until its resources are released; a detach does not.
    pub(super) forced: bool,
}

/// Selects the sessions of an instance with a lower generation.
#[derive(Clone, Debug)]
pub(super) struct Superseded {
    pub(super) volume: VolumeId,
    pub(super) instance: String,
    pub(super) generation: InstanceGeneration,
}

impl Superseded {
    /// Whether it selects this session.
    fn is(&self, row: &SessionRow) -> bool {
        row.volume == self.volume && generations::is_lesser(&row.client, &self.instance, self.generation)
    }
}

/// A renewal that waits for an event.
#[derive(Debug)]
struct Renewing {
    waiter: Waiter,
    session: SessionId,
    seen: u64,
}

/// The leader's in-memory state of sessions.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// Something has happened that sessions may depend on.
    pub(super) look: bool,
    /// The tick of each session's last request.
    pub(super) heard: BTreeMap<SessionId, u64>,
    attaching: BTreeMap<SessionId, Attaching>,
    leaving: Vec<Leaving>,
    /// Requests waiting until the sessions of lower generations are fenced.
    raising: Vec<(Waiter, Superseded)>,
    renewing: Vec<Renewing>,
    /// Sessions that every storage node now refuses.
    fenced: BTreeSet<SessionId>,
    /// Sessions that are live in shard 0 but not attached here, with the tick at which that was first seen.
    unattached: BTreeMap<SessionId, u64>,
    /// Volumes with all sessions but one parked, with the tick at which that began.
    alone: BTreeMap<VolumeId, u64>,
    to_end: BTreeMap<SessionId, String>,
    /// Like `to_end`, but ended only for silence: any request from the session removes it from this list.
    to_end_silent: BTreeMap<SessionId, String>,
    to_park: Vec<(SessionId, bool)>,
}

impl Waiting {
    /// Restarts every timer when this server becomes leader.
    pub(super) fn begin(&mut self) {
        self.heard.clear();
        self.alone.clear();
        self.look = true;
    }

    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        let attaching =
            self.attaching.values().filter(|attaching| !attaching.proposed).map(|attaching| attaching.waiter);
        let leaving = self.leaving.iter().map(|leaving| leaving.waiter);
        let raising = self.raising.iter().map(|(waiter, _)| *waiter);
        attaching.chain(leaving).chain(raising).chain(self.renewing.iter().map(|renewing| renewing.waiter))
    }
}

impl VolumesContext<'_> {
    /// Records that a session is alive.
    pub(super) fn heard_session(&mut self, session: SessionId) {
        self.volumes_lead.waiting.heard.insert(session, self.ticks);
        self.volumes_lead.waiting.to_end_silent.remove(&session);
        self.heard_of_opener(session);
    }

    /// Whether a session has sent this leader a request within its TTL.
    fn is_heard_lately(&self, session: SessionId) -> bool {
        let heard = self.volumes_lead.waiting.heard.get(&session);
        heard.is_some_and(|heard| self.ticks < heard + ticks(SESSION_TTL))
    }

    /// The ticks since a session's last request, or since this server became leader.
    fn unheard_for(&self, session: SessionId) -> u64 {
        let since = self.volumes_lead.since.unwrap_or(self.ticks);
        let heard = self.volumes_lead.waiting.heard.get(&session).map_or(since, |heard| (*heard).max(since));
        self.ticks - heard
    }

    /// Whether a session was silent for so long that its lease has run out by any clock.
    pub(super) fn is_session_silent(&self, session: SessionId, row: &SessionRow) -> bool {
        // A parked session that has sent a request since is being unparked.
        let parked = row.parked.is_some() && !self.is_heard_lately(session);
        parked || self.unheard_for(session) + self.hasty_ticks() > SILENT_TICKS
    }

    /// The ticks until a session can be taken over if it stays silent.
    pub(super) fn ticks_left(&self, session: SessionId) -> u64 {
        let row = self.volumes.machine.sessions().get(&session).filter(|row| !self.is_session_silent(session, row));
        row.map_or(0, |_| SILENT_TICKS.saturating_sub(self.unheard_for(session)))
    }

    /// Injected bug: the ticks missing from the drift margin.
    pub(super) fn hasty_ticks(&self) -> u64 {
        if self.config.bugs.has(InjectedBug::MarginForgotten) { ticks(DRIFT_MARGIN) } else { 0 }
    }

    /// Waits for an ended session's release, which may already be complete.
    pub(super) fn end_applied(&mut self, leaving: Leaving) {
        self.volumes_lead.waiting.leaving.push(leaving);
        self.tell_sessions();
    }

    /// The sessions of an instance with a lower generation.
    pub(super) fn lesser_than(&self, by: &Superseded) -> Vec<SessionId> {
        let rows = self.volumes.machine.sessions().iter();
        rows.filter(|(_, row)| by.is(row)).map(|(session, _)| *session).collect()
    }

    /// Waits for the admitted sessions of lower generations to be fenced. New ones are already refused.
    pub(super) fn raise_applied(&mut self, waiter: Waiter, by: Superseded) {
        self.volumes_lead.waiting.raising.push((waiter, by));
        self.tell_sessions();
    }

    /// Answers a renewal after leadership is confirmed: now if there are events, otherwise when one occurs.
    pub(super) fn renewal(&mut self, waiter: Waiter, session: SessionId, seen: u64, wait: bool) {
        if let Err(error) = self.session_state(session) {
            return self.refuse(waiter.asker, error);
        }
        let Some(row) = self.volumes.machine.sessions().get(&session) else { return };
        let hold = wait && !self.is_sign_wanted(session);
        let hold = hold && !self.read_leases(|leases, view| leases.has_recalls_to_send(view, session));
        if hold && events_after(row, seen).is_empty() && !waiter.is_due(self.now) {
            self.volumes_lead.waiting.renewing.push(Renewing { waiter, session, seen });
        } else {
            self.answer_renewal(&Renewing { waiter, session, seen });
        }
    }

    fn answer_renewal(&mut self, renewing: &Renewing) {
        let asker = renewing.waiter.asker;
        if let Err(error) = self.session_state(renewing.session) {
            return self.refuse(asker, error);
        }
        let (recalls, wanted) = self.with_leases(|leases, view, _| leases.send_recalls(view, renewing.session));
        let Some(row) = self.volumes.machine.sessions().get(&renewing.session) else { return };
        let events = events_after(row, renewing.seen);
        let caching = row.caching && row.told != Told::Stop;
        let response = Response::Renewed { events, recalls, wanted, caching, now: self.stamp() };
        self.answer(asker, None, Ok(response));
    }

    /// Probes sessions for liveness by answering their pending renewals, so that they renew.
    pub(super) fn ask_for_a_sign(&mut self, sessions: &[SessionId]) {
        let (asked, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.renewing)
            .into_iter()
            .partition(|renewing| sessions.contains(&renewing.session));
        self.volumes_lead.waiting.renewing = kept;
        asked.iter().for_each(|renewing| self.answer_renewal(renewing));
    }

    /// Answers the pending renewals, ends and generation raises that now have a result.
    pub(super) fn tell_sessions(&mut self) {
        let sessions = self.volumes.machine.sessions();
        let nothing = |renewing: &Renewing| {
            sessions
                .get(&renewing.session)
                .is_some_and(|row| row.phase == Phase::Attached && events_after(row, renewing.seen).is_empty())
        };
        let (kept, due): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.waiting.renewing).into_iter().partition(nothing);
        self.volumes_lead.waiting.renewing = kept;
        due.iter().for_each(|renewing| self.answer_renewal(renewing));
        let (kept, done): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.leaving)
            .into_iter()
            .partition(|leaving| self.volumes.machine.sessions().contains_key(&leaving.session));
        self.volumes_lead.waiting.leaving = kept;
        for Leaving { waiter, .. } in done {
            self.answer(waiter.asker, None, Ok(Response::Done));
        }
        let (kept, done): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.raising)
            .into_iter()
            .partition(|(_, by)| self.volumes.machine.sessions().values().any(|row| by.is(row)));
        self.volumes_lead.waiting.raising = kept;
        for (waiter, _) in done {
            self.answer(waiter.asker, None, Ok(Response::Done));
        }
    }

    pub(super) fn tick_waiting(&mut self) {
        let now = self.now;
        let (due, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.renewing)
            .into_iter()
            .partition(|renewing| renewing.waiter.is_due(now));
        self.volumes_lead.waiting.renewing = kept;
        due.iter().for_each(|renewing| self.answer_renewal(renewing));
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.waiting.leaving).into_iter().partition(|l| l.waiter.is_due(now));
        self.volumes_lead.waiting.leaving = kept;
        for Leaving { waiter, forced, .. } in due {
            if forced {
                let reason = "the session has ended, but its locks and open files are not released yet".into();
                self.refuse(waiter.asker, MetadataError::Unavailable { reason });
            } else {
                // The end is committed, so any later leader completes the release.
                self.answer(waiter.asker, None, Ok(Response::Done));
            }
        }
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.waiting.raising).into_iter().partition(|(w, _)| w.is_due(now));
        self.volumes_lead.waiting.raising = kept;
        for (waiter, _) in due {
            let reason =
                "sessions of older generations are fenced, but not every storage node has acknowledged the fence yet"
                    .into();
            self.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        self.tick_attaching();
        if self.ticks.is_multiple_of(LOOK_TICKS) && self.volumes.is_ready_to_lead() {
            self.look_at_silence();
            self.look_at_shard_0();
        }
    }

    /// Parks silent sessions, and ends those parked for a day.
    fn look_at_silence(&mut self) {
        let stamp = self.stamp().as_nanos();
        let over =
            |row: &SessionRow| row.parked.is_some_and(|since| stamp - since.as_nanos() > PARKED_MAX.as_nanos() as i128);
        let live = || self.volumes.machine.sessions().iter().filter(|(_, row)| row.phase == Phase::Attached);
        let parked: Vec<_> = live()
            .filter(|(session, row)| row.parked.is_none() && self.is_session_silent(**session, row))
            .map(|(session, _)| (*session, true))
            .collect();
        let ended: Vec<_> =
            live().filter(|(_, row)| over(row)).map(|(session, _)| (*session, format!("{SILENT} for a day"))).collect();
        self.volumes_lead.waiting.to_park = parked;
        self.volumes_lead.waiting.to_end_silent.extend(ended);
        self.look_who_is_wanted();
        let rows = self.volumes.machine.sessions();
        self.volumes_lead.waiting.heard.retain(|session, _| rows.contains_key(session));
    }

    /// Ends the silent sessions whose resources are wanted.
    fn look_who_is_wanted(&mut self) {
        let wanted = [
            (self.at_ends_of_files(), "the end of a file"),
            (self.holders_wanted(), "a lock of its"),
            (self.openers_wanted(), "to open a file that it has open"),
            (self.read_leases(LeaseManager::blocking_holders), "a file or directory that it was writing to"),
        ];
        for (holder, (by, since), what) in
            wanted.into_iter().flat_map(|(all, what)| all.into_iter().map(move |(holder, claim)| (holder, claim, what)))
        {
            self.request_end(holder, Some(by), since);
            let row = self.volumes.machine.sessions().get(&holder).filter(|row| row.phase == Phase::Attached);
            if row.is_some_and(|row| self.is_session_silent(holder, row)) {
                self.volumes_lead.waiting.to_end_silent.insert(holder, format!("{SILENT} {WANTED} {what}"));
            }
        }
        self.expire_end_requests();
    }

    /// Handles a change in shard 0. A session fenced by an administrator ends at once, because a caller is waiting.
    pub(crate) fn sessions_changed(&mut self) {
        if self.volumes.is_ready_to_lead() {
            self.look_at_shard_0();
        }
    }

    /// Whether a session is known to have ended.
    fn is_ended(&self, id: SessionId) -> bool {
        let floor = self.look(|txn| txn.get::<EndedFloorRow>(&session::ended_floor())).unwrap_or_default();
        let below = floor.is_some_and(|row| id <= row.floor) && !self.volumes.machine.sessions().contains_key(&id);
        below || self.look(|txn| txn.get_raw(&session::ended(id))).is_ok_and(|row| row.is_some())
    }

    /// Reconciles the sessions that only one of the two shards knows. This server's shard 0 may be stale, but an ended
    /// session stays ended.
    fn look_at_shard_0(&mut self) {
        let cluster = &self.cluster.machine;
        let rows = self.volumes.machine.sessions();
        let over =
            |session: &SessionId| *session <= cluster.settings.session_newest && !cluster.live.contains_key(session);
        let fenced: Vec<_> = rows
            .iter()
            .filter(|(session, row)| row.phase == Phase::Attached && over(session))
            .map(|(session, _)| (*session, FENCED.to_owned()))
            .collect();
        let unattached: Vec<SessionId> =
            cluster.live.keys().filter(|session| !rows.contains_key(session)).copied().collect();
        let now = self.ticks;
        let since = std::mem::take(&mut self.volumes_lead.waiting.unattached);
        for session in unattached {
            let seen = since.get(&session).copied().unwrap_or(now);
            self.volumes_lead.waiting.unattached.insert(session, seen);
            if self.is_ended(session) {
                self.forward_fence(session);
            } else if now > seen + UNATTACHED_TICKS_MAX && !self.volumes_lead.waiting.attaching.contains_key(&session) {
                self.volumes_lead.waiting.to_end.insert(session, NEVER_ATTACHED.into());
            }
        }
        self.volumes_lead.waiting.look |= !fenced.is_empty();
        fenced.iter().for_each(|(session, _)| self.request_end(*session, None, self.now));
        self.volumes_lead.waiting.to_end.extend(fenced);
    }

    /// Advances attaching, recalling and ending as far as currently possible.
    pub(super) fn drive_sessions(&mut self) {
        if !std::mem::take(&mut self.volumes_lead.waiting.look) {
            return;
        }
        self.drive_lists();
        if self.volumes.machine.sessions().is_empty() && self.volumes_lead.waiting.attaching.is_empty() {
            return;
        }
        let mut volumes: BTreeMap<VolumeId, Vec<(SessionId, SessionRow)>> = BTreeMap::new();
        for (session, row) in self.volumes.machine.sessions() {
            volumes.entry(row.volume).or_default().push((*session, row.clone()));
        }
        self.volumes_lead.waiting.alone.retain(|volume, _| volumes.contains_key(volume));
        let wanted: BTreeSet<VolumeId> =
            self.volumes_lead.waiting.attaching.values().map(|attaching| attaching.volume).collect();
        for (volume, rows) in &volumes {
            if let [(session, row)] = rows.as_slice()
                && row.phase == Phase::Attached
                && !row.caching
                && !wanted.contains(volume)
            {
                self.propose_own(Work::Start(*session), VolumesCommand::StartCaching { session: *session });
            }
            for (session, _) in rows.iter().filter(|(_, row)| matches!(row.phase, Phase::Ending { .. })) {
                self.drive_ending(*session);
            }
            self.end_parked(*volume, rows);
        }
        let waiting: Vec<SessionId> = self.volumes_lead.waiting.attaching.keys().copied().collect();
        for session in waiting {
            self.drive_attaching(session, &volumes);
        }
        self.drive_lists();
    }

    /// Ends long-parked sessions if one active session remains, so that it need not wait a day for the volume lease.
    fn end_parked(&mut self, volume: VolumeId, rows: &[(SessionId, SessionRow)]) {
        let (parked, heard): (Vec<_>, Vec<_>) =
            rows.iter().filter(|(_, row)| row.phase == Phase::Attached).partition(|(_, row)| row.parked.is_some());
        let alone = matches!(heard.as_slice(), [(session, row)] if !self.is_session_silent(*session, row));
        if !alone || parked.is_empty() {
            self.volumes_lead.waiting.alone.remove(&volume);
            return;
        }
        let since = *self.volumes_lead.waiting.alone.entry(volume).or_insert(self.ticks);
        if self.ticks < since + ALONE_TICKS {
            return;
        }
        let (by, begun) = (heard.first().map(|(session, _)| *session), self.now - TICK * (self.ticks - since) as u32);
        for (session, _) in parked {
            if self.is_heard_lately(*session) {
                continue;
            }
            self.request_end(*session, by, begun);
            let reason = format!("{SILENT} for minutes {WANTED} to cache the volume");
            self.volumes_lead.waiting.to_end_silent.insert(*session, reason);
        }
    }

    fn drive_lists(&mut self) {
        if !self.volumes_lead.is_busy(Work::End) {
            let waiting = &mut self.volumes_lead.waiting;
            let mut ending = std::mem::take(&mut waiting.to_end);
            ending.append(&mut waiting.to_end_silent);
            if !ending.is_empty() {
                self.propose_own(Work::End, VolumesCommand::End { sessions: ending.into_iter().collect() });
            }
        }
        if !self.volumes_lead.waiting.to_park.is_empty() && !self.volumes_lead.is_busy(Work::Park) {
            let sessions = std::mem::take(&mut self.volumes_lead.waiting.to_park);
            self.propose_own(Work::Park, VolumesCommand::Park { sessions });
        }
    }

    /// Fences an ending session, and then releases its resources.
    fn drive_ending(&mut self, session: SessionId) {
        if self.volumes_lead.waiting.fenced.contains(&session) {
            let rows = self.config.limits.rows_per_command as u32;
            self.propose_own(Work::EndStep(session), VolumesCommand::EndStep { session, rows });
        } else {
            self.forward_fence(session);
        }
    }

    /// Records shard 0's confirmation that all storage nodes enforce a session's fence.
    pub(crate) fn session_fenced(&mut self, session: SessionId) {
        let waiting = &mut self.volumes_lead.waiting;
        waiting.fenced.insert(session);
        waiting.look = true;
        // Forget the sessions that are already gone.
        let rows = self.volumes.machine.sessions();
        waiting.fenced.retain(|session| rows.contains_key(session));
    }
}

/// The events that a session has not seen. Only the last one is returned, because it supersedes the earlier ones.
fn events_after(row: &SessionRow, seen: u64) -> Vec<(u64, Event)> {
    let event = match row.told {
        Told::Nothing => return Vec::new(),
        Told::Stop => Event::StopCaching,
        Told::Start => Event::StartCaching,
    };
    if row.event > seen { vec![(row.event, event)] } else { Vec::new() }
}

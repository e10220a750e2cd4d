//! Sessions as the leader sees them in time: who is silent, who waits for whom, who is told what.
//!
//! The volume-grain rule of caching:
//! ```text
//! second session attaches: holder told to stop ──it answers──▶ attached, nobody caches
//!                              └──silent for TTL and margin──▶ ending ──fenced──▶ attached
//! one session is left:     told to start (committed before it is told)
//! the others are parked:   after five minutes of it they are ending: whoever is left wants to cache
//! ```
//! * A holder that renews is never fenced, however long it takes.
//! * A new leader starts every timer afresh.
//! * A silent session that nobody waits for is parked: it loses nothing until somebody does, or a day has passed.

mod attaching;

use super::generations;
use super::lead::Work;
use super::takeovers::{FENCED, WANTED};
use crate::api::{TICK, ticks};
use crate::command::VolumesCommand;
use crate::core::{MetadataCore, Waiter};
use crate::tables::session::{Phase, SessionRow, Told};
use attaching::Attaching;
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
use holdfast_types::{InstanceGeneration, SessionId, ShardId, VolumeId};
use holdfast_wire::metadata::{Event, MetadataError, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SHARD: ShardId = ShardId::VOLUMES;
/// A session silent for longer is over even if nobody wants what it holds.
const PARKED_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Whoever is the only one heard on a volume for so long wants it for itself. Longer than a network is cut by an accident that somebody
/// is there to mend: nobody else has replaced those who are silent.
const ALONE_TICKS: u64 = ticks(Duration::from_secs(5 * 60));
/// A session that was opened but not attached for this long is over.
const UNATTACHED_TICKS_MAX: u64 = ticks(Duration::from_secs(60));
/// A session that has said nothing for longer lives no more, by any clock.
const SILENT_TICKS: u64 = ticks(SESSION_TTL) + ticks(DRIFT_MARGIN);
/// How often such sessions are looked for.
const LOOK_TICKS: u64 = 20;

/// Somebody waits until a session is over, and all that it held is free.
#[derive(Debug)]
pub(super) struct Leaving {
    pub(super) waiter: Waiter,
    pub(super) session: SessionId,
    /// By an administrator, who is told when it is so and not before. A session that leaves of its own accord has nothing to wait for.
    pub(super) forced: bool,
}

/// Sessions that somebody wants to be over: those of an instance with a lesser generation.
#[derive(Clone, Debug)]
pub(super) struct Superseded {
    pub(super) volume: VolumeId,
    pub(super) instance: String,
    pub(super) generation: InstanceGeneration,
}

impl Superseded {
    /// Whether it has such a session in mind.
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

/// The leader's memory of sessions.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// Something has happened that sessions may depend on.
    pub(super) look: bool,
    /// When a session was last heard, in ticks.
    pub(super) heard: BTreeMap<SessionId, u64>,
    attaching: BTreeMap<SessionId, Attaching>,
    leaving: Vec<Leaving>,
    /// Who waits until sessions of lesser generations are fenced.
    raising: Vec<(Waiter, Superseded)>,
    renewing: Vec<Renewing>,
    /// Sessions that every storage node refuses by now.
    fenced: BTreeSet<SessionId>,
    /// Sessions known to shard 0 and not attached here, and since when.
    unattached: BTreeMap<SessionId, u64>,
    /// Volumes all of whose sessions but one are silent, and since when.
    alone: BTreeMap<VolumeId, u64>,
    to_end: BTreeMap<SessionId, String>,
    /// As above, but for nothing else than their silence: a word from one of them, and it stays.
    to_end_silent: BTreeMap<SessionId, String>,
    to_park: Vec<(SessionId, bool)>,
}

impl Waiting {
    /// A leadership begins: every timer starts afresh.
    pub(super) fn begin(&mut self) {
        self.heard.clear();
        self.alone.clear();
        self.look = true;
    }

    /// All who wait for an answer.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        let attaching =
            self.attaching.values().filter(|attaching| !attaching.proposed).map(|attaching| attaching.waiter);
        let leaving = self.leaving.iter().map(|leaving| leaving.waiter);
        let raising = self.raising.iter().map(|(waiter, _)| *waiter);
        attaching.chain(leaving).chain(raising).chain(self.renewing.iter().map(|renewing| renewing.waiter))
    }
}

impl MetadataCore {
    /// A session has said something: it lives.
    pub(super) fn heard_session(&mut self, session: SessionId) {
        self.volumes_lead.waiting.heard.insert(session, self.ticks);
        self.volumes_lead.waiting.to_end_silent.remove(&session);
        self.heard_of_opener(session);
    }

    /// Whether a session has said something to this leader within its TTL.
    fn is_heard_lately(&self, session: SessionId) -> bool {
        let heard = self.volumes_lead.waiting.heard.get(&session);
        heard.is_some_and(|heard| self.ticks < heard + ticks(SESSION_TTL))
    }

    /// For how long a session has said nothing, in ticks; counted anew by every leader.
    fn unheard_for(&self, session: SessionId) -> u64 {
        let since = self.volumes_lead.since.unwrap_or(self.ticks);
        let heard = self.volumes_lead.waiting.heard.get(&session).map_or(since, |heard| (*heard).max(since));
        self.ticks - heard
    }

    /// Whether a session was silent for so long that its lease has run out by any clock.
    pub(super) fn is_session_silent(&self, session: SessionId, row: &SessionRow) -> bool {
        // One that is parked and has said something since is on its way back.
        let parked = row.parked.is_some() && !self.is_heard_lately(session);
        parked || self.unheard_for(session) + self.hasty_ticks() > SILENT_TICKS
    }

    /// After how many ticks others can have what a session holds, if it says nothing more.
    pub(super) fn ticks_left(&self, session: SessionId) -> u64 {
        let row = self.volumes.machine.sessions().get(&session).filter(|row| !self.is_session_silent(session, row));
        row.map_or(0, |_| SILENT_TICKS.saturating_sub(self.unheard_for(session)))
    }

    /// The deliberate bug: so much of the margin is missing.
    pub(super) fn hasty_ticks(&self) -> u64 {
        if self.config.mutations.margin_forgotten { ticks(DRIFT_MARGIN) } else { 0 }
    }

    /// A session is over; one that was before may have nothing left.
    pub(super) fn end_applied(&mut self, leaving: Leaving) {
        self.volumes_lead.waiting.leaving.push(leaving);
        self.tell_sessions();
    }

    /// Sessions of an instance with a lesser generation.
    pub(super) fn lesser_than(&self, by: &Superseded) -> Vec<SessionId> {
        let rows = self.volumes.machine.sessions().iter();
        rows.filter(|(_, row)| by.is(row)).map(|(session, _)| *session).collect()
    }

    /// No lesser generation is let in any more; those that were have still to be fenced.
    pub(super) fn raise_applied(&mut self, waiter: Waiter, by: Superseded) {
        self.volumes_lead.waiting.raising.push((waiter, by));
        self.tell_sessions();
    }

    /// A confirmed renewal: its events now, or when there is one.
    pub(super) fn renewal(&mut self, waiter: Waiter, session: SessionId, seen: u64, wait: bool) {
        if let Err(error) = self.session_state(session) {
            return self.refuse(waiter.asker, SHARD, error);
        }
        let Some(row) = self.volumes.machine.sessions().get(&session) else { return };
        let hold = wait && !self.is_sign_wanted(session) && !self.volumes_lead.leases.has_recalls(session);
        let hold = hold && !self.is_return_untold(session);
        if hold && events_after(row, seen).is_empty() && !waiter.is_due(self.now) {
            self.volumes_lead.waiting.renewing.push(Renewing { waiter, session, seen });
        } else {
            self.answer_renewal(&Renewing { waiter, session, seen });
        }
    }

    fn answer_renewal(&mut self, renewing: &Renewing) {
        let asker = renewing.waiter.asker;
        if let Err(error) = self.session_state(renewing.session) {
            return self.refuse(asker, SHARD, error);
        }
        let wanted = self.wanted_from(renewing.session);
        let Some(row) = self.volumes.machine.sessions().get(&renewing.session) else { return };
        let events = events_after(row, renewing.seen);
        let caching = row.caching && row.told != Told::Stop;
        let recalls = self.volumes_lead.leases.recalls_of(renewing.session);
        let response = Response::Renewed { events, recalls, wanted, caching, now: self.stamp() };
        self.answer(asker, SHARD, None, Ok(response));
    }

    /// Sessions are to show that they live: their renewals that wait are answered, and they renew.
    pub(super) fn ask_for_a_sign(&mut self, sessions: &[SessionId]) {
        let (asked, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.renewing)
            .into_iter()
            .partition(|renewing| sessions.contains(&renewing.session));
        self.volumes_lead.waiting.renewing = kept;
        asked.iter().for_each(|renewing| self.answer_renewal(renewing));
    }

    /// Renewals that wait are answered as soon as there is something to tell.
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
            self.answer(waiter.asker, SHARD, None, Ok(Response::Done));
        }
        let (kept, done): (Vec<_>, Vec<_>) = std::mem::take(&mut self.volumes_lead.waiting.raising)
            .into_iter()
            .partition(|(_, by)| self.volumes.machine.sessions().values().any(|row| by.is(row)));
        self.volumes_lead.waiting.raising = kept;
        for (waiter, _) in done {
            self.answer(waiter.asker, SHARD, None, Ok(Response::Done));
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
                let reason = "the session is over, but what it held is not free yet".into();
                self.refuse(waiter.asker, SHARD, MetadataError::Unavailable { reason });
            } else {
                // Its end is committed: every later leader sees to the rest.
                self.answer(waiter.asker, SHARD, None, Ok(Response::Done));
            }
        }
        let (due, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.volumes_lead.waiting.raising).into_iter().partition(|(w, _)| w.is_due(now));
        self.volumes_lead.waiting.raising = kept;
        for (waiter, _) in due {
            let reason = "sessions of lesser generations are over, but not every storage node knows it yet".into();
            self.refuse(waiter.asker, SHARD, MetadataError::Unavailable { reason });
        }
        self.tick_attaching();
        if self.ticks.is_multiple_of(LOOK_TICKS) && self.volumes.is_ready_to_lead() {
            self.look_at_silence();
            self.look_at_shard_0();
        }
    }

    /// Parks who is silent, and ends who was for a day.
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
            live().filter(|(_, row)| over(row)).map(|(session, _)| (*session, "silent for a day".to_owned())).collect();
        self.volumes_lead.waiting.to_park = parked;
        self.volumes_lead.waiting.to_end_silent.extend(ended);
        self.look_who_is_wanted();
        let rows = self.volumes.machine.sessions();
        self.volumes_lead.waiting.heard.retain(|session, _| rows.contains_key(session));
    }

    /// Ends those who are silent and hold what others want.
    fn look_who_is_wanted(&mut self) {
        let wanted = [
            (self.at_ends_of_files(), "the end of a file"),
            (self.holders_wanted(), "a lock of its"),
            (self.openers_wanted(), "to open a file that it has open"),
            (self.delegations_needed(), "a file that it was writing to"),
        ];
        for (holder, (by, since), what) in
            wanted.into_iter().flat_map(|(all, what)| all.into_iter().map(move |(holder, claim)| (holder, claim, what)))
        {
            self.wish(holder, Some(by), since);
            let row = self.volumes.machine.sessions().get(&holder).filter(|row| row.phase == Phase::Attached);
            if row.is_some_and(|row| self.is_session_silent(holder, row)) {
                self.volumes_lead.waiting.to_end_silent.insert(holder, format!("silent {WANTED} {what}"));
            }
        }
        self.forget_wishes();
    }

    /// Shard 0 has changed here. Whoever was fenced by an administrator is over at once: somebody waits for it.
    pub(crate) fn sessions_changed(&mut self) {
        if self.volumes.is_ready_to_lead() {
            self.look_at_shard_0();
        }
    }

    /// Sessions that shard 0 knows and this shard does not, and the other way round. What is applied here of shard 0 may be
    /// old, but a session that is over stays over.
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
                self.volumes_lead.waiting.to_end.insert(session, "opened but never attached".into());
            }
        }
        self.volumes_lead.waiting.look |= !fenced.is_empty();
        fenced.iter().for_each(|(session, _)| self.wish(*session, None, self.now));
        self.volumes_lead.waiting.to_end.extend(fenced);
    }

    /// Moves attaching, recalling, ending on as far as it goes now.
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

    /// Where all but one are silent for long, that one wants to cache: it does not wait a day for those who may never come back.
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
            self.wish(*session, by, begun);
            let reason = format!("silent for minutes {WANTED} to cache the volume");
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

    /// An ending session is fenced, and then gives back what it held.
    fn drive_ending(&mut self, session: SessionId) {
        if self.volumes_lead.waiting.fenced.contains(&session) {
            let rows = self.config.limits.rows_per_command as u32;
            self.propose_own(Work::EndStep(session), VolumesCommand::EndStep { session, rows });
        } else {
            self.forward_fence(session);
        }
    }

    /// Shard 0 says that a session is over everywhere.
    pub(crate) fn session_fenced(&mut self, session: SessionId) {
        let waiting = &mut self.volumes_lead.waiting;
        waiting.fenced.insert(session);
        waiting.look = true;
        // Of those not here any more nothing needs to be remembered.
        let rows = self.volumes.machine.sessions();
        waiting.fenced.retain(|session| rows.contains_key(session));
    }
}

/// What a session has not seen. Only the last event counts: it says what to do now.
fn events_after(row: &SessionRow, seen: u64) -> Vec<(u64, Event)> {
    let event = match row.told {
        Told::Nothing => return Vec::new(),
        Told::Stop => Event::StopCaching,
        Told::Start => Event::StartCaching,
    };
    if row.event > seen { vec![(row.event, event)] } else { Vec::new() }
}

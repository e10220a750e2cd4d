//! Passes the leader's inputs to the lease manager, carries out its decisions, and answers renewals.
//!
//! Waiting requests go to the manager one at a time, so each sees the effects of the decisions on those before it.

use super::context::VolumesContext;
use super::inspections::{Inspection, Inspections};
use super::leases::{
    Change, Decision, Decisions, LeaseManager, LeaseTable, MutationRequest, Place, RenewalRequest, View, Visibility,
    WaitingQuery,
};
use super::locks::LockWaits;
use super::meters::Meters;
use super::pending::{Purpose, ReadFor, Work};
use super::sparing;
use crate::api::Effect;
use crate::command::{LeaseStep, VolumesCommand};
use crate::lease_messages::{Renewal, command_for, has_unseen_event};
use crate::long_polls::LongPolls;
use crate::machine::Output;
use crate::replies::Waiter;
use crate::requests::volumes::InspectionRequest;
use crate::tables::session::Phase;
use holdfast_types::{InodeId, SessionId, Term, Timestamp, check};
use holdfast_wire::lease::{Grant, Leased, Rights};
use holdfast_wire::metadata::{Event, Response};
use holdfast_wire::namespace::{Outcome, Query};
use std::collections::{BTreeMap, BTreeSet};

/// What a snapshot asks of a session.
#[derive(Debug)]
struct SnapshotEvent {
    /// The event and its number, as they are sent.
    numbered: (u64, Event),
    /// Whether the answer to a renewal has carried it.
    is_sent: bool,
}

/// The lease manager, and the pending renewals whose answers deliver its recalls, the requests of inspections and the
/// allowances under rate limits.
#[derive(Debug, Default)]
pub(super) struct Leasing {
    leases: LeaseManager,
    /// Each with the number of the last event that its session has seen.
    renewing: LongPolls<SessionId, u64>,
    inspections: Inspections,
    requests: BTreeMap<SessionId, SnapshotEvent>,
    meters: Meters,
    /// The sessions that know that their volume has a subscriber.
    told_of_feed: BTreeSet<SessionId>,
    /// The events that ask a session to yield a token or a file, until its next renewal is answered.
    wanted: BTreeMap<SessionId, Vec<Event>>,
}

impl Leasing {
    pub(super) fn manager(&self) -> &LeaseManager {
        &self.leases
    }

    pub(super) fn meters(&mut self) -> &mut Meters {
        &mut self.meters
    }

    /// Who holds which rights.
    pub(super) fn table(&self) -> &LeaseTable {
        self.leases.table()
    }

    /// The pending renewals and inspections.
    pub(super) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.renewing.waiters().chain(self.inspections.waiters())
    }

    /// Queues an administrator's request. If it lists locks, asks the holders of write leases to record theirs.
    pub(super) fn inspect(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, request: InspectionRequest) {
        let machine = &cx.volumes.machine;
        let mut unreported = match request {
            InspectionRequest::Holders { volume, .. } | InspectionRequest::Locks { volume, after: InodeId(0), .. } => {
                self.table().inode_holders(&view(cx), volume, Rights::LOCK)
            }
            _ => BTreeSet::new(),
        };
        // The answer names a session that may lock the whole volume in any case.
        unreported
            .retain(|session| machine.sessions().get(session).is_some_and(|row| !row.lease.rights().has(Rights::LOCK)));
        let is_heard = |session: &SessionId| {
            let row = machine.sessions().get(session);
            row.is_some_and(|row| row.phase == Phase::Attached && !cx.is_session_silent(*session, row))
        };
        let awaited: Vec<SessionId> = unreported.iter().copied().filter(is_heard).collect();
        self.inspections.push(Inspection { waiter, request, unreported }, &awaited, cx.volumes.term(), cx.ticks);
        self.wake_renewals(cx, &awaited);
    }

    /// Replaces the events of snapshots, which every answer to a renewal repeats, and tells the sessions of the changes.
    pub(super) fn set_requests(&mut self, cx: &mut VolumesContext<'_>, events: BTreeMap<SessionId, (u64, Event)>) {
        let mut changed: Vec<SessionId> = Vec::new();
        self.requests.retain(|session, old| {
            let stays = events.get(session) == Some(&old.numbered);
            // A mount that gets an empty answer waits before it renews again. It would hear of the pause late, while the
            // other mounts have paused already.
            if !stays && old.numbered.1 != Event::Flush {
                changed.push(*session);
            }
            stays
        });
        for (session, event) in events {
            self.requests.entry(session).or_insert_with(|| {
                changed.push(session);
                SnapshotEvent { numbered: event, is_sent: false }
            });
        }
        self.wake_renewals(cx, &changed);
    }

    /// Tells a session that another wants something that it holds.
    pub(super) fn want(&mut self, cx: &mut VolumesContext<'_>, holder: SessionId, event: Event) {
        let events = self.wanted.entry(holder).or_default();
        if !events.contains(&event) {
            events.push(event);
        }
        self.wake_renewals(cx, &[holder]);
    }

    /// A session has recorded its locks for the inspections up to a number.
    pub(super) fn locks_recorded(&mut self, session: SessionId, number: u64) {
        self.inspections.recorded(session, number);
    }

    /// Takes the inspections that can be answered.
    pub(super) fn take_inspections(&mut self, cx: &VolumesContext<'_>) -> Vec<Inspection> {
        self.inspections.take_ready(cx.now, cx.ticks)
    }

    /// Calls the lease manager, and then carries out its decisions in order.
    pub(super) fn with_leases<T>(
        &mut self,
        cx: &mut VolumesContext<'_>,
        call: impl FnOnce(&mut LeaseManager, &View<'_>, &mut Decisions<'_>) -> T,
    ) -> T {
        // `view(cx)` would borrow the counters too.
        let is_leading = cx.liveness.is_leading();
        let view = View { config: cx.config, replica: cx.volumes, now: cx.now, ticks: cx.ticks, is_leading };
        let mut decisions = Decisions { list: Vec::new(), counters: cx.counters };
        let result = call(&mut self.leases, &view, &mut decisions);
        for decision in decisions.list {
            self.carry_out(cx, decision);
        }
        result
    }

    fn carry_out(&mut self, cx: &mut VolumesContext<'_>, decision: Decision) {
        match decision {
            Decision::Propose(request, change) => cx.propose_mutation(request, change),
            Decision::Refuse(key, error) => {
                cx.end_hold(key);
                for waiter in cx.pending.end_mutation(key) {
                    cx.refuse(waiter.asker, error.clone());
                }
            }
            Decision::Abort(command) => cx.abort(command),
            Decision::LogGrant(session) => cx.propose_own(Work::Grant(session), command_for(session, LeaseStep::Grant)),
            Decision::LogRecall(session) => {
                cx.propose_own(Work::Recall(session), command_for(session, LeaseStep::Recall));
            }
            Decision::LogRelease(waiter, session, release) => {
                cx.propose(Purpose::Answer(waiter.asker), command_for(session, LeaseStep::Release(release)));
            }
            Decision::BeginGrace(volume, sessions) => {
                cx.propose_own(Work::Grace(volume), VolumesCommand::BeginGrace { volume, sessions });
            }
            Decision::LogTakings(takings) => {
                for part in takings.chunks(cx.config.limits.rows_per_command) {
                    cx.propose(Purpose::Take(None), VolumesCommand::of_takings(part.to_vec()));
                }
            }
            Decision::Answer(waiter, session, query) => {
                cx.replies.end_hold(waiter.asker, cx.now);
                cx.read(ReadFor::Query(waiter, session, query));
            }
            Decision::RefuseQuery(waiter, error) => {
                cx.replies.end_hold(waiter.asker, cx.now);
                cx.refuse(waiter.asker, error);
            }
            Decision::WakeRenewals(sessions) => self.wake_renewals(cx, &sessions),
            Decision::WantTurn(holder, inode) => self.want(cx, holder, Event::TurnWanted(inode)),
            Decision::Report(report) => cx.out.push(Effect::Report(report)),
        }
    }

    /// Proposes, refuses or queues a new mutation.
    pub(super) fn submit(&mut self, cx: &mut VolumesContext<'_>, locks: &LockWaits, request: MutationRequest) {
        let wall = cx.wall;
        self.with_leases(cx, |leases, view, out| leases.submit(view, request, &withheld(locks, view, wall), out));
    }

    /// Advances the waiting mutations, in order of arrival.
    pub(super) fn advance_mutations(&mut self, cx: &mut VolumesContext<'_>, locks: &LockWaits) {
        let wall = cx.wall;
        for waiting in self.leases.take_mutations() {
            self.with_leases(cx, |leases, view, out| leases.advance(view, waiting, &withheld(locks, view, wall), out));
        }
    }

    /// Ends the change of a mutation that is applied, or lost if it has no output. Returns the answer's read leases.
    pub(super) fn end_change(
        &mut self,
        cx: &mut VolumesContext<'_>,
        locks: &LockWaits,
        change: Option<&Change>,
        output: Option<&Output>,
    ) -> Option<Leased> {
        let change = change?;
        self.leases.end_change(change);
        // The mutations that waited go first, so the answer grants nothing that they change.
        self.advance_mutations(cx, locks);
        let output = output?;
        self.with_leases(cx, |leases, view, out| leases.grants(view, out).for_change(change, output))
    }

    /// Whether a session may see the result of its query.
    pub(super) fn screen(&self, cx: &VolumesContext<'_>, session: SessionId, response: &mut Response) -> Visibility {
        self.leases.screen(&view(cx), session, response, |place| self.is_holder_silent(cx, place))
    }

    /// Queues a query until an inode's write lease or delegation is released.
    pub(super) fn await_release(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        query: Query,
        place: Place,
    ) {
        self.with_leases(cx, |leases, view, out| {
            leases.queue_query(view, WaitingQuery { waiter, session, query, place }, out);
        });
    }

    /// Renews a session's read leases. Returns whether the session knows this leader. If not, the leader must answer
    /// at once, so that the session drops the leases of earlier leaders.
    pub(super) fn renew_leases(
        &mut self,
        cx: &mut VolumesContext<'_>,
        locks: &LockWaits,
        term: Term,
        renewal: RenewalRequest,
    ) -> bool {
        if check!("no renewal of another term's leases", term != cx.volumes.term() || !cx.liveness.is_leading()) {
            return false;
        }
        self.with_leases(cx, |leases, view, out| leases.renew(view, renewal, out));
        self.advance_mutations(cx, locks);
        true
    }

    /// Expires read leases, and answers the mutations' requests that have reached their deadline.
    pub(super) fn tick_waiting_mutations(&mut self, cx: &mut VolumesContext<'_>, locks: &LockWaits) {
        let now = cx.now;
        let ticks = cx.ticks + cx.hasty_ticks();
        self.with_leases(cx, |leases, view, out| leases.tick_leases(view, ticks, out));
        self.advance_mutations(cx, locks);
        let due = self.leases.waiting_mutations().filter(|key| cx.is_due(*key)).collect();
        self.with_leases(cx, |leases, view, out| leases.expire_mutations(view, &due, out));
        // The remaining mutations stay in the queue, even if no request waits for them.
        let mut refused: Vec<Waiter> = Vec::new();
        for key in self.leases.waiting_mutations() {
            refused.extend(cx.pending.take_due(key, now));
        }
        for waiter in refused {
            cx.replies.end_hold(waiter.asker, now);
            cx.refuse(waiter.asker, LeaseManager::recall_pending());
        }
    }

    /// Answers the queries that can wait no longer, and expires recalls.
    pub(super) fn tick_waiting_queries(&mut self, cx: &mut VolumesContext<'_>) {
        for waiting in self.leases.take_queries() {
            if cx.is_open(waiting.waiter.asker) {
                let is_holder_silent = self.is_holder_silent(cx, waiting.place);
                self.with_leases(cx, |leases, view, out| leases.tick_query(view, waiting, is_holder_silent, out));
            }
        }
        self.leases.tick_recalls(&view(cx));
    }

    /// Answers a renewal after leadership is confirmed: now if there are events, otherwise when one occurs.
    pub(super) fn renewal(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        seen: u64,
        wait: bool,
    ) {
        if let Err(error) = cx.session_state(session)
            && check!("no renewal for an ended session")
        {
            return cx.refuse(waiter.asker, error);
        }
        let Some(row) = cx.volumes.machine.sessions().get(&session) else { return };
        let hold = wait
            && !self.table().has_recalls_to_send(&view(cx), session)
            && !self.inspections.has_unsent(session)
            && !self.wanted.contains_key(&session)
            && !self.meters.has_news(cx, session)
            && (cx.volumes.machine.watched_volume(session).is_none() || self.told_of_feed.contains(&session))
            && self.requests.get(&session).is_none_or(|event| event.is_sent);
        if hold && !has_unseen_event(row, seen) && !waiter.is_due(cx.now) {
            self.renewing.push(session, waiter, seen);
        } else {
            self.answer_renewal(cx, waiter, session, seen);
        }
    }

    fn answer_renewal(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, session: SessionId, seen: u64) {
        let asker = waiter.asker;
        if let Err(error) = cx.session_state(session)
            && check!("a session ends during its renewal")
        {
            return cx.refuse(asker, error);
        }
        let recalls = self.with_leases(cx, |leases, view, _| leases.send_recalls(view, session));
        let grant = self.table().grant_to_send(&view(cx), session);
        let mut requests = Vec::from_iter(self.inspections.send(session));
        if let Some(event) = self.requests.get_mut(&session) {
            requests.push(event.numbered.clone());
            event.is_sent = true;
        }
        requests.extend(self.meters.tell(cx, session));
        let is_watched = cx.volumes.machine.watched_volume(session).is_some();
        if is_watched {
            self.told_of_feed.insert(session);
        } else {
            self.told_of_feed.remove(&session);
        }
        requests.extend(is_watched.then_some((0, Event::Watched)));
        requests.extend(self.wanted.remove(&session).into_iter().flatten().map(|event| (0, event)));
        let renewal = Renewal { grant, recalls, requests, now: cx.stamp() };
        cx.answer(asker, None, Ok(renewal.into_response(seen)));
    }

    /// Answers the pending renewals of sessions. That delivers their recalls, and a live session renews again.
    pub(super) fn wake_renewals(&mut self, cx: &mut VolumesContext<'_>, sessions: &[SessionId]) {
        for &session in sessions {
            for (waiter, seen) in self.renewing.take(session) {
                self.answer_renewal(cx, waiter, session, seen);
            }
        }
    }

    /// Answers a session's pending renewals if the change of its row gives them a result.
    pub(super) fn tell_session(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        let row = cx.volumes.machine.sessions().get(&session);
        let has_result =
            |seen: &u64| row.is_none_or(|row| row.phase != Phase::Attached || has_unseen_event(row, *seen));
        if row.is_none() {
            self.told_of_feed.remove(&session);
            self.wanted.remove(&session);
        }
        for (waiter, seen) in self.renewing.take_if(session, has_result) {
            self.answer_renewal(cx, waiter, session, seen);
        }
    }

    /// Answers the pending renewals that have reached their deadline.
    pub(super) fn tick_renewals(&mut self, cx: &mut VolumesContext<'_>) {
        while let Some((session, waiter, seen)) = self.renewing.pop_due(cx.now) {
            self.answer_renewal(cx, waiter, session, seen);
        }
    }

    /// The delegation that comes with the answer to a session's mutation.
    pub(super) fn delegation_in(&self, cx: &VolumesContext<'_>, session: SessionId, output: &Output) -> Option<Grant> {
        let Ok(Response::Outcome(Outcome::Attributes { attributes } | Outcome::Created { attributes, .. })) =
            &output.result
        else {
            return None;
        };
        let volume = cx.volumes.machine.sessions().get(&session)?.volume;
        let lease = self.table().delegation(&view(cx), Place { volume, inode: attributes.inode })?;
        let grant = Grant { scope: lease.scope, rights: lease.rights, seq: lease.seq };
        // The answer may come from the reply cache, and other sessions may have had the file since.
        (lease.session == session && lease.seq <= output.at.0).then_some(grant)
    }

    /// Whether the session that may buffer an inode's changes is silent or gone.
    fn is_holder_silent(&self, cx: &VolumesContext<'_>, place: Place) -> bool {
        self.table().holder(&view(cx), place, Rights::BUFFER_DATA).is_some_and(|lease| {
            let row = cx.volumes.machine.sessions().get(&lease.session);
            row.is_none_or(|row| cx.is_session_silent(lease.session, row))
        })
    }
}

/// What the lease manager may read.
pub(super) fn view<'a>(cx: &'a VolumesContext<'_>) -> View<'a> {
    View { config: cx.config, replica: cx.volumes, now: cx.now, ticks: cx.ticks, is_leading: cx.liveness.is_leading() }
}

/// Whether a session must not get an inode's write lease: another session waits for a lock on the inode, or the lease
/// could keep an absent mount out.
fn withheld<'a>(locks: &'a LockWaits, view: &'a View<'_>, now: Timestamp) -> impl Fn(SessionId, Place) -> bool + 'a {
    move |session, place| {
        locks.of(place.volume, place.inode).any(|(waiting, _)| waiting != session)
            || view.read(|txn| sparing::is_spared(txn, place.volume, place.inode, session, now)).unwrap_or(false)
    }
}

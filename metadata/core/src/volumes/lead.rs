//! The work of shard 1's leader: requests, reads, and their completion.
//!
//! All state here is in memory and starts empty on each new leader. Anything that must survive is in the log.

use super::absences;
use super::context::VolumesContext;
use super::end_waits::EndWaits;
use super::feeds::Feeds;
use super::following::Following;
use super::generations::{self, Superseded};
use super::growth::{Announcements, Resized};
use super::holders::Inspector;
use super::inspections::Inspection;
use super::kept_files;
use super::leased_queries;
use super::leases::{
    Change, LeaseManager, MutationId, MutationRequest, Place, RenewalRequest, Sender, Visibility, WaitingQuery,
};
use super::leasing::{Leasing, view};
use super::limits::LimitCopier;
use super::liveness::Liveness;
use super::locks::LockWaits;
use super::measuring::Measuring;
use super::numbers::UnusedNumbers;
use super::opens::OpenWaits;
use super::pending::{Leaving, Purpose, ReadFor, TakeQuery, Work};
use super::purge::Cleaner;
use super::quiet::Quiet;
use super::recount::Recounter;
use super::reply_cache::live;
use super::resumed::latest;
use super::snapshotting::Snapshotting;
use super::take_queries::TakeQueries;
use super::waiting::SessionWaits;
use crate::api::ChunkFailure;
use crate::command::VolumesCommand;
use crate::error::{Applied, Fail};
use crate::lease_messages;
use crate::machine::Output;
use crate::replica::{Event, Outcome, describe};
use crate::replies::{self, Waiter};
use crate::requests::volumes::{InspectionRequest, SessionHeader, SessionRequest, VolumesRequest};
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::limits::NAME_BYTES_MAX;
use holdfast_types::{InjectedBug, InodeId, SessionId, Term, VolumeId, check};
use holdfast_wire::changes::Peek;
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::end_reason::{EndReason, Wanted};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::metadata::{self, MetadataError, Response};
use holdfast_wire::namespace::{self, Query};
use holdfast_wire::peer::PoolSpace;
use holdfast_wire::resume::Resume;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The in-memory state of shard 1's leader.
#[derive(Debug, Default)]
pub(crate) struct VolumesLead {
    leasing: Leasing,
    limits: LimitCopier,
    lock_waits: LockWaits,
    open_waits: OpenWaits,
    takes: TakeQueries,
    announcements: Announcements,
    feeds: Feeds,
    numbers: UnusedNumbers,
    waiting: SessionWaits,
    cleaner: Cleaner,
    end_waits: EndWaits,
    measuring: Measuring,
    following: Following,
    snapshotting: Snapshotting,
    recounter: Recounter,
    quiet: Quiet,
}

impl VolumesLead {
    /// Routes a request that the core has admitted.
    pub(crate) fn request(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        header: SessionHeader,
        request: VolumesRequest,
    ) {
        match request {
            VolumesRequest::Session(request) => self.session_request(cx, waiter, header, request),
            VolumesRequest::Inspect(request) => cx.read(ReadFor::Inspection(waiter, request)),
            VolumesRequest::CreateSnapshots(new) => self.snapshotting.request(cx, waiter, new),
            VolumesRequest::MeasureFamily { family, age_ms_max } => {
                let held = self.cleaner.measure(cx, family, Duration::from_millis(age_ms_max));
                cx.answer(waiter.asker, None, Ok(Response::Held(held)));
            }
            VolumesRequest::AcceptZeros { volume, cleared, forked } => {
                let result = self.cleaner.accept_zeros(cx, volume, cleared, forked).map(|()| Response::Done);
                cx.answer(waiter.asker, None, result);
            }
            VolumesRequest::EndSession { session } => self.end_session(cx, waiter, session),
            VolumesRequest::RaiseGeneration { volume, instance, generation } => {
                self.raise_generation(cx, waiter, Superseded { volume, instance, generation });
            }
        }
    }

    fn session_request(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        header: SessionHeader,
        request: SessionRequest,
    ) {
        let SessionHeader { session, sequence, answered_below, term, bypassed } = header;
        if session == SessionId::NONE || session.is_service() {
            let reason = "a request to a volume needs a session".into();
            return cx.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        let holds_wanted = || {
            vec![
                (self.lock_waits.holders_wanted(cx), Wanted::Lock),
                (self.open_waits.openers_wanted(cx), Wanted::Open),
                (self.leasing.manager().holders_wanted(), Wanted::Change),
            ]
        };
        if self.waiting.end_if_replaced(cx, session, holds_wanted) {
            let reason = "the session was silent while another one took over, and is being fenced".into();
            return cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        self.hear(cx, session);
        if let Err(error) = self.leasing.meters().check_rate_cap(cx, session, &request) {
            return cx.refuse(waiter.asker, error);
        }
        if let SessionRequest::Query(query) = &request {
            self.leasing.with_leases(cx, |leases, view, _| leases.note_query(view, session, query));
        }
        match request {
            SessionRequest::Mutate(mutation) => {
                if let Err(error) = mutation.feature().map_or(Ok(()), |feature| cx.require_for_mount(feature)) {
                    return cx.refuse(waiter.asker, error);
                }
                let (mutation, sender) = Sender::of(mutation);
                let command = VolumesCommand::Mutate { session, sequence, answered_below, term, mutation };
                self.mutate(
                    cx,
                    waiter,
                    MutationRequest { session, sequence, command, bypassed, has_rival: false, sender },
                );
            }
            SessionRequest::Query(Query::Take { inode }) => {
                self.take(cx, TakeQuery { waiter, session, term, inode, is_logged: false })
            }
            SessionRequest::Query(Query::AwaitGrowth { seen }) => self.announcements.watch(cx, waiter, session, seen),
            SessionRequest::Query(Query::AwaitChanges { after }) => {
                let writers = self.feeds.subscribe(cx, waiter, session, after, None);
                self.leasing.wake_renewals(cx, &writers);
            }
            SessionRequest::Query(Query::AwaitChangesOf { after, interest }) => {
                let writers = self.feeds.subscribe(cx, waiter, session, Some(after), Some(interest));
                self.leasing.wake_renewals(cx, &writers);
            }
            SessionRequest::Query(Query::ReportWrites(report)) => self.feeds.report(cx, waiter, session, report),
            SessionRequest::Query(Query::Peek(peek)) => {
                match peek.feature().map_or(Ok(()), |feature| cx.require_for_mount(feature)) {
                    Ok(()) => cx.read(ReadFor::Query(waiter, session, Query::Peek(peek))),
                    Err(error) => cx.refuse(waiter.asker, error),
                }
            }
            SessionRequest::Query(Query::Spent(spent)) => {
                let allowed = self.leasing.meters().charge(cx, session, &spent).map(namespace::Outcome::Allowed);
                cx.answer(waiter.asker, None, allowed.map(Response::Outcome));
            }
            SessionRequest::Query(query) => self.start_query(cx, waiter, session, term, query),
            SessionRequest::Renew { seen, wait, recalled, unused } => {
                let release = lease_messages::release_in_renewal(recalled);
                let renewal = RenewalRequest { waiter, session, release, unused };
                let knows_leader = self.leasing.renew_leases(cx, &self.lock_waits, term, renewal);
                // Answer at once if the session does not know this leader yet: other sessions may be waiting for that.
                let wait = wait && knows_leader;
                let parked = cx.volumes.machine.sessions().get(&session).is_some_and(|row| row.parked.is_some());
                if parked {
                    let command = VolumesCommand::Park { sessions: vec![(session, false)] };
                    cx.propose(Purpose::Revive { waiter, session, seen, wait }, command);
                } else {
                    cx.read(ReadFor::Renewal { waiter, session, seen, wait });
                }
            }
            SessionRequest::Attach { volume, client, read_only } => {
                self.leasing.meters().on_attach(session);
                self.waiting.attach(cx, waiter, session, VolumesCommand::Attach { session, volume, client, read_only });
            }
            SessionRequest::Resume { resume, footprint } => self.resume(cx, waiter, session, resume, footprint),
            SessionRequest::EndPredecessor(predecessor) => {
                let result = self.waiting.end_predecessor(cx, session, predecessor);
                cx.answer(waiter.asker, None, result.map(|()| Response::Done));
            }
            SessionRequest::ReportUses(report) if is_watched(cx, session) => {
                cx.propose(Purpose::Answer(waiter.asker), VolumesCommand::ReportUses { session, report });
            }
            SessionRequest::ReportUses(_) => cx.answer(waiter.asker, None, Ok(Response::Done)),
            SessionRequest::ReleaseVolume(release) => {
                self.leasing.with_leases(cx, |leases, _, out| leases.release(session, release, waiter, out));
            }
            SessionRequest::Detach => {
                self.feeds.on_detach(cx, session);
                let command = VolumesCommand::End { sessions: vec![(session, EndReason::Detached)] };
                cx.propose(Purpose::End(Leaving { waiter, session, forced: false }), command);
            }
        }
    }

    /// Queues a resume. With a footprint it has a command of its own.
    fn resume(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        resume: Box<Resume>,
        footprint: Option<Box<Footprint>>,
    ) {
        let command = match footprint {
            Some(footprint) => VolumesCommand::ResumeV2 { session, resume, footprint },
            None => VolumesCommand::Resume { session, resume },
        };
        self.waiting.attach(cx, waiter, session, command);
    }

    /// Records that a session is alive, and lets the requests go on that have waited for that.
    fn hear(&mut self, cx: &mut VolumesContext<'_>, session: SessionId) {
        self.waiting.heard_session(cx, session);
        self.open_waits.heard_of_opener(cx, session);
        // The takers go before this session's request, which might be a change that makes them ask again.
        if self.leasing.with_leases(cx, |leases, view, _| leases.hear(view, session)) {
            self.leasing.advance_mutations(cx, &self.lock_waits);
            self.advance_takes(cx);
        }
    }

    fn start_query(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        term: Term,
        query: Query,
    ) {
        match leased_queries::answer(cx, &mut self.leasing, &self.quiet, session, term, &query) {
            Some(answer) => cx.send(waiter.asker, answer),
            None => cx.read(ReadFor::Query(waiter, session, query)),
        }
    }

    fn take(&mut self, cx: &mut VolumesContext<'_>, query: TakeQuery) {
        if let Some(query) = self.takes.admit(cx, &mut self.leasing, query) {
            self.answer_take(cx, query);
        }
    }

    fn advance_takes(&mut self, cx: &mut VolumesContext<'_>) {
        for query in self.takes.advance(cx, &mut self.leasing) {
            self.answer_take(cx, query);
        }
    }

    fn answer_take(&mut self, cx: &mut VolumesContext<'_>, TakeQuery { waiter, session, term, inode, .. }: TakeQuery) {
        self.start_query(cx, waiter, session, term, Query::GetAttributes { inode });
    }

    /// Handles shard 0's answer to a seal.
    pub(crate) fn seal_answered(&mut self, pause: u64, result: &Result<Response, MetadataError>) {
        self.snapshotting.on_sealed(pause, result);
    }

    /// Ends a session for an administrator. Once applied, the fence covers the namespace as well as data, however far
    /// this server's shard 0 lags. Answers when the session's resources are released.
    fn end_session(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, session: SessionId) {
        if session > cx.cluster.machine.settings.session_newest {
            // A future session must not be ended before it begins.
            let reason = format!("session {} is not known here yet; try again", session.0);
            return cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let volume = cx.cluster.machine.live.get(&session).map(|row| row.grant.volume);
        if volume.is_some_and(|volume| volume.shard() != cx.volumes.shard) {
            // Only its own shard can refuse its changes. The caller may be ahead of this server's shard 0.
            let reason = format!("session {} is live in another metadata shard", session.0);
            return cx.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let session = cx.look(|txn| latest(txn, session)).unwrap_or(session);
        self.waiting.request_end(cx, session);
        let command = VolumesCommand::End { sessions: vec![(session, EndReason::Fenced)] };
        cx.propose(Purpose::End(Leaving { waiter, session, forced: true }), command);
    }

    fn raise_generation(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, by: Superseded) {
        if by.instance.is_empty() || by.instance.len() > NAME_BYTES_MAX {
            let reason = format!("the instance name must be 1 to {NAME_BYTES_MAX} bytes long");
            return cx.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        for (session, _) in cx.volumes.machine.sessions().of(by.volume).filter(|(_, row)| by.is(row)) {
            self.waiting.request_end(cx, session);
        }
        let Superseded { volume, instance, generation } = by.clone();
        let command = VolumesCommand::RaiseGeneration { volume, instance, generation };
        cx.propose(Purpose::Raise(waiter, by), command);
    }

    /// Passes a mutation to the lease manager, which proposes it once no lease conflicts. A retry joins the original.
    fn mutate(&mut self, cx: &mut VolumesContext<'_>, waiter: Waiter, mut request: MutationRequest) {
        if request.sequence.0 == 0 {
            let reason = "a mutation needs a sequence number".into();
            return cx.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        if cx.pending.join(request.key(), waiter) {
            cx.counters.requests_joined += 1;
            return;
        }
        request.has_rival = request.turn_at().is_some_and(|inode| self.is_end_awaited(cx, request.session, inode));
        let takes_file = request.takes_file().is_some();
        self.leasing.submit(cx, &self.lock_waits, request);
        if takes_file {
            self.announcements.yield_to_readers(cx, self.leasing.manager(), &self.open_waits);
        }
    }

    /// Whether a reservation of this file of a session's volume waits, or is in flight.
    fn is_end_awaited(&self, cx: &VolumesContext<'_>, session: SessionId, inode: InodeId) -> bool {
        self.end_waits.is_end_awaited(cx, session, inode)
            || self.leasing.manager().is_end_awaited(&view(cx), session, inode)
    }

    /// Runs the queries that have waited for a lease which is now released. Leadership was confirmed after each had
    /// arrived. They do not wait for that again, because the next turn could be granted meanwhile.
    fn answer_freed_queries(&mut self, cx: &mut VolumesContext<'_>) {
        let freed = self.leasing.with_leases(cx, LeaseManager::on_release_applied);
        for WaitingQuery { waiter, session, query, .. } in freed {
            cx.replies.end_hold(waiter.asker, cx.now);
            self.read_ready(cx, ReadFor::Query(waiter, session, query), true);
        }
    }

    /// Handles an event of this shard's replica.
    pub(crate) fn event(&mut self, cx: &mut VolumesContext<'_>, event: Event) {
        match event {
            Event::Proposed(token, outcome) => {
                if let Some(purpose) = cx.pending.end_command(token) {
                    self.follow_quiet(cx, &purpose);
                    self.proposed(cx, purpose, outcome);
                }
            }
            Event::Read(token, leads) => {
                if let Some(read) = cx.pending.end_read(token) {
                    self.read_ready(cx, read, leads);
                }
            }
            Event::Leading => {
                cx.liveness.begin(cx.ticks);
                self.quiet.disturb_all(cx.volumes.applied_index());
                let wall = cx.stamp();
                self.leasing.with_leases(cx, |leases, view, _| leases.begin_term(view, wall));
                self.leasing.advance_mutations(cx, &self.lock_waits);
                self.advance_takes(cx);
                self.waiting.begin(cx);
                self.cleaner.rescan();
            }
            Event::Deposed => self.deposed(cx),
            Event::Changed => {
                let changed = cx.volumes.machine.take_changed();
                self.feeds.add(changed.observations, cx.ticks);
                self.snapshotting.look_again();
                if changed.queues {
                    self.cleaner.rescan();
                    self.follow_times(cx);
                }
                let families = changed.families.iter().filter_map(|id| cx.volumes.machine.families().get(id));
                self.limits.look_at(families.flat_map(|row| row.family.volumes().keys().copied()));
                self.following.look_at(changed.families);
                self.lock_waits.wake_lock_waits(cx, changed.locks);
                if changed.openers || !changed.sessions.is_empty() {
                    self.advance_takes(cx);
                    self.open_waits.decide_open_waits(cx);
                    self.answer_freed_queries(cx);
                    self.leasing.advance_mutations(cx, &self.lock_waits);
                }
                if !changed.sessions.is_empty() {
                    self.follow_sessions(cx, &changed.sessions);
                }
            }
        }
    }

    /// Follows the sessions whose rows were written or removed.
    fn follow_sessions(&mut self, cx: &mut VolumesContext<'_>, changed: &BTreeMap<SessionId, VolumeId>) {
        let rows = cx.volumes.machine.sessions();
        let gone: BTreeSet<SessionId> = changed.keys().copied().filter(|id| !rows.contains_key(id)).collect();
        if !gone.is_empty() {
            for session in &gone {
                self.announcements.remove_session(cx, *session);
                self.feeds.remove_session(*session, changed[session], cx.ticks);
                self.numbers.remove_session(*session);
                self.leasing.meters().remove_session(*session);
            }
            self.leasing.with_leases(cx, |leases, _, _| leases.drop_ended_sessions(&gone));
            self.leasing.advance_mutations(cx, &self.lock_waits);
        }
        for (session, volume) in changed {
            self.leasing.tell_session(cx, *session);
            self.waiting.session_changed(cx, *session, *volume);
        }
        self.limits.look_at(changed.values().copied());
    }

    /// Lets the recovery of those times go on that no mount has cached.
    fn follow_times(&mut self, cx: &mut VolumesContext<'_>) {
        if cx.liveness.is_leading() {
            self.cleaner.allow_times(self.measuring.recall_times(cx, &mut self.leasing));
        }
    }

    /// Notes whose writes or trims a command may have ended.
    fn follow_quiet(&mut self, cx: &VolumesContext<'_>, purpose: &Purpose) {
        let at = cx.volumes.applied_index();
        match purpose {
            Purpose::Mutation { .. } if cx.config.bugs.has(InjectedBug::OtherWriterOverlooked) => {}
            Purpose::Mutation { session, .. } => match cx.volumes.machine.sessions().get(session) {
                Some(row) => self.quiet.on_mutation(row.volume, *session, at),
                None => self.quiet.disturb_all(at),
            },
            Purpose::Take(_) | Purpose::Own(Work::Removals) => {}
            Purpose::Own(Work::Cleaned) if self.cleaner.reports_only_purges() => {}
            _ => self.quiet.disturb_all(at),
        }
    }

    /// Handles the outcome of a command that this server has proposed.
    fn proposed(&mut self, cx: &mut VolumesContext<'_>, purpose: Purpose, outcome: Outcome) {
        match (purpose, outcome) {
            (Purpose::Mutation { session, sequence, change, may_resize, .. }, Outcome::Applied(output)) => {
                self.mutation_applied(cx, MutationId { session, sequence }, change.as_deref(), may_resize, &output);
            }
            (Purpose::Mutation { again: Some(request), change, .. }, Outcome::Wait) => {
                self.end_waits.hold(*request, cx.now);
                self.leasing.end_change(cx, &self.lock_waits, change.as_deref(), None);
            }
            (Purpose::Mutation { session, sequence, change, .. }, Outcome::Lost | Outcome::Wait) => {
                self.leasing.end_change(cx, &self.lock_waits, change.as_deref(), None);
                for waiter in cx.pending.end_mutation(MutationId { session, sequence }) {
                    cx.refuse(waiter.asker, lost());
                }
            }
            (Purpose::Answer(asker), Outcome::Applied(output)) => {
                cx.answer(asker, Some(output.at), output.result);
            }
            (Purpose::Answer(asker), Outcome::Lost | Outcome::Wait) => cx.refuse(asker, lost()),
            (Purpose::Take(Some(query)), Outcome::Applied(_)) if cx.liveness.is_leading() => self.take(cx, query),
            (Purpose::Take(Some(query)), _) => cx.refuse(query.waiter.asker, lost()),
            (Purpose::Take(None), _) => {}
            (Purpose::Snapshot(number), outcome) => self.snapshotting.on_proposed(cx, number, outcome),
            (Purpose::Attach(session), outcome) => self.waiting.attach_proposed(cx, session, outcome),
            (Purpose::End(leaving), Outcome::Applied(_)) => self.waiting.end_applied(cx, leaving),
            (Purpose::Raise(waiter, by), Outcome::Applied(_)) => self.waiting.raise_applied(cx, waiter, by),
            (Purpose::Revive { waiter, session, seen, wait }, Outcome::Applied(_)) => {
                cx.read(ReadFor::Renewal { waiter, session, seen, wait });
            }
            (
                Purpose::End(Leaving { waiter, .. }) | Purpose::Revive { waiter, .. } | Purpose::Raise(waiter, _),
                Outcome::Lost | Outcome::Wait,
            ) => {
                cx.refuse(waiter.asker, lost());
            }
            (Purpose::Own(Work::Grace(_)), Outcome::Applied(_)) => self.leasing.advance_mutations(cx, &self.lock_waits),
            (Purpose::Own(work), _) => {
                self.waiting.work_done(cx, work);
                self.cleaner.work_done(work);
            }
        }
    }

    /// Answers the requests for an applied mutation, with the leases that come with the answer.
    fn mutation_applied(
        &mut self,
        cx: &mut VolumesContext<'_>,
        id: MutationId,
        change: Option<&Change>,
        may_resize: bool,
        output: &Output,
    ) {
        let session = id.session;
        if let Ok(Response::Outcome(outcome @ (namespace::Outcome::Turn { .. } | namespace::Outcome::FileTaken { .. }))) =
            &output.result
            && !output.repeated
        {
            self.leasing.with_leases(cx, |leases, view, _| leases.begin_turn(view, session, outcome));
        }
        self.numbers.follow(cx, session, change, output);
        if let Ok(Response::Outcome(
            namespace::Outcome::Regained(_)
            | namespace::Outcome::RegainedShared(..)
            | namespace::Outcome::RegainedRecovered(..),
        )) = &output.result
        {
            self.announcements.regained(session);
        }
        let leased = match &output.result {
            // A release. `Acquire` has the same outcome, but it has a change, as it conflicts with read leases.
            Ok(Response::Outcome(namespace::Outcome::Leases(released))) if change.is_none() && !output.repeated => {
                self.announcements.released(cx, session, released, output.at);
                self.leasing.with_leases(cx, |leases, view, out| leases.downgrade(view, session, released, out))
            }
            _ => self.leasing.end_change(cx, &self.lock_waits, change, Some(output)),
        };
        let delegation = self.leasing.delegation_in(cx, session, output);
        cx.counters.delegations += u64::from(delegation.is_some_and(|grant| grant.seq == output.at.0));
        if let Ok(Response::Outcome(namespace::Outcome::Locked { in_the_way: Some(holder), .. })) = &output.result
            && *holder != session
        {
            self.lock_waits.refused(session, *holder, cx.ticks);
        }
        let waiters = cx.pending.end_mutation(id);
        for waiter in &waiters {
            cx.replies.set_entry(waiter.asker, output.at);
        }
        let answer = replies::answer(cx.volumes, Some(output.at), output.result.clone());
        let answer = lease_messages::with_grants(answer, leased, delegation);
        match &output.result {
            // A repeated one too: the leader that applied it may have announced nothing.
            Ok(Response::Outcome(
                namespace::Outcome::Attributes { attributes: file }
                | namespace::Outcome::Turn { attributes: file }
                | namespace::Outcome::FileTaken { attributes: file, .. },
            )) if may_resize && file.kind == namespace::FileKind::File => {
                let is_end_awaited = self.is_end_awaited(cx, session, file.inode);
                let resized = Resized { by: session, at: output.at, file, is_end_awaited };
                self.announcements.answer_resized(cx, self.leasing.table(), &resized, waiters, answer);
                self.announcements.yield_to_readers(cx, self.leasing.manager(), &self.open_waits);
            }
            _ => cx.answer_all(&waiters, &answer),
        }
        self.cleaner.mutation_applied(self.end_waits.has_mutations());
    }

    /// Runs a read, once Raft has found out whether this server still `leads`.
    fn read_ready(&mut self, cx: &mut VolumesContext<'_>, read: ReadFor, leads: bool) {
        let (waiter, session) = match &read {
            ReadFor::Query(waiter, session, _) | ReadFor::Renewal { waiter, session, .. } => (*waiter, *session),
            ReadFor::Inspection(waiter, _) => (*waiter, SessionId::NONE),
        };
        if check!("a deposed leader refuses a read", !leads) {
            let hint = cx.volumes.leader();
            return cx.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        if let ReadFor::Query(_, _, Query::Peek(peek)) = &read {
            // A read can be ready before the event of changes that are applied.
            self.feeds.add(cx.volumes.machine.take_observations(), cx.ticks);
            let result = self.peek(cx, session, peek).map(Response::Outcome);
            return cx.answer(waiter.asker, None, result);
        }
        if let ReadFor::Query(_, _, query) = &read
            && let Some(place) = self.query_blocker(cx, session, query)
        {
            return self.leasing.await_release(cx, waiter, session, query.clone(), place);
        }
        match read {
            ReadFor::Query(_, _, Query::LocksRecorded { number }) => {
                self.leasing.locks_recorded(session, number);
                cx.answer_done(waiter);
                self.answer_inspections(cx);
            }
            ReadFor::Query(_, _, Query::Flushed { number }) => {
                self.snapshotting.flushed(session, number);
                cx.answer_done(waiter);
            }
            ReadFor::Query(_, _, Query::Paused { number }) => self.snapshotting.hold(cx, waiter, session, number),
            ReadFor::Query(_, _, query) => match self.query(cx, session, &query) {
                Ok(mut response) => match self.leasing.screen(cx, session, &mut response) {
                    Visibility::Current => {
                        self.ask_for_token(cx, session, &query, &response);
                        self.answer_query(cx, waiter, session, &query, Ok(response));
                    }
                    Visibility::Blocked(file) => self.leasing.await_release(cx, waiter, session, query, file),
                    Visibility::Committed(since) => {
                        let answer = replies::answer(cx.volumes, None, Ok(response));
                        cx.send(waiter.asker, lease_messages::as_committed(answer, since));
                    }
                },
                Err(Fail::Refused(error) | Fail::Unkept(error)) => {
                    self.answer_query(cx, waiter, session, &query, Err(error));
                }
                Err(Fail::Wait) => match query {
                    Query::AwaitTrim { inode } => self.end_waits.await_trim(waiter, session, inode),
                    Query::AwaitLock { inode, lock } => self.lock_waits.await_lock(cx, waiter, session, inode, lock),
                    Query::AwaitOpen { .. } | Query::AwaitAccess { .. } => {
                        let holders = self.open_waits.await_open(cx, waiter, session, &query);
                        self.leasing.wake_renewals(cx, &holders);
                        self.announcements.yield_to_readers(cx, self.leasing.manager(), &self.open_waits);
                    }
                    _ => unreachable!("no other query waits"),
                },
                Err(fail @ (Fail::Broken(_) | Fail::Disk(_))) => {
                    cx.volumes.halt(cx.volumes.applied_index(), &fail);
                    cx.refuse(waiter.asker, MetadataError::Unavailable { reason: describe(&fail) });
                }
            },
            ReadFor::Renewal { seen, wait, .. } => {
                let is_asked = self.leasing.manager().takings().awaited().any(|(holder, _)| holder == session);
                let wait = wait && !is_asked && !self.open_waits.is_sign_wanted(cx, session);
                self.leasing.renewal(cx, waiter, session, seen, wait);
            }
            ReadFor::Inspection(_, request) => {
                self.leasing.inspect(cx, waiter, request);
                self.answer_inspections(cx);
            }
        }
    }

    /// A test for a directory's token also asks its holder for it.
    fn ask_for_token(&mut self, cx: &mut VolumesContext<'_>, session: SessionId, query: &Query, response: &Response) {
        if let Query::TestLock { inode, lock } = query
            && let Response::Outcome(namespace::Outcome::Conflict(Some(held))) = response
            && lock.is_token()
        {
            self.leasing.want(cx, held.session, metadata::Event::TokenWanted(*inode));
            if lock.is_demanded() {
                self.lock_waits.refused(session, held.session, cx.ticks);
            }
        }
    }

    /// Reads the committed state, whatever leases there are.
    fn peek(
        &self,
        cx: &VolumesContext<'_>,
        session: SessionId,
        peek: &Peek,
    ) -> Result<namespace::Outcome, MetadataError> {
        let query = peek.query();
        if matches!(peek, Peek::Settled(_) | Peek::Closed(_)) && self.query_blocker(cx, session, &query).is_some() {
            return Err(MetadataError::Namespace(namespace::NamespaceError::Busy));
        }
        let volume = cx.look(|txn| Ok(live(txn, session)?.volume))?;
        if matches!(peek, Peek::Closed(inode) if cx.volumes.machine.has_other_writer(session, volume, *inode)) {
            return Err(MetadataError::Namespace(namespace::NamespaceError::Busy));
        }
        if let Peek::Attributes(inode) | Peek::Settled(inode) | Peek::Closed(inode) = peek {
            // A dead writer's file would otherwise look unchanged, or reach the subscriber's kernel too short.
            cx.volumes.machine.require_length(volume, *inode)?;
        }
        let read =
            |query: &Query| cx.look(|txn| crate::ops::query(txn, volume, session, query, PoolSpace::default(), 0));
        let Peek::Entries { directory, after, limit, as_of: Some(at) } = *peek else { return read(&query) };
        let page = |after| read(&Query::ReadDirectory { inode: directory, after, limit, plus: false });
        self.feeds.list(volume, directory, at, after, page)
    }

    /// An inode whose lease another session must release before a query runs.
    fn query_blocker(&self, cx: &VolumesContext<'_>, session: SessionId, query: &Query) -> Option<Place> {
        let leased = self.leasing.manager().query_blocker(&view(cx), session, query);
        leased.or_else(|| self.numbers.query_blocker(cx, session, query))
    }

    /// Answers the inspections that need not wait any longer.
    fn answer_inspections(&mut self, cx: &mut VolumesContext<'_>) {
        for Inspection { waiter, request, unreported } in self.leasing.take_inspections(cx) {
            let lock_waits = &self.lock_waits;
            let open_waits = &self.open_waits;
            let inspector = Inspector { cx, leases: self.leasing.manager(), lock_waits, open_waits };
            let result = match request {
                InspectionRequest::Versions { inodes } => crate::fsck::inode_versions(&**cx.volumes.table(), &inodes)
                    .map(Response::InodeVersions)
                    .map_err(|reason| MetadataError::Unavailable { reason }),
                InspectionRequest::Inodes { inodes } => crate::fsck::inodes(&**cx.volumes.table(), &inodes)
                    .map(Response::Inodes)
                    .map_err(|reason| MetadataError::Unavailable { reason }),
                InspectionRequest::Holders { volume, path } => inspector.holders(volume, &path).map(Response::Holders),
                InspectionRequest::Locks { volume, after, limit } => {
                    inspector.locks(volume, after, limit, &unreported).map(Response::Holders)
                }
                InspectionRequest::Generations { volume } => {
                    cx.look(|txn| generations::all(txn, volume)).map(Response::Generations)
                }
                InspectionRequest::Resumable => cx.look(absences::resumable).map(Response::Resumable),
                InspectionRequest::AwaitRevocation { name } => {
                    cx.cluster.machine.is_released(&name, cx.volumes.machine.sessions())
                }
            };
            cx.answer(waiter.asker, None, result);
        }
    }

    fn answer_query(
        &mut self,
        cx: &mut VolumesContext<'_>,
        waiter: Waiter,
        session: SessionId,
        query: &Query,
        answer: Result<Response, MetadataError>,
    ) {
        let leased = self
            .leasing
            .with_leases(cx, |leases, view, out| leases.grants(view, out).for_query(session, query, &answer));
        let answer = replies::answer(cx.volumes, None, answer);
        cx.send(waiter.asker, lease_messages::with_grants(answer, leased, None));
    }

    fn query(&self, cx: &VolumesContext<'_>, session: SessionId, query: &Query) -> Applied<Response> {
        let nothing = Batch::new();
        let txn = Txn::new(&**cx.volumes.table(), cx.volumes.hot(), &nothing);
        let row = live(&txn, session)?;
        if let Query::Revalidate { files } = query {
            let unchanged = super::possible_writes::unchanged(&txn, row.volume, files)?;
            return Ok(Response::Outcome(namespace::Outcome::Leases(unchanged)));
        }
        let (pool, pool_share) = if *query == Query::StatVolume {
            let pool = cx.pool.of(txn.place_of(row.volume)?.0);
            (pool.space(), pool.share(cx.volumes.machine.sessions().len()))
        } else {
            (PoolSpace::default(), 0)
        };
        let mut outcome = crate::ops::query(&txn, row.volume, session, query, pool, pool_share)?;
        self.measuring.hide_unmeasured(cx, row.volume, &mut outcome)?;
        Ok(Response::Outcome(outcome))
    }

    fn deposed(&mut self, cx: &mut VolumesContext<'_>) {
        let hint = cx.volumes.leader();
        let lead = std::mem::take(self);
        *cx.liveness = Liveness::default();
        // Commands and reads in flight each get their own completion event.
        cx.pending.end_term();
        let leases = lead.leasing.manager();
        let unproposed: BTreeSet<_> = lead.end_waits.waiting_mutations().chain(leases.waiting_mutations()).collect();
        let held: Vec<Waiter> = unproposed.into_iter().flat_map(|key| cx.pending.end_mutation(key)).collect();
        let reads = lead.end_waits.waiters().chain(lead.lock_waits.waiters()).chain(lead.open_waits.waiters());
        let reads =
            reads.chain(lead.takes.waiters()).chain(lead.announcements.end_term(cx)).chain(lead.feeds.end_term(cx));
        let sessions = lead.waiting.waiters().chain(lead.leasing.waiters()).chain(lead.snapshotting.waiters());
        for waiter in held.into_iter().chain(reads).chain(leases.waiting_queries()).chain(sessions) {
            cx.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        cx.forwards.clear();
    }

    pub(crate) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        if !cx.liveness.is_leading() {
            return;
        }
        self.end_waits.tick(cx);
        self.leasing.tick_waiting_mutations(cx, &self.lock_waits);
        self.lock_waits.tick_lock_waits(cx);
        let holders = self.open_waits.tick_open_waits(cx);
        self.leasing.wake_renewals(cx, &holders);
        self.advance_takes(cx);
        self.announcements.yield_to_readers(cx, self.leasing.manager(), &self.open_waits);
        self.announcements.tick(cx);
        self.feeds.tick(cx);
        self.leasing.tick_waiting_queries(cx);
        self.answer_inspections(cx);
        self.measuring.tick(cx);
        self.follow_times(cx);
        self.snapshotting.tick(cx);
        self.following.tick(cx);
        self.limits.tick(cx, &mut self.leasing);
        self.leasing.meters().tick(cx);
        self.leasing.tick_renewals(cx);
        kept_files::tick(cx, &mut self.leasing);
        self.waiting.tick_waiting(cx, |cx| {
            [
                (self.end_waits.holders_wanted(cx), Wanted::EndOfFile),
                (self.lock_waits.holders_wanted(cx), Wanted::Lock),
                (self.open_waits.openers_wanted(cx), Wanted::Open),
                (self.leasing.table().blocking_holders(&view(cx)), Wanted::WriteLease),
                (self.leasing.manager().holders_wanted(), Wanted::Change),
            ]
        });
        self.cleaner.tick();
        self.waiting.look_again();
    }

    /// Advances session changes and chunk removal.
    pub(crate) fn drive(&mut self, cx: &mut VolumesContext<'_>) {
        if !cx.liveness.is_leading() || !cx.volumes.is_ready_to_lead() {
            return;
        }
        self.snapshotting.drive(cx, &mut self.leasing, &mut self.waiting);
        self.following.drive(cx, |family| self.snapshotting.is_sealing(family));
        self.waiting.drive_sessions(cx, &mut self.leasing);
        let woken = if self.cleaner.drive_cleaning(cx) { self.end_waits.wake(cx) } else { Vec::new() };
        // Leases may have been granted while they waited.
        for request in woken {
            self.leasing.submit(cx, &self.lock_waits, request);
        }
        self.recounter.drive(cx);
    }

    /// Handles a storage node's answer, or the request's failure.
    pub(crate) fn chunk_done(
        &mut self,
        cx: &mut VolumesContext<'_>,
        job: u64,
        result: Result<ChunkAnswer, ChunkFailure>,
    ) {
        self.recounter.chunk_done(job, &result);
        self.cleaner.chunk_done(cx, job, result);
    }

    /// The sessions that must be heard before another takes a file from them.
    #[cfg(test)]
    pub(crate) fn asked_holders(&self) -> Vec<SessionId> {
        self.leasing.manager().takings().awaited().map(|(holder, _)| holder).collect()
    }

    /// The number of entries in the lease manager.
    #[cfg(test)]
    pub(crate) fn lease_records(&self) -> usize {
        self.leasing.manager().records()
    }

    /// The names of the stages of the snapshots in progress.
    pub(crate) fn snapshot_stages(&self) -> Vec<&'static str> {
        self.snapshotting.stages()
    }

    /// Handles a change in shard 0.
    pub(crate) fn sessions_changed(&mut self, cx: &mut VolumesContext<'_>) {
        self.snapshotting.look_again();
        self.waiting.sessions_changed(cx);
    }

    /// Records shard 0's confirmation that all storage nodes enforce a session's fence.
    pub(crate) fn session_fenced(&mut self, cx: &VolumesContext<'_>, session: SessionId) {
        self.waiting.session_fenced(cx, session);
    }
}

fn lost() -> MetadataError {
    MetadataError::Unavailable { reason: "leadership was lost before the command was applied".into() }
}

/// Whether a session's volume has absences. A stale answer loses a report of uses, which only keeps a mount out.
fn is_watched(cx: &VolumesContext<'_>, session: SessionId) -> bool {
    let volume = cx.volumes.machine.sessions().get(&session).map(|row| row.volume);
    volume.is_some_and(|volume| cx.look(|txn| absences::is_watched(txn, volume)) == Ok(true))
}

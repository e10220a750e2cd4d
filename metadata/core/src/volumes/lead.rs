//! The work of shard 1's leader: requests, reads, and their completion.
//!
//! All state here is in memory and starts empty on each new leader. Anything that must survive is in the log.

use super::absences::{self, DETACHED};
use super::context::VolumesContext;
use super::leases::{Change, LeaseManager, MutationRequest, Visibility};
use super::locks::LockWaits;
use super::opens::OpenWait;
use super::purge::Cleaner;
use super::reply_cache::live;
use super::takeovers::Takeovers;
use super::waiting::{Leaving, Superseded, Waiting};
use crate::command::{Command, VolumesCommand};
use crate::error::{Applied, Fail};
use crate::replica::{Event, Outcome, Token, describe};
use crate::replies::{Asker, Waiter};
use crate::tables::volume::{self, VolumeRow};
use crate::txn::Txn;
use holdfast_store::Batch;
use holdfast_types::limits::NAME_BYTES_MAX;
use holdfast_types::{InjectedBug, InodeId, Instant, Sequence, SessionId, VolumeId};
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, Outcome as Output, Query};
use holdfast_wire::open::OpenRule;
use holdfast_wire::peer::PoolSpace;
use holdfast_wire::resume::FENCED;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What a proposed command is for.
#[derive(Debug)]
enum Purpose {
    /// A mutation, whose waiters are in `mutations`. `change` is the part that sessions may have cached.
    Mutation { session: SessionId, sequence: Sequence, again: Option<Box<VolumesCommand>>, change: Option<Box<Change>> },
    /// Its result answers a request.
    Answer(Asker),
    /// An attach, which may have to wait again.
    Attach(SessionId),
    /// A generation was raised.
    Raise(Waiter, Superseded),
    /// The end of a session. The caller waits until its resources are released.
    End(Leaving),
    /// Unparks a session that is renewing.
    Revive(Waiter, SessionId, u64, bool),
    /// The leader's own work.
    Own(Work),
}

/// The kinds of the leader's own commands. At most one of each kind is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Recall(SessionId),
    Start(SessionId),
    End,
    EndStep(SessionId),
    Park,
    Cleaned,
    Drop(holdfast_types::VolumeId),
    Limit(holdfast_types::VolumeId),
    Room,
    Level,
}

/// What a read is for.
#[derive(Debug)]
pub(super) enum ReadFor {
    Query(Waiter, SessionId, Query),
    Renewal {
        waiter: Waiter,
        session: SessionId,
        seen: u64,
        wait: bool,
    },
    /// An administrator's query of the tables, outside any session.
    Inspection(Waiter, Request),
}

/// A reservation that waits for a trim, or for another session's reservation to end.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) session: SessionId,
    pub(super) sequence: Sequence,
    pub(super) command: VolumesCommand,
    pub(super) since: Instant,
}

/// The in-memory state of shard 1's leader.
#[derive(Debug, Default)]
pub(crate) struct VolumesLead {
    purposes: BTreeMap<Token, Purpose>,
    reads: BTreeMap<Token, ReadFor>,
    /// The requests waiting for each mutation's answer. A retry joins them.
    pub(super) mutations: BTreeMap<(SessionId, Sequence), Vec<Waiter>>,
    pub(super) held: Vec<Held>,
    pub(super) held_reads: Vec<(Waiter, SessionId, InodeId)>,
    pub(super) leases: LeaseManager,
    /// The version of each volume's limits that this shard has applied.
    limits: BTreeMap<VolumeId, u64>,
    /// Requests waiting for a lock.
    pub(super) lock_waits: LockWaits,
    /// Requests waiting for a conflicting open to end.
    pub(super) open_waits: Vec<OpenWait>,
    /// For each lock holder that caused a refusal: the refused session, and the tick of the last refusal.
    pub(super) locks_wanted: BTreeMap<SessionId, (SessionId, u64)>,
    in_flight: BTreeSet<Work>,
    /// The tick at which this server became leader, or `None` if it does not lead.
    pub(super) since: Option<u64>,
    pub(super) waiting: Waiting,
    pub(super) takeovers: Takeovers,
    pub(super) cleaner: Cleaner,
    /// The tick at which each length recovery was first seen.
    pub(super) measuring: BTreeMap<(VolumeId, InodeId), u64>,
}

impl VolumesLead {
    /// Whether a command of this kind is in flight.
    pub(super) fn is_busy(&self, work: Work) -> bool {
        self.in_flight.contains(&work)
    }
}

impl VolumesContext<'_> {
    pub(crate) fn volumes_request(&mut self, waiter: Waiter, envelope: Envelope) {
        let Envelope { session, sequence, answered_below, term, request, aside, .. } = envelope;
        let lists = matches!(request, Request::ListHolders { .. } | Request::ListLocks { .. } | Request::ListResumable);
        if lists || matches!(request, Request::InspectInodes { .. } | Request::AwaitRevocation { .. }) {
            return self.volumes_read(ReadFor::Inspection(waiter, request));
        }
        if let Request::EndSession { session } = request {
            return self.end_session(waiter, session);
        }
        if let Request::RaiseGeneration { volume, instance, generation } = request {
            return self.raise_generation(waiter, Superseded { volume, instance, generation });
        }
        if session == SessionId::NONE || session == SessionId::SERVICE {
            let reason = "a request to a volume needs a session".into();
            return self.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        self.heard_session(session);
        match request {
            Request::Mutate(mutation) => {
                let (needed, feature) =
                    mutation.level_2_feature().map_or((Level::V1, ""), |feature| (Level::V2, feature));
                if let Err(mut error) =
                    self.volumes.machine.level().require(needed, feature).map_err(MetadataError::from)
                {
                    if self.level() >= needed {
                        // This shard follows shard 0 through its own log, a moment later.
                        error = MetadataError::Unavailable { reason: "the feature level is rising; try again".into() };
                    }
                    return self.refuse(waiter.asker, error);
                }
                let command = VolumesCommand::Mutate { session, sequence, answered_below, term, mutation };
                self.mutate(waiter, MutationRequest { session, sequence, command, aside });
            }
            Request::Query(query) => self.volumes_read(ReadFor::Query(waiter, session, query)),
            Request::Renew { seen, wait, recalled, unused } => {
                // Answer at once if the session does not know this leader yet: other sessions may be waiting for that.
                let wait = self.renew_leases(session, term, recalled, &unused) && wait;
                let parked = self.volumes.machine.sessions().get(&session).is_some_and(|row| row.parked.is_some());
                if parked {
                    let command = VolumesCommand::Park { sessions: vec![(session, false)] };
                    self.propose_volumes(Purpose::Revive(waiter, session, seen, wait), command);
                } else {
                    self.volumes_read(ReadFor::Renewal { waiter, session, seen, wait });
                }
            }
            Request::Attach { volume, client, read_only } => {
                self.attach_request(waiter, session, VolumesCommand::Attach { session, volume, client, read_only });
            }
            Request::Resume(resume) => self.resume_request(waiter, session, resume),
            Request::ReportUses(report) if self.is_watched(session) => {
                self.propose_volumes(Purpose::Answer(waiter.asker), VolumesCommand::ReportUses { session, report });
            }
            Request::ReportUses(_) => self.answer(waiter.asker, None, Ok(Response::Done)),
            Request::StoppedCaching { event, open } => {
                let command = VolumesCommand::StoppedCaching { session, event, open };
                self.propose_volumes(Purpose::Answer(waiter.asker), command);
            }
            Request::Detach => {
                let command = VolumesCommand::End { sessions: vec![(session, DETACHED.into())] };
                self.propose_volumes(Purpose::End(Leaving { waiter, session, forced: false }), command);
            }
            _ => unreachable!("already answered, or never routed to shard 1"),
        }
    }

    /// Ends a session for an administrator. Once applied, the fence covers the namespace as well as data, however far
    /// this server's shard 0 lags. Answers when the session's resources are released.
    fn end_session(&mut self, waiter: Waiter, session: SessionId) {
        if session > self.cluster.machine.settings.session_newest {
            // A future session must not be ended before it begins.
            let reason = format!("session {session} is not known here yet; try again");
            return self.refuse(waiter.asker, MetadataError::Unavailable { reason });
        }
        let session = self.look(|txn| absences::latest(txn, session)).unwrap_or(session);
        self.request_end(session, None, self.now);
        let command = VolumesCommand::End { sessions: vec![(session, FENCED.into())] };
        self.propose_volumes(Purpose::End(Leaving { waiter, session, forced: true }), command);
    }

    fn raise_generation(&mut self, waiter: Waiter, by: Superseded) {
        if by.instance.is_empty() || by.instance.len() > NAME_BYTES_MAX {
            let reason = format!("the instance name must be 1 to {NAME_BYTES_MAX} bytes long");
            return self.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        for session in self.lesser_than(&by) {
            self.request_end(session, None, self.now);
        }
        let Superseded { volume, instance, generation } = by.clone();
        let command = VolumesCommand::RaiseGeneration { volume, instance, generation };
        self.propose_volumes(Purpose::Raise(waiter, by), command);
    }

    fn mutate(&mut self, waiter: Waiter, request: MutationRequest) {
        if request.sequence.0 == 0 {
            let reason = "a mutation needs a sequence number".into();
            return self.refuse(waiter.asker, MetadataError::Invalid { reason });
        }
        let key = (request.session, request.sequence);
        let is_under_way = self.volumes_lead.mutations.contains_key(&key);
        self.volumes_lead.mutations.entry(key).or_default().push(waiter);
        if is_under_way {
            self.counters.requests_joined += 1;
            return;
        }
        self.with_leases(|leases, view, out| leases.submit(view, request, out));
    }

    /// Proposes a mutation. No other session may still cache what it changes.
    pub(super) fn propose_mutation(&mut self, request: MutationRequest, change: Option<Change>) {
        let MutationRequest { session, sequence, command, .. } = request;
        let may_wait = matches!(command, VolumesCommand::Mutate { mutation: Mutation::Reserve { .. }, .. });
        if self.config.bugs.has(InjectedBug::ReplyBeforeCommit) {
            self.answer_too_early((session, sequence), &command);
        }
        let again = may_wait.then(|| Box::new(command.clone()));
        let change = change.map(Box::new);
        self.propose_volumes(Purpose::Mutation { session, sequence, again, change }, command);
    }

    /// Injected bug: answers with the predicted result.
    fn answer_too_early(&mut self, key: (SessionId, Sequence), command: &VolumesCommand) {
        if let Some(output) = self.volumes.foresee(&Command::Volumes(command.clone()), self.counters) {
            for waiter in self.volumes_lead.mutations.get(&key).cloned().unwrap_or_default() {
                self.answer(waiter.asker, Some(output.at), output.result.clone());
            }
        }
    }

    /// Answers a read with `Done`.
    pub(super) fn answer_done(&mut self, waiter: Waiter) {
        self.answer(waiter.asker, None, Ok(Response::Outcome(Output::Done)));
    }

    pub(super) fn volumes_read(&mut self, read: ReadFor) {
        let token = self.token();
        self.volumes_lead.reads.insert(token, read);
        self.volumes.read(token);
    }

    fn propose_volumes(&mut self, purpose: Purpose, command: VolumesCommand) {
        let token = self.token();
        self.volumes_lead.purposes.insert(token, purpose);
        self.volumes.propose(token, Command::Volumes(command));
    }

    /// Proposes the leader's own work, unless a command of this kind is in flight.
    pub(crate) fn propose_own(&mut self, work: Work, command: VolumesCommand) {
        if self.volumes_lead.in_flight.insert(work) {
            self.propose_volumes(Purpose::Own(work), command);
        }
    }

    pub(super) fn propose_attach(&mut self, session: SessionId, command: VolumesCommand) {
        self.propose_volumes(Purpose::Attach(session), command);
    }

    /// Aborts a mutation that has waited for other sessions until its caller's deadline. It must not stay pending: a
    /// caller such as a recovering mount worker may have to finish it before doing what the other sessions wait for. An
    /// earlier leader may have proposed it, so the log decides the outcome.
    pub(super) fn abort(&mut self, command: VolumesCommand) {
        let VolumesCommand::Mutate { session, sequence, answered_below, .. } = command else { return };
        self.counters.aborts += 1;
        let purpose = Purpose::Mutation { session, sequence, again: None, change: None };
        self.propose_volumes(purpose, VolumesCommand::Abort { session, sequence, answered_below });
    }

    /// Whether a mutation has no waiter left, or one whose deadline is due.
    pub(super) fn is_due(&self, key: (SessionId, Sequence)) -> bool {
        let waiters = self.volumes_lead.mutations.get(&key).map_or(&[][..], Vec::as_slice);
        waiters.is_empty() || waiters.iter().any(|waiter| waiter.is_due(self.now))
    }

    /// Proposes a mutation that had to wait.
    pub(super) fn propose_held(&mut self, held: Held) {
        let Held { session, sequence, command, .. } = held;
        let again = Some(Box::new(command.clone()));
        self.propose_volumes(Purpose::Mutation { session, sequence, again, change: None }, command);
    }

    /// Repeats a read that waits for a trim.
    pub(super) fn read_held(&mut self, waiter: Waiter, session: SessionId, inode: InodeId) {
        self.volumes_read(ReadFor::Query(waiter, session, Query::AwaitTrim { inode }));
    }

    pub(crate) fn volumes_event(&mut self, event: Event) {
        match event {
            Event::Proposed(token, outcome) => {
                if let Some(purpose) = self.volumes_lead.purposes.remove(&token) {
                    self.volumes_proposed(purpose, outcome);
                }
            }
            Event::Read(token, leads) => {
                if let Some(read) = self.volumes_lead.reads.remove(&token) {
                    self.volumes_read_ready(read, leads);
                }
            }
            Event::Leading => {
                self.volumes_lead.since = Some(self.ticks);
                self.follow_takeovers();
                let wall = self.stamp();
                self.with_leases(|leases, view, _| leases.begin_term(view, wall));
                self.advance_mutations();
                self.volumes_lead.waiting.begin();
                self.volumes_lead.cleaner.begin();
            }
            Event::Deposed => self.volumes_deposed(),
            Event::Changed => {
                let changed = self.volumes.machine.take_changed();
                self.volumes_lead.cleaner.found_new |= changed.queues;
                self.volumes_lead.cleaner.look |= changed.queues;
                self.wake_lock_waits(changed.locks);
                if changed.openers || changed.sessions {
                    self.decide_open_waits();
                    self.with_leases(LeaseManager::on_release);
                    self.advance_mutations();
                }
                if changed.sessions {
                    self.volumes_lead.waiting.look = true;
                    self.with_leases(|leases, view, _| leases.drop_ended_sessions(view));
                    self.advance_mutations();
                    self.follow_takeovers();
                    self.tell_sessions();
                }
            }
        }
    }

    fn volumes_proposed(&mut self, purpose: Purpose, outcome: Outcome) {
        match (purpose, outcome) {
            (Purpose::Mutation { session, sequence, change, .. }, Outcome::Applied(output)) => {
                let leased = match &output.result {
                    // Of the two mutations with this outcome, only `Acquire` conflicts with read leases.
                    Ok(Response::Outcome(Output::Leases(released))) if change.is_none() && !output.repeated => {
                        self.with_leases(|leases, view, out| leases.downgrade(view, session, released, out))
                    }
                    _ => self.end_change(change.as_deref(), Some(&output)),
                };
                let delegated = self.delegated_to(session, &output);
                self.counters.delegations += u64::from(delegated == Some(output.at));
                if let Ok(Response::Outcome(Output::Locked { in_the_way: Some(holder), .. })) = &output.result
                    && *holder != session
                {
                    self.volumes_lead.locks_wanted.insert(*holder, (session, self.ticks));
                }
                for waiter in self.volumes_lead.mutations.remove(&(session, sequence)).unwrap_or_default() {
                    let kept = (leased.clone(), delegated);
                    self.answer_leased(waiter.asker, Some(output.at), output.result.clone(), kept);
                }
                // The mutation may have released a reservation that another one waits for.
                self.volumes_lead.cleaner.look |= !self.volumes_lead.held.is_empty();
            }
            (Purpose::Mutation { session, sequence, again: Some(command), .. }, Outcome::Wait) => {
                self.volumes_lead.held.push(Held { session, sequence, command: *command, since: self.now });
            }
            (Purpose::Mutation { session, sequence, change, .. }, Outcome::Lost | Outcome::Wait) => {
                self.end_change(change.as_deref(), None);
                for waiter in self.volumes_lead.mutations.remove(&(session, sequence)).unwrap_or_default() {
                    self.refuse(waiter.asker, lost());
                }
            }
            (Purpose::Answer(asker), Outcome::Applied(output)) => {
                self.answer(asker, Some(output.at), output.result);
            }
            (Purpose::Answer(asker), Outcome::Lost | Outcome::Wait) => self.refuse(asker, lost()),
            (Purpose::Attach(session), outcome) => self.attach_proposed(session, outcome),
            (Purpose::End(leaving), Outcome::Applied(_)) => self.end_applied(leaving),
            (Purpose::Raise(waiter, by), Outcome::Applied(_)) => self.raise_applied(waiter, by),
            (Purpose::Revive(waiter, session, seen, wait), Outcome::Applied(_)) => {
                self.volumes_read(ReadFor::Renewal { waiter, session, seen, wait });
            }
            (
                Purpose::End(Leaving { waiter, .. }) | Purpose::Revive(waiter, ..) | Purpose::Raise(waiter, _),
                Outcome::Lost | Outcome::Wait,
            ) => {
                self.refuse(waiter.asker, lost());
            }
            (Purpose::Own(work), _) => {
                self.volumes_lead.in_flight.remove(&work);
                self.volumes_lead.waiting.look = true;
                self.volumes_lead.cleaner.look = true;
                self.volumes_lead.cleaner.found_new |= work == Work::Cleaned;
            }
        }
    }

    fn volumes_read_ready(&mut self, read: ReadFor, leads: bool) {
        let (waiter, session) = match &read {
            ReadFor::Query(waiter, session, _) | ReadFor::Renewal { waiter, session, .. } => (*waiter, *session),
            ReadFor::Inspection(waiter, _) => (*waiter, SessionId::NONE),
        };
        if !leads {
            let hint = self.volumes.leader();
            return self.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        if let ReadFor::Query(_, _, query) = &read
            && let Some(place) = self.read_leases(|_, view| LeaseManager::query_blocker(view, session, query))
        {
            return self.await_release(waiter, session, query.clone(), place);
        }
        match read {
            ReadFor::Query(_, _, query) => match self.query(session, &query) {
                Ok(mut response) => match self.screen(session, &mut response) {
                    Visibility::Current => self.answer_query(waiter, session, &query, Ok(response)),
                    Visibility::Blocked(file) => self.await_release(waiter, session, query, file),
                    Visibility::Committed(since) => {
                        self.answer_leased(waiter.asker, None, Ok(response), (None, Some(since)));
                    }
                },
                Err(Fail::Refused(error) | Fail::Unkept(error)) => {
                    self.answer_query(waiter, session, &query, Err(error));
                }
                Err(Fail::Wait) => match query {
                    Query::AwaitTrim { inode } => self.volumes_lead.held_reads.push((waiter, session, inode)),
                    Query::AwaitLock { inode, lock } => self.await_lock(waiter, session, inode, lock),
                    Query::AwaitOpen { inode, access, waited_ms } => {
                        let waited = Duration::from_millis(u64::from(waited_ms));
                        self.await_open(waiter, session, (inode, access), waited);
                    }
                    _ => unreachable!("no other query waits"),
                },
                Err(fail @ Fail::Broken(_)) => {
                    let reason = describe(&fail);
                    self.volumes.halt(self.volumes.applied_index(), reason.clone());
                    self.refuse(waiter.asker, MetadataError::Unavailable { reason });
                }
            },
            ReadFor::Renewal { seen, wait, .. } => self.renewal(waiter, session, seen, wait),
            ReadFor::Inspection(_, request) => {
                let result = match request {
                    Request::InspectInodes { inodes } => crate::fsck::inodes(&**self.volumes.table(), &inodes)
                        .map(Response::Inodes)
                        .map_err(|reason| MetadataError::Unavailable { reason }),
                    Request::ListHolders { volume, path } => self.holders(volume, &path).map(Response::Holders),
                    Request::ListLocks { volume, after, limit } => {
                        self.locks(volume, after, limit).map(Response::Holders)
                    }
                    Request::ListResumable => self.look(absences::resumable).map(Response::Resumable),
                    Request::AwaitRevocation { name } => {
                        self.cluster.machine.is_released(&name, self.volumes.machine.sessions())
                    }
                    _ => unreachable!("no other request is an inspection"),
                };
                self.answer(waiter.asker, None, result);
            }
        }
    }

    fn answer_query(
        &mut self,
        waiter: Waiter,
        session: SessionId,
        query: &Query,
        answer: Result<Response, MetadataError>,
    ) {
        let leased = self.with_leases(|leases, view, out| leases.grants(view, out).for_query(session, query, &answer));
        self.answer_leased(waiter.asker, None, answer, (leased, None));
    }

    fn query(&self, session: SessionId, query: &Query) -> Applied<Response> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let row = live(&txn, session)?;
        let pool = if *query == Query::StatVolume {
            (self.pool.space(), self.pool.share(self.volumes.machine.sessions().len()))
        } else {
            (PoolSpace::default(), 0)
        };
        let mut outcome = crate::ops::query(&txn, row.volume, session, query, pool)?;
        self.hide_unmeasured(row.volume, &mut outcome)?;
        Ok(Response::Outcome(outcome))
    }

    /// Whether a session is live, as applied here.
    pub(super) fn session_state(&self, session: SessionId) -> Result<(), MetadataError> {
        self.look(|txn| live(txn, session).map(|_| ()))
    }

    /// Reads the table as applied on this server. A read error becomes `Unavailable`.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Txn<'_>) -> Applied<T>) -> Result<T, MetadataError> {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        match look(&txn) {
            Ok(found) => Ok(found),
            Err(Fail::Refused(error) | Fail::Unkept(error)) => Err(error),
            Err(fail) => Err(MetadataError::Unavailable { reason: describe(&fail) }),
        }
    }

    fn volumes_deposed(&mut self) {
        let hint = self.volumes.leader();
        let lead = std::mem::take(self.volumes_lead);
        let held = lead.held.iter().map(|held| (held.session, held.sequence));
        let unproposed: BTreeSet<_> = held.chain(lead.leases.waiting_mutations()).collect();
        let held = unproposed.iter().filter_map(|key| lead.mutations.get(key)).flatten().copied();
        let locks = lead.lock_waits.all().map(|wait| wait.waiter);
        let opens = lead.open_waits.iter().map(|wait| wait.waiter);
        let reads = lead.held_reads.iter().map(|(waiter, ..)| *waiter).chain(locks).chain(opens);
        let reads = reads.chain(lead.leases.waiting_queries());
        let waiters: Vec<Waiter> = held.chain(reads).chain(lead.waiting.waiters()).collect();
        for waiter in waiters {
            self.refuse(waiter.asker, MetadataError::NotLeader { hint });
        }
        // Commands and reads in flight each get their own completion event.
        self.volumes_lead.mutations = lead.mutations.into_iter().filter(|(key, _)| !unproposed.contains(key)).collect();
        self.volumes_lead.purposes = lead.purposes;
        self.volumes_lead.reads = lead.reads;
        self.forwards.clear();
    }

    pub(crate) fn tick_volumes(&mut self) {
        if self.volumes_lead.since.is_none() {
            return;
        }
        self.tick_held();
        self.tick_waiting_mutations();
        self.tick_lock_waits();
        self.tick_open_waits();
        self.tick_waiting_queries();
        self.tick_measuring();
        self.tick_limits();
        self.tick_waiting();
        self.volumes_lead.cleaner.look = true;
        self.volumes_lead.cleaner.ticked = true;
        self.volumes_lead.waiting.look = true;
    }

    /// Copies changed volume limits from this server's replica of shard 0 into shard 1.
    fn tick_limits(&mut self) {
        let nothing = Batch::new();
        let txn = Txn::new(&**self.volumes.table(), self.volumes.hot(), &nothing);
        let mut newer = Vec::new();
        for record in self.cluster.machine.limited() {
            let known = self.volumes_lead.limits.get(&record.id).copied();
            if known == Some(record.limits_version) {
                continue;
            }
            // The next reader of the table reports a read error.
            let row: Option<VolumeRow> = txn.get(&volume::key(record.id)).unwrap_or_default();
            // A volume that was never attached gets its limits when its root is created.
            let Some(row) = row else { continue };
            newer.push((record.clone(), row.record.limits_version >= record.limits_version));
        }
        for (record, done) in newer {
            if done {
                self.volumes_lead.limits.insert(record.id, record.limits_version);
                if record.open.rule == OpenRule::Exclusive {
                    self.with_leases(|leases, view, out| leases.recall_volume(view, record.id, out));
                }
            } else {
                let (volume, version) = (record.id, record.limits_version);
                let command = VolumesCommand::Limit { volume, version, limits: record.limits(), open: record.open };
                self.propose_own(Work::Limit(volume), command);
            }
        }
    }

    /// Follows shard 0's feature level, and advances session changes and chunk removal.
    pub(crate) fn drive_volumes(&mut self) {
        if self.volumes.machine.level() < self.level() && self.volumes.is_ready_to_lead() {
            self.propose_own(Work::Level, VolumesCommand::RaiseLevel { to: self.level() });
        }
        if self.volumes_lead.since.is_none() || !self.volumes.is_ready_to_lead() {
            return;
        }
        self.drive_sessions();
        self.drive_cleaning();
    }
}

fn lost() -> MetadataError {
    MetadataError::Unavailable { reason: "leadership was lost before the command was applied".into() }
}

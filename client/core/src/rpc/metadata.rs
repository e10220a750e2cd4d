//! Requests to the metadata service, each sent until its answer is final.
//!
//! A mutation keeps its sequence. Every envelope names the lowest unanswered one, so that the reply cache can shrink.
//! *Urgent* requests bypass the limit on mutations in flight and the retry budget.

use super::cluster::Cluster;
use super::leader_check::LeaderCheck;
use super::refusal;
use super::retry::{Retries, backoff};
use crate::call::CallId;
use crate::config::Config;
use crate::effect::{Effect, Failure, Notice, Reason, Ticket};
use crate::error::End;
use crate::journal::{Counter, LEAVING};
use crate::lease_messages;
use crate::recovery_journal::{Key, Kind};
use crate::sink::{Calls, Service, Sink, Timer};
use holdfast_types::limits::ANSWERS_PER_SESSION_MAX;
use holdfast_types::{
    InjectedBug, InjectedBugs, InodeId, Instant, LogIndex, Sequence, ServerId, SessionId, ShardId, Term, check,
};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{NamespaceError, Outcome, Query};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The timeout of an attempt.
const ATTEMPT: Duration = Duration::from_secs(3);
/// The timeout of the first attempt. By then, a dead leader is being replaced.
const ATTEMPT_FIRST: Duration = Duration::from_secs(1);
/// The attempts after which the cluster is reported as unreachable.
const ATTEMPTS_UNTIL_NOTICE: u32 = 8;
/// How far the newest mutation may be ahead of the oldest unanswered one. A full reply cache refuses even the oldest,
/// and would then never shrink. The other half of the cache is for urgent mutations.
const WINDOW: u64 = ANSWERS_PER_SESSION_MAX as u64 / 2;

/// What the caller attaches to a request.
pub(crate) trait Tag {
    /// The call whose reply is the answer, if that call must not take effect twice.
    fn caller(&self) -> Option<CallId>;
    /// Whether it belongs to a program's open or create.
    fn opens(&self) -> bool;
    /// Whether an aborted mutation need not be submitted again.
    fn is_abandoned(&self, calls: &Calls) -> bool;
    /// Why its request is sent.
    fn reason(&self, request: &Request) -> Reason;
    /// [`Envelope::term`] and [`Envelope::bypassed`].
    fn leases(&self) -> (Term, Vec<InodeId>);
}

pub(crate) struct MetadataRequest<T> {
    pub request: Request,
    pub tag: T,
    pub sequence: Option<Sequence>,
    /// The time of the last attempt.
    pub sent_at: Instant,
    sent: Option<(Ticket, ServerId)>,
    attempts: u32,
    /// How long the server may hold the answer by design.
    hold: Option<Duration>,
    /// The previous worker had sent it.
    is_replay: bool,
}

impl<T> MetadataRequest<T> {
    /// The shard that answers it, for a mount whose volume is in `own`.
    fn shard(&self, own: ShardId) -> ShardId {
        match self.request {
            Request::OpenSession { .. } | Request::Browse(_) | Request::GetMap { .. } => ShardId::CLUSTER,
            _ => own,
        }
    }
}

pub(crate) struct MetadataRpc<T> {
    pub cluster: Cluster,
    pub adapter: lease_messages::Adapter,
    session: SessionId,
    /// The shard of the session's volume.
    shard: ShardId,
    requests: BTreeMap<u64, MetadataRequest<T>>,
    by_ticket: BTreeMap<Ticket, u64>,
    /// The requests that many steps look for. There may be one other request for each open file.
    opens: BTreeSet<u64>,
    unannounced: BTreeSet<u64>,
    last_number: u64,
    /// Each with the number of mutations before it. Sequences cannot tell that, because chunk changes take some too.
    unanswered: BTreeMap<Sequence, u64>,
    mutations: u64,
    /// Mutations that wait for [`Self::has_capacity`].
    queue: VecDeque<u64>,
    mutations_max: usize,
    retries: Retries,
    /// At most one for each shard.
    checks: Vec<LeaderCheck>,
    is_unreachable: bool,
    /// The highest term and log index in the answers of the volume's shard.
    seen_term: Term,
    seen_index: LogIndex,
    bugs: InjectedBugs,
}

impl<T: Tag> MetadataRpc<T> {
    pub fn new(config: &Config) -> Self {
        Self {
            cluster: Cluster::new(config.servers.clone()),
            adapter: lease_messages::Adapter::default(),
            session: SessionId::NONE,
            shard: ShardId::VOLUMES,
            requests: BTreeMap::new(),
            by_ticket: BTreeMap::new(),
            opens: BTreeSet::new(),
            unannounced: BTreeSet::new(),
            last_number: 0,
            unanswered: BTreeMap::new(),
            mutations: 0,
            queue: VecDeque::new(),
            mutations_max: config.mutations_in_flight,
            retries: Retries::default(),
            checks: Vec::new(),
            is_unreachable: false,
            seen_term: Term(0),
            seen_index: LogIndex(0),
            bugs: config.bugs,
        }
    }

    pub fn set_session(&mut self, session: SessionId, shard: ShardId) {
        self.session = session;
        self.shard = shard;
    }

    pub fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    /// An index that the log of the volume's shard has reached. No lease or attribute that the mount has is newer.
    pub fn seen_index(&self) -> LogIndex {
        self.seen_index
    }

    /// The requests without a final answer.
    pub fn requests(&self) -> impl Iterator<Item = &MetadataRequest<T>> {
        self.requests.values()
    }

    /// The tags of the requests for which [`Tag::opens`] holds.
    pub fn opens(&self) -> impl Iterator<Item = &T> {
        self.opens.iter().map(|number| &self.requests[number].tag)
    }

    /// Marks the changes that began under the volume lease, which has ended. The leader may apply them without recalling
    /// leases granted since.
    pub fn mark_unannounced(&mut self, is_change: impl Fn(&T) -> bool) {
        let changes = self.requests.iter().filter(|(_, pending)| is_change(&pending.tag));
        self.unannounced = changes.map(|(number, _)| *number).collect();
    }

    /// Whether such a change is unanswered.
    pub fn has_unannounced(&self) -> bool {
        !self.unannounced.is_empty()
    }

    fn remove(&mut self, number: u64) -> Option<MetadataRequest<T>> {
        self.opens.remove(&number);
        self.unannounced.remove(&number);
        self.requests.remove(&number)
    }

    /// The tag of the request that has this attempt in flight.
    pub fn tag_of(&self, ticket: Ticket) -> Option<&T> {
        self.requests.get(self.by_ticket.get(&ticket)?).map(|pending| &pending.tag)
    }

    pub fn tags_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.requests.values_mut().map(|pending| &mut pending.tag)
    }

    /// Registers a request for [`Self::start`], and returns its number.
    pub fn add(&mut self, request: Request, tag: T, hold: Option<Duration>) -> u64 {
        self.last_number += 1;
        self.opens.extend(tag.opens().then_some(self.last_number));
        let pending = MetadataRequest {
            request,
            tag,
            sequence: None,
            sent_at: Instant(0),
            sent: None,
            attempts: 0,
            hold,
            is_replay: false,
        };
        self.requests.insert(self.last_number, pending);
        self.last_number
    }

    /// Sends a request, or queues it behind the mutations in flight.
    pub fn start(&mut self, sink: &mut Sink, number: u64, is_urgent: impl Fn(&T) -> bool) {
        let Some(pending) = self.requests.get(&number) else { return };
        if matches!(pending.request, Request::Mutate(_)) && !self.has_capacity() && !is_urgent(&pending.tag) {
            self.queue.push_back(number);
        } else {
            self.send(sink, number);
        }
    }

    /// Resends the previous worker's requests. Their sequences count as unanswered until [`Self::settle`], because yet
    /// another worker may need the cached replies.
    pub fn replay(&mut self, sink: &mut Sink, requests: Vec<(Option<Sequence>, Request, T)>) {
        self.unanswered.extend(requests.iter().filter_map(|(sequence, ..)| Some(((*sequence)?, 0))));
        // The previous worker may have sent as many mutations as it had sequences.
        let next = sink.journal.peek(Counter::Mutation);
        self.mutations += self.unanswered.keys().next().map_or(0, |oldest| next.saturating_sub(oldest.0));
        for (sequence, request, tag) in requests {
            let number = self.add(request, tag, None);
            if let Some(pending) = self.requests.get_mut(&number) {
                pending.sequence = sequence;
                pending.is_replay = true;
            }
            self.send(sink, number);
        }
    }

    /// Lets the service and the journal forget answered mutations.
    pub fn settle(&mut self, sink: &mut Sink, sequences: impl IntoIterator<Item = Sequence>) {
        for sequence in sequences {
            self.unanswered.remove(&sequence);
            sink.journal.remove(Key(Kind::Mutation, sequence.0, 0));
        }
        self.send_queued(sink);
    }

    /// Gives up a query, unless it has ended.
    pub fn cancel(&mut self, sink: &mut Sink, number: u64) {
        self.forget_attempt(sink, number);
        let sequence = self.remove(number).and_then(|pending| pending.sequence);
        assert!(sequence.is_none(), "a request with a sequence number is retried automatically");
    }

    /// Sends the queued requests that have become urgent.
    pub fn hurry(&mut self, sink: &mut Sink, is_urgent: impl Fn(&T) -> bool) {
        let matches = |number: &u64| self.requests.get(number).is_some_and(|pending| is_urgent(&pending.tag));
        let (mut now, later): (Vec<u64>, Vec<u64>) = self.queue.iter().copied().partition(matches);
        now.extend(self.retries.dequeue(matches));
        self.queue = later.into();
        for number in now {
            self.send(sink, number);
        }
    }

    pub fn probe(&mut self, sink: &mut Sink, service: Service) {
        let in_flight = |number| self.requests.get(&number).map(|pending| pending.sent.is_some());
        if let Some(number) = self.retries.probe(sink, service, in_flight) {
            self.send(sink, number);
        }
    }

    /// Checks that both leaders still answer. If one was replaced, its requests move, and so do the long polls.
    pub fn check_leaders(&mut self, sink: &mut Sink) {
        let of_cluster = Envelope::outside(ShardId::CLUSTER, self.cluster.current());
        let of_volume =
            Envelope { session: self.session, ..Envelope::outside(self.shard, Request::Query(Query::StatVolume)) };
        for question in [of_cluster, of_volume] {
            if self.checks.iter().all(|check| check.shard() != question.shard) {
                self.checks.push(LeaderCheck::begin(sink, &self.cluster, question));
            }
        }
    }

    pub fn on_check_timer(&mut self, sink: &mut Sink, shard: ShardId) {
        self.checks.retain_mut(|check| check.shard() != shard || check.on_timer(sink, &self.cluster));
    }

    /// Ends a shard's check, and moves the requests that wait at other servers than its leader.
    fn on_leader(&mut self, sink: &mut Sink, shard: ShardId, leader: ServerId, is_urgent: impl Fn(&T) -> bool) {
        self.checks.retain(|check| check.shard() != shard);
        self.cluster.set_leader(shard, leader);
        self.move_requests(sink, shard, |_, server, _| server != leader, is_urgent);
        // A long election uses up the retry budget, and the queue would wait up to half a second for its next probe.
        self.retries.end_pause(sink.now(), Service::Shard(shard));
        self.probe(sink, Service::Shard(shard));
    }

    fn has_capacity(&self) -> bool {
        let ahead = self.unanswered.values().next().map_or(0, |before| self.mutations - before);
        self.unanswered.len() < self.mutations_max && ahead < WINDOW
    }

    fn send_queued(&mut self, sink: &mut Sink) {
        while self.has_capacity()
            && let Some(next) = self.queue.pop_front()
        {
            self.send(sink, next);
        }
    }

    fn forget_attempt(&mut self, sink: &mut Sink, number: u64) {
        if let Some((ticket, _)) = self.requests.get_mut(&number).and_then(|pending| pending.sent.take()) {
            self.by_ticket.remove(&ticket);
            sink.emit(Effect::Forget { ticket });
        }
    }

    /// Makes an attempt, in place of any that is in flight.
    pub fn send(&mut self, sink: &mut Sink, number: u64) {
        let is_first =
            self.requests.get(&number).is_some_and(|pending| pending.attempts == 0 && pending.sent.is_none());
        self.forget_attempt(sink, number);
        let Some(pending) = self.requests.get_mut(&number) else { return };
        if pending.sequence.is_none() && matches!(pending.request, Request::Mutate(_)) {
            pending.sequence = Some(Sequence(sink.journal.issue(Counter::Mutation)));
            self.unanswered.extend(pending.sequence.zip(Some(self.mutations)));
            self.mutations += 1;
        }
        if is_first && !pending.is_replay && !self.bugs.has(InjectedBug::SequenceNotJournaled) {
            journal(sink, pending);
        }
        if !is_first && let Request::Renew { wait, .. } = &mut pending.request {
            // The failed attempt has used up the time that the leases could spare for a held answer.
            *wait = false;
        }
        let ticket = sink.ticket();
        let shard = pending.shard(self.shard);
        let server = self.cluster.leader(shard);
        pending.sent = Some((ticket, server));
        pending.sent_at = sink.now();
        self.by_ticket.insert(ticket, number);
        let (mut term, bypassed) = pending.tag.leases();
        if check!(
            "a query names no lease of an older term",
            matches!(pending.request, Request::Query(_)) && term < self.seen_term
        ) {
            // The leader of that term lacks the changes that a later one has made for this mount.
            term = Term(0);
        }
        let envelope = Envelope {
            shard,
            session: if shard == ShardId::CLUSTER { SessionId::NONE } else { self.session },
            sequence: pending.sequence.unwrap_or_default(),
            answered_below: self
                .unanswered
                .keys()
                .next()
                .copied()
                .unwrap_or(Sequence(sink.journal.peek(Counter::Mutation))),
            term,
            bypassed,
            request: pending.request.clone(),
        };
        let deadline = sink.now() + pending.hold.unwrap_or(if pending.attempts == 0 { ATTEMPT_FIRST } else { ATTEMPT });
        let reason = pending.tag.reason(&pending.request);
        sink.emit(Effect::SendMetadata { ticket, server, envelope, reason, deadline });
    }

    /// Returns the request with its answer if that is final, and otherwise arranges a retry.
    pub fn on_answer(
        &mut self,
        sink: &mut Sink,
        ticket: Ticket,
        result: Result<Answer, Failure>,
        is_urgent: impl Fn(&T) -> bool,
    ) -> Result<Option<(MetadataRequest<T>, Answer)>, End> {
        if let Some(at) = self.checks.iter().position(|check| check.has(ticket)) {
            let shard = self.checks[at].shard();
            result.iter().for_each(|answer| self.note_progress(shard, answer));
            if let Some(leader) = self.checks[at].on_answer(sink, ticket, result) {
                self.on_leader(sink, shard, leader, is_urgent);
            }
            return Ok(None);
        }
        let Some(number) = self.by_ticket.remove(&ticket) else { return Ok(None) };
        let Some(pending) = self.requests.get_mut(&number) else { return Ok(None) };
        let Some((_, server)) = pending.sent.take() else { return Ok(None) };
        pending.attempts += 1;
        let shard = pending.shard(self.shard);
        let attempts = pending.attempts;
        match refusal::settle(result, &pending.request, attempts, self.cluster.servers().len()) {
            Err(failure) => {
                self.cluster.not_leader(shard, server, None);
                if attempts >= ATTEMPTS_UNTIL_NOTICE && !std::mem::replace(&mut self.is_unreachable, true) {
                    let detail = format!("metadata server {}: {failure}", server.0);
                    sink.notify(Notice::Reachable { reachable: false, detail });
                }
                self.retry(sink, number, attempts, &is_urgent);
                self.fail_over(sink, shard, server, &is_urgent);
            }
            Ok(Answer { result: Err(MetadataError::NotLeader { hint }), .. }) => {
                // Every fourth redirect pauses, because two servers may name each other.
                if self.cluster.not_leader(shard, server, hint) && attempts % 4 != 0 {
                    self.send(sink, number);
                } else {
                    self.retry(sink, number, attempts, &is_urgent);
                }
            }
            Ok(Answer { result: Err(MetadataError::Unavailable { .. } | MetadataError::Backpressure), .. }) => {
                self.retry(sink, number, attempts, &is_urgent);
            }
            Ok(answer) => {
                if std::mem::take(&mut self.is_unreachable) {
                    sink.notify(Notice::Reachable { reachable: true, detail: format!("metadata server {}", server.0) });
                }
                self.note_progress(shard, &answer);
                let done = self.finish(sink, number, answer)?;
                let in_flight = |number| self.requests.get(&number).map(|pending| pending.sent.is_some());
                for next in self.retries.on_answer(sink.now(), Service::Shard(shard), number, in_flight) {
                    self.send(sink, next);
                }
                return Ok(done);
            }
        }
        Ok(None)
    }

    /// Records how far the volume's shard has come.
    fn note_progress(&mut self, shard: ShardId, answer: &Answer) {
        // Any other refusal may come from a server of another shard.
        if shard != ShardId::CLUSTER && matches!(answer.result, Ok(_) | Err(MetadataError::Namespace(_))) {
            self.seen_term = self.seen_term.max(answer.term);
            self.seen_index = self.seen_index.max(answer.applied);
        }
    }

    fn finish(
        &mut self,
        sink: &mut Sink,
        number: u64,
        mut answer: Answer,
    ) -> Result<Option<(MetadataRequest<T>, Answer)>, End> {
        let pending = self.requests.get_mut(&number).expect("answered once");
        match &answer.result {
            Ok(Response::Outcome(Outcome::Aborted)) if pending.tag.is_abandoned(&sink.calls) => {
                answer.result = Err(MetadataError::Namespace(NamespaceError::Busy));
            }
            // It waited too long for another session. A new sequence lets the reply cache shrink meanwhile. A replay is
            // not resubmitted: it may be waiting for leases that this worker releases only after its recovery.
            Ok(Response::Outcome(Outcome::Aborted)) if !pending.is_replay => {
                pending.hold = pending.hold.or(Some(ATTEMPT));
                pending.attempts = 0;
                let old = pending.sequence.take().inspect(|old| _ = self.unanswered.remove(old));
                self.send(sink, number);
                self.settle(sink, old);
                return Ok(None);
            }
            // An earlier attempt may have been applied, so the request stays in flight.
            Err(MetadataError::SessionEnded { reason }) if !matches!(pending.request, Request::Detach) => {
                return Err(End::Ended(reason.clone()));
            }
            // The credential was revoked, or is not the one that opened the session.
            Err(MetadataError::Denied { reason })
                if !matches!(
                    pending.request,
                    Request::OpenSession { .. }
                        | Request::Browse(_)
                        | Request::Attach { .. }
                        | Request::Resume(_)
                        | Request::ResumeV2(..)
                ) =>
            {
                return Err(End::Ended(EndReason::Denied(reason.clone())));
            }
            _ => {}
        }
        let done = self.remove(number).expect("answered once");
        if let Some(key) = lease_messages::release_key(&done.request) {
            sink.journal.remove(key);
        }
        if let Some(sequence) = done.sequence.filter(|_| !done.is_replay) {
            self.settle(sink, [sequence]);
            if let Some(origin) = done.tag.caller().and_then(|id| sink.origin(id))
                && check!("an answer is kept for the next worker")
            {
                sink.journal.put_answer(origin, sequence, &answer);
            }
        }
        Ok(Some((done, answer)))
    }

    fn retry(&mut self, sink: &mut Sink, number: u64, attempts: u32, is_urgent: impl Fn(&T) -> bool) {
        if self.may_retry(sink, number, is_urgent) {
            let is_pause =
                |pending: &MetadataRequest<T>| matches!(pending.request, Request::Query(Query::Paused { .. }));
            // The mount's writers wait for that answer.
            let attempts = if self.requests.get(&number).is_some_and(is_pause) { attempts.min(2) } else { attempts };
            let pause = backoff(sink, attempts);
            sink.timer_in(pause, Timer::RetryMetadata(number));
        }
    }

    /// If not, the request waits for retry budget.
    fn may_retry(&mut self, sink: &mut Sink, number: u64, is_urgent: impl Fn(&T) -> bool) -> bool {
        let Some(pending) = self.requests.get(&number) else { return false };
        // The timeout of a long poll is no failure, or only the first one.
        let was_held = pending.hold.is_some() && pending.sent_at + ATTEMPT_FIRST <= sink.now();
        was_held
            || is_urgent(&pending.tag)
            || self.retries.may_retry(sink, Service::Shard(pending.shard(self.shard)), number)
    }

    /// Moves the overdue requests away from a server that has failed. The probe moves at once: the queue waits for it.
    fn fail_over(&mut self, sink: &mut Sink, shard: ShardId, server: ServerId, is_urgent: impl Fn(&T) -> bool) {
        if self.cluster.leader(shard) == server {
            return;
        }
        let now = sink.now();
        let probe = self.retries.last_probe(Service::Shard(shard));
        let is_stuck =
            |number, to, sent_at: Instant| to == server && (sent_at + ATTEMPT_FIRST <= now || probe == Some(number));
        self.move_requests(sink, shard, is_stuck, is_urgent);
    }

    /// Sends a shard's stuck requests to its presumed leader, as far as the retry budget allows. `is_stuck` gets the
    /// number of a request in flight, and where and when it was sent.
    fn move_requests(
        &mut self,
        sink: &mut Sink,
        shard: ShardId,
        is_stuck: impl Fn(u64, ServerId, Instant) -> bool,
        is_urgent: impl Fn(&T) -> bool,
    ) {
        let probe = self.retries.last_probe(Service::Shard(shard));
        let stuck = self.requests.iter().filter(|(number, pending)| {
            pending.shard(self.shard) == shard
                && pending.sent.is_some_and(|(_, to)| is_stuck(**number, to, pending.sent_at))
        });
        for number in stuck.map(|(number, _)| *number).collect::<Vec<_>>() {
            if probe == Some(number) || self.may_retry(sink, number, &is_urgent) {
                self.send(sink, number);
            } else {
                self.forget_attempt(sink, number);
            }
        }
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        for (number, pending) in &self.requests {
            let is_kept = pending.sequence.is_none_or(|sequence| self.unanswered.contains_key(&sequence));
            assert!(is_kept, "the service may forget its reply to {:?}", pending.request);
            assert!(pending.sent.is_none_or(|(ticket, _)| self.by_ticket.get(&ticket) == Some(number)));
        }
        assert!(self.by_ticket.values().all(|number| self.requests.contains_key(number)), "a ticket has no request");
    }
}

/// Records a request that a new worker must know of.
fn journal<T: Tag>(sink: &mut Sink, pending: &MetadataRequest<T>) {
    match (&pending.request, pending.sequence) {
        (Request::Mutate(mutation), Some(sequence)) => {
            let origin = pending.tag.caller().and_then(|id| sink.origin(id));
            sink.journal.put(Key(Kind::Mutation, sequence.0, 0), &(origin, mutation));
        }
        (Request::Detach, _) => sink.journal.put(LEAVING, &()),
        (request, _) => {
            if let Some(key) = lease_messages::release_key(request) {
                sink.journal.put(key, request);
            }
        }
    }
}

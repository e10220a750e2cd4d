//! Requests to the metadata service: numbers, leaders, retries.
//!
//! A request is sent until it is answered for good. A mutation keeps its sequence; `answered_below` is the lowest sequence without an
//! answer, so that the service may forget the answers below.

mod again;
mod anew;
mod refusal;

use crate::call::{Call, CallId};
use crate::core::ClientCore;
use crate::early::Changed;
use crate::effect::{Effect, Failure, Ticket};
use crate::error::ClientError;
use crate::lock::Asked;
use crate::notes::Origin;
use crate::retry::Service;
use crate::write_lease::opened;
use holdfast_types::{
    InjectedBug, InodeId, Instant, LogIndex, Sequence, ServerId, SessionId, ShardId, Term, Timestamp,
};
use holdfast_wire::lease::Leased;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::namespace::{AccessTime, Outcome};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How long an attempt may take.
const ATTEMPT: Duration = Duration::from_secs(3);
/// The same for the first one: a leader that died is noticed by then, and another one is elected meanwhile.
const ATTEMPT_FIRST: Duration = Duration::from_secs(1);
/// Attempts after which the cluster is said to be out of reach.
const ATTEMPTS_UNTIL_SAID: u32 = 8;

/// What an answer is for.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    OpenSession,
    Attach,
    Renew,
    /// What others wait for, while a renewal is held.
    Wanted,
    /// A renewal before what an earlier life had sent is settled.
    Unlease,
    Detach,
    /// What was opened and locked under the volume lease.
    ReportUses,
    StoppedCaching {
        event: u64,
    },
    Map {
        subscription: bool,
    },
    /// A namespace operation: its outcome is the call's reply.
    Call(CallId),
    /// A namespace operation whose call is told only that it is done.
    Quiet(CallId),
    /// A query that a call needed before it could begin; it begins anew.
    Resume(CallId, Box<Call>),
    /// What the name means that `Call::Rename` is about to change.
    Named(CallId, Box<Call>),
    /// `Call::Create` with `open`.
    Create(CallId, Call),
    /// The same, which was answered: what it has created is to be on record as open once more.
    OpenCreated(CallId, Box<(Call, Outcome)>),
    /// `Call::Open`.
    Open(CallId, InodeId, crate::OpenMode),
    /// A file that was opened under a lease is put on record as open.
    RecordOpen(InodeId),
    /// A call that opens a file waits until it is not open elsewhere.
    AwaitOpen(CallId, Box<Call>),
    /// `Call::Unlink`, `Call::RemoveDirectory`, `Call::Rename`: what the name was believed to be.
    Remove(CallId, Option<InodeId>),
    /// The size, for a read or a search for holes that may not use a cached one.
    Size(CallId, Box<Call>),
    /// Whether a file was cut while a read of it was under way: its number.
    ReadCheck(u64),
    /// The same for a search.
    SeekCheck(u64),
    /// `Call::SetAttributes` through the file's lane.
    Set {
        id: CallId,
        inode: InodeId,
        quiet: bool,
    },
    Publish(InodeId, Published),
    AccessTimes(Vec<AccessTime>),
    Reserve(InodeId),
    /// A reservation beyond the volume's limit, for acknowledged writes.
    Overdraw(InodeId),
    /// Room for appends, beyond a size that the answer says.
    ReserveEnd(InodeId),
    Trim(InodeId),
    /// The file's attributes, after the service said that ours are stale.
    Refresh(InodeId),
    Close(InodeId),
    /// Write leases are requested.
    Acquire,
    /// Write leases are released.
    Release,
    /// The write leases of the previous worker.
    PastLeases,
    /// A file that is open for writing is opened once more: it may be delegated by now.
    OpenAgain(InodeId),
    /// `Call::SetLock`.
    Lock(Asked),
    /// A lock that was granted here while this session was alone, or given back.
    HandOver(InodeId, holdfast_wire::lock::Lock),
    /// `Call::SetLock` that waits.
    AwaitLock(Asked),
    /// Changes that were answered before.
    Early,
    /// Numbers for inodes.
    Numbers,
    /// How much room there is.
    Room,
    /// What an earlier life of this client had sent, and for whom.
    Past(Option<Origin>),
}

impl Purpose {
    /// The file whose lane, or whose return, waits for it.
    fn of_file(&self) -> Option<InodeId> {
        match self {
            Self::Set { inode, .. }
            | Self::Publish(inode, _)
            | Self::Reserve(inode)
            | Self::ReserveEnd(inode)
            | Self::Overdraw(inode)
            | Self::Trim(inode)
            | Self::Refresh(inode)
            | Self::Close(inode)
            | Self::HandOver(inode, _) => Some(*inode),
            _ => None,
        }
    }

    /// The call whose reply the answer to a mutation is, if it is one that must not be made twice.
    pub fn caller(&self) -> Option<CallId> {
        match self {
            Self::Call(id) | Self::Quiet(id) | Self::Create(id, _) | Self::Remove(id, _) | Self::Set { id, .. } => {
                Some(*id)
            }
            _ => None,
        }
    }
}

/// What a `Publish` covers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Published {
    /// Every write up to this number.
    pub covers: u64,
    pub size: u64,
    pub mtime: Timestamp,
    pub clear_set_ids: bool,
    pub sparse: bool,
}

pub(crate) struct Operation {
    shard: ShardId,
    pub request: Request,
    pub purpose: Purpose,
    pub sequence: Option<Sequence>,
    attempts: u32,
    sent: Option<(Ticket, ServerId)>,
    /// When it was last sent.
    pub sent_at: Instant,
    /// Number of the span of caching in which it was first sent.
    pub span: u64,
    /// Inodes of which nothing is served from memory until it is answered.
    pub aside: Vec<InodeId>,
    /// What it changes, as far as was known.
    changed: Changed,
    /// It has waited for the early changes before it.
    after_early: bool,
    hold: Option<Duration>,
}

/// Requests to the metadata service that are under way or wait for their turn.
pub(crate) struct Control {
    operations: BTreeMap<u64, Operation>,
    by_ticket: BTreeMap<Ticket, u64>,
    operation_next: u64,
    pub sequence_next: Sequence,
    unanswered: BTreeSet<Sequence>,
    /// Mutations that wait because too many are under way, or the oldest of them is so for too long: see [`Control::has_room`].
    queue: VecDeque<u64>,
    pub unreachable_said: bool,
    /// Index at which the answer that is being taken up is right.
    pub answered_at: LogIndex,
    /// The newest index at which any answer was right.
    pub seen: LogIndex,
    /// Files of which the service was told that they are closed while creations were under way. Their answers may name one of them, and say
    /// that it is on record as open, which it is not any more.
    pub closed_meanwhile: BTreeSet<InodeId>,
}

impl Control {
    pub fn new() -> Self {
        Self {
            operations: BTreeMap::new(),
            by_ticket: BTreeMap::new(),
            operation_next: 1,
            sequence_next: Sequence(1),
            unanswered: BTreeSet::new(),
            queue: VecDeque::new(),
            unreachable_said: false,
            answered_at: LogIndex(0),
            seen: LogIndex(0),
            closed_meanwhile: BTreeSet::new(),
        }
    }

    fn is_creating(&self) -> bool {
        self.operations.values().any(|op| matches!(op.purpose, Purpose::Create(..) | Purpose::OpenCreated(..)))
    }

    /// The service is about to be told that a file is closed.
    pub fn closing(&mut self, inode: InodeId) {
        if self.is_creating() {
            self.closed_meanwhile.insert(inode);
        }
    }

    /// Sequences below this one were used.
    pub fn begin_at(&mut self, next: Sequence) {
        self.sequence_next = self.sequence_next.max(next);
    }

    /// Forgets everything that is under way: nothing can come of it any more.
    pub fn clear(&mut self) {
        self.operations.clear();
        self.by_ticket.clear();
        self.queue.clear();
        self.unanswered.clear();
    }

    /// Whether anything under way opens a file in a way that the service may not have recorded: an open without record, from
    /// before this span; a creation, from whatever span.
    pub fn opening(&self, span: u64) -> bool {
        self.operations.values().any(|op| match op.purpose {
            Purpose::Create(..) | Purpose::OpenCreated(..) => true,
            Purpose::Open(..) => op.span != span,
            _ => false,
        })
    }
}

impl ClientCore {
    /// Begins a request. `hold`: how long the server may hold the answer by design.
    /// Returns its number.
    pub(crate) fn control_start(
        &mut self,
        shard: ShardId,
        request: Request,
        purpose: Purpose,
        hold: Option<Duration>,
    ) -> u64 {
        let number = self.control.operation_next;
        self.control.operation_next += 1;
        let (aside, changed) = self.begin_change(&request);
        let waits = self.depends_on_early(&request);
        let operation = Operation {
            shard,
            request,
            purpose,
            sequence: None,
            attempts: 0,
            sent: None,
            sent_at: self.now,
            span: self.session.span,
            aside,
            changed,
            after_early: waits,
            hold,
        };
        self.control.operations.insert(number, operation);
        if waits {
            self.hold(number);
        } else {
            self.control_enter(number);
        }
        number
    }

    /// Sends a request that waits for no other, or has it wait for its turn.
    pub(crate) fn control_enter(&mut self, number: u64) {
        let Some(operation) = self.control.operations.get(&number) else { return };
        let queues = matches!(operation.request, Request::Mutate(_)) && !self.is_urgent(&operation.purpose);
        if queues && !self.control.has_room(self.config.mutations_in_flight) {
            self.control.queue.push_back(number);
        } else {
            self.control_send(number);
        }
    }

    /// Others have the volume from now on. What this session is changing was begun when it had it alone: nothing of that is served either, until
    /// it is answered.
    pub(crate) fn put_aside_begun(&mut self) {
        let begun = self.control.operations.values_mut();
        for operation in begun.filter(|op| op.aside.is_empty() && matches!(op.request, Request::Mutate(_))) {
            operation.aside = operation.changed.all().collect();
            self.leases.put_aside(&operation.aside);
        }
    }

    /// Others wait for a file: what of it waits for its turn goes now.
    pub(crate) fn control_hurry(&mut self, inode: InodeId) {
        let of_file = |number: &u64| self.control.file_of(*number) == Some(inode);
        let (now, later): (Vec<u64>, Vec<u64>) = self.control.queue.iter().copied().partition(of_file);
        self.control.queue = later.into();
        now.into_iter().for_each(|number| self.control_send(number));
        self.retry_file(inode);
    }

    /// Sends what an earlier life had sent, as it was.
    pub(crate) fn control_repeat(&mut self, requests: Vec<(Option<Sequence>, Request, Option<Origin>)>) {
        let mut numbers = Vec::new();
        for (sequence, request, origin) in requests {
            let number = self.control.operation_next;
            self.control.operation_next += 1;
            // Nothing at all is served from memory yet; what is not named here is called back from us (`Purpose::Unlease`).
            let (aside, changed) = self.begin_change(&request);
            // All of them are known to have no answer before the first one says so of those below it.
            self.control.unanswered.extend(sequence);
            let operation = Operation {
                shard: ShardId::VOLUMES,
                request,
                purpose: Purpose::Past(origin),
                sequence,
                attempts: 0,
                sent: None,
                sent_at: self.now,
                span: 0,
                aside,
                changed,
                after_early: true,
                hold: None,
            };
            self.control.operations.insert(number, operation);
            numbers.push(number);
        }
        numbers.into_iter().for_each(|number| self.control_send(number));
    }

    /// What an earlier life had sent is settled: the service need not keep its answers any more.
    pub(crate) fn control_settled(&mut self, sequences: &[Sequence]) {
        for sequence in sequences {
            self.control.unanswered.remove(sequence);
        }
        self.control_follow();
    }

    /// Gives up a query: its answer is not waited for any more.
    pub(crate) fn control_drop(&mut self, number: u64) {
        let Some(operation) = self.control.operations.remove(&number) else { return };
        assert!(operation.sequence.is_none(), "a request with a sequence number is retried automatically");
        if let Some((ticket, _)) = operation.sent {
            self.control.by_ticket.remove(&ticket);
            self.out.push(Effect::Forget { ticket });
        }
    }

    /// Sends a request, or sends it again.
    pub(crate) fn control_send(&mut self, number: u64) {
        let Some(shard) = self.control.operations.get(&number).map(|op| op.shard) else { return };
        let ticket = self.ticket();
        let server = self.leader(shard);
        let remembered = !self.config.bugs.has(InjectedBug::SequenceNotJournaled);
        let Some(operation) = self.control.operations.get_mut(&number) else { return };
        let first = operation.attempts == 0 && operation.sent.is_none();
        if operation.sequence.is_none() && matches!(operation.request, Request::Mutate(_)) {
            let sequence = self.control.sequence_next;
            self.control.sequence_next = sequence.next();
            self.control.unanswered.insert(sequence);
            operation.sequence = Some(sequence);
        }
        if first && remembered && !matches!(operation.purpose, Purpose::Past(_)) {
            self.notes.sent(operation);
        }
        if let Some((old, _)) = operation.sent.replace((ticket, server)) {
            self.control.by_ticket.remove(&old);
            self.out.push(Effect::Forget { ticket: old });
        }
        operation.sent_at = self.now;
        self.control.by_ticket.insert(ticket, number);
        let session = match operation.request {
            Request::OpenSession { .. } | Request::GetMap { .. } => SessionId::NONE,
            _ => self.session.id,
        };
        let envelope = Envelope {
            shard,
            session,
            sequence: operation.sequence.unwrap_or_default(),
            answered_below: self.control.unanswered.first().copied().unwrap_or(self.control.sequence_next),
            // `Purpose::Wanted` renews as well, and confirms nothing.
            term: if matches!(operation.purpose, Purpose::Renew | Purpose::Unlease) {
                self.leases.term
            } else {
                Term(0)
            },
            aside: operation.aside.clone(),
            request: operation.request.clone(),
        };
        let patience = if operation.attempts == 0 { ATTEMPT_FIRST } else { ATTEMPT };
        let deadline = self.now + operation.hold.unwrap_or(patience);
        self.out.push(Effect::SendMetadata { ticket, server, envelope, deadline });
        self.reserve_numbers();
    }

    pub(crate) fn metadata_answered(&mut self, ticket: Ticket, result: Result<Answer, Failure>) {
        let Some(number) = self.control.by_ticket.remove(&ticket) else { return };
        let Some(operation) = self.control.operations.get_mut(&number) else { return };
        let Some((_, server)) = operation.sent.take() else { return };
        let shard = operation.shard;
        operation.attempts += 1;
        let attempts = operation.attempts;
        match refusal::settle(result, &operation.request, attempts, self.config.servers.len()) {
            Err(failure) => {
                self.not_leader(shard, server, None);
                if attempts >= ATTEMPTS_UNTIL_SAID && !self.control.unreachable_said {
                    self.control.unreachable_said = true;
                    let detail = format!("metadata server {server}: {failure}");
                    self.notify(crate::Notice::Reachable { reachable: false, detail });
                }
                self.control_again(number, attempts);
                self.control_elsewhere(shard, server);
            }
            Ok(Answer { result: Err(MetadataError::NotLeader { hint }), .. }) => {
                // A named leader is asked at once, but not for ever: two servers may name each other.
                if self.not_leader(shard, server, hint) && attempts % 4 != 0 {
                    self.control_send(number);
                } else {
                    self.control_again(number, attempts);
                }
            }
            Ok(Answer { result: Err(MetadataError::Unavailable { .. } | MetadataError::Backpressure), .. }) => {
                self.control_again(number, attempts);
            }
            Ok(answer) => {
                if std::mem::take(&mut self.control.unreachable_said) {
                    self.notify(crate::Notice::Reachable {
                        reachable: true,
                        detail: format!("metadata server {server}"),
                    });
                }
                self.control_done(number, answer);
                self.service_answered(Service::Shard(shard), number);
            }
        }
    }

    /// A request is answered for good.
    fn control_done(&mut self, number: u64, mut answer: Answer) {
        if self.control_anew(number, &mut answer) {
            return;
        }
        // An earlier attempt may have been applied, so the request counts as in flight when the session ends.
        if let Err(MetadataError::SessionEnded { reason }) = &answer.result
            && !matches!(self.control.operations[&number].purpose, Purpose::Detach)
        {
            return self.session_over(reason.clone());
        }
        let operation = self.control.operations.remove(&number).expect("answered once");
        // Who goes on after us may have to ask for the answers of an earlier life again: see `control_settled`.
        if let Some(sequence) = operation.sequence.filter(|_| !matches!(operation.purpose, Purpose::Past(_))) {
            self.control.unanswered.remove(&sequence);
        }
        self.take_back(&operation.aside);
        self.touched_no_more(&operation.changed);
        self.control_follow();
        self.note_answered(&operation, &answer);
        if let Purpose::Past(origin) = operation.purpose {
            return self.past_answered((operation.sequence, origin), &operation.request, &answer);
        }
        let Answer { term, applied, result, leased, delegated } = answer;
        match operation.purpose.clone() {
            Purpose::OpenSession => self.session_opened(result),
            Purpose::Attach => self.attached(operation.sent_at, (term, applied), result),
            Purpose::Renew => self.renewed(operation.sent_at, (term, applied), result),
            Purpose::Unlease => self.unleased(term, result),
            Purpose::Wanted => self.wanted_heard(result),
            Purpose::Detach => self.detached(),
            Purpose::ReportUses => self.reconnect.uses.report_answered(),
            Purpose::StoppedCaching { event } => self.stopped_caching(event, result),
            Purpose::Map { subscription } => self.map_answered(subscription, result),
            Purpose::PastLeases => self.past_leases_listed(result),
            Purpose::Acquire => self.acquired(&operation.request, applied, &result),
            Purpose::Release => {
                let kept = self.may_keep(&operation, term, &result, leased);
                self.released(&operation.request, applied, &result, kept);
            }
            _ => {
                let kept = self.may_keep(&operation, term, &result, leased);
                let opened = delegated.zip(opened(&operation, &result));
                self.namespace_done(operation, applied, result, kept);
                opened.into_iter().for_each(|(seq, inode)| self.take_delegation(inode, seq, applied));
            }
        }
    }

    /// A query or a mutation of the namespace is answered.
    /// `kept`: what of the answer may be kept, as [`Self::may_keep`] has it.
    fn namespace_done(
        &mut self,
        operation: Operation,
        applied: LogIndex,
        result: Result<Response, MetadataError>,
        kept: Option<Leased>,
    ) {
        let mut result = match result {
            Ok(Response::Outcome(outcome)) => Ok(outcome),
            Ok(_) => Err(ClientError::Protocol { detail: "the reply does not match the request" }),
            Err(MetadataError::Namespace(error)) => Err(ClientError::Namespace(error)),
            Err(MetadataError::StaleSequence) => {
                Err(ClientError::Protocol { detail: "the request's sequence number is stale" })
            }
            Err(other) => Err(ClientError::Refused { reason: other.to_string() }),
        };
        self.control.seen = self.control.seen.max(applied);
        if let (Request::Query(_), Ok(outcome)) = (&operation.request, &mut result)
            && !self.overtake(outcome, applied)
            && !operation.after_early
        {
            return self.control_again_after_early(operation);
        }
        if let (Request::Mutate(_), Ok(outcome)) = (&operation.request, &result)
            && (self.caching() || self.write_leases.len() > 0)
        {
            outcome.attributes().for_each(|attributes| self.session.clock.catch_up_with(attributes.ctime, self.now));
        }
        self.control.answered_at = applied;
        self.learn(&operation, applied, &result, kept.as_ref());
        self.follow_demand(&operation.request, result.as_ref().ok());
        let created = matches!(operation.purpose, Purpose::Create(..) | Purpose::OpenCreated(..));
        let Operation { purpose, span, request, .. } = operation;
        self.pass_on(purpose, span, Some(&request), result);
        if created && !self.control.is_creating() {
            self.control.closed_meanwhile.clear();
        }
    }

    /// Asks again, for the answer is from before what callers have seen since.
    fn control_again_after_early(&mut self, operation: Operation) {
        let number = self.control.operation_next;
        self.control.operation_next += 1;
        self.control.operations.insert(number, Operation { after_early: true, attempts: 0, ..operation });
        self.hold(number);
    }

    /// Gives an answer to whoever waits for it.
    ///
    /// `span`: of caching, in which it was asked for. `request`: what was asked; none if nobody had to be.
    pub(crate) fn pass_on(
        &mut self,
        purpose: Purpose,
        span: u64,
        request: Option<&Request>,
        result: Result<Outcome, ClientError>,
    ) {
        match purpose {
            Purpose::Call(id) => self.call_answered(id, result),
            Purpose::Quiet(id) => self.complete(id, result.map(|_| crate::Reply::Done)),
            Purpose::Resume(id, call) => self.resume(id, *call, result),
            Purpose::Named(id, call) => {
                let named = result.ok().and_then(|outcome| outcome.attributes().next().map(|found| found.inode));
                self.rename_known(id, *call, named);
            }
            Purpose::Create(id, call) => self.created(id, call, span, result),
            Purpose::OpenCreated(id, created) => self.created_opened(id, *created, span, result),
            Purpose::Open(id, inode, mode) => self.open_answered(id, inode, mode, request, result),
            Purpose::RecordOpen(inode) => self.open_recorded(inode, result),
            Purpose::AwaitOpen(id, call) => self.open_awaited(id, *call, result),
            Purpose::Remove(id, inode) => self.removed(id, inode, result),
            purpose @ (Purpose::Size(..) | Purpose::ReadCheck(_) | Purpose::SeekCheck(_)) => {
                self.looked(purpose, result)
            }
            Purpose::Set { id, inode, quiet } => self.set_answered(id, inode, quiet, result),
            Purpose::AccessTimes(times) => self.accesses_told(&times, &result),
            Purpose::Publish(inode, published) => self.published(inode, published, result),
            Purpose::Reserve(inode) => self.reserved(inode, result),
            Purpose::ReserveEnd(inode) => self.end_reserved(inode, result),
            Purpose::Overdraw(inode) => self.overdrawn(inode),
            Purpose::Trim(inode) => self.trimmed(inode, result),
            Purpose::Refresh(inode) => self.refreshed(inode, result),
            Purpose::Close(inode) => self.closed(inode),
            Purpose::OpenAgain(inode) => self.opening_done(inode),
            Purpose::HandOver(inode, lock) => self.handed_over(inode, lock, result),
            Purpose::Lock(asked) => self.lock_answered(asked, result),
            Purpose::AwaitLock(asked) => self.lock_awaited(asked, result),
            Purpose::Early => self.early_made(self.control.answered_at, result),
            Purpose::Room => self.room_told(result),
            Purpose::Numbers => self.numbers_given(span, result),
            Purpose::OpenSession
            | Purpose::Attach
            | Purpose::Renew
            | Purpose::Unlease
            | Purpose::Wanted
            | Purpose::Detach
            | Purpose::ReportUses
            | Purpose::StoppedCaching { .. }
            | Purpose::Past(_)
            | Purpose::PastLeases
            | Purpose::Acquire
            | Purpose::Release
            | Purpose::Map { .. } => unreachable!("answered before"),
        }
    }
}

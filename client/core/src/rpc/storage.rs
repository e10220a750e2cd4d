//! Requests to storage nodes. When a group's view changes, its requests go to the new primary.
//!
//! * A read goes to the nearest in-sync member. If that does not serve it, the primary is asked at once.
//! * A change keeps its sequence until it is answered. Each request names the lowest unanswered sequence of its group,
//!   so the group refuses late duplicates, and a stuck group holds back no other.
//! * A change is *contended* if other sessions may change the same bytes. A chunk remembers only each session's last
//!   change to detect a resend, so it has one contended change in flight at a time.
//! * An *overwrite* changes bytes that other hosts would see. It waits until the session has declared its file.
//! * A full pool fails only a write whose caller can still hear of it. An acknowledged one is sent again, with the right
//!   to use the disks' reserve. If that is spent too, the write is *held*: it is retried as if its group were down.
//! * The lease that a read names may change between attempts. So every method only marks requests as due, and the
//!   caller then sends them with [`StorageRpc::next_due`] and [`StorageRpc::send`].

use super::declarations::Declarations;
use super::overdue::{Alarm, Wait};
use super::prompt;
use super::retry::{Retries, backoff};
use super::routing::Routing;
use crate::config::Config;
use crate::effect::{Effect, Failure, Ticket};
use crate::error::{ClientError, End};
use crate::journal::{Counter, Journal, SessionRecord, WAITING};
use crate::payload::{CacheUse, ChunkCall, ChunkReply, Offshoot, Replica};
use crate::recovery_journal::{Key, Kind};
use crate::sink::{Service, Sink, Timer};
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkKey, Epoch, GroupId, Instant, NodeId, Sequence, Term, check};
use holdfast_wire::chunk::{ByteRange, ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::overwrites::Declaration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The timeout of an attempt. A primary may wait two seconds for a member, and then for a new view.
const ATTEMPT: Duration = Duration::from_secs(8);
/// The timeout of a read at another member. A member gives up on its confirmation round a little sooner.
const MEMBER_ATTEMPT: Duration = Duration::from_millis(500);
/// The timeout of a prefetch. A stuck group holds up its whole envelope, and the reads that have joined those fetches.
const PREFETCH_ATTEMPT: Duration = Duration::from_secs(1);
/// Maps reach clients and nodes at different times, so this many mismatches in a view, which take half a second or
/// more, cost no retry budget. The limit protects a node that never gets the newer map.
const MAP_MISMATCHES_FREE: u32 = 6;
/// The damaged replies after which a read fails.
const DAMAGED_READS_MAX: u32 = 6;
/// The attempts after which a change that is damaged in transit fails.
const DAMAGED_WRITES_MAX: u32 = 20;
/// The attempts after which a copy fails if its source cannot be read. They outlast a change of the source's view.
const COPY_ATTEMPTS_MAX: u32 = 8;

const _: () = assert!(CHUNK_BYTES <= u32::MAX as u64, "offsets within a chunk travel as u32");

pub(crate) struct StorageRequest<T> {
    pub group: GroupId,
    pub op: ChunkOp,
    pub payload: Vec<Bytes>,
    pub tag: T,
    pub sequence: Option<Sequence>,
    pub is_contended: bool,
    pub is_overwrite: bool,
    /// It is a read that no call had asked for when it began.
    pub is_prefetch: bool,
    /// The view of the last attempt.
    pub epoch: Epoch,
    was_sent: bool,
    /// A full pool has refused it, and the mount has acknowledged its bytes.
    uses_reserve: bool,
    ticket: Option<Ticket>,
    /// Finished attempts in this view.
    attempts: u32,
    damaged: u32,
    choice: Choice,
    /// The last attempt.
    attempt: Option<Attempt>,
    retry_at: Option<Instant>,
    wait: Option<Wait>,
}

/// Where and when a request was sent.
#[derive(Clone, Copy)]
struct Attempt {
    node: NodeId,
    replica: Replica,
    sent_at: Instant,
}

/// Which member gets a read's next attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Nearest,
    Primary,
    /// After a damaged reply, the in-sync members take turns.
    RoundRobin,
}

/// A sum of reads.
#[derive(Default)]
pub(crate) struct Fetched {
    pub requests: u64,
    pub bytes: u64,
}

impl<T> StorageRequest<T> {
    pub fn new(group: GroupId, op: ChunkOp, payload: Vec<Bytes>, is_contended: bool, tag: T) -> Self {
        Self {
            group,
            op,
            payload,
            tag,
            sequence: None,
            is_contended,
            is_overwrite: false,
            is_prefetch: false,
            epoch: Epoch(0),
            was_sent: false,
            uses_reserve: false,
            ticket: None,
            attempts: 0,
            damaged: 0,
            choice: Choice::Nearest,
            attempt: None,
            retry_at: None,
            wait: None,
        }
    }

    /// The chunk whose other contended changes it queues with.
    fn contended_chunk(&self) -> Option<ChunkKey> {
        self.op.chunk().filter(|_| self.is_contended)
    }

    fn is_journaled_at_start(&self) -> bool {
        self.is_contended || self.is_zeroing()
    }

    /// The ranges of the file that its payload replaces.
    pub fn written(&self) -> Vec<ByteRange> {
        let range = |chunk: &ChunkKey, offset: u32, length: u64| {
            let start = chunk.index.0 * CHUNK_BYTES + u64::from(offset);
            ByteRange::new(start, start + length)
        };
        match &self.op {
            ChunkOp::Write { chunk, offset, .. } => {
                vec![range(chunk, *offset, self.payload.iter().map(|piece| piece.len() as u64).sum())]
            }
            ChunkOp::Patch { chunk, runs } => {
                runs.iter().map(|run| range(chunk, run.offset, run.length.into())).collect()
            }
            _ => Vec::new(),
        }
    }

    pub fn is_zeroing(&self) -> bool {
        matches!(self.op, ChunkOp::Zero { .. })
    }

    fn journal(&self, journal: &mut Journal, waits: bool) {
        // A purge names no chunk. A new worker derives it again from the write that it deletes.
        if let Some(sequence) = self.sequence.filter(|_| self.op.chunk().is_some()) {
            let key = Key(Kind::Change, sequence.0, if waits { WAITING } else { 0 });
            journal.put_with_data(key, &(&self.op, self.is_contended), &self.payload);
        }
    }
}

/// A request that is to be sent now.
pub(crate) struct Due<T> {
    pub tag: T,
    /// The view, unless the request must be confirmed whatever its lease.
    pub view: Option<(GroupId, Epoch)>,
    number: u64,
    target: Target,
    tracking: Tracking,
}

/// Where an attempt goes.
struct Target {
    node: NodeId,
    address: String,
    epoch: Epoch,
    replica: Replica,
}

/// A request with its final result.
pub(crate) struct Done<T> {
    pub request: StorageRequest<T>,
    pub result: Result<ChunkReply, ClientError>,
}

/// What a reply calls for.
enum FollowUp {
    Done(Result<ChunkReply, ClientError>),
    Retry { is_free: bool },
}

pub(crate) struct StorageRpc<T> {
    fetched: Fetched,
    requests: BTreeMap<u64, StorageRequest<T>>,
    by_ticket: BTreeMap<Ticket, u64>,
    last_number: u64,
    unanswered: BTreeMap<GroupId, BTreeSet<Sequence>>,
    due: VecDeque<u64>,
    /// Requests that wait for a map in which their group has a primary.
    unrouted: BTreeSet<u64>,
    /// Acknowledged writes that the reserve has refused too.
    held: BTreeSet<u64>,
    /// Each chunk's contended changes. The first is in flight.
    chunk_queues: BTreeMap<ChunkKey, VecDeque<u64>>,
    pub declarations: Declarations,
    retries: Retries,
    alarm: Alarm,
    routing: Routing,
    suspects_map: bool,
}

impl<T: Copy> StorageRpc<T> {
    pub fn new(config: &Config) -> Self {
        Self {
            fetched: Fetched::default(),
            requests: BTreeMap::new(),
            by_ticket: BTreeMap::new(),
            last_number: 0,
            unanswered: BTreeMap::new(),
            due: VecDeque::new(),
            unrouted: BTreeSet::new(),
            held: BTreeSet::new(),
            chunk_queues: BTreeMap::new(),
            declarations: Declarations::default(),
            retries: Retries::default(),
            alarm: Alarm::default(),
            routing: Routing::new(config),
            suspects_map: false,
        }
    }

    /// Starts a request. Returns its sequence if it is a contended change.
    pub fn start(&mut self, journal: &mut Journal, mut request: StorageRequest<T>) -> Option<Sequence> {
        request.sequence = request.op.is_change().then(|| Sequence(journal.issue(Counter::ChunkChange)));
        // The chunk's record of a later overwrite would make a contended change look applied, and drop its resend.
        let is_behind = request.op.chunk().is_some_and(|chunk| self.chunk_queues.contains_key(&chunk));
        assert!(request.is_contended || !request.is_overwrite || !is_behind, "a write mode has begun too early");
        // Even if it must wait for its turn. A new worker does not repeat a zeroing, and would send a contended write to
        // the file as it is then, which another host may have truncated.
        if request.is_journaled_at_start() {
            request.journal(journal, self.must_wait(&request) && !request.is_zeroing());
        }
        if let ChunkOp::Read { length, .. } = request.op {
            self.fetched.requests += 1;
            self.fetched.bytes += u64::from(length);
        }
        let sequence = request.sequence.filter(|_| request.is_contended);
        self.add(request);
        sequence
    }

    /// The reads that were started since the last call.
    pub fn take_fetched(&mut self) -> Fetched {
        std::mem::take(&mut self.fetched)
    }

    /// Starts a change of the previous worker. Call it in the order of their sequences.
    pub fn replay(&mut self, sequence: Sequence, request: StorageRequest<T>) {
        // A change that waits for its turn was never sent.
        self.add(StorageRequest { sequence: Some(sequence), was_sent: !self.must_wait(&request), ..request });
    }

    fn must_wait(&self, request: &StorageRequest<T>) -> bool {
        request.contended_chunk().is_some_and(|chunk| {
            check!("a contended change waits for its chunk", self.chunk_queues.contains_key(&chunk))
        })
    }

    fn add(&mut self, request: StorageRequest<T>) {
        if let Some(sequence) = request.sequence {
            self.unanswered.entry(request.group).or_default().insert(sequence);
        }
        self.last_number += 1;
        let number = self.last_number;
        self.due.extend((!self.must_wait(&request)).then_some(number));
        if let Some(chunk) = request.contended_chunk() {
            self.chunk_queues.entry(chunk).or_default().push_back(number);
        }
        self.requests.insert(number, request);
    }

    pub fn next_due(&mut self, now: Instant, map: &ClusterMap) -> Option<Due<T>> {
        loop {
            let number = self.due.pop_front()?;
            let Some(request) = self.requests.get(&number) else { continue };
            if let Some(target) = target(&self.routing, now, map, request) {
                let overwritten = request.op.chunk().filter(|_| request.is_overwrite);
                let sequence = request.sequence.unwrap_or_default();
                if let Some(chunk) = overwritten
                    && check!("an overwrite waits for its declaration", !self.declarations.has(chunk.inode))
                {
                    self.declarations.want(chunk.inode, sequence, Some(number));
                    continue;
                }
                let tracking = match overwritten {
                    _ if request.is_contended => Tracking::Contended,
                    Some(_) => Tracking::Overwrite,
                    None => Tracking::Untracked,
                };
                let view = (request.choice != Choice::RoundRobin).then_some((request.group, target.epoch));
                return Some(Due { tag: request.tag, view, number, target, tracking });
            }
            self.unrouted.insert(number);
            self.suspects_map = true;
        }
    }

    /// The leader has answered a declaration.
    pub fn on_declared(&mut self, declaration: &Declaration) {
        self.due.extend(self.declarations.on_answer(declaration));
    }

    /// Makes an attempt. For `term` and `ends`, see [`ChunkRequest`].
    pub fn send(&mut self, sink: &mut Sink, session: &SessionRecord, due: Due<T>, term: Term, ends: bool) {
        let Due { number, target: Target { node, address, epoch, replica }, tracking, .. } = due;
        let Some(pending) = self.requests.get_mut(&number) else { return };
        let ticket = sink.ticket();
        let repeated = std::mem::replace(&mut pending.was_sent, true);
        if check!("a change is kept for the next worker", !repeated && !pending.is_journaled_at_start()) {
            pending.journal(&mut sink.journal, false);
        }
        pending.epoch = epoch;
        pending.attempt = Some(Attempt { node, replica, sent_at: sink.now() });
        pending.retry_at = None;
        pending.wait.get_or_insert_with(|| self.alarm.watch(sink));
        if let Some(old) = pending.ticket.replace(ticket) {
            self.by_ticket.remove(&old);
            sink.emit(Effect::Forget { ticket: old });
        }
        self.by_ticket.insert(ticket, number);
        let oldest = self.unanswered.get(&pending.group).and_then(BTreeSet::first);
        let request = ChunkRequest {
            session: session.id,
            sequence: pending.sequence.unwrap_or_default(),
            floor: oldest.copied().unwrap_or(Sequence(sink.journal.peek(Counter::ChunkChange))),
            map_min: session.map_min,
            term: if pending.uses_reserve { ChunkRequest::ACKNOWLEDGED } else { term },
            snapshot: session.volume.snapshot,
            group: pending.group,
            epoch,
            tracking,
            ends,
            repeated: check!("a resent request says so", repeated),
            op: pending.op.clone(),
        };
        let mut call = ChunkCall::new(node, address, request, pending.payload.clone());
        call.route = matches!(pending.op, ChunkOp::Read { .. }).then(|| self.routing.route(node, replica));
        let caching = call.route.and_then(|route| self.routing.caching(route));
        call.cache = caching.map(|caching| CacheUse { caching, offshoot: Offshoot::of(&session.volume) });
        // A call may have joined it by now, and a stuck group in its envelope must not delay that call.
        call.is_prefetch = pending.is_prefetch && !repeated;
        let timeout = match replica {
            Replica::Member => MEMBER_ATTEMPT,
            _ if pending.is_prefetch => PREFETCH_ATTEMPT,
            _ => ATTEMPT,
        };
        sink.emit(Effect::SendChunk { ticket, call, deadline: sink.now() + timeout });
    }

    /// The tag of the request that has this attempt in flight.
    pub fn tag_of(&self, ticket: Ticket) -> Option<T> {
        self.requests.get(self.by_ticket.get(&ticket)?).map(|request| request.tag)
    }

    /// Whether acknowledged writes wait for space in the pool.
    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Whether anything since the last call suggests that the map is outdated.
    pub fn take_suspicion(&mut self) -> bool {
        std::mem::take(&mut self.suspects_map)
    }

    /// Reroutes requests after a new map. A new primary starts with a full retry budget.
    pub fn on_map(&mut self, map: &ClusterMap) {
        self.routing.on_map(map);
        let mut rerouted = std::mem::take(&mut self.unrouted);
        self.retries.retain(|service| matches!(service, Service::Group(group, _) if primary(map, group) == service));
        for (number, request) in &mut self.requests {
            if request.was_sent && map.view(request.group).map(|view| view.epoch) != Some(request.epoch) {
                request.attempts = 0;
                request.wait = None;
                rerouted.insert(*number);
            }
        }
        self.due.extend(rerouted);
    }

    /// Ends a request's backoff, unless it was sent meanwhile.
    pub fn on_retry_timer(&mut self, now: Instant, number: u64) {
        let retry_at = self.requests.get(&number).and_then(|request| request.retry_at);
        self.due.extend(retry_at.is_some_and(|at| at <= now).then_some(number));
    }

    /// Has the primaries of the overdue requests probed. Returns whether there are any.
    pub fn on_overdue_timer(&mut self, sink: &mut Sink, session: &SessionRecord, map: &ClusterMap) -> bool {
        let waits = self.requests.values_mut().filter_map(|request| Some((request.group, request.wait.as_mut()?)));
        let groups = self.alarm.on_timer(sink, waits);
        prompt::send(sink, session, map, &groups);
        !groups.is_empty()
    }

    pub fn probe(&mut self, sink: &mut Sink, service: Service) {
        let in_flight = |number| self.requests.get(&number).map(|request| request.ticket.is_some());
        self.due.extend(self.retries.probe(sink, service, in_flight));
    }

    /// Lets requests that have become urgent skip the wait for retry budget.
    pub fn hurry(&mut self, is_urgent: impl Fn(&T) -> bool) {
        let matches = |number: &u64| self.requests.get(number).is_some_and(|request| is_urgent(&request.tag));
        self.due.extend(self.retries.dequeue(matches));
    }

    /// Returns the request with its result if that is final, and otherwise arranges a retry. A reply that is returned
    /// is intact and of the kind that the request calls for. `is_acknowledged`: a full pool must not fail the request.
    pub fn on_answer(
        &mut self,
        sink: &mut Sink,
        map: &ClusterMap,
        ticket: Ticket,
        result: Result<ChunkReply, Failure>,
        is_urgent: impl Fn(&T) -> bool,
        is_acknowledged: impl Fn(&StorageRequest<T>) -> bool,
    ) -> Result<Option<Done<T>>, End> {
        let Some(number) = self.by_ticket.remove(&ticket) else { return Ok(None) };
        let Some(request) = self.requests.get_mut(&number) else { return Ok(None) };
        request.ticket = None;
        if falls_back(&mut self.routing, sink.now(), map, request, &result) {
            request.choice = Choice::Primary;
            self.due.push_back(number);
            return Ok(None);
        }
        request.attempts += 1;
        let service = primary(map, request.group);
        let verdict = match judge(request, result, &mut self.suspects_map)? {
            // The program may never open the file. A read that has joined the prefetch starts again, alone.
            FollowUp::Retry { .. } if request.is_prefetch => FollowUp::Done(Err(ClientError::TimedOut)),
            FollowUp::Done(Err(ClientError::NoSpace)) if is_acknowledged(request) => {
                let is_spent = std::mem::replace(&mut request.uses_reserve, true);
                self.held.extend(is_spent.then_some(number));
                FollowUp::Retry { is_free: !is_spent }
            }
            verdict => verdict,
        };
        match verdict {
            FollowUp::Retry { is_free } => {
                if is_free || is_urgent(&request.tag) || self.retries.may_retry(sink, service, number) {
                    let at = sink.now() + backoff(sink, request.attempts);
                    request.retry_at = Some(at);
                    sink.timer_at(at, Timer::RetryStorage(number));
                }
                Ok(None)
            }
            FollowUp::Done(result) => {
                let done = self.remove(&mut sink.journal, number);
                let in_flight = |number| self.requests.get(&number).map(|request| request.ticket.is_some());
                self.due.extend(self.retries.on_answer(sink.now(), service, number, in_flight));
                Ok(Some(Done { request: done, result }))
            }
        }
    }

    fn remove(&mut self, journal: &mut Journal, number: u64) -> StorageRequest<T> {
        let done = self.requests.remove(&number).expect("answered once");
        self.held.remove(&number);
        if let Some((sequence, open)) = done.sequence.zip(self.unanswered.get_mut(&done.group)) {
            open.remove(&sequence);
            if open.is_empty() {
                self.unanswered.remove(&done.group);
            }
        }
        if let Some(chunk) = done.contended_chunk()
            && let Some(queue) = self.chunk_queues.get_mut(&chunk)
        {
            queue.retain(|other| *other != number);
            match queue.front().and_then(|next| Some((*next, self.requests.get(next)?))) {
                Some((number, next)) => {
                    journal.remove(Key(Kind::Change, next.sequence.unwrap_or_default().0, WAITING));
                    next.journal(journal, false);
                    self.due.push_back(number);
                }
                None => drop(self.chunk_queues.remove(&chunk)),
            }
        }
        done
    }
}

/// A group in its newest view. Every answer is from that view, because a new map reroutes the requests in flight.
fn primary(map: &ClusterMap, group: GroupId) -> Service {
    Service::Group(group, map.view(group).map_or(Epoch(0), |view| view.epoch))
}

fn target<T>(routing: &Routing, now: Instant, map: &ClusterMap, request: &StorageRequest<T>) -> Option<Target> {
    let view = map.view(request.group)?;
    let member = match (request.choice, &request.op) {
        (Choice::Nearest, ChunkOp::Read { chunk, length, .. }) => {
            routing.nearest(now, map, request.group, view, *chunk, *length)
        }
        (Choice::RoundRobin, ChunkOp::Read { .. }) => view.in_sync[request.damaged as usize % view.in_sync.len()],
        _ => view.primary,
    };
    let replica = match request.attempt {
        _ if member != view.primary => Replica::Member,
        Some(Attempt { replica: Replica::Member, .. }) => Replica::Fallback,
        _ => Replica::Primary,
    };
    let address = map.nodes.get(&member.node)?.address.clone();
    Some(Target { node: member.node, address, epoch: view.epoch, replica })
}

/// Tells the routing what an attempt has shown. Returns whether a member other than the primary has not served it.
fn falls_back<T>(
    routing: &mut Routing,
    now: Instant,
    map: &ClusterMap,
    request: &StorageRequest<T>,
    result: &Result<ChunkReply, Failure>,
) -> bool {
    let Some(Attempt { node, replica, sent_at }) = request.attempt else { return false };
    let Some(view) = map.view(request.group) else { return false };
    let is_member = replica == Replica::Member;
    match result.as_ref().map(|reply| (&reply.answer, reply.intact)) {
        Ok((ChunkAnswer::Data { .. }, true)) => {
            // A prefetch takes as long as its whole envelope.
            if let ChunkOp::Read { length, .. } = request.op
                && !request.is_prefetch
            {
                routing.on_read(now, node, view.primary.node, length, now.since(sent_at));
            }
            return false;
        }
        Ok((ChunkAnswer::Done { number }, _)) => routing.on_acknowledged(map, request.group, number.epoch),
        // These come at once, and say nothing about the next read.
        Ok((ChunkAnswer::Refused(Refusal::NotPrimary | Refusal::WrongEpoch { .. } | Refusal::OldMap { .. }), _)) => {}
        _ if is_member => routing.avoid(now, node),
        _ => {}
    }
    is_member
}

fn judge<T>(
    request: &mut StorageRequest<T>,
    result: Result<ChunkReply, Failure>,
    suspects_map: &mut bool,
) -> Result<FollowUp, End> {
    let fail = |error| Ok(FollowUp::Done(Err(error)));
    let violation = |detail| fail(ClientError::Protocol { detail });
    let reply = match result {
        Ok(reply) => reply,
        Err(Failure::Unsupported) => {
            return violation(
                "a storage node's build does not support the request; upgrade the servers before the mounts",
            );
        }
        Err(_) => {
            *suspects_map = true;
            return Ok(FollowUp::Retry { is_free: false });
        }
    };
    let refusal = match (&request.op, &reply.answer) {
        (ChunkOp::Read { .. }, ChunkAnswer::Data { .. })
            if check!("a reply that is damaged in transit is read again", !reply.intact) =>
        {
            &Refusal::BadBlock
        }
        (ChunkOp::Allocated { from, .. }, ChunkAnswer::Allocated { through, .. }) if through < from => {
            return violation("the storage node's reply omits the requested chunks");
        }
        (op, ChunkAnswer::Done { .. }) if op.is_change() => return Ok(FollowUp::Done(Ok(reply))),
        (ChunkOp::Read { .. }, ChunkAnswer::Data { .. })
        | (ChunkOp::Made { .. }, ChunkAnswer::Made { .. })
        | (ChunkOp::LastChange { .. }, ChunkAnswer::LastChange(_))
        | (ChunkOp::Allocated { .. }, ChunkAnswer::Allocated { .. }) => return Ok(FollowUp::Done(Ok(reply))),
        (_, ChunkAnswer::Refused(refusal)) => refusal,
        _ => return violation("unexpected reply from a storage node"),
    };
    match refusal {
        Refusal::WrongEpoch { .. } | Refusal::NotPrimary | Refusal::Io => {
            request.choice = Choice::Primary;
            *suspects_map = true;
        }
        Refusal::OldMap { .. } | Refusal::NotServing { .. } => {}
        Refusal::BadBlock if request.damaged + 1 < DAMAGED_READS_MAX => {
            request.damaged += 1;
            request.choice = Choice::RoundRobin;
            // The group works, and these retries are few. In its budget they would hold up those of other requests.
            return Ok(FollowUp::Retry { is_free: true });
        }
        Refusal::Damaged if request.attempts < DAMAGED_WRITES_MAX => {}
        Refusal::BadBlock | Refusal::Damaged => return fail(ClientError::Damaged),
        // The target's group works, so these retries do not use its budget.
        Refusal::SourceUnread if request.attempts < COPY_ATTEMPTS_MAX => return Ok(FollowUp::Retry { is_free: true }),
        Refusal::SourceUnread => return fail(ClientError::Refused { reason: refusal.to_string() }),
        Refusal::NoSpace => return fail(ClientError::NoSpace),
        Refusal::SessionEnded => return Err(End::other("a storage node reports that the session is over")),
        Refusal::Unknown => return violation("the outcome of the write is unknown"),
        Refusal::StaleSequence => return fail(ClientError::StaleWrite),
        Refusal::Forbidden => return fail(ClientError::Refused { reason: refusal.to_string() }),
        Refusal::Malformed => return violation("a storage node rejected the request as invalid"),
    }
    let is_mismatch = matches!(refusal, Refusal::WrongEpoch { .. } | Refusal::NotPrimary | Refusal::OldMap { .. });
    Ok(FollowUp::Retry { is_free: is_mismatch && request.attempts <= MAP_MISMATCHES_FREE })
}

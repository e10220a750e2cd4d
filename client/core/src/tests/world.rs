//! One client core, one service, and a network between them that loses, delays and reorders by seed.

use super::fake::Service;
use crate::recovery_journal::{Change, JournalRecords, Kind};
use crate::{
    Call, CallId, ChunkReply, ClientCore, ClientError, Config, Effect, Failure, HandleId, Input, Notice, OpenMode,
    Reopened, Reply, Ticket,
};
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{FileName, Generation, InodeId, Instant, NodeId, Sequence, ServerId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{Answer, ClientRecord, Envelope, Request};
use holdfast_wire::namespace::{Attributes, NewNode, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Cursor, Write};
use std::time::Duration;

enum Event {
    /// A request reaches the metadata service.
    Metadata(Ticket, ServerId, Box<Envelope>, Instant),
    Chunk(Ticket, crate::ChunkCall, Instant),
    MetadataAnswer(Ticket, Result<Answer, Failure>),
    ChunkAnswer(Ticket, Result<ChunkReply, Failure>),
}

/// Whether it is a request of this ticket that the service may hold for as long as another owner likes.
fn is_held(event: &Event, ticket: Ticket) -> bool {
    let Event::Metadata(of, _, envelope, _) = event else { return false };
    *of == ticket
        && matches!(
            envelope.request,
            Request::Query(
                Query::AwaitLock { .. }
                    | Query::AwaitOpen { .. }
                    | Query::AwaitAccess { .. }
                    | Query::AwaitGrowth { .. }
            )
        )
}

/// The first 200 bytes of an effect's description. Formatting stops there, because a payload can have megabytes.
fn trace_line(now: Instant, effect: &Effect) -> String {
    let mut line = Cursor::new([0; 200]);
    // The only error is that the buffer is full.
    let _ = write!(line, "{now:?} {effect:?}");
    String::from_utf8_lossy(&line.get_ref()[..line.position() as usize]).into_owned()
}

pub struct World {
    pub core: ClientCore,
    pub service: Service,
    pub now: Instant,
    prng: Prng,
    events: BTreeMap<(Instant, u64), Event>,
    event_next: u64,
    timer: Option<Instant>,
    call_next: u64,
    unchecked_steps: usize,
    /// Percent of messages lost, each way.
    pub loss: u64,
    /// Added to the time that each message takes.
    pub delay: Duration,
    /// Nothing arrives at all.
    pub cut: bool,
    /// Answers to reads, of data and of metadata, stay on their way until `release_reads`.
    pub hold_reads: bool,
    /// Storage reads no request until then.
    pub hold_chunks: bool,
    held: Vec<Event>,
    /// A metadata server that does not answer any more, not even that it does not lead.
    pub dead: Option<ServerId>,
    pub completed: BTreeMap<CallId, Result<Reply, ClientError>>,
    pub notices: Vec<Notice>,
    /// What a kernel would have had to drop.
    pub expired: Vec<crate::Expired>,
    /// What is under way to storage: file and generation, first byte, end.
    writing: BTreeMap<Sequence, ((InodeId, Generation), u64, u64)>,
    outstanding: BTreeMap<Ticket, Sequence>,
    /// Requests dropped or sent again.
    pub forgotten: u64,
    pub sent_metadata: u64,
    pub sent_renewals: u64,
    pub sent_chunks: u64,
    /// The nodes that were prompted to probe a primary.
    pub prompted: Vec<NodeId>,
    /// The bytes that reads have asked storage for.
    pub fetched_bytes: u64,
    /// Whether the last lookup has named a lease.
    pub named_lease: bool,
    pub trace: Vec<String>,
    answered: BTreeSet<Ticket>,
    /// Largest number of bytes that storage had to take at once.
    pub in_flight_max: u64,
    config: Config,
    /// What outlives the core.
    pub memory: JournalRecords,
    /// Calls without an answer, and open handles, as their callers know them.
    pub calls: BTreeMap<CallId, Call>,
    handles: BTreeMap<HandleId, (InodeId, OpenMode)>,
    /// How many cores there were before this one. Tickets are told apart by it.
    pub lives: u64,
    /// Effects carried out.
    pub effects: u64,
    /// The core's process is killed when so many were, and the one that goes on for it so many after that.
    pub killed_at: Option<u64>,
    pub killed_after: Option<u64>,
}

/// Tickets of one life.
const TICKETS: u64 = 1 << 40;

/// The usual one; but what changes names asks the service, whose answers most tests are about.
pub fn config() -> Config {
    let servers = vec![ServerId(1), ServerId(2), ServerId(3)];
    Config { async_ops_max: 0, ..Config::new("main", ClientRecord::default(), servers, 99) }
}

pub fn write_at(handle: HandleId, offset: u64, data: impl Into<Bytes>) -> Call {
    Call::write(handle, offset, data.into())
}

pub fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).expect("a name")
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self::with(seed, config(), Service::new())
    }

    pub fn with(seed: u64, config: Config, service: Service) -> Self {
        let now = Instant(1_000_000_000);
        Self {
            core: ClientCore::new(config.clone(), now, seed),
            config,
            memory: JournalRecords::default(),
            calls: BTreeMap::new(),
            handles: BTreeMap::new(),
            lives: 0,
            effects: 0,
            killed_at: None,
            killed_after: None,
            service,
            now,
            prng: Prng::new(seed).fork(1),
            events: BTreeMap::new(),
            event_next: 0,
            timer: None,
            call_next: 1,
            unchecked_steps: 0,
            loss: 0,
            delay: Duration::ZERO,
            cut: false,
            hold_reads: false,
            hold_chunks: false,
            held: Vec::new(),
            dead: None,
            completed: BTreeMap::new(),
            notices: Vec::new(),
            expired: Vec::new(),
            writing: BTreeMap::new(),
            outstanding: BTreeMap::new(),
            forgotten: 0,
            sent_metadata: 0,
            sent_renewals: 0,
            sent_chunks: 0,
            prompted: Vec::new(),
            fetched_bytes: 0,
            named_lease: false,
            trace: Vec::new(),
            answered: BTreeSet::new(),
            in_flight_max: 0,
        }
    }

    pub fn step(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.core.step(self.now, input, &mut effects);
        self.check_invariants();
        for effect in effects {
            if self.killed_at == Some(self.effects) {
                return self.kill();
            }
            self.effects += 1;
            self.trace.push(trace_line(self.now, &effect));
            let of_life = |ticket: Ticket| Ticket(ticket.0 + self.lives * TICKETS);
            match effect {
                Effect::Journal(changes) => {
                    for change in changes {
                        self.memory.apply(change);
                    }
                }
                Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                    let ticket = of_life(ticket);
                    self.sent_metadata += 1;
                    self.sent_renewals += u64::from(matches!(envelope.request, Request::Renew { .. }));
                    if let Request::Query(Query::Lookup { .. }) = envelope.request {
                        self.named_lease = envelope.term.0 > 0;
                    }
                    self.post(Event::Metadata(ticket, server, Box::new(envelope), deadline));
                }
                Effect::SendChunk { call, .. } if call.is_prompt => self.prompted.push(call.node),
                Effect::SendChunk { ticket, call, deadline } => {
                    let ticket = of_life(ticket);
                    self.sent_chunks += 1;
                    if let ChunkOp::Read { length, .. } = call.request().op {
                        self.fetched_bytes += u64::from(length);
                    }
                    self.note_write(ticket, &call);
                    self.post(Event::Chunk(ticket, call, deadline));
                }
                Effect::Forget { ticket } => {
                    let ticket = of_life(ticket);
                    self.forgotten += 1;
                    // The client hangs up on what the service may hold for long.
                    self.events.retain(|_, event| !is_held(event, ticket));
                }
                Effect::Complete { id, result } => {
                    self.ended(id, &result);
                    let old = self.completed.insert(id, result);
                    assert!(old.is_none(), "{id:?} completed twice");
                }
                Effect::Expire(expired) => self.expired.push(expired),
                Effect::Notify(notice) => self.notices.push(notice),
                Effect::SetTimer { at } => self.timer = Some(at),
            }
        }
    }

    /// Checks after each step. A state with thousands of files is checked less often, so that the cost stays linear.
    fn check_invariants(&mut self) {
        let state = self.core.state();
        self.unchecked_steps += 1;
        let size = state.data.files.iter().size_hint().0 + state.cx.log.len() + state.cx.leases.inode_count();
        if self.unchecked_steps * 64 > size + self.outstanding.len() {
            self.unchecked_steps = 0;
            crate::invariants::check(&self.core);
        }
    }

    /// A call has its answer: who made it knows its handles, and does not make it again.
    fn ended(&mut self, id: CallId, result: &Result<Reply, ClientError>) {
        let mode = match self.calls.remove(&id) {
            Some(Call::Release { handle }) => {
                self.handles.remove(&handle);
                OpenMode::default()
            }
            Some(Call::Open { mode, .. } | Call::Create { open: Some(mode), .. }) => mode,
            _ => OpenMode::default(),
        };
        if let Ok(Reply::Opened { handle, attributes, .. } | Reply::Created { attributes, handle: Some(handle), .. }) =
            result
        {
            self.handles.insert(*handle, (attributes.inode, mode));
        }
        self.memory.apply(Change::Forget(Kind::Request, id.0));
    }

    /// The core is gone, and another one goes on from what was remembered. Messages under way stay so.
    pub fn kill(&mut self) {
        self.killed_at = self.killed_after.take().map(|after| self.effects + after);
        self.lives += 1;
        let life = self.lives;
        self.timer = None;
        let handles =
            self.handles.iter().map(|(handle, (inode, mode))| Reopened { handle: *handle, inode: *inode, mode: *mode });
        let config = self.config.clone();
        let memory = self.memory.clone();
        let seed = self.prng.next_u64();
        self.core = ClientCore::successor(config, memory, handles.collect(), self.now, seed).expect("readable");
        let again = |(id, call): (CallId, Call)| Input::Request { request: id.0, id, call };
        for input in self.calls.clone().into_iter().map(again).chain([Input::AllCalled]) {
            self.step(input);
            if self.lives != life {
                // This one was killed, too, and the next one has been told all of it.
                return;
            }
        }
    }

    /// Checks that no two changes of a file that overlap are under way.
    fn note_write(&mut self, ticket: Ticket, call: &crate::ChunkCall) {
        let request = call.request();
        let (chunk, offset, length) = match &request.op {
            ChunkOp::Write { chunk, offset, .. } => {
                let (_, pieces) = call.clone().seal();
                (*chunk, *offset, pieces.iter().map(Bytes::len).sum::<usize>() as u64)
            }
            ChunkOp::Patch { chunk, runs } => {
                let last = &runs[runs.len() - 1];
                (*chunk, runs[0].offset, u64::from(last.offset + last.length - runs[0].offset))
            }
            ChunkOp::Zero { chunk, offset, length } => (*chunk, *offset, u64::from(*length)),
            &ChunkOp::Delete { inode, generation, .. } => {
                let is_written = self.writing.values().any(|(file, ..)| *file == (inode, generation));
                return assert!(!is_written, "a purge may overtake a write, which storage would then refuse");
            }
            _ => return,
        };
        let start = chunk.index.0 * holdfast_types::limits::CHUNK_BYTES + u64::from(offset);
        let range = ((chunk.inode, chunk.generation), start, start + length);
        for (sequence, (file, from, to)) in &self.writing {
            let overlap = *file == range.0 && *from < range.2 && range.1 < *to;
            assert!(*sequence == request.sequence || !overlap, "overlapping writes {range:?} and {from}..{to}");
        }
        self.writing.insert(request.sequence, range);
        self.outstanding.insert(ticket, request.sequence);
        self.in_flight_max = self.in_flight_max.max(self.writing.values().map(|(_, from, to)| to - from).sum());
    }

    fn post(&mut self, event: Event) {
        let delay = Duration::from_micros(self.prng.between(100, if self.loss > 0 { 20_000 } else { 400 }));
        self.post_at(self.now + self.delay + delay, event);
    }

    fn post_at(&mut self, at: Instant, event: Event) {
        self.event_next += 1;
        self.events.insert((at, self.event_next), event);
    }

    /// Whether an answer to a read is kept on its way.
    pub fn are_reads_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// What was held arrives, before anything else does.
    pub fn release_reads(&mut self) {
        self.hold_reads = false;
        self.hold_chunks = false;
        for event in std::mem::take(&mut self.held) {
            self.arrive(event);
        }
    }

    /// The answers of the metadata service that are on their way never arrive.
    pub fn lose_answers(&mut self) {
        for event in self.events.values_mut() {
            if let Event::MetadataAnswer(_, result) = event {
                *result = Err(Failure::TimedOut);
            }
        }
    }

    fn lost(&mut self) -> bool {
        self.cut || (self.loss > 0 && self.prng.chance(self.loss, 100))
    }

    /// One thing happens: a message arrives, or time reaches the timer.
    pub fn happen(&mut self) {
        let event_at = self.events.keys().next().map(|(at, _)| *at);
        match (event_at, self.timer) {
            (Some(event_at), timer) if timer.is_none_or(|timer| event_at <= timer) => {
                self.now = self.now.max(event_at);
                let (_, event) = self.events.pop_first().expect("just seen");
                self.arrive(event);
            }
            (_, Some(at)) => {
                self.now = self.now.max(at);
                self.timer = None;
                self.step(Input::Tick);
            }
            _ => panic!("nothing will ever happen again"),
        }
    }

    fn arrive(&mut self, event: Event) {
        match event {
            Event::Metadata(ticket, server, envelope, deadline) => {
                let is_ignored = self.service.ignores_renewals && matches!(envelope.request, Request::Renew { .. });
                if self.lost() || self.dead == Some(server) || is_ignored {
                    return self.post_at(deadline, Event::MetadataAnswer(ticket, Err(Failure::TimedOut)));
                }
                let answer = self.service.metadata(server, &envelope);
                // A duplicate now and then: the network may repeat, the service must not.
                if self.loss > 0 && self.prng.chance(1, 10) {
                    self.service.metadata(server, &envelope);
                }
                match answer {
                    Some(answer) if self.hold_reads && matches!(envelope.request, Request::Query(_)) => {
                        self.held.push(Event::MetadataAnswer(ticket, Ok(answer)));
                    }
                    Some(answer) if !self.lost() => self.post(Event::MetadataAnswer(ticket, Ok(answer))),
                    Some(_) => self.post_at(deadline, Event::MetadataAnswer(ticket, Err(Failure::TimedOut))),
                    None => {
                        // Held; looked at again a little later, and answered near the deadline.
                        let again = self.now + Duration::from_millis(50);
                        if again + Duration::from_millis(100) < deadline {
                            self.post_at(again, Event::Metadata(ticket, server, envelope, deadline));
                        } else {
                            let mut envelope = envelope;
                            match &mut envelope.request {
                                Request::Renew { wait, .. } | Request::GetMap { wait, .. } => *wait = false,
                                _ => {}
                            }
                            let held = Event::Metadata(ticket, server, envelope.clone(), deadline);
                            let answer = self.service.metadata(server, &envelope).unwrap_or_else(|| {
                                assert!(is_held(&held, ticket), "not held: {:?}", envelope.request);
                                self.service.ask_again(&envelope.request)
                            });
                            self.post(Event::MetadataAnswer(ticket, Ok(answer)));
                        }
                    }
                }
            }
            Event::Chunk(..) if self.hold_chunks => self.held.push(event),
            Event::Chunk(ticket, call, deadline) => {
                if self.lost() {
                    return self.post_at(deadline, Event::ChunkAnswer(ticket, Err(Failure::TimedOut)));
                }
                let node = call.node;
                let (request, pieces) = call.seal();
                let (answer, data) = self.service.chunk(node, &request, &pieces.concat());
                if self.lost() {
                    return self.post_at(deadline, Event::ChunkAnswer(ticket, Err(Failure::TimedOut)));
                }
                let reply = ChunkReply::check(&request, answer, data);
                let event = Event::ChunkAnswer(ticket, Ok(reply));
                if self.hold_reads && matches!(request.op, ChunkOp::Read { .. }) {
                    self.held.push(event);
                } else {
                    self.post(event);
                }
            }
            Event::MetadataAnswer(ticket, result) => {
                if self.answered.insert(ticket) && ticket.0 / TICKETS == self.lives {
                    let ticket = Ticket(ticket.0 % TICKETS);
                    self.step(Input::MetadataAnswer { ticket, result });
                }
            }
            Event::ChunkAnswer(ticket, result) => {
                let done = result.as_ref().is_ok_and(|reply| {
                    matches!(reply.answer, ChunkAnswer::Done { .. } | ChunkAnswer::Refused(Refusal::StaleSequence))
                });
                if let Some(sequence) = self.outstanding.remove(&ticket)
                    && (done || self.service.full || self.service.refuses_writes)
                {
                    self.writing.remove(&sequence);
                }
                if self.answered.insert(ticket) && ticket.0 / TICKETS == self.lives {
                    let ticket = Ticket(ticket.0 % TICKETS);
                    self.step(Input::ChunkAnswer { ticket, result });
                }
            }
        }
    }

    // ---- calls ----

    pub fn start(&mut self, call: Call) -> CallId {
        let id = CallId(self.call_next);
        self.call_next += 1;
        self.calls.insert(id, call.clone());
        self.step(match self.config.keeps_journal {
            true => Input::Request { request: id.0, id, call },
            false => Input::Call { id, call },
        });
        id
    }

    pub fn wait(&mut self, id: CallId) -> Result<Reply, ClientError> {
        let started = self.now;
        while !self.completed.contains_key(&id) {
            self.happen();
            assert!(self.now.since(started) < Duration::from_secs(600), "{id:?} is never answered");
        }
        self.completed.remove(&id).expect("just seen")
    }

    pub fn ask(&mut self, call: Call) -> Result<Reply, ClientError> {
        let id = self.start(call);
        self.wait(id)
    }

    /// The answer, which must be given on the spot.
    pub fn at_once(&mut self, call: Call) -> Result<Reply, ClientError> {
        let id = self.start(call);
        self.completed.remove(&id).expect("answered from memory")
    }

    pub fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.events.keys().next().is_some_and(|(at, _)| *at <= until) || self.timer.is_some_and(|at| at <= until)
        {
            self.happen();
        }
        self.now = until;
        self.step(Input::Tick);
    }

    pub fn run_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let started = self.now;
        while !condition(self) {
            self.happen();
            assert!(self.now.since(started) < Duration::from_secs(600), "{what} never happens");
        }
    }

    pub fn end_session(&mut self, reason: EndReason) {
        // The fence has settled the session's writes.
        self.writing.clear();
        self.outstanding.clear();
        crate::ops::recovery::end::session(self.core.mount(), crate::error::End::Ended(reason));
    }

    pub fn mount(&mut self) {
        assert!(matches!(self.ask(Call::Mount), Ok(Reply::Mounted { .. })));
    }

    pub fn create(&mut self, text: &str) -> (InodeId, HandleId) {
        let call = Call::Create {
            parent: InodeId::ROOT,
            name: name(text),
            node: NewNode::File,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            exclusive: false,
            open: Some(OpenMode { write: true, ..OpenMode::default() }),
        };
        match self.ask(call) {
            Ok(Reply::Created { attributes, handle: Some(handle), .. }) => (attributes.inode, handle),
            other => panic!("create: {other:?}"),
        }
    }

    pub fn write(&mut self, handle: HandleId, offset: u64, data: impl Into<Bytes>) -> Result<Reply, ClientError> {
        self.ask(write_at(handle, offset, data))
    }

    pub fn read(&mut self, handle: HandleId, offset: u64, length: u32) -> Result<Vec<u8>, ClientError> {
        match self.ask(Call::read(handle, offset, length))? {
            Reply::Data(data) => Ok(data.into_bytes().to_vec()),
            other => panic!("read: {other:?}"),
        }
    }

    /// Whether reads of a block each, in the same chunk, asked for no round.
    pub fn unconfirmed_reads(&mut self, handle: HandleId, blocks: &[u64]) -> Vec<bool> {
        self.service.unconfirmed_reads.clear();
        for block in blocks {
            self.read(handle, block * BLOCK_BYTES, BLOCK_BYTES as u32).expect("read");
        }
        std::mem::take(&mut self.service.unconfirmed_reads)
    }

    pub fn stat(&mut self, inode: InodeId) -> Attributes {
        match self.ask(Call::GetAttributes { inode }) {
            Ok(Reply::Attributes(attributes)) => attributes,
            other => panic!("stat: {other:?}"),
        }
    }
}

//! The event loop, which owns the core: takes arrivals in order, steps the core, and starts its effects. It makes no
//! decisions.
//!
//! The loop has no thread. A caller that finds it idle runs it until the inbox is empty; other callers only enqueue.
//! This saves two thread hand-overs per message. A command takes several messages and log writes on each server, and
//! waking threads is most of its cost.
//!
//! * After its share of arrivals, a caller hands the rest to a task, because a log thread must return to its disk and a
//!   connection task to its socket.
//! * The loop blocks only on the tables. Effects are queued for threads, sockets and tasks, so an effect can submit the
//!   next arrival at once without taking a lock twice.
//! * While the server is idle, the messages of deferred ticks wait for the timer or for another message, so that they
//!   share a packet. To Raft that is a network delay.
//! * A panic in the loop leaves the core's state unknown. The node is then dead, and the server stops.

use crate::failure::Halt;
use crate::idle::{Activity, Part, Plan};
use crate::log_writer::Job;
use crate::metrics::Metrics;
use crate::mounts::Mounts;
use crate::pace::Pace;
use crate::peers::{ChunkJob, Peers};
use crate::rebuild_log::RebuildLog;
use crate::timings::{Answered, RequestTimings, Trigger};
use holdfast_metadata_core::health::Overview;
use holdfast_metadata_core::{Caller, Effect, History, Input, MetadataCore};
use holdfast_rpc::{Link, Peer, Responder, Timer, TraceContext};
use holdfast_types::{LogIndex, ServerId, ShardId, Timestamp};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerStatus};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest};
use holdfast_wire::build::Build;
use holdfast_wire::codec;
use holdfast_wire::compat::result_for;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::referral::Referral;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock, Weak};
use std::time::SystemTime;
use tokio::sync::watch;

/// Roughly the most arrivals that one caller processes. Estimated to take less time than a sync.
const SHARE: usize = 64;

/// Serves the requests about this server itself.
pub trait Desk: Send + Sync {
    /// Serves a request that the caller may make. Runs inside the loop, so it must not block.
    fn serve(&self, core: &MetadataCore, from: Caller, request: AdminRequest, respond: Responder);

    /// Notes that the certificate on a connection is revoked or has expired.
    fn refused(&self, link: &Link);
}

/// A server's own state.
pub fn status(core: &MetadataCore) -> ServerStatus {
    ServerStatus { id: core.id(), pid: std::process::id(), shards: core.shards().into(), halted: core.halted() }
}

/// An event for the loop.
#[allow(clippy::large_enum_variant, reason = "moved once, from a worker to the loop; boxing would cost more")]
pub enum Arrival {
    /// A request from a client, node or administrator, and where its answer goes.
    Request {
        from: Caller,
        /// The request.
        envelope: Box<Envelope>,
        /// When it arrived.
        arrived: std::time::Instant,
        /// When the caller stops waiting.
        deadline: std::time::Instant,
        /// Where the answer goes.
        respond: Responder,
        /// The trace that it belongs to.
        trace: TraceContext,
    },
    /// A peer's message, and the trace fields of its frame.
    Peer(ServerId, PeerMessage, TraceContext),
    /// The outcome of a log write, and when its sync ran.
    Logged(Input, Option<Range<std::time::Instant>>),
    /// An input that goes to the core unchanged.
    Input(Input),
    /// A request about this server itself, and what serves it if the core permits it.
    Admin(Caller, AdminRequest, Responder, Arc<dyn Desk>),
    /// So many ticks are due.
    Ticks(u32),
}

#[cfg(feature = "faults")]
pub use holdfast_faults::clock::now;

/// The monotonic clock: nanoseconds since an arbitrary origin, including time in suspend.
#[cfg(not(feature = "faults"))]
pub fn now() -> holdfast_types::Instant {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    holdfast_types::Instant(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// The wall clock.
pub fn wall() -> Timestamp {
    let nanos = match SystemTime::now().duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Timestamp::from_nanos(nanos)
}

/// Workers the loop hands effects to.
pub struct Workers {
    /// Log writers by shard.
    pub logs: [Sender<Job>; 2],
    /// Table persisters by shard.
    pub tables: [Sender<LogIndex>; 2],
    /// The writer of the history.
    pub history: Sender<History>,
    /// Connections to other servers and to storage nodes.
    pub peers: Peers,
}

/// The handle for submitting arrivals. It is created before the node, because the node's workers need it.
#[derive(Clone, Default)]
pub struct Inlet(Arc<OnceLock<Weak<Node>>>);

impl Inlet {
    /// Submits an arrival. If the node has ended, the arrival is dropped, and dropping its responder tells the caller.
    pub fn send(&self, arrival: Arrival) {
        if let Some(node) = self.0.get().and_then(Weak::upgrade) {
            node.submit(Some(arrival));
        }
    }
}

/// The core, its workers and its inbox.
pub struct Node {
    inbox: Mutex<Inbox>,
    machine: Mutex<Machine>,
    dead: watch::Sender<bool>,
    /// Whether other servers are known to lead all shards.
    follows: watch::Sender<bool>,
    /// The feature level that the core has applied.
    level: watch::Sender<Level>,
    halts: watch::Receiver<Vec<Halt>>,
    idle: watch::Sender<bool>,
    timer: Timer,
    me: Weak<Node>,
    runtime: tokio::runtime::Handle,
}

struct Inbox {
    pace: Pace,
    arrivals: VecDeque<Arrival>,
    /// A caller is running the loop, and will process the queue.
    busy: bool,
    closed: bool,
}

struct Machine {
    core: MetadataCore,
    /// `None` after the node is closed, which lets threads and connections end.
    workers: Option<Workers>,
    waiting: BTreeMap<u64, Responder>,
    next_request: u64,
    effects: Vec<Effect>,
    /// For each effect, the trace fields that it carries if it is a Raft message.
    headers: Vec<TraceContext>,
    activity: Activity,
    /// The messages of deferred ticks: at most those of one stride.
    held: Vec<(ServerId, PeerMessage)>,
    /// The last assessment of the cluster, if this server leads shard 0.
    overview: watch::Sender<Option<Arc<Overview>>>,
    metrics: Arc<Metrics>,
    timings: RequestTimings,
    rebuilds: RebuildLog,
    /// The log has said how the operator raises a feature level that is too low.
    has_asked_for_word: bool,
    mounts: Arc<Mounts>,
    /// The halts so far.
    halts: watch::Sender<Vec<Halt>>,
    /// Why the cluster has expelled this server, if it has.
    expelled: Option<Expelled>,
}

/// Why the cluster has expelled this process.
#[derive(Clone, Debug)]
pub enum Expelled {
    /// The server was removed, or has lost its log.
    ForGood(String),
    /// Another process has taken its place.
    Superseded(String),
}

/// Marks the node dead if the loop exits abnormally, through a panic or an expulsion.
struct Work<'a> {
    node: &'a Node,
    done: bool,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.node.inbox.lock().closed = true;
            self.node.dead.send_replace(true);
        }
    }
}

impl Node {
    /// Creates the node and connects `inlet` to it. Must be called within a tokio runtime.
    pub(crate) fn new(
        core: MetadataCore,
        workers: Workers,
        timer: Timer,
        metrics: Arc<Metrics>,
        inlet: &Inlet,
    ) -> Arc<Self> {
        let level = watch::channel(core.level()).0;
        let (halted, halts) = watch::channel(Vec::new());
        let timings = RequestTimings::new(core.id());
        let machine = Machine {
            core,
            workers: Some(workers),
            waiting: BTreeMap::new(),
            next_request: 1,
            effects: Vec::new(),
            headers: Vec::new(),
            activity: Activity::default(),
            held: Vec::new(),
            overview: watch::channel(None).0,
            metrics,
            timings,
            rebuilds: RebuildLog::default(),
            has_asked_for_word: false,
            mounts: Arc::default(),
            halts: halted,
            expelled: None,
        };
        let pace = Pace::new(std::time::Instant::now());
        let node = Arc::new_cyclic(|me| Self {
            inbox: Mutex::new(Inbox { pace, arrivals: VecDeque::new(), busy: false, closed: false }),
            machine: Mutex::new(machine),
            dead: watch::channel(false).0,
            follows: watch::channel(false).0,
            level,
            halts,
            idle: watch::channel(false).0,
            timer,
            me: Weak::clone(me),
            runtime: tokio::runtime::Handle::current(),
        });
        let first = inlet.0.set(Arc::downgrade(&node));
        assert!(first.is_ok(), "an inlet is connected to one node only");
        node
    }

    /// Submits the ticks that no arrival has brought in time. Runs until it is aborted.
    pub async fn keep_time(self: Arc<Self>) {
        self.submit(None);
        while self.timer.fired().await.is_ok() {
            self.submit(None);
        }
    }

    /// Queues the due ticks and an arrival, and runs the loop unless another caller is running it. Ticks queue behind
    /// earlier arrivals, so a peer that sent in time never counts as silent because this server was late.
    fn submit(&self, arrival: Option<Arrival>) {
        {
            let mut inbox = self.inbox.lock();
            if inbox.closed {
                return;
            }
            let ticks = inbox.pace.take_due(std::time::Instant::now());
            inbox.arrivals.extend((ticks > 0).then_some(Arrival::Ticks(ticks)).into_iter().chain(arrival));
            if std::mem::replace(&mut inbox.busy, true) {
                return;
            }
        }
        self.work();
    }

    /// Runs the loop until the inbox is empty, or hands it to a task after this caller's share.
    fn work(&self) {
        let mut work = Work { node: self, done: false };
        let mut machine = self.machine.lock();
        let mut batch = VecDeque::new();
        let mut done = 0;
        loop {
            {
                let mut inbox = self.inbox.lock();
                if let Some(at) = inbox.pace.wake_at(machine.activity.wake_tick()) {
                    self.timer.set(at);
                }
                std::mem::swap(&mut batch, &mut inbox.arrivals);
                if batch.is_empty() {
                    inbox.busy = false;
                    break;
                }
                if done >= SHARE
                    && let Some(node) = self.me.upgrade()
                {
                    // `busy` stays set, so no other caller starts and the order is preserved.
                    inbox.arrivals = batch;
                    self.runtime.spawn(async move { node.work() });
                    break;
                }
            }
            done += batch.len();
            for arrival in batch.drain(..) {
                machine.take(arrival);
            }
            let is_idle = machine.finish_batch();
            self.idle.send_if_modified(|known| std::mem::replace(known, is_idle) != is_idle);
            let follows = [ShardId::CLUSTER, machine.core.shard()]
                .iter()
                .all(|shard| machine.core.other_leader(*shard).is_some());
            self.follows.send_if_modified(|known| std::mem::replace(known, follows) != follows);
            let level = machine.core.level();
            self.level.send_if_modified(|known| std::mem::replace(known, level) != level);
            if machine.expelled.is_some() {
                return;
            }
        }
        work.done = true;
    }

    /// Why the cluster has expelled this server, if it has.
    pub fn expelled(&self) -> Option<Expelled> {
        self.machine.lock().expelled.clone()
    }

    /// The history that records a clean stop, if there is one to write. Call this after closing the node.
    pub fn history_at_stop(&self) -> Option<History> {
        self.machine.lock().core.history_at_stop()
    }

    /// Transfers this server's leaderships. Returns once other servers lead both shards; the caller sets the timeout.
    pub async fn leave(&self) {
        let mut follows = self.follows.subscribe();
        self.submit(Some(Arrival::Input(Input::Leave)));
        // The channel ends with the node.
        let _ = follows.wait_for(|follows| *follows).await;
    }

    /// Shard 0's leader, as far as this server knows.
    pub fn leader(&self) -> Option<ServerId> {
        self.machine.lock().core.shards()[0].leader
    }

    /// Whether this server is admitted, and level with the leaders of both shards.
    pub fn is_current(&self) -> bool {
        let machine = self.machine.lock();
        machine.core.behind().is_none() && machine.core.shards().iter().all(|shard| shard.leader.is_some())
    }

    /// The connections to the other metadata servers.
    pub fn members(&self) -> Vec<(ServerId, Peer)> {
        self.machine.lock().workers.as_ref().map(|workers| workers.peers.members()).unwrap_or_default()
    }

    /// Asks the core a question. The loop waits meanwhile.
    pub(crate) fn ask<T>(&self, question: impl FnOnce(&MetadataCore) -> T) -> T {
        question(&self.machine.lock().core)
    }

    /// Submits an input.
    pub(crate) fn tell(&self, input: Input) {
        self.submit(Some(Arrival::Input(input)));
    }

    /// The cluster map that the core has applied.
    pub fn map(&self) -> holdfast_wire::map::ClusterMap {
        self.machine.lock().core.map()
    }

    /// The last assessment of the cluster, if this server leads shard 0.
    pub fn overview(&self) -> watch::Receiver<Option<Arc<Overview>>> {
        self.machine.lock().overview.subscribe()
    }

    /// Whether the server has had no work for some seconds.
    pub fn idle(&self) -> watch::Receiver<bool> {
        self.idle.subscribe()
    }

    /// The builds of the mounts that renew here.
    pub fn mounts(&self) -> Arc<Mounts> {
        Arc::clone(&self.machine.lock().mounts)
    }

    /// The feature level that the core has applied.
    pub fn level(&self) -> watch::Receiver<Level> {
        self.level.subscribe()
    }

    /// The halts so far, in order.
    pub(crate) fn halts(&self) -> watch::Receiver<Vec<Halt>> {
        self.halts.clone()
    }

    /// Becomes true if the core stops before the node is closed.
    pub fn dead(&self) -> watch::Receiver<bool> {
        self.dead.subscribe()
    }

    /// Stops accepting arrivals, drops pending requests, and lets threads and connections end.
    pub fn close(&self) {
        {
            let mut inbox = self.inbox.lock();
            inbox.closed = true;
            inbox.arrivals.clear();
        }
        let mut machine = self.machine.lock();
        machine.workers = None;
        machine.waiting.clear();
    }
}

impl Machine {
    fn take(&mut self, arrival: Arrival) {
        let mut trigger = Trigger::Other;
        let input = match arrival {
            Arrival::Input(input) => input,
            Arrival::Logged(input, sync) => {
                if let Input::Persisted { shard, ticket } = &input {
                    trigger = self.timings.logged(*shard, *ticket, sync);
                }
                input
            }
            Arrival::Peer(from, message, header) => {
                trigger = Trigger::Peer(from, header);
                Input::Peer { from, message }
            }
            Arrival::Request { from, envelope, arrived, deadline, respond, trace } => {
                if matches!(
                    envelope.request,
                    Request::Attach { .. } | Request::Resume(_) | Request::ResumeV2(..) | Request::Renew { .. }
                ) && self.core.is_owner(from, envelope.session)
                {
                    self.mounts.renewed(envelope.session, respond.link().id(), respond.link().build());
                }
                let request = self.next_request;
                self.next_request += 1;
                self.waiting.insert(request, respond);
                trigger = self.timings.taken(request, &envelope, arrived, trace);
                let left = deadline.saturating_duration_since(std::time::Instant::now());
                Input::Request { request, from, envelope: *envelope, deadline: now() + left }
            }
            Arrival::Admin(from, request, respond, desk) => {
                let permit = self.core.permit(from, &request, &mut self.effects);
                self.activity.reacts(&self.effects);
                let refusal = match (permit, &request) {
                    (Ok(()), _) => return desk.serve(&self.core, from, request, respond),
                    (Err(MetadataError::Unavailable { .. }), AdminRequest::Authority(_)) => {
                        AdminAnswer::Authority(AuthorityAnswer::Unavailable)
                    }
                    (Err(error), AdminRequest::Authority(AuthorityRequest::Poll(_))) => {
                        desk.refused(&respond.link());
                        AdminAnswer::Refused(error.to_string())
                    }
                    (Err(error), _) => AdminAnswer::Refused(error.to_string()),
                };
                return respond.send(refusal.encode(), bytes::Bytes::new());
            }
            Arrival::Ticks(ticks) => return self.tick(ticks),
        };
        self.activity.sees(&input);
        let before = self.effects.len();
        self.step(trigger, input);
        self.activity.reacts(&self.effects[before..]);
    }

    fn step(&mut self, trigger: Trigger, input: Input) {
        self.step_at(now(), trigger, input);
    }

    fn step_at(&mut self, now: holdfast_types::Instant, trigger: Trigger, input: Input) {
        let begun = std::time::Instant::now();
        self.core.step(now, input, &mut self.effects);
        self.metrics.stage("step", begun.elapsed());
        let header = self.timings.stepped(trigger, begun, &self.effects[self.headers.len()..]);
        self.headers.resize(self.effects.len(), header);
    }

    fn tick(&mut self, ticks: u32) {
        self.drop_cancelled();
        for _ in 0..ticks {
            // Both times must be of one instant. Otherwise the core's stamps lag, and mounts distrust their own clocks.
            let epoch = holdfast_types::time::wall_epoch(|| (wall(), now()));
            let now = now();
            let wall = Timestamp::from_nanos(epoch.as_nanos() + i128::from(now.0));
            self.step_at(now, Trigger::Other, Input::Tick { wall });
        }
        self.activity.ticked(ticks);
        if self.timings.has_waiting_caller() {
            self.activity.works();
        }
        let overview = self.core.overview();
        self.overview.send_if_modified(|known| {
            let before = std::mem::replace(known, overview.clone());
            before.as_ref().map(Arc::as_ptr) != overview.as_ref().map(Arc::as_ptr)
        });
        self.metrics.heard(status(&self.core), self.core.behind(), &self.core.counters(), self.waiting.len());
        self.metrics.assessed(overview, self.core.own_findings());
        let rebuild = self.core.rebuild_status();
        self.metrics.rebuilds(rebuild.as_ref());
        self.rebuilds.look(std::time::Instant::now(), rebuild.as_ref());
        if !self.has_asked_for_word
            && let Some(notice) = self.core.awaited_word()
        {
            self.has_asked_for_word = true;
            tracing::warn!("{notice}");
        }
    }

    fn drop_cancelled(&mut self) {
        let gone: Vec<u64> =
            self.waiting.iter().filter(|(_, respond)| respond.cancelled()).map(|(id, _)| *id).collect();
        for request in gone {
            self.waiting.remove(&request);
            self.timings.gone(request);
            self.core.step(now(), Input::Cancelled { request }, &mut self.effects);
        }
    }

    /// Starts the effects of a batch of arrivals, and chooses the timer's tick. Returns whether the server is idle.
    fn finish_batch(&mut self) -> bool {
        let parts = [ShardId::CLUSTER, self.core.shard()].map(|shard| match self.core.other_leader(shard) {
            Some(leader) => Part::Follows(shard, leader),
            None if self.core.leads(shard) => Part::Leads,
            None => Part::Unled,
        });
        let plan = self.activity.plan(parts, &self.effects);
        self.start_effects(plan == Plan::Withhold);
        if plan == Plan::Busy
            && let Some(workers) = &mut self.workers
        {
            for leader in self.activity.overdue(parts) {
                workers.peers.check(leader);
            }
        }
        plan != Plan::Busy
    }

    /// With `holds`, messages to other servers wait for a later batch.
    fn start_effects(&mut self, holds: bool) {
        let effects =
            self.effects.drain(..).zip(self.headers.drain(..).chain(std::iter::repeat(TraceContext::default())));
        let Some(workers) = &mut self.workers else { return };
        let _cork = holdfast_rpc::Cork::insert();
        if !holds {
            for (to, message) in self.held.drain(..) {
                workers.peers.send(to, &message, TraceContext::default());
            }
        }
        let mut chunks = Vec::new();
        for (effect, header) in effects {
            match effect {
                Effect::Persist { shard, ticket, records, must_sync } => {
                    // A writer that is gone has reported its failure already.
                    let _ = log_of(&workers.logs, shard).send(Job::Append { ticket, records, must_sync });
                }
                Effect::CutLog { shard, base } => {
                    let _ = log_of(&workers.logs, shard).send(Job::Cut(base));
                }
                Effect::PersistTables { shard, applied } => {
                    let _ = log_of(&workers.tables, shard).send(applied);
                }
                Effect::PersistHistory(history) => drop(workers.history.send(*history)),
                Effect::Send { to, message } if holds => self.held.push((to, message)),
                Effect::Send { to, message } => workers.peers.send(to, &message, header),
                Effect::Answer { request, answer, waits } => {
                    let answered = self.timings.answered(request, waits);
                    let error = answer.result.as_ref().err();
                    if let Some(respond) = self.waiting.remove(&request) {
                        let delay = answered.as_ref().map(Answered::delay);
                        let message = encode_for(&respond.link().build(), &answer);
                        let payload = referral_for(&answer, &workers.peers).unwrap_or_default();
                        respond.send_timed(message, payload, delay);
                    }
                    if let Some(error) = error {
                        self.metrics.refused(error);
                    }
                    if let Some(answered) = answered {
                        answered.record(error, &self.metrics);
                    }
                }
                Effect::Chunk { job, member, address, request, .. } => {
                    chunks.push(ChunkJob::new(job, member.node, address, request));
                }
                Effect::Report(report) => self.metrics.reported(&report),
                Effect::Servers { servers, gone } => workers.peers.update(&servers, gone),
                Effect::Stop { reason } => self.expelled = Some(Expelled::ForGood(reason)),
                Effect::Superseded { reason } => self.expelled = Some(Expelled::Superseded(reason)),
                Effect::Halt { shard, index, reason, cause } => {
                    tracing::error!(%shard, %index, reason, "shard halted on this server; the other servers continue");
                    self.halts.send_modify(|halts| halts.push(Halt { cause, reason }));
                }
            }
        }
        workers.peers.chunks(chunks);
    }
}

/// Encodes an answer in a form that the caller can decode.
fn encode_for(caller: &Build, answer: &Answer) -> bytes::Bytes {
    match result_for(caller, &answer.result) {
        Some(result) => Answer { result, ..answer.clone() }.encode(),
        None => answer.encode(),
    }
}

/// The payload that tells a caller where the leader is, if the answer names one.
fn referral_for(answer: &Answer, peers: &Peers) -> Option<bytes::Bytes> {
    let leader = Referral::subject(answer)?;
    Some(codec::encode(&peers.referral_to(leader)?))
}

fn log_of<T>(workers: &[T; 2], shard: ShardId) -> &T {
    &workers[shard.slot()]
}

//! The state of one connection or connection attempt, shared by its task, callers and responders.
//!
//! ```text
//! Waiting ──hello──▶ Up ──▶ Closed        Waiting: calls queue up, deadlines run
//!    └─────────────────────────▲          Closed: every call was completed, nothing is queued
//! ```
//!
//! Invariants:
//! * A call is completed exactly once, outside the lock.
//! * A queued frame always has a thread that will write it: its sender, the thread that has the writer, or the
//!   connection's task. Code that frees capacity wakes the reader.
//! * Bytes are sent in queue order, because only the thread that has the writer takes frames from the queue.
//! * A sender never waits for the socket. It leaves what the socket does not accept to the connection's task.

use crate::bounds::Bounds;
use crate::buffers;
use crate::cork::{self, Flush};
use crate::directory::Informant;
use crate::error::{CastError, Refusal, RpcError};
use crate::identity::Identity;
use crate::role::PeerIdentity;
use crate::table::{Completion, DEADLINE_MAX, Draft, End, Phase, Response, Returned, Table, UNIT_BYTES, units};
use crate::timers::{SLOT, next_beat};
use crate::writer::{Out, Writer};
use bytes::Bytes;
use holdfast_types::limits;
use holdfast_wire::build::Build;
use holdfast_wire::frame::{FrameError, FrameKind, Header, TraceContext};
use holdfast_wire::kind::Kind;
use holdfast_wire::retirement::KeyId;
use parking_lot::{Mutex, MutexGuard};
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The most bytes that a sender writes itself. For more, waking the connection's task costs little in comparison, and
/// lets another core encrypt while the sender goes on.
const DIRECT_BYTES_MAX: u64 = 160 << 10;

/// A call with at most this long a deadline is *prompt*: its caller expects the answer at once. The server may hold
/// other calls by design.
const PROMPT: Duration = Duration::from_secs(1);

/// Largest frame, in bytes.
const FRAME_BYTES_MAX: u64 = limits::FRAME_HEADER_BYTES + limits::MESSAGE_BYTES_MAX + limits::PAYLOAD_BYTES_MAX;

pub(crate) struct Shared {
    id: u64,
    this: Weak<Self>,
    identity: Identity,
    name: OnceLock<Arc<str>>,
    target: Arc<str>,
    peer: OnceLock<(PeerIdentity, Build, Option<KeyId>)>,
    bounds: Bounds,
    units: Arc<Semaphore>,
    table: Mutex<Table>,
    /// Wakes the connection's task, to connect or to write.
    pub work: Notify,
    timers: Notify,
    prompt_call: Notify,
    resume: Notify,
    stop: Notify,
    stopped: AtomicBool,
    paused: AtomicBool,
    held: AtomicU64,
    dropped_casts: Arc<AtomicU64>,
    born: Instant,
    read_ms: AtomicU64,
    write_ms: AtomicU64,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shared({} {})", self.id, self.name())
    }
}

impl Informant for Shared {
    fn locate(&self, request: Bytes, patience: Duration, then: Box<dyn FnOnce(Option<Bytes>) + Send>) {
        let then = move |answer: Result<Response, RpcError>| then(answer.ok().map(|answer| answer.message));
        let draft = Draft::new(Kind::Locate as u16, request, Bytes::new(), patience);
        self.call(draft, Completion::Callback(Box::new(then)));
    }
}

impl Flush for Shared {
    fn flush(&self) {
        self.write_now(self.table.lock());
    }
}

impl Shared {
    /// `target` names the other end until its hello arrives.
    pub fn new(
        identity: Identity,
        target: Arc<str>,
        bounds: Bounds,
        units: Arc<Semaphore>,
        dropped_casts: Arc<AtomicU64>,
    ) -> Arc<Self> {
        static ID_LAST: AtomicU64 = AtomicU64::new(0);
        Arc::new_cyclic(|this| Self {
            id: ID_LAST.fetch_add(1, Ordering::Relaxed) + 1,
            this: this.clone(),
            identity,
            name: OnceLock::new(),
            target,
            peer: OnceLock::new(),
            bounds,
            units,
            table: Mutex::new(Table::new()),
            work: Notify::new(),
            timers: Notify::new(),
            prompt_call: Notify::new(),
            resume: Notify::new(),
            stop: Notify::new(),
            stopped: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            held: AtomicU64::new(0),
            dropped_casts,
            born: Instant::now(),
            read_ms: AtomicU64::new(0),
            write_ms: AtomicU64::new(0),
        })
    }

    /// Creates the semaphore that limits a connection's calls in flight.
    pub fn semaphore(bounds: &Bounds) -> Arc<Semaphore> {
        // The largest legal frame must fit, or it would wait forever.
        let least = units(FRAME_BYTES_MAX);
        Arc::new(Semaphore::new((bounds.bytes_max / UNIT_BYTES).max(least) as usize))
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn peer(&self) -> Option<PeerIdentity> {
        self.peer.get().map(|(peer, ..)| *peer)
    }

    pub fn peer_build(&self) -> Option<Build> {
        self.peer.get().map(|(_, build, _)| *build)
    }

    pub fn peer_key(&self) -> Option<KeyId> {
        self.peer.get()?.2
    }

    /// What named the other end before its hello.
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Returns the peer's name, for errors and logs.
    pub fn name(&self) -> Arc<str> {
        self.name.get().unwrap_or(&self.target).clone()
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.table.lock().phase, Phase::Closed(_))
    }

    /// Marks the connection as established, after both hellos.
    pub fn up(&self, peer: PeerIdentity, build: Build, key: Option<KeyId>) {
        self.name.set(peer.to_string().into()).expect("one hello per connection");
        self.peer.set((peer, build, key)).expect("one hello per connection");
        self.touch_read();
        self.touch_write();
        let mut table = self.table.lock();
        if matches!(table.phase, Phase::Waiting) {
            table.phase = Phase::Up;
            table.used = Instant::now();
        }
    }

    /// Fails all pending calls. Later calls fail immediately.
    pub fn close(&self, end: &End) {
        self.close_locked(self.table.lock(), end);
    }

    /// Closes the connection if it has been unused for `limit`, which fails no call. Otherwise returns the least time
    /// until it can have been.
    pub fn close_if_unused(&self, limit: Duration) -> Result<(), Duration> {
        let table = self.table.lock();
        let unused_for = table.unused_since().ok_or(limit)?.elapsed();
        if unused_for < limit {
            return Err(limit - unused_for);
        }
        self.close_locked(table, &End::Closed("unused".into()));
        Ok(())
    }

    fn close_locked(&self, mut table: MutexGuard<'_, Table>, end: &End) {
        if matches!(table.phase, Phase::Closed(_)) {
            return;
        }
        let (calls, queue) = table.close(end);
        let writer = table.writer.take();
        drop(table);
        let casts = queue.iter().filter(|out| out.header.kind == FrameKind::OneWay).count();
        self.dropped_casts.fetch_add(casts as u64, Ordering::Relaxed);
        drop((queue, writer));
        self.stop();
        for call in calls {
            let error = self.ended(end, call.sent);
            call.complete(Err(error));
        }
    }

    fn ended(&self, end: &End, sent: bool) -> RpcError {
        match end {
            End::Unreachable(source) => RpcError::Unreachable { peer: self.name(), source: source.clone() },
            End::Closed(reason) => RpcError::Closed { peer: self.name(), sent, reason: reason.clone() },
        }
    }

    /// Asks the connection's task to end.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        self.stop.notify_one();
    }

    pub async fn until_stopped(&self) {
        while !self.stopped.load(Ordering::Acquire) {
            self.stop.notified().await;
        }
    }

    // ---- our calls

    /// Reserves capacity for a call, without waiting.
    pub fn try_units(&self, draft: &Draft) -> Result<OwnedSemaphorePermit, RpcError> {
        check_lengths(&draft.message, draft.payload.len()).map_err(RpcError::TooLarge)?;
        self.units.clone().try_acquire_many_owned(draft.units()).map_err(|_| RpcError::Full { peer: self.name() })
    }

    /// Queues a call, or gives it back with the reason when the connection is closed or the queue is full.
    pub fn submit(&self, draft: Draft, completion: Completion, permit: OwnedSemaphorePermit) -> Result<u64, Returned> {
        let mut table = self.table.lock();
        if let Phase::Closed(end) = &table.phase {
            return Err(Box::new((self.ended(end, false), draft, completion, permit)));
        }
        // Permits limit the live calls, so the queue exceeds this size only if it holds frames of cancelled calls.
        if table.queued_bytes > 3 * self.bounds.bytes_max.max(FRAME_BYTES_MAX) {
            return Err(Box::new((RpcError::Full { peer: self.name() }, draft, completion, permit)));
        }
        let Draft { kind, message, payload, deadline, waited, trace } = draft;
        let (request, sooner) = table.register(completion, deadline, waited, permit);
        let mut header = self.header(FrameKind::Request, kind, request);
        header.trace = trace;
        self.put(table, Out { header, deadline: Some(deadline), message, payload });
        // The timers wake within a beat anyway.
        if sooner && deadline < Instant::now() + self.bounds.beat + SLOT {
            self.timers.notify_one();
        }
        if waited <= PROMPT {
            self.prompt_call.notify_one();
        }
        Ok(request)
    }

    /// Waits until a prompt call has been made since the last such wait.
    pub async fn until_prompt_call(&self) {
        self.prompt_call.notified().await;
    }

    /// Whether a call is unanswered that is prompt, or has no more time left than a prompt one.
    pub fn has_prompt_call(&self) -> bool {
        self.table.lock().first_deadline().is_some_and(|deadline| deadline <= Instant::now() + PROMPT)
    }

    /// The time since anything was received.
    pub fn silent_for(&self) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(self.read_ms.load(Ordering::Relaxed)))
    }

    /// Queues a call without waiting for capacity, or completes it with the reason why it cannot be queued.
    pub fn call(&self, draft: Draft, completion: Completion) {
        match self.try_units(&draft) {
            Err(error) => completion.run(Err(error)),
            Ok(permit) => {
                if let Err(returned) = self.submit(draft, completion, permit) {
                    let (error, _, completion, _) = *returned;
                    completion.run(Err(error));
                }
            }
        }
    }

    /// Cancels one of our calls.
    pub fn cancel(&self, request: u64) {
        let mut table = self.table.lock();
        let Some(call) = table.remove(request) else { return };
        if call.sent {
            self.put(table, Out::bare(self.header(FrameKind::Cancel, 0, request)));
        }
    }

    /// Completes a call with its response. Ignores responses to cancelled or expired calls.
    pub fn answered(&self, request: u64, result: Result<Response, Refusal>) {
        let Some(call) = self.table.lock().remove(request) else { return };
        // A server answers a long poll just before its deadline, for which the timers would wake in vain.
        if call.waited > PROMPT && call.deadline < Instant::now() + PROMPT / 2 {
            self.timers.notify_one();
        }
        call.complete(result.map_err(|refusal| RpcError::Refused { peer: self.name(), refusal }));
    }

    /// Queues a one-way message.
    pub fn cast(&self, kind: u16, message: Bytes, payload: Bytes, trace: TraceContext) -> Result<(), CastError> {
        check_lengths(&message, payload.len())?;
        let mut table = self.table.lock();
        if matches!(table.phase, Phase::Closed(_)) {
            return Err(CastError::NotConnected);
        }
        if table.queued_bytes > self.bounds.bytes_max {
            self.dropped_casts.fetch_add(1, Ordering::Relaxed);
            return Err(CastError::Full);
        }
        table.used = Instant::now();
        let mut header = self.header(FrameKind::OneWay, kind, 0);
        header.trace = trace;
        self.put(table, Out { header, deadline: None, message, payload: payload.into() });
        Ok(())
    }

    /// Queues a frame, and writes it unless this thread has a cork.
    fn put<'a>(&'a self, mut table: MutexGuard<'a, Table>, out: Out) {
        let is_first = table.push(out);
        if matches!(table.phase, Phase::Waiting) {
            drop(table);
            if is_first {
                self.work.notify_one();
            }
        } else if cork::is_inserted() && table.queued_bytes <= DIRECT_BYTES_MAX {
            drop(table);
            cork::delay(self.this.clone());
        } else {
            self.write_now(table);
        }
    }

    /// Writes the queued frames on this thread, as far as that is quick. Wakes the connection's task for the rest.
    fn write_now<'a>(&'a self, mut table: MutexGuard<'a, Table>) {
        // If a handler's panic is ending the connection, a last reply would make the peer go on using it.
        let mut budget = if std::thread::panicking() { 0 } else { DIRECT_BYTES_MAX };
        while (1..=budget).contains(&table.queued_bytes) {
            let Some(mut writer) = table.writer.take_if(|writer| writer.is_idle()) else { break };
            // Halving ends the loop soon, even if other threads keep adding frames.
            budget = (budget - table.queued_bytes) / 2;
            self.fill(table, &mut writer);
            writer.write_now(|| self.touch_write());
            table = self.put_back(writer);
        }
        if table.needs_writing() {
            drop(table);
            self.work.notify_one();
        }
    }

    fn header(&self, kind: FrameKind, method: u16, request: u64) -> Header {
        let mut header = Header::new(kind, self.identity.cluster(), self.identity.me().id);
        header.method = method;
        header.request = request;
        header
    }

    /// Builds our hello frame.
    pub fn hello(&self) -> Header {
        let mut hello = self.header(FrameKind::Hello, self.identity.me().role as u16, 0);
        self.identity.build().announce(&mut hello);
        hello
    }

    // ---- their requests

    /// Registers an incoming request. Returns `false` while draining, and an error if its id is in use.
    pub fn begin(&self, request: u64) -> Result<bool, &'static str> {
        let mut table = self.table.lock();
        if table.draining {
            return Ok(false);
        }
        if table.serving.insert(request) { Ok(true) } else { Err("a request id was used twice") }
    }

    pub fn is_serving(&self, request: u64) -> bool {
        self.table.lock().serving.contains(&request)
    }

    /// Handles the peer's cancellation of a request.
    pub fn cancelled(&self, request: u64) {
        self.table.lock().serving.remove(&request);
        self.wake_if_drained();
    }

    pub fn answer(&self, request: u64, kind: u16, message: Bytes, payload: Bytes, trace: TraceContext) {
        if let Err(error) = check_lengths(&message, payload.len()) {
            tracing::error!(peer = %self.name(), kind, %error, "answer is too large to be sent");
            return self.refuse(request, Refusal::Other);
        }
        let header = Header { trace, ..self.header(FrameKind::Response, kind, request) };
        self.finish(request, Out { header, deadline: None, message, payload: payload.into() });
    }

    pub fn refuse(&self, request: u64, refusal: Refusal) {
        self.finish(request, Out::bare(self.header(FrameKind::Failure, refusal as u16, request)));
    }

    /// Refuses a request that was never registered.
    pub fn refuse_unseen(&self, request: u64, refusal: Refusal) {
        self.put(self.table.lock(), Out::bare(self.header(FrameKind::Failure, refusal as u16, request)));
    }

    fn finish(&self, request: u64, out: Out) {
        let mut table = self.table.lock();
        if table.serving.remove(&request) {
            self.put(table, out);
        }
    }

    /// Refuses new requests. The writer stops after sending the last response.
    pub fn drain(&self) {
        self.table.lock().draining = true;
        self.wake_if_drained();
    }

    fn wake_if_drained(&self) {
        let table = self.table.lock();
        if table.is_drained() {
            drop(table);
            self.work.notify_one();
        }
    }

    // ---- back-pressure on reading

    pub fn hold(&self, units: u64) {
        self.held.fetch_add(units, Ordering::SeqCst);
    }

    pub fn release(&self, units: u64) {
        self.held.fetch_sub(units, Ordering::SeqCst);
        if self.paused.load(Ordering::SeqCst) {
            self.resume.notify_one();
        }
    }

    fn overloaded(&self) -> bool {
        let units_max = 2 * units(self.bounds.bytes_max);
        self.held.load(Ordering::SeqCst) > units_max || self.table.lock().queued_bytes > 2 * self.bounds.bytes_max
    }

    /// Applies back-pressure: waits until enough incoming requests are processed and enough responses are sent.
    pub async fn until_room(&self) {
        if !self.overloaded() {
            return;
        }
        self.paused.store(true, Ordering::SeqCst);
        while self.overloaded() {
            self.resume.notified().await;
        }
        self.touch_read();
        self.paused.store(false, Ordering::SeqCst);
    }

    // ---- the writer

    /// Lends `writer` to senders, and writes what they leave. Returns once the connection is drained and its write half
    /// shut down.
    pub async fn run_writer(&self, writer: Box<Writer>) -> io::Result<()> {
        drop(self.put_back(writer));
        loop {
            let Some((mut writer, is_drained)) = self.take_writer() else {
                self.work.notified().await;
                continue;
            };
            if is_drained && writer.is_idle() {
                return writer.shutdown().await;
            }
            writer.write(|| self.touch_write()).await?;
            drop(self.put_back(writer));
        }
    }

    /// Takes the writer with its next batch, if it has something to do. Also returns whether the connection is drained.
    fn take_writer(&self) -> Option<(Box<Writer>, bool)> {
        let mut table = self.table.lock();
        let is_needed = table.needs_writing();
        let is_drained = table.is_drained();
        let mut writer = table.writer.take_if(|_| is_needed)?;
        // Frames stay in the queue while the socket is full, where they count against its limit and can be cancelled.
        if writer.is_idle() {
            self.fill(table, &mut writer);
        }
        Some((writer, is_drained))
    }

    /// Moves the next batch from the queue to the writer.
    fn fill(&self, mut table: MutexGuard<'_, Table>, writer: &mut Writer) {
        table.take(Instant::now(), &mut writer.batch);
        drop(table);
        if self.paused.load(Ordering::SeqCst) {
            self.resume.notify_one();
        }
    }

    /// Makes the writer available again. A closed connection drops it, so that no handle keeps the socket open.
    fn put_back(&self, writer: Box<Writer>) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        if matches!(table.phase, Phase::Closed(_)) {
            drop(table);
            drop(writer);
            return self.table.lock();
        }
        table.writer = Some(writer);
        table
    }

    pub fn has_work(&self) -> bool {
        !self.table.lock().queue.is_empty()
    }

    // ---- time

    fn now_ms(&self) -> u64 {
        self.born.elapsed().as_millis() as u64
    }

    pub fn touch_read(&self) {
        self.read_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    pub fn touch_write(&self) {
        self.write_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Expires calls and sends heartbeats. Returns when the idle timeout passes.
    pub async fn run_timers(&self) -> Arc<str> {
        loop {
            let now = Instant::now();
            let (expired, next) = self.table.lock().expire(now, |request| self.header(FrameKind::Cancel, 0, request));
            if !expired.is_empty() {
                self.work.notify_one();
            }
            for call in expired {
                let error = RpcError::Deadline { peer: self.name(), sent: call.sent, waited: call.waited };
                call.complete(Err(error));
            }
            buffers::POOL.release_idle(now);
            let mut next = next.unwrap_or(now + DEADLINE_MAX).min(next_beat(self.bounds.beat).into_std());
            if matches!(self.table.lock().phase, Phase::Up) && !self.paused.load(Ordering::SeqCst) {
                let Some(left) = self.bounds.idle_timeout.checked_sub(self.silent_for()) else {
                    return format!("silent for {:?}", self.bounds.idle_timeout).into();
                };
                next = next.min(now + left);
            }
            self.send_heartbeat(self.bounds.heartbeat);
            tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = self.timers.notified() => {}
            }
        }
    }

    /// Answers the peer's heartbeat if ours is due soon, because this process is awake now. The peer has just written,
    /// so it does not answer in turn.
    pub fn on_heartbeat(&self) {
        self.send_heartbeat(self.bounds.heartbeat / 2);
    }

    /// Sends a heartbeat if nothing was written for this long.
    fn send_heartbeat(&self, unused_min: Duration) {
        let table = self.table.lock();
        let unused_for = Duration::from_millis(self.now_ms().saturating_sub(self.write_ms.load(Ordering::Relaxed)));
        // Queued frames make a heartbeat unnecessary, and a stuck writer could not send it anyway.
        if matches!(table.phase, Phase::Up) && unused_for >= unused_min && table.queue.is_empty() {
            self.put(table, Out::bare(self.header(FrameKind::Alive, 0, 0)));
        }
    }
}

pub(crate) fn check_lengths(message: &[u8], payload_length: usize) -> Result<(), FrameError> {
    if message.len() as u64 > limits::MESSAGE_BYTES_MAX {
        return Err(FrameError::MessageTooLong(message.len() as u64));
    }
    if payload_length as u64 > limits::PAYLOAD_BYTES_MAX {
        return Err(FrameError::PayloadTooLong(payload_length as u64));
    }
    Ok(())
}

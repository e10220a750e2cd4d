//! A mounted volume: the core behind a lock, and the tasks that carry out its effects.
//!
//! Invariant: a panic fails only its own call, so each part of a step is guarded separately. A core that panicked stays
//! in use: types keep its tables valid, the servers bound its mistakes, and ending the mount would fail every call.

mod expiries;
mod servers;
mod setup;

use crate::cluster_file::ClusterFile;
use crate::metrics::Metrics;
use crate::transport::Transport;
use expiries::Expiries;
use holdfast_client_core::memory::Change;
use holdfast_client_core::{
    Call, CallId, ClientCore, ClientError, Effect, Expired, Failure, Input, LostFile, Memory, Notice, PageLease,
    Reopened, Reply, Ticket,
};
use holdfast_types::{FileName, InodeId, Instant, SessionId};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::codec::CodecError;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{Answer, ClientRecord, Envelope, Request, Response};
use holdfast_wire::namespace::{Attributes, Query};
use servers::RecordedServers;
use setup::{prepare, random_u128};
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;

/// What to mount, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Name of the volume.
    pub volume: String,
    /// The client's identity, as administrators see it.
    pub client: ClientRecord,
    /// Refuse all changes.
    pub read_only: bool,
    /// Calls fail with `TimedOut` after waiting this long for the cluster. `None`: they wait forever.
    pub soft: Option<Duration>,
    /// Maximum bytes of unflushed writes. `None`: 256 MiB.
    pub write_buffer_bytes: Option<u64>,
    /// Maximum bytes of cached file data. `None`: 64 MiB.
    pub read_cache_bytes: Option<u64>,
    /// How long a write may stay buffered. `None`: 1 s.
    pub writeback_delay: Option<Duration>,
    /// After the session has ended, calls block until they are cancelled instead of failing.
    pub block_when_over: bool,
    /// Reads update the access time by the rules of `relatime`.
    pub relatime: bool,
    /// Namespace changes are durable when they return, even while this mount has the volume lease.
    pub dirsync: bool,
    /// See [`crate::Config::flush_on_close`].
    pub flush_on_close: bool,
    /// See [`crate::Config::times_above`].
    pub times_above: bool,
    /// Where calls and messages are counted.
    pub metrics: Arc<Metrics>,
    /// The recovery journal from which a new worker resumes the mount. `None`: the mount ends with this process.
    pub journal: Option<Arc<dyn RecoveryJournal>>,
    /// Invalidates the kernel's cache, which may keep replies for [`Client::leased_for`]. `None`: no such cache.
    pub invalidator: Option<Arc<dyn CacheInvalidator>>,
}

/// The recovery journal: stores what a new worker needs to resume the mount.
pub trait RecoveryJournal: std::fmt::Debug + Send + Sync + 'static {
    /// Applies the changes atomically, in storage that outlives this process, before returning. Must not block.
    fn remember(&self, changes: Vec<Change>);
}

/// Invalidates the kernel's cache.
pub trait CacheInvalidator: std::fmt::Debug + Send + Sync + 'static {
    /// Invalidates `expired`, also in replies being written concurrently. Must neither wait for a call nor make one.
    fn expire(&self, expired: &Expired);
}

impl MountOptions {
    /// A hard, writable mount with the usual limits.
    pub fn new(volume: impl Into<String>, client: ClientRecord) -> Self {
        Self {
            volume: volume.into(),
            client,
            read_only: false,
            soft: None,
            write_buffer_bytes: None,
            read_cache_bytes: None,
            writeback_delay: None,
            block_when_over: false,
            relatime: true,
            dirsync: false,
            flush_on_close: false,
            times_above: false,
            metrics: Arc::new(Metrics::unseen()),
            journal: None,
            invalidator: None,
        }
    }
}

/// Why a volume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The certificate or key is unusable.
    #[error("cannot use the certificate: {0}")]
    Identity(String),
    /// The cluster refused the mount.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The recovery journal cannot be decoded, because another release wrote it.
    #[error("cannot read the previous worker's recovery journal: {0}")]
    Memory(#[from] CodecError),
}

/// Events that concern the whole mount, in order. The owner must read them: `StopCaching` waits for an answer.
pub type Notices = mpsc::UnboundedReceiver<Notice>;

type Done = Box<dyn FnOnce(Result<Reply, ClientError>) + Send>;

/// A mounted volume. Cheap to clone; the session ends with [`Client::unmount`], not when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    transport: Box<dyn Transport>,
    metrics: Arc<Metrics>,
    runtime: tokio::runtime::Handle,
    /// Woken when `State::timer` changed.
    timer_changed: Notify,
    journal: Option<Arc<dyn RecoveryJournal>>,
    invalidator: Option<Arc<dyn CacheInvalidator>>,
    expiries: Expiries,
    servers: RecordedServers,
}

struct State {
    core: ClientCore,
    waiting: HashMap<CallId, Done>,
    call_next: u64,
    timer: Option<Instant>,
    notices: mpsc::UnboundedSender<Notice>,
    effects: Vec<Effect>,
    /// Long-polling requests, which are aborted when the core no longer needs the answer.
    held: HashMap<Ticket, AbortHandle>,
}

#[cfg(feature = "faults")]
pub(crate) use holdfast_faults::clock::now;

/// Time since boot, suspended time included.
#[cfg(not(feature = "faults"))]
pub(crate) fn now() -> Instant {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Instant(t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64)
}

impl Client {
    /// Mounts a volume: opens a session and attaches it. Waits indefinitely; drop the future to give up.
    ///
    /// Must be called within a tokio runtime; the client's tasks run there.
    ///
    /// # Errors
    /// [`MountError`] if the certificate is unusable or the cluster refuses (no such volume, superseded instance).
    pub async fn connect(cluster: &ClusterFile, options: MountOptions) -> Result<(Self, Notices), MountError> {
        let (config, transport) = prepare(cluster, &options)?;
        let core = ClientCore::new(config, now(), random_u128() as u64);
        let (client, notices) = Self::begin(core, transport, options);
        client.ask(Call::Mount).await?;
        Ok((client, notices))
    }

    /// Resumes a mount after its worker has exited, from the recovery journal and the kernel's open handles. Returns at
    /// once. Replay the calls that were in flight with [`Client::call_for`] under their original request numbers, then
    /// call [`Client::all_called`]. No call is answered before that.
    ///
    /// # Errors
    /// [`MountError`] if the certificate is unusable or another release wrote the journal.
    pub fn resume(
        cluster: &ClusterFile,
        options: MountOptions,
        memory: Memory,
        handles: Vec<Reopened>,
    ) -> Result<(Self, Notices), MountError> {
        let (mut config, transport) = prepare(cluster, &options)?;
        servers::restore(&memory, &mut config, &*transport)?;
        let core = ClientCore::successor(config, memory, handles, now(), random_u128() as u64)?;
        Ok(Self::begin(core, transport, options))
    }

    /// After [`Client::resume`], signals that every in-flight call has been replayed.
    pub fn all_called(&self) {
        self.shared.step(self.shared.lock(), Input::AllCalled);
    }

    #[cfg(test)]
    pub(crate) async fn start(
        config: crate::Config,
        transport: Box<dyn Transport>,
    ) -> Result<(Self, Notices), MountError> {
        let options = MountOptions::new(config.volume.clone(), config.client.clone());
        let (client, notices) = Self::begin(ClientCore::new(config, now(), random_u128() as u64), transport, options);
        client.ask(Call::Mount).await?;
        Ok((client, notices))
    }

    fn begin(core: ClientCore, transport: Box<dyn Transport>, options: MountOptions) -> (Self, Notices) {
        let (sender, notices) = mpsc::unbounded_channel();
        let state = State {
            core,
            waiting: HashMap::new(),
            call_next: 1,
            timer: None,
            notices: sender,
            effects: Vec::new(),
            held: HashMap::new(),
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            transport,
            metrics: options.metrics,
            runtime: tokio::runtime::Handle::current(),
            timer_changed: Notify::new(),
            journal: options.journal,
            invalidator: options.invalidator,
            expiries: Expiries::default(),
            servers: RecordedServers::default(),
        });
        tokio::spawn(tick(Arc::downgrade(&shared)));
        (Self { shared }, notices)
    }

    /// Starts a call. `done` runs exactly once and must not block. It runs on this thread before `call` returns if the
    /// answer is in memory, and otherwise later on a runtime thread.
    pub fn call(&self, call: Call, done: impl FnOnce(Result<Reply, ClientError>) + Send + 'static) -> CallId {
        self.call_for(0, call, done)
    }

    /// Like [`Self::call`], for a request that a new worker may replay under the same number. 0 means no number.
    pub fn call_for(
        &self,
        request: u64,
        call: Call,
        done: impl FnOnce(Result<Reply, ClientError>) + Send + 'static,
    ) -> CallId {
        let (metrics, begun) = (Arc::clone(&self.shared.metrics), self.shared.metrics.begun(&call));
        let done = move |result: Result<Reply, ClientError>| {
            metrics.ended(begun, result.as_ref().err());
            done(result);
        };
        let mut state = self.shared.lock();
        let id = CallId(state.call_next);
        state.call_next += 1;
        state.waiting.insert(id, Box::new(done));
        let input = if request == 0 { Input::Call { id, call } } else { Input::Request { request, id, call } };
        self.shared.step(state, input);
        id
    }

    /// Answers a call from memory, or returns a [`Pending`] whose [`Pending::wait`] yields the answer.
    pub fn try_now(&self, call: Call) -> Result<Result<Reply, ClientError>, Pending> {
        let (sender, mut receiver) = oneshot::channel();
        let id = self.call(call, move |result| drop(sender.send(result)));
        match receiver.try_recv() {
            Ok(result) => Ok(result),
            Err(_) => Err(Pending { id, receiver }),
        }
    }

    /// Starts a call and waits for its answer. Dropping the future cancels the call.
    ///
    /// # Errors
    /// The call's error.
    pub async fn ask(&self, call: Call) -> Result<Reply, ClientError> {
        match self.try_now(call) {
            Ok(result) => result,
            Err(pending) => {
                let mut guard = CancelOnDrop { client: self, id: Some(pending.id) };
                let result = pending.wait().await;
                guard.id = None;
                result
            }
        }
    }

    /// Cancels a call: it completes now with `Interrupted`, unless it has already completed.
    pub fn cancel(&self, id: CallId) {
        let state = self.shared.lock();
        self.shared.step(state, Input::Cancel { id });
    }

    /// How long the kernel may cache a reply given now (its entry and attribute timeouts). Zero: not at all.
    ///
    /// The adapter must read this and write its reply under a shared lock, which it takes exclusively when it handles
    /// `Notice::StopCaching`. No reply with a timeout is then written after the invalidation has begun.
    pub fn cache_ttl(&self) -> Duration {
        self.shared.lock().core.cache_ttl(now())
    }

    /// On a shared volume, how long the kernel may cache these attributes. Zero: not at all. Call this and write the
    /// reply under the lock described at [`Client::cache_ttl`], which [`CacheInvalidator::expire`] takes exclusively.
    pub fn leased_for(&self, attributes: &Attributes) -> Duration {
        self.shared.lock().core.leased_for(now(), attributes)
    }

    /// Like [`Client::leased_for`], for a name. Also returns the inode that the name refers to, if it exists.
    pub fn leased_name(&self, parent: InodeId, name: &FileName) -> Option<(Option<InodeId>, Duration)> {
        self.shared.lock().core.leased_name(now(), parent, name)
    }

    /// The lease that covers the pages of this file that the kernel caches now.
    pub fn page_lease(&self, inode: InodeId) -> PageLease {
        self.shared.lock().core.page_lease(now(), inode)
    }

    /// The privileges of a file that is in use here, from memory.
    pub fn privileges(&self, inode: InodeId) -> Option<holdfast_client_core::Privileges> {
        self.shared.lock().core.privileges(inode)
    }

    /// Whether the next read of a file with these attributes updates its access time.
    pub fn awaits_read(&self, attributes: &Attributes) -> bool {
        self.shared.lock().core.awaits_read(now(), attributes)
    }

    /// Whether the session keeps all other sessions off its volume.
    pub fn is_exclusive(&self) -> bool {
        self.shared.lock().core.is_exclusive()
    }

    /// Answers `Notice::StopCaching`: the kernel's cache has been invalidated.
    pub fn invalidated(&self, event: u64) {
        let state = self.shared.lock();
        self.shared.step(state, Input::Invalidated { event });
    }

    /// Whether the session is live, as far as this mount knows.
    pub fn is_attached(&self) -> bool {
        self.shared.lock().core.is_attached()
    }

    /// Whether the session has ended permanently. The notice of that has been sent, or is about to be.
    pub fn is_over(&self) -> bool {
        self.shared.lock().core.is_over()
    }

    /// What would be lost if the session ended now.
    pub fn unflushed(&self) -> Vec<LostFile> {
        self.shared.lock().core.unflushed()
    }

    /// The number of asynchronous directory operations that have returned but are not yet committed.
    pub fn changes_left(&self) -> usize {
        self.shared.lock().core.early_changes().1
    }

    /// Sends a report on this mount to every metadata server, without waiting for answers.
    pub fn report(&self, report: &Extensions, timeout: Duration) {
        for server in self.shared.transport.servers() {
            let request = AdminRequest::ReportMount(report.clone());
            self.shared.runtime.spawn(self.shared.transport.admin(server, request, timeout));
        }
    }

    /// The session, once it is known.
    pub fn session(&self) -> Option<SessionId> {
        self.shared.lock().core.session()
    }
}

/// A call that was not answered from memory.
pub struct Pending {
    /// For [`Client::cancel`].
    pub id: CallId,
    receiver: oneshot::Receiver<Result<Reply, ClientError>>,
}

impl Pending {
    /// Waits for the answer.
    ///
    /// # Errors
    /// The call's error.
    pub async fn wait(self) -> Result<Reply, ClientError> {
        self.receiver
            .await
            .unwrap_or_else(|_| Err(ClientError::SessionOver { reason: "the client was dropped".into() }))
    }
}

struct CancelOnDrop<'a> {
    client: &'a Client,
    id: Option<CallId>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.client.cancel(id);
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps the core and runs its effects: order-sensitive ones under the lock, the rest after releasing it.
    fn step(self: &Arc<Self>, mut state: MutexGuard<'_, State>, input: Input) {
        let state_ref = &mut *state;
        let mut effects = std::mem::take(&mut state_ref.effects);
        step_contained(state_ref, input, &mut effects);
        let mut completed = Vec::new();
        let mut sends = Vec::new();
        let mut expired = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Expire(what) => expired.push(what),
                Effect::Remember(changes) => {
                    if let Some(journal) = &self.journal {
                        journal.remember(changes);
                    }
                }
                Effect::Complete { id, result } => {
                    if let Some(done) = state_ref.waiting.remove(&id) {
                        completed.push((done, result));
                    }
                }
                Effect::SetTimer { at } => {
                    state_ref.timer = Some(at);
                    self.timer_changed.notify_one();
                }
                Effect::Notify(notice) => {
                    // The receiver is gone only while the mount shuts down.
                    let _ = state_ref.notices.send(notice);
                }
                Effect::SendMetadata { ticket, server, envelope, deadline } if may_be_held(&envelope) => {
                    // Under the lock, so that the abort handle is stored before a cancellation or an answer.
                    let answer = self.transport.metadata(server, envelope, deadline.since(now()));
                    let shared = Arc::clone(self);
                    let task = self.runtime.spawn(async move {
                        let result = answer.await;
                        let mut state = shared.lock();
                        state.held.remove(&ticket);
                        shared.step(state, Input::MetadataAnswer { ticket, result });
                    });
                    state_ref.held.insert(ticket, task.abort_handle());
                }
                Effect::SendMetadata { .. } | Effect::SendChunk { .. } => sends.push(effect),
                // Only long polls need aborting. Other unwanted requests end at their deadlines.
                Effect::Forget { ticket } => {
                    if let Some(held) = state_ref.held.remove(&ticket) {
                        held.abort();
                    }
                }
            }
        }
        state_ref.effects = effects;
        // Registered under the lock, so that the sends of any later step wait for this invalidation.
        let expiry = (!expired.is_empty()).then(|| self.expiries.begin());
        drop(state);
        if let Some(expiry) = expiry {
            let expire =
                |invalidator: &Arc<dyn CacheInvalidator>| expired.iter().for_each(|what| invalidator.expire(what));
            contained("invalidating the kernel's cache", || self.invalidator.iter().for_each(expire));
            self.expiries.end(expiry);
        }
        if !sends.is_empty() {
            self.expiries.wait();
        }
        for effect in sends {
            let unsent = unsent(&effect);
            if !contained("a message was not sent", || self.send(effect))
                && let Some(input) = unsent
            {
                self.step(self.lock(), input);
            }
        }
        for (done, result) in completed {
            // Unwinding drops the callback's reply handle, which tells the caller that the call failed.
            contained("completing a call", || done(result));
        }
    }

    /// Takes the addresses from a map, before the core sends anything to them.
    fn learn(&self, update: &MapUpdate) {
        self.transport.learn_nodes(update);
        if let MapUpdate::Full(map) = update {
            self.transport.learn(&map.servers);
            self.journal.iter().for_each(|journal| self.servers.record(map, &**journal));
        }
    }

    fn send(self: &Arc<Self>, effect: Effect) {
        let shared = Arc::clone(self);
        match effect {
            Effect::SendMetadata { ticket, server, envelope, deadline } => {
                let then = move |result| {
                    if let Ok(Answer { result: Ok(Response::Map(update)), .. }) = &result {
                        shared.learn(update);
                    }
                    shared.step(shared.lock(), Input::MetadataAnswer { ticket, result });
                };
                let timeout = deadline.since(now());
                self.transport.metadata_then(&self.runtime, server, envelope, timeout, Box::new(then));
            }
            Effect::SendChunk { ticket, call, deadline } => {
                let then = move |result| shared.step(shared.lock(), Input::ChunkAnswer { ticket, result });
                let timeout = deadline.since(now());
                // The transport computes checksums when it seals the call, which is here, outside the lock.
                self.transport.chunk_then(&self.runtime, call, timeout, Box::new(then));
            }
            _ => {}
        }
    }
}

/// Steps the core. After a panic the step's call fails, and the effects decided before the panic still run.
fn step_contained(state: &mut State, input: Input, effects: &mut Vec<Effect>) {
    let call = if let Input::Call { id, .. } | Input::Request { id, .. } = &input { Some(*id) } else { None };
    if contained("a step of the client", || state.core.step(now(), input, effects)) {
        return;
    }
    effects.extend(call.map(|id| Effect::Complete { id, result: Err(ClientError::Internal) }));
    // The core emits effects at the end of a step. Run another step to emit them and to cancel the rest of the call.
    let next = call.map_or(Input::Tick, |id| Input::Cancel { id });
    contained("a step of the client after a panic", || state.core.step(now(), next, effects));
    // The panic may have left the timer unset.
    state.timer.get_or_insert(now() + TICK_MAX);
}

/// Runs `work` and catches a panic. Returns false if it panicked.
fn contained(what: &str, work: impl FnOnce()) -> bool {
    // Shared state is protected by its own locks.
    let ended = catch_unwind(AssertUnwindSafe(work)).is_ok();
    if !ended {
        tracing::error!(what, "a panic was contained and failed one call; please report it");
    }
    ended
}

/// The input that tells the core that this message could not be sent.
fn unsent(effect: &Effect) -> Option<Input> {
    match effect {
        Effect::SendMetadata { ticket, .. } => {
            Some(Input::MetadataAnswer { ticket: *ticket, result: Err(Failure::Unreachable) })
        }
        Effect::SendChunk { ticket, .. } => {
            Some(Input::ChunkAnswer { ticket: *ticket, result: Err(Failure::Unreachable) })
        }
        Effect::Remember(_)
        | Effect::Complete { .. }
        | Effect::SetTimer { .. }
        | Effect::Notify(_)
        | Effect::Expire(_)
        | Effect::Forget { .. } => None,
    }
}

/// Whether the server may hold the request for as long as another owner keeps a lock or an open file.
fn may_be_held(envelope: &Envelope) -> bool {
    matches!(envelope.request, Request::Query(Query::AwaitLock { .. } | Query::AwaitOpen { .. }))
}

/// The core gets a tick at this interval even if it has set no timer.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Ticks the core until the client is dropped.
async fn tick(shared: std::sync::Weak<Shared>) {
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let wait = strong.lock().timer.map_or(TICK_MAX, |at| at.since(now()));
        if wait.is_zero() {
            let mut state = strong.lock();
            state.timer = None;
            strong.step(state, Input::Tick);
            continue;
        }
        let changed = strong.timer_changed.notified();
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(wait.min(TICK_MAX)) => {}
        }
    }
}

#[cfg(test)]
mod tests;

//! A mounted volume: the core behind a lock, and the tasks that carry out its effects.
//!
//! Invariants:
//! * A core that has panicked is never used again, because it could acknowledge data that it has lost. The process
//!   exits before any effect of that step runs. A supervisor then starts a new worker from the recovery journal.
//! * A panic in a callback fails only that callback's call.

mod expiries;
mod servers;
mod setup;
mod timer;

use crate::cached_reads::CachedReads;
use crate::clock::now;
use crate::cluster_file::ClusterFile;
use crate::first_contact;
use crate::flights::{Blame, Flight, Flights};
use crate::message::{Cause, Message, Trouble};
use crate::metrics::{Begun, Metrics};
use crate::options::{CacheInvalidator, MountError, MountOptions, RecoveryJournal};
use crate::traces::RequestTraces;
use crate::transport::{Boxed, ChunkSend, Outcome, Transport};
use crate::waits::{self, Waits};
use expiries::Expiries;
use holdfast_cache::DiskCache;
use holdfast_client_core::{
    Call, CallId, ClientCore, ClientError, Config, Effect, Failure, Input, JournalRecords, LostFile, Notice, PageLease,
    Reason, Reopened, Reply, Ticket,
};
use holdfast_rpc::{Cork, Role};
use holdfast_types::{FileName, InodeId, SessionId};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::browsing::Browse;
use holdfast_wire::changes::{Cursor, Interest};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{Answer, Response};
use holdfast_wire::namespace::Attributes;
use servers::RecordedServers;
use setup::{configure, prepare, random_u128};
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use timer::Timer;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;

/// Events that concern the whole mount, in order. The owner must read them: `VolumeRecalled` waits for an answer.
pub type Notices = mpsc::UnboundedReceiver<Notice>;

/// Receives the content of each `Notice::Changes`.
pub type Subscriber = std::sync::mpsc::Sender<holdfast_client_core::Heard>;

type Done = Box<dyn FnOnce(Result<Reply, ClientError>) + Send>;

/// A mounted volume. Cheap to clone; the session ends with [`Client::unmount`], not when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

struct Shared {
    /// The standard library's mutex, whose poisoning keeps every thread away from a core that has panicked.
    state: Mutex<State>,
    transport: Arc<dyn Transport>,
    cached_reads: Option<CachedReads>,
    metrics: Arc<Metrics>,
    traces: Arc<RequestTraces>,
    /// It locks `state` to ask the core, so a thread that holds `state` must not use it.
    waits: Arc<Waits>,
    runtime: tokio::runtime::Handle,
    /// Wakes the task that serves `State::timer`.
    timer_changed: Notify,
    journal: Option<Arc<dyn RecoveryJournal>>,
    invalidator: Option<Arc<dyn CacheInvalidator>>,
    expiries: Expiries,
    servers: RecordedServers,
}

struct State {
    core: ClientCore,
    waiting: HashMap<CallId, UnansweredCall>,
    flights: Flights,
    call_next: u64,
    timer: Timer,
    notices: mpsc::UnboundedSender<Notice>,
    /// It gets `Notice::Changes` instead.
    subscriber: Option<Subscriber>,
    effects: Vec<Effect>,
    /// Long-polling requests, which are aborted when the core no longer needs the answer.
    held: HashMap<Ticket, AbortHandle>,
}

/// A call that the core has not completed.
struct UnansweredCall {
    done: Done,
    begun: Begun,
}

impl State {
    /// Links a message of this step to the call that waits for it.
    fn sending(&mut self, ticket: Ticket, message: Message) -> Flight {
        self.flights.sending(message, self.core.waiter(ticket))
    }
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
        Self::open_session(config, transport, options).await
    }

    /// Like [`Self::connect`], for a browser that shares this mount's connections and disk cache.
    pub(crate) async fn connect_browser(
        &self,
        browse: Browse,
        options: MountOptions,
    ) -> Result<(Self, Notices), MountError> {
        let transport = self.transport();
        let options = MountOptions { disk_cache: self.disk_cache(), ..options };
        let config = Config { browse: Some(browse), ..configure(transport.servers(), &options) };
        Self::open_session(config, transport, options).await
    }

    async fn open_session(
        mut config: Config,
        transport: Arc<dyn Transport>,
        options: MountOptions,
    ) -> Result<(Self, Notices), MountError> {
        let first = first_contact::choose(0, config.servers.len(), |at| transport.connect(config.servers[at])).await;
        config.servers.rotate_left(first);
        let core = ClientCore::new(config, now(), random_u128() as u64);
        let (client, notices) = Self::begin(core, transport, options);
        let mounted = client.ask(Call::Mount).await;
        if let Err(ClientError::Refused { .. }) = mounted {
            // The session is attached, and the next mount would have to wait for it to expire.
            client.ask(Call::Unmount).await?;
        }
        mounted?;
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
        journaled: JournalRecords,
        handles: Vec<Reopened>,
    ) -> Result<(Self, Notices), MountError> {
        let (mut config, transport) = prepare(cluster, &options)?;
        servers::restore(&journaled, &mut config, &*transport)?;
        let core = ClientCore::successor(config, journaled, handles, now(), random_u128() as u64)?;
        Ok(Self::begin(core, transport, options))
    }

    /// After [`Client::resume`], signals that every in-flight call has been replayed.
    pub fn all_called(&self) {
        self.shared.step(self.shared.lock(), Input::AllCalled);
    }

    #[cfg(test)]
    pub(crate) async fn start(config: Config, transport: Box<dyn Transport>) -> Result<(Self, Notices), MountError> {
        let options = MountOptions::new(config.volume.clone(), config.client.clone());
        let core = ClientCore::new(config, now(), random_u128() as u64);
        let (client, notices) = Self::begin(core, transport.into(), options);
        client.ask(Call::Mount).await?;
        Ok((client, notices))
    }

    fn begin(core: ClientCore, transport: Arc<dyn Transport>, options: MountOptions) -> (Self, Notices) {
        let (sender, notices) = mpsc::unbounded_channel();
        let state = State {
            core,
            waiting: HashMap::new(),
            flights: Flights::default(),
            call_next: 1,
            timer: Timer::default(),
            notices: sender,
            subscriber: None,
            effects: Vec::new(),
            held: HashMap::new(),
        };
        let runtime = tokio::runtime::Handle::current();
        let cached_reads = |cache| CachedReads::new(cache, transport.clone(), runtime.clone());
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            cached_reads: options.disk_cache.map(cached_reads),
            transport,
            metrics: options.metrics,
            traces: options.traces,
            waits: Arc::default(),
            runtime,
            timer_changed: Notify::new(),
            journal: options.journal,
            invalidator: options.invalidator,
            expiries: Expiries::default(),
            servers: RecordedServers::default(),
        });
        tokio::spawn(tick(Arc::downgrade(&shared)));
        let weak = Arc::downgrade(&shared);
        let missing_nodes =
            move |group| weak.upgrade().map(|shared| shared.lock().core.missing_nodes(group)).unwrap_or_default();
        tokio::spawn(waits::report(Arc::downgrade(&shared.waits), missing_nodes, options.waits));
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
        let begun = self.shared.metrics.begun(&call, self.shared.traces.of(request));
        if let Some(reads) = &self.shared.cached_reads
            && let Call::Open { inode, mode } = call
            && !mode.write
        {
            reads.on_open(inode, now());
        }
        let mut state = self.shared.lock();
        let id = CallId(state.call_next);
        state.call_next += 1;
        state.waiting.insert(id, UnansweredCall { done: Box::new(done), begun });
        state.flights.calling(id, begun.at, begun.trace);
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
    /// `Notice::VolumeRecalled`. No reply with a timeout is then written after the invalidation has begun.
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

    /// Whether another host guards some of these pages, so that the kernel must not get what a read has just returned.
    pub fn is_guarded(&self, inode: InodeId, pages: holdfast_wire::chunk::ByteRange) -> bool {
        self.shared.lock().core.is_guarded(inode, pages)
    }

    /// Reports that the kernel has put `length` bytes of a file at `offset` into its page cache.
    pub fn paged(&self, inode: InodeId, offset: u64, length: u64) {
        self.shared.lock().core.on_paged(inode, offset, length);
    }

    /// The privileges of a file that is in use here, from memory.
    pub fn privileges(&self, inode: InodeId) -> Option<holdfast_client_core::Privileges> {
        self.shared.lock().core.privileges(inode)
    }

    /// The length of a file whose writes the mount may buffer, unless its lease is being recalled.
    pub fn buffered_length(&self, inode: InodeId) -> Option<u64> {
        self.shared.lock().core.buffered_length(inode)
    }

    /// Whether the next read of a file with these attributes updates its access time.
    pub fn awaits_read(&self, attributes: &Attributes) -> bool {
        self.shared.lock().core.awaits_read(now(), attributes)
    }

    /// Whether the cluster is known to have a feature's level.
    pub fn has_feature(&self, feature: Feature) -> bool {
        self.shared.lock().core.has_feature(feature)
    }

    /// Whether the cluster is known to be encrypted, so that this host must write no name or content in plain.
    pub fn is_cluster_encrypted(&self) -> bool {
        self.shared.lock().core.map().is_encrypted()
    }

    /// The key with which this host encrypts what it saves, if the cluster is known to have one.
    pub fn sealing_key(&self) -> Option<holdfast_wire::encryption::SealingKey> {
        self.shared.lock().core.map().sealing_key()
    }

    /// Whether the session keeps all other sessions off its volume.
    pub fn is_exclusive(&self) -> bool {
        self.shared.lock().core.is_exclusive()
    }

    /// Answers `Notice::VolumeRecalled`: the kernel's cache has been invalidated.
    pub fn invalidated(&self, event: u64) {
        let state = self.shared.lock();
        self.shared.step(state, Input::Invalidated { event });
    }

    /// Answers `Notice::WriteBack`: the kernel has written back its dirty pages.
    pub fn written_back(&self, event: u64) {
        self.shared.step(self.shared.lock(), Input::WrittenBack { event });
    }

    /// Answers `Notice::Grown`: the kernel has the sizes.
    pub fn raised(&self, event: u64) {
        self.shared.step(self.shared.lock(), Input::Raised { event });
    }

    /// Asks for the volume's changes after a position. `subscriber` gets them once there are any, or after a while.
    pub fn await_changes(
        &self,
        after: Option<Cursor>,
        interest: Option<Interest>,
        needs: Option<Feature>,
        subscriber: Subscriber,
    ) {
        let mut state = self.shared.lock();
        state.subscriber = Some(subscriber);
        self.shared.step(state, Input::AwaitChanges { after, interest, needs });
    }

    /// Whether the cluster has everything that the mount has acknowledged.
    pub fn is_flushed(&self) -> bool {
        self.shared.lock().core.is_flushed()
    }

    /// The mount is about to be taken down within a deadline. The kernel's dirty pages then pass the rate limits.
    pub fn stopping(&self) {
        self.shared.step(self.shared.lock(), Input::Stopping);
    }

    /// Makes each later `close` and namespace change durable when it returns, as [`Config::flush_on_close`] does.
    pub fn flush_on_close(&self) {
        self.shared.step(self.shared.lock(), Input::FlushOnClose);
    }

    /// Whether the session is live, as far as this mount knows.
    pub fn is_attached(&self) -> bool {
        self.shared.lock().core.is_attached()
    }

    /// Whether the session has ended permanently. The notice of that has been sent, or is about to be.
    pub fn is_over(&self) -> bool {
        self.shared.lock().core.is_over()
    }

    /// Whether calls cannot finish until something is repaired. False during a rate limit, a recall or a failover.
    pub fn has_outage(&self) -> bool {
        let lacks_nodes = |group| !self.shared.lock().core.missing_nodes(group).is_empty();
        self.is_over() || self.shared.waits.is_outage(std::time::Instant::now(), lacks_nodes)
    }

    /// Whether a call waits until another program releases a lock or closes a file.
    pub fn awaits_program(&self, id: CallId) -> bool {
        self.shared.lock().core.awaits_program(id)
    }

    /// Whether a write call to a file may be waiting for another host's turn at a second file.
    pub fn may_await_other_turn(&self, inode: InodeId) -> bool {
        self.shared.lock().core.may_await_other_turn(inode)
    }

    /// What would be lost if the session ended now.
    pub fn unflushed(&self) -> Vec<LostFile> {
        self.shared.lock().core.unflushed()
    }

    /// The number of asynchronous directory operations that have returned but are not yet committed.
    pub fn changes_left(&self) -> usize {
        self.shared.lock().core.async_ops().1
    }

    /// Evicts the cached file data that has not been used since the last call.
    pub fn trim_read_cache(&self) {
        self.shared.lock().core.trim_read_cache();
    }

    /// Evicts all cached file data.
    pub fn clear_read_cache(&self) {
        self.shared.lock().core.clear_read_cache();
    }

    /// The disk cache, if the mount has one.
    pub fn disk_cache(&self) -> Option<Arc<DiskCache>> {
        self.shared.cached_reads.as_ref().map(|reads| reads.cache.clone())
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

    pub(crate) fn level(&self) -> Option<Level> {
        self.shared.lock().core.level()
    }

    pub(crate) fn transport(&self) -> Arc<dyn Transport> {
        self.shared.transport.clone()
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

/// A call that a step has completed. Its callback runs once the lock is released.
struct Completed {
    call: UnansweredCall,
    blame: Blame,
    result: Result<Reply, ClientError>,
}

/// A message of a step. The send takes `unsent`, and leaves what is needed to fail the message after a panic.
struct Sending {
    ticket: Ticket,
    message: Message,
    unsent: Option<(Flight, Effect)>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|_| exit_after_panic())
    }

    /// Steps the core and runs its effects: order-sensitive ones under the lock, the rest after releasing it.
    fn step(self: &Arc<Self>, mut state: MutexGuard<'_, State>, input: Input) {
        let state_ref = &mut *state;
        let mut effects = std::mem::take(&mut state_ref.effects);
        step_or_exit(&mut state_ref.core, input, &mut effects);
        let mut completed = Vec::new();
        let mut sends = Vec::new();
        let mut expired = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Expire(what) => expired.push(what),
                Effect::Journal(changes) => {
                    if let Some(journal) = &self.journal {
                        journal.remember(changes);
                    }
                }
                Effect::Complete { id, result } => {
                    let blame = state_ref.flights.completed(id, || state_ref.core.is_uncommitted(id));
                    if let Some(call) = state_ref.waiting.remove(&id) {
                        completed.push(Completed { call, blame, result });
                    }
                }
                Effect::SetTimer { at } => {
                    if state_ref.timer.set(at, now()) {
                        self.timer_changed.notify_one();
                    }
                }
                Effect::Notify(Notice::Changes(changes)) => {
                    state_ref.subscriber.take_if(|subscriber| subscriber.send(changes).is_err());
                }
                Effect::Notify(notice) => {
                    // The receiver is gone only while the mount shuts down.
                    let _ = state_ref.notices.send(notice);
                }
                Effect::SendMetadata { ticket, server, envelope, reason: reason @ Reason::AwaitProgram, deadline } => {
                    // Under the lock, so that the abort handle is stored before a cancellation or an answer.
                    let flight = state_ref.sending(ticket, Message::to_metadata(server, &envelope, reason));
                    let answer = self.transport.metadata(server, envelope, deadline.since(now()));
                    state_ref.held.insert(ticket, self.hold(ticket, flight, answer));
                }
                Effect::SendMetadata { ticket, server, ref envelope, reason, .. } => {
                    let flight = state_ref.sending(ticket, Message::to_metadata(server, envelope, reason));
                    sends.push(Sending { ticket, message: flight.message, unsent: Some((flight, effect)) });
                }
                Effect::SendChunk { ticket, ref call, .. } => {
                    let flight = state_ref.sending(ticket, Message::to_storage(call));
                    sends.push(Sending { ticket, message: flight.message, unsent: Some((flight, effect)) });
                }
                // Only long polls need aborting. Other unwanted requests end at their deadlines.
                Effect::Forget { ticket } => {
                    if let Some(held) = state_ref.held.remove(&ticket) {
                        held.abort();
                    }
                }
            }
        }
        state_ref.effects = effects;
        state_ref.flights.stepped();
        // Registered under the lock, so that the sends of any later step wait for this invalidation.
        let expiry = (!expired.is_empty()).then(|| self.expiries.begin());
        drop(state);
        if let Some(expiry) = expiry {
            if let Some(invalidator) = &self.invalidator {
                contained("invalidating the kernel's cache", || {
                    for what in &expired {
                        invalidator.expire(what);
                    }
                });
            }
            self.expiries.end(expiry);
        }
        if !sends.is_empty() {
            self.expiries.wait();
            let _cork = Cork::insert();
            self.send_contained(sends);
            // Even under a connection's cork: this thread may block next, on a kernel that waits for these requests.
            Cork::flush();
        }
        for Completed { call, blame, result } in completed {
            self.metrics.ended(call.begun, &blame, result.as_ref().err());
            // Unwinding drops the callback's reply handle, which tells the caller that the call failed.
            contained("completing a call", || (call.done)(result));
        }
    }

    /// Takes the addresses from a map, before the core sends anything to them.
    fn learn(&self, update: &MapUpdate) {
        self.transport.learn_nodes(update);
        if let MapUpdate::Full(map) = update {
            self.transport.learn(&map.servers);
            if map.is_too_old() {
                tracing::warn!(
                    "the cluster is at feature level {}, so this mount reads and writes no data until you run: holdfast admin \
                     upgrade finalize",
                    map.level()
                );
            }
            if let Some(journal) = &self.journal {
                self.servers.record(map, &**journal);
            }
        }
    }

    /// Waits, in a task that can be aborted, for the answer to a request that the server holds.
    fn hold(self: &Arc<Self>, ticket: Ticket, flight: Flight, answer: Boxed<Result<Answer, Failure>>) -> AbortHandle {
        let shared = Arc::clone(self);
        let task = self.runtime.spawn(async move {
            let outcome = Outcome::from(answer.await);
            shared.lock().held.remove(&ticket);
            shared.answered(ticket, flight, outcome, |result| Input::MetadataAnswer { ticket, result });
        });
        task.abort_handle()
    }

    /// Sends a step's messages. If that panics, tells the core that their servers are unreachable, so that it retries.
    fn send_contained(self: &Arc<Self>, mut sends: Vec<Sending>) {
        if contained("a message was not sent", || self.send(sends.iter_mut().filter_map(|one| one.unsent.take()))) {
            return;
        }
        Cork::flush();
        for Sending { ticket, message, .. } in sends {
            self.waits.ended(ticket, &message, Some(&Trouble::of(Failure::Unreachable)), std::time::Instant::now());
            let input = if message.to.role == Role::Storage {
                Input::ChunkAnswer { ticket, result: Err(Failure::Unreachable) }
            } else {
                Input::MetadataAnswer { ticket, result: Err(Failure::Unreachable) }
            };
            self.step(self.lock(), input);
        }
    }

    fn send(self: &Arc<Self>, sends: impl Iterator<Item = (Flight, Effect)>) {
        let mut chunks = Vec::new();
        for (flight, effect) in sends {
            let shared = Arc::clone(self);
            let trace = flight.trace();
            match effect {
                Effect::SendMetadata { ticket, server, envelope, deadline, .. } => {
                    self.waits.sent(ticket, flight.message);
                    let then = move |outcome: Outcome<Answer>| {
                        if let Ok(Answer { result: Ok(Response::Map(update)), .. }) = &outcome.result {
                            shared.learn(update);
                        }
                        shared.answered(ticket, flight, outcome, |result| Input::MetadataAnswer { ticket, result });
                    };
                    let timeout = deadline.since(now());
                    self.transport.metadata_then(&self.runtime, server, envelope, timeout, trace, Box::new(then));
                }
                Effect::SendChunk { ticket, call, deadline } => {
                    self.metrics.sent(call.route);
                    self.waits.sent(ticket, flight.message);
                    let then = move |outcome| {
                        shared.answered(ticket, flight, outcome, |result| Input::ChunkAnswer { ticket, result })
                    };
                    chunks.push(ChunkSend { call, timeout: deadline.since(now()), trace, then: Box::new(then) });
                }
                _ => {}
            }
        }
        // The transport computes checksums when it seals the calls, which is here, outside the lock.
        match &self.cached_reads {
            Some(reads) => reads.send(chunks),
            None => self.transport.chunks_then(&self.runtime, chunks),
        }
    }

    /// Records a message's outcome, and gives it to the core.
    fn answered<T>(
        self: &Arc<Self>,
        ticket: Ticket,
        flight: Flight,
        Outcome { result, delay, trouble }: Outcome<T>,
        input: impl FnOnce(Result<T, Failure>) -> Input,
    ) {
        let message = flight.message;
        let trouble = trouble.as_ref();
        let at = std::time::Instant::now();
        let mut cause = message.cause(at, delay, trouble);
        self.waits.ended(ticket, &message, trouble, at);
        if trouble.is_some()
            && let Some(group) = message.purpose.group()
            && let Some(node) = self.lock().core.missing_nodes(group).pop_first()
        {
            cause = Cause { server: waits::storage(node), stage: Cause::DOWN, took: at - message.sent };
        }
        self.metrics.message(&message, at - message.sent, cause, result.is_err());
        let ended = flight.end(cause, trouble);
        let mut state = self.lock();
        state.flights.answered(ended);
        self.step(state, input(result));
    }
}

/// Steps the core. Does not return if it panics.
fn step_or_exit(core: &mut ClientCore, input: Input, effects: &mut Vec<Effect>) {
    let step = || {
        #[cfg(feature = "faults")]
        if let Input::Request { call: Call::Lookup { name, .. }, .. } = &input {
            holdfast_faults::current().client.look_up(name.as_bytes());
        }
        core.step(now(), input, effects);
    };
    // Unwinding any further would drop the replies of requests, which fails them. The next worker can answer them.
    catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(|_| exit_after_panic());
}

/// Ends the process as a panic of its main thread would.
#[allow(
    clippy::disallowed_methods,
    reason = "destructors must not run: they would fail requests and close the session"
)]
fn exit_after_panic() -> ! {
    tracing::error!("the client's core has panicked, so this process exits; please report it");
    std::process::exit(101)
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

/// Ticks the core until the client is dropped.
async fn tick(shared: std::sync::Weak<Shared>) {
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let wait = {
            let mut state = strong.lock();
            // A sleep does not count time spent suspended, so the task reads the timer at every beat.
            let until_beat = holdfast_rpc::next_beat(holdfast_rpc::IDLE_BEAT) - tokio::time::Instant::now();
            let Some(wait) = state.timer.sleep(now(), until_beat) else {
                strong.step(state, Input::Tick);
                continue;
            };
            wait
        };
        let changed = strong.timer_changed.notified();
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}

#[cfg(test)]
mod tests;

//! A lane: one connection to a peer at a time, opened on demand and reopened after it is lost.
//!
//! ```text
//! Idle ──first frame──▶ Pausing ──▶ Dialling ──▶ Up ──lost or unused──▶ Idle
//!                                       └─failed─▶ Idle (the next attempt waits out a longer pause)
//! ```
//!
//! Invariants:
//! * Each connection attempt has its own [`Shared`]. Queued frames complete or fail with it, so none is sent twice.
//! * A call to an unreachable peer succeeds or fails with the next attempt, at most [`PeerOptions::pause_most`] later.
//!   Callers can therefore fail over quickly, and a dead peer costs one attempt per pause, however many callers it has.
//! * Closing an unused connection fails no call and causes no pause. A call either is registered first and keeps the
//!   connection open, or goes to the next one.
//! * An idle lane has no timer. Its task sleeps until a frame is queued.
//! * A peer whose build has no protocol level in common with ours is not dialled again for [`INCOMPATIBLE_PAUSE`].
//!   Meanwhile calls fail immediately, with an error that names both builds.

use crate::bounds::Bounds;
use crate::connection::{Connection, Side};
use crate::dial;
use crate::endpoint::Endpoint;
use crate::error::{ConnectError, RpcError};
use crate::identity::Identity;
use crate::local;
use crate::options::{HELLO_TIMEOUT, PeerOptions};
use crate::resolver;
use crate::retry::Backoff;
use crate::role::Expect;
use crate::shared::Shared;
use crate::stream::{Address, Stream, Transport};
use crate::table::{Completion, Draft, End};
use crate::timers::next_beat;
use holdfast_wire::build::Incompatible;
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The first timeout of an attempt on the local socket is the connect timeout divided by this. It doubles after each
/// attempt that has timed out, up to `DOUBLINGS_MAX` times. Otherwise a host's mounts would make an overloaded server
/// begin handshakes faster than it ends them.
const LOCAL_SHARE: u32 = 2;
const DOUBLINGS_MAX: u32 = 3;
/// The pause before an incompatible peer is dialled again. The pause is long because only an upgrade makes the peer
/// compatible, and finite so that this process notices the upgrade without a restart.
const INCOMPATIBLE_PAUSE: Duration = Duration::from_secs(5);

/// How long a peer may be unreachable without a warning. Servers start and stop in any order.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Cancels its call when dropped, unless it is done.
pub(crate) struct CancelGuard {
    shared: Arc<Shared>,
    request: u64,
    pub done: bool,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if !self.done {
            self.shared.cancel(self.request);
        }
    }
}

/// The resolver for host names.
pub(crate) enum Names {
    /// The system resolver.
    Host,
    /// For tests: resolves every name to these addresses.
    #[cfg(test)]
    Known(Vec<SocketAddr>),
}

impl Names {
    async fn find(&self, address: &Address) -> std::io::Result<Vec<SocketAddr>> {
        match self {
            Self::Host => resolver::find(address).await,
            #[cfg(test)]
            Self::Known(places) => Ok(places.clone()),
        }
    }
}

/// The destination and options that all lanes of a peer share.
pub(crate) struct Target {
    pub identity: Identity,
    pub transport: Transport,
    pub addresses: Vec<Address>,
    pub names: Names,
    pub expected: Expect,
    pub name: Arc<str>,
    pub options: PeerOptions,
    pub bounds: Bounds,
}

/// One connection at a time.
pub(crate) struct Lane {
    pub target: Arc<Target>,
    current: Mutex<Arc<Shared>>,
    pub units: Arc<Semaphore>,
    /// The bytes of its [`crate::peer::Transfer`]s.
    pub transfer_bytes: AtomicU64,
    dropped_casts: Arc<AtomicU64>,
    stopping: AtomicBool,
    stop: Notify,
    task: Mutex<Option<tokio::task::JoinHandle<()>>>,
}

impl Lane {
    pub fn start(target: Arc<Target>, seed: u64, dropped_casts: Arc<AtomicU64>) -> Arc<Self> {
        let units = Shared::semaphore(&target.bounds);
        let first = fresh(&target, &units, &dropped_casts);
        let lane = Arc::new(Self {
            target,
            current: Mutex::new(first),
            units,
            transfer_bytes: AtomicU64::new(0),
            dropped_casts,
            stopping: AtomicBool::new(false),
            stop: Notify::new(),
            task: Mutex::new(None),
        });
        let task = tokio::spawn(Driver::new(lane.clone(), seed).run());
        *lane.task.lock() = Some(task);
        lane
    }

    pub fn shared(&self) -> Arc<Shared> {
        self.current.lock().clone()
    }

    /// Whether a newer connection attempt has replaced `shared`.
    pub fn is_renewed(&self, shared: &Arc<Shared>) -> bool {
        !Arc::ptr_eq(shared, &self.shared())
    }

    /// Whether the lane has a connection that is past its hello.
    pub fn is_up(&self) -> bool {
        self.current.lock().peer().is_some()
    }

    /// Returns once it has closed the connection for [`PeerOptions::close_unused_after`].
    ///
    /// A connection that follows timeouts first lasts longer, by their `growth`. Otherwise a mount that searches for the
    /// leader among slow servers would need new handshakes in each round.
    async fn close_when_unused(&self, growth: u32) {
        let Some(limit) = self.target.options.close_unused_after else { return std::future::pending().await };
        tokio::time::sleep(limit * (growth - 1)).await;
        while let Err(left) = self.renew_if_unused(limit) {
            // A connection in use comes here again and again, so it shares the wake-ups of its beats.
            let beat = self.target.bounds.beat;
            tokio::time::sleep_until(next_beat(beat) + beat * left.div_duration_f32(beat) as u32).await;
        }
    }

    /// Closes and replaces the connection under one lock, so that a call that finds it closed also finds it renewed.
    fn renew_if_unused(&self, limit: Duration) -> Result<(), Duration> {
        let mut current = self.current.lock();
        current.close_if_unused(limit)?;
        if !self.stopping.load(Ordering::SeqCst) {
            *current = fresh(&self.target, &self.units, &self.dropped_casts);
        }
        Ok(())
    }

    /// Ends an attempt or a connection. New calls go to the next attempt.
    fn renew(&self, old: &Arc<Shared>, end: &End) {
        {
            let mut current = self.current.lock();
            if !self.stopping.load(Ordering::SeqCst) {
                *current = fresh(&self.target, &self.units, &self.dropped_casts);
            }
        }
        old.close(end);
    }

    pub fn stop(&self, reason: &'static str) {
        let current = {
            let current = self.current.lock();
            self.stopping.store(true, Ordering::SeqCst);
            current.clone()
        };
        self.stop.notify_one();
        current.close(&End::Closed(reason.into()));
    }

    pub async fn ended(&self) {
        let task = self.task.lock().take();
        if let Some(task) = task {
            // A panic of the driver was logged where it happened.
            let _ = task.await;
        }
    }

    pub fn stopped(&self, sent: bool) -> RpcError {
        RpcError::Closed { peer: self.target.name.clone(), sent, reason: "the peer was closed".into() }
    }

    pub async fn room(&self, draft: &Draft) -> Result<OwnedSemaphorePermit, RpcError> {
        let full = match self.shared().try_units(draft) {
            Err(error @ RpcError::Full { .. }) => error,
            done => return done,
        };
        let acquire = self.units.clone().acquire_many_owned(draft.units());
        match tokio::time::timeout_at(draft.deadline.into(), acquire).await {
            Ok(permit) => permit.map_err(|_| full),
            Err(_) => Err(RpcError::Deadline { peer: self.target.name.clone(), sent: false, waited: draft.waited }),
        }
    }

    pub fn submit(
        &self,
        mut draft: Draft,
        mut completion: Completion,
        permit: OwnedSemaphorePermit,
    ) -> Result<CancelGuard, (RpcError, Completion)> {
        let mut permit = Some(permit);
        loop {
            let shared = self.shared();
            let taken = permit.take().expect("given back by a failed attempt");
            match shared.submit(draft, completion, taken) {
                Ok(request) => return Ok(CancelGuard { shared, request, done: false }),
                Err(returned) => {
                    let (error, same, back, given) = *returned;
                    let lost = matches!(error, RpcError::Closed { .. } | RpcError::Unreachable { .. });
                    if !(lost && self.is_renewed(&shared)) {
                        return Err((error, back));
                    }
                    draft = same;
                    completion = back;
                    permit = Some(given);
                }
            }
        }
    }
}

async fn until_work(shared: &Shared) {
    while !shared.has_work() {
        shared.work.notified().await;
    }
}

fn fresh(target: &Target, units: &Arc<Semaphore>, dropped_casts: &Arc<AtomicU64>) -> Arc<Shared> {
    Shared::new(target.identity.clone(), target.name.clone(), target.bounds, units.clone(), dropped_casts.clone())
}

/// The task that connects a lane and runs its connection.
struct Driver {
    lane: Arc<Lane>,
    backoff: Backoff,
    not_before: Instant,
    /// Only for a peer over QUIC.
    endpoint: Option<Endpoint>,
    /// Which address the next attempt begins with.
    rotation: usize,
    /// How many attempts in a row have timed out, or were turned away by a busy server.
    timeouts: u32,
    /// Since when attempts have failed.
    failing_since: Option<Instant>,
    /// Whether that was logged. A dead peer is logged only once.
    warned: bool,
    /// The builds, if the last attempt found them incompatible.
    incompatible: Option<Incompatible>,
}

impl Drop for Driver {
    /// Stops the lane, also after a handler's panic.
    fn drop(&mut self) {
        self.lane.stop("the peer was closed");
    }
}

impl Driver {
    fn new(lane: Arc<Lane>, seed: u64) -> Self {
        let options = &lane.target.options;
        let backoff = Backoff::new(options.pause_least, options.pause_most, seed);
        Self {
            lane,
            backoff,
            not_before: Instant::now(),
            endpoint: None,
            rotation: 0,
            timeouts: 0,
            failing_since: None,
            warned: false,
            incompatible: None,
        }
    }

    async fn run(mut self) {
        let lane = self.lane.clone();
        while !lane.stopping.load(Ordering::SeqCst) {
            tokio::select! {
                () = self.live() => {}
                () = lane.stop.notified() => {}
            }
        }
    }

    /// Makes one connection attempt, and runs the connection until it ends.
    async fn live(&mut self) {
        let lane = self.lane.clone();
        let shared = lane.shared();
        if !lane.target.options.keep_connected {
            until_work(&shared).await;
        }
        if let Some(builds) = self.incompatible.filter(|_| Instant::now() < self.not_before) {
            tokio::select! {
                () = until_work(&shared) => return lane.renew(&shared, &End::Unreachable(Arc::new(builds.into()))),
                () = tokio::time::sleep_until(self.not_before.into()) => {}
            }
        }
        let attempt = tokio::select! {
            attempt = self.attempt(&shared) => attempt,
            _ = shared.run_timers() => unreachable!("the idle timeout starts after the hello"),
        };
        let before = self.incompatible.take();
        let growth = self.growth();
        let is_slow = matches!(attempt, Err(ConnectError::Timeout(_) | ConnectError::Quic { .. }));
        self.timeouts = if is_slow { self.timeouts.saturating_add(1) } else { 0 };
        match attempt {
            Err(ConnectError::Incompatible(builds)) => {
                if before != Some(builds) {
                    tracing::error!(peer = %lane.target.name, "incompatible peer: {builds}");
                }
                self.incompatible = Some(builds);
                self.not_before = Instant::now() + INCOMPATIBLE_PAUSE;
                lane.renew(&shared, &End::Unreachable(Arc::new(builds.into())));
            }
            Err(error) => {
                self.not_before = Instant::now() + self.backoff.failed();
                self.rotation += 1;
                self.log_failure(&error);
                if let (true, Some(handler)) = (error.is_refused(), &lane.target.options.handler) {
                    handler.refused();
                }
                lane.renew(&shared, &End::Unreachable(Arc::new(error)));
            }
            Ok(connection) => {
                self.failing_since = None;
                self.warned = false;
                self.run_connection(connection, &shared, growth).await;
            }
        }
    }

    /// Runs a connection until it is lost or unused. Only a loss delays the next attempt.
    async fn run_connection(&mut self, connection: Connection, shared: &Arc<Shared>, growth: u32) {
        let lane = self.lane.clone();
        let options = &lane.target.options;
        let began = Instant::now();
        tokio::select! {
            () = connection.run(options.handler.as_deref(), |end| lane.renew(shared, &end)) => {
                if began.elapsed() > options.pause_most {
                    self.backoff.reset();
                }
                self.not_before = Instant::now() + self.backoff.failed();
            }
            () = lane.close_when_unused(growth) => {
                tracing::debug!(peer = %shared.name(), connection = shared.id(), "closed an unused connection");
                self.backoff.reset();
            }
        }
    }

    fn log_failure(&mut self, error: &ConnectError) {
        let peer = &self.lane.target.name;
        let since = *self.failing_since.get_or_insert_with(Instant::now);
        let may_pass = matches!(error, ConnectError::Io { .. } | ConnectError::Quic { .. } | ConnectError::Timeout(_));
        if may_pass && since.elapsed() < WARN_AFTER {
            tracing::debug!(%peer, %error, "cannot connect yet");
        } else if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(%peer, %error, "cannot connect; retrying");
        }
    }

    async fn attempt(&mut self, shared: &Arc<Shared>) -> Result<Connection, ConnectError> {
        tokio::time::sleep_until(self.not_before.into()).await;
        let lane = self.lane.clone();
        let target = &lane.target;
        if target.transport == Transport::Quic && self.endpoint.is_none() {
            let address = target.addresses[0].to_string();
            self.endpoint = Some(Endpoint::new().map_err(|source| ConnectError::Io { address, source })?);
        }
        let mut places = Vec::new();
        let mut failures = Vec::new();
        for address in &target.addresses {
            match resolve(target, address).await {
                Ok(found) => places.extend(found),
                Err(source) => {
                    if let Local::Up(connection) = self.attempt_local(shared, address).await {
                        target.identity.directory().dialled(shared.peer(), shared, std::iter::empty());
                        return Ok(*connection);
                    }
                    failures.push(ConnectError::Io { address: address.to_string(), source });
                }
            }
        }
        let unresolved = !failures.is_empty();
        let first = self.rotation % places.len().max(1);
        places.rotate_left(first);
        if let Some(connection) = self.attempt_each(shared, &places, &mut failures).await? {
            return Ok(connection);
        }
        // A name that several servers share leads only to the others once this one's record is gone.
        let is_another =
            |error: &ConnectError| matches!(error, ConnectError::Tls { .. } | ConnectError::Stranger { .. });
        if unresolved || failures.iter().any(is_another) {
            let mut guesses = guesses(target).await;
            guesses.retain(|guess| !places.contains(guess));
            if let Some(connection) = self.attempt_each(shared, &guesses, &mut failures).await? {
                return Ok(connection);
            }
        }
        // Report "connection refused" only if every address refused.
        let telling = failures.iter().position(|error| !error.is_refused()).unwrap_or(0);
        Err(failures.swap_remove(telling))
    }

    /// Tries the addresses in order, and appends each one's error to `failures`. Only an incompatible peer ends the
    /// attempt with an error.
    async fn attempt_each(
        &self,
        shared: &Arc<Shared>,
        places: &[Address],
        failures: &mut Vec<ConnectError>,
    ) -> Result<Option<Connection>, ConnectError> {
        let target = &self.lane.target;
        for (at, address) in places.iter().enumerate() {
            match self.attempt_one(shared, address).await {
                Ok(connection) => {
                    target.identity.directory().dialled(
                        shared.peer(),
                        shared,
                        places[at..].iter().filter_map(Address::ip),
                    );
                    return Ok(Some(connection));
                }
                Err(error @ ConnectError::Incompatible(_)) => return Err(error),
                Err(error) => failures.push(error),
            }
        }
        Ok(None)
    }

    /// The factor by which timeouts have grown.
    fn growth(&self) -> u32 {
        1 << self.timeouts.min(DOUBLINGS_MAX)
    }

    /// How much longer than at first an attempt on an address's local socket may take.
    async fn local_extension(&self, address: &Address) -> Duration {
        let options = &self.lane.target.options;
        if self.timeouts == 0 || !options.local || !local::is_on_this_host(address).await {
            return Duration::ZERO;
        }
        options.connect_timeout / LOCAL_SHARE * (self.growth() - 1)
    }

    /// A silent address never gets more time: its host may be dead, and callers wait for the attempt before they try
    /// another server. A server that has answered has paid for the handshake, so its hello gets a timeout of its own,
    /// which grows.
    async fn attempt_one(&self, shared: &Arc<Shared>, address: &Address) -> Result<Connection, ConnectError> {
        let Target { expected, options, .. } = &*self.lane.target;
        let timeout = options.connect_timeout + self.local_extension(address).await;
        let deadline = tokio::time::Instant::now() + timeout;
        let absent = match self.attempt_local(shared, address).await {
            Local::Up(connection) => return Ok(*connection),
            Local::Absent => true,
            Local::Useless => false,
        };
        let stream = self.dial(address, deadline, timeout).await?;
        // A server that is just starting may have opened its local socket since the first try. Try again, because this
        // connection may last for months.
        if absent && let Local::Up(connection) = self.attempt_local(shared, address).await {
            return Ok(*connection);
        }
        let timeout = (options.connect_timeout * self.growth()).min(HELLO_TIMEOUT.max(options.connect_timeout));
        let hello = Connection::introduce(stream, shared.clone(), Side::Dialled(*expected));
        tokio::time::timeout(timeout, hello).await.map_err(|_| ConnectError::Timeout(timeout))?
    }

    /// Runs the handshake over the network. The attempt's `timeout` ends at the `deadline`.
    ///
    /// A busy QUIC server needs two round trips through its full socket. If callers gave up between them, no handshake
    /// would ever end. So one that has answered by the `deadline` gets as long as it gives a handshake itself.
    async fn dial(
        &self,
        address: &Address,
        deadline: tokio::time::Instant,
        timeout: Duration,
    ) -> Result<Stream, ConnectError> {
        let Target { identity, expected, .. } = &*self.lane.target;
        let Some(endpoint) = &self.endpoint else {
            let handshake = dial::tls(identity, address.as_str(), *expected);
            return tokio::time::timeout_at(deadline, handshake).await.map_err(|_| ConnectError::Timeout(timeout))?;
        };
        let mut handshake =
            std::pin::pin!(dial::quic(identity, endpoint, address.as_str(), *expected, self.timeouts > 0));
        match tokio::time::timeout_at(deadline, &mut handshake).await {
            Err(_) if address.ip().is_some_and(|host| endpoint.has_heard(host)) => {
                let ended = tokio::time::timeout(HELLO_TIMEOUT, handshake).await;
                ended.map_err(|_| ConnectError::Timeout(timeout + HELLO_TIMEOUT))?
            }
            ended => ended.map_err(|_| ConnectError::Timeout(timeout))?,
        }
    }

    /// Tries the server's local socket. After any failure the caller tries the network, and reports that error.
    async fn attempt_local(&self, shared: &Arc<Shared>, address: &Address) -> Local {
        let Target { identity, expected, options, .. } = &*self.lane.target;
        let Expect::Exactly(server) = *expected else { return Local::Useless };
        if !options.local {
            return Local::Useless;
        }
        let attempt = async {
            if !local::is_on_this_host(address).await {
                return Err(ConnectError::Address { address: address.to_string(), reason: "it is not on this host" });
            }
            let stream = local::dial(identity, server, address.port()).await?;
            Connection::introduce(stream, shared.clone(), Side::Dialled(*expected)).await
        };
        match tokio::time::timeout(options.connect_timeout / LOCAL_SHARE + self.local_extension(address).await, attempt)
            .await
        {
            Ok(Ok(connection)) => Local::Up(Box::new(connection)),
            Ok(Err(ConnectError::Io { source, .. })) if source.kind() == ErrorKind::ConnectionRefused => Local::Absent,
            Ok(Err(error)) => {
                tracing::trace!(%server, %error, "local socket unusable");
                Local::Useless
            }
            Err(_) => Local::Useless,
        }
    }
}

/// Resolves an address to at least one. A name may resolve to several hosts; the handshake shows which is the peer.
async fn resolve(target: &Target, address: &Address) -> std::io::Result<Vec<Address>> {
    if address.name().is_none() {
        return Ok(vec![address.clone()]);
    }
    let found = tokio::time::timeout(target.options.connect_timeout, target.names.find(address)).await;
    let found = found.map_err(|_| resolver::no_answer())??;
    if found.is_empty() {
        return Err(std::io::Error::new(ErrorKind::NotFound, "the name has no address"));
    }
    Ok(found.into_iter().map(Address::from).collect())
}

/// Where a peer may be whose name does not lead to it.
async fn guesses(target: &Target) -> Vec<Address> {
    let Expect::Exactly(server) = target.expected else { return Vec::new() };
    let Some(named) = target.addresses.iter().find(|address| address.name().is_some()) else { return Vec::new() };
    let with_port = |ip: IpAddr| Address::from(SocketAddr::new(ip, named.port()));
    target.identity.directory().locate(server).await.into_iter().map(with_port).collect()
}

/// The result of trying the local socket.
enum Local {
    Up(Box<Connection>),
    /// No process listens on it.
    Absent,
    /// It is disabled, or its listener is unusable.
    Useless,
}

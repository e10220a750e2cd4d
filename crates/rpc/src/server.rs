//! The RPC server: a listening socket, its connections, and graceful shutdown.

use crate::admission::{Admission, AttemptFate, Origin, Surge};
use crate::bounds::Bounds;
use crate::connection::{Connection, Side};
use crate::error::ConnectError;
use crate::handler::Handler;
use crate::identity::Identity;
use crate::listen::{Accepted, Listeners};
use crate::local;
use crate::options::{HELLO_TIMEOUT, SLOW_HEARTBEAT, beat_of};
use crate::role::Role;
use crate::shared::Shared;
use crate::stream::{Address, Transport};
use crate::table::End;
use holdfast_wire::credential::{CONNECTIONS_MAX, Caller, CredentialId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

/// Connection options of a [`Server`].
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Per connection, the maximum bytes of our own calls in flight, and of queued one-way messages. Reading pauses at
    /// twice this many bytes of unanswered requests or unsent responses. Default: 64 MiB.
    pub bytes_max: u64,
    /// Listen on a Unix socket, too, for callers on this host. Default: false.
    pub local: bool,
    /// A heartbeat is sent after this long without a frame, or up to 500 ms later. Default: 1.5 s.
    pub heartbeat: Duration,
    /// A connection is closed after this long without receiving anything. Default: 5 s.
    pub idle_timeout: Duration,
    /// Timeout of the handshake and the hello. Default: 5 s.
    pub hello_timeout: Duration,
    /// Maximum concurrent handshakes from servers' addresses, and as many from other addresses and on the local socket.
    /// Further attempts wait. Default: 128.
    pub strangers_max: usize,
    /// Maximum connections; further ones are closed immediately. Default: 16,384.
    pub connections_max: usize,
    /// Maximum connections of one issued credential; further ones are closed after the hello. Default: 4,096.
    pub credential_connections_max: usize,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            bytes_max: 64 << 20,
            local: false,
            heartbeat: SLOW_HEARTBEAT,
            idle_timeout: Duration::from_secs(5),
            hello_timeout: HELLO_TIMEOUT,
            strangers_max: 128,
            connections_max: 16_384,
            credential_connections_max: CONNECTIONS_MAX,
        }
    }
}

/// A listening server. Dropping it closes everything immediately; [`Self::shutdown`] sends pending responses first.
#[derive(Debug)]
pub struct Server {
    address: Address,
    stop: watch::Sender<Option<Duration>>,
    task: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens on `address` (port 0 picks a free port) and passes incoming requests to `handler`.
    ///
    /// # Errors
    /// [`ConnectError`] if the address cannot be resolved or bound.
    pub fn bind(
        transport: Transport,
        address: &Address,
        identity: Identity,
        handler: Arc<dyn Handler>,
        options: ServerOptions,
    ) -> Pin<Box<dyn Future<Output = Result<Self, ConnectError>> + Send + '_>> {
        // Boxed, so that the future is compiled once here and not in every calling crate.
        Box::pin(Self::listen(transport, address, identity, handler, options))
    }

    async fn listen(
        transport: Transport,
        address: &Address,
        identity: Identity,
        handler: Arc<dyn Handler>,
        options: ServerOptions,
    ) -> Result<Self, ConnectError> {
        let (listener, address) = Listeners::bind(&identity, transport, address).await?;
        tracing::debug!(%address, %transport, "listening");
        let local = if options.local { local::listen(&identity, address.port()) } else { None };
        let (stop, stopped) = watch::channel(None);
        let host = Arc::new(Host { identity, handler, options, open: Mutex::default() });
        let task = tokio::spawn(accept(listener, local, host, stopped));
        Ok(Self { address, stop, task: Some(task) })
    }

    /// Returns the bound address, with the actual port.
    pub fn local_address(&self) -> &Address {
        &self.address
    }

    /// Stops listening and refuses new requests. Waits up to `grace` for the requests in flight, then closes all
    /// connections and waits for their tasks.
    pub async fn shutdown(mut self, grace: Duration) {
        self.stop.send_replace(Some(grace));
        if let Some(task) = self.task.take() {
            // A panic of the accepting task was logged where it happened.
            let _ = task.await;
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            // Aborting the task also aborts its connections.
            task.abort();
        }
    }
}

/// What all connections of a server share.
struct Host {
    identity: Identity,
    handler: Arc<dyn Handler>,
    options: ServerOptions,
    open: Mutex<Open>,
}

/// All open connections, including those still in the handshake.
#[derive(Default)]
struct Open {
    connections: BTreeMap<u64, Arc<Shared>>,
    /// The connections of each issued credential.
    issued: BTreeMap<CredentialId, BTreeSet<u64>>,
    draining: bool,
}

/// Accepts the next connection on the local socket. Never returns if there is no such socket.
async fn accept_local(listener: Option<&UnixListener>) -> io::Result<Option<Accepted>> {
    match listener {
        Some(listener) => listener.accept().await.map(|(stream, _)| Some(Accepted::Local(stream))),
        None => std::future::pending().await,
    }
}

async fn accept(
    listener: Listeners,
    local: Option<UnixListener>,
    host: Arc<Host>,
    mut stopped: watch::Receiver<Option<Duration>>,
) {
    let mut connections = JoinSet::new();
    let mut admission = Admission::<Accepted>::new(host.options.strangers_max);
    let mut surge = Surge::default();
    let (ended, mut endings) = mpsc::unbounded_channel();
    let grace = loop {
        while let Some(verdict) = admission.pop(Instant::now()) {
            match verdict {
                AttemptFate::Stale(accepted) => tracing::debug!(remote = accepted.remote(), "refused a stale attempt"),
                AttemptFate::Begin(origin, accepted) if connections.len() >= host.options.connections_max => {
                    tracing::warn!(remote = accepted.remote(), "too many connections; closing this one");
                    admission.ended(origin);
                }
                AttemptFate::Begin(origin, accepted) => {
                    connections.spawn(host.clone().receive(accepted, Permit { origin, ended: ended.clone() }));
                }
            }
        }
        // quinn's `accept` never yields while it has attempts, and Raft may share this thread.
        tokio::task::coop::consume_budget().await;
        let accepted = async {
            tokio::select! {
                accepted = listener.accept() => accepted,
                accepted = accept_local(local.as_ref()) => accepted,
            }
        };
        tokio::select! {
            accepted = accepted => match accepted {
                Ok(Some(accepted)) => {
                    let now = Instant::now();
                    if accepted.is_unconfirmed() && surge.arrived(now) {
                        accepted.put_off();
                    } else if let Err(surplus) = admission.push(now, accepted.origin(&host.identity), accepted) {
                        surplus.put_off();
                    }
                }
                Ok(None) => break Duration::ZERO,
                Err(error) => {
                    // Probably out of file descriptors. Wait for other connections to close.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(origin) = endings.recv() => admission.ended(origin),
            Some(_) = connections.join_next() => {}
            _ = stopped.changed() => break stopped.borrow().unwrap_or_default(),
        }
    };
    drop((local, admission));
    host.drain();
    let all = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(grace, all).await.is_err() {
        connections.shutdown().await;
    }
    listener.close().await;
}

/// Counts as a handshake in flight until it is dropped.
struct Permit {
    origin: Origin,
    ended: mpsc::UnboundedSender<Origin>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        // A server that has stopped counts no handshakes.
        let _ = self.ended.send(self.origin);
    }
}

/// Unregisters and closes a connection, even if its task is cancelled.
struct Entry {
    host: Arc<Host>,
    shared: Arc<Shared>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.host.leave(&self.shared);
        self.shared.close(&End::Closed("the connection ended".into()));
    }
}

/// The issued credential at the other end, once the hello has named one.
fn issued(shared: &Shared) -> Option<CredentialId> {
    if let Caller::Issued(id) = shared.peer()?.caller() { Some(id) } else { None }
}

impl Host {
    fn enter(&self, shared: &Arc<Shared>) {
        let mut open = self.open.lock();
        open.connections.insert(shared.id(), shared.clone());
        if open.draining {
            shared.drain();
        }
    }

    /// Counts a connection against its credential's limit. Returns false if that is reached, or if only the last eighth
    /// of all connections is left: clients must not keep servers and `admin-1` out.
    fn admit(&self, shared: &Shared) -> bool {
        let mut open = self.open.lock();
        let all = self.options.connections_max;
        if shared.peer().is_some_and(|peer| peer.role == Role::Client) && open.connections.len() > all - all / 8 {
            return false;
        }
        let Some(id) = issued(shared) else { return true };
        let own = open.issued.entry(id).or_default();
        own.len() < self.options.credential_connections_max && own.insert(shared.id())
    }

    fn leave(&self, shared: &Shared) {
        let credential = issued(shared);
        let mut open = self.open.lock();
        open.connections.remove(&shared.id());
        if let Some(id) = credential
            && open.issued.get_mut(&id).is_some_and(|own| own.remove(&shared.id()) && own.is_empty())
        {
            open.issued.remove(&id);
        }
    }

    fn drain(&self) {
        let mut open = self.open.lock();
        open.draining = true;
        for shared in open.connections.values() {
            shared.drain();
        }
    }

    async fn receive(self: Arc<Self>, accepted: Accepted, permit: Permit) {
        if accepted.is_abandoned() {
            return;
        }
        let remote = accepted.remote();
        tracing::debug!(remote, "handshake began");
        let source = accepted.source();
        let bounds = Bounds {
            bytes_max: self.options.bytes_max,
            heartbeat: self.options.heartbeat,
            beat: beat_of(self.options.heartbeat),
            idle_timeout: self.options.idle_timeout,
        };
        let units = Shared::semaphore(&bounds);
        let name: Arc<str> = remote.as_str().into();
        let shared = Shared::new(self.identity.clone(), name, bounds, units, Arc::new(AtomicU64::new(0)));
        self.enter(&shared);
        let _entry = Entry { host: self.clone(), shared: shared.clone() };
        let admit = async {
            let stream = accepted.admit(&self.identity).await?;
            Connection::introduce(stream, shared.clone(), Side::Answered).await
        };
        let timeout = self.options.hello_timeout;
        let admitted = tokio::time::timeout(timeout, admit).await.unwrap_or(Err(ConnectError::Timeout(timeout)));
        drop(permit);
        match admitted {
            Err(ConnectError::Incompatible(builds)) => tracing::warn!(remote, "incompatible peer: {builds}"),
            Err(error) => tracing::info!(remote, %error, "handshake failed"),
            Ok(_) if !self.admit(&shared) => {
                tracing::warn!(remote, "clients, or this credential, have too many connections; closing this one");
            }
            Ok(connection) => {
                tracing::debug!(remote, "handshake succeeded");
                self.identity.directory().accepted(shared.peer(), source);
                connection.run(Some(&*self.handler), |end| shared.close(&end)).await;
            }
        }
    }
}

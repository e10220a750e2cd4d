//! The client's transport: a trait, so that tests need no sockets, and its implementation over `holdfast-rpc`.

use crate::cluster_file::ClusterFile;
use crate::message::Trouble;
use crate::metadata_peers::MetadataPeers;
use crate::paths::PathWatch;
use bytes::Bytes;
use holdfast_client_core::{ChunkCall, ChunkReply, Failure, Replica};
use holdfast_rpc::chunks::{self, Caller, Outgoing};
use holdfast_rpc::files::Files;
use holdfast_rpc::renewal::Renewal;
use holdfast_rpc::{
    Address, Delay, Expect, Identity, Peer, PeerIdentity, PeerOptions, Refusal, Request, Role, RpcError, TraceContext,
};
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::build::Build;
use holdfast_wire::chunk::{self, ChunkAnswer, ChunkOp, ChunkRequest};
use holdfast_wire::control::ControlMessage;
use holdfast_wire::envelope::{self, Enclosed};
use holdfast_wire::kind::Kind;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::{self, Answer, Envelope, MetadataError};
use holdfast_wire::namespace;
use holdfast_wire::reach::PathReport;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// Most connections to one storage node: enough that a large write does not hold up a small read.
const STORAGE_LANES: usize = 3;
/// A connection to a storage node is closed after this long without a call. That outlasts the pauses of a program that
/// syncs every 30 s, and costs any other one handshake a minute at most.
const STORAGE_UNUSED_MAX: Duration = Duration::from_mins(1);
/// Maximum bytes in flight per connection.
const STORAGE_LANE_BYTES: u64 = 32 << 20;
/// Delay before an immediate failure is reported, which prevents tight retry loops.
const FAILURE_PAUSE: Duration = Duration::from_millis(5);
/// Deadline of a report on paths. The next one replaces it.
const REPORT_DEADLINE: Duration = Duration::from_secs(1);
/// Deadline of the call that opens a connection. The connection attempt outlives it.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);

/// A boxed future.
pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A callback for an answer. It runs once, on any thread, and must not block.
pub(crate) type Then<T> = Box<dyn FnOnce(Outcome<T>) + Send>;

/// A request to a storage node, and the callback for its answer.
pub(crate) struct ChunkSend {
    pub call: ChunkCall,
    pub timeout: Duration,
    pub trace: TraceContext,
    pub then: Then<ChunkReply>,
}

/// A server of the cluster.
#[derive(Clone, Debug)]
pub enum Member {
    Metadata(ServerId),
    /// A storage node, and its `HOST:PORT`.
    Storage(NodeId, String),
}

/// The result of a request, and what else the transport has learned.
#[derive(Clone)]
pub(crate) struct Outcome<T> {
    pub result: Result<T, Failure>,
    /// The server's report of where the time went.
    pub delay: Option<Delay>,
    /// Set if the core will have to send the request again.
    pub trouble: Option<Trouble>,
}

impl<T> Outcome<T> {
    fn untimed(result: Result<T, Failure>) -> Self {
        Self { delay: None, trouble: result.as_ref().err().map(|failure| Trouble::of(*failure)), result }
    }

    /// The outcome of an RPC error, after the delay of [`failed`].
    async fn failed(error: &RpcError) -> Self {
        let failure = failed(error).await;
        let trouble = match (failure, error) {
            (Failure::Unreachable, RpcError::Unreachable { source, .. }) => Trouble::Unreachable(source.to_string()),
            (Failure::Unreachable, other) => Trouble::Unreachable(other.to_string()),
            (failure, _) => Trouble::of(failure),
        };
        Self { result: Err(failure), delay: None, trouble: Some(trouble) }
    }
}

impl From<Result<Answer, Failure>> for Outcome<Answer> {
    fn from(result: Result<Answer, Failure>) -> Self {
        let trouble = match result.as_ref().map(|answer| &answer.result) {
            Err(failure) => Some(Trouble::of(*failure)),
            Ok(Err(MetadataError::NotLeader { hint })) => Some(Trouble::NotLeader(*hint)),
            Ok(Err(MetadataError::Unavailable { reason })) => Some(Trouble::Refused(reason.clone())),
            Ok(Err(error @ MetadataError::Backpressure)) => Some(Trouble::Refused(error.to_string())),
            Ok(Ok(metadata::Response::Outcome(namespace::Outcome::Aborted))) => Some(Trouble::Aborted),
            Ok(_) => None,
        };
        Self { result, delay: None, trouble }
    }
}

/// Sends requests and waits for their answers, at most for `timeout`.
pub(crate) trait Transport: Send + Sync + 'static {
    /// Connects to a metadata server, unless it is connected. Resolves to whether it is connected now.
    fn connect(&self, _server: ServerId) -> Boxed<bool> {
        Box::pin(std::future::ready(true))
    }
    /// Sends a request to a metadata server.
    fn metadata(&self, server: ServerId, envelope: Envelope, timeout: Duration) -> Boxed<Result<Answer, Failure>>;
    /// Sends an admin request to a metadata server.
    fn admin(&self, server: ServerId, request: AdminRequest, timeout: Duration) -> Boxed<Result<AdminAnswer, Failure>>;
    /// Sends an admin request to a storage node.
    fn admin_storage(
        &self,
        node: NodeId,
        address: &str,
        request: AdminRequest,
        timeout: Duration,
    ) -> Boxed<Result<AdminAnswer, Failure>>;
    /// Sends a chunk request that belongs to no session, and whose answer has no data.
    fn chunk(
        &self,
        _: NodeId,
        _address: &str,
        _: &ChunkRequest,
        _payload: Bytes,
        _: Duration,
    ) -> Boxed<Option<ChunkAnswer>> {
        Box::pin(async { None })
    }
    /// Adds metadata servers. A known server keeps its address from the cluster file, because the client may reach it
    /// at a different address than the other servers do.
    fn learn(&self, servers: &BTreeMap<ServerId, String>);
    /// Follows the storage nodes and the feature level of the map.
    fn learn_nodes(&self, _update: &MapUpdate) {}
    /// The known metadata servers.
    fn servers(&self) -> Vec<ServerId> {
        Vec::new()
    }
    /// The build of a server, while it is connected.
    fn build_of(&self, _member: &Member) -> Option<Build> {
        None
    }

    /// Like [`Transport::metadata`], but avoids spawning a task if it can: waking one costs as much as the request.
    fn metadata_then(
        &self,
        runtime: &Handle,
        server: ServerId,
        envelope: Envelope,
        timeout: Duration,
        _trace: TraceContext,
        then: Then<Answer>,
    ) {
        let answer = self.metadata(server, envelope, timeout);
        runtime.spawn(async move { then(answer.await.into()) });
    }

    /// Sends the requests of one step to storage nodes. Computes the payloads' checksums and verifies the replies'.
    /// Small writes to one group may share a call, and so may prefetches from one node.
    fn chunks_then(&self, runtime: &Handle, sends: Vec<ChunkSend>);
}

/// Prepares connections to a cluster, and follows its certificate authority until the transport is dropped. Must be called within a tokio runtime.
/// A connection to a metadata server is closed once it has been unused for `unused_max`.
///
/// # Errors
/// A description of the problem with the certificate, key or addresses.
pub(crate) fn connect(cluster: &ClusterFile, unused_max: Option<Duration>) -> Result<Box<dyn Transport>, String> {
    let tls = &cluster.tls;
    let renewal =
        Renewal::of_client(Files::new(&tls.certificate, &tls.key, &tls.authority)).map_err(|e| e.to_string())?;
    let identity = renewal.identity().clone();
    if identity.cluster() != cluster.cluster {
        return Err(format!(
            "the certificate is for cluster {}, but the cluster file is for {}",
            identity.cluster(),
            cluster.cluster
        ));
    }
    let runtime = Handle::current();
    let metadata = Arc::new(MetadataPeers::new(identity.clone(), runtime.clone(), unused_max));
    let servers = Arc::clone(&metadata);
    let paths = PathWatch::new(identity.clone(), Box::new(move |report| report_paths(&servers, report)));
    let sockets = Sockets { identity, metadata, paths, storage: Mutex::default(), runtime };
    cluster.metadata.iter().try_for_each(|server| sockets.metadata.add(server.server(), &server.address))?;
    let servers = Arc::downgrade(&sockets.metadata);
    let peers = move || Some(servers.upgrade()?.all());
    sockets.runtime.spawn(renewal.run(peers));
    Ok(Box::new(sockets))
}

/// Sends a report to each connected server, without waiting for answers.
fn report_paths(servers: &MetadataPeers, report: PathReport) {
    let message = AdminRequest::ReportPaths(report).encode();
    for peer in servers.all().iter().filter(|peer| peer.build().is_some()) {
        peer.call_then(Kind::Admin as u16, message.clone(), Bytes::new(), REPORT_DEADLINE, drop);
    }
}

/// QUIC to metadata servers, TCP with TLS to storage nodes.
struct Sockets {
    identity: Identity,
    metadata: Arc<MetadataPeers>,
    paths: Arc<PathWatch>,
    storage: Mutex<BTreeMap<NodeId, (String, Peer)>>,
    runtime: Handle,
}

impl Sockets {
    /// The connections to a node. They are replaced when the map gives the node a new address.
    fn storage(&self, node: NodeId, address: &str) -> Result<Peer, Failure> {
        let mut storage = self.storage.lock();
        if let Some((known, peer)) = storage.get(&node)
            && known == address
        {
            return Ok(peer.clone());
        }
        let parsed: Address = address.parse().map_err(|error: holdfast_rpc::ConnectError| {
            tracing::warn!(%node, %error, "a storage node's address is invalid");
            Failure::Unreachable
        })?;
        let expected = Expect::Exactly(PeerIdentity { role: Role::Storage, id: node.get() });
        let options = PeerOptions {
            lanes: STORAGE_LANES,
            close_unused_after: Some(STORAGE_UNUSED_MAX),
            local: true,
            bytes_max: STORAGE_LANE_BYTES,
            ..PeerOptions::quiet()
        };
        let peer = Peer::new(self.identity.clone(), holdfast_rpc::Transport::Tls, vec![parsed], expected, options);
        storage.insert(node, (address.to_owned(), peer.clone()));
        Ok(peer)
    }

    fn control<A: ControlMessage + 'static>(
        &self,
        server: ServerId,
        kind: Kind,
        message: Bytes,
        timeout: Duration,
    ) -> Boxed<Result<A, Failure>> {
        let servers = Arc::clone(&self.metadata);
        Box::pin(async move {
            let peer = servers.get(server).ok_or(Failure::Unreachable)?;
            // Other requests are repeated, at other servers too.
            if kind == Kind::Admin {
                peer.until_looked_up().await;
            }
            let answer = match peer.call(kind as u16, message, Bytes::new(), timeout).await {
                Ok(answer) => answer,
                Err(error) => return Err(failed(&error).await),
            };
            servers.receive(server, &answer)
        })
    }
}

/// Verifies the checksums of a storage node's answer.
fn check(request: &ChunkRequest, message: ChunkAnswer, payload: Bytes, delay: Option<Delay>) -> Outcome<ChunkReply> {
    use chunk::Refusal::{NotPrimary, NotServing, OldMap, WrongEpoch};
    let trouble = match &message {
        ChunkAnswer::Refused(refusal @ (WrongEpoch { .. } | NotPrimary | OldMap { .. } | NotServing { .. })) => {
            Some(Trouble::Refused(refusal.to_string()))
        }
        _ => None,
    };
    Outcome { result: Ok(ChunkReply::check(request, message, payload)), delay, trouble }
}

/// Reports an unreachable peer after the same delay as [`failed`].
fn fail_later<T: 'static>(runtime: &Handle, then: Then<T>) {
    runtime.spawn(async move {
        tokio::time::sleep(FAILURE_PAUSE).await;
        then(Outcome::untimed(Err(Failure::Unreachable)));
    });
}

/// Converts an RPC error for the core. If the core retries, it uses the same sequence number.
async fn failed(error: &RpcError) -> Failure {
    tracing::debug!(%error, "request failed");
    let failure = match error {
        RpcError::Deadline { .. } => return Failure::TimedOut,
        RpcError::Refused { refusal: Refusal::Unsupported, .. } => Failure::Unsupported,
        RpcError::Unreachable { .. } => error.incompatible().map_or(Failure::Unreachable, Failure::Incompatible),
        RpcError::Closed { .. } | RpcError::Full { .. } | RpcError::TooLarge(_) | RpcError::Refused { .. } => {
            Failure::Unreachable
        }
    };
    tokio::time::sleep(FAILURE_PAUSE).await;
    failure
}

impl Transport for Sockets {
    fn connect(&self, server: ServerId) -> Boxed<bool> {
        let peer = self.metadata.get(server);
        Box::pin(async move {
            let Some(peer) = peer else { return false };
            if peer.link().is_none() {
                // A call opens the connection, even if the server is too old to answer a probe.
                let _ = peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), PROBE_DEADLINE).await;
            }
            peer.link().is_some()
        })
    }

    fn servers(&self) -> Vec<ServerId> {
        self.metadata.ids()
    }

    fn build_of(&self, member: &Member) -> Option<Build> {
        match member {
            Member::Metadata(server) => self.metadata.get(*server)?.build(),
            Member::Storage(node, address) => self.storage(*node, address).ok()?.build(),
        }
    }

    fn learn_nodes(&self, update: &MapUpdate) {
        self.paths.learn(update);
    }

    fn learn(&self, servers: &BTreeMap<ServerId, String>) {
        for (server, address) in servers {
            self.metadata.learn(*server, address);
        }
    }

    fn metadata(&self, server: ServerId, envelope: Envelope, timeout: Duration) -> Boxed<Result<Answer, Failure>> {
        self.control(server, Kind::Metadata, envelope.encode(), timeout)
    }

    fn admin(&self, server: ServerId, request: AdminRequest, timeout: Duration) -> Boxed<Result<AdminAnswer, Failure>> {
        self.control(server, Kind::Admin, request.encode(), timeout)
    }

    fn admin_storage(
        &self,
        node: NodeId,
        address: &str,
        request: AdminRequest,
        timeout: Duration,
    ) -> Boxed<Result<AdminAnswer, Failure>> {
        let peer = self.storage(node, address);
        Box::pin(async move {
            let peer = peer?;
            peer.until_looked_up().await;
            let answer = match peer.call(Kind::Admin as u16, request.encode(), Bytes::new(), timeout).await {
                Ok(answer) => answer,
                Err(error) => return Err(failed(&error).await),
            };
            AdminAnswer::decode(&answer.message).map_err(|error| {
                tracing::warn!(%node, %error, "cannot decode a reply");
                Failure::Malformed
            })
        })
    }

    fn chunk(
        &self,
        node: NodeId,
        address: &str,
        request: &ChunkRequest,
        payload: Bytes,
        timeout: Duration,
    ) -> Boxed<Option<ChunkAnswer>> {
        let peer = self.storage(node, address);
        let message = holdfast_wire::codec::encode(request);
        Box::pin(async move {
            let peer = peer.ok()?;
            peer.until_looked_up().await;
            let answer = peer.call(Kind::Chunk as u16, message, payload, timeout).await.ok()?;
            holdfast_wire::codec::decode(&answer.message).ok()
        })
    }

    fn metadata_then(
        &self,
        runtime: &Handle,
        server: ServerId,
        envelope: Envelope,
        timeout: Duration,
        trace: TraceContext,
        then: Then<Answer>,
    ) {
        let Some(peer) = self.metadata.get(server) else { return fail_later(runtime, then) };
        let runtime = runtime.clone();
        let servers = Arc::clone(&self.metadata);
        let kind = Kind::Metadata as u16;
        let message = envelope.encode();
        let request = Request { kind, message, payload: Bytes::new(), deadline: timeout, trace, lane: None };
        peer.request_then(request, move |answer| match answer {
            Ok(answer) => then(Outcome { delay: answer.delay, ..servers.receive::<Answer>(server, &answer).into() }),
            Err(error) => drop(runtime.spawn(async move { then(Outcome::failed(&error).await) })),
        });
    }

    fn chunks_then(&self, runtime: &Handle, sends: Vec<ChunkSend>) {
        let gathers = sends.len() > 1;
        let mut small = Vec::new();
        for ChunkSend { call, timeout, trace, then } in sends {
            let node = call.node;
            // The caller may be a FUSE thread, and new connections spawn tasks on the runtime.
            let entered = runtime.enter();
            let Ok(peer) = self.storage(node, &call.address) else {
                fail_later(runtime, then);
                continue;
            };
            drop(entered);
            let caller = ChunkCaller { node, paths: Arc::clone(&self.paths), runtime: runtime.clone(), then };
            let may_share =
                matches!(call.request().op, ChunkOp::Write { .. } | ChunkOp::Patch { .. }) || call.is_prefetch;
            // An envelope has the shortest timeout of its requests, and a read's depends on the node's role.
            let key = (node, call.route.is_some_and(|route| route.replica == Replica::Member));
            let (request, pieces) = call.seal();
            let enclosed = Enclosed::new(request, pieces.iter().map(Bytes::len).sum(), trace);
            let one = Outgoing { enclosed, pieces, timeout, caller };
            if gathers && may_share && one.enclosed.fits() {
                small.push((peer, key, one));
            } else {
                chunks::send(&peer, [one]);
            }
        }
        for call in envelope::pack(small, |(_, key, one)| (*key, &one.enclosed)) {
            let Some(peer) = call.first().map(|(peer, ..)| peer.clone()) else { continue };
            chunks::send(&peer, call.into_iter().map(|(.., one)| one));
        }
    }
}

/// Turns the outcome of a request to a storage node into the core's terms.
struct ChunkCaller {
    node: NodeId,
    paths: Arc<PathWatch>,
    runtime: Handle,
    then: Then<ChunkReply>,
}

impl Caller for ChunkCaller {
    fn answered(self, request: &ChunkRequest, answer: ChunkAnswer, payload: Bytes, delay: Option<Delay>) {
        (self.then)(check(request, answer, payload, delay));
    }

    fn malformed(self, error: &dyn std::error::Error) {
        tracing::warn!(node = %self.node, %error, "cannot decode a reply");
        (self.then)(Outcome::untimed(Err(Failure::Malformed)));
    }

    fn failed(callers: Vec<Self>, error: RpcError) {
        let Some(first) = callers.first() else { return };
        let node = first.node;
        let paths = Arc::clone(&first.paths);
        let runtime = first.runtime.clone();
        runtime.spawn(async move {
            paths.suspect(node);
            let failed = Outcome::<ChunkReply>::failed(&error).await;
            for caller in callers {
                (caller.then)(failed.clone());
            }
        });
    }
}

//! Connections to the other metadata servers, and to storage nodes for chunk deletes and truncations.

use bytes::Bytes;
use holdfast_metadata_core::{ChunkFailure, Input};
use holdfast_rpc::chunks::{self, Caller, Outgoing};
use holdfast_rpc::{
    Address, Delay, Handler, Identity, Peer, PeerIdentity, PeerOptions, Role, RpcError, TraceContext, Transport,
};
use holdfast_types::{NodeId, ServerId};
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::codec;
use holdfast_wire::envelope::{self, Enclosed};
use holdfast_wire::kind::Kind;
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::referral::Referral;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The deadline of the metadata service's requests to storage nodes.
const CHUNK_DEADLINE: Duration = Duration::from_secs(10);

/// The deadline of a call that checks whether a server still runs. One such call is made in that time.
const CHECK_DEADLINE: Duration = Duration::from_millis(200);

/// Takes the outcome of a chunk request, or the news of a server's exit.
pub type Deliver = Arc<dyn Fn(Input) + Send + Sync>;

/// A request of the core to a storage node.
pub struct ChunkJob {
    id: u64,
    node: NodeId,
    address: String,
    enclosed: Enclosed,
}

impl ChunkJob {
    /// `id` returns to the core with the answer.
    pub fn new(id: u64, node: NodeId, address: String, request: ChunkRequest) -> Self {
        Self { id, node, address, enclosed: Enclosed::new(request, 0, TraceContext::default()) }
    }
}

/// This server's outgoing connections.
pub struct Peers {
    identity: Identity,
    servers: BTreeMap<ServerId, Peer>,
    /// The members' addresses in the map. This server's configuration may have other ones.
    listed: Vec<(ServerId, String)>,
    /// Removed servers and their last addresses.
    gone: Vec<(ServerId, String)>,
    /// When each server was last checked.
    checked: BTreeMap<ServerId, Instant>,
    storage: BTreeMap<NodeId, (String, Peer)>,
    deliver: Deliver,
    runtime: tokio::runtime::Handle,
}

impl Peers {
    /// Prepares connections to the other servers. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// A message that names the invalid address.
    pub fn new(
        identity: Identity,
        servers: impl Iterator<Item = (ServerId, String)>,
        deliver: Deliver,
    ) -> Result<Self, String> {
        let mut peers = Self {
            identity,
            servers: BTreeMap::new(),
            listed: Vec::new(),
            gone: Vec::new(),
            checked: BTreeMap::new(),
            storage: BTreeMap::new(),
            deliver,
            runtime: tokio::runtime::Handle::current(),
        };
        for (id, address) in servers {
            peers.add(id, &address, true)?;
        }
        Ok(peers)
    }

    /// Applies a membership change.
    pub fn update(&mut self, servers: &[(ServerId, String)], gone: Vec<(ServerId, String)>) {
        self.servers.retain(|id, _| servers.iter().any(|(other, _)| other == id));
        self.listed = servers.to_vec();
        self.gone = gone;
        for (id, address) in servers {
            if let Err(error) = self.add(*id, address, true) {
                tracing::warn!(error, "a metadata server is unreachable");
            }
        }
    }

    fn add(&mut self, id: ServerId, address: &str, keep_connected: bool) -> Result<(), String> {
        // A server that is already known keeps its configured address.
        if self.servers.contains_key(&id) || id == ServerId(self.identity.me().id) {
            return Ok(());
        }
        let parsed: Address = address.parse().map_err(|error| format!("metadata server {}: {error}", id.0))?;
        // Raft retries by itself. A short backoff finds a restarted peer quickly.
        let options = PeerOptions {
            keep_connected,
            local: true,
            pause_most: Duration::from_millis(50),
            handler: Some(Arc::new(ExitReporter { server: id, deliver: Arc::clone(&self.deliver) })),
            ..PeerOptions::default()
        };
        let expected = Some(PeerIdentity { role: Role::Metadata, id: id.0 });
        let _guard = self.runtime.enter();
        let peer = Peer::new(self.identity.clone(), Transport::Quic, vec![parsed], expected, options);
        self.servers.insert(id, peer);
        Ok(())
    }

    /// Calls a silent server. If it has exited, the connection then closes, and the next attempt finds its port closed.
    pub fn check(&mut self, server: ServerId) {
        if self.checked.get(&server).is_none_or(|at| at.elapsed() >= CHECK_DEADLINE)
            && let Some(peer) = self.servers.get(&server)
        {
            self.checked.insert(server, Instant::now());
            peer.call_then(Kind::Probe as u16, Bytes::new(), Bytes::new(), CHECK_DEADLINE, drop);
        }
    }

    /// What a caller needs to reach a member.
    pub fn referral_to(&self, leader: ServerId) -> Option<Referral> {
        let (_, address) = self.listed.iter().find(|(id, _)| *id == leader)?;
        Some(Referral { leader, address: address.clone() })
    }

    /// The connections to the other members.
    pub fn members(&self) -> Vec<(ServerId, Peer)> {
        let is_member = |id: &ServerId| self.gone.iter().all(|(gone, _)| gone != id);
        self.servers.iter().filter(|(id, _)| is_member(id)).map(|(id, peer)| (*id, peer.clone())).collect()
    }

    /// Sends a message to another server. If it is lost, the core resends it or sends a newer one.
    pub fn send(&mut self, to: ServerId, message: &PeerMessage, header: TraceContext) {
        // A removed server may not know it yet. Connect to tell it, but do not keep the connection up.
        if !self.servers.contains_key(&to)
            && let Some((_, address)) = self.gone.iter().find(|(id, _)| *id == to).cloned()
            && let Err(error) = self.add(to, &address, false)
        {
            tracing::debug!(%to, error, "a removed metadata server is unreachable");
        }
        if let Some(peer) = self.servers.get(&to)
            && let Err(error) = peer.cast_traced(Kind::Peer as u16, codec::encode(message), Bytes::new(), header)
        {
            tracing::trace!(%to, %error, "message to peer dropped");
        }
    }

    /// Sends requests to storage nodes, each batch in one call. Every answer becomes an input.
    pub fn chunks(&mut self, jobs: Vec<ChunkJob>) {
        // Only the requests of a batch share a floor.
        for call in envelope::pack(jobs, |job| (job.enclosed.request.floor, &job.enclosed)) {
            let Some(first) = call.first() else { continue };
            let peer = self.storage_peer(first.node, &first.address);
            let call = call.into_iter().map(|ChunkJob { id, enclosed, .. }| {
                let caller = JobCaller { job: id, deliver: Arc::clone(&self.deliver) };
                Outgoing { enclosed, pieces: Vec::new(), timeout: CHUNK_DEADLINE, caller }
            });
            match peer {
                Ok(peer) => chunks::send(&peer, call),
                Err(reason) => {
                    for one in call {
                        one.caller.fail(reason.clone());
                    }
                }
            }
        }
    }

    fn storage_peer(&mut self, node: NodeId, address: &str) -> Result<Peer, String> {
        if let Some((known, peer)) = self.storage.get(&node)
            && known == address
        {
            return Ok(peer.clone());
        }
        let parsed: Address = address.parse().map_err(|error| format!("storage node {}: {error}", node.0))?;
        let expected = Some(PeerIdentity { role: Role::Storage, id: node.0 });
        let _guard = self.runtime.enter();
        let options = PeerOptions { local: true, ..PeerOptions::default() };
        let peer = Peer::new(self.identity.clone(), Transport::Tls, vec![parsed], expected, options);
        self.storage.insert(node, (address.to_owned(), peer.clone()));
        Ok(peer)
    }
}

/// Tells the core when a server's port is closed.
struct ExitReporter {
    server: ServerId,
    deliver: Deliver,
}

impl Handler for ExitReporter {
    fn refused(&self) {
        (self.deliver)(Input::ServerExited { server: self.server });
    }
}

/// Turns the outcome of a job's request into an input.
struct JobCaller {
    job: u64,
    deliver: Deliver,
}

impl JobCaller {
    fn fail(self, reason: String) {
        (self.deliver)(Input::ChunkDone { job: self.job, result: Err(ChunkFailure { reason }) });
    }
}

impl Caller for JobCaller {
    /// Each call has the whole of [`CHUNK_DEADLINE`].
    fn timeout_single(timeout: Duration, _elapsed: Duration) -> Duration {
        timeout
    }

    fn answered(self, _: &ChunkRequest, answer: ChunkAnswer, _: Bytes, _: Option<Delay>) {
        (self.deliver)(Input::ChunkDone { job: self.job, result: Ok(answer) });
    }

    fn malformed(self, error: &dyn std::error::Error) {
        self.fail(error.to_string());
    }

    fn failed(callers: Vec<Self>, error: RpcError) {
        for caller in callers {
            caller.fail(error.to_string());
        }
    }
}

//! A client's connections to the metadata servers.

use holdfast_client_core::Failure;
use holdfast_rpc::{Address, Expect, Identity, Peer, PeerIdentity, PeerOptions, Response, Role, Transport};
use holdfast_types::ServerId;
use holdfast_wire::control::ControlMessage;
use holdfast_wire::referral::Referral;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;

/// Maximum pause before redialling a metadata server. It is short because a request must wait for it to end before the
/// core tries another server. The core decides how often to retry.
const REDIAL_PAUSE: Duration = Duration::from_millis(50);
/// A mount always has a call at its leaders. It closes its other connections after this long, since their heartbeats
/// would wake it. That outlasts the pauses of a search for the leader, but not those of the polls for certificates,
/// which use every open connection.
pub(crate) const FOLLOWER_UNUSED_MAX: Duration = Duration::from_millis(1500);

/// The servers of the cluster file, and those that maps and referrals have named since.
pub(crate) struct MetadataPeers {
    identity: Identity,
    runtime: Handle,
    unused_max: Option<Duration>,
    peers: Mutex<BTreeMap<ServerId, Peer>>,
}

impl MetadataPeers {
    pub fn new(identity: Identity, runtime: Handle, unused_max: Option<Duration>) -> Self {
        Self { identity, runtime, unused_max, peers: Mutex::default() }
    }

    /// Adds a server, unless it is already known.
    pub fn add(&self, server: ServerId, address: &str) -> Result<(), String> {
        let mut peers = self.peers.lock();
        if peers.contains_key(&server) {
            return Ok(());
        }
        let parsed: Address = address.parse().map_err(|e: holdfast_rpc::ConnectError| e.to_string())?;
        let expected = Expect::Exactly(PeerIdentity { role: Role::Metadata, id: server.0 });
        let options = PeerOptions {
            local: true,
            pause_most: REDIAL_PAUSE,
            close_unused_after: self.unused_max,
            ..PeerOptions::quiet()
        };
        let _guard = self.runtime.enter();
        peers.insert(server, Peer::new(self.identity.clone(), Transport::Quic, vec![parsed], expected, options));
        Ok(())
    }

    /// Like [`Self::add`], for an address that a server has sent.
    pub fn learn(&self, server: ServerId, address: &str) {
        if let Err(error) = self.add(server, address) {
            tracing::warn!(%server, error, "a metadata server is unreachable");
        }
    }

    pub fn get(&self, server: ServerId) -> Option<Peer> {
        self.peers.lock().get(&server).cloned()
    }

    pub fn ids(&self) -> Vec<ServerId> {
        self.peers.lock().keys().copied().collect()
    }

    pub fn all(&self) -> Vec<Peer> {
        self.peers.lock().values().cloned().collect()
    }

    /// Decodes a server's answer, and adds the server that it refers to.
    pub fn receive<A: ControlMessage>(&self, server: ServerId, answer: &Response) -> Result<A, Failure> {
        if let Some(Referral { leader, address }) = Referral::from_payload(&answer.payload) {
            self.learn(leader, &address);
        }
        A::decode(&answer.message).map_err(|error| {
            tracing::warn!(%server, %error, "cannot decode a reply");
            Failure::Malformed
        })
    }
}

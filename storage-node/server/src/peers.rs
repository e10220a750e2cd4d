//! Connections to other storage nodes: one ordered, one-way stream to each.
//!
//! * The first message to a node opens the connection, which is reopened whenever it is lost.
//! * All slices share the streams. A group's messages keep their order, because one slice sends them all.
//! * A full queue closes the connection, so that a message is never dropped unnoticed.

use crate::inlet::Inlet;
use holdfast_rpc::{
    Address, CastError, Handler, Identity, Link, Peer, PeerIdentity, PeerOptions, Role, TraceContext, Transport,
};
use holdfast_storage_core::Input;
use holdfast_types::NodeId;
use holdfast_wire::codec;
use holdfast_wire::group::GroupMessage;
use holdfast_wire::kind::Kind;
use holdfast_wire::map::ClusterMap;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The most bytes queued for one node. Each group bounds what it sends; this bounds the sum over all groups.
const QUEUE_BYTES_MAX: u64 = 256 << 20;
/// Longest pause between attempts: a node that comes back should be found soon.
const PAUSE_MOST: Duration = Duration::from_millis(250);

/// Streams to other nodes.
pub(crate) struct Peers {
    identity: Identity,
    transport: Transport,
    table: RwLock<Table>,
    owner: Weak<dyn Inlet>,
    runtime: tokio::runtime::Handle,
}

#[derive(Default)]
struct Table {
    addresses: BTreeMap<NodeId, String>,
    streams: BTreeMap<NodeId, Stream>,
}

struct Stream {
    address: String,
    peer: Peer,
    /// Set when the stream is abandoned. Its later events are ignored.
    retired: Arc<AtomicBool>,
}

/// Tells the owner of connections made and lost.
struct Watcher {
    node: NodeId,
    retired: Arc<AtomicBool>,
    owner: Weak<dyn Inlet>,
}

impl Watcher {
    fn tell(&self, input: Input) {
        if !self.retired.load(Ordering::Acquire)
            && let Some(owner) = self.owner.upgrade()
        {
            owner.send(input);
        }
    }
}

impl Handler for Watcher {
    fn connected(&self, _: &PeerIdentity, _: &Link) {
        self.tell(Input::PeerConnected { node: self.node });
    }

    fn refused(&self) {
        self.tell(Input::PeerRefused { node: self.node });
    }

    fn disconnected(&self, _: &PeerIdentity, _: &Link) {
        self.tell(Input::PeerLost { node: self.node });
    }
}

impl Peers {
    /// Streams that end when the owner does. Must be called within a tokio runtime.
    pub fn new(identity: Identity, transport: Transport, owner: Weak<dyn Inlet>) -> Self {
        let runtime = tokio::runtime::Handle::current();
        Self { identity, transport, table: RwLock::default(), owner, runtime }
    }

    /// Updates the node addresses from the map, and abandons streams to outdated ones.
    pub fn learn(&self, map: &ClusterMap) {
        let mut table = self.table.write();
        table.addresses = map.nodes.values().map(|node| (node.id, node.address.clone())).collect();
        let moved = |node: &NodeId, stream: &Stream| table.addresses.get(node) != Some(&stream.address);
        let gone: Vec<NodeId> = table.streams.iter().filter(|(n, s)| moved(n, s)).map(|(n, _)| *n).collect();
        for node in gone {
            if let Some(stream) = table.streams.remove(&node) {
                stream.retired.store(true, Ordering::Release);
                // Tell the core here, because the retired stream's events are ignored.
                if let Some(owner) = self.owner.upgrade() {
                    owner.send(Input::PeerLost { node });
                }
            }
        }
    }

    /// Queues a message for a node. The first message for a node starts connecting to it. Messages are dropped while
    /// the connection is down.
    pub fn send(&self, to: NodeId, message: &GroupMessage, payload: bytes::Bytes, header: TraceContext) {
        let table = self.table.read();
        let Some(stream) = table.streams.get(&to) else {
            drop(table);
            return self.open(to);
        };
        if stream.peer.link().is_none() {
            return;
        }
        match stream.peer.cast_traced(Kind::Group as u16, codec::encode(message), payload, header) {
            Ok(()) | Err(CastError::NotConnected) => {}
            Err(error) => {
                tracing::warn!(%to, %error, "cannot queue a message for the peer; reconnecting");
                if let Some(link) = stream.peer.link() {
                    link.close();
                }
            }
        }
    }

    /// Starts to connect, unless another slice has just done so.
    fn open(&self, to: NodeId) {
        let mut table = self.table.write();
        let Some(address) = table.addresses.get(&to).filter(|_| !table.streams.contains_key(&to)).cloned() else {
            return;
        };
        let parsed: Address = match address.parse() {
            Ok(parsed) => parsed,
            Err(error) => return tracing::warn!(%to, %error, "the cluster map has an invalid address for this node"),
        };
        let retired = Arc::new(AtomicBool::new(false));
        let watcher = Watcher { node: to, retired: Arc::clone(&retired), owner: Weak::clone(&self.owner) };
        let options = PeerOptions {
            local: true,
            keep_connected: true,
            pause_most: PAUSE_MOST,
            bytes_max: QUEUE_BYTES_MAX,
            handler: Some(Arc::new(watcher)),
            ..PeerOptions::default()
        };
        let expected = Some(PeerIdentity { role: Role::Storage, id: to.0 });
        let _runtime = self.runtime.enter();
        let peer = Peer::new(self.identity.clone(), self.transport, vec![parsed], expected, options);
        table.streams.insert(to, Stream { address, peer, retired });
    }

    /// Ends all streams.
    pub fn close(&self) {
        let streams = std::mem::take(&mut self.table.write().streams);
        for stream in streams.into_values() {
            stream.retired.store(true, Ordering::Release);
        }
    }
}

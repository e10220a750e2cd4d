//! Finds a server whose name no longer resolves to it, although it still runs. Kubernetes, for example, removes the
//! names of all pods on a node that it has given up.
//!
//! Each process records where it last saw each server, and asks the metadata servers that it is connected to.
//!
//! Invariants:
//! * These addresses are dialled only after the name has failed.
//! * An address is only a guess. The handshake proves the server's identity, so a wrong guess costs only time.
//! * A process passes on only what it has seen itself.

use crate::role::{PeerIdentity, Role};
use bytes::Bytes;
use holdfast_wire::codec;
use holdfast_wire::reach::{Locate, Located};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a metadata server may take to answer. It answers from memory.
const PATIENCE: Duration = Duration::from_millis(500);
/// Most addresses kept or tried for one server. A name that all metadata servers share has one for each.
const ADDRESSES_MAX: usize = 8;

/// A connection over which the directory can ask a server.
pub(crate) trait Informant: Send + Sync {
    /// Sends an encoded [`Locate`]. `then` gets the reply, or `None` after `patience` or a failure.
    fn locate(&self, request: Bytes, patience: Duration, then: Box<dyn FnOnce(Option<Bytes>) + Send>);
}

/// Where this process has seen servers. It has one entry for each server certificate that it has met.
#[derive(Default)]
pub(crate) struct Directory {
    servers: Mutex<BTreeMap<PeerIdentity, Seen>>,
}

#[derive(Default)]
struct Seen {
    /// The addresses of our last connection to it.
    dialled: Vec<IpAddr>,
    /// The source of its last connection to us.
    accepted: Option<IpAddr>,
    /// Our last connection to it.
    connection: Option<Weak<dyn Informant>>,
}

impl Directory {
    fn update(&self, peer: Option<PeerIdentity>, change: impl FnOnce(&mut Seen)) {
        if let Some(peer) = peer.filter(|peer| matches!(peer.role, Role::Metadata | Role::Storage)) {
            change(self.servers.lock().entry(peer).or_default());
        }
    }

    /// Records an outgoing connection and the server's addresses, the most likely first.
    pub fn dialled(
        &self,
        peer: Option<PeerIdentity>,
        connection: &Arc<impl Informant + 'static>,
        addresses: impl Iterator<Item = IpAddr>,
    ) {
        let addresses = distinct(addresses);
        let connection = Arc::downgrade(connection);
        self.update(peer, |seen| {
            seen.connection = Some(connection);
            if !addresses.is_empty() {
                seen.dialled = addresses;
            }
        });
    }

    /// Records an incoming connection.
    pub fn accepted(&self, peer: Option<PeerIdentity>, from: IpAddr) {
        self.update(peer, |seen| seen.accepted = Some(from.to_canonical()));
    }

    /// Whether this process has last seen some server at `address`.
    pub fn has_server_at(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.servers.lock().values().any(|seen| seen.accepted == Some(address) || seen.dialled.contains(&address))
    }

    fn seen(&self, server: PeerIdentity) -> Vec<IpAddr> {
        let addresses = |seen: &Seen| distinct(seen.dialled.iter().copied().chain(seen.accepted));
        self.servers.lock().get(&server).map(addresses).unwrap_or_default()
    }

    /// Answers another process's [`Locate`]. Returns `None` if the request is malformed.
    pub fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let Locate { role, id } = codec::decode(request).ok()?;
        let addresses = self.seen(PeerIdentity { role: Role::from_u16(role)?, id });
        Some(codec::encode(&Located { addresses }))
    }

    /// The addresses at which a server may be: where the metadata servers last saw it, then where this process did.
    pub async fn locate(&self, wanted: PeerIdentity) -> Vec<IpAddr> {
        let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
        let request = codec::encode(&Locate { role: wanted.role as u16, id: wanted.id });
        for (server, link) in self.metadata_links() {
            let sender = sender.clone();
            let then = move |answer: Option<Bytes>| drop(sender.send((server, answer)));
            link.locate(request.clone(), PATIENCE, Box::new(then));
        }
        drop(sender);
        let mut found = Vec::new();
        while let Some((server, answer)) = answers.recv().await {
            let located = answer.and_then(|answer| codec::decode::<Located>(&answer).ok());
            for address in located.into_iter().flat_map(|located| located.addresses) {
                if address.is_loopback() {
                    found.extend(self.seen(server));
                }
                found.push(address);
            }
        }
        distinct(found.into_iter().chain(self.seen(wanted)))
    }

    fn metadata_links(&self) -> Vec<(PeerIdentity, Arc<dyn Informant>)> {
        let servers = self.servers.lock();
        let metadata = servers.iter().filter(|(server, _)| server.role == Role::Metadata);
        metadata.filter_map(|(server, seen)| Some((*server, seen.connection.as_ref()?.upgrade()?))).collect()
    }
}

/// The first [`ADDRESSES_MAX`] different addresses, in order.
fn distinct(addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let mut kept = Vec::new();
    for address in addresses {
        if kept.len() < ADDRESSES_MAX && !kept.contains(&address) {
            kept.push(address);
        }
    }
    kept
}

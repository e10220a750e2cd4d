//! Tests whether the paths to storage nodes carry full-size packets in both directions. Heartbeats do not show that:
//! they are small, and pass a switch port that drops jumbo frames.
//!
//! Probes have connections of their own, so that they never wait behind data.

use crate::error::RpcError;
use crate::identity::Identity;
use crate::options::PeerOptions;
use crate::peer::Peer;
use crate::role::{PeerIdentity, Role};
use crate::stream::Transport;
use bytes::Bytes;
use holdfast_types::NodeId;
use holdfast_wire::kind::Kind;
use holdfast_wire::reach::{PathReport, PathTimes};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The pause between two rounds of probes.
pub const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// How long a probe may take: as long as a primary waits for a member.
const PATIENCE: Duration = Duration::from_secs(2);
/// A path's time is the least of so many probes, so that a handshake or a busy moment does not count.
const SAMPLES: usize = 5;
/// More than a jumbo frame of 9,000 bytes holds.
static PAYLOAD: [u8; 12 << 10] = [0; 12 << 10];

/// Probes storage nodes, and keeps the connections to those of the last round.
#[derive(Debug)]
pub struct Prober {
    identity: Identity,
    peers: BTreeMap<(NodeId, String), Peer>,
    /// How long the last probes of each node took, if none of them failed.
    times: BTreeMap<NodeId, VecDeque<Duration>>,
}

impl Prober {
    /// A prober without connections.
    pub fn new(identity: Identity) -> Self {
        Self { identity, peers: BTreeMap::new(), times: BTreeMap::new() }
    }

    /// Probes these nodes concurrently, each at its `HOST:PORT`. Takes at most two seconds.
    pub async fn round(&mut self, targets: Vec<(NodeId, String)>) -> PathReport {
        let mut before = std::mem::take(&mut self.peers);
        let mut probes = JoinSet::new();
        for target in targets {
            let Some(peer) = before.remove(&target).or_else(|| self.connect(target.0, &target.1)) else { continue };
            probes.spawn(probe(target.0, peer.clone()));
            self.peers.insert(target, peer);
        }
        let mut report = PathReport::default();
        while let Some(Ok((node, took))) = probes.join_next().await {
            let Some(took) = took else {
                report.failed.push(node);
                continue;
            };
            report.reached.push(node);
            let times = self.times.entry(node).or_default();
            times.push_front(took);
            times.truncate(SAMPLES);
        }
        self.times.retain(|node, _| report.reached.contains(node));
        report
    }

    /// The times of the paths that have been probed often enough.
    pub fn times(&self) -> PathTimes {
        let measured = self.times.iter().filter(|(_, times)| times.len() == SAMPLES);
        let least = |times: &VecDeque<Duration>| u32::try_from(times.iter().min()?.as_micros()).ok();
        PathTimes(measured.filter_map(|(node, times)| Some((*node, least(times)?))).collect())
    }

    fn connect(&self, node: NodeId, address: &str) -> Option<Peer> {
        let options = PeerOptions { local: true, pause_most: PROBE_PAUSE / 4, ..PeerOptions::default() };
        let expected = Some(PeerIdentity { role: Role::Storage, id: node.0 });
        Some(Peer::new(self.identity.clone(), Transport::Tls, vec![address.parse().ok()?], expected, options))
    }
}

/// Returns how long the probe took, unless it failed.
async fn probe(node: NodeId, peer: Peer) -> (NodeId, Option<Duration>) {
    let began = Instant::now();
    let answer = peer.call(Kind::Probe as u16, Bytes::new(), Bytes::from_static(&PAYLOAD), PATIENCE).await;
    // Release 0.1 refuses a probe, but only after it has received all of it.
    let reached = matches!(answer, Ok(_) | Err(RpcError::Refused { .. }));
    if let Some(link) = peer.link().filter(|_| !reached) {
        // TCP retransmits ever more rarely, so this connection would hide that the path has recovered.
        link.close();
    }
    (node, reached.then(|| began.elapsed()))
}

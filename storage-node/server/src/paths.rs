//! Probes the paths to a few other storage nodes, and reports the outcome to the metadata servers.

use crate::control::Control;
use crate::owner::Owner;
use holdfast_rpc::{Identity, PROBE_PAUSE, Prober};
use holdfast_types::NodeId;
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::reach::PathTimes;
use std::sync::Arc;
use tokio::sync::watch;

/// Peers that each node probes. The leader needs two witnesses, and the cost does not grow with the pool.
const TARGETS: usize = 3;

/// Probes forever. The heartbeats carry `times`.
pub(crate) async fn run(identity: Identity, owner: Arc<Owner>, control: Arc<Control>, times: watch::Sender<PathTimes>) {
    let me = NodeId(identity.me().id);
    let mut prober = Prober::new(identity);
    loop {
        tokio::time::sleep_until(holdfast_rpc::next_beat(PROBE_PAUSE)).await;
        let report = prober.round(owner.look(|core| targets(core.map(), me))).await;
        control.tell(&AdminRequest::ReportPaths(report));
        times.send_replace(prober.times());
    }
}

/// Live peers at even distances around the ring of ids, because neighbours often share a switch.
fn targets(map: &ClusterMap, me: NodeId) -> Vec<(NodeId, String)> {
    let ring: Vec<_> = map.nodes.values().filter(|node| node.alive).collect();
    let Some(own) = ring.iter().position(|node| node.id == me) else { return Vec::new() };
    let count = TARGETS.min(ring.len() - 1);
    let peers = (1..=count).map(|n| ring[(own + n * ring.len() / (count + 1)) % ring.len()]);
    peers.map(|node| (node.id, node.address.clone())).collect()
}

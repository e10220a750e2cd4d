//! Probes the storage nodes that a mount's requests fail to reach, and reports to the metadata servers. The leader can
//! then move the primaries to nodes that this host does reach.
//!
//! A mount probes only while a node that the map lists as alive is unreachable.

use holdfast_rpc::{Identity, PROBE_PAUSE, Prober};
use holdfast_types::NodeId;
use holdfast_wire::map::{MapUpdate, NodeRecord};
use holdfast_wire::reach::PathReport;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// Other nodes probed for each suspect. The leader believes only a mount that reaches at least half of all it probes.
const CONTROLS: usize = 2;
/// Rounds of failed probes before the warning. A dead node has left the map by then.
const ROUNDS_UNTIL_WARNING: u32 = 3;

/// Sends a report to the metadata servers. Must not block.
type Tell = Box<dyn Fn(PathReport) + Send + Sync>;

/// A mount's view of its paths to storage nodes.
pub(crate) struct PathWatch {
    identity: Identity,
    tell: Tell,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The live nodes' addresses.
    nodes: BTreeMap<NodeId, String>,
    /// Nodes to which a request has failed, and no probe has succeeded since.
    suspects: BTreeSet<NodeId>,
    probing: bool,
}

impl PathWatch {
    pub fn new(identity: Identity, tell: Tell) -> Arc<Self> {
        Arc::new(Self { identity, tell, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Follows the map's live nodes.
    pub fn learn(&self, update: &MapUpdate) {
        let live = |node: &NodeRecord| node.alive.then(|| (node.id, node.address.clone()));
        let nodes = &mut self.state().nodes;
        match update {
            MapUpdate::Unchanged => {}
            MapUpdate::Full(map) => *nodes = map.nodes.values().filter_map(live).collect(),
            MapUpdate::Delta(delta) => {
                for node in delta.nodes.iter().map(|node| &node.id).chain(&delta.nodes_removed) {
                    nodes.remove(node);
                }
                nodes.extend(delta.nodes.iter().filter_map(live));
            }
        }
    }

    /// A request to a node got no answer. Must be called within a tokio runtime.
    pub fn suspect(self: &Arc<Self>, node: NodeId) {
        let mut state = self.state();
        state.suspects.insert(node);
        if !std::mem::replace(&mut state.probing, true) {
            tokio::spawn(probe(Arc::downgrade(self), Prober::new(self.identity.clone())));
        }
    }

    /// The nodes to probe next. `None` ends the probing.
    fn targets(&self) -> Option<Vec<(NodeId, String)>> {
        let State { nodes, suspects, probing } = &mut *self.state();
        suspects.retain(|node| nodes.contains_key(node));
        *probing = !suspects.is_empty();
        let (suspected, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|(node, _)| suspects.contains(node));
        let targets = suspected.into_iter().chain(others.into_iter().take(CONTROLS * suspects.len()));
        probing.then(|| targets.map(|(node, address)| (*node, address.clone())).collect())
    }
}

/// Probes until no suspect is left or the mount has ended.
async fn probe(watch: Weak<PathWatch>, mut prober: Prober) {
    let mut failures = 0;
    loop {
        tokio::time::sleep(PROBE_PAUSE).await;
        let Some(targets) = watch.upgrade().and_then(|watch| watch.targets()) else { return };
        let report = prober.round(targets).await;
        let Some(watch) = watch.upgrade() else { return };
        watch.state().suspects.retain(|node| !report.reached.contains(node));
        if !report.failed.is_empty() {
            failures += 1;
            if failures == ROUNDS_UNTIL_WARNING {
                let nodes = &report.failed;
                tracing::warn!(?nodes, "cannot exchange data with live storage nodes; check the MTU and the firewall");
            }
            (watch.tell)(report);
        }
    }
}

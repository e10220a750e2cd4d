//! What the storage nodes have reported about empty and damaged disks.
//!
//! A report holds only while the node's record lists the incarnations that it had at the time.

use super::draft::Draft;
use crate::api::{Caller, ticks};
use crate::cluster::Cluster;
use crate::health::node_subject;
use holdfast_types::{DiskId, Incarnation, NodeId};
use holdfast_wire::health::{DiskReports, Severity};
use std::collections::BTreeMap;
use std::time::Duration;

/// The least time between two events about one node's repairs, so that a dying disk does not flood the list.
const REPAIRS_TICKS: u64 = ticks(Duration::from_secs(60));

#[derive(Debug)]
struct Known {
    incarnations: Vec<(DiskId, Incarnation)>,
    reports: DiskReports,
    /// The repaired blocks that events have counted; `None` if an earlier leader may have counted them.
    counted: Option<u64>,
    /// The first tick at which the node may get another event.
    next_event_tick: u64,
}

/// Each storage node's last report.
#[derive(Debug, Default)]
pub(super) struct Disks {
    known: BTreeMap<NodeId, Known>,
}

impl Disks {
    /// Takes a report. Returns an event if the node has repaired blocks since the last one.
    pub(super) fn hear(&mut self, node: NodeId, reports: DiskReports, cluster: &Cluster, tick: u64) -> Option<Draft> {
        let incarnations: Vec<_> = cluster.nodes.get(&node)?.record.incarnations().collect();
        let repaired = reports.damage.iter().fold(0, |sum: u64, damage| sum.saturating_add(damage.repaired));
        let (counted, mut next_event_tick) = match self.known.get(&node) {
            Some(old) if old.incarnations == incarnations => (old.counted, old.next_event_tick),
            Some(old) => (old.counted.map(|_| 0), 0),
            None => (None, 0),
        };
        let mut counted = counted.unwrap_or(repaired);
        let event = (repaired > counted && tick >= next_event_tick).then(|| {
            let disks = reports.damage.iter().filter(|damage| damage.repaired > 0);
            let disks: Vec<String> = disks.map(|damage| format!("disk {}", damage.disk.0)).collect();
            let subject = node_subject(node);
            let new = repaired - counted;
            let message = format!("{subject} has repaired {new} damaged blocks on {}", disks.join(", "));
            let draft =
                Draft::new("blocks_repaired", subject, message, "they failed their checksum or were unreadable");
            Draft { severity: Severity::Warning, ..draft.by(Caller::Storage(node), cluster) }
        });
        if event.is_some() {
            counted = repaired;
            next_event_tick = tick + REPAIRS_TICKS;
        }
        self.known.insert(node, Known { incarnations, reports, counted: Some(counted), next_event_tick });
        event
    }

    /// Leaves the repairs until the next report to another leader.
    pub(super) fn stop_counting(&mut self) {
        for known in self.known.values_mut() {
            known.counted = None;
        }
    }

    /// The reports that still hold.
    pub(super) fn current(&self, cluster: &Cluster) -> BTreeMap<NodeId, DiskReports> {
        let holds = |(node, known): &(&NodeId, &Known)| {
            cluster.nodes.get(node).is_some_and(|row| row.record.incarnations().eq(known.incarnations.iter().copied()))
        };
        self.known.iter().filter(holds).map(|(node, known)| (*node, known.reports.clone())).collect()
    }
}

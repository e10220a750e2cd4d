//! Decides which storage processes the leader refuses.
//!
//! * *One process per node.* While a node's process sends heartbeats, a process running on a copy of its directory is
//!   refused. A process at the same address counts as a restart, but if its predecessor keeps sending heartbeats, the
//!   predecessor gets the node back. A single one may have been delayed past its sender's death. The processes'
//!   evidence tells a leader which is the predecessor if it has not seen the restart.
//! * *No node ahead of the metadata.* A node that has seen a newer map than this leader's, or a point that its
//!   timeline lacks, proves that the metadata service was rolled back. The refusal lasts for as long as this server
//!   leads, because the leader's map version would soon pass the node's and hide the rollback.

use super::heard::Heard;
use crate::api::ticks;
use crate::health::AFTER_ROLLBACK;
use holdfast_types::limits::{NODE_HEARTBEAT, NODE_TTL};
use holdfast_types::{DiskId, Incarnation, NodeId};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::map::NodeRecord;
use holdfast_wire::metadata::{DiskState, Heartbeat, MetadataError};
use std::collections::BTreeMap;

/// A process that has missed two heartbeats may be replaced by one at another address.
pub(super) const INCUMBENT_TICKS: u64 = 2 * ticks(NODE_HEARTBEAT) + 4;

/// The incarnations of a process's disks, which identify the process.
type Incarnations = Vec<(DiskId, Incarnation)>;

/// The process that currently acts as a node, according to the last heartbeat or the node's record.
pub(crate) struct Incumbent<'a> {
    address: &'a str,
    incarnations: Incarnations,
    evidence: Option<&'a NodeEvidence>,
    /// It was heard within [`INCUMBENT_TICKS`].
    is_active: bool,
}

impl<'a> Incumbent<'a> {
    /// From the node's last heartbeat, or else from its record.
    pub(crate) fn of(heard: Option<&'a Heard>, record: Option<&'a NodeRecord>, is_active: bool) -> Option<Self> {
        let heard = heard.map(|heard| Self {
            address: &heard.address,
            incarnations: incarnations(&heard.disks),
            evidence: heard.evidence.as_ref(),
            is_active,
        });
        heard.or_else(|| {
            record.map(|record| Self {
                address: &record.address,
                incarnations: record.incarnations().collect(),
                evidence: None,
                is_active,
            })
        })
    }
}

#[derive(Debug)]
enum Succession {
    /// The incumbent took the node from this process, which was first heard again at this tick.
    Displaced(Incarnations, Option<u64>),
    /// The incumbent was displaced and kept sending heartbeats, so two processes are running.
    Reclaimed,
}

#[derive(Debug)]
struct Refusal {
    reason: String,
    /// When the process was last refused.
    tick: u64,
}

/// The leader's admission state.
#[derive(Debug, Default)]
pub(crate) struct NodeAdmission {
    successions: BTreeMap<NodeId, Succession>,
    duplicates: BTreeMap<NodeId, Refusal>,
    /// Nodes that are ahead of the metadata, each with the process that proved it.
    ahead: BTreeMap<NodeId, (Incarnations, Refusal)>,
}

impl NodeAdmission {
    /// Decides whether the sender of a heartbeat may act as its node.
    pub(crate) fn admit(
        &mut self,
        heartbeat: &Heartbeat,
        evidence: Option<&NodeEvidence>,
        incumbent: Option<Incumbent<'_>>,
        tick: u64,
    ) -> Result<(), MetadataError> {
        let node = heartbeat.node;
        let incarnations = incarnations(&heartbeat.disks);
        if let Some((_, refusal)) = self.ahead.get_mut(&node).filter(|(refused, _)| *refused == incarnations) {
            refusal.tick = tick;
            return Err(MetadataError::Unavailable { reason: refusal.reason.clone() });
        }
        let Some(incumbent) = incumbent.filter(|incumbent| incumbent.incarnations != incarnations) else {
            return Ok(());
        };
        let saw_it_stop = |(disk, incarnation): &(DiskId, Incarnation)| {
            evidence.and_then(|evidence| evidence.disk(*disk)?.record(*incarnation)).is_some_and(|record| record.closed)
        };
        let has_ended = !incumbent.is_active || incumbent.incarnations.iter().any(saw_it_stop);
        let was_displaced =
            matches!(self.successions.get(&node), Some(Succession::Displaced(of, _)) if *of == incarnations);
        if !was_displaced && descends(incumbent.evidence, &incarnations) {
            self.successions.insert(node, Succession::Displaced(incarnations.clone(), None));
        }
        // If so, the incumbent may be no more than a late heartbeat.
        let is_successor = descends(evidence, &incumbent.incarnations);
        let next = match self.successions.get_mut(&node) {
            Some(Succession::Displaced(displaced, heard)) if *displaced == incarnations && !is_successor => {
                if incumbent.is_active && tick < *heard.get_or_insert(tick) + ticks(NODE_HEARTBEAT) {
                    let reason = format!("a newer process runs as storage node {}; try again", node.0);
                    return Err(MetadataError::Unavailable { reason });
                }
                Succession::Reclaimed
            }
            _ if has_ended => Succession::Displaced(incumbent.incarnations, None),
            Some(Succession::Displaced(..)) | None if incumbent.address == heartbeat.address => {
                Succession::Displaced(incumbent.incarnations, None)
            }
            Some(_) | None => {
                let reason = format!(
                    "storage node {} already runs at {}, and process {} at {} uses a copy of its directory. Stop the copy; \
                     to add a node, run `holdfast admin storage add`",
                    node.0, incumbent.address, heartbeat.pid, heartbeat.address
                );
                self.duplicates.insert(node, Refusal { reason: reason.clone(), tick });
                return Err(MetadataError::Invalid { reason });
            }
        };
        self.duplicates.remove(&node);
        self.successions.insert(node, next);
        Ok(())
    }

    /// Records that a heartbeat's sender is ahead of this confirmed leader, and returns the refusal.
    pub(crate) fn refuse_ahead(&mut self, heartbeat: &Heartbeat, tick: u64) -> MetadataError {
        let reason = format!(
            "storage node {} has seen a newer cluster map or later changes than the metadata servers hold: their \
             directories are older copies. {AFTER_ROLLBACK}",
            heartbeat.node.0
        );
        self.ahead.insert(heartbeat.node, (incarnations(&heartbeat.disks), Refusal { reason: reason.clone(), tick }));
        MetadataError::Unavailable { reason }
    }

    /// The error for new sessions and map requests while a running node proves that the metadata was rolled back.
    pub(crate) fn rolled_back(&self, tick: u64) -> Option<MetadataError> {
        let (_, refusal) = self.ahead.values().find(|(_, refusal)| refusal.is_current(tick))?;
        Some(MetadataError::Unavailable { reason: refusal.reason.clone() })
    }

    /// The running nodes that prove that.
    pub(crate) fn ahead(&self, tick: u64) -> impl Iterator<Item = NodeId> + '_ {
        self.ahead.iter().filter(move |(_, (_, refusal))| refusal.is_current(tick)).map(|(node, _)| *node)
    }

    /// The processes that are being refused, and why.
    pub(crate) fn refusals(&self, tick: u64) -> Vec<(NodeId, String)> {
        let all = self.duplicates.iter().chain(self.ahead.iter().map(|(node, (_, refusal))| (node, refusal)));
        all.filter(|(_, refusal)| refusal.is_current(tick))
            .map(|(node, refusal)| (*node, refusal.reason.clone()))
            .collect()
    }
}

impl Refusal {
    fn is_current(&self, tick: u64) -> bool {
        tick <= self.tick + ticks(NODE_TTL)
    }
}

/// Whether a process's evidence shows that it was started after the one with these incarnations.
fn descends(evidence: Option<&NodeEvidence>, from: &Incarnations) -> bool {
    from.iter()
        .any(|(disk, incarnation)| evidence.and_then(|evidence| evidence.disk(*disk)?.record(*incarnation)).is_some())
}

fn incarnations(disks: &[DiskState]) -> Incarnations {
    disks.iter().map(|disk| (disk.id, disk.incarnation)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::MapVersion;
    use holdfast_wire::evidence::{DiskEvidence, IncarnationRecord};

    const DISK: DiskId = DiskId(1);

    fn beat(address: &str, incarnation: u64) -> Heartbeat {
        let disk = DiskState {
            id: DISK,
            incarnation: Incarnation(incarnation),
            capacity: 0,
            free: 0,
            reserve: 0,
            oldest_operation_ms: 0,
            failed: false,
            read_us: None,
            write_us: None,
            stored: 0,
        };
        Heartbeat {
            node: NodeId(1),
            address: address.into(),
            labels: Vec::new(),
            pid: 7,
            disks: vec![disk],
            acknowledged: MapVersion(0),
            leaving: false,
            round_trip_us: None,
        }
    }

    fn incumbent(incarnation: u64, is_active: bool) -> Option<Incumbent<'static>> {
        Some(Incumbent {
            address: "a:1",
            incarnations: vec![(DISK, Incarnation(incarnation))],
            evidence: None,
            is_active,
        })
    }

    #[test]
    fn copy_at_another_address_is_refused_while_the_node_runs() {
        let mut admission = NodeAdmission::default();
        assert!(admission.admit(&beat("b:1", 2), None, incumbent(1, true), 0).is_err());
        assert!(admission.refusals(0)[0].1.contains("already runs at a:1"));
        assert_eq!(admission.refusals(ticks(NODE_TTL) + 1), []);
        admission.admit(&beat("b:1", 2), None, incumbent(1, false), 1).unwrap();
        assert_eq!(admission.refusals(1), []);
        let earlier = vec![IncarnationRecord { incarnation: Incarnation(2), closed: true }];
        let disks = vec![DiskEvidence { disk: DISK, earlier, groups: Vec::new() }];
        let evidence = NodeEvidence { map_seen: MapVersion(0), disks };
        admission.admit(&beat("c:1", 3), Some(&evidence), incumbent(2, true), 2).unwrap();
    }

    #[test]
    fn returning_process_displaces_a_copy_at_its_address() {
        let mut admission = NodeAdmission::default();
        admission.admit(&beat("a:1", 2), None, incumbent(1, true), 0).unwrap();
        // These may be the last heartbeats of a process that was killed.
        for tick in [1, 2] {
            let answer = admission.admit(&beat("a:1", 1), None, incumbent(2, true), tick);
            assert!(matches!(answer, Err(MetadataError::Unavailable { .. })));
        }
        admission.admit(&beat("a:1", 2), None, incumbent(2, true), 3).unwrap();
        let later = 1 + ticks(NODE_HEARTBEAT);
        admission.admit(&beat("a:1", 1), None, incumbent(2, true), later).unwrap();
        assert!(admission.admit(&beat("a:1", 2), None, incumbent(1, true), later + 1).is_err());
        admission.admit(&beat("a:1", 1), None, incumbent(1, true), later + 2).unwrap();
    }

    #[test]
    fn a_late_heartbeat_does_not_lock_out_a_process_that_restarted_under_another_leader() {
        let earlier = vec![IncarnationRecord { incarnation: Incarnation(1), closed: false }];
        let disks = vec![DiskEvidence { disk: DISK, earlier, groups: Vec::new() }];
        let evidence = NodeEvidence { map_seen: MapVersion(0), disks };
        let heard = || incumbent(2, true).map(|incumbent| Incumbent { evidence: Some(&evidence), ..incumbent });
        let mut admission = NodeAdmission::default();
        let answer = admission.admit(&beat("a:1", 1), None, heard(), 0);
        assert!(matches!(answer, Err(MetadataError::Unavailable { .. })), "{answer:?}");
        admission.admit(&beat("a:1", 1), None, heard(), ticks(NODE_HEARTBEAT)).expect("it still runs");

        // The late heartbeat is the first that this leader gets.
        let mut admission = NodeAdmission::default();
        admission.admit(&beat("a:1", 1), None, incumbent(2, true), 0).unwrap();
        admission.admit(&beat("a:1", 2), Some(&evidence), incumbent(1, true), 1).expect("it is the newer one");
    }

    #[test]
    fn a_node_that_was_ahead_stays_refused() {
        let mut admission = NodeAdmission::default();
        admission.refuse_ahead(&beat("a:1", 1), 0);
        assert!(admission.admit(&beat("a:1", 1), None, None, 1000).is_err());
        assert!(admission.rolled_back(1000).is_some());
        assert!(admission.rolled_back(1001 + ticks(NODE_TTL)).is_none(), "the node has stopped");
    }
}

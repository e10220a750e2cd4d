//! What storage disks can prove about their contents, and what the leader reports when that is not enough to restart a
//! group.
//!
//! A disk's directory may have been restored from an older copy, so its name proves nothing. Heartbeats carry three facts
//! instead: the incarnations that this directory has been through, which never repeat, how far its journal came in
//! them, and the last operation that it holds of each group.

use crate::extensions::{Extension, tag};
use holdfast_types::{DiskId, GroupId, Incarnation, MapVersion, NodeId, OpNumber};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One start of a disk's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationRecord {
    /// The incarnation that the store took at this start.
    pub incarnation: Incarnation,
    /// The directory records a clean stop of this incarnation, so it holds everything that the incarnation wrote.
    pub closed: bool,
}

/// The evidence of one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskEvidence {
    pub disk: DiskId,
    /// Earlier incarnations of this directory, ascending: the recent ones, and any that the node's map still names.
    pub earlier: Vec<IncarnationRecord>,
    /// The disk's last operation in each group that is kept on it but whose view does not list the disk's current
    /// incarnation as in sync. Sorted by group. Empty until the node has a map.
    pub groups: Vec<(GroupId, OpNumber)>,
}

impl DiskEvidence {
    /// How an earlier incarnation ended; `None` if this directory does not descend from it.
    pub fn record(&self, incarnation: Incarnation) -> Option<IncarnationRecord> {
        self.earlier.iter().copied().find(|record| record.incarnation == incarnation)
    }

    /// The last operation of a group; `None` if the node has not reported it.
    pub fn last(&self, group: GroupId) -> Option<OpNumber> {
        let at = self.groups.binary_search_by_key(&group, |(group, _)| *group).ok()?;
        Some(self.groups[at].1)
    }
}

/// The evidence of a storage node: an extension of its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvidence {
    /// The newest map version that the node has held, in this process or an earlier one.
    pub map_seen: MapVersion,
    /// Its open disks.
    pub disks: Vec<DiskEvidence>,
}

impl NodeEvidence {
    /// The evidence of one disk.
    pub fn disk(&self, disk: DiskId) -> Option<&DiskEvidence> {
        self.disks.iter().find(|evidence| evidence.disk == disk)
    }
}

impl Extension for NodeEvidence {
    const TAG: u16 = tag::NODE_EVIDENCE;
}

/// How far the journals of a node's disks are durable, for each incarnation: an extension of its heartbeat. From feature
/// level 6, the leader records the positions. A disk that later reports a lower one was rolled back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPositions(pub BTreeMap<(DiskId, Incarnation), u64>);

impl JournalPositions {
    /// Adds a disk. `current` is its incarnation with the end of its last change, and `ends` has the position at which
    /// each earlier incarnation ended. The leader needs those only while the disk is out of sync in some group.
    pub fn add(&mut self, evidence: &DiskEvidence, current: (Incarnation, u64), ends: &BTreeMap<Incarnation, u64>) {
        let needed = evidence.earlier.iter().filter(|_| !evidence.groups.is_empty());
        let earlier = needed.filter_map(|record| Some((record.incarnation, *ends.get(&record.incarnation)?)));
        self.0.extend(earlier.chain([current]).map(|(incarnation, position)| ((evidence.disk, incarnation), position)));
    }
}

impl Extension for JournalPositions {
    const TAG: u16 = tag::JOURNAL_POSITIONS;
}

/// How much risk an operator accepts to restart groups that wait for members. Ordered by risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Risk {
    /// Trust a member's history without a second member to compare it with. Loses data only if that disk was restored
    /// from a copy.
    Unconfirmed,
    /// Use the newest copy that is reachable, although it is not known to hold every acknowledged write.
    DataLoss,
}

/// Groups that do not serve for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedGroups {
    /// What an operator has to accept to restart them now.
    pub risk: Risk,
    /// How many groups.
    pub groups: u32,
    /// Disks that they wait for.
    pub absent: Vec<(NodeId, DiskId)>,
    /// Disks that are back as an older copy or a replacement.
    pub outdated: Vec<(NodeId, DiskId)>,
}

/// Faults of storage disks that need an operator: an extension of the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFaults {
    /// At most one entry for each risk.
    pub blocked: Vec<BlockedGroups>,
    /// Why the leader refuses heartbeats of a process or keeps a node out of its views, for each such node.
    pub refused: Vec<(NodeId, String)>,
}

impl Extension for DiskFaults {
    const TAG: u16 = tag::DISK_FAULTS;
}

//! How the leader of shard 0 learns what a volume really stores, and stops one that is far above its limit. These
//! extensions travel in heartbeats and their answers.

use crate::extensions::{Extension, tag};
use holdfast_types::{GroupId, MapVersion, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The reason that a node gives for refusing a write to an overfull volume. The mount retries.
pub const OVERFULL: &str = "the volume stores far more than its limit; wait for its purges, or raise the limit";

/// In a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditReport {
    /// The space that each volume's latest requests could have taken. A request is reported about twice.
    pub requested_bytes: BTreeMap<VolumeId, u64>,
    /// The audits that the node has finished.
    pub counts: BTreeMap<VolumeId, Count>,
}

impl Extension for AuditReport {
    const TAG: u16 = tag::AUDIT_REPORT;
}

/// A node's result of an [`Audit`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    /// As in the audit.
    pub number: u64,
    /// The groups that it could count.
    pub groups: u32,
    /// Their written and preallocated blocks, in the versions that the volume reads.
    pub bytes: u64,
}

/// In the answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditOrders {
    /// Repeated until the node has reported their counts.
    pub audits: BTreeMap<VolumeId, Audit>,
    /// The volumes whose writes must wait.
    pub overfull: BTreeSet<VolumeId>,
}

impl Extension for AuditOrders {
    const TAG: u16 = tag::AUDIT_ORDERS;
}

/// An order to count a volume's blocks in some groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audit {
    /// No other audit has it, under any leader.
    pub number: u64,
    /// The volume in the keys of the chunks.
    pub family: VolumeId,
    /// An older map may not know which versions the volume reads.
    pub map_min: MapVersion,
    /// No other node counts them.
    pub groups: Vec<GroupId>,
}

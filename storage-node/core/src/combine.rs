//! Combines what a node's slices report into what the node reports.
//!
//! The slices may be at different maps. Each reports its own groups as of its own map, which is what an undivided node
//! with that map would report of them.

use crate::slice::Slices;
use holdfast_types::MapVersion;
use holdfast_wire::admin::{GroupScrub, HeldByNode};
use holdfast_wire::audit::{AuditReport, Count};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::loss::KeptReplicas;
use holdfast_wire::rate_cap::VolumesInUse;

/// The map version that each slice has acknowledged. The node acknowledges the lowest: a fence is complete only when
/// no slice can still accept or settle an operation of the session.
#[derive(Debug)]
pub struct Acknowledgements(Vec<MapVersion>);

impl Acknowledgements {
    /// No slice has acknowledged a map yet.
    pub fn new(slices: Slices) -> Self {
        Self(vec![MapVersion(0); slices.count()])
    }

    /// Takes a slice's [`crate::Effect::Acknowledged`]. Returns the node's version if that has risen.
    pub fn note(&mut self, slice: usize, version: MapVersion) -> Option<MapVersion> {
        let before = self.lowest();
        self.0[slice] = version;
        self.lowest().filter(|lowest| Some(*lowest) > before)
    }

    fn lowest(&self) -> Option<MapVersion> {
        self.0.iter().copied().min()
    }
}

/// The node's open fences, from those of each slice. `None` if there are none, or if a slice does not report them.
pub fn open_fences(slices: impl IntoIterator<Item = Option<OpenFences>>) -> Option<OpenFences> {
    let add = |mut node: OpenFences, slice: OpenFences| {
        node.map = node.map.min(slice.map);
        node.volumes.extend(slice.volumes);
        node
    };
    let slices: Vec<OpenFences> = slices.into_iter().collect::<Option<_>>()?;
    slices.into_iter().reduce(add).filter(|node| !node.volumes.is_empty())
}

/// The volumes whose rate limits the node needs, from those of each slice. `None` if there are none.
pub fn volumes_in_use(slices: impl IntoIterator<Item = VolumesInUse>) -> Option<VolumesInUse> {
    Some(VolumesInUse(slices.into_iter().flat_map(|slice| slice.0).collect())).filter(|node| !node.0.is_empty())
}

/// The node's report for audits. It has a count once every slice has. `None` if it is empty.
pub fn audit_report(slices: impl IntoIterator<Item = AuditReport>) -> Option<AuditReport> {
    let add = |mut node: AuditReport, slice: AuditReport| {
        for (volume, bytes) in slice.requested_bytes {
            *node.requested_bytes.entry(volume).or_default() += bytes;
        }
        node.counts.retain(|volume, sum| {
            let Some(part) = slice.counts.get(volume).filter(|part| part.number == sum.number) else { return false };
            *sum = Count { number: sum.number, groups: sum.groups + part.groups, bytes: sum.bytes + part.bytes };
            true
        });
        node
    };
    slices.into_iter().reduce(add).filter(|node| *node != AuditReport::default())
}

/// The node's evidence, from that of each slice.
pub fn evidence(slices: impl IntoIterator<Item = NodeEvidence>) -> NodeEvidence {
    let add = |mut node: NodeEvidence, slice: NodeEvidence| {
        node.map_seen = node.map_seen.max(slice.map_seen);
        for (disk, part) in node.disks.iter_mut().zip(slice.disks) {
            assert_eq!(disk.disk, part.disk, "all slices list the same disks");
            disk.earlier.extend(part.earlier);
            disk.earlier.sort_by_key(|record| record.incarnation);
            disk.earlier.dedup();
            disk.groups.extend(part.groups);
            disk.groups.sort_by_key(|(group, _)| *group);
        }
        node
    };
    slices.into_iter().reduce(add).unwrap_or_default()
}

/// What the node holds: the groups of all slices, and the newest of their maps.
///
/// # Panics
/// If there is no slice.
pub fn held(slices: impl IntoIterator<Item = HeldByNode>) -> HeldByNode {
    let add = |mut node: HeldByNode, slice: HeldByNode| {
        if slice.map.version > node.map.version {
            node.map = slice.map;
        }
        node.groups.extend(slice.groups);
        node.groups.sort_by_key(|held| (held.group, held.member.disk));
        node
    };
    slices.into_iter().reduce(add).expect("a node has a slice")
}

/// The replicas that the primaries of all slices keep.
pub fn kept(slices: impl IntoIterator<Item = KeptReplicas>) -> KeptReplicas {
    KeptReplicas(slices.into_iter().flat_map(|slice| slice.0).collect())
}

/// The scrub status of all slices, by group.
pub fn scrubs(slices: impl IntoIterator<Item = Vec<GroupScrub>>) -> Vec<GroupScrub> {
    let mut scrubs: Vec<GroupScrub> = slices.into_iter().flatten().collect();
    scrubs.sort_by_key(|scrub| scrub.group);
    scrubs
}

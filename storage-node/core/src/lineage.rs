//! The node history that heartbeats report: earlier incarnations of its disks, and the newest map that it held.
//!
//! The metadata leader restarts a group from this evidence, so it never claims more than the disks' own files record.

use holdfast_types::{DiskId, GroupId, Incarnation, MapVersion, MemberId, NodeId, OpNumber};
use holdfast_wire::evidence::{DiskEvidence, IncarnationRecord, NodeEvidence};
use holdfast_wire::map::ClusterMap;
use std::collections::{BTreeMap, BTreeSet};

/// How many earlier incarnations are reported even if the map does not name them. The leader also asks about members
/// that were the last to leave a view.
const RECENT_LIVES: usize = 32;

/// What a node's disk directories record of earlier processes.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The newest map version that an earlier process kept.
    map_seen: MapVersion,
    /// Earlier incarnations of each disk, ascending.
    earlier: BTreeMap<DiskId, Vec<IncarnationRecord>>,
}

impl Lineage {
    /// Builds the history from the stored map's version and each disk's earlier incarnations, in ascending order.
    pub fn new(map_seen: MapVersion, earlier: impl IntoIterator<Item = (DiskId, Vec<IncarnationRecord>)>) -> Self {
        Self { map_seen, earlier: earlier.into_iter().collect() }
    }

    /// Whether a map is older than one that an earlier process held: its metadata service was rolled back.
    pub(crate) fn predates(&self, map: &ClusterMap) -> bool {
        map.version < self.map_seen
    }

    /// The evidence of a node with these disks. `last` gives the last operation that a disk holds of a group, or
    /// `None` for a group of another slice.
    pub(crate) fn evidence(
        &self,
        node: NodeId,
        disks: &[(DiskId, Incarnation)],
        map: &ClusterMap,
        placed: &BTreeSet<GroupId>,
        last: impl Fn(DiskId, GroupId) -> Option<OpNumber>,
    ) -> NodeEvidence {
        let of_disk = |&(disk, incarnation): &(DiskId, Incarnation)| {
            let me = MemberId { node, disk, incarnation };
            let mut named = BTreeSet::new();
            let mut groups = Vec::new();
            let views = placed.iter().filter_map(|group| Some((*group, map.view(*group)?)));
            for (group, view) in views.filter(|(_, view)| !view.in_sync.contains(&me)) {
                let listed = view.members().find(|member| (member.node, member.disk) == (node, disk));
                named.extend(listed.map(|member| member.incarnation));
                if listed.is_some() || map.homes_of(group).contains(&(node, disk)) {
                    groups.extend(last(disk, group).map(|last| (group, last)));
                }
            }
            let records = self.earlier.get(&disk).map_or(&[][..], Vec::as_slice);
            let (old, recent) = records.split_at(records.len().saturating_sub(RECENT_LIVES));
            let find = |named: &Incarnation| old.binary_search_by_key(named, |record| record.incarnation).ok();
            let earlier = named.iter().filter_map(find).map(|at| old[at]).chain(recent.iter().copied()).collect();
            DiskEvidence { disk, earlier, groups }
        };
        NodeEvidence { map_seen: self.map_seen.max(map.version), disks: disks.iter().map(of_disk).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{Epoch, OpCount};
    use holdfast_wire::map::View;

    #[test]
    fn an_incarnation_that_the_map_names_is_reported_after_any_number_of_restarts() {
        let node = NodeId(1);
        let disk = DiskId(1);
        let view = |node, record| {
            let member = MemberId { node: NodeId(node), disk, incarnation: Incarnation(record) };
            View { epoch: Epoch(1), primary: member, in_sync: vec![member], syncing: Vec::new() }
        };
        let views = vec![view(1, 7), view(1, 1000), view(2, 1), view(2, 1)];
        let homes = vec![vec![], vec![(node, disk)], vec![(node, disk)], vec![(NodeId(2), disk)]];
        let map = ClusterMap { version: MapVersion(3), views, homes, ..ClusterMap::default() };
        let records =
            (1..1000).map(|record| IncarnationRecord { incarnation: Incarnation(record), closed: false }).collect();
        let number = |group: GroupId| OpNumber { epoch: Epoch(1), count: OpCount(u64::from(group.0)) };
        let lineage = Lineage::new(MapVersion(9), [(disk, records)]);
        let placed = (0..4).map(GroupId).collect();
        let evidence =
            lineage.evidence(node, &[(disk, Incarnation(1000))], &map, &placed, |_, group| Some(number(group)));
        assert_eq!(evidence.map_seen, MapVersion(9));
        let evidence = evidence.disk(disk).unwrap();
        assert!(evidence.record(Incarnation(7)).is_some() && evidence.record(Incarnation(999)).is_some());
        assert_eq!(evidence.earlier.len(), RECENT_LIVES + 1);
        assert_eq!(evidence.groups, [0, 2].map(|group| (GroupId(group), number(GroupId(group)))));
    }
}

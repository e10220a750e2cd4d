//! The disks of each group, in a form that stays small with 65,536 groups.

use holdfast_types::{DiskId, MemberId, NodeId};
use holdfast_wire::map::ClusterMap;
use serde::Serialize;
use std::collections::BTreeMap;

/// Where the replicas of all groups are.
#[derive(Debug, Serialize)]
pub struct Placement {
    /// Each node and disk that a group names.
    disks: Vec<(u64, u32)>,
    /// By group, as indexes into `disks`: the members in sync with the primary first, the members that are catching up,
    /// and the homes that are not in the view.
    groups: Vec<[Vec<usize>; 3]>,
    /// The id and the number of replicas of the last groups: those outside the default set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    others: Vec<(u32, u32)>,
}

impl Placement {
    /// Reads the views and homes of a map.
    pub fn of(map: &ClusterMap) -> Self {
        let mut disks = Vec::new();
        let mut indexes = BTreeMap::new();
        let mut index = |(node, disk): (NodeId, DiskId)| {
            *indexes.entry((node, disk)).or_insert_with(|| {
                disks.push((node.0, disk.0));
                disks.len() - 1
            })
        };
        let place = |member: &MemberId| (member.node, member.disk);
        let mut groups = Vec::with_capacity(map.views.len());
        for (group, view) in map.groups() {
            let others = view.in_sync.iter().filter(|member| **member != view.primary);
            let homes = map.homes_of(group).iter().copied();
            groups.push([
                std::iter::once(&view.primary).chain(others).map(place).map(&mut index).collect(),
                view.syncing.iter().map(place).map(&mut index).collect(),
                homes.filter(|home| !view.members().any(|member| place(&member) == *home)).map(&mut index).collect(),
            ]);
        }
        let others = map.groups().filter_map(|(group, _)| Some((group.0, group.set().replicas()?))).collect();
        Self { disks, groups, others }
    }
}

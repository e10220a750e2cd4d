//! The space that is left for new volumes.

use holdfast_types::pool::DEFAULT_POOL;
use holdfast_wire::admin::{StoragePlace, StorageStatus};
use holdfast_wire::pools::Pools;

/// The free space of a pool's disks in use, divided by the number of replicas. `None` stands for the default pool. Any
/// other has no space if it does not exist, or has too few nodes.
pub(crate) fn available_bytes(nodes: &[StorageStatus], pools: &Pools, name: Option<&str>, replicas: u32) -> u64 {
    // A leader of an earlier release reports no pools, and all its disks count.
    let pool = pools.named(name.unwrap_or(DEFAULT_POOL));
    if name.is_some() && pool.is_none_or(|pool| pool.nodes < replicas) {
        return 0;
    }
    let used = nodes.iter().filter(|node| node.alive && node.place == StoragePlace::In);
    let disks = used.flat_map(|node| node.disks.iter().map(|disk| (node.id, disk)));
    let disks = disks.filter(|(node, disk)| !disk.failed && pool.is_none_or(|pool| pool.has((*node, disk.id))));
    disks.map(|(_, disk)| disk.free).sum::<u64>() / u64::from(replicas.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{DiskId, Incarnation, NodeId, PoolId};
    use holdfast_wire::admin::DiskStatus;
    use holdfast_wire::pools::PoolStatus;

    #[test]
    fn only_the_disks_of_the_pool_count() {
        let disk = |(id, free)| DiskStatus {
            id: DiskId(id),
            incarnation: Incarnation(1),
            capacity: 1000,
            free,
            failed: false,
            slow: None,
        };
        let nodes = [1, 2].map(|id| StorageStatus {
            id: NodeId(id),
            address: String::new(),
            pid: 1,
            alive: true,
            primary_of: 0,
            in_sync_of: 0,
            syncing_of: 0,
            place: StoragePlace::In,
            home_of: 0,
            leaving_of: 0,
            given_up: false,
            labels: Vec::new(),
            disks: [(0, 10), (1, 500)].map(disk).into(),
        });
        let pool = |(disk, name, id): (u32, &str, _)| {
            let disks = [1, 2].map(|node| (NodeId(node), DiskId(disk))).into();
            PoolStatus { name: name.into(), id, disks, nodes: 2, nodes_needed: 0, space: None }
        };
        let pools = Pools([(0, "default", Some(PoolId::DEFAULT)), (1, "hdd", None)].map(pool).into());
        let asked = [(None, 2), (Some("hdd"), 1), (Some("hdd"), 2), (Some("hdd"), 3), (Some("ssd"), 1)];
        assert_eq!(
            asked.map(|(name, replicas)| available_bytes(&nodes, &pools, name, replicas)),
            [10, 1000, 500, 0, 0]
        );
        assert_eq!(available_bytes(&nodes, &Pools::default(), None, 2), 510);
    }
}

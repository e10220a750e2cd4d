//! Reads the volumes' usage from this server's replicas. It touches no disk, because the rows are hot.

use crate::cluster::Cluster;
use crate::health::DeletedUse;
use crate::replica::Replica;
use crate::tables::volume::{self, VolumeRow};
use crate::txn::Txn;
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::{SetId, VolumeId};
use holdfast_wire::health::VolumeUse;

/// The usage of all volumes, or of the one with this name. Leaves out a volume whose row is unreadable.
pub(crate) fn usage(cluster: &Cluster, volumes: &Replica<Volumes>, name: Option<&str>) -> Vec<VolumeUse> {
    let all = name.is_none().then(|| cluster.volumes.values().filter(|row| !row.deleting));
    let wanted = all.into_iter().flatten().chain(name.and_then(|name| cluster.named(name)));
    let described = wanted.filter_map(|entry| {
        let (bytes, inodes) = used(volumes, entry.record.id)?;
        let sessions = cluster.live.of(entry.record.id).count() as u32;
        Some(VolumeUse { record: entry.record.clone(), bytes, inodes, sessions })
    });
    described.collect()
}

/// The number of deleted volumes, and the bytes in them.
pub(crate) fn deleted(cluster: &Cluster, volumes: &Replica<Volumes>) -> DeletedUse {
    let rows = cluster.deleted.rows();
    let bytes =
        rows.keys().filter_map(|id| used(volumes, *id)).fold(0, |sum: u64, (bytes, _)| sum.saturating_add(bytes));
    DeletedUse { volumes: rows.len() as u64, bytes }
}

/// The bytes in all replicas of the deleted volumes.
pub(crate) fn deleted_replicas(cluster: &Cluster, volumes: &Replica<Volumes>) -> u64 {
    let stored = cluster.deleted.rows().iter().filter_map(|(id, row)| {
        let replicas = cluster.replicas(SetId::of(row.entry.record.family()));
        Some(used(volumes, *id)?.0.saturating_mul(replicas.into()))
    });
    stored.fold(0, u64::saturating_add)
}

/// A volume's bytes and inodes, or `None` if its row is unreadable.
pub(crate) fn used(volumes: &Replica<Volumes>, id: VolumeId) -> Option<(u64, u64)> {
    let nothing = Batch::new();
    let txn = Txn::new(&**volumes.table(), volumes.hot(), &nothing);
    // A volume has no row until it is first mounted.
    let row: Option<VolumeRow> = txn.get(&volume::key(id)).ok()?;
    Some(row.map_or((0, 0), |row| (u64::try_from(row.bytes_used).unwrap_or(u64::MAX), row.inodes_used)))
}

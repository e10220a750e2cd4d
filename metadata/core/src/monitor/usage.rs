//! Reads the volumes' usage from this server's replicas. It touches no disk, because the rows are hot.

use crate::cluster::Cluster;
use crate::replica::Replica;
use crate::tables::volume::{self, VolumeRow};
use crate::txn::Txn;
use crate::volumes::Volumes;
use holdfast_store::Batch;
use holdfast_types::VolumeId;
use holdfast_wire::health::VolumeUse;
use std::collections::BTreeMap;

/// The usage of all volumes, or of the one with this name. Leaves out a volume whose row is unreadable.
pub(crate) fn usage(cluster: &Cluster, volumes: &Replica<Volumes>, name: Option<&str>) -> Vec<VolumeUse> {
    let mut sessions: BTreeMap<VolumeId, u32> = BTreeMap::new();
    cluster.live.values().for_each(|row| *sessions.entry(row.grant.volume).or_default() += 1);
    let nothing = Batch::new();
    let txn = Txn::new(&**volumes.table(), volumes.hot(), &nothing);
    let wanted =
        cluster.volumes.values().filter(|row| !row.deleting && name.is_none_or(|name| name == row.record.name));
    let used = wanted.filter_map(|entry| {
        // A volume has no row until it is first mounted.
        let row: Option<VolumeRow> = txn.get(&volume::key(entry.record.id)).ok()?;
        Some(VolumeUse {
            record: entry.record.clone(),
            bytes: row.as_ref().map_or(0, |row| u64::try_from(row.bytes_used).unwrap_or(u64::MAX)),
            inodes: row.map_or(0, |row| row.inodes_used),
            sessions: sessions.get(&entry.record.id).copied().unwrap_or(0),
        })
    });
    used.collect()
}

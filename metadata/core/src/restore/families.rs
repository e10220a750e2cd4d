//! The families and snapshots after a restore.
//!
//! The backup has shard 1 as of an earlier moment than shard 0, so shard 1's families count. Every volume leaps to a
//! later layer of its branch. It then reads what was written after snapshots that the backup does not know, and no layer
//! is used twice.

use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::cluster::VolumeEntryRow;
use crate::tables::snapshot::{self, SnapshotRow, TreeRow};
use holdfast_store::Batch;
use holdfast_types::{MapVersion, VolumeId};
use holdfast_wire::family::Family;
use std::collections::BTreeMap;

/// Writes shard 0's families and snapshots. `volumes` are those that keep their data. Returns the ones among them that
/// cannot: clones that shard 1 did not know yet.
pub(super) fn rebuild<'a>(
    machine: &Cluster,
    mut families: BTreeMap<VolumeId, Family>,
    volumes: impl Iterator<Item = &'a VolumeEntryRow>,
    (version, leap): (MapVersion, u64),
    batch: &mut Batch,
) -> Vec<VolumeId> {
    let volumes: BTreeMap<VolumeId, VolumeId> = volumes.map(|row| (row.record.id, row.record.family())).collect();
    for (id, _) in volumes.iter().filter(|(id, family)| id == family) {
        families.entry(*id).or_insert_with(|| Family::of(*id));
    }
    for family in families.values_mut() {
        for (member, _) in family.members().collect::<Vec<_>>() {
            match machine.families.snapshots().get(&member) {
                Some(row) => {
                    // Shard 0's leader settles a pending one as usual.
                    let pending = row.pending.map(|(pause, _)| (pause, MapVersion(0)));
                    batch.put(snapshot::key(member), SnapshotRow { pending, ..row.clone() }.encode());
                }
                None if volumes.contains_key(&member) => {}
                None => family.remove(member),
            }
        }
        family.leap(leap);
        family.version = version;
        if !family.is_empty() {
            batch.put(snapshot::tree(family.id), TreeRow { family: family.clone(), nonces: Vec::new() }.encode());
        }
    }
    let is_lost = |id, family| families.get(family).is_none_or(|family| family.layer(id).is_none());
    volumes.iter().filter(|(id, family)| is_lost(**id, *family)).map(|(id, _)| *id).collect()
}

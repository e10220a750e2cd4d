//! The families and snapshots after a restore.
//!
//! The backup has shard 1 as of an earlier moment than shard 0, so only members that shard 1 knows can be restored. The
//! newest state of each family, in the backup or on a storage node, says what became of them:
//! * A member that has left the family stays gone, because its chunks may have been overwritten or deleted.
//! * A volume that was rolled back stays rolled back, for the same reason.
//!
//! Every volume then leaps to a later layer of its branch. It reads what was written after snapshots that the backup does
//! not know, and no layer is used twice.

use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::snapshot::{self, SnapshotRow, TreeRow};
use holdfast_store::Batch;
use holdfast_types::{MapVersion, SetId, VolumeId};
use holdfast_wire::family::{Family, branch};
use holdfast_wire::inventory::KnownFamilies;
use std::collections::{BTreeMap, BTreeSet};

/// The families after the restore, and how they differ from the backup's.
#[derive(Default)]
pub(super) struct Rebuilt {
    /// Those that have members.
    pub(super) families: BTreeMap<VolumeId, Family>,
    /// Volumes that cannot keep their data: those purged since, and clones that shard 1 did not know yet.
    pub(super) lost: Vec<VolumeId>,
    pub(super) rolled_back: Vec<VolumeId>,
    /// The full names of the snapshots that were deleted since.
    pub(super) snapshots_gone: Vec<String>,
}

/// What the storage nodes know of the time since the backup.
#[derive(Clone, Copy)]
pub(super) struct Since<'a> {
    pub(super) on_nodes: &'a KnownFamilies,
    /// A set becomes dormant only after the last member of all its families was purged.
    pub(super) dormant: &'a BTreeSet<SetId>,
}

/// Writes shard 0's families and snapshots. `families` are shard 1's, and `volumes` has the family of each volume that
/// kept its data at the time of the backup.
pub(super) fn rebuild(
    machine: &Cluster,
    since: Since<'_>,
    mut families: BTreeMap<VolumeId, Family>,
    volumes: &BTreeMap<VolumeId, VolumeId>,
    version: MapVersion,
    leap: u64,
    batch: &mut Batch,
) -> Rebuilt {
    for (id, _) in volumes.iter().filter(|(id, family)| id == family) {
        families.entry(*id).or_insert_with(|| Family::of(*id));
    }
    let mut rebuilt = Rebuilt::default();
    for before in families.into_values() {
        let newest = newest(&before, machine, since);
        let mut family = before.clone();
        family.follow_volumes(&newest);
        for (member, layer) in before.members() {
            let now = newest.layer(member);
            let has_origin = |now| before.origin(member, &newest.ancestry(now)).is_some();
            match (machine.families.snapshots().get(&member), now) {
                // No user knows it, and only the purge of its volume would remove it.
                (Some(row), _) if row.is_hidden() && now.and(newest.layer(row.snapshot.source)).is_none() => {
                    family.remove(member);
                }
                (Some(row), Some(_)) => {
                    // Shard 0's leader settles a pending one as usual.
                    let pending = row.pending.map(|(pause, _)| (pause, MapVersion(0)));
                    batch.put(snapshot::key(member), SnapshotRow { pending, ..row.clone() }.encode());
                }
                (Some(row), None) => {
                    rebuilt.snapshots_gone.push(row.snapshot.full_name());
                    family.remove(member);
                }
                (None, Some(now)) if volumes.contains_key(&member) && branch(now) == branch(layer) => {}
                (None, Some(now)) if volumes.contains_key(&member) && has_origin(now) => {
                    rebuilt.rolled_back.push(member)
                }
                (None, _) => family.remove(member),
            }
        }
        family.leap(leap);
        family.version = version;
        if !family.is_empty() {
            batch.put(snapshot::tree(family.id), TreeRow { family: family.clone(), nonces: Vec::new() }.encode());
            rebuilt.families.insert(family.id, family);
        }
    }
    let is_lost = |id, family| rebuilt.families.get(family).is_none_or(|family| family.layer(id).is_none());
    rebuilt.lost = volumes.iter().filter(|(id, family)| is_lost(**id, *family)).map(|(id, _)| *id).collect();
    rebuilt
}

/// The newest known state of a family of shard 1.
fn newest(family: &Family, machine: &Cluster, Since { on_nodes, dormant }: Since<'_>) -> Family {
    let backed_up = machine.families.get(family.id).filter(|other| other.version > family.version).unwrap_or(family);
    match on_nodes.families.get(&family.id) {
        _ if dormant.contains(&SetId::of(family.id)) => backed_up.emptied(on_nodes.version),
        Some(later) if later.version > backed_up.version => later.clone(),
        // A family leaves the map with its last member. One of version 0 was never in it.
        None if backed_up.version > MapVersion(0) && on_nodes.version >= backed_up.version => {
            backed_up.emptied(on_nodes.version)
        }
        Some(_) | None => backed_up.clone(),
    }
}

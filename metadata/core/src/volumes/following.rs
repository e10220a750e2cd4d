//! Has shard 1 follow the families in this server's replica of shard 0, and paces the sweeps of their rows.

use super::context::VolumesContext;
use super::pending::Work;
use crate::cluster::snapshots;
use crate::command::{FamilyChange, FamilyCommand, VolumesCommand};
use holdfast_types::{MapVersion, VolumeId};
use holdfast_wire::family::{Family, branch};
use std::collections::BTreeSet;

/// The stored rows that a sweep examines in one tick. By eye: a tenth of the leader's time.
const SWEPT_ROWS: u32 = 2048;

/// The leader's in-memory state of following.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// The map version at which it last looked.
    seen: Option<MapVersion>,
    /// The families in which the two shards may differ.
    unsettled: BTreeSet<VolumeId>,
    /// The next drive looks at those.
    is_due: bool,
}

impl Following {
    /// Sweeps some rows, and makes the next drive look again: a command may have had to wait.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        self.is_due = true;
        if let Some(family) = cx.volumes.machine.first_unswept() {
            cx.propose_own(
                Work::Sweep,
                VolumesCommand::Family(Box::new(FamilyCommand::Sweep { family, rows: SWEPT_ROWS })),
            );
        }
    }

    /// Makes a later drive look at families that have changed in shard 1.
    pub(super) fn look_at(&mut self, families: BTreeSet<VolumeId>) {
        // The first drive of a term looks at all.
        if self.seen.is_some() {
            self.unsettled.extend(families);
        }
    }

    /// Proposes the families that have changed, except those whose snapshot is about to be committed.
    pub(super) fn drive(&mut self, cx: &mut VolumesContext<'_>, is_sealing: impl Fn(VolumeId) -> bool) {
        let cluster = &cx.cluster.machine;
        let seen = self.seen.replace(cluster.version());
        if seen != self.seen {
            self.is_due = true;
            if let Some(changed) = seen.and_then(|seen| cluster.families_changed_since(seen)) {
                self.unsettled.extend(changed);
            } else {
                self.unsettled.extend(cluster.families.all().map(|family| family.id));
                self.unsettled.extend(cx.volumes.machine.families().keys());
            }
        }
        if !std::mem::take(&mut self.is_due) || cx.volumes.machine.level() < cx.level() {
            return;
        }
        for id in std::mem::take(&mut self.unsettled) {
            let Some(family) = newer(cx, id) else { continue };
            self.unsettled.insert(id);
            if !is_sealing(id) {
                let command = FamilyCommand::Follow(change(cx, family));
                cx.propose_own(Work::Family(id), VolumesCommand::Family(Box::new(command)));
            }
        }
    }
}

/// A family as shard 0 has it, if shard 1 has yet to follow that.
fn newer(cx: &VolumesContext<'_>, id: VolumeId) -> Option<Family> {
    let cluster = &cx.cluster.machine;
    let known = cx.volumes.machine.families().get(&id).map(|row| &row.family);
    match cluster.families.get(id) {
        _ if id.shard() != cx.volumes.shard => None,
        Some(family) if known.is_none() && was_swept(cx, family) => None,
        Some(family) => known.is_none_or(|known| known.version < family.version).then(|| family.clone()),
        // Shard 0 forgets a family with its last member.
        None => known
            .filter(|known| !known.is_empty() && known.version < cluster.version())
            .map(|known| known.emptied(cluster.version())),
    }
}

/// Whether shard 1, which has no row of this family, has removed that row after the family's last member. This server's
/// replica of shard 0 then lags. A family that is really new has only pending snapshots.
fn was_swept(cx: &VolumesContext<'_>, family: &Family) -> bool {
    let pending = cx.cluster.machine.families.pending().filter(|row| row.snapshot.family == family.id);
    cx.volumes.machine.dropped().contains_key(&family.id) && pending.count() < family.snapshots().len()
}

/// A family, with the records of the volumes that are new to shard 1.
pub(super) fn change(cx: &VolumesContext<'_>, family: Family) -> FamilyChange {
    let known = cx.volumes.machine.families().get(&family.id);
    let new = family.volumes().keys().filter(|volume| known.is_none_or(|row| row.family.layer(**volume).is_none()));
    FamilyChange { records: new.filter_map(|volume| snapshots::record(&cx.cluster.machine, *volume)).collect(), family }
}

/// Whether a deleted snapshot of a volume's family still has a browser here. Shard 1 cannot follow the family, and so
/// commits no snapshot, until the storage nodes have acknowledged that fence.
pub(super) fn awaits_browsers(cx: &VolumesContext<'_>, volume: VolumeId) -> bool {
    let cluster = &cx.cluster.machine;
    let known =
        cluster.volume_or_deleted(volume).and_then(|record| cx.volumes.machine.families().get(&record.family()));
    let mut snapshots = known.into_iter().flat_map(|row| row.family.snapshots().keys());
    snapshots.any(|id| cx.volumes.machine.sessions().has_any(*id) && !cluster.families.snapshots().contains_key(id))
}

/// Whether shard 1 has the contents that a volume got when it was cloned or last rolled back.
pub(super) fn is_current(cx: &VolumesContext<'_>, volume: VolumeId) -> bool {
    let cluster = &cx.cluster.machine;
    let Some(family) = cluster.volume_or_deleted(volume).and_then(|record| cluster.families.get(record.family()))
    else {
        return true;
    };
    let known = cx.volumes.machine.families().get(&family.id).map(|row| &row.family);
    let own = known.map_or((volume == family.id).then_some(0), |known| known.layer(volume).map(branch));
    known.is_some_and(|known| known.version >= family.version) || own == family.layer(volume).map(branch)
}

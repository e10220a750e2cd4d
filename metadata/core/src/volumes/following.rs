//! Has shard 1 follow the families in this server's replica of shard 0, and paces the sweeps of their rows.

use super::context::VolumesContext;
use super::pending::Work;
use crate::cluster::snapshots;
use crate::command::{FamilyChange, FamilyCommand, VolumesCommand};
use holdfast_types::{MapVersion, VolumeId};
use holdfast_wire::family::{Family, branch};

/// The stored rows that a sweep examines in one tick. By eye: a tenth of the leader's time.
const SWEPT_ROWS: u32 = 2048;

/// The leader's in-memory state of following.
#[derive(Debug, Default)]
pub(super) struct Following {
    /// The map version at which it last looked.
    seen: Option<MapVersion>,
}

impl Following {
    /// Sweeps some rows, and makes the next drive look again: a command may have had to wait.
    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>) {
        self.seen = None;
        let families = cx.volumes.machine.families();
        let due = families.values().find(|row| row.sweep.is_some() || row.rows_swept < row.family.releases());
        if let Some(family) = due.map(|row| row.family.id) {
            cx.propose_own(
                Work::Sweep,
                VolumesCommand::Family(Box::new(FamilyCommand::Sweep { family, rows: SWEPT_ROWS })),
            );
        }
    }

    /// Proposes the families that have changed, except those whose snapshot is about to be committed.
    pub(super) fn drive(&mut self, cx: &mut VolumesContext<'_>, is_sealing: impl Fn(VolumeId) -> bool) {
        let cluster = &cx.cluster.machine;
        let known = cx.volumes.machine.families();
        if self.seen.replace(cluster.version()) == Some(cluster.version()) || cx.volumes.machine.level() < cx.level() {
            return;
        }
        let is_newer = |family: &&Family| known.get(&family.id).is_none_or(|row| row.family.version < family.version);
        // Shard 0 forgets a family with its last member.
        let emptied = known.values().map(|row| &row.family).filter(|family| {
            !family.is_empty() && family.version < cluster.version() && cluster.families.get(family.id).is_none()
        });
        let emptied = emptied.map(|family| family.emptied(cluster.version()));
        let changed = cluster.families.all().filter(is_newer).cloned().chain(emptied);
        let changes: Vec<FamilyChange> =
            changed.filter(|family| !is_sealing(family.id)).map(|family| change(cx, family)).collect();
        for change in changes {
            cx.propose_own(
                Work::Family(change.family.id),
                VolumesCommand::Family(Box::new(FamilyCommand::Follow(change))),
            );
        }
    }
}

/// A family, with the records of the volumes that are new to shard 1.
pub(super) fn change(cx: &VolumesContext<'_>, family: Family) -> FamilyChange {
    let known = cx.volumes.machine.families().get(&family.id);
    let new = family.volumes().keys().filter(|volume| known.is_none_or(|row| row.family.layer(**volume).is_none()));
    FamilyChange { records: new.filter_map(|volume| snapshots::record(&cx.cluster.machine, *volume)).collect(), family }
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

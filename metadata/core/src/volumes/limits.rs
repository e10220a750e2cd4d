//! Copies changed limits and open policies from this server's replica of shard 0 into shard 1.

use super::context::VolumesContext;
use super::leasing::Leasing;
use super::pending::Work;
use crate::command::VolumesCommand;
use crate::tables::volume::{self, VolumeRow};
use holdfast_types::VolumeId;
use holdfast_wire::open::OpenRule;
use std::collections::{BTreeMap, BTreeSet};

/// The leader's record of what shard 1 has.
#[derive(Debug, Default)]
pub(super) struct LimitCopier {
    /// The version of each volume's limits that this shard has applied.
    applied: BTreeMap<VolumeId, u64>,
    /// The digest of shard 0's limits at the last tick.
    seen: Option<u64>,
    /// The volumes that the next tick looks at.
    due: BTreeSet<VolumeId>,
}

impl LimitCopier {
    /// Makes the next tick look at volumes that may have got their rows.
    pub(super) fn look_at(&mut self, volumes: impl Iterator<Item = VolumeId>) {
        // The first tick of a term looks at all.
        if self.seen.is_some() {
            self.due.extend(volumes);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) {
        let volumes = &cx.cluster.machine.volumes;
        if self.seen.replace(volumes.limits_digest()) != self.seen {
            self.applied.retain(|volume, _| volumes.contains_key(volume));
            self.due.extend(volumes.limited().map(|row| row.record.id));
        }
        for volume in std::mem::take(&mut self.due) {
            let Some(record) = volumes.get_limited(&volume).map(|row| &row.record) else { continue };
            let version = record.limits_version;
            if self.applied.get(&volume) == Some(&version) {
                continue;
            }
            // A volume that was never attached gets its limits when its root is created. The next reader of the table
            // reports a read error.
            let Ok(Some(row)) = cx.look(|txn| txn.get::<VolumeRow>(&volume::key(volume))) else { continue };
            if row.record.limits_version < version {
                let command = VolumesCommand::Limit { volume, version, limits: record.limits(), open: record.open };
                cx.propose_own(Work::Limit(volume), command);
                self.due.insert(volume);
                continue;
            }
            self.applied.insert(volume, version);
            if record.open.rule == OpenRule::Exclusive {
                leasing.with_leases(cx, |leases, view, out| leases.recall_for_policy(view, volume, out));
            }
        }
    }
}

//! Copies changed limits and open policies from this server's replica of shard 0 into shard 1.

use super::context::VolumesContext;
use super::leasing::Leasing;
use super::pending::Work;
use crate::command::VolumesCommand;
use crate::tables::volume::{self, VolumeRow};
use holdfast_types::{LogIndex, VolumeId};
use holdfast_wire::open::OpenRule;
use std::collections::BTreeMap;

/// The leader's record of what shard 1 has.
#[derive(Debug, Default)]
pub(super) struct LimitCopier {
    /// The version of each volume's limits that this shard has applied.
    applied: BTreeMap<VolumeId, u64>,
    /// Shard 0's applied index at the last look that left nothing to do.
    settled: Option<LogIndex>,
}

impl LimitCopier {
    /// Makes the next tick look, because a volume may have got its row.
    pub(super) fn look_again(&mut self) {
        self.settled = None;
    }

    pub(super) fn tick(&mut self, cx: &mut VolumesContext<'_>, leasing: &mut Leasing) {
        if self.settled.replace(cx.cluster.applied_index()) == self.settled {
            return;
        }
        let volumes = &cx.cluster.machine.volumes;
        self.applied.retain(|volume, _| volumes.contains_key(volume));
        for record in volumes.limited().map(|row| &row.record) {
            let volume = record.id;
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
                self.settled = None;
                continue;
            }
            self.applied.insert(volume, version);
            if record.open.rule == OpenRule::Exclusive {
                leasing.with_leases(cx, |leases, view, out| leases.recall_for_policy(view, volume, out));
            }
        }
    }
}

//! Shard 0's record of how much each limited volume may store, and of which ones store more.
//!
//! A volume's *ceiling* is twice its limit or its *baseline*, whichever is more, plus some slack. The baseline is what
//! it stored when its limit was set. It is counted on the storage nodes, because a mount can inflate what shard 1 counts.
//!
//! Invariant: a baseline never changes while its basis holds, so a new leader gives a volume no more room.
//!
//! The submodules keep the rows, and order the audits.

pub(super) mod auditor;
pub(super) mod ceiling_table;

use super::Cluster;
use crate::revisions::Revision;
use crate::tables::ceiling::{Basis, CeilingRow};
use crate::txn::Txn;
use holdfast_types::VolumeId;
use holdfast_wire::family::branch;

/// The rest is for deleted files whose purge is pending, and for space that was reserved before a limit was lowered.
const FACTOR: u64 = 2;

/// A volume that is in use and has a size limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limited {
    pub(super) family: VolumeId,
    pub(super) basis: Basis,
    limit_bytes: u64,
    /// `None` until an audit on this basis is complete.
    pub(super) row: Option<CeilingRow>,
}

impl Limited {
    pub(super) fn ceiling_bytes(&self, slack_bytes: u64) -> u64 {
        let baseline = self.row.map_or(0, |row| row.baseline_bytes);
        self.limit_bytes.max(baseline).saturating_mul(FACTOR).saturating_add(slack_bytes)
    }
}

impl Cluster {
    pub(super) fn size_limited(&self, volume: VolumeId) -> Option<Limited> {
        let entry =
            self.volumes.get(&volume).filter(|entry| !entry.deleting && Revision::Audits.holds_at(self.level()))?;
        let family = entry.record.family();
        let layer = self.families.get(family).and_then(|family| family.layer(volume)).unwrap_or_default();
        let basis = Basis { limits_version: entry.record.limits_version, branch: branch(layer) };
        let row = self.ceilings.get(volume).filter(|row| row.basis == basis);
        Some(Limited { family, basis, limit_bytes: entry.record.bytes_max?, row })
    }

    /// The volumes whose writes must wait. A change of the limit or a rollback releases one at once.
    pub(super) fn overfull(&self) -> impl Iterator<Item = VolumeId> + '_ {
        let holds = |volume: &VolumeId| self.size_limited(*volume).is_some_and(|limited| limited.row.is_some());
        self.ceilings.overfull().filter(holds)
    }

    /// Records the result of an audit, unless the volume has changed since it began.
    pub(super) fn record_audit(&mut self, txn: &mut Txn<'_>, volume: VolumeId, found: CeilingRow) {
        let Some(limited) = self.size_limited(volume).filter(|limited| limited.basis == found.basis) else { return };
        let row = CeilingRow { is_overfull: found.is_overfull, ..limited.row.unwrap_or(found) };
        self.ceilings.put(txn, volume, row);
    }
}

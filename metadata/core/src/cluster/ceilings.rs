//! Shard 0's record of how much each limited volume may store, and of which ones store more.
//!
//! A volume's *ceiling* is twice its limit or its *baseline*, whichever is more, plus some slack. The baseline is what
//! it stored when its limit was set. It is counted on the storage nodes, because a mount can inflate what shard 1 counts.
//!
//! Invariant: a baseline never changes while its basis holds, so a new leader gives a volume no more room.

use super::Cluster;
use crate::error::Applied;
use crate::tables::ceiling::{self as rows, Basis, CeilingRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::VolumeId;
use holdfast_wire::family::branch;
use holdfast_wire::level::Feature;
use std::collections::{BTreeMap, BTreeSet};

/// The rest is for deleted files whose purge is pending, and for space that was reserved before a limit was lowered.
const FACTOR: u64 = 2;

/// The rows.
#[derive(Debug, Default)]
pub(crate) struct Ceilings {
    rows: BTreeMap<VolumeId, CeilingRow>,
    /// Those whose rows say so.
    overfull: BTreeSet<VolumeId>,
}

impl Ceilings {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::CEILING])) {
            let (key, value) = pair?;
            all.insert(VolumeId(number_at(&key, 0)), decode(&key, &value)?);
        }
        Ok(all)
    }

    fn insert(&mut self, volume: VolumeId, row: CeilingRow) {
        self.overfull.remove(&volume);
        self.overfull.extend(row.is_overfull.then_some(volume));
        self.rows.insert(volume, row);
    }

    pub(super) fn forget_volume(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        self.overfull.remove(&volume);
        if self.rows.remove(&volume).is_some() {
            txn.remove(rows::key(volume));
        }
    }
}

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
        let entry = self.volumes.get(&volume).filter(|entry| !entry.deleting && self.level().has(Feature::Audits))?;
        let family = entry.record.family();
        let layer = self.families.get(family).and_then(|family| family.layer(volume)).unwrap_or_default();
        let basis = Basis { limits_version: entry.record.limits_version, branch: branch(layer) };
        let row = self.ceilings.rows.get(&volume).copied().filter(|row| row.basis == basis);
        Some(Limited { family, basis, limit_bytes: entry.record.bytes_max?, row })
    }

    /// The volumes whose writes must wait. A change of the limit or a rollback releases one at once.
    pub(super) fn overfull(&self) -> impl Iterator<Item = VolumeId> + '_ {
        let holds = |volume: &VolumeId| self.size_limited(*volume).is_some_and(|limited| limited.row.is_some());
        self.ceilings.overfull.iter().copied().filter(holds)
    }

    /// Records the result of an audit, unless the volume has changed since it began.
    pub(super) fn record_audit(&mut self, txn: &mut Txn<'_>, volume: VolumeId, found: CeilingRow) {
        let Some(limited) = self.size_limited(volume).filter(|limited| limited.basis == found.basis) else { return };
        let row = CeilingRow { is_overfull: found.is_overfull, ..limited.row.unwrap_or(found) };
        txn.put(rows::key(volume), &row);
        self.ceilings.insert(volume, row);
    }
}

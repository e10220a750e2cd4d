//! A slice's part in holding volumes to their size limits: it reports how much they ask to write, counts their blocks
//! when the leader orders it (`counting.rs`), and refuses the writes of those that are overfull.
//!
//! * A refusal is never final. The mount repeats its write, so an honest one loses nothing.
//! * Deletions, cuts and punches always pass.

use crate::local::{CommandTicket, KeyRange};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{GroupId, MapVersion, VolumeId};
use holdfast_wire::audit::{Audit, AuditOrders, AuditReport, Count, OVERFULL};
use holdfast_wire::chunk::{ChunkOp, Refusal};
use holdfast_wire::rate_cap::VOLUMES_IN_USE_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// An audit, as far as this slice has come.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) family: VolumeId,
    /// The last one is being counted.
    pub(crate) groups: Vec<GroupId>,
    /// What is left of its keys.
    pub(crate) range: KeyRange,
    pub(crate) ticket: Option<CommandTicket>,
    pub(crate) count: Count,
}

impl Progress {
    pub(crate) fn next_group(&mut self) {
        self.groups.pop();
        self.range = KeyRange::volume(self.family);
    }
}

/// The state of one slice.
#[derive(Debug, Default)]
pub(crate) struct Audits {
    /// Since the last answer to a heartbeat, and in the interval before. The last heartbeat may have missed the end of
    /// that interval.
    requested_bytes: BTreeMap<VolumeId, (u64, u64)>,
    overfull: BTreeSet<VolumeId>,
    pub(crate) running: BTreeMap<VolumeId, Progress>,
}

impl Audits {
    /// Counts a request of a session of `volume`.
    ///
    /// # Errors
    /// A refusal that makes the mount retry, if the request may take space and the volume is overfull.
    pub(crate) fn admit(&mut self, volume: VolumeId, op: &ChunkOp, payload_bytes: usize) -> Result<(), Refusal> {
        let in_blocks =
            |offset: u32, length: u64| (u64::from(offset) % BLOCK_BYTES + length).next_multiple_of(BLOCK_BYTES);
        let bytes = match *op {
            ChunkOp::Write { offset, .. } => in_blocks(offset, payload_bytes as u64),
            ChunkOp::Patch { ref runs, .. } => runs.iter().map(|run| in_blocks(run.offset, run.length.into())).sum(),
            ChunkOp::Allocate { offset, length, .. } => in_blocks(offset, length.into()),
            // A copy comes here again as a write.
            _ => return Ok(()),
        };
        self.requested_bytes.entry(volume).or_default().0 += bytes;
        if self.overfull.contains(&volume) { Err(Refusal::NotServing { reason: OVERFULL.into() }) } else { Ok(()) }
    }

    /// For a heartbeat.
    pub(crate) fn report(&self) -> AuditReport {
        let requested = self.requested_bytes.iter().map(|(volume, (new, old))| (*volume, new + old));
        let finished = self.running.iter().filter(|(_, progress)| progress.groups.is_empty());
        AuditReport {
            requested_bytes: requested.take(VOLUMES_IN_USE_MAX).collect(),
            counts: finished.map(|(volume, progress)| (*volume, progress.count)).collect(),
        }
    }

    /// Takes the answer to a heartbeat, and begins the audits that this map allows.
    pub(crate) fn learn(&mut self, orders: AuditOrders, map: MapVersion, is_own: impl Fn(&GroupId) -> bool) {
        self.requested_bytes.retain(|_, (new, old)| {
            *old = std::mem::take(new);
            *old > 0
        });
        self.overfull = orders.overfull;
        let audits = orders.audits;
        self.running.retain(|volume, own| audits.get(volume).is_some_and(|audit| audit.number == own.count.number));
        for (volume, Audit { number, family, groups, .. }) in audits.into_iter().filter(|(_, new)| new.map_min <= map) {
            self.running.entry(volume).or_insert_with(|| Progress {
                family,
                groups: groups.into_iter().filter(&is_own).collect(),
                range: KeyRange::volume(family),
                ticket: None,
                count: Count { number, ..Count::default() },
            });
        }
    }
}

//! How much one slice lets each tenant have in flight on a shared disk.
//!
//! Among large writes the window is fixed, and only makes the shares even. While small writes are frequent, it works as
//! TCP's does with explicit congestion notices: it grows until the disk reports a long queue. A slice therefore need
//! not know how many others write to the disk, or how far away it is.
//!
//! The time of commits is no guide to the window, because a change takes between one and two batches, however long those
//! are. It does set the size of pieces: a slow disk or a slow link gets small ones.

use crate::backlog::SMALL_UNITS;
use holdfast_types::Instant;
use holdfast_wire::disk_use::Tenant;
use std::time::Duration;

/// The window among large writes: two of a mount's requests, so that a disk has one while the other is answered.
const BULK_BYTES: usize = 2 << 20;
/// The least window beside small writes, in units. A database needs it while a flood keeps the disk's queue long.
const UNITS_MIN: usize = 3;
/// A piece may be as large as what commits in this time. Most of that is waiting for other pieces.
const PIECE_TIME: Duration = Duration::from_millis(8);

/// A change that was numbered under a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) numbered: Instant,
    pub(super) weight: usize,
    /// A larger window would have been used.
    pub(super) was_limited: bool,
}

/// The window of one disk.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// What the tenants have together above their least windows, beside small writes.
    extra_bytes: usize,
    /// The disk has reported a long queue since the last commit.
    is_crowded: bool,
    shrunk: Instant,
    /// A moving average of what commits in `PIECE_TIME`.
    piece_bytes: usize,
}

impl Window {
    /// The part of each of this many tenants.
    pub(super) fn bytes(&self, tenant: Tenant, has_small_writes: bool, unit: usize, tenants: usize) -> usize {
        // No program waits for a purge.
        let units_min = if tenant.volume.is_some() { UNITS_MIN } else { 1 };
        if has_small_writes { units_min * unit + self.extra_bytes / tenants } else { BULK_BYTES }
    }

    pub(super) fn piece_bytes(&self) -> usize {
        self.piece_bytes
    }

    pub(super) fn on_crowded(&mut self) {
        self.is_crowded = true;
    }

    /// Takes a commit. In each round trip, the window loses a quarter or gains a quarter of a change or unit.
    pub(super) fn adapt(&mut self, sample: Sample, unit: usize, now: Instant) {
        if sample.weight >= SMALL_UNITS * unit {
            let took = now.since(sample.numbered).max(PIECE_TIME / 8);
            let fitting = (sample.weight as u128 * PIECE_TIME.as_nanos() / took.as_nanos()) as usize;
            self.piece_bytes = (7 * self.piece_bytes + fitting) / 8;
        }
        let is_crowded = std::mem::take(&mut self.is_crowded);
        let bytes = UNITS_MIN * unit + self.extra_bytes;
        if is_crowded && sample.numbered >= self.shrunk {
            self.shrunk = now;
            self.extra_bytes = self.extra_bytes.saturating_sub(bytes / 4);
        } else if !is_crowded && sample.was_limited {
            let gain = sample.weight.max(unit) / 4;
            self.extra_bytes = (self.extra_bytes + gain * sample.weight.min(bytes) / bytes).min(BULK_BYTES);
        }
    }
}

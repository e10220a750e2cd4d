//! How much one slice lets each tenant have in flight on a shared disk.
//!
//! Among large writes the window is fixed, and only makes the shares even. While small writes are frequent, it works as
//! TCP's does with explicit congestion notices: it grows until the disk reports a long queue. A slice therefore need
//! not know how many others write to the disk, or how far away it is.
//!
//! The time of commits is no guide. A change takes between one and two batches, however long those are.

use holdfast_types::Instant;

/// The window among large writes: two of a mount's requests, so that a disk has one while the other is answered.
const BULK_BYTES: usize = 2 << 20;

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
}

impl Window {
    /// The part of each of this many tenants, which is at least `unit`.
    pub(super) fn bytes(&self, has_small_writes: bool, unit: usize, tenants: usize) -> usize {
        if has_small_writes { unit + self.extra_bytes / tenants } else { BULK_BYTES }
    }

    pub(super) fn on_crowded(&mut self) {
        self.is_crowded = true;
    }

    /// Takes a commit. In each round trip, the window loses a quarter or gains a quarter of `unit`.
    pub(super) fn adapt(&mut self, sample: Sample, unit: usize, now: Instant) {
        let is_crowded = std::mem::take(&mut self.is_crowded);
        let bytes = unit + self.extra_bytes;
        if is_crowded && sample.numbered >= self.shrunk {
            self.shrunk = now;
            self.extra_bytes = self.extra_bytes.saturating_sub(bytes / 4);
        } else if !is_crowded && sample.was_limited {
            self.extra_bytes = (self.extra_bytes + unit / 4 * sample.weight.min(bytes) / bytes).min(BULK_BYTES);
        }
    }
}

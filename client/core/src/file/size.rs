//! The size and times of one file that the service does not have yet, and the file's size reservation.
//!
//! `base` is always the service's last word on the file.

use holdfast_types::{Instant, Timestamp};
use holdfast_wire::namespace::{Attributes, without_set_ids};
use serde::{Deserialize, Serialize};

/// What writes change besides the size. The journal stores it in this order.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteAttributes {
    pub mtime: Option<Timestamp>,
    pub clear_set_ids: bool,
    /// A hole was made.
    pub sparse: bool,
}

/// The content of a size commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Commit {
    /// The newest write that it covers.
    pub covers: u64,
    pub size: u64,
    pub mtime: Timestamp,
    pub clear_set_ids: bool,
    pub sparse: bool,
}

/// A request for a size reservation.
#[derive(Clone, Copy, Default)]
pub(crate) struct Requested {
    pub bound: u64,
    /// How much of it is needed.
    pub least: u64,
}

#[derive(Default)]
pub(crate) struct SizeState {
    /// The end of the durable bytes that no commit covers.
    end: u64,
    /// When the oldest of those was written.
    since: Instant,
    /// Storage has had every byte from the committed size up to here, though some may be dirty again.
    stored_to: u64,
    /// Storage was told that the file is at least this long.
    marked_end: u64,
    /// Every write up to this number is durable and committed.
    committed_to: u64,
    attributes: WriteAttributes,
    written_at: Instant,
    /// The session holds a reservation, which it must release.
    is_reserved: bool,
    /// The last reservation that was requested.
    requested: Requested,
    /// How often this mount has begun to set the size.
    truncations: u64,
}

impl SizeState {
    pub fn new(now: Instant) -> Self {
        Self { since: now, written_at: now, ..Self::default() }
    }

    pub fn uncommitted_end(&self) -> u64 {
        self.end
    }

    /// The greatest length that storage is known to have recorded.
    pub fn marked_end(&self) -> u64 {
        self.marked_end
    }

    /// Since when the file is longer than the service knows.
    pub fn grown_since(&self, base: &Attributes) -> Option<Instant> {
        (self.end > base.size).then_some(self.since)
    }

    pub fn committed_to(&self) -> u64 {
        self.committed_to
    }

    pub fn attributes(&self) -> WriteAttributes {
        self.attributes
    }

    pub fn written_at(&self) -> Instant {
        self.written_at
    }

    pub fn is_reserved(&self) -> bool {
        self.is_reserved
    }

    pub fn requested(&self) -> Requested {
        self.requested
    }

    pub(super) fn truncations(&self) -> u64 {
        self.truncations
    }

    /// Whether the service recovers the size from storage if the session ends.
    pub(super) fn is_recoverable(&self, base: &Attributes) -> bool {
        self.is_reserved && self.end > base.size && self.end <= base.size_bound.min(self.marked_end)
    }

    /// The size that may be committed if the bytes from `gap` on are not durable. Other hosts would read zeros in a
    /// gap. `is_overdue`: the same bytes are rewritten again and again, so what storage has had of them counts.
    pub(super) fn committable(&self, gap: u64, is_overdue: bool) -> u64 {
        gap.max(if is_overdue { self.stored_to } else { 0 }).min(self.end)
    }

    pub(super) fn show(&self, shown: &mut Attributes) {
        if let Some(mtime) = self.attributes.mtime {
            shown.mtime = mtime;
            shown.ctime = shown.ctime.max(mtime);
        }
        shown.sparse |= self.attributes.sparse;
        if self.attributes.clear_set_ids {
            shown.mode = without_set_ids(shown.mode);
        }
    }

    pub(super) fn on_write(&mut self, mtime: Timestamp, clear_set_ids: bool, sparse: bool, now: Instant) {
        self.attributes.mtime = Some(mtime);
        self.written_at = now;
        self.attributes.clear_set_ids |= clear_set_ids;
        self.attributes.sparse |= sparse;
    }

    pub(super) fn on_zero(&mut self, base: &Attributes, mtime: Timestamp, now: Instant) {
        self.on_write(mtime, false, false, now);
        self.attributes.sparse = !base.sparse;
    }

    /// A range that was written at `since` is durable.
    pub(super) fn on_stored(&mut self, base: &Attributes, start: u64, end: u64, since: Instant) {
        if self.end <= base.size {
            self.since = since;
            self.stored_to = base.size;
        }
        if start <= self.stored_to.max(base.size) {
            self.stored_to = self.stored_to.max(end);
        }
        self.extend(end);
    }

    pub(super) fn extend(&mut self, end: u64) {
        self.end = self.end.max(end);
    }

    pub(super) fn on_marked(&mut self, end: u64) {
        self.marked_end = self.marked_end.max(end);
    }

    /// Storage may forget the end while other sessions can write.
    pub fn forget_mark(&mut self) {
        self.marked_end = 0;
    }

    /// Storage may have lost the uncommitted bytes, and with them the end.
    pub(super) fn on_storage_lost(&mut self) {
        self.stored_to = 0;
        self.forget_mark();
    }

    pub(super) fn on_committed(&mut self, commit: &Commit, covers: u64, now: Instant) {
        self.committed_to = self.committed_to.max(covers);
        self.since = now;
        self.attributes.clear_set_ids &= !commit.clear_set_ids;
        self.attributes.sparse &= !commit.sparse;
        self.attributes.mtime.take_if(|mtime| *mtime == commit.mtime);
        if self.end <= commit.size {
            self.end = 0;
        }
    }

    /// A create or truncation has committed this time of a write.
    pub(super) fn on_mtime_committed(&mut self, committed: Timestamp) {
        self.attributes.mtime.take_if(|mtime| *mtime == committed);
    }

    /// A truncate or an explicit mtime supersedes the earlier writes.
    pub(super) fn on_set(&mut self, size: Option<u64>, sets_mtime: bool) {
        self.attributes.mtime.take_if(|_| size.is_some() || sets_mtime);
        if let Some(size) = size {
            self.truncations += 1;
            self.attributes.sparse &= size > 0;
            self.marked_end = self.marked_end.min(size);
        }
    }

    /// Earlier writes have cleared the set-id bits of the old mode, not those of the new one.
    pub fn on_mode_set(&mut self) {
        self.attributes.clear_set_ids = false;
    }

    pub(super) fn drop_end(&mut self) {
        self.end = 0;
    }

    pub(super) fn drop_all(&mut self) {
        self.end = 0;
        self.attributes = WriteAttributes::default();
    }

    pub fn restore(&mut self, attributes: WriteAttributes) {
        self.attributes = attributes;
    }

    pub(super) fn set_reserved(&mut self, is_reserved: bool) {
        self.is_reserved = is_reserved;
    }

    pub(super) fn on_request(&mut self, bound: u64, least: u64) {
        self.requested = Requested { bound, least };
    }
}

//! A store's layout options. They may change between openings, except as noted.

use holdfast_journal::Space;
use holdfast_types::size::{GIB, KIB, MIB};
use holdfast_types::{Incarnation, InjectedBugs};
use std::time::Duration;

/// The part of a shared file system that a store may take, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allotment {
    /// The most that the store takes.
    pub capacity: Option<u64>,
    /// What it leaves free for other programs.
    pub left_free: u64,
}

impl Allotment {
    /// A file system that is hardly larger than the capacity is the store's own, and has no other programs.
    pub fn on(total: u64, capacity: Option<u64>, left_free: u64) -> Self {
        let is_own = capacity.is_some_and(|capacity| total <= capacity.saturating_add(capacity / 10));
        Self { capacity: capacity.filter(|capacity| *capacity < total), left_free: if is_own { 0 } else { left_free } }
    }

    /// The space of a file system as a store sees it that has `taken` some.
    pub(super) fn limit(self, space: Space, taken: u64) -> Space {
        let capacity = self.capacity.unwrap_or(u64::MAX);
        Space {
            total: space.total.saturating_sub(self.left_free).min(capacity),
            available: space.available.saturating_sub(self.left_free).min(capacity.saturating_sub(taken)),
        }
    }
}

/// Sizes and bounds of a store, in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreOptions {
    /// Writes up to this length go through the journal, and larger ones to fresh extents. At 256 KiB the second copy
    /// costs about as much as the second sync.
    pub inline_bytes_max: usize,
    /// A segment of the journal. An existing journal keeps what it was made with.
    pub segment_bytes: u64,
    /// Journal segments. All are created with the store, so the journal cannot run out of disk space.
    pub segments: u32,
    /// Maximum size of an extent file.
    pub file_bytes: u64,
    /// By how much an extent file grows at a time.
    pub step_bytes: u64,
    /// How many recently used extent files stay open.
    pub files_cached_max: usize,
    /// How many written extent files may wait, open, for the next checkpoint. Beyond that the writer syncs them itself.
    pub files_dirty_max: usize,
    /// Kept free on the file system: the index grows too, and deletes must always work.
    pub reserve_bytes: u64,
    /// Size of the file that keeps space for the index if another program fills the file system.
    pub ballast_bytes: u64,
    /// Below so much free space the store counts as nearly full.
    pub low_bytes: u64,
    /// The operator's limits. The index is not counted against the capacity: it fits below the low mark.
    pub allotment: Allotment,
    /// The approximate size of records at which a batch is made durable.
    pub batch_bytes_max: usize,
    /// Commits wait in memory until their rows exceed this size. On a real disk, that is about 200 appends, which the
    /// index takes in less than a millisecond.
    pub deferred_bytes_max: usize,
    /// Memory for the recently used rows of chunks.
    pub row_cache_bytes: usize,
    /// A new disk's incarnations start above this. The later the disk is created, the lower the value. A 0.1.0 leader
    /// only compares incarnations, and would otherwise take a wiped disk for a later incarnation of its predecessor.
    pub previous_incarnation: Incarnation,
    /// How much this opening raises the incarnation, unless it creates the store. It is random, so that two copies of a
    /// directory never take the same incarnation.
    pub incarnation_step: u64,
    /// Empty outside tests.
    pub bugs: InjectedBugs,
}

/// 32 GiB of data. That is more than the default row cache describes, and an open costs less than a missing row.
const FILES_CACHED_MAX: usize = 128;
/// One for each block of the largest journal, so that enough descriptors never force an early sync.
const FILES_DIRTY_MAX: usize = 32_768;
/// The lowest value of both limits.
const FILES_MIN: usize = 8;

/// Incarnations reserved for each second between the creation of a disk and that of its replacement. No node restarts
/// that often.
const LIVES_PER_SECOND: u64 = 16;
/// The Unix time to which `previous_incarnation` counts down: about the year 4147.
const SECONDS_MAX: u64 = 1 << 36;
/// The start of 2026 in Unix time. No store is older, so an earlier time means that the clock is wrong.
const FIRST_MADE: u64 = 1_767_225_600;
/// The largest incarnation step. Two copies of a disk draw the same incarnation once in this many openings. A disk can
/// be opened about this many times.
const LIFE_STEP_MAX: u64 = 1 << 32;
/// The highest valid `previous_incarnation`.
pub(super) const LIFE_BEFORE_MAX: Incarnation = Incarnation((SECONDS_MAX - FIRST_MADE) * LIVES_PER_SECOND);

impl StoreOptions {
    /// Sets the creation time, which is used only if this opening creates the store.
    #[must_use]
    pub fn made(self, since_1970: Duration) -> Self {
        let left = SECONDS_MAX.saturating_sub(since_1970.as_secs());
        let begun = u64::from(since_1970.subsec_millis()) * LIVES_PER_SECOND / 1000;
        Self { previous_incarnation: Incarnation((left * LIVES_PER_SECOND).saturating_sub(begun)), ..self }
    }

    /// Sets the incarnation step from a random number.
    #[must_use]
    pub fn drawn(self, random: u64) -> Self {
        Self { incarnation_step: 1 + random % LIFE_STEP_MAX, ..self }
    }

    /// Keeps the extent files within about so many descriptors. A file takes up to two, one of them for direct I/O. It
    /// is open because it is cached, dirty, or part of the running checkpoint.
    #[must_use]
    pub fn within_descriptors(self, descriptors: usize) -> Self {
        let files = (descriptors / 2 / 3).max(FILES_MIN);
        Self {
            files_cached_max: self.files_cached_max.min(files),
            files_dirty_max: self.files_dirty_max.min(files),
            ..self
        }
    }

    /// Options for a disk of this size. Small disks get small steps, so that a test on a loop device has room to work.
    pub fn for_disk(space: Space) -> Self {
        let share = |part: u64, least: u64, most: u64| (space.total / part).clamp(least, most).next_power_of_two();
        let segment_bytes = share(512, MIB, 16 * MIB);
        let reserve_bytes = (space.total / 50).min(256 * MIB);
        let low_bytes = (space.total / 20).max(GIB.min(space.total / 10));
        Self {
            inline_bytes_max: 256 * KIB as usize,
            segment_bytes,
            segments: 8,
            file_bytes: share(16, 64 * MIB, 256 * MIB),
            step_bytes: share(256, 4 * MIB, 16 * MIB),
            files_cached_max: FILES_CACHED_MAX,
            files_dirty_max: FILES_DIRTY_MAX,
            reserve_bytes,
            // Small enough to outlast a full pool, and at best several times the index's write buffer.
            ballast_bytes: (reserve_bytes.midpoint(low_bytes) / MIB).min(64) * MIB,
            low_bytes,
            allotment: Allotment::default(),
            batch_bytes_max: (segment_bytes / 2) as usize,
            deferred_bytes_max: 96 * KIB as usize,
            row_cache_bytes: 8 * MIB as usize,
            previous_incarnation: Incarnation(0),
            incarnation_step: 1,
            bugs: InjectedBugs::default(),
        }
    }

    /// Options for a part of a file system.
    pub fn for_part(space: Space, allotment: Allotment) -> Self {
        Self { allotment, ..Self::for_disk(allotment.limit(space, 0)) }
    }

    /// Fits the batches to an existing journal, which may have been made for a smaller disk.
    pub(super) fn for_journal(self, capacity_bytes: u64) -> Self {
        let segment_bytes = capacity_bytes / u64::from(self.segments);
        if segment_bytes >= self.segment_bytes {
            return self;
        }
        Self { segment_bytes, batch_bytes_max: self.batch_bytes_max.min((segment_bytes / 2) as usize), ..self }
    }

    /// Tiny, so that a short simulation fills segments, files and disks.
    pub fn for_simulation() -> Self {
        Self {
            inline_bytes_max: 32 * KIB as usize,
            segment_bytes: 256 * KIB,
            segments: 6,
            file_bytes: 16 * MIB,
            step_bytes: 4 * MIB,
            files_cached_max: FILES_CACHED_MAX,
            files_dirty_max: FILES_DIRTY_MAX,
            reserve_bytes: 64 * KIB,
            ballast_bytes: 0,
            low_bytes: 0,
            allotment: Allotment::default(),
            batch_bytes_max: 128 * KIB as usize,
            deferred_bytes_max: 4 * KIB as usize,
            row_cache_bytes: 16 * KIB as usize,
            previous_incarnation: Incarnation(0),
            incarnation_step: 1,
            bugs: InjectedBugs::default(),
        }
    }
}

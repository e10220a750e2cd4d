//! Decides what a disk still takes as its free space falls below the low mark.
//!
//! ```text
//! Ample ──below the mark──▶ Grace ──after FULL_POOL_NEWS_GRACE, or the headroom is used up──▶ Low
//! ```
//! A mount answers `close` from its buffer while it believes that the pool has room. The grace lets it learn otherwise
//! and flush those files, however suddenly the space went.

use holdfast_types::Instant;
use holdfast_types::size::MIB;
use std::time::Duration;

/// Twice the time that the news of a full pool takes to reach a mount.
const FULL_POOL_NEWS_GRACE: Duration = Duration::from_secs(10);
/// The part of the mark that the grace never takes from: the ballast, and a few batches in flight.
const UNTOUCHED_BYTES: u64 = 128 * MIB;

/// What a disk takes of the changes that need more space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leeway {
    /// All of them.
    Ample,
    /// Writes, which a mount may have acknowledged already. Not `fallocate`, whose caller waits for the answer.
    Grace,
    /// None.
    Low,
}

/// One disk's recent position against its low mark.
#[derive(Debug, Default)]
pub struct LowMark {
    /// When it was last seen at or above the mark. A disk that starts below it gets no grace.
    ample_at: Option<Instant>,
}

impl LowMark {
    /// Takes a measurement of the free space.
    pub fn measure(&mut self, now: Instant, free_bytes: u64, mark_bytes: u64) -> Leeway {
        if free_bytes >= mark_bytes {
            self.ample_at = Some(now);
            return Leeway::Ample;
        }
        let headroom_bytes = mark_bytes.saturating_sub(UNTOUCHED_BYTES) / 2;
        let is_recent = self.ample_at.is_some_and(|at| now.since(at) < FULL_POOL_NEWS_GRACE);
        if is_recent && mark_bytes - free_bytes <= headroom_bytes { Leeway::Grace } else { Leeway::Low }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts on a series of seconds and free MiB.
    fn verdicts<const N: usize>(mark: u64, series: [(u64, u64); N]) -> [Leeway; N] {
        let mut disk = LowMark::default();
        series.map(|(second, free)| disk.measure(Instant(second * 1_000_000_000), free * MIB, mark * MIB))
    }

    #[test]
    fn the_grace_lasts_ten_seconds_from_each_fall_below_the_mark() {
        let series = [(0, 90_000), (1, 1000), (9, 900), (10, 900), (20, 1024), (21, 1023)];
        assert_eq!(
            verdicts(1024, series),
            [Leeway::Ample, Leeway::Grace, Leeway::Grace, Leeway::Low, Leeway::Ample, Leeway::Grace]
        );
    }

    #[test]
    fn the_grace_leaves_more_than_half_of_the_mark_and_all_of_a_small_one() {
        assert_eq!(verdicts(1024, [(0, 2000), (1, 576), (2, 575)]), [Leeway::Ample, Leeway::Grace, Leeway::Low]);
        assert_eq!(verdicts(100, [(0, 2000), (1, 99)]), [Leeway::Ample, Leeway::Low]);
    }

    #[test]
    fn a_restart_gives_a_full_disk_no_new_grace() {
        assert_eq!(verdicts(1024, [(1, 1000)]), [Leeway::Low]);
    }
}

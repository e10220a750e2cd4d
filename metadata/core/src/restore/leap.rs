//! Advances unique counters during a restore, beyond any value issued since the backup.
//!
//! Each counter leaps by a margin plus a rate for every second since the backup. A second restore of the same backup
//! therefore leaps beyond what the first one issued. This assumes that no counter outran its rate plus margin over that
//! time, and that the clocks of the backup host and the restore host are correct to within an hour.

use super::error::RestoreError;
use crate::tables::volume::VolumeRow;
use holdfast_types::{InodeId, Timestamp};

/// The tolerated clock error.
const CLOCKS_SECONDS: u64 = 3600;

/// How far one kind of counter leaps. The rates are far above what a metadata service can reach.
#[derive(Clone, Copy)]
struct Pace {
    margin: u64,
    per_second: u64,
    /// The counter's width.
    bits: u32,
}

const INDEX: Pace = Pace { margin: 1 << 32, per_second: 1 << 20, bits: 63 };
/// Shard 1's term is the upper 32 bits of its chunk requests' sequences. An election takes half a second.
const TERM: Pace = Pace { margin: 1 << 12, per_second: 2, bits: 32 };
const EPOCH: Pace = Pace { margin: 1 << 16, per_second: 1 << 10, bits: 63 };
const SESSION: Pace = Pace { margin: 1 << 20, per_second: 1 << 16, bits: 63 };
const VOLUME: Pace = Pace { margin: 1 << 16, per_second: 1 << 10, bits: holdfast_types::sets::SERIAL_BITS };
const INODE: Pace = Pace { margin: 1 << 32, per_second: 1 << 20, bits: holdfast_types::limits::INODE_NUMBER_BITS };
const GENERATION: Pace = Pace { margin: 1 << 32, per_second: 1 << 20, bits: 63 };

/// The leaps for a span of time.
#[derive(Clone, Copy, Debug)]
pub struct Leap {
    seconds: u64,
}

impl Leap {
    /// The leaps between a backup and its restore, or `None` if the backup is from the future.
    pub fn between(created: Timestamp, now: Timestamp) -> Option<Self> {
        let passed = i128::from(now.seconds) - i128::from(created.seconds);
        let seconds = u64::try_from(passed + i128::from(CLOCKS_SECONDS)).ok()?;
        Some(Self { seconds: seconds + CLOCKS_SECONDS })
    }

    fn over(self, number: u64, pace: Pace) -> Option<u64> {
        let way = pace.per_second.checked_mul(self.seconds)?.checked_add(pace.margin)?;
        number.checked_add(way).filter(|number| *number < 1 << pace.bits)
    }

    pub(super) fn index(self, number: u64) -> Option<u64> {
        self.over(number, INDEX)
    }

    pub(super) fn term(self, number: u64) -> Option<u64> {
        self.over(number, TERM)
    }

    pub(super) fn epoch(self, number: u64) -> Option<u64> {
        self.over(number, EPOCH)
    }

    pub(super) fn session(self, number: u64) -> Option<u64> {
        self.over(number, SESSION)
    }

    pub(super) fn volume(self, number: u64) -> Option<u64> {
        self.over(number, VOLUME)
    }

    /// How far the layers and branches of a family leap: a margin, and one for each second.
    pub(super) fn layers(self) -> u64 {
        self.seconds.saturating_add(1 << 16)
    }

    /// A volume's row, with its inode numbers and generations advanced.
    pub(super) fn volume_row(self, row: VolumeRow) -> Result<VolumeRow, RestoreError> {
        let next = self.inode(row.inode_next.0).ok_or(RestoreError::Exhausted("inode"))?;
        let floor = self.over(row.generation_floor.0, GENERATION).ok_or(RestoreError::Exhausted("generation"))?;
        Ok(VolumeRow { inode_next: InodeId(next), generation_floor: floor.into(), ..row })
    }

    fn inode(self, number: u64) -> Option<u64> {
        self.over(number, INODE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    #[test]
    fn second_restore_skips_ids_of_the_first() {
        let day = 24 * 3600;
        let first = Leap::between(at(1000), at(1000 + day)).expect("later");
        let second = Leap::between(at(1000), at(1000 + 2 * day)).expect("later");
        let (before, after) = (first.inode(7).expect("leaps"), second.inode(7).expect("leaps"));
        // A day of creations at the assumed rate.
        assert!(before + (1 << 20) * day as u64 <= after);
    }

    #[test]
    fn future_backup_is_refused_beyond_small_clock_skew() {
        assert!(Leap::between(at(10_000), at(10_000 - 3700)).is_none());
        let leap = Leap::between(at(10_000), at(9_990)).expect("within the hour");
        assert!(leap.session(5).expect("leaps") > 5 + (1 << 20));
    }

    #[test]
    fn ids_last_for_decades_and_overflow_is_an_error() {
        let leap = Leap::between(at(0), at(30 * 365 * 24 * 3600)).expect("later");
        let all = [leap.index(1 << 40), leap.term(1 << 20), leap.epoch(1 << 40), leap.inode(1 << 40)];
        assert!(all.iter().all(Option::is_some), "{all:?}");
        assert_eq!(leap.term(3 << 30), None);
        assert_eq!(leap.inode(u64::MAX), None);
    }
}

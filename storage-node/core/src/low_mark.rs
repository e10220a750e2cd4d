//! Decides what a disk still takes as its free space falls into its reserve, below the low mark.
//!
//! A mount answers `write` and `close` from its buffer while it believes that the pool has room. Those bytes may use a
//! part of the reserve, however suddenly the space went, because the mount's later removals wait for them.

use holdfast_types::size::MIB;

/// The part of a large reserve that is not shared out: the ballast, and a few batches in flight.
const UNTOUCHED_BYTES: u64 = 128 * MIB;

/// What a disk takes of the changes that need more space. A greater value takes less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leeway {
    /// All of them.
    Ample,
    /// Only the writes that a mount has acknowledged.
    Low,
    /// None.
    Spent,
}

impl Leeway {
    /// The leeway of a disk with this much free space. Acknowledged writes get nearly half of a large reserve, and a
    /// quarter of a small one.
    pub fn of(free_bytes: u64, mark_bytes: u64) -> Self {
        let shared_bytes = (mark_bytes.saturating_sub(UNTOUCHED_BYTES) / 2).max(mark_bytes / 4);
        match mark_bytes.saturating_sub(free_bytes) {
            0 => Self::Ample,
            missing if missing <= shared_bytes => Self::Low,
            _ => Self::Spent,
        }
    }

    /// Whether a change may take more space.
    pub(crate) fn takes(self, is_acknowledged: bool) -> bool {
        match self {
            Self::Ample => true,
            Self::Low => is_acknowledged,
            Self::Spent => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_writes_leave_more_than_half_of_the_reserve() {
        let leeways = |mark: u64, free: [u64; 4]| free.map(|free| Leeway::of(free * MIB, mark * MIB));
        let expected = [Leeway::Ample, Leeway::Low, Leeway::Low, Leeway::Spent];
        assert_eq!(leeways(1024, [1024, 1023, 576, 575]), expected);
        assert_eq!(leeways(100, [100, 99, 75, 74]), expected);
    }
}

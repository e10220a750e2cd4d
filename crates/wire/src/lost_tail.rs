//! The mark of a file whose bytes from some offset on were gone when the metadata was restored. Feature level 3.
//!
//! Released types cannot gain a field, so the mark is stored in the device number, which is otherwise 0 for a regular
//! file. Its top two bits choose a unit, and the others hold the offset in that unit, plus one.

use crate::namespace::{Attributes, FileKind};

/// How a finding of a table check begins if it is about such a file.
pub const FINDING_PREFIX: &str = "lost: ";

const COUNT_BITS: u32 = 30;
const COUNT_MAX: u32 = (1 << COUNT_BITS) - 1;
/// Each unit is 4,096 times the one before, so an offset below 1 GiB is exact, and one below 4 TiB is a whole block.
const UNIT_BITS: u32 = 12;

/// What a finding says about such a file, or `None` for another finding. Released messages carry findings only as text.
pub fn reported_by(finding: &str) -> Option<&str> {
    finding.strip_prefix(FINDING_PREFIX)
}

/// The device number of a file that is lost from `offset` on. A large offset is rounded down.
pub fn encode(offset: u64) -> u32 {
    let in_unit = |unit: u32| {
        let count = u32::try_from(offset >> (unit * UNIT_BITS)).ok().filter(|count| *count < COUNT_MAX)?;
        Some(unit << COUNT_BITS | (count + 1))
    };
    (0..4).find_map(in_unit).unwrap_or(u32::MAX)
}

/// The offset from which an inode of this kind and device number is lost.
pub fn decode(kind: FileKind, rdev: u32) -> Option<u64> {
    let count = (rdev & COUNT_MAX).checked_sub(1).filter(|_| kind == FileKind::File)?;
    Some(u64::from(count).saturating_mul(1 << ((rdev >> COUNT_BITS) * UNIT_BITS)))
}

impl Attributes {
    /// The offset from which the file cannot be read or written, until it is truncated to at most that size.
    pub fn lost_from(&self) -> Option<u64> {
        decode(self.kind, self.rdev)
    }

    /// The device number that programs see.
    pub fn device(&self) -> u32 {
        if self.lost_from().is_some() { 0 } else { self.rdev }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_never_rounded_up() {
        let stored = |offset| decode(FileKind::File, encode(offset)).unwrap();
        for exact in [0, 1, 4097, (1 << 30) - 2, 1 << 30, 5 << 40, 1 << 62] {
            assert_eq!(stored(exact), exact);
        }
        assert_eq!(stored((3 << 30) + 4097), (3 << 30) + 4096);
        assert_eq!((decode(FileKind::File, 0), decode(FileKind::CharDevice, 7)), (None, None));
    }
}

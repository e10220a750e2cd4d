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

/// A table check's finding about such a file. Released messages carry findings only as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostFile {
    /// `VOLUME:PATH`.
    pub place: String,
    /// What is lost, and the remedy.
    pub what: String,
}

impl LostFile {
    /// The finding about a file of `size` bytes that is lost from the offset `from` on.
    pub fn new(volume: &str, path: &str, from: u64, size: u64) -> Self {
        let what = format!(
            "bytes {from} to {size} were gone when the metadata was restored, and read as EIO; \
             replace or remove the file, or truncate it to {from} bytes"
        );
        Self { place: format!("{volume}:{path}"), what }
    }

    /// Its text among a check's findings.
    pub fn to_finding(&self) -> String {
        format!("{FINDING_PREFIX}{}: {}", self.place, self.what)
    }

    /// Reads the text of [`Self::to_finding`]. `None` for another finding.
    pub fn from_finding(finding: &str) -> Option<Self> {
        let text = finding.strip_prefix(FINDING_PREFIX)?;
        let (place, what) = text.rsplit_once(": ").unwrap_or(("", text));
        Some(Self { place: place.into(), what: what.into() })
    }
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
    fn a_finding_is_read_back_whatever_its_path() {
        let file = LostFile::new("db", "/a: b", 4096, 9000);
        assert_eq!(LostFile::from_finding(&file.to_finding()), Some(file));
        assert_eq!(LostFile::from_finding("inode 7 has no name"), None);
    }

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

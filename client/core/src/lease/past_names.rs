//! The names that a directory may have, kept from one turn to the next.
//!
//! A create is answered locally only if its name is known to be free, and the name cache forgets a directory with its
//! lease. Listing it again for each turn would cost more than the turn gains. But a name that is added gets a position
//! above all earlier ones, so the mount lists only from the last position that it has seen.
//!
//! Invariant: every name with a position up to `listed_to` is here. So are removed names, which cost only a lookup.

use holdfast_types::{FileName, LogIndex};
use holdfast_wire::namespace::DirectoryEntry;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

/// A larger directory gets no turns. Its hashes would take about 2 MiB.
pub(crate) const ENTRIES_MAX: u64 = 100_000;
/// The mount starts afresh when it has this many more names than twice those of the directory.
const REMOVED_SLACK: u64 = 4096;

#[derive(Default)]
pub(crate) struct PastNames {
    hashes: BTreeSet<u64>,
    listed_to: u64,
    /// The listing has reached the end at this index, under a write lease that the mount still has.
    complete_at: Option<LogIndex>,
}

impl PastNames {
    /// The position from which to list.
    pub fn listed_to(&self) -> u64 {
        self.listed_to
    }

    /// A turn begins in a directory that has this many entries.
    pub fn on_granted(&mut self, entries: u64) {
        if self.hashes.len() as u64 > 2 * entries + REMOVED_SLACK {
            *self = Self::default();
        }
    }

    /// Adds the page that follows the position `after`. Returns false if it would leave a gap.
    pub fn add_page(&mut self, after: u64, entries: &[DirectoryEntry]) -> bool {
        if after > self.listed_to {
            return false;
        }
        for entry in entries {
            self.add(&entry.name);
            self.listed_to = self.listed_to.max(entry.cookie);
        }
        true
    }

    pub(super) fn add(&mut self, name: &FileName) {
        self.hashes.insert(hash(name));
    }

    pub fn set_complete(&mut self, at: LogIndex) {
        self.complete_at = Some(at);
    }

    pub(super) fn on_lease_ended(&mut self) {
        self.complete_at = None;
    }

    /// The index since which a name is certainly free.
    pub fn free_since(&self, name: &FileName) -> Option<LogIndex> {
        self.complete_at.filter(|_| !self.hashes.contains(&hash(name)))
    }
}

fn hash(name: &FileName) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::InodeId;
    use holdfast_wire::namespace::FileKind;

    fn name(text: &str) -> FileName {
        FileName::new(text.as_bytes()).expect("a name")
    }

    fn page(text: &str, cookie: u64) -> [DirectoryEntry; 1] {
        [DirectoryEntry { name: name(text), inode: InodeId(9), kind: FileKind::File, cookie, attributes: None }]
    }

    #[test]
    fn a_name_is_free_only_after_a_listing_without_a_gap_under_the_present_lease() {
        let mut names = PastNames::default();
        assert!(names.add_page(0, &page("a", 3)) && !names.add_page(4, &page("c", 5)));
        assert_eq!((names.listed_to(), names.free_since(&name("b"))), (3, None));
        names.set_complete(LogIndex(7));
        assert_eq!([names.free_since(&name("a")), names.free_since(&name("b"))], [None, Some(LogIndex(7))]);
        names.on_lease_ended();
        assert_eq!(names.free_since(&name("b")), None);
    }
}

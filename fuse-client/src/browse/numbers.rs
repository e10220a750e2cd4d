//! The inode numbers that programs see in `.snapshots`. A [node](super::nodes) is too large for that, because JavaScript
//! keeps such a number in a double.
//!
//! ```text
//!  52   51 ...... 32   31 ..................... 0
//! | 1 |    range     |  the low bits of the inode |
//! ```
//! A snapshot needs one range, and further ones after restores of the metadata.
//!
//! Invariants:
//! * Two snapshots that exist never share a range, so `cp` and `diff` never take their files for one.
//! * A range follows from the snapshot's name, unless it is taken. So if a snapshot is made anew under its name, a backup
//!   tool finds the same numbers, even on another mount, and does not read the unchanged files again.
//! * A range is in the recovery journal before the kernel sees it.

use super::nodes::{self, Slot};
use crate::journal::Store;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_types::limits::INODE_NUMBER_BITS;
use holdfast_types::{FileName, InodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

const MARK: u64 = 1 << INODE_NUMBER_BITS;
const LOW_BITS: u32 = 32;
/// Range 0 is that of `.snapshots` itself.
const RANGES: u64 = (MARK >> LOW_BITS) - 1;

/// Whether an inode number that `stat` has shown is that of `.snapshots`, or of something in it.
pub(crate) fn is_of_snapshot(number: InodeId) -> bool {
    number.0 >= MARK
}

/// The ranges of one mount, each under the high bits of its nodes.
#[derive(Default)]
pub(super) struct Numbers {
    store: Option<Arc<Store>>,
    ranges: BTreeMap<u64, u64>,
}

impl Numbers {
    /// Continues with the ranges of the previous workers.
    pub fn new(store: Option<Arc<Store>>) -> Self {
        let memory = store.as_ref().map(|store| store.memory()).unwrap_or_default();
        let recorded = memory.all_of(Kind::Mount, Key::SNAPSHOT_NUMBERS.1);
        let ranges = recorded.filter_map(|(key, value)| Some((key.2, value.read().ok()?))).collect();
        Self { store, ranges }
    }

    /// The number of a node. `name_of` gives the name of a snapshot that still exists.
    pub fn of<'a>(&mut self, node: InodeId, name_of: impl Fn(Slot) -> Option<&'a FileName>) -> InodeId {
        let high = node.0 >> LOW_BITS;
        let range = match (self.ranges.get(&high), nodes::split(node)) {
            (Some(range), _) => *range,
            (None, None) => 0,
            (None, Some((slot, inode))) => {
                self.assign(high, preferred(name_of(slot), inode), |other| name_of(other).is_some())
            }
        };
        InodeId(MARK | range << LOW_BITS | (node.0 & ((1 << LOW_BITS) - 1)))
    }

    fn assign(&mut self, high: u64, preferred: u64, exists: impl Fn(Slot) -> bool) -> u64 {
        let is_in_use = |high: u64| nodes::split(InodeId(high << LOW_BITS)).is_some_and(|(slot, _)| exists(slot));
        let is_free = |range: &u64| !self.ranges.iter().any(|(high, taken)| taken == range && is_in_use(*high));
        let mut candidates = (0..RANGES).map(|step| 1 + (preferred + step) % RANGES);
        let range = candidates.find(is_free).expect("4,096 snapshots need far fewer ranges");
        if let Some(store) = &self.store {
            store.put(Key(Kind::Mount, Key::SNAPSHOT_NUMBERS.1, high), &range);
        }
        self.ranges.insert(high, range);
        range
    }
}

fn preferred(name: Option<&FileName>, inode: InodeId) -> u64 {
    let hash = blake3::hash(name.map_or(&[][..], |name| name.as_bytes()));
    let first = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
    u64::from(u32::from_le_bytes(*first)) + (inode.0 >> LOW_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn node(slot: u64, inode: u64) -> InodeId {
        Slot::new(slot).and_then(|slot| slot.node(InodeId(inode))).expect("fits")
    }

    #[test]
    fn numbers_are_exact_as_doubles_and_differ_even_if_the_names_hash_alike() {
        let store = Store::new(1 << 20).expect("memory");
        let name = FileName::new(b"same").expect("a name");
        let inodes = [1, 2, (1 << 32) + 1, (1 << 48) - 1];
        let mut nodes: Vec<InodeId> = [1, 2, 32_767].iter().flat_map(|slot| inodes.map(|at| node(*slot, at))).collect();
        nodes.push(nodes::TOP);
        let mut first = Numbers::new(Some(store.clone()));
        let numbers: Vec<InodeId> = nodes.iter().map(|node| first.of(*node, |_| Some(&name))).collect();
        assert!(numbers.iter().all(|number| is_of_snapshot(*number) && number.0 < 1 << 53));
        assert_eq!(BTreeSet::from_iter(&numbers).len(), nodes.len());
        let mut next = Numbers::new(Some(store));
        assert!(nodes.iter().zip(numbers).rev().all(|(node, number)| next.of(*node, |_| Some(&name)) == number));
    }

    #[test]
    fn a_snapshot_that_replaces_one_of_its_name_has_the_same_numbers() {
        let name = FileName::new(b"nightly").expect("a name");
        let night =
            |numbers: &mut Numbers, slot| numbers.of(node(slot, 7), |of| (of.number() == slot).then_some(&name));
        let mut numbers = Numbers::default();
        let first = night(&mut numbers, 1);
        assert_eq!([night(&mut numbers, 2), night(&mut Numbers::default(), 9)], [first; 2]);
    }
}

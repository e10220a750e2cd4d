//! The node ids of `.snapshots` and of all that is in it. Programs see [other numbers](super::numbers).
//!
//! ```text
//!  63   62 ........ 48   47 ................... 0
//! | 1 |      slot      |  inode in the snapshot  |
//! ```
//! A volume's own numbers stay below 2^52. They rise by 2^20 for each second that a metadata restore goes back, so 48
//! bits last for eight years of such gaps. Slot 0 is `.snapshots` itself.

use holdfast_types::InodeId;

const MARK: u64 = 1 << 63;
const INODE_BITS: u32 = 48;

/// `.snapshots`.
pub(crate) const TOP: InodeId = InodeId(MARK | 1);

/// A snapshot's number in one mount, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(u64);

impl Slot {
    /// `None` if no slot has this number.
    pub fn new(number: u64) -> Option<Self> {
        (1..MARK >> INODE_BITS).contains(&number).then_some(Self(number))
    }

    pub fn number(self) -> u64 {
        self.0
    }

    /// The kernel's number for an inode of this slot's snapshot. `None` if it does not fit.
    pub fn node(self, inode: InodeId) -> Option<InodeId> {
        (inode.0 >> INODE_BITS == 0).then_some(InodeId(MARK | self.0 << INODE_BITS | inode.0))
    }
}

/// Whether a number is that of `.snapshots`, or of something in it.
pub(crate) fn is_browsed(node: InodeId) -> bool {
    node.0 & MARK != 0
}

/// The slot and the inode of a node. `None` if it is in no snapshot.
pub(super) fn split(node: InodeId) -> Option<(Slot, InodeId)> {
    let slot = Slot::new(node.0.checked_sub(MARK)? >> INODE_BITS)?;
    Some((slot, InodeId(node.0 & ((1 << INODE_BITS) - 1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_names_its_slot_and_inode_and_no_live_file() {
        for (number, inode) in [(1, 1), (1, (1 << 48) - 1), (32_767, 1), (32_767, (1 << 48) - 1)] {
            let slot = Slot::new(number).expect("a slot");
            let node = slot.node(InodeId(inode)).expect("fits");
            assert!(is_browsed(node) && node != TOP);
            assert_eq!(split(node), Some((slot, InodeId(inode))));
        }
        assert_eq!([0, 32_768].map(Slot::new), [None, None]);
        assert_eq!(Slot(1).node(InodeId(1 << 48)), None);
        assert_eq!([TOP, InodeId(MARK - 1)].map(split), [None, None]);
    }
}

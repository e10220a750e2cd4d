//! What was changed early ([`crate::early`]): its indices, and what becomes of them when the changes are made.

use super::Names;
use holdfast_types::{FileName, InodeId, LogIndex};

/// Where the indices of early changes begin.
pub(super) const EARLY: LogIndex = LogIndex(1 << 62);

/// The index of an early change, until it is made.
pub(crate) fn early(number: u64) -> LogIndex {
    LogIndex(EARLY.0 + number)
}

/// The index at which the service has said something; 0: it has not.
pub(crate) fn confirmed(at: LogIndex) -> LogIndex {
    if at < EARLY { at } else { LogIndex(0) }
}

impl Names {
    /// What of inodes was changed early and is not made yet: below that nothing is taken up of them, known or not.
    pub(super) fn early_floors(&self) -> Vec<(InodeId, LogIndex)> {
        let nodes = self.nodes.iter().map(|(inode, node)| (*inode, node.early.max(node.floor)));
        let floors = self.floors.iter().map(|(inode, at)| (*inode, *at));
        nodes.chain(floors).filter(|(_, at)| *at >= EARLY).collect()
    }

    /// Early changes up to `last` are made, at `at`: what one of them has changed of an inode.
    pub fn made(&mut self, inode: InodeId, last: LogIndex, at: LogIndex) {
        let place = |index: &mut LogIndex| {
            if (EARLY..=last).contains(index) {
                *index = at;
            }
        };
        self.floors.get_mut(&inode).into_iter().for_each(place);
        let Some(node) = self.nodes.get_mut(&inode) else { return };
        place(&mut node.floor);
        place(&mut node.attributes_floor);
        if let Some(known) = &mut node.attributes {
            place(&mut known.base);
            place(&mut known.newest);
        }
        if node.early <= last {
            node.early = LogIndex(0);
        }
    }

    /// The same of an entry.
    pub fn entry_made(&mut self, parent: InodeId, name: &FileName, last: LogIndex, at: LogIndex) {
        let directory = self.nodes.get_mut(&parent).and_then(|node| node.directory.as_mut());
        if let Some(entry) = directory.and_then(|directory| directory.entries.get_mut(name))
            && (EARLY..=last).contains(&entry.at)
        {
            entry.at = at;
        }
    }

    /// Whether a directory was there before all early changes that are not made yet, and none of them is about a name in it.
    pub fn is_old_name(&self, parent: InodeId, name: &FileName) -> bool {
        let Some(node) = self.nodes.get(&parent).filter(|node| node.floor < EARLY) else { return false };
        let named = node.directory.as_ref().is_some_and(|directory| directory.entries.contains_key(name));
        !named && node.attributes.as_ref().is_some_and(|known| known.base < EARLY)
    }

    /// How far a file may be written.
    pub fn put_bound(&mut self, inode: InodeId, bound: u64) {
        if let Some(known) = self.nodes.get_mut(&inode).and_then(|node| node.attributes.as_mut()) {
            known.value.size_bound = bound;
        }
    }

    /// Whether a directory is known to have no entries.
    pub fn is_empty_directory(&self, inode: InodeId) -> bool {
        let directory = self.nodes.get(&inode).and_then(|node| node.directory.as_ref());
        directory.is_some_and(|directory| directory.complete && directory.present == 0)
    }
}

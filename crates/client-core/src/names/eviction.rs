//! What goes when the cache is full, and the leases that are given back for it.
//!
//! Nothing rests on it: a lease that is not given back costs the leader a record, of which it bounds the number itself.

use super::Names;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::lease::UNUSED_MAX;

impl Names {
    /// Drops the least recently used inodes until the rest fits.
    pub(super) fn evict(&mut self) {
        while self.weight > self.limit {
            let may_go = |inode: &&InodeId| self.nodes.get(inode).is_some_and(|node| node.early == LogIndex(0));
            let Some(oldest) = self.by_use.values().find(may_go).copied() else { return };
            self.drop_node(oldest);
            // Who has the volume alone never gives any back.
            if self.evicted.len() < self.limit {
                self.evicted.push(oldest);
            }
        }
    }

    /// Inodes whose leases can be given back, once they are enough to be worth a round trip.
    pub fn take_unused(&mut self) -> Vec<InodeId> {
        if self.evicted.len() < UNUSED_MAX.min(self.limit / 8) {
            return Vec::new();
        }
        let from = self.evicted.len().saturating_sub(UNUSED_MAX);
        self.evicted.drain(from..).filter(|inode| !self.nodes.contains_key(inode)).collect()
    }
}

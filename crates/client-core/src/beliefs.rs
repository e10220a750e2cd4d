//! What this client goes by without asking anybody: for whoever checks a whole cluster, and sees what others go by.

use crate::core::ClientCore;
use holdfast_types::{InjectedBug, InodeId, Instant};

impl ClientCore {
    /// Whether what the service has said of an inode is served from memory at a moment of this client's clock.
    pub fn keeps(&self, now: Instant, inode: InodeId) -> bool {
        let leased = self.holds_leases_at(now) && !self.is_unsettled(inode);
        let may_serve = !self.cache_ttl(now).is_zero() || leased;
        may_serve && self.names.peek(inode).is_some()
    }

    /// Inodes that this client has to itself at a moment of its clock, though others have the volume, too.
    pub fn has_to_itself(&self, now: Instant) -> impl Iterator<Item = InodeId> + '_ {
        let lasts = self.delegations_last(now);
        self.write_leases.iter().map(|(inode, _)| inode).filter(move |inode| lasts && self.is_delegated(*inode))
    }

    /// From when a lease counts whose renewal was sent at a moment: whoever answered it counts from when it arrived, which is later.
    pub(crate) fn lease_begins(&self, sent_at: Instant) -> Instant {
        if self.config.bugs.has(InjectedBug::LeaseFromReceipt) { self.now } else { sent_at }
    }
}

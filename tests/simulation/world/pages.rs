//! A model of the kernel's page cache. It checks that pages outlive their lease only if no other mount has written.
//!
//! The model holds no bytes. It assumes that every open which may cache fills all pages at once, and follows the writes
//! that storage acknowledges, whether or not their mount lives to commit them.

use holdfast_client_core::{ClientCore, Expired, PageLease, PageState};
use holdfast_types::{InodeId, Instant};
use std::collections::BTreeMap;

struct File {
    /// The number of the last message that was sent before the pages were filled.
    filled_after: u64,
    is_outdated: bool,
    is_suspended: bool,
}

/// The files of one mount that have pages.
#[derive(Default)]
pub(super) struct Pages(BTreeMap<InodeId, File>);

impl Pages {
    /// Whether the kernel has pages of a file that it has filled before this message was sent.
    pub(super) fn predate(&self, inode: InodeId, message: u64) -> bool {
        self.0.get(&inode).is_some_and(|file| file.filled_after < message)
    }

    /// Follows the reply to an open. `message` is the last one sent.
    pub(super) fn opened(&mut self, lease: PageLease, inode: InodeId, keep_cache: bool, message: u64) {
        let is_leased = lease == PageLease::Exclusive || (lease == PageLease::Shared && keep_cache);
        if !is_leased || !keep_cache || self.0.get(&inode).is_some_and(|file| file.is_suspended) {
            self.0.remove(&inode);
        }
        if is_leased {
            self.0.entry(inode).or_insert(File { filled_after: message, is_outdated: false, is_suspended: false });
        }
    }

    /// Storage has acknowledged another mount's write, which was sent as this message.
    pub(super) fn written_elsewhere(&mut self, inode: InodeId, message: u64) {
        if self.predate(inode, message) {
            self.0.entry(inode).and_modify(|file| file.is_outdated = true);
        }
    }

    /// Carries out an invalidation. Returns a file whose outdated pages it has declared current.
    pub(super) fn expire(&mut self, now: Instant, core: &ClientCore, expired: &Expired) -> Option<InodeId> {
        match expired {
            Expired::Inodes(inodes) | Expired::Pages(inodes, PageState::Stale) => {
                self.0.retain(|inode, _| !inodes.contains(inode));
            }
            Expired::Pages(inodes, PageState::Suspended(_)) => self.set_suspended(inodes, true),
            Expired::Pages(inodes, PageState::Current(_)) => {
                self.set_suspended(inodes, false);
                return inodes.iter().copied().find(|inode| self.0.get(inode).is_some_and(|file| file.is_outdated));
            }
            Expired::Entries(_) => {}
            Expired::All => self.0.retain(|inode, _| core.page_lease(now, *inode) == PageLease::Suspended),
        }
        None
    }

    fn set_suspended(&mut self, inodes: &[InodeId], is_suspended: bool) {
        for inode in inodes {
            self.0.entry(*inode).and_modify(|file| file.is_suspended = is_suspended);
        }
    }
}

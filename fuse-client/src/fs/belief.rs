//! What the kernel believes without asking while other hosts have the volume, too: attributes, as long as the client has them under a lease.
//!
//! They are taken back before anybody hears that the lease is given up, or that something here changes them
//! ([`holdfast_client::Believes`]); that waits for nothing. Names are asked for each time. The kernel could forget one only under its
//! directory's lock, which a change of ours may hold that waits for the other host; or all at once (`FUSE_NOTIFY_INC_EPOCH`), which drops
//! them, and with them whatever is mounted below.

use super::{FileSystem, Pass, TIMEOUT_MAX, Volume};
use crate::sync::write;
use holdfast_client::{Believes, Client, Expired, PageLease};
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The kernel behind a mount, for the client that serves it: known only once there is a client.
#[derive(Default)]
pub struct Belief(OnceLock<Weak<FileSystem<Client>>>);

impl Belief {
    /// Whose kernel it is.
    pub fn set(&self, fs: &super::Shared<Client>) {
        if self.0.set(Arc::downgrade(fs)).is_err() {
            tracing::error!("a client serves one file system");
        }
    }
}

impl std::fmt::Debug for Belief {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Belief").finish_non_exhaustive()
    }
}

impl Believes for Belief {
    fn expire(&self, expired: &Expired) {
        if let Some(fs) = self.0.get().and_then(Weak::upgrade) {
            fs.expire(expired);
        }
    }
}

impl<V: Volume> FileSystem<V> {
    /// For how long attributes may be believed that are about to be told.
    pub(super) fn attributes_valid(&self, pass: &Pass<'_>, attributes: &Attributes) -> Duration {
        // Whoever reads is to ask for as long as its pages are in doubt.
        if self.pages.told(attributes, Instant::now()) || self.awaits_cached_read(attributes) {
            return Duration::ZERO;
        }
        if !pass.valid.is_zero() {
            return pass.valid;
        }
        // An inode that is new to the kernel cannot be taken back before the kernel has it; without a kernel, in tests, nothing can.
        let known = self.kernel().is_some() && self.known.is_known(attributes.inode);
        if known { self.volume.leased_for(attributes).min(TIMEOUT_MAX) } else { Duration::ZERO }
    }

    /// The kernel believes nothing of this any longer when it returns, whatever is being told at the same time.
    pub fn expire(self: &Arc<Self>, expired: &Expired) {
        let Some(kernel) = self.kernel() else { return };
        let lost = |inode: &InodeId| self.pages.knows(*inode) && self.volume.page_lease(*inode) != PageLease::Exclusive;
        let paged = match expired {
            Expired::Inodes(inodes) => inodes.iter().copied().filter(lost).collect(),
            Expired::All => self.pages.all(),
        };
        paged.iter().for_each(|inode| self.recall_pages(*inode));
        // What is being told is told first.
        drop(write(&self.gate));
        match expired {
            Expired::Inodes(inodes) => {
                for inode in inodes.iter().filter(|inode| self.known.expire_attributes(**inode)) {
                    kernel.forget_attributes(*inode);
                }
            }
            // What an earlier process has told comes anew with its name, and with those files that are open. Whoever has a directory open may
            // see its attributes as they were for as long as that one's lease lasts.
            Expired::All => {
                self.known.expire_all().into_iter().chain(paged).for_each(|inode| kernel.forget_attributes(inode))
            }
        }
    }
}

//! The kernel's attribute cache on a shared volume. The kernel may cache attributes while the client has a lease on
//! them.
//!
//! They are invalidated before the client returns the lease or sends a change to them
//! ([`holdfast_client::CacheInvalidator`]). That invalidation does not block.
//!
//! Names are not cached. Invalidating one takes its directory's lock, which a local mutation may hold while it waits
//! for the other host. Invalidating all at once (`FUSE_NOTIFY_INC_EPOCH`) drops them, which unmounts everything below
//! them.

use super::{FileSystem, Pass, TIMEOUT_MAX, Volume};
use crate::sync::write;
use holdfast_client::{CacheInvalidator, Client, Expired, PageLease};
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The client's handle for invalidating the kernel's cache. It is set late, because the file system needs the client
/// first.
#[derive(Default)]
pub struct KernelInvalidator(OnceLock<Weak<FileSystem<Client>>>);

impl KernelInvalidator {
    /// Sets the file system whose kernel cache is invalidated.
    pub fn set(&self, fs: &super::Shared<Client>) {
        if self.0.set(Arc::downgrade(fs)).is_err() {
            tracing::error!("a client serves one file system");
        }
    }
}

impl std::fmt::Debug for KernelInvalidator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelInvalidator").finish_non_exhaustive()
    }
}

impl CacheInvalidator for KernelInvalidator {
    fn expire(&self, expired: &Expired) {
        if let Some(fs) = self.0.get().and_then(Weak::upgrade) {
            fs.expire(expired);
        }
    }
}

impl<V: Volume> FileSystem<V> {
    /// The cache timeout for attributes that are about to be sent.
    pub(super) fn attributes_valid(&self, pass: &Pass<'_>, attributes: &Attributes) -> Duration {
        // Force each read to revalidate while the pages may be stale or the access time is due.
        if self.pages.told(attributes, Instant::now()) || self.awaits_cached_read(attributes) {
            return Duration::ZERO;
        }
        if !pass.valid.is_zero() {
            return pass.valid;
        }
        // An inode that the kernel does not know yet cannot be invalidated, so it gets timeout 0. Tests have no kernel.
        let known = self.kernel().is_some() && self.known.is_known(attributes.inode);
        if known { self.volume.leased_for(attributes).min(TIMEOUT_MAX) } else { Duration::ZERO }
    }

    /// Invalidates these attributes in the kernel, including any in replies that are being sent concurrently.
    pub fn expire(self: &Arc<Self>, expired: &Expired) {
        let Some(kernel) = self.kernel() else { return };
        let lost = |inode: &InodeId| self.pages.knows(*inode) && self.volume.page_lease(*inode) != PageLease::Exclusive;
        let paged = match expired {
            Expired::Inodes(inodes) => inodes.iter().copied().filter(lost).collect(),
            Expired::Entries(_) => return,
            Expired::All => self.pages.all(),
        };
        paged.iter().for_each(|inode| self.recall_pages(*inode));
        // Wait for replies that are being sent.
        drop(write(&self.gate));
        match expired {
            Expired::Inodes(inodes) => {
                for inode in inodes.iter().filter(|inode| self.known.expire_attributes(**inode)) {
                    kernel.forget_attributes(*inode);
                }
            }
            Expired::Entries(_) => {}
            // Attributes from a previous worker are refreshed by the next lookup, and here for open files. An open
            // directory may show its old attributes until that worker's lease expires.
            Expired::All => {
                self.known.expire_all().into_iter().chain(paged).for_each(|inode| kernel.forget_attributes(inode))
            }
        }
    }
}

//! Decides when the kernel's attributes and ACLs are invalidated. `inodes` and `acls` hold the records.

use super::acls::{AclTimeouts, Invalidate};
use super::delivery::POLL;
use super::inodes::Known;
use super::invalidate::TIMEOUT_MAX;
use super::link::KernelLink;
use crate::volume::Volume;
use holdfast_types::InodeId;
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tokio::sync::Notify;

/// The attributes and ACLs that the kernel caches.
pub struct AttributeCache {
    link: Arc<KernelLink>,
    gone_stale: Arc<Notify>,
    known: Known,
    acls: AclTimeouts,
    /// Until then the kernel may cache what the previous worker sent under the volume lease, which it did not record.
    told_before: OnceLock<Instant>,
}

/// Guard for an in-flight request for attributes, whose reply the kernel should not ignore.
pub struct AttributeRequest(Arc<AttributeCache>, InodeId);

impl Drop for AttributeRequest {
    fn drop(&mut self) {
        self.0.acls.attribute_request_ends(self.1);
    }
}

impl AttributeCache {
    pub(super) fn new(link: Arc<KernelLink>, gone_stale: Arc<Notify>) -> Self {
        Self { link, gone_stale, known: Known::default(), acls: AclTimeouts::default(), told_before: OnceLock::new() }
    }

    /// The inodes that the kernel knows.
    pub(super) fn known(&self) -> &Known {
        &self.known
    }

    /// Records that a previous worker has served this kernel until now.
    pub(super) fn take_over(&self) {
        let _ = self.told_before.set(Instant::now() + TIMEOUT_MAX);
    }

    /// Records an inode that the kernel has from a previous worker, before a lookup would record it as new.
    pub fn detect_inherited(&self, inode: InodeId) {
        let may_be_inherited = self.told_before.get().is_some() && self.known.kind(inode).is_none();
        if may_be_inherited && self.link.kernel().is_some_and(|kernel| kernel.forget_attributes(inode)) {
            self.known.inherited(inode);
        }
    }

    /// When the previous worker's replies expire from the kernel's cache, or `None` if they already have.
    pub fn told_before(&self) -> Option<Instant> {
        self.told_before.get().copied().filter(|until| *until > Instant::now())
    }

    /// Invalidates an inode's attributes, if the kernel may have cached them.
    pub(super) fn expire(&self, inode: InodeId) {
        if self.known.expire_attributes(inode) {
            self.invalidate(inode);
        }
    }

    /// Invalidates an inode's attributes. If the reply that creates the kernel's inode is still on its way, waits for it.
    pub fn invalidate(&self, inode: InodeId) {
        let Some(kernel) = self.link.kernel() else { return };
        self.acls.dropped(inode);
        while !kernel.forget_attributes(inode) {
            let Some(lookup) = self.known.last_lookup(inode) else { return };
            if lookup.is_applied() {
                kernel.forget_attributes(inode);
                return;
            }
            std::thread::sleep(POLL);
        }
    }

    /// Records that a thread has changed an inode's attributes, by a request whose reply does not carry them. Call this
    /// before that reply.
    pub fn changed(&self, inode: InodeId, thread: u32) {
        if self.known.record_change(inode, thread)
            && let Some(kernel) = self.link.kernel()
        {
            kernel.forget_attributes(inode);
        }
    }

    /// Registers a GETATTR. Keep the guard until the reply.
    pub fn begin_request(self: &Arc<Self>, inode: InodeId) -> AttributeRequest {
        self.acls.attribute_request_begins(inode);
        AttributeRequest(self.clone(), inode)
    }

    /// Records a request for an ACL, which the kernel then caches. Call this before the reply.
    pub fn reads_acl(&self, volume: &dyn Volume, inode: InodeId) {
        self.known.reads_acl(inode);
        let Some(kernel) = self.link.kernel().filter(|_| !volume.is_exclusive()) else { return };
        match self.acls.read(inode, self.known.leased_until(inode), Instant::now()) {
            Invalidate::BeforeTheReply => _ = kernel.forget_attributes(inode),
            Invalidate::InASweep => self.gone_stale.notify_one(),
        }
    }

    /// Starts dropping the ACLs that are due.
    pub(super) fn sweep(self: &Arc<Self>, now: Instant) {
        if self.acls.has_due(now) {
            // There may be many, and the threads for blocking jobs may all be busy.
            let cache = self.clone();
            crate::pool::run(move || cache.drop_acls(now));
        }
    }

    /// Whether ACLs wait for [`Self::sweep`].
    pub(super) fn needs_sweep(&self) -> bool {
        self.acls.needs_sweep()
    }

    fn drop_acls(&self, now: Instant) {
        let Some(kernel) = self.link.kernel() else { return };
        while let Some(inode) = self.acls.take_due(now) {
            kernel.forget_attributes(inode);
        }
    }
}

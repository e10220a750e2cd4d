//! Keeps two hosts that rename one file to one name from both succeeding.
//!
//! The kernel looks up the source and then the target. If another host makes the same rename in between, both lookups
//! find one inode, and the kernel reports success without a request (`vfs_rename`). So when the target of a
//! `rename(2)` is an inode that the kernel has under another name, the mount replies `ESTALE`. The kernel then looks
//! both names up again.

use super::{FileSystem, Volume};
use crate::cache::is_revalidating;
use crate::device::Reply;
use crate::pool;
use crate::system_call::rename_target;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::Attributes;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Instant;

impl<V: Volume> FileSystem<V> {
    /// Restarts the rename whose lookup has found an inode, or calls `then` to answer the lookup.
    pub(super) fn unless_rename_restarts(
        self: &Arc<Self>,
        reply: Reply,
        (parent, name): (InodeId, FileName),
        found: Attributes,
        then: impl FnOnce(&Arc<Self>, Reply, FileName, Attributes) + Send + 'static,
    ) {
        let (thread, aliases) = (reply.pid(), self.cache.aliases());
        let may_race = thread != 0 && self.volume.cache_ttl().is_zero();
        if !(may_race && aliases.has_other(found.inode, parent, &name) && self.may_retry(thread)) {
            aliases.put(found.inode, parent, &name);
            return then(self, reply, name, found);
        }
        let fs = self.clone();
        pool::run(move || {
            let is_target = rename_target(thread).is_some_and(|target| target == name.as_bytes());
            // The kernel would ignore the error of a revalidation. If the inode differs, a lookup follows.
            if is_target && is_revalidating(thread) {
                return then(&fs, reply, name, found);
            }
            fs.cache.aliases().put(found.inode, parent, &name);
            if !is_target {
                return then(&fs, reply, name, found);
            }
            fs.cache.aliases().restart(thread, Instant::now());
            reply.error(Errno::STALE);
        });
    }

    /// Whether the kernel would still repeat a thread's call after `ESTALE`.
    pub(super) fn may_retry(&self, thread: u32) -> bool {
        !self.retries.is_retrying(thread) && !self.cache.aliases().is_restarted(thread)
    }
}

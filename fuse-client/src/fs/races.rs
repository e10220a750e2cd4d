//! Keeps two hosts that rename one file to one name from both succeeding.
//!
//! The kernel looks up the source and then the target. If another host makes the same rename in between, both lookups
//! find one inode, and the kernel reports success without a request (`vfs_rename`). So when a `rename(2)` finds an inode
//! that the kernel has under another name, the mount replies `ESTALE`. The kernel then looks both names up again.

use super::{FileSystem, Volume};
use crate::cache::is_revalidating;
use crate::device::Reply;
use crate::pool;
use crate::system_call::SystemCall;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::Attributes;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Instant;

const RENAMES: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    libc::SYS_renameat,
    libc::SYS_renameat2,
];

impl<V: Volume> FileSystem<V> {
    /// Answers a lookup that has found an inode, or restarts the rename that it belongs to.
    pub(super) fn answer_lookup(self: &Arc<Self>, reply: Reply, parent: InodeId, name: FileName, found: Attributes) {
        let (thread, aliases) = (reply.pid(), self.cache.aliases());
        let may_race = thread != 0 && self.volume.cache_ttl().is_zero();
        if !(may_race && aliases.has_other(found.inode, parent, &name) && self.may_retry(thread)) {
            aliases.put(found.inode, parent, &name);
            return self.answer_entry(reply, true, (parent, &name), found);
        }
        let fs = self.clone();
        pool::run(move || {
            let aliases = fs.cache.aliases();
            if !SystemCall::of(thread).is_some_and(|call| RENAMES.contains(&call.number)) {
                aliases.put(found.inode, parent, &name);
            } else if !is_revalidating(thread) {
                aliases.restart(thread, Instant::now());
                return reply.error(Errno::STALE);
            }
            // The kernel would ignore the error of a revalidation. If the inode differs, a lookup follows.
            fs.answer_entry(reply, true, (parent, &name), found);
        });
    }

    /// Whether the kernel would still repeat a thread's call after `ESTALE`.
    pub(super) fn may_retry(&self, thread: u32) -> bool {
        !self.retries.is_retrying(thread) && !self.cache.aliases().is_restarted(thread)
    }
}

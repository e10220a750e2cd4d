//! Keeps two hosts that rename one file to one name from both succeeding.
//!
//! The kernel looks up the source and then the target. If another host makes the same rename in between, both lookups
//! find one inode, and the kernel reports success without a request (`vfs_rename`). So when the target of a
//! `rename(2)` is an inode that the kernel has under another name, the mount replies `ESTALE`. The kernel then looks
//! both names up again.

use super::common::Common;
use super::retries::Retries;
use crate::cache::{Cache, Place};
use crate::callers::{Callers, Question};
use crate::device::Reply;
use crate::pool;
use crate::volume::Volume;
use holdfast_types::InodeId;
use rustix::io::Errno;
use std::sync::Arc;

/// Finds the lookups that belong to such a rename.
pub(super) struct RenameRaces {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    retries: Arc<Retries>,
}

impl RenameRaces {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self { volume: common.volume.clone(), cache: common.cache.clone(), retries: common.retries.clone() })
    }

    /// Restarts the rename whose lookup has found an inode, or calls `then` to answer the lookup.
    pub fn unless_rename_restarts(
        self: &Arc<Self>,
        reply: Reply,
        place: Place,
        found: InodeId,
        then: impl FnOnce(Reply, Place) + Send + 'static,
    ) {
        let thread = reply.pid();
        let may_race = self.volume.cache_ttl().is_zero() && self.cache.aliases().has_other(found, &place);
        if !may_race || Callers::host().is_hidden(Question::SystemCall, thread) || !self.retries.may_retry(thread) {
            self.cache.aliases().put(found, &place);
            return then(reply, place);
        }
        let this = self.clone();
        pool::run(move || {
            let is_target = Callers::host().renames_to(thread, place.name.as_bytes()) == Ok(true);
            // The kernel would ignore the error of a revalidation. If the inode differs, a lookup follows.
            if is_target && Callers::host().is_revalidating(thread) == Ok(true) {
                return then(reply, place);
            }
            this.cache.aliases().put(found, &place);
            if !is_target {
                return then(reply, place);
            }
            this.retries.restart_rename(thread);
            reply.error(Errno::STALE);
        });
    }
}

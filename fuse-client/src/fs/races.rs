//! Keeps two hosts that rename one file to one name from both succeeding.
//!
//! The kernel looks up the source and then the target. If another host makes the same rename in between, both lookups
//! find one inode, and the kernel reports success without a request (`vfs_rename`). A lookup does not say what it is for.
//! So whenever one finds an inode whose other name may be the source of a rename in progress, the mount replies `ESTALE`.
//! The kernel then repeats the call: a rename finds no source, and any other call goes on.
//!
//! The kernel ignores the error if it only revalidates a name, and looks that up afresh. So a name that it has gets
//! `ESTALE` twice. If it has dropped that name unseen, the second reaches the program, which is better than a second winner.

use super::calls::Calls;
use super::common::Common;
use super::retries::Retries;
use crate::cache::{Cache, Place, Source};
use crate::callers::{Callers, Question, SystemCall};
use crate::device::Reply;
use crate::pool;
use crate::volume::Volume;
use holdfast_client::Reply as Answered;
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, FileKind};
use rustix::io::Errno;
use std::sync::Arc;

/// Finds the lookups that may belong to such a rename.
pub(super) struct RenameRaces {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    retries: Arc<Retries>,
}

impl RenameRaces {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            retries: common.retries.clone(),
        })
    }

    /// Restarts the call whose lookup has found an inode, or calls `then` to answer the lookup.
    pub fn unless_call_restarts(
        self: &Arc<Self>,
        reply: Reply,
        place: Place,
        found: &Attributes,
        then: impl FnOnce(Reply, Place) + Send + 'static,
    ) {
        let inode = found.inode;
        let has_links = found.links > 1 && found.kind != FileKind::Directory;
        match self
            .cache
            .aliases()
            .other_source(inode, &place, reply.pid())
            .filter(|_| self.volume.cache_ttl().is_zero())
        {
            None => then(reply, place),
            // Another host has linked it.
            Some(Source::Sole) if has_links => then(reply, place),
            Some(Source::Link(other)) if has_links => {
                let this = self.clone();
                self.calls.start_without_retry(reply, other.lookup(), move |reply, result| match result {
                    Ok(Answered::Attributes(there)) if there.inode == inode => then(reply, place),
                    _ => this.restart_unless_needless(reply, place, inode, then),
                });
            }
            Some(_) => self.restart_unless_needless(reply, place, inode, then),
        }
    }

    /// The kernel does not repeat `mkdir`, `link` and the like, which would give `ESTALE` instead of `EEXIST`. So a lookup
    /// is spared if its caller's kernel stack shows another purpose. The safety of renames does not depend on that.
    fn restart_unless_needless(
        self: &Arc<Self>,
        reply: Reply,
        place: Place,
        inode: InodeId,
        then: impl FnOnce(Reply, Place) + Send + 'static,
    ) {
        if Callers::host().is_hidden(Question::Stack, reply.pid()) {
            return self.restart(reply, &place, inode);
        }
        let this = self.clone();
        pool::run(move || {
            if Callers::host().is_in(reply.pid(), SystemCall::NoRename) != Ok(true) {
                return this.restart(reply, &place, inode);
            }
            // A fresh lookup holds the directory's lock, so no rename to this name is in progress.
            if !this.cache.aliases().has(&place) {
                this.cache.aliases().settle(inode);
            }
            then(reply, place);
        });
    }

    fn restart(&self, reply: Reply, place: &Place, inode: InodeId) {
        let is_revalidation = self.cache.aliases().vacate(place);
        if !is_revalidation {
            // The call holds the directory's lock, and fails. Its other name may have moved too, and must not cost a second retry.
            self.cache.aliases().settle(inode);
            self.cache.aliases().restarts(place.parent, reply.pid());
            self.retries.restart(reply.pid());
        }
        reply.error(Errno::STALE);
    }
}

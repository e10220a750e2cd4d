//! The kernel's pages while other hosts have the volume, too (docs/design-mount.md).
//!
//! They last as long as the lease on their file. A recall takes the attributes back at once and has a thread drop the pages; nobody elsewhere waits
//! for that thread. `read(2)` goes past them, unless nobody may write to the file.
//!
//! Appends go past them on every mount that another host can join. The kernel splits a cached write at a page boundary, another host's append
//! could land between the parts, and an open file cannot switch to direct I/O later.

use super::files::{O_APPEND, access_mode};
use super::{FileSystem, Pass, Shared, Volume};
use crate::device::OpenHints;
use holdfast_client::PageLease;
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use std::sync::Arc;
use std::time::Instant;

/// Bits of a mode that let somebody write.
const WRITABLE: u16 = 0o222;

/// A request during which no drop of a file's pages begins.
pub(super) struct Busy<V: Volume>(Shared<V>, InodeId);

impl<V: Volume> Drop for Busy<V> {
    fn drop(&mut self) {
        self.0.pages.request_ended(self.1);
    }
}

impl<V: Volume> FileSystem<V> {
    /// How the kernel is to treat the pages of a file that is opened. `keep`: as [`holdfast_client::Reply::Opened`] says.
    pub(super) fn hints(&self, pass: &Pass<'_>, file: &Attributes, flags: u32, keep: bool) -> OpenHints {
        let access = access_mode(flags);
        let appends = access != libc::O_RDONLY && flags & O_APPEND != 0;
        if self.writes_back() || !pass.valid.is_zero() {
            let are_right = self.pages.opened(file.inode) && keep;
            let direct = appends && !self.writes_back() && !self.volume.is_exclusive();
            return OpenHints { direct, keep_pages: are_right || self.writes_back() };
        }
        let is_quiet = keep && self.volume.page_lease(file.inode) == PageLease::Shared;
        // Before Linux 6.6 `mmap(MAP_SHARED)` of a direct file fails. A write-only descriptor cannot be mapped in any case.
        let may_bypass = access == libc::O_WRONLY || self.kernel().is_none_or(|kernel| kernel.maps_direct_files());
        // How a file was opened cannot be changed when a writer comes.
        let direct = appends || (may_bypass && (!is_quiet || file.mode & WRITABLE != 0));
        OpenHints { direct, keep_pages: is_quiet && self.pages.knows(file.inode) && self.pages.opened(file.inode) }
    }

    /// A request is about to fill pages with `length` bytes at `offset`.
    pub(super) fn fill(self: &Arc<Self>, inode: InodeId, offset: u64, length: u64) -> Busy<V> {
        self.pages.request_begins(inode, Some(offset.saturating_add(length)));
        self.is_leased(inode);
        Busy(self.clone(), inode)
    }

    /// Calls `answer` when no page shows what a direct write has replaced: `length` bytes at `offset`, or all from there on.
    ///
    /// Mappings and `sendfile` use pages however the file was opened. A last page that was filled before an append ends in zeros, which they
    /// would take for data as soon as the kernel raises the size.
    pub(super) fn after_direct_write(
        &self,
        inode: InodeId,
        (offset, length): (u64, Option<u64>),
        answer: impl FnOnce() + Send + 'static,
    ) {
        let end = length.map_or(u64::MAX, |length| offset + length);
        match self.invalidator.get().filter(|_| self.pages.bypassed(inode, offset, end)) {
            Some(threads) => threads.start(move |kernel| {
                kernel.forget_pages(inode, offset, length);
                answer();
            }),
            None => answer(),
        }
    }

    /// A request asks for attributes. `None`: of something that has no pages.
    pub(super) fn look(self: &Arc<Self>, inode: InodeId) -> Option<Busy<V>> {
        self.pages.knows(inode).then(|| {
            self.pages.request_begins(inode, None);
            Busy(self.clone(), inode)
        })
    }

    /// Whether a file's pages would be called back. If not, they are stale from now on.
    fn is_leased(&self, inode: InodeId) -> bool {
        let leased = self.writes_back() || self.volume.page_lease(inode) != PageLease::None;
        if !leased {
            self.pages.unleased(inode, Instant::now());
        }
        leased
    }

    /// Has `tell` answer that request, so that no page that is older than the attributes is left when its caller goes on.
    pub(super) fn after_pages(
        &self,
        look: Option<Busy<V>>,
        attributes: Attributes,
        tell: impl FnOnce(&Self, Attributes) + Send + 'static,
    ) {
        match (look, self.invalidator.get()) {
            (Some(look), Some(threads)) if self.pages.drop_before(&attributes, self.is_leased(attributes.inode)) => {
                threads.start(move |kernel| {
                    let Busy(fs, inode) = &look;
                    kernel.forget_inode(*inode);
                    fs.pages.dropped(*inode, Some(attributes.ctime));
                    tell(fs, attributes);
                });
            }
            (_look, _) => tell(self, attributes),
        }
    }

    /// The lease on a file has ended.
    pub(super) fn recall_pages(self: &Arc<Self>, inode: InodeId) {
        if !self.writes_back() && self.pages.recalled(inode, Instant::now()) {
            self.drop_pages(inode);
        }
    }

    /// Drops pages that are due. To be called a few times a second.
    pub fn sweep_pages(self: &Arc<Self>) {
        self.pages.due(Instant::now()).into_iter().for_each(|inode| self.drop_pages(inode));
    }

    fn drop_pages(self: &Arc<Self>, inode: InodeId) {
        // None could be filled again: programs that run from the mount would die of SIGBUS, whatever `on_lost` says.
        if let Some(threads) = self.invalidator.get().filter(|_| !self.volume.is_over()) {
            let fs = self.clone();
            threads.start(move |kernel| {
                kernel.forget_inode(inode);
                fs.pages.dropped(inode, None);
            });
        }
    }
}

//! Shared mappings on a volume that other hosts use too.
//!
//! Locks order mapped I/O as they order `read` and `write`: the kernel writes back its mapped pages before a lock is
//! given up, and drops stale pages after one is granted. A lock may protect another file than its own, so both cover
//! every file that is open for reading and writing. The client guards the pages whose stores no unlock has followed.
//!
//! Invariants:
//! * A file that no other host uses keeps its pages. They are written back when its lease is recalled.
//! * Pages are dropped only on threads that serve no request, because the kernel sends requests meanwhile.
//! * A drop may wait for the cluster, but a caller that is being killed does not wait for the drop.

use super::common::Common;
use super::hand_overs::without;
use crate::cache::Cache;
use crate::callers::{Callers, Pending};
use crate::errand::{Errand, POLL};
use crate::handles::Handles;
use crate::pool;
use crate::volume::Volume;
use holdfast_client::{Call, PageLease};
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// How often a caller that waits for a drop is checked for a fatal signal. By eye.
const SIGNAL_POLL: Duration = Duration::from_millis(200);

/// How often a drop is checked for a read that waits for a guard. By eye: rare beside the time of most drops.
const GUARD_POLL: Duration = Duration::from_millis(2);

/// Has the kernel write back and drop mapped pages.
pub(super) struct Mappings {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
}

impl Mappings {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self { volume: common.volume.clone(), cache: common.cache.clone(), handles: common.handles.clone() })
    }

    /// Tells the client that the kernel is writing back mapped pages.
    pub fn report_stores(&self, inode: InodeId, offset: u64, length: usize) {
        // With the write-back cache every write arrives this way, and the mount is exclusive.
        if !self.cache.writes_back() {
            let length = u32::try_from(length).unwrap_or(u32::MAX);
            // The processes matter only for a file of one block, below feature level 6.
            let may_be_small = offset == 0 && u64::from(length) <= BLOCK_BYTES && !self.volume.takes_turns();
            let threads = may_be_small.then(|| self.handles.mappers(inode)).into_iter().flatten();
            let processes = threads.filter_map(|thread| Callers::host().process(thread).ok()).collect();
            self.volume.call(Call::MappedStore { inode, offset, length, processes }, Box::new(drop));
        }
    }

    /// Answers `Notice::WriteBackMappings`.
    pub fn write_back(&self, inode: InodeId) {
        let may_be_dirty = self.handles.may_be_mapped(inode) && self.cache.files().has_pages(inode);
        let volume = self.volume.clone();
        self.after_dropping(Vec::from_iter(may_be_dirty.then_some(inode)), None, move || {
            volume.call(Call::MappingsWrittenBack { inode }, Box::new(drop));
        });
    }

    /// Calls `then` once other hosts can read what programs have stored in their mappings.
    pub fn before_unlock(&self, caller: Option<u32>, then: impl FnOnce() + Send + 'static) {
        let mut files = if self.is_volume_shared() { self.mappable() } else { Vec::new() };
        files.retain(|inode| {
            self.cache.files().has_pages(*inode) && self.volume.page_lease(*inode) != PageLease::Exclusive
        });
        self.after_dropping(files, caller, then);
    }

    /// Calls `then` once mappings show what other hosts wrote before they released the lock on `locked`.
    pub fn after_lock(&self, locked: InodeId, caller: u32, then: impl FnOnce() + Send + 'static) {
        // A mount that has just become the volume's only one may still have pages that another host has overwritten.
        let may_be_stale = self.cache.files().has_any_stale_pages() || self.is_volume_shared();
        let mut files = if may_be_stale { self.mappable() } else { Vec::new() };
        if !files.contains(&locked) && !self.is_private_index(locked) {
            files.push(locked);
        }
        files.retain(|inode| self.cache.files().has_stale_pages(*inode));
        self.after_dropping(files, Some(caller), then);
    }

    /// Calls `then` once the kernel has written back what programs have stored in their mappings of a file.
    pub fn after_mapped_stores(&self, inode: InodeId, caller: u32, then: impl FnOnce() + Send + 'static) {
        if !self.handles.may_be_mapped(inode) {
            return then();
        }
        let cache = self.cache.clone();
        let drop_pages = move || {
            if let Some(kernel) = cache.kernel() {
                kernel.forget_inode(inode);
            }
        };
        self.after(drop_pages, Some(caller), then);
    }

    fn after_dropping(&self, files: Vec<InodeId>, caller: Option<u32>, then: impl FnOnce() + Send + 'static) {
        if files.is_empty() {
            return then();
        }
        let cache = self.cache.clone();
        self.after(move || drop_around_guards(&cache, files), caller, then);
    }

    /// Calls `then` once `drop_pages` has returned on another thread, or the caller is being killed.
    fn after(
        &self,
        drop_pages: impl FnOnce() + Send + 'static,
        caller: Option<u32>,
        then: impl FnOnce() + Send + 'static,
    ) {
        // Once the session is over, pages cannot be filled again, and programs would get SIGBUS.
        if self.volume.is_over() {
            return then();
        }
        let (done, finished) = mpsc::channel::<()>();
        pool::run(move || {
            drop_pages();
            drop(done);
        });
        pool::run(move || {
            while finished.recv_timeout(SIGNAL_POLL) == Err(RecvTimeoutError::Timeout) {
                if caller.is_some_and(|caller| Callers::host().pending_signals(caller) == Ok(Pending::Kill)) {
                    break;
                }
            }
            then();
        });
    }

    fn is_volume_shared(&self) -> bool {
        self.volume.cache_ttl().is_zero()
    }

    /// The files that may have a shared writable mapping that another host could use too.
    fn mappable(&self) -> Vec<InodeId> {
        if self.cache.writes_back() {
            return Vec::new();
        }
        let mut files = self.handles.mappable();
        files.retain(|inode| !self.is_private_index(*inode));
        files
    }

    /// No other host has such a file open, and SQLite locks it several times in each transaction.
    fn is_private_index(&self, inode: InodeId) -> bool {
        self.cache.known().is_wal_index(inode) && !self.volume.takes_turns()
    }
}

/// Drops the pages of files, and does not wait for the reads that wait for other hosts' guards. Blocks.
fn drop_around_guards(cache: &Arc<Cache>, files: Vec<InodeId>) {
    let (done, finished) = mpsc::channel::<()>();
    let (dropper, all) = (cache.clone(), files.clone());
    pool::run(move || {
        dropper.files().drop_now(&all);
        drop(done);
    });
    let awaited = |inode: InodeId| cache.files().awaited_pages().of(inode);
    while files.iter().all(|inode| awaited(*inode).is_empty()) {
        if finished.recv_timeout(GUARD_POLL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
    for inode in files {
        loop {
            let locked = awaited(inode);
            let (dropper, rest) = (cache.clone(), without(std::slice::from_ref(&(0..u64::MAX)), &locked));
            let errand = Errand::start(move || dropper.files().drop_ranges(inode, &rest), || ());
            while !errand.is_done() && awaited(inode) == locked {
                std::thread::sleep(POLL);
            }
            if errand.is_done() {
                break;
            }
        }
    }
}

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
use crate::handles::Handles;
use crate::pool;
use crate::volume::Volume;
use holdfast_client::{Call, PageLease};
use holdfast_types::InodeId;
use holdfast_types::limits::BLOCK_BYTES;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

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
        self.after(then, move || {
            let drop_pages = move || cache.kernel().into_iter().for_each(|kernel| kernel.forget_inode(inode));
            run_unless(drop_pages, Some(caller), || false);
        });
    }

    fn after_dropping(&self, files: Vec<InodeId>, caller: Option<u32>, then: impl FnOnce() + Send + 'static) {
        if files.is_empty() {
            return then();
        }
        let cache = self.cache.clone();
        self.after(then, move || drop_around_guards(&cache, files, caller));
    }

    /// Calls `then` once `drop_pages` has returned on another thread.
    fn after(&self, then: impl FnOnce() + Send + 'static, drop_pages: impl FnOnce() + Send + 'static) {
        // Once the session is over, pages cannot be filled again, and programs would get SIGBUS.
        if self.volume.is_over() {
            return then();
        }
        pool::run(move || {
            drop_pages();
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
fn drop_around_guards(cache: &Arc<Cache>, files: Vec<InodeId>, caller: Option<u32>) {
    let awaited = |inode: InodeId| cache.files().awaited_pages().of(inode);
    let (dropper, all) = (cache.clone(), files.clone());
    let is_any_awaited = || files.iter().any(|inode| !awaited(*inode).is_empty());
    if run_unless(move || dropper.files().drop_now(&all), caller, is_any_awaited) != Waited::Blocked {
        return;
    }
    for inode in files {
        loop {
            let locked = awaited(inode);
            let (dropper, rest) = (cache.clone(), without(std::slice::from_ref(&(0..u64::MAX)), &locked));
            match run_unless(move || dropper.files().drop_ranges(inode, &rest), caller, || awaited(inode) != locked) {
                Waited::Done => break,
                Waited::Killed => return,
                Waited::Blocked => {}
            }
        }
    }
}

/// How the wait for a drop has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Waited {
    Done,
    /// The caller is being killed.
    Killed,
    /// The drop may have met a page that a waiting read has locked.
    Blocked,
}

/// Runs a drop on another thread, and waits for it unless it `may_be_blocked`. Blocks.
fn run_unless(
    drop_pages: impl FnOnce() + Send + 'static,
    caller: Option<u32>,
    may_be_blocked: impl Fn() -> bool,
) -> Waited {
    let (done, finished) = mpsc::channel::<()>();
    pool::run(move || {
        drop_pages();
        drop(done);
    });
    let mut checked_at = Instant::now();
    while finished.recv_timeout(GUARD_POLL) == Err(RecvTimeoutError::Timeout) {
        if may_be_blocked() {
            return Waited::Blocked;
        }
        if checked_at.elapsed() >= SIGNAL_POLL {
            checked_at = Instant::now();
            if caller.is_some_and(|caller| Callers::host().pending_signals(caller) == Ok(Pending::Kill)) {
                return Waited::Killed;
            }
        }
    }
    Waited::Done
}

//! Shared mappings and running programs on a volume that other hosts use too.
//!
//! Locks order mapped I/O as they order `read` and `write`: the kernel writes back its mapped pages before a lock is
//! given up, and drops stale pages after one is granted. A lock may protect another file than its own, so both cover
//! every file that is open for reading and writing. The client decides which files are shared memory, and guards them.
//!
//! Invariants:
//! * A file that no other host uses keeps its pages. They are written back when its lease is recalled.
//! * Pages are dropped only on threads that serve no request, because the kernel sends requests meanwhile.
//! * A drop may wait for the cluster, but a caller that is being killed does not wait for the drop.

use super::state::unexpected;
use super::waiting::is_being_killed;
use super::{FileSystem, Volume};
use crate::device::Reply;
use crate::{errno, pool};
use holdfast_client::{Call, HandleId, PageLease, Reply as Answered};
use holdfast_types::InodeId;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The kernel's `__FMODE_EXEC`, which `execve` adds to the flags of its open. `open(2)` cannot pass it.
const FMODE_EXEC: u32 = 0x20;
/// How often a caller that waits for a drop is checked for a fatal signal. By eye.
const SIGNAL_POLL: Duration = Duration::from_millis(200);

impl<V: Volume> FileSystem<V> {
    /// Calls `then` once a file that was just opened may be used. If `execve` has opened it, that is when other hosts
    /// can no longer write to it.
    pub(super) fn guard_program(
        self: &Arc<Self>,
        reply: Reply,
        (handle, flags): (HandleId, u32),
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        if flags & FMODE_EXEC == 0 {
            return then(self, reply);
        }
        self.ask_all(reply, Call::Execute { handle }, move |fs, reply, result| match result {
            Ok(Answered::Done) => then(fs, reply),
            Ok(_) => {
                fs.release_handle(handle);
                unexpected(reply);
            }
            Err(error) => {
                fs.release_handle(handle);
                reply.error(errno::of_client(&error));
            }
        });
    }

    /// Tells the client that the kernel is writing back mapped pages.
    pub(super) fn report_stores(&self, inode: InodeId, offset: u64, length: usize) {
        // With the write-back cache every write arrives this way, and the mount is exclusive.
        if !self.writes_back() {
            let length = u32::try_from(length).unwrap_or(u32::MAX);
            self.volume.call(Call::MappedStore { inode, offset, length }, Box::new(drop));
        }
    }

    /// Answers `Notice::WriteBackMappings`.
    pub fn write_back_mappings(self: &Arc<Self>, inode: InodeId) {
        let may_be_dirty = self.handles.may_be_mapped(inode) && self.cache.has_pages(inode);
        let fs = self.clone();
        self.after_dropping(Vec::from_iter(may_be_dirty.then_some(inode)), None, move || {
            fs.volume.call(Call::MappingsWrittenBack { inode }, Box::new(drop));
        });
    }

    /// Calls `then` once other hosts can read what programs have stored in their mappings.
    pub(super) fn before_unlock(self: &Arc<Self>, caller: Option<u32>, then: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let mut files = self.mappable_on_shared_volume();
        files.retain(|inode| self.cache.has_pages(*inode) && self.volume.page_lease(*inode) != PageLease::Exclusive);
        let fs = self.clone();
        self.after_dropping(files, caller, move || then(&fs));
    }

    /// Calls `then` once mappings show what other hosts wrote before they released the lock on `locked`.
    pub(super) fn after_lock(&self, locked: InodeId, caller: u32, then: impl FnOnce() + Send + 'static) {
        // A mount that has just become the volume's only one may still have pages that another host has overwritten.
        let mut files =
            if self.cache.has_any_stale_pages() { self.mappable() } else { self.mappable_on_shared_volume() };
        if !files.contains(&locked) && !self.cache.known().is_wal_index(locked) {
            files.push(locked);
        }
        files.retain(|inode| self.cache.has_stale_pages(*inode));
        self.after_dropping(files, Some(caller), then);
    }

    /// Calls `then` once the kernel has written back what programs have stored in their mappings of a file.
    pub(super) fn after_mapped_stores(
        self: &Arc<Self>,
        inode: InodeId,
        caller: u32,
        then: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) {
        if !self.handles.may_be_mapped(inode) {
            return then(self);
        }
        let (fs, cache) = (self.clone(), self.cache.clone());
        let drop_pages = move || cache.kernel().into_iter().for_each(|kernel| kernel.forget_inode(inode));
        self.after(drop_pages, Some(caller), move || then(&fs));
    }

    fn after_dropping(&self, files: Vec<InodeId>, caller: Option<u32>, then: impl FnOnce() + Send + 'static) {
        if files.is_empty() {
            return then();
        }
        let cache = self.cache.clone();
        self.after(move || cache.drop_now(&files), caller, then);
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
                if caller.is_some_and(is_being_killed) {
                    break;
                }
            }
            then();
        });
    }

    /// The files that may have a shared writable mapping here while another host uses them.
    fn mappable_on_shared_volume(&self) -> Vec<InodeId> {
        if self.volume.cache_ttl().is_zero() { self.mappable() } else { Vec::new() }
    }

    fn mappable(&self) -> Vec<InodeId> {
        if self.writes_back() {
            return Vec::new();
        }
        let mut files = self.handles.mappable();
        // No other host has it open, and SQLite locks it several times in each transaction.
        files.retain(|inode| !self.cache.known().is_wal_index(*inode));
        files
    }
}

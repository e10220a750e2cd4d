//! Resuming a mount that a previous worker served.
//!
//! Under the volume lease, the previous worker let the kernel cache names and attributes for up to
//! [`super::TIMEOUT_MAX`] without journalling them. Until they expire, this worker must not report the kernel's cache as
//! empty ([`FileSystem::told_before`]). Pages need no such wait: they belong to open files, which are journalled.

use super::{FileSystem, Volume};
use crate::journal::Store;
use holdfast_client::HandleId;
use std::sync::Arc;
use std::time::Instant;

impl<V: Volume> FileSystem<V> {
    /// Starts recording open files, lock owners, split appends and cached names in the recovery journal.
    pub fn remember(&self, store: &Arc<Store>) {
        self.handles.remember(store.clone());
        self.lockers.remember(store.clone());
        for inode in self.split_calls.remember(store) {
            // The record tells whether the latest write's call goes on.
            self.cache.known().set_open_end(inode, None);
        }
        self.cache.remember(store);
    }

    /// Restores the state of the previous worker.
    pub fn take_over(self: &Arc<Self>, store: &Arc<Store>) {
        let memory = store.memory();
        let open = self.handles.restore(&memory);
        self.lockers.restore(&memory);
        // A second client handle of an open file has no number in the kernel.
        let files = open.iter().filter(|open| self.handles.mode(open.handle.0).is_some());
        self.cache.take_over(files.map(|open| (open.handle.0, open.inode)));
        self.remember(store);
        // The kernel sends RELEASE only once, and the previous worker may have died before it released the locks.
        for (inode, handle) in self.lockers.handles() {
            if !open.iter().any(|open| open.handle == HandleId(handle)) {
                self.unlock_released(inode, handle);
            }
        }
    }

    /// When the previous worker's replies expire from the kernel's cache, or `None` if they already have.
    pub fn told_before(&self) -> Option<Instant> {
        self.cache.told_before()
    }
}

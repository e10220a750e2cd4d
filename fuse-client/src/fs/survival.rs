//! Resuming a mount that a previous worker served.
//!
//! The previous worker let the kernel cache names and attributes for up to [`TIMEOUT_MAX`]. It did not journal them,
//! because that would cost too much. Until they expire, this worker must not report the kernel's cache as empty
//! ([`FileSystem::told_before`]). Pages need no such wait: they belong to open files, which are journalled.

use super::{FileSystem, TIMEOUT_MAX, Volume};
use crate::journal::Store;
use holdfast_client::HandleId;
use std::sync::Arc;
use std::time::Instant;

impl<V: Volume> FileSystem<V> {
    /// Starts recording open files and lock owners in the recovery journal.
    pub fn remember(&self, store: &Arc<Store>) {
        self.handles.remember(store.clone());
        self.lockers.remember(store.clone());
    }

    /// Restores the state of the previous worker.
    pub fn take_over(self: &Arc<Self>, store: &Arc<Store>) {
        let memory = store.memory();
        let open = self.handles.restore(&memory);
        for open in &open {
            self.pages.inherited(open.inode);
        }
        self.lockers.restore(&memory);
        let _ = self.told_before.set(Instant::now() + TIMEOUT_MAX);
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
        self.told_before.get().copied().filter(|until| *until > Instant::now())
    }
}

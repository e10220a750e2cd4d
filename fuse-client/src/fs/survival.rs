//! Going on with a kernel that an earlier process has served.
//!
//! What that one had told the kernel (names, attributes, for at most [`TIMEOUT_MAX`]) is not on record: it would cost more than it is worth.
//! So until those have run out nobody is told that the kernel believes nothing ([`FileSystem::told_before`]). Pages are another matter: they
//! belong to files that are open, and those are known.

use super::{FileSystem, TIMEOUT_MAX, Volume};
use crate::survival::Store;
use holdfast_client::HandleId;
use std::sync::Arc;
use std::time::Instant;

impl<V: Volume> FileSystem<V> {
    /// What another process needs to go on is on record from now on.
    pub fn remember(&self, store: &Arc<Store>) {
        self.handles.remember(store.clone());
        self.lockers.remember(store.clone());
    }

    /// Takes over from an earlier process.
    pub fn take_over(self: &Arc<Self>, store: &Arc<Store>) {
        let memory = store.memory();
        let open = self.handles.restore(&memory);
        for open in &open {
            self.pages.inherited(open.inode);
        }
        self.lockers.restore(&memory);
        let _ = self.told_before.set(Instant::now() + TIMEOUT_MAX);
        self.remember(store);
        // The kernel tells of the end of an open file once: what was locked through it may not have been given back yet.
        for (inode, handle) in self.lockers.handles() {
            if !open.iter().any(|open| open.handle == HandleId(handle)) {
                self.unlock_released(inode, handle);
            }
        }
    }

    /// Until when the kernel may believe what is not known here, if that is still so.
    pub fn told_before(&self) -> Option<Instant> {
        self.told_before.get().copied().filter(|until| *until > Instant::now())
    }
}

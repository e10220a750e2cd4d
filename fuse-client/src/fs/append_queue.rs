//! Orders the requests that may be appends. The kernel sends all pieces of an asynchronous append at once.
//!
//! Invariant: those for one file are written one at a time, in the order of their arrival.

use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::Arc;

type QueuedAppend = Box<dyn FnOnce(AppendGuard) + Send>;

/// The files with an append in progress, and the appends that wait for it.
#[derive(Clone, Default)]
pub(super) struct AppendQueues(Arc<Mutex<HashMap<InodeId, VecDeque<QueuedAppend>>>>);

impl AppendQueues {
    /// Runs an append once the earlier ones to its file are written.
    pub fn one_at_a_time(&self, inode: InodeId, append: impl FnOnce(AppendGuard) + Send + 'static) {
        match self.0.lock().entry(inode) {
            Entry::Occupied(mut waiting) => return waiting.get_mut().push_back(Box::new(append)),
            Entry::Vacant(free) => _ = free.insert(VecDeque::new()),
        }
        append(AppendGuard { queues: self.clone(), inode });
    }
}

/// The right to append to a file. Dropping it starts the next append.
pub(super) struct AppendGuard {
    queues: AppendQueues,
    inode: InodeId,
}

impl Drop for AppendGuard {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        match queues.get_mut(&self.inode).and_then(VecDeque::pop_front) {
            Some(next) => {
                drop(queues);
                next(Self { queues: self.queues.clone(), inode: self.inode });
            }
            None => drop(queues.remove(&self.inode)),
        }
    }
}

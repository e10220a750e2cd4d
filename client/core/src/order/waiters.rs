//! What waits for the mount's earlier changes: flushes, requests and calls.
//!
//! The dirty bytes of a file merge, so they wait together, for the changes before the newest of them. A stream would
//! keep moving that place. It therefore stays where it is once a flush waits for it, and all writes up to the moment
//! when it is reached may then leave. Those of an open file can so overtake a change, and its `close` makes up for that.

use super::position::Position;
use crate::call::CallId;
use holdfast_types::InodeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    /// The next flush of a file.
    Flush(InodeId),
    /// A request to the metadata service, by its number.
    Request(u64),
    Call(CallId),
}

/// A file that was written while earlier changes were pending.
#[derive(Default)]
struct Written {
    /// The place of its newest write.
    newest: Position,
    /// The place that a flush waits for.
    awaited: Option<Position>,
    /// The writes up to this number have waited.
    free_to: u64,
}

/// The files in use and the calls in flight bound the tables.
#[derive(Default)]
pub(crate) struct Waiters {
    files: BTreeMap<InodeId, Written>,
    queue: BTreeSet<(Position, Waiter)>,
}

impl Waiters {
    pub fn push(&mut self, position: Position, waiter: Waiter) {
        if let Waiter::Flush(inode) = waiter {
            self.files.entry(inode).or_default().awaited.get_or_insert(position);
        }
        self.queue.insert((position, waiter));
    }

    /// The next waiter whose changes all precede `oldest`, the place of the oldest change that is pending.
    pub fn pop(&mut self, oldest: Position) -> Option<Waiter> {
        self.queue.first().filter(|(position, _)| *position <= oldest)?;
        self.queue.pop_first().map(|(_, waiter)| waiter)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Position, Waiter)> {
        self.queue.iter().copied()
    }

    // ---- files ----

    /// A file is written at a place that has pending changes before it.
    pub fn on_write(&mut self, inode: InodeId, position: Position) {
        self.files.entry(inode).or_default().newest = position;
    }

    /// The place of a file's newest write, or an earlier one if nothing is pending before that.
    pub fn last_write(&self, inode: InodeId) -> Position {
        self.files.get(&inode).map(|file| file.newest).unwrap_or_default()
    }

    /// The place that a file's flushes wait for while the write `oldest` is dirty.
    pub fn of_flush(&self, inode: InodeId, oldest: u64) -> Position {
        let file = self.files.get(&inode).filter(|file| oldest > file.free_to);
        file.map(|file| file.awaited.unwrap_or(file.newest)).unwrap_or_default()
    }

    /// A file's flush has waited. `newest` is the number of its newest write.
    pub fn on_reached(&mut self, inode: InodeId, newest: u64) {
        if let Some(file) = self.files.get_mut(&inode).filter(|file| file.awaited.is_some()) {
            *file = Written { awaited: None, free_to: newest, ..*file };
        }
    }

    /// A file is no longer in use.
    pub fn forget(&mut self, inode: InodeId) {
        if let Some(Written { awaited: Some(position), .. }) = self.files.remove(&inode) {
            self.queue.remove(&(position, Waiter::Flush(inode)));
        }
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied()
    }
}

//! The appends that the kernel has split into pieces, while their system calls last (see `appends`).
//!
//! Invariants:
//! * A piece is in the recovery journal before its bytes are written, so the next worker appends no byte twice.
//! * The requests with `O_APPEND` for one file are written one at a time, in the order of their arrival.

use crate::journal::Store;
use foldhash::HashMap;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Who has sent a write request, and for which offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub handle: u64,
    pub thread: u32,
    pub offset: u64,
}

/// An append of several pieces. All offsets are those that the kernel assumes, not those in the file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SplitCall {
    handle: u64,
    thread: u32,
    /// Tells this call of the thread from its next.
    pub writes_finished: Option<u64>,
    pub start: u64,
    pub end: u64,
    /// The bytes below this were written before the current piece.
    pub written_to: u64,
    /// Whether the mount may take later pieces from the caller's memory. It must have seen the first one for that.
    pub may_copy: bool,
}

impl SplitCall {
    pub fn new(first: Origin, end: u64, writes_finished: Option<u64>, may_copy: bool) -> Self {
        let Origin { handle, thread, offset: start } = first;
        Self { handle, thread, writes_finished, start, end, written_to: start, may_copy }
    }
}

/// The latest piece of a call.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Piece {
    pub request: u64,
    pub end: u64,
    /// The bytes below this are written once the piece is acknowledged.
    pub written_to: u64,
}

type Waiting = Box<dyn FnOnce(AppendGuard) + Send>;

#[derive(Default)]
struct Table {
    /// The kernel holds a file's lock during an append, so a file has one such call at a time.
    calls: HashMap<InodeId, (SplitCall, Piece)>,
    /// The files with an append in progress, and the appends that wait for it.
    append_queues: HashMap<InodeId, VecDeque<Waiting>>,
    store: Option<Arc<Store>>,
}

impl Table {
    fn remove(&mut self, inode: InodeId) {
        if self.calls.remove(&inode).is_some()
            && let Some(store) = &self.store
        {
            store.remove(key(inode));
        }
    }
}

fn key(inode: InodeId) -> Key {
    Key(Kind::Mount, Key::SPLIT_APPENDS.1, inode.0)
}

/// The right to append to a file. Dropping it starts the next append.
pub(super) struct AppendGuard {
    table: Arc<Mutex<Table>>,
    inode: InodeId,
}

impl Drop for AppendGuard {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        match table.append_queues.get_mut(&self.inode).and_then(VecDeque::pop_front) {
            Some(next) => {
                drop(table);
                next(Self { table: self.table.clone(), inode: self.inode });
            }
            None => drop(table.append_queues.remove(&self.inode)),
        }
    }
}

/// Guard for a write that has not made its call yet.
pub(super) struct Inspection(Arc<AtomicUsize>);

impl Drop for Inspection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Default)]
pub(super) struct SplitCalls {
    table: Arc<Mutex<Table>>,
    inspections: Arc<AtomicUsize>,
}

impl SplitCalls {
    /// Records calls in the recovery journal from now on, and takes over those that are there. Returns their files.
    pub fn remember(&self, store: &Arc<Store>) -> Vec<InodeId> {
        let mut table = self.table.lock();
        for (key, value) in store.memory().all_of(Kind::Mount, Key::SPLIT_APPENDS.1) {
            table.calls.extend(value.read().ok().map(|call| (InodeId(key.2), call)));
        }
        table.store = Some(store.clone());
        table.calls.keys().copied().collect()
    }

    /// Runs an append once the earlier ones to its file are written.
    pub fn one_at_a_time(&self, inode: InodeId, append: impl FnOnce(AppendGuard) + Send + 'static) {
        match self.table.lock().append_queues.entry(inode) {
            Entry::Occupied(mut waiting) => return waiting.get_mut().push_back(Box::new(append)),
            Entry::Vacant(free) => _ = free.insert(VecDeque::new()),
        }
        append(AppendGuard { table: self.table.clone(), inode });
    }

    /// The call that a request may belong to, as it was before that request.
    pub fn continued_by(&self, inode: InodeId, origin: Origin, request: u64) -> Option<SplitCall> {
        let (call, piece) = *self.table.lock().calls.get(&inode)?;
        if piece.request == request {
            // The previous worker has not replied.
            return Some(call);
        }
        let is_next = origin == Origin { handle: call.handle, thread: call.thread, offset: piece.end };
        (is_next && piece.end < call.end).then_some(SplitCall { written_to: piece.written_to, ..call })
    }

    /// Whether a file's latest call has pieces left.
    pub fn is_unfinished(&self, inode: InodeId) -> bool {
        self.table.lock().calls.get(&inode).is_some_and(|(call, piece)| piece.end < call.end)
    }

    /// Forgets a file's latest call. While it is recorded, the next worker knows that no other call is in progress.
    pub fn forget(&self, inode: InodeId) {
        self.table.lock().remove(inode);
    }

    /// Records a piece that is about to be written or acknowledged.
    pub fn record(&self, inode: InodeId, call: SplitCall, piece: Piece) {
        let mut table = self.table.lock();
        table.calls.insert(inode, (call, piece));
        if let Some(store) = &table.store {
            store.put(key(inode), &(call, piece));
        }
    }

    /// Ends the call of a handle that was closed, or whose write has failed.
    pub fn end(&self, inode: InodeId, handle: u64) {
        let mut table = self.table.lock();
        if table.calls.get(&inode).is_some_and(|(call, _)| call.handle == handle) {
            table.remove(inode);
        }
    }

    pub fn begin_inspection(&self) -> Inspection {
        self.inspections.fetch_add(1, Ordering::SeqCst);
        Inspection(self.inspections.clone())
    }

    pub fn is_inspecting(&self) -> bool {
        self.inspections.load(Ordering::SeqCst) > 0
    }
}

//! The appends that the kernel has split into pieces, while their system calls last (see `appends`).
//!
//! Invariant: a piece is in the recovery journal before its bytes are written, so the next worker appends no byte twice.

use crate::fs::write_request::Write;
use crate::journal::Store;
use foldhash::HashMap;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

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
    pub fn new(first: &Write, end: u64, writes_finished: Option<u64>, may_copy: bool) -> Self {
        let (handle, thread, start) = (first.handle, first.caller.pid, first.offset);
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

/// Where a file's latest write ended, if the mount does not know that its system call ended with it.
#[derive(Clone, Copy)]
enum OpenEnd {
    At {
        handle: u64,
        end: u64,
    },
    /// The previous worker has served it.
    Unknown,
}

#[derive(Default)]
struct Table {
    /// The kernel holds a file's lock during an append, so a file has one such call at a time.
    calls: HashMap<InodeId, (SplitCall, Piece)>,
    open_ends: HashMap<InodeId, OpenEnd>,
    /// The cluster gives turns. A new worker gets its first requests before it has learned that.
    is_retired: bool,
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

/// The record of `Table::is_retired`. No inode has the number 0.
const RETIRED: Key = Key::SPLIT_APPENDS;

fn key(inode: InodeId) -> Key {
    Key(Kind::Mount, Key::SPLIT_APPENDS.1, inode.0)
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
    /// Records calls in the recovery journal from now on, and takes over those that are there. `written` are the files that
    /// the previous worker had open for writing.
    pub fn remember(&self, store: &Arc<Store>, mut written: BTreeSet<InodeId>) {
        let mut table = self.table.lock();
        for (key, value) in store.memory().all_of(Kind::Mount, Key::SPLIT_APPENDS.1) {
            if key.2 == RETIRED.2 {
                table.is_retired = true;
            } else {
                table.calls.extend(value.read().ok().map(|call| (InodeId(key.2), call)));
            }
        }
        // A record tells whether the latest write's call goes on.
        written.retain(|inode| !table.calls.contains_key(inode));
        table.open_ends.extend(written.into_iter().map(|inode| (inode, OpenEnd::Unknown)));
        table.store = Some(store.clone());
    }

    /// The call that a request may belong to, as it was before that request.
    pub fn continued_by(&self, write: &Write) -> Option<SplitCall> {
        let (call, piece) = *self.table.lock().calls.get(&write.inode)?;
        if piece.request == write.unique {
            // The previous worker has not replied.
            return Some(call);
        }
        let is_next = (write.handle, write.caller.pid, write.offset) == (call.handle, call.thread, piece.end);
        (is_next && piece.end < call.end).then_some(SplitCall { written_to: piece.written_to, ..call })
    }

    /// Whether a file's latest call has pieces left, or may have and has written beyond `offset`.
    pub fn may_go_on_above(&self, inode: InodeId, offset: u64) -> bool {
        let table = self.table.lock();
        table.calls.get(&inode).is_some_and(|(call, piece)| piece.end < call.end)
            || matches!(table.open_ends.get(&inode), Some(OpenEnd::At { end, .. }) if *end > offset)
    }

    /// Records the handle and the end of a write whose system call may go on, or that no call does.
    pub fn set_open_end(&self, inode: InodeId, write: Option<(u64, u64)>) {
        let mut table = self.table.lock();
        match write {
            Some((handle, end)) => table.open_ends.insert(inode, OpenEnd::At { handle, end }),
            None => table.open_ends.remove(&inode),
        };
    }

    /// Whether a write at `offset` may continue the system call of the latest write. Forgets that write.
    pub fn take_open_end(&self, inode: InodeId, offset: u64) -> bool {
        match self.table.lock().open_ends.remove(&inode) {
            Some(OpenEnd::At { end, .. }) => end == offset,
            Some(OpenEnd::Unknown) => true,
            None => false,
        }
    }

    /// Whether this mount has seen that the cluster gives turns.
    pub fn is_retired(&self) -> bool {
        self.table.lock().is_retired
    }

    /// Records that, and forgets a file's latest call, which a write in a turn has followed.
    pub fn retire(&self, inode: InodeId) {
        let mut table = self.table.lock();
        if !std::mem::replace(&mut table.is_retired, true)
            && let Some(store) = &table.store
        {
            store.put(RETIRED, &());
        }
        table.remove(inode);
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
        if matches!(table.open_ends.get(&inode), Some(OpenEnd::At { handle: writer, .. }) if *writer == handle) {
            table.open_ends.remove(&inode);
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

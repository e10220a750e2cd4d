//! Keeps an append of several requests whole without a turn, by joining them into one write.
//!
//! The kernel starts an append at its own size of the file, which another host may have outdated. It splits the call into
//! *pieces* of at most 1 MiB or 256 pages or segments, and a request shows neither `RWF_APPEND` nor whether more pieces
//! follow. So the mount reads the system call from `/proc` whenever that could matter:
//!
//! | the write | goes |
//! | --- | --- |
//! | has no `O_APPEND`, and cannot start at the kernel's size | to its offset |
//! | has `O_APPEND`, and is too short to be followed by a piece | to the end |
//! | starts at the true end of a file that only this host may write | there, which is right either way |
//! | is any other | where the system call says. The first piece of an append takes the others along, from the caller's memory |
//!
//! The third row would let another host append between two pieces. So a recall first waits for the calls in progress
//! ([`JoinedAppends::await_write_calls`]), and the row does not apply meanwhile.
//!
//! Invariant: no piece is acknowledged before its bytes are written.

use super::split::{Piece, SplitCall, SplitCalls};
use crate::cache::Cache;
use crate::callers::{Callers, Question, WriteCall};
use crate::fs::common::Common;
use crate::fs::write_request::{Placement, Write};
use crate::handles::Handles;
use crate::journal::Store;
use crate::pool;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_types::InodeId;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A direct write is split only after 256 pages or segments (`fuse_get_user_pages`), each of which has a byte or more.
const PIECE_BYTES_MIN: usize = 256;
/// The most bytes that are appended as a whole. It is half of what the recovery journal holds beyond the write buffer.
const WHOLE_BYTES_MAX: u64 = 32 << 20;

/// Places writes, and tracks the system calls that they belong to.
pub(in crate::fs) struct JoinedAppends {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    split_calls: SplitCalls,
}

impl JoinedAppends {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            split_calls: SplitCalls::default(),
        })
    }

    /// Whether the cluster gives no turns, or a write belongs to a call that has begun without them.
    pub fn is_needed_for(&self, write: &Write) -> bool {
        if !self.split_calls.is_retired() && !self.volume.takes_turns() {
            return true;
        }
        let goes_on = self.split_calls.continued_by(write).is_some();
        if !goes_on {
            self.split_calls.retire(write.inode);
        }
        goes_on
    }

    /// Calls `then` with the place of a program's write, whose data may have been replaced by the whole append.
    pub fn place(self: &Arc<Self>, mut write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
        if let Some(placement) = self.place_by_request(&write) {
            return then(write, placement);
        }
        let inspection = self.split_calls.begin_inspection();
        let this = self.clone();
        pool::run(move || {
            let placement = this.place_by_call(&mut write);
            then(write, placement);
            drop(inspection);
        });
    }

    /// Returns `None` if the place depends on what `/proc` shows.
    fn place_by_request(&self, write: &Write) -> Option<Placement> {
        let Write { inode, offset, has_append_flag, .. } = *write;
        if self.split_calls.continued_by(write).is_none() {
            let size = self.cache.known().kernel_size(inode);
            if !has_append_flag && !size.may_be(offset) {
                return Some(Placement::AtOffset);
            }
            if has_append_flag && is_last_piece(write) && size.is_largest(offset) {
                return Some(Placement::AtEnd);
            }
            if self.volume.buffered_length(inode) == Some(offset) {
                return Some(self.place_unseen(write));
            }
        }
        Callers::host().is_hidden(Question::Write, write.caller.pid).then(|| Placement::by_flag(write))
    }

    /// Places a request by its own flags, without knowing whether its call goes on.
    fn place_unseen(&self, write: &Write) -> Placement {
        let end = write.offset + write.data.len() as u64;
        self.split_calls.forget(write.inode);
        self.split_calls.set_open_end(write.inode, (!is_last_piece(write)).then_some((write.handle, end)));
        Placement::by_flag(write)
    }

    /// Places a request by its system call. Blocks.
    fn place_by_call(&self, write: &mut Write) -> Placement {
        let Write { inode, has_append_flag, .. } = *write;
        let thread = write.caller.pid;
        let earlier = self.split_calls.continued_by(write);
        if let Some(split) =
            earlier.filter(|split| split.writes_finished == Callers::host().writes_finished(thread).ok())
        {
            return self.place_piece(write, split, None);
        }
        let Ok(call) = Callers::host().write_call(thread, inode) else {
            tracing::debug!(%inode, thread, "cannot read the system call of a write");
            let end = write.offset + write.data.len() as u64;
            if !has_append_flag && self.split_calls.may_go_on_above(inode, end) {
                // An asynchronous overwrite holds no lock, so it can arrive between the pieces of another call.
                return Placement::AtOffset;
            }
            return self.place_unseen(write);
        };
        if !call.appends(has_append_flag) {
            if self.volume.buffered_length(inode) == Some(call.kernel_size) {
                // This spares the overwrites that follow their inspection.
                self.cache.known().set_size(inode, call.kernel_size);
            }
            return Placement::AtOffset;
        }
        let may_be_later_piece = self.split_calls.take_open_end(inode, write.offset);
        if !has_append_flag && !may_be_later_piece && write.offset < call.kernel_size && !call.starts_with(&write.data)
        {
            // An asynchronous overwrite, whose thread has gone on to an append.
            return Placement::AtOffset;
        }
        if call.length() <= write.data.len() as u64 {
            return Placement::AtEnd;
        }
        // A cached write keeps a page of the file locked, so a fault on the caller's mapping of it would deadlock.
        let may_copy = !may_be_later_piece && (write.is_direct() || !call.may_map_its_file());
        let end = write.offset.saturating_add(call.length()).min(call.offset_limit());
        let split = SplitCall::new(write, end, Callers::host().writes_finished(thread).ok(), may_copy);
        self.place_piece(write, split, Some(call))
    }

    /// Replaces the data of a piece by what is new in it, together with what follows it. Blocks.
    fn place_piece(&self, write: &mut Write, mut split: SplitCall, call: Option<WriteCall<'_>>) -> Placement {
        let end = write.offset + write.data.len() as u64;
        let mut data = write.data.slice((split.written_to.clamp(write.offset, end) - write.offset) as usize..);
        if !data.is_empty()
            && split.may_copy
            && end < split.end
            && let Some(call) = call.or_else(|| Callers::host().write_call(write.caller.pid, write.inode).ok())
        {
            let copied_to = split.end.min(split.written_to + WHOLE_BYTES_MAX);
            let mut whole = data.to_vec();
            call.copy(end - split.start, copied_to - split.start, &mut whole);
            data = Bytes::from(whole);
            if split.written_to + (data.len() as u64) < copied_to {
                // The kernel stops at the same unreadable byte.
                split.end = split.written_to + data.len() as u64;
            }
        }
        let piece = Piece { request: write.unique, end, written_to: split.written_to + data.len() as u64 };
        self.split_calls.record(write.inode, split, piece);
        if data.is_empty() {
            return Placement::AlreadyWritten;
        }
        write.data = data;
        Placement::AtEnd
    }

    /// Blocks until no system call is between two pieces of a write to a file whose lease is being recalled.
    pub fn await_write_calls(&self, inode: InodeId) {
        let Some(kernel) = self.cache.kernel() else { return };
        kernel.await_write_calls(inode);
        self.split_calls.set_open_end(inode, None);
        // The next call may have begun before that, and counts as the rest of the previous one.
        kernel.await_write_calls(inode);
    }

    /// Like [`Self::await_write_calls`], for the lease of the volume.
    pub fn await_all_write_calls(&self) {
        if self.volume.takes_turns() {
            return;
        }
        for inode in self.handles.open_for_writing() {
            self.await_write_calls(inode);
        }
    }

    /// Blocks until the writes that wait for an inspection have made their calls, or for a second.
    pub fn await_inspections(&self) {
        let deadline = Instant::now() + Duration::from_secs(1);
        while self.split_calls.is_inspecting() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Ends the call of a handle that was closed, or whose write has failed.
    pub fn end_call(&self, inode: InodeId, handle: u64) {
        self.split_calls.end(inode, handle);
    }

    /// Starts recording split appends in the recovery journal, and takes over those that are there.
    pub fn remember(&self, store: &Arc<Store>) {
        self.split_calls.remember(store, self.handles.open_for_writing());
    }
}

/// Whether a request is too short for another to follow it in the same call.
fn is_last_piece(write: &Write) -> bool {
    write.is_direct() && write.data.len() < PIECE_BYTES_MIN
}

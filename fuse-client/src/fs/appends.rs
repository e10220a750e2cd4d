//! Decides where a write goes on a volume that other hosts can join, and keeps an append of several requests whole.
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
//! ([`Appends::await_write_calls`]), and the row does not apply meanwhile.
//!
//! Invariant: no piece is acknowledged before its bytes are written.

use super::common::Common;
use super::split::{Piece, SplitCall, SplitCalls};
use super::write_request::Write;
use crate::cache::Cache;
use crate::callers::{Callers, Question, SystemCall, WriteCall};
use crate::device::NewAttributes;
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

/// Where the data of a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// To the offset in the request.
    AtOffset,
    /// To the end of the file.
    AtEnd,
    /// Nowhere: an earlier piece has taken it along.
    AlreadyWritten,
    /// It has no `O_APPEND` and may start at the kernel's size, and the mount cannot read its call.
    Unknown,
}

impl Placement {
    fn by_flag(write: &Write) -> Self {
        if write.has_append_flag { Self::AtEnd } else { Self::AtOffset }
    }
}

/// Places writes, and tracks the system calls that they belong to.
pub(super) struct Appends {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    split_calls: SplitCalls,
}

impl Appends {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            split_calls: SplitCalls::default(),
        })
    }

    /// Calls `then` with the place of a write, whose data may have been replaced by the whole append.
    pub fn place(self: &Arc<Self>, write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
        if write.from_cache || self.volume.is_exclusive() {
            // The kernel's offsets are exact. The pieces of a direct append arrive in any order.
            let placement = if write.is_direct() { Placement::AtOffset } else { Placement::by_flag(&write) };
            then(write, placement);
        } else if write.has_append_flag {
            let this = self.clone();
            self.split_calls.one_at_a_time(write.inode, move |append_guard| {
                this.place_shared(Write { append_guard: Some(append_guard), ..write }, then)
            });
        } else {
            self.place_shared(write, then);
        }
    }

    /// Places a program's write on a volume that other hosts can join.
    fn place_shared(self: &Arc<Self>, mut write: Write, then: impl FnOnce(Write, Placement) + Send + 'static) {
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
        if self.split_calls.continued_by(inode, write.origin(), write.unique).is_none() {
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
        Callers::host()
            .is_hidden(Question::Write, write.caller.pid)
            .then(|| self.unless_ambiguous(write, Placement::by_flag(write)))
    }

    /// Keeps a place that rests on the flags of a request alone, unless `RWF_APPEND` could change it. Without turns, the mount
    /// cannot learn a length that lasts.
    fn unless_ambiguous(&self, write: &Write, placement: Placement) -> Placement {
        let may_append = placement == Placement::AtOffset
            && self.cache.known().kernel_size(write.inode).may_be_exactly(write.offset);
        if may_append && self.volume.takes_turns() { Placement::Unknown } else { placement }
    }

    /// Places a request by its own flags, without knowing whether its call goes on.
    fn place_unseen(&self, write: &Write) -> Placement {
        let end = write.offset + write.data.len() as u64;
        self.split_calls.forget(write.inode);
        self.cache.known().set_open_end(write.inode, (!is_last_piece(write)).then_some(end));
        Placement::by_flag(write)
    }

    /// Places a request by its system call. Blocks.
    fn place_by_call(&self, write: &mut Write) -> Placement {
        let Write { inode, has_append_flag, .. } = *write;
        let thread = write.caller.pid;
        let earlier = self.split_calls.continued_by(inode, write.origin(), write.unique);
        if let Some(split) =
            earlier.filter(|split| split.writes_finished == Callers::host().writes_finished(thread).ok())
        {
            return self.place_piece(write, split, None);
        }
        let Ok(call) = Callers::host().write_call(thread, inode) else {
            tracing::debug!(%inode, thread, "cannot read the system call of a write");
            let end = write.offset + write.data.len() as u64;
            let is_appending =
                self.split_calls.is_unfinished(inode) || self.cache.known().has_open_end_above(inode, end);
            if !has_append_flag && Callers::host().system_call(thread).is_ok_and(has_no_flags) {
                return self.place_unseen(write);
            }
            if !has_append_flag && is_appending {
                // An asynchronous overwrite holds no lock, so it can arrive between the pieces of another call.
                return self.unless_ambiguous(write, Placement::AtOffset);
            }
            return self.unless_ambiguous(write, self.place_unseen(write));
        };
        if !call.appends(has_append_flag) {
            if self.volume.buffered_length(inode) == Some(call.kernel_size) {
                // This spares the overwrites that follow their inspection.
                self.cache.known().set_size(inode, call.kernel_size);
            }
            return Placement::AtOffset;
        }
        let may_be_later_piece = self.cache.known().take_open_end(inode, write.offset);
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
        let split = SplitCall::new(write.origin(), end, Callers::host().writes_finished(thread).ok(), may_copy);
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
        self.cache.known().set_open_end(inode, None);
        // The next call may have begun before that, and counts as the rest of the previous one.
        kernel.await_write_calls(inode);
    }

    /// Like [`Self::await_write_calls`], for the lease of the volume.
    pub fn await_all_write_calls(&self) {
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

    /// Ends the call of a handle that was closed.
    pub fn closed(&self, inode: InodeId, handle: u64) {
        self.split_calls.end(inode, handle);
    }

    /// Records a write that is about to fail.
    pub fn failed(&self, write: &Write) {
        if !write.from_cache && !self.volume.is_exclusive() {
            self.split_calls.end(write.inode, write.handle);
            self.handles.set_failed_write(write.handle, write.caller.pid, write.offset);
        }
    }

    /// Tells `then` whether a thread's SETATTR is the truncation with which the kernel undoes a failed write.
    ///
    /// If an asynchronous or `O_DIRECT` write beyond the kernel's size fails, the kernel truncates the file to that size
    /// (`fuse_do_truncate`). That would remove what other hosts have appended.
    pub fn detect_undo(
        &self,
        inode: InodeId,
        new: &NewAttributes,
        thread: u32,
        then: impl FnOnce(bool) + Send + 'static,
    ) {
        let NewAttributes { size: Some(size), handle: Some(handle), .. } = *new else { return then(false) };
        let kernel_size = self.cache.known().kernel_size(inode);
        let is_kernel_size = kernel_size.may_be(size);
        let failed_at = self.handles.take_failed_write(handle, thread);
        let matches_failure = failed_at.is_some_and(|offset| offset == size || kernel_size.is_largest(size));
        // A write from unmapped memory fails without a request.
        let may_undo = failed_at.is_some() || (is_kernel_size && self.volume.buffered_length(inode) != Some(size));
        if !may_undo || self.volume.is_exclusive() {
            return then(false);
        }
        pool::run(move || {
            then(Callers::host().system_call(thread).map_or(matches_failure && is_kernel_size, submits_writes))
        });
    }

    /// Starts recording split appends in the recovery journal, and takes over those that are there.
    pub fn remember(&self, store: &Arc<Store>) {
        for inode in self.split_calls.remember(store) {
            // The record tells whether the latest write's call goes on.
            self.cache.known().set_open_end(inode, None);
        }
    }
}

/// Whether a request is too short for another to follow it in the same call.
fn is_last_piece(write: &Write) -> bool {
    write.is_direct() && write.data.len() < PIECE_BYTES_MIN
}

/// Whether a call writes to a file, and cannot pass `RWF_APPEND`.
fn has_no_flags(call: SystemCall) -> bool {
    [libc::SYS_splice, libc::SYS_sendfile, libc::SYS_copy_file_range].contains(&call.number)
}

fn submits_writes(call: SystemCall) -> bool {
    [
        libc::SYS_io_submit,
        libc::SYS_io_uring_enter,
        libc::SYS_write,
        libc::SYS_writev,
        libc::SYS_pwrite64,
        libc::SYS_pwritev,
        libc::SYS_pwritev2,
    ]
    .contains(&call.number)
}

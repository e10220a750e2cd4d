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
//! ([`FileSystem::await_write_calls`]), and the row does not apply meanwhile.
//!
//! Invariant: no piece is acknowledged before its bytes are written.

use super::split::{Piece, SplitCall};
use super::state::unexpected;
use super::writes::Write;
use super::{FileSystem, Volume};
use crate::device::{NewAttributes, Reply};
use crate::pool;
use crate::system_call::{SystemCall, WriteCall, writes_finished};
use bytes::Bytes;
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::InodeId;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A direct write is split only after 256 pages or segments (`fuse_get_user_pages`), each of which has a byte or more.
const PIECE_BYTES_MIN: usize = 256;
/// The most bytes that are appended as a whole. It is half of what the recovery journal holds beyond the write buffer.
const WHOLE_BYTES_MAX: u64 = 32 << 20;

impl<V: Volume> FileSystem<V> {
    /// Writes the data of a program's request where it belongs.
    pub(super) fn place(self: &Arc<Self>, reply: Reply, write: Write) {
        let (inode, offset, has_flag) = (write.inode, write.offset, write.has_append_flag);
        if self.split_calls.continued_by(inode, write.origin(), reply.unique()).is_none() {
            let size = self.cache.known().kernel_size(inode);
            if !has_flag && !size.may_be(offset) {
                return self.store(reply, write, false);
            }
            if has_flag && is_last_piece(&write) && size.is_largest(offset) {
                return self.store(reply, write, true);
            }
            if self.volume.buffered_length(inode) == Some(offset) {
                return self.store_unseen(reply, write);
            }
        }
        if write.caller.pid == 0 {
            return self.store(reply, write, has_flag);
        }
        let (fs, inspection) = (self.clone(), self.split_calls.begin_inspection());
        pool::run(move || {
            fs.place_by_call(reply, write);
            drop(inspection);
        });
    }

    /// Writes a request by its own flags, without knowing whether its call goes on.
    fn store_unseen(self: &Arc<Self>, reply: Reply, write: Write) {
        let end = write.offset + write.data.len() as u64;
        self.split_calls.forget(write.inode);
        self.cache.known().set_open_end(write.inode, (!is_last_piece(&write)).then_some(end));
        let append = write.has_append_flag;
        self.store(reply, write, append);
    }

    /// Like [`Self::place`], by what `/proc` shows. Blocks.
    fn place_by_call(self: &Arc<Self>, reply: Reply, write: Write) {
        let (inode, thread, has_flag) = (write.inode, write.caller.pid, write.has_append_flag);
        let earlier = self.split_calls.continued_by(inode, write.origin(), reply.unique());
        if let Some(split) = earlier.filter(|split| split.writes_finished == writes_finished(thread)) {
            return self.append_piece(reply, write, split, None);
        }
        let Some(call) = WriteCall::of(thread, inode) else {
            tracing::debug!(%inode, thread, "cannot read the system call of a write");
            let end = write.offset + write.data.len() as u64;
            let is_appending =
                self.split_calls.is_unfinished(inode) || self.cache.known().has_open_end_above(inode, end);
            if !has_flag && is_appending {
                // An asynchronous overwrite holds no lock, so it can arrive between the pieces of another call.
                return self.store(reply, write, false);
            }
            return self.store_unseen(reply, write);
        };
        if !call.appends(has_flag) {
            if self.volume.buffered_length(inode) == Some(call.kernel_size) {
                // This spares the overwrites that follow their inspection.
                self.cache.known().set_size(inode, call.kernel_size);
            }
            return self.store(reply, write, false);
        }
        let may_be_later_piece = self.cache.known().take_open_end(inode, write.offset);
        if !has_flag && !may_be_later_piece && write.offset < call.kernel_size && !call.starts_with(&write.data) {
            // An asynchronous overwrite, whose thread has gone on to an append.
            return self.store(reply, write, false);
        }
        if call.length() <= write.data.len() as u64 {
            return self.store(reply, write, true);
        }
        // A cached write keeps a page of the file locked, so a fault on the caller's mapping of it would deadlock.
        let may_copy = !may_be_later_piece && (write.is_direct() || !call.may_map_its_file());
        let end = write.offset.saturating_add(call.length()).min(call.offset_limit());
        let split = SplitCall::new(write.origin(), end, writes_finished(thread), may_copy);
        self.append_piece(reply, write, split, Some(call));
    }

    /// Appends what is new in a piece together with what follows it, or only acknowledges it. Blocks.
    fn append_piece(self: &Arc<Self>, reply: Reply, mut write: Write, mut split: SplitCall, call: Option<WriteCall>) {
        let end = write.offset + write.data.len() as u64;
        let mut data = write.data.slice((split.written_to.clamp(write.offset, end) - write.offset) as usize..);
        if !data.is_empty()
            && split.may_copy
            && end < split.end
            && let Some(call) = call.or_else(|| WriteCall::of(write.caller.pid, write.inode))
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
        let piece = Piece { request: reply.unique(), end, written_to: split.written_to + data.len() as u64 };
        self.split_calls.record(write.inode, split, piece);
        if data.is_empty() {
            return self.acknowledge(reply, write);
        }
        write.data = data;
        self.store(reply, write, true);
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
        self.handles.open_for_writing().into_iter().for_each(|inode| self.await_write_calls(inode));
    }

    /// Blocks until the writes that wait for an inspection have made their calls, or for a second.
    pub fn await_inspections(&self) {
        let deadline = Instant::now() + Duration::from_secs(1);
        while self.split_calls.is_inspecting() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Calls `then`, unless this is the truncation with which the kernel undoes a failed write.
    ///
    /// If an asynchronous or `O_DIRECT` write beyond the kernel's size fails, the kernel truncates the file to that size
    /// (`fuse_do_truncate`). That would remove what other hosts have appended.
    pub(super) fn unless_undoing_write(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        new: &NewAttributes,
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        let (Some(size), Some(handle)) = (new.size, new.handle) else { return then(self, reply) };
        let thread = reply.pid();
        let kernel_size = self.cache.known().kernel_size(inode);
        let is_kernel_size = kernel_size.may_be(size);
        let failed_at = self.handles.take_failed_write(handle, thread);
        let matches_failure = failed_at.is_some_and(|offset| offset == size || kernel_size.is_largest(size));
        // A write from unmapped memory fails without a request.
        let may_undo = failed_at.is_some() || (is_kernel_size && self.volume.buffered_length(inode) != Some(size));
        if !may_undo || self.volume.is_exclusive() {
            return then(self, reply);
        }
        let fs = self.clone();
        pool::run(move || {
            let is_undoing = SystemCall::of(thread).map_or(matches_failure && is_kernel_size, submits_writes);
            if !is_undoing {
                return then(&fs, reply);
            }
            fs.ask(reply, Call::GetAttributes { inode }, |fs, reply, answered| match answered {
                Answered::Attributes(attributes) => fs.answer_set_attributes(reply, attributes),
                _ => unexpected(reply),
            });
        });
    }
}

/// Whether a request is too short for another to follow it in the same call.
fn is_last_piece(write: &Write) -> bool {
    write.is_direct() && write.data.len() < PIECE_BYTES_MIN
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

//! Open files: open, create, read, write, close, allocate.

use super::names::permissions;
use super::page_cache::Busy;
use super::waiting::Patience;
use super::{FileSystem, Volume, name_of, unexpected};
use crate::device::{Answer, Caller, Entry, Reply};
use crate::errno;
use crate::handles::ForWrite;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Durability, HandleId, OpenMode, Reply as Answered, Seek, ZeroMode};
use holdfast_types::InodeId;
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, NewNode, SetAttributes, SetTime, VolumeUsage};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// `open(2)`: writes go to the end.
const O_APPEND: u32 = libc::O_APPEND.cast_unsigned();
const O_EXCL: u32 = libc::O_EXCL.cast_unsigned();
const O_SYNC: u32 = libc::O_SYNC.cast_unsigned();
const O_DSYNC: u32 = libc::O_DSYNC.cast_unsigned();

/// What a write request says, its handle apart.
pub(super) struct Write<V: Volume> {
    pub inode: InodeId,
    pub offset: u64,
    pub data: Bytes,
    pub from_cache: bool,
    pub kill_set_ids: bool,
    pub fill: Option<Busy<V>>,
}

fn open_mode(flags: u32) -> OpenMode {
    // O_SYNC contains the bit of O_DSYNC.
    let durable = match flags & O_SYNC {
        O_SYNC => Durability::Full,
        O_DSYNC => Durability::Data,
        _ => Durability::Buffered,
    };
    let write = flags & libc::O_ACCMODE.cast_unsigned() != libc::O_RDONLY.cast_unsigned();
    OpenMode { write, append: flags & O_APPEND != 0, durable }
}

/// Answers a request with the call's error, or else with an earlier one.
fn finish(reply: Reply, result: Result<Answered, ClientError>, earlier: Option<Errno>) {
    match result.err().map(|error| errno::of_client(&error)).or(earlier) {
        Some(errno) => reply.error(errno),
        None => reply.done(),
    }
}

/// Why `length` bytes cannot be allocated, of which `new` lie beyond the end of the file. Holes in the rest are not counted.
fn allocation_error(usage: &VolumeUsage, length: u64, new: u64) -> Option<Errno> {
    if usage.is_limited() && new > usage.bytes_free {
        return Some(Errno::DQUOT);
    }
    (!usage.has_no_storage() && (new > usage.bytes_available || length > usage.bytes_max)).then_some(Errno::NOSPC)
}

impl<V: Volume> FileSystem<V> {
    fn open_mode(&self, flags: u32) -> OpenMode {
        // A kernel that keeps what is written knows best where a file ends, and follows a synchronous write with an `fsync`.
        open_mode(if self.writes_back() { flags & !(O_APPEND | O_SYNC) } else { flags })
    }

    /// Whether the kernel may come to have dirty pages of a file that is opened so.
    fn may_map(&self, flags: u32) -> bool {
        let access = (flags & libc::O_ACCMODE.cast_unsigned()).cast_signed();
        access == libc::O_RDWR || (access == libc::O_WRONLY && self.writes_back())
    }

    pub(super) fn open(self: &Arc<Self>, reply: Reply, inode: InodeId, flags: u32) {
        let mode = self.open_mode(flags);
        self.ask(reply, Call::Open { inode, mode }, move |fs, reply, answered| match answered {
            Answered::Opened { handle, keep_cache, attributes } => {
                fs.answer_opened(reply, &attributes, handle, flags, keep_cache)
            }
            _ => unexpected(reply),
        });
    }

    fn answer_opened(&self, reply: Reply, file: &Attributes, handle: HandleId, flags: u32, keep: bool) {
        let (pass, inode) = (self.pass(), file.inode);
        let hints = self.hints(&pass, file, keep);
        let number = self.handles.opened(handle, inode, self.open_mode(flags), self.may_map(flags), reply.unique());
        reply.finish(Ok(Answer::Opened(number, hints)));
    }

    /// As above, of a file that was just made.
    fn answer_created(&self, reply: Reply, pass: &super::Pass<'_>, entry: Entry, handle: HandleId, flags: u32) {
        let inode = entry.attributes.inode;
        let hints = self.hints(pass, &entry.attributes, false);
        let number = self.handles.opened(handle, inode, self.open_mode(flags), self.may_map(flags), reply.unique());
        reply.finish(Ok(Answer::Created(entry, number, hints)));
    }

    /// `open(2)` of a name that the kernel looked up and did not find.
    pub(super) fn create(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        (mode, umask): (u32, u32),
        flags: u32,
    ) {
        let Some((name, reply)) = name_of(name, reply) else { return };
        let open = self.open_mode(flags);
        let call = Call::Create {
            parent,
            name: name.clone(),
            node: NewNode::File,
            mode: permissions(mode),
            umask: permissions(umask),
            uid: caller.uid,
            gid: caller.gid,
            // Always: the kernel has not checked the permissions of a file made by somebody else meanwhile. It is told to look again.
            exclusive: true,
            open: Some(open),
        };
        self.ask_all(reply, call, move |fs, reply, result| match result {
            Ok(Answered::Created { attributes, handle: Some(handle), .. }) if attributes.kind == FileKind::File => {
                let pass = fs.pass();
                let entry = fs.entry(&pass, parent, name.as_bytes(), attributes);
                fs.answer_created(reply, &pass, entry, handle, flags);
            }
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::Exists)) if flags & O_EXCL == 0 => reply.error(Errno::STALE),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// `open(2)` with `O_TMPFILE`.
    pub(super) fn create_unnamed(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        parent: InodeId,
        (mode, umask): (u32, u32),
        flags: u32,
    ) {
        let open = self.open_mode(flags);
        let (mode, umask, uid, gid) = (permissions(mode), permissions(umask), caller.uid, caller.gid);
        let call = Call::CreateUnnamed { parent, mode, umask, uid, gid, open };
        self.ask(reply, call, move |fs, reply, answered| match answered {
            Answered::Created { attributes, handle: Some(handle), .. } => {
                let pass = fs.pass();
                fs.known.looked_up(&attributes, pass.valid, pass.valid.is_zero());
                let attributes = fs.by_kernel_clock(attributes);
                let entry = Entry { attributes, name_valid: Duration::ZERO, attributes_valid: pass.valid };
                fs.answer_created(reply, &pass, entry, handle, flags);
            }
            _ => unexpected(reply),
        });
    }

    pub(super) fn read(self: &Arc<Self>, reply: Reply, handle: u64, offset: u64, size: u32, fill: Option<Busy<V>>) {
        let call = Call::Read { handle: HandleId(handle), offset, length: size };
        self.ask(reply, call, move |_, reply, answered| {
            let Answered::Data(data) = answered else { return unexpected(reply) };
            reply.finish(Ok(Answer::Data(data.pieces)));
            drop(fill);
        });
    }

    /// `lseek(2)` for data or a hole. (The kernel does the other kinds.) Bytes that were written through a mapping and have not been
    /// handed to us yet are no holes: the kernel is made to hand them over first, by a thread that serves no request.
    pub(super) fn seek(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, offset: u64, whence: u32) {
        let seek = match whence.cast_signed() {
            libc::SEEK_DATA => Seek::Data,
            libc::SEEK_HOLE => Seek::Hole,
            _ => return reply.error(Errno::INVAL),
        };
        let call = Call::Seek { handle: HandleId(handle), offset, seek };
        let then = |fs: &Arc<Self>, reply: Reply| {
            fs.ask(reply, call, |_, reply, answered| match answered {
                Answered::Position(Some(at)) => reply.finish(Ok(Answer::Offset(at))),
                Answered::Position(None) => reply.error(Errno::NXIO),
                _ => unexpected(reply),
            });
        };
        let Some(threads) = self.invalidator.get().filter(|_| self.handles.may_be_mapped(inode)) else {
            return then(self, reply);
        };
        let fs = self.clone();
        threads.start(move |kernel| {
            kernel.forget_inode(inode);
            then(&fs, reply);
        });
    }

    pub(super) fn write(self: &Arc<Self>, reply: Reply, number: u64, flags: u32, write: Write<V>) {
        let append = self.open_mode(flags).append && !write.from_cache;
        if !append && write.offset.saturating_add(write.data.len() as u64) > FILE_BYTES_MAX {
            return reply.error(Errno::FBIG);
        }
        match self.handles.for_write(number, append) {
            ForWrite::Ready(handle) => self.write_through(reply, (number, handle), write),
            ForWrite::Unknown => reply.error(Errno::BADF),
            ForWrite::Open(inode, mode) => self.ask(reply, Call::Open { inode, mode }, move |fs, reply, answered| {
                let Answered::Opened { handle: made, .. } = answered else { return unexpected(reply) };
                let (usable, surplus) = fs.handles.set_other(number, made);
                if let Some(surplus) = surplus {
                    fs.release_handle(surplus);
                }
                match usable {
                    Some(handle) => fs.write_through(reply, (number, handle), write),
                    None => reply.error(Errno::BADF),
                }
            }),
        }
    }

    fn write_through(self: &Arc<Self>, reply: Reply, (number, handle): (u64, HandleId), write: Write<V>) {
        let Write { inode, offset, data, from_cache, kill_set_ids, fill } = write;
        // Whoever wrote those was told long ago that they are written.
        let acknowledged = from_cache.then(|| data.clone());
        let clear_set_ids = kill_set_ids && !from_cache;
        let call = Call::Write { handle, offset, data, clear_set_ids };
        self.ask_all(reply, call, move |fs, reply, result| {
            let _fill = fill;
            if let (Err(ClientError::SessionOver { .. }), Some(data)) = (&result, acknowledged) {
                fs.came_too_late(inode, offset, data);
            }
            let length = match result {
                Ok(Answered::Written { length, .. }) => length,
                Ok(_) => return unexpected(reply),
                Err(error) => {
                    if from_cache && error.is_out_of_space() {
                        fs.handles.set_out_of_space(number, errno::of_client(&error));
                    }
                    return reply.error(errno::of_client(&error));
                }
            };
            if clear_set_ids {
                fs.set_ids_cleared(inode);
            }
            reply.finish(Ok(Answer::Written(length)));
        });
    }

    pub(super) fn flush(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, owner: u64) {
        let flush = move |fs: &Arc<Self>, reply: Reply| {
            let call = Call::Flush { handle: HandleId(handle) };
            fs.ask_patiently(reply, call, Patience::LongUnlessKilled, move |fs, reply, result| {
                if let Err(error) = &result
                    && error.is_out_of_space()
                {
                    fs.handles.set_out_of_space(handle, errno::of_client(error));
                }
                finish(reply, result, fs.handles.out_of_space(handle));
            });
        };
        match self.lockers.closed(inode, owner) {
            None => flush(self, reply),
            Some(lock) => self.unlock_then(reply, inode, lock, flush),
        }
    }

    pub(super) fn fsync(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, data_only: bool) {
        self.ask_all(reply, Call::Fsync { inode, data_only }, move |fs, reply, result| {
            finish(reply, result, fs.handles.take_out_of_space(handle));
        });
    }

    pub(super) fn release(self: &Arc<Self>, reply: Reply, inode: InodeId, number: u64) {
        self.unlock_released(inode, number);
        for handle in self.handles.closed(number) {
            self.release_handle(handle);
        }
        reply.done();
    }

    fn release_handle(&self, handle: HandleId) {
        self.volume.call(
            Call::Release { handle },
            Box::new(|result| {
                if let Err(error) = result {
                    tracing::debug!(%error, "release failed");
                }
            }),
        );
    }

    /// `fallocate(2)`. It fails if the space is not free, but reserves none in the pool: it grows the file or zeroes a range.
    pub(super) fn allocate(
        self: &Arc<Self>,
        reply: Reply,
        caller: Caller,
        (inode, handle): (InodeId, u64),
        range: (u64, u64),
        mode: u32,
    ) {
        const KEEP_SIZE: u32 = libc::FALLOC_FL_KEEP_SIZE.cast_unsigned();
        const PUNCH_HOLE: u32 = libc::FALLOC_FL_PUNCH_HOLE.cast_unsigned() | KEEP_SIZE;
        const ZERO_RANGE: u32 = libc::FALLOC_FL_ZERO_RANGE.cast_unsigned();
        const ZERO_KEEP: u32 = ZERO_RANGE | KEEP_SIZE;
        let (offset, length) = range;
        let Some(end) = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX && length > 0) else {
            return reply.error(Errno::FBIG);
        };
        let handle = HandleId(handle);
        let (call, grow_to) = match mode {
            // Space is not reserved, so nothing is left to do where the size stays but to say when.
            KEEP_SIZE => (None, None),
            // The last byte may be one that the kernel has, and hands over at this moment.
            0 if self.writes_back() => {
                (Some(Call::Zero { handle, offset: end, length: 0, mode: ZeroMode::Extend }), None)
            }
            0 => (None, Some(end)),
            PUNCH_HOLE | ZERO_KEEP => (Some(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }), None),
            ZERO_RANGE => (Some(Call::Zero { handle, offset, length, mode: ZeroMode::Extend }), None),
            _ => return reply.error(Errno::OPNOTSUPP),
        };
        let then = move |fs: &Arc<Self>, reply: Reply| match (call, grow_to) {
            (Some(call), _) => fs.ask_done(reply, call),
            (None, Some(end)) => fs.grow(reply, inode, handle, end),
            (None, None) => fs.touch(reply, inode),
        };
        let then = move |fs: &Arc<Self>, reply: Reply| {
            if caller.uid == 0 { then(fs, reply) } else { fs.clear_set_ids_then(reply, inode, then) }
        };
        if mode == PUNCH_HOLE { then(self, reply) } else { self.check_space_then(reply, inode, range, then) }
    }

    /// Fails a request if a range of a file needs more space than is free.
    fn check_space_then(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        (offset, length): (u64, u64),
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| {
            let Answered::Attributes(file) = answered else { return unexpected(reply) };
            let new = (offset + length).saturating_sub(offset.max(file.size.next_multiple_of(BLOCK_BYTES)));
            if new == 0 && !file.sparse {
                return then(fs, reply);
            }
            fs.ask(reply, Call::StatVolume, move |fs, reply, answered| {
                let Answered::Usage(usage) = answered else { return unexpected(reply) };
                match allocation_error(&usage, length, new) {
                    Some(errno) => reply.error(errno),
                    None => then(fs, reply),
                }
            });
        });
    }

    /// A change by somebody without privilege takes set-id bits, and for `fallocate` the kernel leaves that to us.
    fn clear_set_ids_then(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        const SET_IDS: u16 = 0o6000;
        self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
            Answered::Attributes(attributes) if attributes.mode & SET_IDS == 0 => then(fs, reply),
            Answered::Attributes(_) => {
                let set = SetAttributes { clear_set_ids: true, ..SetAttributes::default() };
                fs.ask(reply, Call::SetAttributes { inode, set }, move |fs, reply, _| {
                    fs.set_ids_cleared(inode);
                    then(fs, reply);
                });
            }
            _ => unexpected(reply),
        });
    }

    /// A change that changes no byte is one all the same: its time is the file's, as on every local file system.
    fn touch(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        let set = SetAttributes { mtime: Some(SetTime::Now), ..SetAttributes::default() };
        self.ask_done(reply, Call::SetAttributes { inode, set });
    }

    /// Makes a file at least `end` bytes long. Not by setting its size, which would cut what another host appends meanwhile: its
    /// last byte is made to read as zero, if the file does not reach that far.
    fn grow(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: HandleId, end: u64) {
        self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
            Answered::Attributes(attributes) if attributes.size >= end => fs.touch(reply, inode),
            Answered::Attributes(_) => {
                fs.ask_done(reply, Call::Zero { handle, offset: end - 1, length: 1, mode: ZeroMode::Extend });
            }
            _ => unexpected(reply),
        });
    }
}

//! Open files: open, create, read, close, allocate.

use super::names::permissions;
use super::replaced::OpenOrCreate;
use super::state::{is_wal_index, name_of, unexpected};
use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::cache::{Busy, Pass, Place};
use crate::device::{Answer, Caller, Entry, OpenHints, Reply};
use crate::errno;
use holdfast_client::{Call, ClientError, Durability, HandleId, OpenMode, Reply as Answered, Seek, ZeroMode};
use holdfast_types::InodeId;
use holdfast_types::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, NewNode, SetAttributes, SetTime, VolumeUsage};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// `open(2)`: writes go to the end.
const O_APPEND: u32 = libc::O_APPEND.cast_unsigned();
pub(super) const O_NOATIME: u32 = libc::O_NOATIME.cast_unsigned();
const O_EXCL: u32 = libc::O_EXCL.cast_unsigned();
const O_SYNC: u32 = libc::O_SYNC.cast_unsigned();
const O_DSYNC: u32 = libc::O_DSYNC.cast_unsigned();

/// `O_RDONLY`, `O_WRONLY` or `O_RDWR`.
pub(super) fn access_mode(flags: u32) -> i32 {
    flags.cast_signed() & libc::O_ACCMODE
}

pub(super) fn open_mode(flags: u32) -> OpenMode {
    // O_SYNC contains the bit of O_DSYNC.
    let durable = match flags & O_SYNC {
        O_SYNC => Durability::Full,
        O_DSYNC => Durability::Data,
        _ => Durability::Buffered,
    };
    // The write-back cache reads through a write-only handle to fill a page. That must not update the access time.
    let keep_atime = flags & O_NOATIME != 0 || access_mode(flags) == libc::O_WRONLY;
    OpenMode { write: access_mode(flags) != libc::O_RDONLY, append: flags & O_APPEND != 0, durable, keep_atime }
}

/// Answers a request with the call's error, or else with an earlier one.
fn finish(reply: Reply, result: Result<Answered, ClientError>, earlier: Option<Errno>) {
    match result.err().map(|error| errno::of_client(&error)).or(earlier) {
        Some(errno) => reply.error(errno),
        None => reply.done(),
    }
}

/// Whether a thread is known to be alive, in another process than the caller.
fn is_of_other_process(thread: u32, caller: u32) -> bool {
    let is_in = |process: u32| std::path::Path::new(&format!("/proc/{process}/task/{thread}")).exists();
    // In this order, a thread that ends meanwhile is not taken for another process.
    thread != 0 && caller != 0 && thread != caller && !is_in(caller) && is_in(thread)
}

/// A range of a file to search for holes. `room` is the free space, in bytes, that is left to fill them.
#[derive(Clone, Copy)]
struct HoleSearch {
    handle: HandleId,
    at: u64,
    end: u64,
    room: u64,
}

/// The continuation of a request.
type Then<V> = Box<dyn FnOnce(&Arc<FileSystem<V>>, Reply) + Send>;

/// The error, if `length` bytes cannot be allocated. At least `new` of them are not allocated yet.
fn allocation_error(usage: &VolumeUsage, length: u64, new: u64) -> Option<Errno> {
    if usage.is_limited() && new > usage.bytes_free {
        return Some(Errno::DQUOT);
    }
    (!usage.has_no_storage() && (new > usage.bytes_available || length > usage.bytes_max)).then_some(Errno::NOSPC)
}

impl<V: Volume> FileSystem<V> {
    pub(super) fn open_mode(&self, flags: u32) -> OpenMode {
        let flags = if self.view().synchronous { flags | O_SYNC } else { flags };
        // With the write-back cache, the kernel computes append offsets itself and follows a synchronous write with an
        // `fsync`.
        open_mode(if self.writes_back() { flags & !(O_APPEND | O_SYNC) } else { flags })
    }

    /// Whether the kernel may get dirty pages of a file that is opened in this mode.
    fn may_map(&self, flags: u32) -> bool {
        let access = access_mode(flags);
        access == libc::O_RDWR || (access == libc::O_WRONLY && self.writes_back())
    }

    pub(super) fn open(self: &Arc<Self>, reply: Reply, inode: InodeId, flags: u32) {
        let mode = self.open_mode(flags);
        let open = move |fs: &Arc<Self>, reply| {
            fs.ask(reply, Call::Open { inode, mode }, move |fs, reply, answered| match answered {
                Answered::Opened { handle, keep_cache, attributes } => {
                    fs.guard_program(reply, (handle, flags), move |fs, reply| {
                        let pass = fs.pass();
                        let (number, hints) = fs.record_open(&pass, &reply, &attributes, handle, flags, keep_cache);
                        let pins = fs.retries.end(reply.pid());
                        reply.finish(Ok(Answer::Opened(number, hints)));
                        drop(pass);
                        pins.into_iter().for_each(|pin| fs.release_handle(pin));
                    });
                }
                _ => unexpected(reply),
            });
        };
        if mode.write && self.cache.known().is_wal_index(inode) && !self.volume.is_exclusive() {
            self.guard_wal_index(reply, inode, open)
        } else {
            open(self, reply)
        }
    }

    /// Records an open file. Returns its kernel handle and the caching hints for the kernel.
    fn record_open(
        &self,
        pass: &Pass<'_>,
        reply: &Reply,
        file: &Attributes,
        handle: HandleId,
        flags: u32,
        keep: bool,
    ) -> (u64, OpenHints) {
        let number =
            self.handles.opened(handle, file.inode, self.open_mode(flags), self.may_map(flags), reply.unique());
        // With the write-back cache, the mount does not learn who writes.
        if access_mode(flags) != libc::O_RDONLY && !self.writes_back() {
            self.handles.set_writer(number, reply.pid());
        }
        (number, self.watch_reads(number, file, flags, pass.open(number, file, flags, keep)))
    }

    /// Replies with a newly created file.
    fn answer_created(&self, reply: Reply, pass: &Pass<'_>, entry: Entry, handle: HandleId, flags: u32) {
        let (number, hints) = self.record_open(pass, &reply, &entry.attributes, handle, flags, false);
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
            // Always exclusive: if another host created the file meanwhile, the kernel has not checked its permissions.
            exclusive: true,
            open: Some(open),
        };
        let create = call.clone();
        self.ask_to_add(reply, (parent, name), call, move |fs, reply, name, result| match result {
            Err(ClientError::Namespace(NamespaceError::Exists)) if flags & O_EXCL == 0 => {
                let wanted = OpenOrCreate { caller, parent, name: name.clone(), create, flags, mode: open };
                let then = move |fs: &Arc<Self>, reply, result| fs.finish_create(reply, (parent, name), flags, result);
                fs.open_existing(reply, wanted, Box::new(then));
            }
            result => fs.finish_create(reply, (parent, name), flags, result),
        });
    }

    fn finish_create(
        self: &Arc<Self>,
        reply: Reply,
        (parent, name): Place,
        flags: u32,
        result: Result<Answered, ClientError>,
    ) {
        match result {
            Ok(Answered::Created { attributes, handle: Some(handle), .. }) if attributes.kind == FileKind::File => {
                let (inode, is_index) = (attributes.inode, is_wal_index(name.as_bytes()));
                let answer = move |fs: &Arc<Self>, reply: Reply| {
                    let pass = fs.pass();
                    let entry = fs.entry(&pass, (reply.pid(), false), (parent, &name), attributes);
                    fs.answer_created(reply, &pass, entry, handle, flags);
                };
                if is_index { self.guard_new_wal_index(reply, inode, handle, answer) } else { answer(self, reply) }
            }
            Ok(_) => unexpected(reply),
            Err(error) => reply.error(errno::of_client(&error)),
        }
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
                let attributes_valid = pass.attributes(&attributes, true, Some(reply.pid()));
                let attributes = fs.by_kernel_clock(attributes);
                let entry = Entry { attributes, name_valid: Duration::ZERO, attributes_valid };
                fs.answer_created(reply, &pass, entry, handle, flags);
            }
            _ => unexpected(reply),
        });
    }

    pub(super) fn read(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        handle: u64,
        offset: u64,
        size: u32,
        fill: Option<Busy>,
    ) {
        let call = Call::Read { handle: HandleId(handle), offset, length: size };
        self.ask(reply, call, move |fs, reply, answered| {
            let Answered::Data(data) = answered else { return unexpected(reply) };
            if fill.is_some() && data.len() < size as usize {
                // The kernel lowers its size to the end of a short read.
                fs.cache.known().told_size(inode, offset + data.len() as u64);
            }
            reply.finish(Ok(Answer::Data(data.pieces)));
            drop(fill);
        });
    }

    /// `lseek(2)` with `SEEK_DATA` or `SEEK_HOLE`; the kernel handles the other kinds. Dirty mapped pages are not
    /// holes.
    pub(super) fn seek(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, offset: u64, whence: u32) {
        let seek = match whence.cast_signed() {
            libc::SEEK_DATA => Seek::Data,
            libc::SEEK_HOLE => Seek::Hole,
            _ => return reply.error(Errno::INVAL),
        };
        let call = Call::Seek { handle: HandleId(handle), offset, seek };
        self.after_mapped_stores(inode, reply.pid(), move |fs| {
            fs.ask(reply, call, |_, reply, answered| match answered {
                Answered::Position(Some(at)) => reply.finish(Ok(Answer::Offset(at))),
                Answered::Position(None) => reply.error(Errno::NXIO),
                _ => unexpected(reply),
            });
        });
    }

    pub(super) fn flush(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: u64, owner: u64) {
        let flush = move |fs: &Arc<Self>, reply: Reply| {
            // A child closes what it has inherited when it starts a program. The writer is not done with the file, so
            // the child neither waits for the data nor takes an error that the writer is to get.
            if is_of_other_process(fs.handles.writer(handle), reply.pid()) {
                return reply.done();
            }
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
        self.ask_all(
            reply,
            Call::Fsync { inode, handle: Some(HandleId(handle)), data_only },
            move |fs, reply, result| {
                finish(reply, result, fs.handles.take_out_of_space(handle));
            },
        );
    }

    pub(super) fn release(self: &Arc<Self>, reply: Reply, inode: InodeId, number: u64) {
        self.unlock_released(inode, number);
        self.cache.closed(number);
        self.split_calls.end(inode, number);
        for handle in self.handles.closed(number) {
            self.release_handle(handle);
        }
        reply.done();
    }

    pub(super) fn release_handle(&self, handle: HandleId) {
        self.volume.call(
            Call::Release { handle },
            Box::new(|result| {
                if let Err(error) = result {
                    tracing::debug!(%error, "release failed");
                }
            }),
        );
    }

    /// `fallocate(2)`. Except when it punches a hole, it first sets the space aside. So a refusal changes no byte.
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
        if mode & KEEP_SIZE == 0 {
            self.cache.writes(inode, end);
            self.cache.known().size_may_rise(inode, end);
        }
        let handle = HandleId(handle);
        let call = match mode {
            KEEP_SIZE => None,
            // An empty range extends the file and changes no byte, which another host may be writing right now.
            0 => Some(Call::Zero { handle, offset: end, length: 0, mode: ZeroMode::Extend }),
            PUNCH_HOLE => Some(Call::Zero { handle, offset, length, mode: ZeroMode::KeepSize }),
            ZERO_KEEP => Some(Call::Zero { handle, offset, length, mode: ZeroMode::Clear }),
            ZERO_RANGE => Some(Call::Zero { handle, offset, length, mode: ZeroMode::Extend }),
            _ => return reply.error(Errno::OPNOTSUPP),
        };
        let then = move |fs: &Arc<Self>, reply: Reply| match call {
            // Zeroing gives the range's space back to the pool.
            Some(call) if mode & ZERO_RANGE != 0 => {
                fs.ask(reply, call, move |fs, reply, _| fs.ask_done(reply, Call::Allocate { handle, offset, length }));
            }
            Some(call) => fs.ask_done(reply, call),
            None => fs.touch(reply, inode),
        };
        let then = move |fs: &Arc<Self>, reply: Reply| {
            fs.drop_privileges(reply, inode, fs.changer(caller, None), then);
        };
        if mode == PUNCH_HOLE {
            return then(self, reply);
        }
        self.check_space_then(reply, (inode, handle), range, move |fs, reply| {
            fs.ask(reply, Call::Allocate { handle, offset, length }, move |fs, reply, _| then(fs, reply));
        });
    }

    /// Fails a request if a range of a file surely needs more space than is free, before it fills the pool in vain.
    fn check_space_then(
        self: &Arc<Self>,
        reply: Reply,
        (inode, handle): (InodeId, HandleId),
        (offset, length): (u64, u64),
        then: impl FnOnce(&Arc<Self>, Reply) + Send + 'static,
    ) {
        self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| {
            let Answered::Attributes(file) = answered else { return unexpected(reply) };
            let new = match file.allocation() {
                Allocation::Mapped(used) => length.saturating_sub(used),
                _ => (offset + length).saturating_sub(offset.max(file.size.next_multiple_of(BLOCK_BYTES))),
            };
            if new == 0 && !file.awaits_recount() {
                return then(fs, reply);
            }
            fs.ask(reply, Call::StatVolume, move |fs, reply, answered| {
                let Answered::Usage(usage) = answered else { return unexpected(reply) };
                match allocation_error(&usage, length, new) {
                    Some(errno) => reply.error(errno),
                    // Skip this if the volume's limit hides the pool's free space. A limit already counts holes.
                    None if file.awaits_recount() && usage.shows_pool() && !usage.has_no_storage() => {
                        let search = HoleSearch {
                            handle,
                            at: offset,
                            end: offset + length - new,
                            room: usage.bytes_available - new,
                        };
                        fs.check_holes_then(reply, search, Box::new(then));
                    }
                    None => then(fs, reply),
                }
            });
        });
    }

    /// Fails a request if the holes in a range need more space than is free. Stops as soon as the rest of the range
    /// would fit whole.
    fn check_holes_then(self: &Arc<Self>, reply: Reply, search: HoleSearch, then: Then<V>) {
        let HoleSearch { handle, at, end, room } = search;
        if end.saturating_sub(at) <= room {
            return then(self, reply);
        }
        self.ask(reply, Call::Seek { handle, offset: at, seek: Seek::Data }, move |fs, reply, answered| {
            let Answered::Position(data) = answered else { return unexpected(reply) };
            let data = data.unwrap_or(end).clamp(at, end);
            let Some(room) = room.checked_sub(data - at) else { return reply.error(Errno::NOSPC) };
            fs.ask(reply, Call::Seek { handle, offset: data, seek: Seek::Hole }, move |fs, reply, answered| {
                let Answered::Position(hole) = answered else { return unexpected(reply) };
                let (rest, next) = (HoleSearch { handle, at: hole.unwrap_or(end), end, room }, fs.clone());
                match fs.cache.threads() {
                    // Cached replies run on the caller's stack, which many extents would overflow.
                    Some(threads) => threads.start(move |_| next.check_holes_then(reply, rest, then)),
                    None => next.check_holes_then(reply, rest, then),
                }
            });
        });
    }

    /// A call that changes no byte still updates the file's times, as on local file systems.
    fn touch(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        let set = SetAttributes { mtime: Some(SetTime::Now), ..SetAttributes::default() };
        self.ask_done(reply, Call::SetAttributes { inode, set });
    }
}

//! Write requests: stores their data, clears privileges, syncs if the call asks for that, and replies.

use super::files::open_mode;
use super::split::{Origin, Turn};
use super::state::unexpected;
use super::{FileSystem, Volume};
use crate::cache::Busy;
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use crate::handles::ForWrite;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Durability, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_types::limits::FILE_BYTES_MAX;
use rustix::io::Errno;
use std::sync::Arc;

/// The fields of a write request.
pub(super) struct Request {
    pub inode: InodeId,
    pub caller: Caller,
    pub handle: u64,
    pub flags: u32,
    pub offset: u64,
    pub data: Bytes,
    pub from_cache: bool,
    pub kill_set_ids: bool,
    pub fill: Option<Busy>,
}

/// A write on its way to the volume.
pub(super) struct Write {
    pub inode: InodeId,
    pub caller: Caller,
    pub handle: u64,
    /// Where the kernel believes the data to go.
    pub offset: u64,
    /// What to store. For a piece of an append that can be more or less than the request has (see `appends`).
    pub data: Bytes,
    /// The descriptor has `O_APPEND`.
    pub has_append_flag: bool,
    /// The bytes in the request.
    length: u32,
    /// What a sync after the write must make durable.
    sync: Durability,
    from_cache: bool,
    kill_set_ids: bool,
    fill: Option<Busy>,
    turn: Option<Turn>,
}

impl Write {
    /// Whether the write bypasses the kernel's page cache.
    pub fn is_direct(&self) -> bool {
        !self.from_cache && self.fill.is_none()
    }

    pub fn origin(&self) -> Origin {
        Origin { handle: self.handle, thread: self.caller.pid, offset: self.offset }
    }

    /// The end that the kernel assumes.
    fn end(&self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }
}

impl<V: Volume> FileSystem<V> {
    pub(super) fn write(self: &Arc<Self>, reply: Reply, request: Request) {
        let Request { inode, caller, handle, flags, offset, data, from_cache, kill_set_ids, fill } = request;
        let mut write = Write {
            inode,
            caller,
            handle,
            offset,
            length: data.len() as u32,
            data,
            has_append_flag: self.open_mode(flags).append && !from_cache,
            sync: Durability::Buffered,
            from_cache,
            kill_set_ids,
            fill,
            turn: None,
        };
        write.sync = self.sync_after(flags, &write);
        self.handles.set_writer(handle, if from_cache { 0 } else { caller.pid });
        if from_cache || self.volume.is_exclusive() {
            // The kernel's offsets are exact. The pieces of a direct append arrive in any order.
            let append = write.has_append_flag && !write.is_direct();
            self.store(reply, write, append);
        } else if write.has_append_flag {
            let fs = self.clone();
            self.split_calls.in_turn(inode, move |turn| fs.place(reply, Write { turn: Some(turn), ..write }));
        } else {
            self.place(reply, write);
        }
    }

    /// What a sync after this write must make durable. `RWF_DSYNC` and `RWF_SYNC` ask for more than the handle gives.
    /// The kernel follows only a cached write with an `fsync`; a direct write just carries the flag.
    fn sync_after(&self, flags: u32, write: &Write) -> Durability {
        let wanted = open_mode(flags).durable;
        let is_due = wanted != Durability::Buffered && write.is_direct();
        if is_due && self.handles.mode(write.handle).is_some_and(|mode| mode.durable < wanted) {
            wanted
        } else {
            Durability::Buffered
        }
    }

    /// Writes at the end of the file or at the write's offset, and replies.
    pub(super) fn store(self: &Arc<Self>, reply: Reply, write: Write, append: bool) {
        if !append && write.end() > FILE_BYTES_MAX {
            return self.fail_write(reply, &write, Errno::FBIG);
        }
        match self.handles.for_write(write.handle, append) {
            ForWrite::Ready(handle) => self.write_through(reply, handle, append, write),
            ForWrite::Unknown => reply.error(Errno::BADF),
            ForWrite::Open(inode, mode) => self.ask(reply, Call::Open { inode, mode }, move |fs, reply, answered| {
                let Answered::Opened { handle: made, .. } = answered else { return unexpected(reply) };
                let (usable, surplus) = fs.handles.set_other(write.handle, made);
                if let Some(surplus) = surplus {
                    fs.release_handle(surplus);
                }
                match usable {
                    Some(handle) => fs.write_through(reply, handle, append, write),
                    None => reply.error(Errno::BADF),
                }
            }),
        }
    }

    fn write_through(self: &Arc<Self>, reply: Reply, handle: HandleId, append: bool, write: Write) {
        let Write { inode, caller, offset, from_cache, sync, .. } = write;
        self.cache.writes(inode, 0);
        let data = write.data.clone();
        let clear_set_ids = write.kill_set_ids && !from_cache;
        // Writing back a page clears no privileges: `write(2)` has already done so, and a store to a mapping never
        // does.
        let seen = if from_cache { None } else { self.volume.privileges(inode) };
        let change = (self.changer(caller, Some(!clear_set_ids)), seen);
        let written = move |fs: &Arc<Self>, reply: Reply, result| {
            if from_cache && matches!(result, Err(ClientError::SessionOver { .. })) {
                // The application's write of these cached pages has already succeeded.
                fs.came_too_late(inode, offset, write.data.clone());
            }
            let (at, length) = match result {
                Ok(Answered::Written { offset, length }) => (offset, length),
                Ok(_) => return unexpected(reply),
                Err(error) => {
                    if from_cache && error.is_out_of_space() {
                        fs.handles.set_pages_refused(inode, errno::of_client(&error));
                    }
                    return fs.fail_write(reply, &write, errno::of_client(&error));
                }
            };
            if clear_set_ids {
                fs.set_ids_cleared(inode);
            }
            let finish = move |fs: &Arc<Self>, reply: Reply, synced: Result<(), Errno>| {
                let (is_direct, replier) = (write.is_direct(), fs.clone());
                let answer = move || match synced {
                    Ok(()) => replier.acknowledge(reply, write),
                    Err(errno) => replier.fail_write(reply, &write, errno),
                };
                // An append may land at a different offset than the kernel assumed.
                let range = if append { (at.min(offset), None) } else { (at, Some(length.into())) };
                match is_direct {
                    true if append && at > offset => {
                        fs.cache.after_misplaced_append(inode, at + u64::from(length), answer)
                    }
                    true => fs.cache.after_direct_write(inode, range, answer),
                    false => answer(),
                }
            };
            fs.after_write(reply, inode, change, move |fs, reply| fs.sync_then(reply, (inode, handle), sync, finish));
        };
        self.before_write(reply, inode, change, move |fs, reply| {
            fs.ask_all(reply, Call::Write { handle, offset, data, clear_set_ids }, written);
        });
    }

    fn sync_then(
        self: &Arc<Self>,
        reply: Reply,
        (inode, handle): (InodeId, HandleId),
        sync: Durability,
        then: impl FnOnce(&Arc<Self>, Reply, Result<(), Errno>) + Send + 'static,
    ) {
        if sync == Durability::Buffered {
            return then(self, reply, Ok(()));
        }
        let call = Call::Fsync { inode, handle: Some(handle), data_only: sync == Durability::Data };
        self.ask_all(reply, call, |fs, reply, result| {
            then(fs, reply, result.map(drop).map_err(|error| errno::of_client(&error)))
        });
    }

    /// Replies that all bytes of the request are written.
    pub(super) fn acknowledge(&self, reply: Reply, write: Write) {
        self.cache.writes(write.inode, write.end());
        if !write.from_cache {
            self.cache.known().written_to(write.inode, write.end());
        }
        reply.finish(Ok(Answer::Written(write.length)));
        drop((write.fill, write.turn));
    }

    fn fail_write(&self, reply: Reply, write: &Write, errno: Errno) {
        if !write.from_cache && !self.volume.is_exclusive() {
            self.split_calls.end(write.inode, write.handle);
            self.handles.set_failed_write(write.handle, write.caller.pid, write.offset);
        }
        reply.error(errno);
    }
}

//! Write requests. A write takes these steps, each of which may wait, in the order of this file:
//!
//! 1. A hand-over of the file lets it pass, and `appends` decides whether the data goes to the request's offset or to the
//!    end of the file.
//! 2. The write gets a client handle that writes there.
//! 3. The file loses the privileges that the write itself does not clear.
//! 4. The client takes the data. It decides whether to buffer it.
//! 5. The file loses the privileges that another host has added meanwhile.
//! 6. The data is synced, if the call asks for more than its handle gives.
//! 7. The kernel drops the cached pages that a direct write has replaced, or that an append has filled at the wrong offset.
//! 8. The mount replies.

use super::appends::Appends;
use super::calls::{Calls, unexpected};
use super::common::Common;
use super::former_ends::{FormerEnds, WriteVerdict};
use super::hand_overs::{HandOvers, pages_within};
use super::mappings::Mappings;
use super::open_flags::{open_mode, open_mode_on};
use super::pending_writes::PendingWrite;
use super::privileges::{DataChange, PrivilegeRemover};
use super::view::MountView;
use super::write_back::WriteBack;
use super::write_request::{Placement, Write};
use crate::cache::Cache;
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use crate::handles::{ForWrite, Handles};
use crate::pool;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{Call, ClientError, Durability, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_types::limits::FILE_BYTES_MAX;
use rustix::io::Errno;
use std::sync::Arc;

/// The arguments of WRITE.
pub(super) struct WriteRequest {
    pub inode: InodeId,
    pub caller: Caller,
    pub handle: u64,
    pub flags: u32,
    pub offset: u64,
    pub data: Bytes,
    pub from_cache: bool,
    pub kill_set_ids: bool,
    pub fills: bool,
}

/// The client handle of a write.
#[derive(Clone, Copy)]
struct Target {
    handle: HandleId,
    /// It writes at the end of the file.
    appends: bool,
}

/// A write whose data the client has taken.
struct Stored {
    write: Write,
    target: Target,
    /// Where the first byte went.
    at: u64,
    length: u64,
}

/// Serves WRITE.
pub(super) struct Writes {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    calls: Arc<Calls>,
    privileges: Arc<PrivilegeRemover>,
    mappings: Arc<Mappings>,
    appends: Arc<Appends>,
    former_ends: Arc<FormerEnds>,
    hand_overs: Arc<HandOvers>,
    write_back: Arc<WriteBack>,
}

impl Writes {
    pub fn new(
        common: &Common,
        appends: &Arc<Appends>,
        former_ends: &Arc<FormerEnds>,
        hand_overs: &Arc<HandOvers>,
        write_back: &Arc<WriteBack>,
    ) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            calls: common.calls.clone(),
            privileges: PrivilegeRemover::new(common),
            mappings: Mappings::new(common),
            appends: appends.clone(),
            former_ends: former_ends.clone(),
            hand_overs: hand_overs.clone(),
            write_back: write_back.clone(),
        })
    }

    pub fn write(self: &Arc<Self>, reply: Reply, request: WriteRequest) {
        let write = self.accept(reply.unique(), request);
        if write.from_cache {
            return self.place(reply, write);
        }
        if self.hand_overs.take_abandoned_call(&write) {
            tracing::warn!(inode = %write.inode, "a write has waited for another host and lost its turn; the rest of it fails");
            return self.fail(reply, write, Errno::IO);
        }
        let this = self.clone();
        self.hand_overs.admit_write(write, move |write| this.place(reply, write));
    }

    fn place(self: &Arc<Self>, reply: Reply, write: Write) {
        let this = self.clone();
        self.appends.place(write, move |write, placement| match placement {
            Placement::AtOffset => this.choose_handle(reply, write, false),
            Placement::AtEnd => this.choose_handle(reply, write, true),
            Placement::NearEnd => this.judge_near_end(reply, write),
            Placement::BelowAnnouncedSize(size) => {
                let files = this.cache.files().clone();
                files.raise_during_call(write.inode, size, move || this.refuse_as_ambiguous(reply, write));
            }
            Placement::AfterFailedPiece => this.fail(reply, write, Errno::IO),
            Placement::AlreadyWritten => this.drop_misplaced(reply, write, None),
        });
    }

    fn judge_near_end(self: &Arc<Self>, reply: Reply, write: Write) {
        let this = self.clone();
        self.former_ends.judge_write(reply, write, move |reply, mut write, verdict| match verdict {
            WriteVerdict::AtOffset => {
                let ended = write.append_guard.take();
                this.choose_handle(reply, write, false);
                drop(ended);
            }
            WriteVerdict::Ambiguous => this.refuse_as_ambiguous(reply, write),
            WriteVerdict::Failed(error) => this.refused(reply, write, &error),
        });
    }

    /// Fails a write that is an append or an overwrite, depending on a flag that its request lacks.
    fn refuse_as_ambiguous(&self, reply: Reply, write: Write) {
        tracing::debug!(inode = %write.inode, write.offset, "a write at a former end of its file gets EINTR");
        self.fail(reply, write, Errno::INTR);
    }

    /// Records that a request has arrived.
    fn accept(&self, unique: u64, request: WriteRequest) -> Write {
        let WriteRequest { inode, caller, handle, flags, offset, data, from_cache, kill_set_ids, fills } = request;
        if from_cache {
            self.mappings.report_stores(inode, offset, data.len());
        }
        let fill = fills.then(|| self.cache.files().fill(&*self.volume, inode, offset, data.len() as u64));
        let cached = if fills { offset..offset.saturating_add(data.len() as u64) } else { 0..0 };
        let mode = open_mode_on(self.view.get(), self.cache.writes_back(), flags);
        let mut write = Write {
            unique,
            inode,
            caller,
            handle,
            offset,
            length: data.len() as u32,
            data,
            has_append_flag: mode.append && !from_cache,
            has_direct_flag: flags.cast_signed() & libc::O_DIRECT != 0,
            sync: Durability::Buffered,
            from_cache,
            clears_set_ids: kill_set_ids && !from_cache,
            fill,
            pending: (!from_cache).then(|| self.hand_overs.begin_write(inode, unique, cached)),
            append_guard: None,
        };
        write.sync = self.sync_after(flags, &write);
        self.handles.set_writer(handle, if from_cache { 0 } else { caller.pid });
        write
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

    fn choose_handle(self: &Arc<Self>, reply: Reply, write: Write, appends: bool) {
        if !appends && write.end() > FILE_BYTES_MAX {
            return self.fail(reply, write, Errno::FBIG);
        }
        match self.handles.for_write(write.handle, appends) {
            ForWrite::Ready(handle) => self.remove_privileges(reply, write, Target { handle, appends }),
            ForWrite::Unknown => reply.error(Errno::BADF),
            ForWrite::Open(inode, mode) => {
                let this = self.clone();
                self.calls.ask(reply, Call::Open { inode, mode }, move |reply, answered| {
                    let Answered::Opened { handle: made, .. } = answered else { return unexpected(reply) };
                    let (usable, surplus) = this.handles.set_other(write.handle, made);
                    if let Some(surplus) = surplus {
                        this.volume.release_handle(surplus);
                    }
                    match usable {
                        Some(handle) => this.remove_privileges(reply, write, Target { handle, appends }),
                        None => reply.error(Errno::BADF),
                    }
                });
            }
        }
    }

    fn remove_privileges(self: &Arc<Self>, reply: Reply, write: Write, target: Target) {
        let inode = write.inode;
        self.cache.files().writes(inode, 0);
        // Writing back a page clears no privileges: `write(2)` has already done so, and a store to a mapping never
        // does.
        let seen = if write.from_cache { None } else { self.volume.privileges(inode) };
        let change = DataChange { changer: self.privileges.changer(write.caller, Some(!write.clears_set_ids)), seen };
        let this = self.clone();
        self.privileges.before_write(reply, inode, change, move |reply| this.store(reply, write, target, change));
    }

    fn store(self: &Arc<Self>, reply: Reply, mut write: Write, target: Target, change: DataChange) {
        let call = Call::Write {
            handle: target.handle,
            offset: write.offset,
            data: write.data.clone(),
            clear_set_ids: write.clears_set_ids,
            from_cache: write.from_cache,
            is_direct: write.has_direct_flag && write.is_direct(),
        };
        let this = self.clone();
        self.calls.ask_all(reply, call, move |reply, result| match result {
            Ok(Answered::Written { offset, length }) => {
                let overtaken = write.pending.take().map(PendingWrite::finish).unwrap_or_default();
                let stored = Stored { write, target, at: offset, length: length.into() };
                if overtaken.is_empty() {
                    return this.recheck_privileges(reply, stored, change);
                }
                pool::run(move || {
                    this.cache.files().drop_ranges(stored.write.inode, &overtaken);
                    this.recheck_privileges(reply, stored, change);
                });
            }
            Ok(_) => unexpected(reply),
            Err(error) => this.refused(reply, write, &error),
        });
    }

    fn recheck_privileges(self: &Arc<Self>, reply: Reply, stored: Stored, change: DataChange) {
        let inode = stored.write.inode;
        // A WRITE reply carries no mode.
        if stored.write.clears_set_ids && self.cache.known().set_ids_cleared(inode) {
            self.cache.attributes().invalidate(inode);
        }
        let this = self.clone();
        self.privileges.after_write(reply, inode, change, move |reply| this.sync(reply, stored));
    }

    fn sync(self: &Arc<Self>, reply: Reply, stored: Stored) {
        let Write { inode, sync, .. } = stored.write;
        if sync == Durability::Buffered {
            return self.update_kernel(reply, stored, Ok(()));
        }
        let call = Call::Fsync { inode, handle: Some(stored.target.handle), data_only: sync == Durability::Data };
        let this = self.clone();
        self.calls.ask_all(reply, call, move |reply, result| {
            let synced = result.map(drop).map_err(|error| errno::of_client(&error));
            this.update_kernel(reply, stored, synced);
        });
    }

    /// Drops the replaced pages, and replies. The file has changed even if the sync has failed.
    fn update_kernel(self: &Arc<Self>, reply: Reply, stored: Stored, synced: Result<(), Errno>) {
        let Stored { write, target, at, length } = stored;
        let Write { inode, offset, .. } = write;
        let is_direct = write.is_direct();
        if !is_direct && !write.from_cache && at != offset && synced.is_ok() {
            return self.drop_misplaced(reply, write, Some(at + length));
        }
        let this = self.clone();
        let answer = move || match synced {
            Ok(()) => this.acknowledge(reply, write),
            Err(errno) => this.fail(reply, write, errno),
        };
        if !is_direct {
            answer();
        } else if !target.appends {
            self.cache.files().after_direct_write(inode, at, Some(length), answer);
        } else if at <= offset {
            self.cache.files().after_direct_write(inode, at, None, answer);
        } else {
            // The append has landed above the offset that the kernel assumed.
            self.cache.files().after_misplaced_append(inode, at + length, answer);
        }
    }

    /// Acknowledges a piece of an append that may have landed elsewhere than the kernel has cached it. `end` is the file's.
    fn drop_misplaced(self: &Arc<Self>, reply: Reply, mut write: Write, end: Option<u64>) {
        // The drop would block on a page whose read waits for this write.
        write.pending = None;
        if write.is_direct() {
            return self.acknowledge(reply, write);
        }
        let (this, inode, filled) = (self.clone(), write.inode, pages_within(&(write.offset..write.end())));
        self.cache.files().after_misplaced_fill(inode, filled, end, move || this.acknowledge(reply, write));
    }

    /// Replies that all bytes of the request are written.
    fn acknowledge(&self, reply: Reply, write: Write) {
        self.cache.files().writes(write.inode, write.end());
        if !write.from_cache {
            self.cache.known().written_to(write.inode, write.end());
        }
        reply.finish(Ok(Answer::Written(write.length)));
        drop(write.fill);
        drop(write.append_guard);
    }

    /// Fails a write that the client has not taken. If its pages were cached, the program's call has already
    /// succeeded, so the loss is recorded.
    fn refused(&self, reply: Reply, write: Write, error: &ClientError) {
        let errno = errno::of_client(error);
        if write.from_cache && matches!(error, ClientError::SessionOver { .. }) {
            self.write_back.came_too_late(write.inode, write.offset, write.data.clone());
        }
        if write.from_cache && error.is_out_of_space() {
            self.handles.set_pages_refused(write.inode, errno);
        }
        self.fail(reply, write, errno);
    }

    fn fail(&self, reply: Reply, write: Write, errno: Errno) {
        self.appends.failed(&write);
        reply.error(errno);
        drop(write);
    }
}

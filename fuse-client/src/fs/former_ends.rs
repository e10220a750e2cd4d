//! Refuses a request whose meaning depends on whether it names the kernel's size of a file, if that size is outdated.
//!
//! | a request | may be | or |
//! | --- | --- | --- |
//! | writes at that size, without `O_APPEND` | a write at that offset | an append with `RWF_APPEND` |
//! | truncates to that size, through a direct descriptor | an `ftruncate` | the kernel's undoing of a failed write (`fuse_do_truncate`) |
//!
//! Nothing in the request tells them apart. So the mount gives the kernel the true size, and replies `EINTR`. The repeated
//! call is right in either meaning, and the kernel repeats no undoing.
//!
//! Invariant: the kernel's size is corrected, or its correction waits for the inode's lock, before the reply.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::view::MountView;
use super::write_request::Write;
use crate::cache::Cache;
use crate::callers::{Callers, SystemCall};
use crate::device::{NewAttributes, Reply, kernel};
use crate::errand::Errand;
use crate::handles::Handles;
use crate::pool;
use crate::volume::Volume;
use foldhash::HashSet;
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;
use std::cmp::Ordering;
use std::sync::{Arc, mpsc};

/// What becomes of a write.
pub(super) enum WriteVerdict {
    AtOffset,
    Ambiguous,
    Failed(ClientError),
}

/// A truncation through a descriptor.
#[derive(Clone, Copy)]
pub(super) struct Truncation {
    inode: InodeId,
    handle: u64,
    size: u64,
    follows_failure: bool,
}

/// Judges such requests, and corrects the kernel's sizes.
pub(super) struct FormerEnds {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    calls: Arc<Calls>,
    /// The mount's threads that are lowering a size.
    lowering: Mutex<HashSet<u32>>,
}

impl FormerEnds {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            calls: common.calls.clone(),
            lowering: Mutex::default(),
        })
    }

    // ---- writes ----

    /// Judges a write without `O_APPEND` that starts at the kernel's size or reaches it. This takes the file's turn, which
    /// lasts as long as the call.
    pub fn judge_write(
        self: &Arc<Self>,
        reply: Reply,
        write: Write,
        then: impl FnOnce(Reply, Write, WriteVerdict) + Send + 'static,
    ) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::ForeignEnd { handle: HandleId(write.handle) }, move |reply, result| {
            let Write { inode, offset, .. } = write;
            let size = this.cache.known().kernel_size(inode);
            let may_append = size.may_be_exactly(offset);
            let (written_to, is_direct) = (write.end(), write.is_direct());
            let give = move |reply: Reply, verdict: WriteVerdict| then(reply, write, verdict);
            match result {
                Ok(Answered::Position(Some(end))) if may_append && offset < end => {
                    this.raise(inode, end, is_direct, move || give(reply, WriteVerdict::Ambiguous));
                }
                // The call's next piece would start at a former end, and its refusal would cut the call short.
                Ok(Answered::Position(Some(end))) if written_to < end && size.may_be_below(end) => {
                    let may_overwrite = is_direct && size.may_be_above(written_to - 1);
                    this.raise(inode, end, may_overwrite, move || give(reply, WriteVerdict::AtOffset));
                }
                Ok(Answered::Position(end))
                    if may_append && end.map_or(size.may_be_below(offset), |end| end < offset) =>
                {
                    this.judge_beyond_end(reply, inode, offset, give);
                }
                Ok(Answered::Position(_)) => give(reply, WriteVerdict::AtOffset),
                Ok(_) => unexpected(reply),
                Err(error) => give(reply, WriteVerdict::Failed(error)),
            }
        });
    }

    /// An asynchronous direct overwrite has released the inode's lock, so another call may have read the old size.
    fn raise(&self, inode: InodeId, end: u64, may_be_unlocked: bool, then: impl FnOnce() + Send + 'static) {
        if may_be_unlocked {
            self.cache.files().raise_beside_calls(inode, end, then);
        } else {
            self.cache.files().raise_during_call(inode, end, then);
        }
    }

    /// Judges a write at a size of the kernel's that another host may have truncated.
    fn judge_beyond_end(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        offset: u64,
        give: impl FnOnce(Reply, WriteVerdict) + Send + 'static,
    ) {
        if !self.cache.files().lowers_sizes() {
            return give(reply, WriteVerdict::AtOffset);
        }
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode }, move |reply, result| match result {
            Ok(Answered::Attributes(file)) if file.size < offset => pool::run(move || {
                // A `stat` or an echo may have lowered the size after the call had read it.
                let is_ambiguous = this.begin_lowering(inode, offset) || this.cache.known().take_fall(inode, offset);
                give(reply, if is_ambiguous { WriteVerdict::Ambiguous } else { WriteVerdict::AtOffset });
            }),
            Ok(Answered::Attributes(_)) => give(reply, WriteVerdict::AtOffset),
            Ok(_) => unexpected(reply),
            Err(error) => give(reply, WriteVerdict::Failed(error)),
        });
    }

    /// Returns whether the kernel has this size of a file, and is about to get the true one. Blocks.
    fn begin_lowering(self: &Arc<Self>, inode: InodeId, size: u64) -> bool {
        let (begun, beginning) = mpsc::channel();
        let (this, call) = (self.clone(), Errand::new());
        let (ended, (failed, failure)) = (call.clone(), mpsc::channel());
        pool::run(move || {
            let lowered = kernel::without_descriptors(|| this.lower(inode, size, &begun)).unwrap_or(Err(Errno::AGAIN));
            if let Err(errno) = lowered {
                tracing::debug!(%inode, %errno, "cannot lower the kernel's size of a file");
                _ = failed.send(());
            }
            ended.finish();
        });
        let Ok(thread) = beginning.recv() else { return false };
        call.follow(thread);
        call.await_rest();
        // Otherwise each repetition of the write would fail too.
        failure.try_recv().is_err()
    }

    /// The kernel ignores a reply to GETATTR that a write overlaps, as the repeated call would. A `chown` that names no owner
    /// waits for the inode's lock instead, and its reply always sets the size.
    fn lower(&self, inode: InodeId, size: u64, begun: &mpsc::Sender<u32>) -> Result<(), Errno> {
        let file = self.view.open_inode(inode)?;
        let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        if rustix::fs::statx(&file, "", cached, StatxFlags::SIZE)?.stx_size != size {
            return Ok(());
        }
        let thread = kernel::this_thread();
        self.lowering.lock().insert(thread);
        _ = begun.send(thread);
        let lowered = rustix::fs::chownat(&file, "", None, None, AtFlags::EMPTY_PATH);
        self.lowering.lock().remove(&thread);
        lowered
    }

    /// Whether a thread's SETATTR is that `chown`, which must change nothing.
    pub fn is_lowering(&self, thread: u32) -> bool {
        self.lowering.lock().contains(&thread)
    }

    // ---- truncations ----

    /// The truncation in a thread's SETATTR, if it may undo a failed write.
    pub fn possible_undo(&self, inode: InodeId, new: &NewAttributes, thread: u32) -> Option<Truncation> {
        let (size, handle) = new.size.zip(new.handle)?;
        let follows_failure = self.handles.take_failed_write(handle).is_some_and(|failed| failed.thread == thread);
        // A write from unmapped memory fails without a request. After any other, the kernel may go back below a piece that
        // the mount has acknowledged.
        let may_follow_fault =
            || self.handles.may_be_direct(handle) && self.cache.known().kernel_size(inode).may_be_exactly(size);
        let may_undo = (follows_failure || may_follow_fault())
            && !self.volume.is_exclusive()
            && self.volume.buffered_length(inode) != Some(size);
        may_undo.then_some(Truncation { inode, handle, size, follows_failure })
    }

    /// Refuses such a truncation, or calls `then` with whether it must keep the size. One that finds its size must, because
    /// another host may append before it takes effect.
    pub fn judge_truncation(
        self: &Arc<Self>,
        reply: Reply,
        truncation: Truncation,
        then: impl FnOnce(Reply, bool) + Send + 'static,
    ) {
        let this = self.clone();
        pool::run(move || {
            if Callers::host().is_in(reply.pid(), SystemCall::Truncate) == Ok(true) {
                return then(reply, false);
            }
            let Truncation { inode, size, follows_failure, .. } = truncation;
            this.calls.clone().ask_attributes(reply, inode, move |reply, file| match file.size.cmp(&size) {
                Ordering::Equal => then(reply, true),
                Ordering::Greater => this.judge_cut(reply, truncation, then),
                Ordering::Less if follows_failure => reply.error(Errno::INTR),
                Ordering::Less => then(reply, false),
            });
        });
    }

    fn judge_cut(&self, reply: Reply, truncation: Truncation, then: impl FnOnce(Reply, bool) + Send + 'static) {
        let Truncation { inode, handle, .. } = truncation;
        let files = self.cache.files().clone();
        self.calls.ask(reply, Call::ForeignEnd { handle: HandleId(handle) }, move |reply, answered| match answered {
            Answered::Position(Some(end)) => files.raise_during_call(inode, end, move || reply.error(Errno::INTR)),
            Answered::Position(None) => then(reply, false),
            _ => unexpected(reply),
        });
    }
}

//! Lowers the kernel's size of a file before the kernel gets a short read, after another host has truncated that file.
//!
//! The kernel fills the rest of a short read with zeros. It takes the end for the file's size, unless any invalidation has
//! overtaken the request (`fuse_read_update_size`), and `splice` then passes the zeros on as data. No notification lowers a
//! size, but the mount's own `statx` does, and one with `AT_STATX_DONT_SYNC` shows whether that has worked. `cache::padding`
//! keeps the size from rising meanwhile.
//!
//! The mount opens the file by its handle, which needs `CAP_DAC_READ_SEARCH` and the mount point. Without them, only the
//! order of the replies protects a copy (see `cache::ends`).
//!
//! Invariant: the reply to such a `statx` waits for no drop of pages, because the held read has locked some.

use super::calls::Calls;
use super::common::Common;
use super::replies::Replies;
use super::view::MountView;
use crate::cache::{Cache, Lowering, Reading, ShortRead};
use crate::device::{Reply, kernel};
use crate::errand::{POLL, Progress};
use crate::pool;
use crate::volume::Volume;
use foldhash::HashMap;
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long the mount tries to lower a size before it reads again. Its `statx` may wait for the recall of a lease.
const LOWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Whether the zeros of a short read can be taken for data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadVerdict {
    /// The kernel's size does not reach them, or the mount cannot find out.
    Answer,
    /// It does, perhaps because the file has grown again.
    ReadAgain,
}

/// A `statx` of the mount's own that is to lower a size.
struct Probe {
    /// The end of the short read.
    end: u64,
    /// The file has turned out to be longer.
    is_outdated: AtomicBool,
}

/// Holds short reads back until they are safe.
pub(super) struct ShortReads {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    /// By the thread that makes the call.
    probes: Mutex<HashMap<u32, Arc<Probe>>>,
}

impl ShortReads {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            probes: Mutex::default(),
        })
    }

    /// Calls `then` with the verdict on a read into the page cache that has found the file's end after `length` bytes.
    pub fn judge(
        self: &Arc<Self>,
        reading: Reading,
        length: u64,
        then: impl FnOnce(Reading, ReadVerdict) + Send + 'static,
    ) {
        if self.volume.is_exclusive() || !self.volume.cache_ttl().is_zero() {
            return then(reading, ReadVerdict::Answer);
        }
        let read = reading.find_end(length);
        let is_safe = read.changes.is_empty() && !self.cache.known().kernel_size(read.inode).may_exceed(read.end);
        if is_safe || !self.cache.files().may_open_by_handle() {
            read.answer();
            return then(reading, ReadVerdict::Answer);
        }
        let this = self.clone();
        pool::run(move || {
            // An echo may go on to a request that waits for this read.
            let deadline = Instant::now() + LOWER_TIME_MAX;
            while read.changes.iter().any(|change| change.progress() == Progress::Running) && Instant::now() < deadline
            {
                std::thread::sleep(POLL);
            }
            then(reading, this.judge_by_size(read));
        });
    }

    /// Blocks.
    fn judge_by_size(self: &Arc<Self>, read: ShortRead) -> ReadVerdict {
        let inode = read.inode;
        let before = self.cache.known().kernel_size(inode);
        let shown = kernel::without_descriptors(|| self.lower(&read)).unwrap_or(Err(Errno::AGAIN));
        self.cache.files().set_lowering(Lowering::after(shown.err()));
        match shown {
            Ok(size) if size > read.end => {
                read.give_up(size);
                return ReadVerdict::ReadAgain;
            }
            Ok(size) => self.cache.known().found_size(inode, size, before),
            Err(errno) => tracing::debug!(%inode, %errno, "cannot check the kernel's size of a file"),
        }
        read.answer();
        ReadVerdict::Answer
    }

    /// Tries to lower the kernel's size of a file to the end of a read, and returns that size. Blocks.
    fn lower(self: &Arc<Self>, read: &ShortRead) -> Result<u64, Errno> {
        let file = Arc::new(self.view.open_inode(read.inode)?);
        read.void_replies();
        let probe = Arc::new(Probe { end: read.end, is_outdated: AtomicBool::new(false) });
        let deadline = Instant::now() + LOWER_TIME_MAX;
        let mut asking: Option<std::thread::JoinHandle<()>> = None;
        loop {
            let size = shown_size(&file, AtFlags::STATX_DONT_SYNC)?;
            if size <= read.end || probe.is_outdated.load(Ordering::SeqCst) || Instant::now() >= deadline {
                return Ok(size);
            }
            // A reply that the kernel applies blocks its thread on the locked pages. One that it ignores does not.
            if asking.as_ref().is_none_or(std::thread::JoinHandle::is_finished) {
                let (this, file, probe) = (self.clone(), file.clone(), probe.clone());
                let thread = std::thread::Builder::new().name("statx".into());
                asking = Some(thread.spawn(move || this.ask(&file, probe)).map_err(|_| Errno::AGAIN)?);
            }
            std::thread::sleep(POLL);
        }
    }

    fn ask(&self, file: &OwnedFd, probe: Arc<Probe>) {
        let thread = kernel::this_thread();
        self.probes.lock().insert(thread, probe.clone());
        if shown_size(file, AtFlags::STATX_FORCE_SYNC).is_err() {
            probe.is_outdated.store(true, Ordering::SeqCst);
        }
        self.probes.lock().remove(&thread);
    }

    /// Answers a GETATTR of the mount's own. Returns any other.
    pub fn answer_probe(&self, reply: Reply, inode: InodeId) -> Option<Reply> {
        let Some(probe) = self.probes.lock().get(&reply.pid()).cloned() else { return Some(reply) };
        let (replies, files) = (self.replies.clone(), self.cache.files().clone());
        self.calls.ask_attributes(reply, inode, move |reply, attributes| {
            // The kernel zeroes the rest of the page in which the new size lies, even while that is in a pipe. The end of
            // a short read lies in a page that no pipe has.
            let size = probe.end.min(files.size_max(inode));
            if attributes.size > size {
                reply.error(Errno::AGAIN)
            } else {
                replies.answer_uncached(reply, Attributes { size, ..attributes })
            }
        });
        None
    }
}

fn shown_size(file: &OwnedFd, how: AtFlags) -> Result<u64, Errno> {
    Ok(rustix::fs::statx(file, "", AtFlags::EMPTY_PATH | how, StatxFlags::SIZE)?.stx_size)
}

//! The kernel's write-back cache, on exclusive mounts that enable it (docs/design/mount.md).
//!
//! The kernel buffers writes, and owns file sizes and times. It writes pages back at `close` and `fsync`, so only files
//! that are open for writing have dirty pages. `write(2)` still refreshes expired attributes, which is where a zombie
//! gets its error.

use super::calls::{Calls, Wait};
use super::common::Common;
use crate::cache::Cache;
use crate::device::Reply;
use crate::handles::Handles;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{Call, Expired, LostFile};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// How often a sync that waits for dirty pages looks for a signal.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);
/// How long the first pages that the kernel has queued for a sync may take to arrive, and how long before that sync's
/// write of the device they may have. Both by eye.
const PAGES_ARRIVE: Duration = Duration::from_millis(20);
const PAGES_PRECEDE: Duration = Duration::from_secs(1);
/// With fewer requests waiting, the kernel has room to send the pages that it has queued.
const BUSY_REQUESTS: usize = 16;

/// Pages that the kernel wrote back after the session ended.
struct LatePages {
    inode: InodeId,
    offset: u64,
    data: Bytes,
}

/// Collects the kernel's dirty pages, for a sync or at the end of the mount.
pub(crate) struct WriteBack {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    handles: Arc<Handles>,
    calls: Arc<Calls>,
    /// `None` once taken for the quarantine.
    late: Mutex<Option<Vec<LatePages>>>,
    /// A forced unmount is imminent.
    cut_off: AtomicBool,
    /// When the kernel last wrote back a mapped page.
    page_written: Mutex<Option<Instant>>,
}

impl WriteBack {
    pub(super) fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            handles: common.handles.clone(),
            calls: common.calls.clone(),
            late: Mutex::new(Some(Vec::new())),
            cut_off: AtomicBool::new(false),
            page_written: Mutex::new(None),
        })
    }

    /// Whether the kernel's write-back cache is enabled.
    pub fn is_enabled(&self) -> bool {
        self.cache.writes_back()
    }

    /// Whether the kernel may have dirty pages.
    pub fn may_have_dirty_pages(&self) -> bool {
        !self.handles.mappable().is_empty()
    }

    /// Makes the kernel write back and drop those pages one by one. Slow, but needs no path into the mount. Blocks.
    pub fn launder(&self) {
        if let Some(kernel) = self.cache.kernel() {
            for inode in self.handles.mappable() {
                kernel.forget_inode(inode);
            }
        }
    }

    /// Makes every write to the mount durable. The kernel's own write-back before a sync does not wait, and skips files
    /// while the connection is congested. So a thread that serves no request first collects the remaining dirty pages.
    pub(super) fn sync_all(self: &Arc<Self>, reply: Reply) {
        // After the session's end the sync fails anyway, and a mapping whose pages were dropped would raise SIGBUS.
        if !self.may_have_dirty_pages() || self.volume.is_over() {
            return self.calls.ask_done(reply, Call::SyncAll);
        }
        let wait = self.calls.begin_wait(&reply);
        let this = self.clone();
        // If a thread cannot start, the dropped reply fails the sync.
        let _ = std::thread::Builder::new().name("sync".into()).spawn(move || {
            match this.launder_for(&wait) {
                Ok(()) => this.calls.ask_done(reply, Call::SyncAll),
                Err(errno) => reply.error(errno),
            }
            drop(wait);
        });
    }

    pub(super) fn on_page_write(&self) {
        *self.page_written.lock() = Some(Instant::now());
    }

    /// Like [`Self::sync_all`], because the kernel writes back the mount's device. `done` learns whether all is durable.
    /// Blocks.
    ///
    /// Such a kernel has queued all dirty pages by then. It also writes the device by itself twice a minute, and
    /// laundering would then cost a database its cache. So this launders only if pages may still be queued.
    pub fn sync_for_device(&self, done: impl FnOnce(bool) + Send + 'static) {
        if self.volume.is_over() {
            return done(false);
        }
        if self.may_have_dirty_pages() {
            std::thread::sleep(PAGES_ARRIVE);
            let has_pages = self.page_written.lock().is_some_and(|at| at.elapsed() < PAGES_PRECEDE);
            if has_pages || self.calls.count() >= BUSY_REQUESTS {
                self.launder();
            }
        }
        self.volume.call(Call::SyncAll, Box::new(move |result| done(result.is_ok())));
    }

    /// Launders on a thread of its own, which a read can block for a whole outage. A signal ends the request's wait.
    fn launder_for(self: &Arc<Self>, wait: &Wait) -> Result<(), Errno> {
        let (done, finished) = mpsc::channel();
        let this = self.clone();
        let _ = std::thread::Builder::new().name("launder".into()).spawn(move || {
            this.launder();
            done.send(())
        });
        loop {
            match finished.recv_timeout(SIGNAL_CHECK) {
                Ok(()) => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Err(Errno::IO),
                Err(RecvTimeoutError::Timeout) if wait.is_over() => return Err(Errno::INTR),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Prepares a forced unmount: makes further writes fail, and has the kernel write back its dirty pages. Blocks.
    pub fn stop_writers(&self) {
        if self.is_enabled() {
            self.cut_off.store(true, Ordering::SeqCst);
            self.cache.stop(&*self.volume);
            self.cache.expire(&*self.volume, &Expired::All);
            self.launder();
        }
    }

    /// Whether [`Self::stop_writers`] was called.
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::SeqCst)
    }

    /// Saves pages that the kernel wrote back after the session ended.
    pub(super) fn came_too_late(&self, inode: InodeId, offset: u64, data: Bytes) {
        if let Some(late) = &mut *self.late.lock() {
            late.push(LatePages { inode, offset, data });
        }
    }

    /// After the session has ended, adds the kernel's dirty pages to `lost`. Returns the bytes added. Blocks.
    pub fn add_dirty_pages(&self, lost: &mut Vec<LostFile>) -> u64 {
        if self.is_enabled() {
            self.launder();
        }
        let late = self.late.lock().take().unwrap_or_default();
        let mut bytes = 0;
        for LatePages { inode, offset, data } in late {
            let at = lost.iter().rposition(|file| file.inode == inode).unwrap_or_else(|| {
                lost.push(LostFile { inode, path: None, size: 0, committed: 0, pieces: Vec::new() });
                lost.len() - 1
            });
            bytes += data.len() as u64;
            lost[at].size = lost[at].size.max(offset + data.len() as u64);
            lost[at].pieces.push((offset, data));
        }
        lost.retain(|file| !file.pieces.is_empty() || file.size > file.committed);
        bytes
    }
}

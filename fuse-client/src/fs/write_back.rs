//! The kernel's write-back cache, on exclusive mounts that enable it (docs/design-mount.md).
//!
//! The kernel buffers writes, and owns file sizes and times. It writes pages back at `close` and `fsync`, so only files
//! that are open for writing have dirty pages. `write(2)` still refreshes expired attributes, which is where a zombie
//! gets its error.

use super::attributes::is_empty;
use super::replaced::is_gone;
use super::state::{Ended, unexpected};
use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::attrs::deleted_file;
use crate::device::{Answer, NewAttributes, Reply};
use crate::errno;
use bytes::Bytes;
use holdfast_client::{Call, Expired, LostFile, Reply as Answered};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind, SetAttributes, SetTime};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// How often a sync that waits for dirty pages looks for a signal.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);

impl<V: Volume> FileSystem<V> {
    /// Whether the kernel's write-back cache is enabled.
    pub fn writes_back(&self) -> bool {
        self.cache.writes_back()
    }

    /// Whether the kernel may have dirty pages.
    pub fn may_have_dirty_pages(&self) -> bool {
        !self.handles.mappable().is_empty()
    }

    /// Makes the kernel write back and drop those pages one by one. Slow, but needs no path into the mount. Blocks.
    pub fn launder(&self) {
        if let Some(kernel) = self.cache.kernel() {
            self.handles.mappable().into_iter().for_each(|inode| kernel.forget_inode(inode));
        }
    }

    /// Makes every write to the mount durable. The kernel's own write-back before a sync does not wait, and skips files
    /// while the connection is congested. So a thread that serves no request first collects the remaining dirty pages.
    pub(super) fn sync_all(self: &Arc<Self>, reply: Reply) {
        // After the session's end the sync fails anyway, and a mapping whose pages were dropped would raise SIGBUS.
        if !self.may_have_dirty_pages() || self.volume.is_over() {
            return self.ask_done(reply, Call::SyncAll);
        }
        self.waiting.begin(reply.unique(), reply.pid(), Patience::Long);
        let request = Ended { fs: self.clone(), unique: reply.unique() };
        // If a thread cannot start, the dropped reply fails the sync.
        let _ = std::thread::Builder::new().name("sync".into()).spawn(move || {
            let request = request;
            match request.fs.launder_for(request.unique) {
                Ok(()) => request.fs.ask_done(reply, Call::SyncAll),
                Err(errno) => reply.error(errno),
            }
        });
    }

    /// Launders on a thread of its own, which a read can block for a whole outage. A signal ends the request's wait.
    fn launder_for(self: &Arc<Self>, unique: u64) -> Result<(), Errno> {
        let (fs, (done, finished)) = (self.clone(), mpsc::channel());
        let _ = std::thread::Builder::new().name("launder".into()).spawn(move || {
            fs.launder();
            done.send(())
        });
        loop {
            match finished.recv_timeout(SIGNAL_CHECK) {
                Ok(()) => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Err(Errno::IO),
                Err(RecvTimeoutError::Timeout) if self.waiting.is_over(unique) => return Err(Errno::INTR),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Prepares a forced unmount: makes further writes fail, and has the kernel write back its dirty pages. Blocks.
    pub fn stop_writers(self: &Arc<Self>) {
        if self.writes_back() {
            self.cut_off.store(true, Ordering::SeqCst);
            self.stop_caching();
            self.expire(&Expired::All);
            self.launder();
        }
    }

    /// Caps the ctime in a lookup reply at the kernel's coarse clock. The kernel stamps later changes with that clock,
    /// which is up to a tick behind ours, so without the cap the ctime could go backwards.
    pub(super) fn by_kernel_clock(&self, mut attributes: Attributes) -> Attributes {
        if self.writes_back() && attributes.kind == FileKind::File {
            let now = clock_gettime(ClockId::RealtimeCoarse);
            attributes.ctime = attributes.ctime.min(Timestamp { seconds: now.tv_sec, nanos: now.tv_nsec as u32 });
        }
        attributes
    }

    /// Serves a SETATTR that only writes back the kernel's cached times. For any other, returns the reply unused.
    pub(super) fn take_times(self: &Arc<Self>, reply: Reply, inode: InodeId, new: &NewAttributes) -> Option<Reply> {
        let alone = self.writes_back() && is_empty(&NewAttributes { mtime: None, ..*new });
        let Some(SetTime::At(mtime)) = new.mtime.filter(|_| alone) else { return Some(reply) };
        if let Some(last) = self.cache.known().last_of(inode) {
            // The kernel sends this after each `unlink`.
            self.answer_attributes(reply, last);
        } else if new.handle.is_some() {
            // The kernel sends this before each `fsync`, which would otherwise take two round trips. A SETATTR from
            // futimens(3) names no handle, so it does not get here.
            let is_changed_later = new.ctime.is_some_and(|ctime| ctime > mtime);
            self.ask(reply, Call::SetWriteTime { inode, mtime }, move |fs, reply, _| {
                if !is_changed_later {
                    return fs.get_attributes(reply, inode, None);
                }
                // The kernel has stamped a change, such as a link, after the service did. An empty change moves the
                // service's ctime past the kernel's.
                let touch = Call::SetAttributes { inode, set: SetAttributes::default() };
                fs.ask_all(reply, touch, move |fs, reply, _| fs.get_attributes(reply, inode, None));
            });
        } else if self.cache.known().kind(inode) == Some(FileKind::File) {
            self.set_time_unless_gone(reply, inode, mtime);
        } else {
            return Some(reply);
        }
        None
    }

    /// A file that was removed while it was open may be deleted before the kernel writes its times back. The kernel
    /// would report an error of that at the next `syncfs`.
    fn set_time_unless_gone(self: &Arc<Self>, reply: Reply, inode: InodeId, mtime: Timestamp) {
        let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() };
        self.ask_all(reply, Call::SetAttributes { inode, set }, move |fs, reply, result| match result {
            Ok(Answered::Attributes(attributes)) => fs.answer_set_attributes(reply, attributes),
            Ok(_) => unexpected(reply),
            Err(error) if is_gone(&error) => {
                reply.finish(Ok(Answer::Attributes(deleted_file(inode, mtime), Duration::ZERO)));
            }
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// Saves pages that the kernel wrote back after the session ended.
    pub(super) fn came_too_late(&self, inode: InodeId, offset: u64, data: Bytes) {
        if let Some(late) = &mut *self.late.lock() {
            late.push((inode, offset, data));
        }
    }

    /// After the session has ended, adds the kernel's dirty pages to `lost`. Returns the bytes added. Blocks.
    pub fn add_dirty_pages(&self, lost: &mut Vec<LostFile>) -> u64 {
        if self.writes_back() {
            self.launder();
        }
        let (late, mut bytes) = (self.late.lock().take(), 0);
        for (inode, offset, data) in late.into_iter().flatten() {
            let at = lost.iter().rposition(|file| file.inode == inode).unwrap_or_else(|| {
                lost.push(LostFile { inode, path: None, size: 0, published: 0, pieces: Vec::new() });
                lost.len() - 1
            });
            bytes += data.len() as u64;
            lost[at].size = lost[at].size.max(offset + data.len() as u64);
            lost[at].pieces.push((offset, data));
        }
        lost.retain(|file| !file.pieces.is_empty() || file.size > file.published);
        bytes
    }
}

//! The kernel's write-back cache, on exclusive mounts that ask for it (docs/design-mount.md).
//!
//! The kernel keeps what is written, and owns the sizes and times of files. It hands pages over at `close` and `fsync`, so only files that are open
//! for writing have any that are dirty. `write(2)` still asks for attributes that have expired: that is where a zombie gets its error.

use super::{FileSystem, Volume};
use crate::device::{NewAttributes, Reply};
use crate::sync::lock;
use bytes::Bytes;
use holdfast_client::{Call, Expired, LostFile};
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind, SetTime};
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl<V: Volume> FileSystem<V> {
    /// Whether the kernel keeps what is written.
    pub fn writes_back(&self) -> bool {
        self.kernel().is_some_and(|kernel| kernel.writes_back())
    }

    /// Whether it may have something that it has not handed over.
    pub fn may_have_dirty_pages(&self) -> bool {
        !self.handles.mappable().is_empty()
    }

    /// Has it hand that over page by page, and drop it: slow, but it needs no way into the mount. Blocks.
    pub fn launder(&self) {
        if let Some(kernel) = self.kernel() {
            self.handles.mappable().into_iter().for_each(|inode| kernel.forget_inode(inode));
        }
    }

    /// The mount is about to be taken away by force: the kernel takes no more writes, and hands over those that it has. Blocks.
    pub fn stop_writers(self: &Arc<Self>) {
        if self.writes_back() {
            self.cut_off.store(true, Ordering::SeqCst);
            self.stop_caching();
            self.expire(&Expired::All);
            self.launder();
        }
    }

    /// Attributes with which the kernel may begin to know a file. It goes on by a clock that is up to a tick behind ours, and the time of change
    /// must not go back.
    pub(super) fn by_kernel_clock(&self, mut attributes: Attributes) -> Attributes {
        if self.writes_back() && attributes.kind == FileKind::File {
            let now = clock_gettime(ClockId::RealtimeCoarse);
            attributes.ctime = attributes.ctime.min(Timestamp { seconds: now.tv_sec, nanos: now.tv_nsec as u32 });
        }
        attributes
    }

    /// Serves a change of attributes by which the kernel only hands over the times that it keeps. Gives any other back.
    pub(super) fn take_times(self: &Arc<Self>, reply: Reply, inode: InodeId, new: &NewAttributes) -> Option<Reply> {
        let alone = self.writes_back() && super::is_empty(&NewAttributes { mtime: None, ..*new });
        let Some(SetTime::At(mtime)) = new.mtime.filter(|_| alone) else { return Some(reply) };
        if let Some(last) = self.known.last_of(inode) {
            // It follows each `unlink`.
            self.answer_attributes(reply, last);
        } else if new.handle.is_some() {
            // It comes before each `fsync`, which would be two trips. futimens(3) names no handle.
            self.ask(reply, Call::SetWriteTime { inode, mtime }, move |fs, reply, _| {
                fs.get_attributes(reply, inode, None)
            });
        } else {
            return Some(reply);
        }
        None
    }

    /// Pages were handed over when the session was over.
    pub(super) fn came_too_late(&self, inode: InodeId, offset: u64, data: Bytes) {
        if let Some(late) = &mut *lock(&self.late) {
            late.push((inode, offset, data));
        }
    }

    /// The session is over: adds what the kernel had kept to what the client has lost. Returns how many bytes that is. Blocks.
    pub fn add_dirty_pages(&self, lost: &mut Vec<LostFile>) -> u64 {
        if self.writes_back() {
            self.launder();
        }
        let (late, mut bytes) = (lock(&self.late).take(), 0);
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

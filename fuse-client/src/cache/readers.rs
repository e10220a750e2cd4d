//! Keeps `read(2)` coherent on a descriptor that uses the page cache, after another host has begun to write.
//!
//! Such a descriptor cannot switch to direct I/O. Each read asks for the attributes first, but the kernel ignores the
//! reply if another reply or an invalidation has overtaken it, and reads on with the old size and pages. So the mount
//! does not rely on the reply:
//!
//! | the file was | before it replies, the mount |
//! | --- | --- |
//! | overwritten or extended | drops the pages, then raises the kernel's size (`FUSE_NOTIFY_STORE`) |
//! | truncated, and no other thread asked lately | does nothing: nothing can overtake the reply |
//! | truncated while other threads ask | drops the pages, so that the next, short `READ` lowers the size |
//!
//! No notification lowers the size, and a drop makes the kernel ignore the replies and short reads in flight. After a
//! truncation, the file's other requests therefore wait until the caller has applied its reply.
//!
//! Invariant: one thread at a time works on a file, and replies in the order of arrival.

use super::delivery::{APPLY_TIME_MAX, Delivery};
use super::pages::{Permissions, permissions};
use crate::callers::{Callers, SystemCall};
use foldhash::HashMap;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

/// A file's table of callers is swept when it has this many.
const CALLERS_SWEPT_MIN: usize = 256;

/// Stands for local writers among a file's callers. No thread has this id.
const WRITER: u32 = u32::MAX;

/// A request whose reply carries attributes.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    thread: u32,
    /// The kernel names its handle for `read(2)` and `lseek(2)`.
    handle: Option<u64>,
    at: Instant,
}

impl Asked {
    /// A request that has just arrived.
    pub fn by(thread: u32, handle: Option<u64>) -> Self {
        Self { thread, handle, at: Instant::now() }
    }

    /// The caller, or 0 if it is not visible.
    pub(super) fn thread(self) -> u32 {
        self.thread
    }

    /// Whether it may come from `read(2)`.
    pub(super) fn has_handle(self) -> bool {
        self.handle.is_some()
    }
}

/// Sends the reply.
pub type Tell = Box<dyn FnOnce(Attributes) + Send>;

/// What must happen before the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// Nothing, but the caller depends on the kernel applying the lower size.
    Trust,
    /// Drop the pages and raise the size.
    Refresh,
    /// Drop the pages, and let a short read lower the size.
    Cut,
}

/// Identifies a file's content.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    ctime: Timestamp,
    mtime: Timestamp,
    size: u64,
}

impl Version {
    fn of(file: &Attributes) -> Self {
        Self { ctime: file.ctime, mtime: file.mtime, size: file.size }
    }
}

struct File {
    descriptors: u32,
    /// The kernel's size is at most this.
    size_max: u64,
    /// The mode and owner in the last reply that the kernel could apply.
    permissions: Option<Permissions>,
    /// No page is older than this version.
    version: Option<Version>,
    /// The latest version that a request has brought, and when.
    latest: Option<(Version, Instant)>,
    /// When the last drop ended.
    dropped: Instant,
    /// When each thread got its last reply without a lease.
    callers: HashMap<u32, Instant>,
    /// The reply that its caller depends on, until it is known to be applied.
    awaited: Option<Delivery>,
    /// The requests that wait for the file's thread. `None`: it has no thread.
    queue: Option<VecDeque<(Asked, Attributes, Tell)>>,
    /// Held for each queued reply, and for the notifications after an announcement.
    working: Arc<Mutex<()>>,
}

impl File {
    /// The replies to other threads that the kernel may have applied since it sent this request.
    fn rivals(&self, asked: Asked) -> impl Iterator<Item = Delivery> {
        let all = self.callers.iter().map(|(thread, at)| Delivery { thread: *thread, at: *at });
        all.filter(move |rival| rival.thread != asked.thread && rival.at + APPLY_TIME_MAX >= asked.at)
    }

    /// The later version that a concurrent request has brought.
    fn overtaking(&self, asked: Asked, file: &Attributes) -> Option<Version> {
        self.latest.filter(|(latest, at)| asked.at <= *at && file.ctime < latest.ctime).map(|(latest, _)| latest)
    }

    fn plan(&self, asked: Asked, reads: bool, file: &Attributes) -> Step {
        let is_new = self.version != Some(Version::of(file));
        if self.overtaking(asked, file).is_some() {
            Step::Nothing
        } else if file.size < self.size_max {
            // A request that arrives after the drop may have been sent before it, unless its thread got a reply since.
            let was_cut = !is_new && self.callers.get(&asked.thread).is_some_and(|at| *at >= self.dropped);
            match was_cut || self.rivals(asked).next().is_none() {
                true => Step::Trust,
                false if reads && is_new => Step::Cut,
                false => Step::Nothing,
            }
        } else if reads {
            if is_new || file.size > self.size_max { Step::Refresh } else { Step::Nothing }
        } else if file.size > self.size_max && self.permissions == Some(permissions(file)) {
            // The kernel raises the size before it drops the last page, whose tail a reader would see as zeros.
            Step::Refresh
        } else {
            Step::Nothing
        }
    }

    /// Records a reply that is about to be sent after its step.
    fn replies(&mut self, asked: Asked, file: &Attributes, step: Step) {
        let now = Instant::now();
        match step {
            Step::Nothing => self.permissions = Some(permissions(file)),
            Step::Trust => {
                self.permissions = Some(permissions(file));
                self.size_max = file.size;
            }
            Step::Refresh | Step::Cut => {
                self.version = Some(Version::of(file));
                self.dropped = now;
            }
        }
        self.size_max = self.size_max.max(file.size);
        if self.latest.is_none_or(|(latest, at)| asked.at > at || file.ctime > latest.ctime) {
            self.latest = Some((Version::of(file), now));
        }
        if self.callers.len() >= CALLERS_SWEPT_MIN {
            self.callers.retain(|_, at| now < *at + APPLY_TIME_MAX);
        }
        self.callers.insert(asked.thread, now);
    }
}

#[derive(Default)]
struct Table {
    files: HashMap<InodeId, File>,
    handles: HashMap<u64, InodeId>,
}

impl Table {
    fn reads(&self, asked: Asked) -> bool {
        asked.handle.is_some_and(|handle| self.handles.contains_key(&handle))
    }

    fn remove_if_unused(&mut self, inode: InodeId) {
        if self.files.get(&inode).is_some_and(|file| file.descriptors == 0 && file.queue.is_none()) {
            self.files.remove(&inode);
        }
    }
}

/// The files that have a descriptor that uses the page cache.
#[derive(Default)]
pub struct Readers(Mutex<Table>);

impl Readers {
    /// Records such a descriptor. One that the previous worker opened comes without attributes.
    pub fn opened(&self, handle: u64, inode: InodeId, file: Option<&Attributes>) {
        let mut table = self.0.lock();
        table.handles.insert(handle, inode);
        let new = || File {
            descriptors: 0,
            size_max: file.map_or(u64::MAX, |file| file.size),
            permissions: file.map(permissions),
            version: file.map(Version::of),
            latest: None,
            dropped: Instant::now(),
            callers: HashMap::default(),
            awaited: None,
            queue: None,
            working: Arc::default(),
        };
        table.files.entry(inode).or_insert_with(new).descriptors += 1;
    }

    /// Records that a descriptor of any kind was closed.
    pub fn closed(&self, handle: u64) {
        let mut table = self.0.lock();
        if let Some(inode) = table.handles.remove(&handle) {
            table.files.entry(inode).and_modify(|file| file.descriptors -= 1);
            table.remove_if_unused(inode);
        }
    }

    /// Whether a file has such a descriptor.
    pub fn has(&self, inode: InodeId) -> bool {
        self.0.lock().files.contains_key(&inode)
    }

    /// Whether these attributes would raise the size under such a descriptor.
    pub fn grows(&self, attributes: &Attributes) -> bool {
        self.0.lock().files.get(&attributes.inode).is_some_and(|file| attributes.size > file.size_max)
    }

    /// Records that the kernel may raise its size, after a write or a reply.
    pub fn extends(&self, inode: InodeId, size: u64) {
        self.0.lock().files.entry(inode).and_modify(|file| file.size_max = file.size_max.max(size));
    }

    /// Records that the kernel's size is at most this, so that a larger one is not sent without a drop.
    pub fn limit(&self, inode: InodeId, size: u64) {
        self.0.lock().files.entry(inode).and_modify(|file| file.size_max = file.size_max.min(size));
    }

    /// Records the start or the end of a local write, which makes the kernel ignore the replies in flight.
    pub fn writes(&self, inode: InodeId) {
        self.0.lock().files.entry(inode).and_modify(|file| _ = file.callers.insert(WRITER, Instant::now()));
    }

    /// Makes the next read drop the pages, whatever the attributes say.
    pub fn doubt(&self, inode: InodeId) {
        self.0.lock().files.entry(inode).and_modify(|file| file.version = None);
    }

    /// The size in these attributes, or that of a later version which a concurrent request has brought.
    pub fn latest_size(&self, asked: Asked, attributes: &Attributes) -> u64 {
        let later = self.0.lock().files.get(&attributes.inode).and_then(|file| file.overtaking(asked, attributes));
        later.map_or(attributes.size, |version| version.size)
    }

    /// Records a `SETATTR` reply, which the kernel never ignores.
    pub fn resized(&self, inode: InodeId, size: u64) {
        self.0.lock().files.entry(inode).and_modify(|file| file.size_max = size);
    }

    /// Replies now, or queues the reply. Returns whether the caller must start a thread for [`Self::work`].
    ///
    /// `current` means that a lease covers the file's pages and none is stale.
    pub fn reply(&self, asked: Asked, attributes: Attributes, current: bool, tell: Tell) -> bool {
        let mut table = self.0.lock();
        let reads = table.reads(asked);
        if let Some(file) = table.files.get_mut(&attributes.inode) {
            let is_free = file.queue.is_none() && file.awaited.is_none() && !file.working.is_locked();
            if is_free && current && attributes.size <= file.size_max {
                file.size_max = attributes.size;
                file.version = Some(Version::of(&attributes));
                file.permissions = Some(permissions(&attributes));
            } else if is_free && file.plan(asked, reads, &attributes) == Step::Nothing {
                file.replies(asked, &attributes, Step::Nothing);
            } else {
                let starts = file.queue.is_none();
                file.queue.get_or_insert_default().push_back((asked, attributes, tell));
                return starts;
            }
        }
        drop(table);
        tell(attributes);
        false
    }

    /// Answers a file's queued requests. `refresh` drops the pages, and raises the size if it gets one. Blocks.
    pub fn work(&self, inode: InodeId, refresh: impl Fn(Option<u64>)) {
        while let Some((asked, attributes, tell)) = self.next(inode) {
            let working = self.with(inode, |file| file.working.clone());
            let _working = working.lock();
            let awaited = self.with(inode, |file| file.awaited.take());
            if let Some(reply) = awaited
                && reply.thread != asked.thread
            {
                reply.wait();
            }
            let reads = self.0.lock().reads(asked);
            let mut step = self.with(inode, |file| file.plan(asked, reads, &attributes));
            if step == Step::Cut && Callers::host().is_in(asked.thread, SystemCall::Seek) == Ok(true) {
                // It reads no page, and needs the reply.
                step = Step::Nothing;
            }
            if step == Step::Cut {
                // Let their reads end: a short one that the drop overtakes would be padded with zeros.
                let rivals: Vec<Delivery> = self.with(inode, |file| file.rivals(asked).collect());
                for reply in rivals {
                    reply.wait();
                }
            }
            if matches!(step, Step::Refresh | Step::Cut) {
                // Raising the size, even in vain, would make the kernel ignore the short reads that follow the drop.
                refresh((step == Step::Refresh).then_some(attributes.size));
            }
            self.with(inode, |file| file.replies(asked, &attributes, step));
            tell(attributes);
            if matches!(step, Step::Trust | Step::Cut) {
                self.with(inode, |file| file.awaited = Some(Delivery::to(asked.thread)));
            }
        }
    }

    /// Runs `notify` for a file that now has `size` bytes, when it overtakes no reply or short read that a reader depends
    /// on. Blocks.
    pub fn between_replies(&self, inode: InodeId, size: u64, notify: impl FnOnce()) {
        let working = self.0.lock().files.get(&inode).map(|file| file.working.clone());
        let Some(working) = working else { return notify() };
        let _working = working.lock();
        let mut replies: Vec<Delivery> = Vec::new();
        if let Some(file) = self.0.lock().files.get_mut(&inode) {
            replies.extend(file.awaited.take());
            if size < file.size_max {
                replies.extend(file.rivals(Asked::by(WRITER, None)));
            }
        }
        for reply in replies {
            reply.wait();
        }
        notify();
        self.writes(inode);
        self.0.lock().files.entry(inode).and_modify(|file| file.dropped = Instant::now());
    }

    /// Runs `work` while no request for the file's attributes is answered. Blocks.
    pub fn without_replies(&self, inode: InodeId, work: impl FnOnce()) {
        let working = self.0.lock().files.get(&inode).map(|file| file.working.clone());
        let _working = working.as_ref().map(|working| working.lock());
        work();
    }

    fn next(&self, inode: InodeId) -> Option<(Asked, Attributes, Tell)> {
        let mut table = self.0.lock();
        let queue = &mut table.files.get_mut(&inode)?.queue;
        let next = queue.as_mut()?.pop_front();
        if next.is_none() {
            *queue = None;
            table.remove_if_unused(inode);
        }
        next
    }

    fn with<T>(&self, inode: InodeId, change: impl FnOnce(&mut File) -> T) -> T {
        change(self.0.lock().files.get_mut(&inode).expect("a file stays while it has a queue"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attrs::deleted_file;

    fn file(size: u64, seconds: i64) -> Attributes {
        Attributes { size, links: 1, ..deleted_file(InodeId(7), Timestamp { seconds, nanos: 0 }) }
    }

    #[test]
    fn an_overtaken_reply_keeps_the_size_that_a_reader_has_got() {
        let readers = Readers::default();
        readers.opened(1, InodeId(7), Some(&file(100, 1)));
        let early = Asked::by(10, None);
        assert!(readers.reply(Asked::by(11, Some(1)), file(300, 3), false, Box::new(drop)));
        readers.work(InodeId(7), |_| ());
        assert_eq!(readers.latest_size(early, &file(200, 2)), 300);
        assert_eq!(readers.latest_size(early, &file(50, 4)), 50, "a later truncation counts");
    }
}

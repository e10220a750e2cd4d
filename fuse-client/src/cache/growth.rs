//! Updates the kernel's size and pages of an open file that another host has changed.
//!
//! The kernel takes the position after an append, and the end of a copy or of an asynchronous read, from its own size.
//! `splice` also uses its pages, and none of them sends a request first. `FUSE_NOTIFY_STORE` raises the size, and `ends`
//! has a short read lower it. The notification has two side effects:
//!
//! | the kernel then | so the mount |
//! | --- | --- |
//! | takes the zeros at the end of a cached last page for data | drops the pages first |
//! | ignores the attribute replies in flight | lets those pass first, and raises the size for one that it overtook |

use super::delivery::{APPLY_TIME_MAX, Delivery, POLL};
use super::inodes::Known;
use super::padding::Padding;
use super::pages::{Pages, Permissions, permissions};
use super::readers::Readers;
use crate::device::KernelCache;
use foldhash::HashMap;
use holdfast_client::GrownFile;
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long an announcement waits for the requests in flight. An estimate of a few round trips.
const REQUESTS_WAIT_MAX: Duration = Duration::from_millis(20);

struct File {
    descriptors: u32,
    /// One of its descriptors may have been opened for writing.
    is_written: bool,
    /// The mode and owner in the last attribute reply.
    permissions: Option<Permissions>,
    /// The last reply that changed those, until it is known to be applied.
    new_permissions: Option<Delivery>,
    /// The size in the last attribute reply, and when that was sent.
    replied: Option<SentSize>,
    /// The size of the last notification, and when the last one was sent that no reply caused.
    raised: Option<SentSize>,
    /// When the last reply to a program's `SETATTR` was sent.
    resized: Option<Instant>,
    /// A size that a notification has given the kernel, or any lower one that a reply has had since.
    floor: u64,
}

/// A size that the kernel was told, and when.
#[derive(Clone, Copy)]
struct SentSize {
    size: u64,
    at: Instant,
}

/// A size that was sent so lately that its message and another may overtake each other.
fn if_recent(sent: Option<SentSize>) -> Option<u64> {
    sent.filter(|sent| sent.at.elapsed() < APPLY_TIME_MAX).map(|sent| sent.size)
}

/// Why the mount raises a size.
#[derive(Clone, Copy)]
pub enum Cause {
    /// Another host has extended the file.
    Growth,
    /// The kernel may ignore the attribute reply that has the size.
    Reply,
}

#[derive(Default)]
struct Table {
    files: HashMap<InodeId, File>,
    handles: HashMap<u64, InodeId>,
}

/// The open files, with the latest messages that carried their sizes.
#[derive(Default)]
pub struct Growth(Mutex<Table>);

impl Growth {
    /// Records a descriptor. One that the previous worker opened comes without attributes.
    pub fn opened(&self, handle: u64, inode: InodeId, file: Option<&Attributes>) {
        let mut table = self.0.lock();
        table.handles.insert(handle, inode);
        let permissions = file.map(permissions);
        let new = File {
            descriptors: 0,
            is_written: false,
            permissions,
            new_permissions: None,
            replied: None,
            raised: None,
            resized: None,
            floor: 0,
        };
        table.files.entry(inode).or_insert(new).descriptors += 1;
    }

    /// Records that a descriptor was closed.
    pub fn closed(&self, handle: u64) {
        let mut table = self.0.lock();
        let Some(inode) = table.handles.remove(&handle) else { return };
        let Some(file) = table.files.get_mut(&inode) else { return };
        file.descriptors -= 1;
        if file.descriptors == 0 {
            table.files.remove(&inode);
        }
    }

    /// Records that an open file has a descriptor that may write.
    pub fn set_written(&self, inode: InodeId) {
        self.0.lock().files.entry(inode).and_modify(|file| file.is_written = true);
    }

    /// Whether it has had one since it was last closed.
    pub fn is_written(&self, inode: InodeId) -> bool {
        self.0.lock().files.get(&inode).is_some_and(|file| file.is_written)
    }

    /// Whether a file has a descriptor.
    pub fn has(&self, inode: InodeId) -> bool {
        self.0.lock().files.contains_key(&inode)
    }

    /// Records attributes that are about to be sent to a thread. Returns whether the caller must raise the size first,
    /// because the notification of a lower size may have overtaken the request. That would hide new permissions.
    pub fn replies(&self, attributes: &Attributes, thread: u32) -> bool {
        let mut table = self.0.lock();
        let Some(file) = table.files.get_mut(&attributes.inode) else { return false };
        file.floor = file.floor.min(attributes.size);
        file.replied = Some(SentSize { size: attributes.size, at: Instant::now() });
        if file.permissions.replace(permissions(attributes)) != file.permissions {
            file.new_permissions = Some(Delivery::to(thread));
            return false;
        }
        if_recent(file.raised).is_some_and(|raised| raised < attributes.size)
    }

    /// Records the size in a reply to `SETATTR`, which replaces the kernel's. It also outdates all sizes that the mount has
    /// learned, unless it `is_echo`: that size may be from before the latest announcement.
    pub fn resized(&self, inode: InodeId, is_echo: bool) {
        if let Some(file) = self.0.lock().files.get_mut(&inode) {
            file.replied = None;
            file.raised = None;
            file.floor = 0;
            if !is_echo {
                file.resized = Some(Instant::now());
            }
        }
    }

    /// Whether the kernel may have yet to apply the reply to a program's `SETATTR`, which would undo a notification.
    pub fn is_being_resized(&self, inode: InodeId) -> bool {
        self.0.lock().files.get(&inode).and_then(|file| file.resized).is_some_and(|at| at.elapsed() < APPLY_TIME_MAX)
    }

    /// Records that the kernel may lower its size to this.
    pub fn may_fall(&self, inode: InodeId, size: u64) {
        self.0.lock().files.entry(inode).and_modify(|file| file.floor = file.floor.min(size));
    }

    /// Whether the kernel's size of a file may be less than the announced one.
    pub fn may_be_short(&self, known: &Known, GrownFile { inode, size }: GrownFile) -> bool {
        known.kernel_size(inode).may_be_below(size)
            && self.0.lock().files.get(&inode).is_none_or(|file| file.floor < size)
    }

    fn take_new_permissions(&self, inode: InodeId) -> Option<Delivery> {
        self.0.lock().files.get_mut(&inode)?.new_permissions.take()
    }

    /// Records a notification, and returns its size. That includes the size in a reply that it may overtake. Returns
    /// `None` if a truncation may have outdated the size since it was `learned`.
    fn raises(&self, inode: InodeId, size: u64, learned: Instant, cause: Cause) -> Option<u64> {
        let mut table = self.0.lock();
        let Some(file) = table.files.get_mut(&inode) else { return Some(size) };
        if file.resized.is_some_and(|resized| resized > learned) {
            return None;
        }
        let size = size.max(if_recent(file.replied).unwrap_or(0));
        file.floor = size;
        file.raised = match cause {
            Cause::Growth => Some(SentSize { size, at: Instant::now() }),
            // Otherwise a program that writes and calls `fstat` by turns would cause notifications for ever.
            Cause::Reply => file.raised.map(|raised| SentSize { size, ..raised }),
        };
        Some(size)
    }
}

/// The kernel, and the records that a change of its sizes concerns. The methods may block in the kernel.
pub struct Raiser<'a> {
    pub kernel: &'a dyn KernelCache,
    pub growth: &'a Growth,
    pub known: &'a Known,
    pub pages: &'a Pages,
    pub padding: &'a Padding,
    pub readers: &'a Readers,
    /// When the mount learned the sizes.
    pub learned: Instant,
}

impl Raiser<'_> {
    /// Drops the pages of the files that the leader has announced, and gives the kernel their sizes.
    pub fn announce(&self, files: &[GrownFile]) {
        let deadline = Instant::now() + REQUESTS_WAIT_MAX;
        for file in files {
            self.await_requests(file.inode, deadline);
            self.readers.between_replies(file.inode, file.size, || {
                if self.growth.may_be_short(self.known, *file) {
                    self.raise(file.inode, file.size, Cause::Growth);
                } else {
                    // Raising the size, even in vain, would make the kernel ignore the short reads that follow the drop.
                    self.drop_cached(file.inode);
                }
            });
        }
    }

    /// Drops the pages of files. That makes the kernel ignore the attribute replies in flight, so their sizes are
    /// raised afterwards.
    pub fn drop_pages(&self, files: &[InodeId]) {
        let deadline = Instant::now() + REQUESTS_WAIT_MAX;
        for inode in files {
            self.await_requests(*inode, deadline);
            self.raise(*inode, 0, Cause::Growth);
        }
    }

    /// Waits until the file has no request or drop in flight, or until the deadline.
    fn await_requests(&self, inode: InodeId, deadline: Instant) {
        while self.pages.is_busy(inode) && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
    }

    /// Drops any pages of a file, once the kernel has its new permissions.
    fn drop_cached(&self, inode: InodeId) {
        if let Some(reply) = self.growth.take_new_permissions(inode) {
            reply.wait();
        }
        self.padding.drop_pages(inode, || {
            if self.pages.may_have(inode) {
                self.drop_all(inode);
            }
        });
    }

    fn drop_all(&self, inode: InodeId) {
        self.pages.begin_drop(inode);
        self.kernel.forget_inode(inode);
        self.pages.dropped(inode);
    }

    /// Drops the pages of a file before a reply with its attributes, and raises the size if there is one.
    pub fn refresh(&self, inode: InodeId, size: Option<u64>) {
        self.padding.drop_pages(inode, || self.drop_all(inode));
        if let Some(size) = size {
            self.send_size(inode, size);
        }
    }

    fn send_size(&self, inode: InodeId, size: u64) {
        self.padding.change_size(inode, |size_max| {
            if size > size_max {
                self.growth.may_fall(inode, size_max);
            }
            let size = size.min(size_max);
            self.known.size_may_rise(inode, size);
            self.readers.extends(inode, size);
            self.kernel.raise_size(inode, size);
        });
    }

    /// Raises the kernel's size of a file to at least `size`.
    pub fn raise(&self, inode: InodeId, size: u64, cause: Cause) {
        self.drop_cached(inode);
        let Some(size) = self.growth.raises(inode, size, self.learned, cause) else { return };
        self.readers.writes(inode);
        self.send_size(inode, size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attrs::deleted_file;
    use holdfast_types::{Generation, Timestamp};

    const A: InodeId = InodeId(7);

    #[derive(Debug, PartialEq)]
    enum Sent {
        Drop,
        Raise(u64),
    }

    #[derive(Default)]
    struct Kernel(Mutex<Vec<Sent>>);

    impl KernelCache for Kernel {
        fn forget_inode(&self, _inode: InodeId) {
            self.0.lock().push(Sent::Drop);
        }

        fn forget_attributes(&self, _inode: InodeId) -> bool {
            true
        }

        fn raise_size(&self, _inode: InodeId, size: u64) {
            self.0.lock().push(Sent::Raise(size));
        }

        fn forget_name(&self, _parent: InodeId, _name: &[u8]) {}
    }

    fn file(size: u64, mode: u16) -> Attributes {
        Attributes { size, mode, links: 1, generation: Generation(1), ..deleted_file(A, Timestamp::default()) }
    }

    fn announce(growth: &Growth, pages: &Pages, size: u64) -> Vec<Sent> {
        let (kernel, readers) = (Kernel::default(), Readers::default());
        let raiser = Raiser {
            kernel: &kernel,
            growth,
            known: &Known::default(),
            pages,
            padding: &Padding::default(),
            readers: &readers,
            learned: Instant::now(),
        };
        raiser.announce(&[GrownFile { inode: A, size }]);
        std::mem::take(&mut kernel.0.lock())
    }

    #[test]
    fn the_size_never_rises_above_a_cached_last_page() {
        let (growth, pages) = (Growth::default(), Pages::default());
        assert_eq!(announce(&growth, &pages, 10), [Sent::Raise(10)]);
        pages.request_begins(A, Some(4096));
        pages.request_ended(A);
        assert_eq!(announce(&growth, &pages, 30), [Sent::Drop, Sent::Raise(30)]);
        assert_eq!(announce(&growth, &pages, 40), [Sent::Raise(40)]);
    }

    #[test]
    fn a_truncation_drops_the_pages_and_raises_nothing() {
        let (growth, pages) = (Growth::default(), Pages::default());
        growth.opened(1, A, Some(&file(0, 0o644)));
        assert_eq!(announce(&growth, &pages, 30), [Sent::Raise(30)]);
        pages.opened(A);
        assert_eq!(announce(&growth, &pages, 10), [Sent::Drop]);
        growth.may_fall(A, 10);
        assert_eq!(announce(&growth, &pages, 20), [Sent::Raise(20)]);
    }

    #[test]
    fn a_notification_does_not_hide_the_larger_size_in_a_reply() {
        let (growth, pages) = (Growth::default(), Pages::default());
        growth.opened(1, A, Some(&file(0, 0o644)));
        assert!(!growth.replies(&file(20, 0o644), 0));
        assert_eq!(announce(&growth, &pages, 10), [Sent::Raise(20)], "the reply may not be applied yet");
        assert!(growth.replies(&file(30, 0o644), 0), "the request may be older than the notification");
        assert!(!growth.replies(&file(40, 0o600), 0), "the kernel must apply the new mode");
        growth.closed(1);
        assert!(!growth.has(A));
    }

    #[test]
    fn a_notification_for_a_reply_causes_no_further_ones() {
        let growth = Growth::default();
        growth.opened(1, A, Some(&file(0, 0o644)));
        let long_ago = Instant::now().checked_sub(APPLY_TIME_MAX).expect("the clock has run that long");
        growth.0.lock().files.get_mut(&A).expect("open").raised = Some(SentSize { size: 10, at: long_ago });
        assert_eq!(growth.raises(A, 20, Instant::now(), Cause::Reply), Some(20));
        assert!(!growth.replies(&file(30, 0o644), 0));
    }

    #[test]
    fn a_size_from_before_a_truncation_is_not_raised() {
        let growth = Growth::default();
        growth.opened(1, A, Some(&file(0, 0o644)));
        let before = Instant::now().checked_sub(POLL).expect("the clock has run that long");
        growth.resized(A, true);
        assert_eq!(growth.raises(A, 1000, before, Cause::Growth), Some(1000), "an echo truncates nothing");
        growth.resized(A, false);
        assert_eq!(growth.raises(A, 1000, before, Cause::Growth), None);
        assert_eq!(growth.raises(A, 10, Instant::now(), Cause::Growth), Some(10));
    }
}

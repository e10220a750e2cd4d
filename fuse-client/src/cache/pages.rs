//! Tracks which files may have pages in the kernel's cache, whether those are valid, and when to drop them.
//!
//! ```text
//! none ──filled under a lease──▶ leased ──recalled──▶ stale ──due, no request in flight──▶ being dropped ──▶ none
//!   └────filled without one────────────────────────────▲
//! ```
//! When all leases end at once, the client may *suspend* pages instead. They are in doubt like stale ones, but stay until
//! it has asked whether the file has changed.
//!
//! Invariants:
//! * A file is recorded before its lease is checked and before its pages are filled, so no recall misses it.
//! * No drop begins while pages are being filled. It would wait uninterruptibly in the kernel for the cluster.
//! * No drop begins while attributes are being sent. The kernel would then ignore them, including the size. It compares
//!   them and drops pages itself.
//! * The last two rules do not bind the drops on which a reply depends (`readers`, [`Pages::hides_change`]).

use foldhash::{HashMap, HashSet};
use holdfast_client::PageState;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::Attributes;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long pages without a lease are kept, since a mapping needs them. Equal to the time for which the metadata
/// service grants no lease after a recall.
const UNLEASED: Duration = Duration::from_secs(1);
/// An estimate of how long it takes until the caller is scheduled and the kernel has applied a reply.
const TAKEN_UP: Duration = Duration::from_millis(100);

/// The size and mtime last sent, which the kernel compares to detect a change. Also the time at which they were first
/// sent.
#[derive(Clone, Copy)]
struct Told {
    size: u64,
    mtime: Timestamp,
    at: Instant,
    /// The ctime, mode and owner last sent.
    ctime: Timestamp,
    permissions: Permissions,
}

impl Told {
    /// Whether the kernel sees no change of the data in these attributes.
    fn looks_unchanged(&self, file: &Attributes) -> bool {
        self.size == file.size && self.mtime == file.mtime
    }
}

/// What a permission check reads of a reply. A drop before the reply would make the kernel ignore a change of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    mode: u16,
    uid: u32,
    gid: u32,
}

pub fn permissions(file: &Attributes) -> Permissions {
    Permissions { mode: file.mode, uid: file.uid, gid: file.gid }
}

#[derive(Default)]
struct File {
    /// The file may have pages, apart from those being dropped.
    filled: bool,
    /// No page was filled at or above this offset, apart from those that are being dropped.
    filled_to: u64,
    /// Drops in progress.
    dropping: u32,
    /// In-flight requests that fill pages or fetch attributes.
    requests: u32,
    told: Option<Told>,
    /// The round in which the client has suspended the pages.
    suspended: Option<u64>,
    /// The pages are stale after a suspension. A fenced writer may have changed them and not even the ctime.
    may_hide_change: bool,
}

#[derive(Default)]
struct Table {
    files: HashMap<InodeId, File>,
    /// The files with stale pages, and when to drop them.
    stale: HashMap<InodeId, Instant>,
}

impl Table {
    fn in_doubt(&self, inode: InodeId) -> bool {
        self.stale.contains_key(&inode)
            || self.files.get(&inode).is_some_and(|file| file.dropping > 0 || file.suspended.is_some())
    }

    fn make_stale(&mut self, inode: InodeId, due: Instant) {
        if self.files.get(&inode).is_some_and(|file| file.filled) {
            self.stale.entry(inode).and_modify(|earlier| *earlier = due.min(*earlier)).or_insert(due);
        }
    }

    fn begin_drop(&mut self, inode: InodeId) {
        self.stale.remove(&inode);
        let file = self.files.entry(inode).or_default();
        file.filled = false;
        file.dropping += 1;
    }

    /// Begins a drop of stale pages, unless the file is in use.
    fn begin_drop_if_idle(&mut self, inode: InodeId, now: Instant) -> bool {
        let is_idle =
            |file: &File| file.dropping + file.requests == 0 && file.told.is_none_or(|told| now >= told.at + TAKEN_UP);
        let begins = self.stale.contains_key(&inode) && self.files.get(&inode).is_some_and(is_idle);
        if begins {
            self.begin_drop(inode);
        }
        begins
    }
}

/// The page state of all files. A caller that is told to drop pages must call [`Pages::dropped`] afterwards.
#[derive(Default)]
pub struct Pages(Mutex<Table>);

impl Pages {
    /// Records an open that may cache pages. Returns whether the file's existing pages are tracked and valid.
    pub fn opened(&self, inode: InodeId) -> bool {
        let mut table = self.0.lock();
        std::mem::replace(&mut table.files.entry(inode).or_default().filled, true) && !table.in_doubt(inode)
    }

    /// Records that the previous worker may have filled any page of a file.
    pub fn inherited(&self, inode: InodeId) {
        let mut table = self.0.lock();
        let file = table.files.entry(inode).or_default();
        file.filled = true;
        file.filled_to = u64::MAX;
    }

    /// Records a direct write from `start` to `end`. Returns whether the caller must drop pages with the old data.
    pub fn bypassed(&self, inode: InodeId, start: u64, end: u64) -> bool {
        let mut table = self.0.lock();
        let Some(file) = table.files.get_mut(&inode).filter(|file| start < file.filled_to) else { return false };
        if end >= file.filled_to {
            file.filled_to = start;
        }
        true
    }

    /// Registers a request that fills pages up to `fills_to`, or fetches the attributes of a file that may have pages.
    pub fn request_begins(&self, inode: InodeId, fills_to: Option<u64>) {
        let mut table = self.0.lock();
        let file = table.files.entry(inode).or_default();
        file.filled |= fills_to.is_some();
        file.filled_to = file.filled_to.max(fills_to.unwrap_or(0));
        file.requests += 1;
    }

    /// Registers that the request was answered.
    pub fn request_ended(&self, inode: InodeId) {
        // The inode may have been forgotten and recorded again meanwhile.
        self.0.lock().files.entry(inode).and_modify(|file| file.requests = file.requests.saturating_sub(1));
    }

    /// Whether a file has ever had pages.
    pub fn knows(&self, inode: InodeId) -> bool {
        self.0.lock().files.contains_key(&inode)
    }

    /// Whether a file may have pages now.
    pub fn may_have(&self, inode: InodeId) -> bool {
        self.0.lock().files.get(&inode).is_some_and(|file| file.filled || file.dropping > 0)
    }

    /// Whether a request that fills pages or fetches attributes is in flight, or a drop.
    pub fn is_busy(&self, inode: InodeId) -> bool {
        self.0.lock().files.get(&inode).is_some_and(|file| file.requests + file.dropping > 0)
    }

    /// All files that have ever had pages.
    pub fn all(&self) -> Vec<InodeId> {
        self.0.lock().files.keys().copied().collect()
    }

    /// Whether a file may have stale pages.
    pub fn in_doubt(&self, inode: InodeId) -> bool {
        self.0.lock().in_doubt(inode)
    }

    /// Whether a file has stale pages that no thread is dropping yet.
    pub fn is_stale(&self, inode: InodeId) -> bool {
        self.0.lock().stale.contains_key(&inode)
    }

    /// Whether stale pages would survive these attributes, because a writer has put the size and mtime back.
    pub fn hides_change(&self, attributes: &Attributes) -> bool {
        let table = self.0.lock();
        let Some(file) = table.files.get(&attributes.inode) else { return false };
        let hides = |told: Told| {
            (told.ctime != attributes.ctime || file.may_hide_change)
                && told.looks_unchanged(attributes)
                && told.permissions == permissions(attributes)
        };
        file.told.is_some_and(hides) && table.in_doubt(attributes.inode)
    }

    /// Whether other permissions were sent last for a file that has had pages.
    pub fn has_new_permissions(&self, attributes: &Attributes) -> bool {
        let told = self.0.lock().files.get(&attributes.inode).and_then(|file| file.told);
        told.is_some_and(|told| told.permissions != permissions(attributes))
    }

    /// Records a drop that cannot wait until the file is idle.
    pub fn begin_drop(&self, inode: InodeId) {
        self.0.lock().begin_drop(inode);
    }

    /// Records attributes that are about to be sent. Returns whether the file may have stale pages.
    pub fn told(&self, attributes: &Attributes, now: Instant) -> bool {
        let mut table = self.0.lock();
        let Some(file) = table.files.get_mut(&attributes.inode) else { return false };
        let at = file.told.filter(|told| told.looks_unchanged(attributes)).map_or(now, |told| told.at);
        let Attributes { size, mtime, ctime, .. } = *attributes;
        file.told = Some(Told { size, mtime, at, ctime, permissions: permissions(attributes) });
        table.in_doubt(attributes.inode)
    }

    /// Schedules a drop of pages that no lease covers, since no recall will come for them.
    pub fn unleased(&self, inode: InodeId, now: Instant) {
        self.0.lock().make_stale(inode, now + UNLEASED);
    }

    /// Records a recall. Returns whether the caller must drop the pages now; otherwise they become due.
    pub fn recalled(&self, inode: InodeId, now: Instant) -> bool {
        let mut table = self.0.lock();
        table.make_stale(inode, now);
        table.begin_drop_if_idle(inode, now)
    }

    /// Follows the client's suspension of a file's pages, or its verdict.
    pub fn set_state(&self, inode: InodeId, state: PageState, now: Instant) {
        let mut table = self.0.lock();
        let Some(file) = table.files.get_mut(&inode) else { return };
        match state {
            PageState::Suspended(round) => file.suspended = file.suspended.max(Some(round)),
            PageState::Current(round) => file.suspended = file.suspended.filter(|latest| *latest > round),
            PageState::Stale => {
                file.may_hide_change |= file.suspended.take().is_some() && (file.filled || file.dropping > 0);
                table.make_stale(inode, now);
            }
        }
    }

    /// Whether any file has stale pages that no thread is dropping yet.
    pub fn has_stale(&self) -> bool {
        !self.0.lock().stale.is_empty()
    }

    /// Files whose pages are to be dropped now.
    pub fn due(&self, now: Instant) -> Vec<InodeId> {
        let mut table = self.0.lock();
        let mut due: Vec<InodeId> =
            table.stale.iter().filter(|(_, due)| **due <= now).map(|(inode, _)| *inode).collect();
        due.retain(|inode| table.begin_drop_if_idle(*inode, now));
        due
    }

    /// Records a finished drop.
    pub fn dropped(&self, inode: InodeId) {
        let mut table = self.0.lock();
        let is_stale = table.stale.contains_key(&inode);
        let Some(file) = table.files.get_mut(&inode) else { return };
        file.dropping = file.dropping.saturating_sub(1);
        file.may_hide_change &= is_stale || file.dropping > 0;
    }

    /// Takes the files that may have pages, except the `kept`. The caller drops those before another host may write.
    pub fn take_all(&self, kept: &HashSet<InodeId>) -> Vec<InodeId> {
        let mut table = self.0.lock();
        let files = table.files.iter_mut().filter(|(inode, _)| !kept.contains(inode));
        files.filter_map(|(inode, file)| std::mem::take(&mut file.filled).then_some(*inode)).collect()
    }

    /// Removes an inode that the kernel has forgotten.
    pub fn forgotten(&self, inode: InodeId) {
        let mut table = self.0.lock();
        table.stale.remove(&inode);
        table.files.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);

    #[test]
    fn recalled_pages_are_not_kept_until_they_are_dropped() {
        let (pages, now) = (Pages::default(), Instant::now());
        assert!(!pages.recalled(A, now) && !pages.opened(A), "an earlier process may have filled some");
        assert!(pages.opened(A));
        assert!(pages.recalled(A, now) && !pages.opened(A) && !pages.opened(A));
        assert!(!pages.recalled(A, now) && pages.due(now).is_empty(), "one thread at a time");
        pages.dropped(A);
        assert_eq!(pages.due(now), [A], "filled behind that thread");
        pages.dropped(A);
        assert!(!pages.recalled(A, now));
    }

    #[test]
    fn a_verdict_ends_neither_a_later_suspension_nor_a_recall() {
        let (pages, now) = (Pages::default(), Instant::now());
        pages.opened(A);
        pages.set_state(A, PageState::Suspended(2), now);
        pages.set_state(A, PageState::Current(1), now);
        assert!(!pages.opened(A) && pages.due(now + UNLEASED).is_empty());
        pages.set_state(A, PageState::Current(2), now);
        assert!(pages.opened(A));
        pages.set_state(A, PageState::Suspended(3), now);
        assert!(pages.recalled(A, now));
        pages.set_state(A, PageState::Current(3), now);
        assert!(!pages.opened(A));
    }

    #[test]
    fn a_direct_write_drops_pages_only_where_some_were_filled() {
        let pages = Pages::default();
        pages.opened(A);
        assert!(!pages.bypassed(A, 0, 100), "nothing was read");
        pages.request_begins(A, Some(8192));
        assert!(!pages.bypassed(A, 8192, 9000));
        assert!(pages.bypassed(A, 0, 100) && pages.bypassed(A, 5000, 5100), "pages above the first write stay");
        assert!(pages.bypassed(A, 5100, u64::MAX), "an append");
        assert!(!pages.bypassed(A, 5200, u64::MAX), "the last page was not read again");
    }

    #[test]
    fn unleased_pages_expire_by_age_unless_being_filled() {
        let (pages, now) = (Pages::default(), Instant::now());
        for later in [Duration::ZERO, UNLEASED / 2] {
            pages.request_begins(A, Some(4096));
            pages.unleased(A, now + later);
            assert!(pages.due(now + UNLEASED).is_empty());
            pages.request_ended(A);
            assert!(pages.due(now + later).is_empty());
        }
        assert_eq!(pages.due(now + UNLEASED), [A]);
    }
}

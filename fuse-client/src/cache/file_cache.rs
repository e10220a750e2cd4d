//! Orders replies with the drops of a file's pages and the changes of its size in the kernel. `pages`, `readers`,
//! `growth`, `ends` and `padding` hold the records.
//!
//! Pages and sizes have one owner, because each affects the other: a larger size exposes the zeros at the end of a cached
//! page, and a drop makes the kernel ignore the sizes in flight.

use super::attribute_cache::AttributeCache;
use super::awaited_pages::AwaitedPages;
use super::delivery::{Delivery, POLL};
use super::ends::{Ends, PageRead};
use super::growth::{Cause, Growth, Raiser};
use super::link::KernelLink;
use super::lowering::Lowering;
use super::padding::{Padding, Round};
use super::pages::Pages;
use super::readers::{Asked, Readers};
use super::size::KernelSize;
use crate::device::KernelCache;
use crate::errand::Errand;
use crate::volume::Volume;
use foldhash::HashSet;
use holdfast_client::{Expired, GrownFile, PageLease, PageState};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How much longer pages without a lease stay while the kernel has yet to find a file's end. By eye: the time of a copy.
const CUT_GRACE: Duration = Duration::from_secs(60);

/// How long an announcement waits for an echo. The leader holds the writer's reply for 500 ms.
const ECHO_WAIT_MAX: Duration = Duration::from_millis(400);

/// The pages and sizes of files that the kernel caches.
pub struct FileCache {
    link: Arc<KernelLink>,
    gone_stale: Arc<Notify>,
    attributes: Arc<AttributeCache>,
    pages: Pages,
    readers: Readers,
    growth: Growth,
    ends: Ends,
    padding: Padding,
    awaited_pages: AwaitedPages,
    lowering: Mutex<Lowering>,
    /// The file of the running echo, with a number for that echo.
    echoed: Mutex<(u64, Option<InodeId>)>,
    /// The calls of the running echo that set a size, for which short reads wait. `None` between echoes.
    echo_calls: Mutex<Option<Vec<(InodeId, Errand)>>>,
}

/// Guard for an in-flight request, which defers background drops of the file's pages.
pub struct Busy(Arc<FileCache>, InodeId);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.pages.request_ended(self.1);
    }
}

/// Guard for an in-flight read into the page cache.
pub struct Reading {
    busy: Busy,
    read: PageRead,
    length: u64,
    round: Round,
}

/// A read into the page cache that has found the file's end. No size above that end is sent while this exists.
pub struct ShortRead {
    cache: Arc<FileCache>,
    pub inode: InodeId,
    pub end: u64,
    round: Round,
    /// The changes of the kernel's size that were on their way.
    pub changes: Vec<Errand>,
}

impl ShortRead {
    /// Makes the kernel ignore the replies that are on their way, and sends no larger size in a later one without a drop.
    pub fn void_replies(&self) {
        self.cache.readers.limit(self.inode, self.end);
        self.cache.readers.writes(self.inode);
        self.cache.attributes.invalidate(self.inode);
    }

    /// The read is about to be answered.
    pub fn answer(self) {
        self.cache.padding.end_short_read(self.inode, self.end, Some(self.round));
    }

    /// The read starts again. The kernel has shown this size.
    pub fn give_up(self, kernel_size: u64) {
        self.cache.padding.end_short_read(self.inode, self.end, None);
        self.cache.readers.extends(self.inode, kernel_size);
    }
}

impl Reading {
    /// Records that the file ends after `length` bytes of the read.
    pub fn find_end(&self, length: u64) -> ShortRead {
        let (cache, inode, end) = (self.busy.0.clone(), self.read.inode, self.read.offset + length);
        let changes = cache.padding.begin_short_read(inode, end);
        ShortRead { cache, inode, end, round: self.round, changes }
    }

    /// Calls `answer` to send `length` bytes to a thread. The kernel lowers its size to the end of a short read.
    pub fn finish(self, length: u64, thread: u32, answer: impl FnOnce() + Send + 'static) {
        let cache = &self.busy.0;
        if length == self.length {
            return answer();
        }
        cache.attributes.known().told_size(self.read.inode, self.read.offset + length);
        cache.growth.may_fall(self.read.inode, self.read.offset + length);
        if cache.link.writes_back() || (length > 0 && !cache.ends.is_cut(self.read.inode)) {
            return answer();
        }
        crate::pool::run(move || {
            let ends = &self.busy.0.ends;
            if length == 0 {
                ends.await_lower_reads(self.read)
            } else {
                ends.settle(self.read.inode)
            }
            answer();
            // The reply for a single page takes effect only when its caller runs.
            let reply = Delivery::to(thread);
            while ends.has_higher_reads(self.read) && !reply.is_applied() {
                std::thread::sleep(POLL);
            }
            drop(self);
        });
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.busy.0.ends.end(self.read);
    }
}

impl FileCache {
    pub(super) fn new(link: Arc<KernelLink>, gone_stale: Arc<Notify>, attributes: Arc<AttributeCache>) -> Self {
        Self {
            link,
            gone_stale,
            attributes,
            pages: Pages::default(),
            readers: Readers::default(),
            growth: Growth::default(),
            ends: Ends::default(),
            padding: Padding::default(),
            awaited_pages: AwaitedPages::default(),
            lowering: Mutex::new(Lowering::at_start()),
            echoed: Mutex::default(),
            echo_calls: Mutex::default(),
        }
    }

    // ---- descriptors ----

    /// Takes over the previous worker's open files, given as handle and inode.
    pub(super) fn take_over(&self, open: impl Iterator<Item = (u64, InodeId)>) {
        for (handle, inode) in open {
            self.pages.inherited(inode);
            self.readers.opened(handle, inode, None);
            self.growth.opened(handle, inode, None);
            self.growth.set_written(inode);
        }
    }

    /// Whether a file has ever had pages.
    pub(super) fn has_had_pages(&self, inode: InodeId) -> bool {
        self.pages.knows(inode)
    }

    /// Records an open that may cache pages. Returns whether the file's existing pages are tracked and valid.
    pub(super) fn open_pages(&self, inode: InodeId) -> bool {
        self.pages.opened(inode)
    }

    /// Records a new descriptor. `reads_pages`: its reads use the page cache.
    pub(super) fn opened(&self, handle: u64, file: &Attributes, reads_pages: bool, writes: bool) {
        if reads_pages {
            self.readers.opened(handle, file.inode, Some(file));
        }
        self.growth.opened(handle, file.inode, Some(file));
        if writes {
            self.growth.set_written(file.inode);
        }
    }

    /// Whether a file has a descriptor.
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.growth.has(inode)
    }

    /// Records that a descriptor was closed.
    pub fn closed(&self, handle: u64) {
        self.readers.closed(handle);
        self.growth.closed(handle);
    }

    /// Records that the kernel has dropped an inode, and its pages with it.
    pub(super) fn forgotten(&self, inode: InodeId) {
        self.pages.forgotten(inode);
        self.padding.forgotten(inode);
        self.ends.settle(inode);
    }

    // ---- requests and replies ----

    /// Registers a request that will fill the page cache with `length` bytes at `offset`.
    pub fn fill(self: &Arc<Self>, volume: &dyn Volume, inode: InodeId, offset: u64, length: u64) -> Busy {
        self.pages.request_begins(inode, Some(offset.saturating_add(length)));
        self.is_leased(volume, inode);
        Busy(self.clone(), inode)
    }

    /// Like [`Self::fill`], for a read.
    pub fn read_pages(self: &Arc<Self>, volume: &dyn Volume, read: PageRead, length: u64) -> Reading {
        self.ends.begin(read);
        let busy = self.fill(volume, read.inode, read.offset, length);
        Reading { busy, read, length, round: self.padding.round() }
    }

    /// The reads that wait for other hosts' guards.
    pub fn awaited_pages(&self) -> &AwaitedPages {
        &self.awaited_pages
    }

    /// The largest size that the kernel may get of a file without a drop of its pages.
    pub fn size_max(&self, inode: InodeId) -> u64 {
        self.padding.start(inode)
    }

    /// Whether the mount can lower the kernel's size of a file, as far as it knows.
    pub fn lowers_sizes(&self) -> bool {
        *self.lowering.lock() == Lowering::Works
    }

    /// Whether it has the privilege for that.
    pub fn may_open_by_handle(&self) -> bool {
        *self.lowering.lock() != Lowering::Forbidden
    }

    /// Records how the last attempt at that went.
    pub fn set_lowering(&self, lowering: Lowering) {
        *self.lowering.lock() = lowering;
    }

    /// Registers a request for attributes. Returns `None` if the inode is not open, and has never had cached pages.
    pub fn look(self: &Arc<Self>, inode: InodeId) -> Option<Busy> {
        (self.pages.knows(inode) || self.growth.has(inode)).then(|| {
            self.pages.request_begins(inode, None);
            Busy(self.clone(), inode)
        })
    }

    /// Whether a lease covers the file's pages. If not, marks them stale, unless they are suspended.
    fn is_leased(&self, volume: &dyn Volume, inode: InodeId) -> bool {
        let lease = if self.link.writes_back() { PageLease::Exclusive } else { volume.page_lease(inode) };
        if lease == PageLease::None {
            // A drop would make the kernel ignore the short read. Announcements still drop the pages.
            let grace = if self.ends.is_cut(inode) { CUT_GRACE } else { Duration::ZERO };
            self.pages.unleased(inode, Instant::now() + grace);
            self.gone_stale.notify_one();
        }
        matches!(lease, PageLease::Shared | PageLease::Exclusive)
    }

    /// Calls `tell` to send attributes, so that no `read(2)` sees older pages or an older size afterwards.
    pub fn after_pages(
        self: &Arc<Self>,
        volume: &dyn Volume,
        asked: Asked,
        attributes: Attributes,
        tell: impl FnOnce(Attributes) + Send + 'static,
    ) {
        let inode = attributes.inode;
        let Some(threads) = self.link.threads().filter(|_| !self.link.writes_back()) else { return tell(attributes) };
        let size_max = self.padding.start(inode);
        // `readers` raises the size for the files that it has.
        let exposes = attributes.size > size_max && !self.pages.has_new_permissions(&attributes);
        if (self.growth.replies(&attributes, asked.thread()) || exposes) && !self.readers.has(inode) {
            let size = attributes.size;
            return self.with_raiser(
                Instant::now(),
                move |raiser| raiser.raise(inode, size, Cause::Reply),
                move || tell(attributes),
            );
        }
        if !asked.has_handle() && self.pages.hides_change(&attributes) {
            // `sendfile` sends current data after `fstat`.
            let cache = self.clone();
            self.pages.begin_drop(inode);
            return threads.start(move |kernel| {
                kernel.forget_inode(inode);
                cache.pages.dropped(inode);
                tell(attributes);
            });
        }
        if !self.readers.has(inode) {
            return tell(attributes);
        }
        if volume.cache_ttl().is_zero() {
            self.readers.limit(inode, size_max);
        } else {
            // Only this kernel changes the file, and it keeps its own pages right.
            self.readers.extends(inode, attributes.size);
        }
        let leased = self.is_leased(volume, inode);
        if leased && self.pages.is_stale(inode) {
            // Pages that are filled again from now on may stay.
            self.readers.doubt(inode);
        }
        let current = leased && !self.pages.in_doubt(inode);
        if self.readers.reply(asked, attributes, current, Box::new(tell)) {
            let cache = self.clone();
            threads.start(move |kernel| {
                cache.readers.work(inode, |size| cache.raiser_on(kernel, Instant::now()).refresh(inode, size));
            });
        }
    }

    /// The size in these attributes, unless the kernel has got a later one since it asked.
    pub fn latest_size(&self, asked: Asked, attributes: &Attributes) -> u64 {
        self.readers.latest_size(asked, attributes)
    }

    /// Whether attributes may be sent without [`Self::after_pages`].
    pub fn may_skip_pages(&self, attributes: &Attributes) -> bool {
        !self.readers.grows(attributes) && attributes.size <= self.padding.start(attributes.inode)
    }

    /// Whether the kernel may have yet to learn that another host has shortened a file.
    pub fn is_cut(&self, inode: InodeId) -> bool {
        self.ends.is_cut(inode)
    }

    /// Records attributes that are about to be sent. Returns whether the file may have stale pages.
    pub(super) fn told(&self, attributes: &Attributes) -> bool {
        self.pages.told(attributes, Instant::now())
    }

    /// Whether a permission check would tell these attributes from those that were sent last.
    pub(super) fn has_new_permissions(&self, attributes: &Attributes) -> bool {
        self.pages.has_new_permissions(attributes)
    }

    /// Has the kernel ignore a reply that is about to be sent, if its size would expose padding. Call this after that size
    /// is recorded, so that a short read which comes later finds it.
    pub(super) fn void_if_exposing(&self, attributes: &Attributes) {
        if attributes.size > self.padding.start(attributes.inode)
            && let Some(kernel) = self.link.kernel()
        {
            kernel.forget_attributes(attributes.inode);
        }
    }

    /// Records the size in attributes that are about to be sent. `settles_cut`: no short read has to lower it any more.
    pub(super) fn told_size(&self, attributes: &Attributes, settles_cut: bool) {
        if settles_cut {
            self.ends.settle(attributes.inode);
        }
        self.readers.extends(attributes.inode, attributes.size);
    }

    /// Records a local write. Once it is answered, the kernel may raise the size to `end`; pass 0 until then.
    pub fn writes(&self, inode: InodeId, end: u64) {
        self.readers.writes(inode);
        if end > 0 {
            self.readers.extends(inode, end);
            self.padding.extend(inode, end);
        }
    }

    /// Records the size in a reply to `SETATTR`.
    pub fn resized(&self, attributes: &Attributes, is_echo: bool) {
        self.readers.resized(attributes.inode, attributes.size);
        self.padding.extend(attributes.inode, attributes.size);
        if attributes.kind == FileKind::File {
            self.attributes.known().set_size(attributes.inode, attributes.size);
        }
        self.growth.resized(attributes.inode, is_echo);
        self.ends.settle(attributes.inode);
    }

    /// Like [`Self::after_direct_write`], for an append that landed above the offset that the kernel assumed. Also
    /// raises the kernel's size to `end`, so that the next append starts there.
    pub fn after_misplaced_append(self: &Arc<Self>, inode: InodeId, end: u64, answer: impl FnOnce() + Send + 'static) {
        self.with_raiser(Instant::now(), move |raiser| raiser.raise(inode, end, Cause::Growth), answer);
    }

    /// Calls `answer` once the pages are gone that a cached append has `filled` at the offset that the kernel assumed. A
    /// page that it has only begun is locked until then. Afterwards, raises the kernel's size to `end`.
    pub fn after_misplaced_fill(
        self: &Arc<Self>,
        inode: InodeId,
        filled: Range<u64>,
        end: Option<u64>,
        answer: impl FnOnce() + Send + 'static,
    ) {
        let (cache, learned) = (self.clone(), Instant::now());
        crate::pool::run(move || {
            cache.drop_ranges(inode, Some(filled).filter(|pages| !pages.is_empty()).as_slice());
            cache.readers.doubt(inode);
            answer();
            if let Some((raiser, end)) = cache.raiser(learned).zip(end) {
                raiser.raise(inode, end, Cause::Growth);
            }
        });
    }

    /// Raises the kernel's size while a call holds the inode's lock, so that every later call starts from it. Then calls
    /// `answer`.
    pub fn raise_during_call(self: &Arc<Self>, inode: InodeId, size: u64, answer: impl FnOnce() + Send + 'static) {
        let cache = self.clone();
        crate::pool::run(move || {
            cache.raise_past_locked_page(inode, size);
            cache.attributes.known().written_to(inode, size);
            answer();
        });
    }

    /// The same for a call that may have released that lock.
    pub fn raise_beside_calls(self: &Arc<Self>, inode: InodeId, size: u64, answer: impl FnOnce() + Send + 'static) {
        let cache = self.clone();
        crate::pool::run(move || {
            let before = cache.attributes.known().kernel_size(inode);
            cache.raise_past_locked_page(inode, size);
            cache.confirm_size(GrownFile { inode, size }, before);
            answer();
        });
    }

    /// The kernel sets the size before it waits for the last page, which a write may have locked. Blocks until then.
    fn raise_past_locked_page(&self, inode: InodeId, size: u64) {
        self.writes(inode, size);
        self.attributes.known().size_may_rise(inode, size);
        let link = self.link.clone();
        let raise = move || link.kernel().into_iter().for_each(|kernel| kernel.raise_size(inode, size));
        Errand::start(raise, || ()).await_rest();
    }

    /// Calls `answer` once no cached page holds data that a direct write replaced: `length` bytes at `offset`, or
    /// everything from `offset` on.
    ///
    /// Mappings and `sendfile` use the page cache however the file was opened. If the last page was filled before an
    /// append, it ends in zeros. They would read those zeros as data as soon as the kernel raises the size.
    pub fn after_direct_write(
        &self,
        inode: InodeId,
        offset: u64,
        length: Option<u64>,
        answer: impl FnOnce() + Send + 'static,
    ) {
        let end = length.map_or(u64::MAX, |length| offset + length);
        match self.link.threads().filter(|_| self.pages.bypassed(inode, offset, end)) {
            Some(threads) => threads.start(move |kernel| {
                kernel.forget_pages(inode, offset, length);
                answer();
            }),
            None => answer(),
        }
    }

    // ---- sizes that other hosts have changed ----

    /// Tells the kernel of the changes that other hosts have committed, and then calls `then`.
    pub fn announce_sizes(self: &Arc<Self>, files: Vec<GrownFile>, then: impl FnOnce() + Send + 'static) {
        let (echo, learned) = (*self.echoed.lock(), Instant::now());
        if !files.iter().any(|file| echo.1 == Some(file.inode)) {
            return self.announce_now(files, learned, then);
        }
        let cache = self.clone();
        crate::pool::run(move || {
            cache.await_echo(echo, learned);
            cache.announce_now(files, learned, then);
        });
    }

    /// Calls `reply` to answer an echo's `SETATTR`, and holds the file's other replies back until the kernel has applied
    /// that one. It would otherwise undo a size that a reader has been given meanwhile. `reply` gets the largest size that it
    /// may send.
    pub fn set_for_echo(self: &Arc<Self>, inode: InodeId, thread: u32, reply: impl FnOnce(u64) + Send + 'static) {
        let (cache, echo) = (self.clone(), *self.echoed.lock());
        let send = move |cache: &Self| {
            let call = Errand::of_thread(thread);
            let begin = |calls: &mut Vec<(InodeId, Errand)>| {
                calls.push((inode, call.clone()));
                cache.padding.begin_change(inode, call)
            };
            let size_max = cache.echo_calls.lock().as_mut().map(begin);
            reply(size_max.unwrap_or_else(|| cache.padding.start(inode)));
        };
        if !self.readers.has(inode) {
            return send(self);
        }
        crate::pool::run(move || {
            cache.readers.without_replies(inode, || {
                send(&cache);
                if echo.1 == Some(inode) {
                    cache.await_echo(echo, Instant::now());
                }
            });
        });
    }

    /// Blocks until this echo is over, or has had its time.
    fn await_echo(&self, echo: (u64, Option<InodeId>), since: Instant) {
        while *self.echoed.lock() == echo && since.elapsed() < ECHO_WAIT_MAX {
            std::thread::sleep(POLL);
        }
    }

    /// Runs an echo on a file. Its replies may have an earlier size, so announcements wait for it.
    pub fn echo<T>(&self, inode: InodeId, echo: impl FnOnce() -> T) -> T {
        let mut echoed = self.echoed.lock();
        *echoed = (echoed.0 + 1, Some(inode));
        drop(echoed);
        *self.echo_calls.lock() = Some(Vec::new());
        let result = echo();
        let calls = self.echo_calls.lock().take();
        for (file, call) in calls.into_iter().flatten() {
            call.finish();
            self.padding.end_changes(file);
        }
        self.echoed.lock().1 = None;
        result
    }

    fn announce_now(
        self: &Arc<Self>,
        mut files: Vec<GrownFile>,
        learned: Instant,
        then: impl FnOnce() + Send + 'static,
    ) {
        files.retain(|file| self.note_change(*file));
        if files.is_empty() {
            return then();
        }
        let cache = self.clone();
        let announce = move |raiser: &Raiser<'_>| {
            let before: Vec<KernelSize> = files.iter().map(|file| raiser.known.kernel_size(file.inode)).collect();
            raiser.announce(&files);
            for (file, before) in files.into_iter().zip(before) {
                if !cache.growth.is_being_resized(file.inode) {
                    cache.confirm_size(file, before);
                }
            }
        };
        self.with_raiser(learned, announce, then);
    }

    /// Records that no write starts from a lower size any more, once the calls are over that may have read one. Blocks until
    /// then, unless such a call is in progress.
    fn confirm_size(self: &Arc<Self>, file: GrownFile, before: KernelSize) {
        if !before.may_be_below(file.size) {
            return;
        }
        if !self.growth.is_written(file.inode) {
            return self.attributes.known().confirm_size(file.inode, file.size, before);
        }
        let cache = self.clone();
        let confirm = move || {
            cache.link.kernel().into_iter().for_each(|kernel| kernel.await_write_calls(file.inode));
            cache.attributes.known().confirm_size(file.inode, file.size, before);
        };
        Errand::start(confirm, || ()).await_rest();
    }

    /// Calls `then` once the kernel has the size that an open has found. No announcement covers an append between the
    /// kernel's request for the attributes and that open.
    pub fn after_open(self: &Arc<Self>, volume: &dyn Volume, file: GrownFile, then: impl FnOnce() + Send + 'static) {
        let kernel_size = self.attributes.known().kernel_size(file.inode);
        let is_short = !kernel_size.may_be(file.size) && kernel_size.may_be_below(file.size);
        if is_short && volume.page_lease(file.inode) != PageLease::Exclusive {
            self.announce_sizes(vec![file], then);
        } else {
            then();
        }
    }

    /// Records another host's change of a file. Returns whether the kernel needs a notification.
    fn note_change(&self, file: GrownFile) -> bool {
        let GrownFile { inode, size } = file;
        let kernel_size = self.attributes.known().kernel_size(inode);
        if kernel_size.may_be_above(size) && (self.growth.has(inode) || self.attributes.known().is_known(inode)) {
            self.ends.cut(inode, size);
            // Any reply from now on may have this size, even one that arrives after the file has grown again.
            self.attributes.known().told_size(inode, size);
            self.growth.may_fall(inode, size);
        } else {
            self.ends.settle(inode);
        }
        self.growth.may_be_short(self.attributes.known(), file)
            || self.pages.may_have(inode)
            || self.pages.is_busy(inode)
    }

    fn raiser(&self, learned: Instant) -> Option<Raiser<'_>> {
        Some(self.raiser_on(self.link.kernel()?, learned))
    }

    fn raiser_on<'a>(&'a self, kernel: &'a dyn KernelCache, learned: Instant) -> Raiser<'a> {
        let Self { growth, pages, padding, readers, .. } = self;
        Raiser { kernel, growth, known: self.attributes.known(), pages, padding, readers, learned }
    }

    /// Raises sizes on a thread that may block in the kernel, and calls `then` afterwards. A writer waits for that, so
    /// the job does not queue behind the drops of other files.
    fn with_raiser(
        self: &Arc<Self>,
        learned: Instant,
        raise: impl FnOnce(&Raiser<'_>) + Send + 'static,
        then: impl FnOnce() + Send + 'static,
    ) {
        if self.link.kernel().is_none() {
            return then();
        }
        let cache = self.clone();
        crate::pool::run(move || {
            if let Some(raiser) = cache.raiser(learned) {
                raise(&raiser);
            }
            then();
        });
    }

    // ---- stale pages ----

    /// Whether the kernel may have pages of a file.
    pub fn has_pages(&self, inode: InodeId) -> bool {
        self.pages.may_have(inode)
    }

    /// Whether the kernel may have pages of a file that another host has overwritten.
    pub fn has_stale_pages(&self, inode: InodeId) -> bool {
        self.pages.in_doubt(inode)
    }

    /// Whether any file has such pages that no thread is dropping yet.
    pub fn has_any_stale_pages(&self) -> bool {
        self.pages.has_stale()
    }

    /// Makes the kernel drop the pages of open files. It writes dirty ones back first, so this may wait for the cluster.
    pub fn drop_now(&self, files: &[InodeId]) {
        if let Some(raiser) = self.raiser(Instant::now()) {
            raiser.drop_pages(files);
        }
    }

    /// Makes the kernel write back and drop some pages of a file. A range may end at `u64::MAX`. Blocks.
    pub fn drop_ranges(&self, inode: InodeId, ranges: &[Range<u64>]) {
        let Some(kernel) = self.link.kernel() else { return };
        self.readers.writes(inode);
        for range in ranges {
            kernel.forget_pages(inode, range.start, (range.end < u64::MAX).then(|| range.end - range.start));
        }
    }

    /// The files whose pages are suspended.
    pub(super) fn suspended(&self, volume: &dyn Volume) -> HashSet<InodeId> {
        let is_suspended = |inode: &InodeId| volume.page_lease(*inode) == PageLease::Suspended;
        self.pages.all().into_iter().filter(is_suspended).collect()
    }

    /// Takes the files that may have pages, except the `kept`. The caller drops those before another host may write.
    pub(super) fn take_all(&self, kept: &HashSet<InodeId>) -> Vec<InodeId> {
        self.pages.take_all(kept)
    }

    /// Marks the pages that have lost their lease, and starts the drops that are due. Returns their files.
    pub(super) fn expire(self: &Arc<Self>, volume: &dyn Volume, expired: &Expired) -> Vec<InodeId> {
        let paged = self.expire_pages(volume, expired);
        for inode in &paged {
            if !self.link.writes_back() && self.pages.recalled(*inode, Instant::now()) {
                self.drop_pages(volume, *inode);
            }
        }
        paged
    }

    /// Begins and ends the suspensions of pages. Returns the files whose pages must go.
    fn expire_pages(&self, volume: &dyn Volume, expired: &Expired) -> Vec<InodeId> {
        let lost = |inode: &InodeId| self.pages.knows(*inode) && volume.page_lease(*inode) != PageLease::Exclusive;
        let is_unsuspended = |inode: &InodeId| volume.page_lease(*inode) != PageLease::Suspended;
        let (files, state) = match expired {
            Expired::Inodes(inodes) => return inodes.iter().copied().filter(lost).collect(),
            Expired::Entries(_) => return Vec::new(),
            // The kernel owns these pages, and they never become stale.
            Expired::All if self.link.writes_back() => return self.pages.all(),
            Expired::All => (self.pages.all().into_iter().filter(is_unsuspended).collect(), PageState::Stale),
            Expired::Pages(files, state) => (files.clone(), *state),
        };
        for inode in &files {
            if matches!(expired, Expired::Pages(_, PageState::Stale)) {
                self.readers.doubt(*inode);
            }
            self.pages.set_state(*inode, state, Instant::now());
        }
        if state == PageState::Stale { files } else { Vec::new() }
    }

    /// Starts dropping the stale pages that are due.
    pub(super) fn sweep(self: &Arc<Self>, volume: &dyn Volume, now: Instant) {
        for inode in self.pages.due(now) {
            self.drop_pages(volume, inode);
        }
    }

    fn drop_pages(self: &Arc<Self>, volume: &dyn Volume, inode: InodeId) {
        // Once the session is over, pages cannot be refilled. Dropping them would kill programs that run from the mount
        // with SIGBUS, regardless of `on_lost`.
        if let Some(threads) = self.link.threads().filter(|_| !volume.is_over()) {
            let cache = self.clone();
            threads.start(move |kernel| {
                cache.padding.drop_pages(inode, || kernel.forget_inode(inode));
                cache.pages.dropped(inode);
            });
        }
    }
}

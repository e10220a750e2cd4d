//! The kernel's caches: decides what the kernel may keep, records it, and invalidates it when a lease ends
//! (docs/design/mount.md).
//!
//! `inodes`, `overtaken`, `acls` and `size` track attributes, `names`, `name_log` and `aliases` names, `places` where
//! directories are, `directories` listings, `pages` file data, and `readers` the descriptors that read from pages.
//! `growth` raises sizes, and `ends` lowers them. `invalidate` has the threads that may block in the kernel, and
//! `delivery` tells how far the kernel is with a request.
//!
//! Invariants:
//! * A reply with a timeout is recorded and sent under a [`Pass`]. An invalidation first waits for all passes, so it
//!   misses no reply.
//! * [`Cache::expire`] waits for no request and no other host, so recalls cannot deadlock.

mod acls;
mod aliases;
mod delivery;
mod directories;
mod ends;
mod growth;
mod inodes;
mod invalidate;
mod name_log;
mod names;
mod overtaken;
mod pages;
mod places;
mod readers;
mod size;

pub use aliases::Aliases;
pub use ends::PageRead;
pub use inodes::Known;
pub use invalidate::{Invalidator, Name, TIMEOUT_MAX};
pub use overtaken::Recipient;
pub use places::{Place, Places};
pub use readers::Asked;

use crate::callers::Callers;
use crate::device::{KernelCache, OpenHints};
use crate::journal::Store;
use crate::volume::Volume;
use acls::{AclTimeouts, Invalidate};
use delivery::{Delivery, POLL};
use directories::Directories;
use ends::Ends;
use foldhash::HashSet;
use growth::{Cause, Growth, Raiser};
use holdfast_client::{Expired, GrownFile, PageLease, PageState};
use holdfast_types::limits::LEASE_TTL;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Attributes, FileKind};
use invalidate::UNEXPIRABLE_NAME_TIMEOUT;
use names::{BLIND_TIMEOUT, EXPIRY_WAIT, Names, Under};
use pages::Pages;
use parking_lot::{RwLock, RwLockReadGuard};
use readers::Readers;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

/// A recall expires the names of at most this many directories at once, each on a thread. The names of the others are
/// expired when a request waits for them.
const EAGER_DIRECTORIES_MAX: usize = 8;
/// How much longer pages without a lease stay while the kernel has yet to find a file's end. By eye: the time of a copy.
const CUT_GRACE: Duration = Duration::from_secs(60);

/// What the kernel caches of one mount.
#[derive(Default)]
pub struct Cache {
    /// Whether the volume lease was recalled. Replies hold this lock for reading.
    stopped: RwLock<bool>,
    /// A path walk has come from outside the mount's PID namespace.
    has_hidden_caller: AtomicBool,
    known: Known,
    acls: AclTimeouts,
    names: Names,
    directories: Directories,
    places: Places,
    aliases: Aliases,
    pages: Pages,
    readers: Readers,
    growth: Growth,
    ends: Ends,
    /// The kernel, and the threads that may block in it. Tests may run without.
    invalidator: OnceLock<Invalidator>,
    /// Until then the kernel may cache what the previous worker sent under the volume lease, which it did not record.
    told_before: OnceLock<Instant>,
    /// Notified when the sweep gets work.
    pub gone_stale: tokio::sync::Notify,
}

/// Keeps invalidations waiting while a reply is built and sent, and chooses that reply's timeouts.
pub struct Pass<'a> {
    cache: &'a Arc<Cache>,
    volume: &'a dyn Volume,
    _stopped: RwLockReadGuard<'a, bool>,
    /// What is left of the volume lease.
    volume_lease_left: Duration,
}

/// The kind of reply that carries an inode's attributes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// It counts as a lookup.
    Entry,
    /// It has only the attributes.
    Attributes,
}

/// Guard for an in-flight request for attributes, whose reply the kernel should not ignore.
pub struct AttributeRequest(Arc<Cache>, InodeId);

impl Drop for AttributeRequest {
    fn drop(&mut self) {
        self.0.acls.attribute_request_ends(self.1);
    }
}

/// Guard for an in-flight request, which defers background drops of the file's pages.
pub struct Busy(Arc<Cache>, InodeId);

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
}

impl Reading {
    /// Calls `answer` to send `length` bytes to a thread. The kernel lowers its size to the end of a short read.
    pub fn finish(self, length: u64, thread: u32, answer: impl FnOnce() + Send + 'static) {
        let cache = &self.busy.0;
        if length == self.length {
            return answer();
        }
        cache.known.told_size(self.read.inode, self.read.offset + length);
        cache.growth.may_fall(self.read.inode, self.read.offset + length);
        if cache.writes_back() || (length > 0 && !cache.ends.is_cut(self.read.inode)) {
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

/// Guard for an in-flight change of a cached name. Another host may see the change before the kernel here does.
pub struct Changing(Arc<Cache>, InodeId);

impl Drop for Changing {
    fn drop(&mut self) {
        for request in self.0.names.end_change(self.1) {
            request();
        }
    }
}

/// Stops path walks in the directories where the previous worker left names, until requests are served again. Call this
/// before the client can acknowledge a recall.
pub fn block_inherited_names(store: &Store, kernel: &dyn KernelCache) {
    let mut directories: Vec<InodeId> = name_log::recorded(store).into_iter().map(|(_, name)| name.0).collect();
    directories.sort_unstable();
    directories.dedup();
    for directory in directories {
        kernel.forget_attributes(directory);
    }
}

impl Cache {
    /// Connects the kernel and starts the threads.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn set_kernel(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        if self.invalidator.set(Invalidator::new(kernel)?).is_err() {
            tracing::error!("a file system serves one mount");
        }
        Ok(())
    }

    /// The kernel, for invalidations that do not block.
    pub fn kernel(&self) -> Option<&dyn KernelCache> {
        self.invalidator.get().map(Invalidator::kernel)
    }

    /// The threads for jobs that may block in the kernel.
    pub fn threads(&self) -> Option<&Invalidator> {
        self.invalidator.get()
    }

    /// The inodes that the kernel knows.
    pub fn known(&self) -> &Known {
        &self.known
    }

    /// Where the kernel has its directories.
    pub fn places(&self) -> &Places {
        &self.places
    }

    /// The names under which the kernel got its inodes.
    pub fn aliases(&self) -> &Aliases {
        &self.aliases
    }

    /// Records that another host can now move some directory without a recall.
    pub fn doubt_places(&self) {
        if self.places.doubt(Instant::now()) {
            self.gone_stale.notify_one();
        }
    }

    /// Whether the kernel's write-back cache is enabled.
    pub fn writes_back(&self) -> bool {
        self.kernel().is_some_and(|kernel| kernel.writes_back())
    }

    fn saw_caller(&self, thread: u32) {
        if thread == 0 {
            self.has_hidden_caller.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the mount can read the stack and the system call of all callers so far.
    fn sees_callers(&self) -> bool {
        !self.has_hidden_caller.load(Ordering::Relaxed) && Callers::host().shows_stacks()
    }

    /// Begins a reply.
    pub fn pass<'a>(self: &'a Arc<Self>, volume: &'a dyn Volume) -> Pass<'a> {
        let stopped = self.stopped.read();
        let volume_lease_left = if *stopped { Duration::ZERO } else { volume.cache_ttl().min(TIMEOUT_MAX) };
        Pass { cache: self, volume, _stopped: stopped, volume_lease_left }
    }

    /// Subtracts lookups that the kernel has forgotten.
    pub fn forgotten(&self, inode: InodeId, count: u64, is_open: impl FnOnce() -> bool) {
        // Lookup counts miss the previous worker's replies, so an open file may have pages even at zero.
        if self.known.forgotten(inode, count) && !is_open() {
            self.pages.forgotten(inode);
            self.ends.settle(inode);
            self.directories.take(inode);
            self.places.remove(inode);
            self.aliases.remove(inode);
        }
    }

    // ---- worker restarts ----

    /// Records names in the recovery journal from now on, and treats those that are already there as stale.
    pub fn remember(&self, store: &Arc<Store>) {
        for directory in self.names.remember(store.clone()) {
            self.invalidate_attributes(directory);
        }
    }

    /// Takes over the previous worker's open files, given as handle and inode.
    pub fn take_over(&self, open: impl Iterator<Item = (u64, InodeId)>) {
        for (handle, inode) in open {
            self.pages.inherited(inode);
            self.readers.opened(handle, inode, None);
            self.growth.opened(handle, inode, None);
        }
        let _ = self.told_before.set(Instant::now() + TIMEOUT_MAX);
    }

    /// Records an inode that the kernel has from a previous worker, before a lookup would record it as new.
    pub fn detect_inherited(&self, inode: InodeId) {
        let may_be_inherited = self.told_before.get().is_some() && self.known.kind(inode).is_none();
        if may_be_inherited && self.kernel().is_some_and(|kernel| kernel.forget_attributes(inode)) {
            self.known.inherited(inode);
        }
    }

    /// When the previous worker's replies expire from the kernel's cache, or `None` if they already have.
    pub fn told_before(&self) -> Option<Instant> {
        self.told_before.get().copied().filter(|until| *until > Instant::now())
    }

    // ---- the end of leases ----

    /// Stops caching under the volume lease. Returns the inodes and names that the caller must invalidate. A file
    /// with suspended pages is not among them, and loses its attributes here.
    pub fn stop(&self, volume: &dyn Volume) -> (Vec<InodeId>, Vec<Name>) {
        let is_suspended = |inode: &InodeId| volume.page_lease(*inode) == PageLease::Suspended;
        let kept: HashSet<InodeId> = self.pages.all().into_iter().filter(is_suspended).collect();
        let mut stopped = self.stopped.write();
        *stopped = true;
        self.doubt_places();
        let mut inodes = [self.known.expire_all(), self.pages.take_all(&kept), self.directories.take_all()].concat();
        let names = self.names.take_cached();
        drop(stopped);
        for inode in inodes.extract_if(.., |inode| kept.contains(inode)) {
            self.invalidate_attributes(inode);
        }
        inodes.sort_unstable();
        inodes.dedup();
        (inodes, names)
    }

    /// Allows caching under the volume lease again.
    pub fn start(&self) {
        *self.stopped.write() = false;
    }

    /// Makes sure that no call that begins from now on uses what has expired, except through a mapping.
    pub fn expire(self: &Arc<Self>, volume: &dyn Volume, expired: &Expired) {
        if self.kernel().is_none() {
            return;
        }
        if matches!(expired, Expired::Entries(_) | Expired::All) {
            self.doubt_places();
        }
        let paged = self.expire_pages(volume, expired);
        for inode in &paged {
            if !self.writes_back() && self.pages.recalled(*inode, Instant::now()) {
                self.drop_pages(volume, *inode);
            }
        }
        self.gone_stale.notify_one();
        // Wait for replies that are being sent.
        drop(self.stopped.write());
        match expired {
            Expired::Pages(_, PageState::Suspended(_) | PageState::Current(_)) => {}
            Expired::Inodes(inodes) | Expired::Pages(inodes, PageState::Stale) => {
                for inode in inodes {
                    self.expire_attributes(*inode);
                }
            }
            Expired::Entries(entries) => self.expire_entries(entries),
            // Attributes from a previous worker are refreshed by the next lookup, and here for open files. An open
            // directory may show its old attributes until that worker's lease expires.
            Expired::All => {
                let directories = self.names.recall_all();
                let inodes = [self.known.expire_all(), paged, directories].concat();
                for inode in inodes {
                    self.invalidate_attributes(inode);
                }
                self.drop_listings(self.directories.take_all(), Instant::now() + EXPIRY_WAIT);
            }
        }
    }

    /// Begins and ends the suspensions of pages. Returns the files whose pages must go.
    fn expire_pages(&self, volume: &dyn Volume, expired: &Expired) -> Vec<InodeId> {
        let lost = |inode: &InodeId| self.pages.knows(*inode) && volume.page_lease(*inode) != PageLease::Exclusive;
        let is_unsuspended = |inode: &InodeId| volume.page_lease(*inode) != PageLease::Suspended;
        let (files, state) = match expired {
            Expired::Inodes(inodes) => return inodes.iter().copied().filter(lost).collect(),
            Expired::Entries(_) => return Vec::new(),
            // The kernel owns these pages, and they never become stale.
            Expired::All if self.writes_back() => return self.pages.all(),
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

    fn expire_entries(self: &Arc<Self>, entries: &[(InodeId, Option<FileName>)]) {
        let deadline = Instant::now() + EXPIRY_WAIT;
        let mut stale = Vec::new();
        let mut listed = Vec::new();
        for (directory, name) in entries {
            if self.names.recall(*directory, name.as_ref().map(FileName::as_bytes), deadline) {
                stale.push(*directory);
            }
            if self.directories.take(*directory) {
                listed.push(*directory);
            }
        }
        if stale.is_empty() && listed.is_empty() {
            return;
        }
        let eager = &stale[..stale.len().min(EAGER_DIRECTORIES_MAX)];
        for directory in eager {
            self.expire_names(*directory);
        }
        self.drop_listings(listed, deadline);
        self.names.wait(eager, deadline);
        for directory in &stale {
            self.names.hold_from_now(*directory);
        }
        // Wait for replies that were given a timeout before the names became stale.
        drop(self.stopped.write());
        for directory in stale {
            self.invalidate_attributes(directory);
        }
    }

    /// Starts expiring a directory's stale names, on a thread of its own because the directory's lock may be held for
    /// long. If no thread can be started, the names time out.
    fn expire_names(self: &Arc<Self>, directory: InodeId) {
        if self.names.begin_expiry(directory) {
            let cache = self.clone();
            let expire = move || {
                if let Some(kernel) = cache.kernel() {
                    cache.names.expire(directory, kernel);
                }
            };
            if std::thread::Builder::new().name("inval-names".into()).spawn(expire).is_err() {
                self.names.abandon_expiry(directory);
            }
        }
    }

    /// Drops listings, and waits for that until the deadline. Meanwhile the kernel relies on the directories' mtimes.
    fn drop_listings(&self, directories: Vec<InodeId>, deadline: Instant) {
        let Some(threads) = self.threads().filter(|_| !directories.is_empty()) else { return };
        let (done, finished) = mpsc::channel::<()>();
        threads.start(move |kernel| {
            for directory in directories {
                kernel.forget_inode(directory);
            }
            drop(done);
        });
        let _ = finished.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }

    fn expire_attributes(&self, inode: InodeId) {
        if self.known.expire_attributes(inode) {
            self.invalidate_attributes(inode);
        }
    }

    /// Invalidates an inode's attributes. If the reply that creates the kernel's inode is still on its way, waits for it.
    pub fn invalidate_attributes(&self, inode: InodeId) {
        let Some(kernel) = self.kernel() else { return };
        self.acls.dropped(inode);
        while !kernel.forget_attributes(inode) {
            let Some(lookup) = self.known.last_lookup(inode) else { return };
            if lookup.is_applied() {
                kernel.forget_attributes(inode);
                return;
            }
            std::thread::sleep(POLL);
        }
    }

    /// Drops stale pages and ACLs that are due, and continues requests whose stale names have timed
    /// out. Call this a few times a second.
    pub fn sweep(self: &Arc<Self>, volume: &dyn Volume) {
        let now = Instant::now();
        for inode in self.pages.due(now) {
            self.drop_pages(volume, inode);
        }
        for request in self.names.sweep(now) {
            request();
        }
        if self.acls.has_due(now) {
            // There may be many, and the threads for blocking jobs may all be busy.
            let cache = self.clone();
            crate::pool::run(move || cache.drop_acls(now));
        }
    }

    /// Whether stale pages, names or ACLs wait for [`Self::sweep`], or places for their check.
    pub fn needs_sweep(&self) -> bool {
        self.pages.has_stale() || self.acls.needs_sweep() || self.names.needs_sweep() || self.places.is_in_doubt()
    }

    fn drop_acls(&self, now: Instant) {
        let Some(kernel) = self.kernel() else { return };
        while let Some(inode) = self.acls.take_due(now) {
            kernel.forget_attributes(inode);
        }
    }

    fn drop_pages(self: &Arc<Self>, volume: &dyn Volume, inode: InodeId) {
        // Once the session is over, pages cannot be refilled. Dropping them would kill programs that run from the mount
        // with SIGBUS, regardless of `on_lost`.
        if let Some(threads) = self.threads().filter(|_| !volume.is_over()) {
            let cache = self.clone();
            threads.start(move |kernel| {
                kernel.forget_inode(inode);
                cache.pages.dropped(inode);
            });
        }
    }

    /// Records that a thread has changed an inode's attributes, by a request whose reply does not carry them. Call this
    /// before that reply.
    pub fn attributes_changed(&self, inode: InodeId, thread: u32) {
        if self.known.record_change(inode, thread)
            && let Some(kernel) = self.kernel()
        {
            kernel.forget_attributes(inode);
        }
    }

    /// Registers a GETATTR. Keep the guard until the reply.
    pub fn asks_attributes(self: &Arc<Self>, inode: InodeId) -> AttributeRequest {
        self.acls.attribute_request_begins(inode);
        AttributeRequest(self.clone(), inode)
    }

    /// Records a request for an ACL, which the kernel then caches. Call this before the reply.
    pub fn reads_acl(&self, volume: &dyn Volume, inode: InodeId) {
        self.known.reads_acl(inode);
        let Some(kernel) = self.kernel().filter(|_| !volume.is_exclusive()) else { return };
        match self.acls.read(inode, self.known.leased_until(inode), Instant::now()) {
            Invalidate::BeforeTheReply => _ = kernel.forget_attributes(inode),
            Invalidate::InASweep => self.gone_stale.notify_one(),
        }
    }

    // ---- directories ----

    /// Runs a request for an inode's attributes, once no stale name is cached in that inode.
    pub fn after_names(self: &Arc<Self>, inode: InodeId, thread: u32, request: impl FnOnce() + Send + 'static) {
        self.saw_caller(thread);
        match self.names.hold(inode, thread, request) {
            Some(request) => request(),
            None => {
                self.gone_stale.notify_one();
                self.expire_names(inode);
            }
        }
    }

    /// Records a directory that a file handle has led to. If it is new to the kernel, the lookup that connects it to
    /// `parent` is no move.
    pub fn expect_directory(&self, directory: InodeId, parent: InodeId) {
        self.detect_inherited(directory);
        if self.known.kind(directory).is_none() {
            self.places.expect(directory, parent);
        }
    }

    /// Records that a local call is about to change a name. Keep the guard until the reply is sent.
    pub fn changes(self: &Arc<Self>, place: &Place) -> Option<Changing> {
        self.directories.changes(place.parent);
        self.names.begin_change(place.parent, place.name.as_bytes()).then(|| Changing(self.clone(), place.parent))
    }

    /// Expires a name whose creation failed for the caller and may still take effect. The kernel caches it as absent.
    pub fn name_in_doubt(&self, place: &Place) {
        if self.names.recall(place.parent, Some(place.name.as_bytes()), Instant::now()) {
            self.invalidate_attributes(place.parent);
        }
    }

    /// Decides how the kernel caches the listing of a directory being opened.
    pub fn open_directory(&self, directory: InodeId) -> OpenHints {
        let cache_listing = self.known.has_attributes(directory);
        OpenHints { direct: false, keep_pages: cache_listing && self.directories.may_keep(directory), cache_listing }
    }

    /// Calls `answer` to send entries to a handle that caches them. `is_end`: there are no more.
    pub fn after_listing(&self, directory: InodeId, is_end: bool, answer: impl FnOnce() + Send + 'static) {
        self.directories.continues(directory);
        match self.threads().filter(|_| is_end && self.directories.ends(directory)) {
            Some(threads) => threads.start(move |kernel| {
                kernel.forget_inode(directory);
                answer();
            }),
            None => answer(),
        }
    }

    // ---- files ----

    /// Records that a descriptor was closed.
    pub fn closed(&self, handle: u64) {
        self.readers.closed(handle);
        self.growth.closed(handle);
    }

    /// Registers a request that will fill the page cache with `length` bytes at `offset`.
    pub fn fill(self: &Arc<Self>, volume: &dyn Volume, inode: InodeId, offset: u64, length: u64) -> Busy {
        self.pages.request_begins(inode, Some(offset.saturating_add(length)));
        self.is_leased(volume, inode);
        Busy(self.clone(), inode)
    }

    /// Like [`Self::fill`], for a read.
    pub fn read_pages(self: &Arc<Self>, volume: &dyn Volume, read: PageRead, length: u64) -> Reading {
        self.ends.begin(read);
        Reading { busy: self.fill(volume, read.inode, read.offset, length), read, length }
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
        let lease = if self.writes_back() { PageLease::Exclusive } else { volume.page_lease(inode) };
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
        let Some(threads) = self.threads().filter(|_| !self.writes_back()) else { return tell(attributes) };
        // `readers` raises the size for the files that it has.
        if self.growth.replies(&attributes, asked.thread()) && !self.readers.has(inode) {
            let size = attributes.size;
            return self.with_raiser(move |raiser| raiser.raise(inode, size, Cause::Reply), move || tell(attributes));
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
        if !volume.cache_ttl().is_zero() {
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
                cache.readers.work(inode, |size| {
                    cache.pages.begin_drop(inode);
                    kernel.forget_inode(inode);
                    if let Some(size) = size {
                        kernel.raise_size(inode, size);
                    }
                    cache.pages.dropped(inode);
                });
            });
        }
    }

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

    /// Whether attributes may be sent without [`Self::after_pages`].
    pub fn may_skip_pages(&self, attributes: &Attributes) -> bool {
        !self.readers.grows(attributes)
    }

    /// Records a local write. Once it is answered, the kernel may raise the size to `end`; pass 0 until then.
    pub fn writes(&self, inode: InodeId, end: u64) {
        self.readers.writes(inode);
        self.readers.extends(inode, end);
    }

    /// Records the size in a reply to `SETATTR`.
    pub fn resized(&self, attributes: &Attributes) {
        self.readers.resized(attributes.inode, attributes.size);
        if attributes.kind == FileKind::File {
            self.known.set_size(attributes.inode, attributes.size);
        }
        self.growth.resized(attributes.inode);
    }

    /// Tells the kernel of the changes that other hosts have committed, and then calls `then`.
    pub fn announce_sizes(self: &Arc<Self>, mut files: Vec<GrownFile>, then: impl FnOnce() + Send + 'static) {
        files.retain(|file| self.note_change(*file));
        if files.is_empty() { then() } else { self.with_raiser(move |raiser| raiser.announce(&files), then) }
    }

    /// Calls `then` once the kernel has the size that an open has found. No announcement covers an append between the
    /// kernel's request for the attributes and that open.
    pub fn after_open(self: &Arc<Self>, volume: &dyn Volume, file: GrownFile, then: impl FnOnce() + Send + 'static) {
        let kernel_size = self.known.kernel_size(file.inode);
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
        let kernel_size = self.known.kernel_size(inode);
        if kernel_size.may_be_above(size) && (self.growth.has(inode) || self.known.is_known(inode)) {
            self.ends.cut(inode, size);
            // Any reply from now on may have this size, even one that arrives after the file has grown again.
            self.known.told_size(inode, size);
            self.growth.may_fall(inode, size);
        } else {
            self.ends.settle(inode);
        }
        self.growth.may_be_short(&self.known, file) || self.pages.may_have(inode) || self.pages.is_busy(inode)
    }

    fn raiser(&self, learned: Instant) -> Option<Raiser<'_>> {
        let Self { growth, known, pages, readers, .. } = self;
        Some(Raiser { kernel: self.kernel()?, growth, known, pages, readers, learned })
    }

    /// Raises sizes on a thread that may block in the kernel, and calls `then` afterwards. A writer waits for that, so
    /// the job does not queue behind the drops of other files.
    fn with_raiser(
        self: &Arc<Self>,
        raise: impl FnOnce(&Raiser<'_>) + Send + 'static,
        then: impl FnOnce() + Send + 'static,
    ) {
        if self.kernel().is_none() {
            return then();
        }
        let learned = Instant::now();
        let cache = self.clone();
        crate::pool::run(move || {
            if let Some(raiser) = cache.raiser(learned) {
                raise(&raiser);
            }
            then();
        });
    }

    /// Like [`Self::after_direct_write`], for an append that landed above the offset that the kernel assumed. Also
    /// raises the kernel's size to `end`, so that the next append starts there.
    pub fn after_misplaced_append(self: &Arc<Self>, inode: InodeId, end: u64, answer: impl FnOnce() + Send + 'static) {
        self.with_raiser(move |raiser| raiser.raise(inode, end, Cause::Growth), answer);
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
        match self.threads().filter(|_| self.pages.bypassed(inode, offset, end)) {
            Some(threads) => threads.start(move |kernel| {
                kernel.forget_pages(inode, offset, length);
                answer();
            }),
            None => answer(),
        }
    }
}

impl Pass<'_> {
    /// Whether the mount has the volume lease.
    fn has_volume_lease(&self) -> bool {
        !self.volume_lease_left.is_zero()
    }

    /// How long a lease covers these attributes.
    fn leased_for(&self, attributes: &Attributes) -> Duration {
        match self.cache.kernel() {
            _ if self.has_volume_lease() => self.volume_lease_left,
            Some(_) => self.volume.leased_for(attributes).min(TIMEOUT_MAX),
            None => Duration::ZERO,
        }
    }

    /// Records attributes that are about to be sent, and returns their timeout. That is 0 unless `may_cache`.
    pub fn attributes(&self, attributes: &Attributes, may_cache: bool, to: Recipient, carrier: Carrier) -> Duration {
        let Cache { known, names, pages, places, readers, .. } = &**self.cache;
        let inode = attributes.inode;
        if carrier == Carrier::Entry {
            self.cache.saw_caller(to.thread);
            self.cache.detect_inherited(inode);
        }
        // The kernel must ask again before each read of stale pages, before each path walk past stale names or to a
        // former parent, and before it checks an outdated ACL.
        let guards_stale = match attributes.kind {
            FileKind::Directory => names.has_stale(inode) || places.needs_walk(inode, attributes.parent),
            _ => pages.told(attributes, Instant::now()),
        };
        let guards_acls = carrier == Carrier::Entry && known.has_outdated_acls(attributes);
        let valid =
            if may_cache && !guards_stale && !guards_acls { self.leased_for(attributes) } else { Duration::ZERO };
        self.cache.ends.settle(inode);
        readers.extends(attributes.inode, attributes.size);
        match carrier {
            Carrier::Entry => known.looked_up(attributes, valid, Delivery::to(to.thread)),
            Carrier::Attributes => known.told_attributes(attributes, valid),
        }
        if !valid.is_zero() && known.admit_reply(inode, to) { valid } else { Duration::ZERO }
    }

    /// Records a name that is about to be sent for `inode`, or as absent, and returns its timeout. `revalidated_by` is
    /// the caller of a lookup that may not hold the directory's lock.
    pub fn name(&self, place: &Place, inode: Option<InodeId>, revalidated_by: Option<u32>) -> Duration {
        let (valid, under) = match (self.has_volume_lease(), self.cache.kernel().map(|kernel| kernel.expires_names())) {
            (true, Some(false)) => (self.volume_lease_left.min(UNEXPIRABLE_NAME_TIMEOUT), Under::Volume),
            (true, _) => (self.volume_lease_left, Under::Volume),
            (false, Some(true)) => match self.volume.leased_name(place.parent, &place.name) {
                Some((known, left)) if known == inode => {
                    let most = if self.cache.sees_callers() { LEASE_TTL } else { BLIND_TIMEOUT };
                    (left.min(most), Under::Directory)
                }
                _ => return Duration::ZERO,
            },
            (false, _) => return Duration::ZERO,
        };
        let delivery = revalidated_by.map(Delivery::to);
        let may_cache =
            !valid.is_zero() && self.cache.names.told(place.parent, place.name.as_bytes(), valid, under, delivery);
        if may_cache { valid } else { Duration::ZERO }
    }

    /// Records a rename that is about to be answered. The kernel moves a cached name together with its timeout.
    pub fn renamed(&self, from: &Place, to: &Place) {
        if from.parent != to.parent {
            self.cache.directories.renames_across();
        }
        if self.has_volume_lease() {
            return self.cache.names.moved_under_volume_lease(to.parent, to.name.as_bytes(), TIMEOUT_MAX);
        }
        let leased = self.volume.leased_name(to.parent, &to.name).is_some();
        if self.cache.names.moved(from, to, leased) {
            self.cache.invalidate_attributes(to.parent);
        }
    }

    /// Records that a handle that caches entries begins to list this directory.
    pub fn lists(&self, directory: &Attributes) {
        self.cache.directories.begins(directory.inode, self.leased_for(directory));
    }

    /// Decides how the kernel caches a file being opened. `keep` comes from [`holdfast_client::Reply::Opened`].
    ///
    /// The kernel splits a cached write at a page boundary, another host's write or read could land between the parts,
    /// and an open file cannot switch to direct I/O later. So appends bypass the cache on every mount that another host
    /// can join, and on a shared volume all descriptors that can write do: `fcntl` can make any of them append.
    pub fn open(&self, handle: u64, file: &Attributes, flags: u32, keep: bool, thread: u32) -> OpenHints {
        let Cache { pages, readers, .. } = &**self.cache;
        let access = flags.cast_signed() & libc::O_ACCMODE;
        let writes_back = self.cache.writes_back();
        let appends = access != libc::O_RDONLY && flags.cast_signed() & libc::O_APPEND != 0;
        // Before Linux 6.6 `mmap(MAP_SHARED)` of a direct file fails. A write-only descriptor cannot be mapped in any
        // case.
        let may_bypass =
            access == libc::O_WRONLY || self.cache.kernel().is_none_or(|kernel| kernel.maps_direct_files());
        // Otherwise the kernel sends the pieces of such a call at once, and no signal ends its wait for them.
        let wants_direct = flags.cast_signed() & libc::O_DIRECT != 0 && may_bypass;
        let hints = if writes_back || self.has_volume_lease() {
            let direct = (appends || wants_direct) && !writes_back && !self.volume.is_exclusive();
            let keep_pages = (pages.opened(file.inode) && keep) || writes_back;
            OpenHints { direct, keep_pages, cache_listing: false }
        } else {
            let is_unshared = match self.volume.page_lease(file.inode) {
                // Under the volume lease, this pass has found that caching has stopped.
                PageLease::Exclusive => self.volume.cache_ttl().is_zero(),
                PageLease::Shared => keep,
                PageLease::None | PageLease::Suspended => false,
            };
            // After a remote truncation, `readers` must tell `lseek` from `read`.
            let may_cache =
                is_unshared && access == libc::O_RDONLY && (self.cache.sees_callers() || file.mode & 0o222 == 0);
            // On newer kernels, io_uring does not advance the position of a direct descriptor (`fuse_direct_IO`), so a
            // program's writes would overwrite each other.
            let uses_ring = || Callers::host().is_ring_worker(thread) == Ok(true);
            let direct = appends || wants_direct || (may_bypass && !may_cache && !uses_ring());
            let keep_pages = is_unshared && keep && pages.knows(file.inode) && pages.opened(file.inode);
            OpenHints { direct, keep_pages, cache_listing: false }
        };
        if !hints.direct && access != libc::O_WRONLY {
            readers.opened(handle, file.inode, Some(file));
        }
        self.cache.growth.opened(handle, file.inode, Some(file));
        hints
    }
}

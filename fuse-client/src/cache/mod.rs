//! The kernel's caches: decides what the kernel may keep, records it, and invalidates it when a lease ends
//! (docs/design/mount.md).
//!
//! [`Cache`] hands out one owner for each thing that the kernel caches, and takes the steps that span them.
//!
//! | owner | caches | its records |
//! | --- | --- | --- |
//! | [`AttributeCache`] | attributes and ACLs | `inodes`, `overtaken`, `size`, `acls`, `inode_log` |
//! | [`NameCache`] | names, and where directories are | `names`, `name_log`, `places` |
//! | [`ListingCache`] | listings | `directories` |
//! | [`FileCache`] | pages and sizes | `pages`, `readers`, `growth`, `ends`, `padding`, `awaited_pages` |
//!
//! `pass` chooses the timeouts of a reply, and `aliases` has the name under which the kernel got each inode. `link` leads
//! to the kernel, `invalidate` has the threads that may block in it, and `delivery` tells how far it is with a request.
//!
//! Invariants:
//! * A reply with a timeout is recorded and sent under a [`Pass`]. An invalidation first waits for all passes, so it
//!   misses no reply.
//! * [`Cache::expire`] waits for no request and no other host, so recalls cannot deadlock.

mod acls;
mod aliases;
mod attribute_cache;
mod awaited_pages;
mod delivery;
mod directories;
mod ends;
mod file_cache;
mod growth;
mod inode_log;
mod inodes;
mod invalidate;
mod link;
mod listing_cache;
mod lowering;
mod name_cache;
mod name_log;
mod names;
mod overtaken;
mod padding;
mod pages;
mod pass;
mod places;
mod readers;
mod size;

pub use aliases::{Aliases, Source};
pub use ends::PageRead;
pub use file_cache::{Busy, Reading, ShortRead};
pub use inodes::Known;
pub use invalidate::{Invalidator, Name, TIMEOUT_MAX};
pub use lowering::Lowering;
pub use name_cache::{Changing, block_inherited_names};
pub use overtaken::Recipient;
pub use pass::{Carrier, Pass};
pub use places::{Place, Places};
pub use readers::Asked;
pub use size::KernelSize;

use crate::device::KernelCache;
use crate::journal::Store;
use crate::volume::Volume;
use attribute_cache::AttributeCache;
use file_cache::FileCache;
use holdfast_client::{Expired, PageState};
use holdfast_types::InodeId;
use inode_log::InodeLog;
use link::KernelLink;
use listing_cache::ListingCache;
use name_cache::NameCache;
use names::EXPIRY_WAIT;
use pass::{Caches, ReplyLock};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::Notify;

/// What the kernel caches of one mount.
pub struct Cache {
    link: Arc<KernelLink>,
    replies: ReplyLock,
    attributes: Arc<AttributeCache>,
    names: Arc<NameCache>,
    listings: Arc<ListingCache>,
    files: Arc<FileCache>,
    /// Notified when the sweep gets work.
    pub gone_stale: Arc<Notify>,
}

impl Default for Cache {
    fn default() -> Self {
        let link = Arc::<KernelLink>::default();
        let gone_stale = Arc::<Notify>::default();
        let attributes = Arc::new(AttributeCache::new(link.clone(), gone_stale.clone()));
        let listings = Arc::new(ListingCache::new(link.clone(), attributes.clone()));
        let names = Arc::new(NameCache::new(link.clone(), gone_stale.clone(), attributes.clone(), listings.clone()));
        let files = Arc::new(FileCache::new(link.clone(), gone_stale.clone(), attributes.clone()));
        let replies = ReplyLock::default();
        Self { link, replies, attributes, names, listings, files, gone_stale }
    }
}

impl Cache {
    /// Connects the kernel and starts the threads.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn set_kernel(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        self.link.connect(kernel)
    }

    /// The kernel, for invalidations that do not block.
    pub fn kernel(&self) -> Option<&dyn KernelCache> {
        self.link.kernel()
    }

    /// The threads for jobs that may block in the kernel.
    pub fn threads(&self) -> Option<&Invalidator> {
        self.link.threads()
    }

    /// Whether the kernel's write-back cache is enabled.
    pub fn writes_back(&self) -> bool {
        self.link.writes_back()
    }

    /// The kernel's attributes and ACLs.
    pub fn attributes(&self) -> &Arc<AttributeCache> {
        &self.attributes
    }

    /// The kernel's names.
    pub fn names(&self) -> &Arc<NameCache> {
        &self.names
    }

    /// The kernel's listings.
    pub fn listings(&self) -> &ListingCache {
        &self.listings
    }

    /// The kernel's pages and sizes of files.
    pub fn files(&self) -> &Arc<FileCache> {
        &self.files
    }

    /// The inodes that the kernel knows.
    pub fn known(&self) -> &Known {
        self.attributes.known()
    }

    /// Where the kernel has its directories.
    pub fn places(&self) -> &Places {
        self.names.places()
    }

    /// The names under which the kernel got its inodes.
    pub fn aliases(&self) -> &Aliases {
        self.names.aliases()
    }

    /// Keeps the kernel's inodes in the recovery journal from now on. Call this before any request is served.
    pub(crate) fn record_inodes(&self, store: Arc<Store>) {
        self.known().set_log(InodeLog::open(store));
    }

    /// Begins a reply.
    pub fn pass<'a>(&'a self, volume: &'a dyn Volume) -> Pass<'a> {
        let Self { link, attributes, names, listings, files, .. } = self;
        Pass::begin(&self.replies, Caches { link, attributes, names, listings, files }, volume)
    }

    /// Subtracts lookups that the kernel has forgotten.
    pub fn forgotten(&self, inode: InodeId, count: u64, is_open: impl FnOnce() -> bool) {
        // Lookup counts miss the previous worker's replies, so an open file may have pages even at zero.
        if self.known().forgotten(inode, count) && !is_open() {
            self.files.forgotten(inode);
            self.listings.take(inode);
            self.places().remove(inode);
            self.aliases().remove(inode);
        }
    }

    /// Takes over the previous worker's open files, given as handle and inode.
    pub fn take_over(&self, open: impl Iterator<Item = (u64, InodeId)>) {
        self.files.take_over(open);
        self.attributes.take_over();
    }

    // ---- the end of leases ----

    /// Stops caching under the volume lease. Returns the inodes and names that the caller must invalidate. A file
    /// with suspended pages is not among them, and loses its attributes here.
    pub fn stop(&self, volume: &dyn Volume) -> (Vec<InodeId>, Vec<Name>) {
        let kept = self.files.suspended(volume);
        let stopped = self.replies.stop();
        self.names.doubt_places();
        let mut inodes = [self.known().expire_all(), self.files.take_all(&kept), self.listings.take_all()].concat();
        let names = self.names.take_cached();
        drop(stopped);
        for inode in inodes.extract_if(.., |inode| kept.contains(inode)) {
            self.attributes.invalidate(inode);
        }
        inodes.sort_unstable();
        inodes.dedup();
        (inodes, names)
    }

    /// Allows caching under the volume lease again.
    pub fn start(&self) {
        self.replies.start();
    }

    /// Makes sure that no call that begins from now on uses what has expired, except through a mapping.
    pub fn expire(&self, volume: &dyn Volume, expired: &Expired) {
        if self.kernel().is_none() {
            return;
        }
        if matches!(expired, Expired::Entries(_) | Expired::All) {
            self.names.doubt_places();
        }
        let paged = self.files.expire(volume, expired);
        self.gone_stale.notify_one();
        self.replies.await_replies();
        match expired {
            Expired::Pages(_, PageState::Suspended(_) | PageState::Current(_)) => {}
            Expired::Inodes(inodes) | Expired::Pages(inodes, PageState::Stale) => {
                for inode in inodes {
                    self.attributes.expire(*inode);
                }
            }
            Expired::Entries(entries) => self.names.expire_entries(entries, || self.replies.await_replies()),
            // Attributes from a previous worker are refreshed by the next lookup, and here for open files. An open
            // directory may show its old attributes until that worker's lease expires.
            Expired::All => {
                let directories = self.names.recall_all();
                let inodes = [self.known().expire_all(), paged, directories].concat();
                for inode in inodes {
                    self.attributes.invalidate(inode);
                }
                self.listings.drop_listings(self.listings.take_all(), Instant::now() + EXPIRY_WAIT);
            }
        }
    }

    /// Drops stale pages and ACLs that are due, and continues requests whose stale names have timed
    /// out. Call this a few times a second.
    pub fn sweep(&self, volume: &dyn Volume) {
        let now = Instant::now();
        self.files.sweep(volume, now);
        self.names.sweep(now);
        self.attributes.sweep(now);
    }

    /// Whether stale pages, names or ACLs wait for [`Self::sweep`], or places for their check.
    pub fn needs_sweep(&self) -> bool {
        self.files.has_any_stale_pages() || self.attributes.needs_sweep() || self.names.needs_sweep()
    }
}

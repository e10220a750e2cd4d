//! Expires the kernel's stale names, and holds the requests that would use them. `names` and `places` hold the records.

use super::aliases::{Aliases, Usable};
use super::attribute_cache::AttributeCache;
use super::delivery::Delivery;
use super::invalidate::Name;
use super::link::KernelLink;
use super::listing_cache::ListingCache;
use super::name_log;
use super::names::{EXPIRY_WAIT, Names, Under};
use super::places::{Place, Places};
use crate::callers::Callers;
use crate::device::KernelCache;
use crate::journal::Store;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::Attributes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A recall expires the names of at most this many directories at once, each on a thread. The names of the others are
/// expired when a request waits for them.
const EAGER_DIRECTORIES_MAX: usize = 8;

/// The names that the kernel caches, and the places where it has its directories.
pub struct NameCache {
    link: Arc<KernelLink>,
    gone_stale: Arc<Notify>,
    attributes: Arc<AttributeCache>,
    listings: Arc<ListingCache>,
    names: Names,
    places: Places,
    aliases: Aliases,
    /// A path walk has come from outside the mount's PID namespace.
    has_hidden_caller: AtomicBool,
}

/// Guard for an in-flight change of a cached name. Another host may see the change before the kernel here does.
pub struct Changing(Arc<NameCache>, InodeId);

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

impl NameCache {
    pub(super) fn new(
        link: Arc<KernelLink>,
        gone_stale: Arc<Notify>,
        attributes: Arc<AttributeCache>,
        listings: Arc<ListingCache>,
    ) -> Self {
        Self {
            link,
            gone_stale,
            attributes,
            listings,
            names: Names::default(),
            places: Places::default(),
            aliases: Aliases::default(),
            has_hidden_caller: AtomicBool::new(false),
        }
    }

    /// Records names in the recovery journal from now on, and treats those that are already there as stale.
    pub fn remember(&self, store: &Arc<Store>) {
        for directory in self.names.remember(store.clone()) {
            self.attributes.invalidate(directory);
        }
    }

    /// The names under which the kernel got its inodes.
    pub(super) fn aliases(&self) -> &Aliases {
        &self.aliases
    }

    // ---- places ----

    /// Where the kernel has its directories.
    pub(super) fn places(&self) -> &Places {
        &self.places
    }

    /// Records that another host can now move some directory without a recall.
    pub fn doubt_places(&self) {
        if self.places.doubt(Instant::now()) {
            self.gone_stale.notify_one();
        }
    }

    /// Records a directory that a file handle has led to. If it is new to the kernel, the lookup that connects it to
    /// `parent` is no move.
    pub fn expect_directory(&self, directory: InodeId, parent: InodeId) {
        self.attributes.detect_inherited(directory);
        if self.attributes.known().kind(directory).is_none() {
            self.places.expect(directory, parent);
        }
    }

    // ---- requests and replies ----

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

    /// Records that a local call is about to change a name. Keep the guard until the reply is sent.
    pub fn changes(self: &Arc<Self>, place: &Place) -> Option<Changing> {
        self.listings.changes(place.parent);
        self.names.begin_change(place.parent, place.name.as_bytes()).then(|| Changing(self.clone(), place.parent))
    }

    /// Expires a name whose creation failed for the caller and may still take effect. The kernel caches it as absent.
    pub fn name_in_doubt(&self, place: &Place) {
        if self.names.recall(place.parent, Some(place.name.as_bytes()), Instant::now()) {
            self.attributes.invalidate(place.parent);
        }
    }

    /// Records the caller of a path walk. Thread 0 is one that the mount cannot see.
    pub(super) fn saw_caller(&self, thread: u32) {
        if thread == 0 {
            self.has_hidden_caller.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the mount can read the stack and the system call of all callers so far.
    pub(super) fn sees_callers(&self) -> bool {
        !self.has_hidden_caller.load(Ordering::Relaxed) && Callers::host().shows_stacks()
    }

    /// Records a name that is about to be sent with the timeout `valid`. Returns false if the reply must use timeout 0.
    pub(super) fn told(&self, place: &Place, valid: Duration, under: Under, to: Option<Delivery>) -> bool {
        self.names.told(place.parent, place.name.as_bytes(), valid, under, to)
    }

    /// Records a name of an inode that is about to be sent. `valid` is `None` if no rename that another host could
    /// overtake will use it. `thread` has looked it up, unless it is 0.
    pub(super) fn told_alias(&self, attributes: &Attributes, place: &Place, valid: Option<Duration>, thread: u32) {
        if valid.is_some() && thread != 0 {
            self.aliases.looked_up(attributes.inode, place, thread);
        }
        let usable = match valid {
            None => Usable::Safely,
            Some(Duration::ZERO) if thread != 0 => Usable::Safely,
            // Only a rename, or a caller that the mount cannot read, pays for an unsettled name.
            Some(valid) if self.sees_callers() => Usable::Unswept(valid),
            Some(valid) => Usable::For(valid),
        };
        let wakes_sweep = matches!(usable, Usable::For(_)) && !self.aliases.has_unsettled();
        self.aliases.told(attributes, place, usable);
        if wakes_sweep {
            self.gone_stale.notify_one();
        }
    }

    /// Records that a rename is about to move a cached name, with its timeout, to a name that has a lease or not.
    pub(super) fn moved(&self, from: &Place, to: &Place, leased: bool) {
        if self.names.moved(from, to, leased) {
            self.attributes.invalidate(to.parent);
        }
    }

    /// Like [`Self::moved`], under the volume lease. The kernel may keep the name for `valid`.
    pub(super) fn moved_under_volume_lease(&self, to: &Place, valid: Duration) {
        self.names.moved_under_volume_lease(to.parent, to.name.as_bytes(), valid);
    }

    /// Whether a path walk through a directory could reach a stale name or a former parent.
    pub(super) fn misleads_walks(&self, directory: &Attributes) -> bool {
        self.names.has_stale(directory.inode) || self.places.needs_walk(directory.inode, directory.parent)
    }

    // ---- the end of leases ----

    /// Takes the names that the kernel may have cached. The caller must expire them.
    pub(super) fn take_cached(&self) -> Vec<Name> {
        self.names.take_cached()
    }

    /// Makes all names stale. Returns their directories.
    pub(super) fn recall_all(&self) -> Vec<InodeId> {
        self.names.recall_all()
    }

    /// Expires these names, or hides them, and drops their directories' listings. `await_replies` must return once the
    /// replies that are being built have been sent.
    pub(super) fn expire_entries(
        self: &Arc<Self>,
        entries: &[(InodeId, Option<FileName>)],
        await_replies: impl FnOnce(),
    ) {
        let deadline = Instant::now() + EXPIRY_WAIT;
        let mut stale = Vec::new();
        let mut listed = Vec::new();
        for (directory, name) in entries {
            if self.names.recall(*directory, name.as_ref().map(FileName::as_bytes), deadline) {
                stale.push(*directory);
            }
            if self.listings.take(*directory) {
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
        self.listings.drop_listings(listed, deadline);
        self.names.wait(eager, deadline);
        for directory in &stale {
            self.names.hold_from_now(*directory);
        }
        // Wait for replies that were given a timeout before the names became stale.
        await_replies();
        for directory in stale {
            self.attributes.invalidate(directory);
        }
    }

    /// Starts expiring a directory's stale names, on a thread of its own because the directory's lock may be held for
    /// long. If no thread can be started, the names time out.
    fn expire_names(self: &Arc<Self>, directory: InodeId) {
        if self.names.begin_expiry(directory) {
            let cache = self.clone();
            let expire = move || {
                if let Some(kernel) = cache.link.kernel() {
                    cache.names.expire(directory, kernel, |name, began| {
                        if let Ok(name) = FileName::new(name) {
                            cache.aliases.expired(&Place { parent: directory, name }, began);
                        }
                    });
                }
            };
            if std::thread::Builder::new().name("inval-names".into()).spawn(expire).is_err() {
                self.names.abandon_expiry(directory);
            }
        }
    }

    /// Continues the requests whose stale names have timed out, and settles the aliases that have.
    pub(super) fn sweep(self: &Arc<Self>, now: Instant) {
        for request in self.names.sweep(now) {
            request();
        }
        if let Some(directories) = self.aliases.begin_round(now) {
            let cache = self.clone();
            crate::pool::run(move || {
                if let Some(kernel) = cache.link.kernel() {
                    directories.into_iter().for_each(|directory| kernel.await_write_calls(directory));
                }
                cache.aliases.end_round(now);
            });
        }
    }

    /// Whether stale names wait for [`Self::sweep`], or places for their check.
    pub(super) fn needs_sweep(&self) -> bool {
        self.names.needs_sweep() || self.aliases.has_unsettled() || self.places.is_in_doubt()
    }
}

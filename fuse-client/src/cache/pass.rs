//! Chooses what the kernel may keep of each reply, and keeps invalidations waiting until the reply is sent.
//!
//! Invariant: a reply with a timeout is recorded and sent under a [`Pass`].

use super::attribute_cache::AttributeCache;
use super::delivery::Delivery;
use super::file_cache::FileCache;
use super::invalidate::{TIMEOUT_MAX, UNEXPIRABLE_NAME_TIMEOUT};
use super::link::KernelLink;
use super::listing_cache::ListingCache;
use super::name_cache::NameCache;
use super::names::{BLIND_TIMEOUT, Under};
use super::overtaken::Recipient;
use super::places::Place;
use crate::callers::Callers;
use crate::device::OpenHints;
use crate::volume::Volume;
use holdfast_client::PageLease;
use holdfast_types::InodeId;
use holdfast_types::limits::LEASE_TTL;
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

/// The lock that orders replies and invalidations.
#[derive(Default)]
pub(super) struct ReplyLock {
    /// Whether the volume lease was recalled. Replies hold this lock for reading.
    stopped: RwLock<bool>,
}

impl ReplyLock {
    /// Waits for all passes.
    pub fn await_replies(&self) {
        drop(self.stopped.write());
    }

    /// Waits for all passes, and stops caching under the volume lease. No pass begins until the guard is dropped.
    pub fn stop(&self) -> RwLockWriteGuard<'_, bool> {
        let mut stopped = self.stopped.write();
        *stopped = true;
        stopped
    }

    /// Allows caching under the volume lease again.
    pub fn start(&self) {
        *self.stopped.write() = false;
    }
}

/// The caches in which a pass records its reply.
pub(super) struct Caches<'a> {
    pub link: &'a KernelLink,
    pub attributes: &'a AttributeCache,
    pub names: &'a NameCache,
    pub listings: &'a ListingCache,
    pub files: &'a FileCache,
}

/// Keeps invalidations waiting while a reply is built and sent, and chooses that reply's timeouts.
pub struct Pass<'a> {
    caches: Caches<'a>,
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
    /// It answers an echo, which counts its own lookups.
    Echo,
}

impl<'a> Pass<'a> {
    /// Begins a reply.
    pub(super) fn begin(lock: &'a ReplyLock, caches: Caches<'a>, volume: &'a dyn Volume) -> Self {
        let stopped = lock.stopped.read();
        let volume_lease_left = if *stopped { Duration::ZERO } else { volume.cache_ttl().min(TIMEOUT_MAX) };
        Self { caches, volume, _stopped: stopped, volume_lease_left }
    }

    /// Whether the mount has the volume lease.
    fn has_volume_lease(&self) -> bool {
        !self.volume_lease_left.is_zero()
    }

    /// How long a lease covers these attributes.
    fn leased_for(&self, attributes: &Attributes) -> Duration {
        match self.caches.link.kernel() {
            _ if self.has_volume_lease() => self.volume_lease_left,
            Some(_) => self.volume.leased_for(attributes).min(TIMEOUT_MAX),
            None => Duration::ZERO,
        }
    }

    /// Records attributes that are about to be sent, and returns their timeout. That is 0 unless `may_cache`.
    pub fn attributes(&self, attributes: &Attributes, may_cache: bool, to: Recipient, carrier: Carrier) -> Duration {
        let Caches { names, files, .. } = self.caches;
        let known = self.caches.attributes.known();
        let inode = attributes.inode;
        if carrier == Carrier::Entry {
            names.saw_caller(to.thread);
            self.caches.attributes.detect_inherited(inode);
        }
        let may_void =
            attributes.kind == FileKind::File && !self.has_volume_lease() && !files.has_new_permissions(attributes);
        // The kernel must ask again before each read of stale pages, before each path walk past stale names or to a
        // former parent, and before it checks an outdated ACL.
        let guards_stale = match attributes.kind {
            FileKind::Directory => names.misleads_walks(attributes),
            _ => files.told(attributes),
        };
        let guards_acls = carrier == Carrier::Entry && known.has_outdated_acls(attributes);
        let valid =
            if may_cache && !guards_stale && !guards_acls { self.leased_for(attributes) } else { Duration::ZERO };
        // The kernel may ignore this reply, and no program asks again then.
        files.told_size(attributes, carrier != Carrier::Echo);
        match carrier {
            Carrier::Entry => known.looked_up(attributes, valid, Delivery::to(to.thread)),
            Carrier::Attributes => known.told_attributes(attributes, valid),
            Carrier::Echo => known.told_echo(attributes),
        }
        if may_void {
            files.void_if_exposing(attributes);
        }
        if !valid.is_zero() && known.admit_reply(inode, to) { valid } else { Duration::ZERO }
    }

    /// Records a name that is about to be sent for `inode`, or as absent, and returns its timeout. `revalidated_by` is
    /// the caller of a lookup that may not hold the directory's lock.
    pub fn name(&self, place: &Place, inode: Option<InodeId>, revalidated_by: Option<u32>) -> Duration {
        let link = self.caches.link;
        let (valid, under) = match (self.has_volume_lease(), link.kernel().map(|kernel| kernel.expires_names())) {
            (true, Some(false)) => (self.volume_lease_left.min(UNEXPIRABLE_NAME_TIMEOUT), Under::Volume),
            (true, _) => (self.volume_lease_left, Under::Volume),
            (false, Some(true)) => match self.volume.leased_name(place.parent, &place.name) {
                Some((known, left)) if known == inode => {
                    let most = if self.caches.names.sees_callers() { LEASE_TTL } else { BLIND_TIMEOUT };
                    (left.min(most), Under::Directory)
                }
                _ => return Duration::ZERO,
            },
            (false, _) => return Duration::ZERO,
        };
        let delivery = revalidated_by.map(Delivery::to);
        let may_cache = !valid.is_zero() && self.caches.names.told(place, valid, under, delivery);
        if may_cache { valid } else { Duration::ZERO }
    }

    /// Records the inode of such a name. `looked_up_by` is the caller of a lookup, which may go on to rename it.
    pub fn alias(&self, attributes: &Attributes, place: &Place, valid: Duration, looked_up_by: Option<u32>) {
        let may_race = !self.has_volume_lease() && (looked_up_by.is_some() || !valid.is_zero());
        self.caches.names.told_alias(attributes, place, may_race.then_some(valid), looked_up_by.unwrap_or(0));
    }

    /// Records a rename that is about to be answered. The kernel moves a cached name together with its timeout.
    pub fn renamed(&self, from: &Place, to: &Place) {
        if from.parent != to.parent {
            self.caches.listings.renames_across();
        }
        if self.has_volume_lease() {
            return self.caches.names.moved_under_volume_lease(to, TIMEOUT_MAX);
        }
        let leased = self.volume.leased_name(to.parent, &to.name).is_some();
        self.caches.names.moved(from, to, leased);
    }

    /// Records that a handle that caches entries begins to list this directory.
    pub fn lists(&self, directory: &Attributes) {
        self.caches.listings.begins(directory.inode, self.leased_for(directory));
    }

    /// Decides how the kernel caches a file being opened. `keep` comes from [`holdfast_client::Reply::Opened`].
    ///
    /// The kernel splits a cached write at a page boundary, and an open file cannot switch to direct I/O later. A turn
    /// keeps other hosts from writing between the parts, so only descriptors that can do nothing but append bypass the
    /// cache: they would never use its pages. Without turns, appends bypass it on every mount that another host can join,
    /// and on a shared volume all descriptors that can write do, because `fcntl` can make any of them append.
    pub fn open(&self, handle: u64, file: &Attributes, flags: u32, keep: bool, thread: u32) -> OpenHints {
        let Caches { link, names, files, .. } = self.caches;
        let access = flags.cast_signed() & libc::O_ACCMODE;
        let writes_back = link.writes_back();
        let takes_turns = access != libc::O_RDONLY && self.volume.takes_turns();
        let has_append_flag = access != libc::O_RDONLY && flags.cast_signed() & libc::O_APPEND != 0;
        let appends = has_append_flag && (access == libc::O_WRONLY || !takes_turns);
        // Before Linux 6.6 `mmap(MAP_SHARED)` of a direct file fails. A write-only descriptor cannot be mapped in any
        // case.
        let may_bypass = access == libc::O_WRONLY || link.kernel().is_none_or(|kernel| kernel.maps_direct_files());
        // Otherwise the kernel sends the pieces of such a call at once, and no signal ends its wait for them.
        let wants_direct = flags.cast_signed() & libc::O_DIRECT != 0 && may_bypass;
        let hints = if writes_back || self.has_volume_lease() {
            let direct = (appends || wants_direct) && !writes_back && !self.volume.is_exclusive();
            let keep_pages = (files.open_pages(file.inode) && keep) || writes_back;
            OpenHints { direct, keep_pages, ..OpenHints::default() }
        } else {
            let is_unshared = match self.volume.page_lease(file.inode) {
                // Under the volume lease, this pass has found that caching has stopped.
                PageLease::Exclusive => self.volume.cache_ttl().is_zero(),
                PageLease::Shared => keep,
                PageLease::None | PageLease::Suspended => false,
            };
            // After a remote truncation, the mount must lower the size, or `readers` must tell `lseek` from `read`.
            let may_cache = takes_turns
                || (self.volume.takes_turns() && files.lowers_sizes())
                || (is_unshared && access == libc::O_RDONLY && (names.sees_callers() || file.mode & 0o222 == 0));
            // On newer kernels, io_uring does not advance the position of a direct descriptor (`fuse_direct_IO`), so a
            // program's writes would overwrite each other.
            let uses_ring = || Callers::host().is_ring_worker(thread) == Ok(true);
            let direct = appends || wants_direct || (may_bypass && !may_cache && !uses_ring());
            let keep_pages = is_unshared && keep && files.has_had_pages(file.inode) && files.open_pages(file.inode);
            OpenHints { direct, keep_pages, ..OpenHints::default() }
        };
        let reads_pages = !hints.direct && access != libc::O_WRONLY;
        files.opened(handle, file, reads_pages, access != libc::O_RDONLY);
        hints
    }
}

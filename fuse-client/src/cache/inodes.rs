//! The inodes that the kernel knows, with their lookup counts and what it may cache of their attributes.
//!
//! Invariants:
//! * An inode is tracked from the first reply that names it until the kernel has forgotten all its lookups.
//! * A reply is recorded before it is sent. So [`Known::expire_all`] misses no attributes that the kernel may cache.

use super::delivery::Delivery;
use super::inode_log::InodeLog;
use super::invalidate::{TIMEOUT_MARGIN, TIMEOUT_MAX};
use super::overtaken::{LastChange, Recipient};
use super::size::KernelSize;
use bytes::Bytes;
use foldhash::HashMap;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{Attributes, FileKind};
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The kernel's copy of an inode's ACLs. It has no timeout: the kernel drops it before it asks for the attributes, but not
/// when a lookup under a new name brings them (`fuse_iget`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Acls {
    NotCached,
    /// They are as new as the attributes that were sent last.
    Current,
    MaybeOutdated,
}

#[derive(Clone, Debug)]
struct Inode {
    lookups: u64,
    kind: FileKind,
    /// When the kernel got it, unless that was from a previous worker.
    gained_at: Option<Instant>,
    is_created_here: bool,
    /// The kernel may cache the attributes until then.
    attributes_until: Option<Instant>,
    /// The last reply that counted as a lookup and had a timeout.
    last_lookup: Option<Delivery>,
    last_change: LastChange,
    /// The kernel's cached mode may have set-id bits.
    set_ids: bool,
    /// It was seen under the name of a WAL index.
    wal_index: bool,
    /// The last attributes sent for a directory, pipe, socket or device. A program can use one that another host has
    /// removed, and nothing keeps it at the metadata service.
    last: Option<Box<Attributes>>,
    /// The access ACL of such an inode, as this host has last read or set it.
    last_acl: Option<Bytes>,
    /// The ctime that was sent last.
    ctime: Option<Timestamp>,
    /// The owner that the kernel has, unless it may have another.
    owner: Option<u32>,
    acls: Acls,
    size: KernelSize,
}

/// The state of an inode that the kernel learned of from a previous worker.
const UNKNOWN: Inode = Inode {
    lookups: 0,
    kind: FileKind::File,
    gained_at: None,
    is_created_here: false,
    attributes_until: None,
    last_lookup: None,
    last_change: LastChange::NONE,
    set_ids: false,
    wal_index: false,
    last: None,
    last_acl: None,
    ctime: None,
    owner: None,
    acls: Acls::MaybeOutdated,
    size: KernelSize::UNKNOWN,
};

/// The inodes that the kernel knows.
#[derive(Debug)]
pub struct Known {
    inodes: Mutex<HashMap<InodeId, Inode>>,
    /// The last attributes of removed inodes that the kernel has not forgotten, because they are in use on this host.
    gone: Mutex<HashMap<InodeId, Box<Attributes>>>,
    /// It changes only under the lock of `inodes`.
    log: OnceLock<Mutex<InodeLog>>,
    /// How often the kernel has got an inode that it may have lacked.
    gains: AtomicU64,
}

impl Default for Known {
    fn default() -> Self {
        // The kernel knows the root without having looked it up, and never forgets it.
        let root = Inode { lookups: 1, kind: FileKind::Directory, ..UNKNOWN };
        Self {
            inodes: Mutex::new(HashMap::from_iter([(InodeId::ROOT, root)])),
            gone: Mutex::default(),
            log: OnceLock::new(),
            gains: AtomicU64::new(0),
        }
    }
}

impl Known {
    /// Counts a lookup for the directory that is mounted, which the kernel knows without one and never forgets.
    pub fn mounted(&self, root: InodeId) {
        self.inodes.lock().insert(root, Inode { lookups: 1, kind: FileKind::Directory, ..UNKNOWN });
    }

    /// Counts a lookup for a reply that is about to name this inode.
    pub(super) fn looked_up(&self, attributes: &Attributes, valid: Duration, reply: Delivery) {
        let kind = attributes.kind;
        let mut inodes = self.inodes.lock();
        let size = KernelSize::exactly(attributes.size);
        let owner = Some(attributes.uid);
        let new = Inode { owner, acls: Acls::NotCached, size, ..UNKNOWN };
        let known = inodes.entry(attributes.inode).or_insert_with(|| Inode { gained_at: Some(Instant::now()), ..new });
        if known.has_outdated_acls(attributes) {
            known.acls = Acls::MaybeOutdated;
        }
        self.add_lookup(known, attributes.inode, kind);
        if !valid.is_zero() {
            known.last_lookup = Some(reply);
        }
        known.told(attributes, valid);
    }

    /// Records attributes that are about to be sent to a request for them, before which the kernel has dropped the ACLs.
    pub fn told_attributes(&self, attributes: &Attributes, valid: Duration) {
        // The kernel may know the inode from a previous worker.
        let unknown = Inode { kind: attributes.kind, ..UNKNOWN };
        let mut inodes = self.inodes.lock();
        let known = inodes.entry(attributes.inode).or_insert(unknown);
        if known.acls == Acls::MaybeOutdated {
            known.acls = Acls::Current;
        }
        known.told(attributes, valid);
    }

    /// Changes the record of an inode that the kernel has, perhaps from a previous worker.
    fn change<T>(&self, inode: InodeId, change: impl FnOnce(&mut Inode) -> T) -> T {
        let inherited = || Inode { attributes_until: Some(Instant::now() + TIMEOUT_MAX), ..UNKNOWN };
        change(self.inodes.lock().entry(inode).or_insert_with(inherited))
    }

    /// Records that the kernel has an inode from a previous worker.
    pub(super) fn inherited(&self, inode: InodeId) {
        self.change(inode, |_| ());
    }

    // ---- echoes ----

    pub(super) fn set_log(&self, log: InodeLog) {
        let _ = self.log.set(Mutex::new(log));
    }

    fn add_lookup(&self, known: &mut Inode, inode: InodeId, kind: FileKind) {
        known.lookups += 1;
        known.kind = kind;
        if let Some(log) = self.log.get().filter(|_| known.lookups == 1) {
            log.lock().add(inode, kind);
            self.gains.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Records attributes that are about to be sent to an echo. The kernel may have kept the ACLs.
    pub(super) fn told_echo(&self, attributes: &Attributes) {
        let unknown = Inode { kind: attributes.kind, ..UNKNOWN };
        let mut inodes = self.inodes.lock();
        let known = inodes.entry(attributes.inode).or_insert(unknown);
        if known.has_outdated_acls(attributes) {
            known.acls = Acls::MaybeOutdated;
        }
        known.told(attributes, Duration::ZERO);
    }

    /// The attributes that were sent last for a directory.
    pub fn told_directory(&self, inode: InodeId) -> Option<Attributes> {
        let inodes = self.inodes.lock();
        inodes.get(&inode)?.last.as_deref().filter(|last| last.kind == FileKind::Directory).cloned()
    }

    /// A number that rises before the kernel gets an inode which [`Self::all`] has lacked.
    pub fn gains(&self) -> u64 {
        self.gains.load(Ordering::SeqCst)
    }

    /// All inodes, with those that the previous worker has recorded. Some may appear twice.
    pub fn all(&self) -> Vec<InodeId> {
        let inodes = self.inodes.lock();
        let log = self.log.get().map(Mutex::lock);
        let inherited =
            log.iter().flat_map(|log| log.inherited(FileKind::Directory).chain(log.inherited(FileKind::File)));
        inodes.keys().copied().chain(inherited).collect()
    }

    /// The directories or the regular files, with those that the previous worker has recorded. Some may appear twice.
    pub fn of_kind(&self, kind: FileKind) -> Vec<InodeId> {
        let inodes = self.inodes.lock();
        let own = inodes.iter().filter(|(_, known)| known.kind == kind).map(|(inode, _)| *inode);
        let log = self.log.get().map(Mutex::lock);
        own.chain(log.iter().flat_map(|log| log.inherited(kind))).collect()
    }

    /// Forgets the previous worker's inodes that the kernel lacks.
    pub fn sift_inherited(&self, is_in_kernel: impl Fn(InodeId) -> bool) {
        let Some(log) = self.log.get() else { return };
        for kind in [FileKind::Directory, FileKind::File] {
            let inherited: Vec<InodeId> = log.lock().inherited(kind).collect();
            for evicted in inherited.into_iter().filter(|inode| !is_in_kernel(*inode)) {
                let _inodes = self.inodes.lock();
                log.lock().remove_inherited(evicted);
            }
        }
    }

    /// Counts a lookup for a reply to an echo. The kernel takes made-up attributes only for an inode that it lacks.
    pub fn count_lookup(&self, inode: InodeId, kind: FileKind, size: u64) {
        self.change(inode, |known| {
            self.add_lookup(known, inode, kind);
            known.size.told(size);
            known.owner = None;
        });
    }

    /// The file type, unless that is only a guess about an inode from a previous worker.
    pub fn told_kind(&self, inode: InodeId) -> Option<FileKind> {
        let inodes = self.inodes.lock();
        let told = inodes.get(&inode).filter(|known| known.lookups > 0 || known.ctime.is_some());
        told.map(|known| known.kind).or_else(|| {
            let log = self.log.get()?.lock();
            [FileKind::Directory, FileKind::File].into_iter().find(|kind| log.is_inherited(inode, *kind))
        })
    }

    /// Records that a program on this host has created a file.
    pub fn created_here(&self, inode: InodeId) {
        self.inodes.lock().entry(inode).and_modify(|known| known.is_created_here = true);
    }

    /// Whether the kernel has had an inode ever since it created it, or since before a time.
    pub fn has_since(&self, inode: InodeId, time: Instant) -> bool {
        let is_old = |known: &Inode| known.is_created_here || known.gained_at.is_some_and(|gained| gained < time);
        self.inodes.lock().get(&inode).is_some_and(is_old)
    }

    /// The change time that was sent last.
    pub fn told_ctime(&self, inode: InodeId) -> Option<Timestamp> {
        self.inodes.lock().get(&inode)?.ctime
    }

    // ---- local changes ----

    /// Whether a reply with the inode's attributes may have a timeout. If so, records its recipient.
    pub(super) fn admit_reply(&self, inode: InodeId, to: Recipient) -> bool {
        self.change(inode, |known| known.last_change.admit(to))
    }

    /// Records a thread's change of the attributes. Returns whether it may overtake a reply that has a timeout.
    pub(super) fn record_change(&self, inode: InodeId, thread: u32) -> bool {
        self.change(inode, |known| known.last_change.record(thread, Instant::now()))
    }

    // ---- ACLs ----

    /// Records that the kernel reads an ACL, which it then caches.
    pub(super) fn reads_acl(&self, inode: InodeId) {
        if let Some(known) = self.inodes.lock().get_mut(&inode).filter(|known| known.acls == Acls::NotCached) {
            known.acls = Acls::Current;
        }
    }

    /// Whether the kernel may cache ACLs that are older than these attributes.
    pub(super) fn has_outdated_acls(&self, attributes: &Attributes) -> bool {
        self.inodes.lock().get(&attributes.inode).is_some_and(|known| known.has_outdated_acls(attributes))
    }

    // ---- owners ----

    /// Whether the kernel may have another owner of an inode than these attributes show.
    pub fn may_have_other_owner(&self, attributes: &Attributes) -> bool {
        self.inodes.lock().get(&attributes.inode).is_none_or(|known| known.owner != Some(attributes.uid))
    }

    /// Records that the kernel takes the owner from these attributes.
    pub fn set_owner(&self, attributes: &Attributes) {
        self.inodes.lock().entry(attributes.inode).and_modify(|known| known.owner = Some(attributes.uid));
    }

    /// Like [`Self::may_have_other_owner`] and then [`Self::set_owner`], for an inode that the kernel is known to have.
    pub fn take_other_owner(&self, attributes: &Attributes) -> bool {
        let is_other = |known: &mut Inode| known.owner.replace(attributes.uid) != Some(attributes.uid);
        self.inodes.lock().get_mut(&attributes.inode).is_some_and(is_other)
    }

    /// Whether a directory had the sticky bit when its attributes were sent last.
    pub fn is_sticky(&self, directory: InodeId) -> bool {
        let is_sticky = |known: &Inode| known.last.as_ref().is_some_and(|last| last.mode & 0o1000 != 0);
        self.inodes.lock().get(&directory).is_some_and(is_sticky)
    }

    // ---- the sizes of files ----

    /// What the kernel may believe a file's size to be.
    pub fn kernel_size(&self, inode: InodeId) -> KernelSize {
        self.inodes.lock().get(&inode).map_or(KernelSize::UNKNOWN, |known| known.size)
    }

    /// Records a size that the kernel is about to get, and may or may not take.
    pub fn told_size(&self, inode: InodeId, size: u64) {
        self.inodes.lock().entry(inode).and_modify(|known| known.size.told(size));
    }

    /// Records that the kernel may raise its size to `end`.
    pub fn size_may_rise(&self, inode: InodeId, end: u64) {
        self.inodes.lock().entry(inode).and_modify(|known| known.size.may_rise(end));
    }

    /// Records that the kernel takes exactly this size of a file.
    pub fn set_size(&self, inode: InodeId, size: u64) {
        self.change(inode, |known| known.size.set(size));
    }

    /// Records a write that is about to be answered. The kernel raises its size to the end that it has assumed.
    pub fn written_to(&self, inode: InodeId, end: u64) {
        self.change(inode, |known| known.size.raised(end));
    }

    /// Records that the kernel has had at least this size since its bounds were as `before`.
    pub fn confirm_size(&self, inode: InodeId, size: u64, before: KernelSize) {
        self.inodes.lock().entry(inode).and_modify(|known| known.size.confirm(size, before));
    }

    /// Records a size that the kernel has shown since its bounds were as `before`.
    pub fn found_size(&self, inode: InodeId, size: u64, before: KernelSize) {
        self.inodes.lock().entry(inode).and_modify(|known| known.size.found(size, before));
    }

    /// Returns whether a file's size has fallen from this one, perhaps after the present call had read it.
    pub fn take_fall(&self, inode: InodeId, size: u64) -> bool {
        self.inodes.lock().get_mut(&inode).is_some_and(|known| known.size.take_fall(size))
    }

    // ---- modes, names and removals ----

    /// Records that a write cleared the set-id bits. Returns true if the kernel may still cache them, since a WRITE
    /// reply carries no mode.
    pub fn set_ids_cleared(&self, inode: InodeId) -> bool {
        self.inodes.lock().get_mut(&inode).is_some_and(|known| std::mem::take(&mut known.set_ids))
    }

    /// Notes that a known inode has the name of a WAL index.
    pub fn set_wal_index(&self, inode: InodeId) {
        self.inodes.lock().entry(inode).and_modify(|known| known.wal_index = true);
    }

    /// Whether the inode was seen under the name of a WAL index.
    pub fn is_wal_index(&self, inode: InodeId) -> bool {
        self.inodes.lock().get(&inode).is_some_and(|known| known.wal_index)
    }

    /// Subtracts forgotten lookups. Returns whether none remain.
    pub fn forgotten(&self, inode: InodeId, count: u64) -> bool {
        if inode == InodeId::ROOT {
            return false;
        }
        let mut inodes = self.inodes.lock();
        if let Some(known) = inodes.get_mut(&inode) {
            // The count may exceed ours if a previous worker answered some lookups.
            known.lookups = known.lookups.saturating_sub(count);
            if known.lookups == 0 {
                inodes.remove(&inode);
                self.gone.lock().remove(&inode);
                if let Some(log) = self.log.get() {
                    log.lock().remove(inode);
                }
            }
        }
        !inodes.contains_key(&inode)
    }

    /// Records that this mount has given an inode an extended attribute. No reply to the kernel shows that.
    pub fn gained_xattr(&self, inode: InodeId) {
        if let Some(last) = self.inodes.lock().get_mut(&inode).and_then(|known| known.last.as_mut()) {
            last.xattrs = true;
        }
    }

    /// Records an inode's access ACL, or that it has none.
    pub fn saw_acl(&self, inode: InodeId, acl: Option<Bytes>) {
        if let Some(known) = self.inodes.lock().get_mut(&inode).filter(|known| known.last.is_some()) {
            known.last_acl = acl;
        }
    }

    /// The last access ACL of an inode that is neither a file nor a link.
    pub fn last_acl(&self, inode: InodeId) -> Option<Bytes> {
        self.inodes.lock().get(&inode)?.last_acl.clone()
    }

    /// Keeps the last attributes of a deleted inode until the kernel forgets it.
    pub fn gone(&self, last: Box<Attributes>) {
        let inodes = self.inodes.lock();
        if inodes.contains_key(&last.inode) {
            self.gone.lock().insert(last.inode, last);
        }
    }

    /// Records that another host deleted an inode. Returns its last attributes unless it is a file or a link.
    pub fn gone_elsewhere(&self, inode: InodeId) -> Option<Attributes> {
        let last = self.inodes.lock().get_mut(&inode).and_then(|known| known.last.take());
        if let Some(last) = last {
            self.gone(Box::new(Attributes { links: 0, ..*last }));
        }
        self.last_of(inode)
    }

    /// Forgets which inodes were deleted, because the deletions may have been dropped.
    pub fn forget_deletions(&self) {
        self.gone.lock().clear();
    }

    /// The last attributes of a deleted inode.
    pub fn last_of(&self, inode: InodeId) -> Option<Attributes> {
        self.gone.lock().get(&inode).map(|last| (**last).clone())
    }

    /// The file type, or `None` if the inode is not tracked.
    pub fn kind(&self, inode: InodeId) -> Option<FileKind> {
        self.inodes.lock().get(&inode).map(|known| known.kind)
    }

    /// Whether the kernel has an inode already.
    pub fn is_known(&self, inode: InodeId) -> bool {
        self.inodes.lock().get(&inode).is_some_and(|known| known.lookups > 0)
    }

    /// The last reply that may have created the kernel's inode with a timeout.
    pub(super) fn last_lookup(&self, inode: InodeId) -> Option<Delivery> {
        self.inodes.lock().get(&inode)?.last_lookup
    }

    /// Whether an inode's attributes were sent under a lease that still lasts.
    pub(super) fn has_attributes(&self, inode: InodeId) -> bool {
        let until = self.inodes.lock().get(&inode).and_then(|known| known.attributes_until);
        until.is_some_and(|until| until > Instant::now())
    }

    /// When the timeout of the attributes that were sent last ends, unless they were invalidated since.
    pub(super) fn leased_until(&self, inode: InodeId) -> Option<Instant> {
        self.inodes.lock().get(&inode)?.attributes_until?.checked_sub(TIMEOUT_MARGIN)
    }

    /// Marks an inode's attributes as invalidated. Returns whether the kernel may have cached them. That includes an
    /// untracked inode, which the kernel may know from a previous worker.
    pub(super) fn expire_attributes(&self, inode: InodeId) -> bool {
        match self.inodes.lock().get_mut(&inode) {
            Some(known) => known.attributes_until.take().is_some_and(|until| until > Instant::now()),
            None => true,
        }
    }

    /// Marks all attributes as invalidated. Returns the inodes whose attributes the kernel may have cached.
    pub(super) fn expire_all(&self) -> Vec<InodeId> {
        let now = Instant::now();
        let mut inodes = self.inodes.lock();
        let told = inodes.iter_mut().filter_map(|(inode, known)| {
            let told = known.attributes_until.take().is_some_and(|until| until > now);
            told.then_some(*inode)
        });
        told.collect()
    }

    /// The number of tracked inodes, for metrics.
    pub fn inode_count(&self) -> usize {
        self.inodes.lock().len()
    }
}

impl Inode {
    fn has_outdated_acls(&self, attributes: &Attributes) -> bool {
        match self.acls {
            Acls::NotCached => false,
            Acls::Current => self.ctime != Some(attributes.ctime),
            Acls::MaybeOutdated => true,
        }
    }

    fn told(&mut self, attributes: &Attributes, valid: Duration) {
        self.ctime = Some(attributes.ctime);
        // The kernel may ignore this reply.
        self.owner = self.owner.filter(|owner| *owner == attributes.uid);
        self.size.told(attributes.size);
        self.set_ids = attributes.mode & 0o6000 != 0;
        let is_kept = !matches!(attributes.kind, FileKind::File | FileKind::Symlink);
        self.last = is_kept.then(|| Box::new(attributes.clone()));
        if !valid.is_zero() {
            self.attributes_until = self.attributes_until.max(Some(Instant::now() + valid + TIMEOUT_MARGIN));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(1000);
    const A: InodeId = InodeId(7);

    fn file(inode: InodeId, mode: u16) -> Attributes {
        let zero = holdfast_types::Timestamp::default();
        Attributes {
            inode,
            kind: FileKind::File,
            mode,
            links: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            atime: zero,
            mtime: zero,
            ctime: zero,
            btime: zero,
            generation: holdfast_types::Generation(1),
            cuts: 0,
            sparse: false,
            xattrs: false,
            trim_from: None,
            size_bound: 0,
            parent: InodeId(0),
        }
    }

    #[test]
    fn the_kernel_is_told_once_that_set_id_bits_are_gone() {
        let known = Known::default();
        known.looked_up(&file(A, 0o755), TTL, Delivery::to(0));
        assert!(!known.set_ids_cleared(A));
        known.told_attributes(&file(A, 0o4755), TTL);
        assert!(known.set_ids_cleared(A));
        assert!(!known.set_ids_cleared(A));
    }

    #[test]
    fn an_inode_is_known_until_every_lookup_is_forgotten() {
        let known = Known::default();
        known.looked_up(&file(A, 0o644), Duration::ZERO, Delivery::to(0));
        known.looked_up(&file(A, 0o644), Duration::ZERO, Delivery::to(0));
        known.forgotten(A, 1);
        assert_eq!(known.kind(A), Some(FileKind::File));
        known.forgotten(A, 1);
        assert_eq!(known.kind(A), None);
        known.forgotten(InodeId::ROOT, 1);
        assert_eq!(known.kind(InodeId::ROOT), Some(FileKind::Directory), "the root is never forgotten");
    }

    #[test]
    fn a_remotely_removed_directory_is_unchanged_until_forgotten() {
        let known = Known::default();
        let directory = Attributes { kind: FileKind::Directory, links: 2, ..file(A, 0o755) };
        known.looked_up(&directory, Duration::ZERO, Delivery::to(0));
        known.looked_up(&file(InodeId(8), 0o644), Duration::ZERO, Delivery::to(0));
        let gone = Attributes { links: 0, ..directory };
        assert_eq!(known.gone_elsewhere(A), Some(gone.clone()));
        assert_eq!(known.last_of(A), Some(gone));
        assert_eq!(known.gone_elsewhere(InodeId(8)), None, "a file may have been replaced: the kernel looks again");
        known.forgotten(A, 1);
        assert_eq!(known.last_of(A), None);
    }

    #[test]
    fn a_lookup_does_not_hide_that_the_acls_are_outdated() {
        let (known, old) = (Known::default(), file(A, 0o644));
        let new = Attributes { ctime: Timestamp { seconds: 1, nanos: 0 }, ..old.clone() };
        known.looked_up(&old, TTL, Delivery::to(0));
        assert!(!known.has_outdated_acls(&new), "the kernel has read none");
        known.reads_acl(A);
        assert!(!known.has_outdated_acls(&old) && known.has_outdated_acls(&new));
        known.looked_up(&new, Duration::ZERO, Delivery::to(0));
        assert!(known.has_outdated_acls(&new));
        known.told_attributes(&new, TTL);
        assert!(!known.has_outdated_acls(&new));
    }

    #[test]
    fn exactly_the_cached_attributes_are_returned_once() {
        let known = Known::default();
        known.looked_up(&file(A, 0o644), TTL, Delivery::to(0));
        known.looked_up(&file(InodeId(8), 0o644), Duration::ZERO, Delivery::to(0));
        assert_eq!(known.expire_all(), [A]);
        assert!(known.expire_all().is_empty());
    }
}

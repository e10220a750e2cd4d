//! The cache of attributes, directory entries, link targets and extended attributes.
//!
//! * Dropping or recalling an inode raises a *floor*: older answers, which may still be in flight, are not cached for
//!   it. An inode that stays cached keeps the floor that it started with.
//! * The least recently used inode is evicted first, but never one that an uncommitted operation has changed.

use super::attributes::{CachedAttributes, Commit, PROVISIONAL, ParentChange};
use super::directory::{Directory, Found, Subdirectory, Target};
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, LogIndex};
use holdfast_wire::acl::{ACCESS, Acl};
use holdfast_wire::lease::UNUSED_MAX;
use holdfast_wire::namespace::{AccessTime, Attributes, DirectoryEntry, FileKind, Staged};
use std::collections::{BTreeMap, VecDeque};

/// How many more absent than present names a complete directory keeps.
const ABSENT_SLACK: usize = 1024;
/// The most floors of single inodes; older ones merge into the common floor. By eye: answers take milliseconds.
const FLOORS_MAX: usize = 1024;

#[derive(Default)]
struct Node {
    floor: LogIndex,
    attributes: CachedAttributes,
    directory: Directory,
    target: Option<Bytes>,
    /// `None`: known to be absent.
    xattrs: BTreeMap<Bytes, (LogIndex, Option<Bytes>)>,
    /// A name that is not in `xattrs` does not exist.
    has_all_xattrs: bool,
    /// The index of the last change of the mode, which outdates older answers about the access ACL.
    mode_set_at: LogIndex,
    /// It was opened under the current lease, so the kernel's pages of it are valid.
    was_opened: bool,
    /// Names the read lease that covers its data.
    data_lease: Option<u64>,
    /// The index of that lease's grant.
    data_leased_at: LogIndex,
    /// The kernel may have pages of it.
    has_pages: bool,
    /// The provisional index of its newest uncommitted operation; 0 if there is none.
    uncommitted: LogIndex,
    /// The directory in which a lookup or a listing last found it. Only a hint.
    found_in: Option<InodeId>,
    /// This mount has made the directory. Another host's change would have recalled the lease on it.
    is_own: bool,
    version: u64,
    used: u64,
}

impl Node {
    fn weight(&self) -> usize {
        1 + self.directory.weight() + 2 * self.xattrs.len()
    }

    fn knows_xattrs(&self) -> bool {
        self.has_all_xattrs || self.attributes.get().is_some_and(|(known, _)| !known.xattrs)
    }

    fn newest(&self) -> LogIndex {
        self.xattrs.values().map(|(at, _)| *at).fold(self.attributes.newest().max(self.directory.newest()), Ord::max)
    }
}

#[derive(Default)]
pub(crate) struct NameCache {
    nodes: BTreeMap<InodeId, Node>,
    by_use: BTreeMap<u64, InodeId>,
    clock: u64,
    weight: usize,
    limit: usize,
    floor: LogIndex,
    /// The floors of inodes that are not cached, and the order in which they were set.
    floors: BTreeMap<InodeId, LogIndex>,
    floor_order: VecDeque<InodeId>,
    data_leases: u64,
    versions: u64,
    /// Evicted inodes whose read leases are not returned yet.
    evicted: Vec<InodeId>,
}

impl NameCache {
    pub fn new(limit: usize) -> Self {
        Self { limit: limit.max(16), ..Self::default() }
    }

    /// Forgets everything. The caller must not put in answers that are in flight.
    pub fn clear(&mut self) {
        *self = Self { data_leases: self.data_leases, versions: self.versions, ..Self::new(self.limit) };
    }

    /// Forgets everything but the floors, and rejects answers below `at`. An inode with uncommitted operations accepts
    /// no answer until they are committed.
    pub fn clear_to(&mut self, at: LogIndex) {
        let nodes = self.nodes.iter().map(|(inode, node)| (*inode, node.uncommitted.max(node.floor)));
        let floors = nodes.chain(self.floors.iter().map(|(inode, at)| (*inode, *at)));
        let uncommitted: Vec<_> = floors.filter(|(_, at)| *at >= PROVISIONAL).collect();
        let floor = self.floor.max(at);
        self.clear();
        self.floor = floor;
        for (inode, at) in uncommitted {
            self.raise_floor(inode, at);
        }
    }

    // ---- reading ----

    fn used(&mut self, inode: InodeId) -> Option<&mut Node> {
        let node = self.nodes.get_mut(&inode)?;
        self.by_use.remove(&node.used);
        self.clock += 1;
        node.used = self.clock;
        self.by_use.insert(self.clock, inode);
        Some(node)
    }

    pub fn attributes(&mut self, inode: InodeId) -> Option<&Attributes> {
        self.used(inode)?.attributes.get().map(|(known, _)| known)
    }

    /// The attributes, and the index at which they hold.
    pub fn attributes_at(&mut self, inode: InodeId) -> Option<(Attributes, LogIndex)> {
        self.used(inode)?.attributes.get().map(|(known, at)| (known.clone(), at))
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.nodes.keys().copied()
    }

    /// Whether an answer about an inode that holds at `at` is new enough to be cached.
    pub fn admits(&self, inode: InodeId, at: LogIndex) -> bool {
        at >= self.floor_of(inode)
    }

    /// The attributes, without counting as a use.
    pub fn peek(&self, inode: InodeId) -> Option<&Attributes> {
        self.nodes.get(&inode)?.attributes.get().map(|(known, _)| known)
    }

    pub fn entry(&mut self, parent: InodeId, name: &FileName) -> Found {
        self.used(parent).map_or(Found::Unknown, |node| node.directory.find(name))
    }

    /// The known entries of a directory in the order of their names, starting with `from` and wrapping around.
    pub fn children(&self, inode: InodeId, from: Option<&FileName>) -> impl Iterator<Item = (InodeId, FileKind)> {
        let children = self.nodes.get(&inode).into_iter().flat_map(move |node| node.directory.children(from));
        children.map(|(_, inode, kind)| (inode, kind))
    }

    /// The known subdirectories among the first `limit` names of a directory.
    pub fn subdirectories(&self, parent: InodeId, limit: usize) -> impl Iterator<Item = Subdirectory> {
        let children = self.nodes.get(&parent).into_iter().flat_map(|node| node.directory.children(None)).take(limit);
        let found = children.filter(|(.., kind)| *kind == FileKind::Directory);
        found.map(move |(name, inode, _)| Subdirectory { parent, name: name.clone(), inode })
    }

    /// Whether a name is known to refer to a directory.
    pub fn is_subdirectory(&self, parent: InodeId, name: &FileName) -> bool {
        self.nodes.get(&parent).and_then(|node| node.directory.kind_of(name)) == Some(FileKind::Directory)
    }

    /// The name of an inode, if it is among the first `limit` known entries of a directory.
    pub(super) fn name_in(&self, directory: InodeId, inode: InodeId, limit: usize) -> Option<&FileName> {
        let mut entries = self.nodes.get(&directory)?.directory.children(None).take(limit);
        entries.find(|(_, child, _)| *child == inode).map(|(name, ..)| name)
    }

    /// The cached inodes in the order of their numbers, starting with `from`.
    pub(super) fn inodes_from(&self, from: InodeId) -> impl Iterator<Item = InodeId> {
        self.nodes.range(from..).map(|(inode, _)| *inode)
    }

    /// A page of a listing and whether it is the last, if all of it is known. `plus`: with attributes.
    pub fn list(
        &mut self,
        inode: InodeId,
        after: u64,
        limit: usize,
        plus: bool,
    ) -> Option<(Vec<DirectoryEntry>, bool)> {
        let (mut entries, end) = self.used(inode)?.directory.list(after, limit)?;
        for entry in entries.iter_mut().filter(|_| plus) {
            entry.attributes = Some(self.peek(entry.inode)?.clone().into());
        }
        Some((entries, end))
    }

    /// The most entries that a listing may bring: a quarter of the cache. A larger page is not kept.
    pub fn listing_entries_max(&self) -> usize {
        self.limit / 4
    }

    /// Whether all of a directory's names are cached.
    pub fn is_complete(&self, inode: InodeId) -> bool {
        self.nodes.get(&inode).is_some_and(|node| node.directory.is_complete())
    }

    /// The position that an unfinished listing of a directory has reached.
    pub fn listed_to(&self, inode: InodeId) -> Option<u64> {
        self.nodes.get(&inode)?.directory.listed_to()
    }

    /// Whether this page is missing from a cached directory, and would begin or continue its listing.
    pub fn extends_listing(&self, inode: InodeId, after: u64, limit: usize) -> bool {
        self.nodes.get(&inode).map(|node| &node.directory).is_some_and(|directory| {
            after <= directory.listed_to().unwrap_or(0) && directory.list(after, limit).is_none()
        })
    }

    /// Whether this mount is known to have made a directory, which no other host has changed since.
    pub fn is_own_directory(&self, inode: InodeId) -> bool {
        self.nodes.get(&inode).is_some_and(|node| node.is_own)
    }

    pub fn is_empty_directory(&self, inode: InodeId) -> bool {
        self.nodes.get(&inode).is_some_and(|node| node.directory.is_known_empty())
    }

    /// Whether no uncommitted operation has created this directory or changed this name in it.
    pub fn is_committed_name(&self, parent: InodeId, name: &FileName) -> bool {
        self.nodes.get(&parent).is_some_and(|node| {
            node.floor < PROVISIONAL && node.directory.index_of(name).is_none() && node.attributes.has_committed_base()
        })
    }

    /// A function that returns an inode's path from the root, if all names on it are cached.
    pub fn paths(&self) -> impl Fn(InodeId) -> Option<Bytes> {
        let entries = self.nodes.iter().flat_map(|(parent, node)| {
            node.directory.children(None).map(|(name, inode, _)| (inode, (*parent, name.as_bytes())))
        });
        let parents: BTreeMap<InodeId, (InodeId, &[u8])> = entries.collect();
        move |mut inode| {
            let mut parts = Vec::new();
            while inode != InodeId::ROOT {
                // Names that were cached at different times may form a cycle.
                let (parent, name) = parents.get(&inode).filter(|_| parts.len() < parents.len())?;
                parts.push(*name);
                inode = *parent;
            }
            parts.reverse();
            Some(Bytes::from(parts.join(&b'/')))
        }
    }

    /// The target of a symbolic link.
    pub fn target(&mut self, inode: InodeId) -> Option<Bytes> {
        self.used(inode)?.target.clone()
    }

    /// `Some(None)`: the attribute is known to be absent.
    pub fn xattr(&mut self, inode: InodeId, name: &Bytes) -> Option<Option<Bytes>> {
        let node = self.used(inode)?;
        node.xattrs.get(name).map(|(_, value)| value.clone()).or(node.knows_xattrs().then_some(None))
    }

    pub fn xattr_names(&mut self, inode: InodeId) -> Option<Vec<Bytes>> {
        let node = self.used(inode)?;
        let present = node.xattrs.iter().filter(|(_, (_, value))| value.is_some()).map(|(name, _)| name.clone());
        node.knows_xattrs().then(|| present.collect())
    }

    // ---- file data ----

    /// Notes an open. Returns whether there was one before under the current lease.
    pub fn open(&mut self, inode: InodeId) -> bool {
        self.used(inode).is_some_and(|node| std::mem::replace(&mut node.was_opened, true))
    }

    /// Whether a file was opened under the current lease.
    pub fn was_opened(&self, inode: InodeId) -> bool {
        self.nodes.get(&inode).is_some_and(|node| node.was_opened)
    }

    /// The kernel's pages of a file from before the volume lease are valid at `at`.
    pub fn keep_pages(&mut self, inode: InodeId, at: LogIndex) {
        self.learn(inode, at, |node| node.was_opened = true);
    }

    pub fn set_has_pages(&mut self, inode: InodeId, has_pages: bool) {
        self.nodes.entry(inode).and_modify(|node| node.has_pages = has_pages);
    }

    /// The index from which a read lease covers a file's data, if the kernel may have pages of it.
    pub fn pages_leased_at(&self, inode: InodeId) -> Option<LogIndex> {
        let node = self.nodes.get(&inode)?;
        (node.has_pages && node.data_lease.is_some()).then_some(node.data_leased_at)
    }

    /// A number that names the read lease on a file's data, and differs between grants.
    pub fn data_lease(&self, inode: InodeId) -> Option<u64> {
        self.nodes.get(&inode)?.data_lease
    }

    /// The read lease covers the file's data as of `at`. Returns whether that is new.
    pub fn grant_data_lease(&mut self, inode: InodeId, at: LogIndex) -> bool {
        let next = self.data_leases + 1;
        self.learn(inode, at, |node| {
            if node.data_lease.is_none() {
                node.data_lease = Some(next);
                node.data_leased_at = at;
            }
        });
        let is_new = self.data_lease(inode) == Some(next);
        self.data_leases += u64::from(is_new);
        is_new
    }

    /// A number that rises when an inode is cached anew, gets new attributes, or gets a lease on its data. It is
    /// higher than all that any inode had before.
    pub fn version(&self, inode: InodeId) -> Option<u64> {
        self.nodes.get(&inode).map(|node| node.version)
    }

    /// An index by which a leased file's trims, and other sessions' writes to it, had ended.
    pub fn settled_at(&self, inode: InodeId) -> Option<LogIndex> {
        let node = self.nodes.get(&inode)?;
        let (known, at) = node.attributes.get()?;
        known.trim_from.is_none().then_some(at.max(node.data_leased_at))
    }

    /// The directory through which a program has probably reached a file.
    pub fn found_in(&self, inode: InodeId) -> Option<InodeId> {
        self.nodes.get(&inode)?.found_in
    }

    /// This session is changing the file.
    pub fn end_data_lease(&mut self, inode: InodeId) {
        self.nodes.entry(inode).and_modify(|node| node.data_lease = None);
    }

    pub fn set_reservation(&mut self, inode: InodeId, bound: u64) {
        self.nodes.entry(inode).and_modify(|node| node.attributes.set_reservation(bound));
    }

    /// A file's create or truncation has committed this content.
    pub fn adopt_staged(&mut self, inode: InodeId, content: &Staged) {
        self.versions += 1;
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.attributes.adopt_staged(content);
            node.version = self.versions;
        }
    }

    // ---- adding ----

    fn change(&mut self, inode: InodeId, change: impl FnOnce(&mut Node)) {
        let before = self.nodes.get(&inode).map_or(0, Node::weight);
        let floor = self.floor_of(inode);
        let node = self.nodes.entry(inode).or_insert_with(|| Node { floor, ..Node::default() });
        change(node);
        self.versions += 1;
        node.version = self.versions;
        node.floor = node.floor.max(node.directory.prune(ABSENT_SLACK.min(self.limit / 4)));
        let weight = node.weight();
        self.weight = self.weight + weight - before;
        self.used(inode);
        if weight > self.limit / 2 {
            // The directory is too large to cache.
            self.remove(inode);
        }
        self.evict();
    }

    /// Applies what holds at `at`, unless that is below the inode's floor.
    fn learn(&mut self, inode: InodeId, at: LogIndex, change: impl FnOnce(&mut Node)) {
        if at >= self.floor_of(inode) {
            self.change(inode, |node| {
                if at >= PROVISIONAL {
                    node.uncommitted = at;
                }
                change(node);
            });
        }
    }

    fn change_if_cached(&mut self, inode: InodeId, change: impl FnOnce(&mut Node)) {
        if self.nodes.contains_key(&inode) {
            self.change(inode, change);
        }
    }

    pub fn put_attributes(&mut self, value: &Attributes, at: LogIndex) {
        self.learn(value.inode, at, |node| node.attributes.put(value, at));
    }

    pub(super) fn change_parent(&mut self, parent: InodeId, by: ParentChange, at: LogIndex) {
        self.nodes.entry(parent).and_modify(|node| node.attributes.change_parent(by, at));
    }

    pub(super) fn accessed(&mut self, time: &AccessTime, at: LogIndex) {
        self.nodes.entry(time.inode).and_modify(|node| node.attributes.accessed(time, at));
    }

    pub(super) fn put_entry(&mut self, parent: InodeId, name: &FileName, target: Option<Target>, at: LogIndex) {
        if let Some(child) = target.and_then(|target| self.nodes.get_mut(&target.inode)) {
            child.found_in = Some(parent);
        }
        if at >= self.floor_of(parent) {
            return self.learn(parent, at, |node| node.directory.put(name, target, None, at));
        }
        // It is too old to cache, but may still be newer than what is cached.
        self.change_if_cached(parent, |node| {
            if node.directory.index_of(name).is_none_or(|known| known < at) {
                node.directory.forget(name);
            }
        });
    }

    /// Adds the page of a listing that follows the cookie `after`.
    pub(super) fn put_listing(
        &mut self,
        inode: InodeId,
        after: u64,
        entries: &[DirectoryEntry],
        end: bool,
        at: LogIndex,
    ) {
        if at >= self.floor_of(inode) && entries.len() <= self.listing_entries_max() {
            for child in entries.iter().flat_map(|entry| &entry.attributes) {
                self.learn(child.inode, at, |node| {
                    node.attributes.put(child, at);
                    node.found_in = Some(inode);
                });
            }
            self.change(inode, |node| node.directory.put_page(after, entries, end, at));
        }
    }

    /// Adds an inode that was just created. `knows_acls`: it has inherited none, or the caller adds them.
    pub(super) fn put_new(&mut self, attributes: &Attributes, target: Option<&Bytes>, knows_acls: bool, at: LogIndex) {
        self.put_attributes(attributes, at);
        self.learn(attributes.inode, at, |node| {
            node.has_all_xattrs = knows_acls;
            node.target = target.cloned();
            if attributes.kind == FileKind::Directory {
                node.directory.set_complete();
                node.is_own = true;
            }
        });
    }

    /// A link's target never changes, so no floor applies.
    pub(super) fn put_target(&mut self, inode: InodeId, target: &Bytes) {
        self.change(inode, |node| node.target = Some(target.clone()));
    }

    pub(super) fn put_xattr(&mut self, inode: InodeId, name: &Bytes, value: Option<Bytes>, at: LogIndex) {
        let predates_mode = name == ACCESS && self.nodes.get(&inode).is_some_and(|node| at < node.mode_set_at);
        if at < self.floor_of(inode) || predates_mode {
            // It is too old to cache, but may still be newer than what is cached.
            return self.change_if_cached(inode, |node| {
                if node.xattrs.get(name).is_none_or(|(known_at, _)| *known_at < at) {
                    node.xattrs.remove(name);
                    node.has_all_xattrs = false;
                }
            });
        }
        self.learn(inode, at, |node| {
            // The operation is about to set the flag that has said so.
            node.has_all_xattrs |= at >= PROVISIONAL && node.knows_xattrs();
            let cached = node.xattrs.entry(name.clone()).or_default();
            if cached.0 <= at {
                *cached = (at, value);
            }
        });
    }

    /// Updates the access ACL after a change of mode, as the service does.
    pub(super) fn follow_mode(&mut self, inode: InodeId, mode: u16, at: LogIndex) {
        let Some(node) = self.nodes.get_mut(&inode) else { return };
        node.mode_set_at = node.mode_set_at.max(at);
        if let Some((known_at, Some(value))) = node.xattrs.get_mut(ACCESS)
            && *known_at < at
            && let Some(acl) = Acl::parse(value)
        {
            *known_at = at;
            *value = acl.with_mode(mode).bytes();
        }
    }

    /// Gives an inode's committed operations their log index.
    pub(super) fn on_commit(&mut self, inode: InodeId, commit: Commit) {
        self.floors.entry(inode).and_modify(|floor| commit.apply(floor));
        let Some(node) = self.nodes.get_mut(&inode) else { return };
        commit.apply(&mut node.floor);
        commit.apply(&mut node.mode_set_at);
        node.attributes.on_commit(commit);
        for (at, _) in node.xattrs.values_mut() {
            commit.apply(at);
        }
        if node.uncommitted <= commit.last {
            node.uncommitted = LogIndex(0);
        }
    }

    pub(super) fn on_entry_commit(&mut self, parent: InodeId, name: &FileName, commit: Commit) {
        self.nodes.entry(parent).and_modify(|node| node.directory.on_commit(name, commit));
    }

    // ---- dropping ----

    fn floor_of(&self, inode: InodeId) -> LogIndex {
        let floor = || self.floors.get(&inode).map_or(self.floor, |floor| self.floor.max(*floor));
        self.nodes.get(&inode).map_or_else(floor, |node| node.floor)
    }

    fn raise_floor(&mut self, inode: InodeId, at: LogIndex) {
        let floor = self.floors.entry(inode).or_insert_with(|| {
            self.floor_order.push_back(inode);
            at
        });
        *floor = at.max(*floor);
        // A provisional index must not become the common floor, which would then reject every answer.
        let oldest = self.floor_order.front().and_then(|oldest| self.floors.get(oldest)).copied();
        if self.floor_order.len() > FLOORS_MAX && oldest.is_none_or(|floor| floor < PROVISIONAL) {
            self.floor_order.pop_front().and_then(|oldest| self.floors.remove(&oldest));
            self.floor = self.floor.max(oldest.unwrap_or_default());
        }
    }

    fn take(&mut self, inode: InodeId) -> Option<Node> {
        let node = self.nodes.remove(&inode)?;
        self.by_use.remove(&node.used);
        self.weight -= node.weight();
        Some(node)
    }

    /// Drops an inode, and rejects answers about it below `at` or its uncommitted operations.
    pub fn forget(&mut self, inode: InodeId, at: LogIndex) {
        let at = at.max(self.floor_of(inode));
        let at = self.take(inode).map_or(at, |node| at.max(node.uncommitted));
        self.raise_floor(inode, at);
    }

    /// As [`Self::forget`], but keeps the directory's other entries.
    pub fn forget_entry(&mut self, directory: InodeId, name: &FileName, at: LogIndex) {
        if self.nodes.get(&directory).is_none_or(|node| node.uncommitted >= PROVISIONAL) {
            return self.forget(directory, at);
        }
        self.change(directory, |node| {
            node.floor = node.floor.max(at);
            node.attributes.clear(at);
            node.directory.forget(name);
            node.is_own = false;
        });
    }

    /// The attributes changed at `at` in a way that only the service knows.
    pub fn forget_attributes(&mut self, inode: InodeId, at: LogIndex) {
        self.change_if_cached(inode, |node| node.attributes.clear(at.max(node.attributes.newest())));
    }

    /// Drops an inode, and rejects answers that are older than what was known of it.
    pub fn remove(&mut self, inode: InodeId) {
        match self.take(inode).map(|node| node.newest()) {
            Some(newest) if newest >= PROVISIONAL => self.raise_floor(inode, newest),
            newest => self.floor = self.floor.max(newest.unwrap_or_default()),
        }
    }

    fn evict(&mut self) {
        while self.weight > self.limit {
            let may_go = |inode: &&InodeId| self.nodes.get(inode).is_some_and(|node| node.uncommitted == LogIndex(0));
            let Some(oldest) = self.by_use.values().find(may_go).copied() else { return };
            self.remove(oldest);
            // The holder of the volume lease never empties this list. A lease that is not returned only costs the
            // leader a record, and it bounds those itself.
            if self.evicted.len() < self.limit {
                self.evicted.push(oldest);
            }
        }
    }

    /// The number of entries in all tables, counted anew.
    #[cfg(test)]
    pub fn records(&self) -> usize {
        let cached: usize = self.nodes.values().map(Node::weight).sum();
        cached.max(self.by_use.len()) + self.floors.len().max(self.floor_order.len()) + self.evicted.len()
    }

    /// Inodes whose read leases can be returned, once they are enough to be worth a round trip.
    pub fn take_unused(&mut self) -> Vec<InodeId> {
        if self.evicted.len() < UNUSED_MAX.min(self.limit / 8) {
            return Vec::new();
        }
        let from = self.evicted.len().saturating_sub(UNUSED_MAX);
        self.evicted.drain(from..).filter(|inode| !self.nodes.contains_key(inode)).collect()
    }
}

#[cfg(test)]
mod tests;

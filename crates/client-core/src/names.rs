//! Names and attributes kept in memory, each with the log index at which it was true.
//!
//! Answers arrive in any order, so what is kept is ordered by index and not by arrival:
//! * A whole value at index `s` replaces one only if nothing newer than `s` is known of it.
//! * A change at index `m` (an entry of ours changed the directory) applies to a value whose `base` is below `m`.
//! * What was dropped while something newer was known raises `floor`: answers below it are not kept for what is not here. What is here knows
//!   what it has seen, whatever else was dropped meanwhile.
//!
//! * What another host is about to change is called back: answers up to that index are not kept for it.
//!
//! * What was changed early ([`crate::early`]) has an index above all of the log's, and gets its own when the change is made. So nothing
//!   that the service says meanwhile counts against it. What is changed so is not dropped to save room.
//!
//! The size is bounded: the least recently used inode goes first, with everything known of it.

mod early;
mod eviction;

pub(crate) use early::{confirmed, early};

use crate::namespace::ParentChange;
use bytes::Bytes;
use early::EARLY;
use holdfast_types::{FileName, InodeId, LogIndex};
use holdfast_wire::acl::{ACCESS, Acl};
use holdfast_wire::namespace::{AccessTime, Attributes, DirectoryEntry, FileKind};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// Attributes and since when they are right.
struct Known {
    value: Attributes,
    /// Index of the whole value.
    base: LogIndex,
    /// Index of the newest change to it that is known.
    newest: LogIndex,
}

/// One name of a directory.
struct Entry {
    /// `None`: there is no such name.
    inode: Option<(InodeId, FileKind)>,
    /// Its position, if it was listed.
    cookie: Option<u64>,
    at: LogIndex,
}

/// What is known of a directory's entries.
#[derive(Default)]
struct Directory {
    entries: BTreeMap<FileName, Entry>,
    by_cookie: BTreeMap<u64, FileName>,
    present: usize,
    /// It is not looked through for names that went before it has so many: most of those left then may be early changes.
    sweep_at: usize,
    /// A name that is not in `entries` does not exist.
    complete: bool,
    /// A listing from the start has come this far without a gap.
    listed_to: Option<u64>,
}

/// Extended attributes of an inode: each name with its value, or with its absence.
#[derive(Default)]
struct Xattrs {
    values: BTreeMap<Bytes, (LogIndex, Option<Bytes>)>,
    /// A name that is not in `values` does not exist.
    complete: bool,
}

#[derive(Default)]
struct Node {
    /// The cache's floor when this was made.
    floor: LogIndex,
    attributes: Option<Known>,
    /// Attributes below this are history.
    attributes_floor: LogIndex,
    directory: Option<Directory>,
    target: Option<Bytes>,
    xattrs: Xattrs,
    /// Opened since caching started: pages kept above since then are right.
    opened: bool,
    /// Beside other sessions: its bytes may be kept, since when. Counted over all inodes.
    quiet: Option<u64>,
    /// The newest early change that is not made yet; 0: there is none.
    early: LogIndex,
    used: u64,
}

impl Node {
    fn weight(&self) -> usize {
        1 + self.directory.as_ref().map_or(0, |d| d.entries.len()) + 2 * self.xattrs.values.len()
    }

    /// Of a directory that is known as a whole, names that are not there any more need not be known one by one, but for those that an older
    /// answer could bring back. `few`: so many may stay.
    fn forget_absent(&mut self, few: usize) {
        let Some(directory) = self.directory.as_mut().filter(|directory| directory.complete) else { return };
        let most = 2 * directory.present + few.min(ABSENT_FEW);
        if directory.entries.len() <= most.max(directory.sweep_at) {
            return;
        }
        let mut newest = self.floor;
        directory.entries.retain(|_, entry| {
            let stays = entry.inode.is_some() || entry.at >= EARLY;
            if !stays {
                newest = newest.max(entry.at);
            }
            stays
        });
        directory.sweep_at = 2 * directory.entries.len();
        self.floor = newest;
    }

    /// Whether an extended attribute that is not known here does not exist.
    fn knows_xattrs(&self) -> bool {
        self.xattrs.complete || self.attributes.as_ref().is_some_and(|known| !known.value.xattrs)
    }

    fn newest(&self) -> LogIndex {
        let known = self.attributes.as_ref().map_or(LogIndex(0), |k| k.newest);
        let entries = self.directory.iter().flat_map(|d| d.entries.values()).map(|e| e.at).max();
        let xattrs = self.xattrs.values.values().map(|(at, _)| *at).max();
        known.max(self.attributes_floor).max(entries.unwrap_or_default()).max(xattrs.unwrap_or_default())
    }
}

/// What the cache says about a name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Unknown,
    Absent,
    Present(InodeId),
}

/// The metadata cache of a mount.
pub(crate) struct Names {
    nodes: BTreeMap<InodeId, Node>,
    by_use: BTreeMap<u64, InodeId>,
    clock: u64,
    weight: usize,
    limit: usize,
    floor: LogIndex,
    /// Floors of inodes that were called back and of which nothing is kept, in the order in which they were.
    floors: BTreeMap<InodeId, LogIndex>,
    recalled: VecDeque<InodeId>,
    quieted: u64,
    /// Dropped to save room, and not given back yet.
    evicted: Vec<InodeId>,
}

/// Names of a directory that are not there any more: so many are kept beside as many as there are.
const ABSENT_FEW: usize = 1024;
/// Floors of single inodes at the most; older ones become the floor of all. By eye: answers are under way for milliseconds.
const FLOORS_MAX: usize = 1024;

impl Names {
    pub fn new(limit: usize) -> Self {
        Self {
            nodes: BTreeMap::new(),
            by_use: BTreeMap::new(),
            clock: 0,
            weight: 0,
            limit: limit.max(16),
            floor: LogIndex(0),
            floors: BTreeMap::new(),
            recalled: VecDeque::new(),
            quieted: 0,
            evicted: Vec::new(),
        }
    }

    /// Forgets everything; what is older than this is not taken up again.
    pub fn clear_to(&mut self, at: LogIndex) {
        let floor = self.floor.max(at);
        let early = self.early_floors();
        self.clear();
        self.floor = floor;
        early.into_iter().for_each(|(inode, at)| self.raise_floor(inode, at));
    }

    /// Forgets everything. Answers that are under way must not be put in afterwards.
    pub fn clear(&mut self) {
        self.nodes.clear();
        self.by_use.clear();
        self.weight = 0;
        self.floor = LogIndex(0);
        self.floors.clear();
        self.recalled.clear();
        self.evicted.clear();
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

    /// Attributes, if known.
    pub fn attributes(&mut self, inode: InodeId) -> Option<&Attributes> {
        self.used(inode)?.attributes.as_ref().map(|known| &known.value)
    }

    /// Attributes and the index at which they are right, if known.
    pub fn attributes_at(&mut self, inode: InodeId) -> Option<(Attributes, LogIndex)> {
        self.used(inode)?.attributes.as_ref().map(|known| (known.value.clone(), known.newest))
    }

    /// Attributes, if known. Does not count as a use.
    pub fn peek(&self, inode: InodeId) -> Option<&Attributes> {
        self.nodes.get(&inode)?.attributes.as_ref().map(|known| &known.value)
    }

    /// The known entries of a directory in the order of their names, starting with `from` and wrapping around.
    pub fn children(&self, inode: InodeId, from: Option<&FileName>) -> impl Iterator<Item = (InodeId, FileKind)> {
        let entries = self.nodes.get(&inode).and_then(|node| node.directory.as_ref()).map(|known| &known.entries);
        let start = from.map_or(Bound::Unbounded, Bound::Included);
        let later = entries.map(|entries| entries.range::<FileName, _>((start, Bound::Unbounded)));
        let earlier = entries.zip(from).map(|(entries, from)| entries.range::<FileName, _>(..from));
        later.into_iter().chain(earlier).flatten().filter_map(|(_, entry)| entry.inode)
    }

    /// What a name means.
    pub fn entry(&mut self, parent: InodeId, name: &FileName) -> Found {
        let Some(directory) = self.used(parent).and_then(|n| n.directory.as_ref()) else { return Found::Unknown };
        match directory.entries.get(name) {
            Some(Entry { inode: Some((inode, _)), .. }) => Found::Present(*inode),
            Some(Entry { inode: None, .. }) => Found::Absent,
            None if directory.complete => Found::Absent,
            None => Found::Unknown,
        }
    }

    /// A part of a listing, and whether it is the last; attributes of each entry if they are wanted. `None`: not all is known.
    pub fn list(
        &mut self,
        inode: InodeId,
        after: u64,
        limit: usize,
        plus: bool,
    ) -> Option<(Vec<DirectoryEntry>, bool)> {
        let node = self.used(inode)?;
        let directory = node.directory.as_ref().filter(|d| d.complete && d.by_cookie.len() == d.present)?;
        let mut entries: Vec<DirectoryEntry> = directory
            .by_cookie
            .range(after.saturating_add(1)..)
            .take(limit + 1)
            .filter_map(|(cookie, name)| {
                let (inode, kind) = directory.entries.get(name)?.inode?;
                Some(DirectoryEntry { name: name.clone(), inode, kind, cookie: *cookie, attributes: None })
            })
            .collect();
        let end = entries.len() <= limit;
        entries.truncate(limit);
        if plus {
            for entry in &mut entries {
                entry.attributes = Some(self.nodes.get(&entry.inode)?.attributes.as_ref()?.value.clone());
            }
        }
        Some((entries, end))
    }

    /// All names that are known to be there: directory, name, inode.
    pub fn entries(&self) -> impl Iterator<Item = (InodeId, &FileName, InodeId)> {
        self.nodes.iter().flat_map(|(parent, node)| {
            let entries = node.directory.iter().flat_map(|directory| &directory.entries);
            entries.filter_map(|(name, entry)| Some((*parent, name, entry.inode?.0)))
        })
    }

    /// Target of a symlink.
    pub fn target(&mut self, inode: InodeId) -> Option<Bytes> {
        self.used(inode)?.target.clone()
    }

    /// An extended attribute: `Some(None)` when it is known that there is none.
    pub fn xattr(&mut self, inode: InodeId, name: &Bytes) -> Option<Option<Bytes>> {
        let node = self.used(inode)?;
        match node.xattrs.values.get(name) {
            Some((_, value)) => Some(value.clone()),
            None if node.knows_xattrs() => Some(None),
            None => None,
        }
    }

    /// All names of extended attributes.
    pub fn xattr_names(&mut self, inode: InodeId) -> Option<Vec<Bytes>> {
        let node = self.used(inode)?;
        let present = node.xattrs.values.iter().filter(|(_, (_, value))| value.is_some()).map(|(name, _)| name.clone());
        node.knows_xattrs().then(|| present.collect())
    }

    /// The inode is opened; whether it was before, since caching started.
    pub fn open(&mut self, inode: InodeId) -> bool {
        self.used(inode).is_some_and(|node| std::mem::replace(&mut node.opened, true))
    }

    /// Since when the bytes of a file may be kept beside other sessions, if they may: a number that is another one each time.
    pub fn quiet(&self, inode: InodeId) -> Option<u64> {
        self.nodes.get(&inode)?.quiet
    }

    /// They may be, as of `at`. Returns whether that is new.
    pub fn quieten(&mut self, inode: InodeId, at: LogIndex) -> bool {
        let next = self.quieted + 1;
        self.learn(inode, at, |node| _ = node.quiet.get_or_insert(next));
        let new = self.quiet(inode) == Some(next);
        self.quieted += u64::from(new);
        new
    }

    /// This session changes the file itself.
    pub fn end_quiet(&mut self, inode: InodeId) {
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.quiet = None;
        }
    }

    // ---- learning ----

    fn change(&mut self, inode: InodeId, change: impl FnOnce(&mut Node)) {
        let known = self.nodes.contains_key(&inode);
        let floor = self.floor_of(inode);
        let node = self.nodes.entry(inode).or_insert_with(|| Node { floor, ..Node::default() });
        let before = if known { node.weight() } else { 0 };
        change(node);
        node.forget_absent(self.limit / 4);
        let weight = node.weight();
        self.weight = self.weight + weight - before;
        self.used(inode);
        if weight > self.limit / 2 {
            // A directory too large to be kept; the next lookup asks.
            self.drop_node(inode);
        }
        self.evict();
    }

    /// As `change`, for what is right at `at`: not below what was dropped.
    fn learn(&mut self, inode: InodeId, at: LogIndex, change: impl FnOnce(&mut Node)) {
        if at >= self.floor_of(inode) {
            self.change(inode, |node| {
                if at >= EARLY {
                    node.early = at;
                }
                change(node);
            });
        }
    }

    /// What is not to be kept, since something newer was dropped, may still be newer than what is kept.
    fn outdate(&mut self, inode: InodeId, drop_older: impl FnOnce(&mut Node)) {
        if self.nodes.contains_key(&inode) {
            self.change(inode, drop_older);
        }
    }

    /// Below this nothing is known of what else happened to an inode.
    fn floor_of(&self, inode: InodeId) -> LogIndex {
        let floor = || self.floors.get(&inode).map_or(self.floor, |floor| self.floor.max(*floor));
        self.nodes.get(&inode).map_or_else(floor, |node| node.floor)
    }

    /// Nothing that was right before `at` is taken up of an inode any more, and what is known of it is forgotten.
    pub fn forget(&mut self, inode: InodeId, at: LogIndex) {
        let mut at = at.max(self.floor_of(inode));
        if let Some(node) = self.nodes.remove(&inode) {
            // The service's answers lack the asynchronous operations that are not committed yet.
            at = at.max(node.early);
            self.by_use.remove(&node.used);
            self.weight -= node.weight();
        }
        self.raise_floor(inode, at);
    }

    fn raise_floor(&mut self, inode: InodeId, at: LogIndex) {
        let floor = self.floors.entry(inode).or_insert_with(|| {
            self.recalled.push_back(inode);
            at
        });
        *floor = at.max(*floor);
        // That of an early change gets its place first: it is not one below which nothing may be learned of others.
        let oldest = self.recalled.front().and_then(|oldest| self.floors.get(oldest)).copied();
        if self.recalled.len() > FLOORS_MAX && oldest.is_none_or(|floor| floor < EARLY) {
            self.recalled.pop_front().and_then(|oldest| self.floors.remove(&oldest));
            self.floor = self.floor.max(oldest.unwrap_or_default());
        }
    }

    /// As [`Self::forget`], but the directory's other entries stay.
    pub fn forget_entry(&mut self, directory: InodeId, name: &FileName, at: LogIndex) {
        if self.nodes.get(&directory).is_none_or(|node| node.early >= EARLY) {
            return self.forget(directory, at);
        }
        self.change(directory, |node| {
            node.floor = node.floor.max(at);
            node.attributes = None;
            node.attributes_floor = node.attributes_floor.max(at);
            if let Some(entries) = &mut node.directory {
                entries.forget(name);
            }
        });
    }

    fn drop_node(&mut self, inode: InodeId) {
        if let Some(node) = self.nodes.remove(&inode) {
            self.by_use.remove(&node.used);
            self.weight -= node.weight();
            match node.newest() {
                newest if newest >= EARLY => self.raise_floor(inode, newest),
                newest => self.floor = self.floor.max(newest),
            }
        }
    }

    /// Attributes as a whole, right at `at`.
    pub fn put_attributes(&mut self, value: &Attributes, at: LogIndex) {
        self.learn(value.inode, at, |node| {
            if at < EARLY && node.attributes.as_ref().is_some_and(|known| known.newest >= EARLY) {
                // This session is alone, and has said itself what has changed since.
                return;
            }
            if node.attributes.as_ref().map_or(node.attributes_floor, |k| k.newest) <= at {
                node.attributes = Some(Known { value: value.clone(), base: at, newest: at });
            } else if node.attributes.as_ref().is_some_and(|k| k.base < at) {
                // Newer than the whole, older than a change made to it: neither is the truth.
                let newest = node.attributes.take().map_or(at, |k| k.newest);
                node.attributes_floor = newest;
            }
        });
    }

    /// An inode changed at `at` in a way that only the service knows.
    pub fn forget_attributes(&mut self, inode: InodeId, at: LogIndex) {
        if self.nodes.contains_key(&inode) {
            self.change(inode, |node| {
                let newest = node.attributes.take().map_or(at, |k| k.newest);
                node.attributes_floor = node.attributes_floor.max(newest).max(at);
            });
        }
    }

    /// An entry came or went at `at`: its directory's attributes follow.
    pub fn change_parent(&mut self, parent: InodeId, by: ParentChange, at: LogIndex) {
        if let Some(known) = self.nodes.get_mut(&parent).and_then(|n| n.attributes.as_mut()) {
            if known.base < at {
                let value = &mut known.value;
                value.size = value.size.saturating_add_signed(by.entries);
                value.links = value.links.saturating_add_signed(by.directories as i32);
                // One that was set by hand is history, whatever it says.
                let ctime = value.ctime.advanced_to(by.stamp);
                (value.mtime, value.ctime) = (if value.mtime == value.ctime { ctime } else { by.stamp }, ctime);
                known.newest = known.newest.max(at);
            }
        } else if let Some(node) = self.nodes.get_mut(&parent) {
            node.attributes_floor = node.attributes_floor.max(at);
        }
    }

    /// The service was told at `at` that a file was read.
    pub fn accessed(&mut self, time: &AccessTime, at: LogIndex) {
        if let Some(known) = self.nodes.get_mut(&time.inode).and_then(|n| n.attributes.as_mut()) {
            if known.base < at && known.value.ctime == time.ctime {
                known.value.atime = known.value.atime.max(time.atime);
                known.newest = known.newest.max(at);
            }
        } else if let Some(node) = self.nodes.get_mut(&time.inode) {
            node.attributes_floor = node.attributes_floor.max(at);
        }
    }

    /// What a name means at `at`; its attributes are put apart.
    pub fn put_entry(&mut self, parent: InodeId, name: &FileName, inode: Option<(InodeId, FileKind)>, at: LogIndex) {
        if at < self.floor_of(parent) {
            return self.outdate(parent, |node| {
                let directory = node.directory.as_mut();
                let older = directory.filter(|directory| directory.entries.get(name).is_none_or(|entry| entry.at < at));
                older.into_iter().for_each(|directory| directory.forget(name));
            });
        }
        self.learn(parent, at, |node| node.directory.get_or_insert_default().put(name, inode, None, at));
    }

    /// A part of a listing that was asked for with `after`, right at `at`.
    pub fn put_listing(&mut self, inode: InodeId, after: u64, entries: &[DirectoryEntry], end: bool, at: LogIndex) {
        if at < self.floor_of(inode) || entries.len() > self.limit / 4 {
            return;
        }
        for entry in entries {
            if let Some(attributes) = &entry.attributes {
                self.put_attributes(attributes, at);
            }
        }
        self.change(inode, |node| {
            let directory = node.directory.get_or_insert_default();
            for entry in entries {
                directory.put(&entry.name, Some((entry.inode, entry.kind)), Some(entry.cookie), at);
            }
            if after == 0 || directory.listed_to == Some(after) {
                directory.listed_to = entries.last().map_or(Some(after), |e| Some(e.cookie));
                if end {
                    directory.complete = true;
                    directory.listed_to = None;
                }
            }
        });
    }

    /// An inode that was just made at `at`: a directory has no entries, nothing has extended attributes.
    ///
    /// `plain`: but for an inode that was made with access lists.
    pub fn put_new(&mut self, attributes: &Attributes, target: Option<&Bytes>, plain: bool, at: LogIndex) {
        self.put_attributes(attributes, at);
        self.learn(attributes.inode, at, |node| {
            node.xattrs.complete = plain;
            node.target = target.cloned();
            if attributes.kind == FileKind::Directory {
                node.directory.get_or_insert_default().complete = true;
            }
        });
    }

    /// Target of a symlink: it never changes.
    pub fn put_target(&mut self, inode: InodeId, target: &Bytes) {
        self.change(inode, |node| node.target = Some(target.clone()));
    }

    /// An extended attribute, or that there is none, at `at`.
    pub fn put_xattr(&mut self, inode: InodeId, name: &Bytes, value: Option<Bytes>, at: LogIndex) {
        if at < self.floor_of(inode) {
            return self.outdate(inode, |node| {
                if node.xattrs.values.get(name).is_none_or(|(known_at, _)| *known_at < at) {
                    node.xattrs.values.remove(name);
                    node.xattrs.complete = false;
                }
            });
        }
        self.learn(inode, at, |node| {
            let kept = node.xattrs.values.entry(name.clone()).or_default();
            if kept.0 <= at {
                *kept = (at, value);
            }
        });
    }

    /// After a change of the mode at `at` the access list, if there is one, is another: as the service changes it.
    pub fn follow_mode(&mut self, inode: InodeId, mode: u16, at: LogIndex) {
        let Some(node) = self.nodes.get_mut(&inode) else { return };
        if let Some((known_at, Some(value))) = node.xattrs.values.get_mut(ACCESS)
            && *known_at < at
            && let Some(acl) = Acl::parse(value)
        {
            (*known_at, *value) = (at, acl.with_mode(mode).bytes());
        }
    }

    /// An inode is gone.
    pub fn remove(&mut self, inode: InodeId) {
        self.drop_node(inode);
    }
}

impl Directory {
    /// What a name means is not known any more, nor whether there are others.
    fn forget(&mut self, name: &FileName) {
        (self.complete, self.listed_to) = (false, None);
        let Some(old) = self.entries.remove(name) else { return };
        self.present -= usize::from(old.inode.is_some());
        if let Some(cookie) = old.cookie {
            self.by_cookie.remove(&cookie);
        }
    }

    fn put(&mut self, name: &FileName, inode: Option<(InodeId, FileKind)>, cookie: Option<u64>, at: LogIndex) {
        if let Some(old) = self.entries.get_mut(name) {
            if old.at > at {
                return;
            }
            if old.inode == inode {
                old.at = at;
                if old.cookie.is_none() && inode.is_some() {
                    old.cookie = cookie;
                    self.by_cookie.extend(cookie.map(|c| (c, name.clone())));
                }
                return;
            }
            if old.inode.is_some() {
                self.present -= 1;
            }
            if let Some(cookie) = old.cookie.take() {
                self.by_cookie.remove(&cookie);
            }
        }
        self.present += usize::from(inode.is_some());
        let cookie = cookie.filter(|_| inode.is_some());
        self.by_cookie.extend(cookie.map(|c| (c, name.clone())));
        self.entries.insert(name.clone(), Entry { inode, cookie, at });
    }
}

#[cfg(test)]
mod tests;

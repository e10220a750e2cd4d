//! The cached entries of one directory, present and absent, each with the log index at which it was true.

use super::attributes::{Commit, PROVISIONAL};
use holdfast_types::{FileName, InodeId, LogIndex};
use holdfast_wire::namespace::{DirectoryEntry, FileKind};
use std::collections::BTreeMap;
use std::ops::Bound;

/// What the cache knows about a name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Unknown,
    Absent,
    Present(InodeId),
}

impl Found {
    pub fn inode(self) -> Option<InodeId> {
        if let Self::Present(inode) = self { Some(inode) } else { None }
    }
}

/// A directory, and the entry that leads to it.
#[derive(Clone)]
pub(crate) struct Subdirectory {
    pub parent: InodeId,
    pub name: FileName,
    pub inode: InodeId,
}

/// What a name refers to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Target {
    pub inode: InodeId,
    pub kind: FileKind,
}

impl Target {
    fn of(entry: &DirectoryEntry) -> Self {
        Self { inode: entry.inode, kind: entry.kind }
    }
}

struct Entry {
    /// `None`: the name does not exist.
    target: Option<Target>,
    /// Its position, if it was listed.
    cookie: Option<u64>,
    at: LogIndex,
}

#[derive(Default)]
pub(super) struct Directory {
    entries: BTreeMap<FileName, Entry>,
    /// The present entries that have a position.
    by_cookie: BTreeMap<u64, (FileName, Target)>,
    present: usize,
    /// `prune` waits for this many entries, because those that it left may all be provisional.
    prune_at: usize,
    /// A name that is not in `entries` does not exist.
    is_complete: bool,
    /// A listing from the start has come this far without a gap.
    listed_to: Option<u64>,
    /// An entry up to `listed_to` may lack its position.
    is_unordered: bool,
}

impl Directory {
    pub fn weight(&self) -> usize {
        self.entries.len()
    }

    pub fn newest(&self) -> LogIndex {
        self.entries.values().map(|entry| entry.at).max().unwrap_or_default()
    }

    pub fn is_known_empty(&self) -> bool {
        self.is_complete && self.present == 0
    }

    /// The index of a name's own entry.
    pub fn index_of(&self, name: &FileName) -> Option<LogIndex> {
        self.entries.get(name).map(|entry| entry.at)
    }

    pub fn find(&self, name: &FileName) -> Found {
        match self.entries.get(name) {
            Some(Entry { target: Some(target), .. }) => Found::Present(target.inode),
            None if !self.is_complete => Found::Unknown,
            Some(_) | None => Found::Absent,
        }
    }

    /// The type of what a name is known to refer to.
    pub fn kind_of(&self, name: &FileName) -> Option<FileKind> {
        Some(self.entries.get(name)?.target?.kind)
    }

    /// The present entries in the order of their names, starting with `from` and wrapping around.
    pub fn children(&self, from: Option<&FileName>) -> impl Iterator<Item = (&FileName, InodeId, FileKind)> {
        let later =
            self.entries.range::<FileName, _>((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded));
        let earlier = from.into_iter().flat_map(|from| self.entries.range::<FileName, _>(..from));
        later.chain(earlier).filter_map(|(name, entry)| entry.target.map(|target| (name, target.inode, target.kind)))
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether all entries and their positions are known.
    fn is_listed(&self) -> bool {
        self.is_complete && self.by_cookie.len() == self.present
    }

    /// The position up to which the entries and their positions are known, during a listing in several pages.
    pub fn listed_to(&self) -> Option<u64> {
        self.listed_to.filter(|_| !self.is_unordered)
    }

    /// A page of the listing and whether it is the last, if its entries and their positions are known.
    pub fn list(&self, after: u64, limit: usize) -> Option<(Vec<DirectoryEntry>, bool)> {
        let known_to = if self.is_listed() { u64::MAX } else { self.listed_to()? };
        let known = self.by_cookie.range(after.saturating_add(1)..).take_while(|(cookie, _)| **cookie <= known_to);
        let mut entries = Vec::with_capacity(self.by_cookie.len().min(limit + 1));
        for (&cookie, (name, Target { inode, kind })) in known.take(limit + 1) {
            entries.push(DirectoryEntry { name: name.clone(), inode: *inode, kind: *kind, cookie, attributes: None });
        }
        let end = entries.len() <= limit;
        entries.truncate(limit);
        (!end || self.is_listed()).then_some((entries, end))
    }

    pub fn put(&mut self, name: &FileName, target: Option<Target>, mut cookie: Option<u64>, at: LogIndex) {
        if let Some(old) = self.entries.get(name) {
            if old.at > at {
                self.is_unordered |= cookie.is_some() && old.cookie.is_none() && old.target.is_some();
                return;
            }
            cookie = old.cookie.filter(|_| old.target == target).or(cookie);
            // A rename may keep the position of the entry that it replaces.
            self.is_unordered |= old.cookie.is_some() && cookie.is_none() && target.is_some();
            self.remove(name);
        }
        self.present += usize::from(target.is_some());
        let cookie = cookie.filter(|_| target.is_some());
        self.by_cookie.extend(cookie.zip(target).map(|(cookie, target)| (cookie, (name.clone(), target))));
        self.entries.insert(name.clone(), Entry { target, cookie, at });
    }

    /// Adds the page that follows the cookie `after`.
    pub fn put_page(&mut self, after: u64, entries: &[DirectoryEntry], end: bool, at: LogIndex) {
        self.is_unordered &= after > 0;
        let is_bulk = entries.len() >= self.entries.len();
        let mut unknown = Vec::with_capacity(if is_bulk { entries.len() } else { 0 });
        for entry in entries {
            if is_bulk && !self.entries.contains_key(&entry.name) {
                unknown.push(entry);
            } else {
                self.put(&entry.name, Some(Target::of(entry)), Some(entry.cookie), at);
            }
        }
        self.put_unknown(&unknown, at);
        if after == 0 || self.listed_to.is_some_and(|to| after <= to) {
            self.listed_to = (!end).then(|| entries.last().map_or(after, |entry| entry.cookie));
            self.is_complete |= end;
        }
    }

    /// Adds listed names that have no entry yet. A tree is built from many keys far faster than by a search for each, so
    /// the fewer old entries move into new trees.
    fn put_unknown(&mut self, listed: &[&DirectoryEntry], at: LogIndex) {
        if listed.is_empty() {
            return;
        }
        let entry =
            |listed: &DirectoryEntry| Entry { target: Some(Target::of(listed)), cookie: Some(listed.cookie), at };
        let entries: BTreeMap<_, _> = listed.iter().map(|one| (one.name.clone(), entry(one))).collect();
        let by_cookie = listed.iter().map(|one| (one.cookie, (one.name.clone(), Target::of(one)))).collect();
        self.present += entries.len();
        let old = std::mem::replace(&mut self.entries, entries);
        self.entries.extend(old);
        // A rename may have given an old entry's position to a listed name.
        for (cookie, old) in std::mem::replace(&mut self.by_cookie, by_cookie) {
            self.by_cookie.entry(cookie).or_insert(old);
        }
    }

    /// The directory was just created.
    pub fn set_complete(&mut self) {
        self.is_complete = true;
    }

    pub fn forget(&mut self, name: &FileName) {
        self.is_complete = false;
        self.listed_to = None;
        self.remove(name);
    }

    fn remove(&mut self, name: &FileName) {
        let Some(old) = self.entries.remove(name) else { return };
        self.present -= usize::from(old.target.is_some());
        old.cookie.and_then(|cookie| self.by_cookie.remove(&cookie));
    }

    /// Drops the absent names of a complete directory, once they outnumber the present ones by `slack`. Returns the
    /// index below which an answer could bring one back.
    pub fn prune(&mut self, slack: usize) -> LogIndex {
        if !self.is_complete || self.entries.len() <= (2 * self.present + slack).max(self.prune_at) {
            return LogIndex(0);
        }
        let is_absent = |entry: &Entry| entry.target.is_none() && entry.at < PROVISIONAL;
        let newest = self.entries.values().filter(|entry| is_absent(entry)).map(|entry| entry.at).max();
        self.entries.retain(|_, entry| !is_absent(entry));
        self.prune_at = 2 * self.entries.len();
        newest.unwrap_or_default()
    }

    pub fn on_commit(&mut self, name: &FileName, commit: Commit) {
        if let Some(entry) = self.entries.get_mut(name) {
            commit.apply(&mut entry.at);
        }
    }
}

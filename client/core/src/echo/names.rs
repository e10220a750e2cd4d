//! The names of the inodes in the directories that the kernel has.
//!
//! A watch on a directory reports a write under the file's name, but an inode does not know its names. Most are learned
//! from the changes themselves. Only a change of an older or a linked inode has the directories listed, each once.
//! That takes several rounds if the kernel has many, and other events go on meanwhile.
//!
//! Invariant: the names are those of one position of the feed. The leader lists a directory as it was there.

use super::host::Host;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::changes::{Action, Change, Cursor, EntryChange, Name, Node};
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// The most names. They take about 100 MiB.
const NAMES_MAX: usize = 1_000_000;

/// The directories that are listed at the same time.
const LISTINGS_AT_ONCE: usize = 32;
/// A round of listings ends after this many directories or entries.
pub(super) const ROUND_DIRECTORIES_MAX: usize = 256;
const ROUND_ENTRIES_MAX: usize = 32_768;

/// Whether the known names of an inode are all that it has in the kernel's directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Complete,
    /// Further rounds of listings may find more.
    Unfinished,
    /// There is no room for more, or a listing has failed.
    Lacking,
}

/// The last event of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Unheard,
    /// A `CLOSE_WRITE` is still to come.
    Open,
    /// With the file's change time, as it was just before the event.
    Closed(Timestamp),
}

/// What watchers have heard of an inode.
#[derive(Debug)]
pub(super) struct Record {
    pub kind: FileKind,
    pub names: Vec<Name>,
    pub content: Content,
}

#[derive(Debug, Default)]
pub(super) struct Names {
    by_inode: BTreeMap<InodeId, Record>,
    count: usize,
    /// The inodes that were created in the feed and never linked, so that they have no other name.
    single: BTreeSet<InodeId>,
    /// The directories of which all names are known.
    listed: BTreeSet<InodeId>,
    /// This batch of changes has had its round of listings.
    has_listed: bool,
    /// The last round has left directories unlisted.
    is_unfinished: bool,
    /// A name may be missing for lack of room, or because a listing has failed.
    is_lacking: bool,
}

impl Names {
    pub fn begin_batch(&mut self) {
        self.has_listed = false;
    }

    pub fn follow(&mut self, host: &mut impl Host, change: &Change) {
        // In this order, a renamed inode keeps its record.
        for EntryChange { name, after, .. } in change.action.entries(change.node) {
            if let Some(after) = after {
                self.learn(host, after, name);
            }
        }
        for EntryChange { name, before, after } in change.action.entries(change.node) {
            if let Some(before) = before.filter(|before| Some(*before) != after) {
                self.remove(before.inode, name);
            }
        }
        let inode = change.node.inode;
        if matches!(change.action, Action::Created(_)) && self.by_inode.contains_key(&inode) {
            self.single.insert(inode);
        } else if matches!(change.action, Action::Linked(_)) {
            self.single.remove(&inode);
        }
    }

    /// An inode's names, after at most one round of listings in each batch. All changes before `at` were followed.
    pub fn of(&mut self, host: &mut impl Host, inode: InodeId, at: Cursor) -> (Vec<Name>, Coverage) {
        if self.single.contains(&inode) {
            return (self.known(inode), Coverage::Complete);
        }
        let coverage =
            if std::mem::replace(&mut self.has_listed, true) { self.coverage() } else { self.list(host, at) };
        (self.known(inode), coverage)
    }

    pub fn known(&self, inode: InodeId) -> Vec<Name> {
        self.by_inode.get(&inode).map(|record| record.names.clone()).unwrap_or_default()
    }

    pub fn get(&self, inode: InodeId) -> Option<&Record> {
        self.by_inode.get(&inode)
    }

    pub fn set_content(&mut self, file: InodeId, content: Content) {
        self.by_inode.entry(file).and_modify(|record| record.content = content);
    }

    /// The records, and the directories of which they have all names.
    pub fn into_parts(self) -> (BTreeMap<InodeId, Record>, BTreeSet<InodeId>) {
        (self.by_inode, self.listed)
    }

    /// Forgets the names in all other directories.
    pub fn retain(&mut self, is_kept: impl Fn(InodeId) -> bool) {
        self.listed.retain(|directory| is_kept(*directory));
        self.by_inode.retain(|_, record| {
            record.names.retain(|name| is_kept(name.parent));
            !record.names.is_empty()
        });
        self.single.retain(|inode| self.by_inode.contains_key(inode));
        self.count = self.by_inode.values().map(|record| record.names.len()).sum();
    }

    fn coverage(&self) -> Coverage {
        match (self.is_lacking, self.is_unfinished) {
            (true, _) => Coverage::Lacking,
            (false, true) => Coverage::Unfinished,
            (false, false) => Coverage::Complete,
        }
    }

    /// Does one round of listings.
    pub fn list(&mut self, host: &mut impl Host, at: Cursor) -> Coverage {
        let directories = BTreeSet::from_iter(host.directories());
        if self.is_lacking || !self.listed.is_subset(&directories) {
            self.retain(|directory| directories.contains(&directory));
        }
        self.is_lacking = false;
        let unlisted: Vec<InodeId> = directories.difference(&self.listed).copied().collect();
        let (mut done, count_before) = (0, self.count);
        for group in unlisted.chunks(LISTINGS_AT_ONCE) {
            if done >= ROUND_DIRECTORIES_MAX || self.count - count_before >= ROUND_ENTRIES_MAX {
                break;
            }
            let Some(entries) = (self.count < NAMES_MAX).then(|| host.list(group, at)).flatten() else {
                self.is_lacking = true;
                break;
            };
            done += group.len();
            self.listed.extend(group);
            for (name, node) in entries {
                self.insert(node, name);
            }
        }
        self.is_unfinished = done < unlisted.len();
        self.coverage()
    }

    fn learn(&mut self, host: &mut impl Host, node: Node, name: &Name) {
        if self.listed.contains(&name.parent) || host.has(directory(name.parent)) {
            self.insert(node, name.clone());
        }
    }

    pub fn insert(&mut self, node: Node, name: Name) {
        if self.count >= NAMES_MAX {
            self.listed.remove(&name.parent);
            self.is_lacking = true;
            return;
        }
        let new = || Record { kind: node.kind, names: Vec::with_capacity(1), content: Content::Unheard };
        let Record { names, .. } = self.by_inode.entry(node.inode).or_insert_with(new);
        if !names.contains(&name) {
            names.push(name);
            self.count += 1;
        }
    }

    fn remove(&mut self, inode: InodeId, name: &Name) {
        let Some(Record { names, .. }) = self.by_inode.get_mut(&inode) else { return };
        self.count -= names.extract_if(.., |known| known == name).count();
        if names.is_empty() {
            self.by_inode.remove(&inode);
            self.single.remove(&inode);
        }
    }
}

pub(super) fn directory(inode: InodeId) -> Node {
    Node { inode, kind: FileKind::Directory }
}

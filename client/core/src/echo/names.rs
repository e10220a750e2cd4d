//! The names of the inodes in the directories that the kernel has.
//!
//! A watch on a directory reports a write under the file's name, but an inode does not know its names. Most are learned
//! from the changes themselves. Only a change of an older or a linked inode has the directories listed, each once.
//! That takes several rounds if the kernel has many, and other events go on meanwhile.
//!
//! Invariant: the names are those of one position of the feed. The leader lists a directory as it was there.

use super::host::Host;
use holdfast_types::InodeId;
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

#[derive(Debug, Default)]
pub(super) struct Names {
    by_inode: BTreeMap<InodeId, Vec<Name>>,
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
        for EntryChange { name, before, after } in change.action.entries(change.node) {
            if let Some(before) = before {
                self.remove(before.inode, name);
            }
            if let Some(after) = after {
                self.learn(host, after.inode, name);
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
        self.by_inode.get(&inode).cloned().unwrap_or_default()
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
            self.listed.retain(|directory| directories.contains(directory));
            self.by_inode.retain(|_, names| {
                names.retain(|name| directories.contains(&name.parent));
                !names.is_empty()
            });
            self.single.retain(|inode| self.by_inode.contains_key(inode));
            self.count = self.by_inode.values().map(Vec::len).sum();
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
                self.insert(node.inode, name);
            }
        }
        self.is_unfinished = done < unlisted.len();
        self.coverage()
    }

    fn learn(&mut self, host: &mut impl Host, inode: InodeId, name: &Name) {
        if self.listed.contains(&name.parent) || host.has(directory(name.parent)) {
            self.insert(inode, name.clone());
        }
    }

    fn insert(&mut self, inode: InodeId, name: Name) {
        if self.count >= NAMES_MAX {
            self.listed.remove(&name.parent);
            self.is_lacking = true;
            return;
        }
        let names = self.by_inode.entry(inode).or_insert_with(|| Vec::with_capacity(1));
        if !names.contains(&name) {
            names.push(name);
            self.count += 1;
        }
    }

    fn remove(&mut self, inode: InodeId, name: &Name) {
        let Some(names) = self.by_inode.get_mut(&inode) else { return };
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

//! Finds in the cache the inodes that a program will probably change next, if it changes one after another.
//!
//! Programs follow the order of the names, as a shell pattern does, or that of a listing. A listing is in the order of
//! creation, as inode numbers mostly are.

use super::cache::NameCache;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lease::BATCH_MAX;
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeSet;

/// The most entries that each part of a search looks at. By eye: all other calls wait meanwhile.
const SEARCH_MAX: usize = 8 * BATCH_MAX;

/// The inode that a program is about to change.
pub(crate) struct Origin<'a> {
    pub inode: InodeId,
    pub directory: InodeId,
    /// Its name there, if the call has it.
    pub name: Option<&'a FileName>,
    /// The directories whose whole trees are searched: none, or `directory` and perhaps some above it.
    pub tree: Vec<InodeId>,
}

#[derive(Default)]
pub(crate) struct Neighbours {
    pub inodes: BTreeSet<InodeId>,
    /// The directories whose listings would show more of them.
    pub unlisted: Vec<InodeId>,
}

impl Neighbours {
    /// Up to `count` inodes that are `is_wanted`: the origin's siblings, and then those in ever larger trees around it.
    pub fn find(
        names: &NameCache,
        origin: &Origin<'_>,
        count: usize,
        is_wanted: &dyn Fn(InodeId, FileKind) -> bool,
    ) -> Self {
        let mut search =
            Search { names, is_wanted, count, unlisted_entries: 0, entries_left: SEARCH_MAX, found: Self::default() };
        search.add_siblings(origin);
        let mut searched = None;
        for top in origin.tree.iter().copied() {
            search.add_tree(top, searched.replace(top));
        }
        search.found
    }
}

struct Search<'a> {
    names: &'a NameCache,
    is_wanted: &'a dyn Fn(InodeId, FileKind) -> bool,
    count: usize,
    /// The entries of the unlisted directories that were found.
    unlisted_entries: usize,
    /// How many more entries of trees it may look at.
    entries_left: usize,
    found: Neighbours,
}

impl Search<'_> {
    fn is_full(&self) -> bool {
        self.found.inodes.len() >= self.count
    }

    fn add(&mut self, inode: InodeId, kind: FileKind) {
        if !self.is_full() && (self.is_wanted)(inode, kind) {
            self.found.inodes.insert(inode);
        }
    }

    /// Notes a directory that is not listed, if its entries would fit. Its cached attributes show that the mount has a
    /// lease on it, so the listing recalls nothing.
    fn add_if_unlisted(&mut self, directory: InodeId) {
        let Some(known) = self.names.peek(directory).filter(|known| known.kind == FileKind::Directory) else { return };
        let entries = self.unlisted_entries + known.size as usize;
        let fits = self.found.inodes.len() + entries <= self.count;
        if fits && !self.names.is_complete(directory) && !self.found.unlisted.contains(&directory) {
            self.unlisted_entries = entries;
            self.found.unlisted.push(directory);
        }
    }

    /// Adds the entries that follow the origin, in turns by name and by number.
    fn add_siblings(&mut self, origin: &Origin<'_>) {
        let names = self.names;
        self.add_if_unlisted(origin.directory);
        let name = origin.name.or_else(|| names.name_in(origin.directory, origin.inode, 4 * SEARCH_MAX));
        let later = names.inodes_from(origin.inode).take(SEARCH_MAX);
        let mut by_number = later.filter(|inode| names.found_in(*inode) == Some(origin.directory));
        for (inode, kind) in names.children(origin.directory, name).take(SEARCH_MAX) {
            if self.is_full() {
                return;
            }
            self.add(inode, kind);
            if let Some(known) = by_number.next().and_then(|inode| names.peek(inode)) {
                self.add(known.inode, known.kind);
            }
        }
    }

    /// Adds a tree depth first, beginning after the subdirectory that was `searched` already.
    fn add_tree(&mut self, top: InodeId, searched: Option<InodeId>) {
        let mut stack = vec![(top, FileKind::Directory)];
        while let Some((inode, kind)) = stack.pop().filter(|_| !self.is_full()) {
            self.add(inode, kind);
            if kind != FileKind::Directory || Some(inode) == searched {
                continue;
            }
            self.add_if_unlisted(inode);
            let mut children: Vec<_> = self.names.children(inode, None).take(self.entries_left).collect();
            self.entries_left -= children.len();
            children.sort_unstable_by_key(|(child, _)| (Some(*child) < searched, *child));
            stack.extend(children.into_iter().rev());
        }
    }
}

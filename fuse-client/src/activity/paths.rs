//! The names under which the kernel has last seen inodes. A read or write names only its inode.
//!
//! Invariant: the table holds the open files with their directories, and at most three times [`GROWTH`] other names. It
//! does not follow `FORGET`, so that a short-lived file still has its name when it is reported.

use crate::cache::Name;
use foldhash::HashMap;
use holdfast_types::InodeId;
use std::collections::hash_map::Entry;
use std::fmt::Write;
use std::hash::{BuildHasher, RandomState};

/// New names between two sweeps. A name takes about 100 bytes.
const GROWTH: usize = 32_768;
/// Limit on the components of a path. Renames on other hosts can leave a cycle in the table.
const DEPTH_MAX: usize = 128;

#[derive(Debug)]
struct Link {
    parent: InodeId,
    name: Box<[u8]>,
    /// The hash of the two.
    key: u64,
    /// Used since the last sweep.
    is_recent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Paths {
    links: HashMap<InodeId, Link>,
    /// Finds the inode of a rename, which has only names.
    by_key: HashMap<u64, InodeId>,
    /// The number of handles of each open file.
    open: HashMap<InodeId, u32>,
    /// The size of `links` after the last sweep.
    kept: usize,
    /// Users choose the names, so they need a hash that resists chosen collisions.
    names: RandomState,
}

impl Paths {
    fn key(&self, parent: InodeId, name: &[u8]) -> u64 {
        self.names.hash_one((parent, name))
    }

    /// Records a name. Of a file's hard links, the last one counts.
    pub fn named(&mut self, parent: InodeId, name: Box<[u8]>, inode: InodeId) {
        let key = self.key(parent, &name);
        let old = self.links.insert(inode, Link { parent, name, key, is_recent: true }).map(|old| old.key);
        if old != Some(key) {
            if let Some(old) = old {
                self.by_key.remove(&old);
            }
            self.by_key.insert(key, inode);
        }
        self.touch(parent);
        if self.links.len() >= self.kept + GROWTH {
            self.sweep();
            // Too many names are in use. A second sweep leaves only those of open files.
            if self.kept > 2 * GROWTH + self.open.len() {
                self.sweep();
            }
        }
    }

    pub fn renamed(&mut self, from: Name, to: Name, is_exchange: bool) {
        let [moved, other] =
            [&from, &to].map(|(parent, name)| self.key(*parent, name)).map(|key| self.by_key.remove(&key));
        for (inode, (parent, name)) in [(moved, to), (other.filter(|_| is_exchange), from)] {
            if let Some(inode) = inode {
                self.links.remove(&inode);
                self.named(parent, name, inode);
            }
        }
    }

    pub fn opened(&mut self, inode: InodeId) {
        *self.open.entry(inode).or_default() += 1;
        self.touch(inode);
    }

    pub fn released(&mut self, inode: InodeId) {
        if let Entry::Occupied(mut handles) = self.open.entry(inode) {
            *handles.get_mut() -= 1;
            if *handles.get() == 0 {
                handles.remove();
            }
        }
    }

    /// Keeps an inode and its directories through the next sweep.
    fn touch(&mut self, mut inode: InodeId) {
        while let Some(link) = self.links.get_mut(&inode).filter(|link| !link.is_recent) {
            link.is_recent = true;
            inode = link.parent;
        }
    }

    fn sweep(&mut self) {
        for inode in self.open.keys().copied().collect::<Vec<_>>() {
            self.touch(inode);
        }
        self.links.retain(|_, link| std::mem::take(&mut link.is_recent));
        self.by_key.retain(|key, inode| self.links.get(inode).is_some_and(|link| link.key == *key));
        self.kept = self.links.len();
    }

    /// See [`super::FileReport::path`].
    pub fn path(&self, inode: InodeId) -> Option<String> {
        let parent = |link: &&Link| self.links.get(&link.parent).filter(|_| link.parent != InodeId::ROOT);
        let links: Vec<&Link> = std::iter::successors(self.links.get(&inode), parent).take(DEPTH_MAX).collect();
        let mut path = String::from(if links.last()?.parent == InodeId::ROOT { "" } else { "..." });
        for link in links.iter().rev() {
            path.push('/');
            for chunk in link.name.utf8_chunks() {
                path.push_str(chunk.valid());
                // Writing to a string does not fail.
                for byte in chunk.invalid() {
                    let _ = write!(path, "\\x{byte:02x}");
                }
            }
        }
        Some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(parent: u64, name: &[u8]) -> (InodeId, Box<[u8]>) {
        (InodeId(parent), name.into())
    }

    fn tree() -> Paths {
        let mut paths = Paths::default();
        for ((parent, name), inode) in
            [(name(1, b"db"), 2), (name(2, b"a\xff"), 3), (name(1, b"b"), 4), (name(9, b"c"), 5)]
        {
            paths.named(parent, name, InodeId(inode));
        }
        paths
    }

    #[test]
    fn paths_follow_renames() {
        let mut paths = tree();
        let all = |paths: &Paths| [3, 4, 5, 6].map(|inode| paths.path(InodeId(inode)).unwrap_or_default());
        assert_eq!(all(&paths), ["/db/a\\xff", "/b", ".../c", ""]);
        paths.renamed(name(1, b"db"), name(1, b"old"), false);
        paths.renamed(name(2, b"a\xff"), name(1, b"b"), true);
        assert_eq!(all(&paths), ["/b", "/old/a\\xff", ".../c", ""]);
        paths.renamed(name(1, b"b"), name(1, b"d"), false);
        assert_eq!(all(&paths)[0], "/d");
        paths.named(InodeId(4), b"cycle".as_slice().into(), InodeId(2));
        assert!(all(&paths)[1].starts_with(".../"));
    }

    #[test]
    fn the_table_is_bounded_and_keeps_open_files() {
        let mut paths = tree();
        paths.opened(InodeId(3));
        paths.opened(InodeId(4));
        paths.released(InodeId(4));
        for inode in 10..10 + 3 * GROWTH as u64 {
            paths.named(InodeId::ROOT, inode.to_le_bytes().into(), InodeId(inode));
        }
        assert!(paths.links.len().max(paths.by_key.len()) <= 2 * GROWTH + 2);
        assert_eq!([3, 4].map(|inode| paths.path(InodeId(inode))), [Some("/db/a\\xff".into()), None]);
    }
}

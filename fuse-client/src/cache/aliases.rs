//! The name under which the kernel got each inode last.
//!
//! Names are kept as hashes. A collision costs at most one check or one retry.

use super::places::Place;
use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};

#[derive(Default)]
struct Table {
    names: HashMap<InodeId, u64>,
    inodes: HashMap<u64, InodeId>,
}

impl Table {
    fn put(&mut self, inode: InodeId, name: u64) {
        match self.names.insert(inode, name) {
            Some(old) if old != name => self.vacate(inode, old),
            Some(_) | None => {}
        }
        self.inodes.insert(name, inode);
    }

    fn vacate(&mut self, inode: InodeId, name: u64) {
        if self.inodes.get(&name) == Some(&inode) {
            self.inodes.remove(&name);
        }
    }
}

/// The last names of the inodes that the kernel knows.
#[derive(Default)]
pub struct Aliases {
    table: Mutex<Table>,
    hasher: RandomState,
}

impl Aliases {
    fn hash(&self, place: &Place) -> u64 {
        self.hasher.hash_one(place)
    }

    /// Records that the kernel gets an inode under this name.
    pub fn put(&self, inode: InodeId, place: &Place) {
        self.table.lock().put(inode, self.hash(place));
    }

    /// Whether the kernel got an inode under another name last.
    pub fn has_other(&self, inode: InodeId, place: &Place) -> bool {
        self.table.lock().names.get(&inode).is_some_and(|last| *last != self.hash(place))
    }

    /// The inode that the kernel got under this name, unless it has got it under another since.
    pub fn inode_at(&self, place: &Place) -> Option<InodeId> {
        self.table.lock().inodes.get(&self.hash(place)).copied()
    }

    /// Records a rename on this host.
    pub fn renamed(&self, from: &Place, to: &Place, is_exchange: bool) {
        let from = self.hash(from);
        let to = self.hash(to);
        let mut table = self.table.lock();
        let source = table.inodes.remove(&from);
        let target = table.inodes.remove(&to);
        if let Some(source) = source {
            table.put(source, to);
        }
        if let Some(target) = target.filter(|_| is_exchange) {
            table.put(target, from);
        }
    }

    /// Removes an inode that the kernel has forgotten.
    pub fn remove(&self, inode: InodeId) {
        let mut table = self.table.lock();
        if let Some(name) = table.names.remove(&inode) {
            table.vacate(inode, name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::FileName;

    #[test]
    fn only_a_name_that_no_local_rename_explains_is_another() {
        let aliases = Aliases::default();
        let [a, b] = [InodeId(7), InodeId(8)];
        let [x, y, z] = ["x", "y", "z"]
            .map(|text| Place { parent: InodeId::ROOT, name: FileName::new(text.as_bytes()).expect("a name") });
        aliases.put(a, &x);
        aliases.put(b, &y);
        aliases.renamed(&x, &y, true);
        aliases.renamed(&x, &z, false);
        assert!(!aliases.has_other(a, &y) && !aliases.has_other(b, &z));
        assert!(aliases.has_other(a, &x) && aliases.has_other(b, &Place { parent: a, ..z }));
        aliases.remove(a);
        assert!(!aliases.has_other(a, &x));
    }
}

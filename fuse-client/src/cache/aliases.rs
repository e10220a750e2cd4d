//! The name under which the kernel got each inode last, and the threads whose `rename(2)` was restarted because of it.
//!
//! Names are kept as hashes. A collision costs at most one check or one retry.

use holdfast_types::{FileName, InodeId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// The longest that a restarted call is assumed to take. An estimate that covers a throttled control group.
const RESTART_LASTS: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Table {
    names: HashMap<InodeId, u64>,
    inodes: HashMap<u64, InodeId>,
    restarted: HashMap<u32, Instant>,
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
    fn hash(&self, parent: InodeId, name: &FileName) -> u64 {
        self.hasher.hash_one((parent, name))
    }

    /// Records that the kernel gets an inode under this name.
    pub fn put(&self, inode: InodeId, parent: InodeId, name: &FileName) {
        self.table.lock().put(inode, self.hash(parent, name));
    }

    /// Whether the kernel got an inode under another name last.
    pub fn has_other(&self, inode: InodeId, parent: InodeId, name: &FileName) -> bool {
        self.table.lock().names.get(&inode).is_some_and(|last| *last != self.hash(parent, name))
    }

    /// Records a rename on this host.
    pub fn renamed(&self, from: (InodeId, &FileName), to: (InodeId, &FileName), is_exchange: bool) {
        let (from, to, mut table) = (self.hash(from.0, from.1), self.hash(to.0, to.1), self.table.lock());
        let (source, target) = (table.inodes.remove(&from), table.inodes.remove(&to));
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

    /// Records that a thread's rename is about to get `ESTALE`.
    pub fn restart(&self, thread: u32, now: Instant) {
        let mut table = self.table.lock();
        table.restarted.retain(|_, until| *until > now);
        table.restarted.insert(thread, now + RESTART_LASTS);
    }

    /// Whether a thread may be repeating its rename, which the kernel does only once.
    pub fn is_restarted(&self, thread: u32) -> bool {
        self.table.lock().restarted.get(&thread).is_some_and(|until| *until > Instant::now())
    }

    /// Records that a thread's rename has ended.
    pub fn end_restart(&self, thread: u32) {
        self.table.lock().restarted.remove(&thread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_no_local_rename_explains_is_another() {
        let (aliases, root, [a, b]) = (Aliases::default(), InodeId::ROOT, [InodeId(7), InodeId(8)]);
        let [x, y, z] = ["x", "y", "z"].map(|text| FileName::new(text.as_bytes()).expect("a name"));
        aliases.put(a, root, &x);
        aliases.put(b, root, &y);
        aliases.renamed((root, &x), (root, &y), true);
        aliases.renamed((root, &x), (root, &z), false);
        assert!(!aliases.has_other(a, root, &y) && !aliases.has_other(b, root, &z));
        assert!(aliases.has_other(a, root, &x) && aliases.has_other(b, a, &z));
        aliases.remove(a);
        assert!(!aliases.has_other(a, root, &x));
    }
}

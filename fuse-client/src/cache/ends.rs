//! Orders the replies from which the kernel learns that another host has truncated a file.
//!
//! No notification lowers the kernel's size, and `splice` does not ask for it. The kernel reads ahead with several
//! requests instead, and takes the end of the first short reply for the size. It ignores the end of every other reply in
//! flight, and fills their pages with zeros (`fuse_read_update_size`). If a file of 6 MiB was cut to 100 bytes, an
//! empty reply for the offset 1 MiB would thus leave a size of 1 MiB.
//!
//! Invariant: an empty reply is sent after the replies for all lower offsets.

use super::delivery::APPLY_TIME_MAX;
use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::time::Instant;

/// A request that reads into the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageRead {
    pub inode: InodeId,
    pub offset: u64,
    pub request: u64,
}

#[derive(Default)]
struct Table {
    reads: BTreeSet<PageRead>,
    /// The announced sizes that may be below the kernel's.
    cuts: HashMap<InodeId, u64>,
}

/// The reads in flight, and the files whose ends the kernel has yet to find.
#[derive(Default)]
pub struct Ends {
    table: Mutex<Table>,
    changed: Condvar,
}

impl Ends {
    /// Records an announced size that may be below the kernel's.
    pub fn cut(&self, inode: InodeId, size: u64) {
        self.table.lock().cuts.insert(inode, size);
    }

    /// Whether the kernel may depend on a short read for a file's size.
    pub fn is_cut(&self, inode: InodeId) -> bool {
        self.table.lock().cuts.contains_key(&inode)
    }

    /// Records that the kernel gets a file's true size, or has forgotten the file.
    pub fn settle(&self, inode: InodeId) {
        if self.table.lock().cuts.remove(&inode).is_some() {
            self.changed.notify_all();
        }
    }

    /// Registers a read.
    pub fn begin(&self, read: PageRead) {
        self.table.lock().reads.insert(read);
    }

    /// Registers that it was answered.
    pub fn end(&self, read: PageRead) {
        self.table.lock().reads.remove(&read);
        self.changed.notify_all();
    }

    /// Whether a later part of the same file is being read.
    pub fn has_higher_reads(&self, read: PageRead) -> bool {
        self.table.lock().reads.range(read..).nth(1).is_some_and(|next| next.inode == read.inode)
    }

    /// Blocks until a read may get an empty reply.
    pub fn await_lower_reads(&self, read: PageRead) {
        let mut table = self.table.lock();
        // Another serving thread may have the read of the true end, and not have registered it. There is no such read
        // if the program has started beyond the end.
        let is_beyond = |table: &mut Table| table.cuts.get(&read.inode).is_some_and(|size| read.offset > *size);
        if !self.changed.wait_while_until(&mut table, is_beyond, Instant::now() + APPLY_TIME_MAX).timed_out() {
            table.cuts.remove(&read.inode);
        }
        let first = PageRead { offset: 0, request: 0, ..read };
        self.changed.wait_while(&mut table, |table| table.reads.range(first..read).next().is_some());
    }
}

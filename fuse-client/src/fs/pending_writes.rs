//! The programs' writes that have arrived, and whose data the client has yet to take.
//!
//! The kernel copies a write into its pages, unlocks those that are complete, and only then sends the request. An unlock or
//! a hand-over may drop such a page before the client has the data. If the next read filled it with the old data, the kernel
//! would keep those, and a store into the page would write them back.
//!
//! | the read | the mount |
//! | --- | --- |
//! | arrives after the write | has it wait for the write |
//! | has a later request id, but another serving thread was faster with it | drops its pages again before it answers the write |
//! | was sent first, because the writer was preempted after the copy | cannot tell it from a read before the write |

use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// How many reads can overtake a write and be noticed. By eye: those of several time slices.
const READS_KEPT: usize = 1024;

struct Entry {
    request: u64,
    /// The bytes that it has put into the page cache.
    cached: Range<u64>,
    /// The rest of each read that waits for it.
    reads: Vec<Box<dyn FnOnce() + Send>>,
}

struct PassedRead {
    request: u64,
    inode: InodeId,
    bytes: Range<u64>,
}

#[derive(Default)]
struct Table {
    /// The requests in flight bound the number of entries.
    writes: HashMap<InodeId, Vec<Entry>>,
    /// The latest reads that have not waited.
    passed: VecDeque<PassedRead>,
    /// The highest request id of any such read.
    passed_max: u64,
}

#[derive(Default)]
pub(super) struct PendingWrites(Mutex<Table>);

/// Dropping this lets the waiting reads go on.
pub(super) struct PendingWrite {
    all: Arc<PendingWrites>,
    inode: InodeId,
    request: u64,
    /// Its bytes that were read before it arrived.
    overtaken: Vec<Range<u64>>,
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty())
}

impl PendingWrites {
    pub fn begin(self: &Arc<Self>, inode: InodeId, request: u64, cached: Range<u64>) -> PendingWrite {
        let mut table = self.0.lock();
        let mut overtaken = Vec::new();
        if table.passed_max > request {
            let later = table.passed.iter().filter(|read| read.request > request && read.inode == inode);
            overtaken.extend(later.filter_map(|read| overlap(&read.bytes, &cached)));
        }
        table.writes.entry(inode).or_default().push(Entry { request, cached, reads: Vec::new() });
        PendingWrite { all: self.clone(), inode, request, overtaken }
    }

    pub fn has(&self, inode: InodeId) -> bool {
        self.0.lock().writes.contains_key(&inode)
    }

    /// Calls `read` once the client has what the kernel had cached of these bytes. The inode's lock allows one such write.
    pub fn after(&self, inode: InodeId, request: u64, bytes: Range<u64>, read: impl FnOnce() + Send + 'static) {
        let mut table = self.0.lock();
        let overlaps = |write: &&mut Entry| overlap(&write.cached, &bytes).is_some();
        if let Some(write) = table.writes.get_mut(&inode).and_then(|writes| writes.iter_mut().find(overlaps)) {
            return write.reads.push(Box::new(read));
        }
        if table.passed.len() == READS_KEPT {
            table.passed.pop_front();
        }
        table.passed.push_back(PassedRead { request, inode, bytes });
        table.passed_max = table.passed_max.max(request);
        drop(table);
        read();
    }
}

impl PendingWrite {
    /// The client has the data. Returns the bytes that the kernel may have cached without them.
    pub fn finish(mut self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.overtaken)
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let mut table = self.all.0.lock();
        let writes = table.writes.get_mut(&self.inode).expect("only this removes its entry");
        let at = writes.iter().position(|write| write.request == self.request).expect("only this removes its entry");
        let reads = writes.swap_remove(at).reads;
        if writes.is_empty() {
            table.writes.remove(&self.inode);
        }
        drop(table);
        for read in reads {
            read();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_read_of_the_same_bytes_has_overtaken_a_write() {
        let (writes, file) = (Arc::<PendingWrites>::default(), InodeId(7));
        writes.after(file, 10, 0..4096, || ());
        writes.after(file, 14, 4096..8192, || ());
        writes.after(file, 16, 8192..12288, || ());
        writes.after(InodeId(8), 18, 0..4096, || ());
        assert_eq!(writes.begin(file, 12, 100..5000).finish(), std::slice::from_ref(&(4096..5000)));
        assert!(!writes.has(file));
    }
}

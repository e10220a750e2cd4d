//! Where the zeros begin with which the kernel has padded the short reads of a file that other hosts may change.
//!
//! The kernel takes any cached byte below its size for data, and checks nothing else before `splice` passes it on.
//!
//! Invariant: **the kernel's size of a file never exceeds the start of its padding.** Both sides record here first:
//!
//! | before it | the mount |
//! | --- | --- |
//! | answers a short read | waits for the changes of the size that are on their way, and lowers the size (`fs::short_reads`) |
//! | raises the size | drops the pages. A read that has arrived since and is short shows a later truncation, and caps the size |
//! | sends a larger size all the same | has the kernel ignore that reply |

use crate::errand::Errand;
use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};

/// Orders the arrivals of reads with the drops of pages. A drop removes the pages of all reads of earlier rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Round(u64);

#[derive(Default)]
struct File {
    /// The ends of the short reads that are not answered yet.
    pending: Vec<u64>,
    /// The ends of the others. One with a later round has a higher end, because a lower one would replace the rest.
    answered: Vec<(Round, u64)>,
    /// The changes of the size that may be on their way.
    changes: Vec<Errand>,
}

impl File {
    fn start(&self) -> u64 {
        self.answered.iter().map(|(_, end)| *end).chain(self.pending.iter().copied()).min().unwrap_or(u64::MAX)
    }
}

/// The files that the kernel knows bound the number of entries.
#[derive(Default)]
pub struct Padding {
    files: Mutex<HashMap<InodeId, File>>,
    drops: AtomicU64,
}

impl Padding {
    /// The offset that the kernel's size must not exceed.
    pub fn start(&self, inode: InodeId) -> u64 {
        self.files.lock().get(&inode).map_or(u64::MAX, File::start)
    }

    // ---- reads ----

    /// The round of a read that has just arrived.
    pub fn round(&self) -> Round {
        Round(self.drops.load(Ordering::SeqCst))
    }

    /// Records a read that has found the file's end. Returns the changes of the size that it must wait for.
    pub fn begin_short_read(&self, inode: InodeId, end: u64) -> Vec<Errand> {
        let mut files = self.files.lock();
        let file = files.entry(inode).or_default();
        file.pending.push(end);
        file.changes.retain(|change| !change.is_done());
        file.changes.clone()
    }

    /// Records that this read is about to be answered, with the round of its arrival. Without one, it starts again.
    pub fn end_short_read(&self, inode: InodeId, end: u64, answered: Option<Round>) {
        let mut files = self.files.lock();
        let Some(file) = files.get_mut(&inode) else { return };
        if let Some(index) = file.pending.iter().position(|pending| *pending == end) {
            file.pending.swap_remove(index);
        }
        if let Some(round) = answered.filter(|round| !file.answered.iter().any(|(at, low)| at >= round && *low <= end))
        {
            file.answered.retain(|(at, low)| *at > round || *low < end);
            file.answered.push((round, end));
        }
    }

    // ---- sizes ----

    /// Runs `drop_pages`, after which a file has no page from before this call.
    pub fn drop_pages(&self, inode: InodeId, drop_pages: impl FnOnce()) {
        let round = Round(self.drops.fetch_add(1, Ordering::SeqCst));
        drop_pages();
        self.files.lock().entry(inode).and_modify(|file| file.answered.retain(|(at, _)| *at > round));
    }

    /// Runs `change` with the largest size that it may give the kernel. It may block only once the kernel has that size.
    pub fn change_size(&self, inode: InodeId, change: impl FnOnce(u64)) {
        let errand = Errand::new();
        let size_max = self.begin_change(inode, errand.clone());
        errand.run(|| change(size_max));
        self.end_changes(inode);
    }

    /// Like [`Self::change_size`], for an errand that another thread runs.
    pub fn begin_change(&self, inode: InodeId, change: Errand) -> u64 {
        let mut files = self.files.lock();
        let file = files.entry(inode).or_default();
        file.changes.push(change);
        file.start()
    }

    /// Forgets a file's changes that are done.
    pub fn end_changes(&self, inode: InodeId) {
        if let Entry::Occupied(mut entry) = self.files.lock().entry(inode) {
            let file = entry.get_mut();
            file.changes.retain(|change| !change.is_done());
            if file.changes.is_empty() && file.start() == u64::MAX {
                entry.remove();
            }
        }
    }

    /// Records that this host has extended a file to `end`. The zeros below that are data now.
    pub fn extend(&self, inode: InodeId, end: u64) {
        for (_, start) in self.files.lock().get_mut(&inode).into_iter().flat_map(|file| &mut file.answered) {
            *start = end.max(*start);
        }
    }

    /// Removes an inode that the kernel has forgotten.
    pub fn forgotten(&self, inode: InodeId) {
        self.files.lock().remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);

    fn read_short(padding: &Padding, round: Round, end: u64) {
        assert!(padding.begin_short_read(A, end).is_empty());
        padding.end_short_read(A, end, Some(round));
    }

    #[test]
    fn a_drop_removes_only_the_padding_of_earlier_reads() {
        let padding = Padding::default();
        let early = padding.round();
        padding.drop_pages(A, || {
            read_short(&padding, padding.round(), 300);
            read_short(&padding, early, 100);
            assert_eq!(padding.start(A), 100);
        });
        assert_eq!(padding.start(A), 300);
        padding.drop_pages(A, || ());
        assert_eq!(padding.start(A), u64::MAX);
    }

    #[test]
    fn a_short_read_and_a_change_of_the_size_never_miss_each_other() {
        let padding = Padding::default();
        padding.change_size(A, |size_max| {
            assert_eq!(size_max, u64::MAX);
            assert_eq!(padding.begin_short_read(A, 100).len(), 1);
        });
        padding.change_size(A, |size_max| assert_eq!(size_max, 100));
        padding.end_short_read(A, 100, None);
        assert_eq!(padding.start(A), u64::MAX, "the read has started again");
    }

    #[test]
    fn a_local_write_moves_the_padding() {
        let padding = Padding::default();
        read_short(&padding, padding.round(), 100);
        padding.extend(A, 50);
        assert_eq!(padding.start(A), 100);
        padding.extend(A, 5000);
        assert_eq!(padding.start(A), 5000);
    }
}

//! The mapped pages whose stores are *unfinished*: no sync, unlock or close has followed them.
//!
//! FUSE has no request for a store, so the mount learns of one only when the kernel writes its page back. While other hosts
//! use the file, that happens before each unlock. While none does, it happens much later, and the mount cannot tell whether
//! the store came before an unlock or after it. Such pages count as unfinished only for a moment. A program that is still at
//! work stores into them again meanwhile, and that store leaves no doubt.
//!
//! A host that waits for another one's page treats its own pages of that file in the same way, or two hosts could wait for each
//! other. A writer and a checkpoint of SQLite do that.

use crate::call::CallId;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::GUARDED_RANGES_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long pages count as unfinished if an unlock may have followed their stores. By eye: many hand-overs.
const DOUBT: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Mapped {
    /// Sorted, and no two touch. Beyond [`GUARDED_RANGES_MAX`], the lowest stay.
    pages: Vec<ByteRange>,
    /// When they stop counting, unless one of the stores is known to be unfinished.
    doubted_until: Option<Instant>,
    /// When the kernel last had no dirty page.
    clean_at: Instant,
    /// The file was unlocked since then.
    was_unlocked: bool,
    /// The calls that may be waiting for another host's pages.
    waiting: Vec<CallId>,
}

/// The files that are open for writing bound the number of entries.
#[derive(Default)]
pub(crate) struct Stores {
    files: BTreeMap<InodeId, Mapped>,
    /// Those that have unfinished pages.
    unfinished: BTreeSet<InodeId>,
    /// When a program last unlocked any file.
    unlocked_at: Option<Instant>,
}

impl Stores {
    /// The unfinished pages of a file.
    pub fn pages(&self, inode: InodeId) -> &[ByteRange] {
        self.files.get(&inode).map(|mapped| mapped.pages.as_slice()).unwrap_or_default()
    }

    /// The files that have some.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.unfinished.iter().copied()
    }

    pub fn doubted_until(&self, inode: InodeId) -> Option<Instant> {
        self.files.get(&inode)?.doubted_until
    }

    /// Whether an unlock may have finished the stores that the kernel has kept since `opened_at`. The unlock of another file
    /// does not count for one that `is_locked`.
    pub fn may_be_finished(&self, inode: InodeId, opened_at: Instant, is_locked: bool) -> bool {
        let mapped = self.files.get(&inode);
        let since = mapped.map_or(opened_at, |mapped| mapped.clean_at.max(opened_at));
        mapped.is_some_and(|mapped| mapped.was_unlocked)
            || (!is_locked && self.unlocked_at.is_some_and(|at| at >= since))
    }

    /// The kernel writes pages back. `doubted_at`: the present time, if their stores may be finished.
    pub fn add(&mut self, inode: InodeId, pages: ByteRange, doubted_at: Option<Instant>) {
        let mapped = self.files.entry(inode).or_default();
        let is_certain = !mapped.pages.is_empty() && mapped.doubted_until.is_none();
        mapped.doubted_until = doubted_at.filter(|_| !is_certain).map(|now| now + DOUBT);
        let first = mapped.pages.partition_point(|range| range.end < pages.start);
        let last = mapped.pages.partition_point(|range| range.start <= pages.end);
        let join =
            |all: ByteRange, range: &ByteRange| ByteRange::new(all.start.min(range.start), all.end.max(range.end));
        let joined = mapped.pages[first..last].iter().fold(pages, join);
        mapped.pages.splice(first..last, [joined]);
        mapped.pages.truncate(GUARDED_RANGES_MAX);
        self.unfinished.insert(inode);
    }

    /// A call begins to wait for another host's pages.
    pub fn on_wait(&mut self, inode: InodeId, id: CallId, now: Instant, is_pending: impl Fn(CallId) -> bool) {
        let mapped = self.files.entry(inode).or_default();
        mapped.waiting.retain(|other| *other != id && is_pending(*other));
        mapped.waiting.push(id);
        if !mapped.pages.is_empty() {
            mapped.doubted_until.get_or_insert(now + DOUBT);
        }
    }

    pub fn is_waiting(&self, inode: InodeId, is_pending: impl Fn(CallId) -> bool) -> bool {
        self.files.get(&inode).is_some_and(|mapped| mapped.waiting.iter().copied().any(is_pending))
    }

    /// Returns whether the file had unfinished pages.
    pub fn finish(&mut self, inode: InodeId) -> bool {
        if let Some(mapped) = self.files.get_mut(&inode) {
            mapped.doubted_until = None;
            mapped.pages.clear();
        }
        self.unfinished.remove(&inode)
    }

    /// A program unlocks some file.
    pub fn on_any_unlock(&mut self, now: Instant) {
        self.unlocked_at = Some(now);
    }

    /// A program unlocks this file, whose dirty pages the kernel keeps.
    pub fn on_unseen_unlock(&mut self, inode: InodeId) {
        self.files.entry(inode).or_default().was_unlocked = true;
    }

    /// The kernel has written all pages of the file back.
    pub fn on_clean(&mut self, inode: InodeId, now: Instant) {
        let mapped = self.files.entry(inode).or_default();
        (mapped.clean_at, mapped.was_unlocked) = (now, false);
    }

    pub fn forget(&mut self, inode: InodeId) {
        self.files.remove(&inode);
        self.unfinished.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn the_ranges_cover_exactly_the_pages_that_were_written_back() {
        let mut prng = Prng::new(1);
        for _ in 0..200 {
            let (mut stores, mut model) = (Stores::default(), [false; 64]);
            for _ in 0..12 {
                let start = prng.below(60);
                let pages = ByteRange::new(start, start + 1 + prng.below(4));
                stores.add(FILE, pages, None);
                model[pages.start as usize..pages.end as usize].fill(true);
            }
            let ranges = stores.pages(FILE);
            assert!(ranges.is_sorted_by(|low, high| low.end < high.start), "{ranges:?}");
            let is_covered = |page: usize| ranges.iter().any(|range| (range.start..range.end).contains(&(page as u64)));
            assert_eq!(std::array::from_fn(is_covered), model);
        }
    }

    #[test]
    fn a_certain_store_ends_the_doubt_and_no_later_one_brings_it_back() {
        let (mut stores, page) = (Stores::default(), ByteRange::new(0, 4096));
        stores.add(FILE, page, Some(Instant(0)));
        assert_eq!(stores.doubted_until(FILE), Some(Instant(0) + DOUBT));
        stores.add(FILE, page, None);
        stores.add(FILE, page, Some(Instant(1)));
        assert_eq!(stores.doubted_until(FILE), None);
    }
}

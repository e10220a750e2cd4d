//! What the mount knows of the shared writable mappings of its files, and the rule that tells shared memory from
//! mapped I/O.
//!
//! FUSE has no request for `mmap`, but the kernel marks the writes with which it cleans mapped pages. A program that
//! does I/O through a mapping follows its stores with `msync`, makes them under an exclusive lock, or leaves other hosts
//! pages of their own. A program that does none of these expects every process to see its stores at once.

use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::lock::{Lock, LockKind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// `msync` first writes the pages and then syncs the file. Pages that no sync follows within this time count as not
/// synced. Many times what a write takes, and short enough for another host's `open` to wait for it.
const SYNC_WAIT: Duration = Duration::from_millis(500);

/// The pages that the kernel has written back since the file's last sync.
#[derive(Clone, Copy)]
struct Stores {
    first: u64,
    last: u64,
    since: Instant,
}

/// The end of a lease on a file, while it waits for the kernel.
#[derive(Clone, Copy)]
pub(crate) struct DelayedRecall {
    pub kind: Delay,
    pub is_written_back: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delay {
    /// Below feature level 6: it waits for a write-back until then, and calls go on meanwhile.
    Until(Instant),
    /// It waits for the hand-over with this number, and no call uses the lease afterwards.
    HandOver(u64),
}

#[derive(Default)]
struct Mapped {
    stores: Option<Stores>,
    /// The processes that are known to have opened the file, as of its latest stores.
    processes: Vec<u32>,
    was_locked: bool,
    was_exclusive: bool,
    recall: Option<DelayedRecall>,
}

/// The files that are open for writing bound the number of entries.
#[derive(Default)]
pub(crate) struct Mappings {
    files: BTreeMap<InodeId, Mapped>,
    /// The files whose recalls wait for the kernel.
    awaited: BTreeSet<InodeId>,
    hand_overs: u64,
    /// When the hand-overs for the release of the volume lease have begun, or one of them has ended.
    pub volume_progress_at: Option<Instant>,
}

impl Mappings {
    /// Returns the number of a new hand-over of a file.
    pub fn begin_hand_over(&mut self, inode: InodeId) -> u64 {
        self.hand_overs += 1;
        let recall = DelayedRecall { kind: Delay::HandOver(self.hand_overs), is_written_back: false };
        self.set_delayed_recall(inode, Some(recall));
        self.hand_overs
    }

    /// Whether the kernel has given a file up, for a lease that has not ended yet.
    pub fn is_handed_over(&self, inode: InodeId) -> bool {
        self.delayed_recall(inode)
            .is_some_and(|recall| recall.is_written_back && matches!(recall.kind, Delay::HandOver(_)))
    }

    pub fn has(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.files.keys().copied()
    }

    pub fn forget(&mut self, inode: InodeId) {
        self.files.remove(&inode);
        self.awaited.remove(&inode);
    }

    /// The files whose recalls wait for the kernel.
    pub fn awaited(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.awaited.iter().copied()
    }

    /// The kernel writes back the bytes from `first` to `last`. Returns whether they are the first since a sync.
    pub fn on_stored(&mut self, inode: InodeId, first: u64, last: u64, now: Instant) -> bool {
        let known = &mut self.files.entry(inode).or_default().stores;
        let is_first = known.is_none();
        let stores = known.get_or_insert(Stores { first, last, since: now });
        stores.first = stores.first.min(first);
        stores.last = stores.last.max(last);
        is_first
    }

    pub fn set_processes(&mut self, inode: InodeId, processes: Vec<u32>) {
        self.files.entry(inode).or_default().processes = processes;
    }

    pub fn processes(&self, inode: InodeId) -> &[u32] {
        self.files.get(&inode).map(|mapped| mapped.processes.as_slice()).unwrap_or_default()
    }

    pub fn clear_stores(&mut self, inode: InodeId) {
        self.files.entry(inode).and_modify(|mapped| mapped.stores = None);
    }

    pub fn on_lock(&mut self, inode: InodeId, lock: &Lock) {
        let mapped = self.files.entry(inode).or_default();
        mapped.was_locked = true;
        mapped.was_exclusive |= lock.kind == Some(LockKind::Exclusive);
    }

    /// When a file's stores count as not synced, if it has any.
    pub fn sync_deadline(&self, inode: InodeId) -> Option<Instant> {
        Some(self.files.get(&inode)?.stores?.since + SYNC_WAIT)
    }

    /// Whether the stores show shared memory, unless a sync follows. `held` are this host's locks on the file.
    pub fn is_shared_memory(&self, inode: InodeId, size: u64, held: &[Lock]) -> bool {
        let Some(Mapped { stores: Some(stores), was_locked, was_exclusive, .. }) = self.files.get(&inode) else {
            return false;
        };
        if held.is_empty() {
            // Other hosts could write other pages, unless there is only one.
            return size <= BLOCK_BYTES && !was_locked;
        }
        // Such a lock only shows that the file is in use. The first user of shared memory sets it up under an
        // exclusive lock.
        if size > BLOCK_BYTES && !was_exclusive && held.iter().all(Lock::shares_whole_file) {
            return false;
        }
        // A shared lock lets another host do the same to the same page.
        let is_shared = |lock: &Lock| lock.kind == Some(LockKind::Shared);
        let overlaps = |lock: &Lock| lock.start <= stores.last && stores.first <= lock.end;
        held.iter().all(is_shared) || held.iter().any(|lock| is_shared(lock) && overlaps(lock))
    }

    pub fn delayed_recall(&self, inode: InodeId) -> Option<DelayedRecall> {
        self.files.get(&inode)?.recall
    }

    pub fn set_delayed_recall(&mut self, inode: InodeId, recall: Option<DelayedRecall>) {
        self.files.entry(inode).or_default().recall = recall;
        if recall.is_some_and(|recall| !recall.is_written_back) {
            self.awaited.insert(inode);
        } else {
            self.awaited.remove(&inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockKind::{Exclusive, Shared};
    use holdfast_wire::lock::LockSpace;

    const FILE: InodeId = InodeId(7);
    const END: u64 = i64::MAX as u64;

    fn lock(start: u64, end: u64, kind: LockKind) -> Lock {
        Lock { space: LockSpace::Range, owner: 1, pid: 1, start, end, kind: Some(kind) }
    }

    #[test]
    fn a_file_that_was_set_up_under_an_exclusive_flock_is_shared_memory() {
        let mut mappings = Mappings::default();
        mappings.on_lock(FILE, &lock(0, END, Exclusive));
        mappings.on_stored(FILE, 0, 4095, Instant(0));
        assert!(mappings.is_shared_memory(FILE, 8192, &[lock(0, END, Shared)]));
    }

    #[test]
    fn only_stores_that_nothing_orders_show_shared_memory() {
        let cases: [(&str, u64, &[Lock], bool); 9] = [
            ("a counter", 8, &[], true),
            ("separate pages", 8192, &[], false),
            ("an exclusive lock", 8, &[lock(0, END, Exclusive)], false),
            ("LMDB", 8192, &[lock(0, 0, Shared)], true),
            ("LMDB with a reader", 8192, &[lock(0, 0, Shared), lock(77, 77, Exclusive)], true),
            ("a lock beyond the end", 8192, &[lock(1 << 30, 1 << 30, Shared)], true),
            ("record locks", 8192, &[lock(0, 4095, Exclusive), lock(4096, 8191, Shared)], false),
            ("flock on one page", 8, &[lock(0, END, Shared)], true),
            ("flock on separate pages", 8192, &[lock(0, END, Shared)], false),
        ];
        for (program, size, held, expected) in cases {
            let mut mappings = Mappings::default();
            assert!(!mappings.is_shared_memory(FILE, size, held), "{program}: no store");
            mappings.on_stored(FILE, 0, size.min(4096) - 1, Instant(0));
            assert_eq!(mappings.is_shared_memory(FILE, size, held), expected, "{program}");
            mappings.clear_stores(FILE);
            assert!(!mappings.is_shared_memory(FILE, size, held), "{program}: synced");
        }
    }
}

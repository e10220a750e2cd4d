//! The unlocks that are ahead of their barriers: those that the mount has granted under a write lease, and the removals
//! and renames that a recovery commits before it has restored the buffered writes.
//!
//! Invariants:
//! * The mount keeps the write lease of each inode here, so no other host learns of the unlock without a fence.
//! * After a fence, the mount claims each of them. It then stays out if another host has taken the lock or changed the
//!   directory, because that host has not seen the changes that a replay would bring.

use super::barriers::Barrier;
use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::InodeId;
use holdfast_wire::codec::CodecError;
use holdfast_wire::lock::Lock;
use std::collections::BTreeMap;

/// Records beside the session's own, where earlier releases do not look.
const EARLY_UNLOCKS: u64 = 41;
/// Beyond this many ranges of a file, one range grows to cover the next. SQLite uses about ten.
const RANGES_MAX: usize = 32;

#[derive(Default)]
struct Unlocked {
    barrier: Barrier,
    /// A directory has none.
    locks: Vec<Lock>,
}

/// The write leases bound the number of entries, and each lasts for about one flush.
#[derive(Default)]
pub(crate) struct EarlyUnlocks {
    inodes: BTreeMap<InodeId, Unlocked>,
    passed: Barrier,
}

fn key(inode: InodeId) -> Key {
    Key(Kind::Session, EARLY_UNLOCKS, inode.0)
}

impl EarlyUnlocks {
    pub fn restore(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let mut unlocks = Self::default();
        for (Key(_, _, inode), value) in journaled.all_of(Kind::Session, EARLY_UNLOCKS) {
            unlocks.inodes.insert(InodeId(*inode), Unlocked { barrier: Barrier::FIRST, locks: value.read()? });
        }
        Ok(unlocks)
    }

    /// The mount has released `lock`, and issued `barrier` for that.
    pub fn add_lock(&mut self, inode: InodeId, lock: Lock, barrier: Barrier, journal: &mut Journal) {
        let unlocked = self.inodes.entry(inode).or_default();
        unlocked.barrier = barrier;
        let is_alike = |known: &Lock| (known.space, known.kind) == (lock.space, lock.kind);
        if unlocked.locks.iter().any(|known| is_alike(known) && known.start <= lock.start && lock.end <= known.end) {
            return;
        }
        let is_full = unlocked.locks.len() >= RANGES_MAX;
        match unlocked.locks.iter_mut().find(|known| is_full && is_alike(known)) {
            Some(known) => *known = Lock { start: known.start.min(lock.start), end: known.end.max(lock.end), ..lock },
            None => unlocked.locks.push(lock),
        }
        journal.put(key(inode), &unlocked.locks);
    }

    /// A recovery is about to commit the removal or rename of a name in a directory.
    pub fn add_directory(&mut self, inode: InodeId, journal: &mut Journal) {
        if self.inodes.insert(inode, Unlocked { barrier: Barrier::FIRST, locks: Vec::new() }).is_none() {
            journal.put(key(inode), &Vec::<Lock>::new());
        }
    }

    /// The barrier that the release of an inode's lease waits for.
    pub fn barrier_of(&self, inode: InodeId) -> Option<Barrier> {
        self.inodes.get(&inode).map(|unlocked| unlocked.barrier)
    }

    pub fn locks(&self) -> impl Iterator<Item = (InodeId, Lock)> {
        self.inodes.iter().flat_map(|(inode, unlocked)| unlocked.locks.iter().map(|lock| (*inode, *lock)))
    }

    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.inodes.iter().filter(|(_, unlocked)| unlocked.locks.is_empty()).map(|(inode, _)| *inode)
    }

    pub fn on_passed(&mut self, passed: Barrier, journal: &mut Journal) {
        if std::mem::replace(&mut self.passed, passed) == passed {
            return;
        }
        self.inodes.retain(|inode, unlocked| {
            let still_waits = unlocked.barrier > passed;
            if !still_waits {
                journal.remove(key(*inode));
            }
            still_waits
        });
    }
}

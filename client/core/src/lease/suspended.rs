//! The files whose pages stay in the kernel although their lease has ended, until the leader says whether they changed.
//!
//! Invariant: a file leaves only by [`SuspendedPages::remove`], whose caller gives the kernel the verdict.

use holdfast_types::{InodeId, Instant, LogIndex};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a call or a mapping waits for a verdict while the leader is in reach. Mappings follow other hosts' writes
/// within about this time.
const PATIENCE: Duration = Duration::from_secs(1);
/// The pause after an answer without leases. A new leader grants none before the session's next renewal.
const RETRY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct SuspendedPages {
    /// Each file, with a log index at which its pages were current and no other session could write it.
    since: BTreeMap<InodeId, LogIndex>,
    /// Those that need a verdict now, because they are open or a call waits.
    wanted: BTreeSet<InodeId>,
    /// The number of suspensions so far.
    round: u64,
    is_asking: bool,
    /// Set if the last answer brought no lease.
    retry_at: Option<Instant>,
    deadline: Option<Instant>,
}

impl SuspendedPages {
    pub fn has(&self, inode: InodeId) -> bool {
        self.since.contains_key(&inode)
    }

    pub fn count(&self) -> usize {
        self.since.len()
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    /// Begins a round with these files. One that is still suspended keeps its index.
    pub fn add(&mut self, files: &[(InodeId, LogIndex)]) {
        self.round += 1;
        for (inode, since) in files {
            self.since.entry(*inode).or_insert(*since);
        }
    }

    /// Returns whether the file was suspended.
    pub fn remove(&mut self, inode: InodeId) -> bool {
        self.wanted.remove(&inode);
        self.since.remove(&inode).is_some()
    }

    /// Notes that a suspended file needs its verdict.
    pub fn want(&mut self, inode: InodeId) {
        self.wanted.insert(inode);
    }

    pub fn wanted(&self) -> &BTreeSet<InodeId> {
        &self.wanted
    }

    /// The files that nothing has used since their suspension.
    pub fn unused(&self) -> impl Iterator<Item = InodeId> {
        self.since.keys().copied().filter(|inode| !self.wanted.contains(inode))
    }

    // ---- asking the leader ----

    /// The files of the next query, if one is due. The inodes next to the wanted ones fill it up, because files that
    /// were made together are often read together.
    pub fn begin_query(&mut self, now: Instant, most: usize) -> Option<Vec<(InodeId, LogIndex)>> {
        let first = *self.wanted.first()?;
        if self.is_asking || self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        self.is_asking = true;
        let wanted = self.wanted.iter().filter_map(|inode| self.since.get_key_value(inode));
        let nearby = self.since.range(first..).chain(self.since.range(..first).rev());
        let others = nearby.filter(|(inode, _)| !self.wanted.contains(inode));
        Some(wanted.chain(others).take(most).map(|(inode, since)| (*inode, *since)).collect())
    }

    /// The answer has decided on all of its files.
    pub fn on_decided(&mut self) {
        self.is_asking = false;
        self.stop_waiting();
    }

    /// The answer has brought no lease. Returns when to ask again.
    pub fn on_unleased(&mut self, now: Instant) -> Instant {
        self.is_asking = false;
        *self.retry_at.insert(now + RETRY)
    }

    pub fn is_retrying(&self) -> bool {
        self.retry_at.is_some()
    }

    // ---- giving up ----

    /// When to give up the wanted files. The time runs from the first call.
    pub fn deadline(&mut self, now: Instant) -> Instant {
        now.max(*self.deadline.get_or_insert(now + PATIENCE))
    }

    pub fn stop_waiting(&mut self) {
        self.retry_at = None;
        self.deadline = None;
    }

    pub fn is_overdue(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }
}

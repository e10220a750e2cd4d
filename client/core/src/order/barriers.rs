//! Which buffered writes precede each unlock, removal and rename, and what waits for them.
//!
//! ```text
//! issued ──awaited, or it has lingered──▶ due ──the earlier writes are safe──▶ stored ──the log follows──▶ passed
//! ```
//! A write is *safe* once the end of the session cannot lose it. A file knows only the first barrier after its oldest
//! unsafe write, so a barrier costs no search, and one sync of a file serves all barriers that precede the sync.
//!
//! Invariants:
//! * Barriers pass in order. A barrier waits for at most two syncs of a file, however long the file is written.
//! * An asynchronous removal or rename is a *latch* in the log: it is not sent until its barrier is stored.
//! * No operation from a latch on changes a file that the latch waits for. The file's size commit would wait for that
//!   operation, and so for itself.

use crate::call::CallId;
use crate::sink::{Sink, Timer};
use holdfast_types::{InodeId, Instant};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Barriers that nothing waits for are due once no other has followed for this long. As long as a batch lingers.
pub(super) const QUIET: Duration = Duration::from_millis(10);
/// They are due after this long in any case. By eye: a program that locks in a loop then flushes four times a second.
pub(super) const LINGER_MAX: Duration = Duration::from_millis(250);

/// A point in the order of the mount's calls. The default one precedes them all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Barrier(u64);

impl Barrier {
    /// A recovery issues it behind all the writes that it has restored.
    pub const FIRST: Self = Self(1);

    fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A file with acknowledged writes that are not safe.
struct Written {
    /// The first barrier after the oldest of them.
    first: Barrier,
    is_syncing: bool,
    /// The first barrier after the oldest write that the sync in flight does not cover.
    after_sync: Option<Barrier>,
    /// The calls that wait for the file, each with the newest barrier when it arrived.
    calls: BTreeMap<CallId, Barrier>,
}

/// A barrier, and the number of an asynchronous operation.
#[derive(Clone, Copy)]
struct Mark {
    barrier: Barrier,
    operation: u64,
}

/// The files in use, the length of the log and the calls in flight bound the tables.
#[derive(Default)]
pub(crate) struct Barriers {
    issued: Barrier,
    awaited: Barrier,
    due: Barrier,
    passed: Barrier,
    files: BTreeMap<InodeId, Written>,
    by_first: BTreeSet<(Barrier, InodeId)>,
    latches: VecDeque<Mark>,
    /// The stored barrier that passes once the log is committed up to this operation.
    committing: Option<Mark>,
    /// The numbers of the requests that wait for a barrier to pass.
    requests: VecDeque<(Barrier, u64)>,
    /// The files whose flushes wait for the writes to other files before a barrier. `None`: they are safe now.
    followers: BTreeMap<InodeId, Option<Barrier>>,
    /// When the oldest barrier that is not due was issued, and the newest.
    lingers_since: Instant,
    issued_at: Instant,
    timer: Instant,
}

impl Barriers {
    /// A barrier behind all changes so far.
    pub fn issue(&mut self, now: Instant) -> Barrier {
        if self.due == self.issued {
            self.lingers_since = now;
        }
        self.issued_at = now;
        self.issued = self.issued.next();
        self.issued
    }

    /// Notes that a call or another host waits for a barrier. Returns whether that is news.
    pub fn hurry(&mut self, barrier: Barrier) -> bool {
        let is_news = self.awaited < barrier;
        self.awaited = self.awaited.max(barrier);
        is_news
    }

    /// The newest barrier whose earlier changes all outlive the session.
    pub fn passed(&self) -> Barrier {
        self.passed
    }

    fn stored(&self) -> Barrier {
        self.by_first.first().map_or(self.issued, |(first, _)| Barrier(first.0 - 1))
    }

    // ---- files ----

    pub fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    pub fn has_file(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    pub fn has_only_file(&self, inode: InodeId) -> bool {
        self.files.len() == 1 && self.has_file(inode)
    }

    /// Whether a barrier that is due waits for a file.
    pub fn is_due(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.first <= self.due)
    }

    /// A write is answered before it is safe.
    pub fn on_write(&mut self, inode: InodeId) {
        let next = self.issued.next();
        match self.files.get_mut(&inode) {
            Some(file) if file.is_syncing => _ = file.after_sync.get_or_insert(next),
            Some(_) => {}
            None => self.set_first(inode, next),
        }
    }

    fn set_first(&mut self, inode: InodeId, first: Barrier) {
        let new = Written { first, is_syncing: false, after_sync: None, calls: BTreeMap::new() };
        let file = self.files.entry(inode).or_insert(new);
        self.by_first.remove(&(file.first, inode));
        self.by_first.insert((first, inode));
        file.first = first;
    }

    /// Returns whether to sync all of a file's writes so far.
    pub fn begin_sync(&mut self, inode: InodeId) -> bool {
        let due = self.files.get_mut(&inode).filter(|file| file.first <= self.due);
        due.is_some_and(|file| !std::mem::replace(&mut file.is_syncing, true))
    }

    /// That sync is over. After a failure, other writes that it waited for may still be on their way.
    pub fn end_sync(&mut self, inode: InodeId, is_ok: bool) {
        let Some(file) = self.files.get_mut(&inode).filter(|file| file.is_syncing) else { return };
        file.is_syncing = false;
        match file.after_sync.take() {
            _ if !is_ok => {}
            Some(first) => self.set_first(inode, first),
            None => self.forget(inode),
        }
    }

    /// No barrier has to wait for a file's writes so far.
    pub fn forget(&mut self, inode: InodeId) {
        self.followers.remove(&inode);
        if let Some(file) = self.files.remove(&inode) {
            self.by_first.remove(&(file.first, inode));
        }
    }

    // ---- followers ----

    /// Returns whether a file's flush must wait for the earlier writes to the files that `counts`.
    pub fn holds_follower(&mut self, inode: InodeId, now: Instant, counts: impl Fn(InodeId) -> bool) -> bool {
        let awaited = match self.followers.remove(&inode) {
            Some(awaited) => awaited,
            None => self.has_leaders(inode, self.issued.next(), &counts).then(|| self.issue(now)),
        };
        let Some(barrier) = awaited.filter(|barrier| self.has_leaders(inode, *barrier, &counts)) else { return false };
        self.hurry(barrier);
        self.followers.insert(inode, Some(barrier));
        true
    }

    /// Whether files have unsafe writes for which a follower waits. Those that may wait for the follower do not count: other
    /// followers, and the files behind a latch.
    fn has_leaders(&self, follower: InodeId, barrier: Barrier, counts: impl Fn(InodeId) -> bool) -> bool {
        let latch = self.files.get(&follower).and_then(|file| self.latch_from(file.first));
        let last = latch.map_or(barrier, |latch| latch.barrier.min(barrier));
        let mut earlier = self.by_first.range(..(last.next(), InodeId(0))).map(|(_, inode)| *inode);
        earlier.any(|inode| inode != follower && !self.followers.contains_key(&inode) && counts(inode))
    }

    /// Returns the followers that may go on.
    pub fn release_followers(&mut self, counts: impl Fn(InodeId) -> bool) -> Vec<InodeId> {
        let is_free = |(inode, awaited): (&InodeId, &Option<Barrier>)| {
            awaited.is_some_and(|barrier| !self.has_leaders(*inode, barrier, &counts)).then_some(*inode)
        };
        let free: Vec<InodeId> = self.followers.iter().filter_map(is_free).collect();
        self.followers.extend(free.iter().map(|inode| (*inode, None)));
        free
    }

    // ---- latches ----

    pub fn add_latch(&mut self, operation: u64, now: Instant) {
        let barrier = self.issue(now);
        self.latches.push_back(Mark { barrier, operation });
    }

    fn latch_from(&self, barrier: Barrier) -> Option<&Mark> {
        self.latches.get(self.latches.partition_point(|latch| latch.barrier < barrier))
    }

    /// The first operation that may have to wait for writes.
    pub fn first_latch(&self) -> Option<u64> {
        self.latches.front().map(|latch| latch.operation)
    }

    /// The first operation that waits for writes.
    pub fn closed_latch(&self) -> Option<u64> {
        self.latch_from(self.stored().next()).map(|latch| latch.operation)
    }

    /// Whether an operation behind `first`, and up to `last`, waits for writes.
    pub fn has_closed_latch(&self, first: u64, last: u64) -> bool {
        let from = self.closed_latch().map_or(u64::MAX, |latch| latch.max(first + 1));
        let next = self.latches.get(self.latches.partition_point(|latch| latch.operation < from));
        next.is_some_and(|latch| latch.operation <= last)
    }

    /// The first operation that waits for a file's writes.
    pub fn latch_of(&self, inode: InodeId) -> Option<u64> {
        self.latch_from(self.files.get(&inode)?.first).map(|latch| latch.operation)
    }

    /// Notes that something waits for all latches so far.
    pub fn hurry_latches(&mut self) {
        self.hurry(self.latches.back().map(|latch| latch.barrier).unwrap_or_default());
    }

    /// Returns whether a latch that is older than a call waits for the call's file. Newer ones cannot starve the call.
    pub fn holds_call(&mut self, inode: InodeId, id: CallId) -> bool {
        let latch = self.files.get(&inode).and_then(|file| self.latch_from(file.first)).copied();
        let Some(file) = self.files.get_mut(&inode) else { return false };
        let arrival = file.calls.remove(&id).unwrap_or(self.issued);
        let is_held = latch.is_some_and(|latch| latch.barrier <= arrival);
        if is_held {
            file.calls.insert(id, arrival);
            self.hurry(arrival);
        }
        is_held
    }

    // ---- requests ----

    /// Makes a request wait for all changes so far.
    pub fn hold_request(&mut self, number: u64, now: Instant) {
        let barrier = self.issue(now);
        self.hurry(barrier);
        self.requests.push_back((barrier, number));
    }

    pub fn release_request(&mut self) -> Option<u64> {
        self.requests.front().filter(|(barrier, _)| *barrier <= self.passed)?;
        self.requests.pop_front().map(|(_, number)| number)
    }

    // ---- progress ----

    /// Returns the files whose syncs have become due. A timer causes another look if barriers linger.
    pub fn take_due(&mut self, sink: &mut Sink) -> Vec<InodeId> {
        self.due = self.due.max(self.stored());
        if self.due == self.issued {
            return Vec::new();
        }
        let until = (self.issued_at + QUIET).min(self.lingers_since + LINGER_MAX);
        if self.awaited <= self.due && sink.now() < until {
            if self.timer <= sink.now() {
                self.timer = until;
                sink.timer_at(until, Timer::Batch);
            }
            return Vec::new();
        }
        let from = std::mem::replace(&mut self.due, self.issued).next();
        self.by_first.range((from, InodeId(0))..(self.due.next(), InodeId(0))).map(|(_, inode)| *inode).collect()
    }

    /// Follows the log, whose uncommitted operations have the numbers from `oldest` to `newest`. Returns the operation
    /// up to which an awaited barrier needs it committed.
    ///
    /// A barrier also waits for the operations that were queued while its files were synced, because a truncation or
    /// a removal among them may have dropped the writes.
    pub fn follow_log(&mut self, oldest: u64, newest: u64) -> Option<u64> {
        self.latches.drain(..self.latches.partition_point(|latch| latch.operation < oldest));
        let stored = self.stored();
        if let Some(committed) = self.committing.take_if(|mark| mark.operation < oldest) {
            self.passed = committed.barrier.min(stored);
        }
        if newest < oldest {
            self.passed = stored;
        } else if self.passed < stored {
            self.committing.get_or_insert(Mark { barrier: stored, operation: newest });
        }
        self.committing.filter(|_| self.passed < self.awaited).map(|mark| mark.operation)
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        assert!(self.passed <= self.stored(), "{:?} has passed before its writes", self.passed);
        assert!(self.due <= self.issued && self.awaited <= self.issued, "a barrier is due before it is issued");
        let firsts: BTreeSet<_> = self.files.iter().map(|(inode, file)| (file.first, *inode)).collect();
        assert_eq!(firsts, self.by_first, "the files are listed by their first barriers");
        let is_ordered = |a: &&Mark, b: &&Mark| a.barrier < b.barrier && a.operation < b.operation;
        assert!(self.latches.iter().is_sorted_by(is_ordered), "latches are out of order");
    }
}

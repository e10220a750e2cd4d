//! Asynchronous directory operations that are answered and not yet committed. See [`holdfast_wire::async_ops`].
//!
//! ```text
//! predicted and answered ──▶ queued ──▶ sent, one batch at a time ──▶ committed
//! ```
//! * They commit in the order in which they were answered.
//! * A batch ends before a create or truncation that waits for its file's content ([`super::Staging`]).
//! * It also ends before an operation that waits for earlier writes ([`crate::order`]).
//! * A request about something that they change waits for them. Every `fsync` waits for all of them.

use super::attributes::{Commit, provisional};
use super::cache::NameCache;
use super::changes::Counts;
use crate::call::{Call, CallId};
use crate::journal::Journal;
use crate::lease_messages::any_release;
use crate::recovery_journal::{Key, Kind};
use holdfast_types::{FileName, InodeId, Instant, LogIndex};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, NUMBERS_MAX};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Attributes, Mutation, Outcome, Query};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

/// The pause after a nearly full volume has refused inode numbers.
const NUMBERS_PAUSE: Duration = Duration::from_secs(1);

struct Entry {
    number: u64,
    /// `None`: a previous worker or session has answered it.
    call: Option<CallId>,
    change: AsyncOp,
    /// What it changes.
    inodes: Vec<InodeId>,
}

/// What the commit of a batch has ended.
pub(crate) struct CommittedBatch {
    pub batch: Vec<AsyncOp>,
    /// The inodes that now have no uncommitted operation.
    pub settled: Vec<InodeId>,
    /// The index at which the cache's view of them holds.
    pub at: LogIndex,
}

/// Inode numbers that are reserved for asynchronous creates. Each stands for quota for one inode.
#[derive(Default)]
pub(crate) struct InodeNumbers {
    free: Range<u64>,
    is_requested: bool,
    refused_at: Option<Instant>,
}

impl InodeNumbers {
    pub fn take(&mut self) -> Option<InodeId> {
        self.free.next().map(InodeId)
    }

    pub fn clear(&mut self) {
        self.free = 0..0;
    }

    /// The request for more numbers, if one is due.
    pub fn request(&mut self, now: Instant) -> Option<Mutation> {
        let is_low = self.free.end - self.free.start < u64::from(NUMBERS_MAX / 2);
        let is_due = is_low && !self.is_requested && self.refused_at.is_none_or(|at| now >= at + NUMBERS_PAUSE);
        self.is_requested |= is_due;
        is_due.then_some(Mutation::TakeNumbers { count: NUMBERS_MAX })
    }

    pub fn on_answer(&mut self, outcome: Option<Outcome>, now: Instant) {
        self.is_requested = false;
        match outcome {
            Some(Outcome::Numbers { first, count }) if count > 0 => self.free = first.0..first.0 + u64::from(count),
            _ => self.refused_at = Some(now),
        }
    }
}

#[derive(Default)]
pub(crate) struct AsyncLog {
    pub numbers: InodeNumbers,
    /// The number of the newest operation; 0 if there was none.
    newest: u64,
    /// Something waits for the operations up to this number.
    hurried_to: u64,
    queue: VecDeque<Entry>,
    batch: Vec<Entry>,
    inodes: Counts,
    /// Syncs that wait for the operations up to a number.
    syncs: VecDeque<(u64, CallId, Call)>,
    /// The log index of the last batch, and of the newest answer to any namespace request.
    committed_at: LogIndex,
    seen_at: LogIndex,
    /// The last batch found a size limit on the volume.
    found_limit: bool,
}

impl AsyncLog {
    pub fn newest(&self) -> u64 {
        self.newest
    }

    /// The number of uncommitted operations.
    pub fn len(&self) -> usize {
        self.queue.len() + self.batch.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn changes(&self, inode: InodeId) -> bool {
        self.inodes.contains(inode)
    }

    /// The number of the newest unsent operation that changes an inode, or 0.
    pub fn last_change_of(&self, inode: InodeId) -> u64 {
        self.queue.iter().rfind(|entry| entry.inodes.contains(&inode)).map_or(0, |entry| entry.number)
    }

    /// Whether the newest operation is the creation of this inode.
    pub fn is_creating(&self, inode: InodeId) -> bool {
        self.queue.back().is_some_and(|entry| entry.change.inode == inode)
    }

    /// The name under which an uncommitted operation creates an inode.
    pub fn created_as(&self, inode: InodeId) -> Option<(InodeId, &FileName)> {
        self.batch.iter().chain(&self.queue).rfind(|entry| entry.change.inode == inode)?.change.mutation.added_entry()
    }

    /// Whether a call has become the newest operation, which is not committed yet.
    pub fn has_call(&self, id: CallId) -> bool {
        self.queue.back().or(self.batch.last()).is_some_and(|entry| entry.call == Some(id))
    }

    pub fn found_limit(&self) -> bool {
        self.found_limit
    }

    /// The operations that are not sent yet, and the inodes that any uncommitted one is known to change.
    pub fn uncommitted(&self) -> (impl Iterator<Item = &AsyncOp>, impl Iterator<Item = InodeId>) {
        (self.queue.iter().map(|entry| &entry.change), self.inodes.iter())
    }

    /// Forgets the operations of a session that is over.
    pub fn clear(&mut self) {
        *self = Self { newest: self.newest, ..Self::default() };
    }

    pub fn push(&mut self, number: u64, call: Option<CallId>, change: AsyncOp, inodes: Vec<InodeId>) {
        self.newest = number;
        for inode in inodes.iter() {
            self.inodes.add(*inode);
        }
        self.queue.push_back(Entry { number, call, change, inodes });
    }

    // ---- ordering ----

    /// Whether a request must wait for the uncommitted operations. `is_draining`: the cache cannot tell what they
    /// change.
    pub fn blocks(&self, request: &Request, names: &NameCache, is_draining: bool, is_limited: bool) -> bool {
        match request {
            _ if self.is_empty() => false,
            Request::Mutate(
                Mutation::AsyncOps { .. }
                | Mutation::TakeNumbers { .. }
                | Mutation::Stage { .. }
                | Mutation::FenceStrictly
                | Mutation::HonorPageGuards
                | Mutation::Declare(_)
                | Mutation::Acquire { .. }
                | any_release!(),
            ) => false,
            Request::Query(Query::Spent(_) | Query::Revalidate { .. }) => false,
            Request::Query(Query::AwaitChanges { .. } | Query::AwaitChangesOf { .. } | Query::ReportWrites(_)) => false,
            Request::Mutate(_) | Request::Query(_) if is_draining => true,
            Request::Query(Query::Lookup { parent, name }) if names.is_committed_name(*parent, name) => false,
            Request::Query(query) => query.inode().is_none_or(|inode| self.changes(inode)),
            Request::Mutate(Mutation::SetAccessTimes { times }) => times.iter().any(|time| self.changes(time.inode)),
            // An uncommitted removal may free the space that is asked for.
            Request::Mutate(
                Mutation::Reserve { inode, .. }
                | Mutation::ReserveAppend { inode, .. }
                | Mutation::TakeTurn { inode, .. }
                | Mutation::Count { inode, .. },
            ) => self.changes(*inode) || is_limited,
            Request::Mutate(Mutation::TakeFile { inode, .. }) => self.changes(*inode),
            Request::Mutate(Mutation::CommitAndClose(size)) => self.changes(size.inode),
            Request::Mutate(Mutation::CommitSizes { sizes }) => sizes.iter().any(|size| self.changes(size.inode)),
            Request::Mutate(
                Mutation::CommitSize { inode, .. }
                | Mutation::Open { inode, .. }
                | Mutation::Guard { inode, .. }
                | Mutation::Close { inode, .. }
                | Mutation::SetLock { inode, .. },
            ) => self.changes(*inode),
            // A crash must not keep a later change of names or attributes and lose an earlier one.
            Request::Mutate(_) => true,
            _ => false,
        }
    }

    /// Notes that something waits for all operations so far.
    pub fn hurry(&mut self) {
        self.hurried_to = self.newest;
    }

    /// Notes that something waits for the operations up to a number.
    pub fn hurry_to(&mut self, number: u64) {
        self.hurried_to = self.hurried_to.max(number);
    }

    /// The number of the newest operation that something waits for.
    pub fn hurried_to(&self) -> u64 {
        self.hurried_to
    }

    /// Whether something waits for an operation.
    pub fn is_hurried(&self, number: u64) -> bool {
        number <= self.hurried_to
    }

    pub fn hold_sync(&mut self, id: CallId, call: Call) {
        self.hurry();
        self.syncs.push_back((self.newest, id, call));
    }

    /// The number of the oldest uncommitted operation, or `u64::MAX`.
    pub fn oldest(&self) -> u64 {
        self.batch.first().or(self.queue.front()).map_or(u64::MAX, |entry| entry.number)
    }

    pub fn release_sync(&mut self) -> Option<(CallId, Call)> {
        self.syncs.front().filter(|(after, ..)| *after < self.oldest())?;
        self.syncs.pop_front().map(|(_, id, call)| (id, call))
    }

    pub fn saw_answer(&mut self, at: LogIndex) {
        self.seen_at = self.seen_at.max(at);
    }

    /// Replaces attributes in an answer that predates operations with the cached ones. Returns false if some are
    /// missing.
    pub fn correct(&self, outcome: &mut Outcome, at: LogIndex, names: &mut NameCache) -> bool {
        let mut is_complete = true;
        for attributes in outcome.attributes_mut().filter(|_| self.newest > 0) {
            match names.attributes_at(attributes.inode) {
                Some((known, newest)) if newest > at => {
                    // The cache may have missed a reservation.
                    *attributes = Attributes { size_bound: known.size_bound.max(attributes.size_bound), ..known };
                }
                Some(_) => {}
                // A recall may have dropped what was known of an operation that was committed since.
                None => is_complete &= !self.changes(attributes.inode) && at >= self.committed_at,
            }
        }
        is_complete
    }

    // ---- committing ----

    /// Whether operations are queued, and no batch is in flight.
    pub fn can_send(&self) -> bool {
        self.batch.is_empty() && !self.queue.is_empty()
    }

    /// Whether a sync waits for a batch.
    pub fn has_syncs(&self) -> bool {
        !self.syncs.is_empty()
    }

    /// The syncs that wait for a batch, oldest first.
    pub fn syncs(&self) -> impl DoubleEndedIterator<Item = CallId> {
        self.syncs.iter().map(|(_, id, _)| *id)
    }

    /// Whether the next batch is full. The log holds `len_max` operations.
    pub fn is_full(&self, len_max: usize) -> bool {
        self.queue.len() >= ASYNC_BATCH_MAX.min(len_max / 2)
    }

    /// The queued operations that fit the next batch.
    pub fn next_changes(&self) -> impl Iterator<Item = &AsyncOp> {
        self.queue.iter().take(ASYNC_BATCH_MAX).map(|entry| &entry.change)
    }

    /// The number of the queued operation that has this many before it.
    pub fn queued_at(&self, count: usize) -> Option<u64> {
        self.queue.get(count).map(|entry| entry.number)
    }

    /// How many queued operations precede the one with this number.
    pub fn queued_before(&self, number: u64) -> usize {
        self.queue.partition_point(|entry| entry.number < number)
    }

    /// A batch of the next `count` operations, unless one is in flight. `complete` gives each its final form.
    pub fn next_batch(
        &mut self,
        count: usize,
        journal: &mut Journal,
        mut complete: impl FnMut(&mut AsyncOp, &mut Journal),
    ) -> Option<Mutation> {
        let first = self.queue.front().filter(|_| self.batch.is_empty() && count > 0)?.number;
        self.batch = self.queue.drain(..count).collect();
        for Entry { number, change, .. } in &mut self.batch {
            journal.remove(Key(Kind::AsyncOp, *number, 0));
            complete(change, journal);
        }
        Some(Mutation::AsyncOps { first, changes: self.batch.iter().map(|entry| entry.change.clone()).collect() })
    }

    /// The batch was applied at `at`.
    pub fn on_commit(&mut self, at: LogIndex, found_limit: Option<bool>, names: &mut NameCache) -> CommittedBatch {
        self.committed_at = at;
        self.found_limit = found_limit.unwrap_or(self.found_limit);
        let batch = std::mem::take(&mut self.batch);
        let mut settled = Vec::new();
        let last = provisional(batch.last().map_or(0, |entry| entry.number));
        // The cache may have rejected newer answers meanwhile.
        let commit = Commit { last, at: at.max(self.seen_at) };
        for Entry { change, inodes, .. } in &batch {
            for (parent, name) in change.mutation.changed_entries() {
                names.on_entry_commit(parent, name, commit);
            }
            for inode in inodes.iter().copied() {
                names.on_commit(inode, commit);
                settled.extend(self.inodes.remove(inode).then_some(inode));
            }
        }
        CommittedBatch { batch: batch.into_iter().map(|entry| entry.change).collect(), settled, at: commit.at }
    }

    /// The number of the newest operation in flight, or 0.
    pub fn sent_to(&self) -> u64 {
        self.batch.last().map_or(0, |entry| entry.number)
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        let entries = || self.batch.iter().chain(&self.queue);
        assert!(entries().is_sorted_by(|first, second| first.number < second.number), "operations are out of order");
        assert!(self.batch.len() <= ASYNC_BATCH_MAX, "the leader would refuse the batch");
        let changed: BTreeSet<InodeId> = entries().flat_map(|entry| entry.inodes.iter().copied()).collect();
        assert!(changed.into_iter().eq(self.inodes.iter()), "the changed inodes are counted");
        assert!(self.syncs.iter().all(|(after, ..)| *after >= self.oldest()), "a sync waits for nothing");
    }
}

//! The way of a call to the metadata service: it sends a request, or acts in the service's stead under a lease.
//!
//! Invariants:
//! * Every request is tagged with the leases under which it began. One that is not a previous worker's also waits for
//!   the buffered changes that it depends on.
//! * A step that has only a [`Requester`] cannot end the session, nor drain or release a lease. The only lease that it
//!   can add to the table is the one that a new inode inherits.

use super::context::Context;
use super::purpose::{Purpose, SessionPurpose, Tagged};
use crate::call::{Call, CallId};
use crate::config::Config;
use crate::effect::Expired;
use crate::journal::Journal;
use crate::lease::{LeaseDemand, Leases, Session, Turns};
use crate::namespace::{AsyncLog, Changed, Changes, NameCache};
use crate::order::{Barriers, Closes, Position, Waiter, Waiters};
use crate::pause::Pause;
use crate::recovery::{Notes, Recovery};
use crate::rpc::MetadataRpc;
use crate::sink::Sink;
use holdfast_types::{InjectedBug, InodeId, Instant, Term, Timestamp, check};
use holdfast_wire::async_ops::AsyncOp;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, Outcome, Query, SetAttributes, SizeCommit};
use holdfast_wire::resume::Use;
use std::ops::Deref;

/// An owner that a step may read, and that only the methods of [`Requester`] change.
pub(crate) struct ReadOnly<'a, T>(&'a mut T);

impl<T> Deref for ReadOnly<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
    }
}

/// A loan of the [`Context`]. A step can change the first eight fields itself, and the others only through methods.
pub(crate) struct Requester<'a> {
    pub sink: &'a mut Sink,
    pub names: &'a mut NameCache,
    pub demand: &'a mut LeaseDemand,
    pub turns: &'a mut Turns,
    pub closes: &'a mut Closes,
    pub waiters: &'a mut Waiters,
    pub barriers: &'a mut Barriers,
    pub notes: &'a mut Notes,
    pub config: &'a Config,
    pub recovery: &'a Recovery,
    pub session: ReadOnly<'a, Session>,
    pub leases: ReadOnly<'a, Leases>,
    pub metadata: ReadOnly<'a, MetadataRpc<Tagged>>,
    pub changes: ReadOnly<'a, Changes>,
    pub log: ReadOnly<'a, AsyncLog>,
    is_recovering: bool,
}

impl Context {
    pub fn requester(&mut self) -> Requester<'_> {
        Requester {
            is_recovering: self.is_recovering(),
            sink: &mut self.sink,
            names: &mut self.names,
            demand: &mut self.demand,
            turns: &mut self.turns,
            closes: &mut self.closes,
            waiters: &mut self.waiters,
            barriers: &mut self.barriers,
            notes: &mut self.notes,
            config: &self.config,
            recovery: &self.recovery,
            session: ReadOnly(&mut self.session),
            leases: ReadOnly(&mut self.leases),
            metadata: ReadOnly(&mut self.metadata),
            changes: ReadOnly(&mut self.changes),
            log: ReadOnly(&mut self.log),
        }
    }
}

impl Requester<'_> {
    pub fn now(&self) -> Instant {
        self.sink.now()
    }

    /// See [`Context::is_recovering`].
    pub fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Whether a call, another host or a snapshot may be waiting for a batch. Any pending call counts, because calls
    /// depend on batches in many ways.
    pub fn awaits_batches(&self, pause: &Pause) -> bool {
        self.sink.calls.any_pending()
            || self.session.is_draining(&self.leases)
            || self.is_recovering()
            || pause.holds_calls()
            || self.leases.draining().next().is_some()
    }

    /// Whether the volume is known to have a size limit.
    pub fn is_limited(&self) -> bool {
        self.log.found_limit() || self.session.was_limited()
    }

    // ---- the order of changes ----

    /// The place behind all changes so far.
    pub fn position(&self) -> Position {
        self.closes.end(self.log.newest())
    }

    /// The place of the oldest change that a crash would lose.
    pub fn oldest_change(&self) -> Position {
        Position::of_operation(self.log.oldest()).min(self.closes.oldest())
    }

    /// Whether all changes before a place would outlive the session.
    pub fn has_reached(&self, position: Position) -> bool {
        position <= self.oldest_change()
    }

    /// The first place that waits for a file's writes. Its flushes and requests must wait for nothing behind that.
    pub fn limit_of(&self, inode: InodeId) -> Position {
        let latch = self.barriers.latch_of(inode).map(Position::of_operation);
        latch.into_iter().chain(self.closes.position_of(inode)).min().unwrap_or(Position::END)
    }

    /// Makes something wait for the changes before a place, and has those made safe without delay.
    pub fn await_position(&mut self, position: Position, waiter: Waiter) {
        self.log.0.hurry_to(position.last_operation());
        self.closes.hurry(position);
        self.waiters.push(position, waiter);
    }

    /// Notes that something waits for all asynchronous operations so far.
    pub fn hurry_log(&mut self) {
        self.log.0.hurry();
    }

    // ---- sending ----

    /// Returns the number by which it can be cancelled.
    pub fn query(&mut self, query: Query, purpose: Purpose) -> u64 {
        self.submit(Request::Query(query), purpose)
    }

    pub fn attributes(&mut self, inode: InodeId, purpose: Purpose) {
        self.query(Query::GetAttributes { inode }, purpose);
    }

    pub fn mutate(&mut self, mutation: Mutation, purpose: Purpose) {
        self.submit(Request::Mutate(mutation), purpose);
    }

    /// Whether a barrier would have to wait.
    pub fn has_unsafe_changes(&self) -> bool {
        self.barriers.has_files() || !self.log.is_empty()
    }

    /// Sends a mutation that may hand a lock to another host, once all changes so far would outlive the session.
    pub fn mutate_behind_barrier(&mut self, mutation: Mutation, purpose: Purpose) {
        if !check!("an unlock or a removal waits for earlier changes", self.has_unsafe_changes()) {
            return self.mutate(mutation, purpose);
        }
        let request = Request::Mutate(mutation);
        let tag = Tagged { has_waited: true, ..self.tag(&request, purpose) };
        let number = self.metadata.0.add(request, tag, None);
        self.log.0.hurry();
        self.barriers.hold_request(number, self.sink.now());
    }

    pub fn session_request(&mut self, request: Request, purpose: SessionPurpose) -> u64 {
        self.submit(request, Purpose::Session(purpose))
    }

    fn submit(&mut self, request: Request, purpose: Purpose) -> u64 {
        let is_draining = self.session.is_draining(&self.leases) || self.is_recovering();
        let has_waited = !self.config.bugs.has(InjectedBug::AsyncChangesNotAwaited)
            && self.log.blocks(&request, self.names, is_draining, self.is_limited());
        let tag = Tagged { has_waited, ..self.tag(&request, purpose) };
        self.enter(request, tag)
    }

    /// Starts a tagged request, at once or after the buffered changes that it depends on.
    pub fn enter(&mut self, request: Request, tag: Tagged) -> u64 {
        let limit = match tag.purpose {
            Purpose::File(inode, _) => self.limit_of(inode),
            // One batch of sizes holds up the next.
            Purpose::SizeBatch(_) => {
                self.barriers.first_latch().map_or(Position::END, Position::of_operation).min(self.closes.oldest())
            }
            _ => Position::END,
        };
        let all = self.position().min(limit);
        let position = if check!("a change waits for earlier closes", is_change(&request) && self.closes.oldest() < all)
        {
            all
        } else if tag.has_waited {
            Position::of_operation(all.last_operation()).next()
        } else {
            Position::default()
        };
        let is_periodic = matches!(tag.purpose, Purpose::Space);
        let hold = tag.purpose.hold();
        let number = self.metadata.0.add(request, tag, hold);
        if self.has_reached(position) {
            self.start(number);
        } else if is_periodic {
            // No call waits for it, so it does not cut short the wait for a new file's content.
            self.waiters.push(position, Waiter::Request(number));
        } else {
            self.await_position(position, Waiter::Request(number));
        }
        number
    }

    /// Sends a request that nothing holds back any longer.
    pub fn start(&mut self, number: u64) {
        self.metadata.0.start(self.sink, number, |tag| tag.purpose.is_urgent(&self.leases));
    }

    /// Tags a request. On a shared volume, what a mutation changes is not served until its answer, because other hosts
    /// may see the change before that.
    pub fn tag(&mut self, request: &Request, purpose: Purpose) -> Tagged {
        let bypasses_cache = !self.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS);
        let mut changed = Changed::default();
        if let Request::Mutate(mutation) = request {
            changed = Changed::by(mutation, self.names);
            self.changes.0.begin(&changed);
            if bypasses_cache {
                self.sink.expire(Expired::Inodes(changed.all().collect()));
                if let Mutation::SetAttributes { inode, set: SetAttributes { size: Some(_), .. } }
                | Mutation::Resize { inode, .. }
                | Mutation::CommitSize { inode, .. }
                | Mutation::CommitAndClose(SizeCommit { inode, .. }) = mutation
                {
                    self.names.end_data_lease(*inode);
                } else if let Mutation::CommitSizes { sizes } = mutation {
                    for size in sizes.iter() {
                        self.names.end_data_lease(size.inode);
                    }
                }
            }
        }
        // A poll for recalls renews too, but confirms nothing.
        let confirms =
            matches!(purpose, Purpose::Session(SessionPurpose::Renew { .. } | SessionPurpose::RecoveryRenew));
        let is_leased = matches!(request, Request::Query(_)) && purpose.is_cache_miss() && self.may_name_lease();
        let term = if confirms || is_leased { self.leases.term() } else { Term(0) };
        let cache_epoch = self.leases.cache_epoch();
        Tagged { purpose, cache_epoch, term, changed, bypasses_cache, has_waited: false }
    }

    /// Whether a query that begins now may be answered without ReadIndex. A deposed leader then misses only changes
    /// that end after this moment, so the answer is linearizable however late it arrives.
    fn may_name_lease(&self) -> bool {
        let is_valid = self.leases.may(Scope::Volume, Rights::CACHE_NAMES, self.now())
            || self.config.bugs.has(InjectedBug::ExpiredLeaseNamed);
        // A new leader does not hold back this mount's own change, and may show it to another host first.
        let is_settled = self.changes.is_empty() || self.leases.has(Scope::Volume, Rights::EXCLUDE_SESSIONS);
        is_valid && is_settled && !self.is_recovering && self.metadata.cluster.has_map()
    }

    pub fn subscribe_map(&mut self) {
        let seen = self.metadata.seen_index();
        self.session_request(self.metadata.cluster.subscribe(), SessionPurpose::Map { is_subscription: true, seen });
    }

    /// Asks for the current map, unless that request is in flight.
    pub fn fetch_map(&mut self) {
        if let Some(request) = self.metadata.0.cluster.fetch() {
            let seen = self.metadata.seen_index();
            self.session_request(request, SessionPurpose::Map { is_subscription: false, seen });
        }
    }

    /// Sends a file's queued requests.
    pub fn hurry(&mut self, inode: InodeId) {
        self.metadata.0.hurry(self.sink, |tag| tag.purpose.file() == Some(inode));
    }

    /// Makes a file's requests urgent until its lease ends.
    pub fn hurry_hand_over(&mut self, inode: InodeId) {
        self.leases.0.begin_hand_over(inode);
        self.hurry(inode);
    }

    // ---- one change of a name at a time ----

    /// Locks the names that a call changes and returns the call, or parks it until they are free.
    pub fn lock_names(&mut self, id: CallId, call: Call) -> Option<Call> {
        self.changes.0.lock_names(&mut self.sink.calls, id, call)
    }

    pub fn unlock_names(&mut self, id: CallId) {
        self.changes.0.unlock_names(&mut self.sink.calls, id);
    }

    /// Makes the opens of an inode wait until [`Self::end_removal`].
    pub fn begin_removal(&mut self, inode: InodeId) {
        self.changes.0.begin_removal(inode);
    }

    pub fn end_removal(&mut self, inode: InodeId) {
        self.changes.0.end_removal(&mut self.sink.calls, inode);
    }

    /// Keeps the reply to a removal until the close of its orphan is answered.
    pub fn defer_reply(&mut self, orphan: InodeId, id: CallId, outcome: Outcome) {
        self.changes.0.defer_reply(orphan, id, outcome);
    }

    // ---- acting under a lease ----

    /// The time for a change, by the metadata leader's clock.
    pub fn stamp(&mut self) -> Timestamp {
        self.session.0.clock.stamp(self.sink.now())
    }

    /// Keeps later stamps from being earlier than `time`.
    pub fn stamp_not_before(&mut self, time: Timestamp) {
        self.session.0.clock.not_before(time, self.sink.now());
    }

    /// Keeps an inode's lease from becoming idle.
    pub fn keep_lease(&mut self, inode: InodeId) {
        self.leases.0.used(inode, self.sink.now());
        self.turns.on_used(inode, self.sink.now());
    }

    /// Notes an open for writing, unless the service will see it.
    pub fn note_writer(&mut self, inode: InodeId) {
        // The service goes by size commits. The kernel's write-back cache writes without one.
        if !self.metadata.cluster.has_map() || self.config.kernel_write_back {
            self.leases.0.note_use(inode, Use::Write);
        }
    }

    /// A reserved number for a new inode. Asks for more if few are left.
    pub fn take_inode_number(&mut self) -> Option<InodeId> {
        if let Some(mutation) = self.log.0.numbers.request(self.sink.now()) {
            self.mutate(mutation, Purpose::InodeNumbers);
        }
        self.log.0.numbers.take()
    }

    /// Queues an asynchronous operation that changes `inodes`. A new inode inherits the write lease of its directory.
    pub fn queue_change(&mut self, id: CallId, number: u64, change: AsyncOp, inodes: Vec<InodeId>) {
        for inode in inodes.iter() {
            self.keep_lease(*inode);
        }
        if change.inode != InodeId(0) {
            self.leases.0.inherit(change.inode, self.sink.now());
        }
        self.log.0.push(number, Some(id), change, inodes);
    }

    /// Makes a sync wait until the operations that are queued now are committed.
    pub fn hold_sync(&mut self, id: CallId, call: Call) {
        self.log.0.hold_sync(id, call);
    }

    /// Sends the next `count` queued operations, unless a batch is in flight. `complete` gives each its final form.
    pub fn send_changes(&mut self, count: usize, complete: impl FnMut(&mut AsyncOp, &mut Journal)) {
        if let Some(batch) = self.log.0.next_batch(count, &mut self.sink.journal, complete) {
            self.mutate(batch, Purpose::AsyncBatch);
        }
    }
}

/// Whether a request changes names or attributes.
fn is_change(request: &Request) -> bool {
    let Request::Mutate(mutation) = request else { return false };
    mutation.changed_entries().next().is_some()
        || mutation.altered_inode().is_some()
        || matches!(mutation, Mutation::Resize { .. })
}

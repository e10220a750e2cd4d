//! Decides when a request may proceed, and which leases to recall for it.
//!
//! ```text
//! mutation ──another mutation is changing its entries──▶ waits for its turn
//!   ├──a write lease or delegation conflicts──▶ waits for the release ──deadline──▶ aborted, and resubmitted
//!   ├──another session holds its file──▶ waits until that is heard or fenced ──deadline──▶ aborted, and resubmitted
//!   └──▶ grants stop, read leases are recalled ──all acknowledged or expired──▶ proposed ──applied──▶ grants resume
//! ```
//! * The leader aborts a mutation that would wait past its deadline, and the client resubmits it. The client may have
//!   to finish it before it can release a lease itself.
//! * A delegation defers nothing that `fsync` has promised. So if its holder is silent or stuck, a query gets the
//!   committed state after a while. Under a write lease, or for an empty file, that may be stale, and a query waits.
//! * A listing omits the attributes of leased inodes, so it disturbs no writer.

use super::changes::{Change, Changes};
use super::conflicts::{ANY_WRITER, BLOCKS_QUERIES, FromReaders, FromWriter, conflict};
use super::cooldowns::Cooldowns;
use super::decision::{Decision, Decisions, Visibility};
use super::grants::Grants;
use super::lapses::Lapses;
use super::overwrites;
use super::queue::{MutationId, MutationRequest, WaitQueue, WaitingMutation, WaitingQuery};
use super::searches::Searches;
use super::table::{Lease, LeaseTable, RecallRequest};
use super::taking_arbiter::TakingArbiter;
use super::takings::Takings;
use super::turns::{self, Turns};
use super::view::{Place, View};
use crate::api::ticks;
use crate::command::{Act, Taking, VolumesCommand};
use crate::ops::{find_inode, obstacles};
use crate::replies::Waiter;
use crate::report::{Recalled, Report};
use crate::tables::session::Phase;
use holdfast_types::{FileName, InjectedBug, InodeId, Instant, LogIndex, SessionId, Timestamp, VolumeId, check};
use holdfast_wire::admin::Holding;
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::{Grant, Leased, Recall, Release, Rights, Scope};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query};
use holdfast_wire::touches::Touch;
use std::collections::{BTreeMap, BTreeSet};

/// Ticks between searches for the takings of sessions that have ended, or have closed their files under a lease.
const SWEEP_TICKS: u64 = 20;
/// The most inodes below one directory whose taking the command of a fence records. The rename itself records the rest.
const MOVES_WITH_FENCE_MAX: usize = 4096;

/// Whether something other than a lease forbids giving a session the write lease of an inode.
type Withheld<'a> = &'a dyn Fn(SessionId, Place) -> bool;

/// What a renewal says about its session's leases.
pub(crate) struct RenewalRequest {
    pub(crate) waiter: Waiter,
    pub(crate) session: SessionId,
    /// Of the read leases whose recall the session has received.
    pub(crate) release: Release,
    /// The inodes whose read lease the session no longer uses.
    pub(crate) unused: Vec<InodeId>,
}

/// A change that the leader makes for no session.
#[derive(Debug)]
pub(crate) struct OwnChange {
    pub(crate) change: Change,
    /// The sessions whose read leases are recalled, each with the number of its recall.
    awaited: BTreeMap<SessionId, u64>,
}

/// The leader's state of all leases, and of the requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct LeaseManager {
    table: LeaseTable,
    changes: Changes,
    cooldowns: Cooldowns,
    lapses: Lapses,
    queue: WaitQueue,
    takings: Takings,
    searches: Searches,
    turns: Turns,
}

impl LeaseManager {
    /// Who holds which rights.
    pub(crate) fn table(&self) -> &LeaseTable {
        &self.table
    }

    /// Who waits to take which file.
    pub(crate) fn takings(&self) -> &Takings {
        &self.takings
    }

    /// Each session that must be heard or yield before another may use a file, with that one and the start of its wait.
    pub(crate) fn holders_wanted(&self) -> Vec<(SessionId, (SessionId, Instant))> {
        let overwriters = self.queue.mutations().flat_map(|waiting| {
            waiting.overwriters.keys().map(|holder| (*holder, (waiting.request.session, waiting.recalled_at)))
        });
        self.takings.awaited().chain(overwriters).collect()
    }

    /// What takers are waiting to take from a holder, with what is held below the directories among that.
    pub(crate) fn wanted_from(&self, holder: SessionId) -> impl Iterator<Item = Taking> + '_ {
        self.takings.wanted_from(holder).flat_map(|(session, place, by)| {
            let below = self.searches.held(session, place).map(move |inode| Taking { session, inode, by: Act::Move });
            std::iter::once(Taking { session, inode: place.inode, by }).chain(below.take(MOVES_WITH_FENCE_MAX))
        })
    }

    /// Decides which requests may take their files.
    pub(crate) fn taking_arbiter<'a>(&'a mut self, view: &'a View<'a>) -> TakingArbiter<'a> {
        TakingArbiter { takings: &mut self.takings, searches: &mut self.searches, table: &self.table, view }
    }

    /// A session has sent a request. Returns whether a taker was waiting for that.
    pub(crate) fn hear(&mut self, view: &View<'_>, session: SessionId) -> bool {
        let is_live = view.machine().sessions().get(&session).is_some_and(|row| row.phase == Phase::Attached);
        if !is_live {
            return false;
        }
        let has_ended_search = self.searches.hear(session);
        self.takings.hear(session) || has_ended_search
    }

    // ---- mutations ----

    /// Proposes, refuses or queues a new mutation.
    pub(crate) fn submit(
        &mut self,
        view: &View<'_>,
        request: MutationRequest,
        is_withheld: Withheld<'_>,
        out: &mut Decisions<'_>,
    ) {
        let awaited = BTreeMap::new();
        let new = WaitingMutation {
            request,
            change: None,
            awaited,
            recalled_at: view.now,
            blocked_on: None,
            awaits_holder: false,
            overwriters: BTreeMap::new(),
        };
        self.advance(view, new, is_withheld, out);
    }

    /// Takes all waiting mutations. The caller passes each to [`Self::advance`], in order.
    pub(crate) fn take_mutations(&mut self) -> Vec<WaitingMutation> {
        let mut all = self.queue.take_mutations(|_| true);
        // After a turn's grant, any other mutation would have to recall it.
        all.sort_by_key(|waiting| waiting.request.queues_for_turn());
        all
    }

    /// Proposes or refuses a mutation, or puts it at the end of the queue.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        mut waiting: WaitingMutation,
        is_withheld: Withheld<'_>,
        out: &mut Decisions<'_>,
    ) {
        if self.is_still_blocked(view, &waiting, out) {
            return self.queue.push_mutation(waiting);
        }
        let is_new = waiting.change.is_none();
        if is_new {
            if let Err(error) = require_lengths(view, &waiting.request)
                && check!("a mutation waits for length recovery")
            {
                return out.push(Decision::Refuse(waiting.request.key(), error));
            }
            self.screen_turn(view, &mut waiting.request, is_withheld);
            self.drop_contended(view, &mut waiting.request, is_withheld);
            // It asks even if a lease is in the way, so that a fence for that lease records the taking.
            let takes = self.taking_arbiter(view).ask(&waiting.request, out);
            let must_wait = overwrites::must_wait(view, &self.queue, &mut waiting, out);
            let takes = takes.filter(|_| !must_wait);
            waiting.awaits_holder = takes.is_none();
            // It holds no names meanwhile: the holder may need the same names before it can release its lease.
            waiting.blocked_on = self
                .recall_writer(view, &waiting.request, out)
                .filter(|_| check!("a mutation waits for a write lease"));
            if waiting.blocked_on.is_some() {
                return self.queue.push_mutation(waiting);
            }
            let Some(takes) = takes else { return self.queue.push_mutation(waiting) };
            let Some(change) = self.describe(view, &waiting.request) else {
                self.taking_arbiter(view).pass(&waiting.request, takes, out);
                let inherited = self.begin_inheriting(view, &waiting.request);
                return out.push(Decision::Propose(waiting.request, inherited));
            };
            if check!(
                "a mutation waits for an earlier one",
                self.changes.has_busy_name(&change) || self.would_overtake(&waiting.request, &change)
            ) {
                return self.queue.push_mutation(waiting);
            }
            self.taking_arbiter(view).pass(&waiting.request, takes, out);
            waiting.awaited = self.recall_readers(view, &change, out);
            waiting.recalled_at = view.now;
            waiting.change = Some(change);
        }
        self.keep_unacknowledged(view, waiting.change.as_ref().map(|change| change.volume), &mut waiting.awaited);
        if check!("a mutation waits for read leases", !waiting.awaited.is_empty())
            && !view.config.bugs.has(InjectedBug::RecallNotAwaited)
        {
            return self.queue.push_mutation(waiting);
        }
        let changed = waiting.change.as_ref().and_then(|change| change.places().next());
        if changed.is_some_and(|(place, _)| self.awaits_grace(view, place.volume, waiting.request.session, out)) {
            return self.queue.push_mutation(waiting);
        }
        if !is_new {
            // The leader may have granted a write lease or a delegation while the mutation waited.
            waiting.blocked_on = self
                .recall_writer(view, &waiting.request, out)
                .filter(|_| check!("a mutation waits for a lease that was granted meanwhile"));
            if waiting.blocked_on.is_some() {
                if let Some(change) = waiting.change.take() {
                    self.changes.cancel(&change);
                }
                return self.queue.push_mutation(waiting);
            }
            let took = view.now.since(waiting.recalled_at);
            out.push(Decision::Report(Report::Recalled { what: Recalled::Read, took }));
        }
        if let Some(change) = &waiting.change {
            self.changes.propose(change);
        }
        if let VolumesCommand::Mutate { term, .. } = &mut waiting.request.command {
            *term = view.replica.term();
        }
        out.push(Decision::Propose(waiting.request, waiting.change));
    }

    /// Whether a mutation must wait, judged without the conflict table. Repeats the recall that it waits for.
    fn is_still_blocked(&mut self, view: &View<'_>, waiting: &WaitingMutation, out: &mut Decisions<'_>) -> bool {
        let session = waiting.request.session;
        let bugs = &view.config.bugs;
        if check!("a mutation waits for a new leader's log", !view.is_leading)
            && !bugs.has(InjectedBug::ChangedBeforeLeading)
        {
            // This server knows neither all that earlier leaders have done, nor which sessions hold leases.
            return true;
        }
        if bugs.has(InjectedBug::QueuedBehindRecall) && self.table.has_recalls(view, session) {
            return true;
        }
        let is_held = |place: &Place| self.table.has_conflict(view, session, *place, ANY_WRITER);
        let Some(place) = waiting.blocked_on.filter(is_held) else { return false };
        self.recall_for(view, &waiting.request, place, out);
        true
    }

    /// Declines a request for a turn that too many others wait for. At the end of a file, it also takes a rival: hosts
    /// that append one after the other each need the size in their kernel before their call begins.
    fn screen_turn(&self, view: &View<'_>, request: &mut MutationRequest, is_withheld: Withheld<'_>) {
        let Some(inode) = request.turn_at() else { return };
        let session = request.session;
        let Some(volume) = view.shared_volume_of(session) else { return turns::decline(request) };
        let place = Place { volume, inode };
        if request.takes_file().is_some() {
            if self.turns.is_reread(place) {
                turns::spare_readers(request);
            }
            return;
        }
        if view.refuses_at_random(place) {
            return turns::decline(request);
        }
        let is_append = request.reserves().is_some();
        if !is_append && turns::is_file(view, place) {
            if self.is_used_by_others(view, session, place) || is_withheld(session, place) {
                turns::decline(request);
            }
            return;
        }
        if is_append && !request.has_rival {
            request.has_rival =
                self.table.has_conflict(view, session, place, ANY_WRITER) || turns::is_end_taken(view, session, place);
        }
        let is_ahead = |other: &&WaitingMutation| other.blocked_on == Some(place) && other.request.turn_at().is_some();
        if (is_append && !request.has_rival) || self.queue.mutations().filter(is_ahead).count() >= turns::WAITING_MAX {
            turns::decline(request);
        }
    }

    /// Whether other sessions write a file, or a turn at all of it would keep their reads from finishing.
    fn is_used_by_others(&self, view: &View<'_>, session: SessionId, place: Place) -> bool {
        self.turns.is_reread(place)
            || view.machine().has_other_writer(session, place.volume, place.inode)
            || self.table.has_conflict(view, session, place, ANY_WRITER)
            || self.changes.is_changing_for(session, place)
    }

    /// Notes the queries that decide which leases are worth granting.
    pub(crate) fn note_query(&mut self, view: &View<'_>, session: SessionId, query: &Query) {
        let Some(volume) = view.volume_of(session) else { return };
        if let Query::Lookup { parent: inode, .. } | Query::GetAttributes { inode } = *query {
            self.cooldowns.on_request(session, Place { volume, inode });
        }
        if let Query::Reread { inode } = *query
            && view.machine().has_other_writer(session, volume, inode)
        {
            self.turns.on_reread(Place { volume, inode }, view.now);
        }
    }

    /// Whether a session waits for the lease of a file, with a query or a request for a turn.
    pub(crate) fn awaits_lease(&self, view: &View<'_>, session: SessionId, inode: InodeId) -> bool {
        let Some(volume) = view.volume_of(session) else { return false };
        let mut requests = self.queue.mutations().map(|waiting| &waiting.request);
        requests.any(|request| request.session == session && request.takes_file() == Some(inode))
            || self
                .queue
                .queries()
                .any(|waiting| waiting.session == session && waiting.place == Place { volume, inode })
    }

    /// Whether a request for a turn would pass a mutation that only waits for the recall of read leases on the same
    /// inode. The last holder could do so again and again, because it need not wait for its own read lease.
    fn would_overtake(&self, request: &MutationRequest, change: &Change) -> bool {
        let Some(inode) = request.turn_at() else { return false };
        let place = Place { volume: change.volume, inode };
        self.queue.mutations().any(|waiting| waiting.change.as_ref().is_some_and(|other| other.touches(place)))
    }

    /// A session's mutation has just had this outcome, which may be a turn.
    pub(crate) fn begin_turn(&mut self, view: &View<'_>, session: SessionId, outcome: &Outcome) {
        if let Some(inode) = turns::held_for_a_while(outcome)
            && let Some(volume) = view.volume_of(session)
        {
            self.turns.begin(Place { volume, inode }, view.now);
        }
    }

    /// Whether a reservation of this file of a session's volume waits for a lease.
    pub(crate) fn is_end_awaited(&self, view: &View<'_>, session: SessionId, inode: InodeId) -> bool {
        let mut requests = self.queue.mutations().map(|waiting| &waiting.request);
        requests.any(|request| {
            request.reserves() == Some(inode) && view.volume_of(request.session) == view.volume_of(session)
        })
    }

    /// Removes from a request for write leases all inodes that conflict with what the leader knows of other sessions.
    fn drop_contended(&self, view: &View<'_>, request: &mut MutationRequest, is_withheld: Withheld<'_>) {
        let session = request.session;
        let VolumesCommand::Mutate { mutation: Mutation::Acquire { inodes }, .. } = &mut request.command else {
            return;
        };
        let Some(volume) = view.shared_volume_of(session) else { return inodes.clear() };
        let is_peer = |other: SessionId| other != session && view.volume_of(other) == Some(volume);
        if self.table.unrenewed().any(is_peer) {
            return inodes.clear();
        }
        // An old read lease may be left from a scan, which must not keep a whole tree from write leases.
        let recent = ticks(view.config.limits.cooldown);
        let is_old = |lease: Lease| lease.lifetime.is_some_and(|lifetime| lifetime.age > recent);
        inodes.retain(|inode| {
            let place = Place { volume, inode: *inode };
            !self.table.is_contended(place)
                && !view.refuses_at_random(place)
                && !self.cooldowns.is_cooling_for(session, place, view.ticks)
                && !self.changes.is_changing_for(session, place)
                && self.table.conflicts(view, session, volume, Scope::Inode(*inode), Rights::CACHE_NAMES).all(is_old)
                && !is_withheld(session, place)
        });
    }

    /// Recalls and returns an inode whose lease must be released, or whose grant applied, before a mutation proceeds.
    fn recall_writer(&mut self, view: &View<'_>, request: &MutationRequest, out: &mut Decisions<'_>) -> Option<Place> {
        if !self.table.has_writers(view) && !self.changes.is_granting_any() {
            return None;
        }
        let session = request.session;
        let mutation = request.mutation()?;
        let volume = view.shared_volume_of(session)?;
        let skips_children =
            matches!(mutation, Mutation::Rename { .. }) && view.config.bugs.has(InjectedBug::RenamedChildKeepsLease);
        let (place, used) = mutation
            .touches()
            .into_iter()
            .filter(|(_, used)| !(skips_children && *used == Touch::Unlink))
            .filter_map(|(target, used)| Some((Place { volume, inode: view.resolve(volume, target)? }, used)))
            .find(|(place, used)| self.is_blocked(view, request, *place, conflict(*used).writer))?;
        if matches!(used, Touch::Open | Touch::OpenForWriting) && is_refused_anyway(view, session, place, mutation) {
            return None;
        }
        self.recall_for(view, request, place, out);
        Some(place)
    }

    /// Recalls the lease that a mutation waits for. A request for a turn lets the present turn have its time first.
    fn recall_for(&mut self, view: &View<'_>, request: &MutationRequest, place: Place, out: &mut Decisions<'_>) {
        let is_young = self.changes.is_granting_other(request.session, place) || self.turns.is_young(place, view.now);
        if !(is_young && request.queues_for_turn()) {
            self.recall_inode(view, place, Some(request.session), out);
        }
    }

    /// Whether a mutation must wait before it uses an inode, because of a lease that the log records or is about to.
    fn is_blocked(&self, view: &View<'_>, request: &MutationRequest, place: Place, takes: FromWriter) -> bool {
        let session = request.session;
        let Some(rights) = takes.rights() else { return false };
        if takes == FromWriter::AnyAndOwn
            && self.table.holder(view, place, Rights::CHANGE).is_some_and(|lease| lease.session == session)
        {
            return !request.bypassed.contains(&place.inode);
        }
        self.table.has_conflict(view, session, place, rights) || self.changes.is_granting_other(session, place)
    }

    /// Recalls an inode's write lease or delegation, if it has one.
    fn recall_inode(&mut self, view: &View<'_>, place: Place, required_by: Option<SessionId>, out: &mut Decisions<'_>) {
        let recall = self.table.holder(view, place, ANY_WRITER).map(RecallRequest::all_of);
        self.table.recall(view, recall, required_by, out);
    }

    /// What a mutation changes that read leases may cover. `None` if there is nothing, or no other session.
    fn describe(&self, view: &View<'_>, request: &MutationRequest) -> Option<Change> {
        let mutation = request.mutation()?;
        let volume = view.shared_volume_of(request.session)?;
        let mut change = self.changes.new_change(request.session, volume, request.bypassed.clone());
        if let Mutation::CommitAndClose(size) = mutation {
            change.closed = Some(size.inode);
        }
        // These two may change nothing, but their answers grant leases.
        let mut matters = matches!(mutation, Mutation::Open { .. } | Mutation::Acquire { .. });
        for (target, used) in mutation.touches() {
            let inode = || view.resolve(volume, target);
            match conflict(used).readers {
                FromReaders::Nothing => continue,
                FromReaders::Entry(name) => {
                    change.inodes.extend(inode());
                    change.names.extend(inode().map(|parent| (parent, name.clone())));
                }
                FromReaders::All => change.inodes.extend(inode()),
                FromReaders::AllOfOthers => change.written.extend(inode()),
            }
            matters = true;
        }
        matters.then_some(change)
    }

    /// Marks the inodes that asynchronous operations create as being granted, since they inherit write leases. No
    /// session can have a lease on them yet, so this never waits.
    fn begin_inheriting(&mut self, view: &View<'_>, request: &MutationRequest) -> Option<Change> {
        let Mutation::AsyncOps { changes, .. } = request.mutation()? else { return None };
        let volume = view.shared_volume_of(request.session)?;
        let mut change = self.changes.new_change(request.session, volume, Vec::new());
        change.written = changes.iter().map(|change| change.inode).filter(|inode| *inode != InodeId(0)).collect();
        self.changes.begin(&change);
        self.changes.propose(&change);
        Some(change)
    }

    /// Stops the grants that conflict with a change, and recalls the read leases. Returns the sessions to wait for,
    /// each with the number of its recall, or with 0 if it has yet to renew with this leader.
    fn recall_readers(
        &mut self,
        view: &View<'_>,
        change: &Change,
        out: &mut Decisions<'_>,
    ) -> BTreeMap<SessionId, u64> {
        self.changes.begin(change);
        let now = view.ticks;
        let cooldown_end = now + ticks(view.config.limits.cooldown);
        let mut recalls = Vec::new();
        for (place, exempt) in change.places() {
            let leases = self.table.conflicts(view, exempt, place.volume, place.inode.into(), Rights::CACHE_NAMES);
            let readers: Vec<Lease> = leases.filter(|lease| !lease.rights.has(ANY_WRITER)).collect();
            let entries: Vec<_> = change.entries_of(place.inode).collect();
            for lease in &readers {
                let whole = RecallRequest::all_of(*lease);
                // A holder that gains little from its lease would otherwise delay each change.
                let keeps_rest =
                    self.cooldowns.spares(lease.session, place, now) && !self.table.is_unused(lease.session, place);
                if keeps_rest && !entries.is_empty() {
                    let of_entry = |name: &&FileName| RecallRequest { entry: Some((*name).clone()), ..whole.clone() };
                    recalls.extend(entries.iter().map(of_entry));
                } else {
                    recalls.push(whole);
                }
            }
            if readers.is_empty() {
                self.cooldowns.extend(place, change.by, now, cooldown_end);
            } else {
                self.cooldowns.start(place, change.by, now, cooldown_end);
            }
            self.cooldowns.recount(place, !entries.is_empty());
        }
        out.counters.recalls += u64::from(!recalls.is_empty());
        let mut awaited = self.table.recall(view, recalls, Some(change.by), out);
        let unrenewed = self.table.unrenewed().filter(|session| {
            check!("a mutation waits for the leases of an earlier leader", change.may_concern(*session))
        });
        awaited.extend(unrenewed.map(|session| (session, 0)));
        awaited
    }

    /// Leaves in `awaited` the sessions of a volume that may still use a recalled read lease.
    fn keep_unacknowledged(&self, view: &View<'_>, volume: Option<VolumeId>, awaited: &mut BTreeMap<SessionId, u64>) {
        let rows = view.machine().sessions();
        awaited.retain(|session, number| {
            let lives = rows.get(session).is_some_and(|row| row.phase == Phase::Attached && Some(row.volume) == volume);
            lives && self.table.is_unacknowledged(*session, *number)
        });
    }

    /// Begins the leader's own change of an inode's attributes, and recalls the read leases on it.
    pub(crate) fn begin_own_change(&mut self, view: &View<'_>, place: Place, out: &mut Decisions<'_>) -> OwnChange {
        let mut change = self.changes.new_change(SessionId::NONE, place.volume, Vec::new());
        change.inodes.insert(place.inode);
        OwnChange { awaited: self.recall_readers(view, &change, out), change }
    }

    /// Whether no session can use a read lease that such a change has recalled.
    pub(crate) fn may_propose(&self, view: &View<'_>, own: &mut OwnChange) -> bool {
        self.keep_unacknowledged(view, Some(own.change.volume), &mut own.awaited);
        !check!("a recovered time waits for read leases", !own.awaited.is_empty())
    }

    /// Ends a change whose mutation is applied or lost.
    pub(crate) fn end_change(&mut self, change: &Change) {
        self.changes.end(change);
    }

    /// Aborts or refuses the mutations that are `due` and have not recalled read leases yet. The others stay, since
    /// a read lease soon ends whatever its holder does.
    pub(crate) fn expire_mutations(&mut self, view: &View<'_>, due: &BTreeSet<MutationId>, out: &mut Decisions<'_>) {
        let late = self.queue.take_mutations(|one| one.change.is_none() && due.contains(&one.request.key()));
        let is_held = |place: Place| self.table.holder(view, place, ANY_WRITER).is_some();
        let is_blocked = |one: &WaitingMutation| one.awaits_holder || one.blocked_on.is_some_and(is_held);
        let (blocked, next): (Vec<_>, Vec<_>) = late.into_iter().partition(is_blocked);
        out.list.extend(blocked.into_iter().map(|one| Decision::Abort(one.request.command)));
        // Their turn comes soon. The client retries, or no longer waits.
        out.list.extend(next.into_iter().map(|one| Decision::Refuse(one.request.key(), Self::recall_pending())));
    }

    /// The error for a request that reaches its deadline while its mutation waits.
    pub(crate) fn recall_pending() -> MetadataError {
        MetadataError::Unavailable { reason: "another host has not answered the recall of its lease".into() }
    }

    // ---- grants ----

    /// Grants read leases with an answer.
    pub(crate) fn grants<'a, 'd>(&'a mut self, view: &'a View<'a>, out: &'a mut Decisions<'d>) -> Grants<'a, 'd> {
        Grants { table: &mut self.table, changes: &self.changes, cooldowns: &self.cooldowns, view, out }
    }

    /// Turns the write leases that a session has just released into read leases, unless a mutation waits for them.
    pub(crate) fn downgrade(
        &mut self,
        view: &View<'_>,
        session: SessionId,
        inodes: &[InodeId],
        out: &mut Decisions<'_>,
    ) -> Option<Leased> {
        let awaited = self.queue.mutations().filter_map(|waiting| waiting.blocked_on).collect();
        self.grants(view, out).for_release(session, inodes, &awaited)
    }

    /// Grants a volume's only session the lease of the volume, unless it has it.
    pub(crate) fn grant_volume(&mut self, view: &View<'_>, session: SessionId, out: &mut Decisions<'_>) {
        if let Some(volume) = view.shared_volume_of(session)
            && !self.awaits_grace(view, volume, session, out)
        {
            let grant = Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: 0 };
            self.table.grant(view, session, volume, grant, out);
        }
    }

    // ---- releases ----

    /// Handles a release that a request of its own carries.
    pub(crate) fn release(&mut self, session: SessionId, release: Release, waiter: Waiter, out: &mut Decisions<'_>) {
        self.table.release(session, release, waiter, out);
    }

    /// Ends the recalls of released write leases and delegations. Returns the queries that waited for them.
    pub(crate) fn on_release_applied(&mut self, view: &View<'_>, out: &mut Decisions<'_>) -> Vec<WaitingQuery> {
        self.table.end_released(view, out);
        self.queue.take_queries(|one| !self.table.has_conflict(view, one.session, one.place, ANY_WRITER))
    }

    // ---- queries ----

    /// The inode that a query reads, if another session must release its lease before the query runs.
    pub(crate) fn query_blocker(&self, view: &View<'_>, session: SessionId, query: &Query) -> Option<Place> {
        let place = Place { volume: view.volume_of(session)?, inode: query.inode()? };
        check!("a query waits for a write lease", self.table.has_conflict(view, session, place, BLOCKS_QUERIES))
            .then_some(place)
    }

    /// Whether a change of an inode is in progress, other than one for which the session bypasses its cache.
    pub(crate) fn is_changing_for(&self, session: SessionId, place: Place) -> bool {
        self.changes.is_changing_for(session, place)
    }

    /// Checks a query's result for inodes to which another session may have buffered changes, and removes their
    /// attributes from a listing. `is_holder_silent` tells whether an inode's holder has stopped renewing.
    pub(crate) fn screen(
        &self,
        view: &View<'_>,
        session: SessionId,
        response: &mut Response,
        is_holder_silent: impl Fn(Place) -> bool,
    ) -> Visibility {
        let Response::Outcome(outcome) = response else { return Visibility::Current };
        let Some(volume) = view.volume_of(session) else { return Visibility::Current };
        if !self.table.has_writers(view) || view.config.bugs.has(InjectedBug::DelegationIgnored) {
            return Visibility::Current;
        }
        let is_held =
            |inode: &InodeId| self.table.has_conflict(view, session, Place { volume, inode: *inode }, ANY_WRITER);
        if let Outcome::Directory { entries, .. } = outcome {
            for entry in entries.iter_mut().filter(|entry| is_held(&entry.inode)) {
                entry.attributes = None;
            }
            return Visibility::Current;
        }
        let Some(inode) = outcome.attributes().map(|attributes| attributes.inode).find(is_held) else {
            return Visibility::Current;
        };
        let place = Place { volume, inode };
        let stalled = self.stalled_lease(view, place, is_holder_silent(place));
        if let Outcome::Entry { attributes } = outcome
            && let Some(lease) = stalled.and_then(|_| self.table.holder(view, place, Rights::CHANGE))
            && !view.machine().has_other_writer(lease.session, volume, inode)
        {
            // A grant beside readers has raised this count. A reader that learned it now would not read again after the release.
            attributes.cuts = attributes.cuts.saturating_sub(1);
        }
        stalled.map_or(Visibility::Blocked(place), Visibility::Committed)
    }

    /// The index of a lease whose holder is stuck, or of a delegation whose holder is silent. A query for a delegated
    /// file then gets the committed state. Under a write lease only a lookup does, because the kernel locks the
    /// directory meanwhile. Its answer may not be cached, so a `stat` or an open still waits.
    fn stalled_lease(&self, view: &View<'_>, place: Place, is_holder_silent: bool) -> Option<LogIndex> {
        let lease = self.table.holder(view, place, ANY_WRITER)?;
        let is_stalled = if is_holder_silent {
            !may_hide_durable_changes(view, place, lease)
        } else {
            self.table.is_overdue(view, place)
        };
        is_stalled.then_some(LogIndex(lease.seq))
    }

    /// Queues a query, and recalls the lease that it waits for.
    pub(crate) fn queue_query(&mut self, view: &View<'_>, waiting: WaitingQuery, out: &mut Decisions<'_>) {
        self.recall_for_query(view, waiting.session, waiting.place, out);
        self.queue.push_query(waiting);
    }

    /// Recalls the lease that is in the way of a session's query.
    pub(crate) fn recall_for_query(
        &mut self,
        view: &View<'_>,
        session: SessionId,
        place: Place,
        out: &mut Decisions<'_>,
    ) {
        let lease = self.table.holder(view, place, ANY_WRITER);
        let required_by = lease.filter(|lease| may_hide_durable_changes(view, place, *lease)).map(|_| session);
        // A close ends a delegation by itself. A recall would only cost the commit of a release.
        if lease.is_some_and(|lease| lease.rights != Rights::DELEGATION) || !self.changes.is_closing(place) {
            self.recall_inode(view, place, required_by, out);
        }
    }

    /// Takes all waiting queries. The caller passes those that are still open to [`Self::tick_query`], in order.
    pub(crate) fn take_queries(&mut self) -> Vec<WaitingQuery> {
        self.queue.take_queries(|_| true)
    }

    /// Refuses a query at its deadline, answers it if the recall has stalled, or else queues it again.
    pub(crate) fn tick_query(
        &mut self,
        view: &View<'_>,
        waiting: WaitingQuery,
        is_holder_silent: bool,
        out: &mut Decisions<'_>,
    ) {
        if waiting.waiter.is_due(view.now) {
            let reason = "another host has not released its write lease yet".into();
            out.push(Decision::RefuseQuery(waiting.waiter, MetadataError::Unavailable { reason }));
        } else if self.stalled_lease(view, waiting.place, is_holder_silent).is_some()
            && self.query_blocker(view, waiting.session, &waiting.query).is_none()
        {
            out.push(Decision::Answer(waiting.waiter, waiting.session, waiting.query));
        } else {
            self.queue_query(view, waiting, out);
        }
    }

    // ---- lapses ----

    /// Whether a session must wait for a grace period before it changes a volume or leases it. Asks for that period.
    fn awaits_grace(&self, view: &View<'_>, volume: VolumeId, session: SessionId, out: &mut Decisions<'_>) -> bool {
        let Some(lapsed) =
            self.lapses.uncovered(view, volume, session).filter(|_| check!("a change waits for a grace period"))
        else {
            return false;
        };
        out.push(Decision::BeginGrace(volume, lapsed));
        true
    }

    /// Whether a volume's grace period must go on.
    pub(crate) fn needs_grace(&self, view: &View<'_>, volume: VolumeId) -> bool {
        self.lapses.needs_grace(view, volume)
    }

    /// Ends the lapses that are over. `heir` gives the newest session of a session's mount, unless it is gone for good.
    pub(crate) fn expire_lapses(&mut self, view: &View<'_>, heir: impl Fn(SessionId) -> Option<SessionId>) {
        let is_settled = |session| heir(session).is_none_or(|heir| self.table.has_reported_opens(heir));
        self.lapses.expire(view, |session| self.table.is_renewing(session), is_settled);
    }

    // ---- sessions ----

    /// Begins a term as leader.
    pub(crate) fn begin_term(&mut self, view: &View<'_>, wall: Timestamp) {
        self.table.begin_term(view, wall);
        self.changes = Changes::in_term(view.replica.term().0);
        self.cooldowns = Cooldowns::default();
        self.lapses = Lapses::inherit(view, wall);
    }

    /// Handles a renewal in this term.
    pub(crate) fn renew(&mut self, view: &View<'_>, renewal: RenewalRequest, out: &mut Decisions<'_>) {
        let RenewalRequest { waiter, session, release, unused } = renewal;
        // A zombie must not become a holder again: it would own the records of its former leases without a count.
        let Some(volume) = view.volume_of(session) else { return };
        self.table.renew(view, session);
        self.table.release(session, release, waiter, out);
        self.table.recall_unused(view, session, volume, &unused);
    }

    /// The recalls for the answer to a session's renewal.
    pub(crate) fn send_recalls(&mut self, view: &View<'_>, session: SessionId) -> Vec<Recall> {
        self.table.send_recalls(view, session)
    }

    /// Recalls the lease that keeps a session from attaching to a volume.
    pub(crate) fn recall_for_attach(
        &mut self,
        view: &View<'_>,
        session: SessionId,
        volume: VolumeId,
        out: &mut Decisions<'_>,
    ) {
        let leases = self.table.conflicts(view, session, volume, Scope::Volume, Rights::EXCLUDE_SESSIONS);
        let recalls: Vec<RecallRequest> = leases.map(RecallRequest::all_of).collect();
        self.table.recall(view, recalls, Some(session), out);
    }

    /// Recalls all read leases in a volume, whose open policy no longer allows the local opens that they permit.
    pub(crate) fn recall_for_policy(&mut self, view: &View<'_>, volume: VolumeId, out: &mut Decisions<'_>) {
        self.table.recall(view, LeaseTable::all_read_leases(view, volume), None, out);
    }

    /// Forgets the sessions that are gone.
    pub(crate) fn drop_ended_sessions(&mut self, gone: &BTreeSet<SessionId>) {
        for session in gone {
            self.table.remove_session(*session);
        }
        self.cooldowns.retain(|session| !gone.contains(&session));
    }

    /// Expires leases and cooldowns.
    pub(crate) fn tick_leases(&mut self, view: &View<'_>, now: u64, out: &mut Decisions<'_>) {
        self.cooldowns.expire(now);
        let expiry = self.table.expire_leases(now);
        out.counters.leases_lapsed += expiry.silent;
        for session in expiry.unacknowledged {
            self.lapses.note(view, session);
        }
    }

    /// Expires contention, holding times, and the recalls that no request waits for any more.
    pub(crate) fn tick_recalls(&mut self, view: &View<'_>) {
        self.table.expire_recalls(view.ticks);
        self.turns.expire(view.now);
        self.takings.expire(view.ticks);
        self.searches.expire(view.ticks);
        if view.ticks.is_multiple_of(SWEEP_TICKS) {
            let holds = |session, Place { volume, inode }| {
                view.machine().writers_and_lockers(volume, inode).any(|of| of == session)
            };
            self.takings.retain(holds);
        }
    }

    // ---- inspection ----

    /// The number of entries in all tables.
    #[cfg(test)]
    pub(crate) fn records(&self) -> usize {
        self.table.records()
            + self.changes.records()
            + self.cooldowns.records()
            + self.turns.records()
            + self.takings.records()
            + self.searches.records()
            + self.lapses.records()
    }

    /// The waiting mutations, in order.
    pub(crate) fn waiting_mutations(&self) -> impl Iterator<Item = MutationId> + '_ {
        self.queue.mutations().map(|waiting| waiting.request.key())
    }

    /// The waiting queries, in order.
    pub(crate) fn waiting_queries(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.queue.queries().map(|waiting| waiting.waiter)
    }

    /// The sessions that wait for a lease on an inode, each with its purpose.
    pub(crate) fn waiting_on(&self, place: Place) -> impl Iterator<Item = (SessionId, Holding)> + '_ {
        let queries = self.queue.queries().filter(move |waiting| waiting.place == place);
        let queries = queries.map(|waiting| (waiting.session, Holding::Kept { bytes: false }));
        queries.chain(self.queue.mutations().filter_map(move |waiting| waiting.waits_on(place)))
    }
}

/// Whether a query cannot do with an inode's committed state, and must have a silent holder fenced. Under a delegation,
/// that is so only for an empty file: its `close` may have returned before the size commit.
fn may_hide_durable_changes(view: &View<'_>, place: Place, lease: Lease) -> bool {
    let may_have_content = || {
        view.read(|txn| find_inode(txn, place.volume, place.inode))
            .is_ok_and(|row| row.size == 0 && row.bound_of(lease.session) > 0)
    };
    lease.rights.has(Rights::CHANGE) || may_have_content()
}

/// Whether an open will be refused whatever the holder does, so that it need not disturb the holder.
fn is_refused_anyway(view: &View<'_>, session: SessionId, place: Place, mutation: &Mutation) -> bool {
    let access = match mutation {
        Mutation::Create { exclusive: true, .. } => return true,
        Mutation::Open { access, .. } | Mutation::Create { open: Some(access), .. } => *access,
        _ => return false,
    };
    view.read(|txn| obstacles(txn, place.volume, place.inode, session, Intent::Open(access)))
        .is_ok_and(|held| !held.is_empty())
}

/// Refuses a mutation that involves a file in length or time recovery.
fn require_lengths(view: &View<'_>, request: &MutationRequest) -> Result<(), MetadataError> {
    let volume = view.volume_of(request.session).filter(|volume| view.machine().is_measuring(*volume));
    let Some(volume) = volume else { return Ok(()) };
    let Some(mutation) = request.mutation() else { return Ok(()) };
    let files = mutation.touches().into_iter().filter(|(_, used)| conflict(*used).needs_length);
    let mut inodes = files.filter_map(|(target, _)| view.resolve(volume, target));
    inodes.try_for_each(|inode| view.machine().require_length(volume, inode))
}

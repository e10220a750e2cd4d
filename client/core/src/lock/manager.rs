//! The locks that the mount holds, the calls that wait for one, and which side decides.
//!
//! ```text
//!            the lease is granted, and no request for the file's locks is in flight
//!   Service ───────────────────────────────────────────────────▶ Local
//!      ▲                                                          │ the lease drains
//!      └──── the service has recorded the locks ── handing over ◀─┘
//! ```
//! * No other session has a lock on a file while its lease is held, and the lease is released only after the hand-over.
//! * The mount grants nothing unless it has renewed lately, because it may have been fenced.
//! * An owner has one request in flight. The service applies concurrent ones in any order, so a late grant or unlock
//!   could undo what the owner was told since.

use super::handover::HandOvers;
use super::inspection::Inspection;
use super::table::{Asking, Owner, Table, owners_of, unlock_all};
use crate::call::{Call, CallId, Caller, Reply};
use crate::error::{ClientError, End};
use crate::journal::Journal;
use crate::lease::{Lease, Leases, State};
use crate::recovery_journal::{Key, Kind};
use crate::sink::{Calls, Sink};
use holdfast_types::{InjectedBug, InjectedBugs, InodeId, Instant, SessionId, check};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace, closes_circle};
use holdfast_wire::namespace::{NamespaceError, Outcome};
use holdfast_wire::resume::Use;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;

/// After a resume, this owner holds the locks that were released before the changes under them were safe. It unlocks at
/// once, and like any unlock, that takes effect after the replay's writes. The kernel's owners are 64-bit hashes.
const STAND_IN: u64 = u64::MAX;

/// A `Call::SetLock`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockCall {
    pub caller: Caller,
    pub inode: InodeId,
    pub lock: Lock,
    pub wait: bool,
}

impl LockCall {
    fn owner(&self) -> Owner {
        Owner::of(self.inode, &self.lock)
    }

    pub fn call(&self) -> Call {
        Call::SetLock { inode: self.inode, lock: self.lock, wait: self.wait }
    }
}

/// The side that grants a file's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decider {
    Service,
    Local,
}

/// What follows the service's answer to a lock request.
#[allow(clippy::large_enum_variant, reason = "it is returned and matched at once")]
pub(crate) enum Next {
    /// The caller has given up and held nothing there before, so the grant is undone with this request.
    Undo(LockCall),
    Wait,
    Reply(Result<Reply, ClientError>),
}

#[derive(Default)]
pub(crate) struct Locks {
    pub hand_overs: HandOvers,
    session: SessionId,
    table: Table,
    /// Owners for which the service may have locks on record.
    recorded: BTreeSet<Owner>,
    /// Owners whose locks may differ from that record.
    changed: BTreeSet<Owner>,
    /// Files whose write leases a recovery has inherited and not released yet. After a replay, other sessions may hold
    /// locks on them.
    inherited: BTreeSet<InodeId>,
    /// Owners with a request in flight, and their next calls.
    busy: BTreeMap<Owner, VecDeque<LockCall>>,
    /// Those whose request is an unlock that has had to wait for its barrier.
    delayed_unlocks: BTreeSet<Owner>,
    /// Calls that wait at the service, each with the number of its query.
    remote_waits: BTreeMap<Caller, (u64, LockCall)>,
    /// Calls that wait here, oldest first.
    local_waits: Vec<LockCall>,
    /// A lock was released since those were last checked.
    was_released: bool,
    /// The locks that were released here in this step.
    released: Vec<(InodeId, Lock)>,
    /// The locks that were still held when the session may have ended, each with the call that releases it.
    held_too_long: Vec<(CallId, InodeId, Lock)>,
    /// Where the [`STAND_IN`] has locks, and has not begun to unlock.
    stand_ins: BTreeSet<Owner>,
    /// When each owner that holds locks was last granted an exclusive one.
    exclusive_at: BTreeMap<Owner, Instant>,
    inspection: Inspection,
    bugs: InjectedBugs,
}

impl Locks {
    pub fn new(bugs: InjectedBugs) -> Self {
        Self { bugs, ..Self::default() }
    }

    /// The locks that this mount holds on a file.
    pub fn held_on(&self, inode: InodeId) -> Vec<Lock> {
        self.table.on(inode).collect()
    }

    /// Whether one of these processes holds an exclusive lock, on any file, that was granted at this time or later.
    pub fn has_exclusive_since(&self, processes: &[u32], since: Instant) -> bool {
        let counts = |held: &HeldLock| held.kind == LockKind::Exclusive && processes.contains(&held.pid);
        let is_held = |owner: Owner| self.table.of(owner).iter().any(counts);
        self.exclusive_at.iter().any(|(owner, at)| *at >= since && is_held(*owner))
    }

    pub fn on_granted(&mut self, call: &LockCall, now: Instant) {
        if call.lock.kind == Some(LockKind::Exclusive) {
            self.exclusive_at.insert(call.owner(), now);
        }
    }

    pub fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }

    /// `None`: that is changing, or the lease may have expired.
    pub fn decider(&self, inode: InodeId, leases: &Leases, now: Instant) -> Option<Decider> {
        if self.hand_overs.contains(inode) || self.owes_hand_over(inode, leases) {
            return None;
        }
        if !leases.has(inode, Rights::LOCK) {
            return Some(Decider::Service);
        }
        if self.inherited.contains(&inode) && !leases.has(inode, Rights::EXCLUDE_SESSIONS) {
            return None;
        }
        (leases.may(inode, Rights::LOCK, now) && !self.is_busy(inode)).then_some(Decider::Local)
    }

    /// Like [`Self::decider`], for this request. The leader grants the write lease of a directory whatever tokens other
    /// hosts have, so only the volume lease lets the mount decide on a token.
    pub fn decider_of(&self, inode: InodeId, lock: &Lock, leases: &Leases, now: Instant) -> Option<Decider> {
        if lock.is_token() && !leases.has(Scope::Volume, Rights::LOCK) {
            let is_changing = self.hand_overs.contains(inode) || self.owes_hand_over(inode, leases);
            return (!is_changing).then_some(Decider::Service);
        }
        self.decider(inode, leases, now)
    }

    /// No lock is granted under a file's write lease until [`Self::on_lease_released`].
    pub fn on_lease_inherited(&mut self, inode: InodeId) {
        self.inherited.insert(inode);
    }

    pub fn on_lease_released(&mut self, inode: InodeId) {
        self.inherited.remove(&inode);
    }

    fn is_busy(&self, inode: InodeId) -> bool {
        self.busy.range(owners_of(inode)).next().is_some()
    }

    /// Whether a call waits for a lock that another owner holds.
    pub fn is_waiting(&self, caller: Caller) -> bool {
        self.remote_waits.contains_key(&caller) || self.local_waits.iter().any(|call| call.caller == caller)
    }

    /// Ends a call's wait. Returns the query to cancel, so that the service's deadlock detection forgets it too.
    pub fn cancel(&mut self, caller: Caller) -> Option<u64> {
        self.local_waits.retain(|call| call.caller != caller);
        self.remote_waits.remove(&caller).map(|(query, _)| query)
    }

    // ---- at the service ----

    /// Returns the call if it may be sent now.
    pub fn enqueue(&mut self, call: LockCall) -> Option<LockCall> {
        let Some(queue) = self.busy.get_mut(&call.owner()) else { return Some(self.begin_request(call)) };
        queue.push_back(call);
        None
    }

    /// Whether a request may let another host lock. The service may have locks on record that a recovery has not found.
    pub fn may_release(&self, inode: InodeId, lock: &Lock) -> bool {
        lock.kind.is_none() || self.table.released_by(inode, lock).next().is_some()
    }

    pub fn on_unlock_delayed(&mut self, call: &LockCall) {
        self.delayed_unlocks.insert(call.owner());
    }

    /// Whether a request for a lock could be refused for one whose unlock waits for its barrier. No caller waits for the
    /// unlock at the last `close` of a `flock`, so the next program may ask at once.
    pub fn would_overtake_unlock(&self, inode: InodeId, lock: &Lock) -> bool {
        lock.kind.is_some() && self.delayed_unlocks.range(owners_of(inode)).next().is_some()
    }

    fn begin_request(&mut self, call: LockCall) -> LockCall {
        self.busy.entry(call.owner()).or_default();
        self.recorded.extend(call.lock.kind.map(|_| call.owner()));
        call
    }

    pub fn on_answer(&mut self, calls: &Calls, call: LockCall, result: Result<Outcome, ClientError>) -> Next {
        self.delayed_unlocks.remove(&call.owner());
        let unlock = Lock { kind: None, ..call.lock };
        match &result {
            Ok(Outcome::Locked { in_the_way: None, .. }) => self.table.set(self.session, call.inode, &call.lock),
            Ok(Outcome::Locked { .. }) if unlock.space == LockSpace::Whole => {
                self.table.set(self.session, call.inode, &unlock);
            }
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale)) => {
                self.table.forget(call.inode)
            }
            _ => {}
        }
        if self.table.of(call.owner()).is_empty() {
            self.recorded.remove(&call.owner());
        }
        let is_pending = calls.is_pending(call.caller);
        match result {
            Ok(Outcome::Locked { in_the_way: None, replaced: false }) if !is_pending && call.lock.kind.is_some() => {
                Next::Undo(LockCall { lock: unlock, wait: false, ..call })
            }
            Ok(Outcome::Locked { in_the_way: Some(_), .. }) if is_pending && call.wait => Next::Wait,
            Ok(Outcome::Locked { in_the_way, .. }) => Next::Reply(Ok(Reply::Locked { granted: in_the_way.is_none() })),
            Ok(_) => Next::Reply(Err(ClientError::Protocol { detail: "unexpected reply to a lock request" })),
            Err(error) => Next::Reply(Err(error)),
        }
    }

    /// The owner's next call to send after this one. An unlock is sent even if its caller has given up.
    pub fn next_request(&mut self, calls: &Calls, done: LockCall) -> Option<LockCall> {
        while let Some(next) = self.busy.get_mut(&done.owner())?.pop_front() {
            if next.lock.kind.is_none() || calls.is_pending(next.caller) {
                return Some(self.begin_request(next));
            }
        }
        self.busy.remove(&done.owner());
        None
    }

    pub fn wait_remotely(&mut self, call: LockCall, query: u64) {
        self.remote_waits.insert(call.caller, (query, call));
    }

    // ---- here ----

    pub fn conflict(&self, inode: InodeId, lock: &Lock) -> Option<HeldLock> {
        self.table.in_the_way(inode, lock).next().copied()
    }

    pub fn grant(&mut self, sink: &mut Sink, leases: &mut Leases, call: LockCall) {
        let LockCall { caller, inode, lock, wait } = call;
        if lock.kind.is_some() && !sink.calls.is_pending(caller) {
            return;
        }
        // A sole mount takes a token for each listing. That needs no flush: if the mount is fenced, any change by
        // another host keeps it out.
        if !lock.is_token() {
            self.note_release(inode, &lock);
        }
        let verdict = self.table.ask(self.session, inode, &lock);
        if self.table.of(call.owner()).is_empty() && !self.recorded.contains(&call.owner()) {
            self.changed.remove(&call.owner());
        } else {
            self.changed.insert(call.owner());
        }
        leases.used(inode, sink.now());
        match verdict {
            Asking::Granted => {
                self.on_granted(&call, sink.now());
                if let Some(used) = Use::of_lock(&lock).filter(|_| lock.is_demanded()) {
                    leases.note_use(inode, used);
                }
                sink.complete(caller, Ok(Reply::Locked { granted: true }));
            }
            Asking::TooMany => sink.fail(caller, NamespaceError::TooManyLocks),
            Asking::InTheWay if !wait => sink.complete(caller, Ok(Reply::Locked { granted: false })),
            Asking::InTheWay if self.would_deadlock(&sink.calls, &call) => sink.fail(caller, NamespaceError::Deadlock),
            Asking::InTheWay => self.local_waits.push(call),
        }
        // A refused whole-file lock releases the owner's old one.
        let is_lost = verdict == Asking::InTheWay && lock.space == LockSpace::Whole;
        self.was_released |= is_lost || lock.kind != Some(LockKind::Exclusive);
    }

    fn note_release(&mut self, inode: InodeId, lock: &Lock) {
        self.released.extend(self.table.released_by(inode, lock).map(|part| (inode, part)));
    }

    pub fn take_released(&mut self) -> Vec<(InodeId, Lock)> {
        std::mem::take(&mut self.released)
    }

    /// As at the service: byte ranges only, and an owner is the same on all files.
    fn would_deadlock(&self, calls: &Calls, call: &LockCall) -> bool {
        let in_the_way = |next: &LockCall| {
            Ok::<_, Infallible>(self.table.in_the_way(next.inode, &next.lock).map(|held| held.owner).collect())
        };
        let waits = |owner| {
            let waits = self.local_waits.iter().filter(|next| next.lock.owner == owner && is_range(next));
            waits.filter(|next| calls.is_pending(next.caller)).copied().collect()
        };
        is_range(call) && closes_circle(*call, call.lock.owner, in_the_way, waits) == Ok(true)
    }

    /// Grants the locks that have become free, to the oldest waiter first.
    pub fn wake_waiters(&mut self, sink: &mut Sink, leases: &mut Leases) {
        let mut is_postponed = false;
        while std::mem::take(&mut self.was_released) {
            // The calls stay on the list meanwhile, because the deadlock detection reads it.
            for call in self.local_waits.clone() {
                if self.decider(call.inode, leases, sink.now()) != Some(Decider::Local) {
                    is_postponed = true;
                } else if self.conflict(call.inode, &call.lock).is_none() {
                    self.cancel(call.caller);
                    self.grant(sink, leases, call);
                } else if check!("a woken local lock wait would deadlock", self.would_deadlock(&sink.calls, &call)) {
                    self.cancel(call.caller);
                    sink.fail(call.caller, NamespaceError::Deadlock);
                }
            }
        }
        self.was_released = is_postponed;
    }

    // ---- following the leases ----

    /// Takes out the remote waits whose locks the mount now grants, each with the query to cancel.
    pub fn take_waits_from_service(&mut self, leases: &Leases, now: Instant) -> Vec<(u64, LockCall)> {
        let is_local = |(_, call): &(u64, LockCall)| self.decider(call.inode, leases, now) == Some(Decider::Local);
        let waits: Vec<(u64, LockCall)> = self.remote_waits.values().copied().filter(is_local).collect();
        for (_, call) in waits.iter() {
            self.cancel(call.caller);
        }
        waits
    }

    /// Continues a wait that began at the service.
    pub fn wait_locally(&mut self, call: LockCall) {
        self.local_waits.push(call);
        self.was_released = true;
    }

    /// Takes out the local waits for a file.
    pub fn take_local_waits(&mut self, inode: InodeId) -> Vec<Caller> {
        self.local_waits.extract_if(.., |call| call.inode == inode).map(|call| call.caller).collect()
    }

    /// Takes out the local waits whose locks the service now grants.
    pub fn take_remote_waits(&mut self, leases: &Leases, now: Instant) -> Vec<LockCall> {
        let is_remote = |call: &LockCall| self.decider(call.inode, leases, now) == Some(Decider::Service);
        let calls: Vec<LockCall> = self.local_waits.iter().copied().filter(is_remote).collect();
        for call in calls.iter() {
            self.cancel(call.caller);
        }
        calls
    }

    /// Only a side that sees all waits can detect a deadlock. While a call waits at the service, these files with local
    /// waits must therefore lose their leases.
    pub fn hidden_waits(&self) -> Vec<InodeId> {
        let is_split = self.remote_waits.values().any(|(_, call)| is_range(call));
        self.local_waits.iter().filter(|call| is_split && is_range(call)).map(|call| call.inode).collect()
    }

    /// Whether the lease under which a file's locks were granted is draining.
    fn owes_hand_over(&self, inode: InodeId, leases: &Leases) -> bool {
        let is_owed = |lease: Lease| {
            let is_forgotten = self.bugs.has(InjectedBug::LocksNotHandedOver) && lease.scope == inode.into();
            lease.rights.has(Rights::LOCK) && lease.state != State::Releasing && !is_forgotten
        };
        self.has_unrecorded(inode) && leases.covering(inode).is_some_and(is_owed) && !leases.has(inode, Rights::LOCK)
    }

    /// Whether a file's locks were granted here. If a request for them is in flight, the service has decided so far.
    pub fn has_unrecorded(&self, inode: InodeId) -> bool {
        self.changed.range(owners_of(inode)).next().is_some() && !self.is_busy(inode)
    }

    /// `is_draining_all`: the volume lease is recalled, or the mount is unmounting.
    pub fn begin_hand_overs(&mut self, leases: &Leases, is_draining_all: bool) {
        let inodes: BTreeSet<InodeId> = match is_draining_all {
            true => self.changed.iter().map(|owner| owner.inode).collect(),
            false => leases.draining().collect(),
        };
        let owed = inodes.into_iter().filter(|inode| self.owes_hand_over(*inode, leases));
        self.hand_over(owed.collect());
    }

    /// Records the locks that were granted under write leases, for an administrator. The leases stay, and other lock
    /// calls on those files wait meanwhile. Returns the files on which calls wait: the service sees those only once it
    /// decides, so their leases must go.
    pub fn begin_inspection(&mut self, number: u64, leases: &Leases) -> Vec<InodeId> {
        let is_leased =
            |inode: &InodeId| leases.own(*inode, Rights::LOCK).is_some() && leases.has(*inode, Rights::LOCK);
        let waits = self.local_waits.iter().filter(|call| is_leased(&call.inode));
        if !self.inspection.begin(number, waits.clone().map(|call| call.caller)) {
            return Vec::new();
        }
        let awaited = waits.map(|call| call.inode).collect();
        let changed = self.changed.iter().map(|owner| owner.inode);
        self.hand_over(changed.filter(|inode| is_leased(inode) && self.has_unrecorded(*inode)).collect());
        awaited
    }

    /// The number of the inspection that the service now has everything for.
    pub fn finish_inspection(&mut self, calls: &Calls) -> Option<u64> {
        let is_hidden = |caller| calls.is_pending(caller) && !self.remote_waits.contains_key(&caller);
        self.inspection.finish(self.hand_overs.is_empty(), is_hidden)
    }

    fn hand_over(&mut self, inodes: BTreeSet<InodeId>) {
        let owners = inodes.into_iter().flat_map(|inode| self.changed.range(owners_of(inode)));
        for owner in owners.copied().collect::<Vec<_>>() {
            self.changed.remove(&owner);
            let all = unlock_all(owner);
            let held = self.table.of(owner).iter();
            let held =
                held.map(|&HeldLock { pid, start, end, kind, .. }| Lock { pid, start, end, kind: Some(kind), ..all });
            for lock in self.recorded.contains(&owner).then_some(all).into_iter().chain(held) {
                self.hand_overs.add(owner.inode, lock);
            }
        }
    }

    pub fn on_handed_over(
        &mut self,
        inode: InodeId,
        lock: Lock,
        result: Result<Outcome, ClientError>,
    ) -> Result<(), End> {
        let owner = Owner::of(inode, &lock);
        self.hand_overs.on_answer(inode);
        self.table.touch(owner);
        self.recorded.remove(&owner);
        match result {
            Ok(Outcome::Locked { in_the_way: None, .. }) => self.recorded.extend(lock.kind.map(|_| owner)),
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale | NamespaceError::Invalid)) => {
                self.table.forget(inode);
            }
            // No other session had a lock, so this is a fault. The owner relies on the lock and cannot be told.
            _ => return Err(End::other("a locally granted lock was lost when its lease was recalled")),
        }
        Ok(())
    }

    // ---- across workers and sessions ----

    /// Journals the owners that have changed. An empty record means that the service may still have locks.
    pub fn journal(&mut self, journal: &mut Journal) {
        for owner in self.table.take_touched() {
            if self.table.of(owner).is_empty() {
                self.exclusive_at.remove(&owner);
            }
            let kind = if owner.space == LockSpace::Range { Kind::RangeLocks } else { Kind::WholeLocks };
            let key = Key(kind, owner.inode.0, owner.number);
            match self.table.of(owner) {
                [] if !self.recorded.contains(&owner) => journal.remove(key),
                held => journal.put(key, held),
            }
        }
    }

    /// Whether an owner holds nothing and asks for nothing.
    pub fn is_idle(&self, owner: Owner) -> bool {
        self.table.of(owner).is_empty() && !self.busy.contains_key(&owner)
    }

    /// Restores an owner's locks from the journal. The service may have anything on record for it.
    pub fn restore(&mut self, owner: Owner, held: Vec<HeldLock>) {
        self.table.restore(owner, held);
        self.stand_ins.extend((owner.number == STAND_IN).then_some(owner));
        self.recorded.insert(owner);
        self.changed.insert(owner);
    }

    /// A program begins to unlock after so long a silence that another host may have had the lock meanwhile.
    pub fn on_late_unlock(&mut self, calls: &Calls, id: CallId, inode: InodeId, unlock: &Lock) {
        self.held_too_long.retain(|(earlier, ..)| calls.is_pending(*earlier));
        self.held_too_long.extend(self.table.released_by(inode, unlock).map(|part| (id, inode, part)));
    }

    /// The locks of those unlocks that are still unanswered.
    pub fn held_too_long(&self, calls: &Calls) -> Vec<(InodeId, Lock)> {
        let unanswered = self.held_too_long.iter().filter(|(id, ..)| calls.is_pending(*id));
        unanswered.map(|(_, inode, lock)| (*inode, *lock)).collect()
    }

    /// The session has ended while a request was in flight.
    pub fn apply_if_unlock(&mut self, inode: InodeId, lock: &Lock) {
        if lock.kind.is_none() {
            self.table.set(self.session, inode, lock);
        }
    }

    /// Applies the unlocks that the ended session has not sent, and returns what they release. `unsent` are the
    /// requests that are not queued here.
    pub fn finish_unlocks(&mut self, mut unsent: Vec<(InodeId, Lock)>) -> Vec<(InodeId, Lock)> {
        unsent.extend(self.busy.values().flatten().map(|call| (call.inode, call.lock)));
        unsent.extend(self.take_stand_ins());
        for (inode, lock) in unsent.into_iter().filter(|(_, lock)| lock.kind.is_none()) {
            self.note_release(inode, &lock);
            self.table.set(self.session, inode, &lock);
        }
        self.take_released()
    }

    /// The requests that restore all granted locks, in order, and give the `released` ones to the [`STAND_IN`].
    pub fn claim(&self, released: impl Iterator<Item = (InodeId, Lock)>) -> Vec<(InodeId, Lock)> {
        let mut requests: Vec<_> = released.map(|(inode, lock)| (inode, Lock { owner: STAND_IN, ..lock })).collect();
        // Where two overlap, the later one counts.
        requests.sort_by_key(|(_, lock)| lock.kind == Some(LockKind::Exclusive));
        let stand_ins: BTreeSet<Owner> = requests.iter().map(|(inode, lock)| Owner::of(*inode, lock)).collect();
        for (inode, lock) in self.table.all() {
            // A program may have locked the range again.
            let unlock = Lock { owner: STAND_IN, kind: None, ..lock };
            if stand_ins.contains(&Owner::of(inode, &unlock)) {
                requests.push((inode, unlock));
            }
            requests.push((inode, lock));
        }
        requests
    }

    /// The unlocks of the [`STAND_IN`] that have yet to begin.
    pub fn take_stand_ins(&mut self) -> Vec<(InodeId, Lock)> {
        std::mem::take(&mut self.stand_ins).into_iter().map(|owner| (owner.inode, unlock_all(owner))).collect()
    }

    /// Whether a program's request must wait, because it could be refused for a lock that no program holds.
    pub fn awaits_stand_in(&self, inode: InodeId, lock: &Lock) -> bool {
        lock.owner != STAND_IN && !self.table.of(Owner { inode, space: lock.space, number: STAND_IN }).is_empty()
    }

    /// Takes back a claimed lock. The service has it on record, unless a replay has yet to create the file.
    pub fn regain(&mut self, inode: InodeId, lock: &Lock, is_recorded: bool) {
        self.table.set(self.session, inode, lock);
        self.stand_ins.extend((lock.owner == STAND_IN).then_some(Owner::of(inode, lock)));
        let owners = if is_recorded { &mut self.recorded } else { &mut self.changed };
        owners.insert(Owner::of(inode, lock));
    }
}

fn is_range(call: &LockCall) -> bool {
    call.lock.space == LockSpace::Range
}

//! Locks that the mount grants itself, under a write lease on the file or the volume.
//!
//! ```text
//!            the lease is granted, and no request for the file's locks is in flight
//!   Service ───────────────────────────────────────────────────▶ Here
//!      ▲                                                          │ the lease drains
//!      └──── the service has recorded the locks ── handing over ◀─┘
//! ```
//! Invariants:
//! * No other session has a lock on the file while the lease is held, and the lease is released only after the
//!   hand-over.
//! * The mount grants nothing unless it has renewed lately, because it may have been fenced. Calls wait for a renewal.
//! * A hand-over first releases, then sets: one owner may now hold what another has released.

use super::table::{Asking, Owner, owners_of};
use super::{Asked, Locks};
use crate::call::{Call, CallId, Reply};
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::session::State;
use holdfast_types::{InjectedBug, InodeId};
use holdfast_wire::lease::Rights;
use holdfast_wire::lock::{HeldLock, Lock, LockKind, LockSpace, closes_circle};
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome};
use holdfast_wire::resume::Use;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;

/// Requests of hand-overs that are in flight at the same time.
const HANDED_AT_ONCE: usize = 64;

/// Who grants a file's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decides {
    Service,
    Here,
}

/// What the service has yet to be told of one file's locks.
#[derive(Default)]
struct HandOver {
    /// The releases come first.
    unsent: VecDeque<Lock>,
    in_flight: usize,
    /// The requests in flight are releases.
    is_releasing: bool,
}

impl HandOver {
    fn next(&mut self) -> Option<Lock> {
        let is_release = self.unsent.front()?.kind.is_none();
        if !is_release && self.is_releasing && self.in_flight > 0 {
            return None;
        }
        (self.is_releasing, self.in_flight) = (is_release, self.in_flight + 1);
        self.unsent.pop_front()
    }
}

/// See above.
#[derive(Default)]
pub(super) struct Local {
    /// Owners whose locks may differ from the service's record.
    changed: BTreeSet<Owner>,
    /// Calls that wait for a lock here, in the order of asking.
    waiting: Vec<Asked>,
    /// A lock was released, and the waiting calls have not been checked since.
    given_back: bool,
    /// Calls that came while neither side could decide.
    parked: Vec<(CallId, Call)>,
    hand_overs: BTreeMap<InodeId, HandOver>,
    /// The sum over all hand-overs.
    in_flight: usize,
}

impl Local {
    pub fn park(&mut self, id: CallId, call: Call) {
        self.parked.push((id, call));
    }

    /// The requests that wait until either side can decide.
    pub fn parked(&self) -> impl Iterator<Item = (InodeId, Lock)> {
        self.parked.iter().filter_map(|(_, call)| match call {
            Call::SetLock { inode, lock, .. } => Some((*inode, *lock)),
            _ => None,
        })
    }

    /// What the service has on record of an owner is not known.
    pub fn restored(&mut self, owner: Owner) {
        self.changed.insert(owner);
    }

    pub fn forget_wait(&mut self, id: CallId) {
        self.waiting.retain(|asked| asked.id != id);
    }
}

impl Locks {
    /// Whether the service has yet to record locks on a file.
    pub fn is_handing_over(&self, inode: InodeId) -> bool {
        self.local.hand_overs.contains_key(&inode)
    }

    /// The same for any file.
    pub fn is_handing_over_any(&self) -> bool {
        !self.local.hand_overs.is_empty()
    }

    /// An owner's locks were changed here.
    fn changed_here(&mut self, owner: Owner) {
        if self.table.of(owner).is_empty() && !self.recorded.contains(&owner) {
            self.local.changed.remove(&owner);
        } else {
            self.local.changed.insert(owner);
        }
    }

    /// Whether a file's locks were granted here. If a request for them is in flight, the service has decided so far.
    pub fn has_unrecorded(&self, inode: InodeId) -> bool {
        self.local.changed.range(owners_of(inode)).next().is_some() && !self.is_busy(inode)
    }

    fn begin_hand_over(&mut self, inode: InodeId) {
        let mut unsent = VecDeque::new();
        for owner in self.local.changed.range(owners_of(inode)).copied().collect::<Vec<_>>() {
            self.local.changed.remove(&owner);
            let all = Lock { space: owner.1, owner: owner.2, pid: 0, start: 0, end: i64::MAX as u64, kind: None };
            if self.recorded.contains(&owner) {
                unsent.push_front(all);
            }
            let lock = |held: &HeldLock| Lock {
                pid: held.pid,
                start: held.start,
                end: held.end,
                kind: Some(held.kind),
                ..all
            };
            unsent.extend(self.table.of(owner).iter().map(lock));
        }
        if !unsent.is_empty() {
            self.local.hand_overs.insert(inode, HandOver { unsent, ..HandOver::default() });
        }
    }
}

impl ClientCore {
    /// Who answers a call for a lock on a file now. `None`: that is changing, or not known.
    pub(super) fn who_decides(&self, inode: InodeId) -> Option<Decides> {
        if self.locks.is_handing_over(inode) || self.owes_locks(inode) {
            return None;
        }
        if !self.rights(inode).has(Rights::LOCK) {
            return Some(Decides::Service);
        }
        (self.may(inode, Rights::LOCK) && !self.locks.is_busy(inode)).then_some(Decides::Here)
    }

    /// Whether the lease under which a file's locks were granted is draining.
    fn owes_locks(&self, inode: InodeId) -> bool {
        let of_volume = !self.shares() && !self.session.telling();
        let is_ignored = self.config.bugs.has(InjectedBug::LocksNotHandedOver);
        let is_held = of_volume || (self.write_leases.excluding(inode, Rights::LOCK).is_some() && !is_ignored);
        is_held && !self.rights(inode).has(Rights::LOCK) && self.locks.has_unrecorded(inode)
    }

    /// Follows the leases: hands locks over, and moves waiting calls to the side that decides.
    pub(crate) fn settle_locks(&mut self) {
        if !matches!(self.session.state, State::Live | State::Leaving) || self.is_taking_up() {
            return;
        }
        self.move_waits_here();
        self.expose_waits();
        let owed: BTreeSet<InodeId> = if self.is_making_way() {
            self.locks.local.changed.iter().map(|owner| owner.0).filter(|inode| self.owes_locks(*inode)).collect()
        } else {
            self.write_leases.draining().filter(|inode| self.owes_locks(*inode)).collect()
        };
        owed.into_iter().for_each(|inode| self.locks.begin_hand_over(inode));
        self.hand_over();
        let is_remote = |asked: &&Asked| self.who_decides(asked.inode) == Some(Decides::Service);
        for asked in self.locks.local.waiting.iter().filter(is_remote).copied().collect::<Vec<_>>() {
            self.locks.local.forget_wait(asked.id);
            self.set_lock(asked);
        }
        for (id, call) in std::mem::take(&mut self.locks.local.parked) {
            self.look_again();
            self.start_lock_call(id, call);
        }
        self.look_again();
    }

    /// Ends the waits at the service for files whose locks are now granted here.
    fn move_waits_here(&mut self) {
        let is_local = |(_, asked): &&(u64, Asked)| self.who_decides(asked.inode) == Some(Decides::Here);
        for (number, asked) in self.locks.waits.values().filter(is_local).copied().collect::<Vec<_>>() {
            self.locks.waits.remove(&asked.id);
            self.control_drop(number);
            self.locks.local.waiting.push(asked);
            self.locks.local.given_back = true;
        }
    }

    /// Only a side that sees all waits can detect a deadlock. While a call waits at the service, the mount therefore
    /// releases the files for which calls wait here.
    fn expose_waits(&mut self) {
        let is_range = |asked: &Asked| asked.lock.space == LockSpace::Range;
        if self.shares() && self.locks.waits.values().any(|(_, asked)| is_range(asked)) {
            for asked in self.locks.local.waiting.clone().into_iter().filter(is_range) {
                if let Some(lease) = self.write_leases.get(asked.inode) {
                    self.recall_lease(asked.inode, lease.seq);
                }
            }
        }
    }

    /// Begins a call that had to wait. Locks are released whether or not the caller still waits.
    pub(crate) fn start_lock_call(&mut self, id: CallId, call: Call) {
        match call {
            Call::SetLock { inode, lock, wait } if lock.kind.is_none() => {
                self.set_lock(Asked { id, inode, lock, wait });
            }
            call => self.start(id, call),
        }
    }

    // ---- deciding here ----

    pub(super) fn set_lock_here(&mut self, asked: Asked) {
        let Asked { id, inode, lock, .. } = asked;
        if lock.start > lock.end || lock.end > i64::MAX as u64 {
            return self.complete(id, Err(NamespaceError::Invalid.into()));
        }
        if lock.kind.is_none() || self.is_lockable(inode) {
            self.grant_here(asked);
        } else {
            self.query(Some(inode), Purpose::Resume(id, Box::new(asked.call())));
        }
    }

    pub(super) fn test_lock_here(&mut self, id: CallId, inode: InodeId, lock: Lock) {
        if self.is_lockable(inode) {
            self.show_conflict(id, inode, &lock);
        } else {
            self.query(Some(inode), Purpose::Resume(id, Box::new(Call::TestLock { inode, lock })));
        }
    }

    fn show_conflict(&mut self, id: CallId, inode: InodeId, lock: &Lock) {
        let first = self.locks.table.in_the_way(inode, lock).next().copied();
        self.complete(id, Ok(Reply::Conflict(first)));
    }

    /// The inode of a call for a lock is known. (It is not open here: a kernel locks only what is.)
    pub(crate) fn lock_resumed(&mut self, id: CallId, call: Call, kind: FileKind) {
        let (Call::SetLock { inode, .. } | Call::TestLock { inode, .. }) = call else { return };
        match (self.who_decides(inode), call) {
            (_, Call::SetLock { .. }) if kind != FileKind::File => {
                self.complete(id, Err(NamespaceError::Invalid.into()));
            }
            (Some(Decides::Here), Call::SetLock { inode, lock, wait }) => {
                self.grant_here(Asked { id, inode, lock, wait });
            }
            (Some(Decides::Here), Call::TestLock { inode, lock }) => {
                self.show_conflict(id, inode, &lock);
            }
            (_, call) => self.start(id, call),
        }
    }

    fn is_lockable(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.is_open() && !file.gone)
    }

    fn grant_here(&mut self, asked: Asked) {
        let Asked { id, inode, lock, wait } = asked;
        if lock.kind.is_some() && !self.waits(id) {
            return;
        }
        let became = self.locks.table.ask(self.session.id, inode, &lock);
        self.locks.changed_here(asked.owner());
        if let Some(used) = Use::of_lock(&lock).filter(|_| became == Asking::Granted && !self.shares()) {
            self.reconnect.uses.add(inode, used);
        }
        self.write_leases.used(inode, self.now);
        match became {
            Asking::Granted => self.complete(id, Ok(Reply::Locked { granted: true })),
            Asking::TooMany => self.complete(id, Err(NamespaceError::TooManyLocks.into())),
            Asking::InTheWay if !wait => self.complete(id, Ok(Reply::Locked { granted: false })),
            Asking::InTheWay if self.would_wait_for_itself(&asked) => {
                self.complete(id, Err(NamespaceError::Deadlock.into()));
            }
            Asking::InTheWay => self.locks.local.waiting.push(asked),
        }
        // A whole-file lock is given back by asking for another one in vain.
        let less =
            lock.kind != Some(LockKind::Exclusive) || became == Asking::InTheWay && lock.space == LockSpace::Whole;
        self.locks.local.given_back |= less;
    }

    /// As the service sees it: byte ranges only, and an owner is the same on all files.
    fn would_wait_for_itself(&self, asked: &Asked) -> bool {
        if asked.lock.space == LockSpace::Whole {
            return false;
        }
        let in_the_way = |next: &Asked| {
            let held = self.locks.table.in_the_way(next.inode, &next.lock);
            Ok::<_, Infallible>(held.map(|held| held.owner).collect())
        };
        let waits = |owner| {
            let of_owner =
                |next: &&Asked| next.lock.owner == owner && next.lock.space == LockSpace::Range && self.waits(next.id);
            self.locks.local.waiting.iter().filter(of_owner).copied().collect()
        };
        let Ok(circle) = closes_circle(*asked, asked.lock.owner, in_the_way, waits);
        circle
    }

    /// If something was given back: who waits for it has it now, the first to ask first.
    fn look_again(&mut self) {
        let mut is_postponed = false;
        while std::mem::take(&mut self.locks.local.given_back) {
            // All of them stay on the list while each is looked at: who waits for whom is read from it.
            for asked in self.locks.local.waiting.clone() {
                if self.who_decides(asked.inode) != Some(Decides::Here) {
                    is_postponed = true;
                    continue;
                }
                let free = self.locks.table.in_the_way(asked.inode, &asked.lock).next().is_none();
                if free {
                    self.locks.local.forget_wait(asked.id);
                    self.grant_here(asked);
                } else if self.would_wait_for_itself(&asked) {
                    // Whom it waits for has been given more since.
                    self.locks.local.forget_wait(asked.id);
                    self.complete(asked.id, Err(NamespaceError::Deadlock.into()));
                }
            }
        }
        self.locks.local.given_back = is_postponed;
    }

    // ---- handing over ----

    fn hand_over(&mut self) {
        while self.locks.local.in_flight < HANDED_AT_ONCE {
            let next = |(inode, hand_over): (&InodeId, &mut HandOver)| Some((*inode, hand_over.next()?));
            let Some((inode, lock)) = self.locks.local.hand_overs.iter_mut().find_map(next) else { return };
            self.locks.local.in_flight += 1;
            self.mutate(Mutation::SetLock { inode, lock }, Purpose::HandOver(inode, lock));
        }
    }

    pub(crate) fn handed_over(&mut self, inode: InodeId, lock: Lock, result: Result<Outcome, ClientError>) {
        self.locks.local.in_flight -= 1;
        if let Some(hand_over) = self.locks.local.hand_overs.get_mut(&inode) {
            hand_over.in_flight -= 1;
            if hand_over.in_flight == 0 && hand_over.unsent.is_empty() {
                self.locks.local.hand_overs.remove(&inode);
            }
        }
        let owner = (inode, lock.space, lock.owner);
        self.locks.table.touched.insert(owner);
        match result {
            Ok(Outcome::Locked { in_the_way: None, .. }) if lock.kind.is_some() => {
                self.locks.recorded.insert(owner);
            }
            Ok(Outcome::Locked { in_the_way: None, .. }) => {
                self.locks.recorded.remove(&owner);
            }
            Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale | NamespaceError::Invalid)) => {
                // The file is gone, and what was locked with it.
                self.locks.table.forget(inode);
                self.locks.recorded.remove(&owner);
            }
            Ok(_) | Err(_) => {
                // Whoever was granted it here believes in it. It cannot come to this: nobody else had a lock.
                self.session_over("a locally granted lock was lost when its lease was recalled".into());
            }
        }
    }
}

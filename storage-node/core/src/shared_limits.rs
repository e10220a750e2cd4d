//! The limits of a whole node, which are the only state that its slices share: request bytes, resync slots, scrubs,
//! the sessions' rate caps, the queues of shared disks, and the [`Pace`] and progress of copies.
//!
//! These limits cannot be divided. One stuck group would use up its slice's part of the bytes or slots, a lone scrub
//! would get a fraction of the rate, and a window of one chunk per slice would flood a slow disk.
//!
//! * The lock is held for one call, and no other lock is taken under it. An undivided node has no lock and no atomic.
//! * While nothing is being copied, a client's request takes no lock unless it meets a damaged block, its volume has
//!   rate limits, or it shares a disk on which small writes are frequent.
//! * A slice that waits for a resync slot or the scrub ticket is not idle, and asks again on every tick.
//! * Slices that start copies at the same instant may each exceed the window by one chunk.

use crate::api::Limits;
use crate::backlog::Backlog;
use crate::catch_up::Resyncs;
use crate::pace::{CopyTicket, Pace};
use crate::scrub::{Budgets, Due, ScrubTicket};
use crate::slice::{Slice, Slices};
use holdfast_types::{DiskId, GroupId, Instant, NodeId};
use holdfast_wire::rate_cap::RateCaps;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

#[derive(Debug, Default)]
struct State {
    pace: Pace,
    progress: Resyncs,
    /// Slices that were told of their ticket to copy, and have not looked at the queue since.
    called: BTreeSet<usize>,
    /// Groups that hold a resync slot: a general one (`None`) or, if clients are blocked, one of the target node's.
    resync_slots: BTreeMap<GroupId, Option<NodeId>>,
    scrub_ticket: ScrubTicket,
    scrub_budgets: Budgets,
    rate_caps: RateCaps,
    backlogs: BTreeMap<DiskId, Backlog>,
}

impl State {
    fn new(now: Instant) -> Self {
        Self { scrub_budgets: Budgets::new(now), ..Self::default() }
    }
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Unanswered client requests of all slices.
    open_requests: AtomicUsize,
    /// Bytes of changes that wait or are unsettled, in all slices.
    bytes: AtomicUsize,
    /// [`Pace::is_at_work`] as of the last call.
    is_at_work: AtomicBool,
}

/// The state of an undivided node, or a handle to that of a divided one.
#[derive(Debug)]
enum Node {
    Own(Box<State>),
    Shared(Arc<Shared>),
}

impl Default for Node {
    fn default() -> Self {
        Self::Own(Box::default())
    }
}

/// One slice's access to its node's limits, and what the slice holds of them.
#[derive(Debug, Default)]
pub(crate) struct SharedLimits {
    node: Node,
    bytes_here: usize,
    resyncs_here: usize,
    awaits_scrub_ticket: bool,
}

/// Which copy may start now.
pub(crate) enum Next {
    /// One of this slice.
    Here(CopyTicket),
    /// One of a group in another slice, which must be told.
    Elsewhere(GroupId),
    Nothing,
}

impl SharedLimits {
    /// For a node's only slice.
    pub(crate) fn undivided(now: Instant) -> Self {
        Self { node: Node::Own(Box::new(State::new(now))), ..Self::default() }
    }

    /// One for each slice of a node.
    pub(crate) fn for_each_of(slices: Slices, now: Instant) -> Vec<Self> {
        if slices == Slices::ONE {
            return vec![Self::undivided(now)];
        }
        let shared = Arc::new(Shared { state: Mutex::new(State::new(now)), ..Shared::default() });
        (0..slices.count()).map(|_| Self { node: Node::Shared(Arc::clone(&shared)), ..Self::default() }).collect()
    }

    fn state<T>(&mut self, call: impl FnOnce(&mut State) -> T) -> T {
        match &mut self.node {
            Node::Own(state) => call(state),
            Node::Shared(shared) => {
                let mut state = shared.state.lock();
                state.pace.open_requests = shared.open_requests.load(Ordering::Relaxed);
                let result = call(&mut state);
                shared.is_at_work.store(state.pace.is_at_work(), Ordering::Relaxed);
                result
            }
        }
    }

    /// Counts the bytes of a new change. Returns false, and counts nothing, if the node would hold more than
    /// `bytes_max`.
    pub(crate) fn reserve_bytes(&mut self, bytes: usize, bytes_max: usize) -> bool {
        let add = |held: usize| Some(held + bytes).filter(|sum| *sum <= bytes_max);
        let fits = match &self.node {
            Node::Own(_) => add(self.bytes_here).is_some(),
            Node::Shared(shared) => shared.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok(),
        };
        if fits {
            self.bytes_here += bytes;
        }
        fits
    }

    /// Gives back the bytes of a change that was settled or dropped.
    pub(crate) fn release_bytes(&mut self, bytes: usize) {
        self.bytes_here -= bytes;
        if let Node::Shared(shared) = &self.node {
            shared.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Bytes of this slice's changes that wait or are unsettled.
    pub(crate) fn bytes_here(&self) -> usize {
        self.bytes_here
    }

    /// Takes a general resync slot (`None`) or one of a target node's, unless the group has a slot. Returns whether it
    /// has one now.
    pub(crate) fn take_resync_slot(&mut self, group: GroupId, slot: Option<NodeId>, limits: &Limits) -> bool {
        let (had, takes) = self.state(|State { resync_slots, .. }| {
            let had = resync_slots.contains_key(&group);
            let takes = !had && resync_slots.values().filter(|other| **other == slot).count() < limits.resyncs;
            if takes {
                resync_slots.insert(group, slot);
            }
            (had, takes)
        });
        self.resyncs_here += usize::from(takes);
        had || takes
    }

    /// Frees the group's resync slot, if it has one.
    pub(crate) fn release_resync_slot(&mut self, group: GroupId) {
        let had = self.state(|state| state.resync_slots.remove(&group).is_some());
        self.resyncs_here -= usize::from(had);
    }

    /// The number of resync slots that this slice's groups hold.
    pub(crate) fn resyncs_here(&self) -> usize {
        self.resyncs_here
    }

    /// Calls [`ScrubTicket::take`] with this slice's most overdue group.
    pub(crate) fn take_scrub_ticket(&mut self, slice: Slice, due: Option<Due>) -> Option<GroupId> {
        let group = self.state(|state| state.scrub_ticket.take(slice.index, due));
        self.awaits_scrub_ticket = due.is_some() && group.is_none();
        group
    }

    /// Whether this slice has a due scrub that waits for another slice's.
    pub(crate) fn awaits_scrub_ticket(&self) -> bool {
        self.awaits_scrub_ticket
    }

    /// Calls the scrub budgets of the node's disks.
    pub(crate) fn scrub_budgets<T>(&mut self, call: impl FnOnce(&mut Budgets) -> T) -> T {
        self.state(|state| call(&mut state.scrub_budgets))
    }

    /// Calls the rate caps of the node's sessions.
    pub(crate) fn rate_caps<T>(&mut self, call: impl FnOnce(&mut RateCaps) -> T) -> T {
        self.state(|state| call(&mut state.rate_caps))
    }

    /// Calls what all slices have counted in a disk's queue.
    pub(crate) fn backlog<T>(&mut self, disk: DiskId, call: impl FnOnce(&mut Backlog) -> T) -> T {
        self.state(|state| call(state.backlogs.entry(disk).or_default()))
    }

    /// Calls the node's pace.
    pub(crate) fn pace<T>(&mut self, call: impl FnOnce(&mut Pace) -> T) -> T {
        self.state(|state| call(&mut state.pace))
    }

    /// Calls the node's resync progress.
    pub(crate) fn progress<T>(&mut self, call: impl FnOnce(&mut Resyncs) -> T) -> T {
        self.state(|state| call(&mut state.progress))
    }

    /// The most bytes in flight to any node.
    #[cfg(test)]
    pub(crate) fn most_under_way(&self) -> usize {
        match &self.node {
            Node::Own(state) => state.pace.most_under_way(),
            Node::Shared(shared) => shared.state.lock().pace.most_under_way(),
        }
    }

    /// Counts a new client request.
    pub(crate) fn client_asks(&mut self) {
        match &mut self.node {
            Node::Own(state) => state.pace.open_requests += 1,
            Node::Shared(shared) => _ = shared.open_requests.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Counts an answered or cancelled client request.
    pub(crate) fn client_answered(&mut self) {
        match &mut self.node {
            Node::Own(state) => state.pace.open_requests -= 1,
            Node::Shared(shared) => _ = shared.open_requests.fetch_sub(1, Ordering::Relaxed),
        }
    }

    /// Calls [`Pace::pass`] after an input. Returns whether any ticket is queued.
    pub(crate) fn pass(&mut self, now: Instant, limits: &Limits, is_tick: bool) -> bool {
        let rests = matches!(&self.node, Node::Shared(shared) if !shared.is_at_work.load(Ordering::Relaxed));
        (is_tick || !rests) && self.pace(|pace| pace.pass(now, limits))
    }

    /// Takes the node's next ticket if it is this slice's. Tickets keep one order across all slices.
    pub(crate) fn next(&mut self, slice: Slice, limits: &Limits) -> Next {
        self.state(|State { pace, called, .. }| {
            called.remove(&slice.index);
            match pace.next_if(limits, |ticket| slice.owns(ticket.group)) {
                Some(ticket) if slice.owns(ticket.group) => Next::Here(ticket),
                Some(ticket) if called.insert(slice.among.of(ticket.group)) => Next::Elsewhere(ticket.group),
                Some(_) | None => Next::Nothing,
            }
        })
    }
}

//! The requests that wait for leases. Mutations keep their order of arrival, except that requests for turns go last.
//! Queries keep theirs.

use super::changes::Change;
use super::view::Place;
use crate::command::VolumesCommand;
use crate::replies::Waiter;
use holdfast_types::{InodeId, Instant, Sequence, SessionId};
use holdfast_wire::admin::Holding;
use holdfast_wire::guard::Guard;
use holdfast_wire::namespace::{Mutation, Query};
use std::collections::BTreeMap;

/// Identifies a mutation and its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MutationId {
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
}

/// A mutation that has not been proposed yet.
#[derive(Clone, Debug)]
pub(crate) struct MutationRequest {
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
    pub(crate) command: VolumesCommand,
    /// Inodes that the session does not serve from its cache until it has the answer.
    pub(crate) bypassed: Vec<InodeId>,
    /// Another session has wanted the end of the same file while this request did.
    pub(crate) has_rival: bool,
    pub(crate) sender: Sender,
}

/// What a mutation's sender has said about it, beyond what the log gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The mount asks before each change of a file's bytes.
    Asks,
    /// It does, and this is a reservation for appends.
    Appends,
}

impl Sender {
    /// Separates what the log gets from the rest.
    pub(crate) fn of(mutation: Mutation) -> (Mutation, Self) {
        match mutation {
            Mutation::ReserveAppend { inode, end } => (Mutation::reserve(inode, end), Self::Appends),
            mutation => (mutation, Self::Asks),
        }
    }
}

impl MutationRequest {
    pub(crate) fn key(&self) -> MutationId {
        MutationId { session: self.session, sequence: self.sequence }
    }

    pub(super) fn mutation(&self) -> Option<&Mutation> {
        let VolumesCommand::Mutate { mutation, .. } = &self.command else { return None };
        Some(mutation)
    }

    /// The file whose end it reserves.
    pub(crate) fn reserves(&self) -> Option<InodeId> {
        match self.mutation()? {
            Mutation::Reserve { inode, .. } | Mutation::TakeTurn { inode, end: Some(_) } => Some(*inode),
            _ => None,
        }
    }

    /// The inode at which it asks for a turn.
    pub(crate) fn turn_at(&self) -> Option<InodeId> {
        if let Mutation::TakeTurn { inode, .. } = self.mutation()? { Some(*inode) } else { self.takes_file() }
    }

    /// The file of a `TakeFile`. Its sender cannot go on without the lease.
    pub(crate) fn takes_file(&self) -> Option<InodeId> {
        if let Mutation::TakeFile { inode, .. } = self.mutation()? { Some(*inode) } else { None }
    }

    /// The file that it asks to overwrite without a turn.
    pub(super) fn overwrites(&self) -> Option<InodeId> {
        let Mutation::Guard { inode, guard: Some(Guard::Overwrites), .. } = self.mutation()? else { return None };
        Some(*inode)
    }

    /// Whether it lets the present turn have its time, and goes behind the other requests for that inode.
    pub(super) fn queues_for_turn(&self) -> bool {
        self.turn_at().or(self.overwrites()).is_some()
    }

    /// The files whose ends it reserves or sets. It waits while another session may be writing there.
    pub(crate) fn needs_ends_of(&self) -> Vec<InodeId> {
        match self.mutation() {
            Some(Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. })
                if set.size.is_some() =>
            {
                vec![*inode]
            }
            Some(Mutation::RegainShared(_, footprint)) => footprint.logs.iter().map(|log| log.inode).collect(),
            _ => Vec::from_iter(self.reserves().or(self.takes_file())),
        }
    }
}

/// A mutation, and what it waits for.
#[derive(Debug)]
pub(crate) struct WaitingMutation {
    pub(super) request: MutationRequest,
    /// What it changes, once its turn has come.
    pub(super) change: Option<Change>,
    /// The sessions that must acknowledge a recall of a read lease, each with the recall's number.
    pub(super) awaited: BTreeMap<SessionId, u64>,
    /// When the leader recalled those leases.
    pub(super) recalled_at: Instant,
    /// An inode whose write lease or delegation must be released before anything else.
    pub(super) blocked_on: Option<Place>,
    /// It waits to hear from a session that holds one of its files.
    pub(super) awaits_holder: bool,
    /// The sessions whose overwrites must end before its turn, each with the tick at which it was last asked.
    pub(super) overwriters: BTreeMap<SessionId, u64>,
}

impl WaitingMutation {
    /// Its session and purpose, if it waits for a lease on this inode.
    pub(super) fn waits_on(&self, place: Place) -> Option<(SessionId, Holding)> {
        let changes = |change: &Change| change.touches(place) && !self.awaited.is_empty();
        let waits = self.blocked_on == Some(place) || self.change.as_ref().is_some_and(changes);
        let purpose = match self.request.mutation() {
            Some(Mutation::Open { access, .. }) => Holding::Open(*access),
            _ => Holding::Change,
        };
        waits.then_some((self.request.session, purpose))
    }
}

/// A query that waits for the release of a write lease or a delegation.
#[derive(Debug)]
pub(crate) struct WaitingQuery {
    pub(crate) waiter: Waiter,
    pub(crate) session: SessionId,
    pub(crate) query: Query,
    pub(crate) place: Place,
}

#[derive(Debug)]
enum Request {
    Mutation(Box<WaitingMutation>),
    Query(Box<WaitingQuery>),
}

/// The wait queue.
#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    requests: Vec<Request>,
}

impl WaitQueue {
    pub(super) fn push_mutation(&mut self, mutation: WaitingMutation) {
        self.requests.push(Request::Mutation(Box::new(mutation)));
    }

    pub(super) fn push_query(&mut self, query: WaitingQuery) {
        self.requests.push(Request::Query(Box::new(query)));
    }

    pub(super) fn mutations(&self) -> impl Iterator<Item = &WaitingMutation> {
        self.requests.iter().filter_map(|request| match request {
            Request::Mutation(mutation) => Some(&**mutation),
            Request::Query(_) => None,
        })
    }

    pub(super) fn queries(&self) -> impl Iterator<Item = &WaitingQuery> {
        self.requests.iter().filter_map(|request| match request {
            Request::Mutation(_) => None,
            Request::Query(query) => Some(&**query),
        })
    }

    /// Removes and returns the selected mutations.
    pub(super) fn take_mutations(&mut self, select: impl Fn(&WaitingMutation) -> bool) -> Vec<WaitingMutation> {
        let taken = self.requests.extract_if(.., |request| matches!(request, Request::Mutation(one) if select(one)));
        taken.filter_map(|request| if let Request::Mutation(one) = request { Some(*one) } else { None }).collect()
    }

    /// Removes and returns the selected queries.
    pub(super) fn take_queries(&mut self, select: impl Fn(&WaitingQuery) -> bool) -> Vec<WaitingQuery> {
        let taken = self.requests.extract_if(.., |request| matches!(request, Request::Query(one) if select(one)));
        taken.filter_map(|request| if let Request::Query(one) = request { Some(*one) } else { None }).collect()
    }
}

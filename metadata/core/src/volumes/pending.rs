//! The commands and reads that shard 1's leader has in flight, and the requests that wait for each mutation.
//!
//! Each command and read gets one completion event, even after the leader is deposed.

use super::generations::Superseded;
use super::leases::{Change, MutationId, MutationRequest};
use crate::replica::Token;
use crate::replies::{Asker, Waiter};
use crate::requests::volumes::InspectionRequest;
use holdfast_types::{Instant, Sequence, SessionId};
use holdfast_wire::namespace::Query;
use std::collections::{BTreeMap, BTreeSet};

/// What a proposed command is for.
#[derive(Debug)]
pub(super) enum Purpose {
    /// A mutation, whose waiters are in `mutations`. `change` is the part that sessions may have cached.
    Mutation {
        session: SessionId,
        sequence: Sequence,
        /// A copy, if it may have to wait for the end of a file.
        again: Option<Box<MutationRequest>>,
        change: Option<Box<Change>>,
        /// It can change the size of a file that other sessions have open.
        may_resize: bool,
    },
    /// Its result answers a request.
    Answer(Asker),
    /// An attach, which may have to wait again.
    Attach(SessionId),
    /// A generation was raised.
    Raise(Waiter, Superseded),
    /// The end of a session. The caller waits until its resources are released.
    End(Leaving),
    /// Unparks a session that is renewing.
    Revive { waiter: Waiter, session: SessionId, seen: u64, wait: bool },
    /// Commits the snapshot of the pause with this number.
    Snapshot(u64),
    /// Records a taking, for which a query may wait.
    Take(Option<TakeQuery>),
    /// The leader's own work.
    Own(Work),
}

/// A session's `Take` query.
#[derive(Clone, Copy, Debug)]
pub(super) struct TakeQuery {
    pub(super) waiter: Waiter,
    pub(super) session: SessionId,
    /// As in its envelope.
    pub(super) term: holdfast_types::Term,
    pub(super) inode: holdfast_types::InodeId,
    /// Whether the log has the taking.
    pub(super) is_logged: bool,
}

/// The kinds of the leader's own commands. At most one of each kind is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Recall(SessionId),
    Grant(SessionId),
    End,
    EndStep(SessionId),
    ReleaseKept(SessionId),
    Grace(holdfast_types::VolumeId),
    Park,
    Cleaned,
    Drop(holdfast_types::VolumeId),
    Limit(holdfast_types::VolumeId),
    Room,
    Search,
    Recounted,
    Level,
    Family(holdfast_types::VolumeId),
    Sweep,
    Tails,
    Compared,
    Removals,
}

/// What a read is for.
#[derive(Debug)]
pub(super) enum ReadFor {
    Query(Waiter, SessionId, Query),
    Renewal {
        waiter: Waiter,
        session: SessionId,
        seen: u64,
        wait: bool,
    },
    /// An administrator's query of the tables, outside any session.
    Inspection(Waiter, InspectionRequest),
}

/// A request waiting until a session has ended and its resources are released.
#[derive(Debug)]
pub(super) struct Leaving {
    pub(super) waiter: Waiter,
    pub(super) session: SessionId,
    /// Whether an administrator ended it. If so, the reply waits until its resources are released; a detach does not.
    pub(super) forced: bool,
}

/// What is in flight.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    purposes: BTreeMap<Token, Purpose>,
    reads: BTreeMap<Token, ReadFor>,
    /// The requests waiting for each mutation's answer. A retry joins them.
    mutations: BTreeMap<MutationId, Vec<Waiter>>,
    own: BTreeSet<Work>,
}

impl Pending {
    pub(super) fn begin_command(&mut self, token: Token, purpose: Purpose) {
        if let Purpose::Own(work) = purpose {
            self.own.insert(work);
        }
        self.purposes.insert(token, purpose);
    }

    pub(super) fn end_command(&mut self, token: Token) -> Option<Purpose> {
        let purpose = self.purposes.remove(&token)?;
        if let Purpose::Own(work) = &purpose {
            self.own.remove(work);
        }
        Some(purpose)
    }

    /// The mutations in flight that need the end of a file.
    pub(super) fn at_ends_of_files(&self) -> impl Iterator<Item = &MutationRequest> {
        self.purposes.values().filter_map(|purpose| match purpose {
            Purpose::Mutation { again, .. } => again.as_deref(),
            _ => None,
        })
    }

    /// Whether a command of this kind is in flight.
    pub(super) fn is_busy(&self, work: Work) -> bool {
        self.own.contains(&work)
    }

    /// Lets the next term propose its own work, whatever is still in flight from this one.
    pub(super) fn end_term(&mut self) {
        self.own.clear();
    }

    pub(super) fn begin_read(&mut self, token: Token, read: ReadFor) {
        self.reads.insert(token, read);
    }

    pub(super) fn end_read(&mut self, token: Token) -> Option<ReadFor> {
        self.reads.remove(&token)
    }

    /// Adds a request to those that wait for a mutation. Returns whether the mutation was already in progress.
    pub(super) fn join(&mut self, key: MutationId, waiter: Waiter) -> bool {
        let is_known = self.mutations.contains_key(&key);
        self.mutations.entry(key).or_default().push(waiter);
        is_known
    }

    /// The requests that wait for a mutation.
    pub(super) fn waiters(&self, key: MutationId) -> &[Waiter] {
        self.mutations.get(&key).map_or(&[], Vec::as_slice)
    }

    /// Takes the requests that have reached their deadline. The mutation stays in progress.
    pub(super) fn take_due(&mut self, key: MutationId, now: Instant) -> Vec<Waiter> {
        let waiters = self.mutations.get_mut(&key).into_iter();
        waiters.flat_map(|waiters| waiters.extract_if(.., |waiter| waiter.is_due(now))).collect()
    }

    /// Forgets a mutation, and returns the requests that wait for it.
    pub(super) fn end_mutation(&mut self, key: MutationId) -> Vec<Waiter> {
        self.mutations.remove(&key).unwrap_or_default()
    }
}

//! The history of clients' requests and replies, at two levels: application calls and metadata requests.

use holdfast_client_core::{Call, ClientError, HandleId, Reply};
use holdfast_sim::WorldTime;
use holdfast_types::{InodeId, Sequence, SessionId, VolumeId};
use holdfast_wire::metadata::{Answer, MetadataError, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome, Query};
use std::collections::{BTreeMap, BTreeSet};

/// An application call.
#[derive(Clone, Debug)]
pub(super) struct CallRecord {
    pub(super) client: usize,
    /// Index of the mount.
    pub(super) mount: usize,
    pub(super) call: Call,
    /// Order among all invocations and returns.
    pub(super) invoked: u64,
    pub(super) invoked_at: WorldTime,
    /// The highest index of shard 1 whose effect any client had seen at invocation.
    pub(super) seen: u64,
    /// Number of the session's newest asynchronous directory operation at invocation; 0 if none.
    pub(super) early: u64,
    pub(super) returned: Option<Returned>,
}

/// The return of a call.
#[derive(Clone, Debug)]
pub(super) struct Returned {
    pub(super) order: u64,
    pub(super) at: WorldTime,
    /// The last index of shard 1 that had been applied anywhere.
    pub(super) newest: u64,
    /// As [`CallRecord::early`], at the return.
    pub(super) early: u64,
    pub(super) result: Result<Reply, ClientError>,
}

/// One mount by one client.
#[derive(Clone, Debug, Default)]
pub(super) struct MountRecord {
    pub(super) session: Option<SessionId>,
    /// Everything was flushed before it ended.
    pub(super) clean: bool,
    pub(super) over: bool,
    /// If the mount went on under another session, the index of its last record.
    pub(super) resumed: Option<usize>,
}

/// A mutation, by session and sequence.
#[derive(Clone, Debug)]
pub(super) struct MutationRecord {
    pub(super) mutation: Mutation,
    pub(super) invoked: u64,
    pub(super) invoked_at: WorldTime,
    /// The first reply's order, log index and result.
    pub(super) returned: Option<(u64, u64, Result<Outcome, NamespaceError>)>,
}

/// A metadata query.
#[derive(Clone, Debug)]
pub(super) struct QueryRecord {
    pub(super) session: SessionId,
    pub(super) query: Query,
    /// It names a lease, so its answer may lack newer entries that do not concern it. The check of calls covers it.
    pub(super) is_leased: bool,
    pub(super) invoked: u64,
    pub(super) returned: Option<(u64, u64, Result<Outcome, NamespaceError>)>,
}

/// The commit of a snapshot, in the clients' history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    /// Two consecutive orders, for the start and the end of a read.
    pub(super) orders: (u64, u64),
    pub(super) at: WorldTime,
}

/// The whole history of a run.
#[derive(Debug, Default)]
pub(super) struct Record {
    order: u64,
    pub(super) calls: Vec<CallRecord>,
    pub(super) mounts: Vec<MountRecord>,
    pub(super) mutations: BTreeMap<(SessionId, Sequence), MutationRecord>,
    pub(super) queries: Vec<QueryRecord>,
    /// The inode of each handle, by mount.
    pub(super) handles: BTreeMap<(usize, HandleId), InodeId>,
    /// The highest index of shard 1 in any reply to a client.
    pub(super) seen: u64,
    /// The volume, once a client has mounted it.
    pub(super) volume: Option<VolumeId>,
    pub(super) snapshots: BTreeMap<VolumeId, Moment>,
    /// Sessions that were, or may be, forcibly ended; see `fences.rs`.
    pub(super) forced: BTreeSet<SessionId>,
    /// The groups that an operator has asked to restart without their last in-sync member, each with the order of that.
    pub(super) forced_restarts: Vec<(u64, holdfast_types::GroupId)>,
}

impl Record {
    pub(super) fn order(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    /// Records that a client sends or resends a mutation.
    pub(super) fn asked(
        &mut self,
        now: WorldTime,
        key: (SessionId, Sequence),
        mutation: &Mutation,
    ) -> Result<(), String> {
        let invoked = self.order();
        let record = self.mutations.entry(key).or_insert_with(|| MutationRecord {
            mutation: mutation.clone(),
            invoked,
            invoked_at: now,
            returned: None,
        });
        if record.mutation != *mutation {
            return Err(format!("{} {} was sent as {:?}, then as {mutation:?}", key.0, key.1, record.mutation));
        }
        Ok(())
    }

    /// Records the final reply to a mutation.
    pub(super) fn mutated(&mut self, key: (SessionId, Sequence), answer: &Answer) -> Result<(), String> {
        let Some(result) = outcome(answer) else { return Ok(()) };
        self.seen = self.seen.max(answer.applied.0);
        let order = self.order();
        let Some(record) = self.mutations.get_mut(&key) else { return Err(format!("{key:?} was never sent")) };
        match &record.returned {
            None => record.returned = Some((order, answer.applied.0, result)),
            Some((_, index, first)) if *index == answer.applied.0 && *first == result => {}
            Some((_, index, first)) => {
                return Err(format!(
                    "{} {}: first answer {first:?} at {index}, later answer {result:?} at {}",
                    key.0, key.1, answer.applied
                ));
            }
        }
        Ok(())
    }

    /// Records the final reply to a query.
    pub(super) fn queried(&mut self, query: usize, answer: &Answer) {
        if matches!(self.queries[query].query, Query::Flushed { .. } | Query::Paused { .. }) {
            return;
        }
        // A reply about a file delegated to another host may be stale. It is sent only if that host is silent.
        if let Some(result) = outcome(answer).filter(|_| answer.delegated.is_none()) {
            self.seen = self.seen.max(answer.applied.0);
            let order = self.order();
            self.queries[query].returned = Some((order, answer.applied.0, result));
        }
        if let Ok(Response::LeasedOutcome(whole)) = &answer.result {
            let QueryRecord { session, invoked, .. } = self.queries[query];
            for ahead in &whole.ahead {
                let returned = Some((self.order(), answer.applied.0, Ok(ahead.outcome.clone())));
                self.queries.push(QueryRecord {
                    session,
                    query: ahead.query.clone(),
                    is_leased: true,
                    invoked,
                    returned,
                });
            }
        }
    }
}

/// The namespace result in a reply, if it has one.
pub(super) fn outcome(answer: &Answer) -> Option<Result<Outcome, NamespaceError>> {
    match &answer.result {
        Ok(Response::Outcome(outcome)) => Some(Ok(outcome.clone())),
        Ok(Response::LeasedOutcome(whole)) => Some(Ok(whole.outcome.clone())),
        Err(MetadataError::Namespace(error)) => Some(Err(*error)),
        Ok(_) | Err(_) => None,
    }
}

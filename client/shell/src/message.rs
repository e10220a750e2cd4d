//! What the shell remembers of a request to a server, and what it concludes from the outcome: who caused the delay, and
//! in which stage.

use holdfast_client_core::{ChunkCall, Failure, Reason};
use holdfast_rpc::{Delay, PeerIdentity, Role, Stage};
use holdfast_types::{GroupId, InodeId, ServerId, ShardId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::metadata::{Envelope, Request};
use holdfast_wire::namespace::{Mutation, Query, SizeCommit};
use std::time::{Duration, Instant};

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Keeps the session current. No call causes it.
    /// Shard 1 stands for the shard of the mount's volume.
    Upkeep(ShardId),
    /// Keeps the map current. No call causes it.
    Map,
    /// Joins the volume, which may wait for other mounts.
    Attach,
    /// Waits for a lock or a file that a program on another host has.
    Await,
    /// Reads or changes the namespace.
    Namespace,
    /// Reads from a group.
    Read(GroupId),
    Change(GroupId),
}

impl Purpose {
    /// The group that a request to a storage node goes to.
    pub fn group(self) -> Option<GroupId> {
        if let Self::Read(group) | Self::Change(group) = self { Some(group) } else { None }
    }
}

/// A request that has been sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub to: PeerIdentity,
    pub name: &'static str,
    pub purpose: Purpose,
    /// The file, or the directory of a name. `None` for a request about several, or about none.
    pub inode: Option<InodeId>,
    /// The server holds it by design, so it is never slow.
    pub is_held: bool,
    /// It commits asynchronous directory operations, whose calls have returned.
    pub is_async_batch: bool,
    pub sent: Instant,
}

impl Message {
    pub fn to_metadata(server: ServerId, envelope: &Envelope, reason: Reason) -> Self {
        let request = &envelope.request;
        let (name, inode) = match request {
            Request::Query(query) => (query.into(), inode_of_query(query)),
            Request::Mutate(mutation) => (mutation.into(), inode_of_mutation(mutation)),
            _ => (request.into(), None),
        };
        let purpose = match reason {
            Reason::Session => Purpose::Upkeep(envelope.shard.min(ShardId::VOLUMES)),
            Reason::Map => Purpose::Map,
            Reason::Attach => Purpose::Attach,
            Reason::AwaitProgram | Reason::AwaitEvent => Purpose::Await,
            Reason::AsyncBatch | Reason::Namespace => Purpose::Namespace,
        };
        let is_held = matches!(purpose, Purpose::Attach | Purpose::Await)
            || matches!(request, Request::Renew { wait: true, .. })
            || matches!(request, Request::GetMap { wait: true, have } if have.0 > 0);
        Self {
            to: PeerIdentity { role: Role::Metadata, id: server.0 },
            name,
            is_async_batch: reason == Reason::AsyncBatch,
            purpose,
            inode,
            is_held,
            sent: Instant::now(),
        }
    }

    pub fn to_storage(call: &ChunkCall) -> Self {
        let op = &call.request().op;
        let group = call.request().group;
        let inode = match op {
            ChunkOp::Delete { inode, .. }
            | ChunkOp::Highest { inode, .. }
            | ChunkOp::Allocated { inode, .. }
            | ChunkOp::LastChange { inode, .. }
            | ChunkOp::End { inode, .. } => Some(*inode),
            _ => op.chunk().map(|chunk| chunk.inode),
        };
        let purpose = match op.is_change() {
            _ if call.is_prompt => Purpose::Map,
            true => Purpose::Change(group),
            false => Purpose::Read(group),
        };
        let to = PeerIdentity { role: Role::Storage, id: call.node.0 };
        Self { to, name: op.into(), purpose, inode, is_async_batch: false, is_held: false, sent: Instant::now() }
    }

    /// The server and stage that account for most of the time until `now`.
    pub fn cause(&self, now: Instant, delay: Option<Delay>, trouble: Option<&Trouble>) -> Cause {
        let server = self.to;
        let took = now.saturating_duration_since(self.sent);
        let on_the_way = delay.map_or(took, |delay| took.saturating_sub(delay.total));
        match (delay, trouble) {
            (Some(delay), _) if delay.took >= on_the_way => {
                Cause { server: delay.server, stage: delay.stage.name(), took: delay.took }
            }
            (_, Some(trouble)) => Cause { server, stage: trouble.stage(), took },
            (Some(_), None) => Cause { server, stage: "network", took: on_the_way },
            (None, None) if self.is_held => Cause { server, stage: Stage::Held.name(), took },
            (None, None) => Cause { server, stage: "unknown", took },
        }
    }
}

fn inode_of_query(query: &Query) -> Option<InodeId> {
    match query {
        Query::Lookup { parent: inode, .. }
        | Query::GetAttributes { inode }
        | Query::Take { inode }
        | Query::Reread { inode }
        | Query::ReadDirectory { inode, .. }
        | Query::ReadLink { inode }
        | Query::GetXattr { inode, .. }
        | Query::ListXattrs { inode }
        | Query::TestLock { inode, .. }
        | Query::AwaitTrim { inode }
        | Query::AwaitLock { inode, .. }
        | Query::AwaitOpen { inode, .. }
        | Query::AwaitAccess { inode, .. } => Some(*inode),
        _ => None,
    }
}

fn inode_of_mutation(mutation: &Mutation) -> Option<InodeId> {
    match mutation {
        Mutation::Create { parent: inode, .. }
        | Mutation::CreateUnnamed { parent: inode, .. }
        | Mutation::Link { parent: inode, .. }
        | Mutation::Unlink { parent: inode, .. }
        | Mutation::RemoveDirectory { parent: inode, .. }
        | Mutation::RemoveFoundDirectory { parent: inode, .. }
        | Mutation::Rename { from_parent: inode, .. }
        | Mutation::SetAttributes { inode, .. }
        | Mutation::Resize { inode, .. }
        | Mutation::Count { inode, .. }
        | Mutation::Reserve { inode, .. }
        | Mutation::ReserveAppend { inode, .. }
        | Mutation::TakeTurn { inode, .. }
        | Mutation::TakeFile { inode, .. }
        | Mutation::CommitSize { inode, .. }
        | Mutation::CommitAndClose(SizeCommit { inode, .. })
        | Mutation::Open { inode, .. }
        | Mutation::Guard { inode, .. }
        | Mutation::Close { inode, .. }
        | Mutation::SetXattr { inode, .. }
        | Mutation::RemoveXattr { inode, .. }
        | Mutation::SetAcl { inode, .. }
        | Mutation::SetLock { inode, .. } => Some(*inode),
        _ => None,
    }
}

/// Why a request has to be sent again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// It got no answer in time.
    Timeout,
    /// The connection failed, for this reason.
    Unreachable(String),
    /// The server is not the leader, and takes this one for it.
    NotLeader(Option<ServerId>),
    /// The server cannot serve it now, for this reason.
    Refused(String),
    /// The leader gave up waiting for another mount's lease.
    Aborted,
}

impl Trouble {
    pub fn of(failure: Failure) -> Self {
        match failure {
            Failure::TimedOut => Self::Timeout,
            Failure::Unreachable => Self::Unreachable("no connection".into()),
            Failure::Unsupported | Failure::Malformed | Failure::Incompatible(_) => Self::Refused(failure.to_string()),
        }
    }

    fn stage(&self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::Unreachable(_) => "unreachable",
            Self::NotLeader(_) => "election",
            Self::Refused(_) => "refused",
            Self::Aborted => Stage::Recall.name(),
        }
    }
}

/// Completes a sentence about the server.
impl std::fmt::Display for Trouble {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Timeout => f.write_str("does not answer"),
            Self::Unreachable(reason) => write!(f, "cannot be reached ({reason})"),
            Self::NotLeader(None) => f.write_str("knows of no leader"),
            Self::NotLeader(Some(leader)) => write!(f, "follows metadata-{}", leader.0),
            Self::Refused(reason) => write!(f, "cannot serve now ({reason})"),
            Self::Aborted => f.write_str("waits for another mount"),
        }
    }
}

/// The server and the stage that a request waited for longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cause {
    pub server: PeerIdentity,
    pub stage: &'static str,
    pub took: Duration,
}

impl Cause {
    /// The stage of a request whose group cannot serve because `server` is down.
    pub const DOWN: &str = "down";
}

//! Requests to shard 0's leader, which may be another server. Most are of shard 1's leader. Each is repeated until it succeeds.

use crate::api::{Effect, ticks};
use crate::cluster::Cluster;
use crate::replica::Replica;
use holdfast_types::{Epoch, GroupId, ServerId, SessionId, ShardId, Term};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::authority::Holder;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::HostRequest;
use holdfast_wire::loss::LossRequest;
use holdfast_wire::metadata::{Answer, Envelope, MetadataError, Request, Response};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::retirement::KeyRecord;
use holdfast_wire::snapshot::{Seal, SnapshotRequest};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Ticks after which an unanswered request to the other shard is sent again.
const FORWARD_AGAIN_TICKS: u64 = ticks(Duration::from_millis(500));

/// What a server asks shard 0's leader to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShardRequest {
    /// Fence a session on all storage nodes.
    Fence(SessionId),
    /// Record in the map that the sender leads shard 1 in this term.
    Lead(Term),
    /// Note that shard 1's membership now matches this server's recorded state.
    Arrived(ServerId, ServerPlace),
    /// Record which credential uses a session that has no owner.
    Bind(SessionId, CredentialId),
    /// End the layers of the volumes of this pause for their snapshots. A refusal ends this request too.
    Seal(u64, Vec<Seal>),
    /// Let groups of one set serve again, which the sender has marked in this term.
    Marked(Term, Vec<(GroupId, Epoch)>),
    /// Record a public key. A refusal ends this request too.
    Key(KeyRecord),
}

/// What a request is about. At most one request about each subject is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Fence(SessionId),
    Lead(Term),
    Server(ServerId),
    Bind(SessionId, CredentialId),
    Pause(u64),
    Marked(Option<GroupId>),
    Key(Option<Holder>),
}

impl ShardRequest {
    fn subject(&self) -> Subject {
        match self {
            Self::Fence(session) => Subject::Fence(*session),
            Self::Lead(term) => Subject::Lead(*term),
            Self::Arrived(server, _) => Subject::Server(*server),
            Self::Bind(session, credential) => Subject::Bind(*session, *credential),
            Self::Seal(pause, _) => Subject::Pause(*pause),
            Self::Marked(_, groups) => Subject::Marked(groups.first().map(|(group, _)| *group)),
            Self::Key(record) => Subject::Key(record.holder()),
        }
    }

    fn envelope(self) -> Envelope {
        let request = match self {
            Self::Fence(session) => Request::FenceSession { session },
            // One volume needs no feature level 5.
            Self::Seal(_, seals) => Request::Snapshot(Box::new(match <[Seal; 1]>::try_from(seals) {
                Ok([seal]) => SnapshotRequest::Seal(seal),
                Err(seals) => SnapshotRequest::SealGroup(seals),
            })),
            Self::Marked(term, groups) => Request::Loss(Box::new(LossRequest::Marked { term, groups })),
            Self::Lead(term) => Request::LeadVolumes { term },
            Self::Arrived(server, place) => Request::ServerArrived { server, place },
            Self::Bind(session, credential) => Request::BindSession { session, credential },
            Self::Key(record) => Request::Hosts(HostRequest::RecordKey(record)),
        };
        Envelope::outside(ShardId::CLUSTER, request)
    }
}

/// An unanswered request.
struct Forward {
    request: ShardRequest,
    /// The tick of the last attempt.
    sent: u64,
}

/// The unanswered requests to shard 0.
pub(crate) struct Forwards {
    me: ServerId,
    waiting: BTreeMap<u64, Forward>,
    ids: BTreeMap<Subject, u64>,
    next: u64,
    /// Attempts addressed to this server, until the core delivers them.
    local: VecDeque<(u64, Envelope)>,
}

impl Forwards {
    pub(crate) fn new(me: ServerId, seed: u64) -> Self {
        // Start at a random id, or a late reply to an earlier process could confirm another session's fence.
        let next = holdfast_types::prng::mix(seed) >> 1;
        Self { me, waiting: BTreeMap::new(), ids: BTreeMap::new(), next, local: VecDeque::new() }
    }

    /// Sends a request, unless the same one is in flight.
    pub(crate) fn ask(&mut self, request: ShardRequest, cluster: &Replica<Cluster>, tick: u64, out: &mut Vec<Effect>) {
        let Entry::Vacant(entry) = self.ids.entry(request.subject()) else { return };
        let id = *entry.insert(self.next);
        self.next += 1;
        self.waiting.insert(id, Forward { request, sent: tick });
        self.send(id, cluster, tick, out);
    }

    /// Stops repeating the seal of a pause.
    pub(crate) fn cancel_seal(&mut self, pause: u64) {
        if let Some(id) = self.ids.remove(&Subject::Pause(pause)) {
            self.waiting.remove(&id);
        }
    }

    /// Stops repeating all requests.
    pub(crate) fn clear(&mut self) {
        self.waiting.clear();
        self.ids.clear();
    }

    /// Repeats the requests that have had no answer for a while.
    pub(crate) fn send_due(&mut self, cluster: &Replica<Cluster>, tick: u64, out: &mut Vec<Effect>) {
        let due = self.waiting.iter().filter(|(_, forward)| tick >= forward.sent + FORWARD_AGAIN_TICKS);
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send(id, cluster, tick, out);
        }
    }

    fn send(&mut self, id: u64, cluster: &Replica<Cluster>, tick: u64, out: &mut Vec<Effect>) {
        let Some(forward) = self.waiting.get_mut(&id) else { return };
        // If its replica of shard 0 has halted, this server learns of no leader, so it tries each voter in turn.
        let leader = cluster.leader().or_else(|| {
            let voters = cluster.halted().map(|_| cluster.members().voters)?;
            let position = (tick / FORWARD_AGAIN_TICKS) as usize % voters.len().max(1);
            voters.get(position).copied().map(ServerId).filter(|id| *id != self.me)
        });
        forward.sent = tick;
        let envelope = forward.request.clone().envelope();
        match leader {
            Some(to) if to == self.me => self.local.push_back((id, envelope)),
            Some(to) => out.push(Effect::Send { to, message: PeerMessage::Forward { id, envelope } }),
            None => {}
        }
    }

    /// Takes the oldest attempt that is addressed to this server.
    pub(crate) fn next_local(&mut self) -> Option<(u64, Envelope)> {
        self.local.pop_front()
    }

    /// Handles an answer, and returns the request if it is finished. Any other request is sent again when it is due.
    pub(crate) fn answered(&mut self, id: u64, answer: &Answer) -> Option<ShardRequest> {
        match (&self.waiting.get(&id)?.request, &answer.result) {
            (_, Err(MetadataError::NotLeader { .. } | MetadataError::Unavailable { .. })) => None,
            (ShardRequest::Seal(..) | ShardRequest::Key(_), _)
            | (ShardRequest::Fence(_), Ok(Response::Fenced { .. }))
            | (
                ShardRequest::Lead(_) | ShardRequest::Arrived(..) | ShardRequest::Bind(..) | ShardRequest::Marked(..),
                Ok(Response::Done),
            ) => {
                let request = self.waiting.remove(&id)?.request;
                self.ids.remove(&request.subject());
                Some(request)
            }
            _ => None,
        }
    }
}

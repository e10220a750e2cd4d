//! One core on node 1, whose peers, map and clients are played by the test. Its disk works only when the test says so.

use super::authority::{DISK, VOLUME};
use super::scenarios::G;
use super::store::FakeStore;
use super::world::at;
use crate::api::{Awaited, Config, Effect, Input, Limits};
use crate::lineage::Lineage;
use crate::local::{Change, CommandTicket, LocalCommand, LocalError, LocalOp, LocalOutcome};
use crate::node::StorageCore;
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::{
    ChunkIndex, ChunkKey, DiskId, Epoch, Generation, Incarnation, InjectedBugs, InodeId, MapVersion, MemberId, NodeId,
    OpNumber, Sequence, SessionId, SnapshotNumber, Term,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Tracking};
use holdfast_wire::group::{Difference, GroupBody, GroupMessage};
use holdfast_wire::map::{ClusterMap, MapUpdate, SessionGrant, View};
use holdfast_wire::metadata::Request;
use std::collections::BTreeMap;

pub(super) const SESSION: SessionId = SessionId(1);
pub(super) const SECOND_DISK: DiskId = DiskId(2);
pub(super) const CHUNK: ChunkKey = ChunkKey {
    volume: VOLUME,
    inode: InodeId(2),
    generation: Generation(1),
    index: ChunkIndex(0),
    born: SnapshotNumber(0),
};
/// The payload of every write.
pub(super) const BYTE: &[u8] = b"x";

pub(super) fn member(node: u64) -> MemberId {
    MemberId { node: NodeId(node), disk: DISK, incarnation: Incarnation(1) }
}

/// A view whose primary is the first of `in_sync`.
pub(super) fn view(epoch: u64, in_sync: &[u64], syncing: &[u64]) -> View {
    let members = |nodes: &[u64]| nodes.iter().copied().map(member).collect();
    View { epoch: Epoch(epoch), primary: member(in_sync[0]), in_sync: members(in_sync), syncing: members(syncing) }
}

pub(super) struct Rig {
    pub(super) core: StorageCore,
    pub(super) map: ClusterMap,
    pub(super) store: FakeStore,
    pub(super) now_ms: u64,
    /// Disk commands that have not finished.
    pub(super) pending: Vec<(CommandTicket, LocalCommand)>,
    /// Every change that a disk was given.
    pub(super) given: Vec<(DiskId, LocalOp)>,
    pub(super) sent: Vec<GroupMessage>,
    pub(super) relayed: Vec<Input>,
    pub(super) asked: Vec<Request>,
    pub(super) answers: BTreeMap<u64, ChunkAnswer>,
    /// The requests that disk commands and messages have named.
    pub(super) served: Vec<u64>,
    /// What the answered changes waited for.
    pub(super) awaited: Vec<Awaited>,
    /// The reasons of the halts, and the number of restarts that the core has asked for.
    pub(super) halts: Vec<String>,
    pub(super) restarts: usize,
    /// The test breaks an invariant, so none is checked.
    pub(super) may_halt: bool,
    requests: u64,
}

impl Rig {
    /// A core that has no map yet.
    pub(super) fn mapless(lineage: Lineage) -> Self {
        let disks = vec![(DISK, Incarnation(1)), (SECOND_DISK, Incarnation(1))];
        let config = Config {
            node: NodeId(1),
            disks,
            lineage,
            seed: 0,
            bugs: InjectedBugs::default(),
            limits: Limits { piece_bytes_min: 16 << 10, count_leap_max: 0, ..Limits::default() },
            scrubbed: Vec::new(),
        };
        let mut map = ClusterMap { replicas: 3, min_in_sync: 2, session_newest: SESSION, ..ClusterMap::default() };
        map.sessions.insert(SESSION, SessionGrant { volume: VOLUME, read_only: false });
        Self {
            core: StorageCore::new(config, Vec::new(), at(10_000)),
            map,
            store: FakeStore::default(),
            now_ms: 10_000,
            pending: Vec::new(),
            given: Vec::new(),
            sent: Vec::new(),
            relayed: Vec::new(),
            asked: Vec::new(),
            answers: BTreeMap::new(),
            served: Vec::new(),
            awaited: Vec::new(),
            halts: Vec::new(),
            restarts: 0,
            may_halt: false,
            requests: 0,
        }
    }

    /// A core that has just entered its first view.
    pub(super) fn new(view: View) -> Self {
        let mut rig = Self::mapless(Lineage::default());
        rig.step(Input::LeaderHeard { sent_at: at(rig.now_ms), version: rig.map.version });
        rig.enter(view);
        rig
    }

    /// The serving primary of an empty group, in epoch 2.
    pub(super) fn serving(in_sync: &[u64], syncing: &[u64]) -> Self {
        let mut rig = Self::new(view(2, in_sync, syncing));
        rig.sync();
        for node in in_sync[1..].iter() {
            rig.report(*node);
        }
        assert!(rig.serves());
        rig
    }

    pub(super) fn serves(&self) -> bool {
        self.core.primary_of().any(|(_, serves)| serves)
    }

    pub(super) fn step(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.core.step(at(self.now_ms), input, &mut effects);
        if !self.may_halt {
            crate::invariants::check(&self.core);
        }
        for effect in effects {
            match effect {
                Effect::Local { disk, ticket, command, request, .. } => {
                    self.served.extend(request);
                    if let LocalCommand::Apply(op) = &command {
                        self.given.push((disk, op.clone()));
                    }
                    self.store.give(ticket, command.clone());
                    self.pending.push((ticket, command));
                }
                Effect::SendPeer { message, request, .. } => {
                    self.served.extend(request);
                    self.sent.push(message);
                }
                Effect::Answer { id, answer, awaited, .. } => {
                    self.awaited.extend(awaited);
                    self.answers.insert(id, answer);
                }
                Effect::Relay(input) => self.relayed.push(*input),
                Effect::AskView { request, .. } => self.asked.push(request),
                Effect::Halted { reason, .. } => self.halts.push(reason),
                Effect::Restart { .. } => self.restarts += 1,
                _ => {}
            }
        }
    }

    pub(super) fn tick(&mut self, ms: u64) {
        self.now_ms += ms;
        self.step(Input::Tick);
    }

    /// Delivers `map` as a new version.
    pub(super) fn publish(&mut self) {
        self.map.version = self.map.version.next();
        self.step(Input::Map(MapUpdate::Full(self.map.clone().into())));
    }

    pub(super) fn enter(&mut self, view: View) {
        self.map.views = vec![view];
        self.publish();
    }

    pub(super) fn end_session(&mut self) {
        self.map.sessions.clear();
        self.publish();
    }

    /// Finishes disk commands until none is left.
    pub(super) fn sync(&mut self) {
        self.finish(|_| true);
    }

    /// Finishes the matching disk commands, oldest first, until none is left.
    pub(super) fn finish(&mut self, which: impl Fn(&LocalCommand) -> bool) {
        while let Some(found) = self.pending.iter().position(|(_, command)| which(command)) {
            let (ticket, _) = self.pending.remove(found);
            for (ticket, result) in self.store.finish(ticket) {
                self.step(Input::LocalDone { ticket, result });
            }
        }
    }

    /// Finishes the oldest disk command with a result of the test's choice.
    pub(super) fn finish_with(&mut self, result: Result<LocalOutcome, LocalError>) {
        let (ticket, _) = self.pending.remove(0);
        self.store.finish(ticket);
        self.step(Input::LocalDone { ticket, result });
    }

    /// The number of changes that a disk was given, without marks.
    pub(super) fn changes(&self) -> usize {
        self.given.iter().filter(|(_, op)| op.change != Change::Mark).count()
    }

    /// Puts one block into [`CHUNK`] on the disk.
    pub(super) fn fill(&mut self) {
        self.store.groups.entry(G).or_default().chunks.insert(CHUNK, vec![7; 4096]);
    }

    /// A request in the current epoch.
    pub(super) fn request(&self, sequence: u64, op: ChunkOp) -> ChunkRequest {
        ChunkRequest {
            session: SESSION,
            sequence: Sequence(sequence),
            floor: Sequence(0),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group: G,
            epoch: self.map.views[0].epoch,
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op,
        }
    }

    /// A write that overlaps none of another sequence.
    pub(super) fn writing(&self, sequence: u64) -> ChunkRequest {
        let offset = sequence as u32;
        self.request(sequence, ChunkOp::Write { chunk: CHUNK, offset, sums: piece_sums(offset, BYTE) })
    }

    pub(super) fn reading(&self) -> ChunkRequest {
        self.request(0, ChunkOp::Read { chunk: CHUNK, offset: 0, length: 1 })
    }

    /// Submits a request, and returns its key in `answers`.
    pub(super) fn ask(&mut self, request: ChunkRequest) -> u64 {
        let payload = Bytes::from_static(if matches!(request.op, ChunkOp::Write { .. }) { BYTE } else { b"" });
        self.ask_with(request, payload)
    }

    /// Like [`Self::ask`], with a payload of the test's choice.
    pub(super) fn ask_with(&mut self, request: ChunkRequest, payload: Bytes) -> u64 {
        self.requests += 1;
        self.step(Input::Request {
            id: self.requests,
            from: super::sender(&request),
            request,
            payload,
            deadline: at(self.now_ms + 60_000),
        });
        self.requests
    }

    /// A message from a member in the current epoch.
    pub(super) fn message(&self, from: u64, body: GroupBody) -> GroupMessage {
        let epoch = self.map.views[0].epoch;
        GroupMessage {
            group: G,
            epoch,
            from: member(from),
            to: member(1),
            map: self.map.version,
            settled: OpNumber::default(),
            body,
        }
    }

    pub(super) fn deliver(&mut self, message: GroupMessage, payload: &[u8]) {
        self.step(Input::Peer { from: message.from.node, message, payload: Bytes::copy_from_slice(payload) });
    }

    pub(super) fn hear(&mut self, from: u64, body: GroupBody) {
        self.deliver(self.message(from, body), b"");
    }

    /// Looks at the messages to a node, newest first.
    pub(super) fn last_to<T>(&self, node: u64, pick: impl Fn(&GroupBody) -> Option<T>) -> Option<T> {
        self.sent.iter().rev().filter(|message| message.to == member(node)).find_map(|message| pick(&message.body))
    }

    /// The stream of the last query to a member.
    pub(super) fn queried(&self, node: u64) -> u64 {
        let stream = |body: &GroupBody| if let GroupBody::Query { stream } = body { Some(*stream) } else { None };
        self.last_to(node, stream).expect("a query")
    }

    /// A member reports that it holds nothing.
    pub(super) fn report(&mut self, node: u64) {
        let stream = self.queried(node);
        let none = OpNumber::default();
        self.hear(node, GroupBody::Report { stream, last: none, settled: none, changed: Vec::new() });
    }

    /// The stream and position of the last operation that a member was sent.
    pub(super) fn streamed(&self, node: u64) -> Option<(u64, u64)> {
        self.last_to(node, |body| match body {
            GroupBody::Operation { stream, position, .. } => Some((*stream, *position)),
            _ => None,
        })
    }

    /// A member acknowledges all that it was sent.
    pub(super) fn acknowledge(&mut self, node: u64) {
        let (stream, position) = self.streamed(node).expect("an operation");
        self.hear(node, persisted(stream, position));
    }

    /// A member's reply to the last comparison.
    pub(super) fn differences(&self, node: u64, chunks: &[Difference]) -> GroupBody {
        let reply = self.last_to(node, |body| match body {
            GroupBody::Compare { stream, id, range, .. } => {
                Some(GroupBody::Differences { stream: *stream, id: *id, through: range.last, chunks: chunks.to_vec() })
            }
            _ => None,
        });
        reply.expect("a comparison")
    }

    /// Answers all fetches with `block` as the chunk's first block, or with no block if it is empty.
    pub(super) fn answer_fetches(&mut self, block: &[u8]) {
        while let Some(found) = self.sent.iter().position(|message| matches!(message.body, GroupBody::Fetch { .. })) {
            let GroupMessage { to, body: GroupBody::Fetch { id, chunk, .. }, .. } = self.sent.remove(found) else {
                unreachable!("just matched")
            };
            let blocks = if block.is_empty() { Vec::new() } else { vec![0] };
            self.deliver(self.message(to.node.0, GroupBody::Fetched { id, chunk, blocks }), block);
        }
    }
}

/// The acknowledgement of a stream up to a position.
pub(super) fn persisted(stream: u64, durable: u64) -> GroupBody {
    GroupBody::Persisted { stream, durable, received: durable, gap: false, low: false, stuck: false }
}

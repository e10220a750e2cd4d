//! A simulated storage node: the real core and chunk store on a simulated disk, and a stand-in for the shell in
//! `storage-node/server`.

use super::check_node_steps::NodeWitness;
use super::control::Control;
use super::faults::Restores;
use super::losses::Extent;
use super::net::Body;
use super::replicas::rot_key;
use super::slices::Cores;
use super::slow::Gauges;
use super::{Local, Phase, Sim};
use holdfast_journal::MemoryDisk;
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, Latency, WorldTime};
use holdfast_storage_core::local::{CommandTicket, LocalCommand, LocalError, LocalOp, LocalOutcome};
use holdfast_storage_core::{Config, Effect, Input, Lineage, Scrubbed, Slices, StorageCore};
use holdfast_storage_server::chunk_store::{CheckpointJob, ChunkStore, DiskIdentity, StoreOptions};
use holdfast_store::MemoryTable;
use holdfast_types::prng::{Prng, mix};
use holdfast_types::{
    ChunkKey, ClusterId, DiskId, GroupId, Incarnation, InjectedBug, InjectedBugs, MapVersion, NodeId, OpNumber,
    SessionId,
};
use holdfast_wire::chunk::{ChunkAnswer, Refusal};
use holdfast_wire::credential::Caller;
use holdfast_wire::group::GroupBody;
use holdfast_wire::history::{TimelinePoint, Watermark};
use holdfast_wire::inventory::KnownFamilies;
use holdfast_wire::metadata::Request;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub(super) const DISK: DiskId = DiskId(1);
/// Time between ticks of a core.
const TICK: Duration = Duration::from_millis(50);
/// How often a disk checks whether a checkpoint is due.
const CHORES: Duration = Duration::from_millis(500);

/// A node's disk, and its process if it is running.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) actor: Actor,
    pub(super) disk: MemoryDisk,
    pub(super) table: MemoryTable,
    pub(super) process: Option<Process>,
    starts: u64,
    /// Scrub results, kept across restarts.
    noted: BTreeMap<GroupId, Scrubbed>,
    /// Chunks with injected damage on this node, by [`rot_key`].
    pub(super) rotten: BTreeSet<(GroupId, ChunkKey)>,
    /// Set on the one node whose disk is restored from copies.
    pub(super) restores: Option<Restores>,
    /// The watermark and the point on its disk.
    pub(super) watermark: Option<Watermark>,
    pub(super) point: Option<TimelinePoint>,
    /// The newest families, kept across restarts.
    pub(super) families: KnownFamilies,
    /// The highest operation of each group that its disk has ever finished.
    pub(super) stored: BTreeMap<GroupId, OpNumber>,
}

/// The state that a crash loses.
pub(super) struct Process {
    pub(super) cores: Cores,
    pub(super) store: ChunkStore<MemoryDisk>,
    pub(super) incarnation: Incarnation,
    queue: VecDeque<(CommandTicket, LocalOp)>,
    pub(super) writing: Vec<(CommandTicket, LocalOp)>,
    checkpoint: Option<CheckpointJob<MemoryDisk>>,
    checkpoint_every: u32,
    /// Whether a checkpoint has completed, and the chunks changed since it began.
    pub(super) checkpointed: bool,
    pub(super) touched: BTreeSet<(GroupId, ChunkKey)>,
    chores: u32,
    requests: BTreeMap<u64, Unanswered>,
    request_next: u64,
    /// Streams to other nodes, open or connecting.
    peers: BTreeMap<usize, Peer>,
    pub(super) control: Control,
    pub(super) map_told: MapVersion,
    pub(super) acknowledged: MapVersion,
    pub(super) failed: bool,
    pub(super) gauges: Gauges,
    pub(super) witness: NodeWitness,
}

struct Unanswered {
    asker: Actor,
    /// The sender's call id.
    call: u64,
    session: SessionId,
    group: GroupId,
    /// Arrival time; `None` for a retry.
    came: Option<WorldTime>,
    extent: Option<Extent>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    Opening,
    Open,
}

impl Node {
    pub(super) fn new(id: u64, actor: Actor, seed: u64) -> Self {
        let disk = MemoryDisk::new(mix(seed ^ mix(id + 100)));
        Self {
            id: NodeId(id),
            actor,
            disk,
            table: MemoryTable::new(),
            process: None,
            starts: 0,
            noted: BTreeMap::new(),
            rotten: BTreeSet::new(),
            restores: None,
            watermark: None,
            point: None,
            families: KnownFamilies::default(),
            stored: BTreeMap::new(),
        }
    }
}

/// Schedules a power failure within one of the disk's next calls. It often hits the sync of a record and tears the
/// record.
pub(super) fn fail_soon(disk: &MemoryDisk, prng: &mut Prng) {
    let call = prng.between(1, 10);
    if prng.chance(1, 2) { disk.crash_at_sync(1) } else { disk.crash_at_operation(call) }
}

impl Node {
    /// Whether the disk is writing a batch.
    pub(super) fn is_writing(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.writing.is_empty())
    }
}

impl Sim {
    pub(super) fn start_node(&mut self, at: usize) {
        let (id, actor) = (self.nodes[at].id, self.nodes[at].actor);
        let now = self.world.local_now(actor);
        let node = &mut self.nodes[at];
        node.starts += 1;
        let restores = node.restores.as_mut().filter(|_| self.phase == Phase::Hostile);
        if let Some(replacement) = restores.and_then(Restores::replacement) {
            (node.disk, node.table) = replacement;
            self.stats.disks_restored += 1;
        }
        let owner = DiskIdentity { cluster: ClusterId(1), node: id, disk: DISK };
        let bugs = InjectedBugs::of(self.setup.bug);
        let random = mix(self.seed ^ mix(node.starts));
        let previous_incarnation = Incarnation(random >> 32);
        let options = StoreOptions { bugs, previous_incarnation, ..StoreOptions::for_simulation() }.drawn(random);
        let store = match ChunkStore::open(node.disk.clone(), Arc::new(node.table.clone()), owner, options) {
            Ok(store) => store,
            Err(error) => return self.fail(format!("{id} cannot open its disk: {error}")),
        };
        self.stats.torn += u64::from(store.found_torn());
        if let Err(reason) = super::replicas::scrub(&store, &node.rotten) {
            return self.fail(format!("{id}, just started: {reason}"));
        }
        let incarnation = store.incarnation();
        let config = Config {
            node: id,
            disks: vec![(DISK, incarnation)],
            lineage: Lineage::new(MapVersion(0), [(DISK, store.earlier_incarnations())]),
            seed: mix(self.seed ^ mix(id.0 ^ (node.starts << 8))),
            bugs: InjectedBugs::of(self.setup.bug),
            limits: self.setup.storage_limits.clone(),
            scrubbed: node.noted.values().copied().collect(),
        };
        let groups: Vec<_> = store.groups().into_iter().map(|group| (DISK, group)).collect();
        let count = if self.setup.sliced { [3, 2, 3, 1][(id.0 + node.starts) as usize % 4] } else { 1 };
        let slices = Slices::new(count).expect("a valid count");
        node.process = Some(Process {
            cores: Cores::new(slices, StorageCore::sliced(&config, &groups, slices, now)),
            store,
            incarnation,
            queue: VecDeque::new(),
            writing: Vec::new(),
            checkpoint: None,
            checkpoint_every: self.prng.between(1, 20) as u32,
            checkpointed: false,
            touched: BTreeSet::new(),
            chores: 0,
            requests: BTreeMap::new(),
            request_next: 1,
            peers: BTreeMap::new(),
            control: Control::new(self.prng.below(3) as usize, node.watermark, node.point),
            map_told: MapVersion(0),
            acknowledged: MapVersion(0),
            failed: false,
            gauges: Gauges::default(),
            witness: NodeWitness::default(),
        });
        for (delay, what) in [(TICK, Local::NodeTick), (Duration::ZERO, Local::Beat), (CHORES, Local::Chores)] {
            self.after_local(actor, delay, what);
        }
        self.after_local(actor, Duration::from_millis(1), Local::FollowMap);
    }

    /// Crashes a node, interrupting its disk writes.
    pub(super) fn crash_node(&mut self, at: usize, loss: Loss) {
        let Some(mut process) = self.nodes[at].process.take() else { return };
        for core in &process.cores.all {
            self.stats.discarded += core.discarded();
            self.stats.storage += core.counters();
        }
        self.stats.repairs += process.store.reader().damage_totals().repaired;
        if loss == Loss::Power {
            fail_soon(&self.nodes[at].disk, &mut self.prng);
        }
        if !process.writing.is_empty() && (loss == Loss::Power || self.prng.chance(1, 2)) {
            let ops: Vec<LocalOp> = process.writing.drain(..).map(|(_, op)| op).collect();
            // The power loss surfaces as errors here.
            let _ = process.store.apply(&ops);
        }
        if let Some(job) = process.checkpoint.take()
            && self.prng.chance(1, 2)
        {
            let _ = job.run();
        }
        drop(process);
        let node = &mut self.nodes[at];
        node.disk = node.disk.restart(loss);
        if loss == Loss::Power {
            node.table.crash(&mut self.prng);
        }
    }

    /// Feeds an input to the slices that it is for. One of several often stalls before a new map, and sometimes before
    /// another input.
    pub(super) fn node_input(&mut self, at: usize, input: Input) {
        let actor = self.nodes[at].actor;
        self.note(actor, &input);
        let Some(process) = &mut self.nodes[at].process else { return };
        let one_in = if matches!(input, Input::Map(_) | Input::MapWithAccess(..)) { 2 } else { 50 };
        let slices = process.cores.queue(input);
        if slices.len() > 1 && self.prng.chance(1, one_in) {
            let slice = self.prng.below(slices.len() as u64) as usize;
            if !std::mem::replace(&mut process.cores.stalled[slice], true) {
                let stall = Latency::between(Duration::from_micros(20), Duration::from_millis(5));
                let stall = stall.with_spikes(20, Duration::from_millis(100)).sample(&mut self.prng);
                self.world.after(actor, stall, Local::SliceResumes { slice });
            }
        }
        slices.for_each(|slice| self.run_slice(at, slice));
    }

    pub(super) fn slice_resumes(&mut self, at: usize, slice: usize) {
        let Some(process) = &mut self.nodes[at].process else { return };
        process.cores.stalled[slice] = false;
        self.run_slice(at, slice);
    }

    /// Steps a slice's core through its queue and executes the effects.
    fn run_slice(&mut self, at: usize, slice: usize) {
        let actor = self.nodes[at].actor;
        while let Some(process) = &mut self.nodes[at].process
            && let Some(input) = process.cores.take(slice)
        {
            let (mut effects, mut relayed) = (std::mem::take(&mut self.room.node), Vec::new());
            let stray = process.witness.on_input(&process.cores.all[slice], &input);
            process.cores.all[slice].step(self.world.local_now(actor), input, &mut effects);
            let restarts = effects.iter().any(|effect| matches!(effect, Effect::Restart { .. }));
            for effect in effects.drain(..) {
                self.note_effect(actor, &effect);
                self.check_node_effect(at, slice, &effect, stray.as_ref());
                self.node_effect(at, slice, effect, &mut relayed);
            }
            self.room.node = effects;
            if restarts {
                self.crash_actor(actor, Loss::Process);
                return self.restart_actor(actor);
            }
            let Some(process) = self.nodes[at].process.as_mut().filter(|_| self.failure.is_none()) else { return };
            holdfast_storage_core::invariants::check(&process.cores.all[slice]);
            if process.map_told != process.cores.map_version() {
                process.map_told = process.cores.map_version();
                self.stats.maps += 1;
            }
            relayed.into_iter().for_each(|input| self.node_input(at, input));
        }
    }

    /// Executes an effect. Inputs for other slices wait in `relayed`, so that no core is stepped between its effects.
    fn node_effect(&mut self, at: usize, slice: usize, effect: Effect, relayed: &mut Vec<Input>) {
        let actor = self.nodes[at].actor;
        let Some(process) = &mut self.nodes[at].process else { return };
        match effect {
            Effect::Local { ticket, command: LocalCommand::Apply(op), .. } => {
                process.queue.push_back((ticket, op.clone()));
                self.check_lost_copy(at, &op);
                self.check_last_copy(at, &op);
                self.start_disk(at);
            }
            Effect::Local { ticket, command, .. } => self.read_later(at, ticket, command),
            Effect::SendPeer { to, message, payload, .. } => {
                let (compares, group) = (matches!(message.body, GroupBody::Compare { .. }), message.group);
                let to = to.0 as usize - 1;
                match process.peers.get(&to) {
                    Some(Peer::Open) => {
                        let to = self.nodes[to].actor;
                        self.send(actor, to, Body::Group { message: Box::new(message), payload });
                    }
                    Some(Peer::Opening) => {}
                    None => self.open_peer(at, to, Duration::from_millis(1)),
                }
                if compares {
                    self.catching_up(at);
                    self.comparing(group);
                }
            }
            Effect::Answer { id, answer, payload, .. } => {
                if let Some(request) = process.requests.remove(&id) {
                    let Unanswered { asker, call, group, .. } = request;
                    self.check_answer(&request, &answer);
                    if let (ChunkAnswer::Refused(Refusal::BadBlock), Some(extent)) = (&answer, request.extent) {
                        self.note_refusal(at, (group, request.session), extent);
                    }
                    if matches!(answer, ChunkAnswer::Done { .. }) && self.client_of(asker).is_some() {
                        self.acknowledging(actor, group);
                    }
                    self.send(actor, asker, Body::ChunkDone { call, answer, payload });
                }
            }
            Effect::AskView { token, request } => {
                if let Request::Promote { group, member, .. } = &request {
                    self.promoting(actor, *group, *member);
                }
                self.ask_view(at, token, request);
            }
            Effect::FetchMap { .. } => self.fetch_map(at),
            Effect::Acknowledged(version) => {
                if let Some(version) = process.cores.acknowledgements.note(slice, version) {
                    process.acknowledged = version;
                    self.beat_once(at);
                }
            }
            Effect::Relay(input) => relayed.push(*input),
            Effect::SessionEnded(session) => {
                process.requests.retain(|_, request| request.session != session);
            }
            Effect::ScrubNoted(noted) => {
                self.stats.scrubs += u64::from(noted.result.is_some());
                let different = noted.result.map_or(0, |result| result.different);
                if different > 0 && !self.setup.rots {
                    self.fail(format!("{different} chunks of {} differed at rest: {:?}", noted.group, noted.result));
                }
                self.nodes[at].noted.insert(noted.group, noted);
            }
            Effect::Halted { reason, .. } if reason == format!("{:?}", InjectedBug::AssertionFails) => {
                self.halted_at = self.world.now();
            }
            Effect::Halted { group, reason, .. } => self.fail(format!("{} halts {group}: {reason}", self.nodes[at].id)),
            Effect::Restart { .. } => {}
            Effect::DiskFailed { .. } => {
                process.failed = true;
                self.fail(format!("the disk of {} failed without an injected fault", self.nodes[at].id));
            }
        }
    }

    /// Schedules a read. It executes now or later, and reports its result later in both cases.
    fn read_later(&mut self, at: usize, ticket: CommandTicket, command: LocalCommand) {
        let met = match &command {
            LocalCommand::Read { group, chunk, .. } => self.late_copy(*group, *chunk),
            _ => Duration::ZERO,
        };
        let actor = self.nodes[at].actor;
        let now = self.world.local_now(actor);
        let delay = Latency::between(Duration::from_micros(20), Duration::from_millis(1));
        let delay = delay.with_spikes(200, Duration::from_millis(30)).sample(&mut self.prng);
        let delay = delay + self.late_read(at) + met;
        let Some(process) = &mut self.nodes[at].process else { return };
        process.gauges.read(now, delay);
        let early = (!met.is_zero() || self.prng.chance(1, 2)).then(|| process.store.reader().serve(&command));
        if let LocalCommand::BlockSums { group, chunk } = command {
            self.copying(at, group, chunk);
        }
        self.world.after(actor, delay, Local::ReadDone(Box::new((ticket, command, early))));
    }

    /// Checks that no change of a session is acknowledged after its fence has settled.
    ///
    /// A removed primary may acknowledge late: a change that all members of its view made durable before they left the
    /// view precedes the fence. Other clients' reads check that such data is present and that nothing followed it. No
    /// node may apply a change that arrived after the fence settled.
    fn check_answer(&mut self, request: &Unanswered, answer: &ChunkAnswer) {
        let (session, group) = (request.session, request.group);
        let ChunkAnswer::Done { number } = answer else { return };
        let Some(settled) = self.truth[1].fence_settled(session) else { return };
        if request.came.is_some_and(|came| came > settled) {
            return self.fail(format!("a change of {session} arrived after its fence had settled and was applied"));
        }
        // Without a leader the newest view is unknown, and a new leader may not have applied it yet.
        let maps = self.servers.iter().filter_map(|server| server.process.as_ref()).map(|process| process.core.map());
        let newest = maps.filter_map(|map| map.view(group).map(|view| view.epoch)).max();
        if self.leader_of(0).is_some() && newest == Some(number.epoch) {
            self.fail(format!("a change of {session} was acknowledged after its fence had settled"));
        }
    }

    fn start_disk(&mut self, at: usize) {
        let actor = self.nodes[at].actor;
        let Some(process) = &mut self.nodes[at].process else { return };
        if !process.writing.is_empty() || process.queue.is_empty() {
            return;
        }
        process.writing = process.queue.drain(..).collect();
        process.gauges.busy_since = Some(self.world.local_now(actor));
        let delay = self.sync_latency() + self.slowness(at) + self.late_batch(at);
        self.world.after(actor, delay, Local::DiskDone);
        self.overwriting(at, delay);
    }

    pub(super) fn disk_done(&mut self, at: usize) {
        let now = self.world.local_now(self.nodes[at].actor);
        let Some(process) = &mut self.nodes[at].process else { return };
        let (tickets, ops): (Vec<CommandTicket>, Vec<LocalOp>) = process.writing.drain(..).unzip();
        let results = process.store.apply(&ops);
        process.touched.extend(ops.iter().filter_map(|op| op.change.keys().map(|keys| (op.group, keys.first))));
        process.gauges.wrote(now, ops.iter().map(|op| op.change.bytes()).sum());
        for (op, _) in ops.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
            process.witness.on_stored(op);
        }
        for op in &ops {
            let stored = self.nodes[at].stored.entry(op.group).or_default();
            *stored = op.number.max(*stored);
        }
        self.start_disk(at);
        for (ticket, result) in tickets.into_iter().zip(results) {
            let result = result.map(|()| LocalOutcome::Applied);
            self.node_input(at, Input::LocalDone { ticket, result });
        }
    }

    pub(super) fn read_done(
        &mut self,
        at: usize,
        (ticket, command, early): (CommandTicket, LocalCommand, Option<Result<LocalOutcome, LocalError>>),
    ) {
        let Some(process) = &mut self.nodes[at].process else { return };
        let result = early.unwrap_or_else(|| process.store.reader().serve(&command));
        let rotten = match &command {
            LocalCommand::Read { group, chunk, .. } | LocalCommand::ReadUnless { group, chunk, .. } => {
                self.nodes[at].rotten.contains(&rot_key(*group, *chunk))
            }
            _ => false,
        };
        if result == Err(LocalError::BadBlock) && !rotten {
            return self.fail(format!("{}: bad block without injected damage: {command:?}", self.nodes[at].id));
        }
        self.node_input(at, Input::LocalDone { ticket, result });
    }

    /// Checks whether a checkpoint is due, as the disk thread does.
    pub(super) fn chores(&mut self, at: usize) {
        self.probe(at);
        self.watch_space(at);
        if let Node { restores: Some(restores), disk, table, .. } = &mut self.nodes[at] {
            restores.maybe_copy(disk, table);
        }
        let Node { actor, process: Some(process), watermark, point, .. } = &mut self.nodes[at] else { return };
        let actor = *actor;
        (*watermark, *point) = (process.control.watermark, process.control.point);
        process.chores += 1;
        process.store.tick();
        if let Some(job) = process.store.begin_punch() {
            let result = job.run();
            process.store.end_punch(job, &result);
        }
        let due = process.chores.is_multiple_of(process.checkpoint_every) && process.store.is_dirty();
        if process.checkpoint.is_none() && (due || process.store.wants_checkpoint()) {
            process.checkpoint = Some(process.store.begin_checkpoint());
            process.checkpointed = false;
            process.touched.clear();
            let delay = Latency::between(Duration::from_millis(1), Duration::from_millis(200));
            self.world.after(actor, delay.sample(&mut self.prng), Local::CheckpointDone);
        }
        self.after_local(actor, CHORES, Local::Chores);
    }

    pub(super) fn checkpoint_done(&mut self, at: usize) {
        let Some(process) = &mut self.nodes[at].process else { return };
        let Some(job) = process.checkpoint.take() else { return };
        if job.run().and_then(|()| process.store.end_checkpoint(&job)).is_err() {
            let reason = process.store.fault().unwrap_or_default();
            return self.fail(format!("{}: checkpoint: {reason}", self.nodes[at].id));
        }
        process.checkpointed = true;
    }

    pub(super) fn node_tick(&mut self, at: usize) {
        self.node_input(at, Input::Tick);
        self.after_local(self.nodes[at].actor, TICK, Local::NodeTick);
    }

    pub(super) fn node_message(&mut self, at: usize, from: Actor, body: Body) {
        let actor = self.nodes[at].actor;
        let now = self.world.local_now(actor);
        match body {
            Body::Chunk { call, request, payload, patience } => {
                let Some(process) = &mut self.nodes[at].process else { return };
                let id = process.request_next;
                process.request_next += 1;
                let came = (!request.repeated).then_some(self.world.now());
                let (session, group) = (request.session, request.group);
                let extent = Extent::of(&request.op, payload.len());
                process.requests.insert(id, Unanswered { asker: from, call, session, group, came, extent });
                let is_admin = self.operator.as_ref().is_some_and(|operator| operator.admin == from);
                let other = if is_admin { Caller::Admin } else { Caller::Client };
                let from = self.server_of(from).map_or(other, |server| Caller::Server(self.servers[server].id));
                self.node_input(at, Input::Request { id, from, request: *request, payload, deadline: now + patience });
            }
            Body::Cancel { call } => {
                let Some(process) = &mut self.nodes[at].process else { return };
                let of_call = |request: &Unanswered| (request.asker, request.call) == (from, call);
                let id = process.requests.iter().find(|(_, request)| of_call(request)).map(|(id, _)| *id);
                if let Some(id) = id {
                    process.requests.remove(&id);
                    self.node_input(at, Input::Cancelled { id });
                }
            }
            Body::Group { message, payload } => {
                let from = message.from.node;
                self.node_input(at, Input::Peer { from, message: *message, payload });
            }
            Body::Answer { call, answer } => self.control_answered(at, call, *answer),
            Body::Peer { .. } | Body::Ask { .. } | Body::ChunkDone { .. } => unreachable!("not a message for a node"),
        }
    }

    fn open_peer(&mut self, at: usize, peer: usize, delay: Duration) {
        let Some(process) = &mut self.nodes[at].process else { return };
        process.peers.insert(peer, Peer::Opening);
        self.world.after(self.nodes[at].actor, delay, Local::Connect { peer });
    }

    /// Completes an attempt to connect to another node, or schedules a retry.
    pub(super) fn connect(&mut self, at: usize, peer: usize) {
        let (me, other) = (self.nodes[at].actor, self.nodes[peer].actor);
        let cut = self.world.network().is_blocked(me, other) || self.world.network().is_blocked(other, me);
        if cut || !self.world.is_running(other) {
            let pause = Duration::from_millis(self.prng.between(20, 250));
            // A refused connection reveals an exited process. A lost host or a hung process refuses no connection.
            if !cut && self.nodes[peer].process.is_none() && self.prng.chance(1, 2) {
                self.node_input(at, Input::PeerRefused { node: NodeId(peer as u64 + 1) });
            }
            return self.open_peer(at, peer, pause);
        }
        let Some(process) = &mut self.nodes[at].process else { return };
        process.peers.insert(peer, Peer::Open);
        self.streams.close(me, other);
        self.node_input(at, Input::PeerConnected { node: NodeId(peer as u64 + 1) });
    }

    pub(super) fn node_broken(&mut self, at: usize, peer: Actor) {
        self.control_broken(at, peer);
        let Some(process) = &mut self.nodes[at].process else { return };
        let of_peer = process.requests.iter().filter(|(_, request)| request.asker == peer);
        let gone: Vec<u64> = of_peer.map(|(id, _)| *id).collect();
        for id in gone {
            if let Some(process) = &mut self.nodes[at].process {
                process.requests.remove(&id);
            }
            self.node_input(at, Input::Cancelled { id });
        }
        let Some(other) = self.node_of(peer) else { return };
        let Some(process) = &mut self.nodes[at].process else { return };
        if process.peers.get(&other) == Some(&Peer::Open) {
            let pause = Duration::from_millis(self.prng.between(1, 100));
            self.open_peer(at, other, pause);
            self.node_input(at, Input::PeerLost { node: NodeId(other as u64 + 1) });
        }
    }
}

//! A single-threaded test cluster for this crate, with minimal models of the network, disks and storage nodes.

mod acls;
mod async_ops;
mod browsers;
mod chaos;
mod comparisons;
mod credentials;
mod delegations;
mod deleted;
mod disk;
mod encryption;
mod exactly_once;
mod exclusive;
mod feeds;
mod fences;
pub(crate) mod figures;
mod generations;
mod gone;
mod grace;
mod growth;
mod guards;
mod health;
mod held;
mod holes;
mod hostile;
mod hosts;
mod inspections;
mod keys;
mod late_commands;
mod lease_memory;
mod leased_queries;
mod leases;
mod levels;
mod limits;
mod locks;
mod losses;
mod members;
mod model;
mod moves;
mod namespace;
mod open_guards;
mod opens;
mod overwrites;
mod partitions;
mod pauses;
mod pools;
mod predecessors;
mod purges;
mod raft;
mod rates;
mod rebuild;
mod released;
mod restore;
mod resumes;
mod revalidation;
mod rollback;
mod room;
mod scans;
mod schedules;
mod sessions;
mod sets;
mod shards;
mod silent_mounts;
mod slow;
mod snapshot_groups;
mod snapshots;
mod sources;
mod staging;
mod standbys;
mod storage;
mod subscribers;
mod takings;
mod targets;
mod times;
mod views;
mod waits;

use self::disk::ShardDisk;
pub(crate) use self::storage::Storage;
use crate::History;
use crate::api::{Caller, Config, Effect, Input, LogRecord, Recovered, TICK, Waits};
use crate::core::MetadataCore;
use crate::report::Report;
use holdfast_store::{MemoryTable, Table};
use holdfast_types::{
    ClusterId, DiskId, FileName, Incarnation, InodeId, Instant, NodeId, Sequence, ServerId, SessionId, ShardId,
    Timestamp,
};
use holdfast_wire::chunk::ChunkRequest;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::history::Trust;
use holdfast_wire::inventory::Listing;
use holdfast_wire::map::ClusterMap;
use holdfast_wire::metadata::{Answer, ClientRecord, DiskState, Envelope, Heartbeat, MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation, NewNode, Outcome, Query};
use holdfast_wire::peer::PeerMessage;
use holdfast_wire::volume::VolumeRecord;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Bytes reserved on every disk.
const RESERVE: u64 = 1 << 30;

struct Server {
    core: Option<MetadataCore>,
    disks: [ShardDisk; 2],
    history: History,
    halted: Option<String>,
    /// Why the server had to stop.
    stopped: Option<String>,
    /// Chosen at random when its log was created.
    incarnation: u64,
    /// The shard of volumes that it holds.
    shard: ShardId,
    /// It joined a shard that had a server.
    joins: bool,
    /// Writes that are not durable yet, in order.
    writes: VecDeque<(ShardId, u64, Vec<LogRecord>)>,
}

/// Servers, storage nodes, and the messages in flight between them.
pub(crate) struct World {
    servers: BTreeMap<u64, Server>,
    pub(crate) storage: BTreeMap<u64, Storage>,
    messages: VecDeque<(u64, u64, PeerMessage)>,
    /// The followers get the storage nodes' heartbeats too.
    pub(crate) copies_heartbeats: bool,
    /// Servers cut off from the others.
    pub(crate) isolated: BTreeSet<u64>,
    pub(crate) now: Instant,
    /// How far the wall clocks are ahead.
    pub(crate) wall_ahead: Duration,
    ticks: u64,
    requests: u64,
    answers: BTreeMap<u64, Answer>,
    /// What each answered request has waited for.
    pub(crate) waits: BTreeMap<u64, Waits>,
    pub(crate) chunks: Vec<ChunkRequest>,
    /// Storage nodes leave chunk requests unanswered.
    pub(crate) chunks_stuck: bool,
    /// What every group lists as written, of any file.
    pub(crate) allocated: Vec<holdfast_wire::chunk::ByteRange>,
    /// The chunks that the groups list.
    pub(crate) stored: BTreeMap<holdfast_types::ChunkKey, holdfast_wire::inventory::StoredVersion>,
    /// The groups whose requests fail.
    pub(crate) absent: BTreeSet<holdfast_types::GroupId>,
    /// How far ended sessions have written files durably.
    pub(crate) end: u64,
    /// The sequence of an ended session's last change of any file.
    pub(crate) last_change: Sequence,
    config: Config,
    sequences: BTreeMap<SessionId, u64>,
    /// The shards of the sessions that are not in shard 1.
    session_shards: BTreeMap<SessionId, ShardId>,
    /// Reports for operators.
    pub(crate) reports: Vec<Report>,
    /// Drives random disk delays, and the loss, duplication and reordering of messages.
    pub(crate) chaos: Option<holdfast_types::prng::Prng>,
    /// The sessions that answer at once when another wants to take a file from them, as a live mount does.
    pub(crate) answering: BTreeSet<SessionId>,
}

pub(crate) fn address_of(server: u64) -> String {
    format!("m{server}:1")
}

pub(crate) fn name(text: &str) -> FileName {
    FileName::new(text.as_bytes()).unwrap()
}

impl World {
    /// Creates servers and storage nodes that have not exchanged messages yet.
    pub(crate) fn new(servers: u64, storage: u64, change: impl FnOnce(&mut Config)) -> Self {
        let voters: Vec<ServerId> = (1..=servers).map(ServerId).collect();
        let mut config = Config::new(ServerId(1), ClusterId(7), voters.clone(), 1);
        config.servers = voters.into_iter().map(|id| (id, address_of(id.0))).collect();
        config.groups = 8;
        config.storage_expected = storage as u32;
        change(&mut config);
        let node = Storage::new();
        let mut world = Self {
            answering: BTreeSet::new(),
            servers: BTreeMap::new(),
            storage: (1..=storage).map(|id| (id, node.clone())).collect(),
            messages: VecDeque::new(),
            copies_heartbeats: false,
            isolated: BTreeSet::new(),
            now: Instant(1_000_000_000),
            wall_ahead: Duration::ZERO,
            ticks: 0,
            requests: 0,
            answers: BTreeMap::new(),
            waits: BTreeMap::new(),
            chunks: Vec::new(),
            chunks_stuck: false,
            allocated: Vec::new(),
            stored: BTreeMap::new(),
            absent: BTreeSet::new(),
            end: 0,
            last_change: Sequence(0),
            config,
            sequences: BTreeMap::new(),
            session_shards: BTreeMap::new(),
            reports: Vec::new(),
            chaos: None,
        };
        for id in 1..=servers {
            world.make_server(id, false);
        }
        world
    }

    /// Creates a cluster with leaders for both shards, a formed pool and the volume `main`.
    pub(crate) fn formed(servers: u64, storage: u64) -> Self {
        Self::new(servers, storage, |_| {}).when_formed()
    }

    /// Creates a server with an empty log. A joining server knows no peers.
    pub(crate) fn make_server(&mut self, id: u64, joins: bool) {
        self.make_server_of(ShardId::VOLUMES, id, joins);
    }

    pub(crate) fn make_server_of(&mut self, shard: ShardId, id: u64, joins: bool) {
        let incarnation = 1000 + id * 10 + u64::from(self.servers.contains_key(&id));
        let (disks, writes) = (Default::default(), VecDeque::new());
        let history = History { trust: Trust::New, ..History::default() };
        self.servers.insert(
            id,
            Server { core: None, disks, history, halted: None, stopped: None, incarnation, shard, joins, writes },
        );
        self.start(id);
    }

    pub(crate) fn start(&mut self, id: u64) {
        let server = self.servers.get_mut(&id).unwrap();
        let mut config =
            Config { id: ServerId(id), seed: id * 1000, incarnation: server.incarnation, ..self.config.clone() };
        if server.shard != ShardId::VOLUMES {
            (config.shard, config.voters, config.servers) = (server.shard, vec![config.id], Vec::new());
        }
        if server.joins {
            (config.voters, config.servers) = (Vec::new(), Vec::new());
        }
        let [cluster, volumes] = server.disks.each_ref().map(ShardDisk::recover);
        let recovered = Recovered { cluster, volumes, history: server.history.clone() };
        server.core = Some(MetadataCore::new(config, recovered, self.now).unwrap());
    }

    /// Crashes the process. Durable writes survive, and tables revert to a prefix of their commits.
    pub(crate) fn crash(&mut self, id: u64, seed: u64) {
        let server = self.servers.get_mut(&id).unwrap();
        server.core = None;
        server.writes.clear();
        let mut prng = holdfast_types::prng::Prng::new(seed);
        server.disks.iter().for_each(|disk| {
            disk.table.crash(&mut prng);
        });
        self.messages.retain(|(from, to, _)| *from != id && *to != id);
    }

    pub(crate) fn core(&self, id: u64) -> &MetadataCore {
        self.servers[&id].core.as_ref().expect("the server runs")
    }

    pub(crate) fn table(&self, id: u64, shard: ShardId) -> MemoryTable {
        self.servers[&id].disks[shard.slot()].table.clone()
    }

    pub(crate) fn halted(&self, id: u64) -> Option<&String> {
        self.servers[&id].halted.as_ref()
    }

    /// The leader of the highest term that is not cut off.
    pub(crate) fn leader(&self, shard: ShardId) -> Option<u64> {
        let running = self.servers.iter().filter(|(id, _)| !self.isolated.contains(id));
        let leading = running.filter_map(|(id, server)| {
            let core = server.core.as_ref().filter(|core| core.leads(shard))?;
            Some((core.shards()[shard.slot()].term, *id))
        });
        leading.max().map(|(_, id)| id)
    }

    pub(crate) fn step(&mut self, id: u64, input: Input) {
        let Some(core) = self.servers.get_mut(&id).and_then(|server| server.core.as_mut()) else { return };
        let mut effects = Vec::new();
        core.step(self.now, input, &mut effects);
        // An effect can lead to another step, whose writes must not overtake these.
        let server = self.servers.get_mut(&id).unwrap();
        for effect in &mut effects {
            let Effect::Persist { shard, ticket, records, .. } = effect else { continue };
            match self.chaos {
                Some(_) => server.writes.push_back((*shard, *ticket, std::mem::take(records))),
                None => server.disks[shard.slot()].write(std::mem::take(records)),
            }
        }
        effects.into_iter().for_each(|effect| self.act(id, effect));
    }

    fn act(&mut self, id: u64, effect: Effect) {
        match effect {
            Effect::Persist { .. } if self.chaos.is_some() => {}
            Effect::Persist { shard, ticket, .. } => self.step(id, Input::Persisted { shard, ticket }),
            Effect::Send { to, message } => self.messages.push_back((id, to.0, message)),
            Effect::Answer { request, answer, waits } => {
                self.waits.insert(request, waits);
                assert!(self.answers.insert(request, answer).is_none(), "a request is answered once");
            }
            Effect::PersistTables { shard, applied } => {
                self.servers[&id].disks[shard.slot()].table.persist().unwrap();
                self.step(id, Input::TablesPersisted { shard, applied });
            }
            Effect::PersistHistory(history) => {
                self.servers.get_mut(&id).unwrap().history = *history;
                self.step(id, Input::HistoryPersisted);
            }
            Effect::CutLog { shard, base } => {
                let disk = &mut self.servers.get_mut(&id).unwrap().disks[shard.slot()];
                disk.base = base;
                disk.entries.retain(|entry| entry.at.index > base.index);
            }
            Effect::Chunk { job, group, .. } if self.absent.contains(&group) => {
                self.step(id, Input::ChunkDone { job, result: Err(crate::ChunkFailure { reason: "absent".into() }) });
            }
            Effect::Chunk { job, request, .. } => {
                let answer = match request.op {
                    holdfast_wire::chunk::ChunkOp::List { range } => {
                        holdfast_wire::chunk::ChunkAnswer::Listed(self.listing(request.group, range))
                    }
                    _ => storage::answer(&request.op, self.end, self.last_change, &self.allocated),
                };
                self.chunks.push(request);
                if !self.chunks_stuck {
                    self.step(id, Input::ChunkDone { job, result: Ok(answer) });
                }
            }
            Effect::Report(report) => self.reports.push(report),
            Effect::Servers { .. } => {}
            Effect::Stop { reason } | Effect::Superseded { reason } => {
                let server = self.servers.get_mut(&id).unwrap();
                (server.core, server.stopped) = (None, Some(reason));
                server.writes.clear();
            }
            Effect::Halt { reason, .. } => self.servers.get_mut(&id).unwrap().halted = Some(reason),
        }
    }

    /// The versions of a group's first chunk in a range. One chunk a page makes a caller use many.
    fn listing(&self, group: holdfast_types::GroupId, range: holdfast_wire::group::KeyRange) -> Listing {
        let is_own = |chunk: &holdfast_types::ChunkKey| {
            range.contains(*chunk)
                && holdfast_types::GroupId::of(chunk.volume, chunk.inode, chunk.index, self.config.groups) == group
        };
        let first = self.stored.keys().find(|chunk| is_own(chunk));
        let Some(page) = first.copied().map(holdfast_wire::group::KeyRange::versions) else {
            return Listing { versions: Vec::new(), through: range.last };
        };
        Listing {
            versions: self.stored.range(page.first..=page.last).map(|(_, version)| *version).collect(),
            through: page.last,
        }
    }

    /// Delivers all messages in flight.
    pub(crate) fn deliver(&mut self) {
        self.deliver_while(|world| world.chaos.is_none());
        let Some(leader) = self.leader(ShardId::VOLUMES).filter(|_| !self.answering.is_empty()) else { return };
        for holder in self.core(leader).asked_holders() {
            if self.answering.contains(&holder) {
                self.ask_as(
                    leader,
                    Caller::Client,
                    envelope(ShardId::VOLUMES, holder, Request::Query(Query::StatVolume)),
                );
                self.deliver_while(|world| world.chaos.is_none());
            }
        }
    }

    pub(crate) fn deliver_while(&mut self, goes_on: impl Fn(&mut Self) -> bool) {
        while goes_on(self)
            && let Some((from, to, message)) = self.messages.pop_front()
        {
            if !self.isolated.contains(&from) && !self.isolated.contains(&to) {
                self.step(to, Input::Peer { from: ServerId(from), message });
            }
        }
    }

    /// Advances time by one tick.
    pub(crate) fn tick(&mut self) {
        self.tick_servers();
        self.deliver();
        self.disturb();
    }

    /// Advances time by one tick, and leaves the servers' messages undelivered.
    pub(crate) fn tick_servers(&mut self) {
        self.now = self.now + TICK;
        self.ticks += 1;
        if self.ticks.is_multiple_of(10) {
            self.heartbeats();
        }
        let wall = Timestamp::from_nanos(1_700_000_000_000_000_000 + i128::from((self.now + self.wall_ahead).0));
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            self.step(id, Input::Tick { wall });
        }
    }

    /// Delivers some messages in any order, duplicating or dropping a few, and makes some writes durable.
    fn disturb(&mut self) {
        let Some(mut prng) = self.chaos.clone() else { return };
        for _ in 0..prng.below(60) {
            if self.messages.is_empty() {
                break;
            }
            let near = self.messages.len().min(6) as u64;
            let Some((from, to, message)) = self.messages.remove(prng.below(near) as usize) else { break };
            if prng.chance(1, 30) {
                continue;
            }
            if prng.chance(1, 30) {
                self.messages.push_back((from, to, message.clone()));
            }
            if !self.isolated.contains(&from) && !self.isolated.contains(&to) {
                self.step(to, Input::Peer { from: ServerId(from), message });
            }
            self.sync(&mut prng);
        }
        (0..4).for_each(|_| self.sync(&mut prng));
        self.chaos = Some(prng);
    }

    /// Makes one server's oldest writes durable.
    fn sync(&mut self, prng: &mut holdfast_types::prng::Prng) {
        let ids: Vec<u64> = self.servers.keys().copied().collect();
        let id = *prng.pick(&ids);
        let Some(server) = self.servers.get_mut(&id) else { return };
        let count = prng.below(4).min(server.writes.len() as u64) as usize;
        let done: Vec<_> = server.writes.drain(..count).collect();
        for (shard, ticket, records) in done {
            self.servers.get_mut(&id).unwrap().disks[shard.slot()].write(records);
            self.step(id, Input::Persisted { shard, ticket });
        }
    }

    pub(crate) fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Runs until the condition holds, for at most a simulated minute.
    pub(crate) fn until(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1200 {
            if is_so(self) {
                return;
            }
            self.tick();
        }
        panic!("it does not come to this: {what}");
    }

    /// Sends each storage node's heartbeat to the leader, or to every server if there is none or the nodes copy it.
    fn heartbeats(&mut self) {
        let leader = self.leader(ShardId::CLUSTER);
        let running = self.servers.iter().filter(|(id, server)| server.core.is_some() && !self.isolated.contains(id));
        let receives = |id: &u64| self.copies_heartbeats || leader.is_none_or(|led| led == *id);
        let receivers: Vec<u64> = running.map(|(id, _)| *id).filter(receives).collect();
        for node in self.storage.values_mut() {
            let answer = self.answers.remove(&node.heartbeat).map(|answer| answer.result);
            if let Some(Ok(Response::HeardV2 { extensions, .. })) = answer {
                (node.watermark, node.point) = (extensions.get().unwrap(), extensions.get().unwrap());
            }
        }
        let version = leader.map(|leader| self.core(leader).map_version());
        for (id, node) in self.storage.clone() {
            if !node.alive {
                continue;
            }
            if let Some(version) = version.filter(|_| !node.deaf) {
                self.storage.get_mut(&id).unwrap().acknowledged = version;
            }
            let disk = DiskState {
                id: DiskId(0),
                incarnation: Incarnation(node.incarnation),
                capacity: 1 << 40,
                free: node.free,
                reserve: RESERVE,
                oldest_operation_ms: node.oldest_operation_ms,
                failed: node.failed,
                read_us: Some(node.read_us),
                write_us: Some(node.write_us),
                stored: node.stored,
            };
            let disks = if node.diskless { 0 } else { 1 + u32::from(node.has_two_disks) };
            let heartbeat = Heartbeat {
                node: NodeId(id),
                address: format!("s{id}:1"),
                labels: node.labels.clone(),
                pid: id as u32,
                disks: (0..disks).map(|id| DiskState { id: DiskId(id), ..disk.clone() }).collect(),
                acknowledged: self.storage[&id].acknowledged,
                leaving: node.leaving,
                round_trip_us: Some(node.round_trip_us),
            };
            for to in receivers.iter().copied() {
                let groups = self.core(to).cluster.machine.groups.iter().map(|(id, _)| id);
                let mut extensions = sources::evidence(&node, groups);
                extensions.set(&node.path_times);
                if let Some((volume, map)) = node.stuck.zip(version) {
                    extensions.set(&OpenFences { map, volumes: [volume].into() });
                }
                if node.is_blank_and_plain {
                    extensions.set(&holdfast_wire::encryption::BlankPlainDisks(vec![DiskId(0)]));
                }
                if let Some(watermark) = &node.watermark {
                    extensions.set(watermark);
                }
                if let Some(point) = &node.point {
                    extensions.set(point);
                }
                let request = Request::HeartbeatV2 { heartbeat: heartbeat.clone(), extensions };
                let asked = envelope(ShardId::CLUSTER, SessionId::NONE, request);
                self.storage.get_mut(&id).unwrap().heartbeat = self.ask_as(to, Caller::Storage(NodeId(id)), asked);
            }
        }
    }

    /// Sends a request to a server; returns its number.
    pub(crate) fn ask_as(&mut self, id: u64, from: Caller, envelope: Envelope) -> u64 {
        self.ask_until(id, from, envelope, Duration::from_secs(5))
    }

    pub(crate) fn ask_until(&mut self, id: u64, from: Caller, envelope: Envelope, patience: Duration) -> u64 {
        self.requests += 1;
        let request = self.requests;
        self.step(id, Input::Request { request, from, envelope, deadline: self.now + patience });
        request
    }

    /// Proposes a command on the leader of shard 1, with no request waiting for it.
    pub(crate) fn command(&mut self, id: u64, command: crate::command::VolumesCommand) {
        let core = self.servers.get_mut(&id).and_then(|server| server.core.as_mut()).expect("the server runs");
        core.volumes.propose(u64::MAX, crate::command::Command::Volumes(command));
        self.tick();
    }

    /// Writes a row of shard 1 in a cluster with one server, for a state that thousands of commands would lead to.
    fn put_row(&mut self, key: Vec<u8>, row: &impl crate::tables::Row) {
        let replica = &mut self.servers.get_mut(&1).unwrap().core.as_mut().unwrap().volumes;
        let nothing = holdfast_store::Batch::new();
        let mut txn = crate::txn::Txn::new(&**replica.table(), replica.hot(), &nothing);
        txn.put(key, row);
        let batch = txn.into_batch().unwrap();
        replica.hot_mut().follow(&batch);
        replica.table().commit(batch).unwrap();
    }

    pub(crate) fn answer(&self, request: u64) -> Option<&Answer> {
        self.answers.get(&request)
    }

    pub(crate) fn take(&mut self, request: u64) -> Option<Answer> {
        self.answers.remove(&request)
    }

    /// Retries a request on the current leader until it gets a final reply.
    pub(crate) fn call_as(&mut self, from: Caller, mut envelope: Envelope) -> Answer {
        for _ in 0..200 {
            let Some(leader) = self.leader(envelope.shard) else {
                self.tick();
                continue;
            };
            let request = self.ask_as(leader, from, envelope.clone());
            for _ in 0..120 {
                self.deliver();
                if self.answers.contains_key(&request) {
                    break;
                }
                self.tick();
            }
            let answer = self.answers.remove(&request).expect("every request is answered");
            match answer.result {
                Err(MetadataError::NotLeader { .. } | MetadataError::Unavailable { .. }) => self.tick(),
                Ok(Response::Outcome(Outcome::Aborted)) => envelope.sequence = self.sequence(envelope.session),
                Ok(_) | Err(_) => return answer,
            }
        }
        panic!("no server answers {envelope:?}");
    }

    pub(crate) fn call(
        &mut self,
        shard: ShardId,
        session: SessionId,
        request: Request,
    ) -> Result<Response, MetadataError> {
        self.call_as(Caller::Client, envelope(shard, session, request)).result
    }

    pub(crate) fn open(&mut self, client: ClientRecord) -> (SessionId, VolumeRecord) {
        let nonce = u128::from(self.requests) << 64 | 1;
        let request = Request::OpenSession { volume: "main".into(), client, read_only: false, nonce };
        match self.call(ShardId::CLUSTER, SessionId::NONE, request) {
            Ok(Response::SessionOpened { session, volume, .. }) => (session, volume),
            other => panic!("no session: {other:?}"),
        }
    }

    /// Opens and attaches a session; returns whether it got the volume lease.
    pub(crate) fn attach(&mut self) -> (SessionId, bool) {
        let (session, volume) = self.open(ClientRecord::default());
        let request = Request::Attach { volume, client: ClientRecord::default(), read_only: false };
        match self.call(ShardId::VOLUMES, session, request) {
            Ok(Response::Attached { holds_volume, .. }) => (session, holds_volume),
            other => panic!("not attached: {other:?}"),
        }
    }

    /// The session's next sequence number.
    pub(crate) fn sequence(&mut self, session: SessionId) -> Sequence {
        let next = self.sequences.entry(session).or_insert(0);
        *next += 1;
        Sequence(*next)
    }

    /// The envelope for a new mutation, which confirms all earlier replies.
    pub(crate) fn mutation(&mut self, session: SessionId, mutation: Mutation) -> Envelope {
        let sequence = self.sequence(session);
        Envelope {
            sequence,
            answered_below: sequence,
            ..envelope(self.shard_of(session), session, Request::Mutate(mutation))
        }
    }

    pub(crate) fn mutate(&mut self, session: SessionId, mutation: Mutation) -> Result<Outcome, MetadataError> {
        let envelope = self.mutation(session, mutation);
        outcome(self.call_as(Caller::Client, envelope))
    }

    pub(crate) fn query(&mut self, session: SessionId, query: Query) -> Result<Outcome, MetadataError> {
        outcome(self.call_as(Caller::Client, envelope(self.shard_of(session), session, Request::Query(query))))
    }

    pub(crate) fn create(&mut self, session: SessionId, parent: InodeId, text: &str, node: NewNode) -> Attributes {
        match self.mutate(session, create(parent, text, node, false)) {
            Ok(Outcome::Created { attributes, new: true, .. }) => attributes,
            other => panic!("not created: {other:?}"),
        }
    }

    pub(crate) fn attributes(&mut self, session: SessionId, inode: InodeId) -> Attributes {
        match self.query(session, Query::GetAttributes { inode }) {
            Ok(Outcome::Attributes { attributes, .. }) => attributes,
            other => panic!("no attributes: {other:?}"),
        }
    }

    /// The map, as the leader of shard 0 has it.
    pub(crate) fn map(&self) -> ClusterMap {
        self.core(self.leader(ShardId::CLUSTER).unwrap()).map()
    }

    /// Checks the invariants of both shards on every server, and that tables at the same index are equal.
    pub(crate) fn check(&mut self) {
        self.run(10);
        let mut seen: BTreeMap<(u32, u64), Vec<(bytes::Bytes, bytes::Bytes)>> = BTreeMap::new();
        for (id, server) in &self.servers {
            assert_eq!(server.halted, None, "server {id} has halted");
            if server.core.is_none() {
                continue;
            }
            assert_eq!(self.core(*id).counters().views_overlooked, 0, "server {id} looked at too few groups");
            for (number, disk) in server.disks.iter().enumerate() {
                let shard = [ShardId::CLUSTER, server.shard][number];
                let found = crate::invariants::check(shard, &disk.table);
                assert_eq!(found.unwrap(), Vec::<String>::new(), "server {id}, {shard}");
                if shard != ShardId::CLUSTER {
                    assert_eq!(crate::fsck::found_in(&disk.table), Vec::<String>::new(), "server {id}: fsck");
                }
                let core = self.core(*id);
                let members = [core.cluster.members_everywhere(), core.volumes.members_everywhere()];
                let [raft, store, table] = &members[number];
                assert!(raft == store && store == table, "server {id}, {shard}: members {:?}", members[number]);
                let applied = core.shards()[number].applied.0;
                let rows: Vec<_> = holdfast_store::View::range(&disk.table, holdfast_store::KeyRange::all())
                    .map(Result::unwrap)
                    .collect();
                let first = seen.entry((shard.0, applied)).or_insert_with(|| rows.clone());
                assert!(*first == rows, "server {id} differs in {shard} at {applied}");
            }
        }
    }
}

pub(crate) fn create(parent: InodeId, text: &str, node: NewNode, open: bool) -> Mutation {
    let open = open.then_some(holdfast_wire::open::Access::Write);
    Mutation::Create { parent, name: name(text), node, mode: 0o755, umask: 0, uid: 1, gid: 2, exclusive: true, open }
}

pub(crate) fn envelope(shard: ShardId, session: SessionId, request: Request) -> Envelope {
    Envelope { session, ..Envelope::outside(shard, request) }
}

pub(crate) fn outcome(answer: Answer) -> Result<Outcome, MetadataError> {
    match answer.result? {
        Response::Outcome(outcome) => Ok(outcome),
        other => panic!("no outcome: {other:?}"),
    }
}

//! A simulated metadata server: the real core and logs on simulated disks, and a stand-in for the shell in
//! `metadata/server`.

use super::appends::LOG_START;
use super::life::hosts::with_membership;
use super::net::Body;
use super::node::fail_soon;
use super::record::Moment;
use super::slots::{SLOTS, first_in, shard_of, slot_of, slots_of};
use super::truth::Truth;
use super::{Local, Sim};
use holdfast_journal::JournalConfig;
use holdfast_journal::MemoryDisk;
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::api::{TICK, ticks};
use holdfast_metadata_core::inspect::{declared_silent, delegations, volume_leases};
use holdfast_metadata_core::{
    Caller, ChunkFailure, Config, Counters, Effect, History, Input, LogEntry, LogPosition, LogRecord, MetadataCore,
    Recovered, RecoveredShard,
};
use holdfast_metadata_server::log_store::LogStore;
use holdfast_sim::{Actor, Latency};
use holdfast_store::{MemoryTable, Table, View};
use holdfast_types::limits::NODE_TTL;
use holdfast_types::prng::mix;
use holdfast_types::{
    ClusterId, GroupId, Incarnation, InjectedBug, InjectedBugs, Instant, LogIndex, NodeId, ServerId, ShardId,
};
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::history::TimelinePoint;
use holdfast_wire::history::Trust;
use holdfast_wire::metadata::{Heartbeat, Request, Response};
use holdfast_wire::peer::PeerMessage;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Log entries between two checks of a shard's table. A check after each would take most of a run's time.
const CHECKED_EVERY: u64 = 64;
/// How long the service waits for a storage node.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Latency of writing the history.
const HISTORY_WRITE: Duration = Duration::from_millis(3);
/// For this many ticks after its peers report a node down, the leader may treat it as down. An estimate.
const REPORT_TICKS: u64 = 100;
/// A command may wait this many ticks for the log's previous write, before it shows in the log.
const QUEUED_TICKS: u64 = 4;

/// A server's disks, and its process if it is running.
pub(super) struct Server {
    pub(super) id: ServerId,
    pub(super) actor: Actor,
    pub(super) disks: [MemoryDisk; 2],
    pub(super) tables: [MemoryTable; 2],
    pub(super) history: History,
    /// Injected bug: the server does not compare its history with its peers'.
    pub(super) trusting: bool,
    pub(super) process: Option<Process>,
    /// Per shard: the most parts of one snapshot that it has confirmed.
    snapshot_parts: [u32; 2],
    /// Its process has exited on a host that still runs.
    refuses_connections: bool,
    starts: u64,
}

/// The state that a crash loses.
pub(super) struct Process {
    pub(super) core: MetadataCore,
    logs: [Log; 2],
    /// Table persists in flight, each with the log index that it covers.
    persisting: [Vec<LogIndex>; 2],
    /// Unanswered requests, each with its sender and call id.
    requests: BTreeMap<u64, (Actor, u64)>,
    request_next: u64,
    /// Requests to storage nodes, by call id.
    jobs: BTreeMap<u64, (u64, Actor)>,
    applied: [u64; 2],
    /// The snapshots of the tables that a backup reads.
    pub(super) held: [Option<Arc<dyn View>>; 2],
    /// A copy of the log, including pending writes. Committed entries are read from here.
    mirror: [BTreeMap<u64, LogEntry>; 2],
    /// Ticks since the process started. It does not tick while paused.
    ticks: u64,
    /// The tick of each storage node's last heartbeat, and of its peers' last report that it is gone or unresponsive.
    heard: BTreeMap<NodeId, u64>,
    reported: BTreeMap<NodeId, u64>,
    /// The tick of each node's last heartbeat that came too late.
    returned: BTreeMap<NodeId, u64>,
    /// The process that sent each node's last heartbeat.
    senders: BTreeMap<NodeId, Incarnation>,
}

impl Process {
    /// Notes a heartbeat and returns the tick of the one before. A late one of a replaced process is no sign of life.
    fn hear(&mut self, beat: &Heartbeat, running: Option<Incarnation>) -> Option<u64> {
        let sender = beat.disks.first()?.incarnation;
        if running.or(self.senders.get(&beat.node).copied()).is_some_and(|newest| newest != sender) {
            return None;
        }
        self.senders.insert(beat.node, sender);
        let before = self.heard.insert(beat.node, self.ticks);
        if before.is_none_or(|before| self.ticks - before >= ticks(NODE_TTL)) {
            self.returned.insert(beat.node, self.ticks);
        }
        before
    }

    /// The groups whose last in-sync member is down.
    fn groups_without_last_member(&self) -> Vec<GroupId> {
        let map = self.core.map();
        let is_down = |node| map.nodes.get(&node).is_some_and(|record| !record.alive);
        let lacking = map.groups().filter(|(_, view)| view.in_sync.len() == 1 && is_down(view.primary.node));
        lacking.map(|(group, _)| group).collect()
    }

    /// A node that this leader declares silent although its heartbeat arrived in time. The leader's own pauses must not
    /// count as a node's silence.
    fn declared_wrongly(&self, records: &[LogRecord]) -> Option<NodeId> {
        let term = self.core.shards()[0].term;
        let entries = records.iter().flat_map(|record| match record {
            LogRecord::Entries(entries) => entries.as_slice(),
            LogRecord::Restart { .. } | LogRecord::HardState(_) => &[],
        });
        let mut declared = entries.filter(|entry| entry.at.term == term).flat_map(|entry| declared_silent(&entry.data));
        let since = |moments: &BTreeMap<NodeId, u64>, node: &NodeId| moments.get(node).map(|tick| self.ticks - tick);
        declared.find(|node| {
            since(&self.heard, node).is_some_and(|silent| silent < ticks(NODE_TTL))
                && since(&self.reported, node).is_none_or(|since| since > REPORT_TICKS)
                && since(&self.returned, node).is_none_or(|since| since > QUEUED_TICKS)
        })
    }
}

/// Models a log's writer thread.
struct Log {
    store: LogStore<MemoryDisk>,
    queue: VecDeque<Job>,
    writing: Vec<Job>,
}

enum Job {
    Append { ticket: u64, records: Vec<LogRecord>, must_sync: bool },
    Cut(LogPosition),
}

impl Server {
    pub(super) fn new(id: u64, actor: Actor, seed: u64, bug: Option<InjectedBug>) -> Self {
        let disks = [MemoryDisk::new(mix(seed ^ id)), MemoryDisk::new(mix(seed ^ id ^ 77))];
        if bug == Some(InjectedBug::SkipLogFsync) {
            disks.iter().for_each(|disk| disk.set_lying(true));
        }
        let history = History { trust: Trust::New, ..History::default() };
        // The history comparison compensates for a lost vote or entry, and would hide those bugs.
        let trusting = matches!(bug, Some(InjectedBug::VoteNotPersisted | InjectedBug::SkipLogFsync));
        Self {
            id: ServerId(id),
            actor,
            disks,
            tables: Default::default(),
            history,
            trusting,
            process: None,
            snapshot_parts: [0; 2],
            refuses_connections: false,
            starts: 0,
        }
    }

    /// Rises while a snapshot transfer to it gets further than any before. One that keeps starting again does not count.
    pub(super) fn snapshot_progress(&self) -> u32 {
        self.snapshot_parts.iter().sum()
    }

    /// The two shards that it holds.
    pub(super) fn shards(&self) -> [ShardId; 2] {
        [ShardId::CLUSTER, shard_of(self.id)]
    }

    pub(super) fn open(&self, shard: usize) -> Result<(LogStore<MemoryDisk>, RecoveredShard), String> {
        let id = u128::from(mix(self.id.0 * 2 + shard as u64));
        let config = JournalConfig { segment_bytes: 256 << 10, ..JournalConfig::new("raft", id) };
        let (log, found) = LogStore::open(self.disks[shard].clone(), &config)
            .map_err(|error| format!("{} cannot open its log of {}: {error}", self.id, self.shards()[shard]))?;
        let table: Arc<dyn Table> = Arc::new(self.tables[shard].clone());
        let (hard_state, base, entries) = (found.hard_state, found.base, found.entries);
        Ok((log, RecoveredShard { hard_state, base, entries, table }))
    }
}

impl Sim {
    pub(super) fn start_server(&mut self, at: usize) {
        let now = self.world.local_now(self.servers[at].actor);
        let server = &mut self.servers[at];
        server.starts += 1;
        server.refuses_connections = false;
        self.upgrade.server_starts(server.actor);
        let opened = server.open(0).and_then(|first| Ok((first, server.open(1)?)));
        let ((log_0, cluster), (log_1, volumes)) = match opened {
            Ok(opened) => opened,
            Err(reason) => return self.fail(reason),
        };
        self.stats.torn += u64::from(log_0.found_torn()) + u64::from(log_1.found_torn());
        let mirror =
            [&cluster, &volumes].map(|shard| shard.entries.iter().map(|e| (e.at.index.0, e.clone())).collect());
        let build = self.upgrade.build_of(server.actor);
        let config = Config {
            build,
            shard: server.shards()[1],
            replicas: 3,
            groups: self.setup.groups,
            storage_expected: 4,
            out_after: self.setup.out_after,
            first_volume: self.setup.first_volume.into(),
            limits: self.setup.metadata_limits.clone(),
            bugs: InjectedBugs::of(
                self.setup.bug.into_iter().chain(server.trusting.then_some(InjectedBug::HistoryNotCompared)),
            ),
            ..Config::new(
                server.id,
                ClusterId(1),
                founders(server.shards()[1]),
                mix(self.seed ^ mix(server.id.0 ^ (server.starts << 8))),
            )
        };
        let config = if self.setup.records_servers { with_membership(config) } else { config };
        let core = match MetadataCore::new(config, Recovered { cluster, volumes, history: server.history.clone() }, now)
        {
            Ok(core) => core,
            Err(error) => {
                let reason = format!("{} does not start: {error}", server.id);
                return self.fail(reason);
            }
        };
        let log = |store| Log { store, queue: VecDeque::new(), writing: Vec::new() };
        let applied = [0, 1].map(|shard| core.shards()[shard].applied.0);
        server.process = Some(Process {
            core,
            logs: [log(log_0), log(log_1)],
            persisting: Default::default(),
            requests: BTreeMap::new(),
            request_next: 1,
            jobs: BTreeMap::new(),
            applied,
            held: Default::default(),
            mirror,
            ticks: 0,
            heard: BTreeMap::new(),
            reported: BTreeMap::new(),
            returned: BTreeMap::new(),
            senders: BTreeMap::new(),
        });
        let actor = server.actor;
        self.world.at_local(actor, now + TICK, Local::ServerTick { due: now + TICK });
    }

    /// Crashes a server, interrupting its disk writes.
    pub(super) fn crash_server(&mut self, at: usize, loss: Loss) {
        let Some(mut process) = self.servers[at].process.take() else { return };
        self.totals.add_server(&process.core.counters());
        self.servers[at].refuses_connections = loss == Loss::Process;
        for shard in [0, 1] {
            let log = &mut process.logs[shard];
            if loss == Loss::Power {
                fail_soon(&self.servers[at].disks[shard], &mut self.prng);
            }
            if !log.writing.is_empty() && (loss == Loss::Power || self.prng.chance(1, 2)) {
                // The power loss surfaces as an error here.
                let _ = write(log);
            }
            if loss == Loss::Power && !process.persisting[shard].is_empty() && self.prng.chance(1, 2) {
                let _ = self.servers[at].tables[shard].persist();
            }
        }
        drop(process);
        let server = &mut self.servers[at];
        for shard in [0, 1] {
            server.disks[shard] = server.disks[shard].restart(loss);
            if loss == Loss::Power {
                server.tables[shard].crash(&mut self.prng);
            }
        }
    }

    /// Feeds an input to a server's core and executes the effects.
    pub(super) fn server_input(&mut self, at: usize, input: Input) {
        let actor = self.servers[at].actor;
        self.note(actor, &input);
        let now = self.world.local_now(actor);
        let Some(process) = &mut self.servers[at].process else { return };
        let mut effects = std::mem::take(&mut self.room.server);
        process.core.step(now, input, &mut effects);
        for effect in effects.drain(..) {
            self.note_effect(actor, &effect);
            self.server_effect(at, effect);
        }
        self.room.server = effects;
        self.observe_server(at);
    }

    pub(super) fn server_effect(&mut self, at: usize, effect: Effect) {
        let actor = self.servers[at].actor;
        let Some(process) = &mut self.servers[at].process else { return };
        match effect {
            Effect::Persist { shard, ticket, records, must_sync } => {
                let shard = shard.slot();
                if shard == 0
                    && process.core.leads(ShardId::CLUSTER)
                    && let Some(node) = process.declared_wrongly(&records)
                {
                    let id = self.servers[at].id;
                    return self.fail(format!("{id} declares {node} silent despite a timely heartbeat"));
                }
                for record in &records {
                    reflect(&mut process.mirror[shard], record);
                }
                process.logs[shard].queue.push_back(Job::Append { ticket, records, must_sync });
                self.start_log(at, shard);
            }
            Effect::CutLog { shard, base } => {
                let shard = shard.slot();
                process.logs[shard].queue.push_back(Job::Cut(base));
                self.start_log(at, shard);
            }
            Effect::PersistTables { shard, applied } => {
                let shard = shard.slot();
                process.persisting[shard].push(applied);
                if process.persisting[shard].len() == 1 {
                    let delay = Latency::between(Duration::from_millis(1), Duration::from_millis(30));
                    self.world.after(actor, delay.sample(&mut self.prng), Local::TableDone { shard });
                }
            }
            Effect::PersistHistory(history) => self.world.after(actor, HISTORY_WRITE, Local::HistoryDone(history)),
            Effect::Send { to, message } => {
                if let PeerMessage::SnapshotSeen { shard, next, .. } = message {
                    let parts = &mut self.servers[at].snapshot_parts[shard.slot()];
                    *parts = next.max(*parts);
                }
                let peer = &self.servers[slot_of(to)];
                if peer.id == to {
                    self.send(actor, peer.actor, Body::Peer { from: self.servers[at].id, to, message });
                }
            }
            Effect::Answer { request, answer, .. } => {
                let map = matches!(
                    answer.result,
                    Ok(Response::Map(_) | Response::MapV2(..) | Response::MapWithRevocations(..))
                );
                if let Some((asker, call)) = process.requests.remove(&request)
                    && !(map && self.is_map_held(asker))
                {
                    self.send(actor, asker, Body::Answer { call, answer: Box::new(answer) });
                }
            }
            Effect::Chunk { job, member, request, .. } => {
                let call = self.next_call();
                let to = self.nodes[member.node.0 as usize - 1].actor;
                if let Some(process) = &mut self.servers[at].process {
                    process.jobs.insert(call, (job, to));
                }
                let request = Box::new(request);
                self.send(
                    actor,
                    to,
                    Body::Chunk { call, request, payload: Default::default(), patience: CHUNK_TIMEOUT },
                );
                self.after_local(actor, CHUNK_TIMEOUT, Local::CallTimeout { call });
            }
            Effect::Servers { .. } | Effect::Report(_) => {}
            Effect::Stop { .. } if self.hosts.may_be_removed(self.servers[at].id) => self.switch_off(actor),
            Effect::Stop { reason } | Effect::Superseded { reason } => {
                let reason = format!("{} halted: {reason}", self.servers[at].id);
                self.fail(reason);
            }
            Effect::Halt { shard, index, reason, .. } => {
                let reason = format!("{} halts {shard} at {index}: {reason}", self.servers[at].id);
                self.fail(reason);
            }
        }
    }

    fn start_log(&mut self, at: usize, shard: usize) {
        let Some(process) = &mut self.servers[at].process else { return };
        let log = &mut process.logs[shard];
        if !log.writing.is_empty() || log.queue.is_empty() {
            return;
        }
        log.writing = log.queue.drain(..).collect();
        let syncs = log.writing.iter().any(|job| !matches!(job, Job::Append { must_sync: false, .. }));
        let delay = if syncs { self.sync_latency() } else { Duration::from_micros(20) };
        self.world.after(self.servers[at].actor, delay, Local::LogDone { shard });
    }

    pub(super) fn log_done(&mut self, at: usize, shard: usize) {
        let Some(process) = &mut self.servers[at].process else { return };
        let result = write(&mut process.logs[shard]);
        match result {
            Ok(tickets) => {
                self.start_log(at, shard);
                for ticket in tickets {
                    self.server_input(at, Input::Persisted { shard: self.servers[at].shards()[shard], ticket });
                }
            }
            Err(reason) => self.fail(format!("{}: log cannot be written: {reason}", self.servers[at].id)),
        }
    }

    pub(super) fn table_done(&mut self, at: usize, shard: usize) {
        let Some(process) = &mut self.servers[at].process else { return };
        let covered = std::mem::take(&mut process.persisting[shard]);
        if let Err(error) = self.servers[at].tables[shard].persist() {
            return self.fail(format!("table: {error}"));
        }
        for applied in covered {
            self.server_input(at, Input::TablesPersisted { shard: self.servers[at].shards()[shard], applied });
        }
    }

    pub(super) fn server_tick(&mut self, at: usize, due: Instant) {
        let actor = self.servers[at].actor;
        let now = self.world.local_now(actor);
        if now > due + TICK && self.setup.bug != Some(InjectedBug::PauseCountedAsSilence) {
            // The process was paused, so drain its inbox first.
            return self.world.after(actor, Duration::ZERO, Local::ServerTick { due: now });
        }
        let wall = self.world.civil_now(actor);
        if let Some(process) = &mut self.servers[at].process {
            process.ticks += 1;
        }
        self.server_input(at, Input::Tick { wall });
        self.find_closed_ports(at);
        self.world.at_local(actor, now + TICK, Local::ServerTick { due: now + TICK });
    }

    /// A refused connection reveals an exited server.
    fn find_closed_ports(&mut self, at: usize) {
        for other in (0..self.servers.len()).filter(|other| *other != at) {
            let (me, peer) = (self.servers[at].actor, self.servers[other].actor);
            let is_cut = self.world.network().is_blocked(me, peer) || self.world.network().is_blocked(peer, me);
            if self.servers[other].refuses_connections && !is_cut && self.prng.chance(1, 2) {
                self.server_input(at, Input::ServerExited { server: self.servers[other].id });
            }
        }
    }

    pub(super) fn server_message(&mut self, at: usize, from: Actor, body: Body) {
        let actor = self.servers[at].actor;
        let now = self.world.local_now(actor);
        match body {
            // A connection is to one server, so its successor in the slot gets nothing that was in flight.
            Body::Peer { to, .. } if to != self.servers[at].id => {}
            Body::Peer { from, message, .. } => self.server_input(at, Input::Peer { from, message }),
            Body::Ask { call, envelope, patience } => {
                let caller = match self.node_of(from) {
                    Some(node) => Caller::Storage(NodeId(node as u64 + 1)),
                    None if self.operator.as_ref().is_some_and(|operator| operator.admin == from) => {
                        self.operators_role(at, &envelope.request)
                    }
                    None => Caller::Client,
                };
                let Some(process) = &mut self.servers[at].process else { return };
                let request = process.request_next;
                process.request_next += 1;
                match &envelope.request {
                    // A deposed leader cannot judge a node that has seen a newer map or point, so it does not count it.
                    Request::HeartbeatV2 { extensions, .. }
                        if (extensions.get::<NodeEvidence>().ok().flatten())
                            .is_some_and(|evidence| evidence.map_seen > process.core.map_version())
                            || (extensions.get::<TimelinePoint>().ok().flatten())
                                .is_some_and(|point| point.index > process.core.shards()[0].applied) =>
                    {
                        None
                    }
                    Request::Heartbeat(beat) | Request::HeartbeatV2 { heartbeat: beat, .. } => {
                        let running = self.nodes[beat.node.0 as usize - 1].process.as_ref();
                        process.hear(beat, running.map(|running| running.incarnation))
                    }
                    Request::ReportGone { node, .. } => process.reported.insert(*node, process.ticks),
                    Request::ReportUnresponsive { member, .. } => process.reported.insert(member.node, process.ticks),
                    _ => None,
                };
                if matches!(envelope.request, Request::RecoverGroups { .. }) && process.core.leads(ShardId::CLUSTER) {
                    for group in process.groups_without_last_member() {
                        let order = self.record.order();
                        self.record.forced_restarts.push((order, group));
                    }
                }
                process.requests.insert(request, (from, call));
                let deadline = now + patience;
                self.server_input(at, Input::Request { request, from: caller, envelope: *envelope, deadline });
            }
            Body::Cancel { call } => {
                let Some(process) = &mut self.servers[at].process else { return };
                let request = process.requests.iter().find(|(_, asker)| **asker == (from, call)).map(|(id, _)| *id);
                if let Some(request) = request {
                    process.requests.remove(&request);
                    self.server_input(at, Input::Cancelled { request });
                }
            }
            Body::ChunkDone { call, answer, .. } => self.chunk_done(at, call, Ok(answer)),
            Body::Answer { .. } | Body::Chunk { .. } | Body::Group { .. } => {
                unreachable!("not a message for a server")
            }
        }
    }

    pub(super) fn chunk_done(&mut self, at: usize, call: u64, result: Result<ChunkAnswer, ChunkFailure>) {
        let Some(process) = &mut self.servers[at].process else { return };
        if let Some((job, _)) = process.jobs.remove(&call) {
            self.server_input(at, Input::ChunkDone { job, result });
        }
    }

    /// Handles a broken connection: drops the requests received over it and fails the requests sent over it.
    pub(super) fn server_broken(&mut self, at: usize, peer: Actor) {
        let Some(process) = &mut self.servers[at].process else { return };
        let gone: Vec<u64> = process.requests.iter().filter(|(_, asker)| asker.0 == peer).map(|(id, _)| *id).collect();
        let calls: Vec<u64> = process.jobs.iter().filter(|(_, job)| job.1 == peer).map(|(call, _)| *call).collect();
        for request in gone {
            if let Some(process) = &mut self.servers[at].process {
                process.requests.remove(&request);
            }
            self.server_input(at, Input::Cancelled { request });
        }
        for call in calls {
            self.chunk_done(at, call, Err(ChunkFailure { reason: "the connection broke".into() }));
        }
    }

    /// Records the applied entries and leader changes of a step, for the checkers.
    fn observe_server(&mut self, at: usize) {
        let (id, now) = (self.servers[at].id, self.world.now());
        let shards = self.servers[at].shards();
        let Server { process: Some(process), tables, .. } = &mut self.servers[at] else { return };
        let status = process.core.shards();
        let is_modelled = |shard| shard == ShardId::CLUSTER || shard == self.setup.main_shard;
        for (slot, shard) in shards.into_iter().enumerate() {
            let truth = match is_modelled(shard) {
                true => &mut self.truth[slot],
                false => self.other_truths.entry(shard).or_insert_with(|| Truth::new(shard)),
            };
            let applied = status[slot].applied;
            let before = std::mem::replace(&mut process.applied[slot], applied.0);
            let newest = truth.newest();
            // The mirror lacks the entries that arrived in a snapshot, and the indexes that a restore has skipped.
            for (_, entry) in process.mirror[slot].range(before + 1..before.max(applied.0) + 1) {
                if let Err(reason) = truth.applied(id, entry, now) {
                    return self.fail(reason);
                }
            }
            if truth.newest() > newest && shard == self.setup.main_shard {
                truth.observe_delegations(newest + 1, delegations(&tables[slot]));
                truth.observe_sessions(volume_leases(&tables[slot]));
            }
            // The other servers repeat these steps, and the final check compares their tables.
            if truth.newest() / CHECKED_EVERY > newest / CHECKED_EVERY
                && let Err(reason) = check_table(shard, &tables[slot])
            {
                return self.fail(format!("{id} at {applied}: {reason}"));
            }
            for (log, length) in truth.measured.drain(..).filter(|_| is_modelled(shard)) {
                self.logs.store(log, LOG_START, length);
            }
            for snapshot in truth.snapshots.drain(..) {
                let moment = Moment { orders: (self.record.order(), self.record.order()), at: now };
                self.record.snapshots.entry(snapshot).or_insert(moment);
            }
            if process.core.leads(shard)
                && let Err(reason) = truth.leads(id, status[slot].term)
            {
                return self.fail(format!("{shard}: {reason}"));
            }
        }
        let leads = shards.map(|shard| process.core.leads(shard) && is_modelled(shard));
        for slot in [0, 1].into_iter().filter(|slot| leads[*slot]) {
            self.leading(self.servers[at].actor, slot, status[slot].term);
        }
        for session in std::mem::take(&mut self.truth[1].released) {
            self.require_rule(self.check_fence(session));
        }
    }

    pub(super) fn server_counters(&self) -> Vec<Counters> {
        self.servers
            .iter()
            .filter_map(|server| server.process.as_ref())
            .map(|process| process.core.counters())
            .collect()
    }
}

/// The servers that begin a shard's log.
fn founders(shard: ShardId) -> Vec<ServerId> {
    slots_of(shard).take(if shard == ShardId::VOLUMES { SLOTS } else { 1 }).map(first_in).collect()
}

/// Checks the invariants of a shard's table.
pub(super) fn check_table(shard: ShardId, table: &MemoryTable) -> Result<(), String> {
    let wrong = holdfast_metadata_core::invariants::check(shard, table)?;
    wrong.first().map_or(Ok(()), |first| Err(format!("{shard}: {first} ({} findings)", wrong.len())))
}

/// Applies a log record to the mirror.
fn reflect(mirror: &mut BTreeMap<u64, LogEntry>, record: &LogRecord) {
    match record {
        LogRecord::Restart { .. } => mirror.clear(),
        LogRecord::Entries(entries) => {
            if let Some(first) = entries.first() {
                mirror.split_off(&first.at.index.0);
            }
            mirror.extend(entries.iter().map(|entry| (entry.at.index.0, entry.clone())));
        }
        LogRecord::HardState(_) => {}
    }
}

/// Writes all queued jobs and syncs once, as the log's writer thread does. Returns the tickets to confirm.
fn write(log: &mut Log) -> Result<Vec<u64>, String> {
    let (mut tickets, mut sync) = (Vec::new(), false);
    for job in std::mem::take(&mut log.writing) {
        let result = match job {
            Job::Append { ticket, records, must_sync } => {
                tickets.push(ticket);
                sync |= must_sync;
                log.store.append(&records)
            }
            Job::Cut(base) => {
                sync = true;
                log.store.cut(base)
            }
        };
        result.map_err(|error| error.to_string())?;
    }
    if sync {
        log.store.sync().map_err(|error| error.to_string())?;
    }
    Ok(tickets)
}

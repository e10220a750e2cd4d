//! A storage node's requests to the leader of shard 0: heartbeats, cluster maps and views. Mirrors `control`,
//! `heartbeat` and `shell` in `storage-node/server`.

use super::net::Body;
use super::node::DISK;
use super::slots::slot_of;
use super::{Local, Sim};
use holdfast_sim::Actor;
use holdfast_storage_core::Input;
use holdfast_types::limits::{NODE_HEARTBEAT, NODE_TTL};
use holdfast_types::shards::next_server;
use holdfast_types::{Instant, ShardId, Term};
use holdfast_wire::evidence::{JournalPositions, NodeEvidence};
use holdfast_wire::health::{DiskDamage, DiskReports};
use holdfast_wire::history::{TimelinePoint, Watermark};
use holdfast_wire::map::KERNEL_LABEL;
use holdfast_wire::metadata::{Answer, DiskState, Envelope, Heartbeat, MetadataError, Request, Response};
use std::collections::BTreeMap;
use std::time::Duration;

const ASK_DEADLINE: Duration = Duration::from_secs(3);
const PATIENCE: Duration = Duration::from_secs(1);
const MAP_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);
const MAP_PAUSE: Duration = Duration::from_millis(100);
const BEATS_UNDER_WAY_MAX: usize = 4;

/// The purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Heartbeat { sent_at: Instant },
    Fetch,
    Follow,
    View { token: u64 },
}

struct Question {
    purpose: Purpose,
    request: Request,
    end: Instant,
    patience: Duration,
    server: usize,
    attempt: u64,
    /// Call id of the message in flight.
    call: Option<u64>,
}

/// The control requests of one node process.
pub(super) struct Control {
    questions: BTreeMap<u64, Question>,
    next: u64,
    leader: usize,
    /// The latest term in which a request was served.
    term: Term,
    /// The recent copies, by call id: the server, and the deadline.
    copies: BTreeMap<u64, (usize, Instant)>,
    /// The leader's last watermark and point.
    pub(super) watermark: Option<Watermark>,
    pub(super) point: Option<TimelinePoint>,
}

impl Control {
    pub(super) fn new(leader: usize, watermark: Option<Watermark>, point: Option<TimelinePoint>) -> Self {
        Self { questions: BTreeMap::new(), next: 1, leader, term: Term(0), copies: BTreeMap::new(), watermark, point }
    }

    fn count(&self, is: impl Fn(&Purpose) -> bool) -> usize {
        self.questions.values().filter(|question| is(&question.purpose)).count()
    }
}

impl Sim {
    fn ask(&mut self, at: usize, purpose: Purpose, request: Request, (deadline, patience): (Duration, Duration)) {
        let now = self.world.local_now(self.nodes[at].actor);
        let Some(process) = &mut self.nodes[at].process else { return };
        let control = &mut process.control;
        let id = control.next;
        control.next += 1;
        let end = now + deadline;
        let question = Question { purpose, request, end, patience, server: control.leader, attempt: 0, call: None };
        control.questions.insert(id, question);
        self.ask_once(at, id);
    }

    /// Sends a request to the servers that a question would not begin with.
    fn copy(&mut self, at: usize, request: &Request) {
        let actor = self.nodes[at].actor;
        let now = self.world.local_now(actor);
        for server in 0..self.servers.len() {
            let call = self.next_call();
            let Some(process) = &mut self.nodes[at].process else { return };
            process.control.copies.retain(|_, (_, end)| now < *end);
            if server != process.control.leader {
                process.control.copies.insert(call, (server, now + PATIENCE));
                let to = self.servers[server].actor;
                let request = request.clone();
                let envelope = Box::new(Envelope::outside(ShardId::CLUSTER, request));
                self.send(actor, to, Body::Ask { call, envelope, patience: PATIENCE });
            }
        }
    }

    /// Moves the waiting questions to a server that has served a request in a later term than any before.
    fn note_leader(&mut self, at: usize, server: usize, answer: &Answer) {
        let Some(process) = &mut self.nodes[at].process else { return };
        let control = &mut process.control;
        if answer.result.is_err() || answer.term <= control.term {
            return;
        }
        (control.leader, control.term) = (server, answer.term);
        let mut moved = Vec::new();
        for (id, question) in &mut control.questions {
            if std::mem::replace(&mut question.server, server) != server && question.call.is_some() {
                moved.push(*id);
            }
        }
        for id in moved {
            self.ask_once(at, id);
        }
    }

    /// Sends a request to the next server in the rotation.
    pub(super) fn ask_once(&mut self, at: usize, id: u64) {
        let actor = self.nodes[at].actor;
        let now = self.world.local_now(actor);
        let call = self.next_call();
        let Some(process) = &mut self.nodes[at].process else { return };
        let Some(question) = process.control.questions.get_mut(&id) else { return };
        let left = question.end.since(now);
        if left.is_zero() {
            // A few dead servers must not use up every deadline. One deadline suffices to ask three.
            if self.setup.shards > 1 {
                process.control.leader = question.server;
            }
            let reason = "no metadata server answered".into();
            return self.answered(at, id, Err(MetadataError::Unavailable { reason }));
        }
        question.attempt += 1;
        question.call = Some(call);
        let patience = left.min(question.patience);
        let (attempt, to) = (question.attempt, self.servers[question.server].actor);
        let request = question.request.clone();
        let envelope = Box::new(Envelope::outside(ShardId::CLUSTER, request));
        self.send(actor, to, Body::Ask { call, envelope, patience });
        self.after_local(actor, patience, Local::AskPatience { id, attempt });
    }

    pub(super) fn ask_patience(&mut self, at: usize, id: u64, attempt: u64) {
        let Some(process) = &mut self.nodes[at].process else { return };
        if process.control.questions.get(&id).is_some_and(|q| q.attempt == attempt && q.call.is_some()) {
            self.ask_next(at, id, None);
        }
    }

    /// Retries after a timeout or an unusable reply: at the hinted server, or at the next one after a pause.
    fn ask_next(&mut self, at: usize, id: u64, hint: Option<usize>) {
        let actor = self.nodes[at].actor;
        let Some(process) = &mut self.nodes[at].process else { return };
        let Some(question) = process.control.questions.get_mut(&id) else { return };
        question.call = None;
        match hint.filter(|hint| *hint != question.server) {
            Some(hint) => {
                question.server = hint;
                self.ask_once(at, id);
            }
            None => {
                question.server = next_server(question.server, self.servers.len());
                self.after_local(actor, PAUSE, Local::AskAgain { id });
            }
        }
    }

    pub(super) fn control_answered(&mut self, at: usize, call: u64, answer: Answer) {
        let Some(process) = &mut self.nodes[at].process else { return };
        if let Some((server, _)) = process.control.copies.remove(&call) {
            return self.note_leader(at, server, &answer);
        }
        let found = process.control.questions.iter().find(|(_, question)| question.call == Some(call));
        let Some((id, server)) = found.map(|(id, question)| (*id, question.server)) else { return };
        if let Err(MetadataError::NotLeader { hint }) = answer.result {
            return self.ask_next(at, id, hint.map(slot_of));
        }
        process.control.leader = server;
        self.note_leader(at, server, &answer);
        self.answered(at, id, answer.result);
    }

    pub(super) fn control_broken(&mut self, at: usize, peer: Actor) {
        let Some(server) = self.server_of(peer) else { return };
        let Some(process) = &mut self.nodes[at].process else { return };
        let waiting = process.control.questions.iter().filter(|(_, q)| q.server == server && q.call.is_some());
        let waiting: Vec<u64> = waiting.map(|(id, _)| *id).collect();
        for id in waiting {
            self.ask_next(at, id, None);
        }
    }

    fn answered(&mut self, at: usize, id: u64, result: Result<Response, MetadataError>) {
        let actor = self.nodes[at].actor;
        let Some(process) = &mut self.nodes[at].process else { return };
        let Some(question) = process.control.questions.remove(&id) else { return };
        match question.purpose {
            Purpose::Heartbeat { sent_at } => {
                if let Ok(Response::HeardV2 { version, extensions, .. }) = result {
                    if let Ok(Some(watermark)) = extensions.get() {
                        process.control.watermark = Some(watermark);
                        process.control.point = extensions.get().ok().flatten();
                    }
                    let behind = version > process.cores.map_version();
                    process.gauges.heard(self.world.local_now(actor), sent_at);
                    self.node_input(at, Input::LeaderHeard { sent_at, version });
                    self.node_input(at, Input::Rates(extensions.get().ok().flatten().unwrap_or_default()));
                    self.node_input(at, Input::Audits(extensions.get().ok().flatten().unwrap_or_default()));
                    if behind {
                        self.fetch_map(at);
                    }
                }
            }
            Purpose::Fetch => self.take_map(at, result),
            Purpose::Follow => {
                self.take_map(at, result);
                self.after_local(actor, MAP_PAUSE, Local::FollowMap);
            }
            Purpose::View { token } => self.node_input(at, Input::ViewAnswer { token, result }),
        }
    }

    fn take_map(&mut self, at: usize, result: Result<Response, MetadataError>) {
        match result {
            Ok(Response::Map(update)) => self.node_input(at, Input::Map(update)),
            Ok(Response::MapV2(update, access) | Response::MapWithRevocations(update, access, _)) => {
                self.nodes[at].families.follow(&update, &access.families);
                self.node_input(at, Input::MapWithAccess(update, access));
            }
            _ => {}
        }
    }

    pub(super) fn ask_view(&mut self, at: usize, token: u64, request: Request) {
        if matches!(request, Request::ReportUnresponsive { .. }) {
            self.copy(at, &request);
        }
        self.ask(at, Purpose::View { token }, request, (ASK_DEADLINE, PATIENCE));
    }

    pub(super) fn fetch_map(&mut self, at: usize) {
        let Some(process) = &self.nodes[at].process else { return };
        if process.control.count(|purpose| *purpose == Purpose::Fetch) == 0 {
            let have = process.cores.map_version();
            self.ask(at, Purpose::Fetch, Request::GetMapV2 { have, wait: false }, (ASK_DEADLINE, PATIENCE));
        }
    }

    pub(super) fn follow_map(&mut self, at: usize) {
        let Some(process) = &self.nodes[at].process else { return };
        let have = process.cores.map_version();
        self.ask(at, Purpose::Follow, Request::GetMapV2 { have, wait: true }, (MAP_WAIT, MAP_WAIT));
    }

    /// Sends a heartbeat to all servers, and schedules the next.
    pub(super) fn beat(&mut self, at: usize) {
        if let Some(request) = self.heartbeat(at) {
            self.copy(at, &request);
        }
        self.beat_once(at);
        self.after_local(self.nodes[at].actor, NODE_HEARTBEAT, Local::Beat);
    }

    pub(super) fn beat_once(&mut self, at: usize) {
        let sent_at = self.world.local_now(self.nodes[at].actor);
        let Some(process) = &self.nodes[at].process else { return };
        if process.control.count(|purpose| matches!(purpose, Purpose::Heartbeat { .. })) < BEATS_UNDER_WAY_MAX
            && let Some(request) = self.heartbeat(at)
        {
            self.ask(at, Purpose::Heartbeat { sent_at }, request, (NODE_TTL, PATIENCE));
        }
    }

    fn heartbeat(&mut self, at: usize) -> Option<Request> {
        let (node, sent_at) = (self.nodes[at].id, self.world.local_now(self.nodes[at].actor));
        let process = self.nodes[at].process.as_mut()?;
        let (oldest_operation_ms, [read_us, write_us, round_trip_us]) = process.gauges.said(sent_at);
        let disk = DiskState {
            id: DISK,
            incarnation: process.incarnation,
            capacity: 1 << 40,
            free: if self.hosts.is_full(at) { 1 << 30 } else { 1 << 39 },
            reserve: 1 << 30,
            oldest_operation_ms,
            failed: process.failed,
            read_us,
            write_us,
            stored: 0,
        };
        let heartbeat = Heartbeat {
            node,
            address: format!("{node}:1"),
            labels: [(KERNEL_LABEL.into(), format!("{}/1", node.0))]
                .into_iter()
                .chain(self.hosts.pools.label(at))
                .collect(),
            pid: node.0 as u32,
            disks: vec![disk],
            acknowledged: process.acknowledged,
            leaving: false,
            round_trip_us,
        };
        let reader = process.store.reader();
        let (unrepaired, repaired) = (reader.blocks_damaged() as u64, reader.damage_totals().repaired);
        let reports = DiskReports { empty: Vec::new(), damage: vec![DiskDamage { disk: DISK, unrepaired, repaired }] };
        let mut extensions = process.cores.extensions().with(&reports);
        if let Some(watermark) = &process.control.watermark {
            extensions.set(watermark);
        }
        if let Some(point) = &process.control.point {
            extensions.set(point);
        }
        let evidence: NodeEvidence = extensions.get().ok().flatten().expect("the cores give evidence");
        let mut journals = JournalPositions::default();
        for disk in &evidence.disks {
            journals.add(disk, (process.incarnation, process.store.changed_to()), &process.store.earlier_ends());
        }
        extensions.set(&journals);
        Some(Request::HeartbeatV2 { heartbeat, extensions })
    }
}

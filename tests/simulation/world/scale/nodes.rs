//! Storage nodes with an empty disk each. They send heartbeats and follow the map as the real shell does.

use super::servers::{Asked, Asker};
use super::{Event, Network};
use holdfast_client_core::Failure;
use holdfast_metadata_core::api::TICK;
use holdfast_storage_core::local::{LocalCommand, LocalOutcome};
use holdfast_storage_core::{Config, Effect, Input, Limits, Lineage, StorageCore};
use holdfast_types::limits::NODE_HEARTBEAT;
use holdfast_types::{DiskId, Incarnation, InjectedBugs, Instant, MapVersion, NodeId, ShardId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::metadata::{Answer, DiskState, Envelope, Heartbeat, MetadataError, Request, Response};
use std::time::Duration;

const DISK: DiskId = DiskId(1);
const INCARNATION: Incarnation = Incarnation(1);
const BEAT_TICKS: u64 = (NODE_HEARTBEAT.as_millis() / TICK.as_millis()) as u64;
/// How long the leader may hold a request.
const WAIT: Duration = Duration::from_secs(5);

/// Why a node has sent a request.
#[derive(Clone, Copy)]
pub(super) enum Errand {
    Beat { sent_at: Instant },
    FollowMap,
    FetchMap,
    View { token: u64 },
}

struct Node {
    core: StorageCore,
    is_stopped: bool,
    /// The requests of each kind that are in flight.
    is_following: bool,
    is_fetching: bool,
    is_beating: bool,
    /// The map version in its last heartbeat.
    reported: MapVersion,
}

pub(super) struct Nodes(Vec<Node>);

impl Nodes {
    pub(super) fn new(count: usize, now: Instant) -> Self {
        let node = |id| {
            let config = Config {
                node: NodeId(id),
                disks: vec![(DISK, INCARNATION)],
                lineage: Lineage::new(MapVersion(0), [(DISK, Vec::new())]),
                seed: id,
                bugs: InjectedBugs::default(),
                limits: Limits::default(),
                scrubbed: Vec::new(),
            };
            Node {
                core: StorageCore::new(config, Vec::new(), now),
                is_stopped: false,
                is_following: false,
                is_fetching: false,
                is_beating: false,
                reported: MapVersion(0),
            }
        };
        Self((1..=count as u64).map(node).collect())
    }

    pub(super) fn groups(&self) -> usize {
        self.0[0].core.map().groups().count()
    }

    pub(super) fn serve_all_groups(&self) -> bool {
        let serving = self.0.iter().flat_map(|node| node.core.primary_of()).filter(|(_, serves)| *serves).count();
        serving > 0 && serving == self.groups()
    }

    pub(super) fn rows_visited(&self) -> u64 {
        self.0.iter().map(|node| node.core.rows_visited()).sum()
    }

    pub(super) fn stop_last(&mut self) {
        self.0.last_mut().expect("a node").is_stopped = true;
    }

    pub(super) fn tick(&mut self, network: &mut Network, ticks: u64) {
        for at in 0..self.0.len() {
            let is_its_turn = (ticks + at as u64).is_multiple_of(BEAT_TICKS);
            if is_its_turn || !self.0[at].core.is_idle() {
                self.step(network, at, Input::Tick);
            }
            let node = &mut self.0[at];
            if is_its_turn && !node.is_stopped {
                node.beat(network, at);
                node.follow_map(network, at);
            }
        }
    }

    pub(super) fn step(&mut self, network: &mut Network, at: usize, input: Input) {
        let node = &mut self.0[at];
        if node.is_stopped {
            return;
        }
        let mut effects = Vec::new();
        node.core.step(network.now, input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Local { ticket, command, .. } => {
                    let done = Input::LocalDone { ticket, result: Ok(on_empty_disk(&command)) };
                    network.events.push_back(Event::Node(at, Box::new(done)));
                }
                Effect::SendPeer { to, message, payload, .. } => {
                    let input = Input::Peer { from: NodeId(at as u64 + 1), message, payload };
                    network.events.push_back(Event::Node(to.0 as usize - 1, Box::new(input)));
                }
                Effect::AskView { token, request } => ask(network, at, Errand::View { token }, request),
                Effect::FetchMap { .. } if !node.is_fetching => {
                    node.is_fetching = true;
                    ask(
                        network,
                        at,
                        Errand::FetchMap,
                        Request::GetMapV2 { have: node.core.map_version(), wait: false },
                    );
                }
                Effect::Acknowledged(_) => node.beat(network, at),
                Effect::FetchMap { .. } | Effect::SessionEnded(_) | Effect::ScrubNoted(_) => {}
                other => panic!("node {}: {other:?}", at + 1),
            }
        }
    }

    pub(super) fn answered(
        &mut self,
        network: &mut Network,
        at: usize,
        errand: Errand,
        answer: Result<Box<Answer>, Failure>,
    ) {
        if self.0[at].is_stopped {
            return;
        }
        let result = answer.map_or(Err(MetadataError::NotLeader { hint: None }), |answer| answer.result);
        let is_answered = result.is_ok();
        match (errand, result) {
            (Errand::View { token }, result) => self.step(network, at, Input::ViewAnswer { token, result }),
            (Errand::Beat { sent_at }, Ok(Response::HeardV2 { version, .. })) => {
                self.step(network, at, Input::LeaderHeard { sent_at, version });
            }
            (_, Ok(Response::MapV2(update, access) | Response::MapWithRevocations(update, access, _))) => {
                self.step(network, at, Input::MapWithAccess(update, access))
            }
            _ => {}
        }
        let node = &mut self.0[at];
        match errand {
            Errand::Beat { .. } => node.is_beating = false,
            Errand::FollowMap => node.is_following = false,
            Errand::FetchMap => node.is_fetching = false,
            Errand::View { .. } => {}
        }
        // After a failure, the next tick asks again.
        if is_answered {
            node.follow_map(network, at);
            if node.reported < node.core.acknowledged() {
                node.beat(network, at);
            }
        }
    }
}

impl Node {
    fn follow_map(&mut self, network: &mut Network, at: usize) {
        if !std::mem::replace(&mut self.is_following, true) {
            ask(network, at, Errand::FollowMap, Request::GetMapV2 { have: self.core.map_version(), wait: true });
        }
    }

    fn beat(&mut self, network: &mut Network, at: usize) {
        if std::mem::replace(&mut self.is_beating, true) {
            return;
        }
        self.reported = self.core.acknowledged();
        let disk = DiskState {
            id: DISK,
            incarnation: INCARNATION,
            capacity: 1 << 40,
            free: 1 << 39,
            reserve: 1 << 30,
            oldest_operation_ms: 0,
            failed: false,
            read_us: None,
            write_us: None,
            stored: 0,
        };
        let heartbeat = Heartbeat {
            node: NodeId(at as u64 + 1),
            address: format!("storage-{}:7401", at + 1),
            labels: Vec::new(),
            pid: 1,
            disks: vec![disk],
            acknowledged: self.reported,
            leaving: false,
            round_trip_us: None,
        };
        let mut extensions = Extensions::default().with(&self.core.evidence());
        if let Some(open) = self.core.open_fences() {
            extensions.set(&open);
        }
        ask(network, at, Errand::Beat { sent_at: network.now }, Request::HeartbeatV2 { heartbeat, extensions });
    }
}

fn ask(network: &mut Network, at: usize, errand: Errand, request: Request) {
    let envelope = Envelope::outside(ShardId::CLUSTER, request);
    let asked = Asked { asker: Asker::Node(at, errand), server: None, envelope, deadline: network.now + WAIT };
    network.events.push_back(Event::Request(Box::new(asked)));
}

fn on_empty_disk(command: &LocalCommand) -> LocalOutcome {
    match command {
        LocalCommand::Apply(_) => LocalOutcome::Applied,
        LocalCommand::List { .. } => LocalOutcome::Chunks { chunks: Vec::new() },
        LocalCommand::ChangesAbove { .. } => LocalOutcome::Changes { changed: Vec::new() },
        LocalCommand::DamagedChunks { .. } => LocalOutcome::DamagedChunks { chunks: Vec::new() },
        other => panic!("no chunk exists: {other:?}"),
    }
}

//! Real cores on disks and links of fixed speed, in simulated time. The disks keep no data.
//!
//! A disk works as `storage-node/server`'s writer does, with the same queue, and does one thing at a time. A write of up
//! to 256 KiB is written twice, in its record and in place. Larger ones cost the batch a second sync.

use super::load::Load;
use crate::api::{Config, Effect, Input, Limits};
use crate::local::{CommandTicket, LocalCommand, LocalOutcome};
use crate::node::StorageCore;
use crate::slice::{Route, Slices};
use crate::tests::authority::{Authority, DISK};
use crate::write_queue::WriteQueue;
use holdfast_types::prng::Prng;
use holdfast_types::{Incarnation, InjectedBugs, Instant, NodeId};
use holdfast_wire::chunk::ChunkAnswer;
use holdfast_wire::level::Level;
use holdfast_wire::map::{ClusterMap, MapUpdate};
use std::collections::BTreeMap;
use std::time::Duration;

const INLINE_BYTES_MAX: usize = 256 << 10;
/// The time of the writer for each change, apart from its bytes.
const PER_CHANGE: Duration = Duration::from_micros(20);
/// The one-way delay of every link.
const DELAY: Duration = Duration::from_micros(50);
/// Each link between two nodes carries 10 Gbit/s.
const LINK_BYTES_PER_SECOND: u64 = 1_250_000_000;
const TICK: Duration = Duration::from_millis(50);

/// A kind of disk. A sync takes up to a tenth more or less.
#[derive(Clone, Copy, Debug)]
pub(super) struct Device {
    pub(super) name: &'static str,
    pub(super) bytes_per_second: u64,
    pub(super) sync: Duration,
}

/// A cluster with three replicas, and one disk on each node.
#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub(super) device: Device,
    pub(super) nodes: u64,
    pub(super) groups: u32,
    pub(super) slices: u32,
    pub(super) limits: Limits,
}

enum Event {
    Input(usize, Box<Input>),
    Tick(usize),
    DataWritten(usize, Batch),
    BatchDone(usize, Batch),
    Answer(u64, ChunkAnswer),
    LoadDue(usize),
}

struct Batch {
    changes: Vec<(CommandTicket, usize)>,
    begun: Instant,
    joined_after: Option<Duration>,
}

struct Node {
    cores: Vec<StorageCore>,
    /// The changes that wait for the disk, with their bytes.
    queue: WriteQueue<(CommandTicket, usize)>,
    is_writing: bool,
}

pub(super) struct Bench {
    device: Device,
    slices: Slices,
    map: ClusterMap,
    now: Instant,
    prng: Prng,
    nodes: Vec<Node>,
    /// When each link has sent all that it was given.
    links: BTreeMap<(usize, usize), Instant>,
    events: BTreeMap<(Instant, u64), Event>,
    serial: u64,
    /// The load that has sent each request.
    requests: BTreeMap<u64, usize>,
    loads: Vec<Load>,
}

fn transfer(bytes: usize, per_second: u64) -> Duration {
    Duration::from_nanos(bytes as u64 * 1_000_000_000 / per_second)
}

impl Bench {
    /// Runs loads for `warm_up`, and returns them with their results of the following `measured` time.
    pub(super) fn measure(shape: &Shape, loads: Vec<Load>, warm_up: Duration, measured: Duration) -> Vec<Load> {
        let mut bench = Self::new(shape, loads);
        bench.run(TICK);
        (0..bench.loads.len()).for_each(|load| bench.send(load));
        bench.run(warm_up);
        bench.loads.iter_mut().for_each(Load::forget_results);
        bench.run(measured);
        bench.nodes.iter().flat_map(|node| &node.cores).for_each(crate::invariants::check);
        bench.loads
    }

    fn new(shape: &Shape, mut loads: Vec<Load>) -> Self {
        let mut map = Authority::new(shape.nodes, shape.groups, 3).map;
        map.feature_level = Level::NEWEST.0;
        loads.iter_mut().for_each(|load| load.mount(&mut map));
        let slices = Slices::new(shape.slices).expect("a valid count");
        let now = Instant(0) + Duration::from_secs(1);
        let node = |id| {
            let config = Config {
                node: NodeId(id),
                disks: vec![(DISK, Incarnation(1))],
                lineage: Default::default(),
                seed: id,
                bugs: InjectedBugs::default(),
                limits: shape.limits.clone(),
                scrubbed: Vec::new(),
            };
            Node {
                cores: StorageCore::sliced(&config, &[], slices, now),
                queue: WriteQueue::default(),
                is_writing: false,
            }
        };
        let mut bench = Self {
            device: shape.device,
            slices,
            map,
            now,
            prng: Prng::new(1),
            nodes: (1..=shape.nodes).map(node).collect(),
            links: BTreeMap::new(),
            events: BTreeMap::new(),
            serial: 0,
            requests: BTreeMap::new(),
            loads,
        };
        for node in 0..bench.nodes.len() {
            bench.step(node, Input::Map(MapUpdate::Full(bench.map.clone().into())));
            bench.at(now + TICK, Event::Tick(node));
        }
        bench
    }

    fn at(&mut self, time: Instant, event: Event) {
        self.serial += 1;
        self.events.insert((time, self.serial), event);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(first) = self.events.first_entry().filter(|first| first.key().0 <= end) {
            self.now = first.key().0;
            match first.remove() {
                Event::Input(node, input) => self.step(node, *input),
                Event::Tick(node) => {
                    self.step(node, Input::Tick);
                    self.at(self.now + TICK, Event::Tick(node));
                }
                Event::DataWritten(node, batch) => self.write_journal(node, batch),
                Event::BatchDone(node, Batch { changes, begun, joined_after }) => {
                    if let Some(bytes) = self.nodes[node].queue.on_stored(self.now.since(begun), joined_after) {
                        self.step(node, Input::Quantum { disk: DISK, bytes });
                    }
                    for (ticket, _) in changes {
                        self.step(node, Input::LocalDone { ticket, result: Ok(LocalOutcome::Applied) });
                    }
                    self.nodes[node].is_writing = false;
                    self.write(node);
                }
                Event::Answer(id, answer) => {
                    let load = self.requests.remove(&id).expect("an open request");
                    let due = self.loads[load].on_answer(id, &answer, self.now);
                    self.at(due, Event::LoadDue(load));
                }
                Event::LoadDue(load) => self.send(load),
            }
        }
        self.now = end;
    }

    fn send(&mut self, load: usize) {
        while let Some((request, payload)) = self.loads[load].next(self.serial, &self.map, self.now) {
            let id = self.serial;
            self.requests.insert(id, load);
            let node = self.map.views[request.group.0 as usize].primary.node.0 as usize - 1;
            let from = crate::tests::sender(&request);
            let input = Input::Request { id, from, request, payload, deadline: self.now + Duration::from_secs(8) };
            self.at(self.now + DELAY, Event::Input(node, Box::new(input)));
        }
    }

    fn step(&mut self, node: usize, input: Input) {
        let mut effects = Vec::new();
        let cores = &mut self.nodes[node].cores;
        match self.slices.route(&input) {
            Route::One(slice) => cores[slice].step(self.now, input, &mut effects),
            Route::All => cores.iter_mut().for_each(|core| core.step(self.now, input.clone(), &mut effects)),
        }
        for effect in effects {
            self.start(node, effect);
        }
        self.write(node);
    }

    fn start(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Local { ticket, command: LocalCommand::Apply(op), priority, .. } => {
                self.nodes[node].queue.push(op.group, priority, op.change.space(), (ticket, op.change.bytes()));
            }
            Effect::Local { ticket, command: LocalCommand::ChangesAbove { .. }, .. } => {
                let result = Ok(LocalOutcome::Changes { changed: Vec::new() });
                self.at(self.now, Event::Input(node, Box::new(Input::LocalDone { ticket, result })));
            }
            Effect::SendPeer { to, message, payload, .. } => {
                let to = to.0 as usize - 1;
                let sent = self.links.entry((node, to)).or_default();
                *sent = self.now.max(*sent) + transfer(payload.len(), LINK_BYTES_PER_SECOND);
                let arrives = *sent + DELAY;
                let input = Input::Peer { from: message.from.node, message, payload };
                self.at(arrives, Event::Input(to, Box::new(input)));
            }
            Effect::Answer { id, answer, .. } => self.at(self.now + DELAY, Event::Answer(id, answer)),
            Effect::Relay(input) => self.at(self.now, Event::Input(node, input)),
            Effect::Acknowledged(_) | Effect::ScrubNoted(_) => {}
            other => panic!("a healthy cluster has no {other:?}"),
        }
    }

    /// Begins a batch, if the disk is idle and has changes.
    fn write(&mut self, node: usize) {
        let Node { queue, is_writing, .. } = &mut self.nodes[node];
        if *is_writing || queue.is_empty() {
            return;
        }
        *is_writing = true;
        let batch = Batch { changes: queue.next_batch(), begun: self.now, joined_after: None };
        let took = self.data_time(&batch.changes);
        self.at(self.now + took, Event::DataWritten(node, batch));
    }

    fn write_journal(&mut self, node: usize, mut batch: Batch) {
        let mut took = self.sync_time();
        let queue = &mut self.nodes[node].queue;
        if queue.is_quantum() && batch.changes.iter().any(|(_, bytes)| *bytes > INLINE_BYTES_MAX) {
            let latecomers = queue.latecomers();
            took += self.data_time(&latecomers);
            batch.changes.extend(latecomers);
            batch.joined_after = Some(self.now.since(batch.begun));
        }
        let inline: usize =
            batch.changes.iter().map(|(_, bytes)| *bytes).filter(|bytes| *bytes <= INLINE_BYTES_MAX).sum();
        took += transfer(2 * inline, self.device.bytes_per_second);
        self.at(self.now + took, Event::BatchDone(node, batch));
    }

    /// The time to stage changes, and to write and sync the large ones.
    fn data_time(&mut self, changes: &[(CommandTicket, usize)]) -> Duration {
        let large: usize = changes.iter().map(|(_, bytes)| *bytes).filter(|bytes| *bytes > INLINE_BYTES_MAX).sum();
        let sync = if large > 0 { self.sync_time() } else { Duration::ZERO };
        PER_CHANGE * changes.len() as u32 + transfer(large, self.device.bytes_per_second) + sync
    }

    fn sync_time(&mut self) -> Duration {
        self.device.sync * self.prng.between(90, 110) as u32 / 100
    }
}

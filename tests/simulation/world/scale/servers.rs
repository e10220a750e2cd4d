//! Three metadata servers whose logs are durable at once, and the count of their requests and rows.

use super::nodes::Errand;
use super::{Counts, Event, Network};
use bytes::Bytes;
use holdfast_client_core::{Failure, Ticket};
use holdfast_metadata_core::{Caller, Config, Effect, History, Input, MetadataCore, Recovered, RecoveredShard};
use holdfast_store::{Batch, KeyRange, MemoryTable, Pairs, Replacement, StoreError, Table, View};
use holdfast_types::{ClusterId, Instant, NodeId, ServerId, ShardId, Timestamp};
use holdfast_wire::build::Build;
use holdfast_wire::codec;
use holdfast_wire::history::Trust;
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::{Answer, Envelope, Response};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(super) const IDS: [ServerId; 3] = [ServerId(1), ServerId(2), ServerId(3)];

/// Who gets an answer.
#[derive(Clone, Copy)]
pub(super) enum Asker {
    Admin,
    Node(usize, Errand),
    Mount(usize, Ticket),
}

/// A request on its way.
pub(super) struct Asked {
    pub(super) asker: Asker,
    /// `None` for whichever server leads the shard.
    pub(super) server: Option<ServerId>,
    pub(super) envelope: Envelope,
    pub(super) deadline: Instant,
}

pub(super) struct Servers {
    cores: Vec<MetadataCore>,
    stopped: Option<usize>,
    /// The unanswered requests, each with its server.
    open: BTreeMap<u64, (usize, Asker)>,
    requests: u64,
    table_rows: Arc<AtomicU64>,
    /// The last whole map that was sent to a mount, with the size of its answer. Thousands get the same one.
    last_map: Option<(Arc<ClusterMap>, usize)>,
    counts: Counts,
    clock: fn() -> Duration,
}

impl Servers {
    pub(super) fn new(network: &mut Network, nodes: usize, clock: fn() -> Duration) -> Self {
        let table_rows = Arc::new(AtomicU64::new(0));
        let cores = IDS.map(|id| start(id, nodes, &table_rows, network.now)).into();
        let storage = (1..=nodes as u64).map(|id| Caller::Storage(NodeId(id)));
        for from in IDS.map(Caller::Server).into_iter().chain(storage) {
            let connected = |at| Event::Server(at, Box::new(Input::Connected { from, build: Build::THIS }));
            network.events.extend((0..IDS.len()).map(connected));
        }
        let counts = Counts::default();
        Self { cores, stopped: None, open: BTreeMap::new(), requests: 0, table_rows, last_map: None, counts, clock }
    }

    /// The totals so far.
    pub(super) fn counts(&self) -> Counts {
        let scanned: u64 = self.cores.iter().map(MetadataCore::rows_visited).sum();
        Counts { server_rows: scanned + self.table_rows.load(Ordering::Relaxed), ..self.counts }
    }

    /// Stops the leader of the volume shard, and fails the requests that it holds.
    pub(super) fn stop_leader(&mut self, network: &mut Network) {
        self.stopped = self.leader(ShardId::VOLUMES);
        let held = self.open.values().filter(|(at, _)| Some(*at) == self.stopped);
        network.events.extend(held.map(|(_, asker)| Event::Answer(*asker, Err(Failure::Unreachable))));
    }

    pub(super) fn tick(&mut self, network: &mut Network) {
        let wall = Timestamp::from_nanos(1_700_000_000_000_000_000 + i128::from(network.now.0));
        for at in 0..IDS.len() {
            self.step(network, at, Input::Tick { wall });
        }
    }

    pub(super) fn ask(&mut self, network: &mut Network, Asked { asker, server, envelope, deadline }: Asked) {
        let at = server.map(|id| id.0 as usize - 1).or_else(|| self.leader(envelope.shard));
        let Some(at) = at.filter(|at| Some(*at) != self.stopped) else {
            return network.events.push_back(Event::Answer(asker, Err(Failure::Unreachable)));
        };
        self.count(asker, 1, codec::encode(&envelope).len());
        self.requests += 1;
        self.open.insert(self.requests, (at, asker));
        let from = match asker {
            Asker::Admin => Caller::Admin,
            Asker::Node(at, _) => Caller::Storage(NodeId(at as u64 + 1)),
            Asker::Mount(..) => Caller::Client,
        };
        self.step(network, at, Input::Request { request: self.requests, from, envelope, deadline });
    }

    pub(super) fn step(&mut self, network: &mut Network, at: usize, input: Input) {
        if Some(at) == self.stopped {
            return;
        }
        let mut effects = Vec::new();
        let began = (self.clock)();
        self.cores[at].step(network.now, input, &mut effects);
        self.counts.server_time += (self.clock)() - began;
        let own = |input| Event::Server(at, Box::new(input));
        for effect in effects {
            network.events.push_back(match effect {
                Effect::Persist { shard, ticket, .. } => own(Input::Persisted { shard, ticket }),
                Effect::PersistTables { shard, applied } => own(Input::TablesPersisted { shard, applied }),
                Effect::PersistHistory(_) => own(Input::HistoryPersisted),
                Effect::Send { to, message } => {
                    Event::Server(to.0 as usize - 1, Box::new(Input::Peer { from: IDS[at], message }))
                }
                Effect::Answer { request, answer, .. } => {
                    let (_, asker) = self.open.remove(&request).expect("a request is answered once");
                    let bytes = self.size_of(&answer);
                    self.count(asker, 0, bytes);
                    Event::Answer(asker, Ok(Box::new(answer)))
                }
                Effect::CutLog { .. } | Effect::Report(_) | Effect::Servers { .. } => continue,
                Effect::Chunk { .. } | Effect::Stop { .. } | Effect::Superseded { .. } | Effect::Halt { .. } => {
                    panic!("{}: {effect:?}", IDS[at])
                }
            });
        }
    }

    fn leader(&self, shard: ShardId) -> Option<usize> {
        (0..IDS.len()).find(|at| Some(*at) != self.stopped && self.cores[*at].leads(shard))
    }

    fn size_of(&mut self, answer: &Answer) -> usize {
        let Ok(Response::Map(MapUpdate::Full(map))) = &answer.result else { return codec::encode(answer).len() };
        self.last_map.take_if(|(last, _)| !Arc::ptr_eq(last, map));
        self.last_map.get_or_insert_with(|| (Arc::clone(map), codec::encode(answer).len())).1
    }

    fn count(&mut self, asker: Asker, requests: u64, bytes: usize) {
        match asker {
            Asker::Admin => {}
            Asker::Node(..) => {
                self.counts.node_requests += requests;
                self.counts.node_bytes += bytes as u64;
            }
            Asker::Mount(..) => {
                self.counts.mount_requests += requests;
                self.counts.mount_bytes += bytes as u64;
            }
        }
    }
}

fn start(id: ServerId, nodes: usize, table_rows: &Arc<AtomicU64>, now: Instant) -> MetadataCore {
    let config = Config {
        servers: IDS.iter().map(|id| (*id, format!("metadata-{}:7400", id.0))).collect(),
        incarnation: 1000 + id.0,
        storage_expected: nodes as u32,
        ..Config::new(id, ClusterId(1), IDS.into(), 1000 * id.0)
    };
    let shard = || RecoveredShard {
        hard_state: Default::default(),
        base: Default::default(),
        entries: Vec::new(),
        table: Arc::new(CountedTable { table: MemoryTable::new(), rows: Arc::clone(table_rows) }),
    };
    let history = History { trust: Trust::New, ..History::default() };
    MetadataCore::new(config, Recovered { cluster: shard(), volumes: shard(), history }, now).expect("a new server")
}

/// A table that counts the rows which are read from it.
struct CountedTable {
    table: MemoryTable,
    rows: Arc<AtomicU64>,
}

impl View for CountedTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows.fetch_add(1, Ordering::Relaxed);
        self.table.get(key)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        let rows = Arc::clone(&self.rows);
        Box::new(self.table.range(range).inspect(move |_| _ = rows.fetch_add(1, Ordering::Relaxed)))
    }
}

impl Table for CountedTable {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        self.table.commit(batch)?;
        self.table.persist()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.table.snapshot()
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.table.persist()
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        self.table.replace()
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.table.bytes_on_disk()
    }
}

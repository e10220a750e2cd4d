//! Simulates a whole cluster in one thread, from a seed: three metadata servers, four or five storage nodes, three
//! clients and an auditor. The cores, the log and the chunk store are real. Disks, the network and the drifting clocks
//! are simulated.
//!
//! ```text
//! Hostile: calls and faults ─▶ Healed: calls end ─▶ Leaving: all unmount
//!     ─▶ Audit: a fresh client reads all ─▶ Settling ─▶ checks
//! ```
//!
//! The same seed gives the same run. The `check_*` modules compare the run with the models in `truth` and `names`.

mod appends;
mod audit;
mod blocks;
mod bugs;
mod caches;
mod check_appends;
mod check_beliefs;
mod check_calls;
mod check_data;
mod check_locks;
mod check_names;
mod check_node_steps;
mod check_requests;
mod check_resumes;
mod check_snapshots;
mod client;
mod control;
mod draw;
mod faults;
mod fences;
mod focus;
mod home;
mod jobs;
mod kernel;
mod life;
mod locks;
mod losses;
mod metadata;
mod names;
mod net;
mod node;
mod pages;
mod probes;
mod programs;
mod rebuild;
mod record;
mod replicas;
mod restore;
mod run;
mod rush;
pub mod scale;
mod script;
mod setup;
mod slices;
mod slots;
mod slow;
mod snapshots;
mod stats;
mod story;
mod task;
mod truth;

mod upgrade;

pub use bugs::{BUGS, Scenario, scenario_for};
pub use life::catalogue::Issued;
pub use probes::Probes;
pub use run::bounds::{LostServer, TakeoverBy, failover_time, remount_time, return_time_beside_clone, takeover_time};
pub use run::busy_hosts::{run_busy_hosts, run_rushes};
pub use run::cached::run_cached_reads;
pub use run::copies::run_copies;
pub use run::crossing::run_crossing;
pub use run::dead_host::{DEAD_HOSTS, run_dead_host};
pub use run::exchange::run_exchange;
pub use run::group_snapshots::{GROUP_LAYOUTS, run_group_snapshots};
pub use run::handover::{HANDOVERS, run_handover};
pub use run::host_death::run_host_death;
pub use run::late_write::run_write_after_purge;
pub use run::life::{run_life, run_with_pools};
pub use run::lost_block::{run_lost_block, run_with_losses};
pub use run::orders::{Start, all_orders, run_in_order};
pub use run::outage::{OUTAGES, run_outage};
pub use run::overfull::{run_lowered_limit, run_overfull};
pub use run::overwrite::{OVERWRITES, run_overwrite};
pub use run::pauses::{run_crashes, run_pauses, run_successors};
pub use run::power_cut::{Survivors, run_power_cut};
pub use run::publishing::{Unreachable, run_publishing};
pub use run::rates::{run_limited_hosts, run_with_rates};
pub use run::replay::{REPLAYS, run_replay};
pub use run::restore::run_restore;
pub use run::rollback::run_with_rollbacks;
pub use run::sets::run_with_replicas;
pub use run::shards::run_with_shards;
pub use run::slow::{SlowIn, run_with_one_slow};
pub use run::small_files::run_small_files;
pub use run::snapshots::{run_with_browsers, run_with_snapshots};
pub use run::subscriber::{SUBSCRIPTIONS, run_subscriber};
pub use run::swarm::run_swarm;
pub use run::turns::{run_reopening, run_turns};
pub use run::upgrade::run_upgrade;
pub use run::{Failure, Outcome, run, run_any};
pub use stats::{DISKS_RESTORED, Stats, Totals};

use client::Client;
use faults::{Ambush, DRIFT_PPM_MAX, Waylaid};
use holdfast_client_core::{CallId, Failure as NoAnswer, GrownFile, Input as ClientInput};
use holdfast_sim::{Actor, Clock, Event, Latency, World, WorldTime};
use holdfast_storage_core::local::{CommandTicket, LocalCommand, LocalError, LocalOutcome};
use holdfast_types::prng::Prng;
use holdfast_types::{ChunkKey, GroupId, Instant, ShardId};
use metadata::Server;
use net::{Arrival, Body, Message, Streams};
use node::Node;
use record::Record;
use script::{Script, State};
use setup::Setup;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;
use truth::Truth;

/// The allocator that the servers use. With the C library's, allocation takes an eighth of a seed's time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Name of the clients' volume.
const VOLUME: &str = "main";
/// Index of the client that audits the volume at the end.
const AUDITOR: usize = 3;

/// A disk read, with its result if it was executed immediately.
type ReadDone = (CommandTicket, LocalCommand, Option<Result<LocalOutcome, LocalError>>);

/// An event local to one actor.
#[derive(Debug)]
enum Local {
    ServerTick {
        due: Instant,
    },
    LogDone {
        shard: usize,
    },
    TableDone {
        shard: usize,
    },
    /// A server's history has been written to disk.
    HistoryDone(Box<holdfast_metadata_core::History>),
    NodeTick,
    /// A stalled slice of a node takes inputs again.
    SliceResumes {
        slice: usize,
    },
    Beat,
    FollowMap,
    Chores,
    DiskDone,
    ReadDone(Box<ReadDone>),
    CheckpointDone,
    Connect {
        peer: usize,
    },
    AskAgain {
        id: u64,
    },
    AskPatience {
        id: u64,
        attempt: u64,
    },
    CallTimeout {
        call: u64,
    },
    ClientTimer {
        due: Instant,
    },
    Invalidated {
        event: u64,
    },
    /// The kernel of this mount gets the sizes of a notice, unless its worker has been replaced.
    Raise {
        worker: (usize, u64),
        event: u64,
        files: Vec<GrownFile>,
    },
    MountNow,
    /// The kernel has written back the mapped pages of a file.
    MappingsWrittenBack {
        number: usize,
        inode: holdfast_types::InodeId,
    },
    /// The kernel has given a file up, as this worker of this mount has asked.
    HandedOver {
        worker: (usize, u64),
        inode: holdfast_types::InodeId,
        number: u64,
    },
    MountOver {
        number: usize,
    },
    Begin {
        slot: usize,
        number: usize,
    },
    GiveUp {
        id: CallId,
        number: usize,
    },
    /// The other end detected a lost message on a connection.
    Reset {
        peer: Actor,
        connection: u64,
    },
    /// A request that was held back arrives.
    Straggler {
        id: u64,
    },
    /// A server has won an election.
    Elected {
        leader: Actor,
        shard: usize,
    },
    /// A task of the operator goes on.
    Task {
        task: u64,
    },
    /// A client has just paused for a snapshot.
    Paused {
        client: usize,
    },
    Act,
    Heal,
    /// The next step of a rolling upgrade.
    Operate,
    /// An ambush was triggered.
    Ambush(Ambush),
    /// An ambush on a client was triggered.
    Waylay(Waylaid),
}

/// The phases of a run; see the crate documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Hostile,
    Healed,
    Leaving,
    Audit,
    Settling,
}

/// Effect buffers, reused by every step.
#[derive(Default)]
struct Room {
    server: Vec<holdfast_metadata_core::Effect>,
    node: Vec<holdfast_storage_core::Effect>,
    client: Vec<holdfast_client_core::Effect>,
}

/// The state of one run.
struct Sim {
    seed: u64,
    setup: Setup,
    world: World<Message, Local>,
    streams: Streams,
    prng: Prng,
    servers: Vec<Server>,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    director: Actor,
    phase: Phase,
    /// When a group was last seen degraded, in a run with injected damage.
    degraded_at: WorldTime,
    /// When an injected assertion last halted a replica. Unlike other faults, these go on until the run ends.
    halted_at: WorldTime,
    losses: losses::Losses,
    caches: caches::Caches,
    calls_left: u32,
    calls_next: u64,
    /// Of shard 0, and of the shard of the clients' volume.
    truth: [Truth; 2],
    other_truths: BTreeMap<ShardId, Truth>,
    record: Record,
    stats: Stats,
    totals: Totals,
    failure: Option<String>,
    /// Earliest time for the next ambush.
    ambush_after: WorldTime,
    /// Earliest time for the next ambush on a client.
    waylay_after: WorldTime,
    /// A chunk that is being copied, and the time at which its read completes.
    copy_met: Option<(WorldTime, GroupId, ChunkKey)>,
    logs: appends::Logs,
    /// The newest generation of the instance that some mounts use.
    generation: u64,
    /// Until this time, only this actor receives new cluster maps.
    maps_held: Option<(WorldTime, Actor)>,
    /// Until this time, this actor receives no new cluster maps.
    maps_late: Option<(WorldTime, Actor)>,
    /// These actors receive no new cluster maps.
    unaware: Vec<Actor>,
    /// Until this time, these nodes' disks are slow.
    disks_slow: Option<(WorldTime, Vec<usize>)>,
    slow: slow::SlowNodes,
    lure: Option<faults::Lure>,
    stragglers: faults::Stragglers,
    elections: faults::Elections,
    /// Actors that an ambush keeps down, and until when.
    kept_away: BTreeMap<Actor, WorldTime>,
    settling_since: rebuild::Since,
    upgrade: upgrade::Upgrade,
    hosts: life::hosts::Hosts,
    /// Only in runs with snapshots. Its actors come after the director.
    operator: Option<snapshots::Operator>,
    room: Room,
    /// Whether events are recorded as text and cores check their invariants at every step.
    careful: bool,
}

/// How many trace entries a failed run prints. This is `--trace` for the scenarios, which have no command line.
fn requested_trace() -> Option<usize> {
    let entries = std::env::var("HOLDFAST_SIM_TRACE").ok()?;
    Some(entries.parse().expect("HOLDFAST_SIM_TRACE must be a number of entries"))
}

impl Sim {
    fn new(seed: u64, setup: Setup, keep: usize) -> Self {
        let keep = requested_trace().unwrap_or(keep);
        let mut world: World<Message, Local> = World::new(seed);
        world.trace().keep(keep);
        let mut prng = world.prng(1);
        let mut actor = |world: &mut World<Message, Local>| {
            let rate = prng.below(2 * u64::from(DRIFT_PPM_MAX) + 1) as i32 - DRIFT_PPM_MAX as i32;
            let offset = Duration::from_millis(prng.below(100_000));
            let error = prng.below(4_000_000_000) as i64 - 2_000_000_000;
            world.add_actor(Clock::new(rate, offset).with_civil_error(error))
        };
        let slots = 0..setup.shards as usize * slots::SLOTS;
        let servers = slots.map(|at| Server::new(slots::first_in(at).0, actor(&mut world), seed, setup.bug)).collect();
        let nodes = (1..=setup.nodes).map(|id| Node::new(id, actor(&mut world), seed)).collect();
        let clients = (0..4).map(|at| Client {
            actor: actor(&mut world),
            mount: None,
            script: Script::new(Prng::new(seed).fork(500 + at), at as usize, &setup),
            mounts: 0,
            host: if setup.directed { 0 } else { Prng::new(seed).fork(600 + at).below(6) },
            predecessors: Vec::new(),
            tune: std::convert::identity,
            changes: None,
        });
        let clients = clients.collect();
        let director = world.add_actor(Clock::exact());
        let prng = world.prng(2);
        let mut sim = Self {
            seed,
            calls_left: setup.calls,
            caches: caches::Caches::new(seed, holdfast_types::InjectedBugs::of(setup.bug)),
            truth: [ShardId::CLUSTER, setup.main_shard].map(Truth::new),
            setup,
            world,
            streams: Streams::default(),
            prng,
            servers,
            nodes,
            clients,
            director,
            phase: Phase::Hostile,
            degraded_at: WorldTime(0),
            halted_at: WorldTime(0),
            losses: losses::Losses::default(),
            calls_next: 0,
            other_truths: BTreeMap::new(),
            record: Record::default(),
            stats: Stats::default(),
            totals: Totals::default(),
            failure: None,
            ambush_after: WorldTime::after_start(Duration::from_secs(4)),
            waylay_after: WorldTime::after_start(Duration::from_secs(4)),
            copy_met: None,
            logs: appends::Logs::default(),
            generation: 0,
            maps_held: None,
            maps_late: None,
            unaware: Vec::new(),
            disks_slow: None,
            slow: slow::SlowNodes::default(),
            lure: None,
            stragglers: faults::Stragglers::default(),
            elections: faults::Elections::default(),
            kept_away: BTreeMap::new(),
            settling_since: None,
            upgrade: upgrade::Upgrade::default(),
            hosts: life::hosts::Hosts::default(),
            operator: None,
            room: Room::default(),
            careful: keep > 0,
        };
        if sim.setup.restores {
            let mut prng = Prng::new(seed).fork(0xc0b7);
            let at = prng.below(sim.nodes.len() as u64) as usize;
            sim.nodes[at].restores = Some(faults::Restores::new(prng));
        }
        sim.set_links();
        sim
    }

    /// Fails the run. Only the first reason is kept.
    fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    /// Fails the run if a rule of a protocol is broken. An injected bug must get past these rules, because it is there to
    /// test the checks of the histories.
    fn require_rule(&mut self, checked: Result<(), String>) {
        if let (Err(reason), None) = (checked, self.setup.bug) {
            self.fail(reason);
        }
    }

    fn next_call(&mut self) -> u64 {
        self.calls_next += 1;
        self.calls_next
    }

    fn note(&mut self, actor: Actor, input: &impl Debug) {
        if self.careful {
            let now = self.world.now();
            self.world.trace().note(&[], || shorten(format!("{now} {actor} <- {input:?}")));
        }
    }

    fn note_effect(&mut self, actor: Actor, effect: &impl Debug) {
        if self.careful {
            self.world.trace().note(&[], || shorten(format!("      {actor} -> {effect:?}")));
        }
    }

    fn sync_latency(&mut self) -> Duration {
        let usual = Latency::between(Duration::from_micros(100), Duration::from_millis(2));
        // Runs with frequent power cuts also get frequent slow syncs, which widen the window in which data is not
        // durable.
        let one_in = if self.setup.flavour == setup::Flavour::PowerCuts { 4 } else { 100 };
        usual.with_spikes(one_in, Duration::from_millis(60)).sample(&mut self.prng)
    }

    /// Schedules a local event after a delay on the actor's own clock.
    fn after_local(&mut self, actor: Actor, delay: Duration, what: Local) {
        let at = self.world.local_now(actor) + delay;
        self.world.at_local(actor, at, what);
    }

    fn server_of(&self, actor: Actor) -> Option<usize> {
        Some(actor.0 as usize).filter(|at| *at < self.servers.len())
    }

    fn node_of(&self, actor: Actor) -> Option<usize> {
        let at = (actor.0 as usize).checked_sub(self.servers.len())?;
        (at < self.nodes.len()).then_some(at)
    }

    fn client_of(&self, actor: Actor) -> Option<usize> {
        let at = (actor.0 as usize).checked_sub(self.servers.len() + self.nodes.len())?;
        (at < self.clients.len()).then_some(at)
    }

    fn send(&mut self, from: Actor, to: Actor, body: Body) {
        let Some(body) = self.maybe_hold_back(from, to, body) else { return };
        let place = if let Body::Peer { .. } = body { None } else { Some(self.streams.place(from, to)) };
        self.world.send(from, to, Message { place, body });
    }

    fn handle(&mut self, event: Event<Message, Local>) {
        match event {
            Event::Message { from, to, message } => self.arrived(from, to, message),
            Event::Local { actor, payload } => self.local(actor, payload),
            Event::Broken { actor, peer } => self.broken(actor, peer),
            Event::Fault(fault) => {
                if self.phase == Phase::Hostile {
                    self.fault(&fault);
                }
            }
        }
    }

    fn arrived(&mut self, from: Actor, to: Actor, message: Message) {
        if let Some(place) = message.place {
            match self.streams.arrive(from, to, place) {
                Arrival::Next => {}
                Arrival::Late => return,
                Arrival::Gap(connection) => {
                    let delay = Latency::between(Duration::from_micros(100), Duration::from_millis(20));
                    let delay = delay.sample(&mut self.prng);
                    self.world.after(from, delay, Local::Reset { peer: to, connection });
                    return;
                }
            }
        }
        self.deliver(from, to, message.body);
    }

    fn deliver(&mut self, from: Actor, to: Actor, body: Body) {
        if let Some(at) = self.server_of(to) {
            self.shake_hands(at, from);
            self.server_message(at, from, body);
        } else if let Some(at) = self.node_of(to) {
            self.node_message(at, from, body);
        } else if let Some(at) = self.client_of(to) {
            self.client_message(at, body);
        } else if to > self.director {
            self.operator_message(to, body);
        }
    }

    fn broken(&mut self, actor: Actor, peer: Actor) {
        if self.server_of(actor).is_some() && self.server_of(peer).is_some() {
            return;
        }
        self.streams.close(actor, peer);
        self.world.network().break_stream(actor, peer);
        if let Some(at) = self.server_of(actor) {
            self.server_broken(at, peer);
        } else if let Some(at) = self.node_of(actor) {
            self.node_broken(at, peer);
        } else if let Some(at) = self.client_of(actor) {
            self.client_broken(at, peer);
        } else if actor > self.director {
            self.operator_broken(actor, peer);
        }
    }

    fn local(&mut self, actor: Actor, what: Local) {
        if let Local::Reset { peer, connection } = what {
            if self.streams.is_open(actor, peer, connection) {
                self.broken(actor, peer);
            }
        } else if let Local::Straggler { id } = what {
            self.straggler_arrives(id);
        } else if let Some(at) = self.server_of(actor) {
            self.server_local(at, what);
        } else if let Some(at) = self.node_of(actor) {
            self.node_local(at, what);
        } else if let Some(at) = self.client_of(actor) {
            self.client_local(at, what);
        } else if actor > self.director {
            self.operator_local(actor, what);
        } else {
            match what {
                Local::Act => self.act(),
                Local::Elected { leader, shard } => self.stall_new_leader(leader, shard),
                Local::Paused { client } => self.strike_pause(client),
                Local::Heal => self.heal(),
                Local::Operate => self.operate(),
                Local::Ambush(ambush) => self.spring(&ambush),
                Local::Waylay(ambush) => self.spring_on_client(ambush),
                other => unreachable!("not an event for the director: {other:?}"),
            }
        }
    }

    fn server_local(&mut self, at: usize, what: Local) {
        match what {
            Local::ServerTick { due } => self.server_tick(at, due),
            Local::LogDone { shard } => self.log_done(at, shard),
            Local::TableDone { shard } => self.table_done(at, shard),
            Local::HistoryDone(history) => {
                self.servers[at].history = *history;
                self.server_input(at, holdfast_metadata_core::Input::HistoryPersisted);
            }
            Local::CallTimeout { call } => {
                let reason = "the deadline has passed".into();
                self.chunk_done(at, call, Err(holdfast_metadata_core::ChunkFailure { reason }));
            }
            other => unreachable!("not an event for a server: {other:?}"),
        }
    }

    fn node_local(&mut self, at: usize, what: Local) {
        match what {
            Local::NodeTick => self.node_tick(at),
            Local::SliceResumes { slice } => self.slice_resumes(at, slice),
            Local::Beat => self.beat(at),
            Local::FollowMap => self.follow_map(at),
            Local::Chores => self.chores(at),
            Local::DiskDone => self.disk_done(at),
            Local::ReadDone(done) => self.read_done(at, *done),
            Local::CheckpointDone => self.checkpoint_done(at),
            Local::Connect { peer } => self.connect(at, peer),
            Local::AskAgain { id } => self.ask_once(at, id),
            Local::AskPatience { id, attempt } => self.ask_patience(at, id, attempt),
            other => unreachable!("not an event for a node: {other:?}"),
        }
    }

    fn client_local(&mut self, at: usize, what: Local) {
        match what {
            Local::CallTimeout { call } => self.client_unanswered(at, call, NoAnswer::TimedOut),
            Local::ClientTimer { due } => self.client_timer(at, due),
            Local::Invalidated { event } => self.client_input(at, ClientInput::Invalidated { event }),
            Local::Raise { worker, event, files } => self.raise_sizes(at, worker, event, &files),
            Local::MountNow => self.mount_now(at),
            Local::HandedOver { worker, inode, number } => self.handed_over(at, worker, inode, number),
            Local::MappingsWrittenBack { number, inode } => self.mappings_written_back(at, number, inode),
            Local::MountOver { number } => self.mount_over(at, number),
            Local::Begin { slot, number } => self.begin(at, slot, number),
            Local::GiveUp { id, number } => self.give_up(at, id, number),
            other => unreachable!("not an event for a client: {other:?}"),
        }
    }

    /// Whether no client has a call in flight.
    fn is_quiet(&self) -> bool {
        self.clients.iter().all(|client| client.mount.as_ref().is_none_or(|mount| mount.calls.is_empty()))
    }

    /// Whether all clients have unmounted.
    fn is_left(&self) -> bool {
        self.clients.iter().all(|client| client.mount.is_none() && client.script.state == State::Away)
    }
}

/// Truncates a trace line.
fn shorten(mut text: String) -> String {
    /// Long enough to identify the event.
    const LINE_MAX: usize = 700;
    if text.len() > LINE_MAX {
        let mut end = LINE_MAX;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
    text
}

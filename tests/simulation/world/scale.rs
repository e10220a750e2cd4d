//! Drives the real cores of a large cluster without faults, and counts what each kind of event costs.
//!
//! Messages and disks take no time, so an event runs to its end before the clock moves. Each mount has a volume of its
//! own. No file is written, and a storage node's disk is a stand-in that holds nothing.

mod counts;
mod mounts;
mod nodes;
mod servers;

pub use counts::{Counts, Phases};

use holdfast_client_core::{Call, Failure};
use holdfast_metadata_core::api::TICK;
use holdfast_types::{Instant, ShardId};
use holdfast_wire::metadata::{Answer, Envelope, Request, Response};
use holdfast_wire::volume::Labels;
use mounts::Mounts;
use nodes::Nodes;
use servers::{Asked, Asker, Servers};
use std::collections::VecDeque;
use std::time::Duration;

/// How long the cluster is left idle, and how long it gets for a failover. Each mount renews several times.
pub const PERIOD: Duration = Duration::from_secs(10);
/// How long after its start a mount without writes has stopped asking for the free space.
const SETTLING: Duration = Duration::from_secs(35);
/// The longest that any phase may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Storage nodes, with one disk each. At least four.
    pub nodes: usize,
    /// Volumes, and as many mounts.
    pub mounts: usize,
}

/// Something that has yet to arrive.
enum Event {
    Server(usize, Box<holdfast_metadata_core::Input>),
    Node(usize, Box<holdfast_storage_core::Input>),
    Mount(usize, Box<holdfast_client_core::Input>),
    Request(Box<Asked>),
    Answer(Asker, Result<Box<Answer>, Failure>),
}

/// The clock, and the events in flight in their order.
struct Network {
    now: Instant,
    events: VecDeque<Event>,
}

struct Cluster {
    network: Network,
    servers: Servers,
    nodes: Nodes,
    mounts: Mounts,
    ticks: u64,
    /// The volumes whose creation has succeeded.
    volumes: usize,
}

/// Takes a cluster through all phases. `clock` times the metadata servers' steps, and decides nothing.
///
/// # Panics
/// When a phase does not end, or a call fails.
pub fn run(size: Size, clock: fn() -> Duration) -> Phases {
    let mut cluster = Cluster::new(size, clock);
    cluster.until("the pool is formed", |cluster| cluster.nodes.serve_all_groups());
    // The first volume adds the groups that suit the pool.
    cluster.create_volumes(size.mounts..size.mounts + 1);
    cluster.until("the new groups serve", |cluster| cluster.nodes.serve_all_groups());
    let create = cluster.count(|cluster| cluster.create_volumes(0..size.mounts));
    let lose_node = cluster.count(|cluster| {
        cluster.nodes.stop_last();
        cluster.wait(PERIOD);
    });
    let mount_all = cluster.count(|cluster| cluster.call(0..size.mounts, &Call::Mount));
    cluster.wait(SETTLING);
    let idle = cluster.count(|cluster| cluster.wait(PERIOD));
    let mount_one = cluster.count(|cluster| cluster.call(size.mounts..size.mounts + 1, &Call::Mount));
    let unmount_one = cluster.count(|cluster| cluster.call(size.mounts..size.mounts + 1, &Call::Unmount));
    let failover = cluster.count(|cluster| {
        cluster.servers.stop_leader(&mut cluster.network);
        cluster.mounts.forget_renewals();
        cluster.wait(PERIOD);
        assert!(cluster.mounts.have_all_renewed(), "a mount has not found the new leader");
    });
    let unmount_all = cluster.count(|cluster| cluster.call(0..size.mounts, &Call::Unmount));
    cluster.call(size.mounts..size.mounts + 1, &Call::Mount);
    let unmount_last = cluster.count(|cluster| cluster.call(size.mounts..size.mounts + 1, &Call::Unmount));
    let groups = cluster.nodes.groups();
    Phases { groups, create, lose_node, mount_all, idle, mount_one, unmount_one, failover, unmount_all, unmount_last }
}

fn volume_name(number: usize) -> String {
    format!("volume-{number}")
}

impl Cluster {
    fn new(size: Size, clock: fn() -> Duration) -> Self {
        let mut network = Network { now: Instant(1_000_000_000), events: VecDeque::new() };
        let servers = Servers::new(&mut network, size.nodes, clock);
        let nodes = Nodes::new(size.nodes, network.now);
        Self { network, servers, nodes, mounts: Mounts::default(), ticks: 0, volumes: 0 }
    }

    fn count(&mut self, phase: impl FnOnce(&mut Self)) -> Counts {
        let totals = |cluster: &Self| Counts {
            node_rows: cluster.nodes.rows_visited(),
            woken: cluster.mounts.woken(),
            ..cluster.servers.counts()
        };
        let before = totals(self);
        phase(self);
        totals(self).since(&before)
    }

    fn create_volumes(&mut self, numbers: std::ops::Range<usize>) {
        let wanted = self.volumes + numbers.len();
        for name in numbers.map(volume_name) {
            let limits = Default::default();
            let request = Request::CreateVolume { name, limits, open: Default::default(), labels: Labels::new() };
            let envelope = Envelope::outside(ShardId::CLUSTER, request);
            let asked = Asked { asker: Asker::Admin, server: None, envelope, deadline: self.network.now + PATIENCE };
            self.network.events.push_back(Event::Request(Box::new(asked)));
        }
        self.until("the volumes exist", |cluster| cluster.volumes == wanted);
    }

    /// Makes a call on each of these mounts at once, and waits for all.
    fn call(&mut self, mounts: std::ops::Range<usize>, call: &Call) {
        self.mounts.call(&mut self.network, mounts, call);
        self.until("the calls return", |cluster| cluster.mounts.are_idle());
    }

    fn until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let deadline = self.network.now + PATIENCE;
        self.deliver();
        while !is_so(self) {
            assert!(self.network.now < deadline, "it does not come to this: {what}");
            self.tick();
        }
    }

    fn wait(&mut self, duration: Duration) {
        let end = self.network.now + duration;
        while self.network.now < end {
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.network.now = self.network.now + TICK;
        self.servers.tick(&mut self.network);
        self.nodes.tick(&mut self.network, self.ticks);
        self.mounts.tick(&mut self.network);
        self.deliver();
    }

    fn deliver(&mut self) {
        let network = &mut self.network;
        while let Some(event) = network.events.pop_front() {
            match event {
                Event::Server(at, input) => self.servers.step(network, at, *input),
                Event::Node(at, input) => self.nodes.step(network, at, *input),
                Event::Mount(at, input) => self.mounts.step(network, at, *input),
                Event::Request(asked) => self.servers.ask(network, *asked),
                Event::Answer(Asker::Node(at, errand), answer) => self.nodes.answered(network, at, errand, answer),
                Event::Answer(Asker::Mount(at, ticket), answer) => self.mounts.answered(network, at, ticket, answer),
                Event::Answer(Asker::Admin, answer) => {
                    let result = answer.map(|answer| answer.result);
                    assert!(matches!(result, Ok(Ok(Response::Volume(_)))), "no volume: {result:?}");
                    self.volumes += 1;
                }
            }
        }
    }
}

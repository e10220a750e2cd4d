//! The hardware of a life: hosts that are off, and disks that are new or full.

use crate::Sim;
use crate::metadata::Server;
use crate::slots::{shard_of, slot_of, successor_of};
use holdfast_journal::MemoryDisk;
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::Config;
use holdfast_sim::{Actor, Fault};
use holdfast_storage_core::{Input, Leeway};
use holdfast_store::MemoryTable;
use holdfast_types::{Incarnation, MemberId, ServerId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The storage node that the operator may add at any time.
pub(super) const EXTRA: usize = 4;
/// The storage node that is kept to replace a lost one.
pub(super) const SPARE: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct Hosts {
    /// Neither the end of a fault nor the healing starts these.
    off: BTreeSet<Actor>,
    /// The storage node that never returns.
    pub(super) lost_node: Option<usize>,
    /// The metadata servers that are lost or are being removed, until each has a successor.
    pub(crate) retired: Vec<ServerId>,
    /// The shards that the operator is still adding servers to.
    pub(crate) growing: BTreeSet<ShardId>,
    /// The shard that loses a host while it grows, until it is abandoned.
    pub(super) false_start: Option<ShardId>,
    /// The storage node whose disk is new, and which waits for the operator's consent to use it.
    pub(super) blank: Option<usize>,
    /// The storage nodes whose disks are full of other data, each with the last process that was told so.
    full: BTreeMap<usize, Option<Incarnation>>,
    /// The storage nodes that have returned after their data was given up, unless the operator has dropped it.
    pub(super) returned: BTreeSet<usize>,
    /// The person on call drops the blocks that a returning disk has.
    pub(super) distrusts_returns: bool,
    pub(crate) pools: super::pools::Configurations,
}

impl Hosts {
    pub(crate) fn is_off(&self, actor: Actor) -> bool {
        self.off.contains(&actor)
    }

    pub(crate) fn may_be_removed(&self, server: ServerId) -> bool {
        self.retired.contains(&server) || self.false_start == Some(shard_of(server))
    }

    pub(crate) fn is_full(&self, node: usize) -> bool {
        self.full.contains_key(&node)
    }
}

pub(crate) fn address_of(server: ServerId) -> String {
    format!("m{}:1", slot_of(server))
}

/// The configuration of a server whose cluster records its members, and can therefore change them.
pub(crate) fn with_membership(config: Config) -> Config {
    let voters = if config.voters.contains(&config.id) { config.voters } else { Vec::new() };
    let servers = voters.iter().map(|id| (*id, address_of(*id))).collect();
    Config { voters, servers, incarnation: config.id.0, ..config }
}

impl Sim {
    pub(crate) fn keep_spares_off(&mut self) {
        self.hosts.off.extend([EXTRA, SPARE].map(|at| self.nodes[at].actor));
    }

    pub(crate) fn switch_off(&mut self, actor: Actor) {
        self.hosts.off.insert(actor);
        self.crash_actor(actor, Loss::Power);
    }

    pub(super) fn switch_on(&mut self, actor: Actor) {
        if self.hosts.off.remove(&actor) {
            self.restart_actor(actor);
        }
    }

    /// Starts the retired server's successor with an empty directory, unless it has been started.
    pub(super) fn start_successor(&mut self, old: ServerId) {
        let at = slot_of(old);
        if self.servers[at].id == old {
            self.install(successor_of(old));
            self.switch_on(self.servers[at].actor);
        }
    }

    /// Puts a server with an empty directory into its slot, and leaves it off.
    pub(super) fn install(&mut self, server: ServerId) {
        let at = slot_of(server);
        let actor = self.servers[at].actor;
        self.switch_off(actor);
        self.servers[at] = Server::new(server.0, actor, self.seed, self.setup.bug);
        self.upgrade.server_replaced(actor);
    }

    /// Whether a node's disk can be destroyed without loss, except in groups with one replica.
    pub(super) fn is_dispensable(&self, at: usize) -> bool {
        let maps = self.servers.iter().filter_map(|server| Some(server.process.as_ref()?.core.map()));
        let Some(map) = maps.max_by_key(|map| map.version).filter(|_| self.leader_of(0).is_some()) else {
            return false;
        };
        let is_running = |member: &MemberId| {
            let process = self.nodes[member.node.0 as usize - 1].process.as_ref();
            process.is_some_and(|process| process.incarnation == member.incarnation)
        };
        let mut own = map.groups().filter(|(_, view)| view.members().any(|member| member.node == self.nodes[at].id));
        self.nodes[at].process.is_some()
            && own.all(|(group, view)| {
                view.in_sync.len() >= map.replicas_of(group) && view.in_sync.iter().all(is_running)
            })
    }

    /// Stops a node and gives it an empty disk.
    pub(super) fn swap_disk(&mut self, at: usize) {
        self.switch_off(self.nodes[at].actor);
        (self.nodes[at].disk, self.nodes[at].table) = (MemoryDisk::new(self.prng.next_u64()), MemoryTable::new());
        self.hosts.blank = Some(at);
    }

    /// All servers and nodes lose power for a moment.
    pub(super) fn cut_power(&mut self) {
        let actors = self.servers.iter().map(|server| server.actor).chain(self.nodes.iter().map(|node| node.actor));
        for actor in actors.collect::<Vec<_>>() {
            self.crash_actor(actor, Loss::Power);
            let back = self.world.now() + Duration::from_millis(self.prng.between(5, 1_500));
            self.world.schedule_fault(back, Fault::Restart(actor));
        }
    }

    pub(super) fn fill_disk(&mut self, at: usize) {
        self.hosts.full.entry(at).or_default();
    }

    /// Tells a new process, or one whose disk has just filled, that it has no space.
    pub(crate) fn watch_space(&mut self, at: usize) {
        let running = self.nodes[at].process.as_ref().map(|process| process.incarnation);
        if self.hosts.full.get_mut(&at).is_some_and(|told| std::mem::replace(told, running) != running) {
            // On every other node, the other data has taken the reserve too.
            let leeway = if at.is_multiple_of(2) { Leeway::Spent } else { Leeway::Low };
            self.node_input(at, Input::Space { disk: crate::node::DISK, leeway });
        }
    }

    /// Frees a disk of the other data.
    pub(super) fn free_disk(&mut self, at: usize) {
        if self.hosts.full.remove(&at).is_some() {
            self.node_input(at, Input::Space { disk: crate::node::DISK, leeway: Leeway::Ample });
        }
    }
}

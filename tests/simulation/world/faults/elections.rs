//! Faults in the first moments of a term, when a leader takes requests but has not applied its predecessors' entries.
//!
//! Without a fault, that period lasts one round trip, and hardly any request falls into it.

use crate::setup::Flavour;
use crate::{Local, Phase, Sim};
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, Fault};
use holdfast_types::Term;
use std::time::Duration;

/// The newest term of each shard that has had a leader.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    newest: [Term; 2],
}

impl Sim {
    /// Trigger: a server has taken a step as the leader of a shard.
    pub(crate) fn leading(&mut self, leader: Actor, shard: usize, term: Term) {
        if term <= self.elections.newest[shard] {
            return;
        }
        self.elections.newest[shard] = term;
        let aims =
            matches!(self.setup.flavour, Flavour::Mixed | Flavour::Leaders | Flavour::Votes | Flavour::LostAnswers);
        if aims && !self.setup.directed && self.phase == Phase::Hostile && self.prng.chance(3, 4) {
            self.world.after(self.director, Duration::ZERO, Local::Elected { leader, shard });
        }
    }

    /// Keeps a new leader from committing, for less than an election timeout. It may crash meanwhile, and then leaves
    /// entries that only its followers hold.
    pub(crate) fn stall_new_leader(&mut self, leader: Actor, shard: usize) {
        let length = self.length(100, 400);
        self.stall(leader, length);
        self.release_stragglers_to(leader);
        if shard == 1 {
            self.change_under_new_leader();
        }
        if self.prng.chance(1, 10) {
            let (crash, down) = (self.length(1, 400), self.length(5, 1_000));
            self.undo(crash, Fault::Crash(leader));
            self.undo(crash + down, Fault::Restart(leader));
        }
        self.stats.leaders_stalled += 1;
    }

    /// Drops the followers' messages to a leader.
    pub(crate) fn stall(&mut self, leader: Actor, length: Duration) {
        for follower in self.servers.iter().map(|server| server.actor).collect::<Vec<_>>() {
            // The end of the stall must not end a longer partition.
            if follower != leader && !self.world.network().is_blocked(follower, leader) {
                self.block_for(follower, leader, length);
            }
        }
    }

    /// Partitions a client from the metadata servers for longer than its leases last, and crashes shard 1's leader.
    pub(crate) fn crash_leader_unknown_to(&mut self, client: usize) {
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        let length = Duration::from_secs(7);
        self.part_for(self.clients[client].actor, &servers, length);
        if let Some(leader) = self.leader_of(1) {
            self.crash_for(servers[leader], Loss::Process, length);
        }
    }
}

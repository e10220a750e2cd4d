//! Faults at the moment when a client has paused for a snapshot, so that they meet the seal, the commit or the release.

use crate::{Local, Phase, Sim};
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use std::time::Duration;

impl Sim {
    /// Trigger: a client reports that it has paused.
    pub(crate) fn pausing(&mut self, client: usize) {
        if self.phase == Phase::Hostile && !self.setup.directed && self.operator().prng.chance(1, 4) {
            let delay = Duration::from_micros(self.operator().prng.below(8_000));
            self.world.after(self.director, delay, Local::Paused { client });
        }
    }

    pub(crate) fn strike_pause(&mut self, client: usize) {
        if self.phase != Phase::Hostile {
            return;
        }
        self.stats.pauses_struck += 1;
        let (length, shard) = (self.length(100, 1_500), self.prng.below(2) as usize);
        let leader = self.leader_of(shard).map(|at| self.servers[at].actor);
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        match (self.prng.below(10), leader) {
            (0, Some(leader)) => self.crash_for(leader, Loss::Power, length),
            // It goes on as a deposed leader.
            (1, Some(leader)) => self.part_for(leader, &servers, 3 * length),
            (2, Some(leader)) => self.stop_for(leader, 2 * length),
            (3, _) => self.fence_client(client),
            (4 | 5, _) => self.forget_what_was_read(client),
            _ => self.maps_held = Some((self.world.now() + length, self.director)),
        }
    }
}

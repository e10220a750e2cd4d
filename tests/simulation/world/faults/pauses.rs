//! Ambushes in runs with snapshots: faults that meet the seal, the commit or the release of a pause, and writes that
//! fork chunks during a resync.

use crate::script::State;
use crate::{AUDITOR, Local, Phase, Sim, draw};
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use holdfast_types::GroupId;
use std::time::Duration;

impl Sim {
    /// Trigger: a client reports that it has paused.
    pub(crate) fn pausing(&mut self, client: usize) {
        if self.phase == Phase::Hostile && !self.setup.directed && self.operator().prng.chance(1, 4) {
            let delay = Duration::from_micros(self.operator().prng.below(8_000));
            self.world.after(self.director, delay, Local::Paused { client });
        }
    }

    /// Trigger: a primary has a member compare its chunks. In a resync, the clients write to all their open files.
    pub(crate) fn comparing(&mut self, group: GroupId) {
        let now = self.world.now();
        if self.phase != Phase::Hostile || self.operator.as_ref().is_none_or(|operator| now < operator.forks_after) {
            return;
        }
        if self.leaders_map().is_none_or(|map| map.view(group).is_none_or(|view| view.syncing.is_empty())) {
            return;
        }
        self.operator().forks_after = now + Duration::from_millis(500);
        for at in 0..AUDITOR {
            let client = &self.clients[at];
            if client.script.state == State::Live && self.world.is_running(client.actor) {
                for file in client.script.handles().to_vec() {
                    let slots = draw::run(&mut self.prng);
                    self.write_at_once(at, file, slots);
                }
            }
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

//! Fault injection: a nemesis for each kind of actor, and a director that targets the current leaders and primaries.

mod acts;
mod ambush;
mod elections;
mod mix;
mod pauses;
mod restore;
mod rot;
mod stragglers;
mod waylay;

use super::{Local, Phase, Sim};
pub(super) use ambush::{Ambush, Lure};
pub(super) use elections::Elections;
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, Fault, FaultBudget, Latency, LinkConfig, Nemesis, WorldTime};
use holdfast_types::limits::{DRIFT_MARGIN, SESSION_TTL};
pub(super) use mix::Mix;
pub(super) use restore::Restores;
use std::time::Duration;
pub(super) use stragglers::Stragglers;
pub(super) use waylay::Waylaid;

/// Maximum clock drift in either direction. Over a session's lifetime, two clocks then diverge by almost as much as the
/// design allows.
pub(super) const DRIFT_PPM_MAX: u32 = 24_000;
const _: () = {
    let (fast, slow) = (1_000_000 + DRIFT_PPM_MAX as u128, 1_000_000 - DRIFT_PPM_MAX as u128);
    assert!(SESSION_TTL.as_millis() * fast / slow < SESSION_TTL.as_millis() + DRIFT_MARGIN.as_millis());
};

/// Links between metadata servers, which drop, duplicate and reorder messages.
pub(super) fn datagram_link() -> LinkConfig {
    LinkConfig {
        latency: Latency::between(Duration::from_micros(50), Duration::from_millis(1)),
        loss_ppm: 5_000,
        repeat_ppm: 10_000,
        datagram: true,
        ..LinkConfig::default()
    }
}

/// All other links: connections that occasionally break.
pub(super) fn stream_link() -> LinkConfig {
    LinkConfig { loss_ppm: 100, ..LinkConfig::default() }
}

impl Sim {
    /// Schedules all faults of the hostile phase.
    pub(super) fn unleash(&mut self, until: WorldTime) {
        let servers: Vec<Actor> = self.servers.iter().map(|server| server.actor).collect();
        let nodes: Vec<Actor> = self.nodes.iter().map(|node| node.actor).collect();
        let clients: Vec<Actor> = self.clients[..3].iter().map(|client| client.actor).collect();
        let everyone: Vec<Actor> = servers.iter().chain(&nodes).chain(&clients).copied().collect();
        let gap = Latency::between(Duration::from_millis(200), Duration::from_secs(6));
        let length = Latency::between(Duration::from_millis(10), Duration::from_secs(6));
        let budget = FaultBudget {
            crashes_max: 2,
            stops_max: 2,
            cuts_max: 3,
            slow_max: 2,
            drifts_max: 3,
            drift_ppm_max: DRIFT_PPM_MAX,
            gap,
            length,
            ..FaultBudget::none()
        };
        for (label, victims, crashes_max) in [(11, servers, 2), (12, nodes, 3), (13, clients, 0)] {
            if self.setup.mix.as_ref().is_some_and(|mix| !mix.has_nemesis(label)) {
                continue;
            }
            let budget = FaultBudget { crashes_max, ..budget };
            let mut nemesis = Nemesis::new(self.world.prng(label), &victims, &everyone, budget);
            self.stats.faults += nemesis.unleash(&mut self.world, until).len() as u64 / 2;
        }
        self.world.after(self.director, Duration::from_secs(4), Local::Act);
        self.world.after(self.director, until.since(self.world.now()), Local::Heal);
    }

    /// Applies a scheduled fault.
    pub(super) fn fault(&mut self, fault: &Fault) {
        match fault {
            Fault::Crash(actor) => {
                let loss = if self.prng.chance(2, 3) { Loss::Power } else { Loss::Process };
                self.crash_actor(*actor, loss);
            }
            Fault::Restart(actor) | Fault::GoOn(actor) if self.is_kept_away(*actor) => {}
            Fault::Restart(actor) => self.restart_actor(*actor),
            Fault::Link { from, to, config } => {
                let datagram = self.server_of(*from).is_some() && self.server_of(*to).is_some();
                let base = if datagram { datagram_link() } else { stream_link() };
                let config = match config {
                    Some(slow) => LinkConfig {
                        latency: slow.latency,
                        loss_ppm: slow.loss_ppm / if datagram { 1 } else { 10 },
                        ..base
                    },
                    None => base,
                };
                self.world.network().set_link(*from, *to, Some(config));
            }
            other => self.world.apply(other),
        }
    }

    pub(super) fn crash_actor(&mut self, actor: Actor, loss: Loss) {
        if !self.world.is_up(actor) {
            return;
        }
        self.world.crash(actor);
        self.streams.forget(actor);
        self.stragglers.forget(actor);
        if let Some(at) = self.server_of(actor) {
            self.crash_server(at, loss);
        } else if let Some(at) = self.node_of(actor) {
            self.crash_node(at, loss);
        } else if let Some(at) = self.client_of(actor) {
            self.crash_client(at);
        }
    }

    pub(super) fn restart_actor(&mut self, actor: Actor) {
        if self.world.is_up(actor) || self.hosts.is_off(actor) {
            return;
        }
        self.world.restart(actor);
        if let Some(at) = self.server_of(actor) {
            self.start_server(at);
        } else if let Some(at) = self.node_of(actor) {
            self.start_node(at);
        } else if let Some(at) = self.client_of(actor) {
            self.clients[at].script.state = super::script::State::Away;
            self.mount_later(at);
        }
    }

    /// Whether an ambush keeps an actor down. The end of a shorter fault then does not restart it.
    fn is_kept_away(&self, actor: Actor) -> bool {
        self.kept_away.get(&actor).is_some_and(|until| self.world.now() < *until)
    }

    /// Crashes an actor and keeps it down for `length`, even if another fault would restart it.
    pub(super) fn leave_for_long(&mut self, actor: Actor, loss: Loss, length: Duration) {
        self.keep_away(actor, length);
        self.crash_for(actor, loss, length);
    }

    pub(super) fn restart_if_free(&mut self, actor: Actor) {
        if !self.is_kept_away(actor) {
            self.restart_actor(actor);
        }
    }

    fn keep_away(&mut self, actor: Actor, length: Duration) {
        self.kept_away.insert(actor, self.world.now() + length);
    }

    /// Ends the hostile phase and undoes all faults.
    pub(super) fn heal(&mut self) {
        self.phase = Phase::Healed;
        self.kept_away.clear();
        self.maps_late = None;
        self.speed_up();
        self.world.network().unblock_all();
        self.set_links();
        for actor in (0..self.director.0).map(Actor) {
            if self.world.is_up(actor) && !self.world.is_running(actor) {
                self.world.go_on(actor);
            }
            self.restart_actor(actor);
        }
    }

    /// Resets all links to their fault-free configuration.
    pub(super) fn set_links(&mut self) {
        self.world.network().set_default(stream_link());
        for from in 0..self.director.0 {
            for to in 0..self.director.0 {
                let both = self.server_of(Actor(from)).is_some() && self.server_of(Actor(to)).is_some();
                let config = if both { datagram_link() } else { stream_link() };
                self.world.network().set_link(Actor(from), Actor(to), Some(config));
            }
        }
    }

    fn length(&mut self, ms_min: u64, ms_max: u64) -> Duration {
        Duration::from_millis(self.prng.between(ms_min, ms_max))
    }

    fn undo(&mut self, after: Duration, fault: Fault) {
        self.world.schedule_fault(self.world.now() + after, fault);
    }

    pub(crate) fn crash_for(&mut self, actor: Actor, loss: Loss, length: Duration) {
        self.crash_actor(actor, loss);
        self.undo(length, Fault::Restart(actor));
    }

    pub(crate) fn block_for(&mut self, from: Actor, to: Actor, length: Duration) {
        self.world.network().block(from, to);
        self.undo(length, Fault::Unblock { from, to });
    }

    pub(crate) fn part_for(&mut self, one: Actor, others: &[Actor], length: Duration) {
        for other in others.iter().filter(|other| **other != one) {
            self.block_for(one, *other, length);
            self.block_for(*other, one, length);
        }
    }

    pub(crate) fn stop_for(&mut self, actor: Actor, length: Duration) {
        self.world.stop(actor);
        self.undo(length, Fault::GoOn(actor));
    }
}

//! Whole lives with three metadata shards.

use super::life::{Shape, run_shaped};
use super::timing::mount;
use super::{Failure, Outcome, judged};
use crate::life::shards;
use crate::setup::{Flavour, Setup};
use crate::slots::SLOTS;
use crate::{Local, Sim};
use holdfast_types::{InjectedBug, ShardId};
use std::time::Duration;

/// Longer than the time that a session has to attach.
const STAY: Duration = Duration::from_secs(75);
/// Deadline for adding the shards and for the stay.
const OVER_BY: Duration = Duration::from_secs(100);

/// As [`super::life::run_life`], with two more shards that the operator adds. With an even seed, the clients' volume is
/// in shard 2. These lives also have storage pools.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_shards(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    run_shaped(seed, bug, keep, Shape { has_shards: true, has_pools: true })
}

/// Without faults, a mount in shard 2 keeps its session, although it never attaches in the other shards.
pub(crate) fn run_long_stay(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_in_shard_2(seed, bug, OVER_BY, |sim| {
        mount(sim, 0)?;
        let session = sim.session_of(0).ok_or("the mount has no session")?;
        sim.advance(STAY)?;
        if sim.was_ended(session) || sim.session_of(0) != Some(session) {
            return Err(format!("{session} was ended without a fault"));
        }
        Ok(())
    })
}

/// Runs `act` in a calm cluster with an operator and three shards, and the clients' volume in shard 2. Then runs all checks.
pub(super) fn run_told_in_shard_2(
    seed: u64,
    bug: Option<InjectedBug>,
    over_by: Duration,
    act: impl FnOnce(&mut Sim) -> Result<(), String>,
) -> Result<Outcome, Failure> {
    let setup = Setup {
        // This flavour has no ambushes.
        flavour: Flavour::Slow,
        hostile: over_by,
        calls: 0,
        leave_one_in: u64::from(u32::MAX),
        nodes: 4,
        clients: 3,
        directed: true,
        records_servers: true,
        ..Setup::of(seed, bug)
    };
    // An even number puts the clients' volume in shard 2.
    judged(Sim::new(seed, with_shards(0, setup), 0), |sim| {
        sim.calm();
        sim.world.after(sim.director, over_by, Local::Heal);
        sim.hire_operator();
        sim.begin_shards()?;
        sim.await_operator()?;
        act(sim)?;
        sim.run_to_the_end()
    })
}

pub(super) fn with_shards(seed: u64, setup: Setup) -> Setup {
    let setup = Setup { shards: 3, ..setup };
    if seed.is_multiple_of(2) { Setup { main_shard: ShardId(2), first_volume: "unused", ..setup } } else { setup }
}

impl Sim {
    /// Starts the servers, and creates the clients' volume if it is not in the first shard.
    pub(super) fn begin_shards(&mut self) -> Result<(), String> {
        self.hosts.growing = self.shards().skip(1).collect();
        (SLOTS..self.servers.len()).for_each(|at| self.switch_off(self.servers[at].actor));
        self.begin_servers();
        if self.setup.main_shard != ShardId::VOLUMES {
            self.spawn(shards::prepare_main);
            self.await_operator()?;
        }
        self.spawn(shards::grow);
        Ok(())
    }
}

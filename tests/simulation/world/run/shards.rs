//! Whole lives with three metadata shards.

use super::life::{Shape, run_shaped};
use super::{Failure, Outcome};
use crate::Sim;
use crate::life::shards;
use crate::setup::Setup;
use crate::slots::SLOTS;
use holdfast_types::{InjectedBug, ShardId};

/// As [`super::life::run_life`], with two more shards that the operator adds. With an even seed, the clients' volume is
/// in shard 2. Half of these lives also have storage pools.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_shards(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    run_shaped(seed, bug, keep, Shape { has_shards: true, has_pools: seed % 4 >= 2 })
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

//! Runs a whole life, and ends it with its checks:
//!
//! 1. Every volume and snapshot equals its model, unless the status has reported its loss.
//! 2. The checks of every run hold, and the status reports every lost block.
//! 3. In half of the lives, the first check also holds after each of up to three losses and restores of the metadata.
//! 4. Every group takes writes.
//!    In half of the lives, a host or a disk then dies, is given up and returns, and nothing that it has is lost.
//! 5. Once all files and snapshots are deleted, no volume counts any space, and no disk stores any.
//! 6. The status is healthy.
//! 7. Once all volumes are deleted, no row is left.

use super::shards::with_shards;
use super::{Failure, Outcome, PROGRESS_WITHIN, SLICE, judged};
use crate::Sim;
use crate::faults::Mix;
use crate::life::{ending, human, moves, pool, pools, restore, returns, standby, volumes};
use crate::metadata::Server;
use crate::setup::Setup;
use crate::snapshots::hands::Hands;
use crate::snapshots::plan;
use holdfast_sim::WorldTime;
use holdfast_types::InjectedBug;
use holdfast_types::prng::Prng;
use holdfast_wire::build::Build;
use std::time::Duration;

/// One life in this many has three shards. Half of those have the clients' volume in the second.
const SHARDS_ONE_IN: u64 = 5;
/// One in this many lives has storage pools. It shares no factor with the periods of the seeds' other parameters.
const POOLS_ONE_IN: u64 = 7;
/// How often a life loses and restores its metadata: one of these.
const RESTORES: [u32; 8] = [0, 0, 0, 0, 1, 2, 2, 3];

/// As [`super::run`], with an operator that gives every administrative command.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_life(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let is_one_in = |period| bug.is_none() && seed % period == period - 1;
    run_shaped(seed, bug, keep, Shape { has_shards: is_one_in(SHARDS_ONE_IN), has_pools: is_one_in(POOLS_ONE_IN) })
}

/// As [`run_life`], with storage pools. No replica may ever lie outside its pool.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_pools(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    run_shaped(seed, bug, keep, Shape { has_shards: seed % SHARDS_ONE_IN == SHARDS_ONE_IN - 1, has_pools: true })
}

/// What a life's cluster has beyond the least.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) has_shards: bool,
    pub(super) has_pools: bool,
}

pub(super) fn run_shaped(seed: u64, bug: Option<InjectedBug>, keep: usize, shape: Shape) -> Result<Outcome, Failure> {
    let mut prng = Prng::new(seed).fork(0x11fe);
    let upgrades = prng.chance(1, 4) && !shape.has_shards;
    let setup = draw_setup(Setup { pools: shape.has_pools, ..Setup::random(seed, bug) }, &mut prng);
    let setup = if shape.has_shards { with_shards(seed, setup) } else { setup };
    judged(Sim::new(seed, setup, keep), |sim| {
        if upgrades {
            sim.plan_upgrade(Build::RELEASE_0_5);
        }
        sim.keep_spares_off();
        sim.hire_operator();
        if shape.has_pools {
            sim.configure_pools();
        }
        if shape.has_shards {
            sim.begin_shards()?;
        }
        sim.spawn(human::watch);
        sim.spawn(volumes::manage);
        sim.spawn(pool::manage);
        sim.spawn(plan::take_snapshots);
        if shape.has_pools {
            sim.spawn(pools::manage);
        }
        if !shape.has_shards {
            sim.begin_servers();
        }
        sim.begin_clients_and_faults();
        sim.live().map_err(|reason| format!("{reason}{}", sim.last_status()))
    })
}

fn draw_setup(usual: Setup, prng: &mut Prng) -> Setup {
    let (calls, hostile_ms) = (*prng.pick(&[0, 600, 600]), prng.between(40_000, 80_000));
    Setup {
        calls,
        hostile: Duration::from_millis(hostile_ms),
        think_ms: hostile_ms * 3 * usual.slots as u64 / 600,
        nodes: if usual.pools { pools::HDD.end as u64 } else { 6 },
        out_after: Duration::from_secs(*prng.pick(&[5, 20, 600])),
        records_servers: true,
        rots: true,
        // The operator replaces disks, and knows what that may cost.
        restores: false,
        // Under all faults at once, few commands complete.
        mix: prng.chance(2, 3).then(|| Mix::draw(prng, usual.flavour, Duration::from_secs(4))),
        ..usual
    }
}

impl Sim {
    fn live(&mut self) -> Result<(), String> {
        while !self.phase_done()? || !self.is_finalized() {
            if self.world.now() > WorldTime::after_start(self.setup.hostile + 5 * PROGRESS_WITHIN) {
                return Err("the cluster does not settle".into());
            }
            self.advance(SLICE)?;
        }
        self.await_all_but_human()?;
        self.complete(returns::read_lost_host)?;
        self.complete(ending::verify_all)?;
        self.until_gone(|sim| sim.degraded().or_else(|| sim.away_from_home()))?;
        self.quiesce()?;
        self.check_end()?;
        self.complete(ending::require_losses_reported)?;
        self.complete(ending::adopt_main)?;
        for _ in 0..*self.prng.pick(&RESTORES) {
            self.complete(restore::lose_and_restore)?;
            // The servers are replaced one at a time, and each gets all rows in parts of a few hundred bytes. That
            // can take minutes, because only the simulated network reorders parts. So the time limit applies to a stall.
            let progress = |sim: &Self| sim.servers.iter().map(Server::snapshot_progress).sum::<u32>();
            while let Some(server) = self.hosts.retired.first().copied() {
                let before = progress(self);
                self.until_gone(|sim| {
                    let is_stalled = sim.hosts.retired.contains(&server) && progress(sim) == before;
                    is_stalled.then(|| format!("{server} has no successor"))
                })?;
            }
            self.until_gone(Self::degraded)?;
            self.complete(ending::verify_all)?;
        }
        self.complete(volumes::use_schedule)?;
        self.complete(standby::use_standby)?;
        self.complete(moves::use_move)?;
        self.complete(ending::write_everywhere)?;
        if self.prng.chance(1, 2) {
            self.complete(returns::give_up_and_return)?;
            self.complete(ending::verify_all)?;
        }
        self.complete(ending::empty_all)?;
        self.until_gone(Self::stored_leftover)?;
        self.complete(ending::await_health)?;
        self.operator().album.borrow_mut().is_over = true;
        self.delete_members()?;
        self.count();
        let issued = self.operator().album.borrow().issued;
        self.totals.issued = issued;
        Ok(())
    }

    fn complete(&mut self, task: impl AsyncFnOnce(Hands) -> Result<(), String> + 'static) -> Result<(), String> {
        self.spawn(task);
        self.await_all_but_human()
    }

    fn await_all_but_human(&mut self) -> Result<(), String> {
        self.await_tasks(1)
    }

    fn last_status(&mut self) -> String {
        let album = self.operator().album.borrow();
        let lines = album.findings.iter().map(|finding| format!("\n  status: {}. {}", finding.summary, finding.action));
        lines.collect()
    }
}

//! Runs a seed in a cluster that starts with the previous release and is upgraded during the run.

use super::super::Sim;
use super::super::setup::Setup;
use super::{Failure, Outcome, PROGRESS_WITHIN, SLICE, judged};
use holdfast_sim::WorldTime;
use holdfast_types::InjectedBug;
use holdfast_wire::build::Build;

/// As [`super::run`], with a rolling upgrade that must end finalized.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_upgrade(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let setup = Setup { restores: false, ..Setup::random(seed, bug) };
    judged(Sim::new(seed, setup, keep), |sim| {
        sim.plan_upgrade(Build::RELEASE_0_5);
        sim.begin_all();
        while !sim.is_finalized() {
            if sim.world.now() > WorldTime::after_start(sim.setup.hostile + PROGRESS_WITHIN) {
                return Err("the upgrade cannot be finalized although every server is up".into());
            }
            sim.phase_done()?;
            sim.advance(SLICE)?;
        }
        sim.run_to_the_end()
    })
}

//! Runs a seed in a cluster that starts with an earlier release and is upgraded during the run.

use super::super::Sim;
use super::super::setup::Setup;
use super::{Failure, Outcome, PROGRESS_WITHIN, SLICE, judged};
use holdfast_sim::WorldTime;
use holdfast_types::InjectedBug;
use holdfast_wire::build::Build;

/// As [`super::run`], with a rolling upgrade that must end finalized. Odd seeds start with the previous release,
/// and even ones with each earlier one in turn.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_upgrade(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let release = match seed % 8 {
        0 => Build::RELEASE_0_1,
        2 => Build::RELEASE_0_2,
        4 => Build::RELEASE_0_3,
        6 => Build::RELEASE_0_4,
        _ => Build::RELEASE_0_5,
    };
    // Release 0.1.0 cannot detect a restored disk.
    let setup = Setup { restores: false, ..Setup::random(seed, bug) };
    judged(Sim::new(seed, setup, keep), |sim| {
        sim.plan_upgrade(release);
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

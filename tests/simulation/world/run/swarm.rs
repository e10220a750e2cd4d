//! Swarm runs: each seed draws a few kinds of call and of fault, and aims them at a few blocks.

use super::{Failure, Outcome, judged};
use crate::Sim;
use crate::faults::Mix;
use crate::focus::Focus;
use crate::setup::{Flavour, Setup};
use crate::snapshots::plan;
use holdfast_types::InjectedBug;
use holdfast_types::prng::Prng;
use std::time::Duration;

/// As [`super::run`], with the seed's own calls and faults.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_swarm(seed: u64, bug: Option<InjectedBug>, keep: usize) -> Result<Outcome, Failure> {
    let mut prng = Prng::new(seed).fork(0x5a12);
    let takes_snapshots = prng.chance(1, 2);
    judged(Sim::new(seed, draw_setup(Setup::random(seed, bug), &mut prng), keep), |sim| {
        if takes_snapshots {
            sim.hire_operator();
            sim.spawn(plan::take_snapshots);
        }
        sim.begin_all();
        sim.run_to_the_end()
    })
}

fn draw_setup(usual: Setup, prng: &mut Prng) -> Setup {
    let gap_max = Duration::from_millis(*prng.pick(&[500, 2_000]));
    let mix = Mix::draw(prng, usual.flavour, gap_max);
    let (slots, hostile_ms) = (prng.between(1, 3), prng.between(10_000, 30_000));
    Setup {
        // The flavour only selects the ambushes here, and this one has none.
        flavour: if prng.chance(1, 3) { usual.flavour } else { Flavour::Slow },
        hostile: Duration::from_millis(hostile_ms),
        clients: 3,
        slots: slots as usize,
        think_ms: hostile_ms * 4 * slots / u64::from(usual.calls),
        leave_one_in: if prng.chance(1, 4) { usual.leave_one_in } else { u64::MAX },
        kills_workers: prng.chance(1, 4),
        runs_programs: false,
        visit_one_in: None,
        focus: Some(Focus::draw(prng)),
        mix: Some(mix),
        ..usual
    }
}

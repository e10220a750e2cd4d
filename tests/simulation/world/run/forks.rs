//! A directed scenario: writes fork chunks while a member that lacks their older versions is resynced.

use super::crossing::run_told_with;
use super::timing::{create_open, mount};
use super::{Failure, Outcome, Sim};
use crate::slow::Slow;
use crate::snapshots::plan;
use holdfast_client_core::HandleId;
use holdfast_journal::memory::Loss;
use holdfast_sim::Actor;
use holdfast_types::{InjectedBug, InodeId};
use std::ops::Range;
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(40);
/// Deadline for a call, a view change or a resync.
const WITHIN: Duration = Duration::from_secs(10);
/// How long the disks are slow. No timeout expires meanwhile.
const STALL: Duration = Duration::from_millis(700);

/// Less than a disk read takes.
const STEP: Duration = Duration::from_micros(400);

type File = (HandleId, InodeId);

/// Starts to write and sync one slot of each file. Returns the calls.
fn write_all(sim: &mut Sim, files: &[File], slot: u64) -> Range<usize> {
    let first = sim.record.calls.len();
    files.iter().for_each(|file| sim.write_at_once(0, *file, slot..slot + 1));
    first..sim.record.calls.len()
}

fn until(sim: &mut Sim, what: &str, holds: impl Fn(&Sim) -> bool) -> Result<(), String> {
    sim.advance_while(WITHIN, STEP, |sim| (!holds(sim)).then(|| format!("timed out waiting until {what}")))
}

/// Slows the reads from the first comparison on, so that a fork follows the listing and precedes the copy of its source.
fn fork_during_resync(sim: &mut Sim, node: Actor, files: &[File], slot: u64) -> Result<(), String> {
    let before = sim.operator().forks_after;
    sim.restart_actor(node);
    until(sim, "a primary compares", |sim| sim.operator.as_ref().is_some_and(|it| it.forks_after != before))?;
    let end = sim.world.now() + STALL;
    (0..sim.nodes.len()).for_each(|at| sim.slow_down_node(at, Slow::Reads, end));
    let calls = write_all(sim, files, slot);
    sim.answers(calls, WITHIN).map(drop)
}

/// Lets the node join its groups while every disk has the forks in flight, so that no listing shows them.
fn join_during_forks(sim: &mut Sim, node: Actor, files: &[File], slot: u64) -> Result<(), String> {
    for other in sim.nodes.iter().map(|other| other.actor).collect::<Vec<_>>() {
        sim.world.network().block(node, other);
    }
    sim.restart_actor(node);
    let is_syncing = |sim: &Sim| sim.leaders_map().is_some_and(|map| map.views.iter().any(|v| !v.syncing.is_empty()));
    until(sim, "the node is a syncing member", is_syncing)?;
    sim.advance(Duration::from_millis(200))?;
    sim.disks_slow = Some((sim.world.now() + STALL, (0..sim.nodes.len()).collect()));
    let calls = write_all(sim, files, slot);
    sim.advance(Duration::from_millis(20))?;
    sim.world.network().unblock_all();
    sim.answers(calls, WITHIN).map(drop)
}

/// A node misses a write and a snapshot. The next write forks the chunk just before or just after the node joins.
pub(crate) fn run_fork_in_resync(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        sim.hire_operator();
        mount(sim, 0)?;
        let files: Vec<File> =
            (0..12).map(|number| create_open(sim, &format!("f{number}"))).collect::<Result<_, _>>()?;
        for round in 0..4 {
            let (node, slot) = (sim.nodes[round].actor, 2 * round as u64);
            sim.crash_actor(node, Loss::Process);
            let calls = write_all(sim, &files, slot);
            sim.answers(calls, WITHIN)?;
            sim.spawn(plan::take_one);
            sim.await_operator()?;
            if round % 2 == 0 {
                fork_during_resync(sim, node, &files, slot + 1)?;
            } else {
                join_during_forks(sim, node, &files, slot + 1)?;
            }
            until(sim, "the groups are whole", |sim| sim.degraded().is_none())?;
            sim.advance(Duration::from_secs(1))?;
            sim.check_replicas().map_err(|reason| format!("round {round}: {reason}"))?;
        }
        Ok(())
    })
}

//! A directed scenario: a write reaches storage after another host's truncation to zero, and after the purge of that.

use super::crossing::run_told;
use super::timing::{call, create_open, mount};
use super::{Failure, Outcome, Sim};
use holdfast_client_core::{Call, OpenMode, Reply};
use holdfast_sim::Actor;
use holdfast_wire::namespace::SetAttributes;
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(20);
/// Deadline for a write.
const WITHIN: Duration = Duration::from_secs(10);
/// How long the late host cannot reach storage. Its leases stay valid.
const CUT_OFF: Duration = Duration::from_secs(2);
const STEP: Duration = Duration::from_millis(100);
const TRUNCATING: usize = 0;
const LATE: usize = 1;

/// Runs the scenario, followed by the audit and all checks.
///
/// # Errors
/// [`Failure`]: the write has left a chunk behind, or a check has failed.
pub fn run_write_after_purge(seed: u64) -> Result<Outcome, Failure> {
    run_told(seed, OVER_BY, |sim| {
        [TRUNCATING, LATE].into_iter().try_for_each(|host| mount(sim, host))?;
        let (_, inode) = create_open(sim, "f")?;
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let [Reply::Opened { handle, .. }] = call(sim, LATE, Call::Open { inode, mode })?[..] else {
            return Err("the late host has no handle".into());
        };
        let start_write = |sim: &mut Sim| {
            let first = sim.record.calls.len();
            sim.write_at_once(LATE, (handle, inode), 0..1);
            first..sim.record.calls.len()
        };
        // The late write then lies within the size. It takes no reservation, for which the truncation would wait.
        let calls = start_write(sim);
        sim.answers(calls, WITHIN)?;

        let nodes: Vec<Actor> = sim.nodes.iter().map(|node| node.actor).collect();
        sim.part_for(sim.clients[LATE].actor, &nodes, CUT_OFF);
        let calls = start_write(sim);
        sim.advance(STEP)?;
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        call(sim, TRUNCATING, Call::SetAttributes { inode, set })?;
        sim.advance_while(CUT_OFF / 2, STEP, |sim| sim.stored_chunks().next().map(|_| "the purge is late".into()))?;
        if sim.record.calls[calls.start].returned.is_some() {
            return Err("the write has returned before the purge".into());
        }
        sim.answers(calls, WITHIN)?;
        sim.stored_chunks().next().map_or(Ok(()), |left| Err(format!("{} is left over", left.chunk)))
    })
}

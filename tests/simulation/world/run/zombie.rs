//! Directed scenarios in which a fenced mount writes through a primary that has not heard of the fence.

use super::crossing::run_told_with;
use super::evicted::{GROUP, create_in_group};
use super::timing::mount;
use super::{Failure, Outcome, Sim};
use holdfast_sim::Actor;
use holdfast_types::{InjectedBug, ShardId};
use holdfast_wire::metadata::Request;
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(30);
/// The length of the partitions, and the deadline for the primary's eviction.
const WITHIN: Duration = Duration::from_secs(12);
const ZOMBIE: usize = 0;

/// The other members acknowledge the fence, but not the view that evicts their primary. They still accept its writes.
pub(crate) fn run_write_through_evicted_primary(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        let unaware = sim.nodes.iter().map(|node| node.actor).chain([sim.clients[ZOMBIE].actor]).collect();
        write_after_eviction(sim, unaware)
    })
}

/// The other members are in the next view when the write arrives. None of them may apply it.
pub(crate) fn run_write_in_old_epoch(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        write_after_eviction(sim, Vec::new())?;
        // A later scrub would repair the difference.
        sim.check_replicas()
    })
}

/// Partitions a mount and its primary from the metadata servers, and fences the mount. It writes once the primary is
/// evicted. The `unaware` get no map after the one with the fence.
fn write_after_eviction(sim: &mut Sim, unaware: Vec<Actor>) -> Result<(), String> {
    let primary_of = |sim: &Sim| sim.leaders_map().and_then(|map| map.view(GROUP).map(|view| view.primary.node));
    // A new worker would send nothing without a leader.
    sim.setup.kills_workers = false;
    mount(sim, ZOMBIE)?;
    let file = create_in_group(sim, ZOMBIE)?;
    // Nor would the first overwrite, which needs a commit.
    for _ in 0..2 {
        let first = sim.record.calls.len();
        sim.write_at_once(ZOMBIE, file, 0..1);
        sim.answers(first..first + 2, WITHIN)?;
    }

    let primary = primary_of(sim).ok_or("the pool is not formed")?;
    let session = sim.session_of(ZOMBIE).ok_or("the mount has no session")?;
    let servers: Vec<Actor> = sim.servers.iter().map(|server| server.actor).collect();
    sim.part_for(sim.nodes[primary.0 as usize - 1].actor, &servers, WITHIN);
    sim.part_for(sim.clients[ZOMBIE].actor, &servers, WITHIN);
    sim.fence_client(ZOMBIE);
    sim.ask_as_admin(ShardId::VOLUMES, Request::EndSession { session });
    sim.advance(Duration::from_secs(1))?;

    sim.unaware = unaware;
    sim.advance_while(WITHIN, Duration::from_millis(100), |sim| {
        (primary_of(sim) == Some(primary)).then(|| "the primary is not evicted".into())
    })?;
    sim.advance(Duration::from_millis(500))?;
    sim.write_at_once(ZOMBIE, file, 0..1);
    sim.advance(Duration::from_secs(1))?;
    sim.unaware.clear();
    Ok(())
}

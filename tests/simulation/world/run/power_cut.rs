//! Power fails everywhere while clients work, and one host stays off until the end of the faults.
//!
//! The others must serve again by themselves. If one of them was rolled back and lacks changes, they must wait instead.

use super::rollback::{pause, put_back, run_working, snapshot};
use super::{Failure, Outcome, Sim};
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::api::RESUME_AFTER;
use holdfast_sim::Actor;
use holdfast_types::{LogIndex, MemberId, Term};
use holdfast_wire::history::Watermark;
use std::time::Duration;

const OVER_BY: Duration = Duration::from_secs(90);
/// The time from the return of power until every group takes writes.
const SERVES_WITHIN: Duration = RESUME_AFTER.saturating_add(Duration::from_secs(15));

/// What has happened to the two metadata servers that return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survivors {
    /// Nothing but the power cut.
    Current,
    /// One was already down.
    OneLags,
    /// One was already down, and the other returns as it was at that time.
    RolledBack,
    /// The same, and the storage nodes have forgotten their watermarks. This must lose changes.
    RolledBackUnseen,
}

/// Whether both shards have a leader, and each group has enough running members in sync.
fn is_serving(sim: &Sim) -> bool {
    let Some(map) = sim.leaders_map().filter(|_| sim.leader_of(1).is_some()) else { return false };
    let runs = |member: &&MemberId| {
        let process = sim.nodes[member.node.0 as usize - 1].process.as_ref();
        process.is_some_and(|process| process.incarnation == member.incarnation)
    };
    map.groups().all(|(group, view)| {
        let running = view.in_sync.iter().filter(runs).count();
        running == view.in_sync.len() && running >= map.min_in_sync_of(group)
    })
}

/// Runs until the clients have committed changes that a rollback would lose. They may first have to wait for the lease
/// of a dead host.
fn await_commits(sim: &mut Sim) -> Result<(), String> {
    // More than the three clients can have in flight.
    const COMMITS: usize = 10;
    let enough = sim.truth[1].entries.len() + COMMITS;
    sim.advance_while(Duration::from_secs(25), Duration::from_millis(50), |sim| {
        (sim.truth[1].entries.len() < enough).then(|| "the clients commit nothing before the power cut".into())
    })
}

fn cut_power(sim: &mut Sim, survivors: Survivors) -> Result<(), String> {
    let mut order = [0, 1, 2];
    sim.prng.shuffle(&mut order);
    let [lost, second, third] = order;
    if survivors != Survivors::Current {
        sim.crash_actor(sim.servers[third].actor, Loss::Power);
    }
    let copy = snapshot(sim, second);
    await_commits(sim)?;
    pause(sim, 4_000, 6_000)?;
    // A group without a third member in sync cannot spare a second.
    while sim.degraded().is_some() {
        pause(sim, 50, 50)?;
    }
    let (servers, nodes) = (sim.servers.iter().map(|server| server.actor), sim.nodes.iter().map(|node| node.actor));
    let mut all: Vec<Actor> = servers.chain(nodes).collect();
    // Clients at another site keep running.
    if sim.seed % 2 == 1 {
        all.extend(sim.clients[..3].iter().map(|client| client.actor));
    }
    all.iter().for_each(|actor| sim.crash_actor(*actor, Loss::Power));
    if matches!(survivors, Survivors::RolledBack | Survivors::RolledBackUnseen) {
        put_back(sim, second, copy);
    }
    if survivors == Survivors::RolledBackUnseen {
        for node in &mut sim.nodes {
            (node.watermark, node.point) = (Some(Watermark([(Term(1), LogIndex(1)); 2])), None);
        }
    }
    all.retain(|actor| ![sim.servers[lost].actor, sim.nodes[lost].actor].contains(actor));
    sim.prng.shuffle(&mut all);
    for actor in all {
        sim.restart_actor(actor);
        pause(sim, 0, 500)?;
    }
    sim.advance(SERVES_WITHIN)?;
    let waiting = sim.servers[second].process.as_ref().and_then(|process| process.core.waiting());
    let is_right = match survivors {
        Survivors::Current | Survivors::OneLags => is_serving(sim),
        Survivors::RolledBack => waiting.as_ref().is_some_and(|reason| reason.contains("was rolled back")),
        Survivors::RolledBackUnseen => true,
    };
    if is_right { Ok(()) } else { Err(format!("{survivors:?}: waiting {waiting:?}, degraded {:?}", sim.degraded())) }
}

/// Runs the scenario. The lost host returns before the final checks.
///
/// # Errors
/// [`Failure`]: the survivors did not resume or did not wait, or a check has failed.
pub fn run_power_cut(seed: u64, survivors: Survivors) -> Result<Outcome, Failure> {
    run_working(seed, (OVER_BY, 500), false, |sim| cut_power(sim, survivors))
}

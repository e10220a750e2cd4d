//! A directed scenario in which a mount asks a leader that does not know of its successor.

use super::crossing::{make, run_told_with};
use super::timing::{call, mount};
use super::{Failure, Outcome};
use crate::script::APART;
use holdfast_client_core::Call;
use holdfast_sim::Actor;
use holdfast_types::{FileName, InjectedBug, InodeId};
use holdfast_wire::namespace::NewNode;
use std::time::Duration;

/// Deadline for the scenario.
const OVER_BY: Duration = Duration::from_secs(25);
/// Longer than an election and the wait for the old leader's leases.
const WITHIN: Duration = Duration::from_secs(12);
const WRITER: usize = 0;
const READER: usize = 1;

/// The leader and a mount are paused, as on one suspended host. Meanwhile another host creates a name under a new
/// leader. The mount looks it up as soon as both go on.
pub(crate) fn run_lookup_at_deposed_leader(seed: u64, bug: Option<InjectedBug>) -> Result<Outcome, Failure> {
    run_told_with(seed, bug, OVER_BY, |sim| {
        // A new worker would not know the old leader.
        sim.setup.kills_workers = false;
        [WRITER, READER].into_iter().try_for_each(|host| mount(sim, host))?;
        sim.advance(Duration::from_secs(1))?;
        call(sim, READER, Call::GetAttributes { inode: InodeId::ROOT })?;
        let servers: Vec<Actor> = sim.servers.iter().map(|server| server.actor).collect();
        let leader = servers[sim.leader_of(1).ok_or("no leader is elected")?];
        let paused = [leader, sim.clients[READER].actor];
        sim.part_for(leader, &servers, WITHIN);
        // The leader would otherwise know that the directory is changing.
        sim.part_for(leader, &[sim.clients[WRITER].actor], WITHIN);
        for actor in paused {
            sim.world.stop(actor);
        }

        let name = FileName::new(b"new".as_slice()).expect("a valid name");
        let create = sim.record.calls.len();
        sim.call(WRITER, APART, make(InodeId::ROOT, name.clone(), NewNode::File));
        sim.answers(create..create + 1, WITHIN)?;
        for actor in paused {
            sim.world.go_on(actor);
        }
        let lookup = sim.record.calls.len();
        sim.call(READER, APART, Call::Lookup { parent: InodeId::ROOT, name });
        sim.answers(lookup..lookup + 1, WITHIN).map(drop)
    })
}

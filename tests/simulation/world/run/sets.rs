//! Runs a seed's calls and faults on a volume with its own number of replicas.

use super::{Failure, Outcome, PROGRESS_WITHIN, SLICE, judged};
use crate::setup::Setup;
use crate::{Sim, VOLUME};
use holdfast_sim::WorldTime;
use holdfast_types::ShardId;
use holdfast_wire::metadata::create_volume;
use holdfast_wire::pools::Placement;
use holdfast_wire::volume::Labels;

/// As [`super::run`], with the clients' volume in the set of this many replicas, which must not be three.
///
/// # Errors
/// [`Failure`]: a check has failed.
pub fn run_with_replicas(seed: u64, replicas: u32) -> Result<Outcome, Failure> {
    // Fewer than three replicas cannot always expose a restored disk.
    let setup = Setup { first_volume: "unused", restores: false, rots: false, ..Setup::of(seed, None) };
    judged(Sim::new(seed, setup, 0), |sim| {
        sim.begin_servers();
        while sim.leaders_map().is_none_or(|map| map.added.is_none()) {
            if sim.world.now() > WorldTime::after_start(PROGRESS_WITHIN) {
                return Err("the volume cannot be created".into());
            }
            let request = create_volume(
                VOLUME.into(),
                Default::default(),
                Default::default(),
                Labels::new(),
                &Placement::of_replicas(Some(replicas)),
            );
            sim.ask_as_admin(ShardId::CLUSTER, request);
            sim.advance(4 * SLICE)?;
        }
        sim.begin_clients_and_faults();
        sim.run_to_the_end()
    })
}

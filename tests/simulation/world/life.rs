//! Whole lives: an operator gives every administrative command, in a random order and during the faults.
//!
//! | module | owns |
//! | --- | --- |
//! | `volumes` | the commands on volumes and snapshots |
//! | `standby` | the life of a standby |
//! | `moves` | the move of a volume |
//! | `pool` | the commands on servers, disks and credentials, and the disasters |
//! | `pools` | the disks' pools, and the check that no replica lies outside its own |
//! | `shards` | the adding of metadata shards |
//! | `inspect` | the commands that only read |
//! | `human` | the person on call, who does only what the status says |
//! | `restore` | the loss of all metadata, and its restore |
//! | `returns` | a disk or host that returns after its data was given up, and its salvage |
//! | `ending` | the last checks |
//! | `hosts` | which hosts are off, and which disks are full or new |
//! | `desk` | the answers to requests about one server |
//! | `catalogue` | the kinds of request, and how often each has succeeded |
//!
//! The tasks run on the operator of `snapshots`, and share its model of each volume and snapshot.

pub(super) mod catalogue;
mod desk;
pub(super) mod ending;
pub(super) mod hosts;
pub(super) mod human;
mod inspect;
pub(super) mod moves;
pub(super) mod pool;
pub(super) mod pools;
pub(super) mod restore;
pub(super) mod returns;
pub(super) mod shards;
pub(super) mod standby;
pub(super) mod volumes;

use super::Phase;
use super::snapshots::hands::Hands;
use holdfast_types::prng::Prng;

/// A life's own choice of commands: about a third are left out, and the others differ in frequency.
fn draw_repertoire<T: Copy>(prng: &mut Prng, all: &[T]) -> Vec<T> {
    all.iter().flat_map(|command| std::iter::repeat_n(*command, *prng.pick(&[0, 1, 3]))).collect()
}

/// Whether the faults go on.
async fn is_hostile(hands: &Hands) -> bool {
    hands.with(|sim| sim.phase == Phase::Hostile).await
}

/// Waits until the pool is formed.
async fn await_pool(hands: &mut Hands) {
    while hands.with(|sim| sim.leaders_map().is_none_or(|map| map.views.is_empty())).await {
        hands.sleep(100, 200).await;
    }
}

//! The operator adds metadata shards, one server after another. Afterwards, whole shards fail.

use super::hosts::address_of;
use super::{await_pool, is_hostile};
use crate::slots::{SLOTS, first_in, shard_in, slots_of};
use crate::snapshots::hands::{Hands, unexpected};
use crate::{Phase, Sim, VOLUME};
use holdfast_journal::memory::Loss;
use holdfast_types::ShardId;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::shards::{NewServer, ShardList};
use std::time::Duration;

/// Adds the shard of the clients' volume, and creates that. Shard 1 has the first volume, so the new one is less loaded.
pub(crate) async fn prepare_main(mut hands: Hands) -> Result<(), String> {
    let shard = hands.with(|sim| sim.setup.main_shard).await;
    await_pool(&mut hands).await;
    add(&mut hands, shard).await?;
    let (limits, open, labels) = Default::default();
    hands.ask(ShardId::CLUSTER, Request::CreateVolume { name: VOLUME.into(), limits, open, labels }).await.ok();
    let placed = hands.describe(VOLUME).await?.record;
    if (placed.shard, placed.id.shard()) == (shard, shard) { Ok(()) } else { Err(unexpected(placed)) }
}

/// Adds the remaining shards, mostly during the faults. In half of the lives, one shard after another then loses power.
pub(crate) async fn grow(mut hands: Hands) -> Result<(), String> {
    await_pool(&mut hands).await;
    while let Some(shard) = hands.with(|sim| sim.hosts.growing.first().copied()).await {
        hands.sleep(1, 8_000).await;
        add(&mut hands, shard).await?;
    }
    let has_outages = hands.with(|sim| !sim.setup.directed).await && hands.prng.chance(1, 2);
    while has_outages && is_hostile(&hands).await {
        let shard = shard_in(hands.any_slot());
        let length = Duration::from_millis(hands.prng.between(100, 8_000));
        hands.with(move |sim| sim.cut_power_of(shard, length)).await;
        hands.sleep(5_000, 20_000).await;
    }
    Ok(())
}

impl Sim {
    fn cut_power_of(&mut self, shard: ShardId, length: Duration) {
        if self.phase == Phase::Hostile {
            slots_of(shard).for_each(|at| self.crash_for(self.servers[at].actor, Loss::Power, length));
        }
    }
}

async fn add(hands: &mut Hands, shard: ShardId) -> Result<(), String> {
    for slot in slots_of(shard) {
        let server = first_in(slot);
        let new = NewServer { server, address: address_of(server), shard, founds: slot % SLOTS == 0 };
        loop {
            match hands.ask(ShardId::CLUSTER, new.clone().request(None)).await {
                Ok(_) => break,
                Err(MetadataError::Invalid { reason }) if reason.contains("one at a time") => {
                    hands.sleep(50, 500).await
                }
                Err(error) => return Err(unexpected(error)),
            }
        }
        hands.sleep(1, 300).await;
        hands.with(move |sim| sim.switch_on(sim.servers[slot].actor)).await;
    }
    hands.album().awaited = format!("{shard} to take volumes");
    while !list(hands).await?.0.iter().any(|listed| listed.id == shard && listed.takes_volumes) {
        hands.sleep(100, 500).await;
    }
    hands.with(move |sim| sim.hosts.growing.remove(&shard)).await;
    Ok(())
}

/// The shards, as the status lists them.
pub(super) async fn list(hands: &mut Hands) -> Result<ShardList, String> {
    match hands.command(Request::StatusV2).await? {
        Response::StatusV2(status) => Ok(status.extensions.get().map_err(unexpected)?.unwrap_or_default()),
        other => Err(unexpected(other)),
    }
}

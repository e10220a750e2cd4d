//! The operator adds metadata shards, one server after another.

use super::await_pool;
use super::hosts::address_of;
use crate::VOLUME;
use crate::slots::{SLOTS, first_in, slots_of};
use crate::snapshots::hands::{Hands, unexpected};
use holdfast_types::ShardId;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::shards::{NewServer, ShardList};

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

/// Adds the remaining shards, mostly during the faults.
pub(crate) async fn grow(mut hands: Hands) -> Result<(), String> {
    await_pool(&mut hands).await;
    while let Some(shard) = hands.with(|sim| sim.hosts.growing.first().copied()).await {
        hands.sleep(1, 8_000).await;
        add(&mut hands, shard).await?;
    }
    Ok(())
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

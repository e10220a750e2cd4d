//! The operator adds metadata shards, one server after another. A growing shard may lose a host, and is then
//! abandoned. Afterwards, whole shards fail.

use super::hosts::address_of;
use super::pool::may_refuse;
use super::{await_pool, human, is_hostile};
use crate::slots::{SLOTS, false_starter_in, first_in, shard_in, shard_of, slot_of, slots_of};
use crate::snapshots::hands::{Hands, unexpected};
use crate::{Phase, Sim, VOLUME};
use holdfast_journal::memory::Loss;
use holdfast_types::{ServerId, ShardId};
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
        if hands.with(|sim| !sim.setup.directed).await && hands.prng.chance(1, 2) {
            make_false_start(&mut hands, shard).await?;
        }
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

/// Begins a shard in the slots of `later`, and loses one of its first two hosts at any moment. Then removes the servers
/// that the status names, and last the one that may be left.
async fn make_false_start(hands: &mut Hands, later: ShardId) -> Result<(), String> {
    let servers: Vec<ServerId> =
        slots_of(later).take(hands.prng.between(1, 2) as usize).map(false_starter_in).collect();
    let shard = shard_of(servers[0]);
    // While another shard has only two servers, this one could get volumes.
    if hands.with(move |sim| sim.hosts.retired.is_empty().then(|| sim.hosts.false_start = Some(shard))).await.is_none()
    {
        return Ok(());
    }
    for server in servers.iter().copied() {
        hands.with(move |sim| sim.install(server)).await;
        start(hands, server).await?;
    }
    hands.sleep(1, 6_000).await;
    let lost = *hands.prng.pick(&servers);
    hands.with(move |sim| sim.switch_off(sim.servers[slot_of(lost)].actor)).await;
    let mut known = human::founders();
    while let Some(left) = list(hands).await?.0.into_iter().find(|listed| listed.id == shard) {
        hands.album().awaited = format!("{shard} to be abandoned");
        let findings = human::status(hands, &mut known).await;
        for server in left.servers.iter().copied() {
            let command = format!("holdfast admin metadata remove {}", server.0);
            let is_due = !left.servers.contains(&lost) || findings.iter().any(|found| found.action.ends_with(&command));
            if is_due && !may_refuse(hands, Request::AbandonShard { server }).await? {
                may_refuse(hands, Request::RemoveServer { server }).await?;
            }
        }
        hands.sleep(500, 2_000).await;
    }
    let clear_slots = move |sim: &mut Sim| {
        slots_of(later).for_each(|slot| sim.install(first_in(slot)));
        sim.hosts.false_start = None;
    };
    hands.with(clear_slots).await;
    Ok(())
}

/// Announces a server, and switches it on.
async fn start(hands: &mut Hands, server: ServerId) -> Result<(), String> {
    let (slot, shard) = (slot_of(server), shard_of(server));
    let new = NewServer { server, address: address_of(server), shard, founds: slot % SLOTS == 0 };
    loop {
        match hands.ask(ShardId::CLUSTER, new.clone().request(None)).await {
            Ok(_) => break,
            Err(MetadataError::Invalid { reason }) if reason.contains("one at a time") => hands.sleep(50, 500).await,
            Err(error) => return Err(unexpected(error)),
        }
    }
    hands.sleep(1, 300).await;
    hands.with(move |sim| sim.switch_on(sim.servers[slot].actor)).await;
    Ok(())
}

async fn add(hands: &mut Hands, shard: ShardId) -> Result<(), String> {
    for slot in slots_of(shard) {
        start(hands, first_in(slot)).await?;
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

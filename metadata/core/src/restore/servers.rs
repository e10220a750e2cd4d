//! The metadata servers and shards after a restore: one server for each shard, and all others gone.

use super::{Plan, RestoreError, Server};
use crate::cluster::Cluster;
use crate::tables::Row;
use crate::tables::cluster::{self as rows, ServerRow};
use crate::tables::members::MembersRow;
use crate::tables::shard::{self, HolderRow, ShardRow};
use holdfast_store::Batch;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::ServerPlace;
use std::collections::{BTreeMap, BTreeSet};

/// The shards that a restore cannot drop.
pub(super) fn needed(machine: &Cluster) -> impl Iterator<Item = ShardId> + '_ {
    machine
        .shards_in_use()
        .filter(|shard| *shard == ShardId::VOLUMES || machine.holds_data(*shard) || machine.is_purging(*shard))
}

/// Checks that the plan has one server for each needed shard, none for a shard that is not among the backup's `shards`,
/// and none that had been removed.
pub(super) fn check(machine: &Cluster, shards: Vec<ShardId>, plan: &Plan) -> Result<(), RestoreError> {
    let ids: BTreeSet<ServerId> = plan.servers.values().map(|server| server.id).collect();
    let is_complete = needed(machine).all(|shard| plan.servers.contains_key(&shard));
    if !is_complete || plan.servers.keys().any(|shard| !shards.contains(shard)) || ids.len() != plan.servers.len() {
        return Err(RestoreError::Shards(shards));
    }
    // A server that was removed after the backup may have a successor at its address.
    let newest = plan.held.values().map(|held| &held.map).max_by_key(|map| map.version);
    let is_checked = !plan.accept_unknown && !plan.accept_servers;
    let later = newest.filter(|map| map.version > machine.version() && !map.servers.is_empty() && is_checked);
    for (shard, Server { id, .. }) in &plan.servers {
        match machine.servers.get(id) {
            Some(row) if row.place == ServerPlace::Gone => return Err(RestoreError::Gone { id: *id }),
            Some(_) if machine.shard_of(*id) != *shard => return Err(RestoreError::Shards(shards)),
            Some(_) | None => {}
        }
        if let Some(map) = later.filter(|map| !map.servers.contains_key(id)) {
            let listed: Vec<String> = map.servers.keys().map(|id| id.0.to_string()).collect();
            return Err(RestoreError::Removed { id: *id, listed: listed.join(", ") });
        }
    }
    Ok(())
}

/// A shard's Raft configuration.
pub(super) fn members(servers: &BTreeMap<ShardId, ServerId>, shard: ShardId) -> MembersRow {
    let voter = servers[&shard.max(ShardId::VOLUMES)].0;
    let others = servers.values().map(|id| id.0).filter(|id| *id != voter && shard == ShardId::CLUSTER);
    MembersRow {
        voters: vec![voter],
        learners: others.collect::<BTreeSet<_>>().into_iter().collect(),
        ..MembersRow::default()
    }
}

/// Writes the rows of servers and shards. All servers in the backup or in a node's map are gone, except the plan's.
pub(super) fn write(machine: &Cluster, plan: &Plan, batch: &mut Batch) {
    let maps = || plan.held.values().map(|held| &held.map);
    let mut servers = machine.servers.clone();
    for (id, address) in maps().flat_map(|map| &map.servers) {
        let unknown = || ServerRow { address: address.clone(), incarnation: 0, place: ServerPlace::Gone };
        servers.entry(*id).or_insert_with(unknown);
    }
    for id in &plan.revocations.servers_gone {
        servers.entry(*id).or_insert(ServerRow { address: String::new(), incarnation: 0, place: ServerPlace::Gone });
    }
    for row in servers.values_mut() {
        row.place = ServerPlace::Gone;
    }
    for (shard, Server { id, address, incarnation }) in &plan.servers {
        servers
            .insert(*id, ServerRow { address: address.clone(), incarnation: *incarnation, place: ServerPlace::Voter });
        if *shard != ShardId::VOLUMES {
            batch.put(shard::holder(*id), HolderRow { shard: *shard }.encode());
        }
    }
    for (id, row) in servers {
        batch.put(rows::server(id), row.encode());
    }
    // A shard that was added after the backup keeps its number. A new one with it would begin at a fenced term.
    for (shard, service_term) in maps().flat_map(|map| map.service_terms.iter()) {
        if !machine.has_shard(shard) {
            batch.put(shard::key(shard), ShardRow { service_term }.encode());
        }
    }
}

//! Whether the groups of a new volume take writes, so that a restore or an import does not wait for a dead pool.

use super::session::{ask, ask_map};
use crate::error::{Error, Result};
use holdfast_client::Cluster;
use holdfast_types::pool::DEFAULT_POOL;
use holdfast_types::{NodeId, SetId};
use holdfast_wire::metadata::Request;
use holdfast_wire::pools::Placement;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::collections::BTreeSet;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The looks in a row that end a running restore. Half a minute rides out the restart of a node.
const LOOKS_MAX: u32 = 6;

/// Fails with [`Error::PoolDown`] if too few nodes are up for writes to a volume with this placement. The creation of
/// the volume refuses a pool that does not exist, or is too small.
pub async fn check(cluster: &Cluster, placement: &Placement) -> Result<()> {
    let full: ClusterStatusV2 = ask(cluster, Request::StatusV2).await?;
    let pools = full.pools();
    let Some(pool) = pools.named(placement.pool.as_deref().unwrap_or(DEFAULT_POOL)) else { return Ok(()) };
    let status = &full.status;
    let is_up = |node: &NodeId| status.storage.iter().any(|known| known.id == *node && known.alive);
    let (up, down): (BTreeSet<NodeId>, BTreeSet<NodeId>) = pool.disks.iter().map(|(node, _)| *node).partition(is_up);
    if down.is_empty() {
        return Ok(());
    }
    let replicas = placement.replicas.unwrap_or(status.replicas);
    let set = pool.id.map(|id| SetId::with(id, replicas, status.replicas));
    let map = ask_map(cluster).await?;
    let mut groups = map.groups().filter(|(group, view)| Some(group.set()) == set && !view.is_dormant()).peekable();
    let is_blocked = match groups.peek() {
        Some(_) => groups.any(|(group, view)| {
            view.members().filter(|member| is_up(&member.node)).count() < map.min_in_sync_of(group)
        }),
        None => up.len() <= replicas as usize / 2,
    };
    if is_blocked { Err(Error::PoolDown(pool.name.clone())) } else { Ok(()) }
}

/// Returns once [`check`] has found the pool down for long.
pub async fn lasting(cluster: &Cluster, placement: &Placement) -> Error {
    let mut looks = 0;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        looks += 1;
        match check(cluster, placement).await {
            Err(error @ Error::PoolDown(_)) if looks == LOOKS_MAX => return error,
            Err(Error::PoolDown(_)) => {}
            Ok(()) | Err(_) => looks = 0,
        }
    }
}

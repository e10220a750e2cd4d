//! The pools in `holdfast status` and `admin storage list`.

use holdfast_types::{escape, readable};
use holdfast_wire::peer::PoolSpace;
use holdfast_wire::pools::{PoolStatus, Pools};
use serde::Serialize;

/// A pool in JSON, documented in docs/operations/pools.md. Fields may only be added.
#[derive(Serialize)]
pub struct PoolReport {
    name: String,
    default: bool,
    /// The nodes in use that have a disk in it.
    nodes: u32,
    disks: usize,
    /// In bytes of file data, with the cluster's number of replicas.
    space: Option<PoolSpace>,
}

impl PoolReport {
    /// Converts the leader's status of the pools.
    pub fn all(pools: &Pools) -> Vec<Self> {
        let report = |pool: &PoolStatus| Self {
            name: pool.name.clone(),
            default: pool.is_default(),
            nodes: pool.nodes,
            disks: pool.disks.len(),
            space: pool.space,
        };
        pools.0.iter().map(report).collect()
    }
}

/// A line for each pool, or none if there is only a default pool without a name.
pub fn lines(pools: &[PoolReport]) -> Vec<String> {
    let has_own_name = |pool: &PoolReport| pool.name != holdfast_types::pool::DEFAULT_POOL;
    let line = |pool: &PoolReport| {
        let PoolReport { nodes, disks, .. } = pool;
        let default = if pool.default && has_own_name(pool) { " (default)" } else { "" };
        let name = escape::name(&pool.name);
        format!("pool      {name}{default}: {}; nodes {nodes}, disks {disks}", space(pool.space))
    };
    if pools.iter().any(has_own_name) { pools.iter().map(line).collect() } else { Vec::new() }
}

/// A pool's space as text.
pub fn space(space: Option<PoolSpace>) -> String {
    space.map_or("unknown".into(), |space| {
        format!("{} of {} available", readable::bytes(space.available), readable::bytes(space.total))
    })
}

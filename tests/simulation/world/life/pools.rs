//! Lives with storage pools: the disks' configurations, the operator's changes to them, and the check that no replica
//! lies outside its pool.

use super::hosts::{EXTRA, SPARE};
use super::{await_pool, is_hostile};
use crate::node::DISK;
use crate::replicas::list;
use crate::snapshots::hands::{Hands, unexpected};
use crate::{Phase, Sim};
use holdfast_types::{NodeId, PoolId, ShardId};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::pools::{Pools, pool_label};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The storage nodes that start in the pool `hdd`.
pub(crate) const HDD: Range<usize> = SPARE + 1..SPARE + 4;
/// The pools that disks and volumes name. `None` is the default pool.
pub(super) const NAMES: [Option<&str>; 3] = [None, Some("hdd"), Some("ssd")];

/// What each storage node's configuration says about its disk. A node that is not listed names no pool.
#[derive(Debug, Default)]
pub(crate) struct Configurations {
    now: BTreeMap<usize, Option<&'static str>>,
    /// The earlier names of the nodes that have had any.
    earlier: BTreeMap<usize, BTreeSet<Option<&'static str>>>,
}

impl Configurations {
    /// The label with a node's pool.
    pub(crate) fn label(&self, at: usize) -> Option<(String, String)> {
        self.of(at).map(|pool| pool_label(DISK, pool))
    }

    fn of(&self, at: usize) -> Option<&'static str> {
        self.now.get(&at).copied().flatten()
    }

    fn change(&mut self, at: usize, pool: Option<&'static str>) {
        let before = self.now.insert(at, pool).flatten();
        self.earlier.entry(at).or_default().insert(before);
    }

    /// Whether a node has ever named the default pool, or ever another.
    fn has_named(&self, at: usize, is_default: bool) -> bool {
        let earlier = self.earlier.get(&at).into_iter().flatten().copied();
        earlier.chain([self.of(at)]).any(|name| name.is_none() == is_default)
    }
}

/// Changes the pools of a few disks, for as long as the faults go on.
pub(crate) async fn manage(mut hands: Hands) -> Result<(), String> {
    let nodes = hands.prng.pick(&[vec![], vec![3, EXTRA], vec![3, EXTRA, HDD.start], HDD.collect()]).clone();
    await_pool(&mut hands).await;
    while !nodes.is_empty() && is_hostile(&hands).await {
        hands.sleep(1_000, 20_000).await;
        let (at, pool) = (*hands.prng.pick(&nodes), *hands.prng.pick(&NAMES));
        hands.with(move |sim| sim.reconfigure(at, pool)).await;
    }
    Ok(())
}

/// The pools, as the status shows them.
pub(super) async fn ask(hands: &mut Hands) -> Result<Pools, String> {
    match hands.command(Request::StatusV2).await? {
        Response::StatusV2(status) => Ok(status.pools()),
        other => Err(unexpected(other)),
    }
}

/// Gives the spare node the pool of the node that it replaces, as `storage replace` does.
/// Returns false if the leader does not answer.
pub(super) async fn prepare_spare(hands: &mut Hands, lost: NodeId, attempts: u64) -> bool {
    let has_pools = hands.album().has_pools;
    if has_pools && hands.with(|sim| sim.hosts.is_off(sim.nodes[SPARE].actor)).await {
        let answer = hands.try_ask(ShardId::CLUSTER, Request::StatusV2, attempts).await;
        let Some(Ok(Response::StatusV2(status))) = answer else { return false };
        let pools = status.pools();
        let name = pools.of_disk((lost, DISK)).filter(|pool| !pool.is_default()).map(|pool| pool.name.as_str());
        let name = NAMES.into_iter().find(|known| *known == name).flatten();
        hands.with(move |sim| sim.hosts.pools.now.insert(SPARE, name)).await;
    }
    true
}

impl Sim {
    /// Configures the nodes of the second pool.
    pub(crate) fn configure_pools(&mut self) {
        self.operator().album.borrow_mut().has_pools = true;
        for at in HDD {
            self.hosts.pools.now.insert(at, Some("hdd"));
        }
    }

    fn reconfigure(&mut self, at: usize, pool: Option<&'static str>) {
        if self.phase == Phase::Hostile && self.hosts.lost_node != Some(at) {
            self.hosts.pools.change(at, pool);
            self.restart_process(at);
        }
    }

    /// Checks the leader's map and the running disks against the configurations:
    /// * A disk has groups of one pool.
    /// * It has groups and chunks of the default pool only if it has named none, and of others only if it has named one.
    /// * The disks of a pool that have never changed their name agree on it.
    pub(crate) fn check_pools(&self) -> Result<(), String> {
        let configured = &self.hosts.pools;
        let require_named =
            |at: usize, pool: PoolId, what: &str| match configured.has_named(at, pool == PoolId::DEFAULT) {
                true => Ok(()),
                false => Err(format!("node {} has {what} of pool {pool}, but names {:?}", at + 1, configured.of(at))),
            };
        for (at, node) in self.nodes.iter().enumerate() {
            let Some(process) = &node.process else { continue };
            for group in process.store.groups().into_iter().map(|state| state.group) {
                if let Err(reason) = require_named(at, group.set().pool(), "chunks")
                    && !list(&process.store, group)?.is_empty()
                {
                    return Err(reason);
                }
            }
        }
        let Some(map) = self.leaders_map() else { return Ok(()) };
        let (mut pools, mut names) = (BTreeMap::new(), BTreeMap::new());
        for (group, view) in map.groups().filter(|(_, view)| !view.is_dormant()) {
            let pool = group.set().pool();
            let homes = map.homes_of(group).iter().map(|home| home.0);
            for at in homes.chain(view.members().map(|member| member.node)).map(|node| node.0 as usize - 1) {
                require_named(at, pool, "groups")?;
                if *pools.entry(at).or_insert(pool) != pool {
                    return Err(format!("node {} has groups of pools {pool} and {}", at + 1, pools[&at]));
                }
                let name = configured.of(at);
                if !configured.earlier.contains_key(&at) && *names.entry(pool).or_insert(name) != name {
                    return Err(format!("pool {pool} has disks of {name:?} and {:?}", names[&pool]));
                }
            }
        }
        Ok(())
    }
}

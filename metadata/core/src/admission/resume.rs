//! Decides when a waiting server stops waiting for silent peers by itself.
//!
//! The delay gives a slow host time to return, because only its log can rule out every loss. After it, the
//! [`Witnesses`] decide.

use super::roster::Roster;
use super::rule::{Scope, is_suspect};
use super::witnesses::{Obstacle, Survivor, Witnesses, are_majority};
use crate::api::ticks;
use crate::cluster::Cluster;
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::Level;
use std::collections::BTreeMap;
use std::time::Duration;

/// Whether a server will resume without the peers that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outlook {
    /// The configuration forbids it.
    Never,
    /// The storage nodes of so old a cluster may have no watermark.
    LevelTooLow,
    Blocked(Obstacle),
    /// It will, in this many ticks.
    After(u64),
    Now(Scope),
}

/// A server's wait for silent voters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    /// How long it has lasted.
    pub(super) ticks: u64,
    /// Whether shard 0 needs them, and not only the server's shard of volumes.
    pub(super) concerns_cluster: bool,
}

/// The delay, and the witnesses that have been heard during it.
#[derive(Debug)]
pub(super) struct Resume {
    delay: Option<u64>,
    /// This server's shard of volumes.
    shard: ShardId,
    pub(super) witnesses: Witnesses,
}

impl Resume {
    /// A `delay` of `None` means never.
    pub(super) fn new(delay: Option<Duration>, shard: ShardId) -> Self {
        Self { delay: delay.map(ticks), shard, witnesses: Witnesses::default() }
    }

    /// Takes the extensions of a storage node's heartbeat.
    pub(super) fn hear_node(&mut self, node: NodeId, extensions: &Extensions) {
        self.witnesses.hear_node(node, extensions, self.shard);
    }

    /// The outlook of `survivors` that are without the other voters.
    pub(super) fn outlook(
        &self,
        machine: &Cluster,
        roster: &Roster,
        mut survivors: BTreeMap<ServerId, Survivor>,
        wait: Wait,
    ) -> Outlook {
        let Some(delay) = self.delay else { return Outlook::Never };
        if machine.level() < Level::LOWEST {
            return Outlook::LevelTooLow;
        }
        let is_neighbour = |id: &ServerId| machine.servers.contains_key(id) && machine.shard_of(*id) != self.shard;
        // Another shard's suspect directory is no witness, but need not hold up this one.
        survivors.retain(|id, survivor| !(is_neighbour(id) && is_suspect(survivor.trust)));
        // Storage nodes call only while shard 0 has no leader, so the other shards' servers are the witnesses otherwise.
        let needs_nodes = wait.concerns_cluster || !survivors.keys().any(is_neighbour);
        let alive = machine.present().filter(|(_, row)| row.record.alive).map(|(node, _)| *node).collect();
        // Shard 0 may need the vote of a server whose own shard has no majority.
        let is_stranded = machine.is_sharded() && !roster.sets_of(1).all(|set| are_majority(&survivors, set));
        let scope = if wait.concerns_cluster && is_stranded { Scope::Cluster } else { Scope::Both };
        let sets = scope.slots().flat_map(|shard| roster.sets_of(shard));
        match self.witnesses.check(scope, sets, &survivors, needs_nodes.then_some(&alive)) {
            Err(obstacle) => Outlook::Blocked(obstacle),
            Ok(()) if wait.ticks < delay => Outlook::After(delay - wait.ticks),
            Ok(()) => Outlook::Now(scope),
        }
    }
}

//! Decides when a waiting server stops waiting for silent peers by itself.
//!
//! The delay gives a slow host time to return, because only its log can rule out every loss. After it, the
//! [`Witnesses`] decide.

use super::witnesses::{Obstacle, Survivor, Witnesses};
use crate::api::ticks;
use crate::cluster::Cluster;
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::Feature;
use std::collections::BTreeMap;
use std::time::Duration;

/// Whether a server will resume without the peers that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outlook {
    /// The configuration forbids it.
    Never,
    /// Storage nodes keep no watermark at this feature level.
    LevelTooLow,
    Blocked(Obstacle),
    /// It will, in this many ticks.
    After(u64),
    Now,
}

/// The delay, and the witnesses that have been heard during it.
#[derive(Debug)]
pub(super) struct Resume {
    delay: Option<u64>,
    /// Whether the storage nodes keep a watermark of this server's shard.
    needs_nodes: bool,
    pub(super) witnesses: Witnesses,
}

impl Resume {
    /// A `delay` of `None` means never.
    pub(super) fn new(delay: Option<Duration>, shard: ShardId) -> Self {
        Self { delay: delay.map(ticks), needs_nodes: shard == ShardId::VOLUMES, witnesses: Witnesses::default() }
    }

    /// Takes the extensions of a storage node's heartbeat.
    pub(super) fn hear_node(&mut self, node: NodeId, extensions: &Extensions) {
        if self.needs_nodes {
            self.witnesses.hear_node(node, extensions);
        }
    }

    /// The outlook of `survivors` that have been without the other voters for `waited` ticks.
    pub(super) fn outlook<'a>(
        &self,
        machine: &Cluster,
        sets: impl Iterator<Item = &'a [ServerId]>,
        survivors: &BTreeMap<ServerId, Survivor>,
        waited: u64,
    ) -> Outlook {
        let Some(delay) = self.delay else { return Outlook::Never };
        if !machine.level().has(Feature::Watermarks) {
            return Outlook::LevelTooLow;
        }
        let alive = machine.present().filter(|(_, row)| row.record.alive).map(|(node, _)| *node).collect();
        match self.witnesses.check(sets, survivors, self.needs_nodes.then_some(&alive)) {
            Err(obstacle) => Outlook::Blocked(obstacle),
            Ok(()) if waited < delay => Outlook::After(delay - waited),
            Ok(()) => Outlook::Now,
        }
    }
}

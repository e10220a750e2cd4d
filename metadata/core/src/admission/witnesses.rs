//! Decides whether a majority of the servers may resume without the silent ones.
//!
//! Without a rollback, the best log of any majority holds every committed entry. The majority cannot see that one of
//! its directories went back in time, so it asks *witnesses*: each storage node keeps the leader's last [`Watermark`]
//! and repeats it in its heartbeats. A committed position beyond the best log proves a loss. The servers of the other
//! shards are witnesses too. Those that vote in shard 0 replace the storage nodes for a shard that waits alone.

use super::rule::{Scope, is_suspect};
use crate::api::Caller;
use crate::replica::filter::LogEnd;
use holdfast_types::{LogIndex, NodeId, ServerId, ShardId, Term};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::extensions::Extensions;
use holdfast_wire::history::{Trust, Watermark};
use std::collections::{BTreeMap, BTreeSet};

/// Why the servers that are present may not resume alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    NoMajority,
    /// This server's directory may be older than it looks.
    Suspect(ServerId),
    /// This witness has seen committed entries that the best log lacks.
    Contradicted(Caller),
    /// This many more storage nodes must be heard.
    FewWitnesses(usize),
}

/// A server that is running and has reported, or this one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Survivor {
    pub(super) trust: Trust,
    pub(super) logs: [LogEnd; 2],
}

/// Whether the `survivors` are a majority of a set of voters.
pub(super) fn are_majority(survivors: &BTreeMap<ServerId, Survivor>, set: &[ServerId]) -> bool {
    set.iter().filter(|id| survivors.contains_key(id)).count() > set.len() / 2
}

/// The committed positions that storage nodes and peers have reported while this server waits.
#[derive(Debug, Default)]
pub(super) struct Witnesses(BTreeMap<Caller, Watermark>);

impl Witnesses {
    /// Takes a heartbeat's extensions on a server of `shard`. A node that has never had a map is no witness.
    pub(super) fn hear_node(&mut self, node: NodeId, extensions: &Extensions, shard: ShardId) {
        let evidence = extensions.get::<NodeEvidence>().ok().flatten().unwrap_or_default();
        // A map's version is the index of a committed entry of shard 0.
        let mapped = of_indexes([LogIndex(evidence.map_seen.0), LogIndex(0)]);
        let seen = extensions.get::<Watermark>().ok().flatten().unwrap_or_default().within(shard).furthest(mapped);
        if seen != Watermark::default() {
            self.0.insert(Caller::Storage(node), seen);
        }
    }

    /// Takes the indexes that a peer has applied. They still count after it has fallen silent.
    pub(super) fn hear_server(&mut self, server: ServerId, applied: [LogIndex; 2]) {
        self.0.insert(Caller::Server(server), of_indexes(applied));
    }

    /// A witness that has seen the shard of volumes apply more than the longest of these `logs` holds.
    pub(super) fn beyond_volumes(&self, logs: impl Iterator<Item = LogEnd>) -> Option<Caller> {
        let longest = logs.map(|(_, index)| index).max().unwrap_or_default();
        self.0.iter().find(|(_, seen)| seen.0[1].1 > longest).map(|(witness, _)| *witness)
    }

    /// Checks that the `survivors` may resume in the shards of `scope`. They must be a majority of each of the `sets` of
    /// voters. `alive` are the storage nodes that were running as far as this server's log tells, if they are witnesses.
    pub(super) fn check<'a>(
        &self,
        scope: Scope,
        mut sets: impl Iterator<Item = &'a [ServerId]>,
        survivors: &BTreeMap<ServerId, Survivor>,
        alive: Option<&BTreeSet<NodeId>>,
    ) -> Result<(), Obstacle> {
        if !sets.all(|set| are_majority(survivors, set)) {
            return Err(Obstacle::NoMajority);
        }
        if let Some((id, _)) = survivors.iter().find(|(_, survivor)| is_suspect(survivor.trust)) {
            return Err(Obstacle::Suspect(*id));
        }
        let best = |shard: usize| survivors.values().map(|survivor| survivor.logs[shard]).max().unwrap_or_default();
        let held = Watermark([best(0), best(1)]);
        let is_beyond = |seen: Watermark| held.furthest(seen).0[scope.slots()] != held.0[scope.slots()];
        if let Some((witness, _)) = self.0.iter().find(|(_, seen)| is_beyond(**seen)) {
            return Err(Obstacle::Contradicted(*witness));
        }
        let Some(alive) = alive else { return Ok(()) };
        // Half, not most: the lost host may have held one of two nodes.
        let heard = self.0.keys().filter(|witness| matches!(witness, Caller::Storage(_))).count();
        let unheard = alive.iter().filter(|node| !self.0.contains_key(&Caller::Storage(**node))).count();
        let needed = (heard + unheard).div_ceil(2).max(1);
        if heard < needed { Err(Obstacle::FewWitnesses(needed - heard)) } else { Ok(()) }
    }
}

/// Committed indexes whose terms are unknown.
fn of_indexes(indexes: [LogIndex; 2]) -> Watermark {
    Watermark(indexes.map(|index| (Term(0), index)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::MapVersion;

    const VOTERS: [ServerId; 3] = [ServerId(1), ServerId(2), ServerId(3)];

    fn ends(ends: [(u64, u64); 2]) -> [LogEnd; 2] {
        ends.map(|(term, index)| (Term(term), LogIndex(index)))
    }

    /// Server 1 has the best log of shard 0, and server 2 that of shard 1.
    fn survivors() -> BTreeMap<ServerId, Survivor> {
        let survivor = |logs| Survivor { trust: Trust::Unclean, logs: ends(logs) };
        [(ServerId(1), survivor([(2, 10), (2, 90)])), (ServerId(2), survivor([(1, 30), (3, 20)]))].into()
    }

    fn hearing(nodes: &[u64], seen: [(u64, u64); 2]) -> Witnesses {
        let (mut witnesses, extensions) = (Witnesses::default(), Extensions::default().with(&Watermark(ends(seen))));
        nodes.iter().for_each(|node| witnesses.hear_node(NodeId(*node), &extensions, ShardId::VOLUMES));
        witnesses
    }

    fn check(witnesses: &Witnesses, alive: &[u64]) -> Result<(), Obstacle> {
        witnesses.check(
            Scope::Both,
            [&VOTERS[..]].into_iter(),
            &survivors(),
            Some(&alive.iter().copied().map(NodeId).collect()),
        )
    }

    #[test]
    fn one_witness_beyond_the_best_log_of_either_shard_stops_the_majority() {
        assert_eq!(check(&hearing(&[1], [(2, 10), (3, 20)]), &[1]), Ok(()));
        let contradicted = Err(Obstacle::Contradicted(Caller::Storage(NodeId(1))));
        // A longer log of an earlier term proves nothing, and neither does a shorter one of a later term.
        for seen in [[(2, 11), (3, 20)], [(2, 10), (3, 21)], [(3, 5), (3, 20)], [(2, 10), (2, 21)]] {
            assert_eq!(check(&hearing(&[1], seen), &[1]), contradicted, "{seen:?}");
        }
        let mut witnesses = hearing(&[2, 3], [(1, 1), (1, 1)]);
        let evidence = NodeEvidence { map_seen: MapVersion(11), disks: Vec::new() };
        witnesses.hear_node(NodeId(1), &Extensions::default().with(&evidence), ShardId::VOLUMES);
        assert_eq!(check(&witnesses, &[1, 2, 3]), contradicted);
        let mut witnesses = hearing(&[1], [(1, 1), (1, 1)]);
        witnesses.hear_server(ServerId(3), [LogIndex(10), LogIndex(21)]);
        assert_eq!(check(&witnesses, &[1]), Err(Obstacle::Contradicted(Caller::Server(ServerId(3)))));
    }

    #[test]
    fn half_of_the_storage_nodes_must_be_heard() {
        let cases: &[(&[u64], &[u64], usize)] = &[
            (&[], &[], 1),
            (&[1], &[], 0),
            (&[1], &[1, 2], 0),
            (&[1], &[1, 2, 3], 1),
            (&[3], &[1, 2], 1),
            (&[1, 2], &[1, 2, 3], 0),
            (&[1], &[1, 2, 3, 4, 5], 2),
        ];
        for (heard, alive, missing) in cases {
            let wanted = if *missing == 0 { Ok(()) } else { Err(Obstacle::FewWitnesses(*missing)) };
            assert_eq!(check(&hearing(heard, [(1, 1), (1, 1)]), alive), wanted, "{heard:?} of {alive:?}");
        }
        assert_eq!(check(&hearing(&[1], [(0, 0), (0, 0)]), &[1]), Err(Obstacle::FewWitnesses(1)), "an empty node");
    }

    #[test]
    fn the_survivors_must_be_trusted_and_a_majority_of_every_set() {
        let (witnesses, alive) = (hearing(&[1], [(1, 1), (1, 1)]), BTreeSet::new());
        let joint = [&VOTERS[..], &[ServerId(2), ServerId(3), ServerId(4)]];
        assert_eq!(
            witnesses.check(Scope::Both, joint.into_iter(), &survivors(), Some(&alive)),
            Err(Obstacle::NoMajority)
        );
        let mut survivors = survivors();
        survivors.entry(ServerId(2)).and_modify(|survivor| survivor.trust = Trust::Copied);
        let checked = witnesses.check(Scope::Both, [&VOTERS[..]].into_iter(), &survivors, Some(&alive));
        assert_eq!(checked, Err(Obstacle::Suspect(ServerId(2))));
    }
}

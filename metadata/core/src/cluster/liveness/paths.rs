//! Finds half-working storage nodes: their heartbeats arrive, but data does not pass to or from them.
//!
//! Each storage node probes a few peers with full-size packets, and so does a mount whose requests fail.
//!
//! ```text
//! most of its peers, at least two, fail to exchange probes with it ──▶ impaired: leaves the views that can spare it
//! a mount fails to reach it, and reaches at least half it probes ──▶ avoided: loses its primaries
//! ```
//! * A mount's report never removes a replica.
//! * One broken path proves nothing about either end, and a prober that reaches no node accuses none.
//! * Only a minority of the nodes is ever impaired, and at most a quarter (at least one) is avoided.
//! * A probe counts only if both ends were sending heartbeats throughout, so an outage is not held against a node.
//! * All state is in the leader's memory. A mistake costs a resync, never acknowledged data.

use crate::api::{Caller, ticks};
use holdfast_types::NodeId;
use holdfast_wire::reach::PathReport;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a report counts. A round of probes and the pause after it take up to 3 s.
const FRESH: u64 = ticks(Duration::from_secs(4));
/// How long before its report a probe may have begun, including a connection attempt that it had to wait for.
const PROBE_SPAN: u64 = ticks(Duration::from_secs(4));
/// How long the evidence must last for a verdict: longer than one report stands before the next replaces it.
const PATIENCE: u64 = ticks(Duration::from_millis(3500));
/// The same for mounts, which report only failures: the least time between the first report and a later round's.
const REPEATED: u64 = ticks(Duration::from_millis(2500));
/// How long a verdict outlasts its evidence.
const PROBATION: u64 = ticks(Duration::from_secs(5));
/// One in this many nodes, and at least one, may be avoided.
const AVOIDED_ONE_IN: usize = 4;

/// The leader's record of probes.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// Each storage node's last report, and its tick.
    reports: BTreeMap<NodeId, (u64, PathReport)>,
    /// The first and the last tick of each unbroken series of mounts' failures to reach a node.
    complaints: BTreeMap<NodeId, (u64, u64)>,
    /// Since when each node's heartbeats have arrived without a gap.
    present: BTreeMap<NodeId, u64>,
    impaired: Verdicts,
    avoided: Verdicts,
}

/// A set of nodes that follows the evidence with hysteresis.
#[derive(Debug, Default)]
struct Verdicts {
    /// Since when the evidence has pointed at each node.
    suspected: BTreeMap<NodeId, u64>,
    /// The nodes with a verdict, and when the evidence last pointed at them.
    found: BTreeMap<NodeId, u64>,
}

impl Verdicts {
    /// Takes the current suspects, of which at most `limit` get a verdict after `patience`. Returns whether the
    /// set changed.
    fn update(&mut self, now: u64, suspects: &BTreeSet<NodeId>, patience: u64, limit: usize) -> bool {
        let before: Vec<NodeId> = self.found.keys().copied().collect();
        self.suspected.retain(|node, _| suspects.contains(node));
        self.found.retain(|node, last| suspects.contains(node) || now < *last + PROBATION);
        for node in suspects {
            let since = *self.suspected.entry(*node).or_insert(now);
            if self.found.contains_key(node) || (now >= since + patience && self.found.len() < limit) {
                self.found.insert(*node, now);
            }
        }
        !self.found.keys().eq(&before)
    }
}

impl Paths {
    /// Takes a report.
    pub(crate) fn hear(&mut self, now: u64, from: Caller, report: PathReport) {
        match from {
            Caller::Storage(node) => drop(self.reports.insert(node, (now, report))),
            Caller::Client | Caller::Admin | Caller::Issued(_)
                if report.reached.len() >= report.failed.len().max(1) =>
            {
                let known = report.failed.into_iter().filter(|node| self.present.contains_key(node));
                for node in known {
                    let (_, last) = self.complaints.entry(node).or_insert((now, now));
                    *last = now;
                }
            }
            Caller::Client | Caller::Admin | Caller::Issued(_) | Caller::Server(_) => {}
        }
    }

    /// Renews the verdicts, and returns whether any changed. `heard` has the nodes whose heartbeats are on time, each
    /// with the tick at which its process was first heard.
    pub(crate) fn judge(&mut self, now: u64, heard: &BTreeMap<NodeId, u64>) -> bool {
        let since = |(node, started): (&NodeId, &u64)| (*node, *self.present.get(node).unwrap_or(&now).max(started));
        self.present = heard.iter().map(since).collect();
        self.reports.retain(|_, (at, _)| now < *at + FRESH);
        self.complaints.retain(|_, (_, last)| now < *last + FRESH);
        let complaints = self
            .complaints
            .iter()
            .filter(|(node, (first, last))| *last >= first + REPEATED && self.was_present(**node, last - REPEATED));
        let complained: BTreeSet<NodeId> = complaints.map(|(node, _)| *node).collect();
        let minority = heard.len().saturating_sub(1) / 2;
        let mut cut_off = self.cut_off();
        if cut_off.len() > minority {
            // The network has fallen apart, and no side is the better one.
            cut_off.clear();
        }
        self.impaired.update(now, &cut_off, PATIENCE, minority)
            | self.avoided.update(now, &complained, 0, (heard.len() / AVOIDED_ONE_IN).max(1))
    }

    /// Whether a node was present during all of a probe that was reported at this tick.
    fn was_present(&self, node: NodeId, reported: u64) -> bool {
        self.present.get(&node).is_some_and(|since| reported >= since + PROBE_SPAN)
    }

    /// The nodes that have more broken than working paths, and at least two, to peers that have a working path.
    fn cut_off(&self) -> BTreeSet<NodeId> {
        // A path works unless either end reports a failure.
        let mut paths: BTreeMap<NodeId, BTreeMap<NodeId, bool>> = BTreeMap::new();
        for (from, (at, report)) in self.reports.iter().filter(|(from, (at, _))| self.was_present(**from, *at)) {
            let reached = report.reached.iter().map(|to| (*to, true));
            let probes = reached.chain(report.failed.iter().map(|to| (*to, false)));
            for (to, works) in probes.filter(|(to, _)| to != from && self.was_present(*to, *at)) {
                for (one, other) in [(*from, to), (to, *from)] {
                    *paths.entry(one).or_default().entry(other).or_insert(true) &= works;
                }
            }
        }
        let is_witness = |node: &NodeId| paths[node].values().any(|works| *works);
        let is_cut_off = |peers: &BTreeMap<NodeId, bool>| {
            let broken = peers.iter().filter(|(peer, works)| !**works && is_witness(peer)).count();
            broken >= 2 && broken > peers.values().filter(|works| **works).count()
        };
        paths.iter().filter(|(_, peers)| is_cut_off(peers)).map(|(node, _)| *node).collect()
    }

    /// Whether a node's peers cannot exchange data with it.
    pub(crate) fn is_impaired(&self, node: NodeId) -> bool {
        self.impaired.found.contains_key(&node)
    }

    /// Whether a node should not be a primary.
    pub(super) fn is_avoided(&self, node: NodeId) -> bool {
        self.is_impaired(node) || self.avoided.found.contains_key(&node)
    }

    /// The impaired nodes, each with a message for the operator.
    pub(crate) fn faults(&self) -> impl Iterator<Item = (NodeId, String)> + '_ {
        self.impaired.found.keys().map(|node| {
            let reason = format!(
                "storage node {} sends heartbeats, but its peers cannot exchange data with it, so it leaves the groups \
                 that can spare it. Check the MTU and the firewall on its path",
                node.0
            );
            (*node, reason)
        })
    }
}

//! Judges whether a node is lost, from its Kubernetes lease and its Holdfast sessions. Pure.
//!
//! Invariants:
//! * A node is lost only if both its lease is stale and none of its sessions is live.
//! * A lease's age is the time for which this process has watched it stay unchanged, without a gap.
//! * A node is lost only if most nodes have renewed their leases since it fell silent.

use crate::pace::Pace;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long sessions must stay silent after the metadata leader has parked them, which it does after 10 s.
const CONFIRMATION: Duration = Duration::from_millis(1500);
/// A fault is about this old, or older, when its sessions are parked: their TTL less the pause between renewals.
const PARKED_AFTER: Duration = Duration::from_secs(8);
/// Observations that are older say nothing about the present.
const GAP_MAX: Duration = Duration::from_secs(5);

/// A node's lease, as just read.
#[derive(Clone, Debug)]
pub(crate) struct NodeLease {
    /// Its resource version.
    pub(crate) version: String,
    /// The duration that it states, or zero.
    pub(crate) duration: Duration,
}

/// The state of a node's sessions. Of several, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sessions {
    /// Volumes are attached, but have no session.
    Absent,
    /// Parked or ending.
    Silent,
    /// The metadata leader hears from it.
    Live,
}

/// What is known about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeVerdict {
    /// It has not been watched for long enough, or this process is cut off.
    Unknown,
    /// It renews its lease.
    Alive,
    /// Its lease is stale, but it still reaches Holdfast.
    Working,
    /// It is lost.
    Lost,
    /// It looks lost, but so do half of the nodes or more.
    LostAmongMany,
}

#[derive(Clone, Copy, Debug)]
enum Mounts {
    Unmounted,
    Live,
    /// Its sessions are parked, or have ended since its last renewal.
    Silent {
        since: Instant,
    },
}

#[derive(Debug)]
struct Watch {
    /// The lease's resource version.
    version: String,
    unchanged_since: Instant,
    /// Whether `unchanged_since` is a renewal, and not just the start of the watch.
    renewed: bool,
    pace: Pace,
    mounts: Mounts,
}

/// One watch for each node that has a lease.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    nodes: BTreeMap<String, Watch>,
    leases_at: Option<Instant>,
    sessions_at: Option<Instant>,
}

fn fresh(at: Option<Instant>, now: Instant) -> Option<Instant> {
    at.filter(|at| now.saturating_duration_since(*at) <= GAP_MAX)
}

impl Detector {
    /// Takes the leases of all nodes.
    pub(crate) fn observe_leases(&mut self, now: Instant, leases: BTreeMap<String, NodeLease>) {
        if fresh(self.leases_at, now).is_none() {
            // The kubelets may have been as unable to reach the API server as this process was.
            self.nodes.clear();
        }
        self.leases_at = Some(now);
        self.nodes.retain(|node, _| leases.contains_key(node));
        for (node, NodeLease { version, duration }) in leases {
            let known = self.nodes.get(&node);
            let (renewed, mounts) = match known {
                Some(watch) if watch.version == version => continue,
                Some(Watch { mounts: Mounts::Live, .. }) => (true, Mounts::Live),
                known => (known.is_some(), Mounts::Unmounted),
            };
            let mut pace = known.map(|watch| watch.pace).unwrap_or_default();
            pace.observe(duration, known.filter(|watch| watch.renewed).map(|watch| now - watch.unchanged_since));
            self.nodes.insert(node, Watch { version, unchanged_since: now, renewed, pace, mounts });
        }
    }

    /// Takes the sessions of all nodes that have attachments.
    pub(crate) fn observe_sessions(&mut self, now: Instant, sessions: &BTreeMap<String, Sessions>) {
        self.sessions_at = Some(now);
        for (node, watch) in &mut self.nodes {
            watch.mounts = match (sessions.get(node).unwrap_or(&Sessions::Absent), watch.mounts) {
                (Sessions::Live, _) => Mounts::Live,
                (_, silent @ Mounts::Silent { .. }) => silent,
                // A silent session ends at once if another host needs what it holds.
                (Sessions::Silent, _) | (Sessions::Absent, Mounts::Live) => Mounts::Silent { since: now },
                (Sessions::Absent, Mounts::Unmounted) => Mounts::Unmounted,
            };
        }
    }

    /// The source of observations that does not answer, if any.
    pub(crate) fn blind_to(&self, now: Instant) -> Option<&'static str> {
        let sources = [(self.leases_at, "the API server"), (self.sessions_at, "the Holdfast cluster")];
        sources.into_iter().find(|(at, _)| fresh(*at, now).is_none()).map(|(_, source)| source)
    }

    pub(crate) fn verdict(&self, now: Instant, node: &str) -> NodeVerdict {
        let seen = (fresh(self.leases_at, now), fresh(self.sessions_at, now), self.nodes.get(node));
        let (Some(leases_at), Some(sessions_at), Some(watch)) = seen else { return NodeVerdict::Unknown };
        let age = |watch: &Watch| leases_at - watch.unchanged_since;
        let is_stale = |watch: &Watch| age(watch) >= watch.pace.stale();
        if !is_stale(watch) {
            return if watch.renewed { NodeVerdict::Alive } else { NodeVerdict::Unknown };
        }
        let missed_renewal = watch.unchanged_since + watch.pace.renewal();
        let failed_by = match watch.mounts {
            Mounts::Live => return NodeVerdict::Working,
            Mounts::Silent { since } if sessions_at - since >= CONFIRMATION => {
                since.checked_sub(PARKED_AFTER).unwrap_or(since).clamp(watch.unchanged_since, missed_renewal)
            }
            Mounts::Unmounted if age(watch) >= watch.pace.stale_unmounted() => missed_renewal,
            Mounts::Silent { .. } | Mounts::Unmounted => return NodeVerdict::Unknown,
        };
        // Leases that stop together turn stale at different times, so a count of stale ones would miss a mass failure.
        let survived = |other: &&Watch| other.renewed && other.unchanged_since > failed_by && !is_stale(other);
        let is_few = |count: usize| count <= 1 || count * 2 < self.nodes.len();
        if is_few(self.nodes.len() - self.nodes.values().filter(survived).count()) {
            NodeVerdict::Lost
        } else if is_few(self.nodes.values().filter(|other| is_stale(other)).count()) {
            NodeVerdict::Unknown
        } else {
            NodeVerdict::LostAmongMany
        }
    }
}

#[cfg(test)]
mod tests;

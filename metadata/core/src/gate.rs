//! The gate before a cluster of an earlier release, whose feature level is below [`Level::LOWEST`].
//!
//! ```text
//! replay the logs ──▶ elect leaders ──▶ closed ──`admin upgrade finalize`──▶ shard 0 opens ──▶ each other shard
//! ```
//! The leaders behind a closed gate serve nothing and do no work of their own, so the earlier release can still open
//! the directories. Raising the level ends that way back, which is why it needs the operator's word. It needs only a
//! Raft majority, because every peer that can connect speaks the new level.
//!
//! Invariants:
//! * Outside `apply`, no code has to know a level below the lowest.
//! * A leader's term begins when its gate opens. The wait counts as nobody's silence, so it ends no session.

use crate::cluster::Cluster;
use crate::replica::{Event, Replica};
use crate::replies::leader_is_new;
use crate::requests::cluster::ClusterRequest;
use crate::requests::translation::Translated;
use crate::volumes::Volumes;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::MetadataError;

/// Whether shard 0 is closed. A cluster has no level and no data until it forms.
pub(crate) fn holds_cluster(cluster: &Cluster) -> bool {
    cluster.level() < Level::LOWEST && !cluster.groups.is_empty()
}

/// Whether a shard of volumes is closed. A new one is too, until its leader has copied shard 0's level. Sessions prove
/// that the cluster has formed, even while this server still replays shard 0.
pub(crate) fn holds_volumes(cluster: &Cluster, volumes: &Volumes) -> bool {
    let has_formed = !cluster.groups.is_empty() || volumes.sessions().len() > 0;
    volumes.level() < Level::LOWEST && has_formed
}

/// What the operator must do about a closed shard 0.
pub(crate) fn notice(cluster: &Cluster) -> String {
    format!(
        "the cluster is at feature level {}, and this release serves nothing below level {}. To raise the level, which \
         ends the way back to the earlier release, run: holdfast admin upgrade finalize",
        cluster.level(),
        Level::LOWEST
    )
}

/// A leader's refusal of a request that its gate holds.
pub(crate) fn refusal(cluster: &Replica<Cluster>, volumes: &Volumes, request: &Translated) -> Option<MetadataError> {
    let machine = &cluster.machine;
    let until_raised = || MetadataError::Unavailable { reason: notice(machine) };
    match request {
        Translated::Volumes(_) if !holds_volumes(machine, volumes) => None,
        Translated::Volumes(_) if holds_cluster(machine) => Some(until_raised()),
        Translated::Volumes(_) => {
            Some(MetadataError::Unavailable { reason: "the feature level is rising; try again".into() })
        }
        Translated::Cluster(_) if machine.level() >= Level::LOWEST => None,
        // The rest of its log may form the cluster, or raise the level.
        Translated::Cluster(_) if !cluster.is_ready_to_lead() => Some(leader_is_new()),
        Translated::Cluster(_) if !holds_cluster(machine) => None,
        Translated::Cluster(ClusterRequest::RaiseLevel { to: Level::LOWEST }) => None,
        // An operator gets the remedy at once. Storage nodes and mounts ask for other things, and wait.
        Translated::Cluster(ClusterRequest::Status(_)) => Some(MetadataError::Invalid { reason: notice(machine) }),
        Translated::Cluster(_) => Some(until_raised()),
    }
}

/// Keeps a shard's [`Event::Leading`] from its leader while the gate is closed.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    withholds_term: bool,
}

impl Gate {
    /// Returns the event, unless it must wait.
    pub(crate) fn pass(&mut self, event: Event, is_closed: bool) -> Option<Event> {
        match event {
            Event::Leading if is_closed => {
                self.withholds_term = true;
                return None;
            }
            Event::Leading | Event::Deposed => self.withholds_term = false,
            Event::Proposed(..) | Event::Read(..) | Event::Changed => {}
        }
        Some(event)
    }

    /// The event that has waited, once the gate is open.
    pub(crate) fn release(&mut self, is_closed: bool) -> Option<Event> {
        (!is_closed && std::mem::take(&mut self.withholds_term)).then_some(Event::Leading)
    }
}

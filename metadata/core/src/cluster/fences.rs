//! Requests that wait until every storage node refuses a session.

use super::liveness::Liveness;
use super::{Cluster, snapshots};
use crate::api::ticks;
use crate::replica::Replica;
use crate::replies::{Asker, Waiter};
use crate::tables::cluster::GroupRow;
use holdfast_types::limits::{DRIFT_MARGIN, NODE_TTL};
use holdfast_types::{InjectedBug, Instant, MapVersion, NodeId, SessionId, SetId, VolumeId};
use holdfast_wire::metadata::MetadataError;
use std::collections::{BTreeMap, BTreeSet};

/// A request that waits until storage nodes enforce a session's fence.
#[derive(Debug)]
struct FenceWaiter {
    waiter: Waiter,
    /// `NONE` if the request waits for a change of rights, which concerns the nodes outside all views too.
    session: SessionId,
    /// A map version that includes the fence. `None` until the fence is committed.
    version: Option<MapVersion>,
    /// The session's volume, if known. A fault in another set, or another volume's stuck write, then delays nothing.
    volume: Option<VolumeId>,
}

/// The waiting requests, in arrival order.
#[derive(Debug, Default)]
pub(super) struct Fences {
    waiting: Vec<FenceWaiter>,
}

impl Fences {
    /// The senders of all waiting requests.
    pub(super) fn askers(&self) -> impl ExactSizeIterator<Item = Asker> + '_ {
        self.waiting.iter().map(|fence| fence.waiter.asker)
    }

    /// Queues a request. A retry replaces the earlier request. `volume` is the session's, if shard 1 knows it.
    pub(super) fn add(
        &mut self,
        replica: &Replica<Cluster>,
        waiter: Waiter,
        session: SessionId,
        volume: Option<VolumeId>,
    ) -> Result<(), MetadataError> {
        if session > replica.machine.settings.session_newest {
            if !replica.is_ready_to_lead() {
                // An earlier leader may have opened it with a command that this one has not applied yet.
                let reason = format!("session {session} is not known here yet; try again");
                return Err(MetadataError::Unavailable { reason });
            }
            return Err(MetadataError::Invalid { reason: format!("no session {session} was ever opened") });
        }
        self.waiting.retain(|fence| fence.waiter.asker != waiter.asker);
        let volume = replica.machine.live.get(&session).map(|row| row.grant.volume).or(volume);
        self.waiting.push(FenceWaiter { waiter, session, version: None, volume });
        Ok(())
    }

    /// Queues a request whose change of rights is in the current map. `volume` is the only one that it concerns.
    pub(super) fn add_committed(&mut self, machine: &Cluster, waiter: Waiter, volume: Option<VolumeId>) {
        self.waiting.push(FenceWaiter { waiter, session: SessionId::NONE, version: Some(machine.version()), volume });
    }

    /// Notes which fences are committed, and returns the sessions whose fence is not.
    pub(super) fn uncommitted(&mut self, machine: &Cluster) -> Vec<SessionId> {
        let mut wanted = BTreeSet::new();
        for fence in self.waiting.iter_mut().filter(|fence| fence.version.is_none()) {
            if machine.live.contains_key(&fence.session) {
                wanted.insert(fence.session);
            } else {
                // The session has already ended, so the current version includes its fence.
                fence.version = Some(machine.version());
            }
        }
        wanted.into_iter().collect()
    }

    /// Takes the requests whose fence the storage nodes enforce, each with a map version that includes it.
    pub(super) fn take_enforced(&mut self, live: Liveness<'_>) -> Vec<(Asker, MapVersion)> {
        let mut settled = BTreeMap::new();
        let mut is_enforced =
            |version, volume| *settled.entry((version, volume)).or_insert_with(|| is_settled(live, version, volume));
        let is_everywhere = |version, volume| {
            let mut present = live.machine.present().map(|(node, _)| *node);
            present.all(|node| {
                live.is_silent(node) || live.heard().get(&node).is_some_and(|at| at.acknowledged_for(volume) >= version)
            })
        };
        let done = self.waiting.extract_if(.., |fence| {
            fence.version.is_some_and(|at| {
                is_enforced(at, fence.volume) && (fence.session != SessionId::NONE || is_everywhere(at, fence.volume))
            })
        });
        done.filter_map(|fence| Some((fence.waiter.asker, fence.version?))).collect()
    }

    /// Takes the requests that have reached their deadline, each with the reason.
    pub(super) fn take_due(&mut self, live: Liveness<'_>, now: Instant) -> Vec<(Asker, String)> {
        let due = self.waiting.extract_if(.., |fence| fence.waiter.is_due(now));
        due.map(|fence| (fence.waiter.asker, unsettled(live, fence.version, fence.volume))).collect()
    }
}

fn set_of(machine: &Cluster, volume: Option<VolumeId>) -> Option<SetId> {
    snapshots::record(machine, volume?).map(|record| SetId::of(record.family()))
}

/// Whether all storage nodes refuse the volume's sessions that ended at or before `version`.
///
/// That holds once every member of every view in its set has acknowledged both `version` and its current view. A
/// member that was removed meanwhile then has no peer left that would accept its operations.
fn is_settled(live: Liveness<'_>, version: MapVersion, volume: Option<VolumeId>) -> bool {
    first_unsettled(live, version, volume).is_none()
}

/// The map version that each node of a group must have acknowledged before a fence in map `version` holds there.
pub(super) fn acknowledgements_needed(
    row: &GroupRow,
    version: MapVersion,
) -> impl Iterator<Item = (NodeId, MapVersion)> + '_ {
    row.view.members().map(move |member| (member.node, version.max(row.changed)))
}

fn first_unsettled(live: Liveness<'_>, version: MapVersion, volume: Option<VolumeId>) -> Option<NodeId> {
    let machine = live.machine;
    let set = set_of(machine, volume);
    for (group, row) in machine.groups.iter().filter(|(group, _)| set.is_none_or(|set| group.set() == set)) {
        for (node, needed) in acknowledgements_needed(row, version) {
            let needed = if live.config.bugs.has(InjectedBug::PeersNotAwaited) { version } else { needed };
            let heard = live.heard().get(&node);
            if heard.is_some_and(|heard| heard.acknowledged_for(volume) >= needed) {
                continue;
            }
            // A primary that may acknowledge alone stops by itself once it loses contact, so wait out its timeout.
            let needs_no_peer = machine.min_in_sync(group) == 1;
            if needs_no_peer && live.silent_for(node) > ticks(NODE_TTL) + ticks(DRIFT_MARGIN) {
                continue;
            }
            return Some(node);
        }
    }
    None
}

fn unsettled(live: Liveness<'_>, version: Option<MapVersion>, volume: Option<VolumeId>) -> String {
    let node = version.and_then(|version| first_unsettled(live, version, volume));
    match node {
        Some(node) => format!("storage node {node} has not acknowledged the fence yet"),
        None if version.is_some() => "a storage node has not acknowledged the change yet".into(),
        None => "the fence is not committed yet".into(),
    }
}

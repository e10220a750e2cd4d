//! Requests that wait until every storage node refuses a session.
//!
//! A fence holds in a group once every member has acknowledged both the fence and the group's current view. A member
//! that was removed meanwhile then has no peer left that would accept its operations. Any later view comes with a newer
//! map, so the leader checks each of the volume's groups until it holds there, and never again.
//!
//! In a group with one replica, a silent member need not acknowledge: see [`Silence`] and [`quorum`].

mod map_floor;
#[cfg(test)]
mod takeover_model;

use super::liveness::Liveness;
use super::{Cluster, snapshots};
use crate::api::ticks;
use crate::replica::Replica;
use crate::replies::{Asker, Waiter};
use crate::tables::cluster::GroupRow;
use holdfast_types::{GroupId, InjectedBug, Instant, MapVersion, NodeId, SessionId, VolumeId, check};
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::quorum::{self, CONTACT_WAIT};
use map_floor::MapFloor;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A request that waits until storage nodes enforce a session's fence.
#[derive(Debug)]
struct Fence {
    waiter: Waiter,
    /// `NONE` if the request waits for a change of rights, which concerns the nodes outside all views too.
    session: SessionId,
    /// A map version that includes the fence. `None` until the fence is committed.
    version: Option<MapVersion>,
    /// The session's volume, if known. A fault in other groups, or another volume's stuck write, then delays nothing.
    volume: Option<VolumeId>,
    /// The groups in which it does not hold yet.
    groups: Range<GroupId>,
    /// The further volumes of a group snapshot, which are checked after `volume`.
    further: Vec<VolumeId>,
}

/// The waiting requests.
#[derive(Debug, Default)]
pub(super) struct Fences {
    waiting: BTreeMap<Asker, Fence>,
    uncommitted: BTreeSet<Asker>,
    /// The requests that may have advanced.
    due: BTreeSet<Asker>,
    /// The others, by the node whose heartbeat they wait for.
    blocked: BTreeMap<NodeId, Vec<Asker>>,
    /// The number of changes of groups when all were last due.
    views: u64,
    map_floor: MapFloor,
}

impl Fences {
    /// All waiting requests.
    pub(super) fn waiters(&self) -> impl ExactSizeIterator<Item = Waiter> + '_ {
        self.waiting.values().map(|fence| fence.waiter)
    }

    /// Queues a request. `volume` is the session's, if shard 1 knows it.
    pub(super) fn add(
        &mut self,
        replica: &Replica<Cluster>,
        waiter: Waiter,
        session: SessionId,
        volume: Option<VolumeId>,
    ) -> Result<(), MetadataError> {
        if session > replica.machine.settings.session_newest {
            if check!("a fence waits for a new leader's log", !replica.is_ready_to_lead()) {
                // An earlier leader may have opened it with a command that this one has not applied yet.
                let reason = format!("session {} is not known here yet; try again", session.0);
                return Err(MetadataError::Unavailable { reason });
            }
            return Err(MetadataError::Invalid { reason: format!("no session {} was ever opened", session.0) });
        }
        let volume = replica.machine.live.get(&session).map(|row| row.grant.volume).or(volume);
        let groups = groups_of(&replica.machine, volume);
        self.queue(Fence { waiter, session, version: None, volume, groups, further: Vec::new() });
        Ok(())
    }

    /// Queues a request whose change of rights is in the current map. It concerns only `volumes`, or all if there are none.
    pub(super) fn add_committed(&mut self, machine: &Cluster, waiter: Waiter, mut volumes: Vec<VolumeId>) {
        let (volume, version) = (volumes.pop(), Some(machine.version()));
        let groups = groups_of(machine, volume);
        self.queue(Fence { waiter, session: SessionId::NONE, version, volume, groups, further: volumes });
    }

    /// A retry only extends the deadline. With a newer version it might never end, while other sessions come and go.
    fn queue(&mut self, fence: Fence) {
        let asker = fence.waiter.asker;
        if let Some(known) = self.waiting.get_mut(&asker) {
            known.waiter = fence.waiter;
            return;
        }
        let next = if fence.version.is_some() { &mut self.due } else { &mut self.uncommitted };
        next.insert(asker);
        self.waiting.insert(asker, fence);
    }

    /// Notes which fences are committed, and returns the sessions whose fence is not.
    pub(super) fn uncommitted(&mut self, machine: &Cluster) -> Vec<SessionId> {
        let mut wanted = BTreeSet::new();
        for asker in std::mem::take(&mut self.uncommitted) {
            let Some(fence) = self.waiting.get_mut(&asker) else { continue };
            if machine.live.contains_key(&fence.session) {
                wanted.insert(fence.session);
                self.uncommitted.insert(asker);
            } else {
                // The session has already ended, so the current version includes its fence.
                fence.version = Some(machine.version());
                self.due.insert(asker);
            }
        }
        wanted.into_iter().collect()
    }

    /// Notes a node's heartbeat.
    pub(super) fn hear(&mut self, node: NodeId) {
        self.due.extend(self.blocked.remove(&node).unwrap_or_default());
    }

    /// Takes the requests whose fence the storage nodes enforce, each with a map version that includes it.
    pub(super) fn take_enforced(&mut self, live: Liveness<'_>) -> Vec<(Asker, MapVersion)> {
        if std::mem::replace(&mut self.views, live.machine.groups.changes()) != self.views {
            self.unblock_all();
        }
        let mut enforced = Vec::new();
        for asker in std::mem::take(&mut self.due) {
            let Some(fence) = self.waiting.get_mut(&asker) else { continue };
            let Some(version) = fence.version else { continue };
            if let Some(node) = fence.advance(live, self.map_floor.get(), version) {
                self.blocked.entry(node).or_default().push(asker);
            } else {
                self.waiting.remove(&asker);
                enforced.push((asker, version));
            }
        }
        enforced
    }

    /// Takes the requests that have reached their deadline, each with the reason. Call this on every tick.
    pub(super) fn take_due(&mut self, live: Liveness<'_>, now: Instant) -> Vec<(Asker, String)> {
        self.map_floor.tick(live.ticks, live.machine.version());
        // A node's silence ends some waits.
        self.unblock_all();
        let late: Vec<Asker> = self.waiters().filter(|waiter| waiter.is_due(now)).map(|waiter| waiter.asker).collect();
        let late = late.into_iter().filter_map(|asker| self.waiting.remove(&asker));
        late.map(|mut fence| (fence.waiter.asker, fence.reason(live, self.map_floor.get()))).collect()
    }

    fn unblock_all(&mut self) {
        self.due.extend(std::mem::take(&mut self.blocked).into_values().flatten());
    }
}

impl Fence {
    /// Passes the volumes for which the fence holds. Returns a node that it still waits for.
    fn advance(&mut self, live: Liveness<'_>, map_floor: MapVersion, version: MapVersion) -> Option<NodeId> {
        loop {
            if let Some(node) = self.advance_in_volume(live, map_floor, version) {
                return Some(node);
            }
            self.volume = Some(self.further.pop()?);
            self.groups = groups_of(live.machine, self.volume);
        }
    }

    /// The same for the groups of `volume`.
    fn advance_in_volume(&mut self, live: Liveness<'_>, map_floor: MapVersion, version: MapVersion) -> Option<NodeId> {
        let has = |node, needed| live.heard().get(&node).is_some_and(|at| at.acknowledged_for(self.volume) >= needed);
        let end = self.groups.end;
        for (group, row) in live.machine.groups.starting_at(self.groups.start).take_while(|(group, _)| *group < end) {
            self.groups.start = group;
            for (node, needed) in acknowledgements_needed(row, version) {
                let needed = if live.config.bugs.has(InjectedBug::PeersNotAwaited) { version } else { needed };
                let silence = || Silence { ticks: live.silent_for(node), map_floor };
                if check!(
                    "a fence waits for each storage node",
                    !has(node, needed) && !silence().has_stopped(live.machine.min_in_sync(group), row, version)
                ) {
                    return Some(node);
                }
            }
        }
        self.groups.start = end;
        if self.session != SessionId::NONE {
            return None;
        }
        live.machine
            .present()
            .map(|(node, _)| *node)
            .find(|node| !live.is_silent_in_term(*node) && !has(*node, version))
    }

    /// Why it is not enforced yet.
    fn reason(&mut self, live: Liveness<'_>, map_floor: MapVersion) -> String {
        let Some(version) = self.version else { return "the fence is not committed yet".into() };
        match self.advance(live, map_floor, version) {
            Some(node) if !self.groups.is_empty() => {
                format!("storage node {} has not acknowledged the fence yet", node.0)
            }
            Some(_) | None => "a storage node has not acknowledged the change yet".into(),
        }
    }
}

/// What the leader knows about a member that has not acknowledged a fence.
struct Silence {
    /// The ticks since the last heartbeat of its node that the leader answered.
    ticks: u64,
    /// See [`MapFloor`].
    map_floor: MapVersion,
}

impl Silence {
    /// Whether the member takes part in no new write of a session that ended in map `version`.
    fn has_stopped(&self, min_in_sync: usize, row: &GroupRow, version: MapVersion) -> bool {
        // The silent member may not know the current view, and would then accept the writes of a former primary. That
        // one stops once it needs a map with the fence, or with the view.
        let former_primary_has_stopped =
            !check!("a fence waits for a former primary", self.map_floor < version.min(row.changed));
        quorum::is_timed(min_in_sync) && self.ticks > ticks(CONTACT_WAIT) && former_primary_has_stopped
    }
}

/// The groups of a volume's chunks, or all groups if the volume is unknown.
fn groups_of(machine: &Cluster, volume: Option<VolumeId>) -> Range<GroupId> {
    match volume.and_then(|volume| snapshots::record(machine, volume)).map(|record| machine.range_of(record.family())) {
        Some(range) => range.set.group(0)..range.set.group(range.groups),
        None => GroupId(0)..GroupId(u32::MAX),
    }
}

/// The map version that each node of a group must have acknowledged before a fence in map `version` holds there.
pub(super) fn acknowledgements_needed(
    row: &GroupRow,
    version: MapVersion,
) -> impl Iterator<Item = (NodeId, MapVersion)> + '_ {
    row.view.members().filter(|_| !row.view.is_dormant()).map(move |member| (member.node, version.max(row.changed)))
}

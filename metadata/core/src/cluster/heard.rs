//! A storage node's last heartbeat, as the leader remembers it, and what that says about each of its disks.

use super::source::Presence;
use crate::command::NodeChange;
use holdfast_types::{DiskId, Incarnation, Instant, MapVersion, MemberId, NodeId};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::map::{DiskRecord, NodeRecord};
use holdfast_wire::metadata::{DiskState, Heartbeat};

/// A disk on which an operation is under way for longer, in milliseconds, hangs.
pub(super) const DISK_HANGS_MS: u64 = 5_000;

/// What a node last said.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    pub(super) tick: u64,
    /// The same by the clock (for one of the mutations only).
    pub(super) at: Instant,
    /// When its disks' present lives were first heard of.
    pub(super) lives_since: u64,
    pub(super) acknowledged: MapVersion,
    pub(super) leaving: bool,
    pub(super) pid: u32,
    pub(super) address: String,
    labels: Vec<(String, String)>,
    pub(super) disks: Vec<DiskState>,
    /// How long our answers to it take of late.
    pub(super) round_trip_us: Option<u32>,
    evidence: Option<NodeEvidence>,
}

/// What is known of a member's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It serves, in this life.
    Serves,
    /// Not heard since this server leads, and not for long enough to tell.
    Unknown,
    /// It is in this life, but an operation does not end; its node is heard.
    Hangs,
    /// Its node is silent, or the disk failed, or is gone from its node.
    Gone,
    /// It serves in another life.
    OtherLife,
}

impl Heard {
    /// A heartbeat that arrives at `tick`, after `before`.
    pub(super) fn new(
        heartbeat: Heartbeat,
        evidence: Option<NodeEvidence>,
        before: Option<&Self>,
        (tick, at): (u64, Instant),
    ) -> Self {
        let Heartbeat { address, labels, pid, disks, acknowledged, leaving, round_trip_us, .. } = heartbeat;
        let same = before.filter(|old| states(&old.disks).eq(states(&disks)));
        let lives_since = same.map_or(tick, |old| old.lives_since);
        // A node keeps leaving until its next life; in a container that one has the same pid.
        let leaving = leaving || same.is_some_and(|old| old.leaving && old.pid == pid);
        Self { tick, at, lives_since, acknowledged, leaving, pid, address, labels, disks, round_trip_us, evidence }
    }

    /// Whether a view may depend on how this differs from an earlier heartbeat.
    pub(super) fn differs_from(&self, old: &Self) -> bool {
        !states(&old.disks).eq(states(&self.disks)) || (&old.address, old.leaving) != (&self.address, self.leaving)
    }

    /// The change that makes a node's record say what the node says, if it needs one. A little change of capacity is not worth a new map.
    pub(super) fn registration(&self, node: NodeId, record: Option<&NodeRecord>) -> Option<NodeChange> {
        let is_same = |record: &NodeRecord| {
            let is_same_disk = |(known, now): (&DiskRecord, &DiskState)| {
                (known.id, known.incarnation) == (now.id, now.incarnation)
                    && known.capacity.abs_diff(now.capacity) <= known.capacity / 16
            };
            (&record.address, &record.labels, record.disks.len()) == (&self.address, &self.labels, self.disks.len())
                && record.disks.iter().zip(&self.disks).all(is_same_disk)
        };
        let disk = |d: &DiskState| DiskRecord { id: d.id, incarnation: d.incarnation, capacity: d.capacity };
        (!record.is_some_and(is_same)).then(|| NodeChange::Register {
            node,
            address: self.address.clone(),
            labels: self.labels.clone(),
            disks: self.disks.iter().map(disk).collect(),
        })
    }

    /// How a member on this node stands. The planted bug `any_life` takes every incarnation for the member.
    pub(super) fn standing(&self, member: MemberId, any_life: bool) -> Standing {
        let Some(disk) = self.disks.iter().find(|disk| disk.id == member.disk) else { return Standing::Gone };
        match (disk.oldest_operation_ms > DISK_HANGS_MS, disk.incarnation == member.incarnation || any_life) {
            _ if disk.failed => Standing::Gone,
            (false, true) => Standing::Serves,
            (true, true) => Standing::Hangs,
            (false, false) => Standing::OtherLife,
            (true, false) => Standing::Gone,
        }
    }

    /// The incarnation of a disk that has neither failed nor hangs.
    pub(super) fn usable(&self, disk: DiskId) -> Option<Incarnation> {
        let state = self.disks.iter().find(|state| state.id == disk)?;
        (!state.failed && state.oldest_operation_ms <= DISK_HANGS_MS).then_some(state.incarnation)
    }

    /// A usable disk with its evidence.
    pub(super) fn presence(&self, disk: DiskId) -> Option<Presence<'_>> {
        let evidence = self.evidence.as_ref().and_then(|evidence| evidence.disk(disk));
        Some(Presence::Present(self.usable(disk)?, evidence))
    }
}

fn states(disks: &[DiskState]) -> impl Iterator<Item = (DiskId, Incarnation, bool)> + '_ {
    disks.iter().map(|disk| (disk.id, disk.incarnation, disk.failed))
}

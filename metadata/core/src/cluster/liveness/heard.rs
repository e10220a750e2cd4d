//! A storage node's last heartbeat as kept by the leader, and the disk health derived from it.

use crate::api::ticks;
use crate::cluster::groups::source::Presence;
use crate::command::NodeChange;
use holdfast_types::{DiskId, Incarnation, Instant, MapVersion, MemberId, NodeId, VolumeId};
use holdfast_wire::encryption::BlankPlainDisks;
use holdfast_wire::evidence::{JournalPositions, NodeEvidence};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::health::MisplacedDisks;
use holdfast_wire::loss::KeptReplicas;
use holdfast_wire::map::{DiskRecord, NodeRecord};
use holdfast_wire::metadata::{DiskState, Heartbeat};
use holdfast_wire::reach::PathTimes;
use std::time::Duration;

/// A disk counts as hung once an operation has been in flight for longer than this many milliseconds.
pub(crate) const DISK_HANGS_MS: u64 = 5_000;
/// How long a notice that a node stops outweighs the heartbeats that deny it, which may have been sent earlier. A planned
/// stop takes at most 4 s. A node that still runs after this was not meant, or has changed its mind.
const NOTICE_TICKS: u64 = ticks(Duration::from_secs(10));

/// A node's last heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct Heard {
    pub(crate) tick: u64,
    /// The arrival time by the clock. Used only by an injected bug.
    pub(crate) at: Instant,
    /// The tick at which its disks' current incarnations were first reported.
    pub(crate) incarnations_since: u64,
    acknowledged: MapVersion,
    /// The tick of the last notice that this process is about to stop.
    notice: Option<u64>,
    pub(crate) pid: u32,
    pub(crate) address: String,
    labels: Vec<(String, String)>,
    pub(crate) disks: Vec<DiskState>,
    /// The recent round-trip time of its heartbeats.
    pub(super) round_trip_us: Option<u32>,
    pub(crate) evidence: Option<NodeEvidence>,
    pub(crate) extras: Extras,
}

/// The extensions of a heartbeat that the leader can do without.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extras {
    open_fences: Option<OpenFences>,
    pub(crate) path_times: PathTimes,
    pub(crate) kept: KeptReplicas,
    pub(crate) misplaced: MisplacedDisks,
    pub(crate) blank: BlankPlainDisks,
    /// The disks that count as failed because they are new and plain in an encrypted cluster. The leader sets it.
    pub(crate) refused_as_plain: Vec<DiskId>,
    pub(crate) journals: JournalPositions,
}

impl Extras {
    /// Skips those that it cannot decode.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        Self {
            open_fences: extensions.get().ok().flatten(),
            path_times: extensions.get().ok().flatten().unwrap_or_default(),
            kept: extensions.get().ok().flatten().unwrap_or_default(),
            misplaced: extensions.get().ok().flatten().unwrap_or_default(),
            blank: extensions.get().ok().flatten().unwrap_or_default(),
            refused_as_plain: Vec::new(),
            journals: extensions.get().ok().flatten().unwrap_or_default(),
        }
    }
}

/// The health of a member's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskHealth {
    /// It serves in the member's incarnation.
    Serves,
    /// This leader has had no heartbeat from its node yet, and the timeout has not passed.
    Unknown,
    /// It has the member's incarnation and its node sends heartbeats, but an operation is stuck.
    Hangs,
    /// Its node is silent, or the disk has failed or is no longer reported.
    Gone,
    /// It serves in another incarnation.
    OtherIncarnation,
}

impl Heard {
    /// A heartbeat that arrives at `tick`, after `before`.
    pub(crate) fn new(
        heartbeat: Heartbeat,
        evidence: Option<NodeEvidence>,
        extras: Extras,
        before: Option<&Self>,
        tick: u64,
        at: Instant,
    ) -> Self {
        let Heartbeat { address, labels, pid, disks, acknowledged, leaving, round_trip_us, .. } = heartbeat;
        let same = before.filter(|old| states(&old.disks).eq(states(&disks)));
        let incarnations_since = same.map_or(tick, |old| old.incarnations_since);
        // A notice ends with the incarnation. The pid is not enough: a restarted container reuses it.
        let earlier = same.filter(|old| old.pid == pid).and_then(|old| old.notice);
        let notice = if leaving { Some(tick) } else { earlier.filter(|since| tick < since + NOTICE_TICKS) };
        Self {
            tick,
            at,
            incarnations_since,
            acknowledged,
            notice,
            pid,
            address,
            labels,
            disks,
            round_trip_us,
            evidence,
            extras,
        }
    }

    /// Records that the node is about to stop.
    pub(crate) fn leave(&mut self, tick: u64) {
        self.notice = Some(tick);
    }

    /// Whether the node is about to stop, or has stopped as planned.
    pub(crate) fn is_leaving(&self) -> bool {
        self.notice.is_some()
    }

    /// The newest map that the node has acknowledged as far as this volume is concerned, or else for all volumes.
    pub(crate) fn acknowledged_for(&self, volume: Option<VolumeId>) -> MapVersion {
        match (&self.extras.open_fences, volume) {
            (Some(open), Some(volume)) if !open.volumes.contains(&volume) => open.map.max(self.acknowledged),
            _ => self.acknowledged,
        }
    }

    /// Whether this heartbeat differs from `old` in a way that may affect a view.
    pub(super) fn differs_from(&self, old: &Self) -> bool {
        !states(&old.disks).eq(states(&self.disks))
            || (&old.address, old.is_leaving()) != (&self.address, self.is_leaving())
    }

    /// The change that updates a node's record, if it needs one. A small capacity change is not worth a new map.
    pub(crate) fn registration(&self, node: NodeId, record: Option<&NodeRecord>) -> Option<NodeChange> {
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

    /// The health of a member on this node. The injected bug `any_incarnation` accepts every incarnation.
    pub(crate) fn health(&self, member: MemberId, any_incarnation: bool) -> DiskHealth {
        let Some(disk) = self.disks.iter().find(|disk| disk.id == member.disk) else { return DiskHealth::Gone };
        match (disk.oldest_operation_ms > DISK_HANGS_MS, disk.incarnation == member.incarnation || any_incarnation) {
            _ if disk.failed => DiskHealth::Gone,
            (false, true) => DiskHealth::Serves,
            (true, true) => DiskHealth::Hangs,
            (false, false) => DiskHealth::OtherIncarnation,
            (true, false) => DiskHealth::Gone,
        }
    }

    /// The incarnation of a disk that has neither failed nor hangs.
    pub(crate) fn usable(&self, disk: DiskId) -> Option<Incarnation> {
        let state = self.disks.iter().find(|state| state.id == disk)?;
        (!state.failed && state.oldest_operation_ms <= DISK_HANGS_MS).then_some(state.incarnation)
    }

    /// A usable disk with its evidence.
    pub(crate) fn presence(&self, disk: DiskId) -> Option<Presence<'_>> {
        let evidence = self.evidence.as_ref().and_then(|evidence| evidence.disk(disk));
        Some(Presence::Present(self.usable(disk)?, evidence))
    }
}

fn states(disks: &[DiskState]) -> impl Iterator<Item = (DiskId, Incarnation, bool)> + '_ {
    disks.iter().map(|disk| (disk.id, disk.incarnation, disk.failed))
}

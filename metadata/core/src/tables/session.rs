//! Attached and ended sessions.

use super::{Key, Row};
use holdfast_types::{InstanceGeneration, SessionId, Timestamp, VolumeId};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::{Grant, Recall, Rights, Scope};
use holdfast_wire::metadata::ClientRecord;
use serde::{Deserialize, Serialize};

/// Attached sessions.
pub(crate) const SESSION: u8 = 0x0d;
/// Ended sessions.
pub(crate) const ENDED: u8 = 0x10;
/// Sessions at or below this floor have ended unless they are attached.
pub(crate) const ENDED_FLOOR: u8 = 0x11;

/// The lowest admitted generation of each instance.
pub(crate) const GENERATION: u8 = 0x15;
/// Attached sessions whose root is squashed. Feature level 2.
pub(crate) const SQUASHED: u8 = 0x17;

/// A session's lifecycle state in this shard.
///
/// ```text
/// (none) ──Attach──▶ Attached ──End──▶ Ending ──fenced, EndStep…──▶ (EndedRow)
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// Alive.
    Attached,
    /// Ended, but storage nodes may not enforce the fence yet, so its resources are not released.
    Ending { reason: EndReason },
}

/// The volume lease, as a session's row records it.
///
/// ```text
/// not held ──grant──▶ held ──recall──▶ recalled, and still held ──release──▶ not held
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeLease {
    is_held: bool,
    /// Counts the grants and recalls since the session attached.
    seq: u64,
    last: LeaseChange,
}

/// The newest change of a [`VolumeLease`]. It supersedes the earlier ones, so the session is told only of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseChange {
    None,
    Recall,
    Grant,
}

impl VolumeLease {
    /// The state of a session that attaches, with or without the lease.
    pub(crate) fn new(is_held: bool) -> Self {
        Self { is_held, seq: 0, last: LeaseChange::None }
    }

    #[cfg(test)]
    pub(crate) fn held_after(seq: u64, last: LeaseChange) -> Self {
        Self { is_held: true, seq, last }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// The session's rights on the whole volume. They last until the release.
    pub(crate) fn rights(&self) -> Rights {
        if self.is_held { Rights::VOLUME } else { Rights::NONE }
    }

    /// The number of the newest grant or recall.
    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    /// As [`Self::seq`], but without a recall that awaits its release.
    pub(crate) fn seq_before_recall(&self) -> u64 {
        if self.is_held && self.last == LeaseChange::Recall { self.seq - 1 } else { self.seq }
    }

    /// The grant, unless it is recalled.
    pub(crate) fn current_grant(&self) -> Option<Grant> {
        let is_current = self.is_held && self.last != LeaseChange::Recall;
        is_current.then_some(Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: self.seq })
    }

    /// The recall, released or not, unless a grant has followed it.
    pub(crate) fn current_recall(&self) -> Option<Recall> {
        let recall = Recall { scope: Scope::Volume, rights: Rights::VOLUME, seq: self.seq, entry: None };
        (self.last == LeaseChange::Recall).then_some(recall)
    }

    pub(crate) fn grant(&mut self) {
        *self = Self { is_held: true, seq: self.seq + 1, last: LeaseChange::Grant };
    }

    /// Returns whether there was a grant to recall.
    pub(crate) fn recall(&mut self) -> bool {
        if self.current_grant().is_none() {
            return false;
        }
        self.seq += 1;
        self.last = LeaseChange::Recall;
        true
    }

    /// Returns whether the lease ends. Only a release that names the newest recall counts.
    pub(crate) fn release(&mut self, seq: u64) -> bool {
        if !self.is_held || self.last != LeaseChange::Recall || seq != self.seq {
            return false;
        }
        self.is_held = false;
        true
    }
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRow {
    pub(crate) volume: VolumeId,
    pub(crate) client: ClientRecord,
    pub(crate) read_only: bool,
    pub(crate) phase: Phase,
    pub(crate) lease: VolumeLease,
    /// When the session was parked. It loses nothing until another session needs what it holds, or a day passes.
    pub(crate) parked: Option<Timestamp>,
}

impl Row for SessionRow {}

/// An ended session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedRow {
    pub(crate) reason: EndReason,
}

impl Row for EndedRow {}

/// See [`ENDED_FLOOR`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedFloorRow {
    pub(crate) floor: SessionId,
}

impl Row for EndedFloorRow {}

/// An instance's lowest admitted generation: the highest that was ever admitted or requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GenerationRow {
    pub(crate) least: InstanceGeneration,
    /// When it was last raised.
    pub(crate) raised: Timestamp,
}

impl Row for GenerationRow {}

/// Key of an instance's generation.
pub(crate) fn generation(volume: VolumeId, instance: &str) -> Vec<u8> {
    Key::of(GENERATION).number(volume.0).name(instance.as_bytes()).done()
}

/// Key prefix of a volume's instances.
pub(crate) fn generations(volume: VolumeId) -> Vec<u8> {
    Key::of(GENERATION).number(volume.0).done()
}

/// Key of a session.
pub(crate) fn key(session: SessionId) -> Vec<u8> {
    Key::of(SESSION).number(session.0).done()
}

/// Key of the mark that a session's root is squashed.
pub(crate) fn squashed(session: SessionId) -> Vec<u8> {
    Key::of(SQUASHED).number(session.0).done()
}

/// Key of an ended session.
pub(crate) fn ended(session: SessionId) -> Vec<u8> {
    Key::of(ENDED).number(session.0).done()
}

/// Key of the floor.
pub(crate) fn ended_floor() -> Vec<u8> {
    vec![ENDED_FLOOR]
}

/// The generation of `newer` if it supersedes `older` as a later generation of the same instance.
pub(crate) fn superseding(newer: &ClientRecord, older: &ClientRecord) -> Option<holdfast_types::InstanceGeneration> {
    let same = !newer.instance.is_empty() && newer.instance == older.instance;
    (same && newer.instance_generation > older.instance_generation).then_some(newer.instance_generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        super::super::assert_round_trip(SessionRow {
            volume: VolumeId(1),
            client: ClientRecord { host: "h".into(), ..ClientRecord::default() },
            read_only: false,
            phase: Phase::Ending { reason: EndReason::Expired },
            lease: VolumeLease::held_after(4, LeaseChange::Recall),
            parked: Some(Timestamp::default()),
        });
        super::super::assert_round_trip(EndedRow { reason: EndReason::Expired });
        let least = InstanceGeneration(7);
        super::super::assert_round_trip(GenerationRow { least, raised: Timestamp::default() });
        super::super::assert_round_trip(EndedFloorRow { floor: SessionId(8) });
    }
}

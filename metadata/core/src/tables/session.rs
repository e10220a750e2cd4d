//! Attached and ended sessions.

use super::{Key, Row};
use holdfast_types::{InstanceGeneration, SessionId, Timestamp, VolumeId};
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
    Ending {
        /// The reason, shown to the user.
        reason: String,
    },
}

/// The last event sent to a session. Each event supersedes the earlier ones, so only the last is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Told {
    /// Nothing yet.
    Nothing,
    /// Release the volume lease. Unacknowledged while `caching` is set.
    Stop,
    /// The volume lease is granted.
    Start,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRow {
    pub(crate) volume: VolumeId,
    pub(crate) client: ClientRecord,
    pub(crate) read_only: bool,
    pub(crate) phase: Phase,
    /// Whether it holds the volume lease, including while a recall is unacknowledged.
    pub(crate) caching: bool,
    /// Number of the last event.
    pub(crate) event: u64,
    /// What the last event was.
    pub(crate) told: Told,
    /// When the session was parked. It loses nothing until another session needs what it holds, or a day passes.
    pub(crate) parked: Option<Timestamp>,
}

impl Row for SessionRow {}

/// An ended session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedRow {
    pub(crate) reason: String,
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
            phase: Phase::Ending { reason: "silent".into() },
            caching: true,
            event: 4,
            told: Told::Stop,
            parked: Some(Timestamp::default()),
        });
        super::super::assert_round_trip(EndedRow { reason: "silent".into() });
        let least = InstanceGeneration(7);
        super::super::assert_round_trip(GenerationRow { least, raised: Timestamp::default() });
        super::super::assert_round_trip(EndedFloorRow { floor: SessionId(8) });
    }
}

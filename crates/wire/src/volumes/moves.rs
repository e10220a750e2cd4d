//! Moving a volume to another pool, number of replicas or shard. Feature level 3.
//!
//! ```text
//! volume ──Begin──▶ copying ◀──Renew──▶ ready ──Switch──▶ the copy is the volume
//!    ▲                 │
//!    └─────Cancel──────┘
//! ```
//! A volume's id says where it is, so a move fills a second volume, the *copy*, and then gives it the first one's place.
//! The *mover* is the client that fills it. Each of its runs is an *attempt*, and only the latest attempt may change
//! the copy.
//!
//! While the mover is ready and the volume has no mount, the volume is *closed*: new mounts wait. That only lets the
//! mover finish. Safety rests on [`Move::unchanged_since`], which needs no clock.

use crate::pools::Placement;
use crate::snapshot::Snapshot;
use crate::volume::VolumeRecord;
use holdfast_types::{InstanceGeneration, SessionId, ShardId, VolumeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The instance of the mover's sessions. Their generation is the [`Move::attempt`].
pub const MOVER_INSTANCE: &str = ".mover";
/// The mount point of a backup's session. From feature level 5 a move ends that, and the backup goes on with the copy.
pub const BACKUP_MOUNT_POINT: &str = "(backup)";
/// The label of the mover's snapshots. Its value is the [`Move::attempt`].
pub const ATTEMPT_LABEL: &str = "holdfast.io/move-turn";
/// A further label of the copy's snapshots. Its value is the id of the volume's snapshot with the same contents.
pub const ORIGINAL_LABEL: &str = "holdfast.io/copy-of";
/// The label of a copy. Its value is the id of its volume.
pub const COPY_LABEL: &str = "holdfast.io/moving-from";
/// The time between two renewals.
pub const RENEWAL: Duration = Duration::from_secs(4);
/// Without a renewal for this long, a move counts as interrupted, and its volume is not closed.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The most moves at once. All fit in one answer.
pub const MOVES_MAX: usize = 256;
/// The bytes of a volume's name in the names that are derived from it.
const PREFIX_BYTES_MAX: usize = 96;

/// The attempt in which a mover took a snapshot, if one did.
pub fn attempt_of(snapshot: &Snapshot) -> Option<u64> {
    snapshot.labels.get(ATTEMPT_LABEL)?.parse().ok()
}

/// Whether a mover took a snapshot only to read it. The copy's snapshots outlast their attempt.
pub fn is_temporary(snapshot: &Snapshot) -> bool {
    attempt_of(snapshot).is_some() && original_of(snapshot).is_none()
}

/// The snapshot whose contents one of the copy has.
pub fn original_of(snapshot: &Snapshot) -> Option<VolumeId> {
    snapshot.labels.get(ORIGINAL_LABEL)?.parse().ok().map(VolumeId)
}

/// The free bytes that a move leaves on a disk of this size, beyond the disk's reserve. It gives the leader a few
/// heartbeats to stop a fast mover before the pool's other volumes find it full.
pub fn headroom_bytes(capacity: u64) -> u64 {
    (capacity / 10).min(2 << 30)
}

/// The name of a volume's copy.
pub fn copy_name(volume: &str, nonce: u128) -> String {
    format!("{}.moving-{:08x}", prefix(volume), nonce as u32)
}

/// The name under which the old volume is deleted. With its own, it could be undeleted in place of the moved one.
pub fn retired_name(volume: &str) -> String {
    format!("{}.before-move", prefix(volume))
}

fn prefix(volume: &str) -> &str {
    (0..=PREFIX_BYTES_MAX).rev().find_map(|end| volume.get(..end)).unwrap_or_default()
}

/// Where a volume is to be. What is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// Its pool and its number of replicas.
    pub placement: Placement,
    /// Its metadata shard.
    pub shard: Option<ShardId>,
}

/// What the mover is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// Too much may be left to close the volume.
    Copying,
    /// It finishes as soon as the volume has no mount.
    Ready,
    /// Its attempt is over.
    Stopped,
}

/// A move that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub volume: VolumeRecord,
    pub copy: VolumeRecord,
    /// The mover's latest attempt. Later ones have greater numbers.
    pub attempt: u64,
    /// `Stopped` too if the mover is silent.
    pub activity: Activity,
    /// The sessions on the volume and its snapshots that it must wait for.
    pub mounts: u32,
    /// This snapshot of the volume and all later ones have the volume's present contents.
    pub unchanged_since: Option<VolumeId>,
    /// The last session that could change the copy.
    pub last_writer: SessionId,
}

impl Move {
    /// Whether a snapshot of the volume is known to have the volume's present contents.
    pub fn is_current(&self, snapshot: VolumeId) -> bool {
        self.unchanged_since.is_some_and(|since| since <= snapshot)
    }
}

/// A change of a move. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveChange {
    /// Says what the mover is doing. `Stopped` ends the attempt for good. Answer: `Moves` of one.
    Renew {
        /// The mover's attempt.
        attempt: u64,
        /// What it is doing.
        activity: Activity,
    },
    /// Gives the copy the volume's name, snapshots, settings and rights, and deletes the volume. Answer: `Volume`, or
    /// `Moves` of one if the volume is mounted, or has something that the copy lacks.
    Switch {
        /// The mover's attempt.
        attempt: u64,
        /// The copy, by which a retry finds its result.
        copy: VolumeId,
        /// The volume's snapshot whose contents the copy has, durably.
        holds: VolumeId,
        /// The [`Move::last_writer`] since then, so that a late duplicate takes no copy that is being changed.
        last_writer: SessionId,
        /// The version of the volume's labels before the mover read its [`MoveRequest::Generations`].
        labels_version: u64,
    },
    /// Ends the move, and purges the copy. Answer: `Done`.
    Cancel {
        /// The copy, so that a late duplicate leaves a later move alone.
        copy: VolumeId,
    },
}

/// A request about moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveRequest {
    /// Answer: `Moves`.
    List,
    /// Begins a move, or the next attempt of one. Answer: `Moves` of one; of none if the volume is there already; or
    /// `VolumeFacts` if its labels have another version.
    Begin {
        volume: VolumeId,
        /// The version of its labels. A new attempt raises it, so a late duplicate does nothing.
        labels_version: u64,
        /// Where it is to be.
        destination: Destination,
        /// A random number, by which a retry finds the same attempt.
        nonce: u128,
    },
    Change {
        volume: VolumeId,
        /// The change, which states the answer.
        change: MoveChange,
    },
    /// Lists each instance's lowest admitted generation. Answer: `Generations`.
    Generations { volume: VolumeId },
}

/// Instances, each with its lowest admitted generation.
pub type Generations = Vec<(String, InstanceGeneration)>;

//! Requests about snapshots, clones and rollbacks. Feature level 2.
//!
//! ```text
//! each mount that can write                 leader of shard 1                       leader of shard 0
//!   ◀── Event::Flush ────────────────────── Create
//!   ── Query::Flushed ─────────────────────▶
//!   ◀── Event::Pause ────────────────────── all have flushed
//!   ── Query::Paused ──────────────────────▶ all have paused ── Seal ──────────────▶ the volume gets a new layer
//!   ◀── Outcome::Unpaused { map_min } ───── commits the snapshot                    lists it
//! ```
//! A snapshot has a [`VolumeId`] of its own, and is mounted like a read-only volume named `VOLUME@NAME`.
//!
//! A group (feature level 5) has no record of its own. Its members are ordinary snapshots with one name and one
//! [`GROUP_LABEL`]. The leader takes a single snapshot as a group of one without that label.

use crate::open::OpenPolicy;
use crate::volume::{Labels, Limits, labels_bytes};
use holdfast_types::{SessionId, ShardId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest name of a snapshot, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// The most bytes of a snapshot's labels. Every metadata server keeps them in memory.
pub const LABELS_BYTES_MAX: usize = 2048;
/// The most snapshots in a cluster.
pub const SNAPSHOTS_MAX: usize = 100_000;
/// How long the mounts may take to flush. They go on writing meanwhile.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the writers may be paused before the snapshot fails.
pub const PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The label of a request that may fence the silent mounts which could have unflushed writes. They can resume. Its
/// value is unused, and the snapshot does not keep it. Without effect below feature level 3.
pub const FENCE_SILENT_LABEL: &str = "holdfast.io/fence-silent";
/// The label that the service gives a snapshot for [`Snapshot::lacks_writes_of`].
pub const LACKS_WRITES_LABEL: &str = "holdfast.io/lacks-writes-of";
/// The label of a backup's temporary snapshot. Its value names the process that makes the backup.
pub const TEMPORARY_LABEL: &str = "holdfast.io/temporary";
/// The label of a plugin's temporary snapshot. Its value is the name of the clone that it was taken for.
pub const CLONE_LABEL: &str = "holdfast.io/for-clone";

/// The most volumes in a group. All their writers pause together, and one log entry carries all their families.
pub const GROUP_VOLUMES_MAX: usize = 32;
/// The label that the service gives each member: the group's id, a slash, and the number of its members.
pub const GROUP_LABEL: &str = "holdfast.io/group";

/// How the refusal of a writable session on a snapshot ends. Released mounts look for it.
const READ_ONLY: &str = "is a snapshot, which can only be mounted read-only";

/// The reason for which a writable session on a snapshot is refused. A mount then asks again for a read-only one.
pub fn read_only_refusal(name: &str) -> String {
    format!("{name:?} {READ_ONLY}")
}

/// Whether a reason is that of [`read_only_refusal`]. The frozen error has no variant for it.
pub fn is_read_only_refusal(reason: &str) -> bool {
    reason.ends_with(READ_ONLY)
}

/// A snapshot. It outlives its volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its id, never reused. Later snapshots have greater ids.
    pub id: VolumeId,
    /// The volume of which it was taken.
    pub source: VolumeId,
    /// That volume's name. A later volume may have the same name.
    pub volume: String,
    /// Its name. No other snapshot has both names.
    pub name: String,
    /// Its [`crate::family::Family`].
    pub family: VolumeId,
    /// When it was taken, by the leader's wall clock.
    pub created: Timestamp,
    /// What its files count against a volume's limit.
    pub bytes: u64,
    /// Its files, directories and symbolic links.
    pub inodes: u64,
    /// The volume's limits at the time.
    pub limits: Limits,
    /// The volume's open policy at the time.
    pub open: OpenPolicy,
    /// Set by the tool that took it.
    pub labels: Labels,
}

impl Snapshot {
    /// `VOLUME@NAME`
    pub fn full_name(&self) -> String {
        format!("{}@{}", self.volume, self.name)
    }

    /// Its group, if it was taken in one.
    pub fn group(&self) -> Option<Membership<'_>> {
        let (id, size) = self.labels.get(GROUP_LABEL)?.split_once('/')?;
        Some(Membership { id, size: size.parse().ok()? })
    }

    /// The mounts whose unflushed writes it lacks, in words. They were fenced for silence and could still resume.
    pub fn lacks_writes_of(&self) -> Option<&str> {
        self.labels.get(LACKS_WRITES_LABEL).map(String::as_str)
    }
}

/// Splits `VOLUME@NAME`. Only the volume's name may contain a further `@`.
pub fn split_name(full: &str) -> Option<(&str, &str)> {
    full.rsplit_once('@').filter(|(volume, name)| !volume.is_empty() && !name.is_empty())
}

/// A snapshot that is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    pub volume: VolumeId,
    pub name: String,
    pub labels: Labels,
    /// A random number, by which a retry finds the same snapshot.
    pub nonce: u128,
}

impl NewSnapshot {
    /// Checks the name and the labels.
    ///
    /// # Errors
    /// A message that states the rule.
    pub fn check(&self) -> Result<(), String> {
        let name = self.name.as_str();
        let is_odd = |c: char| c.is_control() || matches!(c, '/' | '@');
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(is_odd) || name.trim() != name {
            return Err(format!(
                "cannot name a snapshot {name:?}: choose 1 to {NAME_BYTES_MAX} bytes without '/', '@', control \
                 characters and outer spaces"
            ));
        }
        if self.labels.contains_key(GROUP_LABEL) {
            return Err(format!("only the cluster sets the label {GROUP_LABEL}; leave it out"));
        }
        match labels_bytes(&self.labels) {
            bytes if bytes > LABELS_BYTES_MAX => {
                Err(format!("the labels have {bytes} bytes; a snapshot's limit is {LABELS_BYTES_MAX}"))
            }
            _ => crate::volume::check_labels(&self.labels),
        }
    }
}

/// Snapshots that are asked for together. The cluster takes all or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewGroup {
    pub volumes: Vec<VolumeId>,
    /// The name of each snapshot.
    pub name: String,
    /// The labels of each snapshot.
    pub labels: Labels,
    /// A random number, by which a retry finds the same snapshots.
    pub nonce: u128,
}

impl From<NewSnapshot> for NewGroup {
    fn from(NewSnapshot { volume, name, labels, nonce }: NewSnapshot) -> Self {
        Self { volumes: vec![volume], name, labels, nonce }
    }
}

impl NewGroup {
    /// The shard of its volumes.
    pub fn shard(&self) -> ShardId {
        self.volumes.first().map_or(ShardId::VOLUMES, |volume| volume.shard())
    }

    /// The snapshot of each volume.
    pub fn members(&self) -> impl Iterator<Item = NewSnapshot> + '_ {
        let Self { volumes, name, labels, nonce } = self;
        volumes.iter().map(|id| NewSnapshot { volume: *id, name: name.clone(), labels: labels.clone(), nonce: *nonce })
    }

    /// The request with the [`GROUP_LABEL`] that its snapshots get.
    #[must_use]
    pub fn labelled(mut self) -> Self {
        self.labels.insert(GROUP_LABEL.into(), format!("group-{:032x}/{}", self.nonce, self.volumes.len()));
        self
    }

    /// Checks the volumes, the name and the labels.
    ///
    /// # Errors
    /// A message that states the rule.
    pub fn check(&self) -> Result<(), String> {
        check_members(&self.volumes)?;
        if self.volumes.iter().any(|volume| volume.shard() != self.shard()) {
            return Err("a group's volumes must be in one metadata shard; see `holdfast volume move --shard`".into());
        }
        self.members().try_for_each(|member| member.check())
    }
}

/// Checks the number of a group's volumes, and that none is repeated. They may be names or ids.
///
/// # Errors
/// A message that states the rule.
pub fn check_members<T: PartialEq + std::fmt::Debug>(volumes: &[T]) -> Result<(), String> {
    if !(1..=GROUP_VOLUMES_MAX).contains(&volumes.len()) {
        return Err(format!(
            "a group snapshot has 1 to {GROUP_VOLUMES_MAX} volumes, not {}; group only those that need one instant",
            volumes.len()
        ));
    }
    match volumes.iter().enumerate().find(|(at, volume)| volumes[..*at].contains(volume)) {
        Some((_, volume)) => Err(format!("volume {volume:?} is repeated; name each volume of a group once")),
        None => Ok(()),
    }
}

/// The group that a snapshot was taken in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Membership<'a> {
    /// The group's id. It is never reused, and a move does not change it.
    pub id: &'a str,
    /// The number of members that the group was taken with.
    pub size: usize,
}

/// Asks shard 0 to end a volume's layer, while its writers are paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    pub new: NewSnapshot,
    /// The number of the pause. Unique across leaders.
    pub pause: u64,
    /// The paused and the skipped sessions, ascending. Shard 0 refuses if the volume has other sessions that can write.
    pub writers: Vec<SessionId>,
}

/// A request about snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Takes a snapshot. It goes on after the request's deadline, and a retry gets its result. Answer: `Snapshots` of one.
    Create(NewSnapshot),
    /// Sent by shard 1's leader. Answer: `Fenced`, once the storage nodes have the new layer. Release 0.2.0 answers
    /// `Done` at once.
    Seal(Seal),
    /// Lists snapshots by id. Answer: `Snapshots`, which is empty only if there are no more.
    List {
        /// Only those with this volume name.
        volume: Option<String>,
        /// Only those with this name.
        name: Option<String>,
        /// Start after this id; 0 for the first page.
        after: VolumeId,
    },
    /// Deletes a snapshot that is not mounted. Idempotent. Answer: `Done`.
    Delete { snapshot: VolumeId },
    /// Creates a volume with the contents of a snapshot. Answer: `Volume`, also for a retry.
    Clone {
        snapshot: VolumeId,
        /// The new volume's name.
        name: String,
        limits: Limits,
        /// Its default open policy.
        open: OpenPolicy,
        labels: Labels,
        /// A random number, by which a retry finds the same volume.
        nonce: u128,
    },
    /// Gives an unmounted volume the contents of one of its snapshots. Answer: `Done`, also for a retry.
    Rollback {
        snapshot: VolumeId,
        /// The version of the volume's labels. A rollback raises it, so a late duplicate does nothing.
        labels_version: u64,
        /// A random number, by which a retry is recognized.
        nonce: u128,
    },
    /// Asks for the space that each member of a family alone holds. Answer: `Held`.
    Measure {
        family: VolumeId,
        /// The figures must come from a survey that began at most this long ago. If there is none, one is started.
        age_ms_max: u64,
    },

    // ---- feature level 5 ----
    /// Asks shard 0 whether it would seal a group now. It changes nothing, and pauses no writer. Answer: `Done`.
    CheckGroup(NewGroup),
    /// Like `Create`, for several volumes at one instant. Answer: `Snapshots`, in the order of the volumes.
    CreateGroup(NewGroup),
    /// Like `Seal`, for the volumes of one pause. Shard 0 seals all or none.
    SealGroup(Vec<Seal>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_only_refusal_is_recognized() {
        assert!(is_read_only_refusal(&read_only_refusal("db@one")));
        assert!(!is_read_only_refusal("there is no volume \"db@one\""));
    }
}

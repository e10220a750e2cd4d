//! A volume's record, its labels and its limits, and the rules for its name.

use crate::open::OpenPolicy;
use holdfast_types::limits::VOLUME_NAME_BYTES_MAX;
use holdfast_types::{PoolId, SetId, ShardId, SnapshotNumber, VolumeId};
use serde::{Deserialize, Serialize};

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its id, never reused.
    pub id: VolumeId,
    pub name: String,
    /// Number of groups its chunks are spread over, fixed at creation.
    pub groups: u32,
    /// Version of the placement function.
    pub placement_version: u32,
    /// Always 0. Storage nodes take a volume's layer from the map.
    pub snapshot: SnapshotNumber,
    /// For a clone or a snapshot: its [`crate::family::Family`], and the layer that it started from.
    pub origin: Option<(VolumeId, SnapshotNumber)>,
    /// Maximum bytes; `None`: limited only by the pool.
    pub bytes_max: Option<u64>,
    /// Maximum number of inodes.
    pub inodes_max: Option<u64>,
    /// The default open policy.
    pub open: OpenPolicy,
    /// The number of changes to the limits and the policy.
    pub limits_version: u64,
    /// Shard of its namespace.
    pub shard: ShardId,
}

impl VolumeRecord {
    /// The id that stands in the keys of its chunks, and places them.
    pub fn family(&self) -> VolumeId {
        self.origin.map_or(self.id, |(family, _)| family)
    }

    /// Its number of replicas; `None` if that is the cluster's, and it is in the default pool.
    pub fn replicas(&self) -> Option<u32> {
        SetId::of(self.family()).replicas()
    }

    pub fn pool(&self) -> PoolId {
        SetId::of(self.family()).pool()
    }

    pub fn limits(&self) -> Limits {
        Limits { bytes: self.bytes_max, inodes: self.inodes_max }
    }
}

/// Name-value pairs that a volume's manager, such as a plugin, stores on it. The service does not interpret them. Names
/// have 1 to 63 bytes, values up to [`LABEL_VALUE_BYTES_MAX`], and all together up to [`LABELS_BYTES_MAX`].
pub type Labels = std::collections::BTreeMap<String, String>;

/// Maximum bytes of a label's name, as in Kubernetes.
pub const LABEL_NAME_BYTES_MAX: usize = 63;
/// Maximum bytes of a label's value.
pub const LABEL_VALUE_BYTES_MAX: usize = 8 * 1024;
/// Maximum bytes of all labels of a volume. Every metadata server keeps them in memory.
pub const LABELS_BYTES_MAX: usize = 16 * 1024;

/// Bytes of labels, as they count against [`LABELS_BYTES_MAX`].
pub fn labels_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Checks labels against the size limits.
///
/// # Errors
/// A message that names the violated limit.
pub fn check_labels(labels: &Labels) -> Result<(), String> {
    if let Some(name) = labels.keys().find(|name| name.is_empty() || name.len() > LABEL_NAME_BYTES_MAX) {
        let bytes = name.len();
        return Err(format!("the label {name:?} has a name of {bytes} bytes; 1 to {LABEL_NAME_BYTES_MAX} are allowed"));
    }
    if let Some((name, value)) = labels.iter().find(|(_, value)| value.len() > LABEL_VALUE_BYTES_MAX) {
        return Err(format!("the label {name:?} has {} bytes; the limit is {LABEL_VALUE_BYTES_MAX}", value.len()));
    }
    match labels_bytes(labels) {
        bytes if bytes > LABELS_BYTES_MAX => {
            Err(format!("the labels have {bytes} bytes; the limit is {LABELS_BYTES_MAX} in total"))
        }
        _ => Ok(()),
    }
}

/// Checks the name of any volume. Replicas run this check when they apply the log, so it must never change.
///
/// # Errors
/// A message that states the rules for names.
pub fn check_volume_name(name: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > VOLUME_NAME_BYTES_MAX || name.contains(['/', '\0']) {
        return Err(format!("a volume's name has 1 to {VOLUME_NAME_BYTES_MAX} bytes, no '/' and no NUL"));
    }
    Ok(())
}

/// Checks the name of a volume that is about to be created. Existing volumes may have other names.
///
/// # Errors
/// A message that states the rules for names.
pub fn check_new_volume_name(name: &str) -> Result<(), String> {
    check_volume_name(name)?;
    if matches!(name, "." | "..") || name.contains(char::is_control) || name.trim() != name {
        return Err(format!(
            "cannot name a volume {name:?}: choose a name without control characters and outer spaces, and not '.' or '..'"
        ));
    }
    Ok(())
}

/// A volume with its labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFacts {
    pub record: VolumeRecord,
    /// The number of changes to its labels.
    pub labels_version: u64,
    pub labels: Labels,
}

/// A volume's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Limit on the files' used blocks plus their size reservations. `None`: limited only by the pool.
    pub bytes: Option<u64>,
    /// Inodes. `None`: any number.
    pub inodes: Option<u64>,
}

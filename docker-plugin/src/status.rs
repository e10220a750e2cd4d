//! What `docker volume inspect` shows under `Status`.

use crate::volumes::{Usage, User, Volume};
use serde::Serialize;

/// The status of a volume. Fields may be added, but never removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Status {
    /// The size limit in bytes; `None` means limited only by the pool.
    size_bytes: Option<u64>,
    /// Bytes in its files; `None` unless it is mounted here.
    used_bytes: Option<u64>,
    /// Files, directories and links; `None` unless it is mounted here.
    used_inodes: Option<u64>,
    access: &'static str,
    read_only: bool,
    /// The default open policy of its files.
    open: String,
    /// The snapshot that it was created from, through this plugin.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    /// The rules of its scheduled snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshots: Option<String>,
    /// The rules of its scheduled backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    backups: Option<String>,
    /// Its rate limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    rates: Option<String>,
    /// Containers find its snapshots in `.snapshots`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    browse_snapshots: bool,
    /// This host's containers with an open request.
    containers_here: usize,
    /// Its mounts on all hosts.
    mounted_by: Vec<MountedBy>,
}

/// The status of a volume when the cluster has not confirmed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Unconfirmed {
    /// As in [`Status`].
    pub containers_here: usize,
    /// Why the other fields are missing.
    pub error: String,
}

/// Either status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Shown {
    /// The cluster has answered.
    Confirmed(Status),
    /// It has not.
    Unconfirmed(Unconfirmed),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct MountedBy {
    host: String,
    mount_point: String,
    generation: u64,
    /// "alive" or "silent"
    state: &'static str,
}

impl Status {
    /// Builds the status of a volume.
    pub fn new(volume: &Volume, usage: Usage, containers_here: usize) -> Self {
        let by = |user: User| MountedBy {
            host: user.host,
            mount_point: user.mount_point,
            generation: user.generation,
            state: if user.alive { "alive" } else { "silent" },
        };
        Self {
            size_bytes: volume.size_bytes,
            used_bytes: usage.used.map(|used| used.bytes),
            used_inodes: usage.used.map(|used| used.inodes),
            access: volume.access.as_str(),
            read_only: volume.read_only,
            open: volume.open.to_string(),
            from: volume.from.clone(),
            snapshots: volume.schedule.snapshots.as_ref().map(ToString::to_string),
            backups: volume.schedule.backups.as_ref().map(|(rules, _)| rules.to_string()),
            rates: volume.rates.limits_any().then(|| holdfast_volume::describe_rates(&volume.rates)),
            browse_snapshots: volume.browse_snapshots,
            containers_here,
            mounted_by: usage.users.into_iter().map(by).collect(),
        }
    }
}

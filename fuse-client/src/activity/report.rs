//! What a mount tells `holdfast top`, which prints it as it is with `--json`. Fields may be added, but never removed.

use holdfast_cache::{Counts, Status};
use serde::{Deserialize, Serialize};

/// A mount's activity during one interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The volume's name.
    pub volume: String,
    /// The length of the interval.
    pub seconds: f64,
    /// Requests that were answered.
    pub requests: u64,
    /// Those that were answered from the mount's memory.
    pub cache_hits: u64,
    /// Bytes of file data read.
    pub read_bytes: u64,
    /// Bytes of file data written.
    pub written_bytes: u64,
    /// Calls in flight at the end of the interval.
    pub calls_waiting: u64,
    /// What the mount is waiting for.
    pub waiting_for: Vec<WaitReport>,
    /// The requests by operation, most frequent first.
    pub operations: Vec<OperationReport>,
    /// The busiest files first. `None` if the watcher may not see them.
    pub files: Option<Vec<FileReport>>,
    /// `None` if the mount has no disk cache.
    pub disk_cache: Option<DiskCacheReport>,
}

/// A mount's use of its disk cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskCacheReport {
    /// During the interval.
    #[serde(flatten)]
    pub counts: Counts,
    /// At its end.
    #[serde(flatten)]
    pub status: Status,
}

/// Something that a mount is waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WaitReport {
    /// Completes "waiting for".
    pub what: String,
    /// The wait's duration so far.
    pub seconds: u64,
}

/// The requests of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationReport {
    /// The operation's name.
    pub operation: String,
    /// Requests that were answered.
    pub requests: u64,
    /// Those that were answered from the mount's memory.
    pub cache_hits: u64,
    /// Those that failed. An answer such as "no such file" is no failure.
    pub errors: u64,
    /// Bytes of file data.
    pub bytes: u64,
    /// Mean latency in microseconds.
    pub mean_us: u64,
    /// Highest latency in microseconds.
    pub max_us: u64,
}

/// The requests about one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileReport {
    /// The inode number.
    pub inode: u64,
    /// The last known path from the mount's root. It begins with `.../` if a directory's name is unknown. A byte that
    /// is not UTF-8 appears as `\xNN`.
    pub path: Option<String>,
    /// Opens, reads, writes, syncs and locks.
    pub requests: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

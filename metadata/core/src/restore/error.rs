//! The reasons for which a restore is refused.

use crate::error::Fail;
use crate::replica::describe;
use holdfast_store::StoreError;
use holdfast_types::{GroupId, ServerId, ShardId};

/// Why a backup cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup's rows are invalid.
    #[error("the backup has invalid rows: {0}. Use another backup")]
    Rows(String),
    /// The restored cluster would sign with a key that was replaced.
    #[error(
        "the signing key in ca/ was retired, and a host that has left may know it. Restore on a voter that has the \
         current key, or move ca/ away and repeat the command, which then makes a new authority"
    )]
    RetiredKey,
    /// It is from the future.
    #[error(
        "the backup's time ({created} s) is later than this host's clock ({now} s): set the clock right. The \
         restore uses the backup's age to skip the ids that were allocated since"
    )]
    Clock {
        /// When the backup was made, in seconds since 1970.
        created: i64,
        /// The current time, in seconds since 1970.
        now: i64,
    },
    /// The server had been removed when the backup was made.
    #[error(
        "metadata server {} had left the cluster when the backup was made: restore with another server's \
         configuration", .id.0
    )]
    Gone { id: ServerId },
    /// The storage nodes' maps show that the server was removed after the backup.
    #[error(
        "metadata server {number} is not among the servers that storage nodes have seen since the backup ({listed}): \
         it was removed, and ids cannot be reused. Restore with the configuration of one of those servers or, if \
         {number} was never a metadata server of this cluster, pass --accept-unknown",
        number = .id.0
    )]
    Removed {
        id: ServerId,
        /// The servers that the newest map lists.
        listed: String,
    },
    /// The servers to restore do not match the backup's shards.
    #[error(
        "the backup has the metadata shards {}: give --config once for each, with the configuration of a server of that \
         shard", .0.iter().map(|shard| shard.0.to_string()).collect::<Vec<_>>().join(", ")
    )]
    Shards(Vec<ShardId>),
    /// The members of some groups cannot be determined.
    #[error(
        "the views of {} groups have changed since the backup, and no reachable storage node knows their current \
         members ({}). Start the stopped storage nodes and try again. If they are lost, --accept-unknown uses \
         the most recently written replica of each group, which may lack data", .0.len(), few(.0)
    )]
    Unknown(Vec<GroupId>),
    /// A counter would overflow, after too many restores.
    #[error("a counter would overflow if the restore advanced it: {0}")]
    Exhausted(&'static str),
    /// A storage node did not list its chunks.
    #[error("cannot compare the backup with the stored data: {0}. Run the restore again")]
    Listing(String),
}

impl From<StoreError> for RestoreError {
    fn from(error: StoreError) -> Self {
        Self::Rows(error.to_string())
    }
}

impl From<Fail> for RestoreError {
    fn from(fail: Fail) -> Self {
        Self::Rows(describe(&fail))
    }
}

/// Formats the first few groups for a message.
fn few(groups: &[GroupId]) -> String {
    let shown: Vec<String> = groups.iter().take(8).map(|group| group.0.to_string()).collect();
    let more = if groups.len() > shown.len() { ", …" } else { "" };
    format!("{}{more}", shown.join(", "))
}

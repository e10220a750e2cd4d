//! The requests that one server has served since it started. A reader gets rates and latencies from the difference
//! between two reports. All of this belongs to protocol level 2.

use crate::extensions::Extensions;
use serde::{Deserialize, Serialize};

/// A server's totals. None of them falls while the process runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Microseconds since the server began to count, by its monotonic clock.
    pub uptime_us: u64,
    /// Reads of file data that a storage node has answered.
    pub reads: Tally,
    /// Writes of file data that a storage node has acknowledged as primary. Replicas do not count them again.
    pub writes: Tally,
    /// Queries and mutations that a metadata server has answered, except those that wait for another session.
    pub metadata: Tally,
    /// Bytes that a storage node has copied to other members for a rebuild, resync or repair.
    pub copied_bytes: u64,
    /// Later additions.
    pub extensions: Extensions,
}

/// The totals of one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Payload bytes.
    pub bytes: u64,
    /// A histogram of the time from arrival to reply: each bucket's upper bound in microseconds, and its count. Bounds
    /// ascend, and empty buckets are left out.
    pub latencies: Vec<(u32, u64)>,
}

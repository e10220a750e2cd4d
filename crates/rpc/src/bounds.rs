//! The limits and periods of one connection, at either end.

use std::time::Duration;

/// Bounds of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Maximum bytes of our unanswered calls, and of queued one-way messages. Reading pauses at twice this many bytes
    /// of unanswered incoming requests.
    pub bytes_max: u64,
    /// A heartbeat is sent at the first beat after this long without a frame.
    pub heartbeat: Duration,
    /// The period of those beats.
    pub beat: Duration,
    /// The connection is closed after this long without receiving anything.
    pub idle_timeout: Duration,
}

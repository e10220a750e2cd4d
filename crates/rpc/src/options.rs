//! The options of outgoing connections, and their defaults.

use crate::handler::Handler;
use crate::timers::IDLE_BEAT;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// How long a server waits for a handshake and its hello by default.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The heartbeat of a server, and of a caller that mostly answers those. A leader answers the renewals of a shared
/// volume more often, so these need no heartbeats at all.
pub(crate) const SLOW_HEARTBEAT: Duration = Duration::from_millis(1500);
/// The period of the servers' other tasks.
const BEAT: Duration = Duration::from_millis(500);

/// How often a connection with this heartbeat looks whether one is due.
pub(crate) fn beat_of(heartbeat: Duration) -> Duration {
    BEAT.min(heartbeat / 2)
}

/// Connection options of a [`crate::Peer`].
#[derive(Clone)]
pub struct PeerOptions {
    /// Most connections. A further one is opened only when each open one has a call in flight, or for
    /// [`crate::chunks`] 128 KiB. Frames are ordered within a lane, but not across lanes. Default: 1.
    pub lanes: usize,
    /// Connect and reconnect immediately, without waiting for a call. Default: false.
    pub keep_connected: bool,
    /// Close a connection that has carried no call or one-way message for this long. Heartbeats do not count. The next
    /// call opens a new one at once. Excludes `keep_connected` and `handler`, because the server could not reach us in
    /// between. Default: never.
    pub close_unused_after: Option<Duration>,
    /// Try the server's local Unix socket first. Applies only if one specific peer is expected. Default: false.
    pub local: bool,
    /// Time for the server's first answer, and again for its hello. After timeouts, the hello and a server on this host
    /// get longer. Default: 2 s.
    pub connect_timeout: Duration,
    /// First pause after a failed attempt; doubles. Default: 20 ms.
    pub pause_least: Duration,
    /// Longest pause. Default: 1 s.
    pub pause_most: Duration,
    /// Maximum bytes of calls in flight per lane, and of queued one-way messages. Default: 64 MiB.
    pub bytes_max: u64,
    /// A heartbeat is sent at the first beat after this long without a frame. Default: 1 s.
    pub heartbeat: Duration,
    /// The period of those beats. Default: half of `heartbeat`, and at most 500 ms.
    pub beat: Option<Duration>,
    /// The connection is closed after this long without receiving anything. Default: 5 s.
    pub idle_timeout: Duration,
    /// Receives the peer's own requests and messages, and connection events. Default: none.
    pub handler: Option<Arc<dyn Handler>>,
    /// Seed of the pauses' jitter. Default: random.
    pub seed: Option<u64>,
}

impl Default for PeerOptions {
    fn default() -> Self {
        Self {
            lanes: 1,
            keep_connected: false,
            close_unused_after: None,
            local: false,
            connect_timeout: Duration::from_secs(2),
            pause_least: Duration::from_millis(20),
            pause_most: Duration::from_secs(1),
            bytes_max: 64 << 20,
            heartbeat: Duration::from_secs(1),
            beat: None,
            idle_timeout: Duration::from_secs(5),
            handler: None,
            seed: None,
        }
    }
}

impl PeerOptions {
    /// For a process that should sleep while it is idle. It sends its heartbeats when the server's have woken it.
    /// Without those it is silent for up to 3.5 s, and servers of all releases allow 5 s.
    pub fn quiet() -> Self {
        Self { heartbeat: SLOW_HEARTBEAT, beat: Some(IDLE_BEAT), ..Self::default() }
    }
}

impl fmt::Debug for PeerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerOptions({} lanes, {} bytes)", self.lanes, self.bytes_max)
    }
}

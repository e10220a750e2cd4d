//! A server's report of where a request spent most of its time, so that its caller can name the cause of a delay.
//!
//! The report travels in the trace fields of a response or an acknowledgement. Release 0.1.0 ignores them.
//!
//! ```text
//! trace id, from the lowest bit:  server id (64) │ role (8) │ stage (8) │ took (24) │ total (24)
//! span id:                        0, which no trace context has
//! ```

use crate::role::{PeerIdentity, Role};
use holdfast_wire::frame::TraceContext;
use std::time::Duration;

/// The unit of the two durations. They saturate at 28 minutes.
const UNIT_MICROS: u128 = 100;
const UNITS_MAX: u128 = (1 << 24) - 1;

/// A stage of a request. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Stage {
    /// In the queue of the server's event loop.
    Queue = 1,
    /// Waiting for another mount to return a lease.
    Recall = 2,
    /// Writing and syncing the Raft log.
    Log = 3,
    /// Waiting for a quorum, and applying.
    Commit = 4,
    /// Behind the group's other requests, or waiting until the group can serve.
    Turn = 5,
    /// Reading from a storage disk, or writing and syncing it.
    Disk = 6,
    /// Waiting for another replica.
    Members = 7,
    /// Held by design, such as a request for a lock that another process has.
    Held = 8,
}

impl Stage {
    const ALL: [Self; 8] =
        [Self::Queue, Self::Recall, Self::Log, Self::Commit, Self::Turn, Self::Disk, Self::Members, Self::Held];

    /// The stage's name in logs, metrics and traces.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Recall => "recall",
            Self::Log => "log",
            Self::Commit => "commit",
            Self::Turn => "turn",
            Self::Disk => "disk",
            Self::Members => "members",
            Self::Held => "held",
        }
    }
}

/// The longest stage of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The server that caused it, which may be a peer of the one that reports it.
    pub server: PeerIdentity,
    pub stage: Stage,
    /// The stage's duration.
    pub took: Duration,
    /// The time from the request's arrival to its reply.
    pub total: Duration,
}

impl Delay {
    /// A delay that consists of one stage.
    pub fn of(server: PeerIdentity, stage: Stage, took: Duration) -> Self {
        Self { server, stage, took, total: took }
    }

    /// Blames `peer`, for which this stage has waited. If the peer's own report explains at least half of the wait, the
    /// stage becomes the one that it reports.
    #[must_use]
    pub fn caused_by(self, peer: PeerIdentity, reported: Option<Self>) -> Self {
        let explains = reported.filter(|reported| reported.took * 2 >= self.took);
        Self { server: peer, stage: explains.map_or(self.stage, |reported| reported.stage), ..self }
    }

    /// The form for a frame's header.
    pub fn encode(self) -> TraceContext {
        let units = |time: Duration| (time.as_micros() / UNIT_MICROS).min(UNITS_MAX);
        let place = u128::from(self.server.id) | (self.server.role as u128) << 64 | (self.stage as u128) << 72;
        TraceContext { trace: place | units(self.took) << 80 | units(self.total) << 104, span: 0 }
    }

    /// Reads a frame's header. `None` if it has a trace context, nothing, or a stage that this build does not know.
    pub fn decode(header: TraceContext) -> Option<Self> {
        let bits = (header.span == 0).then_some(header.trace)?;
        let time = |shift: u32| Duration::from_micros((((bits >> shift) & UNITS_MAX) * UNIT_MICROS) as u64);
        let server = PeerIdentity { role: Role::from_u16(u16::from((bits >> 64) as u8))?, id: bits as u64 };
        let stage = Stage::ALL.into_iter().find(|stage| *stage as u8 == (bits >> 72) as u8)?;
        Some(Self { server, stage, took: time(80), total: time(104) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: PeerIdentity = PeerIdentity { role: Role::Storage, id: 3 };

    #[test]
    fn a_delay_has_a_fixed_layout_and_is_never_taken_for_a_trace() {
        let took = Duration::from_micros(1600);
        let total = Duration::from_micros(25_600);
        let delay = Delay { server: NODE, stage: Stage::Disk, took, total };
        assert_eq!(delay.encode(), TraceContext { trace: 0x0001_0000_0010_0602_0000_0000_0000_0003, span: 0 });
        assert_eq!(Delay::decode(delay.encode()), Some(delay));
        assert_eq!(Delay::decode(TraceContext { span: 1, ..delay.encode() }), None);
        assert_eq!(Delay::decode(TraceContext::default()), None);
        let long = Delay::decode(Delay::of(NODE, Stage::Held, Duration::MAX).encode()).expect("saturates");
        assert_eq!((long.stage, long.took.as_secs(), long.total.as_secs()), (Stage::Held, 1677, 1677));
    }

    #[test]
    fn a_peers_report_counts_only_if_it_explains_the_wait() {
        let waited = Delay::of(PeerIdentity { id: 1, ..NODE }, Stage::Members, Duration::from_millis(100));
        let blamed = |ms| waited.caused_by(NODE, Some(Delay::of(NODE, Stage::Disk, Duration::from_millis(ms))));
        assert_eq!((blamed(90).server, blamed(90).stage), (NODE, Stage::Disk));
        assert_eq!((blamed(10).server, blamed(10).stage), (NODE, Stage::Members));
    }
}

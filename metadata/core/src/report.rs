//! Events for the operator's log and metrics. No behaviour depends on them.

use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::metadata::ClientRecord;
use std::time::Duration;

/// Something that has happened on this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// A session was taken over, and everything that it held is released.
    TakenOver(Box<Takeover>),
    /// A mount has resumed under a new session.
    Resumed {
        /// Its ended session.
        previous: SessionId,
        /// Its new session.
        session: SessionId,
        client: ClientRecord,
    },
    /// A recall finished: the holders released their leases, or the leases expired.
    Recalled {
        /// The kind of lease.
        what: Recalled,
        /// The time since the recall began.
        took: Duration,
    },
    /// A warning, with its remedy: this server's directory is suspect, or it is waiting for peers before it votes.
    Admission(String),
    /// The first notice that this server waits before it votes, which a normal start on a busy host can cause.
    AdmissionDelayed(String),
    /// An event that this server has noted for the cluster's list.
    Event(Box<ClusterEvent>),
    /// A comparison after a metadata restore removes bytes that were written above a file's restored size.
    Shortened {
        /// The file's volume.
        volume: VolumeId,
        /// The file.
        inode: InodeId,
        /// How far the bytes reach beyond the size.
        bytes: u64,
    },
}

/// The kind of lease that was recalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recalled {
    /// Read leases on names, attributes and data.
    Read,
    /// A write lease or a delegation.
    Write,
}

impl Recalled {
    /// The metric labels of all variants.
    pub const NAMES: [&str; 2] = ["memory", "file"];

    /// The metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => Self::NAMES[0],
            Self::Write => Self::NAMES[1],
        }
    }
}

/// Why a session was taken over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It was silent, and another session needed what it held.
    Silence,
    /// An administrator, or a controller, has fenced it.
    Fence,
    /// The same instance started with a higher generation.
    Generation,
}

impl Cause {
    /// The metric labels of all variants.
    pub const NAMES: [&str; 3] = ["silence", "fence", "generation"];

    /// The metric label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Silence => Self::NAMES[0],
            Self::Fence => Self::NAMES[1],
            Self::Generation => Self::NAMES[2],
        }
    }
}

/// A session that was ended by another session, an administrator or a controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// The session's volume.
    pub volume: VolumeId,
    /// The ended session.
    pub session: SessionId,
    pub client: ClientRecord,
    /// The requesting session and its client. `None` if no session asked, or only an earlier leader knew it.
    pub by: Option<(SessionId, ClientRecord)>,
    pub cause: Cause,
    /// A description of the cause and of the contended resource.
    pub reason: String,
    /// The time from the first request that this leader saw until everything was released.
    pub took: Duration,
}

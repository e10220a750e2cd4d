//! What whoever runs the cluster reads in the log, and counts. Nothing depends on it.

use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::metadata::ClientRecord;
use std::time::Duration;

/// Something that has happened on this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// A session was ended because of others, and all that it held is free.
    TakenOver(Box<Takeover>),
    /// Others have given up what a change needed, or their time has run out.
    Recalled {
        /// What that was.
        what: Recalled,
        /// Since it was called back.
        took: Duration,
    },
    /// This server's directory is suspect, or the server waits for its peers before it votes: a warning that names the remedy.
    Admission(String),
}

/// What is called back before somebody changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recalled {
    /// Names, attributes and bytes that sessions keep in memory.
    Memory,
    /// A file that a session has to itself.
    File,
}

impl Recalled {
    /// All of them, as metrics have them.
    pub const NAMES: [&str; 2] = ["memory", "file"];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => Self::NAMES[0],
            Self::File => Self::NAMES[1],
        }
    }
}

/// Why a session was ended by others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It was silent, and somebody wanted what it held.
    Silence,
    /// An administrator, or a controller, has fenced it.
    Fence,
    /// The same instance lives on in a greater generation.
    Generation,
}

impl Cause {
    /// All of them, as metrics have them.
    pub const NAMES: [&str; 3] = ["silence", "fence", "generation"];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Silence => Self::NAMES[0],
            Self::Fence => Self::NAMES[1],
            Self::Generation => Self::NAMES[2],
        }
    }
}

/// A session was ended because of others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// Of which volume.
    pub volume: VolumeId,
    /// Who had it.
    pub session: SessionId,
    /// Where that was.
    pub client: ClientRecord,
    /// Who wanted it, and where that is. `None`: it was no session, or an earlier leader knew.
    pub by: Option<(SessionId, ClientRecord)>,
    /// Why.
    pub cause: Cause,
    /// The same in words, and what was wanted.
    pub reason: String,
    /// From the wish to the grant: since somebody wanted it, as far as this leader knows, until all was free.
    pub took: Duration,
}

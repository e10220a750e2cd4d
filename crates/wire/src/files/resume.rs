//! Resuming a mount under a new session, after its old one was ended for silence.
//!
//! The mount states what it held in a [`Claim`]. The metadata service admits it only if no other session has made a
//! conflicting [`Use`] of that since the old session ended.

use crate::lock::{Lock, LockKind, LockSpace};
use crate::namespace::Attributes;
use crate::open::Access;
use crate::sessions::client::ClientRecord;
use crate::volume::VolumeRecord;
use holdfast_types::{InodeId, Sequence, SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// The most entries in a claim, which is one Raft command of about a megabyte. A mount that held more stays out.
pub const CLAIMED_MAX: usize = 50_000;
/// The most uses that the holder of a volume lease reports. Each may cost a row write in one Raft command.
pub const USES_MAX: usize = 8_192;

/// A request to attach a new session in place of an ended one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The volume, as `OpenSession` answered it.
    pub volume: VolumeRecord,
    /// The client's identity.
    pub client: ClientRecord,
    /// The session may only read.
    pub read_only: bool,
    /// What the mount held.
    pub claim: Claim,
}

/// The answer to a [`Resume`] that was admitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumed {
    /// The root directory's attributes.
    pub root: Attributes,
    /// The session has the volume lease.
    pub holds_volume: bool,
    /// The leader's clock.
    pub now: Timestamp,
    /// Events up to this number predate the attachment.
    pub event: u64,
    /// No mutation of the ended session from this sequence on was applied.
    pub unapplied_from: Sequence,
    /// The claimed inodes that do not exist, in order.
    pub gone: Vec<InodeId>,
}

/// What the holder of a volume lease did without telling the metadata service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseReport {
    /// The last event that the session has seen, which identifies the lease.
    pub event: u64,
    /// `None` if they are unknown, or more than [`USES_MAX`].
    pub uses: Option<Vec<(InodeId, Use)>>,
}

/// What a mount held when its session ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The ended session.
    pub previous: SessionId,
    /// The open files.
    pub open: Vec<(InodeId, Access)>,
    /// The granted locks.
    pub locks: Vec<(InodeId, Lock)>,
    /// Files and directories with buffered changes.
    pub buffered: Vec<InodeId>,
}

impl Claim {
    /// Every claimed inode, some more than once.
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> + '_ {
        let open = self.open.iter().map(|open| open.0);
        let locked = self.locks.iter().map(|lock| lock.0);
        open.chain(locked).chain(self.buffered.iter().copied())
    }

    /// Whether it has more than [`CLAIMED_MAX`] entries.
    pub fn is_too_large(&self) -> bool {
        self.open.len() + self.locks.len() + self.buffered.len() > CLAIMED_MAX
    }
}

/// What a session did with an inode, other than reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Use {
    /// It changed the inode, or got the right to do so unasked. Below feature level 5, any open for writing counts.
    Write,
    /// It was granted a lock.
    Lock {
        space: LockSpace,
        /// Whether the lock was exclusive.
        exclusive: bool,
        /// First byte.
        start: u64,
        /// Last byte.
        end: u64,
    },
}

impl Use {
    /// The use that granting a request makes. `None` for an unlock.
    pub fn of_lock(lock: &Lock) -> Option<Self> {
        let exclusive = lock.kind? == LockKind::Exclusive;
        Some(Self::Lock { space: lock.space, exclusive, start: lock.start, end: lock.end })
    }

    /// Whether this is a lock that could not have been granted while `held` was held.
    pub fn takes(&self, held: &Lock) -> bool {
        let Self::Lock { space, exclusive, start, end } = *self else { return false };
        let overlaps = space == held.space && start <= held.end && held.start <= end;
        overlaps && (exclusive || held.kind == Some(LockKind::Exclusive))
    }
}

/// An ended session whose mount may still resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumable {
    /// The ended session.
    pub session: SessionId,
    pub volume: VolumeId,
    pub client: ClientRecord,
}

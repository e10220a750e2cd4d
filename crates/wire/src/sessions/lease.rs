//! Leases: a session's rights to answer calls without the metadata service. `docs/design/leases.md` explains the model.
//!
//! A [`Grant`], a [`Recall`] and a [`Release`] each name a [`Scope`] and [`Rights`], whatever the kind of lease. They
//! are never sent. The frozen messages have a form of each for each kind, and each core's module `compat` translates:
//!
//! | lease | grant | recall | release |
//! | --- | --- | --- | --- |
//! | read | `Answer::leased` | `Renewed::recalls` | `Renew::recalled` |
//! | delegation | `Answer::delegated` | `Renewed::wanted` | `Release`; at level 1 `ReturnDelegation` |
//! | write | the answer to `Acquire` | `Renewed::wanted` | `Release` |
//! | turn | the answer to `TakeTurn` or `TakeFile` | `Renewed::wanted` | `Release` |
//! | volume | `holds_volume`, `Event::GrantVolume` | `Event::RecallVolume` | `ReleaseVolume` |
//!
//! One form is not translated. An answer may grant a read lease on every inode that it shows, so both cores describe
//! those grants together, as a [`Leased`].
//!
//! * A read lease is in the leader's memory. It is valid for [`holdfast_types::limits::LEASE_TTL`] from when the
//!   session sent its last answered renewal, and only within the leader's term.
//! * A write lease is in the log. It ends when the session releases it or is fenced.
//! * Conflicting leases are recalled and released before the leader proposes a change or answers a query.
//! * A session releases its least recently used read leases by asking for their recall. Otherwise a new grant could
//!   cross the release in flight, and the leader would forget a lease that the client still relies on.

use crate::open::Access;
use holdfast_types::{FileName, Generation, InodeId, LogIndex};
use serde::{Deserialize, Serialize};

/// Maximum leases released in one renewal: a quarter of a session's limit on unacknowledged recalls.
pub const UNUSED_MAX: usize = 1024;

/// Maximum inodes in one `Acquire` or `Release`. Estimated to apply in 20 ms, during which other requests wait.
pub const BATCH_MAX: usize = 1024;

/// What a lease lets its holder do without a message: a set of bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rights(u16);

impl Rights {
    /// No lease.
    pub const NONE: Self = Self(0);
    /// Serve attributes, ACLs, extended attributes and directory entries from the cache.
    pub const CACHE_NAMES: Self = Self(1);
    /// Serve a file's data from the cache, and open the file for reading.
    pub const CACHE_DATA: Self = Self(1 << 1);
    /// Answer writes from the buffer.
    pub const BUFFER_DATA: Self = Self(1 << 2);
    /// Answer `fsync` before the size is committed. The leader recovers the size if the session ends first.
    pub const DEFER_SIZE: Self = Self(1 << 3);
    /// Open a file for writing.
    pub const OPEN: Self = Self(1 << 4);
    /// Grant advisory locks.
    pub const LOCK: Self = Self(1 << 5);
    /// Change attributes and directory entries, and commit the changes later.
    pub const CHANGE: Self = Self(1 << 6);
    /// Cache the names, attributes and data of every answer, without a read lease on each inode.
    pub const CACHE_ALL: Self = Self(1 << 7);
    /// Keep the only record of open files: the service makes none, even when it runs a create.
    pub const TRACK_OPENS: Self = Self(1 << 8);
    /// Count down the volume's limits.
    pub const COUNT_QUOTA: Self = Self(1 << 9);
    /// Keep other sessions from attaching, so that none can see a change before its answer arrives.
    pub const EXCLUDE_SESSIONS: Self = Self(1 << 10);

    /// A read lease.
    pub const READ: Self = Self(Self::CACHE_NAMES.0 | Self::CACHE_DATA.0);
    /// A delegation, which comes with an open for writing and ends with the last writer's close.
    pub const DELEGATION: Self = Self(Self::READ.0 | Self::BUFFER_DATA.0);
    /// A turn at the end of a file that other sessions may have open. The holder buffers appends, and nothing else.
    pub const APPEND: Self = Self(Self::CACHE_NAMES.0 | Self::BUFFER_DATA.0);
    /// A turn at a whole file that other sessions have open. The last bit tells it from a delegation.
    pub const BESIDE_READERS: Self = Self(Self::DELEGATION.0 | 1 << 11);
    /// A write lease.
    pub const WRITE: Self = Self((1 << 7) - 1);
    /// The write lease of a whole volume.
    pub const VOLUME: Self = Self((1 << 11) - 1);

    /// Whether these rights include all of `rights`.
    pub fn has(self, rights: Self) -> bool {
        self.0 & rights.0 == rights.0
    }

    /// The rights that are in both sets.
    #[must_use]
    pub fn within(self, rights: Self) -> Self {
        Self(self.0 & rights.0)
    }

    /// The rights that are in either set.
    #[must_use]
    pub fn with(self, rights: Self) -> Self {
        Self(self.0 | rights.0)
    }
}

/// What a lease covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The volume, with all its inodes.
    Volume,
    Inode(InodeId),
}

impl From<InodeId> for Scope {
    fn from(inode: InodeId) -> Self {
        Self::Inode(inode)
    }
}

/// The leader gives a session a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// What the lease covers.
    pub scope: Scope,
    /// What it allows.
    pub rights: Rights,
    /// Tells it from other grants of the scope. 0 if it has no number or that is unknown, as for an inherited lease.
    pub seq: u64,
}

/// The leader asks a session to give up a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recall {
    /// What is recalled. With the rights of a read lease, the volume stands for all read leases.
    pub scope: Scope,
    /// The rights to give up.
    pub rights: Rights,
    /// The number that the release must name.
    pub seq: u64,
    /// Of a directory's read lease: the holder gives up only this entry, the directory's attributes, and the knowledge
    /// that its cached listing is complete.
    pub entry: Option<FileName>,
}

impl Recall {
    /// Whether it concerns read leases. The holder has nothing to commit, so its next renewal is the release.
    pub fn is_of_read_lease(&self) -> bool {
        Rights::READ.has(self.rights)
    }
}

/// A session gives up a lease, after it has committed all that it buffered under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// What the lease covered. With the rights of a read lease, the volume stands for all recalls up to `seq`.
    pub scope: Scope,
    /// The rights that are given up.
    pub rights: Rights,
    /// As in the recall, or else as in the grant.
    pub seq: u64,
    /// The files in the scope that are open, for the service to record.
    pub open: Vec<(InodeId, Access)>,
}

/// The size reservation that comes with a turn at the end of a file. The fields are those of `Mutation::Reserve`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The generation to be written.
    pub generation: Generation,
    /// The desired end.
    pub bound: u64,
    /// The required end.
    pub least: u64,
}

/// What a session does in its turn at a file. Each use includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileUse {
    /// It reads, and its kernel keeps the pages. That takes nothing from the file's other holders.
    Read,
    Append,
    /// It changes any bytes. Such a call returns once it is committed.
    Change,
    /// It may also answer those calls from its buffer. The grant makes other sessions' reads start again.
    Buffer,
}

/// What a session asks of a turn at a file, or has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnTerms {
    /// What it may do.
    pub usage: FileUse,
    /// Its last turn has ended while a call waited. This one is then safe from the next for a minimum time.
    pub is_contested: bool,
}

/// The lease that answers a `TakeFile`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLease {
    /// The session had the write lease already.
    Write,
    /// No other session has the file open. The index is that of the delegation's grant.
    Delegation(LogIndex),
    /// Other sessions may have it open.
    Turn {
        /// What is granted.
        terms: TurnTerms,
        /// One of them has it open for writing.
        has_other_writers: bool,
    },
}

/// The read leases that come with an answer: which parts of it may be cached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leased {
    /// Everything may be cached except what concerns these inodes.
    pub but: Vec<InodeId>,
    /// A file that no other session has open for writing. While the lease lasts, the client may also cache its data and
    /// open it for reading locally. On a recall, the client must record that open with the leader before it releases
    /// the lease.
    ///
    /// For a listing, the directory stands for all the leased files in it. After a `Release` or a `Revalidate`, all
    /// leased files count.
    pub data: Option<InodeId>,
}

/// The [`Recall`] of a read lease, as it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRecall {
    /// The recall's number, counted from 1 in each term.
    pub number: u64,
    /// What is recalled.
    pub what: Recalled,
}

/// The scope of a [`ReadRecall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recalled {
    /// One entry of a directory, the directory's attributes, and the knowledge that its cached listing is complete. Its
    /// other entries stay cached.
    Entry { directory: InodeId, name: FileName },
    /// Everything cached about an inode.
    Inode(InodeId),
    /// Everything cached about the volume, because the session has exceeded its limit.
    Everything,
}

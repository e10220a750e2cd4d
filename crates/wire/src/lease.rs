//! Leases: a session's rights to answer calls without the metadata service. `docs/leases.md` explains the model.
//!
//! ```text
//! client                                leader of shard 1
//!   Query, Mutate ──────────────────────▶
//!   ◀──────────── Answer { leased }       grants read leases on what the answer shows
//!   Mutate(Acquire) ────────────────────▶ grants write leases
//!   Renew { term, recalled } ───────────▶ restarts the session's TTL, and acknowledges recalls of read leases
//!   ◀──────────── Renewed { recalls, wanted }   recalls; held until there is something to report
//!   Mutate(Release) ────────────────────▶ turns write leases into read leases
//! ```
//! * A read lease is in the leader's memory. It is valid for [`holdfast_types::limits::LEASE_TTL`] from when the
//!   session sent its last answered renewal, and only within the leader's term.
//! * A write lease is in the log. It ends when the session releases it or is fenced.
//! * Conflicting leases are recalled and released before the leader proposes a change or answers a query.
//! * A session releases its least recently used read leases by asking for their recall. Otherwise a new grant could
//!   cross the release in flight, and the leader would forget a lease that the client still relies on.

use holdfast_types::{FileName, InodeId};
use serde::{Deserialize, Serialize};

/// Maximum leases released in one renewal: a quarter of a session's limit on unacknowledged recalls.
pub const UNUSED_MAX: usize = 1024;

/// Maximum inodes in one `Acquire` or `Release`. Estimated to apply in 20 ms, during which other requests wait.
pub const BATCH_MAX: usize = 1024;

/// What a lease lets its holder do without a message: a set of bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rights(u8);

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

    /// A read lease.
    pub const READ: Self = Self(Self::CACHE_NAMES.0 | Self::CACHE_DATA.0);
    /// A delegation, which comes with an open for writing and ends with the last writer's close.
    pub const DELEGATION: Self = Self(Self::READ.0 | Self::BUFFER_DATA.0);
    /// A write lease.
    pub const WRITE: Self = Self((1 << 7) - 1);

    /// Whether these rights include all of `rights`.
    pub fn has(self, rights: Self) -> bool {
        self.0 & rights.0 == rights.0
    }

    /// The rights that are in both sets.
    #[must_use]
    pub fn within(self, rights: Self) -> Self {
        Self(self.0 & rights.0)
    }
}

/// Which parts of an answer may be cached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leased {
    /// Everything may be cached except what concerns these inodes.
    pub but: Vec<InodeId>,
    /// A file that no other session has open for writing. While the lease lasts, the client may also cache its data and
    /// open it for reading locally. On a recall, the client must record that open with the leader before it releases
    /// the lease.
    ///
    /// For a listing, the directory stands for all the leased files in it. After a `Release`, all leased files count.
    pub quiet: Option<InodeId>,
}

/// The leader's request to stop serving something from the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The recall's number, counted from 1 in each term.
    pub number: u64,
    /// What is recalled.
    pub what: Recalled,
}

/// The scope of a recall.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recalled {
    /// One entry of a directory, the directory's attributes, and the knowledge that its cached listing is complete. Its
    /// other entries stay cached.
    Entry {
        /// The directory.
        directory: InodeId,
        /// The name in it.
        name: FileName,
    },
    /// Everything cached about an inode.
    Inode(InodeId),
    /// Everything cached about the volume, because the session has exceeded its limit.
    Everything,
}

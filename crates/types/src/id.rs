//! Identifiers. Each has its own type, so the compiler rejects a mix-up.
//!
//! `Display` gives the short form for log fields and stored names, such as `c41`. A message for users has the noun and
//! the bare number instead, "session 41", because that is what listings show and commands take.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the raw number, for encoding.
            pub const fn get(self) -> $inner {
                self.0
            }

            /// Returns the next value.
            ///
            /// # Panics
            /// On overflow, which these 32- and 64-bit counters do not reach in practice.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}
pub(crate) use number;

/// A cluster's id, drawn at random by `init`. Every frame carries it, so that two clusters never mix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

number!(
    /// A metadata server. Never reused: a server with a new, empty log gets a new id. 0 means none.
    ServerId(u64),
    "m"
);
number!(
    /// A storage node. 0 means none.
    NodeId(u64),
    "s"
);
number!(
    /// A disk of a storage node, unique within the node.
    DiskId(u32),
    "d"
);
number!(
    /// One start of a disk's store. It rises with each start, so peers never rely on state that a restart lost.
    Incarnation(u64),
    "i"
);
number!(
    /// One mount of one volume by one client. Ids rise and are never reused; 0 is "no session".
    SessionId(u64),
    "c"
);
number!(
    /// A volume: one file tree with its own root. Never reused. The upper bits may name its [groups](crate::sets).
    VolumeId(u64),
    "v"
);
number!(
    /// An inode, unique in its volume, never reused, equal to the FUSE node id. The root is 1.
    InodeId(u64),
    "ino"
);
number!(
    /// A group: the unit of placement and failover of chunks, from 0 to N-1 within the pool.
    GroupId(u32),
    "g"
);
number!(
    /// One Raft group of the metadata service. Shard 0 holds the cluster's state, shard 1 the volumes.
    ShardId(u32),
    "shard"
);
number!(
    /// Position of a request within its session, from 1. 0 is "not numbered" (reads).
    Sequence(u64),
    "#"
);
number!(
    /// Position of a chunk within a file, from 0.
    ChunkIndex(u64),
    "chunk"
);

impl InodeId {
    /// The root directory of every volume. FUSE requires the value 1.
    pub const ROOT: Self = Self(1);
}

impl SessionId {
    /// No session: reads by administrators, and requests that open one.
    pub const NONE: Self = Self(0);
    /// The metadata service's own session, for purging. Never listed, never fenced. Towards the storage nodes, each
    /// shard has one ([`ShardId::session`]).
    pub const SERVICE: Self = Self(u64::MAX);
}

/// A member of a view: one incarnation of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId {
    /// The node that holds the disk.
    pub node: NodeId,
    /// The disk within the node.
    pub disk: DiskId,
    /// The incarnation of the disk's store.
    pub incarnation: Incarnation,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node, self.disk, self.incarnation)
    }
}

/// A 4 MiB slice of an inode's data.
///
/// The field order is the key order, so all chunks of one generation of an inode are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkKey {
    /// Volume of the inode; for a clone or a snapshot, the first volume of its family.
    pub volume: VolumeId,
    /// Inode whose data this is.
    pub inode: InodeId,
    /// Rises when the file is truncated to zero, so the old chunks are purged rather than trimmed.
    pub generation: crate::Generation,
    /// Position of the chunk within the file.
    pub index: ChunkIndex,
    /// The layer of this version of the chunk. Always 0 in a volume that never had a snapshot.
    pub born: crate::SnapshotNumber,
}

impl ChunkKey {
    /// The same chunk in another layer.
    #[must_use]
    pub fn at(self, born: crate::SnapshotNumber) -> Self {
        Self { born, ..self }
    }
}

impl fmt::Display for ChunkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", self.volume, self.inode, self.generation, self.index)?;
        if self.born.0 > 0 { write!(f, "/{}", self.born) } else { Ok(()) }
    }
}

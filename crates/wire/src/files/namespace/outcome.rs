//! The results of queries and mutations.

use super::error::NamespaceError;
use crate::chunk::ByteRange;
use crate::files::attributes::Attributes;
use crate::files::file_kind::FileKind;
use crate::growth::Growth;
use crate::lock::HeldLock;
use bytes::Bytes;
use holdfast_types::{FileName, Generation, InodeId, SessionId};
use serde::{Deserialize, Serialize};

/// A shared log at the start of the turn in which the mount replays its appends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The appends go to this size.
    pub attributes: Attributes,
    /// The unanswered size commit was applied, so the appends that it covers are in the file already.
    pub is_commit_applied: bool,
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    pub name: FileName,
    pub inode: InodeId,
    /// The inode's type.
    pub kind: FileKind,
    /// The position to continue after. Stable while the entry exists. At least 3, since 1 and 2 are `.` and `..`.
    pub cookie: u64,
    /// Its attributes, if asked for. The box makes a listing without them a quarter as large.
    pub attributes: Option<Box<Attributes>>,
}

/// Totals of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUsage {
    /// The bytes of the files' used blocks. See [`crate::blocks`].
    pub bytes_used: u64,
    /// Inodes in use.
    pub inodes_used: u64,
    /// The volume's capacity: its quota, or the pool's capacity after replication.
    pub bytes_max: u64,
    /// The free part of `bytes_max`: the rest of the quota, or the pool's free space, which other data also uses up.
    pub bytes_free: u64,
    /// What can be written now: no more than `bytes_free`, and no more than the pool has room for.
    pub bytes_available: u64,
    /// Maximum number of inodes.
    pub inodes_max: u64,
    /// Pool bytes that the requester may count on even if all other sessions use their shares too. Based on storage
    /// node reports up to two seconds old.
    pub pool_share: u64,
}

impl VolumeUsage {
    /// Whether `bytes_max` and `bytes_free` describe a limit of the volume rather than the pool.
    pub fn is_limited(&self) -> bool {
        self.bytes_used.checked_add(self.bytes_free) == Some(self.bytes_max)
    }

    /// Whether `bytes_available` is bounded by the pool's space rather than by the volume's limit.
    pub fn shows_pool(&self) -> bool {
        !self.is_limited() || self.bytes_available < self.bytes_free
    }

    /// Whether no storage node is alive. A full pool still shows the disks' reserves as free.
    pub fn has_no_storage(&self) -> bool {
        self.bytes_free == 0 && !self.is_limited()
    }
}

/// Results of queries and mutations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Success, with no result.
    Done,
    /// An entry was found.
    Entry {
        /// The attributes of its inode.
        attributes: Attributes,
    },
    /// Attributes as they are after the operation.
    Attributes {
        attributes: Attributes,
    },
    /// Created, or found by a non-exclusive create.
    Created {
        /// The inode's attributes.
        attributes: Attributes,
        /// False if the entry already existed.
        new: bool,
        /// The inode inherited ACLs from its directory, so the client does not know its extended attributes.
        inherited: bool,
    },
    Removed {
        /// The inode that lost a name, as it is now; `links` 0 means that it is gone or an orphan.
        attributes: Attributes,
        /// The inode is kept because a session has it open.
        orphan: bool,
    },
    Renamed {
        /// The inode that moved.
        moved: Attributes,
        /// What was replaced (or exchanged), as it is now.
        replaced: Option<Attributes>,
        /// The replaced inode is kept because a session has it open.
        orphan: bool,
    },
    /// Entries.
    Directory {
        /// In order.
        entries: Vec<DirectoryEntry>,
        /// Nothing comes after the last one.
        end: bool,
        /// The directory's own parent, for `..`.
        parent: InodeId,
    },
    /// A symlink's target or an attribute's value.
    Bytes(Bytes),
    Names(Vec<Bytes>),
    /// Totals.
    Usage(VolumeUsage),
    /// The result of `SetLock`.
    Locked {
        /// If the lock was refused, the session that holds a conflicting one.
        in_the_way: Option<SessionId>,
        /// The owner already had locks in the range, so unlocking it would release more than this request granted.
        replaced: bool,
    },
    /// A conflicting lock, if there is one.
    Conflict(Option<HeldLock>),
    /// Not opened: another session has it open, and the file's policy does not allow both.
    OpenElsewhere {
        /// Which file.
        inode: InodeId,
        /// One of the sessions that have it open.
        holder: SessionId,
    },
    /// The asynchronous directory operations were applied.
    AsyncOps {
        /// The changes that failed, by position. Any entry indicates a fault, since they were guaranteed to succeed.
        refused: Vec<(u32, NamespaceError)>,
        /// The volume has a byte limit, so the session must reserve space for each file.
        limited: bool,
    },
    /// A range of inode numbers that is reserved for this session.
    Numbers {
        first: InodeId,
        /// How many.
        count: u32,
    },
    /// For any mutation: it was still waiting for another session at the requester's deadline. It was not applied, and
    /// never will be under this sequence number. The client may retry with a new one.
    Aborted,
    // ---- protocol level 2 ----
    /// Of `Acquire`, `Release`, `ListLeases` and `Revalidate`.
    Leases(Vec<InodeId>),
    /// A pause is over.
    Unpaused {
        /// The least `map_min` of the session's data requests from now on. An older map would write into the snapshot.
        map_min: holdfast_types::MapVersion,
    },
    /// The result of `Count`.
    Counted {
        /// The file's attributes.
        attributes: Attributes,
        /// Where its tail begins.
        tail: u64,
        /// Some of the used blocks near those that were asked for, so that the mount need not ask for them.
        nearby: Vec<ByteRange>,
        /// The first of the requested blocks that did not count before.
        added: Vec<ByteRange>,
    },
    /// The result of each part of a `CommitSizes`, in order.
    SizesCommitted(Vec<Result<Attributes, NamespaceError>>),
    /// Of `AwaitGrowth`.
    Grown(Growth),
    /// Of `Regain`.
    Regained(crate::replay::Regained),
    /// Of `Stage`.
    Staged {
        /// The generation to write to.
        generation: Generation,
    },
    /// Of `TakeTurn`: the session has the lease.
    Turn {
        /// The attributes of the directory or file.
        attributes: Attributes,
    },
    /// Of `Spent`.
    Allowed(crate::rates::Allowance),
    // ---- feature level 4 ----
    /// Of `RegainShared`.
    RegainedShared(crate::replay::Regained, Vec<LogEnd>),
    // ---- feature level 5 ----
    /// Of `RegainShared`, if the leader has recovered the lengths of some of the logs from storage. Each such log comes
    /// with that length, up to which it has the session's appends.
    RegainedRecovered(crate::replay::Regained, Vec<LogEnd>, Vec<(InodeId, u64)>),
    /// Of `AwaitChanges`.
    Changes(crate::changes::Changes),
    // ---- feature level 6 ----
    /// Of `TakeFile`.
    FileTaken {
        /// The file's attributes.
        attributes: Attributes,
        /// What the session has now.
        lease: crate::lease::FileLease,
        /// The pages that other sessions guard. They cannot add any before this lease ends.
        guarded: Vec<crate::chunk::ByteRange>,
    },
}

impl Outcome {
    /// All attributes in the outcome.
    pub fn attributes(&self) -> impl Iterator<Item = &Attributes> {
        let (one, other, entries): (_, _, &[DirectoryEntry]) = match self {
            Self::Entry { attributes }
            | Self::Attributes { attributes }
            | Self::Created { attributes, .. }
            | Self::Counted { attributes, .. }
            | Self::Turn { attributes }
            | Self::FileTaken { attributes, .. }
            | Self::Removed { attributes, .. } => (Some(attributes), None, &[]),
            Self::Renamed { moved, replaced, .. } => (Some(moved), replaced.as_ref(), &[]),
            Self::Directory { entries, .. } => (None, None, entries),
            Self::Done
            | Self::Bytes(_)
            | Self::Names(_)
            | Self::Usage(_)
            | Self::Locked { .. }
            | Self::OpenElsewhere { .. }
            | Self::AsyncOps { .. }
            | Self::Numbers { .. }
            | Self::Regained(_)
            | Self::RegainedShared(..)
            | Self::RegainedRecovered(..)
            | Self::Aborted
            | Self::Leases(_)
            | Self::Unpaused { .. }
            | Self::Grown(_)
            | Self::Changes(_)
            | Self::Allowed(_)
            | Self::SizesCommitted(_)
            | Self::Staged { .. }
            | Self::Conflict(_) => (None, None, &[]),
        };
        let committed = if let Self::SizesCommitted(results) = self { results.as_slice() } else { &[] };
        let listed = entries.iter().filter_map(|entry| entry.attributes.as_deref());
        one.into_iter().chain(other).chain(listed).chain(committed.iter().flatten())
    }

    /// The attributes in a query's outcome, for adjusting them.
    pub fn attributes_mut(&mut self) -> impl Iterator<Item = &mut Attributes> {
        let (one, entries): (_, &mut [DirectoryEntry]) = match self {
            Self::Entry { attributes } | Self::Attributes { attributes } => (Some(attributes), &mut []),
            Self::Directory { entries, .. } => (None, entries),
            _ => (None, &mut []),
        };
        one.into_iter().chain(entries.iter_mut().filter_map(|entry| entry.attributes.as_deref_mut()))
    }
}

//! The changes of a namespace. `touches.rs` says which inodes each one concerns.

use super::arguments::{NewNode, RenameMode, SetAttributes, Staged, XattrMode};
use crate::blocks::Count;
use crate::guard::Guard;
use crate::level::Feature;
use crate::lock::Lock;
use crate::open::Access;
use bytes::Bytes;
use holdfast_types::{FileName, Generation, InodeId, LogIndex, Timestamp};
use serde::{Deserialize, Serialize};

/// Maximum files in one `SetAccessTimes`. An estimate that keeps the messages few and each one quick to apply.
pub const ACCESS_TIMES_MAX: usize = 256;

/// When a file was last read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessTime {
    /// Which file.
    pub inode: InodeId,
    /// The time of the read.
    pub atime: Timestamp,
    /// The file's `ctime`, as the reader knew it.
    pub ctime: Timestamp,
}

/// A change to a namespace. Applied exactly once per `(session, sequence)`. The `strum` names are released metric labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Mutation {
    /// Creates an inode and its entry. Answer: `Created`.
    Create {
        /// Directory.
        parent: InodeId,
        name: FileName,
        /// The kind of inode.
        node: NewNode,
        /// Permission bits as asked for.
        mode: u16,
        /// The umask. Ignored if the directory has a default ACL, which then decides the permissions.
        umask: u16,
        /// Owner.
        uid: u32,
        /// Group; a set-group-id directory overrides it (and a new sub-directory inherits the bit).
        gid: u32,
        /// Fail with `Exists` instead of returning an existing entry. False only for `open(O_CREAT)` without `O_EXCL`.
        exclusive: bool,
        /// Also opens the new or existing file. Unless the session has the volume lease, this is recorded as by `Open`.
        open: Option<Access>,
    },
    /// Adds a hard link to an inode that is not a directory. Answer: `Attributes` of the inode.
    Link {
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The new name.
        name: FileName,
    },
    /// Removes an entry that is not a directory. Answer: `Removed`.
    Unlink {
        /// Directory.
        parent: InodeId,
        name: FileName,
        /// The inode that the client expects to remove, if this session has it open. It then stays as an orphan.
        open: Option<InodeId>,
    },
    /// Removes an empty directory. Answer: `Removed`.
    RemoveDirectory {
        /// Directory it is in.
        parent: InodeId,
        name: FileName,
    },
    /// Renames. Answer: `Renamed`.
    Rename {
        /// Old directory.
        from_parent: InodeId,
        /// Old name.
        from_name: FileName,
        /// New directory.
        to_parent: InodeId,
        /// New name.
        to_name: FileName,
        /// What to do with an existing target.
        mode: RenameMode,
        /// As in `Unlink`, of the target that is replaced.
        open: Option<InodeId>,
    },
    /// Changes attributes, truncates. Answer: `Attributes`.
    SetAttributes {
        inode: InodeId,
        /// What to change.
        set: SetAttributes,
    },
    /// Requests a size reservation up to `bound`. Waits while an ended session's bytes beyond `size`, or truncated
    /// bytes, are still being removed. Answer: `Attributes`.
    Reserve {
        inode: InodeId,
        /// The generation to be written. A mismatch is `Stale`.
        generation: Generation,
        /// The desired end of the reservation. Less is granted near the volume's limit.
        bound: u64,
        /// The required end. If the limit does not allow it, the answer is `Quota`.
        least: u64,
    },
    /// Commits a size: the data up to `size` is durable, and the file grows to at least that. Answer: `Attributes`.
    #[strum(serialize = "publish")]
    CommitSize {
        inode: InodeId,
        /// The generation that was written. If a truncation has started a new one, the size stays unchanged.
        generation: Generation,
        /// End of the durable bytes.
        size: u64,
        /// Time of the last write.
        mtime: Timestamp,
        /// Releases the session's size reservation: it has no unflushed write beyond `size`.
        release: bool,
        /// Clear the set-id bits, because an unprivileged process wrote.
        clear_set_ids: bool,
        /// The writes left a hole. For a file with a block map: their blocks are counted. A log entry of feature
        /// level 1 never sets it for a file that is `sparse` already, and the service then recounts the file.
        sparse: bool,
    },
    /// Records access times. Each applies only if it is later than the file's `atime` and the file's `ctime` is
    /// unchanged, so that an earlier read never overrides an explicitly set time. Answer: `Done`.
    SetAccessTimes {
        /// At most [`ACCESS_TIMES_MAX`].
        times: Vec<AccessTime>,
    },
    /// Records the session as an opener, so that an unlink elsewhere keeps the inode and the open policy is enforced.
    /// Not needed under the volume lease. Answer: `Attributes`, or `OpenElsewhere`.
    Open {
        inode: InodeId,
        /// The access mode. An existing open for writing is not downgraded.
        access: Access,
    },
    /// The session has closed its last handle and committed its size. Removes the opener and its size reservation, and
    /// purges an orphan without openers. Answer: `Done`.
    Close {
        inode: InodeId,
        /// Only the write handles are closed; read handles remain.
        keep_reading: bool,
    },
    /// Sets an extended attribute. Answer: `Done`.
    SetXattr {
        inode: InodeId,
        /// Which attribute (1 to 255 bytes, no NUL).
        name: Bytes,
        /// Value (at most 64 KiB).
        value: Bytes,
        /// Whether it must, or must not, exist.
        mode: XattrMode,
    },
    /// Removes an extended attribute. Answer: `Done`.
    RemoveXattr {
        inode: InodeId,
        /// Which attribute.
        name: Bytes,
    },
    /// Creates and opens an unnamed file (`O_TMPFILE`): an orphan that `Link` may name later. Answer: `Created`.
    CreateUnnamed {
        /// The directory whose set-group-id bit and default ACL apply.
        parent: InodeId,
        /// Permission bits as asked for.
        mode: u16,
        /// As in `Create`.
        umask: u16,
        /// Owner.
        uid: u32,
        /// Group, as in `Create`.
        gid: u32,
    },
    /// Sets or removes an ACL, and keeps the mode consistent with the access ACL. Answer: `Attributes`.
    SetAcl {
        inode: InodeId,
        /// Selects a directory's default ACL instead of the access ACL.
        default: bool,
        /// The ACL in Linux's attribute format; `None` removes it.
        value: Option<Bytes>,
        /// The caller may not keep the set-group-id bit.
        clear_set_group_id: bool,
    },
    /// Takes, converts or releases a lock, without waiting. As on Linux, a whole-file lock is lost if its conversion
    /// fails. Answer: `Locked`.
    SetLock {
        /// On which inode.
        inode: InodeId,
        lock: Lock,
    },
    /// Commits, in order, changes that the holder of write leases has already answered. Answer: `AsyncOps`.
    #[strum(serialize = "early")]
    AsyncOps {
        /// The session's number for the first change.
        first: u64,
        /// At most [`crate::async_ops::ASYNC_BATCH_MAX`].
        changes: Vec<AsyncOp>,
    },
    /// Requests inode numbers for asynchronous creates. Answer: `Numbers`, possibly with none.
    TakeNumbers {
        /// The maximum number wanted.
        count: u32,
    },
    /// `Release` of one delegation below feature level 2. It records no open, and brings no read lease. Answer: `Done`.
    ReturnDelegation {
        inode: InodeId,
        /// The index of the grant. A later delegation is unaffected.
        since: LogIndex,
    },
    // ---- feature level 2 ----
    /// Requests write leases. The leader grants those that conflict with nothing; it recalls no lease and never waits.
    /// Answer: `Leases`, the granted ones.
    Acquire {
        /// At most [`crate::lease::BATCH_MAX`].
        inodes: Vec<InodeId>,
    },
    /// Releases write leases and delegations, after the session has committed all that it buffered under them.
    /// Answer: `Leases`, those that may become read leases. [`crate::metadata::Answer::leased`] says which did.
    Release {
        /// At most [`crate::lease::BATCH_MAX`], each with the access mode to record if the session has it open.
        inodes: Vec<(InodeId, Option<Access>)>,
    },
    /// Changes which blocks of a file count as used. Answer: `Counted`.
    Count {
        /// Which file.
        inode: InodeId,
        /// The change.
        count: Box<Count>,
    },
    /// `SetAttributes` with a size, where the bytes that the file gains are a hole that costs nothing.
    Resize {
        /// Which file.
        inode: InodeId,
        /// What to change.
        set: SetAttributes,
        /// As in [`Count`].
        written: u64,
        /// The file does not grow as the mount knows it, so all blocks above the size are freed.
        is_cut: bool,
    },
    /// Several `CommitSize` in one commit. Each succeeds or fails by itself. Answer: `SizesCommitted`.
    #[strum(serialize = "publish_all")]
    CommitSizes {
        /// At most [`SIZE_COMMITS_MAX`].
        sizes: Vec<SizeCommit>,
    },
    // ---- feature level 3 ----
    /// Sets or clears the session's guard of a file. Setting one also records the session as an opener. Answer: `Done`,
    /// or `OpenElsewhere`.
    Guard {
        /// Which file.
        inode: InodeId,
        /// The guard from now on.
        guard: Option<Guard>,
        /// The program has started under a lease, so a writer that has come since is no reason to refuse.
        is_running: bool,
    },
    /// Requests the write leases for a replay, all or none. The leader recalls the read leases. Answer: `Regained`.
    Regain(Box<crate::replay::Regain>),
    /// Requests a generation in which the session may store content for these files before it commits their creates or
    /// truncations. The leader purges what is still uncommitted when the session ends. Answer: `Staged`.
    Stage {
        /// At most [`crate::async_ops::ASYNC_BATCH_MAX`].
        inodes: Vec<InodeId>,
    },
    /// Truncates a file to zero and gives it staged content. Releases the session's size reservation. Only as an
    /// asynchronous operation.
    Rewrite {
        /// Which file.
        inode: InodeId,
        /// The truncation.
        set: SetAttributes,
        /// The new content.
        content: Staged,
    },
    /// `RemoveDirectory`, where the caller has found a directory under the name. Fails with `Moved` if that directory
    /// now has another name: the caller's kernel would mark it as removed. Answer: `Removed`.
    RemoveFoundDirectory {
        /// Directory it is in.
        parent: InodeId,
        name: FileName,
        /// The directory that the caller has found.
        found: InodeId,
    },
    /// Requests a turn: the write lease of a directory, or the right to buffer appends to a file, although other
    /// sessions use it too. It waits for the sessions that asked earlier. Answer: `Turn`. Without a turn, it is that of
    /// `Reserve` for a file, and anything else for a directory.
    TakeTurn {
        /// Which directory or file.
        inode: InodeId,
        /// For a file: the reservation for the first appends. From feature level 4, `None` requests the whole file
        /// beside sessions that only read it, and is answered as for a directory.
        end: Option<crate::lease::Reservation>,
    },
    // ---- feature level 4 ----
    /// `Regain`, where other sessions may have added to the footprint's shared inodes. The lease of a log is a turn, for
    /// which it waits as `Reserve` does. Answer: `RegainedShared`.
    RegainShared(Box<crate::replay::Regain>, Box<crate::footprint::Footprint>),
    /// `CommitSize`, and if that succeeds, the session's last `Close` of the file. Answer: `Attributes`.
    CommitAndClose(SizeCommit),
    // ---- feature level 5 ----
    /// `Reserve`, for `O_APPEND` writes to a file without a lease. Unlike any other change, an append can make two
    /// sessions share the file. The leader logs it as a `Reserve`. Answer: `Attributes`.
    ReserveAppend {
        /// Which file.
        inode: InodeId,
        end: crate::lease::Reservation,
    },
    /// Has the leader fence the session for good if it is silent while another session changes the volume. Answer: `Done`.
    FenceStrictly,
    /// Says which files the session may overwrite. It waits for no lease. Answer: `Done`.
    Declare(crate::overwrites::Declaration),
    // ---- feature level 6 ----
    /// Requests a lease on a file, even if other mounts have it open, or a further use of the session's turn. It waits for the
    /// sessions that asked earlier. Answer: `FileTaken`, or anything else if the session has the volume lease.
    TakeFile {
        /// Which file.
        inode: InodeId,
        /// What the session needs.
        terms: crate::lease::TurnTerms,
    },
    /// Says that the session gives its kernel no page that another one guards. Such guards then no longer refuse its opens
    /// and locks. Answer: `Done`.
    HonorPageGuards,
}

/// Maximum files in one [`Mutation::CommitSizes`]. Estimated to apply in a few milliseconds.
pub const SIZE_COMMITS_MAX: usize = 256;

/// The fields of a [`Mutation::CommitSize`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizeCommit {
    pub inode: InodeId,
    /// The generation that was written.
    pub generation: Generation,
    /// End of the durable bytes.
    pub size: u64,
    /// Time of the last write.
    pub mtime: Timestamp,
    /// Releases the session's size reservation.
    pub release: bool,
    /// Clears the set-id bits.
    pub clear_set_ids: bool,
    /// The writes left a hole, or their blocks are counted.
    pub sparse: bool,
}

impl From<SizeCommit> for Mutation {
    fn from(SizeCommit { inode, generation, size, mtime, release, clear_set_ids, sparse }: SizeCommit) -> Self {
        Self::CommitSize { inode, generation, size, mtime, release, clear_set_ids, sparse }
    }
}

/// A change that the mount has already answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AsyncOp {
    /// The timestamp that the change sets.
    pub stamp: Timestamp,
    /// The new inode's number for a `Create`; otherwise 0.
    pub inode: InodeId,
    /// The change. A `Create` with `open` lets the session write the first [`crate::async_ops::BOUND_FIRST`] bytes.
    pub mutation: Mutation,
}

impl Mutation {
    /// The request for a reservation alone.
    pub fn reserve(inode: InodeId, end: crate::lease::Reservation) -> Self {
        Self::Reserve { inode, generation: end.generation, bound: end.bound, least: end.least }
    }

    /// Whether it changes nothing that others read, so that a read-only session may send it.
    pub fn is_harmless(&self) -> bool {
        matches!(
            self,
            Self::Open { .. }
                | Self::Close { .. }
                | Self::SetLock { .. }
                | Self::ReturnDelegation { .. }
                | Self::FenceStrictly
                | Self::HonorPageGuards
                | Self::Guard { guard: None | Some(Guard::Program), .. }
        )
    }

    /// The feature that the cluster must have for this mutation.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            Self::Create { node: NewNode::PlainFile, .. } => Some(Feature::HeldNames),
            Self::TakeFile { .. }
            | Self::HonorPageGuards
            | Self::Guard { guard: Some(Guard::Pages(_) | Guard::Overwrites), .. } => Some(Feature::FileTurns),
            Self::AsyncOps { changes, .. } => changes.iter().find_map(|change| change.mutation.feature()),
            _ => None,
        }
    }

    pub fn size_commits(&self) -> impl Iterator<Item = SizeCommit> + '_ {
        let (one, batch): (_, &[SizeCommit]) = match self {
            &Self::CommitSize { inode, generation, size, mtime, release, clear_set_ids, sparse } => {
                (Some(SizeCommit { inode, generation, size, mtime, release, clear_set_ids, sparse }), &[])
            }
            Self::CommitAndClose(size) => (Some(*size), &[]),
            Self::CommitSizes { sizes } => (None, sizes),
            _ => (None, &[]),
        };
        one.into_iter().chain(batch.iter().copied())
    }

    /// Whether it adds a hard link, or changes an extended attribute or an ACL.
    pub fn is_link_or_xattr(&self) -> bool {
        matches!(self, Self::Link { .. } | Self::SetXattr { .. } | Self::RemoveXattr { .. } | Self::SetAcl { .. })
    }

    /// The changes of names and attributes in it, as [`crate::rates::Resource::Changes`] counts them.
    pub fn changes(&self) -> u64 {
        match self {
            Self::AsyncOps { changes, .. } => changes.len() as u64,
            Self::Create { .. }
            | Self::CreateUnnamed { .. }
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::RemoveDirectory { .. }
            | Self::RemoveFoundDirectory { .. }
            | Self::Rename { .. }
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. } => 1,
            // Writes, `fallocate` and truncations can cause each other mutation, some of them several times.
            Self::SetAttributes { set, .. } => u64::from(set.size.is_none() && !set.only_clears_set_ids()),
            _ => 0,
        }
    }

    /// Whether it is a rename that leaves a whiteout.
    pub fn leaves_whiteout(&self) -> bool {
        matches!(self, Self::Rename { mode: RenameMode::Whiteout { .. }, .. })
    }
}

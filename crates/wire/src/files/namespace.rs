//! The wire types for files and directories: attributes, and the operations on a volume's namespace.
//!
//! Every mutation is applied exactly once per `(session, sequence)`. Every answer carries the index at which it holds.

use crate::blocks::Count;
use crate::chunk::ByteRange;
pub use crate::files::attributes::Attributes;
pub use crate::files::file_kind::FileKind;
use crate::growth::Growth;
use crate::guard::{Guard, Intent};
use crate::level::Feature;
use crate::lock::{HeldLock, Lock};
use crate::open::Access;
use bytes::Bytes;
use holdfast_types::{FileName, Generation, InodeId, LogIndex, SessionId, Timestamp};
use serde::{Deserialize, Serialize};

/// What to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewNode {
    /// An empty file.
    File,
    /// An empty directory.
    Directory,
    /// A symlink to this path (1 to 4095 bytes, no NUL).
    Symlink(Bytes),
    /// A pipe.
    Fifo,
    Socket,
    /// A character device of this number.
    CharDevice(u32),
    /// A block device of this number.
    BlockDevice(u32),
    // ---- feature level 3 ----
    /// A file with this content. Only in an asynchronous create.
    Written(Staged),
    // ---- feature level 6 ----
    /// An empty file whose name the mount does not hold, although the create is exclusive: the program has not asked for
    /// `O_EXCL`, but the kernel must check its permissions before it opens a file that exists. An asynchronous create
    /// knows that the name is free, and clears `exclusive` instead.
    PlainFile,
}

impl NewNode {
    /// The new inode's type.
    pub fn kind(&self) -> FileKind {
        match self {
            Self::File | Self::Written(_) | Self::PlainFile => FileKind::File,
            Self::Directory => FileKind::Directory,
            Self::Symlink(_) => FileKind::Symlink,
            Self::Fifo => FileKind::Fifo,
            Self::Socket => FileKind::Socket,
            Self::CharDevice(_) => FileKind::CharDevice,
            Self::BlockDevice(_) => FileKind::BlockDevice,
        }
    }

    /// Its device number, or 0 if it is no device.
    pub fn rdev(&self) -> u32 {
        if let Self::CharDevice(rdev) | Self::BlockDevice(rdev) = self { *rdev } else { 0 }
    }

    /// Its size, without any staged content.
    pub fn size(&self) -> u64 {
        if let Self::Symlink(target) = self { target.len() as u64 } else { 0 }
    }
}

/// A file's content that its session has stored before committing it. See [`crate::async_ops`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    /// The generation that [`Mutation::Stage`] has named.
    pub generation: Generation,
    /// The length of the content, which is durable.
    pub size: u64,
    /// The time of the last write. `None`: the file keeps its time.
    pub mtime: Option<Timestamp>,
}

impl Staged {
    /// Adds the content to the attributes of an empty file.
    pub fn show(&self, file: &mut Attributes) {
        file.generation = self.generation;
        file.size = self.size;
        if let Some(mtime) = self.mtime {
            file.mtime = mtime;
            file.ctime = file.ctime.max(mtime);
        }
    }
}

/// How a time is to be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// To the time of the operation, which the leader chooses.
    Now,
    /// To this time.
    At(Timestamp),
}

/// The attributes to change; `None` leaves one unchanged.
///
/// Where `chown(2)` and `truncate(2)` require it, the *client* sets `clear_set_ids`. The service then clears
/// set-user-id, and set-group-id if the file is group-executable, in the same command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttributes {
    /// New permission bits (07777), perhaps with [`ONLY_CLEARS_SET_IDS`].
    pub mode: Option<u16>,
    /// New owner.
    pub uid: Option<u32>,
    /// New group.
    pub gid: Option<u32>,
    /// New size: 0 starts a new generation; less than before sets `trim_from`; more adds zeros.
    pub size: Option<u64>,
    /// New access time.
    pub atime: Option<SetTime>,
    /// New modification time.
    pub mtime: Option<SetTime>,
    /// Clear set-id bits.
    pub clear_set_ids: bool,
}

/// As the `mtime` of a size commit: the session has written nothing since its last commit, so the file keeps its time,
/// which another host may have set. Linux never gives a file this time.
pub const MTIME_UNCHANGED: Timestamp = Timestamp { seconds: i64::MIN, nanos: 1 };

/// A flag in [`SetAttributes::mode`]: both set-id bits are cleared from the file's current mode, and the rest stays.
/// The other bits are the expected result.
pub const ONLY_CLEARS_SET_IDS: u16 = 0x8000;

impl SetAttributes {
    /// Whether the mode is relative: see [`ONLY_CLEARS_SET_IDS`].
    pub fn only_clears_set_ids(&self) -> bool {
        self.mode.is_some_and(|mode| mode & ONLY_CLEARS_SET_IDS != 0)
    }

    /// The mode that this gives a file whose mode is `current`, if it sets one.
    pub fn mode_from(&self, current: u16) -> Option<u16> {
        self.mode.map(|mode| if self.only_clears_set_ids() { current & 0o1777 } else { mode & 0o7777 })
    }
}

/// The mode after a write or a change of owner: without set-user-id, and without set-group-id if the file is
/// group-executable (Linux: `notify_change`).
pub fn without_set_ids(mode: u16) -> u16 {
    let set_group_id = if mode & 0o0010 != 0 { 0o2000 } else { 0 };
    mode & !(0o4000 | set_group_id)
}

/// Flags of `renameat2(2)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace what is at the target.
    Replace,
    /// `RENAME_NOREPLACE`.
    NoReplace,
    /// `RENAME_EXCHANGE`.
    Exchange,
    /// `RENAME_WHITEOUT`: leaves a character device 0:0 with mode 0 under the old name.
    Whiteout {
        /// False with `RENAME_NOREPLACE`.
        replace: bool,
        /// The whiteout's owner.
        uid: u32,
        /// Its group; a set-group-id directory overrides it.
        gid: u32,
    },
    /// `Replace`, where the caller has found this directory at the target. Fails as
    /// [`Mutation::RemoveFoundDirectory`] does.
    ReplaceFound(InodeId),
}

impl RenameMode {
    /// Whether a target that exists is an error.
    pub fn refuses_target(self) -> bool {
        matches!(self, Self::NoReplace | Self::Whiteout { replace: false, .. })
    }
}

/// Flags of `setxattr(2)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// `XATTR_CREATE`.
    Create,
    /// `XATTR_REPLACE`.
    Replace,
}

/// Read operations on a namespace; answered from a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Query {
    /// One entry. Answer: `Entry`.
    Lookup {
        /// Directory.
        parent: InodeId,
        name: FileName,
    },
    /// Attributes. Answer: `Attributes`.
    GetAttributes { inode: InodeId },
    /// Entries after a position, in stable order. Answer: `Directory`.
    ReadDirectory {
        /// Directory.
        inode: InodeId,
        /// 0 to start, or the `cookie` of the entry to continue after.
        after: u64,
        /// Maximum number of entries (1 to 10,000).
        limit: u32,
        /// With the attributes of each (`readdirplus`).
        plus: bool,
    },
    /// Target of a symlink. Answer: `Bytes`.
    ReadLink {
        /// The symlink.
        inode: InodeId,
    },
    /// Value of an extended attribute. Answer: `Bytes`.
    GetXattr {
        inode: InodeId,
        /// Which attribute.
        name: Bytes,
    },
    /// Names of extended attributes. Answer: `Names`.
    ListXattrs { inode: InodeId },
    /// Totals of the volume, for `statfs(2)`. Answer: `VolumeUsage`.
    StatVolume,
    /// Waits until `trim_from` of an inode is clear. Answer: `Attributes`.
    AwaitTrim { inode: InodeId },
    /// Waits until no other session blocks opening a file. Grants nothing: the open may still be refused. Answer:
    /// `Done`, or `Busy` once the policy's wait is over and every blocking session has since shown that it is alive.
    AwaitOpen {
        inode: InodeId,
        /// The access mode.
        access: Access,
        /// How long the requester has already waited, in milliseconds.
        waited_ms: u32,
    },
    /// Finds another owner's lock that conflicts with this one. Answer: `Conflict`.
    TestLock {
        /// On which inode.
        inode: InodeId,
        lock: Lock,
    },
    /// Waits until no lock conflicts with this one. Does not grant it. Answer: `Done`, or `Deadlock`.
    AwaitLock {
        /// On which inode.
        inode: InodeId,
        lock: Lock,
    },
    // ---- protocol level 2 ----
    /// Lists the session's write leases, for a worker that takes over from another. Answer: `Leases`.
    ListLeases,
    /// Tells the leader that the session has done what `Event::RecordLocks` asks for. Answer: `Done`.
    LocksRecorded {
        /// The event's number.
        number: u64,
    },
    /// Tells the leader that the session has done what `Event::Flush` asks for. Answer: `Done`.
    Flushed {
        /// The event's number.
        number: u64,
    },
    /// Tells the leader that the session has done what `Event::Pause` asks for, and waits until that pause is over.
    /// The session must change nothing until it has the answer, `Unpaused`, from this leader or a later one.
    Paused {
        /// The event's number.
        number: u64,
    },
    // ---- feature level 3 ----
    /// `AwaitOpen` for anything that a policy or a guard can refuse. Answer: `Done`, `Busy` or `TextBusy`.
    AwaitAccess {
        inode: InodeId,
        /// What was refused.
        intent: Intent,
        /// How long the requester has already waited, in milliseconds.
        waited_ms: u32,
    },
    /// Waits until another session changes the size of a file that this one has open, or until the deadline. Needs
    /// feature level 3. Answer: `Grown`.
    AwaitGrowth {
        /// The session's kernel has the sizes that were announced up to this index.
        seen: LogIndex,
    },
    /// Charges the volume's rate limits. Answer: `Allowed`.
    Spent(crate::rates::Spent),
    // ---- feature level 4 ----
    /// Finds the files that no session can have written since their leases ended, and leases their data again.
    /// Answer: `Leases`, with those files.
    Revalidate {
        /// At most [`crate::lease::BATCH_MAX`], each with an index at which this session had a lease on its data.
        files: Vec<(InodeId, LogIndex)>,
    },
    // ---- feature level 5 ----
    /// `GetAttributes`, before the session changes a file's bytes without a lease. It waits until each other session that
    /// holds the file has answered, or is fenced. Answer: `Attributes`.
    Take {
        /// Which file.
        inode: InodeId,
    },
    /// `GetAttributes`, before a read that starts again because its file was cut meanwhile. The grant of a turn looks like
    /// a cut, so the leader grants none for a while. Answer: `Attributes`.
    Reread {
        /// Which file.
        inode: InodeId,
    },
    /// Subscribes to the volume's changes, and waits for the next ones or until the deadline. Answer: `Changes`.
    AwaitChanges {
        /// The session has dealt with the changes up to here. `None` asks only for the current position.
        after: Option<crate::changes::Cursor>,
    },
    /// Does what `Event::Watched` asks for. Answer: `Done`.
    ReportWrites(crate::changes::WriteReport),
    /// Reads without a lease. Answer: that of the ordinary query.
    Peek(crate::changes::Peek),
    // ---- feature level 6 ----
    /// `AwaitChanges`, without the changes that are known to concern none of some inodes, nor a name in them.
    AwaitChangesOf {
        /// The session has dealt with the changes up to here.
        after: crate::changes::Cursor,
        /// The inodes. Without any, the answer has only the position and whether there is a gap.
        interest: crate::changes::Interest,
    },
}

impl crate::changes::Peek {
    /// The ordinary query that reads the same.
    pub fn query(&self) -> Query {
        match self.clone() {
            Self::Lookup(crate::changes::Name { parent, name }) => Query::Lookup { parent, name },
            Self::Attributes(inode) | Self::Settled(inode) | Self::Closed(inode) => Query::GetAttributes { inode },
            Self::Listing { directory, after, limit } => {
                Query::ReadDirectory { inode: directory, after, limit, plus: true }
            }
            Self::Entries { directory, after, limit, .. } => {
                Query::ReadDirectory { inode: directory, after, limit, plus: false }
            }
        }
    }
}

impl Query {
    /// The inode that the query reads, or `None` if it reads only the volume or the session.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Lookup { parent: inode, .. }
            | Self::GetAttributes { inode }
            | Self::Take { inode }
            | Self::Reread { inode }
            | Self::ReadDirectory { inode, .. }
            | Self::ReadLink { inode }
            | Self::GetXattr { inode, .. }
            | Self::ListXattrs { inode }
            | Self::AwaitTrim { inode }
            | Self::AwaitOpen { inode, .. }
            | Self::AwaitAccess { inode, .. }
            | Self::TestLock { inode, .. }
            | Self::AwaitLock { inode, .. } => Some(*inode),
            Self::Peek(peek) => peek.query().inode(),
            Self::StatVolume
            | Self::AwaitGrowth { .. }
            | Self::AwaitChanges { .. }
            | Self::AwaitChangesOf { .. }
            | Self::ReportWrites(_)
            | Self::Spent(_)
            | Self::Revalidate { .. }
            | Self::ListLeases
            | Self::LocksRecorded { .. }
            | Self::Flushed { .. }
            | Self::Paused { .. } => None,
        }
    }
}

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
        /// The writes left a hole. For a file with a block map: their blocks are counted. Release 0.1.0 never sets
        /// it for a file that is `sparse` already, and the service then recounts the file.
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
    /// Requests a lease on a file, whoever else has it open, or a further use of the session's turn. It waits for the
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

    /// Whether it is a rename that leaves a whiteout, which release 0.1.0 cannot decode.
    pub fn leaves_whiteout(&self) -> bool {
        matches!(self, Self::Rename { mode: RenameMode::Whiteout { .. }, .. })
    }
}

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

/// Why the namespace refuses; each has one errno, chosen in `fuse-client/src/errno.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NamespaceError {
    /// ENOENT
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("file exists")]
    Exists,
    /// ENOTDIR
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL: a directory moved into itself, a wrong kind of inode, a bad argument.
    #[error("invalid argument")]
    Invalid,
    /// EPERM: a hard link to a directory.
    #[error("operation not permitted")]
    NotPermitted,
    /// EMLINK
    #[error("too many links")]
    TooManyLinks,
    /// EFBIG
    #[error("file too large")]
    TooLarge,
    /// ENODATA: no such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// ENOSPC
    #[error("no space left")]
    NoSpace,
    /// EDQUOT
    #[error("quota exceeded")]
    Quota,
    /// ENAMETOOLONG
    #[error("name too long")]
    NameTooLong,
    /// EROFS: the session is read-only.
    #[error("read-only session")]
    ReadOnly,
    /// ESTALE: the inode is gone, or its content was replaced.
    #[error("stale inode or content")]
    Stale,
    /// EDEADLK: waiting for this lock would deadlock.
    #[error("the lock would cause a deadlock")]
    Deadlock,
    /// ENOLCK
    #[error("too many locks")]
    TooManyLocks,
    /// EBUSY: open on another host, where the file's policy does not allow both.
    #[error("open on another host")]
    Busy,
    // ---- feature level 3 ----
    /// ETXTBSY: one host would write to a program that another runs. Only `AwaitAccess` is answered with it.
    #[error("in use as a program")]
    TextBusy,
    /// ESTALE: the directory that a removal has found now has another name.
    #[error("moved meanwhile")]
    Moved,
}

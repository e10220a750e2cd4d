//! The calls of a file system, and their replies.
//!
//! The caller has checked permissions. Every call waits until the session is attached. A namespace change is durable
//! when it is answered, or under a write lease after the next [`Call::Fsync`] ([`holdfast_wire::async_ops`]).

use bytes::{Bytes, BytesMut};
use holdfast_types::{FileName, InodeId, SessionId, Timestamp};
use holdfast_wire::lock::{HeldLock, Lock};
use holdfast_wire::namespace::{
    Attributes, DirectoryEntry, NewNode, RenameMode, SetAttributes, VolumeUsage, XattrMode,
};
use holdfast_wire::open::Access;
use holdfast_wire::volume::VolumeRecord;
use serde::{Deserialize, Serialize};

/// Names a call, chosen by the caller; unique among the calls not yet completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// On whose behalf the mount syncs a file or changes a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Caller {
    /// Its own. No reply is due, as if a caller had given up.
    Mount,
    Call(CallId),
}

impl Caller {
    pub fn call(self) -> Option<CallId> {
        match self {
            Self::Mount => None,
            Self::Call(id) => Some(id),
        }
    }
}

impl From<CallId> for Caller {
    fn from(id: CallId) -> Self {
        Self::Call(id)
    }
}

/// Names an open file of this client. Never reused within a client's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HandleId(pub u64);

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenMode {
    /// `O_WRONLY` or `O_RDWR`. It counts for the open policy ([`holdfast_wire::open`]).
    pub write: bool,
    /// `O_APPEND`: every write goes to the end as it is when the write is made.
    pub append: bool,
    /// `O_SYNC` or `O_DSYNC`: every write is durable before it is answered.
    pub durable: Durability,
    /// `O_NOATIME`: reads leave the access time alone. Not part of the record that the next worker gets.
    #[serde(skip)]
    pub keep_atime: bool,
    /// `O_CREAT` without `O_EXCL`: a new file is no lock. Not part of that record either.
    #[serde(skip)]
    pub may_exist: bool,
}

impl OpenMode {
    /// What the file is opened for.
    pub fn access(&self) -> Access {
        if self.write { Access::Write } else { Access::Read }
    }
}

/// A handle that stays open across workers or sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reopened {
    pub handle: HandleId,
    /// Its file.
    pub inode: InodeId,
    /// How it was opened.
    pub mode: OpenMode,
}

/// What must be durable before a write is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Durability {
    /// Nothing: within the write-back delay it will be.
    #[default]
    Buffered,
    /// The bytes and a size that covers them (`O_DSYNC`).
    Data,
    /// Those and the times (`O_SYNC`).
    Full,
}

/// What `fallocate(2)` is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroMode {
    /// The range reads as zeros; the size stays; its whole blocks no longer count (`PUNCH_HOLE`).
    KeepSize,
    /// The range reads as zeros; the size stays, and so does the count of blocks (`ZERO_RANGE|KEEP_SIZE`).
    Clear,
    /// The range reads as zeros; the size grows to its end if it was less (`ZERO_RANGE`).
    Extend,
}

/// What lseek(2) looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seek {
    /// The first byte that is in no hole (`SEEK_DATA`).
    Data,
    /// The first hole; the end of the file is one (`SEEK_HOLE`).
    Hole,
}

/// One operation.
#[derive(Clone, Debug, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Call {
    /// Waits until the session is attached. Reply: `Mounted`.
    Mount,
    /// An entry. Reply: `Attributes`; `.` and `..` are the caller's business. Error: `NotFound`, which may be cached
    /// likewise.
    Lookup {
        /// Directory.
        parent: InodeId,
        name: FileName,
    },
    /// Attributes, with the size and times of writes that are still buffered. Reply: `Attributes`.
    GetAttributes { inode: InodeId },
    /// Changes attributes; `size` truncates or extends. Reply: `Attributes`.
    SetAttributes {
        inode: InodeId,
        /// What to change.
        set: SetAttributes,
    },
    /// Creates an inode of any kind and its name. Reply: `Created`.
    Create {
        /// Directory.
        parent: InodeId,
        name: FileName,
        /// What.
        node: NewNode,
        /// Permission bits as asked for.
        mode: u16,
        /// Bits that are taken from them, unless the directory has a default access list.
        umask: u16,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// An existing entry is an error (everything but `open(O_CREAT)` without `O_EXCL`).
        exclusive: bool,
        /// Open the file too.
        open: Option<OpenMode>,
    },
    /// Creates a file without a name and opens it (`O_TMPFILE`); `Link` may give it one. Reply: `Created`.
    CreateUnnamed {
        /// Directory whose set-group-id bit and default access list count.
        parent: InodeId,
        /// Permission bits as asked for.
        mode: u16,
        /// As in `Create`.
        umask: u16,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// How it is opened.
        open: OpenMode,
    },
    /// One more name. Reply: `Attributes` of the inode.
    Link {
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The new name.
        name: FileName,
    },
    /// Removes a name that is not a directory's. An inode open here stays usable. Reply: `Done`.
    Unlink {
        /// Directory.
        parent: InodeId,
        name: FileName,
    },
    /// Removes an empty directory. Reply: `Done`.
    RemoveDirectory {
        /// Directory it is in.
        parent: InodeId,
        name: FileName,
        /// The directory that the caller has found there. The call fails with `Moved` if that one now has another
        /// name. `RenameMode::ReplaceFound` does the same for a rename.
        found: Option<InodeId>,
    },
    /// Renames. A replaced inode that is open here stays usable. Reply: `Done`.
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
    },
    /// Target of a symlink. Reply: `Bytes`.
    ReadLink {
        /// The symlink.
        inode: InodeId,
    },
    /// Opens a file. `O_TRUNC` is a separate `SetAttributes`. If the open policy conflicts with another host's open,
    /// the call waits until a silent host is fenced, or as long as the policy says, and then fails with `Busy`. Reply:
    /// `Opened`.
    Open {
        /// Which file.
        inode: InodeId,
        /// How.
        mode: OpenMode,
    },
    /// A process is about to run the file. Until the handle is released, other hosts cannot write to it. Fails with
    /// `TextBusy` if one has it open for writing. Reply: `Done`.
    Execute {
        /// A handle for reading.
        handle: HandleId,
    },
    /// The `Write` that follows cleans pages of a shared mapping. Reply: `Done`, at once.
    MappedStore {
        /// The file.
        inode: InodeId,
        /// First byte.
        offset: u64,
        /// Bytes.
        length: u32,
        /// The processes that are known to have opened it for mapping, numbered as in their locks.
        processes: Vec<u32>,
    },
    /// The kernel has done what [`crate::Notice::WriteBackMappings`] asked for. Reply: `Done`, at once.
    MappingsWrittenBack {
        /// The file.
        inode: InodeId,
    },
    /// The kernel has done what [`crate::Notice::HandOver`] asked for. Reply: `Done`, at once.
    HandedOver {
        /// The file.
        inode: InodeId,
        /// As in the notice.
        number: u64,
        /// Requests wait for the file's next lease.
        has_waiters: bool,
    },
    /// Waits for a lease under which the handle's file can be changed. Reply: `Position`, with the file's length if
    /// another host may have resized it while it was in use here.
    ForeignEnd {
        /// A handle that may write.
        handle: HandleId,
    },
    /// Waits until no other host guards these pages of the handle's file. Fails with `Busy` after the file's wait. Reply:
    /// `Done`.
    AwaitPages {
        /// Any handle.
        handle: HandleId,
        /// The bytes of whole pages.
        pages: holdfast_wire::chunk::ByteRange,
    },
    /// The last descriptor of a handle is closed. Buffered bytes are not flushed by it. Reply: `Done`, on the spot.
    Release {
        /// The handle; not usable afterwards.
        handle: HandleId,
    },
    /// `close(2)` of one descriptor: reports, once, an error that was found since. Does not flush. Reply: `Done`.
    Flush { handle: HandleId },
    /// Reads. Reply: `Data`, shorter than asked only at the end of the file.
    Read {
        handle: HandleId,
        /// First byte.
        offset: u64,
        /// Bytes wanted.
        length: u32,
        /// The kernel keeps no page of the answer, so the read needs no turn.
        is_direct: bool,
    },
    /// Sets the access time for a read that the kernel cache has answered. Reply: `Done`, at once.
    MarkRead { handle: HandleId },
    /// Writes all the bytes, at `offset` or (`OpenMode::append`) at the end. Large buffers are kept, not copied. Under
    /// a lease it is answered from the buffer, unless that is full or the handle is durable. Otherwise the bytes are
    /// durable and the size is committed first. Reply: `Written`.
    Write {
        handle: HandleId,
        /// First byte; ignored with `append`.
        offset: u64,
        data: Bytes,
        /// The writer lacks the privilege to keep set-id bits.
        clear_set_ids: bool,
        /// The kernel is writing back pages, so the program's call has returned.
        from_cache: bool,
        /// The program uses `O_DIRECT`, so an overwrite may run beside those of other hosts.
        is_direct: bool,
    },
    /// Sets the time of an open file's last write ([`crate::Config::kernel_write_back`]), to be committed with its size.
    /// Reply: `Done`, at once.
    SetWriteTime {
        /// The file.
        inode: InodeId,
        /// When.
        mtime: Timestamp,
    },
    /// Makes all earlier writes to the file durable, with its size and, unless `data_only`, its times. All earlier
    /// namespace changes of the mount become durable too. Reply: `Done`.
    Fsync {
        inode: InodeId,
        /// The open file that asks, if any. It is told of a lost write even if another handle was told first.
        handle: Option<HandleId>,
        /// `fdatasync(2)`.
        data_only: bool,
    },
    /// As `Fsync`, of every file. It also reports, once, acknowledged writes that were lost before it. Reply: `Done`.
    SyncAll,
    /// Makes a range read as zeros. Reply: `Done`.
    Zero {
        handle: HandleId,
        /// First byte.
        offset: u64,
        /// Bytes.
        length: u64,
        /// What becomes of the size.
        mode: ZeroMode,
    },
    /// Preallocates a range, so that neither the volume's limit nor a full pool refuses writes to it. The size
    /// and the content stay. Reply: `Done`.
    Allocate {
        handle: HandleId,
        /// First byte.
        offset: u64,
        /// Bytes.
        length: u64,
    },
    /// Has the storage nodes copy the start of a range to the end of a file without holes. Reply: `Written`, once that
    /// many bytes are durable and the size is committed. Or `Done`: the caller must read and write them itself.
    Copy {
        /// The handle to read.
        source: HandleId,
        /// First byte to read.
        source_offset: u64,
        /// The handle to write. The caller has cleared the file's set-id bits.
        handle: HandleId,
        /// First byte to write.
        offset: u64,
        /// Bytes wanted.
        length: u64,
    },
    /// Finds the first byte of data, or the first hole, at or after a position. A hole consists of whole blocks that
    /// were never written or were zeroed. Reply: `Position`.
    Seek {
        handle: HandleId,
        /// Where to begin.
        offset: u64,
        /// What to look for.
        seek: Seek,
    },
    /// Entries after a position. Reply: `Directory`.
    ReadDirectory {
        /// Directory.
        inode: InodeId,
        /// 0, or the `cookie` of an entry seen before. The caller supplies `.` and `..` (cookies 1 and 2).
        after: u64,
        /// Entries wanted at the most.
        limit: u32,
        /// With attributes.
        plus: bool,
    },
    /// Value of an extended attribute. Reply: `Bytes`.
    GetXattr {
        inode: InodeId,
        /// Which.
        name: Bytes,
    },
    /// Names of extended attributes. Reply: `Names`.
    ListXattrs { inode: InodeId },
    /// Sets an extended attribute. Reply: `Done`.
    SetXattr {
        inode: InodeId,
        /// Which.
        name: Bytes,
        value: Bytes,
        /// Whether it must, or must not, exist.
        mode: XattrMode,
    },
    /// Removes an extended attribute. Reply: `Done`.
    RemoveXattr {
        inode: InodeId,
        /// Which.
        name: Bytes,
    },
    /// Sets an access control list, or removes it. Reply: `Done`.
    SetAcl {
        inode: InodeId,
        /// A directory's default list, not the access list.
        default: bool,
        /// The bytes of Linux's attribute.
        value: Option<Bytes>,
        /// The caller may not keep the set-group-id bit.
        clear_set_group_id: bool,
    },
    /// Sets, changes or releases an advisory lock. Reply: `Locked`.
    SetLock {
        /// On which file.
        inode: InodeId,
        lock: Lock,
        /// Do not answer before it is granted. (Error: `Deadlock`, if that could never be.)
        wait: bool,
    },
    /// Finds a conflicting lock. Reply: `Conflict`.
    TestLock {
        /// On which file.
        inode: InodeId,
        lock: Lock,
    },
    /// Totals, for `statfs(2)`. Reply: `Usage`.
    StatVolume,
    /// Flushes everything, then ends the session. Later calls fail with `SessionOver`. Reply: `Done`.
    Unmount,
    /// Reads without a lease, so other hosts' buffered changes may be missing. Reply: `Attributes`
    /// or `Directory`.
    Peek(holdfast_wire::changes::Peek),
}

impl Call {
    /// A read whose answer the kernel may keep.
    pub fn read(handle: HandleId, offset: u64, length: u32) -> Self {
        Self::Read { handle, offset, length, is_direct: false }
    }

    /// A privileged program's write, without `O_DIRECT`.
    pub fn write(handle: HandleId, offset: u64, data: Bytes) -> Self {
        Self::Write { handle, offset, data, clear_set_ids: false, from_cache: false, is_direct: false }
    }

    /// The directory in which it makes a name that the mount then holds. See [`Mutation::held_entry`].
    ///
    /// [`Mutation::held_entry`]: holdfast_wire::namespace::Mutation::held_entry
    pub(crate) fn holds_name_in(&self) -> Option<InodeId> {
        match *self {
            Self::Create { parent, exclusive: true, open, .. } if !open.is_some_and(|mode| mode.may_exist) => {
                Some(parent)
            }
            Self::Link { parent, .. } => Some(parent),
            Self::Rename { to_parent, mode, .. } if mode.refuses_target() => Some(to_parent),
            _ => None,
        }
    }

    /// Whether it changes data, names or attributes, so that it waits while a snapshot is taken.
    pub fn is_change(&self) -> bool {
        match self {
            Self::SetAttributes { .. }
            | Self::Create { .. }
            | Self::CreateUnnamed { .. }
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::RemoveDirectory { .. }
            | Self::Rename { .. }
            | Self::Write { .. }
            | Self::SetWriteTime { .. }
            | Self::Zero { .. }
            | Self::Allocate { .. }
            | Self::Copy { .. }
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. } => true,
            Self::Mount
            | Self::Lookup { .. }
            | Self::GetAttributes { .. }
            | Self::ReadLink { .. }
            | Self::Open { .. }
            | Self::Execute { .. }
            | Self::MappedStore { .. }
            | Self::MappingsWrittenBack { .. }
            | Self::HandedOver { .. }
            | Self::ForeignEnd { .. }
            | Self::AwaitPages { .. }
            | Self::Release { .. }
            | Self::Flush { .. }
            | Self::Read { .. }
            | Self::MarkRead { .. }
            | Self::Fsync { .. }
            | Self::SyncAll
            | Self::Seek { .. }
            | Self::ReadDirectory { .. }
            | Self::GetXattr { .. }
            | Self::ListXattrs { .. }
            | Self::SetLock { .. }
            | Self::TestLock { .. }
            | Self::StatVolume
            | Self::Peek(_)
            | Self::Unmount => false,
        }
    }
}

/// In place of the process in an unlock that a `close` implies.
pub const CLOSING_PID: u32 = u32::MAX - 1;

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Nothing to say.
    Done,
    /// The session is attached.
    Mounted {
        volume: VolumeRecord,
        session: SessionId,
        root: Attributes,
    },
    Attributes(Attributes),
    /// A name was removed or moved. If that purged an inode, these are its last attributes: the kernel may still use it
    /// as a working directory or an open pipe.
    Removed(Option<Box<Attributes>>),
    /// Created, or found by a call that is not exclusive.
    Created {
        attributes: Attributes,
        /// False: it was there before.
        new: bool,
        /// Handle, if opening was asked for and it is a file.
        handle: Option<HandleId>,
    },
    Opened {
        handle: HandleId,
        /// Attributes at that time.
        attributes: Attributes,
        /// The kernel's pages under a [`crate::PageLease`] are still valid.
        keep_cache: bool,
    },
    /// Bytes of a file.
    Data(Data),
    /// All were written.
    Written {
        /// Where the first byte went.
        offset: u64,
        /// How many.
        length: u32,
    },
    /// What was looked for is here; none: the position is at or beyond the end, or no data follows (ENXIO).
    Position(Option<u64>),
    /// Entries.
    Directory {
        /// In order of their cookies.
        entries: Vec<DirectoryEntry>,
        /// Nothing comes after the last one.
        end: bool,
        /// The directory's own parent, for `..`.
        parent: InodeId,
    },
    /// A target or a value.
    Bytes(Bytes),
    Names(Vec<Bytes>),
    /// Totals.
    Usage(VolumeUsage),
    /// Whether a lock was granted; false: another owner's is in the way.
    Locked {
        /// It was.
        granted: bool,
    },
    /// A lock that is in the way.
    Conflict(Option<HeldLock>),
}

/// Bytes that were read, in consecutive pieces as they lay in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Data {
    /// The pieces, in order.
    pub pieces: Vec<Bytes>,
}

impl Data {
    /// Bytes in all.
    pub fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.pieces.iter().all(Bytes::is_empty)
    }

    /// The bytes in one run: copies only when there is more than one piece.
    pub fn into_bytes(self) -> Bytes {
        if self.pieces.len() <= 1 {
            return self.pieces.into_iter().next().unwrap_or_default();
        }
        let mut whole = BytesMut::with_capacity(self.len());
        for piece in &self.pieces {
            whole.extend_from_slice(piece);
        }
        whole.freeze()
    }
}

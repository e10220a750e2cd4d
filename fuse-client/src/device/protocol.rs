//! FUSE requests, and the parts of replies, as plain values.
//!
//! The file system (`fs`) uses only these types, so it can be tested without FUSE and is independent of the transport.
//!
//! Invariants:
//! * Names are raw bytes without the trailing NUL. The file system validates them.
//! * Every operation except `Forget`, `BatchForget` and `Interrupt` gets exactly one reply.

use bytes::Bytes;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::lock::Lock;
use holdfast_wire::namespace::{Attributes, FileKind, SetTime};
use std::time::Duration;

/// The thread behind a request. All zero for the kernel's own requests, such as write-back of mapped pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Thread id, in the namespace of the mount's owner; 0 if it has none there.
    pub pid: u32,
}

impl Caller {
    /// The user and group of a request that creates no inode, once the mount allows id mappings (Linux 6.12).
    pub const UNKNOWN_ID: u32 = u32::MAX;
}

/// A request from the kernel.
#[derive(Debug)]
pub struct Request<'a> {
    /// The request id, which the reply repeats.
    pub unique: u64,
    /// The target inode; for an operation on a name, the directory.
    pub inode: InodeId,
    /// The calling thread.
    pub caller: Caller,
    /// The operation and its arguments.
    pub operation: Operation<'a>,
}

/// New attributes that `chmod`, `chown`, `utimensat` and `truncate` ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewAttributes {
    /// Mode; bits above 07777 carry the kind and are ignored.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size in bytes.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// The kernel's own change time, which it sends with a write-back cache. No call can set it.
    pub ctime: Option<holdfast_types::Timestamp>,
    /// The handle, if the call used an open file (`ftruncate`).
    pub handle: Option<u64>,
    /// The caller lacks the privilege to keep set-id bits when the size changes.
    pub kill_set_ids: bool,
}

/// An operation and its arguments. Flags are those of the system calls (`O_*`, `RENAME_*`, `XATTR_*`, `FALLOC_FL_*`).
#[derive(Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Operation<'a> {
    Lookup {
        name: &'a [u8],
    },
    Forget {
        count: u64,
    },
    BatchForget(Vec<(InodeId, u64)>),
    GetAttributes {
        handle: Option<u64>,
    },
    SetAttributes(NewAttributes),
    ReadLink,
    Symlink {
        name: &'a [u8],
        target: &'a [u8],
    },
    MakeNode {
        name: &'a [u8],
        mode: u32,
        umask: u32,
        rdev: u32,
    },
    MakeDirectory {
        name: &'a [u8],
        mode: u32,
        umask: u32,
    },
    Unlink {
        name: &'a [u8],
    },
    RemoveDirectory {
        name: &'a [u8],
    },
    Rename {
        name: &'a [u8],
        to_parent: InodeId,
        to_name: &'a [u8],
        flags: u32,
    },
    Link {
        inode: InodeId,
        name: &'a [u8],
    },
    /// Without `O_TRUNC`: the truncation follows as a `SetAttributes`.
    Open {
        flags: u32,
    },
    Create {
        name: &'a [u8],
        mode: u32,
        umask: u32,
        flags: u32,
    },
    /// `O_TMPFILE`
    CreateUnnamed {
        mode: u32,
        umask: u32,
        flags: u32,
    },
    /// `statx(2)`, when it asks for more than `stat(2)` returns.
    GetAllAttributes,
    Read {
        handle: u64,
        offset: u64,
        size: u32,
        flags: u32,
        /// The read fills the page cache.
        fills: bool,
    },
    Write {
        handle: u64,
        offset: u64,
        data: Bytes,
        flags: u32,
        from_cache: bool,
        kill_set_ids: bool,
        /// The kernel has also copied the data into the page cache.
        fills: bool,
    },
    StatFs,
    /// `syncfs(2)`, where the kernel passes it on.
    SyncAll,
    Release {
        handle: u64,
    },
    /// `close(2)` of one descriptor, which releases the owner's byte-range locks on the file.
    Flush {
        handle: u64,
        owner: u64,
    },
    TestLock {
        lock: Lock,
    },
    SetLock {
        handle: u64,
        lock: Lock,
        wait: bool,
    },
    Fsync {
        handle: u64,
        data_only: bool,
    },
    SetXattr {
        name: &'a [u8],
        value: &'a [u8],
        flags: u32,
        /// For an ACL: the caller may not keep the set-group-id bit.
        clear_set_group_id: bool,
    },
    GetXattr {
        name: &'a [u8],
        size: u32,
    },
    ListXattrs {
        size: u32,
    },
    RemoveXattr {
        name: &'a [u8],
    },
    OpenDirectory {
        flags: u32,
    },
    ReadDirectory {
        handle: u64,
        offset: u64,
        size: u32,
        plus: bool,
    },
    ReleaseDirectory {
        handle: u64,
    },
    FsyncDirectory {
        handle: u64,
        data_only: bool,
    },
    Access {
        mask: u32,
    },
    Allocate {
        handle: u64,
        offset: u64,
        length: u64,
        mode: u32,
    },
    Copy(CopyRange),
    Seek {
        handle: u64,
        offset: u64,
        whence: u32,
    },
    /// A signal interrupted the request with this id.
    Interrupt {
        unique: u64,
    },
    /// The file system is being unmounted.
    Destroy,
    /// An unsupported operation. It gets `ENOSYS`, and the kernel stops sending it.
    Unknown(u32),
}

/// The result of a lookup, with the kernel's cache timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The kernel's id of the inode: its number, or 1 for the mounted directory.
    pub node: InodeId,
    /// With the node id, it makes up the inode's file handle.
    pub generation: u32,
    /// The inode's attributes.
    pub attributes: Attributes,
    /// How long the kernel may cache the name.
    pub name_valid: Duration,
    /// How long the kernel may cache the attributes.
    pub attributes_valid: Duration,
}

/// How the kernel should cache an opened file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenHints {
    /// Reads and writes bypass the page cache (mappings are still allowed).
    pub direct: bool,
    /// Pages cached before this open are still valid.
    pub keep_pages: bool,
    /// For a directory: its entries are cached in its pages.
    pub cache_listing: bool,
    /// Closing it neither writes the file's pages back nor consumes their errors (Linux 5.16).
    pub skips_flush: bool,
}

/// One entry to be added to a [`super::DirectoryBuffer`].
#[derive(Debug)]
pub struct Listed<'a> {
    /// The name, which may be `.` or `..`.
    pub name: &'a [u8],
    pub inode: InodeId,
    /// The file type.
    pub kind: FileKind,
    /// The directory position after this entry.
    pub cookie: u64,
    /// For READDIRPLUS, the result of looking up the name. With `None` the kernel looks it up itself.
    pub entry: Option<&'a Entry>,
}

/// A time as the kernel sends it.
pub fn timestamp(seconds: u64, nanos: u32) -> Timestamp {
    // The field is unsigned in the protocol's header and carries a signed number.
    Timestamp { seconds: seconds.cast_signed(), nanos: nanos.min(999_999_999) }
}

/// The arguments of `copy_file_range(2)`. The request's inode is the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyRange {
    pub source_handle: u64,
    pub source_offset: u64,
    pub target: InodeId,
    pub handle: u64,
    pub offset: u64,
    /// The kernel has cut it at the source's end.
    pub length: u64,
}

//! Constants of the kernel's FUSE protocol (`include/uapi/linux/fuse.h`), version 7.
//!
//! The protocol uses the host's byte order.

/// The major version that we implement.
pub const MAJOR: u32 = 7;
/// The minor version that we announce.
pub const MINOR: u32 = 40;
/// Oldest minor version we accept (Linux 5.4).
pub const MINOR_LEAST: u32 = 31;
/// From this minor version on the kernel sends `SYNCFS` to `fuseblk` mounts (Linux 6.18).
pub const MINOR_BLOCK_SYNCFS: u32 = 45;

/// Largest write and read of one request, in bytes; larger ones cost more memory and gain nothing measurable.
pub const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Size of a request header.
pub const IN_HEADER_BYTES: usize = 40;
/// Size of a reply header.
pub const OUT_HEADER_BYTES: usize = 16;
/// Bytes of a write request before its data, headers included.
pub const WRITE_HEADER_BYTES: usize = IN_HEADER_BYTES + 40;

macro_rules! numbers {
    ($type:ty: $($name:ident = $value:expr),+ $(,)?) => { $(pub const $name: $type = $value;)+ };
}

/// Opcodes.
pub mod op {
    numbers!(u32:
        LOOKUP = 1, FORGET = 2, GETATTR = 3, SETATTR = 4, READLINK = 5, SYMLINK = 6, MKNOD = 8, MKDIR = 9, UNLINK = 10,
        RMDIR = 11, RENAME = 12, LINK = 13, OPEN = 14, READ = 15, WRITE = 16, STATFS = 17, RELEASE = 18, FSYNC = 20,
        SETXATTR = 21, GETXATTR = 22, LISTXATTR = 23, REMOVEXATTR = 24, FLUSH = 25, INIT = 26, OPENDIR = 27,
        READDIR = 28, RELEASEDIR = 29, FSYNCDIR = 30, GETLK = 31, SETLK = 32, SETLKW = 33, ACCESS = 34, CREATE = 35, INTERRUPT = 36,
        BMAP = 37, DESTROY = 38, IOCTL = 39, POLL = 40, NOTIFY_REPLY = 41, BATCH_FORGET = 42, FALLOCATE = 43, READDIRPLUS = 44,
        RENAME2 = 45, LSEEK = 46, COPY_FILE_RANGE = 47, SETUPMAPPING = 48, REMOVEMAPPING = 49, SYNCFS = 50, TMPFILE = 51,
        STATX = 52, COPY_FILE_RANGE_64 = 53, CUSE_INIT = 4096,
    );

    /// The highest opcode of Linux 6.18 (FUSE 7.45), apart from `CUSE_INIT`.
    pub const GREATEST: u32 = COPY_FILE_RANGE_64;

    /// Opcodes that are answered with `ENOSYS`. The parent module gives the reasons.
    pub const UNSERVED: [u32; 8] =
        [BMAP, IOCTL, POLL, NOTIFY_REPLY, SETUPMAPPING, REMOVEMAPPING, COPY_FILE_RANGE_64, CUSE_INIT];
}

/// Feature flags negotiated by INIT.
pub mod init {
    numbers!(u64:
        ASYNC_READ = 1, POSIX_LOCKS = 1 << 1, EXPORT_SUPPORT = 1 << 4,
        BIG_WRITES = 1 << 5, DONT_MASK = 1 << 6, FLOCK_LOCKS = 1 << 10, AUTO_INVAL_DATA = 1 << 12,
        DO_READDIRPLUS = 1 << 13, READDIRPLUS_AUTO = 1 << 14, ASYNC_DIO = 1 << 15, WRITEBACK_CACHE = 1 << 16, PARALLEL_DIROPS = 1 << 18,
        POSIX_ACL = 1 << 20,
        MAX_PAGES = 1 << 22, CACHE_SYMLINKS = 1 << 23, HANDLE_KILLPRIV_V2 = 1 << 28, SETXATTR_EXT = 1 << 29, INIT_EXT = 1 << 30,
        HAS_EXPIRE_ONLY = 1 << 35, DIRECT_IO_ALLOW_MMAP = 1 << 36, ALLOW_IDMAP = 1 << 40, HAS_SYNCFS = 1 << 43,
    );
}

/// Which attributes a SETATTR carries.
pub mod set {
    numbers!(u32:
        MODE = 1, UID = 1 << 1, GID = 1 << 2, SIZE = 1 << 3, ATIME = 1 << 4, MTIME = 1 << 5, HANDLE = 1 << 6,
        ATIME_NOW = 1 << 7, MTIME_NOW = 1 << 8, CTIME = 1 << 10, KILL_SET_IDS = 1 << 11,
    );
}

/// GETATTR: through a handle.
pub const GETATTR_HANDLE: u32 = 1;
/// WRITE: from the page cache (a mapping), not from `write(2)`.
pub const WRITE_FROM_CACHE: u32 = 1;
/// READ, WRITE: the request carries a lock owner, which only direct I/O does.
pub const IO_LOCK_OWNER: u32 = 1 << 1;
/// WRITE: set-id bits are to be cleared.
pub const WRITE_KILL_SET_IDS: u32 = 1 << 2;
/// SETXATTR of an ACL: the caller may not keep the set-group-id bit.
pub const SETXATTR_KILL_SET_GROUP_ID: u32 = 1;
/// GETLK, SETLK, SETLKW: a lock of `flock(2)`, not of `fcntl(2)`.
pub const LOCK_IS_FLOCK: u32 = 1;
/// FSYNC, FSYNCDIR: data only.
pub const FSYNC_DATA_ONLY: u32 = 1;

/// OPEN reply: bypass the page cache.
pub const FOPEN_DIRECT_IO: u32 = 1;
/// OPEN reply: cached pages are still valid.
pub const FOPEN_KEEP_CACHE: u32 = 1 << 1;
/// The kernel may cache the listing of this directory.
pub const FOPEN_CACHE_DIR: u32 = 1 << 3;
/// No flush at `close`.
pub const FOPEN_NOFLUSH: u32 = 1 << 5;
/// OPEN reply: direct writes that do not extend the file may run in parallel.
pub const FOPEN_PARALLEL_DIRECT_WRITES: u32 = 1 << 6;

/// Notification: invalidate an inode's attributes and pages.
pub const NOTIFY_INVAL_INODE: i32 = 2;
/// Notification: invalidate a name.
pub const NOTIFY_INVAL_ENTRY: i32 = 3;
/// Stores data in the page cache, and raises the size to its end.
pub const NOTIFY_STORE: i32 = 4;
/// Drops the unused names of inodes (Linux 6.18).
pub const NOTIFY_PRUNE: i32 = 9;
/// INVAL_ENTRY: expire the name instead of dropping it.
pub const EXPIRE_ONLY: u32 = 1;

//! Decodes the kernel's bytes into a [`Request`].
//!
//! The kernel is trusted, but the decoder never panics or reads past the request. A short or invalid request is
//! [`Malformed`] and gets `EIO`, so it does not end the mount. The unit tests use requests recorded from a kernel, and
//! `tests/fuzz` truncates, flips and replaces their bytes.
//!
//! A cursor reads the fields in the order of `fuse.h`. docs/design/mount.md explains why there are no overlaid structs.

use super::abi::{self, op, set};
use super::protocol::{Caller, NewAttributes, Operation, Request, timestamp};
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::lock::{Lock, LockKind, LockSpace};
use holdfast_wire::namespace::SetTime;

/// A request that is too short for its opcode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("request {unique} (opcode {opcode}) of {length} bytes is too short")]
pub struct Malformed {
    /// The request id, or 0 if it could not be read.
    pub unique: u64,
    pub opcode: u32,
    /// The request's length in bytes.
    pub length: usize,
}

/// The fixed header of every request.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub opcode: u32,
    /// The request id.
    pub unique: u64,
    /// The target inode.
    pub inode: InodeId,
    /// The calling thread.
    pub caller: Caller,
}

/// The unread rest of a request.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_ne_bytes(self.take(4)?.try_into().ok()?))
    }

    /// Reads a `u32`, and skips the padding after it.
    fn padded_u32(&mut self) -> Option<u32> {
        let value = self.u32()?;
        self.take(4)?;
        Some(value)
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_ne_bytes(self.take(8)?.try_into().ok()?))
    }

    /// Reads a NUL-terminated name, and skips the NUL.
    fn name(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let name = self.take(end)?;
        self.take(1)?;
        Some(name)
    }
}

/// Reads the header.
pub fn header(bytes: &[u8]) -> Option<Header> {
    let mut cursor = Cursor(bytes);
    let _length = cursor.u32()?;
    let opcode = cursor.u32()?;
    let unique = cursor.u64()?;
    let inode = InodeId(cursor.u64()?);
    let caller = Caller { uid: cursor.u32()?, gid: cursor.u32()?, pid: cursor.u32()? };
    let _extensions = cursor.u32()?;
    Some(Header { opcode, unique, inode, caller })
}

/// The body of an INIT request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Init {
    /// The kernel's major protocol version.
    pub major: u32,
    /// The kernel's minor protocol version.
    pub minor: u32,
    /// Read-ahead that the kernel suggests, in bytes.
    pub readahead: u32,
    /// The feature flags that the kernel offers.
    pub offered: u64,
}

/// Reads the body of an INIT request.
pub fn init(bytes: &[u8]) -> Option<Init> {
    let mut cursor = Cursor(bytes.get(abi::IN_HEADER_BYTES..)?);
    let major = cursor.u32()?;
    let minor = cursor.u32()?;
    let readahead = cursor.u32()?;
    let low = cursor.u32()?;
    let high = if u64::from(low) & abi::init::INIT_EXT != 0 { cursor.u32()? } else { 0 };
    Some(Init { major, minor, readahead, offered: u64::from(high) << 32 | u64::from(low) })
}

/// Decodes a whole request. `payload` copies a write's data so that it outlives the buffer. `long_xattrs` says whether
/// `SETXATTR_EXT` was negotiated.
///
/// # Errors
/// [`Malformed`] if the request is too short for its opcode.
pub fn request<'a>(
    bytes: &'a [u8],
    long_xattrs: bool,
    payload: &mut dyn FnMut(&[u8]) -> Bytes,
) -> Result<Request<'a>, Malformed> {
    let header = header(bytes).ok_or(Malformed { unique: 0, opcode: 0, length: bytes.len() })?;
    let mut body = Cursor(&bytes[abi::IN_HEADER_BYTES..]);
    let operation = match header.opcode {
        op::SETXATTR => set_xattr(&mut body, long_xattrs),
        opcode => operation(opcode, &mut body, payload),
    };
    let operation = operation.ok_or(Malformed { unique: header.unique, opcode: header.opcode, length: bytes.len() })?;
    Ok(Request { unique: header.unique, inode: header.inode, caller: header.caller, operation })
}

/// Decodes a write whose data was read apart from its `head`.
///
/// # Errors
/// [`Malformed`] if the head is too short, or names another length.
pub fn write(head: &[u8], data: Bytes) -> Result<Request<'static>, Malformed> {
    let length = head.len() + data.len();
    let header = header(head).ok_or(Malformed { unique: 0, opcode: 0, length })?;
    let mut body = Cursor(&head[abi::IN_HEADER_BYTES..]);
    let operation = write_operation(&mut body, |_, size| (size == data.len()).then_some(data));
    let operation = operation.ok_or(Malformed { unique: header.unique, opcode: header.opcode, length })?;
    Ok(Request { unique: header.unique, inode: header.inode, caller: header.caller, operation })
}

fn operation<'a>(opcode: u32, body: &mut Cursor<'a>, payload: &mut dyn FnMut(&[u8]) -> Bytes) -> Option<Operation<'a>> {
    Some(match opcode {
        op::LOOKUP => Operation::Lookup { name: body.name()? },
        op::FORGET => Operation::Forget { count: body.u64()? },
        op::BATCH_FORGET => batch_forget(body)?,
        op::GETATTR => {
            let flags = body.padded_u32()?;
            let handle = body.u64()?;
            Operation::GetAttributes { handle: (flags & abi::GETATTR_HANDLE != 0).then_some(handle) }
        }
        op::SETATTR => Operation::SetAttributes(new_attributes(body)?),
        op::READLINK => Operation::ReadLink,
        op::SYMLINK => Operation::Symlink { name: body.name()?, target: body.name()? },
        op::MKNOD => {
            let mode = body.u32()?;
            let rdev = body.u32()?;
            let umask = body.padded_u32()?;
            Operation::MakeNode { name: body.name()?, mode, umask, rdev }
        }
        op::MKDIR => {
            let mode = body.u32()?;
            let umask = body.u32()?;
            Operation::MakeDirectory { name: body.name()?, mode, umask }
        }
        op::UNLINK => Operation::Unlink { name: body.name()? },
        op::RMDIR => Operation::RemoveDirectory { name: body.name()? },
        op::RENAME | op::RENAME2 => rename(opcode, body)?,
        op::LINK => Operation::Link { inode: InodeId(body.u64()?), name: body.name()? },
        op::STATFS => Operation::StatFs,
        op::SYNCFS => Operation::SyncAll,
        op::DESTROY => Operation::Destroy,
        op::ACCESS => Operation::Access { mask: body.u32()? },
        op::INTERRUPT => Operation::Interrupt { unique: body.u64()? },
        op::GETXATTR => {
            let size = body.padded_u32()?;
            Operation::GetXattr { name: body.name()?, size }
        }
        op::LISTXATTR => Operation::ListXattrs { size: body.u32()? },
        op::REMOVEXATTR => Operation::RemoveXattr { name: body.name()? },
        _ => return file_operation(opcode, body, payload),
    })
}

/// Operations on open files and directories.
fn file_operation<'a>(
    opcode: u32,
    body: &mut Cursor<'a>,
    payload: &mut dyn FnMut(&[u8]) -> Bytes,
) -> Option<Operation<'a>> {
    Some(match opcode {
        op::OPEN => {
            let flags = body.u32()?;
            let _how = body.u32()?;
            Operation::Open { flags }
        }
        op::CREATE => {
            let flags = body.u32()?;
            let mode = body.u32()?;
            let umask = body.u32()?;
            let _how = body.u32()?;
            Operation::Create { name: body.name()?, mode, umask, flags }
        }
        op::TMPFILE => {
            let flags = body.u32()?;
            let mode = body.u32()?;
            let umask = body.u32()?;
            let _how = body.u32()?;
            Operation::CreateUnnamed { mode, umask, flags }
        }
        op::STATX => {
            let _how = body.padded_u32()?;
            let _handle = body.u64()?;
            let _flags = body.u32()?;
            let _mask = body.u32()?;
            Operation::GetAllAttributes
        }
        op::READ | op::READDIR | op::READDIRPLUS => {
            let handle = body.u64()?;
            let offset = body.u64()?;
            let size = body.u32()?;
            let how = body.u32()?;
            let _owner = body.u64()?;
            let flags = body.u32()?;
            match opcode {
                op::READ => Operation::Read { handle, offset, size, flags, fills: how & abi::IO_LOCK_OWNER == 0 },
                _ => Operation::ReadDirectory { handle, offset, size, plus: opcode == op::READDIRPLUS },
            }
        }
        op::WRITE => write_operation(body, |body, size| body.take(size).map(payload))?,
        op::RELEASE => Operation::Release { handle: body.u64()? },
        op::RELEASEDIR => Operation::ReleaseDirectory { handle: body.u64()? },
        op::FLUSH => {
            let handle = body.u64()?;
            let _unused = body.u64()?;
            let owner = body.u64()?;
            Operation::Flush { handle, owner }
        }
        op::GETLK | op::SETLK | op::SETLKW => lock(opcode, body)?,
        op::FSYNC | op::FSYNCDIR => {
            let handle = body.u64()?;
            let how = body.u32()?;
            let data_only = how & abi::FSYNC_DATA_ONLY != 0;
            match opcode {
                op::FSYNC => Operation::Fsync { handle, data_only },
                _ => Operation::FsyncDirectory { handle, data_only },
            }
        }
        op::OPENDIR => Operation::OpenDirectory { flags: body.u32()? },
        op::FALLOCATE => {
            let handle = body.u64()?;
            let offset = body.u64()?;
            let length = body.u64()?;
            Operation::Allocate { handle, offset, length, mode: body.u32()? }
        }
        op::COPY_FILE_RANGE => Operation::Copy(super::protocol::CopyRange {
            source_handle: body.u64()?,
            source_offset: body.u64()?,
            target: InodeId(body.u64()?),
            handle: body.u64()?,
            offset: body.u64()?,
            length: body.u64()?,
        }),
        op::LSEEK => Operation::Seek { handle: body.u64()?, offset: body.u64()?, whence: body.u32()? },
        other => Operation::Unknown(other),
    })
}

/// Whether a request may be a piece of an append whose pieces come at once. A request does not show `RWF_APPEND`.
pub fn may_be_append(bytes: &[u8]) -> bool {
    const FLAGS: u32 = (libc::O_APPEND | libc::O_DIRECT).cast_unsigned();
    let body = bytes.get(abi::IN_HEADER_BYTES..).filter(|_| header(bytes).is_some_and(|head| head.opcode == op::WRITE));
    let operation = body.and_then(|body| write_operation(&mut Cursor(body), |_, _| Some(Bytes::new())));
    matches!(operation, Some(Operation::Write { flags, from_cache: false, .. }) if flags & FLAGS != 0)
}

/// `data` returns the given number of bytes that the request writes.
fn write_operation<'a>(
    body: &mut Cursor<'a>,
    data: impl FnOnce(&mut Cursor<'a>, usize) -> Option<Bytes>,
) -> Option<Operation<'static>> {
    let handle = body.u64()?;
    let offset = body.u64()?;
    let size = body.u32()?;
    let how = body.u32()?;
    let _owner = body.u64()?;
    let flags = body.padded_u32()?;
    let data = data(body, size as usize)?;
    let from_cache = how & abi::WRITE_FROM_CACHE != 0;
    let kill_set_ids = how & abi::WRITE_KILL_SET_IDS != 0;
    let fills = how & (abi::IO_LOCK_OWNER | abi::WRITE_FROM_CACHE) == 0;
    Some(Operation::Write { handle, offset, data, flags, from_cache, kill_set_ids, fills })
}

fn set_xattr<'a>(body: &mut Cursor<'a>, long: bool) -> Option<Operation<'a>> {
    let size = body.u32()?;
    let flags = body.u32()?;
    let how = if long { body.padded_u32()? } else { 0 };
    let clear_set_group_id = how & abi::SETXATTR_KILL_SET_GROUP_ID != 0;
    Some(Operation::SetXattr { name: body.name()?, value: body.take(size as usize)?, flags, clear_set_group_id })
}

fn lock<'a>(opcode: u32, body: &mut Cursor<'a>) -> Option<Operation<'a>> {
    let handle = body.u64()?;
    let owner = body.u64()?;
    let start = body.u64()?;
    let end = body.u64()?;
    let kind = body.u32()?;
    let pid = body.u32()?;
    let space = if body.u32()? & abi::LOCK_IS_FLOCK != 0 { LockSpace::Whole } else { LockSpace::Range };
    let kind = match i32::try_from(kind).ok()? {
        libc::F_RDLCK => Some(LockKind::Shared),
        libc::F_WRLCK => Some(LockKind::Exclusive),
        libc::F_UNLCK => None,
        _ => return None,
    };
    let lock = Lock { space, owner, pid, start, end, kind };
    Some(match opcode {
        op::GETLK => Operation::TestLock { lock },
        _ => Operation::SetLock { handle, lock, wait: opcode == op::SETLKW },
    })
}

fn batch_forget<'a>(body: &mut Cursor<'a>) -> Option<Operation<'a>> {
    let count = body.padded_u32()?;
    let mut forgotten = Vec::with_capacity(count.min(4096) as usize);
    for _ in 0..count {
        forgotten.push((InodeId(body.u64()?), body.u64()?));
    }
    Some(Operation::BatchForget(forgotten))
}

fn rename<'a>(opcode: u32, body: &mut Cursor<'a>) -> Option<Operation<'a>> {
    let to_parent = InodeId(body.u64()?);
    let flags = if opcode == op::RENAME2 { body.padded_u32()? } else { 0 };
    Some(Operation::Rename { name: body.name()?, to_parent, to_name: body.name()?, flags })
}

fn new_attributes(body: &mut Cursor<'_>) -> Option<NewAttributes> {
    let valid = body.padded_u32()?;
    let handle = body.u64()?;
    let size = body.u64()?;
    let _owner = body.u64()?;
    let atime = body.u64()?;
    let mtime = body.u64()?;
    let ctime = body.u64()?;
    let atime_nanos = body.u32()?;
    let mtime_nanos = body.u32()?;
    let ctime_nanos = body.u32()?;
    let mode = body.padded_u32()?;
    let uid = body.u32()?;
    let gid = body.u32()?;
    let has = |bit: u32| valid & bit != 0;
    let time = |present: u32, now: u32, seconds: u64, nanos: u32| {
        has(present).then(|| if has(now) { SetTime::Now } else { SetTime::At(timestamp(seconds, nanos)) })
    };
    Some(NewAttributes {
        mode: has(set::MODE).then_some(mode),
        uid: has(set::UID).then_some(uid),
        gid: has(set::GID).then_some(gid),
        size: has(set::SIZE).then_some(size),
        atime: time(set::ATIME, set::ATIME_NOW, atime, atime_nanos),
        mtime: time(set::MTIME, set::MTIME_NOW, mtime, mtime_nanos),
        ctime: has(set::CTIME).then(|| timestamp(ctime, ctime_nanos)),
        handle: has(set::HANDLE).then_some(handle),
        kill_set_ids: has(set::KILL_SET_IDS),
    })
}

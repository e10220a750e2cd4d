//! Attributes as `stat(2)` shows them.
//!
//! The kernel checks permissions against these values (`default_permissions`), so the kind, mode, owner and group must
//! be correct.

use holdfast_types::{Generation, InodeId, Timestamp};
use holdfast_wire::allocation::Allocation;
use holdfast_wire::namespace::{Attributes, FileKind};

/// `st_blksize`, the preferred I/O size. Buffered files in C and Python use exactly this size, and without the kernel's
/// write-back cache each call costs a FUSE request of 30-45 us. 64 KiB makes that cost small next to the copy, and
/// wastes little on random reads. (`statfs` still counts in 4 KiB blocks.)
pub const BLOCK_SIZE_SHOWN: u32 = 64 * 1024;

/// Block size that `statfs(2)` counts in.
pub const BLOCK_SIZE_COUNTED: u64 = 4096;

/// `st_blocks`, in 512-byte units. Until a file from feature level 1 is recounted, only the storage nodes know its
/// holes. It then reports one block less than its size needs, because cp(1) and tar(1) look for holes only then, but
/// never zero blocks, which would mean that it has no data.
pub fn blocks(attributes: &Attributes) -> u64 {
    if let Allocation::Mapped(bytes) = attributes.allocation() {
        return bytes / 512;
    }
    match attributes.kind {
        FileKind::File | FileKind::Symlink => {
            let all = attributes.size.div_ceil(512);
            let block = BLOCK_SIZE_COUNTED / 512;
            if attributes.awaits_recount() && all > block { (all - block).max(block) } else { all }
        }
        FileKind::Directory | FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => 0,
    }
}

/// The file type bits of `st_mode`.
pub const fn kind_bits(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => libc::S_IFREG,
        FileKind::Directory => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Fifo => libc::S_IFIFO,
        FileKind::Socket => libc::S_IFSOCK,
        FileKind::CharDevice => libc::S_IFCHR,
        FileKind::BlockDevice => libc::S_IFBLK,
    }
}

/// `st_mode`: kind and permissions.
pub fn mode(attributes: &Attributes) -> u32 {
    kind_bits(attributes.kind) | u32::from(attributes.mode & 0o7777)
}

/// Attributes for a reply about a file that no program can use any more.
pub fn deleted_file(inode: InodeId, time: Timestamp) -> Attributes {
    Attributes {
        inode,
        kind: FileKind::File,
        mode: 0,
        links: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        generation: Generation(0),
        trim_from: None,
        size_bound: 0,
        parent: InodeId(0),
        cuts: 0,
        sparse: false,
        xattrs: false,
    }
}

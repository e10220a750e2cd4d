//! The attributes of an inode. Both the operations and the feed of changes carry them.

use crate::files::file_kind::FileKind;
use holdfast_types::{Generation, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// An inode's attributes: those of `stat(2)`, and the extra ones that the client needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub inode: InodeId,
    /// Its type.
    pub kind: FileKind,
    /// Permission, set-id and sticky bits (07777).
    pub mode: u16,
    /// The link count. For a directory, 2 plus its subdirectories. 0: unlinked while open.
    pub links: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Device number of a device, in the kernel's 32-bit encoding. For a regular file, see [`crate::lost_tail`].
    pub rdev: u32,
    /// The size in bytes. For a symlink, its target's length; for a directory, its number of entries.
    pub size: u64,
    /// The last recorded access.
    pub atime: Timestamp,
    /// Last change of the data.
    pub mtime: Timestamp,
    /// Last change of data or attributes. Never decreases.
    pub ctime: Timestamp,
    /// The creation time.
    pub btime: Timestamp,
    /// Rises when the file is truncated to zero. Part of the chunk key.
    pub generation: Generation,
    /// While set, the bytes at or above this offset are being removed. They read as zeros, and no session may write
    /// there (see `AwaitTrim`).
    pub trim_from: Option<u64>,
    /// The requesting session's size reservation, which `Reserve` extends. 0: it may not write beyond `size`.
    pub size_bound: u64,
    /// A directory's parent, for `..`. The root is its own parent. For a regular file, see
    /// [`Self::allocation`]. 0 for other inodes.
    pub parent: InodeId,
    /// The number of truncations that shrank the file or, from feature level 3, freed blocks above its size.
    /// While it is unchanged, no byte below the size has been removed.
    pub cuts: u64,
    /// The file may have holes: it was extended without being written, or a range was zeroed. Copy programs look for
    /// holes only if the block count is less than the size needs. Reset by a truncation to zero.
    pub sparse: bool,
    /// The inode has or once had extended attributes or ACLs. If false, a client that lists it can skip two queries.
    pub xattrs: bool,
}

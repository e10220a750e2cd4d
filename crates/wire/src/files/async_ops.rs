//! Asynchronous directory operations: namespace changes that a mount answers locally, under
//! write leases on all that they change, and that the service commits afterwards.
//!
//! * The mount sends them in the order in which it answered them, one batch at a time. The state after a crash is
//!   therefore one that existed at some moment.
//! * Each change carries everything that its effect depends on: its timestamp and, for a create, an inode number from a
//!   range granted to the session.
//! * Anything that the service could refuse is reserved in advance. Numbers are granted only while the volume's limits
//!   and the servers' disks have room for that many inodes. An answered change thus commits unless the session ends
//!   first. A hard link or an extended attribute also needs room on those disks, so the mount spends a number on each.
//! * From feature level 3, a create or a truncation to zero can commit the content of a small file with it. The mount
//!   requests a generation with [`Mutation::Stage`], writes the content there, and then sends the operation as
//!   [`NewNode::Written`] or [`Mutation::Rewrite`].

use crate::allocation::Allocation;
pub use crate::namespace::AsyncOp;
use crate::namespace::{Attributes, FileKind, Mutation, NewNode, RenameMode, Staged};
use crate::open::XATTR_PREFIX;
use holdfast_types::limits::{CHUNK_BYTES, PATH_BYTES_MAX};
use holdfast_types::{Generation, InodeId};

/// Maximum changes in one `Mutation::AsyncOps`. Estimated to apply in a few milliseconds, during which other requests
/// wait.
pub const ASYNC_BATCH_MAX: usize = 256;
/// Maximum inode numbers in one grant.
pub const NUMBERS_MAX: u32 = 1024;
/// Maximum asynchronous directory operations that a session has answered but not yet sent.
pub const ASYNC_OPS_MAX: usize = 4096;
/// A volume this close to its inode limit grants no numbers, because the requester may still have unused numbers and
/// unsent creates. The session creates files synchronously from then on.
pub const NUMBERS_MARGIN: u64 = ASYNC_OPS_MAX as u64 + 2 * NUMBERS_MAX as u64;
/// The size reservation of a newly created file, in bytes. It is one chunk because most files are small, and deleting a
/// file that still has a reservation sends a delete to every group that the reservation may reach.
pub const BOUND_FIRST: u64 = CHUNK_BYTES;

/// The most staged bytes of one file: what one write to storage can carry.
pub const STAGED_BYTES_MAX: u64 = CHUNK_BYTES;

/// The largest extended attribute or ACL in an asynchronous operation. A batch is then no larger than one of symlinks.
pub const ASYNC_XATTR_BYTES_MAX: usize = PATH_BYTES_MAX;

const PERMISSIONS: u16 = 0o777;
const SET_GROUP_ID: u16 = 0o2000;

impl AsyncOp {
    /// Whether this change may be asynchronous. Changes of names may, and so may changes of attributes other than the
    /// size. So may a size reservation, which covers writes that the mount acknowledged before the volume's limit was
    /// lowered, and a truncation to zero, hard links, and small extended attributes and ACLs. An open policy may not,
    /// because it recalls the lease. `apply` depends on this.
    pub fn is_possible(&self) -> bool {
        match &self.mutation {
            Mutation::Reserve { .. } | Mutation::Rewrite { .. } => true,
            Mutation::Create { .. } => self.inode != InodeId(0),
            Mutation::Rename { mode: RenameMode::Whiteout { .. } | RenameMode::ReplaceFound(_), .. } => false,
            Mutation::Unlink { .. } | Mutation::RemoveDirectory { .. } | Mutation::Rename { .. } => true,
            Mutation::SetAttributes { set, .. } => set.size.is_none_or(|size| size == 0),
            Mutation::SetXattr { name, .. } | Mutation::RemoveXattr { name, .. } if name.starts_with(XATTR_PREFIX) => {
                false
            }
            Mutation::SetXattr { value, .. } | Mutation::SetAcl { value: Some(value), .. }
                if value.len() > ASYNC_XATTR_BYTES_MAX =>
            {
                false
            }
            other => other.is_link_or_xattr(),
        }
    }

    /// The regular file that it creates or truncates.
    pub fn empties(&self) -> Option<InodeId> {
        match &self.mutation {
            Mutation::Create { node: NewNode::File | NewNode::Written(_), .. } => Some(self.inode),
            Mutation::SetAttributes { inode, set } | Mutation::Rewrite { inode, set, .. } => set.size.map(|_| *inode),
            _ => None,
        }
    }

    /// Makes a change that [empties](Self::empties) a file commit this content.
    pub fn add_content(&mut self, content: Staged) {
        match &mut self.mutation {
            Mutation::Create { node, .. } => *node = NewNode::Written(content),
            Mutation::SetAttributes { inode, set } => {
                self.mutation = Mutation::Rewrite { inode: *inode, set: set.clone(), content };
            }
            _ => {}
        }
    }

    /// The same change for another session, which cannot commit the staged content. It must write the bytes again.
    #[must_use]
    pub fn without_data(mut self) -> Self {
        match &mut self.mutation {
            Mutation::Create { node: node @ NewNode::Written(_), .. } => *node = NewNode::File,
            Mutation::Rewrite { inode, set, .. } => {
                self.mutation = Mutation::SetAttributes { inode: *inode, set: set.clone() };
            }
            _ => {}
        }
        self
    }
}

/// The attributes of a new inode that depend on those of its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeAndGroup {
    /// The permission bits, the set-id bits and the sticky bit.
    pub mode: u16,
    /// The owning group.
    pub gid: u32,
}

impl ModeAndGroup {
    /// What a new inode gets that requests these in a directory. A set-group-id directory passes on its group, and
    /// passes the bit to subdirectories. The umask is applied separately.
    #[must_use]
    pub fn inside(self, directory: Self, kind: FileKind) -> Self {
        let inherits = directory.mode & SET_GROUP_ID != 0;
        let bit = if inherits && kind == FileKind::Directory { SET_GROUP_ID } else { 0 };
        let own = if kind == FileKind::Symlink { PERMISSIONS } else { self.mode & 0o7777 };
        Self { mode: own | bit, gid: if inherits { directory.gid } else { self.gid } }
    }
}

/// Applies the umask, for an inode created in a directory without a default ACL.
pub fn masked(kind: FileKind, mode: u16, umask: u16) -> u16 {
    if kind == FileKind::Symlink { mode } else { mode & !(umask & PERMISSIONS) }
}

/// Shows a truncation to zero in a file's attributes, except in its times and its generation.
pub fn empty(file: &mut Attributes) {
    file.cuts += u64::from(file.size > 0);
    file.size = 0;
    file.size_bound = 0;
    file.trim_from = None;
    file.sparse = false;
    file.parent = Allocation::Plain.encode();
    file.rdev = 0;
}

/// The attributes of the inode that an asynchronous `Create` makes, before any write. `None` for any other change.
pub fn created(directory: &Attributes, change: &AsyncOp) -> Option<Attributes> {
    let Mutation::Create { node, mode, umask, uid, gid, .. } = &change.mutation else { return None };
    let kind = node.kind();
    let requested = ModeAndGroup { mode: *mode, gid: *gid };
    let ModeAndGroup { mode, gid } = requested.inside(ModeAndGroup { mode: directory.mode, gid: directory.gid }, kind);
    let is_directory = kind == FileKind::Directory;
    Some(Attributes {
        inode: change.inode,
        kind,
        mode: masked(kind, mode, *umask),
        links: if is_directory { 2 } else { 1 },
        uid: *uid,
        gid,
        rdev: node.rdev(),
        size: node.size(),
        atime: change.stamp,
        mtime: change.stamp,
        ctime: change.stamp,
        btime: change.stamp,
        generation: Generation(1),
        trim_from: None,
        size_bound: 0,
        parent: if is_directory { directory.inode } else { InodeId(0) },
        cuts: 0,
        sparse: false,
        xattrs: false,
    })
}

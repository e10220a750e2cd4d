//! Early changes: what a session that has its volume alone has answered itself, and the service makes afterwards.
//!
//! * The session sends them in the order in which it has answered them, some at a time, and the next ones when these are made: what there is
//!   after a crash is what there was at some moment.
//! * Each brings all that its effect depends on: its time, and the number of the inode that it makes, of those that the session was given.
//! * Whatever the service could refuse was asked for ahead: numbers are given only while the volume's limits and the servers' disks have
//!   room for so many inodes more. So what a caller was told holds, unless the session is over first.

use crate::level::Level;
use crate::namespace::{Attributes, FileKind, Mutation, NewNode};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{Generation, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// Changes in one `Mutation::Early`, at the most. By eye: they are made in some milliseconds, for which others wait.
pub const EARLY_CHANGES_MAX: usize = 256;
/// Numbers given at once, at the most.
pub const NUMBERS_MAX: u32 = 1024;
/// Early changes that a session has answered and not sent, at the most.
pub const EARLY_LEFT_MAX: usize = 4096;
/// A volume so near its limit of inodes gives no numbers away: who asks for them may still have some, and have used as many, and creates
/// files in the ordinary way from then on.
pub const NUMBERS_MARGIN: u64 = EARLY_LEFT_MAX as u64 + 2 * NUMBERS_MAX as u64;
/// How far a session may write into a file that it has just created, in bytes. One chunk: when the file goes before the bound was given
/// back, every group that may hold a part of it is told to delete, and most files are small.
pub const BOUND_FIRST: u64 = CHUNK_BYTES;

const PERMISSIONS: u16 = 0o777;
const SET_GROUP_ID: u16 = 0o2000;

/// A change that a session has answered itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyChange {
    /// When: the time that it sets.
    pub stamp: Timestamp,
    /// Number of the inode that `Create` makes; 0 for anything else.
    pub inode: InodeId,
    /// What. A `Create` with `open` lets the session write the first [`BOUND_FIRST`] bytes.
    pub mutation: Mutation,
}

impl EarlyChange {
    /// Whether it is one that may be made early: names, attributes but for the size, and from feature level 2 on the reservation for writes
    /// that were acknowledged before the volume's limit was lowered.
    pub fn is_possible(&self, level: Level) -> bool {
        match &self.mutation {
            Mutation::Reserve { .. } => level >= Level::V2,
            Mutation::Create { .. } => self.inode != InodeId(0),
            Mutation::Unlink { .. } | Mutation::RemoveDirectory { .. } | Mutation::Rename { .. } => true,
            Mutation::SetAttributes { set, .. } => set.size.is_none(),
            _ => false,
        }
    }
}

/// What mode and group a new inode has of its directory's, whose mode and group are given: a set-group-id directory passes on its group, and
/// the bit to directories. The mask is taken off elsewhere.
pub fn of_directory((mode, gid): (u16, u32), kind: FileKind, asked: (u16, u32)) -> (u16, u32) {
    let inherits = mode & SET_GROUP_ID != 0;
    let bit = if inherits && kind == FileKind::Directory { SET_GROUP_ID } else { 0 };
    let own = if kind == FileKind::Symlink { PERMISSIONS } else { asked.0 & 0o7777 };
    (own | bit, if inherits { gid } else { asked.1 })
}

/// A mode without the bits that a mask takes: of an inode that is made in a directory without a default access list.
pub fn masked(kind: FileKind, mode: u16, umask: u16) -> u16 {
    if kind == FileKind::Symlink { mode } else { mode & !(umask & PERMISSIONS) }
}

/// What kind of inode a new one is, its device number and its length.
pub fn kind_of(node: &NewNode) -> (FileKind, u32, u64) {
    match node {
        NewNode::File => (FileKind::File, 0, 0),
        NewNode::Directory => (FileKind::Directory, 0, 0),
        NewNode::Symlink(target) => (FileKind::Symlink, 0, target.len() as u64),
        NewNode::Fifo => (FileKind::Fifo, 0, 0),
        NewNode::Socket => (FileKind::Socket, 0, 0),
        NewNode::CharDevice(rdev) => (FileKind::CharDevice, *rdev, 0),
        NewNode::BlockDevice(rdev) => (FileKind::BlockDevice, *rdev, 0),
    }
}

/// What an early `Create` makes, as its session sees it before anything is written. `None`: it makes none.
pub fn created(directory: &Attributes, change: &EarlyChange) -> Option<Attributes> {
    let Mutation::Create { node, mode, umask, uid, gid, .. } = &change.mutation else { return None };
    let (kind, rdev, size) = kind_of(node);
    let (mode, gid) = of_directory((directory.mode, directory.gid), kind, (*mode, *gid));
    let is_directory = kind == FileKind::Directory;
    Some(Attributes {
        inode: change.inode,
        kind,
        mode: masked(kind, mode, *umask),
        links: if is_directory { 2 } else { 1 },
        uid: *uid,
        gid,
        rdev,
        size,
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

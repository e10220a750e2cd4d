//! The arguments of mutations.

use crate::files::attributes::Attributes;
use crate::files::file_kind::FileKind;
use bytes::Bytes;
use holdfast_types::{Generation, InodeId, Timestamp};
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
    /// The generation that [`Mutation::Stage`](super::Mutation::Stage) has named.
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
    /// [`Mutation::RemoveFoundDirectory`](super::Mutation::RemoveFoundDirectory) does.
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

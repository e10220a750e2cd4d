//! How a resuming mount has used what it claims. Needs feature level 4.
//!
//! By a [`crate::resume::Claim`] alone, any change of a claimed inode keeps the mount out. A [`Footprint`] lets the
//! metadata service tell a host that worked beside the mount from one that has replaced it. P4 in
//! `docs/reference/semantics.md` has the rule.

use crate::extensions::Extensions;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, Timestamp};
use serde::{Deserialize, Serialize};

/// The most entries in a footprint: as many as in a claim.
pub const ENTRIES_MAX: usize = 50_000;

/// What only the mount knows about its claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// A moment shortly before it fell silent.
    pub contact: Contact,
    /// The open files that it runs as programs.
    pub programs: Vec<InodeId>,
    /// The files to which it only appended, and other hosts did too.
    pub logs: Vec<SharedLog>,
    /// The directories in which it has uncommitted changes, and other hosts were creating too.
    pub directories: Vec<SharedDirectory>,
    /// The names that it may hold as locks.
    pub lock_names: Vec<LockName>,
    /// Whether it has made no others.
    pub has_all_lock_names: bool,
    /// Later additions.
    pub extensions: Extensions,
}

impl Footprint {
    /// The inodes of the shared logs and directories.
    pub fn shared(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.logs.iter().map(|log| log.inode).chain(self.directories.iter().map(|directory| directory.inode))
    }

    /// Whether it has more than [`ENTRIES_MAX`] entries.
    pub fn is_too_large(&self) -> bool {
        let names: usize = self.directories.iter().map(|directory| 1 + directory.names.len()).sum();
        self.programs.len() + self.logs.len() + self.lock_names.len() + names > ENTRIES_MAX
    }
}

/// A moment, as the leader has reported it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The applied index.
    pub index: LogIndex,
    /// The leader's clock.
    pub time: Timestamp,
}

/// A file to which several hosts append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLog {
    /// The file.
    pub inode: InodeId,
    /// Whether the mount still has it open for writing.
    pub has_writers: bool,
    /// The sequence of its unanswered size commit.
    pub commit: Option<Sequence>,
}

/// A directory in which several hosts create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDirectory {
    /// The directory.
    pub inode: InodeId,
    /// The names that the uncommitted changes add or remove.
    pub names: Vec<FileName>,
}

/// A name that the mount has made with a call that can take a lock, and has not removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockName {
    /// Its directory.
    pub parent: InodeId,
    /// The name.
    pub name: FileName,
    /// What it named.
    pub inode: InodeId,
    /// The change time that a link or a rename gave the inode. The next holder of such a lock may use the same inode.
    pub linked_at: Option<Timestamp>,
    /// The sequence of the mount's own unanswered removal.
    pub removal: Option<Sequence>,
}

//! How a resuming mount has used what it claims.
//!
//! By a [`crate::resume::Claim`] alone, any change of a claimed inode keeps the mount out. A [`Footprint`] lets the
//! metadata service tell a host that worked beside the mount from one that has replaced it. P4 in
//! `docs/reference/semantics.md` has the rule.
//!
//! From feature level 5 a footprint has a [`ResumeRule`], and the service knows which files are shared. Without one,
//! the mount lists only the logs and directories in which it has seen other hosts at work.

use crate::extensions::{Extension, Extensions, tag};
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
    /// The files to which it only appended.
    pub logs: Vec<SharedLog>,
    /// The directories in which it has only added or removed names without a commit.
    pub directories: Vec<SharedDirectory>,
    /// The names that it may hold as locks. Empty from feature level 6, at which the service records them itself.
    pub lock_names: Vec<LockName>,
    /// Whether it has made no others. Unused with a [`ResumeRule`].
    pub has_all_lock_names: bool,
    /// Later additions.
    pub extensions: Extensions,
}

/// Asks the service to judge a claim by what other sessions have taken. Feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeRule {
    /// The mount has `strict_fence`: it also stays out if another session has changed anything since
    /// [`Footprint::contact`].
    pub is_strict: bool,
    /// The index of its newest answered mutation. It may have removed and made its lock names itself until then.
    pub mutated_at: LogIndex,
}

impl Extension for ResumeRule {
    const TAG: u16 = tag::RESUME_RULE;
}

impl Footprint {
    /// Its rule, if it has one. One that cannot be decoded counts as the strictest.
    pub fn rule(&self) -> Option<ResumeRule> {
        self.extensions.get().unwrap_or(Some(ResumeRule { is_strict: true, mutated_at: LogIndex(0) }))
    }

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

/// A file to which the mount has only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLog {
    /// The file.
    pub inode: InodeId,
    /// Whether the mount still has it open for writing.
    pub has_writers: bool,
    /// The sequence of its unanswered size commit.
    pub commit: Option<Sequence>,
}

/// A directory in which the mount has uncommitted changes of names.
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
    pub name: FileName,
    /// What it named.
    pub inode: InodeId,
    /// The change time that a link or a rename gave the inode. The next holder of such a lock may use the same inode.
    /// Unused with a [`ResumeRule`].
    pub linked_at: Option<Timestamp>,
    /// The sequence of the mount's own unanswered removal.
    pub removal: Option<Sequence>,
}

//! The rule that tells a mount which has only paused from one that another host has replaced: P4 in
//! `docs/reference/semantics.md`. `absences.rs` and `findings.rs` gather the facts.
//!
//! Invariant: a fact that is in doubt counts against the mount.

#[cfg(test)]
mod model;

use holdfast_types::InodeId;
use holdfast_wire::open::OpenRule;

/// What the mount did with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    Reads,
    Runs,
    /// It appended to the file, or changed names in the directory, while other hosts did too.
    Shares,
    /// It wrote or locked it, or has not said.
    Owns,
}

/// What other hosts have done with an inode since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// They have only written to the file, or changed names in the directory that the mount has not.
    Added,
    /// They have removed its last name, and left its content alone.
    Retired,
    Other,
    /// The records have overflowed.
    Unknown,
}

/// The facts about one claimed inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finding {
    pub(super) inode: InodeId,
    pub(super) hold: Hold,
    pub(super) policy: OpenRule,
    pub(super) change: Change,
}

/// What has become of the mount's lock names, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockNames {
    #[default]
    Intact,
    /// One may have been removed. A consumer does that to a producer's files, and a successor to a stale lock.
    InDoubt,
    /// Another host has made one of them again, in this directory.
    Broken(InodeId),
}

/// All that the decision depends on.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) had_volume: bool,
    pub(super) is_volume_changed: bool,
    /// Another host may have opened and locked any file without a record.
    pub(super) has_unreported_uses: bool,
    pub(super) inodes: Vec<Finding>,
    /// A file on which another host has taken one of the mount's locks.
    pub(super) lost_lock: Option<InodeId>,
    pub(super) lock_names: LockNames,
}

/// Why a mount stays out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Replaced {
    #[error("another host has changed the volume, which this mount had to itself")]
    Volume,
    #[error("another host had the volume to itself, and did not report what it opened and locked")]
    Unreported,
    #[error("another host has changed inode {}, or opened it for writing", .0.get())]
    Inode(InodeId),
    #[error("other hosts have changed too many files to rule out inode {}", .0.get())]
    Overflow(InodeId),
    #[error("another host has locked inode {}", .0.get())]
    Lock(InodeId),
    #[error("another host has replaced a name in inode {} that this mount may have made as a lock", .0.get())]
    LockName(InodeId),
}

/// Decides whether a mount may go on.
pub(super) fn decide(facts: &Facts) -> Result<(), Replaced> {
    if facts.had_volume && facts.is_volume_changed {
        return Err(Replaced::Volume);
    }
    if facts.had_volume && facts.has_unreported_uses {
        return Err(Replaced::Unreported);
    }
    if let LockNames::Broken(directory) = facts.lock_names {
        return Err(Replaced::LockName(directory));
    }
    for finding in &facts.inodes {
        match (effective_hold(finding, facts.lock_names), finding.change) {
            (Hold::Runs | Hold::Owns, _) if facts.has_unreported_uses => return Err(Replaced::Unreported),
            (Hold::Reads, _) | (_, Change::None) | (Hold::Shares, Change::Added) | (Hold::Runs, Change::Retired) => {}
            (_, Change::Unknown) => return Err(Replaced::Overflow(finding.inode)),
            (_, Change::Added | Change::Retired | Change::Other) => return Err(Replaced::Inode(finding.inode)),
        }
    }
    facts.lost_lock.map_or(Ok(()), |inode| Err(Replaced::Lock(inode)))
}

/// A program that counts on an open policy or on a lock name expects no other writer, whatever it does itself.
fn effective_hold(finding: &Finding, lock_names: LockNames) -> Hold {
    match (finding.hold, finding.policy) {
        (_, OpenRule::Exclusive) | (Hold::Shares, OpenRule::SingleWriter) => Hold::Owns,
        (Hold::Shares, _) if lock_names != LockNames::Intact => Hold::Owns,
        (hold, _) => hold,
    }
}

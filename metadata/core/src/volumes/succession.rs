//! The rule that tells a mount which has only paused from one that another host has replaced: P4 in
//! `docs/reference/semantics.md`. `absences/` and `inquiry.rs` gather the facts.
//!
//! Invariant: a fact that is in doubt counts against the mount.

#[cfg(test)]
mod model;

use holdfast_types::{InodeId, check};
use holdfast_wire::open::OpenRule;

/// What the mount did with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Involvement {
    Reads,
    Runs,
    /// It only changed names in the directory, or only appended to a file that it shares or has closed.
    Shares,
    /// It wrote or locked it, or has not said.
    Owns,
}

/// What other hosts have done with an inode since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// They have only appended to the file, or changed names in the directory that the mount has not.
    Added,
    /// They have removed its last name, and left its content alone.
    Retired,
    Other,
    /// The records have overflowed.
    Unknown,
}

/// The facts about one claimed inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimedInode {
    pub(super) inode: InodeId,
    pub(super) involvement: Involvement,
    pub(super) policy: OpenRule,
    pub(super) change: Change,
    /// Another host has renamed a directory above it.
    pub(super) is_moved: bool,
    /// It is a directory on which a program may have `flock`.
    pub(super) has_token: bool,
}

/// What has become of the mount's lock names, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockNames {
    #[default]
    Intact,
    /// One may have been removed. Only `inquiry/lock_names.rs` finds this.
    InDoubt,
    /// Another host has replaced one of them, in this directory.
    Broken(InodeId),
}

/// All that the decision depends on.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) had_volume: bool,
    pub(super) is_volume_changed: bool,
    /// Another host may have opened and locked any file without a record.
    pub(super) has_unreported_uses: bool,
    /// The mount has `strict_fence`, and another host may have changed something during its silence.
    pub(super) is_overtaken: bool,
    pub(super) inodes: Vec<ClaimedInode>,
    /// A file on which another host has taken one of the mount's locks.
    pub(super) lost_lock: Option<InodeId>,
    pub(super) lock_names: LockNames,
}

/// Why a mount stays out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Replaced {
    #[error("another host has changed the volume, which this mount had to itself")]
    Volume,
    #[error("another host has changed the volume while this mount was silent, and the mount has strict_fence")]
    Overtaken,
    #[error("another host had the volume to itself, and did not report what it opened and locked")]
    Unreported,
    #[error("another host has changed inode {}, which this mount held", .0.get())]
    Inode(InodeId),
    #[error("another host has renamed a directory above inode {}, which this mount held", .0.get())]
    Moved(InodeId),
    #[error("other hosts have changed too many files to rule out inode {}", .0.get())]
    Overflow(InodeId),
    #[error("another host has locked inode {}", .0.get())]
    Lock(InodeId),
    #[error("another host has replaced a name in inode {} that this mount may have made as a lock", .0.get())]
    LockName(InodeId),
}

/// Decides whether a mount may go on.
pub(super) fn decide(facts: &Facts) -> Result<(), Replaced> {
    if check!("no resume of a sole mount after a change", facts.had_volume && facts.is_volume_changed) {
        return Err(Replaced::Volume);
    }
    if check!("no resume of a sole mount after unreported uses", facts.had_volume && facts.has_unreported_uses) {
        return Err(Replaced::Unreported);
    }
    if check!("no resume of a strict mount after a change", facts.is_overtaken) {
        return Err(Replaced::Overtaken);
    }
    if let LockNames::Broken(directory) = facts.lock_names
        && check!("no resume after a broken lock name")
    {
        return Err(Replaced::LockName(directory));
    }
    for claimed in &facts.inodes {
        let involvement = effective_involvement(claimed, facts.lock_names);
        let is_held = matches!(involvement, Involvement::Shares | Involvement::Owns) || claimed.has_token;
        if check!("no resume below a renamed directory", is_held && claimed.is_moved) {
            return Err(Replaced::Moved(claimed.inode));
        }
        match (involvement, claimed.change) {
            (Involvement::Runs | Involvement::Owns, _)
                if check!("no resume after unreported uses", facts.has_unreported_uses) =>
            {
                return Err(Replaced::Unreported);
            }
            (Involvement::Reads, _)
            | (_, Change::None)
            | (Involvement::Shares, Change::Added)
            | (Involvement::Runs, Change::Retired) => {}
            (_, Change::Unknown) => {
                if check!("no resume after too many writes") {
                    return Err(Replaced::Overflow(claimed.inode));
                }
            }
            (_, Change::Added | Change::Retired | Change::Other) => {
                if check!("no resume after a write to a claimed file") {
                    return Err(Replaced::Inode(claimed.inode));
                }
            }
        }
    }
    facts.lost_lock.filter(|_| check!("no resume after a lost lock")).map_or(Ok(()), |inode| Err(Replaced::Lock(inode)))
}

/// A program that counts on an open policy or on a lock name expects no other writer, whatever it does itself.
fn effective_involvement(claimed: &ClaimedInode, lock_names: LockNames) -> Involvement {
    match (claimed.involvement, claimed.policy) {
        (_, OpenRule::Exclusive) | (Involvement::Shares, OpenRule::SingleWriter) => Involvement::Owns,
        (Involvement::Shares, _) if lock_names != LockNames::Intact => Involvement::Owns,
        (involvement, _) => involvement,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(2);

    fn facts(involvement: Involvement, policy: OpenRule, change: Change) -> Facts {
        Facts {
            inodes: vec![ClaimedInode { inode: FILE, involvement, policy, change, is_moved: false, has_token: false }],
            ..Facts::default()
        }
    }

    #[test]
    fn each_hold_survives_only_the_changes_that_take_nothing_from_it() {
        let changes = [Change::None, Change::Added, Change::Retired, Change::Other, Change::Unknown];
        let table = [
            (Involvement::Reads, OpenRule::Shared, [true, true, true, true, true]),
            (Involvement::Reads, OpenRule::Exclusive, [true, false, false, false, false]),
            (Involvement::Runs, OpenRule::Shared, [true, false, true, false, false]),
            (Involvement::Shares, OpenRule::Shared, [true, true, false, false, false]),
            (Involvement::Shares, OpenRule::SingleWriter, [true, false, false, false, false]),
            (Involvement::Owns, OpenRule::Shared, [true, false, false, false, false]),
        ];
        for (involvement, policy, resumes) in table {
            let found = changes.map(|change| decide(&facts(involvement, policy, change)).is_ok());
            assert_eq!(found, resumes, "{involvement:?} under {policy}");
        }
    }

    #[test]
    fn a_lost_volume_or_lock_keeps_a_mount_out_whatever_became_of_its_files() {
        let owner = || facts(Involvement::Owns, OpenRule::Shared, Change::None);
        let sharer = facts(Involvement::Shares, OpenRule::Shared, Change::Added);
        let table = [
            (Facts { is_volume_changed: true, ..owner() }, Ok(())),
            (Facts { had_volume: true, is_volume_changed: true, ..owner() }, Err(Replaced::Volume)),
            (Facts { has_unreported_uses: true, ..owner() }, Err(Replaced::Unreported)),
            (Facts { had_volume: true, has_unreported_uses: true, ..Facts::default() }, Err(Replaced::Unreported)),
            (Facts { is_overtaken: true, ..Facts::default() }, Err(Replaced::Overtaken)),
            (Facts { lost_lock: Some(FILE), ..owner() }, Err(Replaced::Lock(FILE))),
            (Facts { lock_names: LockNames::Broken(FILE), ..owner() }, Err(Replaced::LockName(FILE))),
            (Facts { lock_names: LockNames::InDoubt, ..sharer }, Err(Replaced::Inode(FILE))),
        ];
        for (facts, verdict) in table {
            assert_eq!(decide(&facts), verdict, "{facts:?}");
        }
    }
}

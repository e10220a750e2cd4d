//! A volume's backups by their branches: their order, and the breaks that only the operator may cross. No I/O.
//!
//! Invariants:
//! * Snapshot ids order only the backups of one branch. Branches are in the order in which they reached the repository.
//! * A state is left behind only for a later one of its branch, for one that continues it, or if the operator accepts.

use crate::format::{Backup, BackupId, VolumeKey};
use holdfast_types::{Timestamp, VolumeId};
use holdfast_wire::branches::{Branch, Cause, Descent, FIRST_BRANCH, Position};
use std::collections::{BTreeMap, BTreeSet};

/// What one side of a break has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Side {
    pub backup: BackupId,
    /// When that was taken.
    pub taken: Timestamp,
    /// The bytes of its files.
    pub bytes: u64,
    pub inodes: u64,
}

impl From<&Backup> for Side {
    fn from(backup: &Backup) -> Self {
        Self { backup: backup.id, taken: backup.origin.taken, bytes: backup.bytes, inodes: backup.inodes }
    }
}

/// A backup or a standby's point that stays until the operator decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBackup {
    /// The volume that was backed up.
    pub volume: VolumeKey,
    /// The break. `None` if none is recorded, but the ids and the times of the backups disagree.
    pub cause: Option<Cause>,
    /// What stays.
    pub kept: Side,
    pub newest: Side,
}

/// The backups of one branch, oldest first. There is at least one.
struct Line<'a> {
    /// `None` for the first branch.
    branch: Option<Branch>,
    backups: Vec<&'a Backup>,
    /// An earlier release has restored the metadata without starting a branch, and the ids went back.
    is_ordered_by_time: bool,
}

impl<'a> Line<'a> {
    fn new(branch: Option<Branch>, mut backups: Vec<&'a Backup>) -> Self {
        backups.sort_by_key(|backup| (backup.origin.order(), backup.sequence, backup.origin.taken, backup.id));
        // The times alone could come from a wrong clock, and the sequence alone from a backup of an old snapshot.
        let is_ordered_by_time =
            backups.array_windows().any(|[first, next]| went_back(next, first) && first.sequence > next.sequence);
        if is_ordered_by_time {
            backups.sort_by_key(|backup| backup.origin.taken);
        }
        Self { branch, backups, is_ordered_by_time }
    }

    fn began(&self) -> Option<Timestamp> {
        self.branch.map(|branch| branch.began.time)
    }

    /// The sequence of the last backup that found the volume on this branch. It never returns to one that it has left.
    fn last_current(&self) -> Option<u64> {
        self.backups.iter().filter(|backup| backup.was_on_current_branch()).map(|backup| backup.sequence).max()
    }

    fn complete(&self) -> impl DoubleEndedIterator<Item = &'a Backup> {
        self.backups.iter().copied().filter(|backup| backup.is_faithful())
    }

    /// The last complete backup. While a prune may yet abort that one, also the last confirmed one.
    fn tips(&self) -> impl Iterator<Item = &'a Backup> + use<'a> {
        let unconfirmed = self.complete().next_back().filter(|backup| backup.is_unconfirmed);
        self.complete().rfind(|backup| !backup.is_unconfirmed).into_iter().chain(unconfirmed)
    }

    /// The backups after the last complete one that may be the only copy of some files: the last partial one, and each
    /// of a snapshot that has been through a loss of data. Any of those may have zeros where another has the data.
    fn doubtful(&self) -> impl Iterator<Item = &'a Backup> {
        let complete = self.tips().find(|tip| !tip.is_unconfirmed).map(|tip| tip.origin.order());
        let last_partial = self.backups.iter().rfind(|backup| backup.is_partial()).map(|backup| backup.id);
        let later = self.backups.iter().copied().filter(move |backup| Some(backup.origin.order()) > complete);
        later.filter(move |backup| !backup.is_faithful() && (!backup.is_partial() || Some(backup.id) == last_partial))
    }

    /// The backups that a break after this branch puts at stake.
    fn at_stake(&self) -> impl Iterator<Item = &'a Backup> {
        self.tips().chain(self.doubtful())
    }
}

/// Whether `later` is later by its time but not by its id, and no recorded branch rules out a metadata restore between.
fn went_back(earlier: &Backup, later: &Backup) -> bool {
    later.origin.taken > earlier.origin.taken
        && later.origin.order() < earlier.origin.order()
        && !(earlier.has_history() && later.has_history())
}

fn is_loss_since(branch: &Branch, taken: Timestamp) -> bool {
    branch.cause == Cause::DataLoss && branch.began.time >= taken
}

fn id_of(branch: Option<Branch>) -> u64 {
    branch.map_or(FIRST_BRANCH, |branch| branch.id)
}

/// The backups of one volume.
pub struct History<'a> {
    /// The branches that they record.
    branches: BTreeMap<u64, Branch>,
    /// Oldest first.
    lines: Vec<Line<'a>>,
    accepted: &'a [Position],
}

impl<'a> History<'a> {
    /// `accepted` has the states that the operator has given up.
    pub fn new(backups: impl Iterator<Item = &'a Backup> + Clone, accepted: &'a [Position]) -> Self {
        let branches = backups.clone().filter_map(Backup::branch).map(|branch| (branch.id, branch)).collect();
        let mut history = Self { branches, lines: Vec::new(), accepted };
        let mut groups: BTreeMap<u64, Vec<&Backup>> = BTreeMap::new();
        for backup in backups {
            groups.entry(id_of(history.branch_of(backup))).or_default().push(backup);
        }
        let mut lines: Vec<Line<'a>> =
            groups.into_iter().map(|(id, backups)| Line::new(history.branches.get(&id).copied(), backups)).collect();
        lines.sort_by_key(Line::began);
        // A branch that has only backups of its old snapshots follows the one that began before it.
        let mut rank = None;
        let mut ranked = Vec::new();
        for line in lines {
            rank = line.last_current().or(rank);
            ranked.push((rank, line));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        history.lines = ranked.into_iter().map(|(_, line)| line).collect();
        history
    }

    /// An earlier release records no branch, even in a cluster that has them. Its backup is on the last that had begun.
    fn branch_of(&self, backup: &Backup) -> Option<Branch> {
        if backup.has_history() {
            return backup.branch();
        }
        let origin = &backup.origin;
        let had_begun = |branch: &Branch| branch.began.serial < origin.order() && branch.began.time <= origin.taken;
        self.branches.values().copied().filter(had_begun).max_by_key(|branch| branch.began.time)
    }

    pub fn position(&self, backup: &Backup) -> Position {
        backup.origin.position(id_of(self.branch_of(backup)))
    }

    /// The state that is continued by having all files of a backup. One that may lack data says nothing about the
    /// earlier states of its branch, so it counts as a branch of its own.
    pub fn vouched_for(&self, backup: &Backup) -> Position {
        if backup.is_faithful() { self.position(backup) } else { backup.origin.position(backup.id.0) }
    }

    fn continues(&self, heir: &Backup, old: &Backup) -> bool {
        let descent = Descent::of(&heir.labels);
        descent.continues(self.position(old)) || descent.continues(self.vouched_for(old))
    }

    fn is_accepted(&self, backup: &Backup) -> bool {
        let position = self.position(backup);
        self.accepted.iter().any(|accepted| accepted.covers(position))
    }

    /// Oldest first.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = &'a Backup> {
        self.lines.iter().flat_map(|line| line.backups.iter().copied())
    }

    pub fn newest_complete(&self) -> Option<&'a Backup> {
        self.backups().rfind(|backup| backup.is_faithful())
    }

    /// The last backups of all branches but that of `own`, unless the operator has given them up.
    pub fn other_tips(&self, own: &Backup) -> Vec<&'a Backup> {
        let others = self.lines.iter().filter(|line| line.branch != self.branch_of(own));
        others.flat_map(Line::at_stake).filter(|tip| !self.is_accepted(tip)).collect()
    }

    /// Whether data was given up after a backup, on any branch. A metadata restore can make the volume forget that.
    pub fn has_loss_since(&self, taken: Timestamp) -> bool {
        self.branches.values().any(|branch| is_loss_since(branch, taken))
    }

    /// The last backup that records a branch, for each branch that must stay known: one whose last backup is of an
    /// earlier release, and would count for the previous branch, and a loss of data after a backup that is held.
    pub fn witnesses(&self) -> Vec<&'a Backup> {
        let holds = self.holds();
        let mut witnesses = Vec::new();
        for line in &self.lines {
            let Some(branch) = &line.branch else { continue };
            let is_mixed = line.backups.last().is_some_and(|one| !one.has_history());
            if is_mixed || holds.iter().any(|hold| is_loss_since(branch, hold.kept.taken)) {
                witnesses.extend(line.backups.iter().copied().rfind(|one| one.has_history()));
            }
        }
        witnesses
    }

    /// The backups of the last branch that will be held once the volume's present branch has a backup too.
    pub fn awaiting_hold(&self) -> impl Iterator<Item = &'a Backup> {
        self.lines.last().into_iter().flat_map(Line::doubtful).filter(|backup| backup.has_been_through_loss())
    }

    /// The backups that no rule may remove, oldest branch first.
    pub fn holds(&self) -> Vec<HeldBackup> {
        let Some(newest) = self.backups().next_back() else { return Vec::new() };
        let mut holds = Vec::new();
        for (at, line) in self.lines.iter().enumerate() {
            let mut kept: Vec<(&Backup, Option<Cause>)> = Vec::new();
            if let later @ [next, ..] = &self.lines[at + 1..] {
                let heirs = || later.iter().flat_map(Line::complete).filter(|heir| !heir.is_unconfirmed);
                let is_continued = |tip: &Backup| heirs().any(|heir| self.continues(heir, tip));
                let open = line.at_stake().filter(|tip| !self.is_accepted(tip) && !is_continued(tip));
                kept.extend(open.map(|tip| (tip, next.branch.map(|branch| branch.cause))));
            }
            let tips: Vec<BackupId> = kept.iter().map(|(tip, _)| tip.id).collect();
            kept.extend(self.disputed(line).into_iter().filter(|one| !tips.contains(&one.id)).map(|one| (one, None)));
            holds.extend(kept.into_iter().map(|(backup, cause)| hold(backup, cause, newest)));
        }
        holds
    }

    /// The backups of earlier releases whose id and time put them on different sides of another backup.
    fn disputed(&self, line: &Line<'a>) -> Vec<&'a Backup> {
        // A backup of a file has no snapshot, and so no id.
        let is_open = |backup: &&Backup| backup.origin.order() > VolumeId(0) && !self.is_accepted(backup);
        let mut open: Vec<&Backup> = line.backups.iter().copied().filter(is_open).collect();
        open.sort_by_key(|backup| (backup.origin.order(), backup.origin.taken));
        let mut misplaced = BTreeSet::new();
        let mut latest = i128::MIN;
        for backup in &open {
            latest = latest.max(backup.origin.taken.as_nanos());
            misplaced.extend((backup.origin.taken.as_nanos() < latest).then_some(backup.id));
        }
        let mut earliest = i128::MAX;
        for backup in open.iter().rev() {
            earliest = earliest.min(backup.origin.taken.as_nanos());
            misplaced.extend((backup.origin.taken.as_nanos() > earliest).then_some(backup.id));
        }
        // Where the times give the order, a wrong one must not cost a backup of this release either.
        let last = line.backups.last().filter(|_| line.is_ordered_by_time);
        let is_overtaken = |backup: &Backup| last.is_some_and(|last| last.sequence < backup.sequence);
        open.retain(|backup| misplaced.contains(&backup.id) && (!backup.has_history() || is_overtaken(backup)));
        open
    }

    /// The states that the operator gives up by accepting the newest branch. They include those that a held backup
    /// continues, because that one may then be removed.
    pub fn to_accept(&self) -> Vec<Position> {
        let mut backups = self.backups().next_back().map(|newest| self.other_tips(newest)).unwrap_or_default();
        backups.extend(self.lines.iter().flat_map(|line| self.disputed(line)));
        let mut positions: Vec<Position> = Vec::new();
        for position in backups.into_iter().map(|backup| self.position(backup)) {
            positions.retain(|earlier| !position.covers(*earlier));
            positions.push(position);
        }
        positions
    }

    /// The newest complete backup that a standby may go on to from its point, and the break at which it then stops.
    pub fn follow(&self, point: &Backup) -> (Option<&'a Backup>, Option<HeldBackup>) {
        let own = self.branch_of(point);
        let began = own.map(|branch| branch.began.time);
        let first = (self.lines.iter().position(|line| line.branch == own))
            .or_else(|| self.lines.iter().position(|line| line.began() > began))
            .unwrap_or(self.lines.len().saturating_sub(1));
        let mut next = None;
        let mut stop: Option<HeldBackup> = None;
        for line in &self.lines[first..] {
            let Some(tip) = line.complete().next_back() else { continue };
            let reached = next.unwrap_or(point);
            let is_break = line.branch != own || went_back(reached, tip);
            let may_go = if is_break {
                self.is_accepted(reached) || line.complete().rev().any(|heir| self.continues(heir, reached))
            } else if line.is_ordered_by_time {
                tip.origin.taken > reached.origin.taken
            } else {
                tip.origin.order() > reached.origin.order()
            };
            if may_go {
                next = Some(tip);
                stop = None;
            } else if is_break {
                let cause = line.branch.filter(|_| line.branch != own).map(|branch| branch.cause);
                stop = Some(hold(reached, stop.map_or(cause, |first| first.cause), tip));
            }
        }
        (next, stop)
    }
}

fn hold(kept: &Backup, cause: Option<Cause>, newest: &Backup) -> HeldBackup {
    HeldBackup { volume: kept.origin.key(), cause, kept: kept.into(), newest: newest.into() }
}

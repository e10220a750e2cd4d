//! How the volumes of a repository are related by restores and promotions, and what follows from that. No I/O.
//!
//! ```text
//! db at site 1 ──●──●──●                  backups
//!                      └─ restored ──●──●      its successor: the first has made no backup since
//! db at site 1 ──●──●──●──●──●
//!                └─ promoted ──●──●       a fork: both go on
//! ```
//! Invariant: these answers only warn the operator, or ask for a choice. None selects a backup to apply or to remove,
//! so they may compare the clocks of two clusters.

use crate::bucket::Listing;
use crate::format::{Backup, VolumeKey};
use holdfast_types::Timestamp;
use holdfast_wire::branches::{Cause, Descent};
use holdfast_wire::volume::Labels;
use std::collections::{BTreeMap, BTreeSet};

/// The label with the [`Restoration`] of a volume, and of its backups. It is apart from their [`Descent`], because a
/// failback follows the ancestors in that without asking, and a restored volume may be a mere copy for tests.
pub const RESTORED_LABEL: &str = "holdfast.io/restored-from";
/// The most sources in that label.
const SOURCES_MAX: usize = 16;

/// Where a restored volume came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restoration {
    /// When the restore began, by the wall clock of its host.
    time: Timestamp,
    /// The [`VolumeKey`] of the backup's volume, and of those that this was restored from in turn.
    sources: Vec<String>,
}

impl Restoration {
    /// The labels of a volume that is restored from a backup.
    pub fn labels(backup: &Backup, time: Timestamp) -> Labels {
        let mut sources = vec![backup.origin.key().to_string()];
        sources.extend(Self::of(backup).into_iter().flat_map(|earlier| earlier.sources).take(SOURCES_MAX - 1));
        Labels::from([(RESTORED_LABEL.into(), format!("{} {}", time.as_nanos(), sources.join(" ")))])
    }

    fn of(backup: &Backup) -> Option<Self> {
        let mut words = backup.labels.get(RESTORED_LABEL)?.split(' ');
        let time = Timestamp::from_nanos(words.next()?.parse().ok()?);
        Some(Self { time, sources: words.map(str::to_owned).collect() })
    }
}

impl Backup {
    /// The [`VolumeKey`] of the volume that its own was restored from.
    pub fn restored_from(&self) -> Option<String> {
        Restoration::of(self)?.sources.into_iter().next()
    }
}

/// What another volume is to a given one. Later variants are more likely to have replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relation {
    /// It has the same name, and no recorded history in common.
    Namesake,
    /// They have a history in common, but the given one has gone on beside it.
    Relative,
    /// It goes on with the given one's history at the same time, although its last backup is not the later one.
    Fork,
    /// It was restored from the given one under another name, and that has made no backup since.
    Heir,
    /// It has taken the given one's name or, by a promotion, its role. That has made no backup since.
    Successor,
}

/// The last backup of another volume, which may have work that the last one of a given volume lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newer {
    pub backup: Backup,
    /// What its volume is to the given one.
    pub relation: Relation,
}

/// What the backups of one volume record.
#[derive(Default)]
struct Member<'a> {
    /// Its backups, in the order of its history. Two kinds are left out: backups of a standby's points, whose data
    /// another volume has written, and backups of snapshots on a branch that the volume had left.
    backups: Vec<&'a Backup>,
    /// The listed volumes that promotions lead here from.
    promoted_from: BTreeSet<String>,
    restored_from: BTreeSet<String>,
}

impl<'a> Member<'a> {
    fn last(&self) -> Option<&'a Backup> {
        self.backups.last().copied()
    }

    /// When it was last restored or promoted, if a backup still records that.
    fn began(&self) -> Option<Timestamp> {
        let branches = self.backups.iter().filter_map(|backup| backup.branch());
        let promoted = branches.filter(|branch| branch.cause == Cause::Promotion).map(|branch| branch.began.time);
        promoted.chain(self.restored()).max()
    }

    fn restored(&self) -> Option<Timestamp> {
        Some(Restoration::of(self.last()?)?.time)
    }

    /// Whether it was made from another volume, and had no backup yet at this sequence and time.
    fn has_begun_after(&self, sequence: Option<u64>, taken: Timestamp) -> bool {
        let branch = self.last().and_then(Backup::branch);
        let mut present = self.backups.iter().filter(|backup| backup.branch() == branch);
        !(self.promoted_from.is_empty() && self.restored_from.is_empty())
            && present.all(|backup| Some(backup.sequence) > sequence)
            && self.restored().is_none_or(|time| time > taken)
    }
}

/// The volumes of a listing, by the text of their [`VolumeKey`].
struct Kin<'a>(BTreeMap<String, Member<'a>>);

impl<'a> Kin<'a> {
    /// It has the volume `own` even if that has no backups.
    fn new(listing: &'a Listing, own: VolumeKey) -> Self {
        let mut volumes: BTreeMap<VolumeKey, Vec<&Backup>> = BTreeMap::from([(own, Vec::new())]);
        for backup in &listing.backups {
            volumes.entry(backup.origin.key()).or_default().push(backup);
        }
        let member = |backups: &[&'a Backup]| {
            let mut member = Member::default();
            let mut descents: Vec<Descent> =
                backups.iter().map(|one| Descent::of(&one.labels).ancestors_only()).collect();
            descents.dedup();
            for descent in descents.iter().filter(|descent| **descent != Descent::default()) {
                let ancestors = volumes.keys().filter(|key| descent.has_ancestor(key.cluster, key.id));
                member.promoted_from.extend(ancestors.map(VolumeKey::to_string));
            }
            for backup in backups {
                member.restored_from.extend(Restoration::of(backup).into_iter().flat_map(|found| found.sources));
                let is_past = backup.has_history() && !backup.was_on_current_branch();
                if !is_past && backup.branch().is_none_or(|branch| branch.cause != Cause::Replacement) {
                    member.backups.push(backup);
                }
            }
            member
        };
        Self(volumes.iter().map(|(key, backups)| (key.to_string(), member(backups))).collect())
    }

    /// A volume, and all that it was made from.
    fn ancestry<'b>(&'b self, volume: &'b str) -> BTreeSet<&'b str> {
        let mut all = BTreeSet::new();
        let mut open = vec![volume];
        while let Some(next) = open.pop() {
            if all.insert(next)
                && let Some(member) = self.0.get(next)
            {
                open.extend(member.promoted_from.iter().chain(&member.restored_from).map(String::as_str));
            }
        }
        all
    }

    /// Whether one was promoted from the other.
    fn are_partners(&self, one: &str, other: &str) -> bool {
        self.0[one].promoted_from.contains(other) || self.0[other].promoted_from.contains(one)
    }

    fn have_common_ancestor(&self, one: &str, other: &str) -> bool {
        !self.ancestry(one).is_disjoint(&self.ancestry(other))
    }
}

impl Listing {
    /// The backup of another volume of this name or descent that is most likely to have replaced the last one of
    /// `known`'s volume. `known` need not be listed any more. The backups of `except` do not count.
    pub fn newer_than(&self, known: &Backup, except: Option<VolumeKey>) -> Option<Newer> {
        let volume = known.origin.key();
        let kin = Kin::new(self, volume);
        let own = volume.to_string();
        let listed = self.of(volume).next_back();
        let sequence = listed.map(|backup| backup.sequence);
        let taken = listed.map_or(known.origin.taken, |backup| backup.origin.taken.max(known.origin.taken));
        let names = [known, listed.unwrap_or(known)].map(|backup| &backup.origin.volume);
        let ancestry = kin.ancestry(&own);
        let newer = |(other, member): (&String, &Member<'_>)| {
            let backup = member.last().filter(|backup| *other != own && Some(backup.origin.key()) != except)?;
            let has_name = names.contains(&&backup.origin.volume);
            let is_in_cluster = backup.origin.cluster == volume.cluster;
            let is_newer = match sequence {
                Some(sequence) if !is_in_cluster => backup.sequence > sequence,
                Some(_) | None => backup.origin.taken > taken,
            };
            if !is_newer {
                return None;
            }
            let descends = kin.ancestry(other).contains(own.as_str());
            let is_related =
                descends || ancestry.contains(other.as_str()) || (has_name && kin.have_common_ancestor(&own, other));
            let is_after = member.has_begun_after(sequence, taken);
            let relation = if has_name && is_in_cluster {
                Relation::Successor
            } else if !is_related {
                has_name.then_some(Relation::Namesake)?
            } else if is_after && (has_name || member.promoted_from.contains(&own)) {
                Relation::Successor
            } else if is_after && descends {
                Relation::Heir
            } else {
                Relation::Relative
            };
            Some(Newer { backup: backup.clone(), relation })
        };
        let fork =
            self.fork_of(volume).filter(|fork| Some(fork.origin.key()) != except && Some(fork.sequence) <= sequence);
        let fork = fork.map(|backup| Newer { backup: backup.clone(), relation: Relation::Fork });
        kin.0.iter().filter_map(newer).chain(fork).max_by_key(|newer| (newer.relation, newer.backup.sequence))
    }

    /// The last backup of a volume in another cluster that goes on with this volume's history at the same time.
    ///
    /// Nothing records that the other has stopped. So it counts only if it has made a backup since the one before this
    /// volume's last.
    pub(crate) fn fork_of(&self, volume: VolumeKey) -> Option<&Backup> {
        let kin = Kin::new(self, volume);
        let own = volume.to_string();
        let ours = &kin.0[&own];
        let (newest, earlier) = ours.backups.split_last()?;
        let oldest = earlier.last().map_or(0, |last| last.sequence);
        let descent = Descent::of(&newest.labels);
        let forks = kin.0.iter().filter_map(|(other, theirs)| {
            let backup = theirs.last().filter(|one| one.origin.cluster != volume.cluster && one.sequence >= oldest)?;
            let has_name = backup.origin.volume == newest.origin.volume;
            let is_related = kin.are_partners(&own, other) || (has_name && kin.have_common_ancestor(&own, other));
            let overlap = Some(backup.origin.taken) > ours.began() && Some(newest.origin.taken) > theirs.began();
            let is_continued = || descent.continues(self.history(backup.origin.key()).position(backup));
            (is_related && overlap && !is_continued()).then_some(backup)
        });
        forks.max_by_key(|backup| backup.sequence)
    }
}

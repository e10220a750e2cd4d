//! The order of backups, and the rules that choose which of them to keep.
//!
//! Invariant: neither reads a clock. Only a newer backup of the same volume can displace an older one, a partial or
//! unconfirmed one never displaces a complete one, and the newest always stays.

use crate::format::{Backup, BackupId};
use crate::history::History;
use std::collections::{BTreeMap, BTreeSet};

const DAY: i64 = 86_400;

/// Sorts backups, oldest first: as they were made, but those of one volume by its history.
pub fn sort(backups: &mut [Backup]) {
    backups.sort_by_key(|backup| (backup.sequence, backup.origin.taken, backup.id));
    let mut volumes: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (at, backup) in backups.iter().enumerate() {
        volumes.entry(backup.origin.key()).or_default().push(at);
    }
    for places in volumes.into_values() {
        let own: Vec<Backup> = History::new(places.iter().map(|at| &backups[*at]), &[]).backups().cloned().collect();
        for (at, backup) in places.into_iter().zip(own) {
            backups[at] = backup;
        }
    }
}

/// The backups of one volume that rules do not keep. `keeps` says for each of some backups whether the rules keep it.
/// They are asked about all backups, and about the confirmed, complete ones alone. All lists are oldest first.
pub fn unkept(backups: &[&Backup], keeps: impl Fn(&[&Backup]) -> Vec<bool>) -> Vec<BackupId> {
    let kept_among = |is_member: &dyn Fn(&Backup) -> bool| -> BTreeSet<BackupId> {
        let some: Vec<&Backup> = backups.iter().copied().filter(|backup| is_member(backup)).collect();
        some.iter().zip(keeps(&some)).filter(|(_, is_kept)| *is_kept).map(|(backup, _)| backup.id).collect()
    };
    let is_certain = |backup: &Backup| backup.is_faithful() && !backup.is_unconfirmed;
    let mut kept = &kept_among(&|_| true) | &kept_among(&is_certain);
    // An unconfirmed backup may be about to be aborted, or may only have lost its marker.
    for doubtful in backups.iter().filter(|backup| backup.is_unconfirmed && !backup.is_partial()) {
        kept.extend(kept_among(&|backup| is_certain(backup) || backup.id == doubtful.id).get(&doubtful.id));
    }
    backups.iter().map(|backup| backup.id).filter(|id| !kept.contains(id)).collect()
}

/// How many backups of each volume to keep. A rule for a period keeps the newest backup of each of the last periods that
/// have one. Periods are in UTC, and weeks start on Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    /// The newest backups.
    pub last: u32,
    /// Hours.
    pub hourly: u32,
    /// Days.
    pub daily: u32,
    /// Weeks.
    pub weekly: u32,
    /// Calendar months.
    pub monthly: u32,
}

impl Keep {
    /// The backups that no rule keeps, among backups in the order of [`crate::Listing`]. Each volume counts separately,
    /// whatever its name is.
    pub fn expired(&self, backups: &[Backup]) -> Vec<BackupId> {
        let mut volumes: BTreeMap<_, Vec<&Backup>> = BTreeMap::new();
        for backup in backups {
            volumes.entry(backup.origin.key()).or_default().push(backup);
        }
        volumes.values().flat_map(|backups| unkept(backups, |some| self.keeps(some)).into_iter().rev()).collect()
    }

    fn keeps(&self, backups: &[&Backup]) -> Vec<bool> {
        let mut rules = [self.last.max(1), self.hourly, self.daily, self.weekly, self.monthly].map(|n| (n, None));
        let mut kept = vec![false; backups.len()];
        for (at, backup) in backups.iter().enumerate().rev() {
            let seconds = backup.origin.taken.seconds;
            let day = seconds.div_euclid(DAY);
            let periods = [at as i64, seconds.div_euclid(3600), day, (day + 3).div_euclid(7), month(day)];
            for ((left, last), period) in rules.iter_mut().zip(periods) {
                if *left > 0 && *last != Some(period) {
                    *left -= 1;
                    *last = Some(period);
                    kept[at] = true;
                }
            }
        }
        kept
    }
}

/// The number of the Gregorian month in which a day since 1970 lies. Years start in March, after the leap day.
fn month(day: i64) -> i64 {
    let since_year_0 = day + 719_468;
    let era = since_year_0.div_euclid(146_097);
    let day_of_era = since_year_0.rem_euclid(146_097);
    let year = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year + year / 4 - year / 100);
    (era * 400 + year) * 12 + (5 * day_of_year + 2) / 153
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Origin;
    use holdfast_types::{Timestamp, VolumeId};

    /// 2024-01-01, a Monday.
    const NEW_YEAR: i64 = 19_723;

    fn backup(id: u64, day: i64) -> Backup {
        let taken = Timestamp { seconds: (NEW_YEAR + day) * DAY, nanos: 0 };
        let origin = Origin { taken, snapshot: VolumeId(id), ..Origin::default() };
        Backup {
            id: BackupId(id),
            sequence: id,
            origin,
            labels: BTreeMap::new(),
            bytes: 0,
            inodes: 0,
            is_unconfirmed: false,
        }
    }

    fn kept(keep: Keep, backups: &[Backup]) -> Vec<u64> {
        let expired = keep.expired(backups);
        backups.iter().filter(|backup| !expired.contains(&backup.id)).map(|backup| backup.id.0).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods() {
        let daily: Vec<Backup> = (0..=65).map(|day| backup(day, day as i64)).collect();
        assert_eq!(kept(Keep { daily: 2, weekly: 3, ..Keep::default() }, &daily), [55, 62, 64, 65]);
        assert_eq!(kept(Keep { monthly: 9, ..Keep::default() }, &daily), [30, 59, 65]);
        assert_eq!(kept(Keep::default(), &daily), [65]);
    }

    #[test]
    fn a_wrong_clock_does_not_make_an_old_backup_the_newest() {
        let mut backups = [backup(2, 1), backup(1, 9000), backup(3, 2), backup(0, 0)];
        backups[3].sequence = 4;
        sort(&mut backups);
        assert_eq!(backups.each_ref().map(|backup| backup.id.0), [0, 1, 2, 3]);
    }

    #[test]
    fn only_a_complete_backup_of_the_same_volume_displaces_a_complete_one() {
        let mut backups: Vec<Backup> = (0..7).map(|id| backup(id, 0)).collect();
        backups[0].origin.source = VolumeId(9);
        backups[1].origin.cluster.0 = 9;
        backups[2].origin.volume = "its former name".into();
        backups[4].is_unconfirmed = true;
        for backup in backups[5..].iter_mut() {
            backup.set_unread(1);
        }
        assert_eq!(kept(Keep { last: 1, daily: 7, ..Keep::default() }, &backups), [0, 1, 3, 4, 6]);
    }

    #[test]
    fn a_backup_that_has_lost_its_confirmation_is_displaced_only_by_a_confirmed_complete_one() {
        let mut backups: Vec<Backup> = (0..3).map(|id| backup(id, 0)).collect();
        for backup in backups[..2].iter_mut() {
            backup.is_unconfirmed = true;
        }
        backups[2].set_unread(1);
        assert_eq!(kept(Keep::default(), &backups), [0, 1, 2]);
        backups[1].is_unconfirmed = false;
        assert_eq!(kept(Keep::default(), &backups), [1, 2]);
    }
}

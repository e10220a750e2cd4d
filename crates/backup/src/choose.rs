//! Which volume or backup a word on the command line means. No I/O.
//!
//! Invariant: nothing is guessed. A name means the cluster's live volume of that name. Otherwise it must fit one volume.

use crate::bucket::Listing;
use crate::error::{Error, Result};
use crate::format::{Backup, BackupId, VolumeKey};
use holdfast_wire::standby::Point;
use std::collections::BTreeMap;

/// The shortest beginning of an id that selects a backup.
const PREFIX_MIN: usize = 4;

/// The volumes of the cluster that a command was given, by name.
pub type Live = BTreeMap<String, VolumeKey>;

impl Listing {
    /// The backups that are complete, whether or not their manifests can be read.
    pub fn ids(&self) -> impl Iterator<Item = BackupId> + '_ {
        self.backups.iter().map(|backup| backup.id).chain(self.unreadable.iter().copied())
    }

    /// The backup whose id begins with `text`.
    ///
    /// # Errors
    /// If there is none, or several.
    pub fn by_id(&self, text: &str) -> Result<BackupId> {
        let all = self.ids().chain(self.unmarked.iter().copied());
        match all.filter(|id| text.len() >= PREFIX_MIN && id.to_string().starts_with(text)).collect::<Vec<_>>()[..] {
            [] => Err(Error::NoBackup(format!("{text:?}"))),
            [id] => Ok(id),
            _ => Err(Error::Invalid(format!("several ids begin with {text:?}; give more digits"))),
        }
    }

    /// The volume with backups that a name or a [`VolumeKey`] means, if there is one. A live volume without backups
    /// yields its name to another, because a new cluster may have taken the names of a lost one.
    ///
    /// # Errors
    /// If it fits several volumes. The message lists them.
    pub fn volume(&self, text: &str, live: &Live) -> Result<Option<VolumeKey>> {
        if let Some(key) = live.get(text).filter(|key| self.of(**key).next().is_some()) {
            return Ok(Some(*key));
        }
        let fits = |backup: &&Backup| backup.origin.volume == text || backup.origin.key().to_string() == text;
        let newest: BTreeMap<_, _> = self.backups.iter().filter(fits).map(|one| (one.origin.key(), one.id)).collect();
        if newest.len() <= 1 {
            return Ok(newest.into_keys().next());
        }
        let all: Vec<String> = newest.iter().map(|(key, id)| format!("{key} (newest backup {id})")).collect();
        Err(Error::Invalid(format!(
            "several volumes were named {text:?}; give one of these instead: {}",
            all.join(", ")
        )))
    }

    /// The backup to restore: `VOLUME` or `VOLUME@SNAPSHOT` for the newest, or an id. A volume's name wins over an id
    /// that begins with it. Without a text, all backups must have one name.
    ///
    /// # Errors
    /// If there is none, or if it is in doubt.
    pub fn to_restore(&self, text: Option<&str>, live: &Live) -> Result<BackupId> {
        let text = text.map_or_else(|| self.only_name(), Ok)?;
        let (volume, snapshot) = match (self.volume(text, live)?, text.rsplit_once('@')) {
            (None, Some((name, snapshot))) => (self.volume(name, live)?, Some(snapshot)),
            (volume, _) => (volume, None),
        };
        let Some(volume) = volume else { return self.by_id(text) };
        self.check_newest_is_known()?;
        let newest = self.of(volume).rfind(|backup| snapshot.is_none() || backup.origin.name.as_deref() == snapshot);
        newest.map(|backup| backup.id).ok_or_else(|| Error::NoBackup(format!("{text:?}")))
    }

    /// The backup that a standby should apply now, if any, and why it then still lacks its source's newest data.
    /// `own` is the standby. The volume that `source` means is fixed by its first point.
    ///
    /// # Errors
    /// If `source` fits no volume, or several.
    pub(crate) fn to_follow(
        &self,
        source: &str,
        own: VolumeKey,
        point: Option<&Point>,
        has_point: bool,
    ) -> Result<(Option<&Backup>, Option<String>)> {
        let last_sequence = |volume| self.of(volume).map(|backup| backup.sequence).max();
        let followed = match point {
            Some(point) => VolumeKey { cluster: point.source.0, id: point.source.1 },
            None => {
                // After a failover, the other site's earlier backups lack what was written here.
                let own_last = last_sequence(own);
                let is_later = |backup: &&Backup| backup.origin.key() != own && Some(backup.sequence) >= own_last;
                let backups = self.backups.iter().filter(is_later).cloned().collect();
                let found = Self { backups, ..Self::default() }.volume(source, &Live::new())?;
                let since = if own_last.is_some() { " since the last backup of this one" } else { "" };
                found.ok_or_else(|| Error::NoBackup(format!("of another volume {source:?}{since}")))?
            }
        };
        // A backup of an old snapshot may be made at any time, so the order is that of the snapshots.
        let order = |backup: &&Backup| backup.origin.order();
        let held = point.filter(|_| has_point).map(|point| point.order.serial());
        let newer = || self.of(followed).filter(|backup| Some(backup.origin.order()) > held);
        let next = newer().filter(|backup| !backup.is_partial()).max_by_key(order);
        let reached = next.as_ref().map(order).or(held);
        let partial = newer().rfind(|backup| Some(backup.origin.order()) > reached);
        let followed_last = last_sequence(followed);
        let successor = self.backups.iter().rfind(|backup| {
            let origin = &backup.origin;
            let key = backup.origin.key();
            // The snapshots of two clusters have no common order.
            let is_later = match key.cluster == followed.cluster {
                true => Some(origin.order()) > reached,
                false => Some(backup.sequence) > followed_last,
            };
            origin.volume == source && key != followed && key != own && is_later
        });
        let trouble = match (partial, successor) {
            (Some(backup), _) => Some(format!("backup {} is partial, because its volume has damaged files", backup.id)),
            (None, Some(backup)) => Some(format!(
                "it follows {followed}, but {source:?} is now the volume {0}. To follow that, create a standby with \
                 --source {0}",
                backup.origin.key()
            )),
            (None, None) if self.of(followed).next().is_none() => {
                Some(format!("there is no backup of {followed} any more"))
            }
            (None, None) => self.check_newest_is_known().err().map(|error| error.to_string()),
        };
        Ok((next, trouble))
    }

    fn of(&self, volume: VolumeKey) -> impl DoubleEndedIterator<Item = &Backup> {
        self.backups.iter().filter(move |backup| backup.origin.key() == volume)
    }

    fn only_name(&self) -> Result<&str> {
        self.check_newest_is_known()?;
        let newest = &self.backups.last().ok_or(Error::Invalid("the repository has no complete backup".into()))?.origin;
        if self.backups.iter().all(|one| one.origin.volume == newest.volume || one.origin.key() == newest.key()) {
            return Ok(&newest.volume);
        }
        Err(Error::Invalid("the backups are of several volumes; name one after the URL, or give a backup's id".into()))
    }

    fn check_newest_is_known(&self) -> Result<()> {
        let Some(id) = self.unreadable.iter().chain(&self.unmarked).next() else { return Ok(()) };
        Err(Error::Damaged(format!(
            "backup {id} is damaged, and may be the newest; choose an id from `holdfast admin backup list URL`"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Origin;
    use holdfast_types::{ClusterId, VolumeId};

    fn backup(id: u64, volume: &str, cluster: u128, source: u64) -> Backup {
        let cluster = ClusterId(cluster << 96);
        let source = VolumeId(source);
        let name = Some(format!("{id:x}"));
        let origin = Origin { cluster, source, volume: volume.into(), name, ..Origin::default() };
        Backup {
            id: BackupId(id << 44),
            sequence: 0,
            origin,
            labels: Default::default(),
            bytes: 0,
            inodes: 0,
            is_unconfirmed: false,
        }
    }

    fn chosen(listing: &Listing, text: Option<&str>, live: &Live) -> Option<u64> {
        listing.to_restore(text, live).ok().map(|id| id.0 >> 44)
    }

    #[test]
    fn a_restore_never_guesses_its_backup() {
        let backups = vec![backup(0xcafe1, "db", 1, 1), backup(0xcafe2, "db", 1, 1), backup(0xbeef0, "cafe1", 1, 2)];
        let mut listing = Listing { backups, ..Listing::default() };
        let live = Live::new();
        let texts = [Some("db"), Some("db@cafe1"), Some("cafe1"), Some("cafe10"), Some("cafe"), Some("b"), None];
        let expected = [Some(0xcafe2), Some(0xcafe1), Some(0xbeef0), Some(0xcafe1), None, None, None];
        assert_eq!(texts.map(|text| chosen(&listing, text, &live)), expected);
        listing.unreadable.push(BackupId(7));
        assert_eq!([Some("db"), Some("beef")].map(|text| chosen(&listing, text, &live)), [None, Some(0xbeef0)]);
    }

    #[test]
    fn a_standby_moves_only_forward_to_complete_backups_of_one_volume() {
        let of = |id, cluster, source, snapshot| {
            let backup = backup(id, "db", cluster, source);
            Backup { origin: Origin { snapshot: VolumeId(snapshot), ..backup.origin }, ..backup }
        };
        let own = of(1, 2, 1, 90);
        let source = (ClusterId(1 << 96), VolumeId(1));
        let order = VolumeId(10);
        let snapshot = VolumeId(0);
        let point = Point {
            turn: 1,
            snapshot,
            inventory: Default::default(),
            backup: 0,
            source,
            order,
            taken: Default::default(),
            settings: Default::default(),
        };
        let next = |backups: &[Backup], point: Option<&Point>| {
            let listing = Listing { backups: [std::slice::from_ref(&own), backups].concat(), ..Listing::default() };
            let chosen = listing.to_follow("db", own.origin.key(), point, true);
            chosen.map(|(next, trouble)| (next.map(|next| next.id.0 >> 44), trouble.is_some())).ok()
        };
        let mut partial = of(5, 1, 1, 13);
        let replaced = of(6, 1, 20, 21);
        partial.set_unread(1);
        assert_eq!(next(&[], None), None);
        assert_eq!(next(&[of(2, 1, 1, 10), of(3, 1, 1, 9)], None), Some((Some(2), false)));
        assert_eq!(next(&[of(2, 1, 1, 10), of(3, 1, 1, 9)], Some(&point)), Some((None, false)));
        assert_eq!(next(&[of(4, 1, 1, 12), partial], Some(&point)), Some((Some(4), true)));
        assert_eq!(next(&[of(2, 1, 1, 10), replaced.clone()], Some(&point)), Some((None, true)));
        assert_eq!(next(&[of(2, 1, 1, 10), replaced], None), None);
        assert_eq!(next(&[], Some(&point)), Some((None, true)));
        let elsewhere = Backup { sequence: 1, ..of(7, 3, 1, 2) };
        assert_eq!(next(&[of(2, 1, 1, 10), elsewhere], Some(&point)), Some((None, true)));
    }

    #[test]
    fn a_volume_that_becomes_a_standby_waits_for_a_backup_that_is_later_than_its_own() {
        let of = |id, cluster| Backup { sequence: id, ..backup(id, "db", cluster, 1) };
        let next = |backups: &[Backup]| {
            let listing = Listing { backups: backups.into(), ..Listing::default() };
            let chosen = listing.to_follow("db", of(0, 2).origin.key(), None, false);
            chosen.ok().and_then(|(next, _)| Some(next?.sequence))
        };
        assert_eq!(next(&[of(1, 1), of(2, 2)]), None);
        assert_eq!(next(&[of(1, 1), of(2, 2), of(3, 1)]), Some(3));
        assert_eq!(next(&[of(1, 1), of(2, 2), of(3, 3)]), Some(3), "the first site was rebuilt");
    }

    #[test]
    fn a_name_means_the_live_volume_and_is_otherwise_not_guessed() {
        let backups = vec![backup(1, "db", 1, 1), backup(2, "db", 1, 2), backup(3, "db", 2, 1)];
        let listing = Listing { backups, ..Listing::default() };
        let live = |name: &str, cluster, id| Live::from([(name.into(), backup(0, name, cluster, id).origin.key())]);
        assert_eq!([Some("db"), None].map(|text| chosen(&listing, text, &live("db", 1, 2))), [Some(2); 2]);
        assert_eq!(chosen(&listing, Some("db@1"), &live("db", 1, 2)), None);
        assert_eq!(chosen(&listing, Some("renamed"), &live("renamed", 1, 1)), Some(1));
        assert_eq!(chosen(&listing, Some("00000002/1"), &live("db", 1, 2)), Some(3));
        for live in [Live::new(), live("db", 1, 3)] {
            let error = listing.to_restore(Some("db"), &live).unwrap_err().to_string();
            assert!(["00000001/1", "00000001/2", "00000002/1"].iter().all(|key| error.contains(key)), "{error}");
        }
    }
}

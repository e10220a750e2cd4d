//! Which volume or backup a word on the command line means. No I/O.
//!
//! Invariant: nothing is guessed. A name means the cluster's live volume of that name. Otherwise it must fit one volume.

use crate::bucket::Listing;
use crate::error::{Error, Result};
use crate::format::{Backup, BackupId, VolumeKey};
use crate::history::{HeldBackup, History};
use crate::kinship::Newer;
use std::collections::{BTreeMap, BTreeSet};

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
        let newest = newest.ok_or_else(|| Error::NoBackup(format!("{text:?}")))?;
        // A snapshot may have lost data between two of its backups.
        let history = self.history(volume);
        let is_same = |backup: &Backup| {
            backup.origin.name == newest.origin.name && history.position(backup) == history.position(newest)
        };
        Ok(self.of(volume).rfind(|backup| backup.is_faithful() && is_same(backup)).unwrap_or(newest).id)
    }

    /// The volume of the backup that [`Self::to_restore`] has chosen, and a newer backup of its name or descent. `None`
    /// also if the text names that very backup or its snapshot.
    pub fn newer_than_chosen(&self, text: Option<&str>, chosen: BackupId) -> Option<(VolumeKey, Newer)> {
        let backup = self.backups.iter().find(|backup| backup.id == chosen)?;
        let is_exact = |text: &str| {
            let is_snapshot =
                text.rsplit_once('@').is_some_and(|(_, name)| backup.origin.name.as_deref() == Some(name));
            text != backup.origin.volume && (is_snapshot || self.by_id(text).is_ok_and(|id| id == chosen))
        };
        if text.is_some_and(is_exact) {
            return None;
        }
        Some((backup.origin.key(), self.newer_than(backup, None)?))
    }

    /// The backups that no rule removes until the operator decides, by volume.
    pub fn holds(&self) -> Vec<HeldBackup> {
        self.histories().flat_map(|history| history.holds()).collect()
    }

    fn histories(&self) -> impl Iterator<Item = History<'_>> {
        let mut volumes: BTreeMap<VolumeKey, Vec<&Backup>> = BTreeMap::new();
        for backup in &self.backups {
            volumes.entry(backup.origin.key()).or_default().push(backup);
        }
        volumes.into_values().map(|own| History::new(own.into_iter(), &self.accepted))
    }

    /// The holds of one volume.
    pub fn holds_of(&self, volume: VolumeKey) -> Vec<HeldBackup> {
        self.history(volume).holds()
    }

    /// Those of some expired backups that are not held, and that no history depends on.
    pub fn without_held(&self, expired: &[BackupId]) -> Vec<BackupId> {
        let mut held = BTreeSet::new();
        for history in self.histories() {
            held.extend(history.holds().iter().map(|hold| hold.kept.backup));
            held.extend(history.witnesses().iter().map(|backup| backup.id));
            held.extend(history.awaiting_hold().map(|backup| backup.id));
        }
        expired.iter().copied().filter(|id| !held.contains(id)).collect()
    }

    pub(crate) fn history(&self, volume: VolumeKey) -> History<'_> {
        History::new(self.of(volume), &self.accepted)
    }

    pub(crate) fn of(&self, volume: VolumeKey) -> impl DoubleEndedIterator<Item = &Backup> + Clone {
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

    pub(crate) fn check_newest_is_known(&self) -> Result<()> {
        let Some(id) = self.unreadable.iter().chain(&self.unmarked).next() else { return Ok(()) };
        Err(Error::Damaged(format!(
            "backup {id} is damaged, and may be the newest; choose an id from `holdfast backup list URL`"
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

//! Which volume a standby follows, and which of its backups comes next. No I/O.
//!
//! Invariant: a name never chooses between volumes. The first point fixes the source. Until then, a volume with a history
//! follows only one that a promotion relates it to, unless the operator gives an id.

use crate::bucket::Listing;
use crate::error::{Error, Result};
use crate::format::{Backup, VolumeKey};
use crate::history::HeldBackup;
use crate::kinship::{Newer, Relation};
use holdfast_wire::branches::Descent;
use std::collections::BTreeSet;

/// Why a standby lacks its source's newest data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It keeps its point until the operator decides.
    Held(HeldBackup),
    /// Another volume has taken its source's place.
    Replaced(Box<Newer>),
    /// Any other reason.
    Other(String),
}

/// What a standby's choice depends on.
pub struct Course<'a> {
    /// The name or the id that the operator gave.
    pub source: &'a str,
    /// The standby.
    pub own: VolumeKey,
    /// Its descent, if it was promoted before.
    pub descent: Descent,
    /// The volume of its last point, even if that is gone.
    pub followed: Option<VolumeKey>,
    /// The backup that it holds, which may no longer be in the repository.
    pub point: Option<Backup>,
    /// Its own cluster has lost or given up data since, so it needs that state again unless it can go on.
    pub may_lack_data: bool,
    /// The operator has given that point up.
    pub is_released: bool,
}

impl Course<'_> {
    /// The backup to apply now, if any, and why the standby then still lacks its source's newest data.
    ///
    /// # Errors
    /// If the source is in doubt, or has no backup yet.
    pub fn next<'a>(&self, listing: &'a Listing) -> Result<(Option<&'a Backup>, Option<Obstacle>)> {
        let followed = self.followed.map_or_else(|| self.find_source(listing), Ok)?;
        let history = listing.history(followed);
        let lacking = self.point.as_ref().filter(|_| self.may_lack_data).map(|point| history.position(point));
        let again = history.backups().rfind(|backup| backup.is_faithful() && Some(history.position(backup)) == lacking);
        let next = match self.point.as_ref().map(|point| history.follow(point)) {
            Some((next, Some(hold))) if !self.is_released => return Ok((next.or(again), Some(Obstacle::Held(hold)))),
            Some((next, None)) => next.or(again),
            Some((_, Some(_))) | None => history.newest_complete(),
        };
        let reached = next.or(self.point.as_ref()).map(|backup| history.position(backup));
        let is_ahead = |backup: &Backup| reached.is_none_or(|reached| !reached.covers(history.position(backup)));
        let successor = self.newer(listing, next).filter(|newer| newer.relation == Relation::Successor);
        let trouble = match (history.backups().next_back(), successor) {
            _ if lacking.is_some() && next.is_none() => {
                Some("its point may have lost data, and that backup is gone; make a new backup of its source".into())
            }
            (Some(newest), _) if newest.is_partial() && is_ahead(newest) => {
                Some(format!("backup {} is partial, because its volume has damaged files", newest.id))
            }
            (Some(newest), _) if !newest.is_faithful() && is_ahead(newest) => Some(format!(
                "backup {} is of a snapshot that may have lost data; make a new backup of its volume",
                newest.id
            )),
            (_, Some(successor)) => return Ok((next, Some(Obstacle::Replaced(Box::new(successor))))),
            (None, None) => Some(format!("there is no backup of {followed} any more")),
            (Some(_), None) => listing.check_newest_is_known().err().map(|error| error.to_string()),
        };
        Ok((next, trouble.map(Obstacle::Other)))
    }

    fn find_source(&self, listing: &Listing) -> Result<VolumeKey> {
        let source = self.source;
        let fits = |backup: &&Backup| backup.origin.volume == source || backup.origin.key().to_string() == source;
        let mut named: BTreeSet<VolumeKey> = listing.backups.iter().filter(fits).map(|one| one.origin.key()).collect();
        named.remove(&self.own);
        let is_related = |key: &VolumeKey| {
            self.descent.has_ancestor(key.cluster, key.id) || listing.of(*key).any(|one| descends(one, self.own))
        };
        let related: Vec<VolumeKey> = named.iter().copied().filter(is_related).collect();
        // Its partner may have no backup yet, so the only other volume of that name may be a stranger.
        // Only among earlier releases, which record no promotions, is there nothing better to go by.
        let is_recorded = named.iter().chain([&self.own]).any(|key| listing.of(*key).any(Backup::has_history));
        let has_history = self.descent != Descent::default() || (is_recorded && listing.of(self.own).next().is_some());
        let found = match (&related[..], named.first()) {
            (_, None) => return Err(Error::NoBackup(format!("of another volume {source:?}"))),
            ([only], _) => *only,
            ([], Some(only)) if named.len() == 1 && (!has_history || only.to_string() == source) => *only,
            _ => {
                let all: Vec<String> = named.iter().map(|key| format!("--source {key}")).collect();
                return Err(Error::Invalid(format!(
                    "several volumes were named {source:?}, and their history does not show which one to follow. Look \
                     at `holdfast backup list`, and repeat `holdfast admin standby create` with {}",
                    all.join(" or ")
                )));
            }
        };
        // After a failover, the other site's earlier backups lack what was written here. A later one does not
        // help if it is partial or of an old snapshot, because the standby would not apply it.
        let first = listing.history(found).newest_complete();
        if first.map(|backup| backup.sequence) < last_sequence(listing, self.own) {
            return Err(Error::NoBackup(format!(
                "of {source:?} ({found}) since the last backup of this volume, or only a partial or outdated one"
            )));
        }
        Ok(found)
    }

    /// Its source's newest complete backup, unless the point has that state or a later one.
    pub fn unapplied<'a>(&self, listing: &'a Listing) -> Option<&'a Backup> {
        let history = listing.history(self.followed?);
        let reached = history.position(self.point.as_ref()?);
        history.newest_complete().filter(|backup| !reached.covers(history.position(backup)))
    }

    /// A newer backup of another volume with its source's name or descent, once it has applied `next`.
    pub fn newer(&self, listing: &Listing, next: Option<&Backup>) -> Option<Newer> {
        let mut known = next.or(self.point.as_ref()).or_else(|| listing.of(self.followed?).next_back())?.clone();
        // A point does not record its source's name.
        known.origin.volume = self.source.into();
        listing.newer_than(&known, Some(self.own))
    }
}

fn descends(backup: &Backup, from: VolumeKey) -> bool {
    Descent::of(&backup.labels).has_ancestor(from.cluster, from.id)
}

fn last_sequence(listing: &Listing, volume: VolumeKey) -> Option<u64> {
    listing.of(volume).map(|backup| backup.sequence).max()
}

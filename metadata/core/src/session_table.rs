//! A row for each session, with an index by volume, so that work for one volume visits no other volume's sessions.
//!
//! Invariant: a session's volume never changes.

use crate::visits::Visits;
use holdfast_types::{SessionId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, RangeInclusive};

/// A session's row.
pub(crate) trait InVolume {
    /// The session's volume.
    fn volume(&self) -> VolumeId;
}

impl InVolume for VolumeId {
    fn volume(&self) -> VolumeId {
        *self
    }
}

/// Rows by session.
#[derive(Debug)]
pub(crate) struct SessionTable<R> {
    rows: BTreeMap<SessionId, R>,
    by_volume: BTreeSet<(VolumeId, SessionId)>,
    visits: Visits,
}

impl<R> Default for SessionTable<R> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), by_volume: BTreeSet::new(), visits: Visits::default() }
    }
}

impl<R: InVolume> SessionTable<R> {
    /// Adds a row, and returns the one that it replaces.
    pub(crate) fn insert(&mut self, session: SessionId, row: R) -> Option<R> {
        let old = self.remove(&session);
        self.by_volume.insert((row.volume(), session));
        self.rows.insert(session, row);
        old
    }

    pub(crate) fn remove(&mut self, session: &SessionId) -> Option<R> {
        let row = self.rows.remove(session)?;
        self.by_volume.remove(&(row.volume(), *session));
        Some(row)
    }

    pub(crate) fn get(&self, session: &SessionId) -> Option<&R> {
        self.rows.get(session)
    }

    pub(crate) fn get_mut(&mut self, session: &SessionId) -> Option<&mut R> {
        self.rows.get_mut(session)
    }

    pub(crate) fn contains_key(&self, session: &SessionId) -> bool {
        self.rows.contains_key(session)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The sessions of one volume, ascending.
    pub(crate) fn of(&self, volume: VolumeId) -> impl Iterator<Item = (SessionId, &R)> {
        self.visits.of(self.by_volume.range(all_of(volume))).map(|(_, session)| (*session, &self.rows[session]))
    }

    /// Whether a volume has a session.
    pub(crate) fn has_any(&self, volume: VolumeId) -> bool {
        self.of(volume).next().is_some()
    }

    /// All sessions, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SessionId, &R)> {
        self.visits.of(self.rows.iter())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &SessionId> {
        self.iter().map(|(session, _)| session)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &R> {
        self.iter().map(|(_, row)| row)
    }

    /// The rows that scans have visited so far.
    pub(crate) fn visited(&self) -> u64 {
        self.visits.count()
    }
}

impl<R> Index<&SessionId> for SessionTable<R> {
    type Output = R;

    fn index(&self, session: &SessionId) -> &R {
        &self.rows[session]
    }
}

fn all_of(volume: VolumeId) -> RangeInclusive<(VolumeId, SessionId)> {
    (volume, SessionId(0))..=(volume, SessionId(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    #[test]
    fn the_index_matches_the_rows() {
        let mut prng = Prng::new(3);
        let mut table = SessionTable::default();
        for _ in 0..500 {
            let session = SessionId(prng.below(20));
            if prng.chance(1, 3) {
                table.remove(&session);
            } else {
                table.insert(session, VolumeId(prng.below(4)));
            }
            let volume = VolumeId(prng.below(4));
            let scanned: Vec<_> = table.iter().filter(|(_, of)| **of == volume).map(|(id, _)| *id).collect();
            let before = table.visited();
            assert_eq!(table.of(volume).map(|(id, _)| id).collect::<Vec<_>>(), scanned);
            assert_eq!(table.visited() - before, scanned.len() as u64);
        }
    }
}

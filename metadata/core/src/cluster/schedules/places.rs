//! The places of backups that the cluster has used, each with its repositories.
//!
//! Invariant: the table is bounded, and forgets the place that has been unused for longest.

use crate::error::Applied;
use crate::tables::schedule::{self as rows, PlaceRow};
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::LogIndex;
use holdfast_wire::repositories::{PlaceId, PlaceMemory, RepositoryUse};
use std::collections::BTreeMap;

/// Enough for a repository for each of many thousand volumes. A full table takes about 15 MB.
const PLACES_MAX: usize = 65_536;
/// The most repositories of one place: a disk for each day of a month.
const REPOSITORIES_MAX: usize = 32;

/// The rows of the places.
#[derive(Debug, Default)]
pub(super) struct Places(BTreeMap<PlaceId, PlaceRow>);

impl Places {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![rows::PLACE])) {
            let (key, value) = pair?;
            all.0.insert(rows::place_in(&key), decode(&key, &value)?);
        }
        Ok(all)
    }

    /// What is known under any of a place's names.
    pub(super) fn recall(&self, names: &[PlaceId]) -> PlaceMemory {
        let mut known: Vec<&PlaceRow> = names.iter().filter_map(|name| self.0.get(name)).collect();
        known.sort_by_key(|row| std::cmp::Reverse(row.used));
        let mut memory = known.first().map(|latest| latest.memory.clone()).unwrap_or_default();
        for id in known.iter().flat_map(|row| &row.memory.repositories) {
            if !memory.repositories.contains(id) {
                memory.repositories.push(id.clone());
            }
        }
        memory
    }

    /// Records a use under each of the place's names.
    pub(super) fn record(&mut self, txn: &mut Txn<'_>, index: LogIndex, used: &RepositoryUse) {
        for name in &used.places {
            if let Some(oldest) = self.make_room(*name) {
                txn.remove(rows::place(oldest));
            }
            txn.put(rows::place(*name), self.note(*name, index, used));
        }
    }

    /// Returns the place that it has forgotten for this one.
    fn make_room(&mut self, name: PlaceId) -> Option<PlaceId> {
        if self.0.len() < PLACES_MAX || self.0.contains_key(&name) {
            return None;
        }
        let (&oldest, _) = self.0.iter().min_by_key(|(_, row)| row.used)?;
        self.0.remove(&oldest);
        Some(oldest)
    }

    fn note(&mut self, name: PlaceId, index: LogIndex, used: &RepositoryUse) -> &PlaceRow {
        let row = self.0.entry(name).or_insert_with(|| PlaceRow { used: index, memory: PlaceMemory::default() });
        row.used = index;
        row.memory.was_encrypted = used.is_encrypted;
        row.memory.repositories.retain(|id| *id != used.repository);
        row.memory.repositories.insert(0, used.repository.clone());
        row.memory.repositories.truncate(REPOSITORIES_MAX);
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> PlaceId {
        PlaceId((number as u128).to_be_bytes())
    }

    #[test]
    fn a_full_table_forgets_what_has_been_unused_for_longest() {
        let mut places = Places::default();
        for (index, place) in (0..PLACES_MAX).chain([0; 2 * REPOSITORIES_MAX]).enumerate() {
            let used = RepositoryUse {
                places: Vec::new(),
                repository: index.to_string(),
                is_encrypted: false,
                target: None,
                extensions: Default::default(),
            };
            assert_eq!(places.make_room(name(place)), None);
            places.note(name(place), LogIndex(index as u64), &used);
        }
        assert_eq!(places.make_room(name(PLACES_MAX)), Some(name(1)));
        let kept = places.recall(&[name(0)]).repositories;
        assert_eq!(kept.len(), REPOSITORIES_MAX);
        assert_eq!(kept[0], (PLACES_MAX + 2 * REPOSITORIES_MAX - 1).to_string());
    }
}

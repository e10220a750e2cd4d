//! Which packs hold which blobs, as of one listing, and which packs a prune should replace.

use crate::catalog::{Catalog, Table};
use crate::format::{Id, PackName, RunId, Slot};
use crate::scratch::Set;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A pack is replaced once less than this share of it is needed, in percent.
const NEEDED_PERCENT_MIN: u64 = 80;

/// The tables of packs. `None`: the pack is truncated, or its table is damaged.
pub type Tables = BTreeMap<PackName, Option<Table>>;

/// One copy of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub pack: PackName,
    pub slot: Slot,
}

#[derive(Default)]
pub struct Index {
    tables: Tables,
    condemned: BTreeSet<PackName>,
    damaged: BTreeSet<PackName>,
    catalog: Arc<Catalog>,
    /// The readable packs, by the start of their table.
    packs: BTreeMap<u64, PackName>,
    blob_count: usize,
}

impl Index {
    /// A later index. Its tables are in [`Self::catalog`].
    pub fn next(&self, tables: Tables, condemned: BTreeSet<PackName>, damaged: BTreeSet<PackName>) -> Self {
        let filled = || tables.iter().filter_map(|(name, table)| Some((*name, table.filter(|table| table.rows > 0)?)));
        let packs = filled().map(|(name, table)| (table.start, name)).collect();
        let blob_count = filled().map(|(_, table)| table.rows).sum();
        Self { tables, condemned, damaged, catalog: Arc::clone(&self.catalog), packs, blob_count }
    }

    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    pub fn condemned(&self) -> &BTreeSet<PackName> {
        &self.condemned
    }

    pub fn damaged(&self) -> &BTreeSet<PackName> {
        &self.damaged
    }

    /// The packs whose table cannot be read.
    pub fn broken(&self) -> impl Iterator<Item = PackName> + '_ {
        self.tables.iter().filter(|(_, table)| table.is_none()).map(|(name, _)| *name)
    }

    /// The number of blobs, with each copy counted.
    pub fn blob_count(&self) -> usize {
        self.blob_count
    }

    /// A blob's copies, those in sound packs first.
    pub fn places(&self, id: Id) -> impl Iterator<Item = Place> + '_ {
        let place = |(table, slot)| Some(Place { pack: *self.packs.get(&table)?, slot });
        let mut places: Vec<Place> = self.catalog.copies(id).filter_map(place).collect();
        places.sort_by_key(|Place { pack, .. }| (self.damaged.contains(pack), self.condemned.contains(pack), *pack));
        places.into_iter()
    }

    /// The blobs of one pack.
    pub fn contents(&self, pack: PackName) -> impl Iterator<Item = Place> + '_ {
        let table = self.tables.get(&pack).copied().flatten();
        table.into_iter().flat_map(|table| self.catalog.slots(table)).map(move |slot| Place { pack, slot })
    }

    /// Whether a pack is neither condemned nor known to be damaged.
    pub fn is_sound(&self, pack: PackName) -> bool {
        !self.condemned.contains(&pack) && !self.damaged.contains(&pack)
    }

    /// Whether a new backup may refer to a blob.
    pub fn is_stored(&self, id: &Id) -> bool {
        self.places(*id).next().is_some_and(|place| self.is_sound(place.pack))
    }

    /// The victims, each with the needed bytes that must be copied before it can go. Least first.
    pub fn by_cost(&self, victims: &BTreeSet<PackName>, needed: &Set) -> Vec<(u64, PackName)> {
        let has_refuge = |id| self.places(id).any(|copy| self.is_sound(copy.pack) && !victims.contains(&copy.pack));
        let cost = |pack: PackName| {
            let slots = self.contents(pack).map(|place| place.slot);
            slots
                .filter(|slot| needed.contains(&slot.id) && !has_refuge(slot.id))
                .map(|slot| u64::from(slot.length))
                .sum()
        };
        let mut all: Vec<(u64, PackName)> = victims.iter().map(|pack| (cost(*pack), *pack)).collect();
        all.sort_unstable();
        all
    }

    /// The packs that a prune should replace: those that are unsound, or hold too little that is needed and is not in a
    /// fuller pack too. The packs of `spared` runs stay, unless they are condemned.
    pub fn victims(&self, needed: &Set, spared: &BTreeSet<RunId>) -> BTreeSet<PackName> {
        let percent = |pack: PackName, counts: &dyn Fn(&Id) -> bool| {
            let slots = self.contents(pack).map(|place| place.slot).filter(|slot| counts(&slot.id));
            slots.map(|slot| u64::from(slot.length)).sum::<u64>() * 100 / u64::from(pack.body.max(1))
        };
        let mut fullest_first: Vec<PackName> = self.tables.keys().copied().collect();
        fullest_first.sort_by_cached_key(|pack| std::cmp::Reverse(percent(*pack, &|id| needed.contains(id))));
        let kept = Set::default();
        let mut victims = BTreeSet::new();
        for pack in fullest_first {
            let own = percent(pack, &|id| needed.contains(id) && !kept.contains(id));
            let is_poor = self.damaged.contains(&pack) || own < NEEDED_PERCENT_MIN;
            if self.condemned.contains(&pack) || (is_poor && !spared.contains(&pack.run)) {
                victims.insert(pack);
            } else if self.is_sound(pack) {
                kept.extend(self.contents(pack).map(|place| place.slot.id));
            }
        }
        victims
    }
}

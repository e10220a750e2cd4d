//! Which packs hold which blobs, as of one listing, and which packs a prune should replace. No I/O.

use crate::format::{Id, PackName, RunId, Slot};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

/// A pack is replaced once less than this share of it is needed, in percent.
const NEEDED_PERCENT_MIN: u64 = 80;

/// The tables of packs. `None`: the pack is truncated, or its table is damaged.
pub type Tables = BTreeMap<PackName, Option<Arc<[Slot]>>>;

/// One copy of a blob.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub pack: PackName,
    pub slot: Slot,
}

#[derive(Default)]
pub struct Index {
    tables: Tables,
    condemned: BTreeSet<PackName>,
    damaged: BTreeSet<PackName>,
    /// The readable packs, sound ones first.
    packs: Vec<(PackName, Arc<[Slot]>)>,
    /// Each blob's prefix, with positions in `packs` and in that pack's table. Sorted.
    blobs: Vec<(u64, u32, u32)>,
}

impl Index {
    pub fn new(tables: Tables, condemned: BTreeSet<PackName>, damaged: BTreeSet<PackName>) -> Self {
        let mut packs: Vec<_> = tables.iter().filter_map(|(name, table)| Some((*name, table.clone()?))).collect();
        packs.sort_by_key(|(name, _)| (damaged.contains(name), condemned.contains(name)));
        let mut blobs = Vec::with_capacity(packs.iter().map(|(_, table)| table.len()).sum());
        for (pack, (_, table)) in (0u32..).zip(&packs) {
            blobs.extend((0u32..).zip(table.iter()).map(|(at, slot)| (slot.id.prefix(), pack, at)));
        }
        blobs.sort_unstable();
        Self { tables, condemned, damaged, packs, blobs }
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
        self.blobs.len()
    }

    /// A blob's copies, those in sound packs first.
    pub fn places(&self, id: Id) -> impl Iterator<Item = Place> + '_ {
        let prefix = id.prefix();
        let first = self.blobs.partition_point(|blob| blob.0 < prefix);
        let place = |(_, pack, at): &(u64, u32, u32)| {
            let (pack, table) = &self.packs[*pack as usize];
            Place { pack: *pack, slot: table[*at as usize] }
        };
        self.blobs[first..].iter().take_while(move |blob| blob.0 == prefix).map(place).filter(move |p| p.slot.id == id)
    }

    /// The blobs of one pack.
    pub fn contents(&self, pack: PackName) -> impl Iterator<Item = Place> + '_ {
        let table = self.tables.get(&pack).and_then(Option::as_deref).unwrap_or_default();
        table.iter().map(move |slot| Place { pack, slot: *slot })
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
    pub fn by_cost(&self, victims: &BTreeSet<PackName>, needed: &HashSet<Id>) -> Vec<(u64, PackName)> {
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
    pub fn victims(&self, needed: &HashSet<Id>, spared: &BTreeSet<RunId>) -> BTreeSet<PackName> {
        let percent = |pack: PackName, counts: &dyn Fn(&Id) -> bool| {
            let slots = self.contents(pack).map(|place| place.slot).filter(|slot| counts(&slot.id));
            slots.map(|slot| u64::from(slot.length)).sum::<u64>() * 100 / u64::from(pack.body.max(1))
        };
        let mut fullest_first: Vec<PackName> = self.tables.keys().copied().collect();
        fullest_first.sort_by_cached_key(|pack| std::cmp::Reverse(percent(*pack, &|id| needed.contains(id))));
        let (mut kept, mut victims) = (HashSet::<Id>::new(), BTreeSet::new());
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

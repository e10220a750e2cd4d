//! The snapshots that the leader has last listed, and the slot of each.
//!
//! Invariants:
//! * A slot is in the recovery journal before the kernel sees it, and no other snapshot ever gets it. So an old
//!   descriptor never reads a new snapshot of the same name.
//! * A listing never replaces one that was asked for later.

use super::nodes::Slot;
use super::numbers::Numbers;
use crate::journal::Store;
use holdfast_client::recovery_journal::{Key, Kind};
use holdfast_types::{FileName, InodeId, Timestamp, VolumeId};
use holdfast_wire::browsing::ShownSnapshot;
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the mount relies on a listing, and then the kernel on its reply. Together they make the promised second.
pub(crate) const LISTING_AGE_MAX: Duration = Duration::from_millis(500);

/// A snapshot that is shown.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub slot: Slot,
    pub id: VolumeId,
    pub name: FileName,
    pub created: Timestamp,
}

/// The shown snapshots, by slot. `None` while browsing is off.
pub(super) type Listing = Option<Arc<[Entry]>>;

/// What a snapshot has in place of the mounted directory.
#[derive(Clone, Debug)]
pub(super) enum Root {
    Found(Box<Attributes>),
    /// The directory of `subdir=` is younger than the snapshot.
    Absent,
}

/// What one mount knows of its volume's snapshots.
#[derive(Default)]
pub(super) struct Catalog {
    store: Option<Arc<Store>>,
    slots: BTreeMap<VolumeId, Slot>,
    /// With the time at which it was asked for.
    listing: Option<(Instant, Listing)>,
    /// A listing that was asked for before this is outdated.
    expired: Option<Instant>,
    roots: BTreeMap<Slot, Root>,
    /// The last listing while browsing was on. A snapshot that it lacks is gone for good.
    existing: Arc<[Entry]>,
    numbers: Numbers,
}

impl Catalog {
    /// Continues with the slots of the previous workers.
    pub fn new(store: Option<Arc<Store>>) -> Self {
        let memory = store.as_ref().map(|store| store.memory()).unwrap_or_default();
        let recorded = memory.all_of(Kind::Mount, Key::SNAPSHOT_SLOTS.1);
        let slots = recorded.filter_map(|(key, value)| Some((value.read().ok()?, Slot::new(key.2)?))).collect();
        Self { numbers: Numbers::new(store.clone()), store, slots, ..Self::default() }
    }

    /// Whether this worker or a previous one has listed a snapshot.
    pub fn is_used(&self) -> bool {
        !self.slots.is_empty()
    }

    /// The snapshots, if browsing was on a moment ago.
    pub fn recent(&self, now: Instant) -> Option<Arc<[Entry]>> {
        let (asked, listing) = self.listing.as_ref()?;
        listing.clone().filter(|_| now < *asked + LISTING_AGE_MAX && Some(*asked) > self.expired)
    }

    /// Makes the next call ask for a new listing.
    pub fn expire(&mut self, now: Instant) {
        self.expired = Some(now);
    }

    /// Takes the leader's answer, and returns the newest listing.
    pub fn update(&mut self, asked: Instant, shown: Option<Vec<ShownSnapshot>>) -> Listing {
        if let Some((_, newer)) = self.listing.as_ref().filter(|(known, _)| *known > asked) {
            return newer.clone();
        }
        let is_on = shown.is_some();
        let mut entries: Vec<Entry> = shown.into_iter().flatten().filter_map(|one| self.entry(one)).collect();
        entries.sort_by_key(|entry| entry.slot);
        self.roots.retain(|slot, _| find(&entries, *slot).is_some());
        let listing: Listing = is_on.then(|| entries.into());
        self.listing = Some((asked, listing.clone()));
        if let Some(entries) = &listing {
            self.existing = entries.clone();
        }
        listing
    }

    fn entry(&mut self, ShownSnapshot { id, name, created }: ShownSnapshot) -> Option<Entry> {
        let name = FileName::new(name.as_bytes()).ok()?;
        let slot = self.slots.get(&id).copied().or_else(|| self.assign(id))?;
        Some(Entry { slot, id, name, created })
    }

    fn assign(&mut self, id: VolumeId) -> Option<Slot> {
        let Some(slot) = Slot::new(self.slots.len() as u64 + 1) else {
            tracing::warn!(%id, "this mount has no inode numbers left for another snapshot; mount again to see it");
            return None;
        };
        if let Some(store) = &self.store {
            store.put(Key(Kind::Mount, Key::SNAPSHOT_SLOTS.1, slot.number()), &id);
        }
        self.slots.insert(id, slot);
        Some(slot)
    }

    /// The inode number that programs see for a node.
    pub fn number_of(&mut self, node: InodeId) -> InodeId {
        self.numbers.of(node, |slot| find(&self.existing, slot).map(|entry| &entry.name))
    }

    /// A snapshot's root, if that was read before. It never changes.
    pub fn root(&self, slot: Slot) -> Option<Root> {
        self.roots.get(&slot).cloned()
    }

    pub fn set_root(&mut self, slot: Slot, root: Root) {
        self.roots.insert(slot, root);
    }
}

/// The entry of a listing that has this slot.
pub(super) fn find(entries: &[Entry], slot: Slot) -> Option<&Entry> {
    entries.binary_search_by_key(&slot, |entry| entry.slot).ok().map(|at| &entries[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(catalog: &mut Catalog, asked: Instant, ids: impl IntoIterator<Item = u64>) -> Vec<(u64, u64)> {
        let shown = |id| ShownSnapshot { id: VolumeId(id), name: "same".into(), created: Timestamp::default() };
        let listing = catalog.update(asked, Some(ids.into_iter().map(shown).collect())).expect("on");
        listing.iter().map(|entry| (entry.slot.number(), entry.id.0)).collect()
    }

    #[test]
    fn no_worker_gives_a_slot_to_a_second_snapshot() {
        let store = Store::new(1 << 20).expect("memory");
        let now = Instant::now();
        assert_eq!(slots(&mut Catalog::new(Some(store.clone())), now, [7, 9]), [(1, 7), (2, 9)]);
        let mut next = Catalog::new(Some(store));
        assert_eq!(slots(&mut next, now, [8, 9]), [(2, 9), (3, 8)]);
        assert_eq!(slots(&mut next, now, 10..40_000).len(), 32_767 - 3, "the slots run out");
        assert_eq!(slots(&mut next, now, [9, 50_000]), [(2, 9)]);
    }

    #[test]
    fn a_late_answer_brings_no_deleted_snapshot_back() {
        let mut catalog = Catalog::new(None);
        let first = Instant::now();
        let [second, third] = [1, 2].map(|ms| first + Duration::from_millis(ms));
        slots(&mut catalog, second, [2]);
        assert_eq!(slots(&mut catalog, first, [1, 2]), [(1, 2)]);
        assert!(catalog.recent(third).is_some() && catalog.recent(second + LISTING_AGE_MAX).is_none());
        catalog.expire(third);
        slots(&mut catalog, second, [2]);
        assert!(catalog.recent(third).is_none());
    }
}

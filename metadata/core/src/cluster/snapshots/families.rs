//! Shard 0's families and snapshots in memory, with their indexes.

use crate::error::Applied;
use crate::tables::snapshot::{self, SnapshotRow, TreeRow};
use crate::txn::{Txn, decode};
use crate::visits::Visits;
use holdfast_store::{KeyRange, View};
use holdfast_types::{MapVersion, ShardId, VolumeId};
use holdfast_wire::family::Family;
use holdfast_wire::snapshot::{Snapshot, split_name};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The most snapshots in one answer.
const LISTED_MAX: usize = 1000;
/// The clones and rollbacks that a family remembers for their retries.
const NONCES_MAX: usize = 64;

/// The families and snapshots in shard 0's state.
#[derive(Debug, Default)]
pub(crate) struct Families {
    trees: BTreeMap<VolumeId, TreeRow>,
    by_version: BTreeSet<(MapVersion, VolumeId)>,
    snapshots: BTreeMap<VolumeId, SnapshotRow>,
    /// The listed snapshots, by their volume's name and their own.
    named: BTreeMap<String, BTreeMap<String, VolumeId>>,
    pending: BTreeSet<VolumeId>,
    visits: Visits,
}

impl Families {
    pub(crate) fn load(view: &dyn View) -> Applied<Self> {
        let mut all = Self::default();
        for pair in view.range(KeyRange::prefix(vec![snapshot::TREE])) {
            let (key, value) = pair?;
            let row: TreeRow = decode(&key, &value)?;
            all.by_version.insert((row.family.version, row.family.id));
            all.trees.insert(row.family.id, row);
        }
        for pair in view.range(KeyRange::prefix(vec![snapshot::SNAPSHOT])) {
            let (key, value) = pair?;
            all.index(decode(&key, &value)?);
        }
        Ok(all)
    }

    pub(crate) fn get(&self, family: VolumeId) -> Option<&Family> {
        self.trees.get(&family).map(|row| &row.family)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Family> {
        self.visits.of(self.trees.values()).map(|row| &row.family)
    }

    /// The families that scans have visited so far.
    pub(crate) fn visited(&self) -> u64 {
        self.visits.count()
    }

    /// The families that have changed after a map version.
    pub(crate) fn changed_since(&self, version: MapVersion) -> impl Iterator<Item = &Family> {
        self.by_version.range((version.next(), VolumeId(0))..).map(|(_, id)| &self.trees[id].family)
    }

    /// Whether a request with this nonce has made a clone or a rollback in a family.
    pub(crate) fn has_nonce(&self, family: VolumeId, nonce: u128) -> bool {
        self.trees.get(&family).is_some_and(|row| row.nonces.contains(&nonce))
    }

    /// All snapshots, the pending and hidden ones too.
    pub(crate) fn snapshots(&self) -> &BTreeMap<VolumeId, SnapshotRow> {
        &self.snapshots
    }

    /// The snapshots that shard 1 is not known to have committed.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &SnapshotRow> {
        self.pending.iter().map(|id| &self.snapshots[id])
    }

    /// The pending snapshots that were sealed in a pause, in the order of its seals. Each shard numbers its own pauses.
    pub(crate) fn sealed_in(&self, shard: ShardId, pause: u64) -> impl Iterator<Item = &SnapshotRow> {
        let pending = self.pending();
        pending.filter(move |row| row.snapshot.id.shard() == shard && row.pending.is_some_and(|at| at.0 == pause))
    }

    /// A snapshot that is neither pending nor hidden.
    pub(crate) fn listed(&self, id: VolumeId) -> Option<&Snapshot> {
        self.snapshots.get(&id).filter(|row| row.pending.is_none() && !row.is_hidden()).map(|row| &row.snapshot)
    }

    pub(crate) fn named(&self, volume: &str, name: &str) -> Option<&SnapshotRow> {
        self.snapshots.get(self.named.get(volume)?.get(name)?)
    }

    /// The snapshot `VOLUME@NAME`.
    pub(crate) fn with_full_name(&self, full: &str) -> Option<&Snapshot> {
        split_name(full).and_then(|(volume, name)| self.named(volume, name)).map(|row| &row.snapshot)
    }

    /// The first listed snapshots after an id that have these names.
    pub(crate) fn page(&self, volume: Option<&str>, name: Option<&str>, after: VolumeId) -> Vec<Snapshot> {
        let of_volume = |volume| self.named.get(volume).into_iter().flat_map(BTreeMap::values).copied();
        let ids: Box<dyn Iterator<Item = VolumeId>> = match volume {
            Some(volume) => Box::new(of_volume(volume).filter(|id| *id > after).collect::<BTreeSet<_>>().into_iter()),
            None => Box::new(self.snapshots.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| *id)),
        };
        let wanted = ids.filter_map(|id| self.listed(id)).filter(|found| name.is_none_or(|name| name == found.name));
        wanted.take(LISTED_MAX).cloned().collect()
    }

    /// Stores a family, or removes it if it is empty.
    pub(super) fn put_family(&mut self, txn: &mut Txn<'_>, family: Family, nonce: Option<u128>) {
        let mut nonces = Vec::new();
        if let Some(old) = self.trees.remove(&family.id) {
            self.by_version.remove(&(old.family.version, family.id));
            nonces = old.nonces;
        }
        if family.is_empty() {
            return txn.remove(snapshot::tree(family.id));
        }
        nonces.extend(nonce);
        nonces.drain(..nonces.len().saturating_sub(NONCES_MAX));
        let row = TreeRow { family, nonces };
        txn.put(snapshot::tree(row.family.id), &row);
        self.by_version.insert((row.family.version, row.family.id));
        self.trees.insert(row.family.id, row);
    }

    pub(crate) fn put_snapshot(&mut self, txn: &mut Txn<'_>, row: SnapshotRow) {
        txn.put(snapshot::key(row.snapshot.id), &row);
        self.index(row);
    }

    pub(crate) fn take_snapshot(&mut self, txn: &mut Txn<'_>, id: VolumeId) -> Option<SnapshotRow> {
        let row = self.snapshots.remove(&id)?;
        txn.remove(snapshot::key(id));
        if !self.pending.remove(&id)
            && let Some(names) = self.named.get_mut(&row.snapshot.volume)
        {
            names.remove(&row.snapshot.name);
            if names.is_empty() {
                self.named.remove(&row.snapshot.volume);
            }
        }
        Some(row)
    }

    fn index(&mut self, row: SnapshotRow) {
        let Snapshot { id, volume, name, .. } = &row.snapshot;
        if row.pending.is_some() {
            self.pending.insert(*id);
        } else if !row.is_hidden() {
            self.pending.remove(id);
            self.named.entry(volume.clone()).or_default().insert(name.clone(), *id);
        }
        self.snapshots.insert(*id, row);
    }
}

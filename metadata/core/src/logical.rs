//! Shard 1's table as if every volume and snapshot had rows of its own, for the checks that read all of it.

use crate::error::Applied;
use crate::tables::versions::{self, FAMILY, FamilyRow, MEMBER, MemberRow, VERSIONED};
use crate::tables::volume::VolumeRow;
use crate::tables::{Key, number_at, volume};
use crate::txn::decode;
use bytes::Bytes;
use holdfast_store::{KeyRange, Pair, Pairs, StoreError, View};
use holdfast_types::VolumeId;
use holdfast_wire::family::Family;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A view with logical keys. Its ranges over tables with versions can be read only forwards.
pub(crate) struct Logical<'a> {
    stored: &'a dyn View,
    /// The members. `None` for a family whose first volume has left it, and for an uncommitted snapshot.
    members: BTreeMap<VolumeId, Option<MemberRow>>,
}

impl<'a> Logical<'a> {
    /// `stored` must not change meanwhile.
    pub(crate) fn new(stored: &'a dyn View) -> Applied<Self> {
        let mut members = BTreeMap::new();
        let mut left_out = Vec::new();
        for pair in stored.range(KeyRange::prefix(vec![FAMILY])) {
            let (key, value) = pair?;
            members.insert(VolumeId(number_at(&key, 0)), None);
            left_out.extend(uncommitted(stored, &decode::<FamilyRow>(&key, &value)?.family)?);
        }
        for pair in stored.range(KeyRange::prefix(vec![MEMBER])) {
            let (key, value) = pair?;
            members.insert(VolumeId(number_at(&key, 0)), Some(decode(&key, &value)?));
        }
        members.extend(left_out.into_iter().map(|snapshot| (snapshot, None)));
        Ok(Self { stored, members })
    }
}

/// The volumes that are being purged, whose rows go in any order. One may leave its family before it is marked as dropped.
pub(crate) fn being_purged(view: &dyn View) -> Applied<BTreeSet<VolumeId>> {
    let mut found = BTreeSet::new();
    for pair in view.range(KeyRange::prefix(vec![volume::DROPPED])) {
        found.insert(VolumeId(number_at(&pair?.0, 0)));
    }
    for pair in view.range(KeyRange::prefix(vec![volume::VOLUME])) {
        let (key, value) = pair?;
        // The checks report a row that cannot be decoded.
        let Ok(VolumeRow { record, .. }) = decode(&key, &value) else { continue };
        let family = view.get(&versions::family(record.family()))?;
        let family = family.and_then(|row| decode::<FamilyRow>(&key, &row).ok());
        if family.is_some_and(|row| row.family.layer(record.id).is_none()) {
            found.insert(record.id);
        }
    }
    Ok(found)
}

/// A family's snapshots that were sealed and never committed. They have no contents, and shard 0 is about to drop them.
/// [`crate::fsck::check_snapshots`] reports those that it lists instead.
pub(crate) fn uncommitted(stored: &dyn View, family: &Family) -> Applied<Vec<VolumeId>> {
    let mut found = Vec::new();
    for snapshot in family.snapshots().keys() {
        if stored.get(&volume::key(*snapshot))?.is_none() {
            found.push(*snapshot);
        }
    }
    Ok(found)
}

impl View for Logical<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if versions::volume_in(key).is_none_or(|volume| !self.members.contains_key(&volume)) {
            return self.stored.get(key);
        }
        Ok(self
            .range(KeyRange::between(key.to_vec(), [versions::split(key).0, &[1]].concat()))
            .next()
            .transpose()?
            .map(|pair| pair.1))
    }

    fn range(&self, range: KeyRange) -> Pairs {
        let mut parts = Vec::<Box<dyn Iterator<Item = _> + Send>>::new();
        let mut rest = range.clone();
        let mut tables = VERSIONED.to_vec();
        tables.sort_unstable();
        for table in tables.into_iter().filter(|table| overlaps(&range, &[*table])) {
            for (volume, member) in &self.members {
                let prefix = Key::of(table).number(volume.0).done();
                if !overlaps(&range, &prefix) {
                    continue;
                }
                parts.push(self.stored.range(KeyRange { start: rest.start, end: Bound::Excluded(prefix.into()) }));
                rest.start = Bound::Included(Key::of(table).number(volume.0 + 1).done().into());
                if let Some(member) = member {
                    let stored = self.stored.range(member.stored_range(table, *volume, &range));
                    parts.push(Box::new(member.clone().resolve(*volume, range.clone(), stored)));
                }
            }
        }
        if parts.is_empty() {
            return self.stored.range(range);
        }
        parts.push(self.stored.range(rest));
        Box::new(Forwards(parts.into_iter().flatten()))
    }
}

/// Whether a range may have keys with a prefix.
fn overlaps(range: &KeyRange, prefix: &[u8]) -> bool {
    let own = KeyRange::prefix(prefix.to_vec());
    !KeyRange { start: range.start.clone(), end: own.end }.is_empty()
        && !KeyRange { start: own.start, end: range.end.clone() }.is_empty()
}

struct Forwards<I>(I);

impl<I: Iterator<Item = Result<Pair, StoreError>>> Iterator for Forwards<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.0.next()
    }
}

impl<I: Iterator<Item = Result<Pair, StoreError>>> DoubleEndedIterator for Forwards<I> {
    fn next_back(&mut self) -> Option<I::Item> {
        Some(Err(StoreError::Failed("rows with versions cannot be read backwards".into())))
    }
}

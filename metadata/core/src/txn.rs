//! One command's transaction on a table. It reads its own writes, which other commands see only once it succeeds.
//!
//! Invariants:
//! * A failed command leaves no trace: its changes join the pending batch only on success.
//! * Hot tables are held entirely in memory, so the few rows that every mutation touches cost no read.

use crate::error::{Applied, Fail};
use crate::tables::Row;
use crate::tables::hot::{HOT, is_hot};
use crate::tables::level::{self, LevelRow};
use bytes::Bytes;
use holdfast_store::{Batch, KeyRange, Pair, StoreError, View};
use holdfast_wire::level::Level;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// All rows of the hot tables.
#[derive(Debug, Default)]
pub(crate) struct Hot {
    rows: BTreeMap<Bytes, Bytes>,
}

impl Hot {
    /// Loads the hot rows from a table.
    pub(crate) fn load(view: &dyn View) -> Result<Self, StoreError> {
        let mut rows = BTreeMap::new();
        for prefix in HOT {
            for pair in view.range(KeyRange::prefix(vec![*prefix])) {
                let (key, value) = pair?;
                rows.insert(key, value);
            }
        }
        Ok(Self { rows })
    }

    /// Applies a batch that is about to be committed.
    pub(crate) fn follow(&mut self, batch: &Batch) {
        for (key, value) in batch.iter().filter(|(key, _)| is_hot(key)) {
            match value {
                Some(value) => self.rows.insert(key.clone(), value.clone()),
                None => self.rows.remove(key),
            };
        }
    }
}

/// A command's reads and changes.
pub(crate) struct Txn<'a> {
    view: &'a dyn View,
    hot: &'a Hot,
    earlier: &'a Batch,
    /// The changes before the last `settle`. Later changes are in `own`.
    settled: Batch,
    own: Batch,
}

impl<'a> Txn<'a> {
    /// Starts a transaction over a table and the uncommitted changes of earlier commands.
    pub(crate) fn new(view: &'a dyn View, hot: &'a Hot, earlier: &'a Batch) -> Self {
        Self { view, hot, earlier, settled: Batch::new(), own: Batch::new() }
    }

    /// Returns all of the transaction's changes.
    pub(crate) fn into_batch(mut self) -> Batch {
        self.settle();
        self.settled
    }

    /// Sets a savepoint: `undo` keeps the changes made so far.
    pub(crate) fn settle(&mut self) {
        self.settled.merge(std::mem::take(&mut self.own));
    }

    /// Rolls back to the last `settle`.
    pub(crate) fn undo(&mut self) {
        self.own = Batch::new();
    }

    /// The keys of a table that this transaction has set or removed.
    pub(crate) fn written(&self, table: u8) -> impl Iterator<Item = &Bytes> {
        self.settled.iter().chain(self.own.iter()).map(|(key, _)| key).filter(move |key| key[0] == table)
    }

    /// A row's bytes.
    pub(crate) fn get_raw(&self, key: &[u8]) -> Applied<Option<Bytes>> {
        let changed = self.own.get(key).or_else(|| self.settled.get(key));
        if let Some(change) = changed.or_else(|| self.earlier.get(key)) {
            return Ok(change.cloned());
        }
        if is_hot(key) {
            return Ok(self.hot.rows.get(key).cloned());
        }
        Ok(self.view.get(key)?)
    }

    /// A row.
    pub(crate) fn get<R: Row>(&self, key: &[u8]) -> Applied<Option<R>> {
        self.get_raw(key)?.map(|bytes| decode(key, &bytes)).transpose()
    }

    /// The feature level at which this command of shard 1 is applied.
    pub(crate) fn level(&self) -> Applied<Level> {
        Ok(self.get(&[level::LEVEL])?.map_or(Level::V1, |LevelRow(level)| level))
    }

    /// Sets a row.
    pub(crate) fn put<R: Row>(&mut self, key: Vec<u8>, row: &R) {
        self.own.put(key, row.encode());
    }

    /// Sets a row's bytes.
    pub(crate) fn put_raw(&mut self, key: Vec<u8>, value: Bytes) {
        self.own.put(key, value);
    }

    /// Removes a row.
    pub(crate) fn remove(&mut self, key: Vec<u8>) {
        self.own.remove(key);
    }

    /// At most `limit` rows of a range, in order.
    pub(crate) fn range(&self, range: KeyRange, limit: usize) -> Applied<Vec<Pair>> {
        if limit == 0 || range.is_empty() {
            return Ok(Vec::new());
        }
        let mut changes: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
        for batch in [self.earlier, &self.settled, &self.own] {
            changes.extend(batch.range(&range).map(|(key, value)| (key.clone(), value.cloned())));
        }
        let mut changes: VecDeque<_> = changes.into_iter().collect();
        let mut stored = self.view.range(range);
        let mut next = stored.next().transpose()?;
        let mut found = Vec::new();
        while found.len() < limit {
            let pair = match (&next, changes.front()) {
                (None, None) => break,
                (Some((key, _)), Some((changed, _))) if changed == key => {
                    next = stored.next().transpose()?;
                    changes.pop_front()
                }
                (Some((key, _)), Some((changed, _))) if changed < key => changes.pop_front(),
                (None, Some(_)) => changes.pop_front(),
                (Some(_), _) => {
                    let pair = next.take().map(|(key, value)| (key, Some(value)));
                    next = stored.next().transpose()?;
                    pair
                }
            };
            if let Some((key, Some(value))) = pair {
                found.push((key, value));
            }
        }
        Ok(found)
    }

    /// At most `limit` rows that begin with a prefix.
    pub(crate) fn prefix(&self, prefix: Vec<u8>, limit: usize) -> Applied<Vec<Pair>> {
        self.range(KeyRange::prefix(prefix), limit)
    }

    /// At most `limit` rows that begin with a prefix and come after a key.
    pub(crate) fn prefix_after(&self, prefix: Vec<u8>, after: Vec<u8>, limit: usize) -> Applied<Vec<Pair>> {
        let end = KeyRange::prefix(prefix).end;
        self.range(KeyRange { start: Bound::Excluded(after.into()), end }, limit)
    }
}

/// Decodes a row that we wrote.
pub(crate) fn decode<R: Row>(key: &[u8], bytes: &[u8]) -> Applied<R> {
    R::decode(bytes).map_err(|error| Fail::Broken(format!("row {} is unreadable: {error}", key.escape_ascii())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_store::{MemoryTable, Table};

    fn keys(pairs: Vec<Pair>) -> Vec<u8> {
        pairs.into_iter().map(|(key, value)| key[1] * 10 + value[0]).collect()
    }

    #[test]
    fn range_overlays_pending_changes_on_the_table() {
        let table = MemoryTable::new();
        let mut stored = Batch::new();
        for key in [1u8, 3, 5, 7] {
            stored.put(vec![200, key], vec![1]);
        }
        table.commit(stored).unwrap();
        let mut earlier = Batch::new();
        earlier.put(vec![200, 3], vec![2]);
        earlier.remove(vec![200, 5]);
        earlier.put(vec![200, 8], vec![2]);
        let hot = Hot::default();
        let mut txn = Txn::new(&table, &hot, &earlier);
        txn.put_raw(vec![200, 0], Bytes::from_static(&[3]));
        txn.put_raw(vec![200, 5], Bytes::from_static(&[4]));
        txn.settle();
        txn.put_raw(vec![200, 1], Bytes::from_static(&[9]));
        txn.undo();
        txn.put_raw(vec![200, 5], Bytes::from_static(&[3]));
        txn.remove(vec![200, 8]);
        assert_eq!(keys(txn.prefix(vec![200], 100).unwrap()), [3, 11, 32, 53, 71]);
        assert_eq!(keys(txn.prefix(vec![200], 2).unwrap()), [3, 11]);
        assert_eq!(keys(txn.prefix_after(vec![200], vec![200, 1], 2).unwrap()), [32, 53]);
        assert_eq!(txn.get_raw(&[200, 8]).unwrap(), None);
    }
}

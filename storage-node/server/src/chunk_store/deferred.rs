//! Collects the index's commits in memory, and passes many of them on as one.
//!
//! Successive changes of a chunk rewrite the same few rows. A commit for each would cost a system call, and leave a
//! dead version of each row in the index's memory.
//!
//! * Every lookup, range and snapshot sees all commits, whether they were passed on or not.
//! * The index gets whole commits in their order, so a crash still leaves a prefix of them. The journal has the rest.
//! * Reads never write to the index, and never wait for a write to it.

use bytes::Bytes;
use holdfast_store::{Batch, KeyRange, Pair, Pairs, Replacement, StoreError, Table, View};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The index with the commits that it has yet to get.
pub(super) struct DeferredTable {
    table: Arc<dyn Table>,
    /// The size of the deferred commits. Locked first, and for as long as `rows` or the index is being changed.
    bytes: Mutex<usize>,
    /// The rows as those commits leave them.
    rows: Mutex<Arc<Batch>>,
}

impl DeferredTable {
    pub fn new(table: Arc<dyn Table>) -> Self {
        Self { table, bytes: Mutex::new(0), rows: Mutex::default() }
    }

    /// The size of the deferred commits' keys and values.
    pub fn bytes(&self) -> usize {
        *self.bytes.lock()
    }

    /// Commits the deferred rows to the index. They are not durable before [`Table::persist`].
    pub fn pass_on(&self) -> Result<(), StoreError> {
        let mut bytes = self.bytes.lock();
        let rows = Arc::clone(&self.rows.lock());
        if !rows.is_empty() {
            self.table.commit(Batch::clone(&rows))?;
            *self.rows.lock() = Arc::default();
        }
        *bytes = 0;
        Ok(())
    }
}

impl View for DeferredTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let deferred = self.rows.lock().get(key).map(|row| row.cloned());
        deferred.map_or_else(|| self.table.get(key), Ok)
    }

    fn range(&self, range: KeyRange) -> Pairs {
        self.snapshot().range(range)
    }
}

impl Table for DeferredTable {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        let mut bytes = self.bytes.lock();
        *bytes += batch.bytes();
        Arc::make_mut(&mut self.rows.lock()).merge(batch);
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn View> {
        // Under the lock, the index may receive these rows but no later ones.
        let rows = self.rows.lock();
        Arc::new(Snapshot { rows: Arc::clone(&rows), below: self.table.snapshot() })
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.pass_on()?;
        self.table.persist()
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        Err(StoreError::Failed("a chunk index is never replaced".into()))
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.table.bytes_on_disk()
    }
}

struct Snapshot {
    rows: Arc<Batch>,
    below: Arc<dyn View>,
}

impl View for Snapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows.get(key).map_or_else(|| self.below.get(key), |row| Ok(row.cloned()))
    }

    fn range(&self, range: KeyRange) -> Pairs {
        let changes = self.rows.range(&range).map(|(key, value)| (key.clone(), value.cloned())).collect();
        Box::new(Merged { changes, below: self.below.range(range).fuse(), peeked: [None, None] })
    }
}

/// An end of a range.
#[derive(Clone, Copy)]
enum Side {
    Front,
    Back,
}

/// The index's rows of a range, with the deferred changes applied.
struct Merged {
    changes: VecDeque<(Bytes, Option<Bytes>)>,
    below: std::iter::Fuse<Pairs>,
    /// For each side, a row that was taken from `below` and is yet to be returned or replaced.
    peeked: [Option<Pair>; 2],
}

impl Merged {
    /// Takes the index's outermost row.
    fn take_stored(&mut self, side: Side) -> Result<Option<Pair>, StoreError> {
        let [front, back] = &mut self.peeked;
        let stored = match side {
            Side::Front => front.take().map(Ok).or_else(|| self.below.next()).or_else(|| back.take().map(Ok)),
            Side::Back => back.take().map(Ok).or_else(|| self.below.next_back()).or_else(|| front.take().map(Ok)),
        };
        stored.transpose()
    }

    /// Takes the outermost change, unless the row `stored` comes before it.
    fn take_change(&mut self, side: Side, stored: Option<&Pair>) -> Option<(Bytes, Option<Bytes>)> {
        match (side, stored) {
            (Side::Front, Some((key, _))) if *key < self.changes.front()?.0 => None,
            (Side::Back, Some((key, _))) if *key > self.changes.back()?.0 => None,
            (Side::Front, _) => self.changes.pop_front(),
            (Side::Back, _) => self.changes.pop_back(),
        }
    }

    fn advance(&mut self, side: Side) -> Result<Option<Pair>, StoreError> {
        loop {
            let stored = self.take_stored(side)?;
            let Some((key, value)) = self.take_change(side, stored.as_ref()) else { return Ok(stored) };
            self.peeked[side as usize] = stored.filter(|(other, _)| *other != key);
            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
    }
}

impl Iterator for Merged {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance(Side::Front).transpose()
    }
}

impl DoubleEndedIterator for Merged {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.advance(Side::Back).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_store::MemoryTable;
    use holdfast_types::prng::Prng;

    fn all(pairs: Pairs) -> Vec<Pair> {
        pairs.map(|pair| pair.expect("read")).collect()
    }

    fn from_both_ends(mut pairs: Pairs, prng: &mut Prng) -> Vec<Pair> {
        let mut front = Vec::new();
        let mut back = VecDeque::new();
        loop {
            let is_front = prng.chance(1, 2);
            match if is_front { pairs.next() } else { pairs.next_back() } {
                Some(pair) if is_front => front.push(pair.expect("read")),
                Some(pair) => back.push_front(pair.expect("read")),
                None => return front.into_iter().chain(back).collect(),
            }
        }
    }

    #[test]
    fn reads_and_snapshots_agree_with_a_table_that_defers_nothing() {
        let mut prng = Prng::new(3);
        let model = MemoryTable::new();
        let below = MemoryTable::new();
        let table = DeferredTable::new(Arc::new(below.clone()));
        for round in 0..2000u32 {
            let (earlier, expected) = (table.snapshot(), model.snapshot());
            let mut batch = Batch::new();
            for _ in 0..prng.between(0, 3) {
                let key = vec![prng.below(12) as u8];
                if prng.chance(1, 2) { batch.remove(key) } else { batch.put(key, round.to_be_bytes().to_vec()) }
            }
            model.commit(batch.clone()).expect("committed");
            table.commit(batch).expect("committed");
            if prng.chance(1, 6) {
                table.persist().expect("persisted");
                assert_eq!(all(below.range(KeyRange::all())), all(model.range(KeyRange::all())), "round {round}");
            }
            let key = [prng.below(12) as u8];
            let range = KeyRange::between(vec![prng.below(6) as u8], vec![prng.below(13) as u8]);
            for (found, wanted) in [(&table as &dyn View, &model as &dyn View), (&*earlier, &*expected)] {
                assert_eq!(found.get(&key).expect("read"), wanted.get(&key).expect("read"), "round {round}");
                let rows = from_both_ends(found.range(range.clone()), &mut prng);
                assert_eq!(rows, all(wanted.range(range.clone())), "round {round}");
            }
        }
    }
}

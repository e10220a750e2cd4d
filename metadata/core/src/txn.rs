//! One command's transaction on a table. It reads its own writes, which other commands see only once it succeeds.
//!
//! Invariants:
//! * A failed command leaves no trace: its changes join the pending batch only on success.
//! * Commands use logical keys. The transaction finds and writes the versions of a family's rows.
//! * Hot tables are held entirely in memory, so the few rows that every mutation touches cost no read.

use crate::error::{Applied, Fail};
use crate::session_table::SessionTable;
use crate::tables::hot::{HOT, is_hot};
use crate::tables::level::{self, LevelRow};
use crate::tables::session::{self, SessionRow};
use crate::tables::versions::{self, MemberRow};
use crate::tables::{Row, number_at};
use bytes::Bytes;
use holdfast_store::{Batch, KeyRange, Pair, StoreError, View};
use holdfast_types::{Sequence, SessionId, SnapshotNumber, VolumeId};
use holdfast_wire::changes::{Action, Node};
use holdfast_wire::level::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// All rows of the hot tables.
#[derive(Debug, Default)]
pub(crate) struct Hot {
    rows: BTreeMap<Bytes, Bytes>,
    /// The volume of each session row.
    sessions: SessionTable<VolumeId>,
    /// The number of rows of ended sessions.
    ended: usize,
}

impl Hot {
    /// Loads the hot rows from a table.
    pub(crate) fn load(view: &dyn View) -> Result<Self, StoreError> {
        let mut hot = Self::default();
        for prefix in HOT {
            for pair in view.range(KeyRange::prefix(vec![*prefix])) {
                let (key, value) = pair?;
                hot.set(&key, Some(&value));
            }
        }
        Ok(hot)
    }

    /// Applies a batch that is about to be committed.
    pub(crate) fn follow(&mut self, batch: &Batch) {
        for (key, value) in batch.iter().filter(|(key, _)| is_hot(key)) {
            self.set(key, value);
        }
    }

    /// The sessions that scans have visited so far.
    pub(crate) fn visited(&self) -> u64 {
        self.sessions.visited()
    }

    fn set(&mut self, key: &Bytes, value: Option<&Bytes>) {
        let old = match value {
            Some(value) => self.rows.insert(key.clone(), value.clone()),
            None => self.rows.remove(key),
        };
        if key[0] == session::ENDED {
            self.ended = self.ended + usize::from(value.is_some()) - usize::from(old.is_some());
        }
        if key[0] == session::SESSION {
            let id = SessionId(number_at(key, 0));
            // The state machine decodes the same row, and halts if it cannot.
            match value.and_then(|value| decode::<SessionRow>(key, value).ok()) {
                Some(row) => self.sessions.insert(id, row.volume),
                None => self.sessions.remove(&id),
            };
        }
    }
}

/// How the leader knows of a change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source {
    Mutation,
    /// The asynchronous operation with this number.
    Operation(u64),
    /// A size commit, a close or a release suggests it. A session's own reports are better.
    Inference,
}

/// A change for the subscribers of a volume. It is no part of the replicated state.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) node: Node,
    pub(crate) action: Action,
    pub(crate) source: Source,
}

/// The changes of one applied mutation.
#[derive(Debug)]
pub(crate) struct Observation {
    pub(crate) volume: VolumeId,
    pub(crate) session: SessionId,
    pub(crate) sequence: Sequence,
    pub(crate) changes: Vec<Observed>,
}

/// A command's reads and changes.
pub(crate) struct Txn<'a> {
    view: &'a dyn View,
    hot: &'a Hot,
    earlier: &'a Batch,
    /// The changes before the last `settle`. Later changes are in `own`.
    settled: Batch,
    own: Batch,
    /// Removals by stored key, which the command does not read again.
    stored: Batch,
    /// `Some` while the changes are described for subscribers.
    observed: Option<Vec<Observed>>,
    /// The number of the asynchronous operation that is being applied.
    operation: Option<u64>,
}

impl<'a> Txn<'a> {
    /// Starts a transaction over a table and the uncommitted changes of earlier commands.
    pub(crate) fn new(view: &'a dyn View, hot: &'a Hot, earlier: &'a Batch) -> Self {
        Self {
            view,
            hot,
            earlier,
            settled: Batch::new(),
            own: Batch::new(),
            stored: Batch::new(),
            observed: None,
            operation: None,
        }
    }

    /// Has the operations describe their changes from now on.
    pub(crate) fn begin_observing(&mut self) {
        self.observed = Some(Vec::new());
    }

    pub(crate) fn is_observed(&self) -> bool {
        self.observed.is_some()
    }

    /// The changes from now on are those of this asynchronous operation.
    pub(crate) fn begin_operation(&mut self, number: u64) {
        self.operation = Some(number);
    }

    /// Records a change of an operation that has succeeded.
    pub(crate) fn observe(&mut self, mut change: Observed) {
        if let (Source::Mutation, Some(number)) = (change.source, self.operation) {
            change.source = Source::Operation(number);
        }
        self.observed.get_or_insert_default().push(change);
    }

    pub(crate) fn take_observed(&mut self) -> Vec<Observed> {
        self.observed.take().unwrap_or_default()
    }

    /// Returns all of the transaction's changes, with stored keys.
    pub(crate) fn into_batch(mut self) -> Applied<Batch> {
        self.settle();
        let mut stored = std::mem::take(&mut self.stored);
        let mut logical = BTreeSet::new();
        for (key, value) in self.settled.iter() {
            if let Some((_, member)) = self.member_in(key)? {
                self.write_version(&member, key, value, &mut stored)?;
                logical.insert(key.clone());
            }
        }
        if stored.is_empty() {
            return Ok(self.settled);
        }
        for (key, value) in self.settled.into_changes().filter(|(key, _)| !logical.contains(key)) {
            match value {
                Some(value) => stored.put(key, value),
                None => stored.remove(key),
            }
        }
        Ok(stored)
    }

    /// Writes a row in a member's layer, and removes the older versions that only this member has read.
    fn write_version(&self, member: &MemberRow, key: &Bytes, value: Option<&Bytes>, stored: &mut Batch) -> Applied<()> {
        let layer = member.path.tip();
        let mut shows = false;
        let own = member.stored_key(key, layer);
        let older = member.older(key);
        if !older.is_empty() && (value.is_none() || self.get_stored(&own)?.is_none()) {
            for (key, old) in self.stored_range(older, usize::MAX)? {
                match versions::split(&key).1 {
                    at if !member.path.contains(at) => {}
                    at if at >= member.private_from => stored.remove(key),
                    at => shows = versions::value_of(at, &old).is_some(),
                }
            }
        }
        match value {
            Some(value) => stored.put(own, versions::stored_value(layer, value)),
            None if shows => stored.put(own, versions::TOMBSTONE),
            None => stored.remove(own),
        }
        Ok(())
    }

    /// The member whose row a logical key names, if that row has versions.
    fn member_in(&self, key: &[u8]) -> Applied<Option<(VolumeId, MemberRow)>> {
        let Some(volume) = versions::volume_in(key) else { return Ok(None) };
        Ok(self.get(&versions::member(volume))?.map(|member| (volume, member)))
    }

    /// The volume in the keys of a volume's chunks, and the layer that it writes to.
    pub(crate) fn place_of(&self, volume: VolumeId) -> Applied<(VolumeId, SnapshotNumber)> {
        let member: Option<MemberRow> = self.get(&versions::member(volume))?;
        Ok(member.map_or((volume, SnapshotNumber(0)), |member| (member.family, member.path.tip())))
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
        if let Some(change) = self.own.get(key).or_else(|| self.settled.get(key)) {
            return Ok(change.cloned());
        }
        let Some((_, member)) = self.member_in(key)? else { return self.get_stored(key) };
        let layer = member.path.tip();
        if let Some(own) = self.get_stored(&member.stored_key(key, layer))? {
            return Ok(versions::value_of(layer, &own));
        }
        let older = self.stored_range(member.older(key), usize::MAX)?;
        let nearest = older.iter().rfind(|(key, _)| member.path.contains(versions::split(key).1));
        Ok(nearest.and_then(|(key, value)| versions::value_of(versions::split(key).1, value)))
    }

    /// A stored row, as the earlier commands have left it.
    fn get_stored(&self, key: &[u8]) -> Applied<Option<Bytes>> {
        if let Some(change) = self.earlier.get(key) {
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

    /// The attached and ending sessions of a volume, ascending.
    pub(crate) fn sessions_of(&self, volume: VolumeId) -> Applied<Vec<(SessionId, SessionRow)>> {
        let all = KeyRange::prefix(vec![session::SESSION]);
        let changed = [self.earlier, &self.settled, &self.own].into_iter().flat_map(|batch| batch.range(&all));
        // The index lacks the rows of this batch. Those that it has are listed under their own volumes.
        let new = changed.map(|(key, _)| SessionId(number_at(key, 0))).filter(|id| !self.hot.sessions.contains_key(id));
        let ids: BTreeSet<SessionId> = self.hot.sessions.of(volume).map(|(id, _)| id).chain(new).collect();
        let mut sessions = Vec::new();
        for id in ids {
            let row = self.get::<SessionRow>(&session::key(id))?;
            sessions.extend(row.filter(|row| row.volume == volume).map(|row| (id, row)));
        }
        Ok(sessions)
    }

    /// The number of rows of ended sessions.
    pub(crate) fn ended_sessions(&self) -> Applied<usize> {
        let all = KeyRange::prefix(vec![session::ENDED]);
        let changed = [self.earlier, &self.settled, &self.own].into_iter().flat_map(|batch| batch.range(&all));
        let mut count = self.hot.ended;
        for key in changed.map(|(key, _)| key).collect::<BTreeSet<_>>() {
            count = count + usize::from(self.get_raw(key)?.is_some()) - usize::from(self.hot.rows.contains_key(key));
        }
        Ok(count)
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
        self.range_within(range, &[], limit)
    }

    /// At most `limit` rows of a range, up to the first that does not begin with `prefix`.
    fn range_within(&self, range: KeyRange, prefix: &[u8], limit: usize) -> Applied<Vec<Pair>> {
        if limit == 0 || range.is_empty() {
            return Ok(Vec::new());
        }
        // glibc's `memcmp` is slow for the dangling address of an empty slice, and this runs for each row.
        let is_within = |row: &Result<Pair, StoreError>| {
            prefix.is_empty() || row.as_ref().map_or(true, |(key, _)| key.starts_with(prefix))
        };
        let member = match &range.start {
            Bound::Included(key) | Bound::Excluded(key) => self.member_in(key)?.map(|member| (key[0], member)),
            Bound::Unbounded => None,
        };
        let Some((table, (volume, member))) = member else {
            let changed = overlay(self.view.range(range.clone()), &[self.earlier, &self.settled, &self.own], &range);
            return Ok(changed.take_while(is_within).take(limit).collect::<Result<_, _>>()?);
        };
        let stored = member.stored_range(table, volume, &range);
        let rows =
            member.resolve(volume, range.clone(), overlay(self.view.range(stored.clone()), &[self.earlier], &stored));
        let changed = overlay(rows, &[&self.settled, &self.own], &range);
        Ok(changed.take_while(is_within).take(limit).collect::<Result<_, _>>()?)
    }

    /// At most `limit` stored rows, as the earlier commands have left them.
    pub(crate) fn stored_range(&self, range: KeyRange, limit: usize) -> Applied<Vec<Pair>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        Ok(overlay(self.view.range(range.clone()), &[self.earlier], &range).take(limit).collect::<Result<_, _>>()?)
    }

    /// Removes a stored row. `undo` does not bring it back.
    pub(crate) fn remove_stored(&mut self, key: Bytes) {
        self.stored.remove(key);
    }

    /// At most `limit` rows that begin with a prefix.
    pub(crate) fn prefix(&self, prefix: Vec<u8>, limit: usize) -> Applied<Vec<Pair>> {
        self.range(KeyRange::prefix(prefix), limit)
    }

    /// As [`Self::prefix`], for a prefix that ends with an inode's number, in a table where most inodes have no rows.
    ///
    /// The scan goes on to the next row of up to 255 following inodes. The table's scan cache then knows that those in
    /// between have none, so removing a directory's files reads the table a few times instead of once for each.
    pub(crate) fn rows_of_inode(&self, prefix: Vec<u8>, limit: usize) -> Applied<Vec<Pair>> {
        if self.member_in(&prefix)?.is_some() {
            // Each scan would step over the other members' rows again.
            return self.prefix(prefix, limit);
        }
        let end = KeyRange::prefix(prefix[..prefix.len() - 1].to_vec()).end;
        self.range_within(KeyRange { start: Bound::Included(prefix.clone().into()), end }, &prefix, limit)
    }

    /// At most `limit` rows that begin with a prefix and come after a key.
    pub(crate) fn prefix_after(&self, prefix: Vec<u8>, after: Vec<u8>, limit: usize) -> Applied<Vec<Pair>> {
        let end = KeyRange::prefix(prefix).end;
        self.range(KeyRange { start: Bound::Excluded(after.into()), end }, limit)
    }
}

/// The rows of a range after the changes of some batches, of which the last wins.
fn overlay<I: Iterator<Item = Result<Pair, StoreError>>>(
    rows: I,
    batches: &[&Batch],
    range: &KeyRange,
) -> impl Iterator<Item = Result<Pair, StoreError>> + use<I> {
    let changes = batches.iter().flat_map(|batch| batch.range(range)).map(|(key, value)| (key.clone(), value.cloned()));
    let mut changes = changes.collect::<BTreeMap<_, _>>().into_iter().peekable();
    let mut rows = rows.peekable();
    std::iter::from_fn(move || {
        loop {
            let is_next = |changed: &Bytes, row: Option<&I::Item>| {
                row.is_none_or(|row| row.as_ref().is_ok_and(|row| *changed <= row.0))
            };
            let Some((key, value)) = changes.next_if(|(changed, _)| is_next(changed, rows.peek())) else {
                return rows.next();
            };
            rows.next_if(|row| row.as_ref().is_ok_and(|row| row.0 == key));
            if let Some(value) = value {
                return Some(Ok((key, value)));
            }
        }
    })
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

    #[test]
    fn the_rows_of_an_inode_are_those_of_its_prefix() {
        let mut prng = holdfast_types::prng::Prng::new(1);
        let inodes = [0u64, 1, 254, 255, 256, 0xffff, 0x1_0000, u64::MAX - 1, u64::MAX];
        let prefix = |inode: u64| [&[200][..], &inode.to_be_bytes()].concat();
        let (table, hot, earlier) = (MemoryTable::new(), Hot::default(), Batch::new());
        for _ in 0..200 {
            let mut txn = Txn::new(&table, &hot, &earlier);
            let key = [prefix(*prng.pick(&inodes)), vec![prng.below(3) as u8]].concat();
            if prng.chance(1, 3) {
                txn.put_raw(key, Bytes::new())
            } else {
                txn.remove(key)
            }
            for (inode, limit) in inodes.into_iter().flat_map(|inode| [(inode, 1), (inode, usize::MAX)]) {
                assert_eq!(txn.rows_of_inode(prefix(inode), limit).unwrap(), txn.prefix(prefix(inode), limit).unwrap());
            }
            table.commit(txn.into_batch().unwrap()).unwrap();
        }
    }
}

//! One range scan: it takes known stretches from the cache, and reads and records the others.

use super::segments::{Segments, Stretch, successor};
use super::state::{State, Version};
use crate::table::{KeyRange, Pair, Pairs, StoreError, View};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// A scan stops using the cache after reading this many rows from the table. Longer scans are checks and recoveries,
/// which would only evict what requests need. A page of a listing is shorter.
const RECORDED_ROWS_MAX: usize = 2048;

/// The most known rows that a scan takes with one search. Commits wait for the cache meanwhile.
const RUN_ROWS_MAX: usize = 256;

/// An end of a range.
#[derive(Clone, Copy)]
enum Side {
    Front,
    Back,
}

/// A scan of the table over an unknown stretch.
struct Reading {
    pairs: Pairs,
    /// The key at which the stretch ends, in the direction of the scan.
    limit: Bytes,
}

/// A scan of a snapshot.
pub(super) struct Scan {
    state: Arc<State>,
    snapshot: Arc<dyn View>,
    /// The snapshot's version, while the scan uses the cache.
    version: Option<Version>,
    /// The keys not yet visited. `end` is excluded.
    start: Bytes,
    end: Bytes,
    /// The open table scan at each side.
    readings: [Option<Reading>; 2],
    rows_read: usize,
    /// Known rows before `start` that are not returned yet.
    run: VecDeque<Pair>,
    /// The rows that the front has returned. A run has no more, so a short scan takes little that it does not need.
    rows_returned: usize,
}

impl Scan {
    /// `None` if the range has no upper bound. Such a scan copies the whole table, and does not use the cache.
    pub(super) fn new(state: Arc<State>, snapshot: Arc<dyn View>, version: Version, range: &KeyRange) -> Option<Self> {
        let end = match &range.end {
            Bound::Included(key) => successor(key)?,
            Bound::Excluded(key) => key.clone(),
            Bound::Unbounded => return None,
        };
        let start = match &range.start {
            Bound::Included(key) => key.clone(),
            Bound::Excluded(key) => successor(key)?,
            Bound::Unbounded => Bytes::new(),
        };
        let (readings, rows_read, run, rows_returned) = Default::default();
        Some(Self { state, snapshot, version: Some(version), start, end, readings, rows_read, run, rows_returned })
    }

    fn advance(&mut self, side: Side) -> Result<Option<Pair>, StoreError> {
        while self.start < self.end {
            let pair = match self.readings[side as usize].take() {
                Some(reading) => self.read(side, reading).inspect_err(|_| self.start = self.end.clone())?,
                None => self.look_up(side),
            };
            if pair.is_some() {
                return Ok(pair);
            }
        }
        Ok(None)
    }

    /// Passes the known rows at the front, if there are any.
    fn take_run(&mut self) {
        let count = self.rows_returned.min(RUN_ROWS_MAX);
        if count > 1 && self.start < self.end && self.readings[Side::Front as usize].is_none() {
            let run = |segments: &mut Segments| segments.run(&self.start, &self.end, count, &mut self.run);
            if let Some(reached) = self.state.at(self.version, run) {
                self.start = reached;
            }
        }
    }

    /// Passes the next stretch if it is known, and returns its row. Otherwise starts to read it.
    fn look_up(&mut self, side: Side) -> Option<Pair> {
        let stretch = self.state.at(self.version, |segments| match side {
            Side::Front => segments.first(&self.start, &self.end),
            Side::Back => segments.last(&self.start, &self.end),
        });
        match stretch.unwrap_or_else(|| Stretch::Unknown { start: self.start.clone(), end: self.end.clone() }) {
            Stretch::Known { start, end, value } => {
                let value = value.filter(|_| start >= self.start);
                match side {
                    Side::Front => self.start = end,
                    Side::Back => self.end = start.clone(),
                }
                value.map(|value| (start, value))
            }
            Stretch::Unknown { start, end } => {
                let pairs = self.snapshot.range(KeyRange::between(start.clone(), end.clone()));
                let limit = match side {
                    Side::Front => end,
                    Side::Back => start,
                };
                self.readings[side as usize] = Some(Reading { pairs, limit });
                None
            }
        }
    }

    /// Reads the next row of an unknown stretch, and records it with the gap that led to it.
    fn read(&mut self, side: Side, mut reading: Reading) -> Result<Option<Pair>, StoreError> {
        let pair = match side {
            Side::Front => reading.pairs.next(),
            Side::Back => reading.pairs.next_back(),
        };
        // The other side may have passed the row already.
        let Some((key, value)) = pair.transpose()?.filter(|(key, _)| (&self.start..&self.end).contains(&key)) else {
            match side {
                Side::Front => self.pass_front(reading.limit.min(self.end.clone()), None),
                Side::Back => self.pass_back(reading.limit.max(self.start.clone()), None),
            }
            return Ok(None);
        };
        match side {
            Side::Front => {
                self.pass_front(key.clone(), None);
                self.pass_front(successor(&key).unwrap_or_else(|| self.end.clone()), Some(&value));
            }
            Side::Back => self.pass_back(key.clone(), Some(&value)),
        }
        self.rows_read += 1;
        self.version = self.version.filter(|_| self.rows_read < RECORDED_ROWS_MAX);
        self.readings[side as usize] = Some(reading);
        Ok(Some((key, value)))
    }

    /// Moves the front to `key`. The passed range has no row, except `value` at its first key.
    fn pass_front(&mut self, key: Bytes, value: Option<&[u8]>) {
        self.state.at(self.version, |segments| segments.record(&self.start, &key, value));
        self.start = key;
    }

    /// Moves the back to `key`. The passed range has no row, except `value` at `key`.
    fn pass_back(&mut self, key: Bytes, value: Option<&[u8]>) {
        self.state.at(self.version, |segments| segments.record(&key, &self.end, value));
        self.end = key;
    }
}

impl Iterator for Scan {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.run.is_empty() {
            self.take_run();
        }
        self.rows_returned += 1;
        self.run.pop_front().map(Ok).or_else(|| self.advance(Side::Front).transpose())
    }
}

impl DoubleEndedIterator for Scan {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.advance(Side::Back).transpose().or_else(|| self.run.pop_back().map(Ok))
    }
}

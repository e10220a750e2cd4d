//! The key ranges whose live rows are known, within a memory limit.
//!
//! Invariants:
//! * Segments do not overlap, and none is empty.
//! * In a segment, only the first key can have a row. So every segment is a complete fact, and any may be evicted.
//! * A segment without a row never follows another directly: they are merged. Removed rows therefore leave nothing.

use crate::table::{KEY_BYTES_MAX, Pair};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// Memory of a segment besides its keys and value: its slot in a half-full tree node, and three allocations.
const OVERHEAD_BYTES: usize = 320;

/// A segment with this many dead rows saves much more than it costs, however long ago it was used. By eye.
const COSTLY_DEAD_ROWS: u32 = 64;
/// Eviction spares such segments while they take at most one part in this many of the memory.
const COSTLY_PART: usize = 4;

/// One in this many removals outside the known ranges is recorded, and stands for the others. A prime, so that the
/// samples do not fall on one table when each operation removes a row from several.
const SAMPLED_REMOVALS: u32 = 31;

/// A known range. Its first key is its key in the map.
#[derive(Debug)]
struct Segment {
    /// Excluded.
    end: Bytes,
    /// The value of the first key, if that has a row.
    value: Option<Bytes>,
    /// Whether a scan has used it since eviction last passed.
    used: bool,
    /// The removals and overwrites that it has followed, which a scan of the table would step over.
    dead: u32,
}

impl Segment {
    fn bytes(&self, start: &[u8]) -> usize {
        OVERHEAD_BYTES + start.len() + self.end.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Its memory if it would be costly to read again, or else 0.
    fn costly_bytes(&self, start: &[u8]) -> usize {
        if self.dead >= COSTLY_DEAD_ROWS { self.bytes(start) } else { 0 }
    }
}

/// What lies at one end of a range.
#[derive(Debug)]
pub(super) enum Stretch {
    /// A segment, which may extend beyond the range.
    Known { start: Bytes, end: Bytes, value: Option<Bytes> },
    /// The part of the range up to the nearest segment.
    Unknown { start: Bytes, end: Bytes },
}

/// All known ranges.
#[derive(Debug)]
pub(super) struct Segments {
    map: BTreeMap<Bytes, Segment>,
    bytes: usize,
    costly_bytes: usize,
    bytes_max: usize,
    /// Where eviction continues. It goes round in key order and spares used segments once (CLOCK).
    hand: Bytes,
    /// The removals outside the known ranges since the last sample.
    unsampled: u32,
}

impl Segments {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { map: BTreeMap::new(), bytes: 0, costly_bytes: 0, bytes_max, hand: Bytes::new(), unsampled: 0 }
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// The first stretch of the range from `start` to `end`, which must not be empty.
    pub(super) fn first(&mut self, start: &Bytes, end: &Bytes) -> Stretch {
        if let Some((key, segment)) = self.last_before(Bound::Included(start)).filter(|(_, found)| found.end > start) {
            return hit(key, segment);
        }
        let next = self.map.range::<Bytes, _>(start..end).next().map_or(end, |(key, _)| key);
        Stretch::Unknown { start: start.clone(), end: next.clone() }
    }

    /// Appends the rows of up to `count` segments that follow each other from `start`, and begin before `end`. Returns
    /// the end of the last one.
    pub(super) fn run(&mut self, start: &Bytes, end: &Bytes, count: usize, rows: &mut VecDeque<Pair>) -> Bytes {
        let mut reached = start;
        for (key, segment) in self.map.range_mut::<Bytes, _>(start..end).take(count) {
            if key != reached {
                break;
            }
            segment.used = true;
            rows.extend(segment.value.clone().map(|value| (key.clone(), value)));
            reached = &segment.end;
        }
        reached.clone()
    }

    /// The last stretch of the range from `start` to `end`, which must not be empty.
    pub(super) fn last(&mut self, start: &Bytes, end: &Bytes) -> Stretch {
        match self.last_before(Bound::Excluded(end)) {
            Some((key, segment)) if segment.end >= end => hit(key, segment),
            Some((_, segment)) => Stretch::Unknown { start: start.max(&segment.end).clone(), end: end.clone() },
            None => Stretch::Unknown { start: start.clone(), end: end.clone() },
        }
    }

    /// Records that a range has no row, except `value` at its first key. Does nothing if part of it is already known.
    pub(super) fn record(&mut self, start: &[u8], end: &[u8], value: Option<&[u8]>) {
        if start >= end || self.last_before(Bound::Excluded(end)).is_some_and(|(_, before)| before.end > start) {
            return;
        }
        // Copies, because a slice would keep its whole buffer alive.
        let end = Bytes::copy_from_slice(end);
        let value = value.map(Bytes::copy_from_slice);
        self.insert(Bytes::copy_from_slice(start), Segment { end, value, used: true, dead: 0 });
    }

    /// Follows a committed change.
    pub(super) fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some((start, _)) = self.last_before(Bound::Included(key)).filter(|(_, found)| found.end > key) else {
            if value.is_none() {
                self.sample_removal(key);
            }
            return;
        };
        if start != key && value.is_none() {
            return;
        }
        let start = start.clone();
        let Some(old) = self.take(&start) else { return };
        let key = Bytes::copy_from_slice(key);
        let mut new = Segment { end: old.end, value: value.map(Bytes::copy_from_slice), used: old.used, dead: 0 };
        if start == key {
            new.dead = old.dead.saturating_add(u32::from(old.value.is_some()));
        } else {
            // Queues and directories grow at their end, so the dead rows lie before the new one.
            self.put(start, Segment { end: key.clone(), value: old.value, used: old.used, dead: old.dead });
        }
        self.insert(key, new);
    }

    /// Notes a removal outside the known ranges. A scan that passes the samples merges them into one costly segment.
    fn sample_removal(&mut self, key: &[u8]) {
        self.unsampled = (self.unsampled + 1) % SAMPLED_REMOVALS;
        if self.unsampled == 0
            && let Some(end) = successor(key)
            && self.last_before(Bound::Excluded(&end)).is_none_or(|(_, before)| before.end <= key)
        {
            self.insert(Bytes::copy_from_slice(key), Segment { end, value: None, used: true, dead: SAMPLED_REMOVALS });
        }
    }

    /// The last segment that starts within `bound`.
    fn last_before(&mut self, bound: Bound<&[u8]>) -> Option<(&Bytes, &mut Segment)> {
        self.map.range_mut::<[u8], _>((Bound::Unbounded, bound)).next_back()
    }

    /// Adds a segment, merges it with its neighbours, and evicts down to the limit.
    fn insert(&mut self, mut start: Bytes, mut segment: Segment) {
        if self.map.get(&segment.end).is_some_and(|next| next.value.is_none())
            && let Some(next) = self.take(&segment.end)
        {
            segment.end = next.end;
            segment.used |= next.used;
            segment.dead = segment.dead.saturating_add(next.dead);
        }
        if segment.value.is_none()
            && let Some(key) =
                self.last_before(Bound::Excluded(&start)).and_then(|(key, it)| (it.end == start).then(|| key.clone()))
            && let Some(before) = self.take(&key)
        {
            start = key;
            segment.value = before.value;
            segment.used |= before.used;
            segment.dead = segment.dead.saturating_add(before.dead);
        }
        self.put(start, segment);
        while self.bytes > self.bytes_max {
            self.evict_one();
        }
    }

    /// Evicts the next unused segment, or moves the hand back to the first key.
    fn evict_one(&mut self) {
        let mut ahead = self.map.range_mut::<Bytes, _>(&self.hand..);
        let spares_costly = self.costly_bytes <= self.bytes_max / COSTLY_PART;
        let unused = ahead.find_map(|(key, segment)| {
            let is_spared = std::mem::take(&mut segment.used) || (spares_costly && segment.dead >= COSTLY_DEAD_ROWS);
            (!is_spared).then(|| key.clone())
        });
        if let Some(key) = &unused {
            self.take(key);
        }
        self.hand = unused.unwrap_or_default();
    }

    fn put(&mut self, start: Bytes, segment: Segment) {
        self.bytes += segment.bytes(&start);
        self.costly_bytes += segment.costly_bytes(&start);
        self.map.insert(start, segment);
    }

    fn take(&mut self, start: &[u8]) -> Option<Segment> {
        self.map.remove(start).inspect(|segment| {
            self.bytes -= segment.bytes(start);
            self.costly_bytes -= segment.costly_bytes(start);
        })
    }

    /// Checks the invariants and the memory limit, and returns the number of segments.
    #[cfg(test)]
    pub(super) fn check(&self) -> usize {
        assert_eq!(self.bytes, self.map.iter().map(|(start, segment)| segment.bytes(start)).sum());
        assert_eq!(self.costly_bytes, self.map.iter().map(|(start, segment)| segment.costly_bytes(start)).sum());
        assert!(self.bytes <= self.bytes_max);
        assert!(self.map.iter().all(|(start, segment)| *start < segment.end));
        for (before, (start, segment)) in self.map.values().zip(self.map.iter().skip(1)) {
            assert!(before.end < start || (before.end == start && segment.value.is_some()), "at {start:?}");
        }
        self.map.len()
    }
}

fn hit(start: &Bytes, segment: &mut Segment) -> Stretch {
    segment.used = true;
    Stretch::Known { start: start.clone(), end: segment.end.clone(), value: segment.value.clone() }
}

/// The smallest valid key above `key`, if there is one.
pub(super) fn successor(key: &[u8]) -> Option<Bytes> {
    if key.len() < KEY_BYTES_MAX {
        return Some([key, &[0]].concat().into());
    }
    crate::table::prefix_end(&key[..KEY_BYTES_MAX])
}

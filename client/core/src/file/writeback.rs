//! The writes of one file on their way to storage. Each write has a number.
//!
//! ```text
//! dirty ──▶ in flight ──under a lease──▶ done
//!               └──contended──▶ unconfirmed ──a commit shows no truncate──▶ done
//!                                   ▲    └──another host has truncated──▶ raced ──the truncate came later──▶ done
//!                                   └──────────the write came later─────────┘
//! ```
//! Invariant: flushes in flight do not overlap, and dirty bytes that overlap one wait for its answer.

use super::assembly::complement;
use super::extents::{Extents, SEGMENT_OVERHEAD};
use bytes::Bytes;
use holdfast_types::{Generation, Instant, Sequence};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Attributes;
use std::collections::{BTreeMap, BTreeSet};

/// A range that was sent to storage.
pub(crate) struct Flush {
    pub start: u64,
    pub end: u64,
    pub pieces: Vec<Bytes>,
    /// The oldest write in it, and when that was made.
    pub number: u64,
    pub since: Instant,
    /// When it was sent.
    pub sent: Instant,
    pub cache_epoch: u64,
    pub generation: Generation,
    /// Of the request, if it was contended.
    pub sequence: Option<Sequence>,
    /// It tells storage that the file ends here.
    pub is_last: bool,
}

impl Flush {
    /// The parts within a range, with their offsets.
    pub fn slices(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, Bytes)> {
        let mut next = self.start;
        self.pieces.iter().filter_map(move |piece| {
            let at = next;
            next += piece.len() as u64;
            let from = start.max(at);
            let to = end.min(next);
            (from < to).then(|| (from, piece.slice((from - at) as usize..(to - at) as usize)))
        })
    }

    fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start < end && self.end > start
    }
}

pub(crate) struct WriteBack {
    dirty: Extents,
    in_flight: BTreeMap<u64, Flush>,
    /// The number and the start of each. Random writes have thousands in flight, so no step may scan them.
    in_flight_order: BTreeSet<(u64, u64)>,
    in_flight_cost: u64,
    /// The cost that the mount's buffer has counted.
    counted: u64,
    last_number: u64,
    /// Every acknowledged write below this number is as durable as `fsync` makes it.
    synced_below: u64,
    /// The writes up to this number do not wait for the write-back delay.
    hurried_to: u64,
    /// The writes up to this number must reach storage in one request.
    together_to: u64,
    /// From the first to the last byte of the patch in flight. Storage would refuse it after a later write in a gap.
    patch: Option<ByteRange>,
    unconfirmed: Vec<Flush>,
    /// The request in flight confirms this many of them, as far as they end within this size.
    confirming: usize,
    confirming_within: u64,
    raced: Vec<Flush>,
    /// The file must be extended to this: the end of the writes that survived a truncate, or of an `fallocate`.
    surviving_end: u64,
}

impl WriteBack {
    pub fn new(request_bytes: u64) -> Self {
        Self {
            dirty: Extents::new(request_bytes),
            in_flight: BTreeMap::new(),
            in_flight_order: BTreeSet::new(),
            in_flight_cost: 0,
            counted: 0,
            last_number: 0,
            synced_below: 0,
            hurried_to: 0,
            together_to: 0,
            patch: None,
            unconfirmed: Vec::new(),
            confirming: 0,
            confirming_within: u64::MAX,
            raced: Vec::new(),
            surviving_end: 0,
        }
    }

    pub fn dirty(&self) -> &Extents {
        &self.dirty
    }

    pub fn in_flight(&self) -> impl DoubleEndedIterator<Item = &Flush> {
        self.in_flight.values()
    }

    pub fn flush_at(&self, start: u64) -> Option<&Flush> {
        self.in_flight.get(&start)
    }

    pub fn is_flushing(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && !self.is_flushing()
    }

    pub fn end(&self) -> u64 {
        self.dirty.end().max(self.in_flight().next_back().map_or(0, |flush| flush.end))
    }

    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Every write below this number is durable.
    pub fn durable_below(&self) -> u64 {
        let dirty = self.dirty.oldest().map(|(number, ..)| number);
        let in_flight = self.in_flight_order.first().map(|(number, _)| *number);
        in_flight.into_iter().chain(dirty).min().unwrap_or(self.last_number + 1)
    }

    pub fn synced_below(&self) -> u64 {
        self.synced_below
    }

    pub(super) fn on_synced(&mut self, number: u64) {
        self.synced_below = self.synced_below.max(number + 1);
    }

    pub(super) fn hurried_to(&self) -> u64 {
        self.hurried_to
    }

    pub(super) fn hurry(&mut self) {
        self.hurried_to = self.last_number;
    }

    pub(super) fn keep_together(&mut self) {
        self.together_to = self.last_number;
    }

    /// Whether a `close` may rely on the dirty bytes going in one request.
    pub fn is_kept_together(&self) -> bool {
        self.dirty.oldest().is_some_and(|(number, ..)| number <= self.together_to)
    }

    /// The bytes that are not durable.
    pub(super) fn volatile_bytes(&self) -> u64 {
        self.dirty.bytes() + self.in_flight_cost - self.in_flight.len() as u64 * SEGMENT_OVERHEAD
    }

    /// The first offset above `size` whose bytes are not durable.
    pub(super) fn first_gap(&self, size: u64) -> u64 {
        let in_flight = self.in_flight_above(size);
        in_flight.into_iter().chain(self.dirty.start_above(size)).min().unwrap_or(u64::MAX)
    }

    /// The start of the first flush in flight that reaches beyond `at`.
    pub(super) fn in_flight_above(&self, at: u64) -> Option<u64> {
        let across = self.in_flight.range(..at).next_back().filter(|(_, flush)| flush.end > at);
        across.or_else(|| self.in_flight.range(at..).next()).map(|(start, _)| *start)
    }

    pub(super) fn overlaps_in_flight(&self, start: u64, end: u64) -> bool {
        self.in_flight.range(..end).next_back().is_some_and(|(_, flush)| flush.end > start)
            || self.patch.is_some_and(|patch| patch.start < end && start < patch.end)
    }

    /// The memory cost when this was last called, and now.
    pub(super) fn recount(&mut self) -> (u64, u64) {
        self.unjournal_if_done();
        let cost = self.cost();
        (std::mem::replace(&mut self.counted, cost), cost)
    }

    pub(super) fn cost(&self) -> u64 {
        self.dirty.cost() + self.in_flight_cost
    }

    pub(super) fn overlay_dirty(&mut self, start: u64, end: u64, found: impl FnMut(u64, Bytes)) {
        self.dirty.overlay(start, end, found);
    }

    pub(super) fn in_flight_within(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, Bytes)> {
        let first = self.in_flight.range(..=start).next_back().map_or(start, |(at, _)| *at);
        self.in_flight.range(first..end).flat_map(move |(_, flush)| flush.slices(start, end))
    }

    // ---- writing ----

    /// From now on, tracks which bytes the journal must hold.
    pub fn enable_journal(&mut self) {
        self.dirty.keep();
    }

    pub(super) fn insert(&mut self, offset: u64, data: Bytes, number: u64, since: Instant) {
        self.dirty.insert(offset, data, number, since);
    }

    pub(super) fn drop_dirty(&mut self, start: u64, end: u64) {
        self.dirty.cut(start, end);
    }

    /// A newer change replaces a range. Returns the number and time of the oldest dirty write in it.
    pub(super) fn cut(&mut self, start: u64, end: u64) -> Option<(u64, Instant)> {
        self.confirming = 0;
        for flush in std::mem::take(&mut self.unconfirmed) {
            for (at, piece) in flush.slices(0, start).chain(flush.slices(end, u64::MAX)) {
                self.unconfirmed.push(Flush { start: at, end: at + piece.len() as u64, pieces: vec![piece], ..flush });
            }
        }
        self.dirty.cut(start, end)
    }

    pub(super) fn truncate(&mut self, size: u64) {
        self.cut(size, u64::MAX);
        self.surviving_end = self.surviving_end.min(size);
    }

    /// Drops all but the flushes in flight.
    pub(super) fn discard(&mut self) {
        self.drop_dirty(0, u64::MAX);
        self.unconfirmed = Vec::new();
        self.raced = Vec::new();
        self.surviving_end = 0;
    }

    /// Takes a gapless dirty range out, for [`Self::begin_flush`] or [`Self::push_unconfirmed`].
    pub(super) fn take(&mut self, start: u64, end: u64, generation: Generation) -> Flush {
        let taken = self.dirty.take(start, end);
        Flush {
            start,
            end: taken.end,
            pieces: taken.pieces,
            number: taken.number,
            since: taken.since,
            sent: taken.since,
            cache_epoch: 0,
            generation,
            sequence: None,
            is_last: false,
        }
    }

    pub fn begin_flush(&mut self, flush: Flush) {
        self.in_flight_cost += flush.end - flush.start + SEGMENT_OVERHEAD;
        self.in_flight_order.insert((flush.number, flush.start));
        assert!(self.in_flight.insert(flush.start, flush).is_none(), "two flushes in flight at one offset");
    }

    /// Begins the flushes that one patch carries.
    pub fn begin_patch(&mut self, flushes: Vec<Flush>, sequence: Option<Sequence>, sent: Instant) {
        self.patch = flushes.first().zip(flushes.last()).map(|(first, last)| ByteRange::new(first.start, last.end));
        for flush in flushes {
            self.begin_flush(Flush { sequence, sent, ..flush });
        }
    }

    pub fn end_flush(&mut self, start: u64) -> Option<Flush> {
        self.patch.take_if(|patch| patch.start == start);
        let flush = self.in_flight.remove(&start)?;
        self.in_flight_order.remove(&(flush.number, start));
        self.in_flight_cost -= flush.end - start + SEGMENT_OVERHEAD;
        Some(flush)
    }

    /// A range is safe or lost. The journal keeps only what newer writes have put there.
    pub fn unjournal(&mut self, start: u64, end: u64) {
        if self.dirty.keeps() {
            let in_flight = self.in_flight.range(..end).rev().map(|(_, flush)| flush).take_while(|f| f.end > start);
            let newer = in_flight.chain(self.undecided().filter(|flush| flush.overlaps(start, end)));
            for (from, to) in complement(start, end, newer.map(|flush| (flush.start, flush.end)).collect()) {
                self.dirty.let_go(from, to);
            }
        }
    }

    pub(super) fn take_journal_changes(&mut self) -> Vec<(u64, Option<Bytes>)> {
        self.unjournal_if_done();
        self.dirty.take_changes()
    }

    fn unjournal_if_done(&mut self) {
        if self.is_clean() && self.undecided().next().is_none() {
            self.dirty.let_go(0, u64::MAX);
        }
    }

    // ---- contended writes ----

    /// The durable writes that a concurrent truncate may have removed.
    pub(super) fn undecided(&self) -> impl Iterator<Item = &Flush> {
        self.unconfirmed.iter().chain(&self.raced)
    }

    /// Whether a contended write is unanswered or undecided. All flushes in flight were sent in one mode.
    pub fn has_contended(&self) -> bool {
        self.in_flight().take(1).any(|flush| flush.sequence.is_some()) || self.undecided().next().is_some()
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    pub fn raced(&self) -> &[Flush] {
        &self.raced
    }

    pub fn surviving_end(&self) -> u64 {
        self.surviving_end
    }

    pub fn extend_to(&mut self, end: u64) {
        self.surviving_end = self.surviving_end.max(end);
    }

    pub fn take_surviving_end(&mut self) -> u64 {
        std::mem::take(&mut self.surviving_end)
    }

    /// Whether a write that raced with a truncate has yet to be checked, or the file has yet to be extended.
    pub(super) fn has_race(&self) -> bool {
        !self.raced.is_empty() || self.surviving_end > 0
    }

    /// Whether writes that are not known to count may reach beyond a size.
    pub(super) fn reaches_beyond(&self, size: u64) -> bool {
        self.surviving_end > size || self.undecided().any(|flush| flush.end > size)
    }

    /// Whether a range has writes that are not known to count.
    pub(super) fn is_pending(&self, start: u64, end: u64) -> bool {
        self.dirty.start_above(start).is_some_and(|from| from < end) || self.was_sent(start, end)
    }

    /// Whether storage may have such writes already.
    fn was_sent(&self, start: u64, end: u64) -> bool {
        self.overlaps_in_flight(start, end) || self.undecided().any(|flush| flush.overlaps(start, end))
    }

    pub(super) fn push_unconfirmed(&mut self, flush: Flush) {
        self.unconfirmed.push(flush);
    }

    pub(super) fn begin_confirm(&mut self, within: u64) {
        self.confirming = self.unconfirmed.len();
        self.confirming_within = within;
    }

    /// Sorts the writes of `begin_confirm` by the attributes that came back. Returns the number of the oldest raced
    /// write. One of an older generation counts as made before the truncate, but may have come after the purge.
    pub(super) fn confirm(&mut self, now: &Attributes) -> Option<u64> {
        let end = now.size.min(now.trim_from.unwrap_or(u64::MAX));
        let count = std::mem::take(&mut self.confirming).min(self.unconfirmed.len());
        let within = self.confirming_within;
        let mut done = Vec::new();
        for flush in self.unconfirmed.extract_if(..count, |flush| flush.end <= within) {
            if flush.generation < now.generation || (flush.generation == now.generation && flush.end > end) {
                self.raced.push(flush);
            } else {
                done.push((flush.start, flush.end));
            }
        }
        for (start, end) in done {
            self.unjournal(start, end);
        }
        self.raced.iter().map(|flush| flush.number).min()
    }

    /// Storage has said whether a raced write came after the truncate. Returns the number of its oldest part.
    pub(super) fn resolve(&mut self, sequence: Sequence, survived: bool, generation: Generation) -> Option<u64> {
        let parts: Vec<Flush> = self.raced.extract_if(.., |flush| flush.sequence == Some(sequence)).collect();
        let oldest = parts.iter().map(|flush| flush.number).min();
        for flush in parts {
            if !survived {
                self.unjournal(flush.start, flush.end);
            } else if flush.generation == generation {
                self.extend_to(flush.end);
                self.unconfirmed.push(flush);
            }
        }
        oldest
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        assert!(self.in_flight().is_sorted_by(|first, second| first.end <= second.start), "flushes in flight overlap");
        assert_eq!(self.in_flight.len(), self.in_flight_order.len(), "flushes are listed by their numbers");
        assert!(self.undecided().all(|flush| flush.sequence.is_some()), "a write under a lease is in doubt");
    }
}

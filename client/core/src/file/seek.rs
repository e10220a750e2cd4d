//! Searches for data and holes (`SEEK_DATA` and `SEEK_HOLE` of lseek(2)), in blocks of 4 KiB.
//!
//! A search never reports a hole where an acknowledged write has put bytes: what is buffered when it begins counts as
//! data. It first asks about the chunk at its position, where most searches end. It then asks all groups at once about
//! the chunks beyond, in rounds, until nothing unknown could change the answer.

use super::confirmed::Seen;
use super::state::File;
use super::survey::{Allocated, Question};
use crate::call::{Call, CallId, HandleId, Reply, Seek};
use crate::error::ClientError;
use crate::sink::Calls;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkIndex, Generation, InodeId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeMap;

/// The chunks per group in the first round, and the factor for each further one. By eye: a near answer costs little,
/// and a far one few rounds.
const REACH_GROUPS: u64 = 4;
const REACH_GROWTH: u64 = 16;

/// The arguments of a `Call::Seek`.
#[derive(Clone, Copy)]
pub(crate) struct SeekCall {
    pub handle: HandleId,
    pub offset: u64,
    pub seek: Seek,
}

/// One call.
pub(crate) struct Search {
    pub id: CallId,
    pub inode: InodeId,
    pub generation: Generation,
    request: SeekCall,
    size: u64,
    /// Beyond this, storage has no data.
    stored: u64,
    /// The known data, sorted and merged.
    data: Vec<ByteRange>,
    /// For each group, named by one of its chunks: the first index that is unknown.
    groups: BTreeMap<ChunkIndex, u64>,
    rounds: u32,
    in_flight: usize,
    failed: Option<ClientError>,
    seen: Option<Seen>,
}

enum Found {
    /// `None`: there is no data up to the end.
    At(Option<u64>),
    /// The answer depends on the chunks up to and including this one.
    Needs(u64),
}

impl Search {
    pub fn call(&self) -> Call {
        let SeekCall { handle, offset, seek } = self.request;
        Call::Seek { handle, offset, seek }
    }

    /// Whether the service must confirm that no truncate has raced with it.
    pub fn needs_check(&self) -> bool {
        self.seen.is_some() && self.failed.is_none()
    }

    pub fn is_confirmed_by(&self, now: &Attributes) -> bool {
        self.seen.is_some_and(|seen| seen.holds(now))
    }

    pub fn result(&self) -> Result<Reply, ClientError> {
        match (&self.failed, self.found()) {
            (Some(error), _) => Err(error.clone()),
            (None, Found::At(at)) => Ok(Reply::Position(at)),
            (None, Found::Needs(_)) => Err(ClientError::Interrupted),
        }
    }

    /// The questions of the next round. There are none if the search is over.
    pub fn next_round(&mut self, calls: &Calls, groups: u32) -> Vec<Question> {
        let is_wanted = self.failed.is_none() && calls.is_pending(self.id);
        let Found::Needs(needed) = self.found() else { return Vec::new() };
        if !is_wanted {
            return Vec::new();
        }
        let first = self.first_unknown();
        if self.rounds == 1 {
            let names = (first..=(self.stored - 1) / CHUNK_BYTES).take(groups as usize);
            self.groups = names.map(|name| (ChunkIndex(name), name)).collect();
        }
        let reach = |round| (REACH_GROUPS * u64::from(groups)).saturating_mul(REACH_GROWTH.saturating_pow(round));
        let upto = self.rounds.checked_sub(1).map_or(first, |round| needed.min(first.saturating_add(reach(round))));
        let open = self.groups.iter().filter(|(_, from)| **from <= upto);
        let question =
            |(name, from): (&_, &u64)| Question { name: *name, from: ChunkIndex(*from), upto: ChunkIndex(upto) };
        let questions: Vec<Question> = open.map(question).collect();
        self.rounds += 1;
        self.in_flight = questions.len();
        questions
    }

    /// Returns whether the round is complete.
    pub fn on_answer(&mut self, question: Question, answer: Result<Allocated, ClientError>) -> bool {
        match answer {
            Ok(Allocated { ranges, through }) => {
                self.groups.insert(question.name, through.min(question.upto).0.saturating_add(1));
                let stored = self.stored;
                self.add(ranges.into_iter().filter(|range| range.start < stored).map(|range| (range.start, range.end)));
            }
            Err(error) => self.failed = Some(error),
        }
        self.in_flight -= 1;
        self.in_flight == 0
    }

    fn add(&mut self, ranges: impl Iterator<Item = (u64, u64)>) {
        self.data.extend(
            ranges.map(|(start, end)| whole_blocks(start, end)).filter(|range| range.end > self.request.offset),
        );
        merge(&mut self.data);
    }

    fn first_unknown(&self) -> u64 {
        self.groups.values().copied().min().unwrap_or(u64::MAX)
    }

    /// The first byte of which nothing is known.
    fn known(&self) -> u64 {
        self.first_unknown().saturating_mul(CHUNK_BYTES).min(self.stored)
    }

    fn found(&self) -> Found {
        let SeekCall { offset, seek, .. } = self.request;
        let known = self.known();
        let needs = |upto: u64| Found::Needs(upto.min(self.stored - 1) / CHUNK_BYTES);
        let mut later = self.data.iter().filter(|range| range.end > offset);
        match seek {
            Seek::Data => {
                let first = later.next().map(|range| range.start.max(offset)).filter(|at| *at < self.size);
                match first {
                    Some(at) if at <= known || known == self.stored => Found::At(Some(at)),
                    None if known == self.stored => Found::At(None),
                    Some(at) => needs(at),
                    None => needs(u64::MAX),
                }
            }
            Seek::Hole => {
                let mut at = offset;
                for range in later {
                    if range.start > at {
                        break;
                    }
                    at = range.end;
                }
                if at < known || known == self.stored || at >= self.stored {
                    Found::At(Some(at.min(self.size)))
                } else {
                    needs(u64::MAX)
                }
            }
        }
    }
}

/// The blocks that a range touches.
fn whole_blocks(start: u64, end: u64) -> ByteRange {
    ByteRange { start: start - start % BLOCK_BYTES, end: end.next_multiple_of(BLOCK_BYTES) }
}

/// Sorts ranges and joins those that touch.
fn merge(ranges: &mut Vec<ByteRange>) {
    ranges.sort_unstable();
    ranges.dedup_by(|later, earlier| {
        let joins = later.start <= earlier.end;
        if joins {
            earlier.end = earlier.end.max(later.end);
        }
        joins
    });
}

#[derive(Default)]
pub(crate) struct Seeks {
    searches: BTreeMap<u64, Search>,
    last_number: u64,
}

impl Seeks {
    /// Begins a search within the file's length, and returns its number.
    pub fn begin(&mut self, id: CallId, request: SeekCall, file: &mut File, is_leased: bool) -> u64 {
        let offset = request.offset;
        let chunk = request.offset / CHUNK_BYTES;
        let mut search = Search {
            id,
            inode: file.inode(),
            generation: file.base().generation,
            request,
            size: file.length(),
            stored: file.stored_end().min(file.trim_from()),
            data: Vec::new(),
            groups: BTreeMap::from([(ChunkIndex(chunk), chunk)]),
            rounds: 0,
            in_flight: 0,
            failed: None,
            seen: (!is_leased).then(|| Seen::new(file.base(), None)),
        };
        let mut buffered: Vec<(u64, u64)> = file.data.in_flight().map(|flush| (flush.start, flush.end)).collect();
        // Dirty bytes earlier in the block will make all of it data.
        let block = offset - offset % BLOCK_BYTES;
        file.data.overlay_dirty(block, u64::MAX, |at, bytes| buffered.push((at, at + bytes.len() as u64)));
        search.add(buffered.into_iter());
        self.last_number += 1;
        self.searches.insert(self.last_number, search);
        self.last_number
    }

    pub fn get(&self, number: u64) -> Option<&Search> {
        self.searches.get(&number)
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut Search> {
        self.searches.get_mut(&number)
    }

    pub fn take(&mut self, number: u64) -> Option<Search> {
        self.searches.remove(&number)
    }

    pub fn any_of(&self, inode: InodeId) -> bool {
        self.searches.values().any(|search| search.inode == inode)
    }

    pub fn restart_all(&mut self, calls: &mut Calls) {
        for search in std::mem::take(&mut self.searches).into_values() {
            calls.restart(search.id, search.call());
        }
    }
}

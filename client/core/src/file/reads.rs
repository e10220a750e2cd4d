//! Reads that wait for storage, the fetches that serve them, and read-ahead.
//!
//! * A read returns the bytes of the moment it was made, or later ones. It takes what is in memory at once.
//! * A waiting read shows a local write as a whole. Half of it was never the file's content.
//! * A read fails for a damaged block only if it wants bytes of that block.
//! * Fetched bytes are never cached over those of a later write.

use super::assembly::{Assembly, Content, complement, slices};
use super::confirmed::Seen;
use super::locality::Locality;
use super::pace::Pace;
use super::pages::Pages;
use super::state::File;
use super::stream::Stream;
use crate::call::{Call, CallId, HandleId, Reply};
use crate::config::Config;
use bytes::Bytes;
use holdfast_types::size::KIB;
use holdfast_types::{Generation, InodeId, Instant, LogIndex, check};
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::lease::FileUse;
use holdfast_wire::namespace::Attributes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Files up to this size are fetched whole.
pub(crate) const WHOLE_BYTES: u64 = 256 * KIB;
/// The most fetches that are remembered as damaged. A forgotten one costs a read some retries.
const DAMAGED_MAX: usize = 64;

/// The leases under which a file is read.
#[derive(Clone, Copy)]
pub(crate) struct View {
    pub cache_epoch: u64,
    /// Names the inode's lease on the data, if that is what allows caching.
    pub lease: Option<u64>,
    pub is_cached: bool,
    /// Other hosts may write. A local write that is unanswered may be ordered before or after theirs, so it is not
    /// shown.
    pub is_contended: bool,
    /// Without a lease: the size was known before the read began.
    pub is_size_old: bool,
}

impl View {
    pub fn size(&self, file: &File) -> u64 {
        if self.is_contended { file.base().size } else { file.length() }
    }

    /// Beyond this, storage has only zeros.
    fn stored_end(&self, file: &File) -> u64 {
        if self.is_contended { file.base().size } else { file.stored_end() }.min(file.trim_from())
    }
}

/// The arguments of a `Call::Read`.
#[derive(Clone, Copy)]
pub(crate) struct ReadCall {
    pub handle: HandleId,
    pub offset: u64,
    pub length: u32,
}

/// A read call.
pub(crate) struct Read {
    pub id: CallId,
    pub inode: InodeId,
    /// It must still hold when the last byte arrives.
    pub lease: Option<u64>,
    /// It shows local writes up to this number, and is answered after them. Another host might else read older bytes
    /// later.
    pub shows_write: Option<u64>,
    request: ReadCall,
    parts: Assembly,
    seen: Option<Seen>,
}

impl Read {
    pub fn call(&self) -> Call {
        let ReadCall { handle, offset, length } = self.request;
        Call::read(handle, offset, length)
    }

    /// Whether the service must confirm that no truncate has raced with it.
    pub fn needs_check(&self) -> bool {
        self.seen.is_some()
    }

    pub fn is_confirmed_by(&self, now: &Attributes) -> bool {
        self.seen.is_some_and(|seen| seen.holds(now))
    }

    pub fn reply(self) -> Reply {
        self.parts.reply()
    }
}

/// What the fetch of a file that was not open rests on, in versions of the name cache.
#[derive(Clone, Copy)]
pub(crate) struct Prefetch {
    /// The file's version when the fetch began.
    pub version: u64,
}

/// A request to storage.
pub(crate) struct Fetch {
    pub inode: InodeId,
    pub view: View,
    pub generation: Generation,
    /// Its answer confirms the view for the files that are settled at this index.
    pub confirms: Option<LogIndex>,
    /// The time of the last attempt.
    pub sent_at: Instant,
    pub prefetch: Option<Prefetch>,
    range: Assembly,
    /// The end of the bytes that storage returned.
    stored_end: u64,
    /// Ranges that were dirty when it left, or were written since.
    stale: Vec<(u64, u64)>,
    /// Reads, each with the range that it may take.
    waiting: Vec<(u64, u64, u64)>,
    is_read_ahead: bool,
}

impl Fetch {
    fn new(file: &Attributes, view: View, start: u64, end: u64) -> Self {
        Self {
            inode: file.inode,
            view,
            generation: file.generation,
            confirms: None,
            sent_at: Instant(0),
            prefetch: None,
            range: Assembly { start, end, parts: BTreeMap::new() },
            stored_end: 0,
            stale: Vec::new(),
            waiting: Vec::new(),
            is_read_ahead: false,
        }
    }

    pub fn cache(self, pages: &mut Pages) {
        for (start, end) in complement(self.range.start, self.range.end, self.stale) {
            for (at, bytes) in slices(&self.range.parts, start, end) {
                // Zeros share one static buffer.
                let held = if at >= self.stored_end { 0 } else { self.stored_end - self.range.start };
                pages.insert(self.inode, at, bytes, held);
            }
        }
    }
}

/// A new fetch, and the range that it asks for.
pub(crate) struct UnsentFetch {
    pub number: u64,
    pub start: u64,
    pub end: u64,
}

#[derive(Default)]
pub(crate) struct Reads {
    pub(super) pace: Pace,
    reads: BTreeMap<u64, Read>,
    fetches: BTreeMap<u64, Fetch>,
    by_inode: BTreeMap<InodeId, BTreeSet<u64>>,
    unsent: Vec<UnsentFetch>,
    last_number: u64,
    /// The bytes of read-ahead in flight.
    ahead_bytes: u64,
    /// The bytes in flight of files that were not open, in whole blocks.
    prefetch_bytes: u64,
    locality: Locality,
    /// The ranges of the last fetches that met a damaged block. Only the bytes that a read wants are fetched there.
    damaged: VecDeque<(InodeId, u64, u64)>,
    request_bytes: u64,
}

impl Reads {
    pub fn new(config: &Config) -> Self {
        Self {
            pace: Pace::new(config),
            locality: Locality::new(config.read_cache_bytes),
            request_bytes: config.request_bytes,
            ..Self::default()
        }
    }

    pub fn get(&self, number: u64) -> Option<&Read> {
        self.reads.get(&number)
    }

    pub fn take(&mut self, number: u64) -> Option<Read> {
        self.reads.remove(&number)
    }

    pub fn numbers_of(&self, matches: impl Fn(InodeId) -> bool) -> Vec<u64> {
        self.reads.iter().filter(|(_, read)| matches(read.inode)).map(|(number, _)| *number).collect()
    }

    /// The calls that wait for a fetch, oldest first.
    pub fn waiting_for(&self, fetch: u64) -> impl DoubleEndedIterator<Item = CallId> {
        let waiting = self.fetches.get(&fetch).into_iter().flat_map(|fetch| &fetch.waiting);
        waiting.filter_map(|(read, ..)| self.reads.get(read)).map(|read| read.id)
    }

    pub fn fetch_mut(&mut self, number: u64) -> Option<&mut Fetch> {
        self.fetches.get_mut(&number)
    }

    pub fn is_fetching(&self, inode: InodeId) -> bool {
        self.by_inode.contains_key(&inode)
    }

    pub fn prefetch_bytes(&self) -> u64 {
        self.prefetch_bytes
    }

    pub fn take_unsent(&mut self) -> Vec<UnsentFetch> {
        std::mem::take(&mut self.unsent)
    }

    /// Marks a range as stale in the fetches in flight.
    pub fn overwritten(&mut self, inode: InodeId, start: u64, end: u64) {
        for number in self.by_inode.get(&inode).into_iter().flatten() {
            let Fetch { range, stale, .. } = self.fetches.get_mut(number).expect("indexed");
            if check!("a write outdates a fetch in flight", range.start < end && start < range.end) {
                stale.push((start.max(range.start), end.min(range.end)));
            }
        }
    }

    /// Shows a local change in the waiting reads. `number`: they are answered only after it.
    pub fn replace(&mut self, inode: InodeId, start: u64, end: u64, content: &Content, number: Option<u64>) {
        for read in self.reads.values_mut().filter(|read| read.inode == inode) {
            if read.parts.start < end && start < read.parts.end {
                read.parts.replace(start, end, content);
                read.shows_write = number.or(read.shows_write);
            }
        }
    }

    /// Begins a read that ends at `end`. Returns it if all its bytes are in memory.
    pub fn begin(
        &mut self,
        id: CallId,
        request: ReadCall,
        end: u64,
        file: &mut File,
        view: View,
        pages: &mut Pages,
    ) -> Option<Read> {
        let inode = file.inode();
        let ReadCall { offset, length, .. } = request;
        let mut parts = Assembly { start: offset, end, parts: BTreeMap::new() };
        if !view.is_contended {
            file.data.overlay_dirty(offset, end, |at, bytes| parts.put(at, bytes));
            for (start, end) in if file.data.is_flushing() { parts.gaps() } else { Vec::new() } {
                parts.parts.extend(file.data.in_flight_within(start, end));
            }
        }
        for (start, end) in if view.is_cached { parts.gaps() } else { Vec::new() } {
            pages.overlay(inode, start, end, |at, bytes| parts.put(at, bytes));
        }
        let mut missing = parts.gaps();
        let stored_end = view.stored_end(file);
        for (start, end) in missing.iter() {
            parts.put_zeros(stored_end.max(*start), *end);
        }
        missing.retain(|(start, _)| *start < stored_end);
        // In a turn without the right to buffer, other hosts' reads go to storage and do not start again.
        let is_read_elsewhere = (!view.is_cached && !view.is_contended) || file.turn.usage() == Some(FileUse::Change);
        let shows_write =
            is_read_elsewhere && check!("a read that shows a write waits for it", file.data.is_pending(offset, end));
        let shows_write = shows_write.then_some(file.data.last_number());
        let is_short = view.is_size_old && end - offset < u64::from(length);
        let seen = (!view.is_cached).then(|| Seen::new(file.base(), is_short.then_some(end)));
        let read = Read { id, inode, lease: view.lease, shows_write, request, parts, seen };
        if missing.is_empty() {
            return Some(read);
        }
        self.last_number += 1;
        let number = self.last_number;
        self.reads.insert(number, read);
        for (start, end) in missing {
            self.fetch_gap(file, view, start, end.min(stored_end), number);
        }
        None
    }

    /// Without a lease a read joins no fetch in flight, whose bytes may be older than the read.
    fn fetch_gap(&mut self, file: &mut File, view: View, mut at: u64, end: u64, read: u64) {
        while at < end {
            let (fetch, until) = match self
                .joinable(file, view, at)
                .filter(|_| !check!("a read without a lease joins no fetch", !view.is_cached))
            {
                Some((fetch, until)) => (fetch, until.min(end)),
                None => {
                    let limit = end.min(at - at % self.request_bytes + self.request_bytes);
                    let mut until = if view.is_cached { self.next_edge(file.inode(), at).min(limit) } else { limit };
                    while until < limit && self.joinable(file, view, until).is_none() {
                        until = self.next_edge(file.inode(), until).min(limit);
                    }
                    let (from, to) = if view.is_cached { self.widen(file, view, at, until) } else { (at, until) };
                    (self.fetch(file, view, from, to, false), until)
                }
            };
            self.fetches.get_mut(&fetch).expect("indexed").waiting.push((read, at, until));
            at = until;
        }
    }

    fn fetches_of(&self, inode: InodeId) -> impl Iterator<Item = (u64, &Fetch)> {
        self.by_inode.get(&inode).into_iter().flatten().map(|number| (*number, &self.fetches[number]))
    }

    /// A fetch that brings the current byte at `at`, and where its current bytes end.
    fn joinable(&self, file: &File, view: View, at: u64) -> Option<(u64, u64)> {
        let basis = (file.base().generation, view.cache_epoch, view.lease);
        let (number, fetch) = self.fetches_of(file.inode()).find(|(_, fetch)| {
            (fetch.generation, fetch.view.cache_epoch, fetch.view.lease) == basis
                && (fetch.range.start..fetch.range.end).contains(&at)
                && fetch.stale.iter().all(|(start, end)| !(*start..*end).contains(&at))
        })?;
        Some((number, fetch.stale.iter().map(|(start, _)| *start).filter(|s| *s > at).fold(fetch.range.end, u64::min)))
    }

    /// The next offset at which a fetch may become joinable.
    fn next_edge(&self, inode: InodeId, at: u64) -> u64 {
        let edges =
            self.fetches_of(inode).flat_map(|(_, f)| f.stale.iter().map(|(_, end)| *end).chain([f.range.start]));
        edges.filter(|edge| *edge > at).min().unwrap_or(u64::MAX)
    }

    /// Rounds a range to blocks or runs of them, or to the whole of a small file, within one request.
    fn widen(&mut self, file: &File, view: View, start: u64, end: u64) -> (u64, u64) {
        let request = start - start % self.request_bytes;
        let stored = view.stored_end(file);
        let (from, to) = match stored <= WHOLE_BYTES && !self.by_inode.contains_key(&file.inode()) {
            true => (0, stored),
            false => {
                let width = self.locality.on_miss(file.inode(), start);
                (start - start % width, end.next_multiple_of(width).min(stored))
            }
        };
        let from = from.max(request);
        let to = to.min(request + self.request_bytes).max(end);
        if self.may_be_damaged(file.inode(), from, to) { (start, end) } else { (from, to) }
    }

    pub fn may_be_damaged(&self, inode: InodeId, start: u64, end: u64) -> bool {
        self.damaged.iter().any(|(of, from, to)| *of == inode && *from < end && start < *to)
    }

    /// A fetch has met a damaged block. Takes the reads that want only a part of its range, which must start again.
    pub fn on_damaged(&mut self, number: u64) -> Vec<Read> {
        let Some(Fetch { inode, range, waiting, .. }) = self.fetches.get(&number) else { return Vec::new() };
        if self.damaged.len() == DAMAGED_MAX {
            self.damaged.pop_front();
        }
        self.damaged.push_back((*inode, range.start, range.end));
        let narrower = waiting.iter().filter(|(_, from, to)| (*from, *to) != (range.start, range.end));
        narrower.filter_map(|(read, ..)| self.reads.remove(read)).collect()
    }

    fn fetch(&mut self, file: &mut File, view: View, start: u64, end: u64, is_read_ahead: bool) -> u64 {
        let mut stale = Vec::new();
        file.data.overlay_dirty(start, end, |at, bytes| stale.push((at, at + bytes.len() as u64)));
        stale.extend(file.data.in_flight_within(start, end).map(|(at, bytes)| (at, at + bytes.len() as u64)));
        let number = self.add(Fetch { stale, is_read_ahead, ..Fetch::new(file.base(), view, start, end) });
        self.unsent.push(UnsentFetch { number, start, end });
        number
    }

    /// Adds a fetch of all of a file that is not in use, which the caller sends. Reads join it like any other.
    pub fn prefetch(&mut self, file: &Attributes, view: View, version: u64) -> u64 {
        self.prefetch_bytes += whole_blocks(file.size);
        let prefetch = Some(Prefetch { version });
        self.add(Fetch { prefetch, ..Fetch::new(file, view, 0, file.size) })
    }

    fn add(&mut self, fetch: Fetch) -> u64 {
        self.last_number += 1;
        self.by_inode.entry(fetch.inode).or_default().insert(self.last_number);
        self.fetches.insert(self.last_number, fetch);
        self.last_number
    }

    /// Ends a fetch. Returns it with the reads that are now complete or, without `bytes`, have failed.
    pub fn on_fetched(&mut self, number: u64, bytes: Option<Bytes>, now: Instant) -> Option<(Fetch, Vec<u64>)> {
        let mut fetch = self.fetches.remove(&number)?;
        if self.by_inode.get_mut(&fetch.inode).is_some_and(|fetches| fetches.remove(&number) && fetches.is_empty()) {
            self.by_inode.remove(&fetch.inode);
        }
        if fetch.is_read_ahead {
            self.ahead_bytes = self.ahead_bytes.saturating_sub(fetch.range.end - fetch.range.start);
        }
        if fetch.prefetch.is_some() {
            self.prefetch_bytes -= whole_blocks(fetch.range.end);
        }
        let waiting = std::mem::take(&mut fetch.waiting).into_iter();
        let Some(bytes) = bytes else { return Some((fetch, waiting.map(|(read, ..)| read).collect())) };
        if fetch.is_read_ahead && bytes.len() as u64 == self.request_bytes {
            self.pace.on_fetched(fetch.sent_at, now);
        }
        fetch.stored_end = fetch.range.start + bytes.len() as u64;
        fetch.range.parts.extend((!bytes.is_empty()).then_some((fetch.range.start, bytes)));
        fetch.range.put_zeros(fetch.stored_end, fetch.range.end);
        let complete = waiting.filter_map(|(number, from, to)| {
            let parts = &mut self.reads.get_mut(&number)?.parts;
            for (start, end) in parts.gaps() {
                parts.parts.extend(slices(&fetch.range.parts, start.max(from), end.min(to)));
            }
            parts.gaps().is_empty().then_some(number)
        });
        let complete = complete.collect();
        Some((fetch, complete))
    }

    /// Fetches what a stream that has just read up to `end` will want next.
    pub(super) fn read_ahead(&mut self, file: &mut File, view: View, stream: &mut Stream, pages: &Pages, end: u64) {
        let stored = view.stored_end(file);
        let request = self.request_bytes;
        let window = stream.window();
        let mut at = stream.fetched_to.max(end);
        let upto = (stream.next() + window).min(stored);
        // Waiting for a good part of a request keeps requests large.
        if upto < at + (request / 2).min(window) && upto < stored {
            return;
        }
        while at < upto && self.ahead_bytes < self.pace.in_flight_bytes_max(window) {
            let until = (at - at % request + request).min(if window < request { upto } else { stored });
            let joined = self.joinable(file, view, at).map(|(_, until)| until);
            let is_missing = joined.is_none() && !pages.covers(file.inode(), at, until);
            if is_missing && !self.may_be_damaged(file.inode(), at, until) {
                self.fetch(file, view, at, until, true);
                self.ahead_bytes += until - at;
            }
            at = joined.unwrap_or(until);
        }
        stream.fetched_to = at;
    }
}

//! The limits of the mount's write buffer, and the files and calls that wait for them.
//!
//! The buffer holds about what storage takes in one write-back delay. An unlock, a removal and a recall wait for the
//! buffer, so with a fixed size they would wait for most of a minute on a slow link.

use super::flush_window::FlushWindow;
use super::state::File;
use super::table::Files;
use crate::call::{Call, CallId, Reply};
use crate::config::Config;
use crate::error::ClientError;
use crate::pause::SnapshotFlush;
use crate::rate::Rate;
use crate::sink::Sink;
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{InodeId, Instant, check};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

/// With this many retained bytes, files commit their sizes early. Half of the default read cache, which holds the same
/// bytes.
const RETAINED_BYTES_HIGH: u64 = 32 * MIB;
/// Beyond this, files retain no more. It takes many files that grow at once, or a leader that does not answer.
const RETAINED_BYTES_MAX: u64 = 4 * RETAINED_BYTES_HIGH;

/// The rate that a new mount assumes, in bytes per second.
const RATE_FIRST: u64 = 32 * MIB;
/// The buffer may hold this much however slow storage is. It takes a link of 32 Mbit/s a second.
const BYTES_MIN: u64 = 4 * MIB;
/// With fewer bytes in flight, flushes show the latency of storage and not its rate.
const LOADED_BYTES: u64 = MIB;
/// A file with no more than this in the buffer does not wait behind a stream. By eye: a transaction of a database.
const LIGHT_BYTES: u64 = 64 * KIB;

#[derive(Default)]
struct Load {
    bytes: u64,
    requests: usize,
}

pub(crate) struct Buffer {
    /// It waits for the syncs of files, as a sync of the mount does.
    pub snapshot_flush: SnapshotFlush,
    /// The memory that dirty bytes and flushes in flight take, and its limit at the present rate.
    bytes: u64,
    bytes_max: u64,
    /// The limits in bytes and in time that the mount was given.
    capacity: u64,
    delay: Duration,
    rate: Rate,
    /// The start of the time that the next measurement of the rate covers.
    loaded_since: Option<Instant>,
    /// The memory that stored bytes take until a committed size covers them.
    retained: u64,
    /// The flushes in flight, and their limits.
    in_flight: Load,
    window: FlushWindow,
    requests_max: usize,
    /// Files that wait for those limits, and the one that flushed last.
    throttled: BTreeSet<InodeId>,
    cursor: Option<InodeId>,
    /// The file that may use the room which the last answer has made.
    turn: Option<InodeId>,
    /// Calls that wait for memory, or for space in the cluster.
    queue: VecDeque<(CallId, Call)>,
    dirty: BTreeSet<InodeId>,
    /// The dirty files know of the pressure.
    is_pressure_known: bool,
    /// For each sync of the mount: the files left, and the first error.
    syncs: BTreeMap<CallId, (usize, Option<ClientError>)>,
}

impl Buffer {
    pub fn new(config: &Config) -> Self {
        let window = FlushWindow::new(config.flush_bytes_in_flight, config.write_buffer_bytes, config.request_bytes);
        let mut buffer = Self {
            snapshot_flush: SnapshotFlush::default(),
            bytes: 0,
            bytes_max: 0,
            capacity: config.write_buffer_bytes,
            delay: config.writeback_delay,
            rate: Rate::new(RATE_FIRST),
            loaded_since: None,
            retained: 0,
            in_flight: Load::default(),
            window,
            requests_max: config.flush_requests_in_flight,
            throttled: BTreeSet::new(),
            cursor: None,
            turn: None,
            queue: VecDeque::new(),
            dirty: BTreeSet::new(),
            is_pressure_known: false,
            syncs: BTreeMap::new(),
        };
        buffer.follow_rate();
        buffer
    }

    fn follow_rate(&mut self) {
        self.bytes_max = self.rate.amount_in(self.delay).max(BYTES_MIN).min(self.capacity);
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn has_memory_for(&self, call: &Call) -> bool {
        !matches!(call, Call::Write { data, .. } if self.bytes + data.len() as u64 > self.bytes_max)
    }

    /// Whether a write may pass those that wait for the limit in time, because its file adds little to their wait.
    pub fn lets_pass(&self, file: &File, call: &Call) -> bool {
        let Call::Write { handle, data, .. } = call else { return false };
        let length = data.len() as u64;
        let is_own = |(_, other): &(CallId, Call)| matches!(other, Call::Write { handle: of, .. } if of == handle);
        // A call that waits for space needs an empty buffer.
        !self.has_memory_for(self.next_waiting().unwrap_or(call))
            && file.data.cost() + length <= LIGHT_BYTES
            && self.bytes + length <= self.capacity
            && !self.queue.iter().any(is_own)
    }

    /// To be called after a file's buffered bytes have changed.
    pub fn recount(&mut self, file: &mut File) {
        let (before, now) = file.data.recount();
        self.bytes = self.bytes - before + now;
        if file.data.dirty().is_empty() {
            self.dirty.remove(&file.inode());
        } else {
            self.dirty.insert(file.inode());
        }
    }

    /// Releases the retained bytes that a file's committed size covers, and keeps the others within the limit.
    pub fn recount_retained(&mut self, file: &mut File) {
        file.retained.release(file.base().size, file.size.uncommitted_end());
        let (before, now) = file.retained.recount();
        self.retained = self.retained - before + now;
        if check!("too many bytes to retain for a replay", now > before && self.retained > RETAINED_BYTES_MAX) {
            file.retained.give_up();
            self.retained -= file.retained.recount().0;
        }
    }

    /// Whether files are to commit their sizes early, which releases their retained bytes.
    pub fn retains_much(&self) -> bool {
        self.retained > RETAINED_BYTES_HIGH
    }

    pub fn forget(&mut self, inode: InodeId) {
        self.throttled.remove(&inode);
        self.dirty.remove(&inode);
    }

    /// Whether files are to flush without delay.
    pub fn is_under_pressure(&self) -> bool {
        self.bytes > self.bytes_max / 2 || !self.queue.is_empty()
    }

    /// Wakes the dirty files when pressure begins.
    pub fn signal_pressure(&mut self, files: &mut Files) {
        let is_under_pressure = self.is_under_pressure();
        if !std::mem::replace(&mut self.is_pressure_known, is_under_pressure) && is_under_pressure {
            for inode in &self.dirty {
                files.touch(*inode);
            }
        }
    }

    // ---- waiting calls ----

    pub fn next_waiting(&self) -> Option<&Call> {
        self.queue.front().map(|(_, call)| call)
    }

    /// The calls that wait for memory or space, oldest first.
    pub fn waiting(&self) -> impl DoubleEndedIterator<Item = CallId> {
        self.queue.iter().map(|(id, _)| *id)
    }

    pub fn enqueue(&mut self, files: &mut Files, id: CallId, call: Call) {
        self.queue.push_back((id, call));
        self.signal_pressure(files);
    }

    /// Takes the queue out, so that its first call does not line up behind the others.
    pub fn take_queue(&mut self) -> VecDeque<(CallId, Call)> {
        std::mem::take(&mut self.queue)
    }

    pub fn put_back(&mut self, mut rest: VecDeque<(CallId, Call)>) {
        for waiting in self.queue.drain(..).rev() {
            rest.push_front(waiting);
        }
        self.queue = rest;
    }

    pub fn note_relief(&mut self) {
        self.is_pressure_known &= self.is_under_pressure();
    }

    // ---- flushes in flight ----

    fn may_flush(&self) -> bool {
        self.in_flight.bytes < self.window.bytes(&self.rate) && self.in_flight.requests < self.requests_max
    }

    /// Returns false if the file must wait for its turn.
    pub fn begin_flush(&mut self, file: &File, bytes: u64, may_wait: bool, now: Instant) -> bool {
        if !file.syncs().is_empty() {
            self.window.on_sync(bytes, now);
        }
        // A stream's own answers bring it here first, so it would take all the room for ever.
        let is_ahead = self.turn != Some(file.inode()) && self.throttled.iter().any(|other| *other != file.inode());
        if may_wait && (!self.may_flush() || is_ahead) {
            self.throttled.insert(file.inode());
            return false;
        }
        self.in_flight.bytes += bytes;
        self.in_flight.requests += 1;
        if self.in_flight.bytes >= LOADED_BYTES {
            self.loaded_since.get_or_insert(now);
        }
        true
    }

    pub fn end_flush(&mut self, bytes: u64) {
        self.in_flight.bytes -= bytes;
        self.in_flight.requests -= 1;
        self.turn = None;
        self.loaded_since.take_if(|_| self.in_flight.bytes < LOADED_BYTES);
    }

    /// Adapts the limits to the time that a stored flush has taken.
    pub fn measure_flush(&mut self, bytes: u64, sent: Instant, now: Instant) {
        self.window.measure(bytes, sent, now, !self.throttled.is_empty());
        if let Some(since) = &mut self.loaded_since {
            self.rate.add(bytes, now.since(std::mem::replace(since, now)));
            self.follow_rate();
        }
    }

    /// The next throttled file that may flush, round robin.
    pub fn next_to_flush(&mut self) -> Option<InodeId> {
        let first = self.throttled.first().filter(|_| self.may_flush())?;
        let after = (self.cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let inode = *self.throttled.range(after).next().unwrap_or(first);
        self.cursor = self.throttled.take(&inode);
        self.turn = self.cursor;
        self.cursor
    }

    // ---- syncs of the mount ----

    pub fn begin_sync(&mut self, sink: &mut Sink, id: CallId, files: usize, error: Option<ClientError>) {
        self.syncs.insert(id, (files + 1, None));
        self.on_file_synced(sink, id, error);
    }

    pub fn on_file_synced(&mut self, sink: &mut Sink, id: CallId, error: Option<ClientError>) {
        if let Some(error) = &error {
            sink.cache_loss(id, error);
        }
        match self.syncs.remove(&id).map(|(left, first)| (left - 1, first.or(error))) {
            Some((0, error)) => sink.complete(id, error.map_or(Ok(Reply::Done), Err)),
            rest => self.syncs.extend(rest.map(|rest| (id, rest))),
        }
    }

    /// Whether a sync of the mount is in flight that will fail.
    pub fn has_failed_sync(&self) -> bool {
        self.syncs.values().any(|(_, error)| error.is_some())
    }

    /// See [`crate::invariants`].
    pub fn check(&self, files: &Files) {
        assert_eq!(self.bytes, files.iter().map(|file| file.data.cost()).sum::<u64>(), "buffered bytes are counted");
        let flushes = || files.iter().flat_map(|file| file.data.in_flight());
        let in_flight = (flushes().map(|flush| flush.end - flush.start).sum(), flushes().count());
        assert_eq!((self.in_flight.bytes, self.in_flight.requests), in_flight, "flushes are counted");
        let dirty = files.iter().filter(|file| !file.data.dirty().is_empty()).map(File::inode);
        assert!(dirty.eq(self.dirty.iter().copied()), "the dirty files are listed");
        assert!(self.retained <= RETAINED_BYTES_MAX, "too many bytes are retained");
        assert!(self.queue.is_empty() || self.bytes > 0, "a write waits for an empty buffer");
    }
}

//! The recovery journal: the state in shared memory from which another worker resumes the mount.
//!
//! ```text
//! 0        format · active half · size of the buffers · a word for each buffer's landing
//! 4096     request buffers, one for each serving thread
//!          half A: entry entry entry 0…      half B: 0…
//!
//! entry    [length | checksum << 32] [a message, padded to 8 bytes]
//! ```
//! An entry's first word is written last, so an entry is atomic wherever the worker is killed. The memory outlives the
//! worker, so nothing is synced. Compaction copies the live records to the other half, then switches the active half.

use crate::device::{BUFFER_BYTES, READERS, THREADS_MAX};
use crate::memfd::{Arena, Place, Region};
use bytes::Bytes;
use holdfast_client::recovery_journal::{Change, JournalRecords, Key, Kind, Value};
use holdfast_types::checksum::crc32;
use holdfast_wire::codec::{self, CodecError};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The first word: a magic number and the format version. A worker refuses an unknown version. Raise it when the records
/// of the client core or the FUSE layer change. (The cluster messages within them never do.)
const FORMAT: u64 = 0x686f_6c64_0000_0005;
/// The format of release 0.3.0, which has two request buffers that hold whole requests. A worker takes its mounts over
/// and keeps to that, so that the supervisor can go back.
const FORMAT_WITHOUT_LANDINGS: u64 = 0x686f_6c64_0000_0004;
/// The format of releases 0.1.0 and 0.2.0. A worker takes their mounts over and leaves that word. They must not take
/// over a later mount, because they would change the generations of its inodes.
const FORMAT_WITHOUT_GENERATIONS: u64 = 0x686f_6c64_0000_0003;
/// Replaces the first word after a change did not fit, which leaves the journal incomplete.
const ABANDONED: u64 = 0x686f_6c64_ffff_ffff;
pub(super) const PAGE: usize = 4096;
/// Offset of the word that names the active half.
const HALF: usize = 8;
/// Offset of the word that holds the size of the buffers.
const BUFFERS: usize = 16;
/// Offset of the first buffer's word for its landing, and the distance to the next: each has its own cache line.
const LANDINGS: usize = 64;
/// A compaction puts this many records into one entry. A record above the size ends it, so that entries stay small.
const COPIED_RECORDS: usize = 64;
const COPIED_BYTES_MAX: usize = 16 << 10;
/// The least growth that triggers a compaction. Estimated at a fraction of a millisecond of work.
const GROWTH_MIN: usize = 4 << 20;
/// The least growth for which an idle log is compacted. Chosen by eye.
const IDLE_GROWTH_MIN: usize = 256 << 10;
/// A busy log is faulted in by steps of this size. By eye.
const POPULATED_BYTES: usize = 64 << 10;
/// The largest buffer for entries that is kept for the next one. By eye.
const ENTRY_KEPT_MAX: usize = 64 << 10;

/// Why a recovery journal cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Another release wrote it.
    #[error("the recovery journal has format {found:#x}, but this release reads {FORMAT:#x}")]
    Format {
        /// The format word found.
        found: u64,
    },
    /// The journal ran out of space and is incomplete.
    #[error("the previous worker's recovery journal overflowed: unmount, and mount again")]
    Abandoned,
    /// An entry is corrupt.
    #[error("the recovery journal is damaged at offset {at}")]
    Damaged {
        /// The entry's offset.
        at: usize,
    },
    /// An entry cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A system call failed.
    #[error("cannot access the recovery journal: {0}")]
    Io(#[from] std::io::Error),
}

/// The stored form of a change. It borrows its bytes while it is written.
#[derive(Serialize, Deserialize)]
enum Written<B = Bytes> {
    Put(Key, B, Vec<Piece<B>>),
    Remove(Key),
    Forget(Kind, u64),
    Clear,
}

/// A piece of file data.
#[derive(Serialize, Deserialize)]
enum Piece<B = Bytes> {
    /// Data in the write buffer's memory.
    Placed(Place),
    /// Inline data, which was too small for the arena or did not fit.
    Here(B),
}

/// The request buffers of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Their number.
    pub rooms: usize,
    /// Whether requests may be read into the arena.
    pub has_landings: bool,
}

impl Layout {
    /// The layout that a region's first words describe. [`Log::adopt`] refuses the region if it is not valid.
    pub fn of(region: &Region) -> Self {
        let rooms = (region.load(BUFFERS) as usize / BUFFER_BYTES).clamp(READERS, THREADS_MAX);
        Self { rooms, has_landings: region.load(0) == FORMAT }
    }
}

/// The recovery journal's log.
#[derive(Debug)]
pub struct Log {
    region: Arc<Region>,
    arena: Arc<Arena>,
    /// The offset of the first half. `length` is the size of each.
    start: usize,
    length: usize,
    half: usize,
    /// Where the next entry goes, within the half.
    at: usize,
    /// The offset within the half that triggers a compaction.
    limit: usize,
    /// The value of `at` after the last compaction, and at the last [`Log::trim`].
    compacted: usize,
    trimmed: usize,
    /// The buffer in which entries are encoded.
    entry: Vec<u8>,
}

impl Log {
    /// The region size needed for `buffers` bytes of request buffers and `recorded` bytes of live records.
    pub fn bytes(buffers: usize, recorded: usize) -> usize {
        (PAGE + buffers).next_multiple_of(PAGE) + 2 * (recorded * 2 + (64 << 20)).next_multiple_of(PAGE)
    }

    /// The offset of a thread's request buffer.
    pub fn room(thread: usize) -> usize {
        PAGE + thread * BUFFER_BYTES
    }

    /// The offset of the word that names a thread's landing.
    pub fn landing(thread: usize) -> usize {
        LANDINGS * (thread + 1)
    }

    fn over(region: Arc<Region>, arena: Arc<Arena>, buffers: usize) -> Self {
        let start = (PAGE + buffers).next_multiple_of(PAGE);
        let length = (region.len() - start) / 2 / PAGE * PAGE;
        let entry = Vec::new();
        Self { region, arena, start, length, half: 0, at: 0, limit: GROWTH_MIN, compacted: 0, trimmed: 0, entry }
    }

    /// Creates an empty log.
    pub fn new(region: Arc<Region>, arena: Arc<Arena>, buffers: usize) -> Self {
        region.store(BUFFERS, buffers as u64);
        region.store(0, FORMAT);
        Self::over(region, arena, buffers)
    }

    /// Opens the previous worker's log, and returns it with its live records.
    ///
    /// # Errors
    /// [`LogError`].
    pub fn adopt(region: Arc<Region>, arena: Arc<Arena>, buffers: usize) -> Result<(Self, JournalRecords), LogError> {
        match region.load(0) {
            FORMAT | FORMAT_WITHOUT_LANDINGS | FORMAT_WITHOUT_GENERATIONS if region.load(BUFFERS) == buffers as u64 => {
            }
            ABANDONED => return Err(LogError::Abandoned),
            found => return Err(LogError::Format { found }),
        }
        let mut log = Self::over(region, arena, buffers);
        log.half = usize::from(log.region.load(HALF) != 0);
        let mut memory: std::collections::BTreeMap<Key, (Bytes, Vec<Piece>)> = Default::default();
        while let Some(entry) = log.next()? {
            for change in codec::decode::<Vec<Written>>(&entry)? {
                match change {
                    Written::Put(key, message, pieces) => drop(memory.insert(key, (message, pieces))),
                    Written::Remove(key) => drop(memory.remove(&key)),
                    Written::Forget(kind, first) => {
                        let range = memory.range(Key(kind, first, 0)..=Key(kind, first, u64::MAX));
                        let keys: Vec<Key> = range.map(|(key, _)| *key).collect();
                        for key in keys {
                            memory.remove(&key);
                        }
                    }
                    Written::Clear => memory.retain(|key, _| key.belongs_to_shell()),
                }
            }
        }
        let memory = log.find_data(memory)?;
        log.limit = log.at + GROWTH_MIN;
        Ok((log, memory))
    }

    /// Reads the next entry during recovery.
    fn next(&mut self) -> Result<Option<Vec<u8>>, LogError> {
        let at = self.place();
        let head = if self.at + 8 <= self.length { self.region.load(at) } else { 0 };
        if head == 0 {
            return Ok(None);
        }
        let length = (head & 0xffff_ffff) as usize;
        if self.at + 8 + length > self.length {
            return Err(LogError::Damaged { at });
        }
        let entry = self.region.read(at + 8, length);
        if u64::from(crc32(&entry)) != head >> 32 {
            return Err(LogError::Damaged { at });
        }
        self.at += 8 + length.next_multiple_of(8);
        Ok(Some(entry))
    }

    /// Resolves the records' references into the arena. A block stays allocated while it is referenced.
    fn find_data(
        &self,
        memory: std::collections::BTreeMap<Key, (Bytes, Vec<Piece>)>,
    ) -> Result<JournalRecords, LogError> {
        let placed = |piece: &Piece| if let Piece::Placed(place) = piece { Some(*place) } else { None };
        let places: Vec<Place> = memory.values().flat_map(|(_, pieces)| pieces.iter().filter_map(placed)).collect();
        let mut found = self.arena.find_again(&places).ok_or(LogError::Damaged { at: self.start })?.into_iter();
        let mut all = JournalRecords::default();
        for (key, (message, pieces)) in memory {
            let data = pieces.into_iter().filter_map(|piece| match piece {
                Piece::Placed(_) => found.next(),
                Piece::Here(bytes) => Some(bytes),
            });
            let data = data.collect();
            all.apply(Change::Put(key, Value { message, data }));
        }
        Ok(all)
    }

    fn place(&self) -> usize {
        self.start + self.half * self.length + self.at
    }

    fn written_put<'a>(&self, key: Key, value: &'a Value) -> Written<&'a Bytes> {
        let piece = |bytes: &'a Bytes| self.arena.place_of(bytes).map_or(Piece::Here(bytes), Piece::Placed);
        Written::Put(key, &value.message, value.data.iter().map(piece).collect())
    }

    fn written<'a>(&self, change: &'a Change) -> Written<&'a Bytes> {
        match change {
            Change::Put(key, value) => self.written_put(*key, value),
            Change::Remove(key) => Written::Remove(*key),
            Change::Forget(kind, first) => Written::Forget(*kind, *first),
            Change::Clear => Written::Clear,
        }
    }

    /// Appends changes atomically. `memory` is the state before them, which a compaction copies.
    ///
    /// # Errors
    /// If they do not fit. Nothing is written then.
    pub fn append(&mut self, changes: &[Change], memory: &JournalRecords) -> std::io::Result<()> {
        let written: Vec<Written<&Bytes>> = changes.iter().map(|change| self.written(change)).collect();
        let mut entry = std::mem::take(&mut self.entry);
        codec::encode_into(&written, &mut entry);
        if self.at + entry.len() + 16 > self.limit.min(self.length) {
            self.copy(memory)?;
        }
        self.put(&entry)?;
        if entry.capacity() <= ENTRY_KEPT_MAX {
            self.entry = entry;
        }
        Ok(())
    }

    fn put(&mut self, entry: &[u8]) -> std::io::Result<()> {
        let end = self.at + 8 + entry.len().next_multiple_of(8);
        if end + 8 > self.length {
            return Err(std::io::ErrorKind::StorageFull.into());
        }
        let at = self.place();
        if end / POPULATED_BYTES > self.at / POPULATED_BYTES && end >= self.compacted + IDLE_GROWTH_MIN {
            // A busy log would otherwise fault at every page, under the client's lock. A trim returns these pages.
            let ahead = end.next_multiple_of(POPULATED_BYTES).min(self.length);
            self.region.populate(at, ahead - self.at);
        }
        self.region.write(at + 8, entry);
        // Terminate the log: a killed worker may have left part of a longer entry here.
        self.region.store(self.start + self.half * self.length + end, 0);
        self.region.store(at, u64::from(crc32(entry)) << 32 | entry.len() as u64);
        self.at = end;
        Ok(())
    }

    /// Compacts the log if it has grown, but not since the last call. `memory` is the current state.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub fn trim(&mut self, memory: &JournalRecords) -> std::io::Result<()> {
        let is_idle = std::mem::replace(&mut self.trimmed, self.at) == self.at;
        if is_idle && self.at >= self.compacted + IDLE_GROWTH_MIN { self.copy(memory) } else { Ok(()) }
    }

    /// Marks the journal as unusable for recovery.
    pub fn abandon(&self) {
        self.region.store(0, ABANDONED);
    }

    /// Compacts the live records into the other half, and makes that one active.
    fn copy(&mut self, memory: &JournalRecords) -> std::io::Result<()> {
        let old_half = self.half;
        let old_at = self.at;
        self.half = 1 - old_half;
        self.at = 0;
        self.region.clear(self.place(), self.length)?;
        if let Err(error) = self.put_all(memory) {
            self.half = old_half;
            self.at = old_at;
            return Err(error);
        }
        self.region.store(HALF, self.half as u64);
        self.limit = self.at * 2 + GROWTH_MIN;
        self.compacted = self.at;
        let unused = self.start + old_half * self.length;
        self.region.clear(unused, self.length)
    }

    fn put_all(&mut self, memory: &JournalRecords) -> std::io::Result<()> {
        let mut records = memory.iter().peekable();
        let mut entry = Vec::new();
        while records.peek().is_some() {
            let mut written = Vec::with_capacity(COPIED_RECORDS);
            for (key, value) in records.by_ref().take(COPIED_RECORDS) {
                written.push(self.written_put(*key, value));
                if value.message.len() + value.data.iter().map(Bytes::len).sum::<usize>() > COPIED_BYTES_MAX {
                    break;
                }
            }
            codec::encode_into(&written, &mut entry);
            self.put(&entry)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::prng::Prng;

    fn key(first: u64, second: u64) -> Key {
        Key(Kind::Bytes, first, second)
    }

    fn same(left: &JournalRecords, right: &JournalRecords) -> bool {
        left.iter().eq(right.iter())
    }

    fn adopted(region: &Arc<Region>, arena: &Arc<Arena>) -> JournalRecords {
        let arena = Arena::adopt(arena.file().try_clone().expect("held")).expect("mapped");
        let region = Region::adopt(region.file().try_clone().expect("held")).expect("mapped");
        Log::adopt(Arc::new(region), arena, 0).expect("whole").1
    }

    #[test]
    fn an_idle_log_returns_its_memory_and_keeps_its_records() {
        use std::os::unix::fs::MetadataExt;
        let arena = Arena::new(1 << 20).expect("memory");
        let region = Arc::new(Region::new("record", Log::bytes(0, 1 << 20)).expect("memory"));
        let (mut log, mut memory) = (Log::new(region.clone(), arena.clone(), 0), JournalRecords::default());
        for round in 0..1000u64 {
            let change = Change::Put(key(1, round % 3), Value::of(&round, vec![arena.keep(&[7; 1000])]));
            log.append(std::slice::from_ref(&change), &memory).expect("room");
            memory.apply(change);
        }
        let resident = || region.file().metadata().expect("a file").blocks() * 512;
        log.trim(&memory).expect("room");
        assert!(resident() > 1_000_000, "a log in use is left alone");
        log.trim(&memory).expect("room");
        assert!(resident() <= 128 << 10, "{} bytes", resident());
        assert!(same(&adopted(&region, &arena), &memory));
    }

    /// Recovers after many random changes, across several compactions.
    #[test]
    fn the_next_worker_recovers_the_latest_records() {
        let arena = Arena::new(4 << 20).expect("memory");
        let region = Arc::new(Region::new("record", Log::bytes(0, 1 << 20)).expect("memory"));
        let mut log = Log::new(region.clone(), arena.clone(), 0);
        let (mut memory, mut prng, mut halves) = (JournalRecords::default(), Prng::new(3), 0);
        for round in 0..3000u64 {
            let mut changes = Vec::new();
            for _ in 0..prng.between(1, 4) {
                let key = key(prng.below(8), prng.below(20));
                let data = vec![round as u8; prng.below(9000) as usize];
                changes.push(match prng.below(9) {
                    0 => Change::Remove(key),
                    1 => Change::Forget(Kind::Bytes, key.1),
                    2 if round % 100 == 0 => Change::Clear,
                    _ => Change::Put(key, Value::of(&round, vec![arena.keep(&data)])),
                });
            }
            let before = log.half;
            if round % 500 == 499 {
                // Force a compaction.
                log.limit = log.at;
            }
            log.append(&changes, &memory).expect("room");
            halves += usize::from(before != log.half);
            for change in changes {
                memory.apply(change);
            }
            if round % 50 == 0 {
                assert!(same(&adopted(&region, &arena), &memory), "round {round}");
            }
        }
        assert!(same(&adopted(&region, &arena), &memory));
        assert!(halves > 1, "it was copied {halves} times");
    }

    /// An entry's first word is written last, so a partial entry is invisible.
    #[test]
    fn a_partial_entry_is_invisible() {
        let arena = Arena::new(1 << 20).expect("memory");
        let region = Arc::new(Region::new("record", Log::bytes(0, 1 << 20)).expect("memory"));
        let mut log = Log::new(region.clone(), arena.clone(), 0);
        let first = Change::Put(key(1, 1), Value::of(&7u64, vec![Bytes::from_static(b"one")]));
        log.append(std::slice::from_ref(&first), &JournalRecords::default()).expect("room");
        let mut memory = JournalRecords::default();
        memory.apply(first);
        let at = log.place();
        let second = [Change::Remove(key(1, 1)), Change::Put(key(2, 2), Value::of("two", Vec::new()))];
        log.append(&second, &memory).expect("room");
        let entry = region.read(at, log.place() - at);
        region.write(at, &vec![0; entry.len()]);
        for word in (8..entry.len()).step_by(8) {
            region.write(at + word, &entry[word..word + 8]);
            assert!(same(&adopted(&region, &arena), &memory), "after the word at {word}");
        }
        // The next worker continues after the last complete entry, and writes a shorter one.
        let next = Arena::adopt(arena.file().try_clone().expect("held")).expect("mapped");
        let (mut next, _) = Log::adopt(region.clone(), next, 0).expect("whole");
        next.append(&[], &memory).expect("room");
        assert!(same(&adopted(&region, &arena), &memory), "what is left of the longer one is no entry");
        region.write(at, &entry);
        for change in second {
            memory.apply(change);
        }
        assert!(same(&adopted(&region, &arena), &memory));
    }

    /// The supervisor goes back to the released worker if the new one fails.
    #[test]
    fn the_journal_of_a_released_worker_is_adopted_and_keeps_its_format() {
        let arena = Arena::new(1 << 20).expect("memory");
        let region = Arc::new(Region::new("record", Log::bytes(0, 1 << 20)).expect("memory"));
        Log::new(region.clone(), arena.clone(), 0);
        let new = region.load(0);
        for released in [0x686f_6c64_0000_0003, 0x686f_6c64_0000_0004] {
            assert_ne!(new, released, "a released worker must refuse a new mount");
            region.store(0, released);
            let (mut log, memory) = Log::adopt(region.clone(), arena.clone(), 0).expect("adopted");
            log.copy(&memory).expect("room");
            assert_eq!(region.load(0), released);
            assert!(!Layout::of(&region).has_landings);
        }
    }

    #[test]
    fn a_damaged_or_unknown_recovery_journal_is_refused() {
        let arena = Arena::new(1 << 20).expect("memory");
        let region = Arc::new(Region::new("record", Log::bytes(0, 1 << 20)).expect("memory"));
        let mut log = Log::new(region.clone(), arena.clone(), 0);
        let at = log.place();
        log.append(&[Change::Clear], &JournalRecords::default()).expect("room");
        region.write(at + 8, &[9]);
        assert!(matches!(Log::adopt(region.clone(), arena.clone(), 0), Err(LogError::Damaged { .. })));
        assert!(
            matches!(Log::adopt(region.clone(), arena.clone(), PAGE), Err(LogError::Format { .. })),
            "other buffers"
        );
        region.store(0, FORMAT + 1);
        assert!(matches!(Log::adopt(region.clone(), arena.clone(), 0), Err(LogError::Format { .. })));
        log.abandon();
        assert!(matches!(Log::adopt(region, arena, 0), Err(LogError::Abandoned)));
    }
}

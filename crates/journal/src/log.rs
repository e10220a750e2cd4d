//! The write-ahead log. Records are appended, synced in groups, replayed in order after a crash, and finally released.
//!
//! Invariants:
//!
//! * Once [`Journal::sync`] returns, every later open replays all records appended before it, until they are released.
//!   This holds across a power loss at any moment.
//! * A replay delivers complete records, in order and without gaps: all durable records, then possibly some that were
//!   never synced. Records released shortly before a crash may be delivered again.
//! * Corruption below the known durable position is an error that names the location; it never shortens the log.
//!   Corruption of the last records looks like a torn write, until a later record or superblock proves them durable.
//! * After a failed write or sync, the journal writes nothing more. The next open recovers it.
//! * Segments are zero-filled in advance and reused, so a durable append changes no file system metadata. Appends write
//!   whole blocks, rewriting the last partial block with the same leading bytes, so that they can use one direct
//!   request ([`crate::DiskFile::write_durable_at`]).
//!
//! [`mod@format`] shows the layout. A segment is started only after the previous one is complete and synced. It is
//! reused only after a superblock whose head lies beyond it is durable.

mod config;
mod error;
pub mod format;
mod position;
mod recovery;
mod segments;
mod tail;
#[cfg(test)]
mod tests;

use crate::disk::Disk;
pub use config::JournalConfig;
pub use error::{JournalError, ReplayError};
use format::{RECORD_HEADER_BYTES, Stamp, decode_record, encode_record, record_bytes};
pub use position::{Position, Usage};
use segments::Segments;
use std::fmt;
use tail::Tail;

/// Once this many bytes are buffered, [`Journal::append`] writes them without a sync. That bounds memory and lets the
/// disk start early. Chosen by eye.
const WRITE_BEHIND_BYTES: u64 = 4 << 20;

/// An open journal. It is used by one thread at a time, and does no background work.
pub struct Journal<D: Disk> {
    segments: Segments<D>,
    /// Records before this were released.
    head: u64,
    /// Everything before this is durable.
    durable: u64,
    /// Where the next record goes, if it fits there.
    end: u64,
    /// Everything before this is written, though perhaps not durable.
    written: u64,
    /// The unwritten bytes, preceded by the written part of their first block. Always within the newest segment.
    tail: Tail,
    incarnation: u32,
    poisoned: bool,
    torn: bool,
}

impl<D: Disk> Journal<D> {
    /// Opens a journal, creating it if needed, and passes all live records to `replay` in order.
    ///
    /// On return, a torn tail has been cut off and all replayed records are durable. They may not have been before: a
    /// killed process leaves records that exist only in the page cache.
    ///
    /// # Errors
    /// [`JournalError::Damaged`] if durable data is missing. [`JournalError::Replay`] if `replay` fails; nothing has
    /// then been changed. See [`JournalError`] for the rest.
    ///
    /// # Panics
    /// When the configuration is not valid; see [`JournalConfig::validate`].
    pub fn open(
        disk: D,
        config: &JournalConfig,
        replay: impl FnMut(Position, &[u8]) -> Result<(), ReplayError>,
    ) -> Result<Self, JournalError> {
        if let Err(reason) = config.validate() {
            panic!("journal {}: {reason}", config.name);
        }
        let found = recovery::recover(disk, config, replay)?;
        let begun = found.segments.read_begun_block(found.end)?;
        Ok(Self {
            segments: found.segments,
            head: found.head,
            durable: found.end,
            written: found.end,
            end: found.end,
            tail: Tail::new(found.end - begun.len() as u64, &begun),
            incarnation: found.incarnation,
            poisoned: false,
            torn: found.torn,
        })
    }

    /// Whether recovery cut off a record that a power loss had torn. For tests.
    pub fn found_torn(&self) -> bool {
        self.torn
    }

    /// Appends one record, the concatenation of `parts`, and returns its position.
    ///
    /// The record is **not durable** before [`Journal::sync`]. A full segment causes a sync of the earlier records.
    ///
    /// # Errors
    /// After [`JournalError::TooLong`], [`JournalError::Full`] or [`JournalError::NoSpace`], nothing was appended and
    /// the journal remains usable. Any other error poisons it.
    pub fn append(&mut self, parts: &[&[u8]]) -> Result<Position, JournalError> {
        self.check()?;
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let bytes_max = self.record_bytes_max();
        if bytes > bytes_max {
            return Err(JournalError::TooLong { bytes, bytes_max });
        }
        let room = self.segments.end_of_newest().map_or(0, |limit| limit - self.end);
        if record_bytes(bytes) > room {
            self.begin_segment()?;
        }
        let position = self.end;
        let stamp = Stamp { id: self.segments.facts.id, durable: self.durable, incarnation: self.incarnation };
        self.tail.append(record_bytes(bytes), |into| encode_record(into, parts, position, stamp));
        self.end += record_bytes(bytes);
        assert_eq!(self.tail.end(), self.end, "the tail ends where the log does");
        if self.end - self.written >= WRITE_BEHIND_BYTES {
            self.write_behind()?;
        }
        Ok(Position(position))
    }

    /// Makes everything appended durable, with one write and one sync for all of it. Returns [`Journal::durable`].
    ///
    /// # Errors
    /// Any error poisons the journal. Records since the last successful sync may or may not be durable.
    pub fn sync(&mut self) -> Result<Position, JournalError> {
        self.check()?;
        if self.durable == self.end {
            return Ok(Position(self.durable));
        }
        if self.written == self.durable {
            let result = self.tail.as_blocks(|blocks, from| self.segments.write_newest_durable(blocks, from));
            self.guard(result)?;
            self.written = self.end;
            self.tail.written();
        } else {
            // Some bytes were already written without a sync, and a durable write covers only its own bytes.
            self.write_behind()?;
            let result = self.segments.sync_newest();
            self.guard(result)?;
        }
        self.durable = self.end;
        Ok(Position(self.durable))
    }

    /// Releases the records before `position`. Does no I/O: their space is reclaimed when the next segment starts, and
    /// until then a crash may replay them. See [`Journal::sync_head`].
    ///
    /// A position above the end counts as the end.
    pub fn release_below(&mut self, position: Position) {
        self.head = self.head.max(position.0.min(self.end));
    }

    /// Makes all releases so far durable, so that records before [`Journal::head`] are never replayed. Call it before
    /// reusing a resource that those records refer to. Reuse of the journal's own space does not need it.
    ///
    /// # Errors
    /// The journal is poisoned.
    pub fn sync_head(&mut self) -> Result<(), JournalError> {
        self.check()?;
        // Sync first: the durable head must not overtake the durable end of the log.
        self.sync()?;
        if self.segments.facts.head < self.head {
            let result = self.write_super(self.head);
            self.guard(result)?;
        }
        Ok(())
    }

    fn write_super(&mut self, head: u64) -> Result<(), JournalError> {
        let durable = self.durable;
        let incarnation = self.incarnation;
        self.segments.write_super(|facts| (facts.head, facts.durable, facts.incarnation) = (head, durable, incarnation))
    }

    /// Frees the memory that large batches needed.
    pub fn shrink(&mut self) {
        self.tail.shrink();
    }

    /// Reads one record back, from memory or disk.
    ///
    /// # Errors
    /// [`JournalError::Damaged`] if no complete record starts at `position`, which must not have been released.
    pub fn read(&self, position: Position) -> Result<Vec<u8>, JournalError> {
        if position.0 >= self.written && position.0 < self.end {
            let bytes = self.tail.from(position.0);
            let record = decode_record(bytes, self.segments.facts.id, position.0);
            return record.map(|record| record.payload.to_vec()).ok_or_else(|| self.no_record(position, "in memory"));
        }
        self.segments.read(position.0)?.ok_or_else(|| self.no_record(position, "on disk"))
    }

    fn no_record(&self, position: Position, place: &str) -> JournalError {
        let (file, offset) = self.segments.place_of(position.0);
        JournalError::Damaged { file, offset, position, what: format!("no record begins here, {place}") }
    }

    /// First position that was not released. A record begins here, unless the journal is empty.
    pub fn head(&self) -> Position {
        Position(self.head)
    }

    /// Records before this are durable.
    pub fn durable(&self) -> Position {
        Position(self.durable)
    }

    /// Position after the last record appended.
    pub fn end(&self) -> Position {
        Position(self.end)
    }

    /// Largest payload of a record, in bytes.
    pub fn record_bytes_max(&self) -> u64 {
        self.segments.body_bytes() - RECORD_HEADER_BYTES
    }

    /// How full the journal is.
    pub fn usage(&self) -> Usage {
        self.segments.usage(self.head)
    }

    /// Whether an earlier failure has poisoned the journal. Everything except reading then fails.
    pub fn poisoned(&self) -> bool {
        self.poisoned
    }

    fn check(&self) -> Result<(), JournalError> {
        if self.poisoned { Err(JournalError::Poisoned) } else { Ok(()) }
    }

    /// Poisons the journal after an error that leaves the disk's state unknown.
    fn guard<T>(&mut self, result: Result<T, JournalError>) -> Result<T, JournalError> {
        result.inspect_err(|error| self.poisoned |= error.is_fatal())
    }

    /// Writes the buffered bytes, without a sync.
    fn write_behind(&mut self) -> Result<(), JournalError> {
        if self.written == self.end {
            return Ok(());
        }
        let result = self.segments.write_newest(self.tail.from(self.written), self.written);
        self.guard(result)?;
        self.written = self.end;
        self.tail.written();
        Ok(())
    }

    fn begin_segment(&mut self) -> Result<(), JournalError> {
        self.sync()?;
        let start = self.segments.start_of_next();
        // If no record is live, the head also skips the unused end of the previous segment.
        let head = if self.head == self.end { start } else { self.head };
        if !self.segments.has_room(head) {
            return Err(JournalError::Full(self.segments.usage(head)));
        }
        // Persist the head if it has passed a whole segment, so that a crash never replays records released long ago.
        if self.segments.any_released(head) {
            let result = self.write_super(head);
            self.guard(result)?;
        }
        let result = self.segments.begin(self.end);
        self.guard(result)?;
        self.head = head;
        self.end = start;
        self.written = start;
        self.durable = start;
        self.tail = Tail::new(start, &[]);
        Ok(())
    }
}

impl<D: Disk> fmt::Debug for Journal<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal")
            .field("head", &self.head)
            .field("durable", &self.durable)
            .field("end", &self.end)
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

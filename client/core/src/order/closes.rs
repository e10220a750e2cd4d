//! The files whose `close` has returned before their content was safe, in the order of those calls.
//!
//! ```text
//! closed ──a later change, or a waiter──▶ sealed ──oldest, and has lingered──▶ due ──its content is safe──▶ forgotten
//! ```
//! Until a close is sealed, its file may be written and closed again in the same place, so a loop of appends to one
//! file shares its flushes. Staged content is not listed, because its operation commits it.
//!
//! Invariants:
//! * A file has at most one place. It takes no write while that is sealed, so one flush never spans two places.
//! * No operation behind a file's place changes the file. Its size commit would wait for that operation, and so for
//!   itself.
//! * Only the files that a recovery has restored share a place.

use super::barriers::{LINGER_MAX, QUIET};
use super::position::Position;
use crate::rate::Rate;
use crate::sink::{Sink, Timer};
use holdfast_types::{InodeId, Instant};
use std::collections::BTreeMap;
use std::time::Duration;

/// The files that a mount assumes it can store in a second, one after another, until it has measured that.
const FILES_PER_SECOND_FIRST: u64 = 256;
/// This many files may wait however slow storage is, so that a short outage stalls few programs. By eye.
const FILES_MIN: u64 = 128;

pub(crate) struct Closes {
    /// The number of the newest close.
    issued: u64,
    /// With the time of each close.
    queue: BTreeMap<(Position, InodeId), Instant>,
    positions: BTreeMap<InodeId, Position>,
    /// Something waits for the closes before this place.
    awaited: Position,
    /// A file was written behind the closes before this place.
    written: Position,
    /// The place whose files are being stored, and since when.
    due: Option<(Position, Instant)>,
    rate: Rate,
    timer: Instant,
}

impl Default for Closes {
    fn default() -> Self {
        Self {
            issued: 0,
            queue: BTreeMap::new(),
            positions: BTreeMap::new(),
            awaited: Position::default(),
            written: Position::default(),
            due: None,
            rate: Rate::new(FILES_PER_SECOND_FIRST),
            timer: Instant(0),
        }
    }
}

impl Closes {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The place behind all changes so far.
    pub fn end(&self, newest_operation: u64) -> Position {
        Position::of_close(newest_operation, self.issued + 1)
    }

    /// The place of the oldest close. Nothing behind it may take effect.
    pub fn oldest(&self) -> Position {
        self.iter().next().map_or(Position::END, |(position, _)| position)
    }

    pub fn newest(&self) -> Option<Position> {
        self.iter().next_back().map(|(position, _)| position)
    }

    pub fn position_of(&self, inode: InodeId) -> Option<Position> {
        self.positions.get(&inode).copied()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (Position, InodeId)> {
        self.queue.keys().copied()
    }

    /// Gives files one place behind all changes so far. A file that has a place keeps it.
    pub fn push(&mut self, inodes: impl IntoIterator<Item = InodeId>, newest_operation: u64, now: Instant) {
        let position = self.end(newest_operation);
        let new: Vec<InodeId> = inodes.into_iter().filter(|inode| !self.positions.contains_key(inode)).collect();
        self.issued += u64::from(!new.is_empty());
        for inode in new {
            self.positions.insert(inode, position);
            self.queue.insert((position, inode), now);
        }
    }

    /// The place to wait for before one more file is added, if those that wait would take longer than `delay`.
    pub fn overflow(&self, delay: Duration) -> Option<Position> {
        let files_max = self.rate.amount_in(delay).max(FILES_MIN);
        let excess = (self.queue.len() as u64).checked_sub(files_max)?;
        self.iter().nth(excess as usize).map(|(position, _)| position.next())
    }

    /// Notes that something waits for the changes before a place.
    pub fn hurry(&mut self, position: Position) {
        self.awaited = self.awaited.max(position);
    }

    /// Notes a write to a file that has no place.
    pub fn on_write(&mut self, position: Position) {
        self.written = position;
    }

    /// Whether a later change or a waiter depends on the close at a place.
    pub fn is_sealed(&self, position: Position, newest_operation: u64) -> bool {
        position.next() < self.end(newest_operation) || position < self.awaited
    }

    /// Whether nothing at all follows a file's close, so that a removal of the file may drop its content.
    pub fn is_last(&self, inode: InodeId, newest_operation: u64) -> bool {
        self.position_of(inode).is_none_or(|own| !self.is_sealed(own, newest_operation) && self.written <= own)
    }

    /// Returns, once, the files that must be stored now. While nothing waits for them they linger as barriers do, so that
    /// a burst of calls does not compete with its own flushes. A timer then causes another look.
    pub fn take_due(&mut self, newest_operation: u64, sink: &mut Sink) -> Vec<InodeId> {
        let oldest = self.oldest();
        let (Some(first), Some(last)) = (self.queue.values().next(), self.queue.values().next_back()) else {
            return Vec::new();
        };
        if self.due.is_some() || !self.is_sealed(oldest, newest_operation) {
            return Vec::new();
        }
        let until = (*last + QUIET).min(*first + LINGER_MAX);
        if self.awaited <= oldest && sink.now() < until {
            if self.timer <= sink.now() {
                self.timer = until;
                sink.timer_at(until, Timer::Batch);
            }
            return Vec::new();
        }
        self.due = Some((oldest, sink.now()));
        self.iter().take_while(|(position, _)| *position == oldest).map(|(_, inode)| inode).collect()
    }

    pub fn is_due(&self, inode: InodeId) -> bool {
        self.due.is_some_and(|(position, _)| self.queue.contains_key(&(position, inode)))
    }

    /// A file's content is safe, or will never be.
    pub fn forget(&mut self, inode: InodeId, now: Instant) {
        let Some(position) = self.positions.remove(&inode) else { return };
        self.queue.remove(&(position, inode));
        let oldest = self.oldest();
        if let Some((_, since)) = self.due.take_if(|(due, _)| *due != oldest) {
            self.rate.add(1, now.since(since));
        }
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        assert_eq!(self.queue.len(), self.positions.len(), "a file has two places");
        assert!(self.iter().all(|(position, inode)| self.position_of(inode) == Some(position)));
        assert!(self.due.is_none_or(|(due, _)| due == self.oldest()), "a close is stored out of turn");
    }
}

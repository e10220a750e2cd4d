//! The handles of one file, and what the service has recorded of them.
//!
//! The service keeps an unlinked file while it has an open on record. Under a write lease, the release reports the
//! open. Under a read lease, the mount reports it before it answers a recall, or after a while: most files are closed
//! by then.

use crate::call::{CallId, Caller};
use holdfast_types::{Instant, LogIndex};
use holdfast_wire::open::Access;
use std::time::Duration;

/// An open under a read lease is recorded after this long. If the host becomes unreachable before that, only the
/// leader's grace period keeps the file.
pub(crate) const RECORD_AFTER: Duration = Duration::from_secs(1);
/// The bounds of the pause between two tries to get a lease on a contended file. It doubles each time.
const POLL_PAUSE_MIN: Duration = Duration::from_secs(1);
const POLL_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Whether the service has this session on record as having the file open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Record {
    No,
    /// The last close must be sent; one too many does no harm.
    Maybe,
    /// An unlink on another host keeps the file.
    Yes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Open,
    Close,
}

pub(crate) struct OpenState {
    handles: u32,
    writers: u32,
    record: Record,
    /// The record may be that of a writer.
    is_recorded_writer: bool,
    /// The index of this mount's create of the file, unless a lease was granted later. Before such a grant, another host
    /// may have opened the file.
    created_at: Option<LogIndex>,
    /// The cluster has part of what the present writers have changed.
    is_exposed: bool,
    /// The first of the present writers found the file as an earlier one had created and closed it: empty.
    was_closed_empty: bool,
    /// The `close` that waits, or has waited, for a delegated file's first content but not for its size commit.
    first_close: Option<CallId>,
    /// The cluster has a change that is newer than the last `close`, and the number of the last write before that.
    has_unclosed_change: bool,
    closed_to: u64,
    in_flight: Option<Message>,
    opened_at: Instant,
    closed_at: Instant,
}

impl OpenState {
    pub fn new(now: Instant) -> Self {
        Self {
            handles: 0,
            writers: 0,
            record: Record::No,
            is_recorded_writer: false,
            created_at: None,
            is_exposed: false,
            was_closed_empty: false,
            first_close: None,
            has_unclosed_change: false,
            closed_to: 0,
            in_flight: None,
            opened_at: now,
            closed_at: now,
        }
    }

    pub fn is_open(&self) -> bool {
        self.handles > 0
    }

    pub fn has_writers(&self) -> bool {
        self.writers > 0
    }

    pub fn has_only_readers(&self) -> bool {
        self.is_open() && !self.has_writers()
    }

    pub fn access(&self) -> Option<Access> {
        self.is_open().then_some(if self.has_writers() { Access::Write } else { Access::Read })
    }

    pub fn record(&self) -> Record {
        self.record
    }

    pub fn is_recorded_writer(&self) -> bool {
        self.is_recorded_writer
    }

    /// Whether the record covers one more handle.
    pub fn covers(&self, write: bool) -> bool {
        self.record == Record::Yes && (!write || (self.is_recorded_writer && self.has_writers()))
    }

    pub fn is_closing(&self) -> bool {
        self.in_flight == Some(Message::Close)
    }

    pub fn opened_at(&self) -> Instant {
        self.opened_at
    }

    pub fn closed_at(&self) -> Instant {
        self.closed_at
    }

    pub(super) fn add(&mut self, write: bool, now: Instant) {
        if !self.is_open() {
            self.opened_at = now;
        }
        self.handles += 1;
        self.writers += u32::from(write);
    }

    pub(super) fn remove(&mut self, write: bool, now: Instant) {
        self.handles -= 1;
        self.writers -= u32::from(write);
        self.closed_at = now;
        self.is_exposed &= self.has_writers();
        self.was_closed_empty &= self.has_writers();
    }

    pub fn on_created(&mut self, at: LogIndex) {
        self.created_at = Some(at);
    }

    pub(super) fn on_granted(&mut self, at: Option<LogIndex>) {
        self.created_at = self.created_at.filter(|created_at| Some(*created_at) == at);
    }

    /// Whether the lease that the mount holds, if any, is as old as the file. No other host has then ever opened it.
    pub fn is_unshared(&self) -> bool {
        self.created_at.is_some()
    }

    /// The newest writer has opened an existing file that never had content.
    pub fn on_found_unwritten(&mut self) {
        self.was_closed_empty |= self.writers == 1;
    }

    pub fn on_first_close(&mut self, id: CallId) {
        self.first_close = Some(id);
    }

    pub fn first_close(&self) -> Option<CallId> {
        self.first_close
    }

    pub(super) fn is_first_close(&self, caller: Caller) -> bool {
        self.first_close.map(Caller::Call) == Some(caller)
    }

    pub(super) fn was_closed_empty(&self) -> bool {
        self.was_closed_empty
    }

    /// A change of the content leaves the mount. That lasts until the last writer is gone, because a `close` does not
    /// say whether it is a descriptor's last.
    pub fn expose(&mut self) {
        self.is_exposed = self.has_writers();
    }

    /// The file's content up to the write `number` leaves the mount, perhaps only in part.
    pub fn on_sent(&mut self, number: u64) {
        self.expose();
        self.has_unclosed_change |= self.has_writers() && number > self.closed_to;
    }

    /// A `close` follows the write `number`, and makes sure that a crash does not tear what is written so far.
    pub fn on_close(&mut self, number: u64) {
        self.has_unclosed_change = false;
        self.closed_to = number;
    }

    /// The number of the last write before the last `close`.
    pub fn closed_to(&self) -> u64 {
        self.closed_to
    }

    pub(super) fn has_unclosed_change(&self) -> bool {
        self.has_unclosed_change
    }

    pub(super) fn is_exposed(&self) -> bool {
        self.is_exposed
    }

    /// The service has at least this on record.
    pub fn note(&mut self, record: Record, as_writer: bool) {
        self.record = self.record.max(record);
        self.is_recorded_writer |= as_writer;
    }

    /// A release of a lease reports the open. The last close must be sent even if it comes before the answer.
    pub fn report(&mut self) -> Option<Access> {
        self.access().inspect(|access| self.note(Record::Maybe, *access == Access::Write))
    }

    /// Under the volume lease, a removal names the open file instead. A recorded writer must still be closed.
    pub(super) fn stop_relying_on_record(&mut self) {
        self.record = self.record.min(Record::Maybe);
    }

    /// Returns whether to send an open that only records it.
    pub fn begin_record(&mut self) -> bool {
        self.in_flight.is_none() && self.in_flight.replace(Message::Open).is_none()
    }

    pub fn end_record(&mut self) {
        self.in_flight.take_if(|message| *message == Message::Open);
    }

    pub fn postpone_record(&mut self, now: Instant) {
        self.opened_at = now;
    }

    pub fn begin_close(&mut self, keep_reading: bool) {
        self.in_flight = Some(Message::Close);
        self.is_recorded_writer = false;
        if !keep_reading {
            self.record = Record::No;
        }
    }

    pub fn end_close(&mut self) {
        self.in_flight.take_if(|message| *message == Message::Close);
    }
}

/// Paces the requests that ask whether other hosts still use a file.
pub(crate) struct Poll {
    last: Instant,
    pause: Duration,
    /// The next try is due, whatever the pause.
    is_hurried: bool,
}

impl Poll {
    pub fn new(now: Instant) -> Self {
        Self { last: now, pause: POLL_PAUSE_MIN, is_hurried: false }
    }

    pub fn take_due(&mut self, now: Instant) -> bool {
        let is_due = std::mem::take(&mut self.is_hurried) || now >= self.last + self.pause;
        if is_due {
            self.last = now;
            self.pause = (self.pause * 2).min(POLL_PAUSE_MAX);
        }
        is_due
    }

    pub fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub fn reset(&mut self) {
        self.pause = POLL_PAUSE_MIN;
    }

    /// A write lease was lost. The pause stays long if it was obtained only lately.
    pub(super) fn restart(&mut self, now: Instant) {
        if now.since(std::mem::replace(&mut self.last, now)) > POLL_PAUSE_MAX {
            self.reset();
        }
    }
}

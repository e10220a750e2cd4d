//! The mount's part in a snapshot: the flush, and then the pause. See [`holdfast_wire::snapshot`].
//!
//! ```text
//! Running ──Event::Pause──▶ Draining ──the service has everything──▶ Paused ──Outcome::Unpaused──▶ Running
//!    ▲                         │
//!    └──a renewal without it───┘
//! ```
//! Invariant: only a leader's answer ends `Paused`. The state outlives the worker and the session.

use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_wire::codec::CodecError;

const PAUSED: Key = Key(Kind::Session, 8, 0);

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Running,
    Draining(u64),
    Paused {
        number: u64,
        is_reported: bool,
    },
}

#[derive(Default)]
pub(crate) struct Pause {
    state: State,
    /// The newest pause that a leader has ended. A late renewal may still announce it.
    ended: u64,
}

impl Pause {
    pub fn restore(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let number = journaled.get(PAUSED).map(|value| value.read()).transpose()?;
        let state = number.map_or(State::Running, |number| State::Paused { number, is_reported: false });
        Ok(Self { state, ended: 0 })
    }

    /// The state that the next session starts with.
    pub fn after_session(&self) -> Self {
        match self.state {
            State::Paused { number, .. } => Self { state: State::Paused { number, is_reported: false }, ended: 0 },
            State::Running | State::Draining(_) => Self::default(),
        }
    }

    pub fn record(&self, journal: &mut Journal) {
        if let State::Paused { number, .. } = self.state {
            journal.put(PAUSED, &number);
        }
    }

    /// Whether calls that change something must wait.
    pub fn holds_calls(&self) -> bool {
        !matches!(self.state, State::Running)
    }

    pub fn is_draining(&self) -> bool {
        matches!(self.state, State::Draining(_))
    }

    /// Whether the leader may count on the mount to change nothing.
    pub fn is_paused(&self) -> bool {
        matches!(self.state, State::Paused { .. })
    }

    /// Follows a renewal, which repeats the pause that the leader asks for, if there is one.
    pub fn on_renewal(&mut self, asked: Option<u64>) {
        if !self.is_paused() {
            self.state = asked.filter(|number| *number != self.ended).map_or(State::Running, State::Draining);
        }
    }

    pub fn on_drained(&mut self, journal: &mut Journal) {
        if let State::Draining(number) = self.state {
            self.state = State::Paused { number, is_reported: false };
            self.record(journal);
        }
    }

    /// The number to report to the leader, unless that report is in flight.
    pub fn begin_report(&mut self) -> Option<u64> {
        let State::Paused { number, is_reported } = &mut self.state else { return None };
        (!std::mem::replace(is_reported, true)).then_some(*number)
    }

    pub fn repeat_report(&mut self) {
        if let State::Paused { is_reported, .. } = &mut self.state {
            *is_reported = false;
        }
    }

    pub fn on_unpaused(&mut self, journal: &mut Journal) {
        if let State::Paused { number, .. } = self.state {
            *self = Self { state: State::Running, ended: number };
            journal.remove(PAUSED);
        }
    }
}

/// The flush before a pause. It waits only for the writes that were made before it began.
#[derive(Default)]
pub(crate) struct SnapshotFlush {
    /// The number of the newest request.
    number: u64,
    /// The kernel is writing back its dirty pages.
    awaits_kernel: bool,
    /// The kernel has written back its dirty pages, and the leader has not been told yet.
    is_syncing: bool,
    /// The syncs of files that are not finished, also those for earlier requests.
    syncs: usize,
}

impl SnapshotFlush {
    /// Returns whether the request is new. Each renewal repeats it.
    pub fn begin(&mut self, number: u64) -> bool {
        let is_new = number > self.number;
        if is_new {
            self.number = number;
            self.awaits_kernel = true;
            self.is_syncing = false;
        }
        is_new
    }

    pub fn is_newest(&self, number: u64) -> bool {
        number == self.number
    }

    /// The leader asks for no flush any more.
    pub fn on_withdrawn(&mut self) {
        self.awaits_kernel = false;
    }

    pub fn awaits_kernel(&self) -> bool {
        self.awaits_kernel
    }

    pub fn await_syncs(&mut self, syncs: usize) {
        self.awaits_kernel = false;
        self.is_syncing = true;
        self.syncs += syncs;
    }

    /// A file's writes are durable or lost.
    pub fn on_synced(&mut self) {
        self.syncs -= 1;
    }

    /// Returns the number to confirm, once.
    pub fn finish(&mut self) -> Option<u64> {
        (self.syncs == 0 && std::mem::take(&mut self.is_syncing)).then_some(self.number)
    }
}

//! Decides when a file's writes have waited often enough to ask for a turn beside its readers.

use holdfast_types::Instant;
use std::time::Duration;

/// Writes that begin further apart than this are not in a row. Such a program spends little of its time on them.
const GAP_MAX: Duration = Duration::from_millis(250);
/// The bounds of the pause between two requests. It doubles with each refusal.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

#[derive(Default)]
pub(crate) struct WriteStreak {
    writes: u32,
    written_at: Instant,
    is_asking: bool,
    answered_at: Instant,
    pause: Duration,
}

impl WriteStreak {
    /// Counts a write that waits for the cluster. Returns whether to ask for a turn now.
    pub fn on_write(&mut self, writes_min: u32, now: Instant) -> bool {
        self.writes = if now.since(self.written_at) <= GAP_MAX { self.writes.saturating_add(1) } else { 1 };
        self.written_at = now;
        let asks = self.writes >= writes_min && !self.is_asking && now >= self.answered_at + self.pause;
        self.is_asking |= asks;
        asks
    }

    pub fn on_answer(&mut self, is_granted: bool, now: Instant) {
        self.writes = 0;
        self.is_asking = false;
        self.answered_at = now;
        self.pause = if is_granted { PAUSE_MIN } else { (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX) };
    }

    pub fn is_asking(&self) -> bool {
        self.is_asking
    }

    pub fn answered_at(&self) -> Instant {
        self.answered_at
    }
}

//! The time as the shell last reported it.

use holdfast_types::{Instant, Timestamp};

/// The time of the current step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    now: Instant,
    ticks: u64,
    /// The last reading of the wall clock.
    wall: Timestamp,
    /// When it was taken.
    wall_read_at: Instant,
}

impl Clock {
    pub(crate) fn new(now: Instant, wall: Timestamp) -> Self {
        Self { now, ticks: 0, wall, wall_read_at: now }
    }

    /// Starts a step.
    pub(crate) fn advance(&mut self, now: Instant) {
        self.now = now;
    }

    /// Counts a tick, which brings a reading of the wall clock.
    pub(crate) fn tick(&mut self, wall: Timestamp) {
        self.wall = wall;
        self.wall_read_at = self.now;
        self.ticks += 1;
    }

    /// The monotonic time.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    /// The ticks since this server started. They do not advance while the process is paused.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// The wall-clock time.
    pub(crate) fn stamp(&self) -> Timestamp {
        Timestamp::from_nanos(self.wall.as_nanos() + self.now.since(self.wall_read_at).as_nanos() as i128)
    }
}

//! How long a file's direct overwrites go on without a turn, once they have begun to.

use holdfast_types::Instant;
use std::time::Duration;

/// They end when none has begun for this long, so that a host's death seldom holds up the others. By eye.
const IDLE: Duration = Duration::from_secs(1);
/// They last this long even if another host waits for a turn, as a contested turn does.
const HOLD: Duration = Duration::from_millis(30);

/// The time from the request for the guard of overwrites until that guard is given up.
#[derive(Clone, Copy)]
pub(crate) struct Overwrites {
    /// When the first of them began under the guard.
    began_at: Option<Instant>,
    used_at: Instant,
    is_wanted: bool,
}

impl Overwrites {
    pub fn new(now: Instant) -> Self {
        Self { began_at: None, used_at: now, is_wanted: false }
    }

    pub fn on_write(&mut self, now: Instant) {
        self.began_at.get_or_insert(now);
        self.used_at = now;
    }

    /// Another host waits for a turn.
    pub fn on_wanted(&mut self) {
        self.is_wanted = true;
    }

    pub fn ends_at(&self) -> Instant {
        match self.began_at {
            Some(began_at) if self.is_wanted => began_at + HOLD,
            Some(_) | None => self.used_at + IDLE,
        }
    }
}

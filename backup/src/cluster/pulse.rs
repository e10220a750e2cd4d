//! Tells a mover that works from one that hangs. One that hangs must not keep its volume closed.

use crate::control::Control;
use holdfast_wire::moves::SILENCE_MAX;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The time of a mover's last progress. Clones share it.
#[derive(Clone)]
pub struct Pulse(Arc<Mutex<State>>);

struct State {
    last: Instant,
    patience: Duration,
}

impl Pulse {
    pub fn start() -> Self {
        Self(Arc::new(Mutex::new(State { last: Instant::now(), patience: SILENCE_MAX })))
    }

    /// Records progress.
    pub fn beat(&self) {
        self.0.lock().last = Instant::now();
    }

    /// Records the end of a pass. The listing of a large volume's chunks reports no progress, so the next pass may be
    /// quiet for as long as this one took.
    pub fn end_pass(&self, took: Duration) {
        *self.0.lock() = State { last: Instant::now(), patience: took.max(SILENCE_MAX) };
    }

    pub fn is_stalled(&self, now: Instant) -> bool {
        let state = self.0.lock();
        now > state.last + state.patience
    }

    /// The same control, whose reports also count as progress here.
    pub fn watching(&self, control: &Control) -> Control {
        let pulse = self.clone();
        let outer = control.clone();
        let report = move |progress| {
            pulse.beat();
            outer.report(progress);
        };
        Control { progress: Some(Arc::new(report)), ..control.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{Phase, Progress};

    #[test]
    fn only_a_mover_without_progress_is_stalled_and_a_large_volume_gets_more_time() {
        let pulse = Pulse::start();
        let now = Instant::now();
        pulse.0.lock().last -= SILENCE_MAX * 2;
        assert!(pulse.is_stalled(now));
        pulse.watching(&Control::default()).report(Progress { phase: Phase::Copy, done: 0, total: 0, inodes: 0 });
        assert!(!pulse.is_stalled(now));
        pulse.end_pass(SILENCE_MAX * 100);
        assert!(!pulse.is_stalled(now + SILENCE_MAX * 99) && pulse.is_stalled(Instant::now() + SILENCE_MAX * 101));
    }
}

//! Decides when the core gets its ticks. An idle server takes several at once, because waking up is most of its cost.
//!
//! A tick is *due* every [`TICK`]. The timer fires at the tick that the loop has asked for, and the ticks before that one
//! wait for the timer or for an arrival.
//!
//! Invariants:
//! * Every due tick precedes an arrival. The core counts leases and silence from the tick of a message, so a stale count
//!   would end them early.
//! * No tick is delivered before it is due.
//! * Ticks that were missed after the timer's tick are dropped, so this server's own pause never counts as a peer's
//!   silence.

use holdfast_metadata_core::api::TICK;
use std::time::Instant;

/// The count of ticks, and the time of the next.
#[derive(Debug)]
pub(crate) struct Pace {
    delivered: u64,
    /// When the next tick is due.
    next: Instant,
    /// The number of the tick at which the timer fires.
    wake_tick: u64,
    /// The time that the timer is set to.
    armed: Option<Instant>,
}

impl Pace {
    /// The first tick is due at once.
    pub fn new(now: Instant) -> Self {
        Self { delivered: 0, next: now, wake_tick: 1, armed: None }
    }

    /// The ticks up to and including the timer's.
    fn planned(&self) -> u32 {
        u32::try_from(self.wake_tick.saturating_sub(self.delivered)).expect("a few ticks ahead").max(1)
    }

    /// Takes the ticks that are due, and returns their number.
    pub fn take_due(&mut self, now: Instant) -> u32 {
        let Some(late) = now.checked_duration_since(self.next) else { return 0 };
        let planned = self.planned();
        let due = (1..=planned).find(|ticks| late < TICK * *ticks);
        self.next = due.map_or(now + TICK, |ticks| self.next + TICK * ticks);
        self.delivered += u64::from(due.unwrap_or(planned));
        due.unwrap_or(planned)
    }

    /// Asks for the timer at the tick with this number. Returns the time to set it to, if that has changed.
    pub fn wake_at(&mut self, tick: u64) -> Option<Instant> {
        self.wake_tick = tick;
        let at = self.next + TICK * (self.planned() - 1);
        (self.armed.replace(at) != Some(at)).then_some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// A pace that has delivered its first tick at the returned time.
    fn started() -> (Pace, Instant) {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        assert_eq!(pace.take_due(start), 1);
        (pace, start)
    }

    #[test]
    fn an_arrival_gets_the_deferred_ticks_but_none_early() {
        let (mut pace, start) = started();
        assert_eq!(pace.wake_at(5), Some(start + TICK * 4));
        assert_eq!(pace.take_due(start + TICK / 2), 0);
        assert_eq!(pace.take_due(start + TICK * 5 / 2), 2);
        assert_eq!(pace.wake_at(5), None, "the timer keeps its time");
        assert_eq!(pace.take_due(start + TICK * 4), 2);
        assert_eq!(pace.wake_at(6), Some(start + TICK * 5));
    }

    #[test]
    fn ticks_that_were_missed_in_a_pause_are_dropped() {
        for (wake_tick, ticks) in [(2, 1), (5, 4)] {
            let (mut pace, start) = started();
            pace.wake_at(wake_tick);
            let resumed = start + Duration::from_secs(10);
            assert_eq!((pace.take_due(resumed), pace.take_due(resumed)), (ticks, 0));
            assert_eq!(pace.wake_at(wake_tick + 1), Some(resumed + TICK));
        }
    }
}

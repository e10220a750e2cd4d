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
use rustix::fd::OwnedFd;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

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

/// A timer that any thread can set without waking its task. A tokio timer would also wake the runtime at each time
/// that it was set to before, and once more to move between the levels of the timer wheel.
#[derive(Debug)]
pub(crate) struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    /// Must be called within a tokio runtime.
    #[allow(deprecated, reason = "the hazard is a descriptor that closes early, and this one is owned")]
    pub fn new() -> std::io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let descriptor = rustix::time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self(AsyncFd::with_interest(descriptor, Interest::READABLE)?))
    }

    /// Replaces the time at which the timer fires.
    pub fn set(&self, at: Instant) {
        // Zero would disarm it.
        let wait = at.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
        let it_value = Timespec { tv_sec: wait.as_secs().cast_signed(), tv_nsec: wait.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        rustix::time::timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once).expect("a valid timer and time");
    }

    /// Waits until the timer fires.
    ///
    /// # Errors
    /// If the runtime is shutting down.
    pub async fn fired(&self) -> std::io::Result<()> {
        // Each expiry is a new edge, and setting the timer resets its count, so there is nothing to read.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[tokio::test]
    async fn the_timer_fires_each_time_that_it_is_set() {
        let timer = Timer::new().expect("a descriptor");
        for wait in [Duration::ZERO, Duration::from_millis(5), Duration::ZERO] {
            let at = Instant::now() + wait;
            timer.set(at + Duration::from_secs(3600));
            timer.set(at);
            tokio::time::timeout(Duration::from_secs(60), timer.fired()).await.expect("fires").expect("runs");
            assert!(Instant::now() >= at);
        }
    }
}

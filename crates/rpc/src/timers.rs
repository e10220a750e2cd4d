//! Timers that keep an idle process asleep.

use rustix::fd::OwnedFd;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Sleep;

/// A QUIC timer that moves back by more than this is cancelled. The steps of a busy connection are much smaller.
const FAR: Duration = Duration::from_millis(100);

/// The period of an idle mount's tasks, which share one wake-up. Longer periods are multiples of it.
pub const IDLE_BEAT: Duration = Duration::from_secs(2);

/// How far this process's beats are ahead of the host's.
static PHASE: OnceLock<Duration> = OnceLock::new();
/// When its runtime was made, to within a millisecond.
static RUNTIME_START: OnceLock<Instant> = OnceLock::new();
/// tokio sorts distant timers into slots of this length, counted from its start. It wakes once when a slot begins, and
/// again for a timer within it.
pub(crate) const SLOT: Duration = Duration::from_millis(64);
/// No beat has a longer period.
const PHASE_MS_MAX: u64 = 60_000;

/// Gives this process's beats a random phase. A host's mounts would otherwise wake all at once, and hold up its servers.
///
/// If the runtime is made right afterwards, each beat also falls on the start of a slot of its timers, which saves a wake-up.
pub fn shift_beats() {
    // A beat that comes a little late still shares that wake-up, but an early one does not.
    RUNTIME_START.get_or_init(|| Instant::now() + Duration::from_millis(1));
    PHASE.get_or_init(|| Duration::from_millis(RandomState::new().hash_one(()) % PHASE_MS_MAX));
}

/// The next multiple of `period` on the host's monotonic clock. Periodic tasks that sleep until then share their
/// wake-ups. Hosts differ in their phases, so their messages do not arrive in bursts.
pub fn next_beat(period: Duration) -> tokio::time::Instant {
    let clock = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let since_boot = Duration::new(clock.tv_sec.cast_unsigned(), clock.tv_nsec as u32);
    let beat = Instant::now() + until_multiple(since_boot + PHASE.get().copied().unwrap_or_default(), period);
    (beat + RUNTIME_START.get().map_or(Duration::ZERO, |start| until_multiple(beat - *start, SLOT))).into()
}

fn until_multiple(time: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos(time.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0) as u64)
}

/// A timer that any thread can set without waking its task. A tokio timer would also wake the runtime at each time
/// that it was set to before, and once more to move between the levels of the timer wheel.
#[derive(Debug)]
pub struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If the process has no descriptor left.
    #[allow(deprecated, reason = "the hazard is a descriptor that closes early, and this one is owned")]
    pub fn new() -> io::Result<Self> {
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
    pub async fn fired(&self) -> io::Result<()> {
        // Each expiry is a new edge, and setting the timer resets its count, so there is nothing to read.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}

/// quinn's runtime for tokio, with timers that do not fire after they were postponed.
///
/// Each packet sets a retransmission timer, and its acknowledgement postpones that to the next keep-alive. tokio would
/// still wake up at the earlier time.
#[derive(Debug)]
pub(crate) struct QuicRuntime;

impl quinn::Runtime for QuicRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        Box::pin(QuicTimer(Box::pin(tokio::time::sleep_until(at.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        quinn::TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        quinn::TokioRuntime.now()
    }
}

#[derive(Debug)]
struct QuicTimer(Pin<Box<Sleep>>);

impl quinn::AsyncTimer for QuicTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        if at > self.0.deadline().into_std() + FAR {
            // quinn polls the timer after each reset, which registers its task again.
            self.0.set(tokio::time::sleep_until(at.into()));
        } else {
            Sleep::reset(self.0.as_mut(), at.into());
        }
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.0.as_mut(), context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn beats_fall_on_the_next_multiple_of_their_period() {
        let ms = Duration::from_millis;
        assert_eq!([1_200, 1_499, 1_500].map(|now| until_multiple(ms(now), ms(500))), [ms(300), ms(1), ms(500)]);
    }
}

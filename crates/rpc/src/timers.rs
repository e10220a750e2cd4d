//! Timers that keep an idle process asleep.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::time::Sleep;

/// A QUIC timer that moves back by more than this is cancelled. The steps of a busy connection are much smaller.
const FAR: Duration = Duration::from_millis(100);

/// How far this process's beats are ahead of the host's.
static PHASE: OnceLock<Duration> = OnceLock::new();
/// No beat has a longer period.
const PHASE_MS_MAX: u64 = 60_000;

/// Gives this process's beats a random phase. A host's mounts would otherwise wake all at once, and hold up its servers.
pub fn shift_beats() {
    PHASE.get_or_init(|| Duration::from_millis(RandomState::new().hash_one(()) % PHASE_MS_MAX));
}

/// The next multiple of `period` on the host's monotonic clock. Periodic tasks that sleep until then share their
/// wake-ups. Hosts differ in their phases, so their messages do not arrive in bursts.
pub fn next_beat(period: Duration) -> tokio::time::Instant {
    let clock = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let since_boot = Duration::new(clock.tv_sec.cast_unsigned(), clock.tv_nsec as u32);
    tokio::time::Instant::now() + until_multiple(since_boot + PHASE.get().copied().unwrap_or_default(), period)
}

fn until_multiple(time: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos(time.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0) as u64)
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

    #[test]
    fn beats_fall_on_the_next_multiple_of_their_period() {
        let ms = Duration::from_millis;
        assert_eq!([1_200, 1_499, 1_500].map(|now| until_multiple(ms(now), ms(500))), [ms(300), ms(1), ms(500)]);
    }
}

//! The leader's reading of the clock that credentials expire by, and that schedules run by.
//!
//! It continues the recorded uptime with this server's monotonic clock, so a jump of the wall clock expires nothing. An
//! outage and each election make a credential last longer.

use super::credentials::Credentials;
use holdfast_types::Instant;

/// How often the uptime is recorded while a credential has a lifetime: the most that an election adds to it.
const RECORD_MS: u64 = 30_000;

/// An uptime in milliseconds, and when it was read.
#[derive(Debug, Default)]
pub(super) struct Uptime(Option<(u64, Instant)>);

impl Uptime {
    /// The current uptime in milliseconds.
    pub(super) fn read(&mut self, credentials: &Credentials, now: Instant) -> u64 {
        self.counted(credentials, now).unwrap_or_else(|| {
            self.0 = Some((credentials.uptime_ms(), now));
            credentials.uptime_ms()
        })
    }

    /// Like [`Self::read`], but does not start to count.
    pub(super) fn peek(&self, credentials: &Credentials, now: Instant) -> u64 {
        self.counted(credentials, now).unwrap_or(credentials.uptime_ms())
    }

    fn counted(&self, credentials: &Credentials, now: Instant) -> Option<u64> {
        let counted = self.0.map(|(then_ms, then)| then_ms + now.since(then).as_millis() as u64);
        counted.filter(|counted| *counted >= credentials.uptime_ms())
    }

    /// The uptime, if it must be recorded now.
    pub(super) fn due(&mut self, credentials: &Credentials, now: Instant) -> Option<u64> {
        let next = credentials.next_expiry_ms()?.min(credentials.uptime_ms() + RECORD_MS);
        Some(self.read(credentials, now)).filter(|uptime_ms| *uptime_ms >= next)
    }
}

//! The leader's reading of the clock that credentials expire by, and that schedules run by.
//!
//! It continues the recorded uptime with this server's monotonic clock, so a jump of the wall clock expires nothing.
//!
//! * Every server notes when it sees a record, and counts from there if it is elected. An election thus loses time only
//!   if the new leader has restarted since the last record.
//! * A new leader records often, so the uptime advances even if no leader lasts.

use super::Credentials;
use holdfast_types::Instant;

/// The least and the most time between two records. In between, it is a quarter of the time that the leader has counted.
const RECORD_MS: (u64, u64) = (1_000, 30_000);
/// The most that a new leader adds for the time before its election. Beyond that, nothing was being recorded.
const BRIDGED_MS_MAX: u64 = 2 * RECORD_MS.1;

/// An uptime, and the time at which it held.
#[derive(Clone, Copy, Debug)]
struct Reading {
    uptime_ms: u64,
    at: Instant,
}

/// What this server knows of the uptime.
#[derive(Debug, Default)]
pub(crate) struct Uptime {
    /// The last record, and when this server first saw it.
    seen: Option<Reading>,
    /// The leader's first reading.
    counting: Option<Reading>,
}

impl Uptime {
    /// Follows the records, on every server. `is_recorded` tells whether a leader has a reason to make them.
    pub(crate) fn watch(&mut self, credentials: &Credentials, is_recorded: bool, now: Instant) {
        let recorded_ms = credentials.uptime_ms();
        if !is_recorded || self.seen.is_none_or(|seen| seen.uptime_ms != recorded_ms) {
            self.seen = Some(Reading { uptime_ms: recorded_ms, at: now });
        }
    }

    /// Forgets the leader's count, when this server's role changes.
    pub(crate) fn stop(&mut self) {
        self.counting = None;
    }

    /// The current uptime in milliseconds.
    pub(crate) fn read(&mut self, credentials: &Credentials, now: Instant) -> u64 {
        self.counted(credentials, now).unwrap_or_else(|| {
            let uptime_ms = self.bridged(credentials, now);
            self.counting = Some(Reading { uptime_ms, at: now });
            uptime_ms
        })
    }

    /// Like [`Self::read`], but does not start to count.
    pub(crate) fn peek(&self, credentials: &Credentials, now: Instant) -> u64 {
        self.counted(credentials, now).unwrap_or_else(|| self.bridged(credentials, now))
    }

    fn counted(&self, credentials: &Credentials, now: Instant) -> Option<u64> {
        let counted = self.counting.map(|first| first.uptime_ms + millis_between(first.at, now));
        counted.filter(|counted| *counted >= credentials.uptime_ms())
    }

    /// The last record, plus the time since this server saw it.
    fn bridged(&self, credentials: &Credentials, now: Instant) -> u64 {
        let seen = self.seen.filter(|seen| seen.uptime_ms == credentials.uptime_ms());
        credentials.uptime_ms() + seen.map_or(0, |seen| millis_between(seen.at, now).min(BRIDGED_MS_MAX))
    }

    /// Whether it is time for another record.
    pub(crate) fn is_unrecorded(&self, credentials: &Credentials, now: Instant) -> bool {
        let counted_ms = self.counting.map_or(0, |first| millis_between(first.at, now));
        self.peek(credentials, now) >= credentials.uptime_ms() + (counted_ms / 4).clamp(RECORD_MS.0, RECORD_MS.1)
    }

    /// The uptime, if a credential's lifetime needs a record now.
    pub(crate) fn due(&mut self, credentials: &Credentials, now: Instant) -> Option<u64> {
        let expiry_ms = credentials.next_expiry_ms()?;
        let uptime_ms = self.read(credentials, now);
        (uptime_ms >= expiry_ms || self.is_unrecorded(credentials, now)).then_some(uptime_ms)
    }
}

fn millis_between(then: Instant, now: Instant) -> u64 {
    now.since(then).as_millis() as u64
}

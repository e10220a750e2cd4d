//! How often a kubelet renews its lease, and so how old the lease may become. Pure.
//!
//! A kubelet renews after a quarter of its `nodeLeaseDurationSeconds`. It may write that duration only into a new
//! lease, so a lease may still state a former setting. The pauses that were observed therefore count too.
//!
//! Invariant: no age is shorter than that of a kubelet with the default setting.

use std::time::Duration;

/// The default duration of a lease. The ages below are for it, and grow in proportion to a longer one.
const DURATION: Duration = Duration::from_secs(40);
/// A kubelet renews its lease every 10 s, with up to 4% of jitter.
const RENEWAL: Duration = Duration::from_millis(10_400);
/// One missed renewal. The silence of the sessions rules out a short outage.
const STALE: Duration = Duration::from_secs(12);
/// Without sessions, the lease alone must outlast an outage of 5 s and TCP's backoff.
const STALE_UNMOUNTED: Duration = Duration::from_secs(18);
/// Two pauses count as equal within this factor, which allows for the jitter and for the polls.
const TOLERANCE: f64 = 1.125;

/// The pace of one kubelet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// The duration that the lease states.
    stated: Duration,
    last_pause: Option<Duration>,
    /// The last pause that was as long as the one before it. An outage makes only a single long pause.
    usual_pause: Option<Duration>,
}

impl Pace {
    /// Takes a new version of the lease, and the pause since the last renewal if that was seen.
    pub(crate) fn observe(&mut self, stated: Duration, pause: Option<Duration>) {
        self.stated = stated;
        if let Some((last, pause)) = self.last_pause.zip(pause)
            && last.max(pause) <= last.min(pause).mul_f64(TOLERANCE)
        {
            self.usual_pause = Some(pause);
        }
        self.last_pause = pause;
    }

    /// The age by which a working kubelet has renewed the lease.
    pub(crate) fn renewal(&self) -> Duration {
        self.scale(RENEWAL)
    }

    /// The age at which the lease is stale.
    pub(crate) fn stale(&self) -> Duration {
        self.scale(STALE)
    }

    /// The same for a node without sessions.
    pub(crate) fn stale_unmounted(&self) -> Duration {
        self.scale(STALE_UNMOUNTED)
    }

    fn scale(&self, age: Duration) -> Duration {
        let stated = self.stated.max(DURATION);
        let observed = self.usual_pause.unwrap_or_default() * 4;
        let duration = if observed > stated.mul_f64(TOLERANCE) { observed } else { stated };
        age.mul_f64(duration.div_duration_f64(DURATION))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after which a lease is stale.
    fn stale(stated: u64, pauses_ms: &[u64]) -> u64 {
        let stated = Duration::from_secs(stated);
        let mut pace = Pace::default();
        pace.observe(stated, None);
        for pause in pauses_ms {
            pace.observe(stated, Some(Duration::from_millis(*pause)));
        }
        pace.stale().as_secs()
    }

    #[test]
    fn the_stated_duration_only_lengthens_the_ages() {
        assert_eq!([0, 8, 40, 120].map(|stated| stale(stated, &[])), [12, 12, 12, 36]);
        assert_eq!(stale(120, &[10_000, 10_000]), 36);
    }

    #[test]
    fn regular_long_pauses_count_but_jitter_and_outages_do_not() {
        assert_eq!(stale(40, &[30_900, 30_000]), 36);
        assert_eq!(stale(40, &[30_900, 30_000, 2_000]), 36, "a restarted kubelet renews at once");
        assert_eq!(stale(40, &[30_000, 30_000, 10_000, 10_400]), 12);
        assert_eq!(stale(40, &[10_900, 10_900]), 12);
        assert_eq!(stale(40, &[10_000, 10_000, 600_000, 90_000]), 12);
    }
}

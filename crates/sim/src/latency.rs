//! Delays of links and disks: uniformly distributed, with rare spikes.

use holdfast_types::prng::Prng;
use std::time::Duration;

/// A distribution of delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// The shortest delay.
    pub min: Duration,
    /// The longest delay, apart from spikes.
    pub max: Duration,
    /// One in this many delays has a spike. `None` means no spikes.
    pub spike_one_in: Option<u32>,
    /// The time that a spike adds.
    pub spike: Duration,
}

impl Latency {
    /// A uniform distribution between two bounds.
    ///
    /// # Panics
    /// When `min` is above `max`.
    pub fn between(min: Duration, max: Duration) -> Self {
        assert!(min <= max, "no delay is above {min:?} and below {max:?}");
        Self { min, max, spike_one_in: None, spike: Duration::ZERO }
    }

    /// A constant delay.
    pub fn exactly(delay: Duration) -> Self {
        Self::between(delay, delay)
    }

    /// Adds spikes to the distribution.
    #[must_use]
    pub fn with_spikes(self, one_in: u32, spike: Duration) -> Self {
        Self { spike_one_in: Some(one_in), spike, ..self }
    }

    /// Draws a delay.
    pub fn sample(&self, prng: &mut Prng) -> Duration {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX >> 1);
        let plain = Duration::from_nanos(prng.between(nanos(self.min), nanos(self.max)));
        match self.spike_one_in {
            Some(one_in) if prng.chance(1, u64::from(one_in.max(1))) => plain + self.spike,
            _ => plain,
        }
    }
}

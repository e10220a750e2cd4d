//! Rate limits, which hold for the sum of a volume's mounts (docs/design/overview.md).
//!
//! ```text
//! mount                                               leader of the volume's shard
//!   ◀── Event::Limited, with each renewal ──────────── reads the volume's labels
//!   ── Query::Spent, at half of its credit ──────────▶ charges the volume's buckets
//!   ◀── Outcome::Allowed ───────────────────────────── says how long the mount must wait
//! ```
//! The limits are stored in the volume's labels, so `CreateVolume` and `Clone` set them atomically. The servers'
//! own check is in [`crate::rate_cap`].

use crate::volume::Labels;
use holdfast_types::bucket::Flow;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The label with the burst, in milliseconds.
const BURST_LABEL: &str = "holdfast.io/burst-ms";
/// The burst of a volume that names none. It adds a tenth to any ten seconds.
pub const BURST_DEFAULT: Duration = Duration::from_secs(1);
/// The longest burst.
pub const BURST_MAX: Duration = Duration::from_secs(3600);

/// What a rate limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// Bytes that programs write.
    WriteBytes,
    /// Bytes that programs read.
    ReadBytes,
    /// Reads, writes, lookups and pages of listings.
    Requests,
    /// Changes of names and attributes.
    Changes,
}

impl Resource {
    /// Each of them.
    pub const ALL: [Self; 4] = [Self::WriteBytes, Self::ReadBytes, Self::Requests, Self::Changes];

    /// The name of its limit in flags and options.
    pub fn name(self) -> &'static str {
        self.label().trim_start_matches("holdfast.io/")
    }

    /// Whether it is counted in bytes.
    pub fn is_bytes(self) -> bool {
        matches!(self, Self::WriteBytes | Self::ReadBytes)
    }

    /// The valid limits. The lowest rate of bytes catches a missing unit, and pays for a write of 1 MiB in 16 s.
    pub fn range(self) -> RangeInclusive<u64> {
        if self.is_bytes() { 64 << 10..=1 << 40 } else { 1..=1_000_000_000 }
    }

    fn label(self) -> &'static str {
        match self {
            Self::WriteBytes => "holdfast.io/write-rate",
            Self::ReadBytes => "holdfast.io/read-rate",
            Self::Requests => "holdfast.io/request-rate",
            Self::Changes => "holdfast.io/change-rate",
        }
    }
}

/// A volume's rate limits. The default limits nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates {
    /// In the order of [`Resource::ALL`].
    per_second: [Option<u64>; 4],
    burst_ms: Option<u64>,
}

impl Rates {
    /// The limits in a volume's labels.
    ///
    /// # Errors
    /// A message that names the label and its valid values.
    pub fn of(labels: &Labels) -> Result<Self, String> {
        let number = |label: &str, range: RangeInclusive<u64>| {
            let parse = |text: &String| {
                let number = text.parse().ok().filter(|number| range.contains(number));
                number.ok_or_else(|| format!("the label {label} is {text:?}, not {} to {}", range.start(), range.end()))
            };
            labels.get(label).map(parse).transpose()
        };
        let mut rates = Self { burst_ms: number(BURST_LABEL, 0..=BURST_MAX.as_millis() as u64)?, ..Self::default() };
        for resource in Resource::ALL {
            rates.per_second[resource as usize] = number(resource.label(), resource.range())?;
        }
        Ok(rates)
    }

    /// Replaces the limits in a volume's labels.
    pub fn write(&self, labels: &mut Labels) {
        let limits = Resource::ALL.map(|resource| (resource.label(), self.get(resource)));
        for (label, value) in limits.into_iter().chain([(BURST_LABEL, self.burst_ms)]) {
            match value {
                Some(value) => labels.insert(label.into(), value.to_string()),
                None => labels.remove(label),
            };
        }
    }

    /// The limit of a resource for each second.
    pub fn get(&self, resource: Resource) -> Option<u64> {
        self.per_second[resource as usize]
    }

    /// Sets a limit within [`Resource::range`], or removes it.
    #[must_use]
    pub fn with(mut self, resource: Resource, per_second: Option<u64>) -> Self {
        self.per_second[resource as usize] = per_second;
        self
    }

    /// How much unused time the volume may save up and spend at once.
    pub fn burst(&self) -> Duration {
        self.burst_ms.map_or(BURST_DEFAULT, Duration::from_millis)
    }

    /// Sets the burst, up to [`BURST_MAX`].
    #[must_use]
    pub fn with_burst(self, burst: Duration) -> Self {
        Self { burst_ms: (burst != BURST_DEFAULT).then_some(burst.as_millis() as u64), ..self }
    }

    /// Whether any resource has a limit.
    pub fn limits_any(&self) -> bool {
        self.per_second.iter().any(Option::is_some)
    }

    /// The bucket of a resource that has a limit.
    pub fn flow(&self, resource: Resource) -> Option<Flow> {
        self.get(resource).map(|per_second| Flow { per_second, capacity: amount_in(self.burst(), per_second) })
    }
}

/// Such as `write_rate=1048576 burst_ms=1000`, or nothing without a limit.
impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for resource in Resource::ALL {
            if let Some(limit) = self.get(resource) {
                write!(f, "{}={limit} ", resource.name().replace('-', "_"))?;
            }
        }
        if self.limits_any() { write!(f, "burst_ms={}", self.burst().as_millis()) } else { Ok(()) }
    }
}

/// What a rate amounts to in a time.
pub fn amount_in(time: Duration, per_second: u64) -> u64 {
    u64::try_from(u128::from(per_second) * time.as_millis() / 1000).unwrap_or(u64::MAX)
}

/// What a mount has spent since its previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    /// Random. It tells a repeated report from the next one, also from that of a new worker.
    pub id: u64,
    /// The amount of each resource.
    pub amounts: BTreeMap<Resource, u64>,
}

/// How a mount may use one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// It starts no call while it has spent this much that the leader has not charged.
    pub credit: u64,
    /// Nor for so many microseconds from now.
    pub wait_us: u64,
}

/// A mount's share of each resource that has a limit.
pub type Allowance = BTreeMap<Resource, Share>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_keep_the_limits_and_other_labels() {
        let rates = Rates::default().with(Resource::WriteBytes, Some(1 << 20)).with(Resource::Changes, Some(5));
        let other = Labels::from([("other".into(), "kept".into())]);
        let mut labels = other.clone();
        for rates in [rates, rates.with_burst(Duration::ZERO), rates.with(Resource::Changes, None), Rates::default()] {
            rates.write(&mut labels);
            assert_eq!(Rates::of(&labels), Ok(rates));
        }
        assert_eq!(labels, other);
        assert_eq!(rates.to_string(), "write_rate=1048576 change_rate=5 burst_ms=1000");
    }

    #[test]
    fn a_label_out_of_range_is_named() {
        for (label, text) in [(Resource::Changes.label(), "0"), (Resource::ReadBytes.label(), "9"), (BURST_LABEL, "x")]
        {
            assert!(Rates::of(&[(label.into(), text.into())].into()).is_err_and(|reason| reason.contains(label)));
        }
    }
}

//! Rate limits as people write and read them, in flags, storage classes and Docker options.

use holdfast_config::{Count, Size, Span, slips};
use holdfast_wire::rates::{BURST_MAX, Rates, Resource};
use std::time::Duration;

/// The names of the flags and of Docker's options: those of [`Resource::ALL`], and the burst.
pub const RATE_OPTIONS: [&str; 5] = ["write-rate", "read-rate", "request-rate", "change-rate", "burst"];

/// The limits that a user has named. The others stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateChange {
    /// In the order of [`Resource::ALL`]. The inner `None` removes the limit.
    pub limits: [Option<Option<u64>>; 4],
    pub burst: Option<Duration>,
}

impl RateChange {
    /// Reads the settings that `given` has under `names`, which are in the order of [`RATE_OPTIONS`]. Logs a warning
    /// for a rate that looks like bits.
    ///
    /// # Errors
    /// A message that names the setting and its valid values.
    pub fn parse<'a>(names: [&str; 5], given: impl Fn(&str) -> Option<&'a String>) -> Result<Self, String> {
        let mut change = Self::default();
        for ((limit, resource), name) in change.limits.iter_mut().zip(Resource::ALL).zip(names) {
            let parsed = given(name).map(|text| parse_rate(resource, text)).transpose();
            *limit = parsed.map_err(|reason| format!("{name}: {reason}"))?;
            if let Some(text) = given(name)
                && let Some(doubt) = slips::rate(text)
            {
                tracing::warn!("{name} {text:?} {doubt}");
            }
        }
        let [.., name] = names;
        change.burst = given(name).map(|text| parse_burst(text)).transpose().map_err(|why| format!("{name}: {why}"))?;
        Ok(change)
    }

    /// Returns `before` with the named settings replaced.
    pub fn after(&self, before: Rates) -> Rates {
        let mut rates = self.burst.map_or(before, |burst| before.with_burst(burst));
        for (resource, limit) in Resource::ALL.into_iter().zip(self.limits) {
            rates = limit.map_or(rates, |limit| rates.with(resource, limit));
        }
        rates
    }
}

/// Reads `10MiB/s`, `10M`, `2k/s` or `500`. `none` gives `None`.
///
/// # Errors
/// A message that states the valid values.
pub fn parse_rate(resource: Resource, text: &str) -> Result<Option<u64>, String> {
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(None);
    }
    let amount = match text.split_once('/') {
        None => Some(text),
        Some((amount, unit)) => matches!(unit.trim().to_lowercase().as_str(), "s" | "sec" | "second").then_some(amount),
    };
    let number = |amount: &str| {
        if resource.is_bytes() {
            amount.parse().ok().map(|Size(bytes)| bytes)
        } else {
            amount.parse().ok().map(|Count(count)| count)
        }
    };
    let range = resource.range();
    amount.and_then(number).filter(|rate| range.contains(rate)).map(Some).ok_or_else(|| {
        let (least, most) = (shown(resource, *range.start()), shown(resource, *range.end()));
        let example = if resource.is_bytes() { "10MiB/s" } else { "500/s" };
        format!("{text:?} is not a rate from {least} to {most}, such as {example}, or none")
    })
}

/// Reads a burst, such as `5s`.
///
/// # Errors
/// A message that states the valid values.
pub fn parse_burst(text: &str) -> Result<Duration, String> {
    let burst = text.parse().ok().map(|Span(burst)| burst).filter(|burst| *burst <= BURST_MAX);
    burst.ok_or_else(|| format!("{text:?} is not a time from 0 to {}, such as 5s", Span(BURST_MAX)))
}

fn shown(resource: Resource, per_second: u64) -> String {
    if resource.is_bytes() { format!("{}/s", Size(per_second)) } else { format!("{per_second}/s") }
}

/// Such as `write-rate 10 MiB/s, burst 1 s`, or `none`.
pub fn describe_rates(rates: &Rates) -> String {
    let limit = |resource: Resource| Some(format!("{} {}, ", resource.name(), shown(resource, rates.get(resource)?)));
    let limits: String = Resource::ALL.into_iter().filter_map(limit).collect();
    if limits.is_empty() { "none".into() } else { format!("{limits}burst {}", Span(rates.burst())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn parse(given: &[(&str, &str)]) -> Result<RateChange, String> {
        let given: BTreeMap<&str, String> = given.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        RateChange::parse(RATE_OPTIONS, |name| given.get(name))
    }

    #[test]
    fn rates_are_read_as_people_write_them() {
        for text in ["10MiB/s", "10 MiB / s", "10M", "10mi/sec", " 10485760 "] {
            assert_eq!(parse_rate(Resource::WriteBytes, text), Ok(Some(10 << 20)), "{text}");
        }
        assert_eq!(parse_rate(Resource::Changes, "500/s"), Ok(Some(500)));
        assert_eq!(parse_rate(Resource::Requests, "2k/s"), Ok(Some(2000)));
        assert_eq!(parse_rate(Resource::Changes, "None"), Ok(None));
    }

    #[test]
    fn a_bad_value_names_its_setting_and_an_example() {
        let bad = [
            ("write-rate", "10"),
            ("read-rate", "1MiB/min"),
            ("read-rate", "100Mbps"),
            ("request-rate", "0"),
            ("request-rate", "5MiB/s"),
            ("change-rate", ""),
            ("burst", "2h"),
            ("burst", "10MiB"),
        ];
        for (name, value) in bad {
            assert!(
                parse(&[(name, value)]).is_err_and(|why| why.starts_with(name) && why.contains("such as")),
                "{value}"
            );
        }
    }

    #[test]
    fn a_change_keeps_the_limits_that_it_does_not_name() {
        let first = parse(&[("write-rate", "1M"), ("read-rate", "2M"), ("burst", "5s")]).expect("valid");
        let second = parse(&[("read-rate", "none"), ("request-rate", "3"), ("change-rate", "4")]).expect("valid");
        let text = describe_rates(&second.after(first.after(Rates::default())));
        assert_eq!(text, "write-rate 1 MiB/s, request-rate 3/s, change-rate 4/s, burst 5 s");
        assert_eq!(Resource::ALL.map(Resource::name), RATE_OPTIONS[..4]);
    }
}

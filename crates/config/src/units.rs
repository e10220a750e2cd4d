//! The one grammar for sizes and the one for durations, in files, flags, mount options and plugin parameters.
//!
//! * A bare number is bytes or seconds.
//! * `K`, `Ki` and `KiB` are 1024 bytes and `KB` is 1000, as in coreutils, in either case.
//! * Values are written as a whole number and a unit, which every release reads.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Size units, largest first.
const SIZES: &[(&str, u64)] = &[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];
/// Time units in milliseconds, largest first.
const SPANS: &[(&str, u64)] = &[("h", 3_600_000), ("min", 60_000), ("s", 1000), ("ms", 1)];

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

/// A number of things, such as inodes. Unlike in a [`Size`], `k`, `M` and `G` are powers of 1000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count(pub u64);

/// A duration, in whole milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

/// How long to wait before an automatic step: a [`Span`], or "never".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay(pub Option<Duration>);

/// An error in parsing a size, a count or a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not {wanted}")]
pub struct UnitError {
    given: String,
    wanted: &'static str,
}

const SIZE_WANTED: &str = "a size: bytes, or a number with a unit (K, M, G, T or KiB, MiB, GiB, TiB for powers of 1024; \
                           KB, MB, GB, TB for powers of 1000), for instance \"64 MiB\"";
const COUNT_WANTED: &str =
    "a count: a whole number, or a number with k, M or G for powers of 1000, for instance \"1M\"";
const SPAN_WANTED: &str = "a duration in whole milliseconds: seconds, or numbers with units (ms, s, min, h, d), for \
                           instance \"250 ms\" or \"1h30m\"";
const DELAY_WANTED: &str = "\"never\" or a duration: seconds, or numbers with units (ms, s, min, h, d), for instance \
                            \"30 s\"";

/// Splits off the leading number and the unit after it. Also returns the rest.
pub(crate) fn term(text: &str) -> (&str, &str, &str) {
    fn take(text: &str, belongs: fn(char) -> bool) -> (&str, &str) {
        let (head, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
        (head, rest.trim_start())
    }
    let (number, rest) = take(text, |c| c.is_ascii_digit() || c == '.');
    let (unit, rest) = take(rest, char::is_alphabetic);
    (number, unit, rest)
}

pub(crate) fn unsigned(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('+').unwrap_or(text)
}

fn bytes(text: &str) -> Option<u64> {
    let (number, unit, "") = term(unsigned(text)) else { return None };
    let unit: bytesize::Unit = match unit {
        "" | "b" | "B" => return number.parse().ok(),
        // `bytesize` takes a single letter for a power of 1000.
        letter if letter.len() == 1 => format!("{letter}iB").parse().ok()?,
        unit => unit.parse().ok()?,
    };
    // `ByteSize` would saturate instead of failing.
    let factor = unit * 1u64;
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor);
    }
    let bytes = (number.parse::<f64>().ok()? * factor as f64).round();
    (bytes < u64::MAX as f64).then_some(bytes as u64)
}

fn count(text: &str) -> Option<u64> {
    let (number, unit, "") = term(unsigned(text)) else { return None };
    bytes(&format!("{number}{unit}B"))
}

fn duration(text: &str) -> Option<Duration> {
    // Term by term, because `humantime` reads "1 2s" as 12 s and can panic on a sum that overflows.
    let mut rest = unsigned(text);
    let mut sum = None::<Duration>;
    while !rest.is_empty() {
        let (number, unit, after) = term(rest);
        let part = match (number.parse(), unit) {
            (_, "") if sum.is_none() && after.is_empty() => humantime::parse_duration(&format!("{number}s")).ok()?,
            // "10M" could mean minutes or months.
            (_, "" | "M") => return None,
            (Ok(millis), "ms") => Duration::from_millis(millis),
            _ => humantime::parse_duration(&format!("{number}{}", unit.to_lowercase())).ok()?,
        };
        sum = Some(sum.unwrap_or_default().checked_add(part)?);
        rest = after;
    }
    sum.filter(|sum| sum.subsec_nanos().is_multiple_of(1_000_000) && u64::try_from(sum.as_millis()).is_ok())
}

impl Span {
    /// For a setting whose maximum is `years` times 365 days: reads that many years, or their months, as the maximum.
    /// The grammar's year includes a quarter of a leap day, so `1y` would exceed a limit of one year.
    #[must_use]
    pub fn fitted_to_years(self, years: u64) -> Self {
        let spellings = [format!("{years}y"), format!("{}months", 12 * years)];
        let is_maximum = spellings.iter().any(|text| duration(text) == Some(self.0));
        if is_maximum { Self(Duration::from_secs(years * 365 * 86_400)) } else { self }
    }

    /// The number of seconds, if it is whole and at most `most`.
    pub fn whole_seconds(self, most: u16) -> Option<u16> {
        u16::try_from(self.0.as_secs()).ok().filter(|seconds| *seconds <= most && self.0.subsec_nanos() == 0)
    }
}

/// Formats `value` in the largest unit that divides it.
fn show(value: u64, units: &[(&str, u64)], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let fits = |(_, factor): &&(&str, u64)| value.is_multiple_of(*factor) && (value > 0 || *factor == 1);
    let (unit, factor) = units.iter().find(fits).expect("the last unit divides everything");
    write!(f, "{} {unit}", value / factor)
}

impl FromStr for Size {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        bytes(text).map(Self).ok_or_else(|| UnitError { given: text.into(), wanted: SIZE_WANTED })
    }
}

impl FromStr for Count {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        count(text).map(Self).ok_or_else(|| UnitError { given: text.into(), wanted: COUNT_WANTED })
    }
}

impl FromStr for Span {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        duration(text).map(Self).ok_or_else(|| UnitError { given: text.into(), wanted: SPAN_WANTED })
    }
}

impl FromStr for Delay {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        if text.trim().eq_ignore_ascii_case("never") {
            return Ok(Self(None));
        }
        let delay = duration(text).ok_or_else(|| UnitError { given: text.into(), wanted: DELAY_WANTED })?;
        Ok(Self(Some(delay)))
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(delay) => Span(delay).fmt(f),
            None => f.write_str("never"),
        }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show(self.0, SIZES, f)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show(u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX), SPANS, f)
    }
}

/// A serde visitor for strings and whole numbers. Its error for another type shows the expected form.
struct UnitVisitor<T>(&'static str, std::marker::PhantomData<T>);

impl<T: FromStr<Err = UnitError>> de::Visitor<'_> for UnitVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}

macro_rules! written {
    ($name:ident, $wanted:ident) => {
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_any(UnitVisitor($wanted, std::marker::PhantomData))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    };
}

written!(Size, SIZE_WANTED);
written!(Span, SPAN_WANTED);
written!(Delay, DELAY_WANTED);

#[cfg(test)]
mod tests;

//! Writes sizes, durations and counts for people. Machine-readable output uses exact numbers.

use std::time::Duration;

/// A size in the largest binary unit that fits, to one decimal: `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    match bytes.max(1).ilog2() / 10 {
        0 => format!("{bytes} B"),
        power => format!("{:.1} {}", bytes as f64 / (1u64 << (10 * power)) as f64, UNITS[power as usize]),
    }
}

/// A duration in the largest unit of which it has at least two: `90 s`, `3 min`.
pub fn seconds(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// A time that was measured or waited, rounded: `250 ms`, `10 s`.
pub fn duration(duration: Duration) -> String {
    match duration.as_millis() {
        millis @ 0..2_000 if millis != 1_000 => format!("{millis} ms"),
        _ => seconds(duration.saturating_add(Duration::from_millis(500)).as_secs()),
    }
}

/// A number with a noun whose plural ends in "s": `1 mount`, `2 mounts`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_follows_the_magnitude() {
        assert_eq!(
            [0, 1023, 700 << 20, 3 << 29, u64::MAX].map(bytes),
            ["0 B", "1023 B", "700.0 MiB", "1.5 GiB", "16.0 EiB"]
        );
        assert_eq!([3, 200, 8000, 604_800].map(seconds), ["3 s", "3 min", "2 h", "7 days"]);
    }

    #[test]
    fn a_measured_time_has_no_fraction() {
        let measured = [250_300, 1_000_200, 10_001_613, 14_700_000].map(Duration::from_micros);
        assert_eq!(measured.map(duration), ["250 ms", "1 s", "10 s", "15 s"]);
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2].map(|number| count(number, "mount")), ["0 mounts", "1 mount", "2 mounts"]);
    }
}

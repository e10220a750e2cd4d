//! Rounds sizes and durations for people. Machine-readable output uses exact numbers.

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
}

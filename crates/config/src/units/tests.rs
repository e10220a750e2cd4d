//! The values of spellings: those of release 0.1.0, which must never change, and the newer ones.

use super::*;
use holdfast_types::prng::Prng;

/// The size units of release 0.1.0, in files and in mount options.
const RELEASED_SIZES: [(&str, u64); 9] = [
    ("", 1),
    ("B", 1),
    ("K", 1 << 10),
    ("KiB", 1 << 10),
    ("M", 1 << 20),
    ("MiB", 1 << 20),
    ("G", 1 << 30),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];
/// Its time units, in milliseconds.
const RELEASED_SPANS: [(&str, u64); 6] =
    [("", 1000), ("ms", 1), ("s", 1000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000)];

fn size(text: &str) -> Option<u64> {
    text.parse().ok().map(|Size(bytes)| bytes)
}

fn millis(text: &str) -> Option<u64> {
    text.parse().ok().map(|Span(span)| u64::try_from(span.as_millis()).expect("it fits"))
}

#[test]
fn released_spellings_keep_their_values() {
    for (text, bytes) in [
        ("0B", 0),
        ("4096", 4096),
        ("+4096", 4096),
        ("007K", 7 << 10),
        ("64M", 64 << 20),
        ("1G", 1 << 30),
        ("1Gi", 1 << 30),
        ("10GiB", 10 << 30),
        ("10 \t GiB", 10 << 30),
        ("2 TiB", 2 << 40),
        ("9007199254740993 B", (1 << 53) + 1),
        ("18446744073709551615 B", u64::MAX),
    ] {
        assert_eq!(size(text), Some(bytes), "{text}");
    }
    for (text, value) in [
        ("0 ms", 0),
        ("30", 30_000),
        ("+30", 30_000),
        ("250ms", 250),
        ("600s", 600_000),
        ("10m", 600_000),
        ("10 min", 600_000),
        ("168 h", 604_800_000),
        ("18446744073709551615 ms", u64::MAX),
    ] {
        assert_eq!(millis(text), Some(value), "{text}");
    }
}

#[test]
fn any_number_with_a_released_unit_is_exact_or_overflows() {
    let mut prng = Prng::new(30);
    for _ in 0..5000 {
        let number = prng.next_u64() >> prng.below(64);
        let gap = *prng.pick(&["", " ", "  "]);
        let (unit, factor) = *prng.pick(&RELEASED_SIZES);
        assert_eq!(size(&format!("{number}{gap}{unit}")), number.checked_mul(factor), "{number} {unit}");
        let (unit, factor) = *prng.pick(&RELEASED_SPANS);
        assert_eq!(millis(&format!("{number}{gap}{unit}")), number.checked_mul(factor), "{number} {unit}");
        assert_eq!(size(&Size(number).to_string()), Some(number));
        assert_eq!(millis(&Span(Duration::from_millis(number)).to_string()), Some(number));
    }
}

#[test]
fn random_text_is_refused_or_reads_back_as_it_is_shown() {
    let words = ["1", "0", "18446744073709551615", "1000", ".", " ", "+", "s", "ms", "m", "y", "G", "iB", "µ", "-"];
    let mut prng = Prng::new(7);
    let mut accepted = 0;
    for _ in 0..20_000 {
        let text: String = (0..prng.below(6)).map(|_| *prng.pick(&words)).collect();
        if let Ok(span) = text.parse::<Span>() {
            assert_eq!(span.to_string().parse(), Ok(span), "{text}");
            accepted += 1;
        }
        if let Ok(size) = text.parse::<Size>() {
            assert_eq!(size.to_string().parse(), Ok(size), "{text}");
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[test]
fn common_spellings_are_accepted() {
    for text in ["10G", "10g", "10Gi", "10gib", " 10 GiB ", "10737418240", "10.0G"] {
        assert_eq!(size(text), Some(10 << 30), "{text}");
    }
    let sizes = ["10 GB", "4.35gb", "1.5TiB", "1PiB", "1T"].map(size);
    assert_eq!(sizes, [10_000_000_000, 4_350_000_000, 3 << 39, 1 << 50, 1 << 40].map(Some));
    for text in ["1h30m", "1h 30min", "1.5h", "90 Minutes", "5400", "5400.0"] {
        assert_eq!(millis(text), Some(5_400_000), "{text}");
    }
    assert_eq!(["7d", "1w", "0.25"].map(millis), [604_800_000, 604_800_000, 250].map(Some));
}

#[test]
fn ambiguous_spellings_are_refused() {
    for text in ["", "G", "-1G", "1,5G", "1,024", "1 024", "1.5", "1.5B", "1.2.3G", "1e3", "16E", "16.5E", "1G1M", "1X"]
    {
        assert_eq!(size(text), None, "{text}");
    }
    for text in ["", "s", "-1", "10M", "1h30", "1 2s", "1,5h", "1:30", "1.5ms", "18446744073709551615s1000ms"] {
        assert_eq!(millis(text), None, "{text}");
    }
}

#[test]
fn counts_take_decimal_suffixes() {
    for (text, count) in [("7", 7), ("500k", 500_000), ("1M", 1_000_000), ("1.5 m", 1_500_000), ("1Mi", 1 << 20)] {
        assert_eq!(text.parse(), Ok(Count(count)), "{text}");
    }
    for text in ["", "M", "1.5", "-1", "1MB", "1B", "1,000", "99999999999G"] {
        assert!(text.parse::<Count>().is_err(), "{text}");
    }
}

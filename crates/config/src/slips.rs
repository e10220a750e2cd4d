//! Values that are valid, but probably not what their author meant, such as a size of `20` for 20 GiB.
//!
//! Each function takes a value as it was typed, and returns the rest of a sentence that begins with that value. A command
//! refuses such a value. In stored mount options and classes it only gets a warning, because their volumes must still mount.

use crate::units::{Size, term, unsigned};
use holdfast_types::readable;
use holdfast_types::size::{KIB, MIB};

/// The unit in which people think of a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usually {
    /// Such as the delay of a write.
    Milliseconds,
    /// Such as the life of a join token.
    Minutes,
    /// Such as the retention of deleted volumes.
    Days,
}

/// Doubts a size below one block, and one below 1 MiB that has no unit. `usual` is the unit to suggest.
pub fn size(text: &str, usual: &str) -> Option<String> {
    let Size(bytes) = text.parse().ok()?;
    let (number, unit, _) = term(unsigned(text));
    let plausible = if unit.is_empty() { MIB } else { 4 * KIB };
    let advice =
        if unit.is_empty() { format!("write a unit, such as {number}{usual}") } else { "write at least 4KiB".into() };
    (1..plausible).contains(&bytes).then(|| format!("means {}; {advice}", readable::count(bytes, "byte")))
}

/// Doubts a value such as `+10G`, which other tools add to the present one.
pub fn sign(text: &str) -> Option<String> {
    let amount = text.trim().strip_prefix('+')?;
    Some(format!("would not add {amount} to the present value; write the new value itself, without a sign"))
}

/// Doubts a rate such as `100Mb/s`, which on a network means bits.
pub fn rate(text: &str) -> Option<String> {
    let amount = text.split('/').next()?.trim();
    let Size(bytes) = amount.parse().ok()?;
    let prefix = term(unsigned(amount)).1.strip_suffix('b')?.to_uppercase().replace('I', "i");
    let Size(unit) = format!("1{prefix}B").parse().ok()?;
    let count = bytes as f64 / unit as f64;
    Some(format!("counts bytes; write {count}{prefix}B/s for that, or {}{prefix}B/s for as many bits", count / 8.0))
}

/// Doubts a bare number that looks like a count of the usual unit, and `6m` where six months are likely.
pub fn duration(text: &str, usually: Usually) -> Option<String> {
    let (number, unit, "") = term(unsigned(text)) else { return None };
    let (taken, meant, spelling) = match (usually, unit, number.parse::<f64>().ok()?.ceil() as u64) {
        (Usually::Milliseconds, "", 100..) => ("seconds", "milliseconds", "ms"),
        (Usually::Minutes, "", 1..60) => ("seconds", "minutes", "min"),
        (Usually::Days, "", 1..=365) => ("seconds", "days", "d"),
        (Usually::Days, "m", 1..=12) => ("minutes", "months", "months"),
        _ => return None,
    };
    let exact = if unit.is_empty() { "s" } else { "min" };
    Some(format!("counts {taken}; write {number}{exact} for that, or {number}{spelling} for {meant}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_size_without_a_unit_is_doubted() {
        assert_eq!(size("20", "GiB").unwrap(), "means 20 bytes; write a unit, such as 20GiB");
        assert!(["20480", "+1", "20B"].iter().all(|text| size(text, "GiB").is_some()));
        assert!(["20G", "64K", "1048576", "0", "none", ""].iter().all(|text| size(text, "GiB").is_none()));
    }

    #[test]
    fn a_rate_that_looks_like_bits_is_doubted() {
        assert_eq!(rate("100Mb/s").unwrap(), "counts bytes; write 100MB/s for that, or 12.5MB/s for as many bits");
        assert_eq!(rate("8 gib").unwrap(), "counts bytes; write 8GiB/s for that, or 1GiB/s for as many bits");
        assert!(["100MB/s", "100MiB/s", "100m", "500/s", "none"].iter().all(|text| rate(text).is_none()));
    }

    #[test]
    fn a_duration_is_doubted_by_its_usual_unit() {
        assert_eq!(duration("7", Usually::Days).unwrap(), "counts seconds; write 7s for that, or 7d for days");
        assert_eq!(
            duration("6m", Usually::Days).unwrap(),
            "counts minutes; write 6min for that, or 6months for months"
        );
        assert!(duration("10", Usually::Minutes).is_some() && duration("500", Usually::Milliseconds).is_some());
        assert!(["0", "7s", "7d", "86400", "6min", "1m30s"].iter().all(|text| duration(text, Usually::Days).is_none()));
        assert_eq!([duration("10m", Usually::Minutes), duration("5", Usually::Milliseconds)], [None, None]);
    }
}

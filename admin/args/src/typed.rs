//! Parsers of sizes, rates and durations that refuse a probable slip, such as `--size 20` for 20 GiB.
//!
//! They are the arguments' own parsers, so the console refuses the same values as the command line.

use holdfast_config::slips::{self, Usually};
use holdfast_config::{Size, Span, UnitError};
use std::str::FromStr;

/// Fails with a doubt of [`slips`]. The end of the message is for the owner of a script that used to work.
pub(crate) fn refuse(text: &str, doubt: Option<String>) -> Result<(), String> {
    doubt.map_or(Ok(()), |doubt| Err(format!("{} {doubt}. Before release 0.6.0, this was only a warning", text.trim())))
}

/// Refuses `+10G` for a setting that has a present value.
pub(crate) fn absolute(text: &str) -> Result<&str, String> {
    slips::sign(text).map_or(Ok(text), |doubt| Err(format!("{} {doubt}", text.trim())))
}

fn parse<T: FromStr<Err = UnitError>>(text: &str, doubt: Option<String>) -> Result<T, String> {
    refuse(text, doubt)?;
    text.parse().map_err(|error: UnitError| error.to_string())
}

/// A duration that people count in days.
pub(crate) fn days(text: &str) -> Result<Span, String> {
    parse(text, slips::duration(text, Usually::Days))
}

/// A duration that people count in minutes.
pub(crate) fn minutes(text: &str) -> Result<Span, String> {
    parse(text, slips::duration(text, Usually::Minutes))
}

/// A size that people count in MiB.
pub(crate) fn mebibytes(text: &str) -> Result<Size, String> {
    parse(absolute(text)?, slips::size(text, "MiB"))
}

//! The arguments of `holdfast top`.

use clap::Args;
use holdfast_config::{Span, UnitError};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

fn interval(text: &str) -> Result<Duration, String> {
    let Span(interval) = text.parse().map_err(|error: UnitError| error.to_string())?;
    let allowed = Duration::from_millis(100)..=Duration::from_hours(1);
    if allowed.contains(&interval) { Ok(interval) } else { Err("it must be between 100ms and 1h".into()) }
}

/// `holdfast top`
#[derive(Debug, Args)]
pub struct Top {
    /// The mount point, or a path in the mount.
    pub mount: PathBuf,
    /// The time that each report covers.
    #[arg(long, short, default_value = "1s", value_parser = interval, value_name = "DURATION")]
    pub interval: Duration,
    /// Exit after this many reports. Default: run until interrupted.
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<NonZeroU64>,
    /// The number of files to list, at most 255.
    #[arg(long, default_value_t = 10, value_name = "N")]
    pub files: u8,
    /// Print each report as one line of JSON.
    ///
    /// Counts cover the report's `seconds`. The other fields are `volume`, `requests`, `cache_hits`, `read_bytes`,
    /// `written_bytes`, `calls_waiting`, and the lists `waiting_for`, `operations` and `files`. `files` is null for a
    /// user who may not see them, and `disk_cache` for a mount that has none.
    #[arg(long)]
    pub json: bool,
}

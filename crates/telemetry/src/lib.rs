//! Logging to standard error, metrics and health checks over HTTP ([`http`], [`metrics`]), the slow-operation log
//! ([`slow`]), and traces ([`trace`]).
//!
//! `HOLDFAST_LOG` sets the log filter, in `tracing-subscriber` syntax (`info,holdfast_rpc=debug`).
//! `HOLDFAST_LOG_FORMAT=json` writes one JSON object per line instead of text.
//!
//! A *notice* is an event for the user who waits for this process to start. It is marked by an empty field:
//! `warn!(notice = tracing::field::Empty, ...)`.

pub mod build;
pub mod http;
pub mod meter;
pub mod metrics;
pub mod slow;
pub mod trace;

use std::fs::File;
use std::io::Write;
use std::sync::OnceLock;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::{MakeWriterExt, OptionalWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// The environment variable that sets the log filter.
pub const FILTER_VARIABLE: &str = "HOLDFAST_LOG";
/// The environment variable that sets the log format.
pub const FORMAT_VARIABLE: &str = "HOLDFAST_LOG_FORMAT";
/// Set by a parent that reads this process's standard output. The log lines of notices are then also written there.
pub const NOTICES_VARIABLE: &str = "HOLDFAST_NOTICES_TO_STDOUT";

/// The default filter: `info` for Holdfast, `warn` for its noisier dependencies.
const FILTER_DEFAULT: &str =
    "info,quinn=warn,quinn_proto=warn,quinn_udp=warn,rustls=warn,raft=warn,fjall=warn,lsm_tree=warn,slog=warn";

/// The file that also gets the log.
static LOG_FILE: OnceLock<File> = OnceLock::new();

/// An error in setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log filter is invalid.
    #[error("{FILTER_VARIABLE}={text:?} is not a log filter: {source}")]
    Filter {
        /// The variable's value.
        text: String,
        /// The parser's error.
        source: tracing_subscriber::filter::ParseError,
    },
    /// The log format is unknown.
    #[error("{FORMAT_VARIABLE}={0:?} is neither \"text\" nor \"json\"")]
    Format(String),
    /// Logging is already set up in this process.
    #[error("logging is already set up: {0}")]
    Twice(#[from] tracing_subscriber::util::TryInitError),
}

/// Log settings from the environment.
#[derive(Debug)]
struct Settings {
    filter: EnvFilter,
    json: bool,
}

impl Settings {
    fn new(filter: Option<&str>, format: Option<&str>) -> Result<Self, TelemetryError> {
        let text = filter.filter(|text| !text.is_empty()).unwrap_or(FILTER_DEFAULT);
        let filter =
            EnvFilter::builder().parse(text).map_err(|source| TelemetryError::Filter { text: text.into(), source })?;
        let json = match format {
            None | Some("" | "text") => false,
            Some("json") => true,
            Some(other) => return Err(TelemetryError::Format(other.into())),
        };
        Ok(Self { filter, json })
    }
}

/// Keeps each text event on one line, whatever names it contains. The formatter writes an event in one call.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        self.0.write_all(format!("{}\n", holdfast_types::escape::line(&text)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Sends this process's logs to standard error. `role` is logged once, to identify the process in merged logs.
/// Short-lived commands pass `None`.
///
/// # Errors
/// [`TelemetryError`] if an environment variable is invalid, or on a second call.
pub fn init(role: Option<&str>) -> Result<(), TelemetryError> {
    subscribe(Level::TRACE)?;
    if let Some(role) = role {
        log_start(role);
    }
    Ok(())
}

/// Like [`init`], but standard error gets only warnings and errors. The rest is lost until [`keep_log_in`].
///
/// # Errors
/// As [`init`].
pub fn init_quietly() -> Result<(), TelemetryError> {
    subscribe(Level::WARN)
}

/// Writes the whole log to a file too, from now on, and begins it with `role`. A second call changes nothing.
pub fn keep_log_in(file: File, role: &str) {
    if LOG_FILE.set(file).is_ok() {
        log_start(role);
    }
}

/// `shown`: the most detailed level that standard error gets.
fn subscribe(shown: Level) -> Result<(), TelemetryError> {
    let variable = |name| std::env::var(name).ok();
    let settings = Settings::new(variable(FILTER_VARIABLE).as_deref(), variable(FORMAT_VARIABLE).as_deref())?;
    let registry = tracing_subscriber::registry().with(settings.filter);
    let lines = tracing_subscriber::fmt::layer();
    let copies_notices = variable(NOTICES_VARIABLE).is_some();
    let is_copied = move |event: &tracing::Metadata<'_>| copies_notices && event.fields().field("notice").is_some();
    if settings.json {
        let notices = std::io::stdout.with_filter(is_copied);
        let log = std::io::stderr.with_max_level(shown).and(|| OptionalWriter::from(LOG_FILE.get()));
        registry.with(lines.with_writer(log.and(notices)).json()).try_init()?;
    } else {
        let file = || OptionalWriter::from(LOG_FILE.get().map(OneLine));
        let log = (|| OneLine(std::io::stderr())).with_max_level(shown).and(file);
        let notices = (|| OneLine(std::io::stdout())).with_filter(is_copied);
        registry.with(lines.with_writer(log.and(notices)).with_ansi(false)).try_init()?;
    }
    Ok(())
}

fn log_start(role: &str) {
    tracing::info!(role, version = build::VERSION, commit = build::commit(), process = std::process::id(), "starting");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_quote_the_invalid_value() {
        assert!(!Settings::new(None, None).expect("defaults").json);
        assert!(Settings::new(Some("debug,holdfast_rpc=trace"), Some("json")).expect("good").json);
        let error = Settings::new(Some("info,=,="), None).expect_err("no filter");
        assert!(error.to_string().contains("HOLDFAST_LOG=\"info,=,=\""), "{error}");
        let error = Settings::new(None, Some("yaml")).expect_err("no format");
        assert!(error.to_string().contains("\"yaml\""), "{error}");
    }

    #[test]
    fn a_name_cannot_forge_a_log_line_or_a_series() {
        let mut log = OneLine(Vec::new());
        log.write_all(b"INFO volume=a\nERROR \x1b[31m\n").expect("written");
        assert_eq!(log.0, b"INFO volume=a\\nERROR \\u{1b}[31m\n");
        let mut registry = metrics::Registry::default();
        let family = metrics::Family::<_, metrics::Counter>::default();
        registry.register("x", "Help", family.clone());
        family.get_or_create(&[("volume", String::from("a\"}\n\\"))]).inc();
        assert!(metrics::text(&registry).contains(r#"x_total{volume="a\"}\n\\"} 1"#));
    }

    #[test]
    fn logging_is_set_up_once() {
        init(Some("test")).expect("the first time");
        assert!(matches!(init(Some("test")), Err(TelemetryError::Twice(_))));
    }
}

//! Parses and validates TOML configuration files. Errors name the file, the line and the remedy.
//!
//! * An unknown key is an error that suggests a similar known key, or lists them all.
//! * Sizes and durations have one grammar each: [`Size`] and [`Span`].
//! * Relative paths are relative to the file's directory. The caller resolves them.

mod nearest;
pub mod slips;
mod units;

pub use nearest::nearest;
pub use units::{Count, Delay, Size, Span, UnitError};

use serde::de::DeserializeOwned;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The most bytes in a configuration file, or in a file of keys or certificates that it names.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// An error in loading a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The configuration file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file is not TOML, a key is unknown or missing, or a value has the wrong type.
    #[error("{path}:{line}: {reason}")]
    Parse {
        /// The configuration file.
        path: PathBuf,
        /// Line number, from 1.
        line: usize,
        /// The parser's message.
        reason: String,
    },
    /// A value is out of range, or conflicts with another value.
    #[error("{path}:{line}: {key}: {reason}")]
    Invalid {
        /// The configuration file.
        path: PathBuf,
        /// Line number, from 1. It is 1 if the file does not set the key.
        line: usize,
        /// The offending key.
        key: &'static str,
        /// The problem and the remedy.
        reason: String,
    },
}

/// A validation failure of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nonsense {
    /// The offending key.
    pub key: &'static str,
    /// The problem and the remedy.
    pub reason: String,
}

/// Fails validation for `key`.
///
/// # Errors
/// Always.
pub fn nonsense<T>(key: &'static str, reason: impl Into<String>) -> Result<T, Nonsense> {
    Err(Nonsense { key, reason: reason.into() })
}

/// Returns the port of `HOST:PORT`, or `None` if the address has another form.
pub fn port(address: &str) -> Option<u16> {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok())
}

/// A configuration that can validate itself.
pub trait Checked: DeserializeOwned {
    /// Checks each value, and the relations between values.
    ///
    /// # Errors
    /// [`Nonsense`] for the first invalid key.
    fn validate(&self) -> Result<(), Nonsense>;
}

/// Reads a text file that a user has named. It may be a pipe or a device.
///
/// # Errors
/// As [`std::fs::read_to_string`], and [`io::ErrorKind::FileTooLarge`] above 16 MiB.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let reason =
            format!("it is larger than the limit of {}; check that it is the right file", Size(FILE_BYTES_MAX));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    io::read_to_string(bytes.as_slice())
}

/// Reads and validates a file.
///
/// # Errors
/// [`ConfigError`], naming file, line, key and reason.
pub fn read<T: Checked>(path: &Path) -> Result<T, ConfigError> {
    let text = read_text(path).map_err(|source| ConfigError::Read { path: path.into(), source })?;
    parse(&text, path)
}

/// Parses and validates `text`. `path` is used only in errors.
///
/// # Errors
/// As [`read`].
pub fn parse<T: Checked>(text: &str, path: &Path) -> Result<T, ConfigError> {
    let config: T = parse_unchecked(text, path)?;
    config.validate().map_err(|Nonsense { key, reason }| {
        let line = line_of_key(text, key);
        ConfigError::Invalid { path: path.into(), line, key, reason }
    })?;
    Ok(config)
}

/// Like [`parse`], for a type that is validated elsewhere.
///
/// # Errors
/// [`ConfigError::Parse`]
pub fn parse_unchecked<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T, ConfigError> {
    toml::from_str(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start.min(text.len()));
        let line = 1 + text.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count();
        let mut reason = reason(error.message());
        if text.lines().nth(line - 1).is_some_and(|line| line.contains('\u{a0}')) {
            reason.push_str("; the line has a no-break space, which is not a space in TOML");
        }
        ConfigError::Parse { path: path.into(), line, reason }
    })
}

/// Rewords the parser's message for users. Suggests one known key if it is close.
fn reason(message: &str) -> String {
    let mut quoted = message.split('`').skip(1).step_by(2);
    match (message.starts_with("unknown field"), quoted.next()) {
        (true, Some(given)) => match nearest(given, quoted.clone()) {
            Some(known) => format!("unknown key {given:?}; did you mean {known:?}?"),
            None => format!("unknown key {given:?}; the keys here are: {}", quoted.collect::<Vec<_>>().join(", ")),
        },
        (false, Some(key)) if message.starts_with("missing field") => format!("the key {key:?} is missing"),
        _ if message.starts_with("invalid type: string") && (message.ends_with("u64") || message.ends_with("u32")) => {
            "expected a whole number without quotes".into()
        }
        _ => message.trim().replace('\n', "; "),
    }
}

/// Returns the number of the first line that sets `key` or starts its table.
fn line_of_key(text: &str, key: &str) -> usize {
    let sets = |line: &&str| {
        let line = line.trim_start().trim_start_matches('[');
        line.strip_prefix(key).is_some_and(|rest| rest.trim_start().starts_with(['=', ']', '.']))
    };
    1 + text.lines().position(|line| sets(&line)).unwrap_or(0)
}

#[cfg(test)]
mod tests;

//! Prints a command's result as text, or as one JSON value if `--json` is given.

use anyhow::Result;
use serde::Serialize;
use std::fmt::Display;
use std::io::Write;

/// The form of a command's standard output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Output {
    /// Whether `--json` is given.
    pub json: bool,
}

/// The result of an operation that the console runs too.
pub struct Done {
    /// What the command prints with `--json`.
    pub value: serde_json::Value,
    /// The same in words.
    pub text: String,
}

impl Output {
    /// Prints an operation's result.
    pub(crate) fn done(self, done: Done) -> Result<()> {
        self.print(&done.value, done.text)
    }

    /// Prints `value`, or else `text` and a newline. Empty text prints nothing.
    pub(crate) fn print(self, value: &impl Serialize, text: impl Display) -> Result<()> {
        let text = if self.json { serde_json::to_string_pretty(value)? } else { text.to_string() };
        if !text.is_empty() {
            write_line(&text)?;
        }
        Ok(())
    }
}

/// Prints a line. Returns false if the reader has gone, as `head` does.
pub fn write_line(text: &str) -> std::io::Result<bool> {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        result => result.map(|()| true),
    }
}

//! Paths as the servers' user and a shell see them.

use anyhow::{Result, bail};
use holdfast_args::DIRECTORY_DEFAULT;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Refuses a directory that the servers' user could not enter.
pub fn check_reachable(directory: &Path) -> Result<()> {
    let is_closed = |path: &&Path| path.metadata().is_ok_and(|found| found.uid() == 0 && found.mode() & 0o011 == 0);
    match directory.ancestors().find(is_closed) {
        Some(closed) => bail!("the user holdfast cannot enter {0}; run: chmod o+x {0}", quote(closed)),
        None => Ok(()),
    }
}

/// A subcommand of `holdfast host` as a line of shell, for the host with this directory.
pub fn host_command(directory: &Path, words: &str) -> String {
    if directory == Path::new(DIRECTORY_DEFAULT) {
        return format!("holdfast host {words}");
    }
    format!("holdfast host {words} --directory {}", quote(directory))
}

/// A path as one word of shell.
pub fn quote(path: &Path) -> String {
    holdfast_types::escape::quote(&path.to_string_lossy())
}

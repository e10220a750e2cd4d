//! Checks a cache's directory in a process of its own, for a plugin's mount.
//!
//! A process cannot exit while one of its threads hangs in a disk, and the plugin waits for the one that starts the mount.

use anyhow::{Context, Result, anyhow};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

/// Whether the directory can be used now, or why it is refused.
type Usability = Result<bool, String>;

/// Checks and creates the directory for a new mount on `point`. Returns whether it can be used now. Blocks briefly.
pub fn apart(directory: &Path, point: &Path) -> Result<bool> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["cache", "check", "--"]).args([directory, point]);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().context("cannot start the check of the disk cache")?;
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("it is piped")).read_line(&mut line)?;
    let verdict: Usability = serde_json::from_str(&line).unwrap_or(Ok(false));
    if verdict != Ok(false) {
        child.wait()?;
    }
    verdict.map_err(|reason| anyhow!(reason))
}

/// Runs in that process, and prints its verdict.
pub(super) fn run(directory: &Path, point: &Path) -> Result<()> {
    let verdict: Usability =
        holdfast_fuse_client::prepare_disk_cache(directory, point).map_err(|error| error.to_string());
    println!("{}", serde_json::to_string(&verdict)?);
    Ok(())
}

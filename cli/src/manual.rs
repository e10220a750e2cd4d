//! Man pages, shell completions and the command reference, generated from the definition of the command line.

use crate::args::definition;
use crate::helper::Helper;
use anyhow::{Context, Result};
use clap::CommandFactory;
use clap_complete::Shell;
use std::io::{ErrorKind, Write};
use std::path::Path;

/// Prints the completion script for `shell`.
pub fn print_completions(shell: Shell) -> Result<()> {
    // The generator panics on a write error, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition(), "holdfast", &mut script);
    print(&script).context("cannot write the completion script")
}

/// Prints the manual's command reference.
pub fn print_reference() -> Result<()> {
    print(crate::reference::page().as_bytes()).context("cannot write the command reference")
}

fn print(bytes: &[u8]) -> std::io::Result<()> {
    match std::io::stdout().write_all(bytes) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Writes a page for each subcommand into `directory/man1`, and the mount helper's page into `directory/man8`.
pub fn write_pages(directory: &Path) -> Result<()> {
    let write = || {
        let [commands, helpers] = ["man1", "man8"].map(|section| directory.join(section));
        std::fs::create_dir_all(&commands)?;
        std::fs::create_dir_all(&helpers)?;
        clap_mangen::generate_to(definition(), &commands)?;
        clap_mangen::Man::new(Helper::command()).section("8").generate_to(&helpers).map(drop)
    };
    write().with_context(|| format!("cannot write the man pages into {}", directory.display()))
}

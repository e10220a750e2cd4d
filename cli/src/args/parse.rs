//! Reads the program's arguments.

use super::definition::definition;
use super::{Cli, Command, guesses, slips};
use clap::{ArgMatches, FromArgMatches, Subcommand};
use holdfast_args::{Admin, AdminCommand};
use std::ffi::OsString;

/// Parses the arguments, and warns of probable slips in mount options. Exits after it has printed the help or a usage error.
pub fn parse(arguments: &[OsString]) -> Cli {
    let mut arguments = arguments.to_vec();
    // In `holdfast --cluster FILE status`, the option is one of `admin`.
    let first = arguments.get(1).map(|word| word.to_string_lossy()).unwrap_or_default();
    if matches!(first.split('=').next(), Some("--cluster" | "--json" | "--yes" | "-y")) {
        arguments.insert(1, "admin".into());
    }
    let root = definition();
    let matches = match root.clone().try_get_matches_from(&arguments) {
        Ok(matches) => matches,
        Err(error) => guesses::explain(error, root, &arguments).exit(),
    };
    let cli = read(&matches).unwrap_or_else(|error| error.exit());
    // A worker's supervisor had the same arguments.
    if let Command::Mount(mount) = &cli.command
        && !mount.worker
    {
        slips::warn_of_mount_options(&mount.options);
    }
    cli
}

/// Gives a short form, which `Cli` does not declare, the same value as its long form.
fn read(matches: &ArgMatches) -> Result<Cli, clap::Error> {
    let Some((_, short)) = matches.subcommand().filter(|(name, _)| !Command::has_subcommand(name)) else {
        return Cli::from_arg_matches(matches);
    };
    let admin = Admin {
        cluster: short.get_one("cluster").cloned(),
        json: short.get_flag("json"),
        yes: short.get_flag("yes"),
        command: AdminCommand::from_arg_matches(matches)?,
    };
    Ok(Cli {
        command: Command::Admin(admin),
        #[cfg(feature = "faults")]
        fault_plan: matches.get_one("fault_plan").cloned(),
    })
}

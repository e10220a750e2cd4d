//! Warns of arguments that are valid but probably a slip, such as `--size 20`. The command still uses them.

use clap::{ArgMatches, Command};
use holdfast_config::Size;
use holdfast_config::slips::{self, Usually};
use holdfast_types::escape;

/// Prints the warnings for the arguments of a command and of its subcommand.
pub fn warn(command: &Command, matches: &ArgMatches) {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        for text in matches.get_raw(id).into_iter().flatten().filter_map(|text| text.to_str()) {
            if let Some(doubt) = doubt(command.get_name(), id, text) {
                let name = argument.get_long().map_or_else(|| command.get_name().into(), |long| format!("--{long}"));
                print(&format!("{name} {text} {doubt}"));
            }
        }
    }
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        warn(command, matches);
    }
}

/// An argument's `id` is the name of its field, unless it declares another.
fn doubt(command: &str, id: &str, text: &str) -> Option<String> {
    match (command, id) {
        (_, "bytes" | "inodes") if text.parse() == Ok(Size(0)) => {
            Some("leaves the volume no room at all; for no limit, write none".into())
        }
        (_, "bytes") => slips::size(text, "GiB"),
        (_, "pack_size") => slips::size(text, "MiB"),
        (_, "write_rate" | "read_rate") => slips::rate(text),
        ("retention", "seconds") | (_, "lifetime") => slips::duration(text, Usually::Days),
        (_, "expires" | "out_after" | "abandon_after" | "max_lag") => slips::duration(text, Usually::Minutes),
        _ => None,
    }
}

/// Prints the warnings for lists of mount options.
pub fn warn_of_mount_options(lists: &[String]) {
    for option in holdfast_mounts::split_options(lists) {
        let doubt = match option.split_once('=') {
            Some(("cache" | "write_buffer", text)) => slips::size(text, "MiB"),
            Some(("writeback_delay" | "slow_operation", text)) => slips::duration(text, Usually::Milliseconds),
            _ => None,
        };
        if let Some(doubt) = doubt {
            print(&format!("{option} {doubt}"));
        }
    }
}

fn print(warning: &str) {
    eprintln!("holdfast: warning: {}", escape::line(warning));
}

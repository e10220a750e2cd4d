//! The whole command line: the declared commands, their short forms and examples, and the top help.

use super::{Cli, examples};
use clap::{Command, CommandFactory};

/// The commands that the top help shows first. Those that belong to `admin` also work without that word.
pub const DAILY: [&str; 10] =
    ["up", "status", "volume", "mount", "snapshot", "backup", "console", "top", "events", "sessions"];
/// The commands that it shows last, because a service manager usually runs them.
const SERVICES: [&str; 5] = ["metadata", "storage", "docker-plugin", "csi", "failover-controller"];

/// The definition from which parsing, help, completions, man pages and the reference all come.
pub fn definition() -> Command {
    let root = with_short_forms(Cli::command().mut_subcommands(|command| examples::attach(command, "holdfast")));
    let template = top_help(&root);
    root.help_template(template)
}

/// The first sentence of a command's help.
pub fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    about.split(". ").next().unwrap_or_default().trim_end_matches('.').to_owned()
}

/// Copies the daily commands of `admin` to the top, each with the options of `admin`.
fn with_short_forms(root: Command) -> Command {
    let admin = root.find_subcommand("admin").expect("`Cli` declares it");
    let daily = DAILY.iter().filter_map(|name| admin.find_subcommand(name));
    let short: Vec<Command> = daily.map(|command| command.clone().args(admin.get_arguments())).collect();
    root.subcommands(short)
}

/// A help template with the commands in sections, which clap has only for options.
fn top_help(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let shown: Vec<&str> = root.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name).collect();
    let others: Vec<&str> =
        shown.into_iter().filter(|name| !DAILY.contains(name) && !SERVICES.contains(name)).collect();
    let mut text = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in [("Daily commands", &DAILY[..]), ("Set-up and maintenance", &others), ("Services", &SERVICES)]
    {
        text += &format!("\n{header}{title}:{header:#}\n");
        let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            text += &format!("  {literal}{:width$}{literal:#}  {}\n", command.get_name(), summary(command));
        }
    }
    format!(
        "{text}\n{header}Options:{header:#}\n{{options}}\n\n\
         To try Holdfast on one machine, run `holdfast up`. To start a real cluster, run `holdfast host create`.\n\
         `holdfast help COMMAND` shows a command's options and examples."
    )
}

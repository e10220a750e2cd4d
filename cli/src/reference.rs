//! Renders the help of every command as the Markdown of `docs/reference/commands.md`.

use crate::args::{DAILY, definition, summary};
use clap::builder::PossibleValue;
use clap::{Arg, Command};

const INTRODUCTION: &str = "\
# Commands

This page has the same text as `holdfast help COMMAND`. To change it, edit the help in `cli/src/args` or
`admin/args`, and then run
`holdfast reference > docs/reference/commands.md`.

The options of a group, such as `--json` of `holdfast volume`, apply to each of its commands. A command exits with 0 on
success, 1 on failure and 2 for wrong arguments, unless its section says otherwise.

";

/// The whole page.
pub fn page() -> String {
    let root = definition();
    let mut commands: Vec<&Command> = visible(&root).collect();
    commands.sort_by_key(|command| DAILY.iter().position(|name| *name == command.get_name()).unwrap_or(DAILY.len()));
    let mut page = format!("{INTRODUCTION}{}", index("holdfast", commands.iter().copied()));
    for command in commands {
        section(&mut page, "holdfast", command);
    }
    format!("{}\n", page.trim_end())
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|below| !below.is_hide_set())
}

/// Whether a command is described under its short form instead.
fn is_long_form(parent: &str, command: &Command) -> bool {
    parent == "holdfast admin" && DAILY.contains(&command.get_name())
}

fn index<'a>(parent: &str, commands: impl Iterator<Item = &'a Command>) -> String {
    let row = |command: &Command| {
        let name = command.get_name();
        if is_long_form(parent, command) {
            return format!("| `{name}` | The same as [`holdfast {name}`](#holdfast-{name}) |\n");
        }
        format!("| [`{name}`](#{}-{name}) | {} |\n", parent.replace(' ', "-"), cell(&summary(command)))
    };
    table("| command | purpose |", &commands.map(row).collect::<String>())
}

/// Appends a command and all below it.
fn section(page: &mut String, parent: &str, command: &Command) {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let mut built = command.clone().bin_name(&path).disable_help_flag(true);
    let usage = built.render_usage();
    *page += &format!("{} {path}\n\n{}\n\n", "#".repeat(path.split(' ').count()), prose(&sentence(&about)));
    page.extend(command.get_visible_aliases().map(|alias| format!("Its other name is `{parent} {alias}`.\n\n")));
    *page += &format!("```text\n{usage}\n```\n\n{}", index(&path, visible(command)));
    let arguments: Vec<&Arg> = built.get_arguments().filter(|argument| !argument.is_hide_set()).collect();
    *page += &table("| argument | meaning |", &arguments.iter().copied().map(row).collect::<String>());
    page.extend(arguments.into_iter().filter_map(laid_out_help).map(|help| format!("```text\n{help}\n```\n\n")));
    // A group's examples are those of its commands.
    if let Some(examples) = command.get_after_help().filter(|_| !command.has_subcommands()) {
        let examples = examples.to_string();
        let lines: Vec<&str> = examples.lines().skip(1).map(str::trim).collect();
        *page += &format!("```sh\n{}\n```\n\n", lines.join("\n"));
    }
    for below in visible(command).filter(|below| !is_long_form(&path, below)) {
        section(page, &path, below);
    }
}

/// An argument's long help, if it has columns of its own and so cannot go into a cell.
fn laid_out_help(argument: &Arg) -> Option<String> {
    argument.get_long_help().map(ToString::to_string).filter(|help| help.contains("  "))
}

fn row(argument: &Arg) -> String {
    let mut names = vec![format!("`{argument}`")];
    names.extend(argument.get_long().and(argument.get_short()).map(|short| format!("`-{short}`")));
    names.extend(argument.get_visible_aliases().into_iter().flatten().map(|alias| format!("`--{alias}`")));
    let help = argument.get_long_help().filter(|_| laid_out_help(argument).is_none()).or(argument.get_help());
    let mut parts: Vec<String> = help.iter().map(ToString::to_string).collect();
    if argument.get_action().takes_values() {
        let value = |value: &PossibleValue| {
            let meaning = value.get_help().map(|help| format!(" ({help})")).unwrap_or_default();
            format!("`{}`{meaning}", value.get_name())
        };
        let values: Vec<String> = argument.get_possible_values().iter().map(value).collect();
        parts.extend((!values.is_empty()).then(|| format!("One of {}", values.join(", "))));
        let defaults = argument.get_default_values().iter().filter(|_| !argument.is_hide_default_value_set());
        parts.extend(defaults.map(|value| format!("Default: `{}`", value.display())));
    }
    parts.extend(argument.get_env().map(|name| format!("Environment variable: `{}`", name.display())));
    let meaning: Vec<String> = parts.iter().map(|part| sentence(part)).collect();
    format!("| {} | {} |\n", cell(&names.join(", ")), cell(&meaning.join(" ")))
}

fn table(head: &str, rows: &str) -> String {
    if rows.is_empty() { String::new() } else { format!("{head}\n| --- | --- |\n{rows}\n") }
}

/// Restores the full stop that clap removes from a help of one paragraph.
fn sentence(text: &str) -> String {
    if text.ends_with('.') || text.contains('\n') { text.into() } else { format!("{text}.") }
}

/// Escapes what Markdown would interpret outside backticks.
fn prose(text: &str) -> String {
    let escaped = |(at, part): (usize, &str)| {
        if at.is_multiple_of(2) { part.replace('<', "\\<").replace('*', "\\*") } else { part.into() }
    };
    text.split('`').enumerate().map(escaped).collect::<Vec<_>>().join("`")
}

fn cell(text: &str) -> String {
    prose(text).replace('|', "\\|").split_whitespace().collect::<Vec<_>>().join(" ")
}

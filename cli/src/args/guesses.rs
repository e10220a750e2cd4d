//! Adds the right command or option to the error for a wrong guess. By itself, clap finds only misspellings.
//!
//! A guess is never run in place of the real command, because `rm` or `restore` might then do more than was meant.

use super::examples;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use std::error::Error as _;
use std::ffi::OsString;
use std::num::{IntErrorKind, ParseIntError};

/// Words that people use for the same command or option.
const SYNONYMS: &[&[&str]] = &[
    &["list", "ls"],
    &["info", "status", "show", "get", "describe", "inspect", "health"],
    &["list", "status", "show", "info"],
    &["create", "add", "new", "make", "take", "set"],
    &["delete", "remove", "rm", "del", "destroy", "revoke", "clear"],
    &["limit", "grow", "expand", "extend", "shrink", "quota", "update"],
    &["verify", "fsck", "check"],
    &["console", "ui", "web", "dashboard"],
    &["events", "log", "logs", "history"],
    &["sessions", "mounts", "clients"],
    &["--bytes", "--capacity", "--quota", "--limit", "--max-size"],
    &["--inodes", "--files"],
    &["--replicas", "--copies", "--replication"],
    &["--json", "--format", "--output", "-o"],
    &["--yes", "--force", "-f"],
    &["--cluster", "--config", "-c"],
    &["--listen", "--port", "--address", "--bind"],
    &["--background", "--daemon", "--detach", "-d"],
    &["--last", "--tail", "-n"],
];

/// Tasks that a command of another shape does: the word before the guess, the guesses, and that command.
const DETOURS: &[(&str, &[&str], &str)] = &[
    ("holdfast", &["umount", "unmount"], "umount DIRECTORY"),
    ("holdfast", &["version"], "holdfast --version"),
    ("holdfast", &["list", "ls", "df", "du"], "holdfast volume list --usage"),
    ("holdfast", &["node", "nodes"], "holdfast admin storage list"),
    ("host", &["add"], "holdfast host join"),
    ("metadata", &["list", "ls", "status"], "holdfast status"),
    ("volume", &["set"], "holdfast volume limit"),
    ("volume", &["umount", "unmount"], "umount DIRECTORY"),
    ("volume", &["clone", "copy"], "holdfast volume create NEW --from VOLUME@NAME"),
    ("volume", &["restore"], "holdfast volume undelete"),
    ("volume", &["restore", "revert"], "holdfast volume rollback"),
    ("volume", &["restore"], "holdfast backup restore"),
    ("snapshot", &["clone"], "holdfast volume create NEW --from VOLUME@NAME"),
    ("snapshot", &["restore"], "holdfast snapshot extract"),
    ("snapshot", &["restore", "revert"], "holdfast volume rollback VOLUME@NAME"),
    ("backup", &["delete", "remove", "rm", "forget"], "holdfast backup prune URL ID"),
    ("restore", &["--to", "--target", "--name"], "--as"),
    ("extract", &["--target", "--output", "-o"], "--to"),
    ("mount", &["--read-only", "--readonly", "--ro", "-r"], "-o ro"),
];

/// A command, with the words that lead to it.
struct Place<'a> {
    path: String,
    command: &'a Command,
}

impl<'a> Place<'a> {
    fn top(root: &'a Command) -> Self {
        Self { path: root.get_name().into(), command: root }
    }

    fn child(&self, name: &str) -> Option<Self> {
        let command = self.command.find_subcommand(name).filter(|found| !found.is_hide_set() && name != "help")?;
        Some(Self { path: format!("{} {}", self.path, command.get_name()), command })
    }

    /// The child that has this name, its singular or a synonym.
    fn child_like(&self, word: &str) -> Option<Self> {
        let mut names = [word].into_iter().chain(synonyms(word)).chain(word.strip_suffix('s'));
        names.find_map(|name| self.child(name))
    }

    fn children(&self) -> impl Iterator<Item = Self> {
        self.command.get_subcommands().filter_map(|child| self.child(child.get_name()))
    }
}

/// Improves the error that parsing `arguments` has caused.
pub fn explain(mut error: Error, mut root: Command, arguments: &[OsString]) -> Error {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::ValueValidation => return explain_number(&error).unwrap_or(error),
        _ => return error,
    };
    let Some(guess) = error.get(context).map(ToString::to_string) else { return error };
    // This hands the common options down to each command.
    root.build();
    let before = arguments.iter().skip(1).filter_map(|word| word.to_str()).take_while(|word| *word != guess);
    let place = before.fold(Place::top(&root), |place, word| place.child(word).unwrap_or(place));
    let meant = meanings(&root, &place, &guess);
    let mut tips = Vec::new();
    if meant.is_empty() {
        if let Some(ContextValue::StyledStrs(own)) = error.remove(ContextKind::Suggested) {
            tips = own;
        }
        let example = examples::of(&place.path).next().filter(|_| place.path != root.get_name());
        tips.extend(example.map(|(_, line)| format!("an example is `{line}`").into()));
    } else {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        tips.push(format!("did you mean `{}`?", meant.join("` or `")).into());
    }
    if !tips.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

/// Replaces Rust's "invalid digit found in string".
fn explain_number(error: &Error) -> Option<Error> {
    let remedy = match error.source()?.downcast_ref::<ParseIntError>()?.kind() {
        IntErrorKind::PosOverflow => "the number is too large",
        IntErrorKind::Zero => "use a number above 0",
        _ => "use a whole number, in digits only",
    };
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let argument = error.get(ContextKind::InvalidArg)?;
    Some(Error::raw(error.kind(), format!("invalid value {value:?} for '{argument}': {remedy}\n")))
}

fn synonyms(word: &str) -> impl Iterator<Item = &str> {
    SYNONYMS.iter().filter(move |set| set.contains(&word)).flat_map(|set| set.iter().copied())
}

/// What a word may stand for that the command at `place` does not take.
fn meanings(root: &Command, place: &Place<'_>, guess: &str) -> Vec<String> {
    let name = place.command.get_name();
    let detours = DETOURS.iter().filter(|(parent, guesses, _)| *parent == name && guesses.contains(&guess));
    let detours: Vec<String> = detours.map(|(.., command)| (*command).into()).collect();
    if !detours.is_empty() {
        return detours;
    }
    if guess.starts_with('-') {
        let known = place.command.get_arguments().filter_map(|option| Some(format!("--{}", option.get_long()?)));
        return known.filter(|option| synonyms(guess).any(|synonym| synonym == option)).collect();
    }
    // `holdfast storage` runs a server, and `holdfast admin storage` has the commands about servers.
    let in_admin = || Place::top(root).child("admin")?.child(name)?.child_like(guess);
    if let Some(found) = place.child_like(guess).or_else(in_admin) {
        return vec![found.path];
    }
    if place.command.has_subcommands() { nearest_to_top(root, guess) } else { Vec::new() }
}

/// The commands of this name that take the fewest words.
fn nearest_to_top(root: &Command, name: &str) -> Vec<String> {
    let mut level = vec![Place::top(root)];
    loop {
        let found: Vec<String> = level.iter().filter_map(|place| Some(place.child_like(name)?.path)).collect();
        if !found.is_empty() || level.is_empty() {
            return found;
        }
        level = level.iter().flat_map(Place::children).collect();
    }
}

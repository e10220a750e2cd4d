//! Turns a form of the page into the `holdfast admin` command that it stands for. No I/O.
//!
//! * The command line's own parser reads the values, so both accept the same ones.
//! * A value is always one argument, and never an option, whatever it contains.

use anyhow::{Result, anyhow, ensure};
use clap::Subcommand;
use holdfast_admin::volume::{VolumeReport, limits_after};
use holdfast_args::{AdminCommand, LimitArguments};
use holdfast_types::escape;
use holdfast_wire::volume::Limits;
use std::collections::BTreeMap;
use std::error::Error;

/// What the console can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    CreateVolume,
    ResizeVolume,
    TakeSnapshot,
    CloneSnapshot,
    DeleteSnapshot,
    BackUp,
    DrainNode,
    UndrainNode,
}

impl Kind {
    /// Each with its name in `api/actions/NAME`.
    pub const ALL: [(&str, Self); 8] = [
        ("create-volume", Self::CreateVolume),
        ("resize-volume", Self::ResizeVolume),
        ("take-snapshot", Self::TakeSnapshot),
        ("clone-snapshot", Self::CloneSnapshot),
        ("delete-snapshot", Self::DeleteSnapshot),
        ("back-up", Self::BackUp),
        ("drain-node", Self::DrainNode),
        ("undrain-node", Self::UndrainNode),
    ];

    /// A command of this kind, for finding the roles that it needs.
    pub fn example(self) -> AdminCommand {
        let form = Form::parse("volume=v&snapshot=s&name=n&bytes=none&to=t&node=1");
        Action::new(self, &form).expect("the example has every field").command
    }
}

/// The fields of a request. A missing one is empty.
pub struct Form(BTreeMap<String, String>);

impl Form {
    /// Reads a query string.
    pub fn parse(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    /// A field that names something which exists. Its outer spaces are part of the name.
    fn exact(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// A field that a person has typed.
    fn typed(&self, key: &str) -> &str {
        self.exact(key).trim()
    }

    /// `--KEY=VALUE` for each of these fields that is filled in. None of them depends on case.
    fn options(&self, keys: &[&str]) -> Vec<String> {
        let given = keys.iter().filter(|key| !self.typed(key).is_empty());
        given.map(|key| format!("--{key}={}", self.typed(key).to_lowercase())).collect()
    }

    /// Whether the person has typed a name, as it is or as the page shows it.
    pub fn confirms(&self, name: &str) -> bool {
        let typed = self.typed("confirm");
        !typed.is_empty() && (typed == name.trim() || typed == escape::name(name))
    }
}

/// The name that a person must type before a destructive action, and why.
#[derive(Debug, PartialEq, Eq)]
pub struct Confirmation {
    pub name: String,
    pub consequence: &'static str,
}

impl Confirmation {
    /// The confirmation of new limits, if they may be below what the volume uses.
    pub fn of_limits(volume: &VolumeReport, given: LimitArguments) -> Option<Self> {
        let Limits { bytes, inodes } = limits_after(Limits::default(), given);
        let consequence = |limit: Option<u64>, used: Option<u64>| match (limit?, used) {
            (limit, Some(used)) if limit >= used => None,
            (_, Some(_)) => Some("This limit is below what the volume uses. Its data stays, but it cannot grow."),
            (_, None) => Some("The volume's usage is unknown. If this limit is below it, the volume cannot grow."),
        };
        let consequence = consequence(bytes, volume.bytes_used).or(consequence(inodes, volume.inodes_used))?;
        Some(Self { name: volume.name.clone(), consequence })
    }
}

/// One requested change.
#[derive(Debug)]
pub struct Action {
    /// What it is, for the list of actions.
    pub title: String,
    /// The volume on whose page it is listed.
    pub volume: Option<String>,
    pub command: AdminCommand,
    /// Set if it is destructive in any state of the cluster.
    pub confirmation: Option<Confirmation>,
}

impl Action {
    /// Fails if a field is missing or invalid.
    pub fn new(kind: Kind, form: &Form) -> Result<Self> {
        let volume = form.exact("volume");
        let snapshot = form.exact("snapshot");
        let name = form.typed("name");
        let node = form.typed("node");
        let of_volume =
            |title, volume: &str, command| Self { title, volume: Some(volume.into()), command, confirmation: None };
        let of_node = |title, command| Self { title, volume: None, command, confirmation: None };
        Ok(match kind {
            Kind::CreateVolume => {
                let command = parse("create", &form.options(&["bytes", "replicas", "pool"]), &[name])?;
                of_volume(format!("Create volume {name}"), name, AdminCommand::Volume(command))
            }
            Kind::ResizeVolume => {
                let limits = form.options(&["bytes", "inodes"]);
                ensure!(!limits.is_empty(), "give a size limit or an inode limit");
                of_volume(format!("Resize {volume}"), volume, AdminCommand::Volume(parse("limit", &limits, &[volume])?))
            }
            Kind::TakeSnapshot => {
                let command = parse("create", &[], &[volume, name])?;
                of_volume(format!("Take snapshot {volume}@{name}"), volume, AdminCommand::Snapshot(command))
            }
            Kind::CloneSnapshot => {
                let command = parse("create", &[format!("--from={volume}@{snapshot}")], &[name])?;
                of_volume(format!("Clone {volume}@{snapshot} as {name}"), volume, AdminCommand::Volume(command))
            }
            Kind::DeleteSnapshot => {
                let command = AdminCommand::Snapshot(parse("delete", &[], &[volume, snapshot])?);
                let consequence = "Deleting a snapshot cannot be undone.";
                let confirmation = Some(Confirmation { name: snapshot.into(), consequence });
                Self { confirmation, ..of_volume(format!("Delete snapshot {volume}@{snapshot}"), volume, command) }
            }
            Kind::BackUp => {
                let to = form.typed("to");
                ensure!(!to.is_empty(), "give a target's name, an absolute directory or s3://BUCKET/PREFIX");
                let command = parse("create", &[], &[volume, to])?;
                of_volume(format!("Back up {volume} to {to}"), volume, AdminCommand::Backup(command))
            }
            Kind::DrainNode => {
                let command = AdminCommand::Storage(parse("drain", &[], &[node])?);
                let consequence = "Draining moves all data off the node.";
                let confirmation = Some(Confirmation { name: format!("storage-{node}"), consequence });
                Self { confirmation, ..of_node(format!("Drain storage node {node}"), command) }
            }
            Kind::UndrainNode => {
                let command = AdminCommand::Storage(parse("drain", &["--undo".into()], &[node])?);
                of_node(format!("Put storage node {node} back into use"), command)
            }
        })
    }
}

fn parse<T: Subcommand>(verb: &str, options: &[String], operands: &[&str]) -> Result<T> {
    let options = options.iter().map(String::as_str);
    let words = ["admin", verb].into_iter().chain(options).chain(["--"]).chain(operands.iter().copied());
    let matches = T::augment_subcommands(clap::Command::new("admin")).try_get_matches_from(words);
    // The cause alone does not name a flag, which the page does not have.
    let cause =
        |error: clap::Error| anyhow!(error.source().map_or_else(|| error.kind().to_string(), ToString::to_string));
    matches.and_then(|matches| T::from_arg_matches(&matches)).map_err(cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_args::{Limit, VolumeCommand};
    use holdfast_config::Size;

    fn action(kind: Kind, query: &str) -> Result<Action> {
        Action::new(kind, &Form::parse(query))
    }

    #[test]
    fn values_are_read_as_on_the_command_line_and_never_as_options() {
        let command = action(Kind::CreateVolume, "name=+--from=a@b+&bytes=10+GiB&replicas=").expect("valid").command;
        let AdminCommand::Volume(VolumeCommand::Create(new)) = command else { panic!("{command:?}") };
        assert_eq!((new.name.as_str(), new.from, new.replicas), ("--from=a@b", None, None));
        assert_eq!(new.limits.bytes, Some(Limit(Some(Size(10 << 30)))));
        let error = |kind, query| action(kind, query).expect_err("invalid").to_string();
        assert!(error(Kind::CreateVolume, "name=a&bytes=1,5g").contains("1,5g"));
        assert!(error(Kind::CreateVolume, "name=a&replicas=0").contains("from 1 to"));
        assert!(error(Kind::ResizeVolume, "volume=a&bytes=+").contains("give a size limit"));
        assert!(error(Kind::DrainNode, "node=--undo").contains("invalid digit"));
    }

    #[test]
    fn a_destructive_action_needs_its_name() {
        let query = "volume=v&snapshot=s&name=n&bytes=1&to=t&node=3";
        let names = Kind::ALL.map(|(_, kind)| action(kind, query).expect("valid").confirmation.map(|asked| asked.name));
        assert_eq!(names.into_iter().flatten().collect::<Vec<_>>(), ["s", "storage-3"]);
        let confirms = |query, name| Form::parse(query).confirms(name);
        assert!(confirms("confirm=+db+", "db") && confirms(r"confirm=a\u{202e}", "a\u{202e}"));
        assert!(!confirms("confirm=DB", "db") && !confirms("confirm=d", "db") && !confirms("", ""));
    }

    #[test]
    fn a_limit_needs_the_name_unless_the_volume_is_known_to_fit() {
        let asked = |query, used| {
            let command = action(Kind::ResizeVolume, query).expect("valid").command;
            let AdminCommand::Volume(VolumeCommand::Limit { name, limits, .. }) = command else {
                panic!("{command:?}")
            };
            let volume = VolumeReport {
                id: 1,
                name,
                bytes_limit: None,
                inodes_limit: None,
                open: String::new(),
                open_wait_seconds: 0,
                bytes_used: used,
                inodes_used: used,
                sessions: None,
                family: None,
                replicas: None,
                pool: None,
                groups: 1,
                rates: None,
            };
            Confirmation::of_limits(&volume, limits).map_or("", |asked| asked.consequence)
        };
        assert_eq!(asked("volume=v&bytes=1KiB&inodes=1024", Some(1024)), "");
        assert_eq!(asked("volume=v&bytes=none", None), "");
        assert!(asked("volume=v&bytes=1KiB", Some(1025)).starts_with("This limit is below"));
        assert!(asked("volume=v&bytes=1MiB&inodes=1024", Some(1025)).starts_with("This limit is below"));
        assert!(asked("volume=v&bytes=1TiB", None).contains("usage is unknown"));
    }
}

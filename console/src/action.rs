//! Turns a form of the page into the `holdfast admin` command that it stands for. No I/O.
//!
//! * The command line's own parser reads the values, so both accept the same ones.
//! * A value is always one argument, and never an option, whatever it contains.
//! * No form has a field for a key file or an S3 server. Those come from a target or from the console's environment.

use crate::jobs::Subject;
use anyhow::{Result, anyhow, ensure};
use clap::Subcommand;
use holdfast_admin::volume::{VolumeReport, limits_after};
use holdfast_args::{AdminCommand, LimitArguments, ScheduleArguments};
use holdfast_backup::directory_of;
use holdfast_types::escape;
use holdfast_wire::rules_change::RulesChange;
use holdfast_wire::schedule::{Rules, Schedule};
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
    SetSchedule,
    BackUp,
    RestoreBackup,
    AcceptBackup,
    AcceptStandby,
    PromoteStandby,
    DrainNode,
    UndrainNode,
}

impl Kind {
    /// Each with its name in `api/actions/NAME`.
    pub const ALL: [(&str, Self); 13] = [
        ("create-volume", Self::CreateVolume),
        ("resize-volume", Self::ResizeVolume),
        ("take-snapshot", Self::TakeSnapshot),
        ("clone-snapshot", Self::CloneSnapshot),
        ("delete-snapshot", Self::DeleteSnapshot),
        ("set-schedule", Self::SetSchedule),
        ("back-up", Self::BackUp),
        ("restore-backup", Self::RestoreBackup),
        ("accept-backup", Self::AcceptBackup),
        ("accept-standby", Self::AcceptStandby),
        ("promote-standby", Self::PromoteStandby),
        ("drain-node", Self::DrainNode),
        ("undrain-node", Self::UndrainNode),
    ];

    /// A command of this kind, for finding the roles that it needs.
    pub fn example(self) -> AdminCommand {
        let form = Form::parse("volume=v&snapshot=s&name=n&bytes=none&to=t&node=1&backups=daily%3D1");
        Action::new(self, &form).expect("the example has every field").command
    }
}

/// The fields of a request. A missing one is empty.
#[derive(Clone)]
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

    /// `--KEY=RULES` if the form has this field. The field shows all rules, so it replaces them, and an empty one removes
    /// them. A time zone depends on case.
    fn rules(&self, key: &str) -> Option<String> {
        let rules = self.0.get(key)?.trim();
        let is_none = rules.is_empty() || rules.eq_ignore_ascii_case("none");
        Some(if is_none { format!("--{key}=none") } else { format!("--{key}=none,{rules}") })
    }

    /// The ids of the held backups that the page showed, joined by commas. A decision covers no others.
    pub fn seen(&self) -> &str {
        self.exact("seen")
    }

    /// The name of the volume on whose page the action was chosen.
    pub fn volume(&self) -> &str {
        self.exact("volume")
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
    pub consequence: String,
}

impl Confirmation {
    pub fn new(name: &str, consequence: &str) -> Self {
        Self { name: name.into(), consequence: consequence.into() }
    }

    /// The confirmation of new limits, if they may be below what the volume uses.
    pub fn of_limits(volume: &VolumeReport, given: LimitArguments) -> Option<Self> {
        let Limits { bytes, inodes } = limits_after(Limits::default(), given);
        let consequence = |limit: Option<u64>, used: Option<u64>| match (limit?, used) {
            (limit, Some(used)) if limit >= used => None,
            (_, Some(_)) => Some("This limit is below what the volume uses. Its data stays, but it cannot grow."),
            (_, None) => Some("The volume's usage is unknown. If this limit is below it, the volume cannot grow."),
        };
        let consequence = consequence(bytes, volume.bytes_used).or(consequence(inodes, volume.inodes_used))?;
        Some(Self::new(&volume.name, consequence))
    }

    /// The confirmation of a schedule that gets other rules or another target. Even a volume without a schedule needs
    /// it, because the rules also prune what an earlier schedule has left, and only the target knows of those backups.
    pub fn of_schedule(volume: &str, old: &Schedule, given: &ScheduleArguments) -> Option<Self> {
        let (old_backups, old_target) = old.backups.as_ref().map(|(rules, target)| (rules, target)).unzip();
        let is_new = |old: Option<&Rules>, given: &Option<RulesChange>| {
            let new = given.as_ref().and_then(|change| change.after(old).ok().flatten());
            new.is_some_and(|new| old != Some(&new))
        };
        let may_prune = is_new(old.snapshots.as_ref(), &given.snapshots)
            || is_new(old_backups, &given.backups)
            || given.to.as_ref().is_some_and(|to| old_target != Some(to));
        let consequence = "The cluster deletes the scheduled snapshots and backups that the new rules do not keep, \
                           also those of an earlier schedule.";
        may_prune.then(|| Self::new(volume, consequence))
    }
}

/// One requested change.
#[derive(Debug)]
pub struct Action {
    pub subject: Subject,
    /// A target's name stands in place of a repository's URL.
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
        let of_volume = |title, volume: &str, command| Self::plain(title, Some(volume), command);
        let of_node = |title, command| Self::plain(title, None, command);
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
                let confirmation = Some(Confirmation::new(snapshot, "Deleting a snapshot cannot be undone."));
                Self { confirmation, ..of_volume(format!("Delete snapshot {volume}@{snapshot}"), volume, command) }
            }
            Kind::BackUp => {
                let to = form.typed("to");
                ensure!(!to.is_empty(), "give a target's name, an absolute directory or s3://BUCKET/PREFIX");
                if to.contains("://") {
                    // Every page shows the title, so a URL with a password must fail before it becomes one.
                    directory_of(to)?;
                }
                let command = parse("create", &[], &[volume, to])?;
                of_volume(format!("Back up {volume} to {to}"), volume, AdminCommand::Backup(command))
            }
            Kind::SetSchedule => Self::set_schedule(form)?,
            Kind::RestoreBackup => Self::restore(form)?,
            Kind::AcceptBackup => {
                ensure!(!volume.is_empty(), "give the name of the volume");
                let id = form.exact("volume_id");
                let command = parse("accept", &[], &[form.exact("target"), id])?;
                let confirmation = Some(Confirmation::new(volume, "The held backups may then be pruned."));
                let title = format!("Release the held backups of {volume} (id {id})");
                Self { confirmation, ..of_volume(title, volume, AdminCommand::Backup(command)) }
            }
            Kind::AcceptStandby => {
                let command = AdminCommand::Standby(parse("accept", &[], &[volume])?);
                let confirmation = Some(Confirmation::new(volume, "The standby gives up its present files."));
                Self { confirmation, ..of_volume(format!("Let standby {volume} follow again"), volume, command) }
            }
            Kind::PromoteStandby => {
                let command = AdminCommand::Standby(parse("promote", &[], &[volume])?);
                of_volume(format!("Promote standby {volume}"), volume, command)
            }
            Kind::DrainNode => {
                let command = AdminCommand::Storage(parse("drain", &[], &[node])?);
                let consequence = "Draining moves all data off the node.";
                let confirmation = Some(Confirmation::new(&format!("storage-{node}"), consequence));
                Self { confirmation, ..of_node(format!("Drain storage node {node}"), command) }
            }
            Kind::UndrainNode => {
                let command = AdminCommand::Storage(parse("drain", &["--undo".into()], &[node])?);
                of_node(format!("Put storage node {node} back into use"), command)
            }
        })
    }

    fn plain(title: String, volume: Option<&str>, command: AdminCommand) -> Self {
        Self { subject: Subject { title, volume: volume.map(Into::into), restores: None }, command, confirmation: None }
    }

    fn set_schedule(form: &Form) -> Result<Self> {
        let volume = form.exact("volume");
        let mut options = Vec::from_iter(form.rules("snapshots"));
        let (backups, to) = (form.rules("backups"), form.exact("to"));
        if !to.is_empty() && backups.as_deref() != Some("--backups=none") {
            options.push(format!("--to={to}"));
        }
        options.extend(backups);
        ensure!(!options.is_empty(), "nothing is changed; edit the rules, or cancel");
        let command = AdminCommand::Schedule(parse("set", &options, &[volume])?);
        Ok(Self::plain(format!("Set the schedules of {volume}"), Some(volume), command))
    }

    fn restore(form: &Form) -> Result<Self> {
        let name = form.typed("name");
        let mut options = form.options(&["replicas", "pool"]);
        options.push(format!("--as={name}"));
        options.extend((!form.typed("salvage").is_empty()).then(|| "--salvage".into()));
        let command = AdminCommand::Backup(parse("restore", &options, &[form.exact("target"), form.exact("backup")])?);
        // The title has only the new name, because a second restore under that name would delete the first one's work.
        let mut action = Self::plain(format!("Restore a backup as {name}"), Some(form.exact("volume")), command);
        action.subject.restores = Some(name.into());
        Ok(action)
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
    use holdfast_args::{Limit, ScheduleCommand, VolumeCommand};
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
        assert!(error(Kind::ResizeVolume, "volume=a&bytes=20").contains("20GiB"));
        assert!(error(Kind::ResizeVolume, "volume=a&bytes=%2B5G").contains("without a sign"));
        assert!(error(Kind::SetSchedule, "volume=a&snapshots=1m%3D12").contains("1min"));
        assert!(error(Kind::CreateVolume, "name=a&replicas=0").contains("from 1 to"));
        assert!(error(Kind::ResizeVolume, "volume=a&bytes=+").contains("give a size limit"));
        assert!(error(Kind::DrainNode, "node=--undo").contains("invalid digit"));
    }

    fn schedule(query: &str) -> ScheduleArguments {
        let command = action(Kind::SetSchedule, query).expect("valid").command;
        let AdminCommand::Schedule(ScheduleCommand::Set { schedule, .. }) = command else { panic!("{command:?}") };
        schedule
    }

    #[test]
    fn a_schedule_changes_only_the_fields_that_are_sent() {
        let old: Rules = "yearly=1".parse().expect("valid");
        let given = |query| {
            let schedule = schedule(query);
            let text = |change: RulesChange| {
                change.after(Some(&old)).expect("valid").map_or("none".into(), |rules| rules.to_string())
            };
            [schedule.snapshots.map(text), schedule.backups.map(text), schedule.to].map(Option::unwrap_or_default)
        };
        assert_eq!(given("volume=v&snapshots=+hourly%3D2+"), ["hourly=2", "", ""]);
        assert_eq!(given("volume=v&snapshots=None&backups=&to=t"), ["none", "none", ""]);
        assert_eq!(given("volume=v&backups=0+2+*+*+*+Europe/Berlin%3D7&to=T"), ["", "0 2 * * * Europe/Berlin=7", "T"]);
        assert_eq!(given("volume=v&backups=daily%3D1"), ["", "daily=1", ""]);
        assert_eq!(given("volume=v&to=t"), ["", "", "t"]);
        assert!(action(Kind::SetSchedule, "volume=v").is_err());
    }

    #[test]
    fn a_schedule_needs_the_name_whenever_it_may_prune_more() {
        let daily = Schedule::parse(Some("daily=30"), Some("daily=30"), Some("t")).expect("valid");
        for (old, fields, is_asked) in [
            (&Schedule::default(), "snapshots=daily%3D1", true),
            (&Schedule::default(), "backups=daily%3D1&to=t", true),
            (&daily, "snapshots=daily%3D1", true),
            (&daily, "backups=daily%3D1", true),
            (&daily, "to=other", true),
            (&daily, "snapshots=daily%3D30&backups=daily%3D30&to=t", false),
            (&daily, "snapshots=&backups=&to=other", false),
        ] {
            let asked = Confirmation::of_schedule("v", old, &schedule(&format!("volume=v&{fields}")));
            assert_eq!(asked.is_some(), is_asked, "{fields}");
        }
    }

    #[test]
    fn a_destructive_action_needs_its_name() {
        let query = "volume=v&snapshot=s&name=n&bytes=1G&to=t&node=3&snapshots=";
        let names = Kind::ALL.map(|(_, kind)| action(kind, query).expect("valid").confirmation.map(|asked| asked.name));
        assert_eq!(names.into_iter().flatten().collect::<Vec<_>>(), ["s", "v", "v", "storage-3"]);
        assert!(action(Kind::AcceptBackup, "target=t&volume_id=1").is_err());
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
            Confirmation::of_limits(&volume, limits).map(|asked| asked.consequence).unwrap_or_default()
        };
        assert_eq!(asked("volume=v&bytes=4KiB&inodes=4096", Some(4096)), "");
        assert_eq!(asked("volume=v&bytes=none", None), "");
        assert!(asked("volume=v&bytes=4KiB", Some(4097)).starts_with("This limit is below"));
        assert!(asked("volume=v&bytes=1MiB&inodes=1024", Some(1025)).starts_with("This limit is below"));
        assert!(asked("volume=v&bytes=1TiB", None).contains("usage is unknown"));
    }
}

//! `holdfast admin schedule`: sets and lists schedules and their backup targets.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, print_table};
use crate::output::{Done, Output};
use crate::target_definition::{self, Need};
use crate::{names, own_mount};
use anyhow::{Result, bail, ensure};
use holdfast_args::{ScheduleArguments, ScheduleCommand, TargetCommand};
use holdfast_client::{Cluster, RequestError, Schedules};
use holdfast_types::{VolumeId, escape, readable};
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::rules_change::RulesChange;
use holdfast_wire::schedule::{Rules, Schedule, TARGET_DEFAULT};
use holdfast_wire::scheduler::{Target, Task, TaskStatus};
use holdfast_wire::volume::{Labels, VolumeFacts};
use serde::Serialize;
use serde_json::json;

/// A task of a volume in JSON, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub struct TaskReport {
    /// Empty for a task of a target.
    volume: String,
    task: Task,
    rules: String,
    target: Option<String>,
    /// `waiting`, `running`, `overdue` or `failed`.
    state: &'static str,
    last_success_at: Option<String>,
    /// `None` while it runs.
    next_in_seconds: Option<u64>,
    failures: u32,
    error: Option<String>,
}

impl TaskReport {
    /// Converts the leader's status of a task.
    pub fn new(status: TaskStatus) -> Self {
        let state = match (&status.error, status.overdue_ms, status.next_ms) {
            (Some(_), ..) => "failed",
            (None, Some(_), _) => "overdue",
            (None, None, None) => "running",
            (None, None, Some(_)) => "waiting",
        };
        Self {
            volume: status.name,
            task: status.task,
            rules: match status.task {
                Task::Verification => status.rules.trim_end_matches("=1").into(),
                Task::Snapshot | Task::Backup | Task::MetadataBackup | Task::Follow => status.rules,
            },
            target: status.target,
            state,
            last_success_at: status.last_success.map(date),
            next_in_seconds: status.next_ms.map(|ms| ms.div_ceil(1000)),
            failures: status.failures,
            error: status.error,
        }
    }

    /// The task and its settings in words.
    pub fn summary(&self) -> String {
        let to = self.target.as_ref().map(|target| format!(" to {}", escape::name(target))).unwrap_or_default();
        format!("{}s {}{to}", self.task, self.rules)
    }

    fn row(self) -> [String; 7] {
        let state = self.error.map_or_else(|| self.state.into(), |error| format!("{}: {error}", self.state));
        let next = self.next_in_seconds.map_or_else(|| "-".into(), readable::seconds);
        let target = self.target.unwrap_or_else(|| "-".into());
        let last = self.last_success_at.unwrap_or_else(|| "never".into());
        let volume = if self.task.is_targets() { "-".into() } else { self.volume };
        [volume, self.task.to_string(), self.rules, target, last, next, state]
    }
}

/// Runs a schedule subcommand.
pub async fn run(cluster: &Cluster, command: ScheduleCommand, output: Output) -> Result<()> {
    match command {
        ScheduleCommand::Set { volume, schedule } => {
            ensure!(
                schedule.is_given(),
                "nothing to set; give --snapshots or --backups, such as hourly=24,daily=7,weekly=4"
            );
            output.done(change(cluster, &volume, &schedule).await?)
        }
        ScheduleCommand::Clear { volume } => {
            let none = || Some(RulesChange::NONE);
            let cleared = ScheduleArguments { snapshots: none(), backups: none(), ..ScheduleArguments::default() };
            output.done(change(cluster, &volume, &cleared).await?)
        }
        ScheduleCommand::List { volume } => {
            let reports = match volume {
                Some(name) => of_volume(cluster, describe(cluster, &name).await?.record.id).await?,
                None => {
                    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
                    schedules
                        .list()
                        .await?
                        .into_iter()
                        .chain(schedules.of_targets().await?)
                        .map(TaskReport::new)
                        .collect()
                }
            };
            if output.json {
                return output.print(&reports, "");
            }
            let head = ["VOLUME", "TASK", "RULES", "TARGET", "LAST SUCCESS", "NEXT IN", "STATE"].map(str::to_owned);
            print_table(&std::iter::once(head).chain(reports.into_iter().map(TaskReport::row)).collect::<Vec<_>>())
        }
        ScheduleCommand::Metadata { rules, to, plain } => {
            set_task(cluster, to, Need::Backups { plain }, Task::MetadataBackup, &rules, output).await
        }
        ScheduleCommand::Verify { rules, target } => {
            set_task(cluster, target, Need::Reading, Task::Verification, &rules, output).await
        }
        ScheduleCommand::Target(command) => target(cluster, command, output).await,
    }
}

/// The tasks of a volume.
pub(crate) async fn of_volume(cluster: &Cluster, volume: VolumeId) -> Result<Vec<TaskReport>> {
    let tasks = Schedules::of(cluster, LEADER_TIMEOUT).of_volume(volume).await?;
    Ok(tasks.into_iter().map(TaskReport::new).collect())
}

/// Returns `before` with the given settings replaced. Defines a target that is given as a URL.
pub(crate) async fn after(cluster: &Cluster, before: Schedule, given: &ScheduleArguments) -> Result<Schedule> {
    let (old_rules, old_target) = before.backups.unzip();
    let changed = |given: &Option<RulesChange>, old: Option<Rules>| match given {
        Some(change) => change.after(old.as_ref()).map_err(anyhow::Error::msg),
        None => Ok(old),
    };
    let snapshots = changed(&given.snapshots, before.snapshots)?;
    let backups = changed(&given.backups, old_rules)?;
    ensure!(backups.is_some() || given.to.is_none(), "--to needs a schedule of backups, such as --backups daily=7");
    let name = given.to.clone().or(old_target).unwrap_or_else(|| TARGET_DEFAULT.into());
    if backups.is_some() && (given.backups.is_some() || given.to.is_some()) {
        target_definition::require(cluster, &name, Need::Backups { plain: given.plain }).await?;
    }
    Ok(Schedule { snapshots, backups: backups.map(|rules| (rules, name)) })
}

/// Changes the rules of a target's task.
async fn set_task(
    cluster: &Cluster,
    name: Option<String>,
    need: Need,
    task: Task,
    change: &RulesChange,
    output: Output,
) -> Result<()> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let mut present = schedules.of_targets().await?;
    present.retain(|status| status.task == task);
    let only = if let [only] = &present[..] { only.target.clone() } else { None };
    let name = &name.or(only).unwrap_or_else(|| TARGET_DEFAULT.into());
    let old = present.iter().find(|status| status.target.as_ref() == Some(name)).map(|status| status.rules.parse());
    let rules = old.transpose().and_then(|old| change.after(old.as_ref())).map_err(anyhow::Error::msg)?;
    if rules.is_some() {
        target_definition::require(cluster, name, need).await?;
    }
    schedules.set_target_task(name, task, rules.map(|rules| rules.to_string())).await?;
    let is_set = |status: &TaskStatus| status.task == task && status.target.as_ref() == Some(name);
    let tasks: Vec<TaskReport> =
        schedules.of_targets().await?.into_iter().filter(is_set).map(TaskReport::new).collect();
    let what = task.to_string().replace('_', " ");
    let rules = tasks.first().map_or("none", |task| &task.rules);
    output.print(&tasks, format!("target {} has {what}s {rules}", escape::name(name)))
}

/// A volume and its labels.
pub(crate) async fn describe(cluster: &Cluster, name: &str) -> Result<VolumeFacts> {
    match cluster.ask(Request::DescribeVolume { name: name.into() }, LEADER_TIMEOUT).await {
        Ok(facts) => Ok(facts),
        Err(RequestError::Refused(MetadataError::NoVolume { .. })) => bail!("{}", names::no_volume(name)),
        Err(error) => Err(error.into()),
    }
}

/// Replaces a volume's labels unless they have changed since `seen`. Either way, returns the volume as it is now.
pub(crate) async fn relabel(cluster: &Cluster, seen: &VolumeFacts, labels: Labels) -> Result<VolumeFacts> {
    let request = Request::LabelVolume { volume: seen.record.id, version: seen.labels_version, labels };
    Ok(cluster.ask(request, LEADER_TIMEOUT).await?)
}

/// A volume's present schedule.
pub async fn current(cluster: &Cluster, name: &str) -> Result<Schedule> {
    Ok(Schedule::of(&describe(cluster, name).await?.labels).unwrap_or_default())
}

/// Replaces the given settings of a volume's schedule. Defines a target that is given as a URL.
pub async fn change(cluster: &Cluster, name: &str, given: &ScheduleArguments) -> Result<Done> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let mut facts = describe(cluster, name).await?;
    if let Some(to) = &given.to {
        let url = schedules.targets().await?.remove(to).map(|target| target.url);
        if let Some(url) = url.or_else(|| to.contains('/').then(|| to.clone())) {
            own_mount::refuse(cluster, name, &url).await?;
        }
    }
    loop {
        let mut labels = facts.labels.clone();
        after(cluster, Schedule::of(&labels).unwrap_or_default(), given).await?.write(&mut labels);
        if labels == facts.labels {
            break;
        }
        facts = relabel(cluster, &facts, labels).await?;
    }
    let tasks = of_volume(cluster, facts.record.id).await?;
    let text = match tasks.iter().map(TaskReport::summary).collect::<Vec<_>>().join(", and ") {
        none if none.is_empty() => "no schedule; its snapshots and backups stay".into(),
        some => some,
    };
    Ok(Done { value: json!(tasks), text: format!("volume {} has {text}", escape::name(name)) })
}

async fn target(cluster: &Cluster, command: TargetCommand, output: Output) -> Result<()> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let report = |name: &str, target: &Target| {
        let mut value = json!(target);
        value["name"] = name.into();
        value
    };
    match command {
        TargetCommand::Set(given) => {
            let target = target_definition::define(cluster, &given, Need::Backups { plain: given.plain }).await?;
            let text = format!("target {} is {}", escape::name(&given.name), escape::name(&target.url));
            output.print(&report(&given.name, &target), text)
        }
        TargetCommand::Remove { name } => {
            let list = "`holdfast admin schedule target list`";
            ensure!(schedules.targets().await?.contains_key(&name), "there is no backup target {name:?}; see {list}");
            schedules.set_target(&name, None).await?;
            output.print(&json!({ "name": name, "removed": true }), format!("removed target {}", escape::name(&name)))
        }
        TargetCommand::List => {
            let targets = schedules.targets().await?;
            if output.json {
                return output
                    .print(&targets.iter().map(|(name, target)| report(name, target)).collect::<Vec<_>>(), "");
            }
            let row = |(name, target): (String, Target)| {
                [Some(name), Some(target.url), target.endpoint, target.key_file]
                    .map(|cell| cell.unwrap_or_else(|| "-".into()))
            };
            let head = ["NAME", "URL", "ENDPOINT", "KEY FILE"].map(str::to_owned);
            print_table(&std::iter::once(head).chain(targets.into_iter().map(row)).collect::<Vec<_>>())
        }
    }
}

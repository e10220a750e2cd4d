//! `holdfast admin standby`: creates, lists and promotes volumes that follow the backups of others.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, ask_map, ask_status_v2, print_table};
use crate::confirm::Prompt;
use crate::output::{Done, Output};
use crate::schedule::{describe, relabel};
use crate::target_definition::{self, Need};
use crate::{holds, lost, rivals};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{NewStandby, StandbyCommand};
use holdfast_backup::{Backup, BackupId, Relation, VolumeKey, course_of, keep_contents};
use holdfast_client::{Cluster, ClusterFile, RequestError, Schedules};
use holdfast_config::Span;
use holdfast_metadata_server::health::Code;
use holdfast_types::{escape, readable};
use holdfast_wire::health::Health;
use holdfast_wire::metadata::{MetadataError, create_volume};
use holdfast_wire::rival::{FORK_LABEL, NEWER_LABEL, Rival};
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::snapshot::split_name;
use holdfast_wire::standby::{Following, RELEASED_LABEL};
use holdfast_wire::volume::Labels;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;

const EVERY_SECONDS_DEFAULT: u64 = 10;
const LAG_SECONDS_MAX_DEFAULT: u64 = 3600;
/// The time between two looks of `standby wait`.
const POLL: Duration = Duration::from_millis(200);
/// How long the search for lost blocks waits for the storage nodes.
const DAMAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A standby in JSON, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub struct StandbyReport {
    volume: String,
    target: String,
    source: String,
    /// These three describe the last complete point.
    source_id: Option<String>,
    backup: Option<String>,
    taken_at: Option<String>,
    lag_seconds: u64,
    max_lag_seconds: u64,
    /// `starting`, `following`, `behind`, `held`, `failed` or `stopped`.
    state: &'static str,
    error: Option<String>,
}

impl StandbyReport {
    /// Converts the leader's status of a standby.
    pub fn new(status: &StandbyStatus) -> Self {
        let following = &status.standby.following;
        let point = status.point();
        let state = match point {
            _ if status.standby.is_stopped => "stopped",
            _ if status.held().is_some() => "held",
            _ if status.error().is_some() => "failed",
            None => "starting",
            Some(_) if status.is_behind() => "behind",
            Some(_) => "following",
        };
        Self {
            volume: status.name.clone(),
            target: following.target.clone(),
            source: following.source.clone(),
            source_id: point.map(|point| VolumeKey { cluster: point.source.0, id: point.source.1 }.to_string()),
            backup: point.map(|point| BackupId(point.backup).to_string()),
            taken_at: point.map(|point| date(point.taken)),
            lag_seconds: status.lag_ms / 1000,
            max_lag_seconds: following.lag_seconds_max,
            state,
            error: status.error().map(str::to_owned),
        }
    }

    /// Its line in the status.
    pub(crate) fn line(&self) -> String {
        format!("  {}  lag {}  {}", escape::name(&self.volume), readable::seconds(self.lag_seconds), self.state)
    }

    fn row(self) -> [String; 7] {
        let state = self.error.map_or_else(|| self.state.into(), |error| format!("{}: {error}", self.state));
        let [backup, taken] = [self.backup, self.taken_at].map(|cell| cell.unwrap_or_else(|| "-".into()));
        [self.volume, self.source, self.target, backup, taken, readable::seconds(self.lag_seconds), state]
    }
}

/// The value of `standby list --json`.
pub(crate) async fn list(cluster: &Cluster, timeout: Duration) -> Result<Vec<StandbyReport>> {
    let all = Schedules::of(cluster, timeout).standbys().await?;
    Ok(all.iter().filter(|status| !status.is_deleted).map(StandbyReport::new).collect())
}

/// Runs a standby subcommand.
pub async fn run(
    file: &ClusterFile,
    cluster: &Cluster,
    command: StandbyCommand,
    prompt: Prompt,
    output: Output,
) -> Result<()> {
    match command {
        StandbyCommand::Create(new) => match create(cluster, &new, prompt, output).await {
            Err(error) => Err(crate::mounted::explain(cluster, error, &format!("make {:?} a standby", new.name)).await),
            created => created,
        },
        StandbyCommand::List => {
            let reports = list(cluster, LEADER_TIMEOUT).await?;
            if output.json {
                return output.print(&reports, "");
            }
            let head = ["VOLUME", "SOURCE", "TARGET", "BACKUP", "TAKEN", "LAG", "STATE"].map(str::to_owned);
            print_table(&std::iter::once(head).chain(reports.into_iter().map(StandbyReport::row)).collect::<Vec<_>>())
        }
        StandbyCommand::Wait { name } => wait(file, cluster, &name, output).await,
        StandbyCommand::Accept { name } => output.done(accept(cluster, &name, prompt).await?),
        StandbyCommand::Promote { name } => {
            let confirm = |promotion: &Promotion| {
                print_warnings(&promotion.warnings);
                prompt.ask(&promotion.consequence)
            };
            output.done(promote(file, cluster, &name, confirm).await?)
        }
        StandbyCommand::Cancel { name } => cancel(cluster, &name, output).await,
    }
}

async fn find(cluster: &Cluster, name: &str) -> Result<Option<StandbyStatus>> {
    Ok(Schedules::of(cluster, LEADER_TIMEOUT).standby(describe(cluster, name).await?.record.id).await?)
}

/// The status of a volume that must be a standby.
pub async fn get(cluster: &Cluster, name: &str) -> Result<StandbyStatus> {
    find(cluster, name).await?.with_context(|| format!("{name:?} is not a standby; see `holdfast admin standby list`"))
}

/// The given settings, and otherwise the old ones.
fn settings(new: &NewStandby, old: Option<&Following>) -> Result<Following> {
    let seconds = |given: Option<Span>| given.map(|span| span.0.as_secs());
    let following = Following {
        target: new.from.clone(),
        source: new.source.as_ref().or(old.map(|old| &old.source)).unwrap_or(&new.name).clone(),
        every_seconds: seconds(new.every).or(old.map(|old| old.every_seconds)).unwrap_or(EVERY_SECONDS_DEFAULT),
        lag_seconds_max: seconds(new.max_lag).or(old.map(|old| old.lag_seconds_max)).unwrap_or(LAG_SECONDS_MAX_DEFAULT),
    };
    following.check().map_err(anyhow::Error::msg)?;
    Ok(following)
}

/// Creates an empty volume. Returns false if the name is taken.
async fn create_empty(cluster: &Cluster, new: &NewStandby) -> Result<bool> {
    let placement = holdfast_wire::pools::Placement { pool: new.pool.clone(), replicas: new.replicas };
    let request = create_volume(new.name.clone(), Default::default(), Default::default(), Labels::new(), &placement);
    match cluster.request(request, LEADER_TIMEOUT).await {
        Ok(_) => Ok(true),
        Err(RequestError::Refused(MetadataError::VolumeExists { .. })) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn create(cluster: &Cluster, new: &NewStandby, prompt: Prompt, output: Output) -> Result<()> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let name = &new.name;
    settings(new, None)?;
    target_definition::require(cluster, &new.from, Need::Reading).await?;
    let is_new = !new.replace && create_empty(cluster, new).await?;
    // First, because a promotion after this makes the request fail.
    let mut facts = describe(cluster, name).await?;
    let old = schedules.standby(facts.record.id).await?;
    if old.is_none() && !is_new {
        ensure!(new.replace, "a volume {name:?} exists. Choose another name, or pass --replace to make it the standby");
        prompt.ask(&format!(
            "This replaces the files of {name:?} with its source's. A snapshot keeps the present ones."
        ))?;
    }
    let mut following = settings(new, old.as_ref().map(|old| &old.standby.following))?;
    if let Some(old) = old.as_ref().filter(|_| new.replace)
        && changes_source(cluster, old, &mut following).await?
    {
        prompt.ask(&format!(
            "This replaces the files of {name:?} with those of {:?}. A snapshot keeps the present ones.",
            following.source
        ))?;
        // The point becomes the volume's own contents, which the new standby keeps as any others.
        keep_contents(cluster, old).await?;
        schedules.promote(old).await?;
        rivals::record(cluster, name, old.volume, NEWER_LABEL, None).await?;
        facts = describe(cluster, name).await?;
    }
    schedules.follow(facts.record.id, facts.labels_version, following).await?;
    rivals::record(cluster, name, facts.record.id, FORK_LABEL, None).await?;
    let status = get(cluster, name).await?;
    let kept = if is_new { None } else { keep_contents(cluster, &status).await?.map(|kept| kept.full_name()) };
    let report = StandbyReport::new(&status);
    let source = escape::name(&report.source);
    let target = escape::name(&report.target);
    let mut text = format!("volume {} is a standby of {source} at {target}", escape::name(name));
    if let Some(kept) = &kept {
        text += &format!("; the snapshot {} keeps its former files until you delete it", escape::name(kept));
    }
    let mut value = json!(report);
    value["kept_snapshot"] = json!(kept);
    output.print(&value, text)
}

/// Whether new settings would make a standby give up its point. If they name its source by id, they get its old words.
async fn changes_source(cluster: &Cluster, old: &StandbyStatus, new: &mut Following) -> Result<bool> {
    let present = &old.standby.following.source;
    if StandbyReport::new(old).source_id.as_ref() == Some(&new.source) {
        new.source.clone_from(present);
    }
    if old.point().is_none() || new.source == *present {
        return Ok(false);
    }
    if let Ok(listing) = rivals::list_target(cluster, &new.target).await {
        let fits =
            |backup: &Backup| backup.origin.volume == new.source || backup.origin.key().to_string() == new.source;
        ensure!(
            listing.backups.iter().any(|backup| fits(backup) && !backup.is_partial()),
            "there is no complete backup of {:?}, so {:?} keeps its source; see `holdfast backup list`",
            new.source,
            old.name
        );
    }
    Ok(true)
}

/// Waits for the end of a run that begins after now.
async fn wait(file: &ClusterFile, cluster: &Cluster, name: &str, output: Output) -> Result<()> {
    let mut before = None;
    let mut ends_left = 1;
    loop {
        let status = get(cluster, name).await?;
        let task = status.task.as_ref().with_context(|| format!("{name:?} is stopped; see `holdfast status`"))?;
        match before.replace((task.last_success, task.failures)) {
            None => ends_left += u32::from(task.next_ms.is_none()),
            Some((success, failures)) => {
                // A change of its target clears the last success.
                let has_succeeded = task.last_success.is_some() && task.last_success != success;
                ends_left -= u32::from(has_succeeded || task.failures > failures)
            }
        }
        if ends_left == 0 {
            if let Some(error) = status.error() {
                let advice = noted_rival(cluster, name).await?.filter(|_| status.held().is_none());
                let advice = advice.map(|rival| format!(". {}", rival.advice(name)));
                bail!("{name:?} cannot follow its source: {error}{}", advice.unwrap_or_default());
            }
            let point = status.point().with_context(|| format!("{name:?} holds no complete backup"))?;
            ensure!(!point.may_lack_data(), "{name:?} has not fetched its lost data again; see `holdfast status`");
            let backup = BackupId(point.backup);
            let taken = date(point.taken);
            let text = format!("standby {} holds backup {backup} from {taken}", escape::name(name));
            let mut value = json!(StandbyReport::new(&status));
            let mut warnings = Vec::new();
            warn_of_newer(file, cluster, &status, Occasion::Wait, &mut warnings).await.add_to(&mut value);
            print_warnings(&warnings);
            return output.print(&value, text);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Whether a standby's point has blocks that are damaged on every replica.
pub async fn is_damaged(cluster: &Cluster, status: &StandbyStatus) -> Result<bool> {
    let Some(point) = status.point() else { return Ok(false) };
    // First, because the search asks every storage node.
    let health: Health = ask_status_v2(cluster).await?.extensions.get()?.unwrap_or_default();
    if !health.findings.iter().any(|finding| Code::BlocksDamaged.matches(finding)) {
        return Ok(false);
    }
    // Both snapshots keep their names if the standby is undeleted under another.
    let inventory = &point.inventory.1;
    let volume = split_name(inventory).map_or("", |(volume, _)| volume);
    let snapshots = [inventory, &format!("{volume}@standby-{}", point.attempt)];
    let found = lost::find(cluster, &ask_map(cluster).await?, DAMAGE_TIMEOUT).await?;
    Ok(found.files.iter().any(|file| file.cause == lost::Cause::Damaged && snapshots.contains(&&file.volume)))
}

/// What the follower's last run has found.
async fn noted_rival(cluster: &Cluster, name: &str) -> Result<Option<Rival>> {
    Ok(Rival::of(&describe(cluster, name).await?.labels, NEWER_LABEL))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// The follower has just looked at its source.
    Wait,
    Promotion,
}

/// The most relevant of the newer backups that a command has warned of.
#[derive(Default)]
struct Warned {
    volume_id: Option<String>,
    /// `None` also if only the follower has seen it.
    backup: Option<BackupId>,
}

impl Warned {
    fn of(backup: &Backup) -> Self {
        Self { volume_id: Some(backup.origin.key().to_string()), backup: Some(backup.id) }
    }

    fn add_to(self, report: &mut Value) {
        report["newer_volume_id"] = json!(self.volume_id);
        report["newer_backup"] = json!(self.backup.map(|id| id.to_string()));
    }
}

fn print_warnings(warnings: &[String]) {
    for text in warnings {
        eprintln!("holdfast: warning: {}", escape::line(text));
    }
}

/// Adds warnings of the backups that are newer than a standby's point. It never fails, because a promotion must work
/// without the repository.
async fn warn_of_newer(
    file: &ClusterFile,
    cluster: &Cluster,
    status: &StandbyStatus,
    occasion: Occasion,
    warnings: &mut Vec<String>,
) -> Warned {
    let mut warn = |text: String| warnings.push(text);
    let name = &status.name;
    let target = &status.standby.following.target;
    let looked = async {
        let listing = rivals::list_target(cluster, target).await?;
        anyhow::Ok((course_of(file, cluster, status).await?, listing))
    };
    let (course, listing) = match looked.await {
        Ok(looked) => looked,
        Err(error) => {
            if occasion == Occasion::Promotion {
                warn(format!("cannot look for newer backups from here: {}", format_chain(&error)));
            }
            let Ok(Some(rival)) = noted_rival(cluster, name).await else { return Warned::default() };
            warn(format!("the follower has seen a newer backup than its source's. {}", rival.advice(name)));
            return Warned { volume_id: Some(rival.id), backup: None };
        }
    };
    let unapplied = course.unapplied(&listing).filter(|_| occasion == Occasion::Promotion);
    if let Some(backup) = unapplied {
        let taken = date(backup.origin.taken);
        warn(format!("the source has the newer backup {} from {taken}, which {name:?} lacks", backup.id));
    }
    let Some(newer) = course.newer(&listing, None) else { return unapplied.map(Warned::of).unwrap_or_default() };
    let words = rivals::words(&newer, "the source");
    if newer.relation < Relation::Fork {
        warn(words);
    } else {
        warn(format!("{words}. {}", rivals::of_newer(&newer, target).advice(name)));
    }
    Warned::of(unapplied.filter(|_| newer.relation < Relation::Heir).unwrap_or(&newer.backup))
}

/// Lets a held standby give up its point.
pub async fn accept(cluster: &Cluster, name: &str, prompt: Prompt) -> Result<Done> {
    let status = get(cluster, name).await?;
    let shown = escape::name(name);
    // The error is that of the last run. The current one may have reached a point that no operator has given up.
    let held = status.held().zip(status.point());
    let Some(((sides, _), point)) = held.filter(|((sides, _), point)| holds::keeps(sides, BackupId(point.backup)))
    else {
        let text = format!("standby {shown} is not held, so there is nothing to accept");
        return Ok(Done { value: json!({ "volume": name, "accepted": false }), text });
    };
    prompt.ask(&format!("This lets {name:?} give up its point: {sides}."))?;
    let attempt = point.attempt.to_string();
    let mut facts = describe(cluster, name).await?;
    while facts.labels.get(RELEASED_LABEL) != Some(&attempt) {
        let mut labels = facts.labels.clone();
        labels.insert(RELEASED_LABEL.into(), attempt.clone());
        facts = relabel(cluster, &facts, labels).await?;
    }
    let text = format!("standby {shown} gives up backup {}, and follows its source again", BackupId(point.backup));
    Ok(Done { value: json!({ "volume": name, "accepted": true }), text })
}

async fn cancel(cluster: &Cluster, name: &str, output: Output) -> Result<()> {
    if let Some(status) = find(cluster, name).await? {
        Schedules::of(cluster, LEADER_TIMEOUT).cancel(&status).await?;
    }
    let text = format!("volume {} is not a standby, or no longer one; it can be written", escape::name(name));
    output.print(&json!({ "volume": name }), text)
}

/// What the operator should know before a standby is promoted.
pub struct Promotion {
    /// What the standby lacks.
    pub warnings: Vec<String>,
    /// What the promotion does, as a sentence.
    pub consequence: String,
    newer: Warned,
}

impl Promotion {
    /// Looks for lost data and newer backups. `None` if the standby has no point.
    pub async fn of(file: &ClusterFile, cluster: &Cluster, status: &StandbyStatus) -> Option<Self> {
        let point = status.point()?;
        let name = &status.name;
        let mut warnings = Vec::new();
        if point.may_lack_data() || is_damaged(cluster, status).await.unwrap_or(false) {
            let shown = escape::name(name);
            warnings
                .push(format!("{shown} has not fetched its lost data again; `holdfast admin fsck` lists the files"));
        }
        let newer = warn_of_newer(file, cluster, status, Occasion::Promotion, &mut warnings).await;
        let taken = date(point.taken);
        let lag = readable::seconds(status.lag_ms / 1000);
        let consequence = format!("This makes {name:?} writable as its source was at {taken}, {lag} ago.");
        Some(Self { warnings, consequence, newer })
    }
}

/// Makes a standby an ordinary volume. If it has a point, `confirm` must agree first.
pub async fn promote(
    file: &ClusterFile,
    cluster: &Cluster,
    name: &str,
    confirm: impl FnOnce(&Promotion) -> Result<()>,
) -> Result<Done> {
    let mut point = None;
    let mut newer = Warned::default();
    let shown = escape::name(name);
    if let Some(status) = find(cluster, name).await? {
        if let Some(promotion) = Promotion::of(file, cluster, &status).await {
            confirm(&promotion)?;
            newer = promotion.newer;
            keep_contents(cluster, &status).await?;
        }
        point = Schedules::of(cluster, LEADER_TIMEOUT).promote(&status).await?;
        for label in [NEWER_LABEL, FORK_LABEL] {
            rivals::record(cluster, name, status.volume, label, None).await?;
        }
    }
    let (backup, taken) = point.map(|point| (BackupId(point.backup).to_string(), date(point.taken))).unzip();
    let text = match backup.as_ref().zip(taken.as_ref()) {
        Some((backup, taken)) => format!("promoted volume {shown} with backup {backup} from {taken}"),
        None => format!("volume {shown} is not a standby, or no longer one; it can be written"),
    };
    let mut value = json!({ "volume": name, "backup": backup, "taken_at": taken });
    newer.add_to(&mut value);
    Ok(Done { value, text })
}

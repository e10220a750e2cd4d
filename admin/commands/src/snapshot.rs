//! `holdfast snapshot`, and the volume commands that start from a snapshot: clones and rollbacks.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, print_table, volumes};
use crate::confirm::Prompt;
use crate::output::Output;
use crate::{copy, deleted, mounted, names};
use anyhow::{Result, anyhow, bail, ensure};
use holdfast_args::{SnapshotCommand, SnapshotName};
use holdfast_client::{Cluster, ClusterFile, RequestError, Snapshots};
use holdfast_types::{VolumeId, escape, readable};
use holdfast_wire::family::Held;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::scheduler::is_scheduled;
use holdfast_wire::snapshot::{FENCE_SILENT_LABEL, Membership, Snapshot, check_members, split_name};
use holdfast_wire::volume::{Labels, VolumeRecord};
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const LIST: &str = "`holdfast snapshot list`";
/// How long a listing waits for the surveys of space.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How many families are surveyed at once. Each survey asks every group.
const MEASURED_AT_ONCE: usize = 4;

/// A snapshot in JSON, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Serialize)]
pub struct SnapshotReport<'a> {
    id: u64,
    volume: &'a str,
    name: &'a str,
    created_at: String,
    bytes_used: u64,
    inodes_used: u64,
    /// What deleting it would free. `None`: not measured.
    bytes_exclusive: Option<u64>,
    scheduled: bool,
    volume_deleted: bool,
    /// The silent mounts whose unflushed writes it lacks.
    lacks_writes_of: Option<&'a str>,
    /// The id of the group that it was taken in.
    group: Option<&'a str>,
    /// The number of members that its group was taken with.
    group_size: Option<usize>,
    /// Another member of its group was deleted.
    group_incomplete: bool,
}

impl<'a> SnapshotReport<'a> {
    /// Leaves out what needs further requests: its exclusive space, and whether its volume or a member of its group is
    /// deleted.
    pub fn new(snapshot: &'a Snapshot) -> Self {
        Self {
            id: snapshot.id.0,
            volume: &snapshot.volume,
            name: &snapshot.name,
            created_at: date(snapshot.created),
            bytes_used: snapshot.bytes,
            inodes_used: snapshot.inodes,
            bytes_exclusive: None,
            scheduled: is_scheduled(snapshot),
            volume_deleted: false,
            lacks_writes_of: snapshot.lacks_writes_of(),
            group: snapshot.group().map(|group| group.id),
            group_size: snapshot.group().map(|group| group.size),
            group_incomplete: false,
        }
    }

    fn row(&self) -> [String; 7] {
        let notes = [(self.scheduled, "scheduled"), (self.volume_deleted, "volume deleted")];
        let notes = notes.into_iter().filter(|(holds, _)| *holds).map(|(_, note)| note.to_owned());
        let state = if self.group_incomplete { "incomplete " } else { "" };
        let notes = notes.chain(self.group_size.map(|size| format!("{state}group of {size}")));
        [
            self.volume.into(),
            self.name.into(),
            self.created_at.clone(),
            readable::bytes(self.bytes_used),
            self.inodes_used.to_string(),
            self.bytes_exclusive.map_or_else(|| "unknown".into(), readable::bytes),
            notes.chain(self.lacks_writes_of.map(lacking)).collect::<Vec<_>>().join(", "),
        ]
    }
}

fn lacking(mounts: &str) -> String {
    format!("lacks the unflushed writes of {mounts}")
}

fn created(snapshot: &Snapshot) -> String {
    let note = snapshot.lacks_writes_of().map(|mounts| format!("; it {}", lacking(&escape::name(mounts))));
    format!("created snapshot {}{}", escape::name(&snapshot.full_name()), note.unwrap_or_default())
}

/// Runs a snapshot subcommand.
pub async fn run(
    file: &ClusterFile,
    cluster: &Cluster,
    command: SnapshotCommand,
    prompt: Prompt,
    output: Output,
) -> Result<()> {
    match command {
        SnapshotCommand::Create { which, fence_silent } => {
            let snapshot = create(cluster, &which, fence_silent).await?;
            output.print(&SnapshotReport::new(&snapshot), created(&snapshot))
        }
        SnapshotCommand::CreateGroup { name, volumes, fence_silent } => {
            let members = create_group(cluster, &name, &volumes, fence_silent).await?;
            let text = members.iter().map(created).collect::<Vec<_>>().join("\n");
            output.print(&members.iter().map(SnapshotReport::new).collect::<Vec<_>>(), text)
        }
        SnapshotCommand::List { volume, quick } => list(cluster, volume.as_deref(), quick, output).await,
        SnapshotCommand::Extract { snapshot, what } => {
            let (volume, name) =
                split_name(&snapshot).ok_or_else(|| anyhow!("{snapshot:?} names no snapshot; write VOLUME@NAME"))?;
            copy::extract(file, &get(cluster, volume, name).await?, what, output).await
        }
        SnapshotCommand::Delete(which) => {
            let snapshot = delete(cluster, &which, prompt).await?;
            let text = format!(
                "deleted snapshot {}; the space that it alone held is freed in the background",
                escape::name(&snapshot.full_name())
            );
            output.print(
                &json!({ "id": snapshot.id, "volume": snapshot.volume, "name": snapshot.name, "deleted": true }),
                text,
            )
        }
    }
}

/// A snapshot that must exist.
pub(crate) async fn get(cluster: &Cluster, volume: &str, name: &str) -> Result<Snapshot> {
    let found = Snapshots::of(cluster, LEADER_TIMEOUT).find(volume, name).await?;
    found.ok_or_else(|| anyhow!("there is no snapshot {:?}; see {LIST}", format!("{volume}@{name}")))
}

/// Takes a snapshot.
pub async fn create(cluster: &Cluster, which: &SnapshotName, fence_silent: bool) -> Result<Snapshot> {
    let (volume, name) = which.split()?;
    let full = format!("{volume}@{name}");
    let known = volumes(cluster).await?;
    ensure!(
        which.name.is_some() || known.iter().all(|record| record.name != full),
        "{full:?} is a volume; give the snapshot's name as a second argument"
    );
    check_names(&known, volume, name)?;
    Snapshots::of(cluster, LEADER_TIMEOUT).create(volume, name, labels(fence_silent)).await.map_err(not_taken)
}

/// Takes a snapshot of each volume at one instant.
async fn create_group(cluster: &Cluster, name: &str, members: &[String], fence_silent: bool) -> Result<Vec<Snapshot>> {
    check_members(members).map_err(anyhow::Error::msg)?;
    let known = volumes(cluster).await?;
    members.iter().try_for_each(|volume| check_names(&known, volume, name))?;
    Snapshots::of(cluster, LEADER_TIMEOUT).create_group(members, name, labels(fence_silent)).await.map_err(not_taken)
}

/// Checks that a volume exists, and that no volume hides its snapshot `name`.
fn check_names(known: &[VolumeRecord], volume: &str, name: &str) -> Result<()> {
    let full = format!("{volume}@{name}");
    let is_shadowed = known.iter().any(|record| record.name == full);
    ensure!(!is_shadowed, "a volume has the name {full:?}, so that snapshot could not be mounted; choose another name");
    ensure!(known.iter().any(|record| record.name == volume), "{}", names::no_volume(volume));
    Ok(())
}

fn labels(fence_silent: bool) -> Labels {
    fence_silent.then(|| (FENCE_SILENT_LABEL.into(), String::new())).into_iter().collect()
}

/// Adds the remedy to an error from taking snapshots.
fn not_taken(error: RequestError) -> anyhow::Error {
    match error {
        RequestError::Refused(MetadataError::SnapshotExists { .. }) => {
            anyhow!("{error}; choose another name, or delete it first")
        }
        RequestError::Unavailable { .. } => anyhow!("{error}; {LIST} shows whether the snapshot was taken"),
        other => other.into(),
    }
}

/// Deletes a snapshot that is not mounted, and returns what it was.
pub async fn delete(cluster: &Cluster, which: &SnapshotName, prompt: Prompt) -> Result<Snapshot> {
    let (volume, name) = which.split()?;
    let snapshot = get(cluster, volume, name).await?;
    let full = snapshot.full_name();
    prompt.ask(&format!("This deletes snapshot {full:?} of {}. It cannot be undone.", date(snapshot.created)))?;
    if let Err(error) = Snapshots::of(cluster, LEADER_TIMEOUT).delete(snapshot.id).await {
        return Err(mounted::explain(cluster, error.into(), &format!("delete snapshot {full:?}")).await);
    }
    let now = Snapshots::of(cluster, LEADER_TIMEOUT).find(volume, name).await?;
    if now.is_some_and(|now| now.first_id() == snapshot.first_id()) {
        return Err(anyhow!(
            "the volume of snapshot {full:?} has just moved, so it was not deleted; run the command again"
        ));
    }
    Ok(snapshot)
}

/// Prints all snapshots, those of a volume name, or one.
pub(crate) async fn list(cluster: &Cluster, only: Option<&str>, quick: bool, output: Output) -> Result<()> {
    let known = volumes(cluster).await?;
    let source = known.iter().find(|record| Some(record.name.as_str()) == only).map(|record| record.id);
    let mut snapshots = Snapshots::of(cluster, LEADER_TIMEOUT).list(None).await?;
    let incomplete = incomplete_groups(&snapshots);
    snapshots.retain(|snapshot| only.is_none_or(|name| snapshot.volume == name) || Some(snapshot.source) == source);
    if let Some(name) = only.filter(|_| snapshots.is_empty() && source.is_none()) {
        let is_deleted = deleted::list(cluster).await?.iter().any(|volume| volume.name == name);
        match split_name(name) {
            _ if is_deleted => {}
            Some((volume, snapshot)) => snapshots.push(get(cluster, volume, snapshot).await?),
            None => bail!("there is no volume {name:?}, and no snapshot of one; see {LIST}"),
        }
    }
    let families = snapshots.iter().map(|snapshot| snapshot.family).filter(|_| !quick).collect();
    let held = measure(cluster, families).await;
    let in_use = known.iter().map(|record| record.id).collect::<BTreeSet<_>>();
    let reports = snapshots.iter().map(|snapshot| SnapshotReport {
        bytes_exclusive: held.get(&snapshot.family).map(|held| held.get(&snapshot.id).copied().unwrap_or(0)),
        volume_deleted: !in_use.contains(&snapshot.source),
        group_incomplete: snapshot.group().is_some_and(|group| incomplete.contains(group.id)),
        ..SnapshotReport::new(snapshot)
    });
    let reports: Vec<SnapshotReport<'_>> = reports.collect();
    if !quick && reports.iter().any(|report| report.bytes_exclusive.is_none()) {
        eprintln!("holdfast: the storage nodes have not reported all space in time; see `holdfast status`");
    }
    if output.json {
        return output.print(&reports, "");
    }
    let head = ["VOLUME", "NAME", "CREATED", "USED", "INODES", "EXCLUSIVE", "NOTE"].map(str::to_owned);
    print_table(&std::iter::once(head).chain(reports.iter().map(SnapshotReport::row)).collect::<Vec<_>>())
}

/// The ids of the groups that lack a member among all snapshots.
fn incomplete_groups(all: &[Snapshot]) -> BTreeSet<String> {
    let mut members = BTreeMap::<Membership<'_>, usize>::new();
    for group in all.iter().filter_map(Snapshot::group) {
        *members.entry(group).or_default() += 1;
    }
    members.into_iter().filter(|(group, count)| *count < group.size).map(|(group, _)| group.id.into()).collect()
}

/// The surveys of the families that finish in time.
async fn measure(cluster: &Cluster, mut families: BTreeSet<VolumeId>) -> BTreeMap<VolumeId, Held> {
    let started = Instant::now();
    let mut surveys = JoinSet::new();
    let mut done = BTreeMap::new();
    loop {
        let patience = MEASURE_TIMEOUT.saturating_sub(started.elapsed());
        if surveys.len() < MEASURED_AT_ONCE
            && !patience.is_zero()
            && let Some(family) = families.pop_first()
        {
            let cluster = cluster.clone();
            surveys.spawn(
                async move { (family, Snapshots::of(&cluster, LEADER_TIMEOUT).measure(family, patience).await) },
            );
            continue;
        }
        match surveys.join_next().await {
            Some(Ok((family, Ok(Some(held))))) => drop(done.insert(family, held)),
            Some(_) => {}
            None => return done,
        }
    }
}

/// Gives a volume the contents of one of its snapshots.
pub(crate) async fn roll_back(cluster: &Cluster, which: &SnapshotName, prompt: Prompt, output: Output) -> Result<()> {
    let (volume, name) = which.split()?;
    let snapshot = get(cluster, volume, name).await?;
    let full = snapshot.full_name();
    let taken = date(snapshot.created);
    let Some(volume) = names::of_volumes(cluster).await?.remove(&snapshot.source) else {
        bail!(
            "the volume of snapshot {full:?} was deleted; undelete it, or make a new one with `holdfast volume \
             create NEW --from VOLUME@NAME`"
        );
    };
    prompt.ask(&format!(
        "This returns volume {volume:?} to {taken}. All changes since are lost, except in later snapshots, which stay."
    ))?;
    if let Err(error) = Snapshots::of(cluster, LEADER_TIMEOUT).roll_back(&snapshot).await {
        return Err(mounted::explain(cluster, error.into(), &format!("roll back volume {volume:?}")).await);
    }
    let text =
        format!("rolled volume {} back to snapshot {} of {taken}", escape::name(&volume), escape::name(&snapshot.name));
    output
        .print(&json!({ "id": snapshot.source, "name": volume, "snapshot": snapshot.name, "rolled_back": true }), text)
}

//! The backups in the cluster's targets, by volume, as the page shows them.
//!
//! A volume is told from others by its key, never by its name: a deleted volume or one of another cluster may have had
//! the name of a live one.

use crate::shelf::{Contents, Known, Shelf, Stamp};
use anyhow::{Result, ensure};
use holdfast_admin::backup::VOLUME_NAME;
use holdfast_admin::clock::date;
use holdfast_admin::common::{LEADER_TIMEOUT, labelled_volumes};
use holdfast_admin::{authorize, holds, targets, volume_backup};
use holdfast_args::{AdminCommand, ScheduleCommand, TargetCommand};
use holdfast_backup::{Backup, HeldBackup, Listing, VolumeKey, staged_as};
use holdfast_client::{Cluster, Schedules};
use holdfast_types::ClusterId;
use holdfast_wire::credential::Role;
use holdfast_wire::scheduler::Task;
use holdfast_wire::volume::VolumeFacts;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// What a page asks for.
pub struct Query {
    /// The console's cluster.
    pub here: ClusterId,
    pub role: Role,
    /// Only the volumes that have or had this name, with each of their backups. `None`: a summary of all.
    pub name: Option<String>,
    /// See [`Stamp::actions`].
    pub actions: u64,
}

/// The answer to a page.
#[derive(Default, Serialize)]
pub struct Report {
    targets: Vec<TargetReport>,
    volumes: Vec<BackedUp>,
    /// The names that incomplete volumes are to get.
    unfinished: Vec<String>,
}

#[derive(Serialize)]
struct TargetReport {
    name: String,
    url: String,
    /// The age of the last listing.
    listed_seconds: Option<u64>,
    has_repository: bool,
    /// Why the latest listing failed.
    error: Option<String>,
    /// The backups that are damaged and cannot be listed.
    damaged: usize,
}

/// The backups of one volume in one target.
#[derive(Serialize)]
struct BackedUp {
    target: String,
    /// Its present name, or else that in its newest backup.
    name: String,
    /// What a restore offers as the new name.
    free_name: String,
    volume_id: String,
    /// `live`, `deleted` or `foreign`.
    state: &'static str,
    count: usize,
    newest_at: String,
    newest_bytes: u64,
    /// The ids of the held backups, and both sides of the break in words.
    held: Vec<String>,
    held_sides: Option<String>,
    /// As in `backup list --json`, newest first. Empty in a summary.
    backups: Vec<Value>,
}

/// Asks the leader for the targets and the volumes, and reports what the shelf knows of them.
pub async fn gather(cluster: &Cluster, shelf: &Shelf, query: Query) -> Result<Report> {
    // The leader would refuse, and record that as an event.
    let (_, roles) = authorize::needs(&AdminCommand::Schedule(ScheduleCommand::Target(TargetCommand::List)));
    ensure!(roles.has(query.role), "a credential with the role {} may not list backup targets", query.role.name());
    let tasks = async { anyhow::Ok(Schedules::of(cluster, LEADER_TIMEOUT).list().await?) };
    let (targets, volumes, tasks) = tokio::try_join!(targets::all(cluster), labelled_volumes(cluster), tasks)?;
    let live = live_names(query.here, &volumes);
    let unfinished = volumes.iter().filter_map(staged_as).map(str::to_owned).collect();
    // A restore under the name of an unfinished one would delete that one's work.
    let taken = live.values().copied().chain(volumes.iter().filter_map(staged_as)).collect();
    let mut report = Report { unfinished, ..Report::default() };
    shelf.keep_only(&targets);
    for (name, defined) in targets {
        let runs = tasks.iter().filter(|task| task.task == Task::Backup && task.target.as_ref() == Some(&name));
        let stamp = Stamp { last_run: runs.filter_map(|task| task.last_success).max(), actions: query.actions };
        let Known { contents, error } = shelf.read(&name, &defined, stamp);
        let contents = contents.as_deref();
        report.volumes.extend(contents.into_iter().flat_map(|one| by_volume(&name, one, &live, &taken, &query)));
        report.targets.push(TargetReport {
            name,
            url: defined.target.url,
            listed_seconds: contents.map(|contents| contents.listed.elapsed().as_secs()),
            has_repository: contents.is_some_and(|contents| contents.has_repository),
            error,
            damaged: contents.map_or(0, |Contents { listing, .. }| listing.unreadable.len() + listing.unmarked.len()),
        });
    }
    Ok(report)
}

/// Fails unless the page of `name` shows the backups of the volume `id`. The name is what the person has confirmed.
pub async fn check_name(cluster: &Cluster, here: ClusterId, listing: &Listing, id: &str, name: &str) -> Result<()> {
    let volumes = labelled_volumes(cluster).await?;
    let live = live_names(here, &volumes);
    let mut own = listing.backups.iter().filter(|backup| backup.origin.key().to_string() == id);
    ensure!(
        own.any(|backup| is_named(backup, &live, name)),
        "the target has no backup of a volume {name:?} with the id {id:?}, so nothing was decided"
    );
    Ok(())
}

fn live_names(here: ClusterId, volumes: &[VolumeFacts]) -> BTreeMap<VolumeKey, &str> {
    volumes
        .iter()
        .map(|facts| (VolumeKey { cluster: here, id: facts.first_id() }, facts.record.name.as_str()))
        .collect()
}

/// Whether a backup's volume has this name now, or had it then. A standby may name its source by its key.
fn is_named(backup: &Backup, live: &BTreeMap<VolumeKey, &str>, name: &str) -> bool {
    let key = backup.origin.key();
    backup.origin.volume == name || live.get(&key) == Some(&name) || key.to_string() == name
}

fn by_volume(
    target: &str,
    contents: &Contents,
    live: &BTreeMap<VolumeKey, &str>,
    taken: &BTreeSet<&str>,
    query: &Query,
) -> Vec<BackedUp> {
    let mut grouped = BTreeMap::<VolumeKey, Vec<&Backup>>::new();
    // A metadata backup is no volume's, and only `metadata restore` has a use for it.
    for backup in contents.listing.backups.iter().rev().filter(|backup| backup.origin.volume != VOLUME_NAME) {
        grouped.entry(backup.origin.key()).or_default().push(backup);
    }
    if let Some(name) = query.name.as_deref() {
        grouped.retain(|_, own| own.iter().any(|backup| is_named(backup, live, name)));
    }
    let report = |(key, own): (VolumeKey, Vec<&Backup>)| {
        let newest = own[0];
        let holds: Vec<HeldBackup> = contents.holds.iter().copied().filter(|hold| hold.volume == key).collect();
        let listed = |backup: &&Backup| {
            let mut value = volume_backup::report(backup);
            value["held"] = json!(holds.iter().any(|hold| hold.kept.backup == backup.id));
            value
        };
        let name = live.get(&key).copied().unwrap_or(&newest.origin.volume);
        BackedUp {
            target: target.into(),
            name: name.into(),
            free_name: free_name(name, taken),
            volume_id: key.to_string(),
            state: match (live.contains_key(&key), key.cluster == query.here) {
                (true, _) => "live",
                (false, true) => "deleted",
                (false, false) => "foreign",
            },
            count: own.len(),
            newest_at: date(newest.origin.taken),
            newest_bytes: newest.bytes,
            held: volume_backup::held_ids(&holds),
            held_sides: holds::summary(&holds),
            backups: if query.name.is_some() { own.iter().map(listed).collect() } else { Vec::new() },
        }
    };
    grouped.into_iter().map(report).collect()
}

/// The first of `NAME`, `NAME-restored`, `NAME-restored-2` and so on that is not taken.
fn free_name(name: &str, taken: &BTreeSet<&str>) -> String {
    let numbered = (2..=taken.len()).map(|number| format!("{name}-restored-{number}"));
    let mut all = [name.into(), format!("{name}-restored")].into_iter().chain(numbered);
    all.find(|one| !taken.contains(one.as_str())).expect("there are more names than volumes")
}

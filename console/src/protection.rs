//! How well each volume is protected: its replicas, health, snapshots, schedules, last backup and standby lag.
//!
//! Each list is fetched once for all volumes, so the number of requests does not grow with theirs.

use anyhow::Result;
use holdfast_admin::clock::date;
use holdfast_admin::common::{LEADER_TIMEOUT, ask_map, ask_status_v2};
use holdfast_admin::remedies::{self, Known};
use holdfast_admin::schedule::TaskReport;
use holdfast_admin::snapshot::SnapshotReport;
use holdfast_admin::standby::StandbyReport;
use holdfast_admin::status::FindingReport;
use holdfast_admin::volume::{self, VolumeReport};
use holdfast_admin::{last_backup, names};
use holdfast_client::ClusterFile;
use holdfast_client::{Cluster, Schedules, Snapshots};
use holdfast_types::sets::GroupRange;
use holdfast_types::{NodeId, Timestamp, VolumeId};
use holdfast_wire::admin::ClusterStatus;
use holdfast_wire::credential::Role;
use holdfast_wire::health::{Finding, Health, Severity};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::scheduler::{StandbyStatus, Task, TaskStatus};
use holdfast_wire::snapshot::Snapshot;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The answer to a page.
#[derive(Serialize)]
pub struct Protection {
    /// Those of the whole cluster.
    findings: Vec<FindingReport>,
    volumes: Vec<Protected>,
}

#[derive(Serialize)]
struct Protected {
    #[serde(flatten)]
    volume: VolumeReport,
    replicas_wanted: u32,
    /// In its worst group.
    replicas_in_sync: u32,
    /// `healthy`, `warning`, `degraded` or `unavailable`.
    health: &'static str,
    /// Those that affect it, as indexes into [`Protection::findings`].
    findings: Vec<usize>,
    snapshots: usize,
    last_snapshot_at: Option<String>,
    schedule: Vec<TaskReport>,
    /// Scheduled or not.
    last_backup_at: Option<String>,
    /// If false, it may have a later backup that the credential cannot see.
    is_last_backup_known: bool,
    /// Whether its schedule's last run has found a held backup.
    is_backup_held: bool,
    /// Whether that run has stored a partial backup.
    is_backup_partial: bool,
    standby: Option<StandbyReport>,
    /// Both sides of the break, if it is a held standby.
    standby_held_sides: Option<String>,
}

/// Asks the leader about all volumes.
pub async fn gather(file: &ClusterFile, cluster: &Cluster, role: Role) -> Result<Protection> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let unscheduled = async {
        // The leader would refuse a client, and record that as an event.
        if role == Role::Client { Ok(None) } else { last_backup::all(cluster).await.map(Some) }
    };
    let (volumes, status, snapshots, tasks, standbys, unscheduled) = tokio::try_join!(
        volume::list(cluster),
        async { anyhow::Ok(ask_status_v2(cluster).await?) },
        all_snapshots(cluster),
        async { anyhow::Ok(schedules.list().await?) },
        async { anyhow::Ok(schedules.standbys().await?) },
        unscheduled,
    )?;
    let health: Health = status.extensions.get()?.unwrap_or_default();
    let pools = status.pools();
    let mut replicas = Replicas::new(&status.status);
    if !replicas.are_complete {
        replicas.map = ask_map(cluster).await?;
    }
    let snapshots = by_volume(snapshots, |snapshot| snapshot.source);
    let mut tasks = by_volume(tasks, |task| task.volume);
    let standbys: BTreeMap<VolumeId, StandbyStatus> = standbys.into_iter().map(|one| (one.volume, one)).collect();
    let protected = |volume: VolumeReport| {
        let id = VolumeId(volume.id);
        let snapshots = snapshots.get(&id).map_or(&[][..], Vec::as_slice);
        let tasks = tasks.remove(&id).unwrap_or_default();
        let pool = volume.pool.as_ref().and_then(|name| pools.named(name));
        let affecting: Vec<&Finding> = health.affecting(&volume.name, pool).collect();
        let index = |finding: &&Finding| health.findings.iter().position(|one| std::ptr::eq(one, *finding));
        let replicas_wanted = volume.replicas.unwrap_or(status.status.replicas);
        Protected {
            replicas_wanted,
            replicas_in_sync: replicas.in_sync(volume.family.map_or(id, VolumeId), replicas_wanted),
            health: verdict(&affecting),
            findings: affecting.iter().filter_map(index).collect(),
            snapshots: snapshots.len(),
            last_snapshot_at: snapshots.last().map(|last| date(last.created)),
            last_backup_at: last_backup_of(&tasks, unscheduled.as_ref().and_then(|all| all.get(&id).copied()))
                .map(date),
            is_last_backup_known: unscheduled.is_some(),
            is_backup_held: tasks.iter().any(|task| task.task == Task::Backup && task.held().is_some()),
            is_backup_partial: tasks.iter().any(TaskStatus::is_partial),
            schedule: tasks.into_iter().filter(|task| task.task != Task::Follow).map(TaskReport::new).collect(),
            standby: standbys.get(&id).map(StandbyReport::new),
            standby_held_sides: standbys.get(&id).and_then(StandbyStatus::held).map(|(sides, _)| sides.into()),
            volume,
        }
    };
    let volumes = volumes.into_iter().map(protected).collect();
    let findings = health.findings;
    let remedies = remedies::gather(file, cluster, Known::ToLeader(&status.status), &findings).await;
    let findings = findings.into_iter().map(|finding| FindingReport::new(finding, &remedies)).collect();
    Ok(Protection { findings, volumes })
}

/// All snapshots, oldest first, as in `snapshot list --quick --json`. `source` is the present name of their volume.
pub async fn snapshots(cluster: &Cluster) -> Result<Vec<Value>> {
    let (snapshots, names) = tokio::try_join!(all_snapshots(cluster), names::of_volumes(cluster))?;
    let report = |snapshot: &Snapshot| {
        let mut value = json!(SnapshotReport::new(snapshot));
        value["source"] = json!(names.get(&snapshot.source));
        value["volume_deleted"] = json!(!names.contains_key(&snapshot.source));
        value
    };
    Ok(snapshots.iter().map(report).collect())
}

async fn all_snapshots(cluster: &Cluster) -> Result<Vec<Snapshot>> {
    Ok(Snapshots::of(cluster, LEADER_TIMEOUT).list(None).await?)
}

fn by_volume<T>(items: Vec<T>, volume: fn(&T) -> VolumeId) -> BTreeMap<VolumeId, Vec<T>> {
    let mut grouped = BTreeMap::<VolumeId, Vec<T>>::new();
    for item in items {
        grouped.entry(volume(&item)).or_default().push(item);
    }
    grouped
}

fn verdict(findings: &[&Finding]) -> &'static str {
    match findings.iter().map(|finding| finding.severity).max() {
        None | Some(Severity::Notice) => "healthy",
        Some(Severity::Warning) => "warning",
        Some(Severity::Degraded) => "degraded",
        Some(Severity::Unavailable) => "unavailable",
    }
}

fn last_backup_of(tasks: &[TaskStatus], unscheduled: Option<Timestamp>) -> Option<Timestamp> {
    let scheduled = tasks.iter().filter(|task| task.task == Task::Backup).filter_map(|task| task.last_success);
    scheduled.chain(unscheduled).max()
}

/// Counts the replicas that are in sync and on a live node.
struct Replicas {
    /// No group lacks a replica. The map, which may be large, is then not needed.
    are_complete: bool,
    map: ClusterMap,
    alive: BTreeSet<NodeId>,
    /// Most volumes share their groups.
    counted: BTreeMap<GroupRange, u32>,
}

impl Replicas {
    fn new(status: &ClusterStatus) -> Self {
        let alive: BTreeSet<NodeId> = status.storage.iter().filter(|node| node.alive).map(|node| node.id).collect();
        // A group's last member stays in its view when its node is down.
        let are_complete =
            status.groups_total > 0 && status.groups_degraded == 0 && alive.len() == status.storage.len();
        Self { are_complete, map: ClusterMap::default(), alive, counted: BTreeMap::new() }
    }

    /// The replicas of a family's worst group. A group that moves has one more than `wanted`, which is not counted.
    fn in_sync(&mut self, family: VolumeId, wanted: u32) -> u32 {
        if self.are_complete {
            return wanted;
        }
        let range = GroupRange::of(family, self.map.formed());
        let live = |group| {
            let members = self.map.view(group).into_iter().flat_map(|view| &view.in_sync);
            members.filter(|member| self.alive.contains(&member.node)).count() as u32
        };
        wanted.min(*self.counted.entry(range).or_insert_with(|| range.ids().map(live).min().unwrap_or(0)))
    }
}

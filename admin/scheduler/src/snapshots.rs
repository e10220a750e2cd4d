//! Takes scheduled snapshots, and deletes those that their rules no longer keep.
//!
//! Invariant: only a snapshot with one of the scheduler's labels is ever deleted: if its volume's rules do not keep it,
//! if its volume was purged, if it was taken for a backup whose run is over, or if it is no longer a standby's point.

use holdfast_client::{Cluster, RequestError, Schedules, Snapshots};
use holdfast_types::VolumeId;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::schedule::{Began, Rules};
use holdfast_wire::scheduler::{BEGAN_LABEL, Job, Outcome, RUN_LABEL, Run, SCHEDULED_LABEL, Task, began};
use holdfast_wire::snapshot::{FENCE_SILENT_LABEL, Snapshot};
use holdfast_wire::standby::attempt_of;
use holdfast_wire::volume::Labels;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The pause between two sweeps. It grows with the time that listing takes, which then stays under 1 % of the time.
const SWEEP_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// The name of a run's snapshot, such as `auto-20270301T120000Z-17`. The number keeps it unique if the clock goes back.
pub fn name_of(task: Task, run: &Run) -> String {
    let prefix = if task == Task::Backup { "auto-backup" } else { "auto" };
    let at = time::OffsetDateTime::from_unix_timestamp(run.began.seconds).unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let (year, month, day, (hour, minute, second)) = (at.year(), u8::from(at.month()), at.day(), at.to_hms());
    format!("{prefix}-{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z-{}", run.number)
}

/// Takes a run's snapshot, unless an earlier attempt has. Fails if the outcome is unknown.
pub async fn take(snapshots: Snapshots<'_>, job: &Job) -> Result<Outcome, RequestError> {
    let name = name_of(job.task, &job.run);
    let (label, value): (String, String) = match job.task {
        Task::Snapshot => (SCHEDULED_LABEL.into(), job.run.offset_ms.to_string()),
        Task::Backup | Task::Verification | Task::MetadataBackup | Task::Follow => {
            (RUN_LABEL.into(), job.run.number.to_string())
        }
    };
    let mut labels = Labels::from([(label.clone(), value.clone()), (FENCE_SILENT_LABEL.into(), String::new())]);
    labels.insert(BEGAN_LABEL.into(), job.run.began.seconds.to_string());
    match snapshots.create(&job.name, &name, labels).await {
        Ok(_) => Ok(Outcome::Done),
        Err(error @ RequestError::Refused(MetadataError::SnapshotExists { .. })) => {
            let is_ours = |found: Snapshot| found.source == job.volume && found.labels.get(&label) == Some(&value);
            let exists = snapshots.find(&job.name, &name).await?.is_some_and(is_ours);
            Ok(if exists { Outcome::Done } else { Outcome::Failed(error.to_string()) })
        }
        Err(error @ RequestError::Unavailable { .. }) => Err(error),
        Err(RequestError::Refused(MetadataError::SnapshotFailed { reason })) => Ok(Outcome::Failed(reason)),
        Err(error) => Ok(Outcome::Failed(error.to_string())),
    }
}

/// Sweeps for ever. A snapshot that is mounted stays until a sweep finds it unmounted.
pub async fn keep_pruned(cluster: Cluster, timeout: Duration) {
    loop {
        let listing = sweep(&cluster, timeout).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot prune the scheduled snapshots; retrying");
            SWEEP_PAUSE.0 / 20
        });
        tokio::time::sleep((listing * 100).clamp(SWEEP_PAUSE.0, SWEEP_PAUSE.1)).await;
    }
}

/// Returns how long listing the snapshots took.
async fn sweep(cluster: &Cluster, timeout: Duration) -> Result<Duration, RequestError> {
    let schedules = Schedules::of(cluster, timeout);
    let snapshots = Snapshots::of(cluster, timeout);
    // First, because a purged volume gets no further snapshot.
    let purged: BTreeSet<VolumeId> = schedules.purged().await?.into_iter().collect();
    let tasks = schedules.list().await?.into_iter().filter(|status| status.task == Task::Snapshot);
    let rules: BTreeMap<VolumeId, Rules> =
        tasks.filter_map(|status| Some((status.volume, status.rules.parse().ok()?))).collect();
    let started = Instant::now();
    let all = snapshots.list(None).await?;
    let listing = started.elapsed();
    let mut emptied = purged.clone();
    // Last, because a run is open before it has a snapshot.
    let jobs = schedules.jobs().await?;
    let is_needed = |snapshot: &Snapshot| {
        jobs.iter().any(|job| job.volume == snapshot.source && name_of(job.task, &job.run) == snapshot.name)
    };
    // Also last, because an attempt begins before it has a snapshot.
    let standbys =
        if all.iter().any(|one| attempt_of(one).is_some()) { schedules.standbys().await? } else { Vec::new() };
    let is_past = |snapshot: &Snapshot| {
        let standby = standbys.iter().find(|status| status.volume == snapshot.source);
        attempt_of(snapshot).is_some_and(|attempt| standby.is_none_or(|status| !status.standby.needs(attempt)))
    };
    let finished = all.iter().filter(|one| is_past(one) || (one.labels.contains_key(RUN_LABEL) && !is_needed(one)));
    for snapshot in finished.collect::<Vec<_>>().into_iter().chain(expired(&all, &rules, &purged)) {
        match snapshots.delete(snapshot.id).await {
            Ok(()) => tracing::info!(snapshot = snapshot.full_name(), "pruned a scheduled snapshot"),
            Err(RequestError::Refused(MetadataError::Busy { .. })) => _ = emptied.remove(&snapshot.source),
            Err(error) => return Err(error),
        }
    }
    for volume in emptied {
        schedules.forget(volume).await?;
    }
    Ok(listing)
}

/// The snapshots to delete, among all in the order of their ids.
fn expired<'a>(
    all: &'a [Snapshot],
    rules: &BTreeMap<VolumeId, Rules>,
    purged: &BTreeSet<VolumeId>,
) -> Vec<&'a Snapshot> {
    let mut scheduled: BTreeMap<VolumeId, (Vec<&Snapshot>, Vec<Began>)> = BTreeMap::new();
    for (snapshot, time) in
        all.iter().filter_map(|snapshot| Some((snapshot, began(&snapshot.labels, snapshot.created)?)))
    {
        let (snapshots, times) = scheduled.entry(snapshot.source).or_default();
        snapshots.push(snapshot);
        times.push(time);
    }
    let of_volume = |(volume, (snapshots, times)): (VolumeId, (Vec<&'a Snapshot>, Vec<Began>))| {
        let unruled = || vec![!purged.contains(&volume); times.len()];
        let kept = rules.get(&volume).map_or_else(unruled, |rules| rules.keeps(&times));
        snapshots.into_iter().zip(kept).filter_map(|(snapshot, is_kept)| (!is_kept).then_some(snapshot))
    };
    scheduled.into_iter().flat_map(of_volume).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Timestamp;

    #[test]
    fn only_scheduled_snapshots_expire_and_no_date_matters() {
        let snapshot = |(id, (source, offset)): (u64, (u64, Option<&str>))| Snapshot {
            id: VolumeId(id),
            source: VolumeId(source),
            volume: "one name".into(),
            name: format!("auto-{id}"),
            family: VolumeId(1),
            created: Timestamp { seconds: (id as i64 % 3 - 1) << 31, nanos: 0 },
            bytes: 0,
            inodes: 1,
            limits: Default::default(),
            open: Default::default(),
            labels: offset.map(|ms| (SCHEDULED_LABEL.to_owned(), ms.to_owned())).into_iter().collect(),
        };
        let of = |source| [None, Some("0"), Some("1000"), Some("x"), Some("2000")].map(|offset| (source, offset));
        let all: Vec<Snapshot> = (10..).zip([of(1), of(2), of(3)].concat()).map(snapshot).collect();
        let rules = [(VolumeId(1), "1s=2".parse().unwrap())].into();
        let purged = [VolumeId(3)].into();
        assert_eq!(expired(&all, &rules, &purged).iter().map(|gone| gone.id.0).collect::<Vec<_>>(), [11, 21, 22, 24]);
    }

    #[test]
    fn a_name_states_the_time_and_the_run() {
        let run = Run { number: 17, offset_ms: 0, began: Timestamp { seconds: 951_782_399, nanos: 0 } };
        assert_eq!(name_of(Task::Snapshot, &run), "auto-20000228T235959Z-17");
    }
}

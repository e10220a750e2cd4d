//! Makes scheduled backups, and removes those that their rules no longer keep.
//!
//! Invariant: a run removes only backups that its own schedule has made, and that newer ones displace.

use crate::snapshots::{name_of, take};
use crate::{follower, metadata, verification};
use anyhow::{Context, Result, anyhow, bail};
use holdfast_admin::destination::{Destination, Purpose, WHY_KEY};
use holdfast_admin::{holds, own_mount, rivals, targets};
use holdfast_args::terminal::error::format_chain;
use holdfast_backup::{Backup, Control, Error, Listing, NewBackup, Prune, Repository, VolumeKey, unkept};
use holdfast_client::{Cluster, ClusterFile, RequestError, Schedules, Snapshots};
use holdfast_wire::repositories::Terms;
use holdfast_wire::rival::FORK_LABEL;
use holdfast_wire::run_error::RunError;
use holdfast_wire::schedule::{Began, Rules};
use holdfast_wire::scheduler::{BEGAN_LABEL, Job, OWNER_LABEL, Outcome, RUN_LABEL, SCHEDULED_LABEL, Task, began};
use holdfast_wire::volume::Labels;
use std::time::Duration;

/// Makes a run's backup unless an earlier attempt has, and then prunes; or verifies, or lets a standby follow. Fails if
/// the outcome is unknown.
pub async fn make(
    file: &ClusterFile,
    cluster: &Cluster,
    timeout: Duration,
    job: &Job,
    control: &Control,
) -> Result<Outcome, RequestError> {
    // First, so that a target that stays unusable does not pause the volume's writers at each retry.
    let repository = match open(cluster, timeout, job).await.map_err(anyhow::Error::downcast) {
        Ok(repository) => repository,
        Err(Ok(unanswered)) => return Err(unanswered),
        Err(Err(error)) => return Ok(Outcome::Failed(format_chain(&error))),
    };
    if job.task == Task::Verification {
        return Ok(verification::run(&repository, control).await);
    }
    if job.task == Task::Follow {
        return follower::run(&repository, file, cluster, timeout, job, control).await;
    }
    if job.task == Task::Backup {
        let taken = take(Snapshots::of(cluster, timeout), job).await?;
        if taken != Outcome::Done {
            return Ok(taken);
        }
    }
    let volume = volume_of(file, cluster, timeout, job).await?;
    let (failure, is_full) = match back_up(&repository, file, cluster, job, volume, control).await {
        Ok(partial) => (partial, false),
        Err(error) if matches!(error.downcast_ref(), Some(Error::Full { .. })) => (Some(error.to_string()), true),
        Err(error) => return Ok(Outcome::Failed(format_chain(&error))),
    };
    let unpruned = prune(&repository, volume, job, is_full, control).await.err().map(|error| format_chain(&error));
    Ok(failure.map(Outcome::Failed).or(unpruned.map(Outcome::Unpruned)).unwrap_or(Outcome::Done))
}

/// Opens the repository that the job's target remembers. If it remembers none, it will remember this one.
async fn open(cluster: &Cluster, timeout: Duration, job: &Job) -> Result<Repository> {
    let name = target_of(job);
    let defined = targets::all(cluster).await?.remove(name);
    let defined = defined
        .with_context(|| format!("there is no target {name:?}; define it with `holdfast admin schedule target set`"))?;
    if job.task == Task::Backup {
        own_mount::refuse(cluster, &job.name, &defined.target.url).await?;
    }
    let purpose = match job.task {
        Task::Backup | Task::MetadataBackup => Purpose::Backup,
        Task::Verification => Purpose::Verification,
        Task::Follow => Purpose::Following,
        Task::Snapshot => unreachable!("a snapshot has no target"),
    };
    let destination = Destination::of_target(name, defined.clone()).await?;
    let opened = destination.open_for(cluster, purpose, &Terms::default()).await;
    let repository = opened.map_err(|error| with_remedy(error, name))?;
    // At feature level 5, only the target remembers its repository.
    if defined.terms.is_none() && defined.repository.is_none() {
        Schedules::of(cluster, timeout).set_repository(name, defined.target, Some(repository.id())).await?;
    }
    Ok(repository)
}

/// Adds the commands with which the operator can overcome a refusal to start a repository.
fn with_remedy(error: anyhow::Error, target: &str) -> anyhow::Error {
    let set = format!("repeat `holdfast admin schedule target set` for {target:?} with");
    match error.downcast_ref() {
        Some(Error::OtherRepository { .. }) => {
            let details = format!(
                "{error}. Mount its disk on every metadata server, or give that repository up: {set} --new-repository"
            );
            anyhow!(RunError::RepositoryMissing { details: &details }.encode())
        }
        Some(Error::NeedsKey(_)) => anyhow!("{error}, {WHY_KEY}. To go on, {set} --key-file FILE, or with --plain"),
        _ => error,
    }
}

/// Returns a warning if the backup is partial.
async fn back_up(
    repository: &Repository,
    file: &ClusterFile,
    cluster: &Cluster,
    job: &Job,
    volume: VolumeKey,
    control: &Control,
) -> Result<Option<String>> {
    let labels = [(SCHEDULED_LABEL, job.run.offset_ms), (RUN_LABEL, job.run.number)];
    let mut labels: Labels = labels.into_iter().map(|(name, number)| (name.to_owned(), number.to_string())).collect();
    labels.insert(BEGAN_LABEL.into(), job.run.began.seconds.to_string());
    if job.task == Task::MetadataBackup {
        labels.insert(OWNER_LABEL.into(), target_of(job).into());
    }
    // A partial backup has a further label, and is made again.
    let is_of_run = |of: &Labels| labels.iter().all(|(name, value)| of.get(name) == Some(value));
    if scheduled(&repository.list().await?, volume, target_of(job)).iter().any(|backup| is_of_run(&backup.labels)) {
        return Ok(None);
    }
    if job.task == Task::MetadataBackup {
        return metadata::back_up(repository, file, cluster, job.run.began, &labels, control).await.map(|()| None);
    }
    let new = NewBackup { volume: job.name.clone(), snapshot: Some(name_of(job.task, &job.run)), labels };
    let created = repository.create(file, &new, control).await?;
    let rival = created.fork.as_ref().map(|fork| rivals::of(fork, Some(target_of(job))));
    if let Err(error) = rivals::record(cluster, &job.name, volume.id, FORK_LABEL, rival.as_ref()).await {
        tracing::warn!(volume = job.name, %error, "cannot record whether another site has the volume's history");
    }
    Ok(created.warning())
}

fn target_of(job: &Job) -> &str {
    job.target.as_ref().map_or("", |(name, _)| name)
}

fn began_of(backup: &Backup) -> Option<Began> {
    began(&backup.labels, backup.origin.taken)
}

/// What the job's backups are of.
async fn volume_of(
    file: &ClusterFile,
    cluster: &Cluster,
    timeout: Duration,
    job: &Job,
) -> Result<VolumeKey, RequestError> {
    if job.task != Task::Backup {
        return Ok(VolumeKey { cluster: file.cluster, id: metadata::VOLUME });
    }
    let snapshot = Snapshots::of(cluster, timeout).get(&job.name, &name_of(job.task, &job.run)).await?;
    Ok(VolumeKey { cluster: file.cluster, id: snapshot.first_source() })
}

/// The backups that a schedule owns, oldest first. A volume has one schedule. The metadata has one for each target, and
/// two targets may be the same repository. Earlier releases did not record which it was.
fn scheduled<'a>(listing: &'a Listing, volume: VolumeKey, target: &str) -> Vec<&'a Backup> {
    let is_scheduled = |backup: &&Backup| backup.origin.key() == volume && began_of(backup).is_some();
    let mut all: Vec<&Backup> = listing.backups.iter().filter(is_scheduled).collect();
    if all.iter().any(|backup| backup.labels.get(OWNER_LABEL).is_some_and(|owner| owner != target)) {
        all.retain(|backup| backup.labels.get(OWNER_LABEL).is_some_and(|owner| owner == target));
    }
    all
}

/// Prunes if a backup has expired, or the target `is_full`. Fails afterwards if a backup waits for the operator.
async fn prune(repository: &Repository, volume: VolumeKey, job: &Job, is_full: bool, control: &Control) -> Result<()> {
    let rules: Rules = job.rules.parse().map_err(anyhow::Error::msg)?;
    let keeps = |some: &[&Backup]| rules.keeps(&Vec::from_iter(some.iter().filter_map(|backup| began_of(backup))));
    let listing = repository.list().await?;
    let expired = listing.without_held(&unkept(&scheduled(&listing, volume, target_of(job)), keeps));
    if is_full || !expired.is_empty() {
        let pruned = repository.prune(&Prune { expired, ..Prune::default() }, control).await?;
        let backups = pruned.removed.len();
        let bytes = pruned.bytes_deleted;
        tracing::info!(volume = job.name, backups, bytes, "pruned scheduled backups");
        if let Some(warning) = pruned.warning() {
            bail!(warning);
        }
    }
    // A metadata backup is held after every restore, whatever that has lost, so it is no finding.
    if let (Task::Backup, Some((_, Some(target)))) = (job.task, &job.target)
        && let Some(summary) = holds::summary(&listing.holds_of(volume))
    {
        bail!(RunError::Held { sides: &summary, command: &holds::accept_command(target, volume) }.encode());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_backup::{BackupId, Origin};
    use holdfast_types::ClusterId;

    fn backup(id: u64, cluster: u128, labels: &[(&str, &str)]) -> Backup {
        let origin = Origin { cluster: ClusterId(cluster), ..Origin::default() };
        let labels = labels.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        Backup { id: BackupId(id), sequence: id, origin, labels, bytes: 0, inodes: 0, is_unconfirmed: false }
    }

    #[test]
    fn a_schedule_owns_no_backup_of_another_schedule_cluster_or_operator() {
        let by = |target| [(SCHEDULED_LABEL, "0"), (OWNER_LABEL, target)];
        let of_earlier_release = backup(1, 1, &[(SCHEDULED_LABEL, "0")]);
        let volume = of_earlier_release.origin.key();
        let backups = vec![of_earlier_release, backup(2, 1, &[]), backup(3, 2, &by("b")), backup(4, 1, &by("a"))];
        let mut listing = Listing { backups, ..Listing::default() };
        let ids =
            |listing: &Listing, target| Vec::from_iter(scheduled(listing, volume, target).iter().map(|one| one.id.0));
        assert_eq!(ids(&listing, "a"), [1, 4]);
        listing.backups.push(backup(5, 1, &by("b")));
        assert_eq!([ids(&listing, "a"), ids(&listing, "b")], [[4], [5]]);
    }
}

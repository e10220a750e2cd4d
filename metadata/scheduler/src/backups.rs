//! Makes scheduled backups, and removes those that their rules no longer keep.
//!
//! Invariant: a run removes only backups that this cluster has scheduled for its volume, and that newer ones displace.

use crate::snapshots::{name_of, take};
use crate::{metadata, verification};
use anyhow::{Context, Result, bail};
use holdfast_admin::{holds, own_mount};
use holdfast_backup::{
    Backup, Control, Error, Listing, NewBackup, Obstacle, Options, Prune, Repository, VolumeKey, unkept,
};
use holdfast_client::{Cluster, ClusterFile, RequestError, Schedules, Snapshots};
use holdfast_terminal::error::format_chain;
use holdfast_types::escape;
use holdfast_wire::run_error::RunError;
use holdfast_wire::schedule::{Began, Rules};
use holdfast_wire::scheduler::{BEGAN_LABEL, Job, Outcome, RUN_LABEL, SCHEDULED_LABEL, Target, Task, began};
use holdfast_wire::volume::Labels;
use std::path::Path;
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
        let Some(status) = Schedules::of(cluster, timeout).standby(job.volume).await? else { return Ok(Outcome::Done) };
        return Ok(match repository.follow(file, cluster, &status, control).await {
            Ok(None) => Outcome::Done,
            Ok(Some(Obstacle::Held(hold))) => {
                let command = format!("holdfast admin standby accept {}", escape::argument(&status.name));
                Outcome::Failed(RunError::Held { sides: &holds::sides(&hold), command: &command }.encode())
            }
            Ok(Some(Obstacle::Other(reason))) => Outcome::Failed(reason),
            Err(error) => Outcome::Failed(error.to_string()),
        });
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
    let schedules = Schedules::of(cluster, timeout);
    let (name, target) = job.target.clone().context("the run has no target")?;
    let target = target
        .with_context(|| format!("there is no target {name:?}; define it with `holdfast admin schedule target set`"))?;
    let Target { url, key_file, endpoint, region, instance_credentials } = target.clone();
    if job.task == Task::Backup {
        own_mount::refuse(cluster, &job.name, &url).await?;
    }
    let create = job.task != Task::Follow;
    let mut options = Options { create, endpoint, region, instance_credentials, ..Options::from_environment()? };
    if let Some(path) = key_file {
        options.read_key(Path::new(&path))?;
    }
    let remembered = schedules.repositories().await?;
    options.expected = remembered.as_ref().and_then(|all| all.get(&name).cloned());
    let repository = match Repository::open(&url, &options).await {
        Err(error @ Error::OtherRepository { .. }) => {
            let details = format!(
                "{error}. Mount its disk on every metadata server, or give that repository up: \
                 repeat `holdfast admin schedule target set` for {name:?} with --new-repository"
            );
            bail!(RunError::RepositoryMissing { details: &details }.encode())
        }
        repository => repository?,
    };
    if remembered.is_some() && options.expected.is_none() {
        schedules.set_repository(&name, target, Some(repository.id())).await?;
    }
    Ok(repository)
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
    // A partial backup has a further label, and is made again.
    let is_of_run = |of: &Labels| labels.iter().all(|(name, value)| of.get(name) == Some(value));
    if scheduled(&repository.list().await?, volume).iter().any(|backup| is_of_run(&backup.labels)) {
        return Ok(None);
    }
    if job.task == Task::MetadataBackup {
        return metadata::back_up(repository, file, cluster, job.run.began, &labels, control).await.map(|()| None);
    }
    let new = NewBackup { volume: job.name.clone(), snapshot: Some(name_of(job.task, &job.run)), labels };
    Ok(repository.create(file, &new, control).await?.warning())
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

/// The backups that this cluster has scheduled for a volume, oldest first.
fn scheduled(listing: &Listing, volume: VolumeKey) -> Vec<&Backup> {
    listing.backups.iter().filter(|backup| backup.origin.key() == volume && began_of(backup).is_some()).collect()
}

/// Prunes if a backup has expired, or the target `is_full`. Fails afterwards if a backup waits for the operator.
async fn prune(repository: &Repository, volume: VolumeKey, job: &Job, is_full: bool, control: &Control) -> Result<()> {
    let rules: Rules = job.rules.parse().map_err(anyhow::Error::msg)?;
    let keeps = |some: &[&Backup]| rules.keeps(&Vec::from_iter(some.iter().filter_map(|backup| began_of(backup))));
    let listing = repository.list().await?;
    let expired = listing.without_held(&unkept(&scheduled(&listing, volume), keeps));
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

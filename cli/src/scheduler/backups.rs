//! Makes scheduled backups, and removes those that their rules no longer keep.
//!
//! Invariant: only a successful run prunes, and only the backups that this cluster has scheduled for its volume.

use super::snapshots::{name_of, take};
use crate::error::format_chain;
use anyhow::{Context, Result, ensure};
use holdfast_backup::{Backup, BackupId, Control, NewBackup, Options, Prune, Repository};
use holdfast_client::{ClusterFile, RequestError, Snapshots};
use holdfast_wire::namespace::Labels;
use holdfast_wire::schedule::Rules;
use holdfast_wire::scheduler::{Job, Outcome, RUN_LABEL, SCHEDULED_LABEL, Target};
use std::path::Path;

/// Checks what can be checked away from the metadata servers.
pub fn check_target(target: &Target) -> Result<()> {
    let is_relative = holdfast_backup::directory_of(&target.url)?.is_some_and(|directory| directory.is_relative());
    ensure!(!is_relative, "the directory {:?} is opened by the metadata servers; give an absolute path", target.url);
    if let Some(file) = &target.key_file {
        ensure!(
            Path::new(file).is_absolute(),
            "the key file {file:?} is read by the metadata servers; give an absolute path"
        );
    }
    let has_secret = target.endpoint.as_ref().is_some_and(|endpoint| endpoint.contains(['@', '?']));
    ensure!(!has_secret, "the cluster stores no secret; put the keys into the metadata servers' AWS_* variables");
    Ok(())
}

/// Makes a run's backup unless an earlier attempt has, and then prunes. Fails if the outcome is unknown.
pub async fn make(
    file: &ClusterFile,
    snapshots: Snapshots<'_>,
    job: &Job,
    control: &Control,
) -> Result<Outcome, RequestError> {
    // First, so that a target that stays unusable does not pause the volume's writers at each retry.
    let repository = match open(job).await {
        Ok(repository) => repository,
        Err(error) => return Ok(Outcome::Failed(format_chain(&error))),
    };
    let taken = take(snapshots, job).await?;
    if taken != Outcome::Done {
        return Ok(taken);
    }
    if let Err(error) = back_up(&repository, file, job, control).await {
        return Ok(Outcome::Failed(format_chain(&error)));
    }
    let pruned = prune(&repository, file, job, control).await;
    Ok(pruned.map_or_else(|error| Outcome::Unpruned(format_chain(&error)), |()| Outcome::Done))
}

async fn open(job: &Job) -> Result<Repository> {
    let (name, target) = job.target.clone().context("the run has no target")?;
    let target = target
        .with_context(|| format!("there is no target {name:?}; define it with `holdfast admin schedule target set`"))?;
    let Target { url, key_file, endpoint, region, instance_credentials } = target;
    let mut options = Options { create: true, endpoint, region, instance_credentials, ..Options::from_environment()? };
    if let Some(path) = key_file {
        options.read_key(Path::new(&path))?;
    }
    Ok(Repository::open(&url, &options).await?)
}

async fn back_up(repository: &Repository, file: &ClusterFile, job: &Job, control: &Control) -> Result<()> {
    let labels = [(SCHEDULED_LABEL, job.run.offset_ms), (RUN_LABEL, job.run.number)];
    let labels: Labels = labels.into_iter().map(|(name, number)| (name.to_owned(), number.to_string())).collect();
    if scheduled(repository, file, job).await?.iter().all(|(backup, _)| backup.labels != labels) {
        let new = NewBackup { volume: job.name.clone(), snapshot: Some(name_of(job.task, &job.run)), labels };
        repository.create(file, &new, control).await?;
    }
    Ok(())
}

/// The backups that this cluster has scheduled for the job's volume, oldest first, each with its offset.
async fn scheduled(repository: &Repository, file: &ClusterFile, job: &Job) -> Result<Vec<(Backup, u64)>> {
    let own = |backup: Backup| {
        let offset_ms = backup.labels.get(SCHEDULED_LABEL)?.parse().ok()?;
        (backup.origin.cluster == file.cluster && backup.origin.source == job.volume).then_some((backup, offset_ms))
    };
    Ok(repository.list().await?.backups.into_iter().filter_map(own).collect())
}

async fn prune(repository: &Repository, file: &ClusterFile, job: &Job, control: &Control) -> Result<()> {
    let rules: Rules = job.rules.parse().map_err(anyhow::Error::msg)?;
    let (backups, offsets_ms): (Vec<Backup>, Vec<u64>) = scheduled(repository, file, job).await?.into_iter().unzip();
    let unkept = backups.iter().zip(rules.keeps(&offsets_ms)).filter(|(_, is_kept)| !is_kept);
    let remove: Vec<BackupId> = unkept.map(|(backup, _)| backup.id).collect();
    if !remove.is_empty() {
        let pruned = repository.prune(&Prune { remove, ..Prune::default() }, control).await?;
        tracing::info!(
            volume = job.name,
            backups = pruned.removed.len(),
            bytes = pruned.bytes_deleted,
            "pruned scheduled backups"
        );
    }
    Ok(())
}

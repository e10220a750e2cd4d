//! Lets a standby follow its source, and notes another volume that may have replaced that.

use holdfast_admin::{holds, rivals, standby};
use holdfast_args::terminal::error::format_chain;
use holdfast_backup::{Control, Followed, Newer, Obstacle, Relation, Repository};
use holdfast_client::{Cluster, ClusterFile, RequestError, Schedules};
use holdfast_types::escape;
use holdfast_wire::rival::NEWER_LABEL;
use holdfast_wire::run_error::RunError;
use holdfast_wire::scheduler::{Job, Outcome};
use std::time::Duration;

/// Fails if the outcome is unknown.
pub async fn run(
    repository: &Repository,
    file: &ClusterFile,
    cluster: &Cluster,
    timeout: Duration,
    job: &Job,
    control: &Control,
) -> Result<Outcome, RequestError> {
    let Some(status) = Schedules::of(cluster, timeout).standby(job.volume).await? else { return Ok(Outcome::Done) };
    let volume = &status.name;
    let is_damaged = standby::is_damaged(cluster, &status).await.unwrap_or_else(|error| {
        tracing::warn!(volume, %error, "cannot look for lost blocks in the standby");
        false
    });
    let Followed { obstacle, has_advanced, newer } =
        match repository.follow(file, cluster, &status, is_damaged, control).await {
            Ok(followed) => followed,
            Err(error) => return Ok(Outcome::Failed(error.to_string())),
        };
    // A volume that merely goes on beside the source has the newer backup half of the time.
    let is_source_late = !has_advanced && status.lag_ms / 1000 > status.standby.following.lag_seconds_max;
    let newer = newer.filter(|Newer { relation, .. }| *relation >= Relation::Heir || is_source_late);
    let rival = newer.map(|newer| rivals::of_newer(&newer, &status.standby.following.target));
    if let Err(error) = rivals::record(cluster, volume, status.volume, NEWER_LABEL, rival.as_ref()).await {
        return Ok(Outcome::Failed(format_chain(&error)));
    }
    Ok(match obstacle {
        None => Outcome::Done,
        Some(Obstacle::Held(hold)) => {
            let command = format!("holdfast admin standby accept {}", escape::argument(volume));
            Outcome::Failed(RunError::Held { sides: &holds::sides(&hold), command: &command }.encode())
        }
        Some(Obstacle::Replaced(newer)) => {
            let successor = newer.backup.origin.key();
            Outcome::Failed(format!("{}. Following it needs --source {successor}", rivals::words(&newer, "its source")))
        }
        Some(Obstacle::Other(reason)) => Outcome::Failed(reason),
    })
}

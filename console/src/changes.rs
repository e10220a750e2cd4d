//! Checks a request for a change, and carries it out with the code of the `holdfast admin` command that it stands for.
//!
//! Nothing changes unless the console allows changes, the credential has the command's role, and the request repeats
//! the name of what a destructive action affects. The page's own checks count for nothing here.
//!
//! A restore, a schedule and a decision take only the name of a target, so the page cannot choose what they read.

use crate::action::{Action, Confirmation, Form, Kind};
use crate::backups;
use crate::jobs::{Jobs, Outcome, State};
use anyhow::{Context, Result, bail, ensure};
use holdfast_admin::common::labelled_volumes;
use holdfast_admin::confirm::Prompt;
use holdfast_admin::destination::Destination;
use holdfast_admin::standby::Promotion;
use holdfast_admin::{authorize, names, schedule, snapshot, standby, storage, targets, volume, volume_backup};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{
    AdminCommand, BackupCommand, ConsoleChanges, RepositoryArguments, ScheduleCommand, SnapshotCommand, StandbyCommand,
    StorageCommand, VolumeCommand,
};
use holdfast_backup::{BackupId, Control, Error, HeldBackup, Live, Restore, directory_of, staged_as};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_types::readable;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::pools::Placement;
use holdfast_wire::repositories::Terms;
use holdfast_wire::rules_change::RulesChange;
use holdfast_wire::scheduler::StandbyStatus;
use holdfast_wire::volume::check_new_volume_name;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

const READ_ONLY: &str = "the console is read-only; start it again with --allow-changes";
const HOLD_CHANGED: &str =
    "what is held has changed since the page showed it, so nothing was decided; look at it again";
const UNFINISHED: &str = "A restore or an import under this name has not finished, and may still be running elsewhere. \
                          This deletes what it has written, and makes it fail. To keep it, choose another name.";

/// A status, and the action or an object with `error`.
type Answer = (StatusCode, Value);

/// The changes of one console.
pub struct Changes {
    file: Arc<ClusterFile>,
    cluster: Cluster,
    jobs: Jobs,
    changes: ConsoleChanges,
}

impl Changes {
    /// Sends nothing to the cluster yet.
    pub fn new(file: Arc<ClusterFile>, cluster: Cluster, jobs: Jobs, changes: ConsoleChanges) -> Self {
        Self { file, cluster, jobs, changes }
    }

    /// The reply to a POST of `api/actions/NAME?QUERY`.
    pub async fn request(&self, name: &str, query: &str) -> Answer {
        self.start(name, &Form::parse(query)).await.unwrap_or_else(|refusal| refusal)
    }

    async fn start(&self, name: &str, form: &Form) -> Result<Answer, Answer> {
        let refused = |status| move |error: anyhow::Error| (status, json!({ "error": format_chain(&error) }));
        if !self.changes.are_allowed {
            return Err((StatusCode::FORBIDDEN, json!({ "error": READ_ONLY })));
        }
        let Some((name, kind)) = Kind::ALL.into_iter().find(|(known, _)| *known == name) else {
            return Err((StatusCode::NOT_FOUND, json!({ "error": "there is no such action" })));
        };
        let Action { subject, command, confirmation } =
            Action::new(kind, form).map_err(refused(StatusCode::BAD_REQUEST))?;
        authorize::check(&self.file, &self.cluster, &command).await.map_err(refused(StatusCode::FORBIDDEN))?;
        self.check(&command, form).await.map_err(refused(StatusCode::CONFLICT))?;
        let confirmation = confirmation.or(self.confirmation(&command).await.map_err(refused(StatusCode::CONFLICT))?);
        if let Some(Confirmation { name, consequence }) = confirmation.filter(|asked| !form.confirms(&asked.name)) {
            let error = format!("{consequence} Type the name to confirm; nothing was changed.");
            return Err((StatusCode::BAD_REQUEST, json!({ "error": error, "confirm": name })));
        }
        let work = |control| perform(Arc::clone(&self.file), self.cluster.clone(), command, form.clone(), control);
        let job = self.jobs.run(name, subject, work).await.map_err(refused(StatusCode::TOO_MANY_REQUESTS))?;
        let status = match job.state {
            State::Running => StatusCode::ACCEPTED,
            State::Done | State::Salvaged | State::Partial => StatusCode::OK,
            State::Failed => StatusCode::CONFLICT,
        };
        Ok((status, json!(job)))
    }

    /// Refuses what only the console refuses, and what the person can correct while the dialog is still open.
    async fn check(&self, command: &AdminCommand, form: &Form) -> Result<()> {
        let cluster = &self.cluster;
        match command {
            AdminCommand::Schedule(ScheduleCommand::Set { volume, schedule: given }) => {
                if let Some(to) = &given.to {
                    // The command would define a target for a URL.
                    targets::named(cluster, to).await?;
                } else if given.backups.as_ref().is_some_and(RulesChange::adds) {
                    let has_target = schedule::current(cluster, volume).await?.backups.is_some();
                    ensure!(has_target, "backups need a target, and none is chosen");
                }
            }
            AdminCommand::Backup(BackupCommand::Restore { repository, new_name: Some(name), .. }) => {
                targets::named(cluster, &repository.url).await?;
                check_new_volume_name(name).map_err(anyhow::Error::msg)?;
                let is_taken = names::of_volumes(cluster).await?.values().any(|taken| taken == name);
                ensure!(!is_taken, Error::VolumeExists(name.clone()));
            }
            AdminCommand::Standby(StandbyCommand::Accept { name } | StandbyCommand::Promote { name }) => {
                let status = standby::get(cluster, name).await?;
                ensure!(held_point(&status).is_some_and(|id| id.to_string() == form.seen()), HOLD_CHANGED);
            }
            _ => {}
        }
        Ok(())
    }

    /// The confirmation of a command whose consequence depends on the cluster's present state.
    async fn confirmation(&self, command: &AdminCommand) -> Result<Option<Confirmation>> {
        let cluster = &self.cluster;
        Ok(match command {
            AdminCommand::Volume(VolumeCommand::Limit { name, limits, .. }) => {
                let record = volume::named(cluster, name).await?;
                Confirmation::of_limits(&volume::described(cluster, &record).await, *limits)
            }
            AdminCommand::Schedule(ScheduleCommand::Set { volume, schedule: given }) => {
                Confirmation::of_schedule(volume, &schedule::current(cluster, volume).await?, given)
            }
            AdminCommand::Backup(BackupCommand::Restore { new_name: Some(name), .. }) => {
                let is_staged = labelled_volumes(cluster).await?.iter().any(|one| staged_as(one) == Some(name));
                is_staged.then(|| Confirmation::new(name, UNFINISHED))
            }
            AdminCommand::Standby(StandbyCommand::Promote { name }) => {
                let promotion = Promotion::of(&self.file, cluster, &standby::get(cluster, name).await?).await;
                let Promotion { warnings, consequence, .. } = promotion.context(HOLD_CHANGED)?;
                let warnings = warnings.iter().map(|text| format!(" Warning: {}.", text.trim_end_matches('.')));
                Some(Confirmation::new(name, &(consequence + &warnings.collect::<String>())))
            }
            _ => None,
        })
    }
}

/// The backup at which a standby is held.
fn held_point(status: &StandbyStatus) -> Option<BackupId> {
    status.held().and(status.point()).map(|point| BackupId(point.backup))
}

/// Runs a command of [`Action`] that was made from `form`.
async fn perform(
    file: Arc<ClusterFile>,
    cluster: Cluster,
    command: AdminCommand,
    form: Form,
    control: Control,
) -> Result<Outcome> {
    Ok(Outcome::Done(match command {
        AdminCommand::Volume(VolumeCommand::Create(new)) => {
            format!("created volume {}", volume::create(&cluster, &new).await?.name)
        }
        AdminCommand::Volume(VolumeCommand::Limit { name, limits, .. }) => {
            let record = volume::limit(&cluster, name, limits).await?;
            let bytes = record.bytes_max.map_or("none".into(), readable::bytes);
            let inodes = record.inodes_max.map_or("none".into(), |inodes| inodes.to_string());
            format!("size limit: {bytes}; inode limit: {inodes}")
        }
        AdminCommand::Snapshot(SnapshotCommand::Create { which, fence_silent }) => {
            format!("created snapshot {}", snapshot::create(&cluster, &which, fence_silent).await?.full_name())
        }
        AdminCommand::Snapshot(SnapshotCommand::Delete(which)) => {
            snapshot::delete(&cluster, &which, Prompt::Yes).await?;
            "the space that it alone held is freed in the background".into()
        }
        AdminCommand::Storage(StorageCommand::Drain { id, undo: false, .. }) => {
            storage::place(&cluster, id, StoragePlace::Draining).await?;
            "the drain has begun; it is complete when the node's state says drained".into()
        }
        AdminCommand::Storage(StorageCommand::Drain { id, undo: true, .. }) => {
            storage::place(&cluster, id, StoragePlace::In).await?;
            "it receives its share of the groups again".into()
        }
        AdminCommand::Backup(BackupCommand::Create { volume, repository, .. }) => {
            let at = destination(&cluster, repository).await?;
            let made = volume_backup::create(&file, &cluster, volume, &at, &Terms::default(), |_| Ok(control)).await?;
            return Ok(made.warning.map_or(Outcome::Done(made.text), Outcome::Partial));
        }
        AdminCommand::Backup(BackupCommand::Restore { repository, backup, new_name, replicas, pool, salvage }) => {
            let backup = backup.context("choose a backup")?.parse().map_err(anyhow::Error::msg)?;
            let wanted = Restore { backup, volume: new_name, placement: Placement { pool, replicas }, salvage };
            let repository = target(&cluster, &repository.url).await?.open_to_restore(&cluster).await?;
            let (done, is_whole) = volume_backup::restore(&file, &repository, &wanted, &control).await?;
            if !is_whole {
                let lines: Vec<&str> = done.text.lines().map(str::trim).collect();
                return Ok(Outcome::Salvaged(lines.join("; ").replace(":; ", ": ")));
            }
            done.text
        }
        AdminCommand::Backup(BackupCommand::Accept { repository, volume }) => {
            let repository = target(&cluster, &repository.url).await?.open().await?;
            backups::check_name(&cluster, file.cluster, &repository.list().await?, &volume, form.volume()).await?;
            let was_seen = |held: &[HeldBackup]| {
                ensure!(volume_backup::held_ids(held).join(",") == form.seen(), HOLD_CHANGED);
                Ok(())
            };
            volume_backup::accept(&repository, &volume, &Live::new(), was_seen).await?.text
        }
        AdminCommand::Schedule(ScheduleCommand::Set { volume, schedule }) => {
            schedule::change(&cluster, &volume, &schedule).await?.text
        }
        AdminCommand::Standby(StandbyCommand::Accept { name }) => {
            standby::accept(&cluster, &name, Prompt::Yes).await?.text
        }
        AdminCommand::Standby(StandbyCommand::Promote { name }) => {
            standby::promote(&file, &cluster, &name, |_| Ok(())).await?.text
        }
        other => bail!("the console has no action for {other:?}"),
    }))
}

async fn target(cluster: &Cluster, name: &str) -> Result<Destination> {
    Destination::of_target(name, targets::named(cluster, name).await?).await
}

/// Where a backup goes: to a URL, or to a target whose name stands in place of one.
async fn destination(cluster: &Cluster, given: RepositoryArguments) -> Result<Destination> {
    if let Some(defined) = targets::all(cluster).await?.remove(&given.url) {
        return Destination::of_target(&given.url, defined).await;
    }
    // The page does not show this process's working directory.
    ensure!(
        directory_of(&given.url)?.is_none_or(|directory| directory.is_absolute()),
        "there is no backup target {:?}; give a target's name, an absolute directory or s3://BUCKET/PREFIX",
        given.url
    );
    // Reading the key may block, and in `holdfast up` the servers share this runtime.
    tokio::task::spawn_blocking(move || Destination::of_url(&given)).await?
}

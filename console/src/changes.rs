//! Checks a request for a change, and carries it out with the code of the `holdfast admin` command that it stands for.
//!
//! Nothing changes unless the console allows changes, the credential has the command's role, and the request repeats
//! the name of what a destructive action affects. The page's own checks count for nothing here.

use crate::action::{Action, Confirmation, Form, Kind};
use crate::jobs::{Jobs, State};
use anyhow::{Result, bail, ensure};
use holdfast_admin::common::LEADER_TIMEOUT;
use holdfast_admin::confirm::Prompt;
use holdfast_admin::{authorize, names, snapshot, storage, volume, volume_backup};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{
    AdminCommand, BackupCommand, ConsoleChanges, RepositoryArguments, SnapshotCommand, StorageCommand, VolumeCommand,
};
use holdfast_backup::{Control, Options, directory_of};
use holdfast_client::{Cluster, ClusterFile, Schedules};
use holdfast_types::readable;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::scheduler::Target;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

const READ_ONLY: &str = "the console is read-only; start it again with --allow-changes";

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
        let Action { title, volume, command, confirmation } =
            Action::new(kind, form).map_err(refused(StatusCode::BAD_REQUEST))?;
        authorize::check(&self.file, &self.cluster, &command).await.map_err(refused(StatusCode::FORBIDDEN))?;
        let confirmation = confirmation.or(self.confirmation(&command).await.map_err(refused(StatusCode::CONFLICT))?);
        if let Some(Confirmation { name, consequence }) = confirmation.filter(|asked| !form.confirms(&asked.name)) {
            let error = format!("{consequence} Type the name to confirm; nothing was changed.");
            return Err((StatusCode::BAD_REQUEST, json!({ "error": error, "confirm": name })));
        }
        let work = |control| perform(Arc::clone(&self.file), self.cluster.clone(), command, control);
        let job = self.jobs.run(name, title, volume, work).await.map_err(refused(StatusCode::TOO_MANY_REQUESTS))?;
        let status = match job.state {
            State::Running => StatusCode::ACCEPTED,
            State::Done => StatusCode::OK,
            State::Failed => StatusCode::CONFLICT,
        };
        Ok((status, json!(job)))
    }

    /// The confirmation of a command that is destructive only in the cluster's present state.
    async fn confirmation(&self, command: &AdminCommand) -> Result<Option<Confirmation>> {
        let AdminCommand::Volume(VolumeCommand::Limit { name, limits, .. }) = command else { return Ok(None) };
        let record = volume::named(&self.cluster, name).await?;
        Ok(Confirmation::of_limits(&volume::described(&self.cluster, &record).await, *limits))
    }
}

/// Runs a command of [`Action`], and returns its result in words.
async fn perform(file: Arc<ClusterFile>, cluster: Cluster, command: AdminCommand, control: Control) -> Result<String> {
    Ok(match command {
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
            let (url, options) = destination(&cluster, repository).await?;
            let made = volume_backup::create(&file, &cluster, volume, &url, options, |_| Ok(control)).await?;
            made.warning.map_or(Ok(made.text), |warning| Err(anyhow::Error::msg(warning)))?
        }
        other => bail!("the console has no action for {other:?}"),
    })
}

/// The URL and the options of a backup that goes to a URL, or to a target whose name stands in place of one.
async fn destination(cluster: &Cluster, given: RepositoryArguments) -> Result<(String, Options)> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let Some(target) = names::or_none(schedules.targets().await)?.remove(&given.url) else {
        // The page does not show this process's working directory.
        ensure!(
            directory_of(&given.url)?.is_none_or(|directory| directory.is_absolute()),
            "there is no backup target {:?}; give a target's name, an absolute directory or s3://BUCKET/PREFIX",
            given.url
        );
        return Ok((given.url.clone(), options(given).await?));
    };
    let Target { url, key_file, endpoint, region, instance_credentials } = target;
    let arguments =
        RepositoryArguments { url, endpoint, region, instance_credentials, key_file: key_file.map(Into::into) };
    // On another host than the metadata servers, the same path may be another directory.
    let expected = schedules.repositories().await?.and_then(|mut all| all.remove(&given.url));
    Ok((arguments.url.clone(), Options { expected, ..options(arguments).await? }))
}

/// Reading the key may block, and in `holdfast up` the servers share this runtime.
async fn options(arguments: RepositoryArguments) -> Result<Options> {
    tokio::task::spawn_blocking(move || volume_backup::options(&arguments)).await?
}

//! `holdfast admin`: connects to the cluster and dispatches the subcommands.

use anyhow::{Context, Result};
use holdfast_admin::confirm::Prompt;
use holdfast_admin::destination::{Destination, may_name_target};
use holdfast_admin::output::Output;
use holdfast_admin::{
    admission, authorize, backup, ca, credential, disk_key, events, holders, in_pods, metadata, quarantine, schedule,
    scrub, sessions, snapshot, standby, status, storage, token, upgrade, volume, volume_backup,
};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{Admin, AdminCommand, BackupCommand, CLUSTER_DEFAULT, MetadataCommand, RepositoryArguments};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_setup::layout;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Runs an admin command. `status` and `fence` give exit status 1 a meaning of their own, so their errors exit with 2.
/// So does a refused `fsck`, whose 1 means findings.
pub async fn run(admin: Admin) -> Result<ExitCode> {
    let errors_exit_with_2 = matches!(admin.command, AdminCommand::Status { .. } | AdminCommand::Fence { .. });
    let is_fsck = matches!(admin.command, AdminCommand::Fsck { .. });
    match dispatch(admin).await {
        Err(error) if errors_exit_with_2 || (is_fsck && error.is::<authorize::Denied>()) => {
            eprintln!("holdfast: {}", format_chain(&error));
            Ok(ExitCode::from(2))
        }
        result => result,
    }
}

fn load(path: &Path) -> Result<ClusterFile> {
    let mut file = ClusterFile::load(path)?;
    layout::prefer_admin_certificate(&mut file);
    Ok(file)
}

/// The cluster file of a backup command that needs none, if that has a use for it. The operator may have named its path.
fn load_for_backup(path: Option<&Path>, is_named: bool, command: &BackupCommand) -> Result<Option<ClusterFile>> {
    let expires_own = volume_backup::expires_own(command);
    let Some(path) = path.filter(|_| expires_own || volume_backup::resolves_names(command, is_named)) else {
        return Ok(None);
    };
    match load(path) {
        Ok(file) => Ok(Some(file)),
        // Without the file, the rules would apply to the backups of whichever cluster has some.
        Err(error) if expires_own && is_named => Err(error.context(
            "nothing was removed. Correct the cluster file, or pass --owner with an OWNER from `holdfast backup list`",
        )),
        Err(error) => {
            eprintln!("holdfast: going on without a cluster: {error:#}");
            Ok(None)
        }
    }
}

/// The repository of a backup command that needs no cluster, unless it names a target.
async fn find_backups(path: Option<&Path>, given: &RepositoryArguments) -> Result<Destination> {
    let file = path.filter(|_| may_name_target(&given.url)).and_then(|path| load(path).ok());
    Destination::find(file.and_then(|file| Cluster::connect(&file).ok()).as_ref(), given).await
}

async fn dispatch(admin: Admin) -> Result<ExitCode> {
    let json = admin.json;
    let output = Output { json };
    if let AdminCommand::Metadata(MetadataCommand::Verify { file }) = &admin.command {
        // Needs only the file, not a cluster.
        return backup::verify(file, output);
    }
    let prompt = Prompt::new(admin.yes);
    let is_named = admin.cluster.is_some();
    let path = admin.cluster.or(Some(PathBuf::from(CLUSTER_DEFAULT)).filter(|path| path.exists()));
    match admin.command {
        AdminCommand::Backup(command) if !volume_backup::needs_cluster(&command) => {
            let file = load_for_backup(path.as_deref(), is_named, &command)?;
            let asked = file.as_ref().filter(|_| volume_backup::resolves_names(&command, is_named));
            let cluster = asked.and_then(|file| Cluster::connect(file).ok());
            let at = find_backups(path.as_deref(), command.repository()).await?;
            return volume_backup::run(file.as_ref(), cluster.as_ref(), at, command, prompt, output).await;
        }
        _ => {}
    }
    let path = path.context("no cluster file given; pass --cluster FILE or set HOLDFAST_CLUSTER")?;
    let file = load(&path)?;
    in_pods::refuse(&file, &admin.command)?;
    let cluster = Cluster::connect(&file)?;
    authorize::check(&file, &cluster, &admin.command).await?;
    prompt.before(&cluster, &admin.command).await?;
    match admin.command {
        AdminCommand::Status { strict } => status::run(&path, &file, &cluster, strict, output).await,
        AdminCommand::Events(options) => events::run(&cluster, options, output).await,
        AdminCommand::Console { listen, changes } => {
            holdfast_console::run(file, cluster, listen, changes, output).await
        }
        AdminCommand::Fsck { quick } => {
            holdfast_fsck::run(&file, &cluster, &holdfast_fsck::Options { json, quick }).await
        }
        AdminCommand::Scrub { now } => scrub::run(&cluster, json, now).await,
        AdminCommand::Sessions { which } => sessions::list(&cluster, &which, json).await,
        AdminCommand::Leases { path } => holders::of_path(&cluster, &path, json).await,
        AdminCommand::Locks { volume } => holders::locks(&cluster, volume.as_deref(), json).await,
        AdminCommand::Fence { ids, which } => sessions::fence(&cluster, &ids, &which, prompt, output).await,
        AdminCommand::Volume(command) => volume::run(&file, &cluster, command, prompt, output).await,
        AdminCommand::Snapshot(command) => {
            snapshot::run(&file, &cluster, command, prompt, output).await.map(|()| ExitCode::SUCCESS)
        }
        AdminCommand::Schedule(command) => schedule::run(&cluster, command, output).await.map(|()| ExitCode::SUCCESS),
        AdminCommand::Standby(command) => {
            standby::run(&file, &cluster, command, prompt, output).await.map(|()| ExitCode::SUCCESS)
        }
        AdminCommand::Credential(command) => credential::run(&path, &file, &cluster, command, output).await,
        AdminCommand::Backup(command) => {
            let at = Destination::find(Some(&cluster), command.repository()).await?;
            volume_backup::run(Some(&file), Some(&cluster), at, command, prompt, output).await
        }
        AdminCommand::Metadata(MetadataCommand::Proceed { without }) => {
            admission::proceed(&file, &cluster, &without, output).await
        }
        AdminCommand::Metadata(command) => metadata::run(&path, &file, &cluster, command, output).await,
        AdminCommand::Storage(command) => storage::run(&path, &file, &cluster, command, output).await,
        AdminCommand::Upgrade(command) => upgrade::run(&cluster, command, prompt, output).await,
        AdminCommand::Token(command) => token::run(&path, &file, &cluster, command, output).await,
        AdminCommand::DiskKey(command) => disk_key::run(&file, &cluster, command, output).await,
        AdminCommand::Quarantine { folder, to } => quarantine::open(&cluster, &folder, &to, output).await,
        AdminCommand::Ca(command) => ca::run(&path, &file, &cluster, command, output).await,
    }
}

//! Asks whether the certificate has the role for a command, so that a refusal comes before any work and any prompt.
//!
//! The servers check each request again. If none answers here, the command runs and reports that itself.

use crate::common::PROBE_TIMEOUT;
use anyhow::Result;
use holdfast_args::{
    AdminCommand, CaCommand, CredentialCommand, MetadataCommand, ScheduleCommand, SnapshotCommand, StandbyCommand,
    StorageCommand, TargetCommand, UpgradeCommand, VolumeCommand,
};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::credential::{Caller, Role};
use holdfast_wire::permission::{Roles, is_denial};
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a server has before the next is asked too. Each that refuses records an event.
const HEAD_START: Duration = Duration::from_millis(250);

/// A server's refusal of the command.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Denied(String);

/// A command's name, and the roles that may run it.
pub fn needs(command: &AdminCommand) -> (&'static str, Roles) {
    match command {
        AdminCommand::Status { .. } => ("status", Roles::INSPECT),
        AdminCommand::Events(_) => ("events", Roles::OBSERVE),
        AdminCommand::Console { .. } => ("console", Roles::INSPECT),
        AdminCommand::Fsck { .. } => ("fsck", Roles::ADMINISTER),
        AdminCommand::Scrub { now: false } => ("scrub", Roles::OBSERVE),
        AdminCommand::Scrub { now: true } => ("scrub --now", Roles::ADMINISTER),
        AdminCommand::Sessions { .. } => ("sessions", Roles::INSPECT),
        AdminCommand::Leases { .. } => ("leases", Roles::OBSERVE),
        AdminCommand::Locks { .. } => ("locks", Roles::OBSERVE),
        AdminCommand::Fence { .. } => ("fence", Roles::ADMINISTER),
        AdminCommand::Credential(CredentialCommand::List) => {
            ("credential list", Roles::OBSERVE.and(&[Role::Provisioner]))
        }
        AdminCommand::Credential(CredentialCommand::Create(_)) => ("credential create", Roles::PROVISION),
        AdminCommand::Credential(CredentialCommand::Revoke { .. }) => ("credential revoke", Roles::PROVISION),
        AdminCommand::Volume(VolumeCommand::List { .. }) => ("volume list", Roles::INSPECT),
        AdminCommand::Volume(VolumeCommand::Info { .. }) => ("volume info", Roles::INSPECT),
        AdminCommand::Volume(VolumeCommand::Create(new)) if new.from.is_some() || new.schedule.is_given() => {
            (if new.from.is_some() { "volume create --from" } else { "schedule set" }, Roles::PROVISION)
        }
        AdminCommand::Volume(VolumeCommand::Move(_)) => ("volume move", Roles::ADMINISTER),
        AdminCommand::Volume(VolumeCommand::AcceptZeros { .. }) => ("volume accept-zeros", Roles::ADMINISTER),
        AdminCommand::Volume(VolumeCommand::Rollback(_)) => ("volume rollback", Roles::ADMINISTER),
        AdminCommand::Volume(VolumeCommand::Create(_)) => ("volume create", Roles::PROVISION.and(&[Role::Client])),
        AdminCommand::Volume(VolumeCommand::Limit { .. }) => ("volume limit", Roles::PROVISION),
        AdminCommand::Volume(VolumeCommand::Open { .. }) => ("volume open", Roles::PROVISION),
        AdminCommand::Volume(VolumeCommand::BrowseSnapshots { .. }) => ("volume browse-snapshots", Roles::PROVISION),
        AdminCommand::Volume(VolumeCommand::Delete { now: false, .. }) => ("volume delete", Roles::PROVISION),
        AdminCommand::Volume(VolumeCommand::Delete { now: true, .. }) => ("volume delete --now", Roles::ADMINISTER),
        AdminCommand::Volume(VolumeCommand::Retention { seconds: None }) => ("volume retention", Roles::INSPECT),
        AdminCommand::Volume(_) => ("volume", Roles::ADMINISTER),
        AdminCommand::Snapshot(SnapshotCommand::List { .. }) => ("snapshot list", Roles::INSPECT),
        AdminCommand::Snapshot(SnapshotCommand::Create { .. }) => ("snapshot create", Roles::PROVISION),
        AdminCommand::Snapshot(SnapshotCommand::CreateGroup { .. }) => ("snapshot create-group", Roles::PROVISION),
        AdminCommand::Snapshot(SnapshotCommand::Delete(_)) => ("snapshot delete", Roles::PROVISION),
        AdminCommand::Snapshot(SnapshotCommand::Extract { .. }) => ("snapshot extract", Roles::ADMINISTER),
        AdminCommand::Schedule(ScheduleCommand::List { .. }) => ("schedule list", Roles::INSPECT),
        AdminCommand::Schedule(ScheduleCommand::Set { .. }) => ("schedule set", Roles::PROVISION),
        AdminCommand::Schedule(ScheduleCommand::Clear { .. }) => ("schedule clear", Roles::PROVISION),
        AdminCommand::Schedule(ScheduleCommand::Target(TargetCommand::List)) => {
            ("schedule target list", Roles::OBSERVE.and(&[Role::Provisioner]))
        }
        AdminCommand::Schedule(ScheduleCommand::Metadata { .. }) => ("schedule metadata", Roles::ADMINISTER),
        AdminCommand::Schedule(ScheduleCommand::Verify { .. }) => ("schedule verify", Roles::ADMINISTER),
        AdminCommand::Schedule(ScheduleCommand::Target(_)) => ("schedule target", Roles::ADMINISTER),
        AdminCommand::Storage(StorageCommand::List | StorageCommand::Wait) => ("storage", Roles::INSPECT),
        AdminCommand::Storage(_) => ("storage", Roles::ADMINISTER),
        AdminCommand::Standby(StandbyCommand::List) => ("standby list", Roles::INSPECT),
        AdminCommand::Standby(_) => ("standby", Roles::ADMINISTER),
        AdminCommand::Backup(_) => ("backup", Roles::ADMINISTER),
        AdminCommand::Metadata(MetadataCommand::Backup { .. }) => ("metadata backup", Roles::ADMINISTER),
        AdminCommand::Metadata(_) => ("metadata", Roles::ADMINISTER),
        AdminCommand::Ca(CaCommand::Status) => ("ca status", Roles::OBSERVE),
        AdminCommand::Ca(CaCommand::Renew) => ("ca renew", Roles::of(&Role::ALL)),
        AdminCommand::Ca(_) => ("ca", Roles::ADMINISTER),
        AdminCommand::Quarantine { .. } => ("quarantine", Roles::ADMINISTER),
        AdminCommand::DiskKey(_) => ("disk-key", Roles::ADMINISTER),
        AdminCommand::Token(_) => ("token create", Roles::ADMINISTER),
        AdminCommand::Upgrade(UpgradeCommand::Status) => ("upgrade status", Roles::INSPECT),
        AdminCommand::Upgrade(UpgradeCommand::Finalize) => ("upgrade finalize", Roles::ADMINISTER),
    }
}

/// What a refusal adds for a command that cannot simply be repeated on another host.
fn remedy(command: &AdminCommand) -> &'static str {
    match command {
        AdminCommand::Storage(StorageCommand::Salvage { disks, .. }) if !disks.is_empty() => {
            ". Copy the disk's directory to a host that administers the cluster, such as a voter, and salvage it there"
        }
        _ => "",
    }
}

/// Fails with [`Denied`] if the certificate may not run the command.
pub async fn check(file: &ClusterFile, cluster: &Cluster, command: &AdminCommand) -> Result<()> {
    let (name, roles) = needs(command);
    // A built-in credential's role is known. If it is revoked, the command's first request says so.
    match file.caller() {
        Some(Caller::Admin) => return Ok(()),
        Some(Caller::Client) if roles.has(Role::Client) => return Ok(()),
        Some(_) | None => {}
    }
    let mut asked = JoinSet::new();
    for (position, server) in (0..).zip(cluster.servers()) {
        let cluster = cluster.clone();
        let request = AdminRequest::Authorize { command: format!("`admin {name}`"), roles };
        asked.spawn(async move {
            tokio::time::sleep(HEAD_START * position).await;
            cluster.ask_server(server, request, PROBE_TIMEOUT).await
        });
    }
    while let Some(answer) = asked.join_next().await {
        match answer? {
            Some(AdminAnswer::Noted) => break,
            Some(AdminAnswer::Refused(reason)) if is_denial(&reason) => {
                return Err(Denied(reason + remedy(command)).into());
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

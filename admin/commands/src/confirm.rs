//! Asks a person before a command destroys something. Scripts are never asked.

use crate::common::{LEADER_TIMEOUT, PROBE_TIMEOUT, ask_status};
use anyhow::{Result, ensure};
use holdfast_args::{AdminCommand, CaCommand, CredentialCommand, MetadataCommand, StorageCommand, VolumeCommand};
use holdfast_client::Cluster;
use holdfast_types::{NodeId, ServerId, ShardId, escape};
use holdfast_wire::admin::{AdminRequest, ServerPlace, StoragePlace};
use std::io::IsTerminal;

/// Whether a command asks before it destroys something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prompt {
    /// `--yes` is given.
    Yes,
    /// A person can read the question and answer it.
    Terminal,
    /// Nobody could.
    Script,
}

impl Prompt {
    /// The prompt of this process.
    pub fn new(yes: bool) -> Self {
        match (yes, std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
            (true, _) => Self::Yes,
            (false, true) => Self::Terminal,
            (false, false) => Self::Script,
        }
    }

    /// On a terminal, states a consequence and fails unless the person agrees.
    pub fn ask(self, consequence: &str) -> Result<()> {
        if self == Self::Terminal {
            eprint!("{}\nContinue? [y/N] ", escape::line(consequence));
            let mut answer = String::new();
            std::io::stdin().read_line(&mut answer)?;
            ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "cancelled; nothing was changed");
        }
        Ok(())
    }

    /// Asks about a command if it is destructive. The commands that must first find out what they affect ask by
    /// themselves.
    pub async fn before(self, cluster: &Cluster, command: &AdminCommand) -> Result<()> {
        let consequence = match command {
            AdminCommand::Volume(VolumeCommand::Prune { node }) => {
                Some(format!("This purges the inline volumes of node {node:?}. They cannot be undeleted."))
            }
            AdminCommand::Volume(VolumeCommand::AcceptZeros { name }) => Some(format!(
                "This makes the given-up data of {name:?} and its snapshots read as zeros. Later backups will hold them."
            )),
            AdminCommand::Credential(CredentialCommand::Revoke { name }) => Some(format!(
                "This revokes the credential {name:?} permanently. Its mounts lose their unsynced writes."
            )),
            AdminCommand::Storage(command) if self == Self::Terminal => of_storage(cluster, command).await?,
            AdminCommand::Metadata(command) => of_metadata(cluster, command).await?,
            AdminCommand::Ca(CaCommand::Finish { .. }) => Some(
                "This ends the trust in the old authority. Certificates that were not renewed stop working.".into(),
            ),
            _ => None,
        };
        consequence.map_or(Ok(()), |consequence| self.ask(&consequence))
    }
}

async fn of_storage(cluster: &Cluster, command: &StorageCommand) -> Result<Option<String>> {
    Ok(match command {
        StorageCommand::Remove { id, .. } | StorageCommand::Replace { old: id, .. } => {
            // Repeating the command only checks its progress.
            let status = ask_status(cluster).await?;
            let stays = |place| matches!(place, StoragePlace::In | StoragePlace::Draining);
            let node = status.storage.iter().find(|node| node.id == NodeId(*id) && stays(node.place));
            node.map(|node| format!("This drains storage node {id} ({}) and removes it permanently.", node.address))
        }
        StorageCommand::Recover { accept_data_loss: true } => {
            Some("This restarts groups from outdated or empty disks. Their newer writes are given up.".into())
        }
        StorageCommand::Salvage { drop: true, .. } => {
            Some("This deletes what may be the last copy of blocks that were given up.".into())
        }
        StorageCommand::Salvage { drop: false, .. } => Some(
            "This puts blocks that may be outdated in place of those that were given up. A disk that is down now can \
             supply no newer ones later."
                .into(),
        ),
        StorageCommand::Recover { accept_data_loss: false } => {
            Some("This restarts groups from the members that are back, and overwrites those that return later.".into())
        }
        StorageCommand::List | StorageCommand::Wait | StorageCommand::Add { .. } | StorageCommand::Drain { .. } => None,
    })
}

async fn of_metadata(cluster: &Cluster, command: &MetadataCommand) -> Result<Option<String>> {
    Ok(match command {
        MetadataCommand::Remove { id } => of_removal(cluster, *id).await?,
        MetadataCommand::Replace { old, .. } => {
            Some(format!("This removes metadata server {old} permanently, once its successor has joined."))
        }
        MetadataCommand::Proceed { .. } => {
            Some("This stops waiting for the lost servers. Changes that only they hold are lost.".into())
        }
        MetadataCommand::Restore { .. } => {
            Some("This returns all volumes' metadata to the time of the backup, and ends all mounts.".into())
        }
        MetadataCommand::Add { .. } | MetadataCommand::Backup { .. } | MetadataCommand::Verify { .. } => None,
    })
}

/// Also warns, with or without a terminal, if the remaining servers could not survive a failure.
async fn of_removal(cluster: &Cluster, id: u64) -> Result<Option<String>> {
    let servers = ask_status(cluster).await?.metadata;
    let present = servers.iter().filter(|server| server.place != ServerPlace::Gone);
    cluster.learn(&present.map(|server| (server.id, server.address.clone())).collect());
    let shards = cluster.shards(LEADER_TIMEOUT).await?;
    let is_peer = |server: ServerId| shards.shard_of(server) == shards.shard_of(ServerId(id));
    let voters = servers.iter().filter(|server| server.place == ServerPlace::Voter && is_peer(server.id));
    let (removed, others): (Vec<_>, Vec<_>) = voters.partition(|server| server.id.0 == id);
    let Some(removed) = removed.first() else { return Ok(None) };
    let mut up = 0;
    for server in &others {
        up += usize::from(cluster.ask_server(server.id, AdminRequest::ServerStatus, PROBE_TIMEOUT).await.is_some());
    }
    let shard = shards.shard_of(removed.id);
    let is_empty = shard != ShardId::VOLUMES && shards.0.iter().any(|known| known.id == shard && known.volumes == 0);
    if is_empty && up * 2 <= others.len() + 1 {
        return Ok(Some(format!(
            "This removes metadata server {id} ({}) permanently. If shard {} cannot go on without it, all its servers are removed.",
            removed.address, shard.0
        )));
    }
    // The leader refuses to remove the last voter.
    if others.is_empty() {
        return Ok(None);
    }
    if let Some(warning) = no_spare(others.len(), up) {
        eprintln!("holdfast: warning: without metadata server {id}, {warning}");
    }
    Ok(Some(format!("This removes metadata server {id} ({}) permanently.", removed.address)))
}

/// The warning for a service of `voters` servers, of which `up` answer, if one more failure would stop it.
fn no_spare(voters: usize, up: usize) -> Option<String> {
    let remedy = if up < voters { "Start or replace those that are down" } else { "Add servers until there are 3" };
    (up <= voters / 2 + 1).then(|| {
        format!(
            "the cluster cannot survive the failure of any metadata server: it needs {} of the remaining {voters}, \
             and {up} can be reached. {remedy}",
            voters / 2 + 1
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_warns_unless_a_majority_survives_one_failure() {
        let warns = |(voters, up)| no_spare(voters, up).is_some();
        assert_eq!([(1, 1), (2, 2), (3, 2), (4, 3)].map(warns), [true; 4]);
        assert_eq!([(3, 3), (4, 4), (5, 4)].map(warns), [false; 3]);
    }
}

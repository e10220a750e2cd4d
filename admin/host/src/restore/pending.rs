//! The record of a restore that waits for storage nodes, and what `status` says about it. Whoever changes it holds the
//! host's lock.

use crate::findings::Managed;
use crate::local::host_dir::{self, HostDir};
use crate::local::paths::{host_command, quote};
use anyhow::{Context, Result};
use holdfast_client::{ClusterFile, MetadataAddress};
use holdfast_datadir::{Encryption, Keeper, Layout, MARK, Place};
use holdfast_metadata_server::health::{Code, OR_RESTORE};
use holdfast_setup::layout;
use holdfast_types::ServerId;
use holdfast_wire::authority::Holder;
use holdfast_wire::health::{CLUSTER, Finding};
use holdfast_wire::hosts::Host;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const RECORD: &str = "restore.json";
const OR_HOST_RESTORE: &str =
    "If a majority is lost for good, restore the metadata on one former voter: `holdfast host restore --disk DIR`.";

/// A restore that has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Tells one run of the command from the next.
    pub nonce: u64,
    /// The metadata server that this host is to run for each shard, by the shard's number. Those of the further shards are
    /// *stand-ins*, which other hosts replace.
    pub servers: BTreeMap<u32, MetadataAddress>,
    /// The metadata servers that this host's cluster file had.
    pub former: Vec<MetadataAddress>,
    /// The one that this host ran.
    #[serde(rename = "former_seat")]
    pub former_metadata_id: Option<u64>,
    /// Whether this host had the roster in a file before.
    pub had_roster: bool,
    /// The storage nodes that the operator has left out.
    pub without: BTreeSet<u64>,
    pub accept_unknown: bool,
    /// Whether the rows come from the copies on the data disks. The staged backup may then have only shard 0.
    #[serde(default)]
    pub is_from_copies: bool,
    #[serde(default)]
    pub accept_data_loss: bool,
    /// This host, and those that have joined since.
    pub joined: BTreeMap<u64, Host>,
    /// The nodes that did not answer at the last attempt, and where they were looked for.
    pub silent: BTreeMap<u64, String>,
    /// Why that attempt failed otherwise.
    pub obstacle: Option<String>,
    /// Whether the servers' data is complete, so that they may have run.
    pub is_written: bool,
}

impl Pending {
    pub fn load(host_dir: &HostDir) -> Result<Option<Self>> {
        host_dir::read(&host_dir.own(RECORD))
    }

    /// Durable on return.
    pub fn save(&self, host_dir: &HostDir) -> Result<()> {
        host_dir::write(&host_dir.own(RECORD), self)
    }

    /// Removes the record, and then the copy of the backup.
    pub fn remove(host_dir: &HostDir) -> Result<()> {
        host_dir::remove(&host_dir.own(RECORD))?;
        std::fs::File::open(host_dir.own(""))?.sync_all()?;
        Self::remove_backup(host_dir)
    }

    pub fn remove_backup(host_dir: &HostDir) -> Result<()> {
        host_dir::remove(&folder(host_dir))?;
        host_dir::remove(&host_dir.server("restore", 1))
    }

    /// The id of the server of shard 1.
    pub fn metadata_id(&self) -> u64 {
        self.servers[&1].id
    }

    /// What it waits for, and what the operator does about that.
    pub fn state(&self, host_dir: &HostDir) -> (String, String) {
        let command = |words: &str| host_command(host_dir.path(), words);
        let without = self.without.iter().chain(self.silent.keys()).map(|id| format!(" --without-storage {id}"));
        let source = (!self.is_from_copies).then(|| format!(" {}", quote(&backup(host_dir))));
        let accepted = [(self.accept_unknown, " --accept-unknown"), (self.accept_data_loss, " --accept-data-loss")];
        let accepted = accepted.into_iter().filter(|(is_given, _)| *is_given).map(|(_, option)| option.to_owned());
        let again = format!("restore{}", source.into_iter().chain(without).chain(accepted).collect::<String>());
        let nodes: Vec<String> = self.silent.iter().map(|(id, address)| format!("{id} ({address})")).collect();
        match &self.obstacle {
            Some(obstacle) => (
                format!("the metadata restore on this host cannot go on: {obstacle}"),
                format!("It tries again by itself. To change its options, add them to: {}", command(&again)),
            ),
            None if nodes.is_empty() => (
                "the metadata is being restored on this host".into(),
                "Wait, and check that holdfast-host.service runs here.".into(),
            ),
            None => (
                format!("the metadata restore on this host waits for storage nodes {}", nodes.join(", ")),
                format!(
                    "Start their hosts' services, or join each host again with its disks; `{}` prints the command. If \
                     they cannot be started, go on without them. Groups that they may have written alone then wait for them: {}",
                    command("token"),
                    command(&again)
                ),
            ),
        }
    }
}

/// Where the copy of the backup is kept: with the servers' data, because it may be large.
pub fn folder(host_dir: &HostDir) -> PathBuf {
    host_dir.data("restore", 1)
}

/// The staged backup. Other files beside it differ only in their extension.
pub fn backup(host_dir: &HostDir) -> PathBuf {
    holdfast_datadir::store_of(&folder(host_dir)).join("metadata.bak")
}

/// Creates the folder, or unlocks it. With `encryption`, it is never plain.
pub fn open_folder(host_dir: &HostDir, encryption: Option<Encryption>) -> Result<()> {
    let path = folder(host_dir);
    layout::create_private(&path)?;
    let layout = Layout {
        identity: "IDENTITY",
        marker: format!("a metadata restore{MARK}").into(),
        is_of_store: |name| name.starts_with("IDENTITY") || name.starts_with("metadata.") || name.starts_with('.'),
        kept: &[],
        after_copy: |_, _| Ok(()),
    };
    // No server has this id, and the keeper reports to no metadata server.
    let keeper = Keeper::new(Holder::Metadata(ServerId(0)), encryption, vec![Place { disk: None, path, layout }]);
    keeper.unlock()?;
    Ok(keeper.open(None).map(drop)?)
}

/// Makes a complete file the staged backup. Durable on return.
pub fn keep_backup(host_dir: &HostDir, staged: &Path) -> Result<()> {
    let path = backup(host_dir);
    std::fs::rename(staged, &path).context("cannot keep the backup")?;
    Ok(std::fs::File::open(path.with_file_name(""))?.sync_all()?)
}

pub fn is_pending(host_dir: &HostDir) -> bool {
    host_dir.own(RECORD).exists()
}

/// Changes whenever a restore begins, is repeated, or ends.
pub fn stamp(host_dir: &HostDir) -> Option<u64> {
    Pending::load(host_dir).ok().flatten().map(|pending| pending.nonce)
}

/// Rewords the findings of a cluster without a leader, if `holdfast host` wrote its cluster file.
pub fn explain(findings: &mut Vec<Finding>, file: &ClusterFile) {
    let directory = layout::directory_around(file);
    let Some(host_dir) = Managed::at(&directory).and_then(|_| HostDir::new(&directory).ok()) else { return };
    if let Ok(Some(pending)) = Pending::load(&host_dir) {
        let (summary, action) = pending.state(&host_dir);
        *findings = vec![Code::NoQuorum.finding(CLUSTER, format!("no quorum: {summary}"), action)];
    }
    for finding in findings {
        finding.action = finding.action.replace(OR_RESTORE, OR_HOST_RESTORE);
    }
}

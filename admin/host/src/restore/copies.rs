//! A restore without a backup: makes one from the copies that the metadata servers have kept on the data disks.
//!
//! The command reads only shard 0, from this host's own copy, to learn who belongs to the cluster. The rows that are
//! restored come later, from the newest copies that any storage node has.

use super::pending::{self, Pending};
use crate::local::host_dir::HostDir;
use crate::rules::copies::{self, Choice, Located};
use anyhow::{Result, bail, ensure};
use bytes::{Buf, Bytes};
use holdfast_metadata_server::copy::{AssembleError, CopyDirectory, Source, assemble, copies_in};
use holdfast_metadata_server::restore::{Before, survey_rows};
use holdfast_setup::restore::Nodes;
use holdfast_types::{ClusterId, ShardId, readable};
use holdfast_wire::hosts::machine_of;
use holdfast_wire::metadata_copy::{CopyRequest, Manifest, Part};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// A copy on a disk of this host.
pub struct Local(CopyDirectory, Manifest);

impl Source for Local {
    fn manifest(&self) -> &Manifest {
        &self.1
    }

    fn open(&self, part: Part) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(File::open(self.0.file(part, self.1.generation))?))
    }
}

/// The copy in these unlocked stores that is the furthest in shard 0.
pub fn newest_in(stores: &[PathBuf], cluster: Option<ClusterId>) -> Option<Local> {
    let all = stores.iter().flat_map(|store| copies_in(store));
    let own = all.filter(|(_, manifest)| cluster.is_none_or(|cluster| cluster == manifest.cluster));
    own.max_by_key(|(_, manifest)| manifest.at[0].0).map(|(directory, manifest)| Local(directory, manifest))
}

/// Writes a file with the rows of shard 0, from the copy in these stores.
pub fn stage_own(stores: &[PathBuf], cluster: Option<ClusterId>, to: &Path) -> Result<()> {
    ensure!(cluster.is_some(), "these disks have data of several clusters; give only those of one with --disk DIR");
    let elsewhere = || {
        let servers = stores.iter().flat_map(|store| holdfast_storage_server::last_known_servers(store));
        let machines: BTreeSet<String> = servers.map(|server| machine_of(&server.address).to_owned()).collect();
        let machines = Vec::from_iter(machines).join(", ");
        let known = if machines.is_empty() { machines } else { format!(" (they were at {machines})") };
        format!(
            "Nothing was changed. Run this command on a host that was a voter{known}, with all its disks, and then join \
             this one. If none has a copy, name a metadata backup"
        )
    };
    let Some(own) = newest_in(stores, cluster) else {
        bail!("this host's disks have no copy of the metadata. {}", elsewhere())
    };
    match assemble(&own, &[], to) {
        Err(error @ AssembleError::Unusable { .. }) => bail!("{error}. {}", elsewhere()),
        other => Ok(other?),
    }
}

/// Replaces the staged file by a whole backup, from the newest copies that can be read. Returns lines for the report.
pub async fn gather(host_dir: &HostDir, before: &Before, pending: &Pending, nodes: &Nodes<'_>) -> Result<Vec<String>> {
    let cluster = host_dir.cluster_file()?.cluster;
    let shards: Vec<ShardId> = pending.servers.keys().copied().map(ShardId).collect();
    let mut held = nodes.copies().await?;
    held.values_mut().for_each(|held| held.copies.retain(|(_, copy)| copy.cluster == cluster));
    let servers = before.servers.keys().map(|id| (*id, before.shards[id])).collect();
    let staged = pending::backup(host_dir).with_extension("new");
    let mut lines = Vec::new();
    let choice = loop {
        let earlier: String = lines.iter().map(|line| format!("{line}; ")).collect();
        let choice = match copies::choose(&held, &shards, &servers) {
            Ok(choice) => choice,
            Err(ShardId(shard)) => bail!(
                "{earlier}no storage node has a copy of metadata shard {shard}. Join a host that ran a server of that shard, \
                 with all its disks, or name a metadata backup"
            ),
        };
        if let Some(outdated) = choice.outdated.filter(|_| !pending.accept_data_loss) {
            bail!(
                "{earlier}{}. Join the other hosts that were voters, with all their disks. Only if no newer copy or backup \
                 exists, --accept-data-loss gives up the files that were made meanwhile",
                lag(outdated)
            );
        }
        match fetch(nodes, &choice, &staged) {
            Ok(()) => break choice,
            Err(AssembleError::Unusable { manifest, reason }) => {
                held.values_mut().for_each(|held| held.copies.retain(|(_, copy)| *copy != *manifest));
                lines.push(AssembleError::Unusable { manifest, reason }.to_string());
            }
            Err(error) => return Err(error.into()),
        }
    };
    let (_, survey, _) = survey_rows(&staged, &mut |_| {})?;
    ensure!(
        survey.needed_shards()?.iter().all(|shard| shards.contains(shard)),
        "this host's copy is older than a metadata shard. Run `holdfast host restore` on the host of storage node {} instead",
        choice.of_cluster.node.0
    );
    pending::keep_backup(host_dir, &staged)?;
    lines.extend(choice.of_volumes.iter().map(|Located { node, manifest, .. }| {
        format!("metadata shard {} comes from the copy on storage node {}", manifest.shard.0, node.0)
    }));
    lines.extend(choice.outdated.map(|outdated| format!("warning: {}", lag(outdated))));
    Ok(lines)
}

fn lag((ShardId(shard), seconds): (ShardId, i64)) -> String {
    let seconds = readable::seconds(seconds.unsigned_abs());
    format!("the newest copy of metadata shard {shard} is outdated: the cluster went on for {seconds} without it")
}

fn fetch(nodes: &Nodes<'_>, choice: &Choice, to: &Path) -> Result<(), AssembleError> {
    let remote: Vec<Remote<'_>> = choice.of_volumes.iter().map(|copy| Remote { nodes, copy }).collect();
    let of_volumes: Vec<&dyn Source> = remote.iter().map(|copy| copy as &dyn Source).collect();
    assemble(&Remote { nodes, copy: &choice.of_cluster }, &of_volumes, to)
}

/// A copy that is read from its storage node.
#[derive(Clone, Copy)]
struct Remote<'a> {
    nodes: &'a Nodes<'a>,
    copy: &'a Located,
}

impl Source for Remote<'_> {
    fn manifest(&self) -> &Manifest {
        &self.copy.manifest
    }

    fn open(&self, part: Part) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(RemoteFile { remote: *self, part, offset: 0, piece: Bytes::new() }))
    }
}

struct RemoteFile<'a> {
    remote: Remote<'a>,
    part: Part,
    /// Where the next piece begins.
    offset: u64,
    /// The unread rest of the last piece.
    piece: Bytes,
}

impl Read for RemoteFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() {
            let Located { node, disk, manifest: Manifest { shard, generation, .. } } = *self.remote.copy;
            let request = CopyRequest::Read { disk, shard, generation, part: self.part, offset: self.offset };
            self.piece = self.remote.nodes.read_copy(node, request).map_err(io::Error::other)?;
            self.offset += self.piece.len() as u64;
        }
        (&mut self.piece).reader().read(buffer)
    }
}

//! The disks that blocks are salvaged from: those of running nodes, and directories on this machine.

use crate::common::SERVER_TIMEOUT;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::Cluster;
use holdfast_datadir::Encryption;
use holdfast_metadata_server::health::disk_subject;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_storage_server::unused_disk::{DiskReader, UnusedDisk};
use holdfast_types::{ChunkKey, ClusterId, GroupId, MemberId, NodeId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::loss::IntactVersion;
use holdfast_wire::map::ClusterMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub(super) enum Source {
    Running(MemberId),
    /// With the node that it belonged to.
    Unused(NodeId, DiskReader),
}

/// Opens the store of this cluster in a directory, or the only one directly below it. Returns its node too.
pub(super) fn open(path: &Path, cluster: ClusterId, key: Option<&Encryption>) -> Result<(NodeId, UnusedDisk)> {
    let failed = || format!("cannot read the disk {}", path.display());
    let below = std::fs::read_dir(path).with_context(failed)?.flatten().map(|entry| entry.path());
    let store = |path: PathBuf| Some((DiskIdentity::of_directory(&path)?, path));
    let stores: Vec<_> = store(path.to_owned()).map_or_else(|| below.filter_map(store).collect(), |own| vec![own]);
    ensure!(
        !stores.is_empty(),
        "{}: it has no data of a storage node. Name the directory with the file `identity`",
        failed()
    );
    let own: Vec<_> = stores.iter().filter(|(identity, _)| identity.cluster == cluster).collect();
    for (_, path) in own.iter().filter(|(_, path)| !holdfast_datadir::is_readable(path)) {
        holdfast_datadir::unlock(path, key)
            .context("give the disk's key with --disk-key-file or --disk-key-command")?;
    }
    match own.as_slice() {
        [] => bail!("{}: it belongs to another cluster", failed()),
        [(identity, path)] => UnusedDisk::open(path, *identity)
            .map(|disk| (identity.node, disk))
            .with_context(|| format!("{}, which must be writable and used by no node", failed())),
        [(_, first), ..] => {
            bail!("{}: it has the data of several nodes. Name each, such as {}", failed(), first.display())
        }
    }
}

/// Sends a request to a storage node.
pub(super) async fn ask(
    cluster: &Cluster,
    map: &ClusterMap,
    node: NodeId,
    request: AdminRequest,
) -> Result<AdminAnswer> {
    let silent = || format!("storage node {} does not answer", node.0);
    let address = &map.nodes.get(&node).with_context(silent)?.address;
    match cluster.ask_storage(node, address, request, SERVER_TIMEOUT).await.with_context(silent)? {
        AdminAnswer::Refused(reason) => bail!("storage node {}: {reason}", node.0),
        answer => Ok(answer),
    }
}

impl Source {
    /// A disk as a source for each of its groups.
    pub(super) fn of_unused((node, disk): &(NodeId, UnusedDisk)) -> Vec<(GroupId, Self)> {
        disk.groups().into_iter().map(|group| (group, Self::Unused(*node, disk.reader()))).collect()
    }

    pub(super) fn name(&self) -> String {
        match self {
            Self::Running(member) => disk_subject(member.node, member.disk),
            Self::Unused(node, _) => format!("the former disk of storage node {}", node.0),
        }
    }

    pub(super) async fn list(
        &self,
        cluster: &Cluster,
        map: &ClusterMap,
        group: GroupId,
        chunk: ChunkKey,
    ) -> Result<Vec<IntactVersion>> {
        match *self {
            Self::Unused(_, ref reader) => Ok(reader.list_intact(group, chunk)?),
            Self::Running(member) => {
                match ask(cluster, map, member.node, AdminRequest::ListIntact { member, group, chunk }).await? {
                    AdminAnswer::Intact(versions) => Ok(versions),
                    other => bail!("{member} sent an unexpected response: {other:?}"),
                }
            }
        }
    }

    pub(super) async fn read(
        &self,
        cluster: &Cluster,
        map: &ClusterMap,
        group: GroupId,
        chunk: ChunkKey,
        blocks: Range<u32>,
    ) -> Result<Vec<(u32, Bytes)>> {
        match *self {
            Self::Unused(_, ref reader) => Ok(reader.read_intact(group, chunk, blocks)?),
            Self::Running(member) => {
                match ask(cluster, map, member.node, AdminRequest::ReadBlocks { member, group, chunk, blocks }).await? {
                    AdminAnswer::Blocks(blocks) => Ok(blocks),
                    other => bail!("{member} sent an unexpected response: {other:?}"),
                }
            }
        }
    }
}

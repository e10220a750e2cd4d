//! Decides, without writing anything, whether a store may be created in a disk directory that has none.
//!
//! An empty directory is a new disk, or the mount point of a disk that is not mounted. The node creates a store only if
//! the cluster has never seen it in use, if the directory is on an empty file system of its own, or if an operator has
//! created the file `new-disk` in it.

use crate::chunk_store::IDENTITY_FILE;
use crate::config::{Config, DiskConfig};
use crate::control::Control;
use crate::kept::servers::ServersFile;
use crate::status::Missing;
use holdfast_rpc::{ConnectError, Identity};
use holdfast_types::{DiskId, MapVersion, NodeId};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::health::DiskReports;
use holdfast_wire::map::{ClusterMap, DiskRecord, MapUpdate};
use holdfast_wire::metadata::{MetadataError, Request, Response};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An operator creates this file to declare a disk new. The node removes it once the store exists.
pub const CONSENT: &str = "new-disk";

/// Timeout of one request to the leader.
const PATIENCE: Duration = Duration::from_secs(1);

/// The disks whose store must not be created, each with the reason. May wait for the leader. `None` on shutdown.
///
/// # Errors
/// When the address of a metadata server is malformed.
pub(crate) async fn refused(
    config: &Config,
    identity: &Identity,
    mut shutdown: watch::Receiver<bool>,
) -> Result<Option<BTreeMap<DiskId, String>>, ConnectError> {
    let doubtful: Vec<&DiskConfig> = config.disks.iter().filter(|disk| is_doubtful(disk)).collect();
    let Some(first) = doubtful.first() else { return Ok(Some(BTreeMap::new())) };
    tracing::info!(path = %first.path.display(), "the directory holds no data: asking the metadata leader whether it is a new disk");
    let kept = ServersFile::new(config.disks.iter().map(|disk| disk.store()).collect()).with_spare(config);
    let control = Control::new(identity, &config.metadata, kept)?;
    let map = tokio::select! {
        map = fetch_map(&control, config.node_id()) => Some(map),
        _ = shutdown.wait_for(|stop| *stop) => None,
    };
    let refusal = |map: &ClusterMap, disk: &DiskConfig| Some((disk.disk_id(), refusal(config.node_id(), disk, map)?));
    let refused: Option<BTreeMap<DiskId, String>> =
        map.map(|map| doubtful.iter().filter_map(|disk| refusal(&map, disk)).collect());
    let empty: Vec<DiskId> = refused.iter().flat_map(BTreeMap::keys).copied().collect();
    if !empty.is_empty() {
        // A node with no other disk exits before its first heartbeat.
        control.tell_and_wait(&AdminRequest::ReportDisks(DiskReports { empty, damage: Vec::new() })).await;
    }
    control.close().await;
    Ok(refused)
}

async fn fetch_map(control: &Control, node: NodeId) -> ClusterMap {
    let mut hint_at = Some(Instant::now() + 10 * PATIENCE);
    loop {
        if hint_at.take_if(|due| Instant::now() >= *due).is_some() {
            tracing::warn!(
                "no metadata leader answers. If one runs, this node's certificate may have expired, or the authority was \
                 rotated: get new files with `holdfast admin ca issue storage {} --out new-certificate` and restart",
                node.0
            );
        }
        match control.ask(Request::GetMap { have: MapVersion(0), wait: false }, PATIENCE, PATIENCE).await {
            Ok(Response::Map(MapUpdate::Full(map))) => return std::sync::Arc::unwrap_or_clone(map),
            // A removed node gets no map. Its heartbeat is refused too, which tells the operator why.
            Ok(Response::Map(MapUpdate::Unchanged)) | Err(MetadataError::Invalid { .. }) => {
                return ClusterMap::default();
            }
            other => tracing::debug!(?other, "no map yet"),
        }
        tokio::time::sleep(PATIENCE / 10).await;
    }
}

/// Whether only the cluster can tell if a store may be created for this disk.
pub(crate) fn is_doubtful(disk: &DiskConfig) -> bool {
    // Only absence matters here. Opening the disk reports any other error.
    let is_missing = |name| matches!(disk.path.join(name).try_exists(), Ok(false));
    let has_no_store = is_missing(IDENTITY_FILE) && !holdfast_datadir::is_encrypted(&disk.path);
    has_no_store && is_missing(CONSENT) && !is_on_empty_file_system(&disk.path)
}

/// Whether an operator has declared the disk new.
pub(crate) fn has_consent(disk: &DiskConfig) -> bool {
    disk.path.join(CONSENT).exists()
}

/// Whether the map shows that a disk has been in use.
pub(crate) fn was_used(node: NodeId, id: DiskId, map: &ClusterMap) -> bool {
    let is_new = |known: &DiskRecord| known.capacity == 0 && known.incarnation == Missing::New.incarnation();
    let record = map.nodes.get(&node).and_then(|record| record.disks.iter().find(|known| known.id == id));
    record.is_some_and(|known| !is_new(known))
        || map.groups().any(|(group, _)| map.homes_of(group).contains(&(node, id)))
}

/// Why a doubtful disk is refused; `None` if it has never been in use.
fn refusal(node: NodeId, disk: &DiskConfig, map: &ClusterMap) -> Option<String> {
    let path = disk.path.display();
    was_used(node, disk.disk_id(), map).then(|| {
        format!(
            "the directory holds no data, but the cluster knows this disk. If the disk is not mounted, mount it. \
             If it is a new disk, run `mkdir -p {path} && touch {path}/{CONSENT}`: it refills from the other replicas. \
             If the node has exited, start the node again afterwards"
        )
    })
}

/// Removes the operator's consent, so that it covers one disk only.
///
/// # Errors
/// What the file system reports.
pub(crate) fn consume_consent(disk: &DiskConfig) -> io::Result<()> {
    match std::fs::remove_file(disk.path.join(CONSENT)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Whether the file system of `path` holds nothing but the directories that lead to it.
fn is_on_empty_file_system(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else { return false };
    let mut child = None;
    for directory in path.ancestors() {
        match holds_only(directory, child) {
            Ok(true) if is_root_of_file_system(directory) => return true,
            Ok(true) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(false) | Err(_) => return false,
        }
        child = directory.file_name();
    }
    false
}

fn holds_only(directory: &Path, child: Option<&OsStr>) -> io::Result<bool> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        // A running node goes on saving its small files at the path of a failed disk, and so on that disk's replacement.
        let is_kept_file = child.is_none() && name.as_encoded_bytes().starts_with(b".") && entry.file_type()?.is_file();
        let is_leftover = child.is_none() && holdfast_datadir::is_leftover(&name.to_string_lossy());
        if !is_kept_file && !is_leftover && name != "lost+found" && Some(name.as_os_str()) != child {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a directory is the root of a mounted file system. A bind mount of a subdirectory does not count, because
/// that is how a container sees its host's empty mount point.
fn is_root_of_file_system(directory: &Path) -> bool {
    let Ok(status) = rustix::fs::statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID) else { return false };
    if !status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return false;
    }
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    // The fields are the mount's id, its parent's id, the device, and the directory of the file system that is mounted.
    String::from_utf8_lossy(&mounts).lines().any(|line| {
        let mut fields = line.split(' ');
        fields.next().and_then(|id| id.parse().ok()) == Some(status.stx_mnt_id) && fields.nth(2) == Some("/")
    })
}

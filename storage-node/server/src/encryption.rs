//! A node's disk directories as `holdfast_datadir` sees them. The rest of the node sees only their stores.

use crate::blank::CONSENT;
use crate::chunk_store::{DiskIdentity, IDENTITY_FILE};
use crate::config::{Config, DiskConfig};
use crate::disk::Store;
use holdfast_datadir::{Keeper, Layout, Place};
use holdfast_types::DiskId;
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{Directories, Protection};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// What a storage node keeps in the directory of this disk.
pub fn layout(owner: DiskIdentity) -> Layout {
    Layout { identity: IDENTITY_FILE, marker: owner.marker(), is_of_store, kept: &[CONSENT], after_copy }
}

/// The copy of the ballast has its length, but not its space. The node makes a missing one anew.
fn after_copy(_: &Path, copy: &Path) -> io::Result<()> {
    match std::fs::remove_file(copy.join("ballast")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn is_of_store(name: &str) -> bool {
    let name = name.trim_end_matches(".new");
    let kept_files = [
        ".cluster-map",
        ".damaged",
        ".families",
        holdfast_wire::metadata_copy::DIRECTORY,
        ".metadata-servers.toml",
        ".operators",
        ".renewed.pem",
        ".revocations",
        ".scrubs.toml",
        ".watermark",
    ];
    kept_files.contains(&name)
        || [IDENTITY_FILE, "index", "ballast", "history", "probe", "space-trial"].contains(&name)
        || ["journal", "extent-", ".partial-"].iter().any(|start| name.starts_with(start))
}

/// The keeper of a node's directories.
pub fn keeper(config: &Config) -> Arc<Keeper> {
    let place = |disk: &DiskConfig| Place {
        disk: Some(disk.disk_id()),
        path: disk.path.clone(),
        layout: layout(config.owner_of(disk)),
    };
    Keeper::new(Holder::Storage(config.node_id()), config.encryption.clone(), config.disks.iter().map(place).collect())
}

/// The open disks that are plain, and have no replica of any group. Blocks on I/O.
pub(crate) fn blank_and_plain(config: &Config, stores: &[(DiskId, Store)]) -> Vec<DiskId> {
    let is_declared = config.encryption.as_ref().is_some_and(|settings| settings.declared);
    let is_blank =
        |disk: &&DiskConfig| stores.iter().any(|(id, store)| *id == disk.disk_id() && store.groups().is_empty());
    let is_plain = |disk: &&DiskConfig| holdfast_datadir::protection(&disk.path, is_declared) == Protection::Plain;
    config.disks.iter().filter(is_blank).filter(is_plain).map(DiskConfig::disk_id).collect()
}

/// Returns once a disk that is locked now has got its key.
pub(crate) fn unlocked(keeper: &Keeper, disk: DiskId) -> impl Future<Output = ()> + use<> {
    let is_locked = move |report: &Option<Directories>| {
        report.iter().flat_map(|report| &report.directories).any(|it| it.disk == Some(disk) && it.is_locked)
    };
    let mut reports = keeper.reports();
    let was_locked = is_locked(&reports.borrow());
    async move {
        if !was_locked || reports.wait_for(|report| !is_locked(report)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

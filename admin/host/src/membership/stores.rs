//! Finds the stores of storage nodes on a host's disks, and says what becomes of each.
//!
//! Invariants:
//! * A store is known by its identity file, never by its path or the name of its directory.
//! * A command that is given a disk either uses each store on it, or names it. Nothing here deletes one.

use crate::caller;
use crate::local::host_dir::{self, HostDir, Record};
use crate::local::paths::{host_command, quote};
use crate::local::servers;
use crate::rules::Node;
use anyhow::{Result, ensure};
use holdfast_client::Cluster;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_storage_server::config::{Config, DiskConfig};
use holdfast_types::MemberId;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::hosts::machine_of;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The ports of a second host on one machine begin at least this far above those of the first.
const PORT_DISTANCE: u64 = 1000;

/// A store's directory, and its owner.
pub type Store = (PathBuf, DiskIdentity);

/// The directories in which `holdfast host` or `init` may have put a store on a disk, and the disk's own.
pub fn places(disk: &Path) -> Vec<PathBuf> {
    let is_usual = |name: &str| ["holdfast-", "storage-", "data"].iter().any(|start| name.starts_with(start));
    let mut places = host_dir::entries(disk, is_usual);
    for server in host_dir::entries(disk, |name| name.starts_with("storage-")) {
        places.extend(host_dir::entries(&server, |name| name.starts_with("data")));
    }
    places.sort();
    places.insert(0, disk.into());
    places
}

/// Those on these disks, and then those of nodes without disks.
fn all_places(host_dir: &HostDir, disks: &[PathBuf]) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for place in disks.iter().flat_map(|disk| places(disk)).chain(host_dir.default_disks()) {
        if !all.contains(&place) {
            all.push(place);
        }
    }
    all
}

fn store(path: PathBuf) -> Option<Store> {
    DiskIdentity::of_directory(&path).map(|owner| (path, owner))
}

/// The stores on these disks, or in the default place.
pub fn on(host_dir: &HostDir, disks: &[PathBuf]) -> Vec<Store> {
    all_places(host_dir, disks).into_iter().filter_map(store).collect()
}

/// Those of one cluster.
pub fn of_cluster(host_dir: &HostDir, disks: &[PathBuf], cluster: &str) -> Vec<Store> {
    on(host_dir, disks).into_iter().filter(|(_, owner)| owner.cluster.to_string() == cluster).collect()
}

pub fn announce_takeover((path, owner): &Store) {
    eprintln!("This host takes over {}, which is disk {} of storage node {}.", quote(path), owner.disk.0, owner.node.0);
}

/// Makes a node's configuration follow its stores, which may have moved among its paths, or to the `given` disks.
pub async fn follow(host_dir: &HostDir, config: &mut Config, given: &[PathBuf]) -> Result<()> {
    let base = host_dir.server("storage", config.id);
    let own = |path: &Path| {
        let owner = DiskIdentity::of_directory(&base.join(path))?;
        Some(owner).filter(|owner| (owner.cluster, owner.node) == (config.cluster_id(), config.node_id()))
    };
    let mut found: Vec<Store> =
        config.disks.iter().filter_map(|disk| Some((disk.path.clone(), own(&disk.path)?))).collect();
    for path in given.iter().flat_map(|disk| places(disk)) {
        let Some(owner) = own(&path) else { continue };
        match found.iter_mut().find(|(_, other)| *other == owner) {
            None => found.push((path, owner)),
            Some((used, _)) if base.join(&*used).canonicalize().ok() == path.canonicalize().ok() => {}
            Some((used, _)) => {
                let (new, old) = (quote(&path), quote(used));
                let both = format!("{new} and {old} are both disk {} of storage node {}", owner.disk.0, owner.node.0);
                ensure!(
                    is_awaited(host_dir, &path).await,
                    "{both}, and no group is known to wait for the first. Nothing was changed. If its data was given up, take \
                     that back with `holdfast admin storage salvage --disk {new}`. Move it away once the cluster is healthy. \
                     If the other is the old copy, stop the node and move that away. Then repeat this command"
                );
                ensure!(
                    !is_awaited(host_dir, &base.join(&*used)).await,
                    "{both}, and each has the only replica of some groups. Nothing was changed; keep both. Give up the \
                     first one's groups with `holdfast admin storage recover --accept-data-loss`, and then take their blocks \
                     back: holdfast admin storage salvage --disk {new}"
                );
                eprintln!("The node no longer uses {}; delete it once the cluster is healthy.", quote(used));
                *used = path;
            }
        }
    }
    place(&mut config.disks, found).iter().for_each(announce_takeover);
    Ok(())
}

/// Whether this store, and no copy that has run since, is the only member in sync of a group.
async fn is_awaited(host_dir: &HostDir, path: &Path) -> bool {
    let Some((DiskIdentity { node, disk, .. }, incarnation)) = DiskIdentity::with_incarnation(path) else {
        return false;
    };
    let Some(cluster) = host_dir.cluster_file().ok().and_then(|file| Cluster::connect(&file).ok()) else {
        return false;
    };
    let Ok(map) = cluster.map(LEADER_TIMEOUT).await else { return false };
    map.groups().any(|(_, view)| view.in_sync == [MemberId { node, disk, incarnation }])
}

/// Gives each disk the path of its store, and returns the stores that have moved. A disk whose path another has taken
/// gets that one's former path, or is left out.
fn place(disks: &mut Vec<DiskConfig>, mut found: Vec<Store>) -> Vec<Store> {
    found.retain(|(path, owner)| !disks.iter().any(|disk| disk.disk_id() == owner.disk && disk.path == *path));
    // A known disk must get its new path before an unknown one takes its former.
    found.sort_by_key(|(_, owner)| disks.iter().all(|disk| disk.disk_id() != owner.disk));
    for (path, owner) in &found {
        let displaced = disks.iter().position(|disk| disk.path == *path && disk.disk_id() != owner.disk);
        let known = disks.iter_mut().find(|disk| disk.disk_id() == owner.disk);
        match (known.map(|disk| std::mem::replace(&mut disk.path, path.clone())), displaced) {
            (Some(former), Some(at)) => disks[at].path = former,
            (Some(_), None) => {}
            (None, Some(at)) => disks[at] = DiskConfig::new(owner.disk.0, path.clone(), None),
            (None, None) => disks.push(DiskConfig::new(owner.disk.0, path.clone(), None)),
        }
    }
    found
}

/// The stores of other nodes that this host should go on with, because it has none of its own node, and the cluster may
/// wait for those.
pub async fn in_place_of_own(host_dir: &HostDir, record: &Record, given: &[PathBuf]) -> Vec<Store> {
    let Some((id, settings)) = record.storage.zip(record.settings.as_ref()) else { return Vec::new() };
    let configured = servers::configured_disks(host_dir, record).unwrap_or_default();
    let mut found = of_cluster(host_dir, &[given, &settings.disks, &configured].concat(), &record.cluster);
    found.retain(|(path, owner)| owner.node.0 == id || !servers::is_open(path));
    if found.is_empty() || found.iter().any(|(_, owner)| owner.node.0 == id) {
        return Vec::new();
    }
    let view = caller::leaders_view(host_dir).await.unwrap_or_default();
    found.retain(|(_, owner)| view.nodes.get(&owner.node.0).is_some_and(Node::is_awaited));
    found
}

/// Refuses a new disk with a last replica of a node that is down. It may have to go to another machine, and would take
/// this node's groups with it.
pub async fn refuse_needed(host_dir: &HostDir, record: &Record, disk: &Path) -> Result<()> {
    let is_of_other =
        |(_, owner): &Store| owner.cluster.to_string() == record.cluster && record.storage != Some(owner.node.0);
    for (path, owner) in places(disk).into_iter().filter_map(store).filter(is_of_other) {
        let view = caller::leaders_view(host_dir).await.unwrap_or_default();
        let node = view.nodes.get(&owner.node.0);
        ensure!(
            !node.is_some_and(|node| node.is_awaited() && node.last_replicas.contains(&owner.disk)),
            "nothing was changed, because {} is disk {} of storage node {}. {}",
            quote(&path),
            owner.disk.0,
            owner.node.0,
            remedy(host_dir, record, &path, owner, node)
        );
    }
    Ok(())
}

/// Names the stores on this host's disks that no node uses.
pub async fn name_unused(host_dir: &HostDir, record: &Record) {
    let Some(settings) = &record.settings else { return };
    let used = servers::configured_disks(host_dir, record).unwrap_or_default();
    let used: Vec<PathBuf> = used.iter().filter_map(|path| path.canonicalize().ok()).collect();
    let is_unused =
        |path: &PathBuf| !path.canonicalize().is_ok_and(|real| used.contains(&real)) && !servers::is_open(path);
    let mut view = None;
    for path in all_places(host_dir, &settings.disks).into_iter().filter(is_unused) {
        let words = match DiskIdentity::of_directory(&path) {
            None if path.join("identity").exists() && path.join("index").is_dir() => {
                "holds a storage node's data, but its identity file cannot be read. It is left alone".into()
            }
            None => continue,
            Some(owner) if owner.cluster.to_string() != record.cluster => format!(
                "holds data of storage node {} of another cluster, {}. It is left alone; delete it if that cluster no longer \
                 needs it",
                owner.node.0, owner.cluster
            ),
            Some(owner) => {
                if view.is_none() {
                    view = Some(caller::leaders_view(host_dir).await.unwrap_or_default());
                }
                let node = view.as_ref().and_then(|view| view.nodes.get(&owner.node.0));
                let remedy = remedy(host_dir, record, &path, owner, node);
                format!("is disk {} of storage node {}, and is not in use. {remedy}", owner.disk.0, owner.node.0)
            }
        };
        eprintln!("holdfast: warning: {} {words}", quote(&path));
    }
}

/// What to do about an unused store of this cluster. `node` is its owner, if a leader knows that.
fn remedy(host_dir: &HostDir, record: &Record, path: &Path, owner: DiskIdentity, node: Option<&Node>) -> String {
    let id = owner.node.0;
    match (node, &record.settings) {
        _ if record.storage == Some(id) => format!(
            "Delete it once the cluster is healthy. If groups wait for it, run: {}",
            host_command(host_dir.path(), &format!("update --disk {}", quote(path)))
        ),
        (Some(node), Some(settings)) if node.is_awaited() => {
            let port = settings.metadata_address.rsplit(':').next().and_then(|port| port.parse::<u64>().ok());
            let address =
                format!("{}:{}", machine_of(&settings.metadata_address), port.unwrap_or(0) + PORT_DISTANCE + 3 * id);
            let words = format!("join TOKEN --disk {} --address {}", quote(path), quote(Path::new(&address)));
            let command = host_command(&host_dir.path().with_file_name(format!("holdfast-node-{id}")), &words);
            format!(
                "That node is down, and may have the only replica of some data. Join another machine with this disk, or \
                 make a token with `holdfast host token` on a voter, and run the node as a second host here: {command}"
            )
        }
        (Some(node), _) if node.place != StoragePlace::Gone => format!(
            "That node runs at {}. If it lacks this disk, put the disk back there. Otherwise delete the directory once the \
             cluster is healthy",
            node.address
        ),
        _ => format!(
            "Delete it once the cluster is healthy. If data was given up, take it back from there: holdfast admin storage \
             salvage --disk {}",
            quote(path)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::{ClusterId, DiskId, NodeId};

    /// Disk 1 is at "a" in pool "x", and disk 2 at "b". Returns each disk's id, path and pool after these finds.
    fn placed(found: &[(&str, u32)]) -> String {
        let mut disks = vec![DiskConfig::new(1, "a".into(), Some("x".into())), DiskConfig::new(2, "b".into(), None)];
        let owner = |disk| DiskIdentity { cluster: ClusterId(1), node: NodeId(1), disk: DiskId(disk) };
        place(&mut disks, found.iter().map(|(path, disk)| (path.into(), owner(*disk))).collect());
        let word =
            |disk: &DiskConfig| format!("{}{}{}", disk.id, disk.path.display(), disk.pool.as_deref().unwrap_or(""));
        disks.iter().map(word).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_disk_keeps_its_id_and_its_pool_at_any_path() {
        assert_eq!(placed(&[("a", 1), ("b", 2)]), "1ax 2b");
        assert_eq!(placed(&[("c", 1)]), "1cx 2b", "moved");
        assert_eq!(placed(&[("a", 2), ("b", 1)]), "1bx 2a", "exchanged");
        assert_eq!(placed(&[("a", 2)]), "1bx 2a", "exchanged, and one is not mounted");
        assert_eq!(
            placed(&[("a", 7), ("c", 1)]),
            "1cx 2b 7a",
            "a former disk is back in the place of one that has moved"
        );
        assert_eq!(placed(&[("b", 7)]), "1ax 7b");
    }
}

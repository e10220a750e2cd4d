//! Adds, replaces and removes the disks of a host's storage node. Its config.toml says which it has.
//!
//! A node never serves a group from two disks. So if no other host can take a disk's groups, as on three hosts, the node
//! first stops using the disk, and its other disks then refill from the other hosts.
//!
//! Invariants:
//! * A disk leaves the configuration only if each of its groups has a majority in sync without it.
//! * Its data is deleted only after no group is placed on it.

use crate::caller::{self, Caller};
use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::{host_command, quote};
use crate::local::services::{Service, Services};
use crate::local::{disk_key, servers, settings};
use crate::membership::last_copy::{self, STRANDED};
use crate::membership::stores;
use crate::protocol::{Change, PollResponse, Request};
use anyhow::{Context, Result, ensure};
use holdfast_args::Resources;
use holdfast_client::Cluster;
use holdfast_datadir::Encryption;
use holdfast_storage_server::chunk_store::DiskIdentity;
use holdfast_storage_server::config::{Config, DiskConfig};
use holdfast_types::{DiskId, NodeId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);
const LEADER_TIMEOUT: Duration = Duration::from_mins(1);
/// A drain without progress for this long has no target. A node that has just started takes no groups for 10 s.
const STALLED_AFTER: Duration = Duration::from_secs(15);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// A failed disk may not resolve.
fn resolved(given: &Path) -> PathBuf {
    given.canonicalize().or_else(|_| std::path::absolute(given)).unwrap_or_default()
}

/// Whether the operator means this disk.
fn is_named(record: &Record, disk: &DiskConfig, given: &Path) -> bool {
    let given = resolved(given);
    servers::as_given(record, &disk.path) == given || stores::places(&given).contains(&disk.path)
}

/// The resources of a repeated `create` or `join`, without the empty directories of disks that have a last replica. Such
/// a disk may only not be mounted, so it takes `host update` to give it up.
pub async fn without_unmounted(host_dir: &HostDir, record: &Record, given: &Resources) -> Resources {
    let mut disks = given.disks.clone();
    let mut pools = given.pools.clone();
    for (position, directory) in given.disks.iter().enumerate().rev() {
        let Some(DiskId(id)) = awaited_at(host_dir, record, given, directory).await else { continue };
        eprintln!(
            "holdfast: warning: {} lacks this host's disk {id}, which may have the only replica of some groups. Mount that \
             disk, and repeat this command with it. If it is lost for good, accept the empty one: {}",
            quote(directory),
            host_command(host_dir.path(), &format!("update --disk {}", quote(&resolved(directory))))
        );
        if pools.len() == disks.len() {
            pools.remove(position);
        }
        disks.remove(position);
    }
    Resources { disks, pools, ..given.clone() }
}

/// The node's disk at a directory, if it may have a last replica, and is in none of the given directories.
async fn awaited_at(host_dir: &HostDir, record: &Record, given: &Resources, directory: &Path) -> Option<DiskId> {
    let config = servers::read_storage(host_dir, record).ok()?;
    let known =
        config.disks.iter().find(|disk| is_named(record, disk, directory) && !servers::has_store(&disk.path))?;
    let id = known.disk_id();
    let found = stores::of_cluster(host_dir, &given.disks, &record.cluster);
    if found.iter().any(|(_, owner)| owner.node == config.node_id() && owner.disk == id) {
        return None;
    }
    let Some(view) = caller::leaders_view(host_dir).await else { return Some(id) };
    view.nodes.get(&config.id)?.last_replicas.contains(&id).then_some(id)
}

/// Puts the given disks into the configuration. Returns whether a known one is empty, and has been declared new.
pub async fn add(host_dir: &HostDir, record: &mut Record, config: &mut Config, given: &Resources) -> Result<bool> {
    let directories = settings::prepare_disks(given, Services::of(host_dir).has_systemd())?;
    let encryption = disk_key::as_servers(host_dir, record.settings.as_ref())
        .or_else(|| config.encryption.as_ref().map(|_| Default::default()));
    // The operator's earlier word was only about the disks of that time.
    let encryption = encryption.map(|settings| Encryption { declared: given.encryption.disk_encrypted, ..settings });
    for (path, owner) in stores::of_cluster(host_dir, &directories, &record.cluster) {
        // Only its key tells which of two copies of a disk is the one that groups wait for.
        if owner.node == config.node_id() && config.disks.iter().all(|disk| disk.path != path) {
            disk_key::unlock(&path, encryption.as_ref())?;
        }
    }
    let before = config.disks.clone();
    stores::follow(host_dir, config, &directories).await?;
    let mut disk_paths = record.settings.as_ref().context("this host has no servers")?.disks.clone();
    let is_used = |disks: &[DiskConfig], directory: &Path| disks.iter().any(|disk| is_named(record, disk, directory));
    disk_paths.retain(|directory| is_used(&config.disks, directory) || !is_used(&before, directory));
    let mut is_replaced = false;
    for (position, directory) in directories.into_iter().enumerate() {
        let pool = given.pools.get(position).or(given.pools.first()).cloned();
        if let Some(known) = config.disks.iter_mut().find(|disk| is_named(record, disk, &directory)) {
            known.pool = pool.or(known.pool.take());
            if servers::is_awaited(&known.path) {
                disk_key::check_new_disk(host_dir, record, &known.path, encryption.as_ref()).await?;
            }
            is_replaced |= servers::declare_new(&known.path)?;
            if before.iter().any(|disk| disk.path == known.path) {
                continue;
            }
        } else {
            stores::refuse_needed(host_dir, record, &directory).await?;
            let path = directory.join(servers::folder_name(record, config.id));
            ensure!(
                !servers::has_store(&path),
                "{} holds the data of another storage node; move it away",
                quote(&path)
            );
            disk_key::check_new_disk(host_dir, record, &path, encryption.as_ref()).await?;
            servers::declare_new(&path)?;
            record.last_disk =
                config.disks.iter().chain(&before).fold(record.last_disk, |most, disk| most.max(disk.id)) + 1;
            config.disks.push(DiskConfig::new(record.last_disk, path, pool));
        }
        disk_paths.retain(|other| *other != directory);
        disk_paths.push(directory);
    }
    record.settings.iter_mut().for_each(|settings| settings.disks.clone_from(&disk_paths));
    if let ([], [pool]) = (given.disks.as_slice(), given.pools.as_slice()) {
        config.disks.iter_mut().for_each(|disk| disk.pool = Some(pool.clone()));
    }
    Ok(is_replaced)
}

/// Moves the data off the `removed` disks, and gives them up. It cancels the removal of the `kept` ones.
pub async fn remove(
    host_dir: &HostDir,
    record: &mut Record,
    status: &PollResponse,
    kept: &[PathBuf],
    removed: &[PathBuf],
) -> Result<()> {
    let mut config = servers::read_storage(host_dir, record)?;
    let id_of = |given: &PathBuf| config.disks.iter().find(|disk| is_named(record, disk, given)).map(|disk| disk.id);
    let mut named = Vec::new();
    for given in removed {
        let id = id_of(given).or(record.removed_disks.get(&resolved(given)).copied());
        let id =
            id.with_context(|| format!("{} is not a disk of this host; see `holdfast host list`", given.display()))?;
        named.push((resolved(given), id));
    }
    let leaving: BTreeSet<DiskId> = named.iter().map(|(_, id)| DiskId(*id)).collect();
    let kept: BTreeSet<DiskId> = kept.iter().filter_map(id_of).map(DiskId).collect();
    let retired = &(&status.retired_disks - &kept) | &leaving;
    let staying: Vec<&DiskConfig> = config.disks.iter().filter(|disk| !retired.contains(&disk.disk_id())).collect();
    ensure!(
        !staying.is_empty(),
        "this host would have no disk left; add its replacement with --disk DIR, or run `holdfast host leave`"
    );
    if !leaving.is_empty() {
        last_copy::refuse_loss(host_dir, config.node_id(), leaving.iter().copied()).await?;
    }
    if retired != status.retired_disks {
        let request = Request::Change { secret: record.secret.clone(), change: Change::RetiredDisks(retired) };
        Caller::of_member(host_dir, record)?.ask::<()>(&request).await?;
    }
    let Some((first, _)) = named.first() else { return Ok(()) };
    let cancel = host_command(host_dir.path(), &format!("update --disk {}", quote(first)));
    eprintln!(
        "The data moves to other disks of its pool that have room. To cancel, interrupt this and run `{cancel}`."
    );
    let used: Vec<&DiskConfig> = config.disks.iter().filter(|disk| leaving.contains(&disk.disk_id())).collect();
    let drain = Drain { cluster: Cluster::connect(&host_dir.cluster_file()?)?, node: config.node_id(), leaving };
    let services = Services::of(host_dir);
    if !used.is_empty() {
        let heirs = staying.iter().filter(|disk| used.iter().all(|old| old.pool == disk.pool));
        drain.wait(&heirs.map(|disk| disk.disk_id()).collect()).await?;
        record.last_disk = config.disks.iter().fold(record.last_disk, |most, disk| most.max(disk.id));
        record.removed_disks.extend(named.clone());
        record.needs_restart = true;
        host_dir.save(record)?;
        config.disks.retain(|disk| !drain.leaving.contains(&disk.disk_id()));
        servers::rewrite_storage(host_dir, &config)?;
        services.restart(Service::Storage(config.id), &servers::configured_disks(host_dir, record)?)?;
        record.needs_restart = false;
        host_dir.save(record)?;
        if !services.has_systemd() {
            eprintln!("Keep the disk until you have done that and have repeated this command, which then clears it.");
            return Ok(());
        }
    }
    drain.wait(&BTreeSet::new()).await?;
    for (given, id) in named {
        let path = given.join(servers::folder_name(record, config.id));
        if let Some(other) = DiskIdentity::of_directory(&path).filter(|owner| owner.disk != DiskId(id)) {
            eprintln!("{} is disk {}, not the removed disk {id}, and was not deleted.", quote(&path), other.disk.0);
            continue;
        }
        // A failed disk cannot be cleared, and a directory that was added by hand may hold other files.
        let is_cleared = servers::delete_store(&path).unwrap_or(false);
        if !is_cleared || servers::has_store(&given) {
            eprintln!("The node's data in {} is no longer needed, but was not deleted.", given.display());
        }
        record.settings.iter_mut().for_each(|settings| settings.disks.retain(|other| *other != given));
    }
    host_dir.save(record)
}

/// The disks of a node that give up their groups.
struct Drain {
    cluster: Cluster,
    node: NodeId,
    leaving: BTreeSet<DiskId>,
}

impl Drain {
    /// Waits until no group is left, or until the rest can only go to the `heirs` on this node, and can spare a replica.
    async fn wait(&self, heirs: &BTreeSet<DiskId>) -> Result<()> {
        let is_leaving = |(node, disk): &(NodeId, DiskId)| *node == self.node && self.leaving.contains(disk);
        let mut reported = Instant::now();
        let mut progress = (0, Instant::now());
        loop {
            // A move onto the disk may have been planned before it was retired.
            tokio::time::sleep(POLL).await;
            let map = self.cluster.map(LEADER_TIMEOUT).await?;
            let left: Vec<_> =
                map.groups().map(|(id, _)| id).filter(|id| map.homes_of(*id).iter().any(is_leaving)).collect();
            if left.len() != progress.0 {
                progress = (left.len(), Instant::now());
            }
            let can_spare = left.iter().all(|group| {
                let in_sync = map.view(*group).into_iter().flat_map(|view| &view.in_sync);
                in_sync.filter(|member| member.node != self.node).count() * 2 > map.homes_of(*group).len()
            });
            let is_everywhere = left.iter().all(|group| map.homes_of(*group).len() >= map.nodes.len());
            let is_stalled = is_everywhere || progress.1.elapsed() > STALLED_AFTER;
            if left.is_empty() || (is_stalled && can_spare && self.can_refill(heirs).await?) {
                return Ok(());
            }
            let mut views = left.iter().filter_map(|group| map.view(*group));
            let has_last = views.any(|view| view.in_sync.iter().all(|member| is_leaving(&(member.node, member.disk))));
            if has_last && progress.1.elapsed() > STALLED_AFTER {
                ensure!(
                    self.is_readable().await?,
                    "the disk is not in use, and has the only replica of some groups. {STRANDED}"
                );
            }
            if reported.elapsed() >= REPORT_EVERY {
                eprintln!("waiting for {} groups to move to other disks; see `holdfast status`", left.len());
                reported = Instant::now();
            }
        }
    }

    /// Whether the node serves from any of the disks.
    async fn is_readable(&self) -> Result<bool> {
        let status = holdfast_volume::Cluster::status(&self.cluster).await?;
        let running = status.storage.iter().filter(|node| node.id == self.node && node.alive);
        Ok(running.flat_map(|node| &node.disks).any(|disk| self.leaving.contains(&disk.id) && !disk.failed))
    }

    /// Whether nothing is being copied, and the `heirs` have room. A disk takes no groups into its last eighth.
    async fn can_refill(&self, heirs: &BTreeSet<DiskId>) -> Result<bool> {
        let status = holdfast_volume::Cluster::status(&self.cluster).await?;
        let disks = status.storage.iter().filter(|node| node.id == self.node).flat_map(|node| &node.disks);
        let usable = disks.filter(|disk| heirs.contains(&disk.id) && !disk.failed);
        let room: u64 = usable.map(|disk| disk.free.saturating_sub(disk.capacity / 8)).sum();
        let rebuild = &status.rebuild;
        Ok(rebuild.draining > 0 && rebuild.under_way == 0 && room > rebuild.bytes_left)
    }
}

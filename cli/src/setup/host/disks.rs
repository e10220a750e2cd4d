//! Adds, replaces and removes the disks of a host's storage node. Its config.toml says which it has.
//!
//! Invariant: a disk leaves the configuration, and its data is deleted, only after no group is placed on it.

use super::caller::Caller;
use super::home::{Home, Record};
use super::paths::{host_command, quote};
use super::protocol::{Change, Request, Standing};
use super::services::{Service, Services};
use super::{offer, servers};
use crate::args::Resources;
use anyhow::{Context, Result, ensure};
use holdfast_client::Cluster;
use holdfast_storage_server::config::{Config, DiskConfig};
use holdfast_types::{DiskId, NodeId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// A failed disk may not resolve.
fn resolved(given: &Path) -> PathBuf {
    given.canonicalize().or_else(|_| std::path::absolute(given)).unwrap_or_default()
}

/// Whether the operator means this disk.
fn is_named(record: &Record, disk: &DiskConfig, given: &Path) -> bool {
    let given = resolved(given);
    disk.path == given || servers::as_given(record, &disk.path) == given
}

/// Puts the given disks into the configuration. Returns whether a known one is empty, and has been declared new.
pub fn add(record: &mut Record, config: &mut Config, given: &Resources, has_systemd: bool) -> Result<bool> {
    let mut is_replaced = false;
    for (position, directory) in offer::prepare_disks(given, has_systemd)?.into_iter().enumerate() {
        let pool = given.pools.get(position).or(given.pools.first()).cloned();
        if let Some(known) = config.disks.iter_mut().find(|disk| is_named(record, disk, &directory)) {
            known.pool = pool.or(known.pool.take());
            is_replaced |= servers::declare_new(&known.path)?;
            continue;
        }
        let path = directory.join(servers::folder_name(record, config.id));
        ensure!(!servers::has_store(&path), "{} is left from a disk that was removed; delete it first", path.display());
        servers::declare_new(&path)?;
        record.last_disk = config.disks.iter().fold(record.last_disk, |most, disk| most.max(disk.id)) + 1;
        config.disks.push(DiskConfig::new(record.last_disk, path, pool));
        let offered = &mut record.offer.as_mut().context("this host has no servers")?.disks;
        offered.retain(|other| *other != directory);
        offered.push(directory);
    }
    if let ([], [pool]) = (given.disks.as_slice(), given.pools.as_slice()) {
        config.disks.iter_mut().for_each(|disk| disk.pool = Some(pool.clone()));
    }
    Ok(is_replaced)
}

/// Moves the data off the `removed` disks, and gives them up. It cancels the removal of the `kept` ones.
pub async fn remove(
    home: &Home,
    record: &mut Record,
    standing: &Standing,
    kept: &[PathBuf],
    removed: &[PathBuf],
) -> Result<()> {
    let mut config = servers::read_storage(home, record)?;
    let is_among = |disk: &DiskConfig, all: &[PathBuf]| all.iter().any(|given| is_named(record, disk, given));
    for given in removed.iter().filter(|given| !config.disks.iter().any(|disk| is_named(record, disk, given))) {
        let was_removed = record.removed_disks.contains(&resolved(given));
        ensure!(was_removed, "{} is not a disk of this host; see `holdfast host list`", given.display());
    }
    let is_retired = |disk: &&DiskConfig| {
        is_among(disk, removed) || (standing.retired_disks.contains(&disk.disk_id()) && !is_among(disk, kept))
    };
    let retired: BTreeSet<DiskId> = config.disks.iter().filter(is_retired).map(DiskConfig::disk_id).collect();
    ensure!(
        retired.len() < config.disks.len(),
        "this host would have no disk left; add its replacement with --disk DIR, or run `holdfast host leave`"
    );
    let (leaving, staying): (Vec<_>, Vec<_>) = config.disks.iter().cloned().partition(|disk| is_among(disk, removed));
    if retired != standing.retired_disks {
        let request = Request::Change { secret: record.secret.clone(), change: Change::RetiredDisks(retired) };
        Caller::of_member(home, record)?.ask::<()>(&request).await?;
    }
    if let Some(first) = leaving.first() {
        let cancel =
            host_command(home.directory(), &format!("update --disk {}", quote(servers::as_given(record, &first.path))));
        eprintln!(
            "The data moves to other disks of its pool, as far as they have room. To cancel, interrupt this and run `{cancel}`."
        );
        await_drain(home, config.node_id(), &leaving).await?;
        record.last_disk = config.disks.iter().fold(record.last_disk, |most, disk| most.max(disk.id));
        record.removed_disks.extend(removed.iter().map(|given| resolved(given)));
        record.needs_restart = true;
        home.save(record)?;
        config.disks = staying;
        servers::rewrite_storage(home, &config)?;
        Services::of(home).restart(Service::Storage(config.id), &servers::configured_disks(home, record)?)?;
        record.needs_restart = false;
    }
    for given in removed.iter().map(|given| resolved(given)) {
        let store = given.join(servers::folder_name(record, config.id));
        // A failed disk cannot be cleared, and without systemd the node still has it open.
        if !servers::delete_store(&store).unwrap_or(false) || servers::has_store(&given) {
            eprintln!(
                "The node's data in {} is no longer needed; delete it once the node has restarted.",
                given.display()
            );
        }
        record.offer.iter_mut().for_each(|offer| offer.disks.retain(|other| *other != given));
    }
    home.save(record)
}

async fn await_drain(home: &Home, node: NodeId, disks: &[DiskConfig]) -> Result<()> {
    let cluster = Cluster::connect(&home.cluster_file()?)?;
    let mut reported = Instant::now();
    loop {
        // A move onto the disk may have been planned before it was retired.
        tokio::time::sleep(POLL).await;
        let map = cluster.map(LEADER_TIMEOUT).await?;
        let is_kept = |group| disks.iter().any(|disk| map.homes_of(group).contains(&(node, disk.disk_id())));
        let left = map.groups().filter(|(group, _)| is_kept(*group)).count();
        if left == 0 {
            return Ok(());
        }
        if reported.elapsed() >= REPORT_EVERY {
            eprintln!("waiting for {left} groups to move to other disks");
            reported = Instant::now();
        }
    }
}

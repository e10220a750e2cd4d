//! The end of `create` and `join`, which a repeated command also runs: starts the services, and reports the result.

use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::{host_command, quote};
use crate::local::servers;
use crate::local::services::{Service, Services};
use crate::membership::growth::Growth;
use crate::membership::{contact, stores};
use anyhow::{Result, bail, ensure};
use holdfast_client::Cluster;
use holdfast_setup::layout;
use holdfast_wire::admin::ClusterStatus;
use holdfast_wire::hosts::VOTERS;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a storage node may take to register: it first writes its journals.
const REGISTER_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a command then waits for the pool and the voters.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// After this long, the command says what it waits for.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(250);

/// A host's services, in the order in which they start.
pub fn of(record: &Record) -> impl DoubleEndedIterator<Item = Service> + use<> {
    [record.metadata.map(Service::Metadata), record.storage.map(Service::Storage), Some(Service::Host)]
        .into_iter()
        .flatten()
}

/// Finishes an interrupted start, because a command may need this host's own registrar. A copy starts nothing.
pub fn before_change(host_dir: &HostDir, record: &Record) -> Result<()> {
    write_cluster_file(host_dir, record)?;
    if contact::has_address(host_dir, record) { services(host_dir, record, &Services::of(host_dir)) } else { Ok(()) }
}

/// Writes the cluster file unless there is one.
pub fn write_cluster_file(host_dir: &HostDir, record: &Record) -> Result<()> {
    if host_dir.cluster_path().exists() {
        return Ok(());
    }
    layout::replace_cluster_file(&host_dir.cluster_path(), &record.cluster_file)
}

/// Writes the cluster file unless there is one, and starts what does not run.
pub fn services(host_dir: &HostDir, record: &Record, services: &Services<'_>) -> Result<()> {
    write_cluster_file(host_dir, record)?;
    let disks = servers::configured_disks(host_dir, record).unwrap_or_else(|_| servers::disks(host_dir, record));
    for service in of(record) {
        services.start(service, if matches!(service, Service::Storage(_)) { &disks } else { &[] })?;
    }
    Ok(())
}

/// Says what this host is, and which data on its disks it does not use. Without systemd, prints its commands.
pub async fn describe(host_dir: &HostDir, record: &Record, services: &Services<'_>) {
    stores::name_unused(host_dir, record).await;
    let cluster = &record.cluster;
    match record.settings.as_ref().zip(record.storage) {
        Some((settings, id)) => {
            eprintln!("This host is storage node {id} of cluster {cluster}, at {}.", settings.storage_address)
        }
        None => eprintln!("This host can mount the volumes of cluster {cluster}."),
    }
    if !host_dir.is_default() {
        eprintln!("Its other commands need: export HOLDFAST_CLUSTER={}", quote(&host_dir.cluster_path()));
    }
    if let Some(obstacle) = services.obstacle() {
        eprintln!("Nothing was started: {obstacle}. Keep these commands running, and start them at each boot:");
        of(record).for_each(|service| eprintln!("    {}", services.command(service)));
    }
}

/// Describes the host. With systemd, also waits until it serves, and says what the cluster still lacks.
pub async fn report(host_dir: &HostDir, record: &Record, services: &Services<'_>) -> Result<()> {
    describe(host_dir, record, services).await;
    let Some(node) = record.storage.filter(|_| services.has_systemd()) else { return Ok(()) };
    if record.is_moving && !record.former_addresses.is_empty() {
        eprintln!("The cluster serves once most voters know the new addresses; see `holdfast status`.");
        return Ok(());
    }
    let disks = servers::configured_disks(host_dir, record)?;
    let Some(status) = wait(host_dir, record, node, &disks).await? else {
        let disk = quote(servers::as_given(record, &disks[0])).to_string();
        let update = host_command(host_dir.path(), &format!("update --disk {disk}"));
        eprintln!(
            "Not ready yet: storage node {node} waits for {disk}. Mount that disk, or accept the empty one: {update}"
        );
        return Ok(());
    };
    let growth = Growth::of(&status, record.replicas);
    if growth.is_formed {
        eprintln!("The cluster has {} storage nodes, and its volumes are writable.", status.storage.len());
    } else {
        eprintln!("Not ready yet: {}.", growth.of_pool());
    }
    if growth.voters >= VOTERS {
        eprintln!("The metadata has {} voters.", growth.voters);
    } else if growth.is_formed {
        eprintln!("The metadata does not survive the loss of a host yet. {}", growth.of_voters());
    }
    Ok(())
}

/// `None` if the node waits for one of its `disks` to be mounted.
async fn wait(host_dir: &HostDir, record: &Record, node: u64, disks: &[PathBuf]) -> Result<Option<ClusterStatus>> {
    let cluster = Cluster::connect(&host_dir.cluster_file()?)?;
    let started = Instant::now();
    let mut registered = None;
    let mut has_complained = false;
    loop {
        let status = holdfast_volume::Cluster::status(&cluster).await;
        // A new node's directories are empty too, until a leader has told it that it is new.
        let has_run = match &status {
            Ok(status) => status.storage.iter().any(|other| other.id.0 == node),
            Err(_) => started.elapsed() > PATIENCE,
        };
        if has_run && !disks.is_empty() && disks.iter().all(|disk| servers::is_awaited(disk)) {
            return Ok(None);
        }
        let problem = match status {
            Ok(status) if status.storage_gone.iter().any(|id| id.0 == node) => {
                bail!("storage node {node} was removed from the cluster; run `holdfast host leave`, then join again")
            }
            Ok(status) if status.storage.iter().any(|other| other.id.0 == node && other.alive) => {
                let waited = registered.get_or_insert_with(Instant::now).elapsed();
                if Growth::of(&status, record.replicas).is_settled() || waited > SETTLE_TIMEOUT {
                    return Ok(Some(status));
                }
                None
            }
            Ok(_) => Some(format!("storage node {node} has not registered")),
            Err(error) => Some(format!("{error}; check that the firewall lets UDP through")),
        };
        if let Some(problem) = problem.filter(|_| started.elapsed() > PATIENCE) {
            let advice = format!("{problem}. See: journalctl -u 'holdfast-*'");
            ensure!(started.elapsed() < REGISTER_TIMEOUT, "{advice}");
            if !std::mem::replace(&mut has_complained, true) {
                eprintln!("Still waiting: {advice}");
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

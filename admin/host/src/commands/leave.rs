//! `holdfast host leave`: takes this host out of its cluster.
//!
//! Invariants:
//! * Data is deleted only after the cluster has removed its server, if the pool has never formed, if it is a copy of a
//!   running host's, or by force.
//! * A machine that lacks its host's address never takes that host out of the cluster.
//! * The first host keeps the administrator's key and the registrar for as long as it has the roster.

use crate::caller::{self, Caller, Unanswered};
use crate::commands::secrets;
use crate::local::host_dir::{self, HostDir, Progress, Record};
use crate::local::paths::host_command;
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::local::{mount_certificate, servers};
use crate::membership::last_copy::{self, STRANDED};
use crate::membership::{contact, start};
use crate::migration::shared_credential;
use crate::protocol::{PollResponse, Request};
use crate::restore::Pending;
use crate::rules::members;
use anyhow::{Result, bail, ensure};
use holdfast_client::Cluster;
use holdfast_setup::layout;
use holdfast_wire::hosts::Stage;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
/// How long a mount may take to exit after it was unmounted.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(15);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// States a consequence, and fails unless the user agrees.
pub type Confirm<'a> = &'a dyn Fn(&str) -> Result<()>;

/// Runs `holdfast host leave`.
pub async fn this_host(host_dir: &HostDir, force: bool, confirm: Confirm<'_>) -> Result<()> {
    let _lock = host_dir.lock()?;
    let record = host_dir.record()?;
    let is_set_up = record.as_ref().is_some_and(|record| record.progress != Progress::Joining);
    ensure!(
        is_set_up || !host_dir.cluster_path().exists(),
        "`holdfast host` did not set up this host; remove its servers with `holdfast admin storage remove` and \
         `holdfast admin metadata remove`"
    );
    let Some(mut record) = record else {
        println!("this host is in no cluster");
        return Ok(());
    };
    if record.progress == Progress::Member {
        let is_last = record.is_first && is_unused(host_dir, &record)? && !reports_pool(host_dir).await;
        if !host_dir.cluster_path().exists() {
            layout::replace_cluster_file(&host_dir.cluster_path(), &record.cluster_file)?;
        }
        if force {
            refuse_mounts(host_dir)?;
            confirm(
                "This deletes this host's data and keys without moving the data, and without telling the cluster.",
            )?;
        } else if is_last {
            refuse_mounts(host_dir)?;
            confirm("This deletes the cluster, which has no other host and no data.")?;
        } else if roster_file::exists(host_dir) && contact::has_address(host_dir, &record) {
            return servers_of_first(host_dir, record, &Services::of(host_dir), confirm).await;
        } else {
            record.is_copy = take_out(host_dir, &record, confirm).await?;
        }
    }
    let is_copy = record.is_copy;
    let only_mounts = record.storage.is_none();
    // Such a machine may share a disk with the original.
    record.is_copy |= force && !contact::has_address(host_dir, &record);
    clear(host_dir, record)?;
    if is_copy && only_mounts {
        println!("this machine is now in no cluster");
    } else if is_copy {
        println!("this machine was a copy of another host, and is now in no cluster; the original stays");
    } else {
        println!("this host has left the cluster");
    }
    Ok(())
}

/// Takes this host out of the cluster, unless the machine is a copy. Returns whether it is.
async fn take_out(host_dir: &HostDir, record: &Record, confirm: Confirm<'_>) -> Result<bool> {
    refuse_mounts(host_dir)?;
    let registrar = Caller::of_member(host_dir, record)?;
    let status = contact::host_status(host_dir, record, &registrar, None).await;
    if contact::is_copy(host_dir, record, &registrar, status.as_ref().ok()).await {
        refuse_needed_copy(host_dir, record).await?;
        if record.storage.is_some() {
            confirm("This machine is a copy of another host. This deletes the copied data and keys.")?;
        } else {
            warn_of_kept_entry();
            confirm("This deletes this machine's key, so that it can no longer mount.")?;
        }
        return Ok(true);
    }
    // The departure revokes this key, which would cost a mount its buffered writes.
    let started = Instant::now();
    while !shared_credential::is_shared(host_dir) && mount_certificate::is_in_use(host_dir) {
        ensure!(started.elapsed() < UNMOUNT_TIMEOUT, "a volume is mounted with this host's key; unmount it first");
        tokio::time::sleep(POLL).await;
    }
    let Some(id) = record.storage else {
        confirm("This deletes this host's key, so that it can no longer mount.")?;
        match status {
            Ok(_) => depart(host_dir, record).await?,
            Err(_) if shared_credential::is_shared(host_dir) => {}
            Err(_) => {
                eprintln!("holdfast: warning: the cluster was not told; if it lists this host, remove it on a voter")
            }
        }
        return Ok(false);
    };
    if let Ok(config) = servers::read_storage(host_dir, record) {
        last_copy::refuse_loss(host_dir, config.node_id(), config.disks.iter().map(|disk| disk.disk_id())).await?;
    }
    let command = |words: &str| host_command(host_dir.path(), words);
    let status = match status {
        Err(error) if caller::is_unknown(&error) || matches!(error.downcast_ref(), Some(Unanswered::Distrusted(_))) => {
            bail!(
                "the cluster no longer accepts this host. If it is healthy without storage node {id}, delete this host's data \
             and keys: {}",
                command("leave --force")
            )
        }
        other => other?,
    };
    ensure!(
        status.stage != Stage::Member || contact::has_address(host_dir, record),
        "this machine does not have the address of host {id}, and may be a copy; nothing was changed. If it is a copy, \
         start the original first. If it is that host, first run: {}",
        command("update")
    );
    ensure!(
        status.stage != Stage::Left || status.lacks_data != Some(true),
        "this host was removed, but the cluster lacks data that its disks may have; nothing was changed. Follow `holdfast \
         status` on a voter first. If you are sure that the data here is not needed, `{}` deletes it",
        command("leave --force")
    );
    confirm("This moves this host's data to the other hosts, and then deletes its servers and keys.")?;
    depart(host_dir, record).await.map(|()| false)
}

/// A machine that still has its host's former address is the original, whose place a copy has taken while it was off. Its
/// data may be the newer one, so it stays until the cluster has all replicas. An older copy may also have taken the
/// address, so any other machine keeps its data while a group is blocked.
pub async fn refuse_needed_copy(host_dir: &HostDir, record: &Record) -> Result<()> {
    if record.storage.is_none() {
        return Ok(());
    }
    let force = host_command(host_dir.path(), "leave --force");
    let or_else = format!("If you are sure that the data here is not needed, `{force}` deletes it");
    let cluster = Cluster::connect(&host_dir.cluster_file()?)?;
    let status = match holdfast_volume::Cluster::status(&cluster).await {
        Ok(status) => status,
        Err(error) => {
            bail!("another machine runs as this host, but the cluster's state is unknown: {error}. {or_else}")
        }
    };
    let lacking = if contact::has_address(host_dir, record) { status.groups_degraded } else { status.groups_waiting };
    ensure!(
        lacking == 0,
        "another machine runs as this host, but {lacking} groups lack a replica, and may need the data here; repeat this \
         command once `holdfast status` shows none. {or_else}"
    );
    Ok(())
}

/// Refuses a host whose metadata server a leader lists, because the quorum may need its log.
pub async fn refuse_voter(host_dir: &HostDir, record: &Record) -> Result<()> {
    let Some(settings) = record.settings.as_ref().filter(|_| contact::has_address(host_dir, record)) else {
        return Ok(());
    };
    let Some(view) = caller::leaders_view(host_dir).await else { return Ok(()) };
    let own =
        view.addresses.iter().find(|(id, at)| record.metadata_ids.contains(id) && **at == settings.metadata_address);
    let Some((id, _)) = own else { return Ok(()) };
    bail!("metadata server {id} still votes; on a voter, first run: holdfast admin metadata remove {id}")
}

/// A host that only mounts cannot prove that it runs, so its copy looks like the host itself at a new address.
pub fn warn_of_kept_entry() {
    eprintln!(
        "holdfast: warning: the cluster lists this host at another address, and keeps that entry and its credential. If \
         this machine has moved and is no copy, remove the entry with `holdfast host remove` on a voter"
    );
}

/// Stops this host's services, and deletes its files.
pub fn clear(host_dir: &HostDir, mut record: Record) -> Result<()> {
    if record.progress != Progress::Joining {
        record.progress = Progress::Left;
        host_dir.save(&record)?;
        stop(&Services::of(host_dir), &record, true)?;
    }
    servers::erase(host_dir, &record)?;
    Pending::remove_backup(host_dir)?;
    host_dir::remove(&host_dir.own(""))
}

/// Whether the first host's files say that its cluster has never held data.
fn is_unused(host_dir: &HostDir, record: &Record) -> Result<bool> {
    let has_only_its_servers = layout::ids(host_dir.path())?.iter().all(|id| *id == 1);
    let in_file = roster_file::read(host_dir)?.map(|roster| members::is_unused(&roster));
    Ok(record.replicas > 1
        && has_only_its_servers
        && in_file.unwrap_or_else(|| host_dir.own(host_dir::UNUSED).exists()))
}

/// Whether a leader says that the pool has formed. The roster misses that if it was restored, or the registrar is down.
async fn reports_pool(host_dir: &HostDir) -> bool {
    caller::leaders_view(host_dir).await.is_some_and(|view| view.is_formed)
}

async fn servers_of_first(
    host_dir: &HostDir,
    mut record: Record,
    services: &Services<'_>,
    confirm: Confirm<'_>,
) -> Result<()> {
    if record.storage.is_some() {
        confirm("This moves this host's data to the other hosts, and then deletes its servers.")?;
        depart(host_dir, &record).await?;
        stop(services, &record, false)?;
        servers::wipe(host_dir, &record)?;
        record = Record { settings: None, storage: None, metadata: None, metadata_ids: Vec::new(), ..record };
        host_dir.save(&record)?;
    }
    println!(
        "this host's servers have left the cluster; it keeps the administrator's key, and admits hosts until the upgrade is finalized"
    );
    Ok(())
}

fn refuse_mounts(host_dir: &HostDir) -> Result<()> {
    // The mount table does not tell the cluster. With another directory, a host may well use several.
    let mount = holdfast_mounts::mounted().into_iter().find(|mount| mount.is_holdfast() && host_dir.is_default());
    mount.map_or(Ok(()), |mount| {
        bail!("a volume is mounted on {}; unmount it, and remove it from /etc/fstab", mount.point.display())
    })
}

pub fn stop(services: &Services<'_>, record: &Record, with_agent: bool) -> Result<()> {
    let running: Vec<Service> =
        start::of(record).rev().filter(|service| with_agent || *service != Service::Host).collect();
    // A server that was started just before an interruption is not recorded as running.
    let unrecorded =
        record.metadata_ids.iter().filter(|id| record.metadata != Some(**id)).map(|id| Service::Metadata(*id));
    running.iter().copied().chain(unrecorded).try_for_each(|service| services.stop(service))?;
    if !services.has_systemd() {
        eprintln!("Stop these commands if they still run, and no longer start them:");
        running.iter().for_each(|service| eprintln!("    {}", services.command(*service)));
    }
    Ok(())
}

/// Returns once the cluster has removed this host's servers.
async fn depart(host_dir: &HostDir, record: &Record) -> Result<()> {
    let registrar = Caller::of_member(host_dir, record)?;
    // It goes on if this command is killed.
    registrar.ask::<()>(&Request::Leave { secret: record.secret.clone(), is_lost: false }).await?;
    let mut waiting = Departure::new();
    let mut status = registrar.poll(record).await?;
    while !waiting.is_over(&status).await? {
        ensure!(
            !status.is_needed,
            "this host's storage node is down, and has the only replica of some groups. {STRANDED}"
        );
        status = registrar.poll(record).await?;
    }
    ensure!(status.stage == Stage::Left, "the cluster has too few hosts without this one; let another join first");
    if let Some(id) = record.metadata_ids.iter().find(|id| status.servers.contains(id)) {
        bail!("metadata server {id} still votes; on a voter, run: holdfast admin metadata remove {id}");
    }
    let Some(id) = record.storage else { return Ok(()) };
    let status = secrets::await_end(status, async || registrar.poll(record).await).await?;
    if let Some(key) = secrets::kept_key(&status) {
        eprintln!(
            "A copy of this host still has {key}. If one may be in the wrong hands, run on a voter: holdfast host remove \
             {id} --rotate-ca"
        );
    }
    secrets::report(&status).iter().for_each(|line| eprintln!("{line}"));
    Ok(())
}

/// The wait for a departure.
pub struct Departure {
    reported: Instant,
}

impl Departure {
    pub fn new() -> Self {
        Self { reported: Instant::now() }
    }

    /// Whether the departure has ended, or needs another host. If not, it reports the progress and pauses.
    pub async fn is_over(&mut self, status: &PollResponse) -> Result<bool> {
        match status.stage {
            Stage::Member => bail!("the host is back in use: an administrator has cancelled the drain"),
            Stage::Left | Stage::Lost if !status.votes => {
                if status.servers.len() == 2 && !status.has_heir {
                    eprintln!(
                        "holdfast: warning: two metadata servers remain, and both must run; let another host join"
                    );
                }
                return Ok(true);
            }
            Stage::Leaving | Stage::Left | Stage::Lost => {}
        }
        if self.reported.elapsed() >= REPORT_EVERY {
            eprintln!("waiting for {}", status.waits_for);
            self.reported = Instant::now();
        }
        tokio::time::sleep(POLL).await;
        Ok(false)
    }
}

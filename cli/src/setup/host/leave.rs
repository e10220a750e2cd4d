//! `holdfast host leave` and `holdfast host remove`: take a host out of its cluster.
//!
//! Invariants:
//! * Data is deleted only after the cluster has removed its server, or if the pool has never formed.
//! * The first host keeps the administrator's key and the registrar for as long as the cluster exists.

use super::home::{self, Home, Progress, Record};
use super::protocol::{Caller, Request, Stage, Standing};
use super::services::{Service, Services};
use super::{registrar, servers, start};
use crate::setup::layout;
use anyhow::{Context, Result, bail, ensure};
use holdfast_client::Cluster;
use holdfast_types::ShardId;
use holdfast_wire::metadata::{self, Response};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(250);
/// How long the only metadata server, which runs on this host, may take to answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The least time between two lines of progress.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// States a consequence, and fails unless the user agrees.
type Confirm<'a> = &'a dyn Fn(&str) -> Result<()>;

/// Runs `holdfast host leave`.
pub async fn this_host(home: &Home, confirm: Confirm<'_>) -> Result<()> {
    let _lock = home.lock()?;
    let record = home.record()?;
    let is_set_up = record.as_ref().is_some_and(|record| record.progress != Progress::Joining);
    ensure!(
        is_set_up || !home.cluster_path().exists(),
        "`holdfast host` did not set up this host; remove its servers with `holdfast admin storage remove` and \
         `holdfast admin metadata remove`"
    );
    let Some(mut record) = record else {
        println!("this host is in no cluster");
        return Ok(());
    };
    let services = Services::of(home);
    if record.progress == Progress::Member {
        let stays_first = record.is_first && (!is_unused(home, &record)? || reports_pool(home).await);
        if stays_first {
            return servers_of_first(home, record, &services, confirm).await;
        }
        refuse_mounts(home)?;
        confirm(match record.storage {
            _ if record.is_first => "This deletes the cluster, which has no other host and no data.",
            Some(_) => "This moves this host's data to the other hosts, and then deletes its servers and keys.",
            None => "This deletes this host's key, so that it can no longer mount.",
        })?;
        if record.storage.is_some() && !record.is_first {
            depart(home, &record).await?;
        }
        record.progress = Progress::Left;
        home.save(&record)?;
    }
    if record.progress == Progress::Left {
        stop(&services, &record, true)?;
    }
    servers::erase(home, &record)?;
    home::remove(&home.own(""))?;
    println!("this host has left the cluster");
    Ok(())
}

/// Whether the first host's files say that its cluster has never held data.
fn is_unused(home: &Home, record: &Record) -> Result<bool> {
    let has_only_its_servers = layout::ids(home.directory())?.iter().all(|id| *id == 1);
    Ok(record.replicas > 1 && has_only_its_servers && registrar::read_roster(home)?.is_unused())
}

/// Whether a leader says that the pool has formed. The roster misses that if it was restored, or the registrar is down.
async fn reports_pool(home: &Home) -> bool {
    let Some(cluster) = home.cluster_file().ok().and_then(|file| Cluster::connect(&file).ok()) else { return false };
    let answer = cluster.request(ShardId::CLUSTER, metadata::Request::Status, LEADER_TIMEOUT).await;
    matches!(answer, Ok(Response::Status(status)) if status.groups_total > 0)
}

async fn servers_of_first(
    home: &Home,
    mut record: Record,
    services: &Services<'_>,
    confirm: Confirm<'_>,
) -> Result<()> {
    if record.storage.is_some() {
        confirm("This moves this host's data to the other hosts, and then deletes its servers.")?;
        depart(home, &record).await?;
        stop(services, &record, false)?;
        servers::wipe(home, &record)?;
        record = Record { offer: None, storage: None, metadata: None, seats: Vec::new(), ..record };
        home.save(&record)?;
    }
    println!("this host's servers have left the cluster; it keeps the administrator's key, and still admits hosts");
    Ok(())
}

fn refuse_mounts(home: &Home) -> Result<()> {
    // The mount table does not tell the cluster. With another directory, a host may well use several.
    let mount = holdfast_mounts::mounted().into_iter().find(|mount| mount.is_holdfast() && home.is_default());
    mount.map_or(Ok(()), |mount| {
        bail!("a volume is mounted on {}; unmount it, and remove it from /etc/fstab", mount.point.display())
    })
}

fn stop(services: &Services<'_>, record: &Record, with_agent: bool) -> Result<()> {
    let running: Vec<Service> =
        start::of(record).rev().filter(|service| with_agent || *service != Service::Host).collect();
    // A server that was started just before an interruption is not recorded as running.
    let unrecorded = record.seats.iter().filter(|id| record.metadata != Some(**id)).map(|id| Service::Metadata(*id));
    running.iter().copied().chain(unrecorded).try_for_each(|service| services.stop(service))?;
    if !services.has_systemd() {
        eprintln!("Stop these commands if they still run, and no longer start them:");
        running.iter().for_each(|service| eprintln!("    {}", services.command(*service)));
    }
    Ok(())
}

/// Returns once the cluster has removed this host's servers.
async fn depart(home: &Home, record: &Record) -> Result<()> {
    let standing = wait(&Caller::of_member(home, record)?, &record.secret, false).await?;
    ensure!(standing.stage == Stage::Left, "the cluster has too few hosts without this one; let another join first");
    if let Some(id) = record.seats.iter().find(|id| standing.servers.contains(id)) {
        bail!("metadata server {id} still votes; on the first host, run: holdfast admin metadata remove {id}");
    }
    Ok(())
}

/// Runs `holdfast host remove`.
pub async fn other_host(home: &Home, id: u64, confirm: Confirm<'_>) -> Result<()> {
    let record = home.record_of_first()?;
    ensure!(id != 1, "storage node 1 is on this host; run `holdfast host leave`");
    let roster = registrar::read_roster(home)?;
    let host = roster.get(id).with_context(|| {
        format!("no host has joined as storage node {id}; `holdfast admin status` shows the nodes' ids")
    })?;
    if host.stage == Stage::Member {
        confirm(&format!("This removes the host of storage node {id} ({}) permanently.", host.storage_address))?;
    }
    match wait(&Caller::of_member(home, &record)?, &host.secret, true).await?.stage {
        Stage::Left => {
            println!("host {id} was removed; if it runs again, `holdfast host leave` there deletes its files")
        }
        Stage::Member | Stage::Lost | Stage::Leaving => println!(
            "host {id} is removed as soon as another has joined, which may have the same address; \
             `holdfast host token` prints the command"
        ),
    }
    Ok(())
}

/// Begins a departure, and waits until it has ended or needs another host. It goes on if this command is killed.
async fn wait(registrar: &Caller, secret: &str, is_lost: bool) -> Result<Standing> {
    registrar.ask::<()>(&Request::Leave { secret: secret.into(), is_lost }).await?;
    let mut reported = Instant::now();
    loop {
        let standing: Standing = registrar.ask(&Request::Poll { secret: secret.into() }).await?;
        match standing.stage {
            Stage::Member => bail!("the host is back in use: an administrator has cancelled the drain"),
            Stage::Left if standing.servers.len() == 2 => {
                eprintln!("holdfast: warning: two metadata servers remain, and both must run; let another host join");
                return Ok(standing);
            }
            Stage::Left | Stage::Lost => return Ok(standing),
            Stage::Leaving if reported.elapsed() >= REPORT_EVERY => {
                eprintln!("waiting for {}", standing.waits_for);
                reported = Instant::now();
            }
            Stage::Leaving => {}
        }
        tokio::time::sleep(POLL).await;
    }
}

//! `holdfast host join` on a host that has joined before. It finds out what has happened since:
//!
//! | the host is | so it |
//! | --- | --- |
//! | a member | takes the given address, disks and labels, even with an expired token |
//! | removed but not yet replaced, revoked, or has missed a rotation | shows the token, and keeps its id and data |
//! | a member without its node's disks, but with those of a node that is down | shows the token, and goes on as that node |
//! | a copy of a running host, or removed and replaced | deletes its files, and joins as a new host. Data that the cluster may lack stays |
//! | a member of a cluster whose metadata is being restored, or has been | shows the token, and keeps its id and data |
//! | unknown to the cluster | keeps only its data, and joins like a reinstalled host |

use crate::caller::{self, Caller, Unanswered};
use crate::commands::{leave, update};
use crate::local::host_dir::{self, HostDir, Progress, Record};
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::local::{address, mount_certificate, servers, settings};
use crate::membership::{application, contact, disks, start, stores};
use crate::protocol::{JoinResponse, Request, Returning};
use crate::restore;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{HostJoin, Resources};
use holdfast_client::MetadataAddress;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use holdfast_wire::hosts::Stage;

/// Returns `None` if the host must join as a new one. `bearer` calls with the token.
pub async fn run(host_dir: &HostDir, mut record: Record, bearer: &Caller, join: &HostJoin) -> Result<Option<Record>> {
    if record.progress == Progress::Left {
        return leave::clear(host_dir, record).map(|()| None);
    }
    start::before_change(host_dir, &record)?;
    if restore::take_back(host_dir, &mut record, bearer, join).await? {
        return Ok(Some(record));
    }
    let member = Caller::of_member(host_dir, &record)?;
    if contact::is_copy(host_dir, &record, &member, None).await {
        return clear_copy(host_dir, record).await;
    }
    let mut status = contact::host_status(host_dir, &record, &member, None).await;
    let problem = status.as_ref().err().and_then(|error| error.downcast_ref());
    let is_cut_off = matches!(problem, Some(Unanswered::Distrusted(_) | Unanswered::Unreachable(_)));
    let is_distrusted = matches!(problem, Some(Unanswered::Distrusted(_)));
    if is_cut_off {
        status = bearer.poll(&record).await;
    }
    if contact::is_copy(host_dir, &record, bearer, status.as_ref().ok()).await {
        if record.storage.is_none() {
            return clear_client(host_dir, record, bearer).await.map(|()| None);
        }
        return clear_copy(host_dir, record).await;
    }
    let is_left = status.as_ref().is_ok_and(|listed| listed.stage == Stage::Left);
    // Until the upgrade is finalized, a first host without servers is needed for its roster.
    if is_left && !roster_file::exists(host_dir) {
        if status.is_ok_and(|listed| listed.lacks_data != Some(false)) {
            return keep_only_data(host_dir, record).map(|()| None);
        }
        return leave::clear(host_dir, record).map(|()| None);
    }
    if status.as_ref().is_err_and(caller::is_unknown) {
        return forget(host_dir, record, bearer).await.map(|()| None);
    }
    match (record.storage, join.client) {
        (Some(_), true) => bail!("this host has joined with servers, and can mount already"),
        (None, false) => bail!("this host only mounts; to give it servers, run `holdfast host leave` first"),
        (Some(_), false) | (None, true) => {}
    }
    if let Ok(listed) = &status {
        ensure!(
            listed.stage != Stage::Leaving,
            "this host is being removed from the cluster; run `holdfast host leave`, then join again"
        );
        let needs = Needs {
            credential: is_distrusted || listed.is_revoked || listed.stage == Stage::Lost,
            servers: is_distrusted || (is_cut_off && !listed.votes),
        };
        if needs.credential || needs.servers {
            come_back(host_dir, &mut record, bearer, needs).await?;
            status = bearer.poll(&record).await;
        }
    }
    if status.is_ok() && !stores::in_place_of_own(host_dir, &record, &join.resources.disks).await.is_empty() {
        exchange_node(host_dir, &mut record, bearer, &join.resources).await?;
        status = bearer.poll(&record).await;
    }
    let given = disks::without_unmounted(host_dir, &record, &join.resources).await;
    update::apply(host_dir, &mut record, status, &given, &[]).await?;
    Ok(Some(record))
}

/// Gives up this host's storage node, which has no disk here, for the one whose disks it has. The metadata server stays.
async fn exchange_node(host_dir: &HostDir, record: &mut Record, bearer: &Caller, given: &Resources) -> Result<()> {
    ensure!(
        !mount_certificate::is_in_use(host_dir),
        "this host gets another id and key; unmount its volumes, and repeat this command"
    );
    let (former, before) = record.storage.zip(record.settings.as_ref()).context("this host has no servers")?;
    let services = Services::of(host_dir);
    services.stop(Service::Storage(former))?;
    let mut settings =
        before.changed(given, contact::has_address(host_dir, record), || address::towards(&record.registrar))?;
    if !given.disks.is_empty() {
        settings.disks = settings::prepare_disks(given, services.has_systemd())?;
        settings.pools.clone_from(&given.pools);
    }
    let mut new =
        Record { settings: Some(settings), last_disk: 0, removed_disks: Default::default(), ..record.clone() };
    let admitted = application::send(host_dir, &new, bearer).await?;
    new.storage = admitted.node();
    admitted.write_storage(host_dir, &new)?;
    mount_certificate::replace(host_dir, &admitted.client)?;
    host_dir.save(&new)?;
    if new.storage != Some(former) {
        layout::retire(host_dir.path(), "storage", former)?;
        eprintln!("This host no longer runs storage node {former}. Keep any data of it until the cluster is healthy.");
    }
    *record = new;
    Ok(())
}

async fn clear_copy(host_dir: &HostDir, record: Record) -> Result<Option<Record>> {
    if mount_certificate::is_in_use(host_dir) {
        eprintln!("holdfast: warning: its mounts still have the original's credential; mount them again afterwards");
    }
    leave::refuse_needed_copy(host_dir, &record).await?;
    eprintln!("This machine is a copy of a host that runs. It deletes the copied files, and joins as a new host.");
    leave::clear(host_dir, Record { is_copy: true, ..record }).map(|()| None)
}

/// Clears a host that only mounts, and that the cluster lists elsewhere. It may only have moved, so it keeps its key
/// while a mount needs that, or if the token would not bring it another.
async fn clear_client(host_dir: &HostDir, record: Record, bearer: &Caller) -> Result<()> {
    ensure!(
        !mount_certificate::is_in_use(host_dir),
        "the cluster lists this host at another address. If it has moved, do nothing: its host service reports the new \
         one. If it is a copy, unmount its volumes and repeat this command"
    );
    // The registrar checks the token first, and changes nothing for an unknown secret.
    let mut stranger = Record { secret: host_dir::new_secret()?, ..Record::default() };
    match come_back(host_dir, &mut stranger, bearer, Needs::default()).await {
        Err(error) if !caller::is_unknown(&error) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    leave::warn_of_kept_entry();
    leave::clear(host_dir, Record { is_copy: true, ..record })
}

/// Leaves only what a reinstalled host has.
async fn forget(host_dir: &HostDir, mut record: Record, bearer: &Caller) -> Result<()> {
    // The registrar checks the token first, so a bad one costs the host nothing.
    match come_back(host_dir, &mut record, bearer, Needs::default()).await {
        Err(error) if caller::is_unknown(&error) => {}
        Err(error) => return Err(error),
        Ok(()) => bail!("the cluster has just listed this host; repeat this command"),
    }
    leave::refuse_voter(host_dir, &record).await?;
    keep_only_data(host_dir, record)
}

/// Stops the services. The attempt to join that follows deletes all files but the stores.
fn keep_only_data(host_dir: &HostDir, record: Record) -> Result<()> {
    leave::stop(&Services::of(host_dir), &record, true)?;
    let is_running =
        servers::configured_disks(host_dir, &record).unwrap_or_default().iter().any(|disk| servers::is_open(disk));
    ensure!(!is_running, "the cluster does not list this host; stop its services, and repeat this command");
    host_dir::remove(&host_dir.cluster_path())?;
    host_dir.save(&Record { progress: Progress::Joining, ..record })
}

/// What a host has lost.
#[derive(Clone, Copy, Default)]
struct Needs {
    /// A certificate for its mounts.
    credential: bool,
    /// The voters' addresses, and certificates for its servers.
    servers: bool,
}

/// Shows the token, and replaces what the host has lost.
async fn come_back(host_dir: &HostDir, record: &mut Record, bearer: &Caller, needs: Needs) -> Result<()> {
    #[derive(serde::Deserialize)]
    struct Listed {
        metadata: Vec<MetadataAddress>,
    }
    let client = Applicant::new()?;
    let node = Applicant::new()?;
    let returning = Returning {
        secret: record.secret.clone(),
        client: client.application(),
        node: record.storage.map(|_| node.application()),
        has_lost_vote: needs.servers,
    };
    let response: JoinResponse = bearer.ask(&Request::Return(returning)).await?;
    if needs.servers {
        record.needs_restart = true;
        host_dir.save(record)?;
        if let Some(grant) = response.storage {
            layout::write_certificate(&host_dir.server("storage", grant.id), &node.complete(grant.certified))?;
        }
        servers::point_at(host_dir, record, &toml::from_str::<Listed>(&response.cluster_file)?.metadata)?;
    }
    if needs.credential { mount_certificate::replace(host_dir, &client.complete(response.client)) } else { Ok(()) }
}

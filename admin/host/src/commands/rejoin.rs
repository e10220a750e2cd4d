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
use crate::compat::roster_file;
use crate::local::host_dir::{self, Home, Progress, Record};
use crate::local::services::{Service, Services};
use crate::local::{address, mount_certificate, servers, settings};
use crate::membership::{application, contact, disks, start, stores};
use crate::protocol::{Request, Returning, Welcome};
use crate::restore;
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{HostJoin, Resources};
use holdfast_client::MetadataAddress;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use holdfast_wire::hosts::Stage;

/// Returns `None` if the host must join as a new one. `bearer` calls with the token.
pub async fn run(home: &Home, mut record: Record, bearer: &Caller, join: &HostJoin) -> Result<Option<Record>> {
    if record.progress == Progress::Left {
        return leave::clear(home, record).map(|()| None);
    }
    start::before_change(home, &record)?;
    if restore::take_back(home, &mut record, bearer, join).await? {
        return Ok(Some(record));
    }
    let member = Caller::of_member(home, &record)?;
    if contact::is_copy(home, &record, &member, None).await {
        return clear_copy(home, record).await;
    }
    let mut standing = contact::standing(home, &record, &member, None).await;
    let problem = standing.as_ref().err().and_then(|error| error.downcast_ref());
    let is_cut_off = matches!(problem, Some(Unanswered::Distrusted(_) | Unanswered::Unreachable(_)));
    let is_distrusted = matches!(problem, Some(Unanswered::Distrusted(_)));
    if is_cut_off {
        standing = bearer.poll(&record).await;
    }
    if contact::is_copy(home, &record, bearer, standing.as_ref().ok()).await {
        if record.storage.is_none() {
            return clear_client(home, record, bearer).await.map(|()| None);
        }
        return clear_copy(home, record).await;
    }
    let is_left = standing.as_ref().is_ok_and(|listed| listed.stage == Stage::Left);
    // Until the upgrade is finalized, a first host without servers is needed for its roster.
    if is_left && !roster_file::exists(home) {
        if standing.is_ok_and(|listed| listed.lacks_data != Some(false)) {
            return keep_only_data(home, record).map(|()| None);
        }
        return leave::clear(home, record).map(|()| None);
    }
    if standing.as_ref().is_err_and(caller::is_unknown) {
        return forget(home, record, bearer).await.map(|()| None);
    }
    match (record.storage, join.client) {
        (Some(_), true) => bail!("this host has joined with servers, and can mount already"),
        (None, false) => bail!("this host only mounts; to give it servers, run `holdfast host leave` first"),
        (Some(_), false) | (None, true) => {}
    }
    if let Ok(listed) = &standing {
        ensure!(
            listed.stage != Stage::Leaving,
            "this host is being removed from the cluster; run `holdfast host leave`, then join again"
        );
        let needs = Needs {
            credential: is_distrusted || listed.is_revoked || listed.stage == Stage::Lost,
            servers: is_distrusted || (is_cut_off && !listed.votes),
        };
        if needs.credential || needs.servers {
            come_back(home, &mut record, bearer, needs).await?;
            standing = bearer.poll(&record).await;
        }
    }
    if standing.is_ok() && !stores::in_place_of_own(home, &record, &join.resources.disks).await.is_empty() {
        exchange_node(home, &mut record, bearer, &join.resources).await?;
        standing = bearer.poll(&record).await;
    }
    let given = disks::without_unmounted(home, &record, &join.resources).await;
    update::apply(home, &mut record, standing, &given, &[]).await?;
    Ok(Some(record))
}

/// Gives up this host's storage node, which has no disk here, for the one whose disks it has. The metadata server stays.
async fn exchange_node(home: &Home, record: &mut Record, bearer: &Caller, given: &Resources) -> Result<()> {
    ensure!(
        !mount_certificate::is_in_use(home),
        "this host gets another id and key; unmount its volumes, and repeat this command"
    );
    let (former, before) = record.storage.zip(record.offer.as_ref()).context("this host has no servers")?;
    let services = Services::of(home);
    services.stop(Service::Storage(former))?;
    let mut offer =
        before.changed(given, contact::has_address(home, record), || address::towards(&record.registrar))?;
    if !given.disks.is_empty() {
        offer.disks = settings::prepare_disks(given, services.has_systemd())?;
        offer.pools.clone_from(&given.pools);
    }
    let mut new = Record { offer: Some(offer), last_disk: 0, removed_disks: Default::default(), ..record.clone() };
    let admitted = application::send(home, &new, bearer).await?;
    new.storage = admitted.node();
    admitted.write_storage(home, &new)?;
    mount_certificate::replace(home, &admitted.client)?;
    home.save(&new)?;
    if new.storage != Some(former) {
        layout::retire(home.directory(), "storage", former)?;
        eprintln!("This host no longer runs storage node {former}. Keep any data of it until the cluster is healthy.");
    }
    *record = new;
    Ok(())
}

async fn clear_copy(home: &Home, record: Record) -> Result<Option<Record>> {
    if mount_certificate::is_in_use(home) {
        eprintln!("holdfast: warning: its mounts still have the original's credential; mount them again afterwards");
    }
    leave::refuse_needed_copy(home, &record).await?;
    eprintln!("This machine is a copy of a host that runs. It deletes the copied files, and joins as a new host.");
    leave::clear(home, Record { is_copy: true, ..record }).map(|()| None)
}

/// Clears a host that only mounts, and that the cluster lists elsewhere. It may only have moved, so it keeps its key
/// while a mount needs that, or if the token would not bring it another.
async fn clear_client(home: &Home, record: Record, bearer: &Caller) -> Result<()> {
    ensure!(
        !mount_certificate::is_in_use(home),
        "the cluster lists this host at another address. If it has moved, do nothing: its host service reports the new \
         one. If it is a copy, unmount its volumes and repeat this command"
    );
    // The registrar checks the token first, and changes nothing for an unknown secret.
    let mut stranger = Record { secret: host_dir::new_secret()?, ..Record::default() };
    match come_back(home, &mut stranger, bearer, Needs::default()).await {
        Err(error) if !caller::is_unknown(&error) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    leave::warn_of_kept_entry();
    leave::clear(home, Record { is_copy: true, ..record })
}

/// Leaves only what a reinstalled host has.
async fn forget(home: &Home, mut record: Record, bearer: &Caller) -> Result<()> {
    // The registrar checks the token first, so a bad one costs the host nothing.
    match come_back(home, &mut record, bearer, Needs::default()).await {
        Err(error) if caller::is_unknown(&error) => {}
        Err(error) => return Err(error),
        Ok(()) => bail!("the cluster has just listed this host; repeat this command"),
    }
    leave::refuse_voter(home, &record).await?;
    keep_only_data(home, record)
}

/// Stops the services. The attempt to join that follows deletes all files but the stores.
fn keep_only_data(home: &Home, record: Record) -> Result<()> {
    leave::stop(&Services::of(home), &record, true)?;
    let is_running =
        servers::configured_disks(home, &record).unwrap_or_default().iter().any(|disk| servers::is_open(disk));
    ensure!(!is_running, "the cluster does not list this host; stop its services, and repeat this command");
    host_dir::remove(&home.cluster_path())?;
    home.save(&Record { progress: Progress::Joining, ..record })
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
async fn come_back(home: &Home, record: &mut Record, bearer: &Caller, needs: Needs) -> Result<()> {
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
    let welcome: Welcome = bearer.ask(&Request::Return(returning)).await?;
    if needs.servers {
        record.needs_restart = true;
        home.save(record)?;
        if let Some(grant) = welcome.storage {
            layout::write_certificate(&home.server("storage", grant.id), &node.complete(grant.certified))?;
        }
        servers::point_at(home, record, &toml::from_str::<Listed>(&welcome.cluster_file)?.metadata)?;
    }
    if needs.credential { mount_certificate::replace(home, &client.complete(welcome.client)) } else { Ok(()) }
}

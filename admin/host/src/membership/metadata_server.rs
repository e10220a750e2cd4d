//! Makes a host run the metadata server that the registrar wants there.
//!
//! Invariant: a server that the cluster still lists is never stopped, and no server's data is deleted.

use crate::caller::Caller;
use crate::local::host_dir::{Home, Record};
use crate::local::servers;
use crate::local::services::{Service, Services};
use crate::protocol::{Grant, Request, Standing};
use anyhow::{Context, Result, ensure};
use holdfast_client::MetadataAddress;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use std::time::{Duration, Instant};

/// How long a command waits for the cluster to remove this host's former server. The agent goes on afterwards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);

/// Does at once what the agent would do soon, so that a command can report it.
pub async fn take(home: &Home, record: &mut Record, registrar: &Caller) -> Result<()> {
    let started = Instant::now();
    loop {
        let standing = registrar.poll(record).await?;
        follow(home, record, registrar, &standing).await?;
        if record.metadata == standing.seat || started.elapsed() > REMOVAL_TIMEOUT {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Starts or stops a metadata server. The caller holds the host's lock.
pub async fn follow(home: &Home, record: &mut Record, registrar: &Caller, standing: &Standing) -> Result<()> {
    if record.metadata == standing.seat || record.metadata.is_some_and(|id| standing.servers.contains(&id)) {
        return Ok(());
    }
    let services = Services::of(home);
    if let Some(id) = record.metadata.take() {
        services.stop(Service::Metadata(id))?;
        layout::retire(home.directory(), "metadata", id)?;
        home.save(record)?;
    }
    let Some(id) = standing.seat else { return Ok(()) };
    if !record.seats.contains(&id) {
        record.seats.push(id);
        home.save(record)?;
    }
    if !home.server("metadata", id).join("config.toml").exists() {
        let applicant = Applicant::new()?;
        let request = Request::Seat { secret: record.secret.clone(), application: applicant.application() };
        let grant: Grant = registrar.ask(&request).await?;
        ensure!(grant.id == id, "this host's metadata server has changed meanwhile; repeat this command");
        let (config, start) = layout::parse_joining(&grant.config)?;
        let offer = record.offer.as_ref().context("this host has no servers")?;
        servers::write_metadata(home, offer, config, &applicant.complete(grant.certified), start)?;
    }
    list(home, record, id)?;
    services.start(Service::Metadata(id), &[])?;
    record.metadata = Some(id);
    home.save(record)
}

/// Puts the server into cluster.toml before it votes, so that this host can mount without the others from then on.
fn list(home: &Home, record: &Record, id: u64) -> Result<()> {
    let mut listed = home.cluster_file()?.metadata;
    listed.retain(|server| !record.seats.contains(&server.id));
    listed.extend(record.offer.iter().map(|offer| MetadataAddress { id, address: offer.metadata_address.clone() }));
    layout::rewrite(&home.cluster_path(), &listed)
}

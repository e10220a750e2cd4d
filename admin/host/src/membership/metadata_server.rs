//! Makes a host run the metadata server that the registrar wants there.
//!
//! Invariant: a server that the cluster still lists is never stopped, and no server's data is deleted.

use crate::caller::Caller;
use crate::local::host_dir::{HostDir, Record};
use crate::local::services::{Service, Services};
use crate::local::{disk_key, servers};
use crate::protocol::{Grant, PollResponse, Request};
use anyhow::{Context, Result, ensure};
use holdfast_client::MetadataAddress;
use holdfast_rpc::ca::Applicant;
use holdfast_setup::layout;
use std::time::{Duration, Instant};

/// How long a command waits for the cluster to remove this host's former server. The agent goes on afterwards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);

/// Does at once what the agent would do soon, so that a command can report it.
pub async fn follow_now(host_dir: &HostDir, record: &mut Record, registrar: &Caller) -> Result<()> {
    let started = Instant::now();
    loop {
        let status = registrar.poll(record).await?;
        follow(host_dir, record, registrar, &status).await?;
        if record.metadata == status.metadata_id || started.elapsed() > REMOVAL_TIMEOUT {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Starts or stops a metadata server. The caller holds the host's lock.
pub async fn follow(host_dir: &HostDir, record: &mut Record, registrar: &Caller, status: &PollResponse) -> Result<()> {
    if record.metadata == status.metadata_id || record.metadata.is_some_and(|id| status.servers.contains(&id)) {
        return Ok(());
    }
    retire(host_dir, record)?;
    let Some(id) = status.metadata_id else { return Ok(()) };
    if !record.metadata_ids.contains(&id) {
        record.metadata_ids.push(id);
        host_dir.save(record)?;
    }
    if !host_dir.server("metadata", id).join("config.toml").exists() {
        disk_key::check_new_server(host_dir, record, id).await?;
        let applicant = Applicant::new()?;
        let request = Request::MetadataServer { secret: record.secret.clone(), application: applicant.application() };
        let grant: Grant = registrar.ask(&request).await?;
        ensure!(grant.id == id, "this host's metadata server has changed meanwhile; repeat this command");
        let (config, start) = layout::parse_joining(&grant.config)?;
        let settings = record.settings.as_ref().context("this host has no servers")?;
        servers::write_metadata(host_dir, settings, config, &applicant.complete(grant.certified), start)?;
    }
    list(host_dir, record, id)?;
    Services::of(host_dir).start(Service::Metadata(id), &[])?;
    record.metadata = Some(id);
    host_dir.save(record)
}

/// Stops this host's metadata server for good, if it has one.
fn retire(host_dir: &HostDir, record: &mut Record) -> Result<()> {
    let Some(id) = record.metadata.take() else { return Ok(()) };
    Services::of(host_dir).stop(Service::Metadata(id))?;
    layout::retire(host_dir.path(), "metadata", id)?;
    // The first host has `admin/` and `ca/` from `host create`, even if its agent never saw this server's keys. The
    // agent deletes them only from a host that administers.
    record.administers |= record.is_first;
    host_dir.save(record)
}

/// Puts the server into cluster.toml before it votes, so that this host can mount without the others from then on.
fn list(host_dir: &HostDir, record: &Record, id: u64) -> Result<()> {
    let mut listed = host_dir.cluster_file()?.metadata;
    listed.retain(|server| !record.metadata_ids.contains(&server.id));
    listed.extend(
        record.settings.iter().map(|settings| MetadataAddress { id, address: settings.metadata_address.clone() }),
    );
    layout::rewrite(&host_dir.cluster_path(), &listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_host_that_loses_its_vote_is_marked_for_the_deletion_of_its_keys() {
        for is_first in [true, false] {
            let directory = tempfile::tempdir().expect("made");
            let host_dir = HostDir::new(directory.path()).expect("valid");
            std::fs::create_dir(host_dir.own("")).expect("made");
            let mut record = Record { is_first, metadata: Some(1), administers: false, ..Record::default() };
            retire(&host_dir, &mut record).expect("retired");
            let saved = host_dir.record().expect("read").expect("saved");
            assert_eq!((saved.metadata, saved.administers), (None, is_first));
        }
    }
}

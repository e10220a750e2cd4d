//! What a host tells the registrars about itself, and whether this machine is the host that its files describe.

use crate::caller::{self, Caller};
use crate::local::host_dir::{HostDir, Record};
use crate::local::{address, servers};
use crate::migration::shared_credential;
use crate::protocol::{Enrolment, PollResponse, Request};
use anyhow::Result;
use holdfast_rpc::files::Files;
use holdfast_rpc::renewal::Renewal;
use holdfast_wire::hosts::Profile;

/// The most bytes of disks' names in a profile, so that it fits into a request.
const DISKS_BYTES_MAX: usize = 2048;

pub fn profile(host_dir: &HostDir, record: &Record) -> Profile {
    let address = match &record.settings {
        Some(settings) => settings.storage_address.rsplit_once(':').map(|(name, _)| name.to_owned()),
        None => address::towards(&record.registrar).ok().map(|host| host.name().to_owned()),
    };
    let configured = servers::read_storage(host_dir, record).map(|config| config.disks).unwrap_or_default();
    let mut disks: Vec<String> =
        configured.iter().map(|disk| servers::as_given(record, &disk.path).display().to_string()).collect();
    while disks.iter().map(|disk| disk.len() + 3).sum::<usize>() > DISKS_BYTES_MAX {
        disks.pop();
    }
    Profile {
        name: holdfast_mounts::host_name(),
        address: address.unwrap_or_default(),
        registrar: record.settings.as_ref().map(|settings| settings.registrar_address.clone()).unwrap_or_default(),
        disks,
        metrics_port: record.settings.as_ref().and_then(|settings| settings.metrics_port),
        version: env!("CARGO_PKG_VERSION").into(),
        uses_shared: shared_credential::is_shared(host_dir),
    }
}

/// Asks for this host's status, and enrols it if the cluster does not list it. `told` updates its entry.
pub async fn host_status(
    host_dir: &HostDir,
    record: &Record,
    registrar: &Caller,
    told: Option<Profile>,
) -> Result<PollResponse> {
    let secret = record.secret.clone();
    let poll = Request::Poll { secret: secret.clone(), profile: told };
    match registrar.ask(&poll).await {
        Err(error) if caller::is_unknown(&error) && has_address(host_dir, record) => {}
        answer => return answer,
    }
    let metadata_address =
        record.settings.as_ref().map(|settings| settings.metadata_address.clone()).unwrap_or_default();
    let enrol = Request::Enrol(Enrolment {
        secret,
        profile: profile(host_dir, record),
        metadata_address,
        metadata_ids: record.metadata_ids.clone(),
    });
    match record.storage {
        Some(id) => {
            let node = Renewal::of_server(Files::within(&host_dir.server("storage", id)), Vec::new())?;
            registrar.with_identity(node.identity().clone()).ask::<()>(&enrol).await?;
        }
        None => registrar.ask::<()>(&enrol).await?,
    }
    registrar.ask(&poll).await
}

/// Whether this machine has the address of its servers. A host that has moved lacks it, and so does a copy.
pub fn has_address(host_dir: &HostDir, record: &Record) -> bool {
    record.settings.as_ref().is_none_or(|settings| is_here(host_dir, record, &settings.storage_address))
}

fn is_here(host_dir: &HostDir, record: &Record, at: &str) -> bool {
    // A node that listens on another address may be behind a translating router.
    address::is_own(at) || servers::read_storage(host_dir, record).is_ok_and(|config| config.listen_address.is_some())
}

/// Whether this machine is a copy of a host that runs elsewhere. With servers, the original must prove that by
/// answering, because a copy's data is deleted.
pub async fn is_copy(host_dir: &HostDir, record: &Record, registrar: &Caller, status: Option<&PollResponse>) -> bool {
    let listed = status.map(|status| &status.address).filter(|address| !address.is_empty());
    let Some((id, settings)) = record.storage.zip(record.settings.as_ref()) else {
        return listed.is_some_and(|listed| !address::is_own(&format!("{listed}:0")));
    };
    let at = listed.unwrap_or(&settings.storage_address);
    !is_here(host_dir, record, at) && registrar.finds_node(id, at).await
}

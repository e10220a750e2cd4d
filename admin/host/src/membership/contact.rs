//! What a host tells the registrars about itself, and whether this machine is the host that its files describe.

use crate::caller::{self, Caller};
use crate::compat::shared_credential;
use crate::local::host_dir::{Home, Record};
use crate::local::{address, servers};
use crate::protocol::{Enrolment, Request, Standing};
use anyhow::Result;
use holdfast_rpc::files::Files;
use holdfast_rpc::renewal::Renewal;
use holdfast_wire::hosts::Profile;

/// The most bytes of disks' names in a profile, so that it fits into a request.
const DISKS_BYTES_MAX: usize = 2048;

pub fn profile(home: &Home, record: &Record) -> Profile {
    let address = match &record.offer {
        Some(offer) => offer.storage_address.rsplit_once(':').map(|(name, _)| name.to_owned()),
        None => address::towards(&record.registrar).ok().map(|host| host.name().to_owned()),
    };
    let configured = servers::read_storage(home, record).map(|config| config.disks).unwrap_or_default();
    let mut disks: Vec<String> =
        configured.iter().map(|disk| servers::as_given(record, &disk.path).display().to_string()).collect();
    while disks.iter().map(|disk| disk.len() + 3).sum::<usize>() > DISKS_BYTES_MAX {
        disks.pop();
    }
    Profile {
        name: holdfast_mounts::host_name(),
        address: address.unwrap_or_default(),
        registrar: record.offer.as_ref().map(|offer| offer.registrar_address.clone()).unwrap_or_default(),
        disks,
        metrics_port: record.offer.as_ref().and_then(|offer| offer.metrics_port),
        version: env!("CARGO_PKG_VERSION").into(),
        uses_shared: shared_credential::is_shared(home),
    }
}

/// Asks for this host's standing, and enrols it if the cluster does not list it. `told` updates its entry.
pub async fn standing(home: &Home, record: &Record, registrar: &Caller, told: Option<Profile>) -> Result<Standing> {
    let secret = record.secret.clone();
    let poll = Request::Poll { secret: secret.clone(), profile: told };
    match registrar.ask(&poll).await {
        Err(error) if caller::is_unknown(&error) && has_address(home, record) => {}
        answer => return answer,
    }
    let metadata_address = record.offer.as_ref().map(|offer| offer.metadata_address.clone()).unwrap_or_default();
    let enrol = Request::Enrol(Enrolment {
        secret,
        profile: profile(home, record),
        metadata_address,
        seats: record.seats.clone(),
    });
    match record.storage {
        Some(id) => {
            let node = Renewal::of_server(Files::within(&home.server("storage", id)), Vec::new())?;
            registrar.with_identity(node.identity().clone()).ask::<()>(&enrol).await?;
        }
        None => registrar.ask::<()>(&enrol).await?,
    }
    registrar.ask(&poll).await
}

/// Whether this machine has the address of its servers. A host that has moved lacks it, and so does a copy.
pub fn has_address(home: &Home, record: &Record) -> bool {
    record.offer.as_ref().is_none_or(|offer| is_here(home, record, &offer.storage_address))
}

fn is_here(home: &Home, record: &Record, at: &str) -> bool {
    // A node that listens on another address may be behind a translating router.
    address::is_own(at) || servers::read_storage(home, record).is_ok_and(|config| config.listen_address.is_some())
}

/// Whether this machine is a copy of a host that runs elsewhere. With servers, the original must prove that by
/// answering, because a copy's data is deleted.
pub async fn is_copy(home: &Home, record: &Record, registrar: &Caller, standing: Option<&Standing>) -> bool {
    let listed = standing.map(|standing| &standing.address).filter(|address| !address.is_empty());
    let Some((id, offer)) = record.storage.zip(record.offer.as_ref()) else {
        return listed.is_some_and(|listed| !address::is_own(&format!("{listed}:0")));
    };
    let at = listed.unwrap_or(&offer.storage_address);
    !is_here(home, record, at) && registrar.finds_node(id, at).await
}

//! A registrar's answers to the hosts that join, return or enrol, and the certificates that they get.
//!
//! Invariant: the registrar chooses whom each certificate names: the caller's credential, its storage node, or its
//! candidate.

use crate::protocol::{Applying, Enrolment, Failure, Grant, JoinResponse, Joining, Returning, check_addresses};
use crate::registrar::registry::{Registry, UNLISTED};
use crate::rules::{members, tokens, voters};
use anyhow::{Context, Error, Result, ensure};
use holdfast_client::MetadataAddress;
use holdfast_rpc::{PeerIdentity, Role, ca};
use holdfast_setup::encryption::OPTIONS;
use holdfast_setup::layout;
use holdfast_types::NodeId;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::authority::{Application, Certified};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{Host, Purpose, Stage};
use holdfast_wire::metadata::Request;
use std::collections::BTreeSet;

fn check_token(registry: &Registry<'_>, from: PeerIdentity, has_servers: bool) -> Result<()> {
    let permit = registry.roster.tokens.get(&from.id).filter(|_| from.role == Role::Client);
    tokens::check(permit.copied(), has_servers, ca::wall_clock()).map_err(Error::msg)
}

/// Admits the bearer of a token.
pub async fn join(registry: &mut Registry<'_>, from: PeerIdentity, joining: Joining) -> Result<JoinResponse> {
    let Joining { client, server, secret, profile } = joining;
    check_token(registry, from, server.is_some())?;
    let mut roster = registry.roster.clone();
    roster.never_shared &= registry.is_replicated();
    let mut new = Host { secret: registry.stored(&secret), profile, ..Host::default() };
    let Some(Applying { secret, metadata_address, storage_address, application, found, found_disks, is_encrypted }) =
        server
    else {
        let admitted = registry.is_replicated().then(|| members::admit_client(&mut roster, new, &registry.view));
        let id = admitted.transpose().map_err(Error::msg)?;
        registry.commit(roster).await?;
        tracing::info!(id, "a host has joined to mount");
        return join_response(registry, id, client, None).await;
    };
    check_addresses(&metadata_address, &storage_address)?;
    ensure!(
        is_encrypted || !registry.wants_encryption().await,
        "this cluster encrypts its disks, and this host's would be plain. Repeat this command {OPTIONS}"
    );
    for node in registry.view.nodes_at(&storage_address).map(|(id, _)| id).chain(found.iter().copied()) {
        registry.runs(node).await?;
    }
    let disks_of = |id| found_disks.iter().filter(|(node, _)| *node == id).map(|(_, disk)| *disk).collect();
    let found: members::Found = found.into_iter().map(|id| (id, disks_of(id))).collect();
    new = Host { secret: registry.stored(&secret), metadata_address, storage_address, ..new };
    let id = members::admit(&mut roster, new, &found, &registry.view).map_err(Error::msg)?;
    if registry.view.nodes.get(&id).is_some_and(|node| matches!(node.place, StoragePlace::Leaving { .. })) {
        registry.request(Request::PlaceStorage { node: NodeId(id), place: StoragePlace::In }).await?;
    }
    registry.view.present.insert(id);
    registry.commit(roster).await?;
    tracing::info!(id, "a host has joined");
    let lacking_disks = members::lacking_disks(id, &found, &registry.view);
    Ok(JoinResponse { lacking_disks, ..join_response(registry, Some(id), client, Some(application)).await? })
}

/// Takes back a listed host that shows a token.
pub async fn readmit(registry: &mut Registry<'_>, from: PeerIdentity, returning: Returning) -> Result<JoinResponse> {
    check_token(registry, from, returning.node.is_some())?;
    let (id, host) = registry.caller(&returning.secret)?;
    check_token(registry, from, host.has_servers())?;
    ensure!(matches!(host.stage, Stage::Member | Stage::Lost), "this host has just been removed; repeat this command");
    let mut roster = registry.roster.clone();
    roster.hosts.insert(id, Host { stage: Stage::Member, ..host.clone() });
    if returning.has_lost_vote {
        voters::dismiss(&mut roster, id, &registry.view);
    }
    registry.view.present.insert(id);
    registry.commit(roster).await?;
    join_response(registry, Some(id), returning.client, returning.node.filter(|_| host.has_servers())).await
}

async fn join_response(
    registry: &mut Registry<'_>,
    id: Option<u64>,
    client: Application,
    node: Option<Application>,
) -> Result<JoinResponse> {
    registry.hear(id).await?;
    let client = match id.filter(|_| registry.is_replicated()) {
        Some(id) => certify_host(registry, id, client).await?,
        None => registry.certify(PeerIdentity::of_credential(CredentialId::CLIENT), client).await?,
    };
    let file = registry.host_file();
    let mut storage = None;
    if let Some((id, application)) = id.zip(node) {
        let host = registry.roster.hosts.get(&id).ok_or(Failure::Unknown)?;
        // The registrar's own node is the model for the others, and keeps its configuration.
        let is_other = registry.record.storage != Some(id);
        let config =
            is_other.then(|| layout::joining_storage(registry.host_dir.path(), &file, id, &host.storage_address));
        let config = config.transpose()?.unwrap_or_default();
        let certified = registry.certify(PeerIdentity { role: Role::Storage, id }, application).await?;
        storage = Some(Grant { id, config, certified });
    }
    Ok(JoinResponse {
        cluster_file: file.to_toml(),
        replicas: registry.record.replicas,
        client,
        storage,
        lacking_disks: BTreeSet::new(),
    })
}

/// Signs a certificate for a host's mounts. It gets a new credential unless it has a valid one.
pub async fn certify_host(registry: &mut Registry<'_>, id: u64, application: Application) -> Result<Certified> {
    registry.issue(id, Purpose::Mount).await?;
    let credential = registry.roster.hosts.get(&id).and_then(|host| host.credential).ok_or(Failure::Unknown)?;
    registry.certify(PeerIdentity::of_credential(credential), application).await
}

/// Lists a host that has joined before, but that the roster lacks. Its certificate stands in for a token.
pub async fn enrol(registry: &mut Registry<'_>, from: PeerIdentity, enrolment: Enrolment) -> Result<()> {
    let Enrolment { secret, profile, metadata_address, metadata_ids } = enrolment;
    let view = &registry.view;
    let mut roster = registry.roster.clone();
    let new = Host { secret: registry.stored(&secret), profile, ..Host::default() };
    let credential = from.caller().credential().filter(|id| !view.revoked.contains(id));
    let is_callers = |id: u64, host: &Host| match from.role {
        Role::Storage => id == from.id,
        _ => credential.is_some() && host.credential == credential,
    };
    if let Some((_, host)) = roster.hosts.iter_mut().find(|(id, host)| is_callers(**id, host)) {
        ensure!(host.secret.is_empty() || host.secret == new.secret, Failure::Unknown);
        host.secret = new.secret;
    } else if from.role == Role::Storage {
        let node = view.nodes.get(&from.id).filter(|node| node.place != StoragePlace::Gone).ok_or(Failure::Unknown)?;
        check_addresses(&metadata_address, &node.address)?;
        let new = Host { metadata_address, storage_address: node.address.clone(), ..new };
        members::enrol(&mut roster, from.id, new, &metadata_ids, view);
    } else {
        ensure!(registry.is_replicated(), UNLISTED);
        ensure!(credential == Some(CredentialId::CLIENT) && !roster.never_shared, Failure::Unknown);
        members::admit_client(&mut roster, new, view).map_err(Error::msg)?;
    }
    registry.commit(roster).await
}

/// The files of a host's candidate.
pub async fn metadata_server(registry: &Registry<'_>, host: u64, application: Application) -> Result<Grant> {
    let candidates = || voters::candidates(&registry.roster, &registry.view);
    // A server that has voted must not start again without its log.
    let own = candidates().find(|(of, _)| *of == host);
    let (_, new) = own.context("the cluster needs no new metadata server on this host")?;
    let mut file = registry.host_file();
    // Another candidate may lead by the time that this one is added.
    file.metadata.extend(candidates().map(|(_, other)| MetadataAddress { id: other.server.0, address: other.address }));
    let config = layout::joining_metadata(registry.host_dir.path(), &file, &new)?;
    let id = new.server.0;
    let certified = registry.certify(PeerIdentity { role: Role::Metadata, id }, application).await?;
    Ok(Grant { id, config, certified })
}

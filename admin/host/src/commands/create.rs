//! `holdfast host create`: makes this host the first of a new cluster, with one metadata server and one storage node.

use crate::caller::Caller;
use crate::commands::update;
use crate::compat::roster_file;
use crate::local::host_dir::{Home, Progress, Record};
use crate::local::services::Services;
use crate::local::settings::Offer;
use crate::local::{address, servers, updatedb};
use crate::membership::{contact, disks, start, tokens};
use crate::rules::members;
use anyhow::{Result, bail, ensure};
use holdfast_args::{NewCluster, REPLICAS_DEFAULT, Sizes, TOKEN_LIFETIME};
use holdfast_client::{ClusterFile, MetadataAddress};
use holdfast_config::Span;
use holdfast_metadata_server::config::{Server, Start};
use holdfast_rpc::ca::Authority;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::{layout, random, signing};
use holdfast_types::{ClusterId, limits};
use holdfast_wire::hosts::Host;
use std::collections::BTreeSet;

/// Runs `holdfast host create`.
pub async fn run(home: &Home, new: &NewCluster) -> Result<()> {
    let lock = home.lock()?;
    let services = Services::of(home);
    let record = match home.record()? {
        Some(mut record) if record.progress != Progress::Joining => {
            check_repeated(&record, new)?;
            if !is_as_created(home, &record, new) {
                let given = disks::without_unmounted(home, &record, &new.resources).await;
                update::own_host(home, &mut record, &given, &[]).await?;
            }
            record
        }
        attempt => found(home, attempt, new, &services)?,
    };
    start::services(home, &record, &services)?;
    drop(lock);
    updatedb::advise();
    start::report(home, &record, &services).await?;
    if services.has_systemd() {
        // The token is of no use until the registrar answers.
        Caller::of_member(home, &record)?.poll(&record).await?;
    }
    // The host is set up even if it has no vote now, or its services have yet to be started.
    if let Err(error) = tokens::print_join_command(home, &record, false, TOKEN_LIFETIME).await {
        eprintln!("holdfast: no token was made: {error}");
    }
    Ok(())
}

/// Whether a repeated command asks for nothing new, so that it need not wait for a registrar.
fn is_as_created(home: &Home, record: &Record, new: &NewCluster) -> bool {
    let given = &new.resources;
    let is_same = |offer: &Offer| {
        (given.disks.is_empty() || given.disks == offer.disks)
            && (given.pools.is_empty() || given.pools == offer.pools)
            && offer.changed(given, true, address::main).is_ok_and(|changed| changed == *offer)
    };
    roster_file::exists(home)
        && !record.needs_restart
        && contact::has_address(home, record)
        && record.offer.as_ref().is_none_or(is_same)
}

fn check_repeated(record: &Record, new: &NewCluster) -> Result<()> {
    if !record.is_first || record.progress == Progress::Left {
        bail!("this host belongs to cluster {}; to use it for a new one, run `holdfast host leave`", record.cluster);
    }
    ensure!(
        new.replicas.is_none_or(|replicas| replicas == record.replicas),
        "this host's cluster has {} replicas, which cannot change; `holdfast admin volume create --replicas` gives a \
         volume another number",
        record.replicas
    );
    ensure!(
        record.offer.is_some() || new.resources.disks.is_empty(),
        "this host has given up its servers; for new ones, run `holdfast host leave`, and join with a voter's token"
    );
    Ok(())
}

/// Writes a new cluster's files.
fn found(home: &Home, attempt: Option<Record>, new: &NewCluster, services: &Services<'_>) -> Result<Record> {
    let replicas = new.replicas.unwrap_or(REPLICAS_DEFAULT);
    let sizes = Sizes { metadata: 1, storage: replicas, replicas };
    let places = layout::Places::Hosts(&[]);
    let plan = layout::Plan { sizes: &sizes, groups: new.groups, out_after: Span(limits::OUT_AFTER), places };
    plan.check()?;
    let secret = servers::start_over(home, attempt, false)?;
    let offer = Offer::new(&new.resources, address::main, services.has_systemd())?;
    offer.check_registrar()?;

    let cluster = ClusterId(random::next_u128()?);
    let metadata = vec![MetadataAddress { id: 1, address: offer.metadata_address.clone() }];
    let mut record = Record {
        progress: Progress::Joining,
        secret,
        is_first: true,
        cluster: cluster.to_string(),
        cluster_file: ClusterFile { cluster, tls: layout::client_files(), metadata }.to_toml(),
        registrar: offer.registrar_address.clone(),
        replicas,
        offer: Some(offer.clone()),
        storage: Some(1),
        metadata: Some(1),
        seats: vec![1],
        ..Record::default()
    };
    home.save(&record)?;

    let authority = Authority::create(cluster)?;
    layout::write_authority(home.directory(), &authority)?;
    let issue = |role| layout::first_certificate(&authority, PeerIdentity { role, id: 1 });
    layout::write_certificate(&home.directory().join("client"), &issue(Role::Client)?)?;
    layout::write_certificate(&home.directory().join("admin"), &issue(Role::Admin)?)?;
    let voters = [Server { id: 1, address: offer.metadata_address.clone() }];
    let config = layout::metadata_config(cluster, &voters[0], 0, &voters, &plan);
    servers::write_metadata(home, &offer, config, &issue(Role::Metadata)?, Start::Form)?;
    signing::seed(&home.server("metadata", 1), &authority)?;
    let config = layout::storage_config(cluster, 1, offer.storage_address.clone(), 0, &voters);
    servers::write_storage(home, &record, config, &issue(Role::Storage)?, &[], &BTreeSet::new())?;
    let Offer { metadata_address, storage_address, .. } = offer;
    let profile = contact::profile(home, &record);
    let first = Host { secret: record.secret.clone(), metadata_address, storage_address, profile, ..Host::default() };
    roster_file::write(home, &members::found(first))?;

    record.progress = Progress::Member;
    home.save(&record)?;
    if let Some(warning) = (layout::Plan { sizes: &Sizes { metadata: 3, ..sizes }, ..plan }).warning() {
        eprintln!("holdfast: {warning}");
    }
    Ok(record)
}

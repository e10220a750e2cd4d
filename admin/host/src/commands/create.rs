//! `holdfast host create`: makes this host the first of a new cluster, with one metadata server and one storage node.

use crate::caller::Caller;
use crate::commands::update;
use crate::local::host_dir::{HostDir, Progress, Record};
use crate::local::roster_file;
use crate::local::services::Services;
use crate::local::settings::ServerSettings;
use crate::local::{address, disk_key, servers, updatedb};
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
pub async fn run(host_dir: &HostDir, new: &NewCluster) -> Result<()> {
    let lock = host_dir.lock()?;
    let services = Services::of(host_dir);
    let record = match host_dir.record()? {
        Some(mut record) if record.progress != Progress::Joining => {
            check_repeated(&record, new)?;
            if !is_as_created(host_dir, &record, new) {
                let given = disks::without_unmounted(host_dir, &record, &new.resources).await;
                update::own_host(host_dir, &mut record, &given, &[]).await?;
            }
            record
        }
        attempt => found(host_dir, attempt, new, &services)?,
    };
    start::services(host_dir, &record, &services)?;
    drop(lock);
    updatedb::advise();
    start::report(host_dir, &record, &services).await?;
    if services.has_systemd() {
        // The token is of no use until the registrar answers.
        Caller::of_member(host_dir, &record)?.poll(&record).await?;
    }
    // The host is set up even if it has no vote now, or its services have yet to be started.
    if let Err(error) = tokens::print_join_command(host_dir, &record, false, TOKEN_LIFETIME).await {
        eprintln!("holdfast: no token was made: {error}");
    }
    Ok(())
}

/// Whether a repeated command asks for nothing new, so that it need not wait for a registrar.
fn is_as_created(host_dir: &HostDir, record: &Record, new: &NewCluster) -> bool {
    let given = &new.resources;
    let is_same = |settings: &ServerSettings| {
        (given.disks.is_empty() || given.disks == settings.disks)
            && (given.pools.is_empty() || given.pools == settings.pools)
            && settings.changed(given, true, address::main).is_ok_and(|changed| changed == *settings)
            && given.encryption.over(settings.encryption.as_ref()).is_ok_and(|new| new == settings.encryption)
    };
    roster_file::exists(host_dir)
        && !record.needs_restart
        && contact::has_address(host_dir, record)
        && record.settings.as_ref().is_none_or(is_same)
}

fn check_repeated(record: &Record, new: &NewCluster) -> Result<()> {
    if !record.is_first || record.progress == Progress::Left {
        bail!("this host belongs to cluster {}; to use it for a new one, run `holdfast host leave`", record.cluster);
    }
    ensure!(
        new.replicas.is_none_or(|replicas| replicas == record.replicas),
        "this host's cluster has {} replicas, which cannot change; `holdfast volume create --replicas` gives a \
         volume another number",
        record.replicas
    );
    ensure!(
        record.settings.is_some() || new.resources.disks.is_empty(),
        "this host has given up its servers; for new ones, run `holdfast host leave`, and join with a voter's token"
    );
    Ok(())
}

/// Writes a new cluster's files.
fn found(host_dir: &HostDir, attempt: Option<Record>, new: &NewCluster, services: &Services<'_>) -> Result<Record> {
    let replicas = new.replicas.unwrap_or(REPLICAS_DEFAULT);
    let sizes = Sizes { metadata: 1, storage: replicas, replicas };
    let places = layout::Places::Hosts(&[]);
    let plan = layout::Plan {
        sizes: &sizes,
        groups: new.groups,
        out_after: Span(limits::OUT_AFTER),
        places,
        encryption: None,
    };
    plan.check()?;
    let secret = servers::start_over(host_dir, attempt, false)?;
    let settings = ServerSettings::new(&new.resources, address::main, services.has_systemd())?;
    settings.check_registrar()?;
    disk_key::check_new(host_dir, &settings, std::iter::empty())?;

    let cluster = ClusterId(random::next_u128()?);
    let metadata = vec![MetadataAddress { id: 1, address: settings.metadata_address.clone() }];
    let mut record = Record {
        progress: Progress::Joining,
        secret,
        is_first: true,
        cluster: cluster.to_string(),
        cluster_file: ClusterFile { cluster, tls: layout::client_files(), metadata }.to_toml(),
        registrar: settings.registrar_address.clone(),
        replicas,
        settings: Some(settings.clone()),
        storage: Some(1),
        metadata: Some(1),
        metadata_ids: vec![1],
        ..Record::default()
    };
    host_dir.save(&record)?;

    let authority = Authority::create(cluster)?;
    layout::write_authority(host_dir.path(), &authority)?;
    let issue = |role| layout::first_certificate(&authority, PeerIdentity { role, id: 1 });
    layout::write_certificate(&host_dir.path().join("client"), &issue(Role::Client)?)?;
    layout::write_certificate(&host_dir.path().join("admin"), &issue(Role::Admin)?)?;
    let voters = [Server { id: 1, address: settings.metadata_address.clone() }];
    let config = layout::metadata_config(cluster, &voters[0], 0, &voters, &plan);
    servers::write_metadata(host_dir, &settings, config, &issue(Role::Metadata)?, Start::Form)?;
    signing::seed(&host_dir.server("metadata", 1), &authority)?;
    let config = layout::storage_config(cluster, 1, settings.storage_address.clone(), 0, &voters);
    servers::write_storage(host_dir, &record, config, &issue(Role::Storage)?, &[], &BTreeSet::new())?;
    let ServerSettings { metadata_address, storage_address, .. } = settings;
    let profile = contact::profile(host_dir, &record);
    let first = Host { secret: record.secret.clone(), metadata_address, storage_address, profile, ..Host::default() };
    roster_file::write(host_dir, &members::found(first))?;

    record.progress = Progress::Member;
    host_dir.save(&record)?;
    if let Some(warning) = (layout::Plan { sizes: &Sizes { metadata: 3, ..sizes }, ..plan }).warning() {
        eprintln!("holdfast: {warning}");
    }
    Ok(record)
}

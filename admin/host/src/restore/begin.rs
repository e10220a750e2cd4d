//! The command: checks that a restore is possible and needed, sets this host up, and leaves the rest to its agent.

use super::finish::{self, Facts};
use super::pending::{self, Pending};
use super::{copies, member};
use crate::local::host_dir::{self, HostDir, Progress, Record};
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::local::settings::ServerSettings;
use crate::local::{address, admin_keys, disk_key, servers};
use crate::membership::{contact, start, stores, tokens};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::{HostRestore, RepositoryArguments, Resources, TOKEN_LIFETIME};
use holdfast_client::{ClusterFile, MetadataAddress};
use holdfast_metadata_server::config::Server;
use holdfast_metadata_server::copy::Source;
use holdfast_rpc::ca::Authority;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::{layout, random, signing};
use holdfast_types::{ClusterId, ServerId, ShardId, Timestamp};
use holdfast_wire::hosts::{Host, Roster};
use holdfast_wire::shards::HeldShard;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A new server's id lies this far above those in the backup, because the cluster may have used more since.
const IDS_SKIPPED: u64 = 10;

/// Runs `holdfast host restore`. `fetch` copies the backup of a cluster to a path. `confirm` gets the backup's time and a
/// consequence, and fails unless the user agrees.
pub async fn run(
    directory: &Path,
    given: &HostRestore,
    fetch: impl AsyncFnOnce(&RepositoryArguments, Option<ClusterId>, &Path) -> Result<()>,
    confirm: impl FnOnce(Timestamp, &str) -> Result<()>,
) -> Result<()> {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let host_dir = &HostDir::new(directory)?;
    let lock = host_dir.lock()?;
    let services = Services::of(host_dir);
    let member = host_dir.record()?.filter(|record| record.progress == Progress::Member);
    let cluster = match &member {
        Some(record) => {
            start::write_cluster_file(host_dir, record)?;
            Some(host_dir.cluster_file()?.cluster)
        }
        None => only_cluster(host_dir, &given.resources)?,
    };
    let staged = || pending::backup(host_dir).with_extension("new");
    let prepared = async {
        let stores = open_directories(host_dir, member.as_ref(), &given.resources, cluster)?;
        let staged = staged();
        host_dir::remove(&staged)?;
        let facts = match given.backup() {
            Some(backup) => {
                fetch(backup, cluster, &staged).await?;
                let rename = |error: anyhow::Error| error.to_string().replace(&*staged.to_string_lossy(), &backup.url);
                Facts::read_whole(&staged).map_err(|error| anyhow::anyhow!(rename(error)))?
            }
            None => copies::stage_own(&stores, cluster, &staged).and_then(|()| Facts::read(&staged))?,
        };
        let ask = |keys: &str| confirm(facts.head.created, &format!("{}{keys}", consequence(given, &facts, &stores)));
        let authority = check(host_dir, member.as_ref(), given, &facts, ask).await?;
        let record = set_up(host_dir, member.clone(), given, &facts, &authority, &staged).await?;
        Ok((facts, record))
    };
    let (facts, record) = prepared.await.inspect_err(|_: &anyhow::Error| {
        let _ =
            if pending::is_pending(host_dir) { host_dir::remove(&staged()) } else { Pending::remove_backup(host_dir) };
    })?;
    start::services(host_dir, &record, &services)?;
    let report = finish::attempt(host_dir, &facts, Some(&lock)).await;
    drop(lock);
    stores::name_unused(host_dir, &record).await;
    tell(host_dir, report).await
}

/// The cluster whose data this host has, unless it has that of several.
fn only_cluster(host_dir: &HostDir, given: &Resources) -> Result<Option<ClusterId>> {
    ensure!(
        !host_dir.cluster_path().exists(),
        "{} is of a cluster that `holdfast host` did not set up; use `holdfast admin metadata restore`",
        host_dir.cluster_path().display()
    );
    let clusters: BTreeSet<ClusterId> =
        stores::on(host_dir, &given.disks).iter().map(|(_, owner)| owner.cluster).collect();
    ensure!(!clusters.is_empty(), "this host has no data of a cluster; mount its disks, and give each with --disk DIR");
    Ok(clusters.first().copied().filter(|_| clusters.len() == 1))
}

/// Unlocks the cluster's stores on this host, and returns them. Only then does it open the folder for the staged backup,
/// so that a forgotten key stops the command before it has written a name.
fn open_directories(
    host_dir: &HostDir,
    member: Option<&Record>,
    given: &Resources,
    cluster: Option<ClusterId>,
) -> Result<Vec<PathBuf>> {
    let former = member.and_then(|record| record.settings.as_ref()?.encryption.as_ref());
    let encryption = disk_key::for_servers(host_dir, given.encryption.over(former)?.as_ref())?;
    let mut disks = given.disks.clone();
    disks.extend(member.and_then(|record| servers::configured_disks(host_dir, record).ok()).unwrap_or_default());
    let found = stores::on(host_dir, &disks).into_iter();
    let own = found.filter(|(_, owner)| cluster.is_none_or(|cluster| cluster == owner.cluster));
    let stores: Vec<PathBuf> = own.map(|(path, _)| path).collect();
    // Of several clusters, the backup tells which is meant. `set_up` then insists on the key of its stores.
    let mut locked = stores.iter().filter(|_| cluster.is_some() || encryption.is_none());
    locked.try_for_each(|store| disk_key::unlock(store, encryption.as_ref()))?;
    // A host that is not converted yet has no settings, and a reinstalled one has lost its declaration.
    let is_encrypted = member.is_some_and(|record| record.is_half_encrypted)
        || stores.iter().any(|store| holdfast_storage_server::was_encrypted(store));
    pending::open_folder(host_dir, encryption.or_else(|| is_encrypted.then(Default::default)))?;
    Ok(stores)
}

/// What the user must agree to.
fn consequence(given: &HostRestore, facts: &Facts, stores: &[PathBuf]) -> String {
    if given.backup().is_none() {
        return "It is the copy on this host's disks. This restores the newest that any host has.".into();
    }
    let own = copies::newest_in(stores, Some(facts.head.cluster));
    let is_newer = own.is_some_and(|copy| copy.manifest().current_at > facts.head.created);
    let other = if is_newer { " The data disks have a newer copy: to restore that, leave out the backup." } else { "" };
    format!("This takes all volumes back to it, and deletes the data of the files that were made since.{other}")
}

/// Changes nothing. `confirm` gets what becomes of the certificates. Returns the authority of the restored cluster.
async fn check(
    host_dir: &HostDir,
    member: Option<&Record>,
    given: &HostRestore,
    facts: &Facts,
    confirm: impl FnOnce(&str) -> Result<()>,
) -> Result<Authority> {
    let cluster = facts.head.cluster;
    let url = given.backup().map_or("the copy on this host's disks", |backup| &backup.url);
    match member {
        Some(record) => {
            ensure!(record.storage.is_some(), "this host only mounts; run this command on a host with a data disk");
            ensure!(
                record.cluster == cluster.to_string(),
                "{url} is a backup of cluster {cluster}, but this host belongs to cluster {}",
                record.cluster
            );
        }
        None => ensure!(
            own_node(host_dir, &given.resources.disks, facts).is_some(),
            "{url} is a backup of cluster {cluster}, and no disk here is of one of its storage nodes; mount this host's \
             disks, and give each with --disk DIR"
        ),
    }
    let has_key = host_dir.path().join("ca/ca.key").exists();
    let authority =
        if has_key { signing::local_authority(host_dir.path(), cluster)? } else { Authority::create(cluster)? };
    admin_keys::refuse_retired(host_dir, authority.certificate())?;
    let identity = authority.issue(PeerIdentity { role: Role::Admin, id: 1 })?.identity()?;
    let mut former = host_dir.cluster_file().map(|file| file.metadata).unwrap_or_default();
    former.extend(Pending::load(host_dir)?.into_iter().flat_map(|pending| pending.former));
    let former = former.into_iter().map(|server| (server.server(), server.address));
    finish::ensure_stopped(&identity, former.chain(facts.before.servers.clone())).await?;
    match member {
        Some(record) => finish::ensure_no_state(host_dir, record.metadata, &given.resources)?,
        None => finish::ensure_no_state(host_dir, facts.before.servers.keys().map(|id| id.0), &given.resources)?,
    }
    confirm(if has_key { "" } else { " This host lacks the signing key, so all certificates are replaced." })?;
    if !has_key {
        eprintln!(
            "The cluster gets a new certificate authority. So every host must join again, and credentials must be made again."
        );
    }
    Ok(authority)
}

/// The storage node whose data a reinstalled host has.
fn own_node(host_dir: &HostDir, disks: &[PathBuf], facts: &Facts) -> Option<u64> {
    let found = stores::of_cluster(host_dir, disks, &facts.head.cluster.to_string());
    facts.node_among(found.iter().map(|(_, owner)| owner.node.0))
}

/// Writes this host's files, and the record of the restore.
async fn set_up(
    host_dir: &HostDir,
    member: Option<Record>,
    given: &HostRestore,
    facts: &Facts,
    authority: &Authority,
    staged: &Path,
) -> Result<Record> {
    let is_key_kept = host_dir.path().join("ca/ca.key").exists();
    let (mut record, config) = match member {
        Some(mut record) => {
            let config = member::resettle(host_dir, &mut record, &given.resources).await?;
            (record, Some(config))
        }
        None => (reinstalled(host_dir, &given.resources, facts)?, None),
    };
    let (id, settings) = record.storage.zip(record.settings.clone()).context("this host has no servers")?;
    let mut pending = match Pending::load(host_dir)?.filter(|_| config.is_some()) {
        Some(earlier) => Pending { is_written: false, obstacle: None, ..earlier },
        None => Pending {
            former: host_dir.cluster_file().map(|file| file.metadata).unwrap_or_default(),
            former_metadata_id: record.metadata,
            had_roster: config.is_some() && roster_file::exists(host_dir),
            ..Pending::default()
        },
    };
    let metadata_id = pending.servers.get(&1).map(|server| server.id);
    let metadata_id = metadata_id.or_else(|| former_metadata_id(host_dir, &record, facts).filter(|_| is_key_kept));
    pending.servers = choose_servers(&record, &settings, facts, metadata_id)?;
    pending.nonce = random::next_u128()? as u64;
    pending.without = given.without_storage.iter().copied().filter(|other| *other != id).collect();
    pending.accept_unknown = given.accept_unknown;
    pending.is_from_copies = given.backup().is_none();
    pending.accept_data_loss = given.accept_data_loss;
    let listed: Vec<MetadataAddress> = pending.servers.values().cloned().collect();
    record.metadata_ids.extend(
        listed.iter().map(|server| server.id).filter(|id| !record.metadata_ids.contains(id)).collect::<Vec<_>>(),
    );
    record.registrar.clone_from(&settings.registrar_address);

    let issue = |role, id| authority.issue(PeerIdentity { role, id });
    let client = authority.issue(PeerIdentity::of_credential(facts.credential_of(id)))?;
    if config.is_none() {
        install(host_dir, &mut record, facts, (&client, &issue(Role::Storage, id)?), &listed)?;
    }
    let ServerSettings { metadata_address, storage_address, .. } = settings;
    let (secret, profile, metadata_id) =
        (record.secret.clone(), contact::profile(host_dir, &record), Some(pending.metadata_id()));
    let own =
        Host { secret, metadata_address, storage_address, profile, metadata_id, has_voted: true, ..Host::default() };
    pending.joined.insert(id, own);
    pending::keep_backup(host_dir, staged)?;
    pending.save(host_dir)?;
    if let Some(id) = record.metadata.take() {
        Services::of(host_dir).stop(Service::Metadata(id))?;
        layout::retire(host_dir.path(), "metadata", id)?;
    }
    if config.is_some() {
        member::adopt(host_dir, &mut record, config, (&client, Some(&issue(Role::Storage, id)?)), &listed)?;
    }
    if !host_dir.path().join("ca/ca.key").exists() {
        layout::write_authority(host_dir.path(), authority)?;
    }
    if !roster_file::exists(host_dir) {
        let never_shared = !facts.before.hosts.is_empty();
        let last_shard = HeldShard(facts.shards.last().copied().filter(|_| !never_shared).unwrap_or(ShardId::VOLUMES));
        roster_file::write(host_dir, &Roster { has_formed: true, never_shared, last_shard, ..Roster::default() })?;
    }
    record = Record { progress: Progress::Member, administers: true, ..record };
    host_dir.save(&record)?;
    start::write_cluster_file(host_dir, &record)?;
    admin_keys::install_certificate(host_dir, facts.before.administrators.first().copied()).map(|()| record)
}

/// The record of a host that has only its disks. It names no server that has files yet.
fn reinstalled(host_dir: &HostDir, given: &Resources, facts: &Facts) -> Result<Record> {
    if let Some(attempt) = host_dir.record()? {
        servers::erase(
            host_dir,
            &Record { progress: Progress::Joining, is_first: false, administers: false, ..attempt },
        )?;
    }
    let settings = ServerSettings::new(given, address::main, Services::of(host_dir).has_systemd())?;
    settings.check_registrar()?;
    let found = stores::of_cluster(host_dir, &settings.disks, &facts.head.cluster.to_string());
    disk_key::check_new(host_dir, &settings, found.into_iter().map(|(path, _)| path))?;
    Ok(Record {
        secret: host_dir::new_secret()?,
        cluster: facts.head.cluster.to_string(),
        replicas: facts.before.formed_with.0,
        storage: own_node(host_dir, &settings.disks, facts),
        settings: Some(settings),
        ..Record::default()
    })
}

/// Writes a reinstalled host's files. The certificates are for its mounts and its node.
fn install(
    host_dir: &HostDir,
    record: &mut Record,
    facts: &Facts,
    (client, node): (&holdfast_rpc::ca::Issued, &holdfast_rpc::ca::Issued),
    listed: &[MetadataAddress],
) -> Result<()> {
    let cluster = facts.head.cluster;
    record.cluster_file = ClusterFile { cluster, tls: layout::client_files(), metadata: listed.to_vec() }.to_toml();
    host_dir.save(record)?;
    layout::write_certificate(&host_dir.path().join("client"), client)?;
    let (id, settings) = record.storage.zip(record.settings.as_ref()).context("this host has no servers")?;
    let voters: Vec<Server> = listed.iter().map(|at| Server { id: at.id, address: at.address.clone() }).collect();
    let config = layout::storage_config(cluster, id.try_into()?, settings.storage_address.clone(), 0, &voters);
    let found = stores::of_cluster(host_dir, &settings.disks, &record.cluster);
    servers::write_storage(host_dir, record, config, node, &found, &BTreeSet::new())?;
    found.iter().filter(|(_, owner)| owner.node.0 == id).for_each(stores::announce_takeover);
    Ok(())
}

/// The id of the server of shard 1 that ran on this host, at its present address. If the restored server has that, the
/// hosts and credentials that trust the authority find it without any change.
fn former_metadata_id(host_dir: &HostDir, record: &Record, facts: &Facts) -> Option<u64> {
    let address = &record.settings.as_ref()?.metadata_address;
    let before = &facts.before;
    let is_gone = |id| before.shards.contains_key(&ServerId(id)) && !before.servers.contains_key(&ServerId(id));
    if let Some(id) = record.metadata {
        let config = servers::read_metadata(host_dir, id).ok()?;
        return (config.shards()[1] == ShardId::VOLUMES && config.address == *address && !is_gone(id)).then_some(id);
    }
    let id = ServerId(before.hosts.get(&record.storage?)?.metadata_id?);
    (before.servers.get(&id) == Some(address) && before.shards[&id] == ShardId::VOLUMES).then_some(id.0)
}

/// A server for each shard. The stand-ins take the UDP ports after that of shard 1.
fn choose_servers(
    record: &Record,
    settings: &ServerSettings,
    facts: &Facts,
    metadata_id: Option<u64>,
) -> Result<BTreeMap<u32, MetadataAddress>> {
    let used = facts.before.shards.keys().map(|id| id.0).chain(record.metadata_ids.iter().copied());
    let first = used.max().unwrap_or(0) + IDS_SKIPPED;
    let (name, port) = settings.metadata_address.rsplit_once(':').context("this host's address has no port")?;
    let mut servers = BTreeMap::new();
    for (position, ShardId(shard)) in (0..).zip(facts.shards.iter().copied()) {
        let Some(port) = port.parse::<u16>()?.checked_add(position) else {
            bail!("each metadata shard needs a port; give a lower first one with --address")
        };
        let id = metadata_id.filter(|_| position == 0).unwrap_or(first + u64::from(position));
        servers.insert(shard, MetadataAddress { id, address: format!("{name}:{port}") });
    }
    Ok(servers)
}

/// Says how far the restore has got. Standard output gets only the command for the other hosts.
async fn tell(host_dir: &HostDir, report: Result<Option<Vec<String>>>) -> Result<()> {
    let record = host_dir.member()?;
    let services = Services::of(host_dir);
    let report = report?;
    report.iter().flatten().for_each(|line| eprintln!("{line}"));
    if let Some(obstacle) = services.obstacle() {
        eprintln!("Nothing was started: {obstacle}. Keep these commands running, and start them at each boot:");
        let pending = Pending::load(host_dir)?.into_iter().flat_map(|pending| pending.servers.into_values());
        let later: Vec<Service> = pending.map(|server| Service::Metadata(server.id)).collect();
        let stand_ins = finish::stand_ins(host_dir, &record).into_iter().map(Service::Metadata);
        start::of(&record).chain(stand_ins).for_each(|service| eprintln!("    {}", services.command(service)));
        later.iter().for_each(|service| {
            eprintln!("Once the restore has ended, start this too: {}", services.command(*service))
        });
    }
    match Pending::load(host_dir)? {
        Some(pending) => {
            let nodes: Vec<String> = pending.silent.keys().map(u64::to_string).collect();
            eprintln!(
                "The restore waits for storage nodes {}. It ends by itself once they answer; `holdfast status` shows how \
                 far it is, and what to do if a host is lost.",
                nodes.join(", ")
            );
        }
        None => eprintln!("The metadata is restored. A host that `holdfast status` shows as down must join again."),
    }
    // The agent may have handed the roster over already, and takes a moment to answer.
    tokens::print_join_command(host_dir, &record, false, TOKEN_LIFETIME).await
}

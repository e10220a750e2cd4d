//! Asks the storage nodes, and once all of them answer, writes and starts this host's metadata servers.

use super::copies;
use super::pending::{self, Pending};
use crate::caller::{self, PROBE_TIMEOUT};
use crate::local::host_dir::{HostDir, Record};
use crate::local::paths::quote;
use crate::local::roster_file;
use crate::local::services::{Service, Services};
use crate::local::{admin_keys, disk_key, servers};
use crate::protocol::{PollResponse, digest};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{Resources, Sizes};
use holdfast_client::Cluster;
use holdfast_config::Span;
use holdfast_metadata_server::backup::{Head, Totals};
use holdfast_metadata_server::config::{Config, Server};
use holdfast_metadata_server::disk::DiskError;
use holdfast_metadata_server::restore::{self, Before, Plan, RestoreError, Survey};
use holdfast_rpc::{ConnectError, Identity, Peer, PeerIdentity, PeerOptions, Role, RpcError, Transport};
use holdfast_setup::restore::{Backup, Nodes, report};
use holdfast_setup::{layout, signing};
use holdfast_types::{NodeId, ServerId, ShardId, limits};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::Host;
use holdfast_wire::kind::Kind;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use tokio::task::JoinSet;

/// What a verified backup says about its cluster.
pub struct Facts {
    pub head: Head,
    pub before: Before,
    /// The shards that need a server, ascending.
    pub shards: Vec<ShardId>,
}

impl Facts {
    /// The file needs only the rows of shard 0.
    pub fn read(path: &Path) -> Result<Self> {
        Self::of(restore::survey_rows(path, &mut |_| {})?)
    }

    /// Also checks that the file has all shards that a restore needs.
    pub fn read_whole(path: &Path) -> Result<Self> {
        Self::of(restore::survey(path, &mut |_| {})?)
    }

    fn of((head, survey, _): (Head, Survey, Totals)) -> Result<Self> {
        Ok(Self { head, before: survey.before()?, shards: survey.needed_shards()? })
    }

    /// The storage node that a host with the data of these goes on as.
    pub fn node_among(&self, found: impl Iterator<Item = u64>) -> Option<u64> {
        found.filter(|id| !self.before.storage_gone.contains(&NodeId(*id))).max()
    }

    /// The credential of a host's mounts. One that the backup does not list gets its own once the cluster runs.
    pub fn credential_of(&self, host: u64) -> CredentialId {
        self.before.hosts.get(&host).and_then(|host| host.credential).unwrap_or(CredentialId::CLIENT)
    }
}

/// Fails if a server answers at one of these addresses. With a new authority, its refusal is all that shows.
pub async fn ensure_stopped(identity: &Identity, servers: impl Iterator<Item = (ServerId, String)>) -> Result<()> {
    let probe = |(id, address): (ServerId, String)| {
        let identity = identity.clone();
        async move {
            let peer = Peer::new(identity, Transport::Quic, vec![address.parse().ok()?], None, PeerOptions::quiet());
            peer.until_looked_up().await;
            let runs = match peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), PROBE_TIMEOUT).await {
                Ok(_) | Err(RpcError::Refused { .. }) => true,
                Err(RpcError::Unreachable { source, .. }) => {
                    matches!(*source, ConnectError::Tls { .. } | ConnectError::Incompatible(_))
                }
                Err(_) => false,
            };
            runs.then_some((id.0, address))
        }
    };
    let probes: JoinSet<_> = servers.collect::<BTreeSet<_>>().into_iter().map(probe).collect();
    let Some((id, address)) = probes.join_all().await.into_iter().flatten().min() else { return Ok(()) };
    bail!(
        "cannot restore: a metadata server runs at {address}. If a majority runs, nothing is lost: join this host with a \
         token from a voter. Otherwise, if its data is intact, it is newer than any backup: save it on its host with \
         `holdfast admin metadata backup FILE --unconfirmed {id}`, and restore that file. Stop it in any case, also if it \
         was rolled back or belongs to another cluster: `systemctl disable --now {}`",
        Service::Metadata(id).unit()
    )
}

/// Fails if this host has the data of a former server, which may be newer than the backup.
pub fn ensure_no_state(host_dir: &HostDir, ids: impl IntoIterator<Item = u64>, given: &Resources) -> Result<()> {
    let ids: Vec<u64> = ids.into_iter().collect();
    let encryption = given.encryption.over(disk_key::of_host(host_dir.path()).as_ref())?;
    ids.iter().try_for_each(|id| disk_key::unlock(&host_dir.data("metadata", *id), encryption.as_ref()))?;
    let has_state = |id: &u64| {
        let data = holdfast_datadir::store_of(&host_dir.data("metadata", *id));
        data.join("shard-0").exists() && !data.join("RESTORING").exists()
    };
    let Some(id) = ids.into_iter().find(has_state) else { return Ok(()) };
    let data = host_dir.data("metadata", id);
    bail!(
        "cannot restore: this host has the data of metadata server {id}, which may be newer than the backup. If most \
         voters have theirs, start them, and nothing is lost. If only this one has, start it, save it with `holdfast admin \
         metadata backup FILE --unconfirmed {id}`, and restore that file. Once it is saved, or if it is damaged or has gone \
         back in time, stop {} \
         and run: mv {} {}",
        Service::Metadata(id).unit(),
        quote(&data),
        quote(&data.with_extension("old"))
    )
}

/// Finishes the restore if it can, and returns its report. Otherwise it records what the restore waits for. The caller may
/// hold the host's `lock`.
pub async fn attempt(host_dir: &HostDir, facts: &Facts, lock: Option<&File>) -> Result<Option<Vec<String>>> {
    let Some(asked) = Pending::load(host_dir)? else { return Ok(None) };
    let mut file = host_dir.cluster_file()?;
    layout::prefer_admin_certificate(&mut file);
    let cluster = Cluster::connect(&file)?;
    let given = asked.joined.iter().map(|(id, host)| (NodeId(*id), host.storage_address.clone())).collect();
    let without = asked.without.iter().copied().map(NodeId).collect();
    let nodes = match asked.is_written {
        true => Ok(None),
        false => Nodes::ask(&cluster, &facts.before, &given, &without).await.map(Some),
    };
    let own_lock = if lock.is_some() { None } else { host_dir.try_lock()? };
    // A host may have joined meanwhile.
    if lock.or(own_lock.as_ref()).is_none() || Pending::load(host_dir)?.as_ref() != Some(&asked) {
        return Ok(None);
    }
    let mut pending = Pending { obstacle: None, silent: Default::default(), ..asked.clone() };
    let written = match nodes {
        Ok(None) => Ok(Some(Vec::new())),
        Ok(Some(nodes)) => {
            pending.silent = nodes.silent.iter().map(|(id, address)| (id.0, address.clone())).collect();
            // A node that has joined must answer, even if no map names it.
            let joined = given.into_iter().filter(|(id, _)| !nodes.has_answered(*id) && !without.contains(id));
            pending.silent.extend(joined.map(|(id, address)| (id.0, address)));
            write_if_ready(host_dir, facts, &pending, &nodes, &caller::identity(&file)?).await
        }
        Err(error) => next_administrator(host_dir, facts, &caller::identity(&file)?).and(Err(error)),
    };
    pending.obstacle = written.as_ref().err().map(format_chain);
    pending.is_written |= matches!(written, Ok(Some(_)));
    if pending != asked {
        pending.save(host_dir)?;
    }
    if pending.is_written {
        activate(host_dir, facts, &pending)?;
    }
    written
}

/// The nodes may know that this administrator was revoked, so the next attempt is made as another.
fn next_administrator(host_dir: &HostDir, facts: &Facts, refused: &Identity) -> Result<()> {
    let all = &facts.before.administrators;
    let later = all.iter().find(|id| Some(**id) > refused.me().caller().credential());
    admin_keys::install_certificate(host_dir, later.or(all.first()).copied())
}

async fn write_if_ready(
    host_dir: &HostDir,
    facts: &Facts,
    pending: &Pending,
    nodes: &Nodes<'_>,
    identity: &Identity,
) -> Result<Option<Vec<String>>> {
    if !pending.silent.is_empty() {
        return Ok(None);
    }
    let former = pending.former.iter().map(|server| (server.server(), server.address.clone()));
    let recorded = nodes.servers().chain([&facts.before.servers]).flat_map(Clone::clone);
    ensure_stopped(identity, former.chain(recorded)).await?;
    let sources = match pending.is_from_copies {
        true => copies::gather(host_dir, &facts.before, pending, nodes).await?,
        false => Vec::new(),
    };
    let configs = configs(host_dir, facts, pending)?;
    for config in &configs {
        // A directory that is locked, or cannot be encrypted, must stay where it is.
        match restore::check_directory(config) {
            Ok(()) => continue,
            Err(RestoreError::Disk(DiskError::Encryption(error))) => return Err(error.into()),
            Err(_) => {}
        }
        let name = format!("replaced-metadata-{}-{}", config.id, holdfast_rpc::ca::wall_clock());
        let beside = if host_dir.is_default() { config.data.clone() } else { host_dir.server("metadata", config.id) };
        let aside = beside.with_file_name(name);
        std::fs::rename(&config.data, &aside).with_context(|| format!("cannot move {} away", config.data.display()))?;
        eprintln!(
            "The former data of metadata server {} is in {}; delete it once the cluster is healthy.",
            config.id,
            aside.display()
        );
    }
    let path = pending::backup(host_dir);
    let (head, survey, _) = restore::survey(&path, &mut |_| {})?;
    let (volumes, inodes) = survey.totals();
    let authority = signing::local_authority(host_dir.path(), facts.head.cluster)?.key_id();
    let amend = |plan: &mut Plan| {
        plan.authority = Some(authority);
        let stored = |(id, host): (&u64, &Host)| (*id, Host { secret: digest(&host.secret), ..host.clone() });
        plan.hosts = pending.joined.iter().map(stored).collect();
        plan.accept_servers = true;
    };
    let outcome = nodes
        .restore(&configs, Backup { path: &path, head: &head, survey }, pending.accept_unknown, amend, &mut |_| {})
        .await?;
    let first = format!("restored: {inodes} files and directories in {volumes} volumes");
    Ok(Some([vec![first], sources, report(&outcome)].concat()))
}

/// The configurations of this host's servers, with the settings of its former one.
fn configs(host_dir: &HostDir, facts: &Facts, pending: &Pending) -> Result<Vec<Config>> {
    let servers: Vec<Server> =
        pending.servers.values().map(|at| Server { id: at.id, address: at.address.clone() }).collect();
    let settings = host_dir.member()?.settings.context("this host has no servers")?;
    let encryption = disk_key::as_servers(host_dir, Some(&settings));
    let (replicas, groups) = facts.before.formed_with;
    let sizes = Sizes { metadata: 1, storage: replicas, replicas };
    let plan = layout::Plan {
        sizes: &sizes,
        groups,
        out_after: Span(limits::OUT_AFTER),
        places: layout::Places::Hosts(&[]),
        encryption: encryption.as_ref(),
    };
    let former = pending.former_metadata_id.map(|id| host_dir.server("metadata", id).join("config.toml.removed"));
    let former: Option<Config> = former.and_then(|path| toml::from_str(&std::fs::read_to_string(path).ok()?).ok());
    let mut configs = Vec::new();
    for (shard, server) in pending.servers.keys().zip(&servers) {
        let new = layout::metadata_config(facts.head.cluster, server, 0, &servers, &plan);
        let mut config = Config {
            shard: (ShardId(*shard) != ShardId::VOLUMES).then_some(*shard),
            data: host_dir.data("metadata", server.id),
            ..new
        };
        if let Some(former) = &former {
            config.out_after = former.out_after;
            (config.cache, config.backup_memory) = (former.cache, former.backup_memory);
            (config.resume_after, config.slow_operation) = (former.resume_after, former.slow_operation);
        }
        match config.shard {
            None => settings.place_metrics(&mut config.telemetry_address, Role::Metadata)?,
            Some(_) => layout::choose_port(&mut config.telemetry_address)?,
        }
        configs.push(config);
    }
    Ok(configs)
}

/// Gives the servers their keys and starts them. The registrar then hands the roster's file over. It can be repeated.
fn activate(host_dir: &HostDir, facts: &Facts, pending: &Pending) -> Result<()> {
    {
        let _lock = host_dir.lock_own()?;
        if let Some(mut roster) = roster_file::read(host_dir)? {
            roster.hosts.extend(pending.joined.clone());
            roster.metadata_ids.extend(pending.servers.values().map(|server| server.id));
            roster.dismissed.extend(pending.servers.values().skip(1).map(|server| server.id));
            roster_file::write(host_dir, &roster)?;
        }
    }
    let authority = signing::local_authority(host_dir.path(), facts.head.cluster)?;
    let services = Services::of(host_dir);
    for config in configs(host_dir, facts, pending)? {
        let at = host_dir.server("metadata", config.id);
        if !at.join("config.toml").exists() {
            // Without an expiry, because the nodes have counted an age that the backup does not know.
            layout::write_certificate(&at, &authority.issue(PeerIdentity { role: Role::Metadata, id: config.id })?)?;
            signing::seed(&at, &authority)?;
            if services.has_systemd() {
                // The start then gives all files to the servers' user.
                std::os::unix::fs::chown(&at, Some(0), None)?;
            }
            servers::write_config(&at, &config)?;
        }
        services.start(Service::Metadata(config.id), &[])?;
    }
    host_dir.save(&Record { metadata: Some(pending.metadata_id()), ..host_dir.member()? })?;
    Pending::remove(host_dir)
}

/// The servers that this host runs for further shards since a restore.
pub fn stand_ins(host_dir: &HostDir, record: &Record) -> Vec<u64> {
    let runs = |id: &u64| record.metadata != Some(*id) && host_dir.server("metadata", *id).join("config.toml").exists();
    record.metadata_ids.iter().copied().filter(runs).collect()
}

/// Stops those of them that other hosts have replaced. The caller holds the host's lock.
pub fn retire_stand_ins(host_dir: &HostDir, record: &Record, status: &PollResponse) -> Result<()> {
    let is_replaced = |id: &u64| !status.servers.contains(id) && status.metadata_id != Some(*id);
    for id in stand_ins(host_dir, record).into_iter().filter(is_replaced) {
        Services::of(host_dir).stop(Service::Metadata(id))?;
        layout::retire(host_dir.path(), "metadata", id)?;
    }
    Ok(())
}

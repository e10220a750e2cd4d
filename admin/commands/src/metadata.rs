//! `holdfast admin metadata`: adds, removes and replaces metadata servers.

use crate::backup;
use crate::common::{LEADER_TIMEOUT, PROBE_TIMEOUT, ask_status, ask_status_v2};
use crate::output::Output;
use crate::remedies::{self, Replaced};
use anyhow::{Result, bail, ensure};
use holdfast_args::MetadataCommand;
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, RequestError};
use holdfast_metadata_server::disk;
use holdfast_rpc::{PeerIdentity, Role};
use holdfast_setup::{layout, signing};
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ServerPlace, ServerRecord};
use holdfast_wire::authority::Holder;
use holdfast_wire::metadata::{MetadataError, Request};
use holdfast_wire::shards::{NewServer, ShardList};
use serde_json::json;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// How long a server may take to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// Fetches the leader's list of metadata servers, and tells `cluster` their addresses.
async fn records(cluster: &Cluster) -> Result<Vec<ServerRecord>> {
    let status = ask_status(cluster).await?;
    let known = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
    cluster.learn(&known.map(|server| (server.id, server.address.clone())).collect());
    Ok(status.metadata)
}

/// Runs a metadata subcommand other than `proceed` and `verify`. `path` is that of the cluster file.
pub async fn run(
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    command: MetadataCommand,
    output: Output,
) -> Result<ExitCode> {
    if let Some(done) = backup::run(file, cluster, &command, output).await {
        return done;
    }
    let directory = layout::directory_of(path)?;
    update_local_files(&directory, path, file, &records(cluster).await?)?;
    match command {
        MetadataCommand::Add { id, address, shard } => {
            join(&directory, path, file, cluster, Joining { id, address: &address, shard, replaces: None }, output)
                .await
        }
        MetadataCommand::Replace { old, new, address } => {
            let (id, address) = successor(&directory, cluster, old, new, address).await?;
            let shard = cluster.shards(LEADER_TIMEOUT).await?.shard_of(ServerId(old));
            let joining = Joining { id, address: &address, shard, replaces: Some(old) };
            join(&directory, path, file, cluster, joining, output).await
        }
        MetadataCommand::Remove { id } => {
            let shards = cluster.shards(LEADER_TIMEOUT).await?;
            let shard = shards.shard_of(ServerId(id));
            let is_abandoned = begin_removal(cluster, ServerId(id), shard).await?;
            let deadline = tokio::time::Instant::now() + LEAVE_TIMEOUT;
            let leaves = |r: &ServerRecord| r.id.0 == id || (is_abandoned && shards.shard_of(r.id) == shard);
            while records(cluster).await?.iter().any(|r| leaves(r) && r.place != ServerPlace::Gone) {
                if tokio::time::Instant::now() > deadline {
                    bail!("metadata server {id} has not been removed yet; check the progress with `holdfast status`");
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            update_local_files(&directory, path, file, &records(cluster).await?)?;
            let mut text = format!(
                "metadata server {id} was removed permanently; if it still runs, it exits. You can delete its directory"
            );
            if is_abandoned {
                text += &format!("\nmetadata shard {} had no volumes, and was abandoned with all its servers", shard.0);
            }
            output.print(&json!({ "id": id, "place": "gone", "shard_abandoned": is_abandoned }), text)?;
            Ok(ExitCode::SUCCESS)
        }
        MetadataCommand::Proceed { .. }
        | MetadataCommand::Backup { .. }
        | MetadataCommand::Restore { .. }
        | MetadataCommand::Verify { .. } => {
            unreachable!("handled by the dispatcher or by `backup::run`")
        }
    }
}

/// Starts to remove a server, or its whole shard if that has no volumes and cannot go on. Returns whether it is the latter.
async fn begin_removal(cluster: &Cluster, server: ServerId, shard: ShardId) -> Result<bool> {
    if shard != ShardId::VOLUMES {
        match cluster.request(Request::AbandonShard { server }, LEADER_TIMEOUT).await {
            Ok(_) => return Ok(true),
            Err(RequestError::Refused(MetadataError::Invalid { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    cluster.request(Request::RemoveServer { server }, LEADER_TIMEOUT).await?;
    Ok(false)
}

/// The id and the address of the server that replaces `old`, where the operator has not given them.
async fn successor(
    directory: &Path,
    cluster: &Cluster,
    old: u64,
    id: Option<u64>,
    address: Option<String>,
) -> Result<(u64, String)> {
    if let (Some(id), Some(address)) = (id, &address) {
        return Ok((id, address.clone()));
    }
    let known = records(cluster).await?;
    let old_id = ServerId(old);
    let pending = known.iter().find(|server| server.place == ServerPlace::Joining { replaces: Some(old_id) });
    if let Some(pending) = pending.filter(|pending| id.is_none_or(|id| id == pending.id.0)) {
        return Ok((pending.id.0, pending.address.clone()));
    }
    let Some(record) = known.iter().find(|server| server.id == old_id && server.place != ServerPlace::Gone) else {
        bail!("the cluster has no metadata server {old}; `holdfast status` lists its servers");
    };
    let answer = cluster.ask_server(old_id, AdminRequest::ServerStatus, PROBE_TIMEOUT).await;
    ensure!(
        !matches!(answer, Some(AdminAnswer::Server(status)) if status.halted.is_none()),
        "metadata server {old} works at {}; stop it first, or add the id and the address of its successor",
        record.address
    );
    let used: Vec<u64> = known.iter().map(|server| server.id.0).collect();
    Ok((
        id.unwrap_or_else(|| remedies::successor_id(directory, Holder::Metadata(old_id), &record.address, &used)),
        record.address.clone(),
    ))
}

fn place_of(record: &ServerRecord) -> MetadataAddress {
    MetadataAddress { id: record.id.0, address: record.address.clone() }
}

/// Updates cluster.toml and the local server directories, so that removed servers are no longer listed or started.
fn update_local_files(directory: &Path, path: &Path, file: &ClusterFile, known: &[ServerRecord]) -> Result<()> {
    let (gone, present): (Vec<_>, Vec<_>) = known.iter().partition(|record| record.place == ServerPlace::Gone);
    // Below feature level 5, the cluster keeps the former address of a server that has moved.
    let listed = |record: &ServerRecord| file.metadata.iter().find(|known| known.server() == record.id).cloned();
    let present: Vec<MetadataAddress> =
        present.into_iter().map(|record| listed(record).unwrap_or_else(|| place_of(record))).collect();
    if !present.is_empty() && present != file.metadata {
        layout::rewrite(path, &present)?;
    }
    gone.into_iter().try_for_each(|record| layout::retire(directory, "metadata", record.id.0))
}

/// The cluster file with the metadata servers that the cluster has now.
pub(crate) async fn current(file: &ClusterFile, cluster: &Cluster) -> Result<ClusterFile> {
    let metadata = records(cluster).await?.iter().filter(|r| r.place != ServerPlace::Gone).map(place_of).collect();
    Ok(ClusterFile { metadata, ..file.clone() })
}

/// Describes a server that is to join. Refuses an id that a new server cannot have.
pub(crate) async fn new_server(
    cluster: &Cluster,
    directory: &Path,
    id: u64,
    address: &str,
    shard: ShardId,
) -> Result<NewServer> {
    if records(cluster).await?.iter().any(|r| r.id.0 == id && !matches!(r.place, ServerPlace::Joining { .. })) {
        bail!("cannot add metadata server {id}: this cluster uses or has used that id; choose a new one");
    }
    let founds = is_founder(cluster, directory, ServerId(id), shard).await?;
    Ok(NewServer { server: ServerId(id), address: address.to_owned(), shard, founds })
}

/// Asks the leader to add a server, and lists it in the cluster file.
pub(crate) async fn add(
    path: &Path,
    here: ClusterFile,
    cluster: &Cluster,
    new: NewServer,
    replaces: Option<u64>,
) -> Result<()> {
    let (id, address) = (new.server.0, new.address.clone());
    cluster.request(new.request(replaces.map(ServerId)), LEADER_TIMEOUT).await?;
    // The replaced server stays listed until it is removed: it still votes, and clients may need to reach it.
    let mut servers: Vec<MetadataAddress> = here.metadata.into_iter().filter(|s| s.id != id).collect();
    servers.push(MetadataAddress { id, address });
    layout::rewrite(path, &servers)
}

/// A server that joins the cluster.
struct Joining<'a> {
    id: u64,
    address: &'a str,
    shard: ShardId,
    /// The server that is removed once this one votes.
    replaces: Option<u64>,
}

/// Whether a new server begins its shard's log. A repeated command must decide as the first one did, because two
/// founders would make two logs.
async fn is_founder(cluster: &Cluster, directory: &Path, server: ServerId, shard: ShardId) -> Result<bool> {
    if shard == ShardId::VOLUMES {
        return Ok(false);
    }
    let status = ask_status_v2(cluster).await?;
    let shards: ShardList = status.extensions.get()?.unwrap_or_default();
    let Some(known) = shards.0.iter().find(|known| known.id == shard) else { return Ok(true) };
    if known.servers == [server] {
        return Ok(true);
    }
    let start =
        std::fs::read_to_string(directory.join(format!("metadata-{}", server.0)).join("data").join(disk::START));
    Ok(known.servers.contains(&server) && start.is_ok_and(|text| text == disk::Start::Form.text()))
}

/// Prepares a new server's directory and asks the leader to add the server.
async fn join(
    directory: &Path,
    path: &Path,
    file: &ClusterFile,
    cluster: &Cluster,
    joining: Joining<'_>,
    output: Output,
) -> Result<ExitCode> {
    let Joining { id, address, shard, replaces } = joining;
    let new = new_server(cluster, directory, id, address, shard).await?;
    let founds = new.founds;
    let here = current(file, cluster).await?;
    let issued = signing::obtain(cluster, directory, file.cluster, PeerIdentity { role: Role::Metadata, id }).await?;
    let config = layout::add_metadata(directory, &here, &new, &issued)?;
    holdfast_setup::encryption::write_for_cluster(cluster, &config).await?;
    let at_address = here.metadata.iter().find(|other| other.address == address).map(|other| other.id);
    add(path, here, cluster, new, replaces).await?;
    let config = config.display().to_string();
    let holder = |id| Holder::Metadata(ServerId(id));
    let replaced = replaces.map(|old| Replaced { server: holder(old), gives_address: at_address == Some(old) });
    let start = remedies::start_of_new(cluster, directory, holder(id), address, replaced).await;
    let mut text = format!("metadata server {id} can now join; {start}");
    if founds {
        text += &format!(
            "\nit is the first server of shard {0}, which takes new volumes once it has three, or as many as any other; \
             add them with --shard {0}",
            shard.0
        );
    }
    if let Some(old) = replaces {
        text += &format!(
            "\nserver {old} is removed once server {id} votes; then run `admin metadata remove {old}` to update the local files\n\
             to cancel the replacement before then, run `admin metadata remove {id}`"
        );
    }
    output.print(
        &json!({ "id": id, "address": address, "shard": shard, "place": "joining", "config": config, "replaces": replaces }),
        text,
    )?;
    Ok(ExitCode::SUCCESS)
}

//! `holdfast admin metadata backup | restore | verify`.
//!
//! ```text
//! backup:   servers hold snapshots of all tables (`held_tables`) ──copy the rows──▶ FILE.….new ──sync, rename──▶ FILE
//! restore:  check that no metadata server runs ──▶ verify FILE ──▶ query storage nodes ──▶ write the data directories
//! ```

use crate::clock::{date, now};
use crate::common::ask_upgrade;
use crate::common::{LEADER_TIMEOUT, PROBE_TIMEOUT};
use crate::copy::control;
use crate::destination::{Destination, may_name_target};
use crate::held_tables::HeldTables;
use crate::output::Output;
use crate::progress::Progress;
use crate::targets;
use anyhow::{Context, Result, anyhow, bail, ensure};
use holdfast_args::{MetadataCommand, RepositoryArguments};
use holdfast_backup::{Extract, Live};
use holdfast_client::{Cluster, ClusterFile};
use holdfast_metadata_server::backup::{Head, Totals};
use holdfast_metadata_server::config::Config;
use holdfast_metadata_server::restore::Before;
use holdfast_metadata_server::{format, restore};
use holdfast_setup::layout;
use holdfast_setup::restore::{Backup, Nodes, report};
use holdfast_types::{ClusterId, LogIndex, NodeId, ServerId, Term};
use holdfast_wire::admin::AdminRequest;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

/// The volume under which a repository lists metadata backups, and the only file of each.
pub const VOLUME_NAME: &str = ".metadata";
/// See [`VOLUME_NAME`].
pub const FILE_NAME: &str = "metadata.bak";

/// What the operator says about the storage nodes.
struct Given {
    addresses: BTreeMap<NodeId, String>,
    lost: BTreeSet<NodeId>,
    accept_unknown: bool,
    encryption: holdfast_args::DiskEncryption,
}

/// Runs `backup` or `restore`, which can start without a leader. Returns `None` for any other command.
pub(crate) async fn run(
    file: &ClusterFile,
    cluster: &Cluster,
    command: &MetadataCommand,
    output: Output,
) -> Option<Result<ExitCode>> {
    Some(match command {
        MetadataCommand::Backup { file: to, unconfirmed } => {
            backup(file, cluster, to, unconfirmed.map(ServerId), output).await
        }
        MetadataCommand::Restore { file: from, config, encryption, storage, without_storage, accept_unknown } => {
            let given = Given {
                addresses: storage.iter().map(|(node, address)| (NodeId(*node), address.clone())).collect(),
                lost: without_storage.iter().copied().map(NodeId).collect(),
                accept_unknown: *accept_unknown,
                encryption: encryption.clone(),
            };
            run_restore(file, cluster, from, config, &given, output).await
        }
        MetadataCommand::Add { .. }
        | MetadataCommand::Proceed { .. }
        | MetadataCommand::Remove { .. }
        | MetadataCommand::Replace { .. }
        | MetadataCommand::Verify { .. } => return None,
    })
}

async fn backup(
    file: &ClusterFile,
    cluster: &Cluster,
    to: &Path,
    unconfirmed: Option<ServerId>,
    output: Output,
) -> Result<ExitCode> {
    ensure!(!(output.json && to.as_os_str() == "-"), "the backup and --json cannot share standard output; name a file");
    ensure!(
        to.as_os_str() == "-" || !to.exists(),
        "cannot write the backup: {} exists; choose a new file name",
        to.display()
    );
    // Only a leader knows the targets.
    if let Some(word) = to.to_str().filter(|word| may_name_target(word) && unconfirmed.is_none()) {
        ensure!(
            !targets::all(cluster).await?.contains_key(word),
            "{word:?} is a backup target, and this command writes a file. Use `holdfast admin schedule metadata` for \
             the target, or write ./{word}"
        );
    }
    let (head, totals) = take(file, cluster, unconfirmed, async |head, held| copy(head, held, to).await).await?;
    eprintln!("{}", summary(&head, totals, to));
    output.print(&facts(&head, totals, to), "")?;
    Ok(ExitCode::SUCCESS)
}

/// Writes a backup into a stream.
pub async fn write_metadata(file: &ClusterFile, cluster: &Cluster, to: impl Write) -> Result<Totals> {
    let write = async move |head: &Head, held: &HeldTables<'_>| {
        let (mut out, totals) = held.write(head, BufWriter::with_capacity(1 << 20, to)).await?;
        Ok(out.flush().map(|()| totals)?)
    };
    Ok(take(file, cluster, None, write).await?.1)
}

/// Takes a backup, and has `write` store it.
async fn take(
    file: &ClusterFile,
    cluster: &Cluster,
    unconfirmed: Option<ServerId>,
    write: impl AsyncFnOnce(&Head, &HeldTables<'_>) -> Result<Totals>,
) -> Result<(Head, Totals)> {
    let created = now();
    let held = HeldTables::hold(cluster, unconfirmed).await?;
    let (server, at) = held.first();
    let copied = async {
        let head = Head {
            cluster: file.cluster,
            created,
            release: env!("CARGO_PKG_VERSION").into(),
            rows_format: format::of_level(ask_upgrade(cluster, server, LEADER_TIMEOUT).await?.level),
            server,
            confirmed: unconfirmed.is_none(),
            at,
        };
        let totals = write(&head, &held).await?;
        Ok((head, totals))
    };
    let copied = copied.await;
    held.release().await;
    copied
}

/// Copies the held tables into a file, which gets its final name once it is complete and durable.
async fn copy(head: &Head, held: &HeldTables<'_>, to: &Path) -> Result<Totals> {
    if to.as_os_str() == "-" {
        let (_, totals) = held.write(head, BufWriter::new(std::io::stdout())).await?;
        return Ok(totals);
    }
    let (file, partial) = create_partial(to)?;
    let result = async {
        let (file, totals) = held.write(head, BufWriter::with_capacity(1 << 20, file)).await?;
        let file = file.into_inner().map_err(|error| anyhow!("{error}"))?;
        file.sync_all()?;
        publish(&partial, to)?;
        let folder = to.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(folder)?.sync_all()?;
        Ok(totals)
    };
    let result: Result<Totals> = result.await;
    if result.is_err() {
        let _ = std::fs::remove_file(&partial);
    }
    result.with_context(|| format!("cannot write {}", to.display()))
}

/// Creates a uniquely named temporary file, so that concurrent backups to the same name do not mix.
fn create_partial(to: &Path) -> Result<(File, PathBuf)> {
    let moment = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
    let mut partial = to.as_os_str().to_owned();
    partial.push(format!(".{}-{moment:x}.new", std::process::id()));
    let partial = PathBuf::from(partial);
    // Only the owner may read it: it contains the names and attributes of all files.
    let created = File::options().write(true).create_new(true).mode(0o600).open(&partial);
    let file = created.with_context(|| format!("cannot write {}", partial.display()))?;
    Ok((file, partial))
}

/// Renames the temporary file. Fails if the target exists by now.
fn publish(partial: &Path, to: &Path) -> std::io::Result<()> {
    match renameat_with(CWD, partial, CWD, to, RenameFlags::NOREPLACE) {
        // File systems without `RENAME_NOREPLACE` support hard links instead.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            std::fs::hard_link(partial, to)?;
            std::fs::remove_file(partial)
        }
        renamed => Ok(renamed?),
    }
}

/// Restores a backup into the data directories of stopped servers, whose configurations are `at`.
async fn run_restore(
    file: &ClusterFile,
    cluster: &Cluster,
    from: &Path,
    at: &[PathBuf],
    given: &Given,
    output: Output,
) -> Result<ExitCode> {
    let configs = at.iter().map(|at| read_config(file, at, given)).collect::<Result<Vec<_>>>()?;
    ensure_stopped(cluster, cluster.servers()).await?;
    let length = std::fs::metadata(from).map(|meta| meta.len() >> 10).unwrap_or(0);
    let verified = Progress::new("verifying, in KiB");
    let (head, survey, totals) = restore::survey(from, &mut |bytes| verified.at(0, bytes >> 10, length))?;
    verified.end();
    ensure!(
        head.cluster == file.cluster,
        "{} is a backup of cluster {}, but --cluster names cluster {}; use a backup of that cluster",
        from.display(),
        head.cluster,
        file.cluster
    );
    eprintln!("{}", summary(&head, totals, from));
    let before = survey.before()?;
    let nodes = ask_storage(file, cluster, &before, given).await?;
    // The backup and the storage nodes' maps may name servers that joined after the cluster file was written.
    let asked = cluster.servers();
    for servers in std::iter::once(&before.servers).chain(nodes.servers()) {
        cluster.learn(servers);
    }
    let more = cluster.servers().into_iter().filter(|id| !asked.contains(id)).collect();
    ensure_stopped(cluster, more).await?;
    let written = Progress::new("restoring, in KiB");
    let (volumes, inodes) = survey.totals();
    let backup = Backup { path: from, head: &head, survey };
    let outcome = nodes
        .restore(&configs, backup, given.accept_unknown, |_| {}, &mut |bytes| written.at(0, bytes >> 10, length))
        .await?;
    written.end();
    let first = format!("restored: {inodes} files and directories in {volumes} volumes, as of {}", date(head.created));
    let result = json!({
        "backup": facts(&head, totals, from),
        "volumes": volumes,
        "inodes": inodes,
        "server": configs.iter().min_by_key(|config| config.shards()).map(|config| config.id),
        "servers": configs.iter().map(|config| config.id).collect::<Vec<_>>(),
        "volumes_deleted": outcome.deleted,
        "sessions_ended": outcome.sessions,
        "groups_compared": outcome.compared.len(),
        "groups_unknown": outcome.unknown.len(),
        "groups_uncompared": outcome.uncompared.len(),
        "gone": outcome.gone,
        "shards_dropped": outcome.shards_dropped,
        "rolled_back": outcome.rolled_back,
        "snapshots_verified": !outcome.are_snapshots_unverified,
        "files_compared": outcome.are_files_compared,
        "files_lost": outcome.files_lost,
        "files_extended": outcome.files_extended,
        "files_dropped": outcome.files_dropped,
    });
    output.print(&result, format!("{first}\n{}", next_steps(file, &outcome, &configs, at).join("\n")))?;
    Ok(ExitCode::SUCCESS)
}

/// Reads the configuration of a server to restore, and checks its directory.
fn read_config(file: &ClusterFile, at: &Path, given: &Given) -> Result<Config> {
    let mut config = Config::read(at)?;
    config.encryption = given.encryption.over(config.encryption.as_ref())?;
    ensure!(
        config.cluster_id() == file.cluster,
        "{} belongs to cluster {}, but --cluster names cluster {}; use the files of one cluster",
        at.display(),
        config.cluster,
        file.cluster
    );
    restore::check_directory(&config)?;
    Ok(config)
}

/// What a restore has decided, and what the operator does next. `at` has the paths of the `configs`.
fn next_steps(file: &ClusterFile, outcome: &restore::Outcome, configs: &[Config], at: &[PathBuf]) -> Vec<String> {
    let mut lines = report(outcome);
    if outcome.files_dropped > 0 {
        lines.push("if you have a newer backup, empty the data directory and restore that one instead".into());
    }
    let has_hosts = holdfast_host::Managed::at(&layout::directory_around(file)).is_some();
    let place = if has_hosts { "on this host" } else { "where `init` was run" };
    lines.push(format!("a backup holds no keys: once the server runs, run `holdfast admin ca import` {place}"));
    let copy = if has_hosts { "" } else { "copy its directory to its host, then " };
    for (config, at) in configs.iter().zip(at) {
        let of = if configs.len() > 1 { format!(" of shard {}", config.shards()[1].0) } else { String::new() };
        lines.push(format!("metadata server {} is now the only metadata server{of}; {copy}start it:", config.id));
        lines.push(format!("holdfast metadata --config {}", at.display()));
    }
    let shard = if configs.len() > 1 { " --shard N" } else { "" };
    lines.push(match has_hosts {
        true => "the cluster hands out the other votes itself; remove each lost host with `holdfast host remove`".into(),
        false => format!(
            "then add each further server with an id that was never used: holdfast admin metadata add ID HOST:PORT{shard}"
        ),
    });
    lines.push("then check for data written or removed after the backup: holdfast admin fsck".into());
    lines
}

/// Fails if one of the metadata servers is running, because its state is newer than any backup.
async fn ensure_stopped(cluster: &Cluster, servers: Vec<ServerId>) -> Result<()> {
    for id in servers {
        if cluster.ask_server(id, AdminRequest::ServerStatus, PROBE_TIMEOUT).await.is_some() {
            bail!(
                "cannot restore: metadata server {} is running. If a majority is running, nothing is lost: replace the other servers with \
                 `admin metadata replace`. If the majority is lost, back up this server, which is newer than any backup: \
                 `admin metadata backup FILE --unconfirmed {}`; then stop it and restore that file",
                id.0,
                id.0
            );
        }
    }
    Ok(())
}

/// Asks the storage nodes, and fails unless all that are not `lost` answer.
async fn ask_storage<'a>(
    file: &ClusterFile,
    cluster: &'a Cluster,
    before: &Before,
    given: &Given,
) -> Result<Nodes<'a>> {
    // If all nodes have moved since the backup, only their configurations may tell where to.
    let paths = layout::servers(&layout::directory_around(file), "storage").unwrap_or_default();
    let configs = paths.iter().filter_map(|path| holdfast_storage_server::config::Config::read(path).ok());
    let configured = configs.map(|config| (config.node_id(), config.address));
    let nodes = Nodes::ask(cluster, before, &configured.chain(given.addresses.clone()).collect(), &given.lost).await?;
    let names: Vec<String> = nodes.silent.iter().map(|(node, address)| format!("{} ({address})", node.0)).collect();
    ensure!(
        names.is_empty(),
        "no answer from storage nodes {}. The restore needs their cluster maps and replicas to place the groups. Start them \
         (they wait for metadata servers), pass --storage ID=HOST:PORT for one that has moved, or pass --without-storage ID \
         for each that cannot be started now",
        names.join(", ")
    );
    Ok(nodes)
}

/// Copies a metadata backup to a path that does not exist: a file, or a repository's newest one of `cluster`.
pub async fn fetch(from: &RepositoryArguments, cluster: Option<ClusterId>, to: &Path) -> Result<()> {
    let url = &from.url;
    if Path::new(url).is_file() {
        std::fs::copy(url, to).with_context(|| format!("cannot copy {url} to {}", to.display()))?;
        return Ok(File::open(to)?.sync_all()?);
    }
    ensure!(url.contains("://") || Path::new(url).is_dir(), "there is no file or repository {url:?}");
    let repository = Destination::of_url(from)?.open().await?;
    let mut listing = repository.list().await?;
    let is_own = |backup: &holdfast_backup::Backup| cluster.is_none_or(|cluster| cluster == backup.origin.cluster);
    listing.backups.retain(|backup| backup.origin.volume == VOLUME_NAME && is_own(backup));
    ensure!(
        !listing.backups.is_empty(),
        "{url} has no metadata backup of the cluster that this host's disks belong to"
    );
    let id = listing.to_restore(Some(VOLUME_NAME), &Live::new())?;
    let wanted = Extract { path: FILE_NAME.into(), to: to.into() };
    repository.extract(id, &wanted, false, &control(Some(&repository))?).await?;
    Ok(())
}

/// Reads and verifies a whole backup, and prints its summary.
pub fn verify(from: &Path, output: Output) -> Result<ExitCode> {
    let length = std::fs::metadata(from).map(|meta| meta.len() >> 10).unwrap_or(0);
    let progress = Progress::new("verifying, in KiB");
    let (head, survey, totals) = restore::survey(from, &mut |bytes| progress.at(0, bytes >> 10, length))?;
    progress.end();
    let (volumes, inodes) = survey.totals();
    let text = format!("{}\nwhole: {inodes} files and directories in {volumes} volumes", summary(&head, totals, from));
    output.print(&json!({ "backup": facts(&head, totals, from), "volumes": volumes, "inodes": inodes }), text)?;
    Ok(ExitCode::SUCCESS)
}

/// A one-line summary of a backup.
fn summary(head: &Head, totals: Totals, at: &Path) -> String {
    let places = head.at.map(|(LogIndex(index), Term(term))| format!("{index} of term {term}"));
    format!(
        "{}: cluster {} as of {}, from metadata server {}{}; {} rows, {} KiB; logs at {}",
        at.display(),
        head.cluster,
        date(head.created),
        head.server.0,
        if head.confirmed { "" } else { " (not confirmed by a leader: the last changes may be missing)" },
        totals.rows.iter().sum::<u64>(),
        totals.bytes.div_ceil(1024),
        places.join(" and "),
    )
}

/// The JSON form of a backup's summary.
fn facts(head: &Head, totals: Totals, at: &Path) -> serde_json::Value {
    json!({
        "file": at.to_string_lossy(),
        "cluster": head.cluster.to_string(),
        "created": date(head.created),
        "server": head.server,
        "confirmed": head.confirmed,
        "rows": totals.rows.iter().sum::<u64>(),
        "bytes": totals.bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_of_two_concurrent_backups_gets_the_name() {
        let folder = tempfile::tempdir().expect("a directory");
        let to = folder.path().join("backup");
        let [one, other] = [b"one", b"two"].map(|bytes| {
            let (mut file, partial) = create_partial(&to).expect("create the temporary file");
            file.write_all(bytes).expect("written");
            partial
        });
        publish(&one, &to).expect("publish the first backup");
        let refused = publish(&other, &to).expect_err("the name is in use");
        assert_eq!(refused.kind(), std::io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&to).expect("read the backup"), b"one");
        assert!(!one.exists() && other.exists());
    }
}

//! `holdfast admin backup`: backups of volumes, in an S3 bucket or a directory.

use super::clock::date;
use super::common::{LEADER_TIMEOUT, print_table, volumes};
use super::confirm::Prompt;
use super::output::Output;
use super::progress::Progress;
use crate::args::{BackupCommand, KeepArguments, RepositoryArguments};
use crate::signals;
use anyhow::{Context, Result, bail, ensure};
use holdfast_backup::{
    Affected, Backup, BackupId, Control, Keep, Listing, NewBackup, Options, Phase, Prune, Repository, Restore,
};
use holdfast_client::{Cluster, ClusterFile, Snapshots};
use holdfast_types::{escape, readable};
use holdfast_wire::snapshot::split_name;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The shortest beginning of an id that selects a backup.
const PREFIX_MIN: usize = 4;
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a command talks to a cluster.
pub fn needs_cluster(command: &BackupCommand) -> bool {
    matches!(command, BackupCommand::Create { .. } | BackupCommand::Restore { .. })
}

/// Runs a backup subcommand. `cluster` is given if it [`needs_cluster`].
pub async fn run(
    cluster: Option<(&ClusterFile, &Cluster)>,
    command: BackupCommand,
    prompt: Prompt,
    output: Output,
) -> Result<ExitCode> {
    let cluster = cluster.context("no cluster file given; pass --cluster FILE or set HOLDFAST_CLUSTER");
    match command {
        BackupCommand::Create { volume, repository, pack_size } => {
            let (file, cluster) = cluster?;
            let new = find_source(cluster, volume).await?;
            let options = Options { create: true, pack_bytes: pack_size.map(|size| size.0), ..options(&repository)? };
            create(file, &Repository::open(&repository.url, &options).await?, &new, output).await
        }
        BackupCommand::List { repository, volume } => list(&open(&repository).await?, volume.as_deref(), output).await,
        BackupCommand::Verify { repository, ids, quick } => {
            verify(&open(&repository).await?, &ids, quick, output).await
        }
        BackupCommand::Restore { repository, backup, new_name, replicas, salvage } => {
            let repository = open(&repository).await?;
            let chosen = choose(&repository.list().await?, backup.as_deref())?;
            let wanted =
                Restore { backup: chosen.id, volume: new_name.unwrap_or(chosen.origin.volume), replicas, salvage };
            restore(cluster?.0, &repository, &wanted, output).await
        }
        BackupCommand::Prune { repository, ids, keep, volume, dry_run, abandon_after } => {
            let repository = open(&repository).await?;
            let remove = removable(repository.list().await?, &ids, keep, volume.as_deref())?;
            if dry_run {
                let lines: Vec<String> = remove.iter().map(|id| format!("would remove backup {id}")).collect();
                let text = if lines.is_empty() { "would remove no backup".into() } else { lines.join("\n") };
                return output.print(&json!({ "would_remove": texts(&remove) }), text).map(|()| ExitCode::SUCCESS);
            }
            if !remove.is_empty() {
                prompt.ask(&format!("This removes {} permanently.", counted(remove.len(), "backup")))?;
            }
            prune(&repository, &Prune { remove, abandon_after: abandon_after.0 }, output).await
        }
    }
}

fn options(arguments: &RepositoryArguments) -> Result<Options> {
    let RepositoryArguments { endpoint, region, instance_credentials, key_file, .. } = arguments.clone();
    let mut options = Options { endpoint, region, instance_credentials, ..Options::from_environment()? };
    if let Some(file) = key_file {
        options.read_key(&file)?;
    }
    Ok(options)
}

async fn open(arguments: &RepositoryArguments) -> Result<Repository> {
    Ok(Repository::open(&arguments.url, &options(arguments)?).await?)
}

/// Checks the volume or snapshot before a repository is started for it. A volume's own name may contain `@`.
async fn find_source(cluster: &Cluster, name: String) -> Result<NewBackup> {
    if volumes(cluster).await?.iter().any(|volume| volume.name == name) {
        return Ok(NewBackup { volume: name, ..NewBackup::default() });
    }
    let Some((volume, snapshot)) = split_name(&name) else {
        bail!("there is no volume {name:?}; list the volumes with `holdfast admin volume list`");
    };
    Snapshots::of(cluster, LEADER_TIMEOUT).get(volume, snapshot).await?;
    Ok(NewBackup { volume: volume.into(), snapshot: Some(snapshot.into()), ..NewBackup::default() })
}

/// Shows a command's progress in MiB until it is dropped, and cancels the command at SIGINT or SIGTERM.
fn control(repository: &Repository) -> Result<Control> {
    let (repository, shown) = (repository.clone(), Mutex::new(None::<(Progress, Instant)>));
    let report = move |at: holdfast_backup::Progress| {
        let traffic = repository.traffic();
        let (phase, detail) = match at.phase {
            Phase::Backup => ("backup (MiB)", (traffic.sent, "sent")),
            Phase::Restore => ("restore (MiB)", (traffic.received, "received")),
            Phase::Verify => ("verify (MiB)", (traffic.received, "received")),
            Phase::Compact => ("compact (MiB)", (traffic.sent, "sent")),
        };
        let mut shown = shown.lock().unwrap_or_else(PoisonError::into_inner);
        let (progress, drawn) = shown.get_or_insert_with(|| (Progress::new(phase), Instant::now()));
        if drawn.elapsed() >= REDRAW_INTERVAL {
            *drawn = Instant::now();
            let inodes = if at.inodes > 0 { format!("{} inodes, ", at.inodes) } else { String::new() };
            progress.describe(format!("{inodes}{} {}", readable::bytes(detail.0), detail.1), None);
            progress.at(0, at.done >> 20, at.total.div_ceil(1 << 20));
        }
    };
    Ok(Control { progress: Some(Arc::new(report)), cancel: Some(signals::shutdown()?.1) })
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn texts(ids: &[BackupId]) -> Vec<String> {
    ids.iter().map(BackupId::to_string).collect()
}

/// `VOLUME` or `VOLUME@NAME`
fn source(backup: &Backup) -> String {
    let volume = &backup.origin.volume;
    backup.origin.name.as_ref().map_or_else(|| volume.clone(), |name| format!("{volume}@{name}"))
}

/// A backup in JSON. Fields may only be added.
fn report(backup: &Backup) -> Value {
    json!({
        "id": backup.id.to_string(),
        "volume": backup.origin.volume,
        "snapshot": backup.origin.name,
        "cluster": backup.origin.cluster.to_string(),
        "taken_at": date(backup.origin.taken),
        "bytes": backup.bytes,
        "inodes": backup.inodes,
        "labels": backup.labels,
    })
}

/// The backup whose id begins with `text`, if there is one.
fn by_id(listing: &Listing, text: &str) -> Result<Option<BackupId>> {
    let all = listing.backups.iter().map(|backup| backup.id).chain(listing.unreadable.iter().copied());
    let found: Vec<BackupId> = all.filter(|id| text.len() >= PREFIX_MIN && id.to_string().starts_with(text)).collect();
    ensure!(found.len() <= 1, "several ids begin with {text:?}; give more digits");
    Ok(found.first().copied())
}

fn by_ids(listing: &Listing, texts: &[String]) -> Result<Vec<BackupId>> {
    let find = |text: &String| by_id(listing, text)?.with_context(|| no_backup(text));
    let mut ids = texts.iter().map(find).collect::<Result<Vec<_>>>()?;
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

fn no_backup(text: &str) -> String {
    format!("there is no backup {text:?}; see `holdfast admin backup list URL`")
}

/// The backup to restore. A volume's name wins over an id that begins with it.
fn choose(listing: &Listing, text: Option<&str>) -> Result<Backup> {
    let is_named = |backup: &&Backup| text.is_none_or(|text| backup.origin.volume == text || source(backup) == text);
    let named: Vec<&Backup> = listing.backups.iter().filter(is_named).collect();
    if let (Some(text), []) = (text, &named[..]) {
        let id = by_id(listing, text)?.with_context(|| no_backup(text))?;
        let found = listing.backups.iter().find(|backup| backup.id == id).cloned();
        return found.with_context(|| format!("manifests/{id} is damaged or missing; restore another backup"));
    }
    if let Some(id) = listing.unreadable.first() {
        bail!("backup {id} is damaged, and may be the newest; choose an id from `holdfast admin backup list URL`");
    }
    let newest = *named.last().context("the repository has no complete backup")?;
    let is_one_volume = named.iter().all(|backup| backup.origin.volume == newest.origin.volume);
    ensure!(is_one_volume, "the backups are of several volumes; name one after the URL, or give a backup's id");
    Ok(newest.clone())
}

fn removable(mut listing: Listing, ids: &[String], keep: KeepArguments, volume: Option<&str>) -> Result<Vec<BackupId>> {
    let counts = [keep.keep_last, keep.keep_hourly, keep.keep_daily, keep.keep_weekly, keep.keep_monthly];
    if counts.iter().all(Option::is_none) {
        return by_ids(&listing, ids);
    }
    let [last, hourly, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);
    let keep = Keep { last, hourly, daily, weekly, monthly };
    ensure!(keep != Keep::default(), "these rules keep nothing; to remove all backups, give their ids");
    if let Some(volume) = volume {
        listing.backups.retain(|backup| backup.origin.volume == volume);
        ensure!(!listing.backups.is_empty(), "there is no backup of a volume {volume:?}");
    }
    Ok(keep.expired(&listing.backups))
}

async fn create(file: &ClusterFile, repository: &Repository, new: &NewBackup, output: Output) -> Result<ExitCode> {
    let created = repository.create(file, new, &control(repository)?).await?;
    let (backup, traffic, mut value) = (&created.backup, repository.traffic(), report(&created.backup));
    (value["bytes_sent"], value["bytes_received"]) = (json!(traffic.sent), json!(traffic.received));
    (value["bytes_read"], value["encrypted"]) = (json!(created.bytes_read), json!(repository.is_encrypted()));
    let text = format!(
        "created backup {} of {}: {} in {} inodes; read {}, sent {}, {}",
        backup.id,
        escape::name(&source(backup)),
        readable::bytes(backup.bytes),
        backup.inodes,
        readable::bytes(created.bytes_read),
        readable::bytes(traffic.sent),
        if repository.is_encrypted() { "encrypted" } else { "not encrypted" }
    );
    output.print(&value, text).map(|()| ExitCode::SUCCESS)
}

async fn list(repository: &Repository, volume: Option<&str>, output: Output) -> Result<ExitCode> {
    let Listing { mut backups, unreadable } = repository.list().await?;
    backups.retain(|backup| volume.is_none_or(|volume| backup.origin.volume == volume));
    if output.json {
        output.print(&backups.iter().map(report).collect::<Vec<_>>(), "")?;
    } else {
        let row = |backup: &Backup| {
            let (taken, bytes) = (date(backup.origin.taken), readable::bytes(backup.bytes));
            [backup.id.to_string(), source(backup), taken, bytes, backup.inodes.to_string()]
        };
        let head = ["ID", "VOLUME", "TAKEN", "SIZE", "INODES"].map(str::to_owned);
        print_table(&std::iter::once(head).chain(backups.iter().map(row)).collect::<Vec<_>>())?;
    }
    for id in &unreadable {
        eprintln!("holdfast: backup {id} cannot be listed: manifests/{id} is damaged or missing");
    }
    Ok(ExitCode::from(u8::from(!unreadable.is_empty())))
}

fn affected_lines(affected: &Affected) -> Vec<String> {
    let mut lines: Vec<String> = affected.paths.iter().map(|path| format!("  {}", escape::name(path))).collect();
    let more = affected.count - lines.len() as u64;
    lines.extend((more > 0).then(|| format!("  and {more} more")));
    lines
}

async fn verify(repository: &Repository, ids: &[String], quick: bool, output: Output) -> Result<ExitCode> {
    let listing = repository.list().await?;
    let all = listing.backups.iter().map(|backup| backup.id).chain(listing.unreadable.iter().copied());
    let ids = if ids.is_empty() { all.collect() } else { by_ids(&listing, ids)? };
    ensure!(!ids.is_empty(), "the repository has no complete backup");
    let verified = repository.verify(&ids, quick, &control(repository)?).await?;
    let mut lines: Vec<String> = verified.objects.iter().map(|object| format!("damaged object: {object}")).collect();
    let mut damaged = Vec::new();
    for (id, cause, affected) in &verified.damaged {
        let files = if affected.count == 0 { "all files".into() } else { counted(affected.count as usize, "file") };
        lines.push(format!("backup {id}: {}. That affects {files}.", escape::line(cause)));
        lines.extend(affected_lines(affected));
        damaged.push(json!({ "id": id.to_string(), "cause": cause, "files": affected.count, "paths": affected.paths }));
    }
    let (sound, read) = (counted(verified.sound.len(), "backup"), readable::bytes(verified.bytes));
    lines.push(format!("{sound} sound, {} damaged; checked {read}", damaged.len()));
    let value = json!({
        "sound": texts(&verified.sound),
        "damaged": damaged,
        "damaged_objects": verified.objects,
        "bytes_checked": verified.bytes,
    });
    output.print(&value, lines.join("\n"))?;
    ensure!(
        damaged.is_empty(),
        "found damage in {}. Make a new backup: it sends damaged data again if the volume still has it",
        counted(damaged.len(), "backup")
    );
    Ok(ExitCode::SUCCESS)
}

async fn restore(file: &ClusterFile, repository: &Repository, wanted: &Restore, output: Output) -> Result<ExitCode> {
    let restored = repository.restore(file, wanted, &control(repository)?).await?;
    let (backup, affected) = (&restored.backup, &restored.affected);
    let mut lines = vec![format!(
        "restored backup {} from {} as volume {}: {} in {} inodes",
        backup.id,
        date(backup.origin.taken),
        escape::name(&wanted.volume),
        readable::bytes(backup.bytes),
        backup.inodes
    )];
    lines.extend((affected.count > 0).then(|| "these files have holes in place of lost data:".to_owned()));
    lines.extend(affected_lines(affected));
    let value = json!({
        "volume": wanted.volume,
        "backup": report(backup),
        "damaged_files": affected.count,
        "damaged_paths": affected.paths,
    });
    output.print(&value, lines.join("\n")).map(|()| ExitCode::from(u8::from(affected.count > 0)))
}

async fn prune(repository: &Repository, wanted: &Prune, output: Output) -> Result<ExitCode> {
    let pruned = repository.prune(wanted, &control(repository)?).await?;
    let freed = pruned.bytes_deleted.saturating_sub(pruned.bytes_copied);
    let mut lines: Vec<String> = pruned.removed.iter().map(|id| format!("removed backup {id}")).collect();
    lines.push(format!("freed {}; compaction copied {}", readable::bytes(freed), readable::bytes(pruned.bytes_copied)));
    if pruned.running > 0 {
        let commands = counted(pruned.running, "running or recently interrupted command");
        lines.push(format!("kept the data of {commands}; see --abandon-after"));
    }
    let value = json!({
        "removed": texts(&pruned.removed),
        "in_use": texts(&pruned.in_use),
        "bytes_freed": freed,
        "bytes_copied": pruned.bytes_copied,
        "running": pruned.running,
    });
    output.print(&value, lines.join("\n"))?;
    let in_use = texts(&pruned.in_use).join(", ");
    ensure!(in_use.is_empty(), "kept {in_use}, which a restore is reading; try again after it");
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_backup::Origin;

    #[test]
    fn a_restore_never_guesses_its_backup() {
        let backup = |id: u64, volume: &str| {
            let origin = Origin { volume: volume.into(), ..Origin::default() };
            Backup { id: BackupId(id << 44), sequence: 0, origin, labels: Default::default(), bytes: 0, inodes: 0 }
        };
        let backups = vec![backup(0xcafe1, "db"), backup(0xcafe2, "db"), backup(0xbeef0, "cafe1")];
        let mut listing = Listing { backups, unreadable: Vec::new() };
        let chosen = |listing: &Listing, text: Option<&str>| choose(listing, text).ok().map(|found| found.id.0 >> 44);
        let texts = [Some("db"), Some("cafe1"), Some("cafe10"), Some("cafe"), Some("b"), None];
        let expected = [Some(0xcafe2), Some(0xbeef0), Some(0xcafe1), None, None, None];
        assert_eq!(texts.map(|text| chosen(&listing, text)), expected);
        listing.unreadable.push(BackupId(7));
        assert_eq!([Some("db"), Some("beef")].map(|text| chosen(&listing, text)), [None, Some(0xbeef0)]);
    }
}

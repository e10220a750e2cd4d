//! `holdfast backup`: backups of volumes, in an S3 bucket or a directory.

use crate::clock::date;
use crate::common::{LEADER_TIMEOUT, labelled_volumes, print_table, volumes};
use crate::confirm::Prompt;
use crate::copy::{control, print_extracted};
use crate::destination::{Destination, Purpose, WHY_KEY};
use crate::output::{Done, Output};
use crate::owners::{self, Owner};
use crate::{holds, last_backup, own_mount, rivals};
use anyhow::{Context, Result, anyhow, bail, ensure};
use holdfast_args::terminal::error::format_chain;
use holdfast_args::{BackupCommand, BackupOwners, KeepArguments};
use holdfast_backup::{
    Affected, Backup, BackupId, Control, Copied, Created, Error, Extract, HeldBackup, Keep, Listing, Live, NewBackup,
    Options, Prune, Relation, Repository, Restore, UNREAD_CAUSE, VolumeKey, directory_of,
};
use holdfast_client::{Cluster, ClusterFile, Schedules, Snapshots};
use holdfast_types::{ClusterId, escape, readable};
use holdfast_wire::branches::FIRST_BRANCH;
use holdfast_wire::repositories::{Secrecy, Terms};
use holdfast_wire::rival::{FORK_LABEL, Rival};
use holdfast_wire::snapshot::split_name;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// How long a command that needs no cluster waits for the names of its volumes.
const NAMES_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a command talks to a cluster.
pub fn needs_cluster(command: &BackupCommand) -> bool {
    matches!(command, BackupCommand::Create { .. } | BackupCommand::Restore { .. })
}

/// Whether a command that needs no cluster asks one what a volume's name means. Unless that cluster `is_named` by the
/// operator, it is the host's own, and only helps to find the newest backup.
pub fn resolves_names(command: &BackupCommand, is_named: bool) -> bool {
    match command {
        BackupCommand::Extract { .. } => true,
        BackupCommand::Accept { .. }
        | BackupCommand::List { volume: Some(_), .. }
        | BackupCommand::Prune { volume: Some(_), .. } => is_named,
        _ => false,
    }
}

/// Whether a command has rules for the backups of its own cluster, which only the cluster file names.
pub fn expires_own(command: &BackupCommand) -> bool {
    let BackupCommand::Prune { keep, volume, owner, .. } = command else { return false };
    matches!(rules(*keep), Ok(Some(_))) && owners::depend_on_cluster(owner, volume.as_deref())
}

/// Runs a backup subcommand on the repository `at`. `cluster` is given if it [`needs_cluster`], and may be if it [`resolves_names`]. `file` may
/// also be if it [`expires_own`].
pub async fn run(
    file: Option<&ClusterFile>,
    cluster: Option<&Cluster>,
    mut at: Destination,
    command: BackupCommand,
    prompt: Prompt,
    output: Output,
) -> Result<ExitCode> {
    let here = file.map(|file| file.cluster);
    let cluster = file.zip(cluster);
    let needed = || cluster.context("no cluster file given; pass --cluster FILE or set HOLDFAST_CLUSTER");
    match command {
        BackupCommand::Create { volume, pack_size, existing, new_repository, plain, .. } => {
            let (file, cluster) = needed()?;
            ensure!(
                !plain || at.options.key.is_none(),
                "--plain contradicts the key of the target, --key-file or the environment; drop one"
            );
            at.options.pack_bytes = pack_size.map(|size| size.0);
            at.options.must_exist = existing;
            let secrecy = if plain { Secrecy::Plain } else { Secrecy::Inherited };
            let terms = Terms { secrecy, allows_new: new_repository, ..Terms::default() };
            let made = create(file, cluster, volume, &at, &terms, |repository| control(Some(repository))).await?;
            output.print(&made.value, made.text)?;
            warn_of(&made.held, &at);
            if let Some(fork) = &made.fork {
                eprintln!("holdfast: warning: {}", escape::line(fork));
            }
            made.warning.map_or(Ok(ExitCode::SUCCESS), |warning| bail!(warning))
        }
        BackupCommand::List { volume, .. } => {
            let mut listing = at.open().await?.list().await?;
            if let Some(name) = volume {
                let key = listing.volume(&name, &live_if_known(cluster).await)?;
                listing.backups.retain(|backup| Some(backup.origin.key()) == key);
            }
            warn_of(&listing.holds(), &at);
            list(listing, output)
        }
        BackupCommand::Verify { ids, quick, .. } => verify(&at.open().await?, &ids, quick, output).await,
        BackupCommand::Restore { backup, new_name, replicas, pool, salvage, .. } => {
            let (file, cluster) = needed()?;
            let repository = at.open_to_restore(cluster).await?;
            let names = names_to_restore(file, cluster, backup.as_deref()).await?;
            let backup = choose(&repository.list().await?, backup.as_deref(), &names, here, &at)?;
            if replicas.is_some() {
                crate::common::warn_of_one_replica(cluster, replicas).await;
            }
            let placement = holdfast_wire::pools::Placement { pool, replicas };
            let wanted = Restore { backup, volume: new_name, placement, salvage };
            let (done, is_whole) = restore(file, &repository, &wanted, &control(Some(&repository))?).await?;
            output.done(done).map(|()| ExitCode::from(u8::from(!is_whole)))
        }
        BackupCommand::Extract { backup, what, salvage, .. } => {
            let repository = at.open().await?;
            let names =
                if_known(cluster, async |file, cluster| names_to_restore(file, cluster, Some(&backup)).await).await;
            let backup = choose(&repository.list().await?, Some(&backup), &names, here, &at)?;
            extract(&repository, backup, &Extract { path: what.path, to: what.to }, salvage, output).await
        }
        BackupCommand::Prune { ids, keep, volume, owner, dry_run, abandon_after, .. } => {
            let repository = at.open().await?;
            let mut listing = repository.list().await?;
            let mut own = here;
            if let Some(name) = volume {
                let key = volume_to_change(&listing, &name, &live_if_known(cluster).await, "--volume ")?;
                // An id names its cluster too. A name may be another cluster's by accident.
                own = here.filter(|_| name != key.to_string()).or(Some(key.cluster));
                listing.backups.retain(|backup| backup.origin.key() == key);
            }
            let expired = rules(keep)?.map_or(Ok(Vec::new()), |keep| expired(&keep, &listing, &owner, own))?;
            let expired = listing.without_held(&expired);
            let wanted = Prune { remove: by_ids(&listing, &ids)?, expired, abandon_after: abandon_after.0 };
            let remove = [&wanted.remove[..], &wanted.expired[..]].concat();
            let mut held = listing.holds();
            held.retain(|hold| !remove.contains(&hold.kept.backup));
            warn_of(&held, &at);
            if dry_run {
                return preview(&listing, &remove, &held, output);
            }
            if !remove.is_empty() {
                let count = counted(remove.len(), "backup");
                prompt.ask(&format!("This removes {count} permanently; --dry-run lists them."))?;
            }
            prune(&repository, &listing, &wanted, &held, output).await
        }
        BackupCommand::Accept { volume, .. } => {
            let confirm = |held: &[HeldBackup]| {
                let summary = holds::summary(held).unwrap_or_default();
                prompt.ask(&format!("This lets prunes and standbys give up what {volume:?} has lost: {summary}."))
            };
            let done = accept(&at.open().await?, &volume, &live_if_known(cluster).await, confirm).await?;
            output.done(done).map(|()| ExitCode::SUCCESS)
        }
        BackupCommand::ChangeKey { new_key_file, .. } => change_key(&at, &new_key_file, output).await,
    }
}

/// The backup that a text means. The operator learns of a newer one of its descent, and of those from before a break.
fn choose(
    listing: &Listing,
    text: Option<&str>,
    live: &Live,
    here: Option<ClusterId>,
    at: &Destination,
) -> Result<BackupId> {
    let id = listing.to_restore(text, live)?;
    if let Some((own, newer)) = listing.newer_than_chosen(text, id) {
        let other = newer.backup.origin.key();
        let words = rivals::words(&newer, &own.to_string());
        let is_id = text == Some(&own.to_string());
        // Among this cluster's volumes, the live one has the name by the operator's own choice.
        let is_chosen = [own.cluster, other.cluster].map(Some) == [here; 2];
        ensure!(
            is_id || newer.relation != Relation::Successor || is_chosen,
            "the name means volume {own}, but {words}. In place of the name, give {other} for the newer files, or {own}"
        );
        if !is_id || newer.relation != Relation::Namesake {
            eprintln!("holdfast: warning: {}", escape::line(&words));
        }
    }
    let mut held = listing.holds();
    held.retain(|hold| hold.newest.backup == id);
    warn_of(&held, at);
    Ok(id)
}

fn warn_of(held: &[HeldBackup], at: &Destination) {
    for own in held.chunk_by(|a, b| a.volume == b.volume) {
        let summary = holds::summary(own).unwrap_or_default();
        let command = holds::accept_command(&at.settings, own[0].volume);
        eprintln!("holdfast: warning: {summary}. Rules keep such backups until you run: {}", escape::line(&command));
    }
}

/// The ids of the backups that are kept.
pub fn held_ids(held: &[HeldBackup]) -> Vec<String> {
    held.iter().map(|hold| hold.kept.backup.to_string()).collect()
}

/// Releases a volume's held backups, if there are any and `confirm` agrees to them.
pub async fn accept(
    repository: &Repository,
    name: &str,
    live: &Live,
    confirm: impl FnOnce(&[HeldBackup]) -> Result<()>,
) -> Result<Done> {
    let listing = repository.list().await?;
    let volume = volume_to_change(&listing, name, live, "")?;
    let held = listing.holds_of(volume);
    let ids = held_ids(&held);
    let text = if held.is_empty() {
        format!("no backup of {} is held, so there is nothing to accept", escape::name(name))
    } else {
        confirm(&held)?;
        repository.accept(&listing, volume).await?;
        format!("no longer held: {}. Schedules and standbys go on at their next run", ids.join(", "))
    };
    Ok(Done { value: json!({ "accepted": ids }), text })
}

async fn change_key(at: &Destination, new_key_file: &Path, output: Output) -> Result<ExitCode> {
    let mut new = Options::default();
    new.read_key(new_key_file)?;
    ensure!(new.key != at.options.key, "the new key is the same as the old one; give the old one with --key-file");
    Repository::change_key(&at.settings.url, &at.options, &new.key.unwrap_or_default()).await?;
    let text = "changed the key. Give the new one to every job and metadata server that uses this repository. The old \
                key still decrypts all its backups together with an old copy of holdfast-backup.json";
    output.print(&json!({ "changed": true }), text).map(|()| ExitCode::SUCCESS)
}

/// Adds the options with which a command can overcome a refusal to start a repository.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(Error::OtherRepository { .. }) => {
            anyhow!("{error}. Mount its disk. If that repository is gone for good, pass --new-repository")
        }
        Some(Error::NeedsKey(_)) => anyhow!("{error}, {WHY_KEY}. Pass --key-file FILE, or --plain"),
        _ => error,
    }
}

/// Checks the volume or snapshot before a repository is started for it. A volume's own name may contain `@`.
async fn find_source(cluster: &Cluster, name: String) -> Result<NewBackup> {
    if volumes(cluster).await?.iter().any(|volume| volume.name == name) {
        return Ok(NewBackup { volume: name, ..NewBackup::default() });
    }
    let Some((volume, snapshot)) = split_name(&name) else {
        bail!("there is no volume {name:?}; list the volumes with `holdfast volume list`");
    };
    Snapshots::of(cluster, LEADER_TIMEOUT).get(volume, snapshot).await?;
    Ok(NewBackup { volume: volume.into(), snapshot: Some(snapshot.into()), ..NewBackup::default() })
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

/// The backups of the named owners that the rules do not keep.
fn expired(keep: &Keep, listing: &Listing, given: &[BackupOwners], own: Option<ClusterId>) -> Result<Vec<BackupId>> {
    let present: BTreeSet<Owner> = listing.backups.iter().map(Owner::of).collect();
    let named = owners::named(&present, given, own)?;
    let owned: Vec<Backup> = listing.backups.iter().filter(|one| named.contains(&Owner::of(one))).cloned().collect();
    if named != present {
        let count = counted(listing.backups.len() - owned.len(), "backup");
        eprintln!("holdfast: the rules leave out {count} of {}; see --owner", owners::list(present.difference(&named)));
    }
    Ok(keep.expired(&owned))
}

/// A backup's id, with its volume, time and owner unless its manifest is unreadable.
fn describe(listing: &Listing, id: BackupId) -> String {
    let Some(backup) = listing.backups.iter().find(|backup| backup.id == id) else { return id.to_string() };
    let taken = date(backup.origin.taken);
    format!("{id} of {}, taken {taken}, owner {}", escape::line(&source(backup)), Owner::of(backup))
}

/// A backup in JSON. Fields may only be added.
pub fn report(backup: &Backup) -> Value {
    let branch = backup.branch();
    json!({
        "id": backup.id.to_string(),
        "volume": backup.origin.volume,
        "volume_id": backup.origin.key().to_string(),
        "branch": backup.has_history().then(|| format!("{:x}", branch.map_or(FIRST_BRANCH, |branch| branch.id))),
        "branch_cause": branch.map(|branch| branch.cause.to_string()),
        "partial": backup.is_partial(),
        "owner": Owner::of(backup).maker.name(),
        "restored_from": backup.restored_from(),
        "snapshot": backup.origin.name,
        "cluster": backup.origin.cluster.to_string(),
        "taken_at": date(backup.origin.taken),
        "bytes": backup.bytes,
        "inodes": backup.inodes,
        "labels": backup.labels,
    })
}

fn by_ids(listing: &Listing, texts: &[String]) -> Result<Vec<BackupId>> {
    let mut ids = texts.iter().map(|text| listing.by_id(text)).collect::<Result<Vec<_>, _>>()?;
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

async fn live(file: &ClusterFile, cluster: &Cluster) -> Result<Live> {
    let key = |id| VolumeKey { cluster: file.cluster, id };
    let volumes = labelled_volumes(cluster).await?;
    Ok(volumes.iter().map(|facts| (facts.record.name.clone(), key(facts.first_id()))).collect())
}

/// The same, but a standby's name means its source. Its own backups are from before it began to follow, or of
/// snapshots that `text` would name.
async fn names_to_restore(file: &ClusterFile, cluster: &Cluster, text: Option<&str>) -> Result<Live> {
    let mut names = live(file, cluster).await?;
    if text.and_then(split_name).is_none() {
        for status in Schedules::of(cluster, LEADER_TIMEOUT).standbys().await? {
            if let Some((cluster, id)) = status.point().filter(|_| !status.is_deleted).map(|point| point.source) {
                names.insert(status.name, VolumeKey { cluster, id });
            }
        }
    }
    Ok(names)
}

async fn live_if_known(cluster: Option<(&ClusterFile, &Cluster)>) -> Live {
    if_known(cluster, live).await
}

/// The names in a cluster that the command can do without, such as one that is lost.
async fn if_known(
    cluster: Option<(&ClusterFile, &Cluster)>,
    names: impl AsyncFn(&ClusterFile, &Cluster) -> Result<Live>,
) -> Live {
    let Some((file, cluster)) = cluster else { return Live::new() };
    cluster.until_looked_up().await;
    tokio::time::timeout(NAMES_TIMEOUT, names(file, cluster)).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// The rules, if any is given.
fn rules(keep: KeepArguments) -> Result<Option<Keep>> {
    let counts = [keep.keep_last, keep.keep_hourly, keep.keep_daily, keep.keep_weekly, keep.keep_monthly];
    if counts.iter().all(Option::is_none) {
        return Ok(None);
    }
    let [last, hourly, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);
    let keep = Keep { last, hourly, daily, weekly, monthly };
    ensure!(keep != Keep::default(), "these rules keep nothing; to remove all backups, give their ids");
    Ok(Some(keep))
}

/// The volume whose backups to give up. Unlike a restore, that never takes a live volume's name for another's.
fn volume_to_change(listing: &Listing, name: &str, live: &Live, flag: &str) -> Result<VolumeKey> {
    let key = listing.volume(name, live)?.with_context(|| format!("there is no backup of a volume {name:?}"))?;
    ensure!(
        live.get(name).is_none_or(|live| *live == key),
        "this cluster's volume {name:?} has no backup there; for the other volume of that name, pass {flag}{key}"
    );
    Ok(key)
}

/// A backup that was made.
pub struct Made {
    /// The value of `backup create --json`.
    pub value: Value,
    /// The same in words.
    pub text: String,
    /// What it lacks, if it is partial.
    pub warning: Option<String>,
    /// The older backups of its volume that wait for the operator.
    pub held: Vec<HeldBackup>,
    /// A warning, if another site goes on with its volume's history.
    pub fork: Option<String>,
}

/// Backs up `VOLUME` or `VOLUME@NAME`. It starts a repository if the `terms` and the cluster's memory allow that.
pub async fn create(
    file: &ClusterFile,
    cluster: &Cluster,
    name: String,
    at: &Destination,
    terms: &Terms,
    control: impl FnOnce(&Repository) -> Result<Control>,
) -> Result<Made> {
    let new = find_source(cluster, name).await?;
    let (url, options) = (&at.settings.url, &at.options);
    own_mount::refuse(cluster, &new.volume, url).await?;
    let is_plain = options.endpoint.is_none() && options.region.is_none() && options.key.is_none();
    let repository = at.open_for(cluster, Purpose::Backup, terms).await.map_err(with_remedy)?;
    let created = repository.create(file, &new, &control(&repository)?).await?;
    if !created.backup.is_partial()
        && let Err(error) = last_backup::record(cluster, &created.backup.origin).await
    {
        eprintln!("holdfast: the backup is complete, but the console will not show it: {}", format_chain(&error));
    }
    let backup = &created.backup;
    let fork = note_fork(cluster, &created, url, is_plain).await;
    let traffic = repository.traffic();
    let mut value = report(&created.backup);
    value["bytes_sent"] = json!(traffic.sent);
    value["bytes_received"] = json!(traffic.received);
    value["bytes_read"] = json!(created.bytes_read);
    value["encrypted"] = json!(repository.is_encrypted());
    value["unread_files"] = json!(created.unread.count);
    value["unread_paths"] = json!(created.unread.paths);
    value["new_repository"] = json!(repository.is_new());
    let text = format!(
        "created backup {} of {}: {} in {} inodes; read {}, sent {}, {}{}",
        backup.id,
        escape::name(&source(backup)),
        readable::bytes(backup.bytes),
        backup.inodes,
        readable::bytes(created.bytes_read),
        readable::bytes(traffic.sent),
        if repository.is_encrypted() { "encrypted" } else { "not encrypted" },
        if repository.is_new() { ", in a new repository" } else { "" }
    );
    let text = [vec![text], affected_lines(&created.unread)].concat().join("\n");
    // The backup is durable, so a failure to list must not fail the command.
    let listing = if backup.branch().is_some() { repository.list().await.ok() } else { None };
    let held = listing.map(|listing| listing.holds_of(backup.origin.key())).unwrap_or_default();
    Ok(Made { value, text, warning: created.warning(), held, fork })
}

/// Starts or ends the finding about a fork, and returns the same as a warning. The URL alone opens a repository that
/// `is_plain`.
async fn note_fork(cluster: &Cluster, created: &Created, url: &str, is_plain: bool) -> Option<String> {
    let origin = &created.backup.origin;
    let rival = match &created.fork {
        Some(fork) => Some(rivals::of(fork, target_for(cluster, url, is_plain).await.as_deref())),
        None => None,
    };
    if let Err(error) = rivals::record(cluster, &origin.volume, origin.source, FORK_LABEL, rival.as_ref()).await
        && rival.is_some()
    {
        eprintln!("holdfast: the status will not show the following: {}", format_chain(&error));
    }
    rival.map(|Rival { id, name, .. }| {
        format!(
            "volume {id} ({name:?}) of another cluster has the same history, and goes on too; see `holdfast status`"
        )
    })
}

/// What `standby create --from` can take for a repository, in any directory.
async fn target_for(cluster: &Cluster, url: &str, is_plain: bool) -> Option<String> {
    let directory = directory_of(url).ok().flatten().and_then(|directory| std::path::absolute(directory).ok());
    let place = directory.map_or_else(|| url.into(), |directory| directory.display().to_string());
    let targets = Schedules::of(cluster, LEADER_TIMEOUT).targets().await.unwrap_or_default();
    let defined = targets.into_iter().find(|(_, target)| target.url == url || target.url == place);
    defined.map(|(name, _)| name).or(is_plain.then_some(place))
}

fn list(listing: Listing, output: Output) -> Result<ExitCode> {
    let held = listing.holds();
    let is_held = |backup: &Backup| held.iter().any(|hold| hold.kept.backup == backup.id);
    let Listing { backups, unreadable, unmarked, .. } = listing;
    if output.json {
        let listed = |backup| {
            let mut value = report(backup);
            value["held"] = json!(is_held(backup));
            value
        };
        output.print(&backups.iter().map(listed).collect::<Vec<_>>(), "")?;
    } else {
        let row = |backup: &Backup| {
            let taken = date(backup.origin.taken);
            let bytes = readable::bytes(backup.bytes);
            let key = backup.origin.key();
            let state = if backup.is_partial() { "partial" } else { "complete" };
            let branch = backup.branch().map(|branch| format!("{}@{}", branch.cause, date(branch.began.time)));
            [
                backup.id.to_string(),
                source(backup),
                taken,
                bytes,
                backup.inodes.to_string(),
                key.to_string(),
                if is_held(backup) { format!("{state},held") } else { state.into() },
                branch.unwrap_or_else(|| "-".into()),
                Owner::of(backup).to_string(),
            ]
        };
        let head =
            ["ID", "VOLUME", "TAKEN", "SIZE", "INODES", "VOLUME ID", "STATE", "BRANCH", "OWNER"].map(str::to_owned);
        print_table(&std::iter::once(head).chain(backups.iter().map(row)).collect::<Vec<_>>())?;
    }
    for id in &unreadable {
        eprintln!("holdfast: backup {id} cannot be listed: manifests/{id} is damaged or missing");
    }
    for id in &unmarked {
        eprintln!("holdfast: backup {id} has lost its markers; the next backup or prune replaces them if it is whole");
    }
    Ok(ExitCode::from(u8::from(!unreadable.is_empty() || !unmarked.is_empty())))
}

fn affected_lines(affected: &Affected) -> Vec<String> {
    let mut lines: Vec<String> = affected.paths.iter().map(|path| format!("  {}", escape::name(path))).collect();
    let more = affected.count - lines.len() as u64;
    lines.extend((more > 0).then(|| format!("  and {more} more")));
    lines
}

async fn verify(repository: &Repository, ids: &[String], quick: bool, output: Output) -> Result<ExitCode> {
    let listing = repository.list().await?;
    let ids = if ids.is_empty() { listing.ids().collect() } else { by_ids(&listing, ids)? };
    ensure!(!ids.is_empty() || !listing.unmarked.is_empty(), "the repository has no complete backup");
    let verified = repository.verify(&ids, quick, &control(Some(repository))?).await?;
    let objects = [&verified.to_replace[..], &verified.packs[..]].concat();
    let mut lines: Vec<String> = objects.iter().map(|object| format!("damaged object: {object}")).collect();
    let mut damaged = Vec::new();
    let partial = verified.partial.iter().map(|(id, affected)| (id, UNREAD_CAUSE, affected));
    for (id, cause, affected) in
        verified.damaged.iter().map(|(id, cause, files)| (id, &cause[..], files)).chain(partial)
    {
        let files = if affected.count == 0 { "all files".into() } else { counted(affected.count as usize, "file") };
        lines.push(format!("backup {id}: {}. That affects {files}.", escape::line(cause)));
        lines.extend(affected_lines(affected));
        damaged.push(json!({ "id": id.to_string(), "cause": cause, "files": affected.count, "paths": affected.paths }));
    }
    let sound = counted(verified.sound.len(), "backup");
    let read = readable::bytes(verified.bytes);
    lines.push(format!("{sound} sound, {} damaged; checked {read}", damaged.len()));
    let value = json!({
        "sound": texts(&verified.sound),
        "damaged": damaged,
        "damaged_objects": objects,
        "bytes_checked": verified.bytes,
    });
    output.print(&value, lines.join("\n"))?;
    ensure!(
        damaged.is_empty(),
        "found damage in {}. Make a new backup: it sends damaged data again if the volume still has it",
        counted(damaged.len(), "backup")
    );
    ensure!(
        verified.to_replace.is_empty(),
        "{} damaged or missing, but no data. Make a new backup: it replaces them",
        counted(verified.to_replace.len(), "object")
    );
    Ok(ExitCode::SUCCESS)
}

/// Restores a backup as a new volume. Also returns whether that is whole, which a salvaged one may not be.
pub async fn restore(
    file: &ClusterFile,
    repository: &Repository,
    wanted: &Restore,
    control: &Control,
) -> Result<(Done, bool)> {
    let restored = repository.restore(file, wanted, control).await?;
    let backup = &restored.backup;
    let affected = &restored.affected;
    let volume = wanted.volume.as_ref().unwrap_or(&backup.origin.volume);
    let mut lines = vec![format!(
        "restored backup {} from {} as volume {}: {} in {} inodes",
        backup.id,
        date(backup.origin.taken),
        escape::name(volume),
        readable::bytes(backup.bytes),
        backup.inodes
    )];
    lines.extend((affected.count > 0).then(|| "these files have holes in place of lost data:".to_owned()));
    lines.extend(affected_lines(affected));
    let value = json!({
        "volume": volume,
        "backup": report(backup),
        "damaged_files": affected.count,
        "damaged_paths": affected.paths,
    });
    Ok((Done { value, text: lines.join("\n") }, affected.count == 0))
}

async fn extract(
    repository: &Repository,
    id: BackupId,
    wanted: &Extract,
    salvage: bool,
    output: Output,
) -> Result<ExitCode> {
    let (restored, omitted) = repository.extract(id, wanted, salvage, &control(Some(repository))?).await?;
    let backup = &restored.backup;
    let affected = &restored.affected;
    let from = format!("backup {id} from {}", date(backup.origin.taken));
    let value = json!({ "backup": report(backup), "damaged_files": affected.count, "damaged_paths": affected.paths });
    print_extracted(wanted, &from, Copied { bytes: restored.bytes, inodes: restored.inodes, omitted }, value, output)?;
    ensure!(affected.count == 0, "these files have holes in place of lost data: {affected}");
    Ok(ExitCode::SUCCESS)
}

fn preview(listing: &Listing, remove: &[BackupId], held: &[HeldBackup], output: Output) -> Result<ExitCode> {
    let lines: Vec<String> =
        remove.iter().map(|id| format!("would remove backup {}", describe(listing, *id))).collect();
    let text = if lines.is_empty() { "would remove no backup".into() } else { lines.join("\n") };
    let backups: Vec<Value> = listing.backups.iter().filter(|one| remove.contains(&one.id)).map(report).collect();
    let value = json!({ "would_remove": texts(remove), "backups": backups, "held": held_ids(held) });
    output.print(&value, text).map(|()| ExitCode::SUCCESS)
}

async fn prune(
    repository: &Repository,
    listing: &Listing,
    wanted: &Prune,
    held: &[HeldBackup],
    output: Output,
) -> Result<ExitCode> {
    let pruned = repository.prune(wanted, &control(Some(repository))?).await?;
    let freed = pruned.bytes_deleted.saturating_sub(pruned.bytes_copied);
    let mut lines: Vec<String> =
        pruned.removed.iter().map(|id| format!("removed backup {}", describe(listing, *id))).collect();
    lines.extend(pruned.replaced.iter().map(|marker| format!("replaced the lost marker {marker}")));
    lines.push(format!("freed {}; compaction copied {}", readable::bytes(freed), readable::bytes(pruned.bytes_copied)));
    if pruned.running > 0 {
        let commands = counted(pruned.running, "running or recently interrupted command");
        lines.push(format!("kept the data of {commands}; see --abandon-after"));
    }
    let value = json!({
        "removed": texts(&pruned.removed),
        "held": held_ids(held),
        "in_use": texts(&pruned.in_use),
        "damaged": texts(&pruned.damaged),
        "replaced_markers": pruned.replaced,
        "bytes_freed": freed,
        "bytes_copied": pruned.bytes_copied,
        "running": pruned.running,
    });
    output.print(&value, lines.join("\n"))?;
    let in_use = texts(&pruned.in_use).join(", ");
    ensure!(in_use.is_empty(), "kept {in_use}, which a restore is reading; try again after it");
    if let Some(warning) = pruned.warning() {
        bail!(warning);
    }
    Ok(ExitCode::SUCCESS)
}

//! Restores a backup into the data directory of one server of each shard. No metadata server of the cluster may be
//! running.
//!
//! ```text
//! verify backup ──▶ plan ──▶ write RESTORING ──▶ tables ──▶ create logs ──▶ IDENTITY ──▶ remove RESTORING
//! ```
//! * Nothing is written until the whole backup is verified, and nothing is overwritten. The directory must be empty,
//!   apart from START or the remains of an interrupted restore.
//! * No server starts from a directory that contains RESTORING. An interrupted restore starts over.
//! * Each log begins where its table ends, with a new incarnation and this server as the only founder. Other servers
//!   then join in the usual way.

use crate::backup::{BackupError, Head, Reader, Totals};
use crate::config::Config;
use crate::disk::{self, DiskError, RESTORING, START};
use crate::encryption;
use crate::format::{NEWEST, OLDEST};
use crate::log_store::Birth;
use holdfast_journal::Syncing;
use holdfast_metadata_core::restore as core;
use holdfast_metadata_core::restore::Restoration;
pub use holdfast_metadata_core::restore::{Before, Lister, Outcome, Plan, Survey};
use holdfast_metadata_core::{HardState, LogRecord};
use holdfast_store::Batch;
use holdfast_types::{ClusterId, ServerId, ShardId};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup file cannot be read.
    #[error("{path}: {source}")]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: BackupError,
    },
    /// The backup is of another cluster.
    #[error(
        "{path} is a backup of cluster {found}, but the configuration is for cluster {expected}: a backup can \
         only be restored to its own cluster. Use that cluster's configuration"
    )]
    Foreign {
        /// The backup file.
        path: PathBuf,
        /// The backup's cluster.
        found: ClusterId,
        /// The configured cluster.
        expected: ClusterId,
    },
    /// The rows have an unsupported format.
    #[error(
        "{path} has rows of format {found}, this release reads formats {OLDEST} to {NEWEST}: restore with the release that wrote it ({release})"
    )]
    Format {
        /// The backup file.
        path: PathBuf,
        /// The format of its rows.
        found: u32,
        /// The release that wrote it.
        release: String,
    },
    /// The data directory is not empty.
    #[error(
        "{path} is not empty (it holds {entry}), and a restore never overwrites data. If no metadata server \
         needs its contents, move them away and try again"
    )]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
        /// An entry that is in the way.
        entry: String,
    },
    /// The backup contradicts itself or the known state of the cluster.
    #[error("{path}: {source}")]
    Core {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: core::RestoreError,
    },
    /// The server's address is not in its configuration.
    #[error("the configuration has no address for metadata server {0}; add it to the list of servers")]
    Address(u64),
    /// The data directory cannot be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A callback that receives the number of backup bytes read so far.
pub type Progress<'a> = &'a mut dyn FnMut(u64);

/// Reads and verifies a whole backup, and collects the facts needed to plan the restore.
///
/// # Errors
/// [`RestoreError`]
pub fn survey(path: &Path, progress: Progress<'_>) -> Result<(Head, Survey, Totals), RestoreError> {
    let (head, survey, totals) = survey_rows(path, progress)?;
    survey.shards().map_err(|source| RestoreError::Core { path: path.into(), source })?;
    Ok((head, survey, totals))
}

/// Like [`survey`], for a file that may lack the shards of volumes.
///
/// # Errors
/// [`RestoreError`]
pub fn survey_rows(path: &Path, progress: Progress<'_>) -> Result<(Head, Survey, Totals), RestoreError> {
    let (mut reader, head) = open(path)?;
    if !(OLDEST..=NEWEST).contains(&head.rows_format) {
        return Err(RestoreError::Format { path: path.into(), found: head.rows_format, release: head.release });
    }
    let mut survey = Survey::default();
    while let Some((shard, rows)) = next(path, &mut reader)? {
        for (key, value) in &rows {
            let looked = survey.row(shard, key, value);
            looked.map_err(|source| RestoreError::Core { path: path.into(), source })?;
        }
        progress(reader.totals().bytes);
    }
    Ok((head, survey, reader.totals()))
}

/// Checks that a backup can be restored into the data directory. Call this before any slow step.
///
/// # Errors
/// [`RestoreError::NotEmpty`], a directory that is locked or cannot be encrypted, or an I/O error.
pub fn check_directory(config: &Config) -> Result<(), RestoreError> {
    holdfast_datadir::unlock(&config.data, config.encryption.as_ref()).map_err(DiskError::from)?;
    check_empty(config)?;
    if let Some(settings) = &config.encryption {
        settings.fingerprint().map_err(DiskError::from)?;
        holdfast_datadir::check(&config.data, &encryption::layout(""), settings).map_err(DiskError::from)?;
    }
    Ok(())
}

fn check_empty(config: &Config) -> Result<(), RestoreError> {
    let path = &holdfast_datadir::store_of(&config.data);
    let io = |source| DiskError::Io { path: path.clone(), source };
    let cut_short = path.join(RESTORING).exists();
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io(error).into()),
    };
    for entry in entries {
        let entry = entry.map_err(io)?.file_name().to_string_lossy().into_owned();
        let may_be_there = [START, RESTORING, "lost+found"].contains(&&*entry) || holdfast_datadir::is_leftover(&entry);
        if !(may_be_there || cut_short && ours(config).contains(&entry)) {
            return Err(RestoreError::NotEmpty { path: config.data.clone(), entry });
        }
    }
    Ok(())
}

/// The entries that an interrupted restore may leave.
fn ours(config: &Config) -> Vec<String> {
    let shards = config.shards().map(|shard| format!("shard-{}", shard.0));
    shards.into_iter().chain(["IDENTITY", "IDENTITY.new"].map(String::from)).collect()
}

/// Writes a backup into the data directories of one server of each shard. Each then starts as its shard's only voter.
///
/// # Errors
/// [`RestoreError`]. If anything was written, a directory contains RESTORING and no server starts from it.
pub fn restore(
    configs: &[Config],
    path: &Path,
    head: &Head,
    survey: Survey,
    plan: impl FnOnce(&mut Plan),
    list: Option<Lister<'_>>,
    progress: Progress<'_>,
) -> Result<Outcome, RestoreError> {
    let core = |source| RestoreError::Core { path: path.into(), source };
    let mut decided = Plan { created: head.created, now: crate::node::wall(), ..Plan::default() };
    for config in configs {
        if head.cluster != config.cluster_id() {
            let expected = config.cluster_id();
            return Err(RestoreError::Foreign { path: path.into(), found: head.cluster, expected });
        }
        check_directory(config)?;
        if decided.servers.insert(config.shards()[1], server_of(config)?).is_some() {
            return Err(core(core::RestoreError::Shards(survey.shards().map_err(core)?)));
        }
    }
    plan(&mut decided);
    let mut restoration = survey.plan(&decided).map_err(core)?;
    let opened = configs.iter().map(open_store).collect::<Result<Vec<_>, _>>()?;
    let mut targets = BTreeMap::new();
    for (config, _keeper) in &opened {
        let shard = config.shards()[1];
        targets.insert(shard, Target::begin(config, decided.servers[&shard].incarnation)?);
    }
    fill(&targets, path, &mut restoration, list, progress)?;
    let format = head.rows_format.max(crate::format::of_level(restoration.level()));
    targets.values_mut().try_for_each(|target| target.complete(&restoration, format))?;
    // Shard 1 comes last: the other servers wait for it, so none can serve before all directories are whole.
    targets.into_values().rev().try_for_each(Target::release)?;
    Ok(restoration.outcome().clone())
}

/// Encrypts the directory if that is due. Returns the configuration whose `data` is the store, and what holds it open.
fn open_store(config: &Config) -> Result<(Config, std::sync::Arc<holdfast_datadir::Keeper>), DiskError> {
    disk::refuse_volume(&config.data).map_err(|source| DiskError::Io { path: config.data.clone(), source })?;
    let keeper = encryption::keeper(config);
    keeper.unlock()?;
    Ok((Config { data: keeper.open(None)?, ..config.clone() }, keeper))
}

fn server_of(config: &Config) -> Result<core::Server, RestoreError> {
    let own = config.servers.iter().find(|server| server.id == config.id).ok_or(RestoreError::Address(config.id))?;
    let incarnation = disk::draw().map_err(|source| DiskError::Io { path: config.data.clone(), source })?;
    Ok(core::Server { id: config.server_id(), address: own.address.clone(), incarnation })
}

/// Writes the tables of the shards of volumes.
fn fill(
    targets: &BTreeMap<ShardId, Target<'_>>,
    path: &Path,
    restoration: &mut Restoration,
    mut list: Option<Lister<'_>>,
    progress: Progress<'_>,
) -> Result<(), RestoreError> {
    let core = |source| RestoreError::Core { path: path.into(), source };
    let (mut reader, _) = open(path)?;
    while let Some((shard, rows)) = next(path, &mut reader)? {
        if let Some(target) = targets.get(&shard) {
            let mut batch = Batch::new();
            rows.iter().try_for_each(|(key, value)| restoration.volumes_row(key, value, &mut batch)).map_err(core)?;
            target.commit(shard, batch)?;
        }
        progress(reader.totals().bytes);
    }
    for (shard, target) in targets {
        let list = list.as_mut().map(|list| &mut **list as Lister<'_>);
        restoration.finish_volumes(*shard, &*target.shards[1].table, list).map_err(core)?;
    }
    Ok(())
}

/// A data directory that is being restored.
struct Target<'a> {
    config: &'a Config,
    incarnation: u64,
    shards: [disk::Shard; 2],
}

impl<'a> Target<'a> {
    fn begin(config: &'a Config, incarnation: u64) -> Result<Self, DiskError> {
        begin(config).map_err(|source| DiskError::Io { path: config.data.clone(), source })?;
        let syncing = if config.test_skip_sync { Syncing::SkippedForTest } else { Syncing::Real };
        let [cluster, volumes] = config.shards().map(|shard| disk::open_shard(config, shard, syncing));
        Ok(Self { config, incarnation, shards: [cluster?, volumes?] })
    }

    fn path(&self, shard: ShardId, part: &str) -> PathBuf {
        self.config.data.join(format!("shard-{}", shard.0)).join(part)
    }

    fn commit(&self, shard: ShardId, batch: Batch) -> Result<(), DiskError> {
        let failed = |source| DiskError::Table { shard, path: self.path(shard, "table"), source };
        self.shards[shard.slot()].table.commit(batch).map_err(failed)
    }

    /// Writes shard 0 and makes both tables durable, then the logs that begin where the tables end, then IDENTITY.
    fn complete(&mut self, restoration: &Restoration, format: u32) -> Result<(), DiskError> {
        self.commit(ShardId::CLUSTER, restoration.cluster_rows())?;
        let birth = Birth { incarnation: self.incarnation, founders: vec![self.config.server_id()] };
        for shard in self.config.shards() {
            let persisted = self.shards[shard.slot()].table.persist();
            persisted.map_err(|source| DiskError::Table { shard, path: self.path(shard, "table"), source })?;
            let base = restoration.at[&shard];
            let hard_state = HardState { term: base.term, vote: ServerId(0), commit: base.index };
            let records = [LogRecord::Restart { base }, LogRecord::HardState(hard_state)];
            let log = &mut self.shards[shard.slot()].log;
            let written = log.begin(birth.clone()).and_then(|()| log.append(&records)).and_then(|()| log.sync());
            written.map_err(|source| DiskError::Log { shard, path: self.path(shard, "log"), source })?;
        }
        let identity = format!("{}{:016x}\n", disk::expected(self.config, format), self.incarnation);
        let data = &self.config.data;
        crate::format::write_identity(data, &identity).map_err(|source| DiskError::Io { path: data.clone(), source })
    }

    /// Lets a server start from the directory.
    fn release(self) -> Result<(), DiskError> {
        let data = &self.config.data;
        drop(self.shards);
        disk::make_private(data);
        let removed = std::fs::remove_file(data.join(RESTORING)).and_then(|()| File::open(data)?.sync_all());
        removed.map_err(|source| DiskError::Io { path: data.clone(), source })
    }
}

/// Writes RESTORING, then removes START and the remains of an interrupted restore.
fn begin(config: &Config) -> std::io::Result<()> {
    let data = &config.data;
    std::fs::create_dir_all(data)?;
    disk::make_private(data);
    File::create(data.join(RESTORING))?.sync_all()?;
    File::open(data)?.sync_all()?;
    for name in ours(config).into_iter().chain([START.into()]) {
        let path = data.join(name);
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    File::open(data)?.sync_all()
}

fn open(path: &Path) -> Result<(Reader<BufReader<File>>, Head), RestoreError> {
    let wrong = |source| RestoreError::Backup { path: path.into(), source };
    let file = File::open(path).map_err(|error| wrong(error.into()))?;
    Reader::open(BufReader::with_capacity(1 << 20, file)).map_err(wrong)
}

fn next(
    path: &Path,
    reader: &mut Reader<BufReader<File>>,
) -> Result<Option<(ShardId, Vec<crate::backup::Row>)>, RestoreError> {
    reader.next_rows().map_err(|source| RestoreError::Backup { path: path.into(), source })
}

#[cfg(test)]
mod tests;

//! Restores a backup into a server's data directory, for `holdfast admin metadata restore`. No metadata server of the
//! cluster may be running.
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
use crate::format::{NEWEST, OLDEST};
use crate::log_store::Birth;
use holdfast_journal::Syncing;
use holdfast_metadata_core::restore as core;
use holdfast_metadata_core::restore::Restoration;
pub use holdfast_metadata_core::restore::{Before, Lister, Outcome, Plan, Survey};
use holdfast_metadata_core::{HardState, LogRecord};
use holdfast_store::Batch;
use holdfast_types::{ClusterId, ServerId, ShardId};
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

const SHARDS: [ShardId; 2] = [ShardId::CLUSTER, ShardId::VOLUMES];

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
/// [`RestoreError::NotEmpty`], or an I/O error.
pub fn check_directory(config: &Config) -> Result<(), RestoreError> {
    let path = &config.data;
    let io = |source| DiskError::Io { path: path.clone(), source };
    let cut_short = path.join(RESTORING).exists();
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io(error).into()),
    };
    for entry in entries {
        let entry = entry.map_err(io)?.file_name().to_string_lossy().into_owned();
        let may_be_there = [START, RESTORING, "lost+found"].contains(&&*entry);
        if !(may_be_there || cut_short && OURS.contains(&&*entry)) {
            return Err(RestoreError::NotEmpty { path: path.clone(), entry });
        }
    }
    Ok(())
}

/// The entries that an interrupted restore may leave.
const OURS: [&str; 4] = ["shard-0", "shard-1", "IDENTITY", "IDENTITY.new"];

/// Writes a backup into a server's data directory. The server then starts as the only voter.
///
/// # Errors
/// [`RestoreError`]. If anything was written, the directory contains RESTORING and no server starts from it.
pub fn restore(
    config: &Config,
    path: &Path,
    head: &Head,
    survey: Survey,
    plan: impl FnOnce(&mut Plan),
    list: Option<Lister<'_>>,
    progress: Progress<'_>,
) -> Result<Outcome, RestoreError> {
    if head.cluster != config.cluster_id() {
        let expected = config.cluster_id();
        return Err(RestoreError::Foreign { path: path.into(), found: head.cluster, expected });
    }
    check_directory(config)?;
    let data = &config.data;
    let io = |source| DiskError::Io { path: data.clone(), source };
    let own = config.servers.iter().find(|server| server.id == config.id).ok_or(RestoreError::Address(config.id))?;
    let mut decided = Plan {
        server: config.server_id(),
        address: own.address.clone(),
        incarnation: disk::draw().map_err(io)?,
        created: head.created,
        now: crate::node::wall(),
        held: Default::default(),
        families: Default::default(),
        accept_unknown: false,
    };
    plan(&mut decided);
    let mut restoration = survey.plan(&decided).map_err(|source| RestoreError::Core { path: path.into(), source })?;
    begin(data).map_err(io)?;
    write(config, path, &mut restoration, list, decided.incarnation, progress)?;
    let format = head.rows_format.max(crate::format::of_level(restoration.level()));
    let identity = format!("{}{:016x}\n", disk::expected(config, format), decided.incarnation);
    crate::format::write_identity(data, &identity).map_err(io)?;
    disk::make_private(data);
    std::fs::remove_file(data.join(RESTORING)).map_err(io)?;
    File::open(data).and_then(|directory| directory.sync_all()).map_err(io)?;
    Ok(restoration.outcome().clone())
}

/// Writes RESTORING, then removes START and the remains of an interrupted restore.
fn begin(data: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(data)?;
    disk::make_private(data);
    File::create(data.join(RESTORING))?.sync_all()?;
    File::open(data)?.sync_all()?;
    for name in OURS.into_iter().chain([START]) {
        let path = data.join(name);
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    File::open(data)?.sync_all()
}

/// Writes the tables durably, then the logs that begin where the tables end.
fn write(
    config: &Config,
    path: &Path,
    restoration: &mut Restoration,
    list: Option<Lister<'_>>,
    incarnation: u64,
    progress: Progress<'_>,
) -> Result<(), RestoreError> {
    let syncing = if config.test_skip_sync { Syncing::SkippedForTest } else { Syncing::Real };
    let mut shards = Vec::new();
    for shard in SHARDS {
        shards.push(disk::open_shard(config, shard, syncing)?);
    }
    let table = |shard: ShardId, source| {
        let path = config.data.join(format!("shard-{}", shard.0)).join("table");
        RestoreError::Disk(DiskError::Table { shard, path, source })
    };
    let commit =
        |shard: ShardId, batch| shards[shard.0 as usize].table.commit(batch).map_err(|source| table(shard, source));
    let (mut reader, _) = open(path)?;
    while let Some((shard, rows)) = next(path, &mut reader)? {
        if shard == ShardId::VOLUMES {
            let mut batch = Batch::new();
            for (key, value) in &rows {
                let row = restoration.volumes_row(key, value, &mut batch);
                row.map_err(|source| RestoreError::Core { path: path.into(), source })?;
            }
            commit(shard, batch)?;
        }
        progress(reader.totals().bytes);
    }
    let finished = restoration.finish_volumes(&*shards[ShardId::VOLUMES.0 as usize].table, list);
    finished.map_err(|source| RestoreError::Core { path: path.into(), source })?;
    commit(ShardId::CLUSTER, restoration.cluster_rows())?;
    let birth = Birth { incarnation, founders: vec![ServerId(config.id)] };
    for ((shard, opened), base) in SHARDS.into_iter().zip(&mut shards).zip(restoration.at) {
        opened.table.persist().map_err(|source| table(shard, source))?;
        let hard_state = HardState { term: base.term, vote: ServerId(0), commit: base.index };
        let records = [LogRecord::Restart { base }, LogRecord::HardState(hard_state)];
        let log = &mut opened.log;
        let written = log.begin(birth.clone()).and_then(|()| log.append(&records)).and_then(|()| log.sync());
        written.map_err(|source| {
            let path = config.data.join(format!("shard-{}", shard.0)).join("log");
            DiskError::Log { shard, path, source }
        })?;
    }
    Ok(())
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

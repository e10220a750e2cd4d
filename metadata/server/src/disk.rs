//! The data directory: identity, logs and tables.
//!
//! ```text
//! data/START            `form` or `join`: permits the first start; written when the directory is prepared
//! data/RESTORING        a restore is running or was interrupted; the server refuses to start
//! data/IDENTITY         cluster, server, format and the logs' incarnation (`incarnation`); written at the first start
//! data/HISTORY          the progress of this server and its peers, and how it stopped (`history`)
//! data/LAUNCHES         how each server was last started (`launches`)
//! data/DIRECTORIES      how each server's directories are encrypted (`directories`)
//! data/shard-0/log/     journal of shard 0        data/shard-0/table/   its table
//! data/shard-N/log/     that of its other shard   data/shard-N/table/
//! ```
//!
//! ```text
//! START ──logs created, synced──▶ IDENTITY ──START removed──▶ every later start
//! ```
//! * A first start needs START, or an unexpired `first-start` in the configuration. So a wiped directory is not taken
//!   for a new one. Its votes and acknowledgements are lost, and only a server with a new id may replace it.
//! * Each log and each table's OWNER file repeat the incarnation from IDENTITY, so the server detects a missing or
//!   foreign log and a foreign table. The core detects a table that is behind the base of its log. A missing table is
//!   rebuilt from a complete log.
//! * In an encrypted directory, all of this is in the store below it (`encryption`).
//! * Nothing is written to a directory that is refused as empty, incomplete or another server's.

use crate::config::Config;
pub use crate::config::Start;
use crate::format::{self, NEWEST, OLDEST, write_identity};
use crate::held_shard::held_shard;
use crate::history::{self, HISTORY};
use crate::log_store::{Birth, LogError, LogStore, RecoveredLog};
use crate::medium::{self, Medium};
use holdfast_journal::{JournalConfig, JournalError, Syncing};
use holdfast_metadata_core::History;
use holdfast_store::{FjallConfig, FjallTable, KeyRange, StoreError, Table};
use holdfast_types::checksum::crc32;
use holdfast_types::fault::DiskFault;
use holdfast_types::size::MIB;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::history::Trust;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Name of the file that allows a first start.
pub const START: &str = "START";
/// Name of the file that marks a directory during a restore.
pub const RESTORING: &str = "RESTORING";
/// Name of the file that identifies a table's owner, in the table's directory. Release 0.1 ignores it.
const OWNER: &str = "OWNER";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// An I/O error.
    #[error("{path}: {source}")]
    Io {
        /// The affected path.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The directory is locked, or cannot be encrypted.
    #[error(transparent)]
    Encryption(#[from] holdfast_datadir::Error),
    /// The directory belongs to another server.
    #[error("{path} holds {found}, this server is {expected}; point `data` at this server's own directory")]
    Foreign {
        /// The data directory.
        path: PathBuf,
        /// The identity in the directory.
        found: String,
        /// This server's identity.
        expected: String,
    },
    /// The directory holds another shard than the configuration names.
    #[error(
        "{path} holds metadata shard {found}, and a server cannot change its shard; set `shard = {found}` in its configuration"
    )]
    OtherShard {
        /// The data directory.
        path: PathBuf,
        /// The shard in the directory.
        found: u32,
    },
    /// The directory has a pre-release format, for which there is no migration.
    #[error(
        "{path} has format {found}, which a build before the first release wrote; this release reads formats \
         {OLDEST} and later: copy the data out with the old build, then start with an empty `data` on every \
         server"
    )]
    OldFormat {
        /// The data directory.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// A newer release wrote the directory.
    #[error(
        "{path} has format {found}, which a newer release wrote; this release knows formats up to {NEWEST}: run the newer one"
    )]
    Format {
        /// The data directory.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
    /// The directory has no data, and a first start is not permitted.
    #[error(
        "{path} holds no data of metadata server {id}, and no {START}, which `holdfast init` creates for the \
         first start (`first-start` does not allow one either). Check that the disk is mounted and that `data` \
         names the right directory. If the data is lost, this server must not start again under its id; replace \
         it: holdfast admin metadata replace {id}"
    )]
    Lost {
        /// The data directory.
        path: PathBuf,
        /// This server's id.
        id: u64,
    },
    /// The configuration permits a first start, but the cluster knows that this server has run before.
    #[error(
        "{path} is empty, but this is not the first start of metadata server {id}: {reason}. If its disk is not \
         mounted, mount it. If the data is lost, replace the server: holdfast admin metadata replace {id}"
    )]
    NotNew {
        /// The data directory.
        path: PathBuf,
        /// The cluster's reason.
        reason: String,
        /// This server's id.
        id: u64,
    },
    /// A table belongs to another shard, server or cluster.
    #[error(
        "the table in {path} belongs to another shard, server or cluster. Put back this server's own table, or \
         replace the server: holdfast admin metadata replace {id}"
    )]
    ForeignTable {
        /// The table's directory.
        path: PathBuf,
        /// This server's id.
        id: u64,
    },
    /// Another process has the directory open.
    #[error(
        "{path} is in use by another Holdfast process: stop that one first, or point `data` at this server's own directory"
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// A log is missing or was replaced.
    #[error(
        "the log of shard {} in {path} is not the one that metadata server {id} began with: it was lost or \
         exchanged. The server has lost its votes and acknowledged entries, so it must not start again under its \
         id. Replace it: holdfast admin metadata replace {id}", .shard.0
    )]
    LogLost {
        shard: ShardId,
        /// The log's directory.
        path: PathBuf,
        /// This server's id.
        id: u64,
    },
    /// A first start is permitted, but a log already exists.
    #[error(
        "{path} holds a log but no IDENTITY, so the directory is incomplete. Restore IDENTITY, or replace this \
         server"
    )]
    Halfway {
        /// The data directory.
        path: PathBuf,
    },
    /// A restore was interrupted.
    #[error(
        "{path} holds a partly restored backup: the restore was interrupted. Restore again: holdfast admin \
         metadata restore FILE --config …/config.toml"
    )]
    HalfRestored {
        /// The data directory.
        path: PathBuf,
    },
    /// A log or table is corrupt.
    #[error(
        "the {what} of shard {} in {path} is damaged: {reason}. Metadata server {id} cannot run safely; the other \
         servers have all the data and keep serving. Replace it (the new server may use the same address, and \
         copies their data): holdfast admin metadata replace {id}", .shard.0
    )]
    Damaged {
        /// Log or table.
        what: &'static str,
        shard: ShardId,
        /// The directory of the log or table.
        path: PathBuf,
        /// What is wrong, with its causes.
        reason: String,
        /// This server's id.
        id: u64,
    },
    /// A log cannot be opened or written.
    #[error("log of shard {} in {path}: {source}", .shard.0)]
    Log {
        shard: ShardId,
        /// The affected directory.
        path: PathBuf,
        /// The cause.
        source: LogError,
    },
    /// A table cannot be opened or written.
    #[error("table of shard {} in {path}: {source}", .shard.0)]
    Table {
        shard: ShardId,
        /// The table's directory.
        path: PathBuf,
        /// The cause.
        source: StoreError,
    },
}

/// One shard's log and table, open.
pub struct Shard {
    pub log: LogStore<Medium>,
    /// The log's contents when it was opened.
    pub recovered: RecoveredLog,
    pub table: Arc<dyn Table>,
}

/// Opens a server's data directory. Returns its birth record and both shards, in order.
///
/// # Errors
/// [`DiskError`]
pub fn open(config: &Config) -> Result<(Birth, [Shard; 2]), DiskError> {
    let path = &config.data;
    let io = |source| DiskError::Io { path: path.clone(), source };
    if path.join(RESTORING).exists() {
        return Err(DiskError::HalfRestored { path: path.clone() });
    }
    let known = identity(config)?;
    let prepared = read_start(path).map_err(io)?.map(|start| (start, Trust::New));
    let start = prepared.or_else(|| Some((still_allowed(config)?, Trust::Empty)));
    if known.is_none() && start.is_none() {
        return Err(DiskError::Lost { path: path.clone(), id: config.id });
    }
    if known.is_none() {
        refuse_volume(path).map_err(io)?;
    }
    if let Some(incarnation) = known {
        let found = held_shard(path);
        if found != config.shards()[1] && shard_path(config, found).exists() {
            return Err(DiskError::OtherShard { path: path.clone(), found: found.0 });
        }
        for shard in config.shards() {
            check_parts(config, shard, incarnation)?;
        }
    }
    let syncing = if config.test_skip_sync { Syncing::SkippedForTest } else { Syncing::Real };
    let [cluster, volumes] = config.shards();
    let mut shards = [open_shard(config, cluster, syncing)?, open_shard(config, volumes, syncing)?];
    let birth = match (known, start) {
        (Some(incarnation), _) => same_incarnation(config, incarnation, &shards)?,
        (None, Some((start, trust))) => be_born(config, start, trust, &mut shards)?,
        (None, None) => unreachable!("refused above"),
    };
    for shard in config.shards() {
        claim_table(config, shard, birth.incarnation).map_err(io)?;
    }
    make_private(path);
    if let Some(warning) = holdfast_journal::volatile::in_memory_warning(path) {
        tracing::warn!("{warning}");
    }
    match std::fs::remove_file(path.join(START)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io(error)),
        _ => Ok((birth, shards)),
    }
}

/// Whether a plain directory has this server's data, or may get a first start. Writes nothing.
pub(crate) fn may_start(config: &Config) -> Result<bool, DiskError> {
    let io = |source| DiskError::Io { path: config.data.clone(), source };
    let is_new = read_start(&config.data).map_err(io)?.or_else(|| still_allowed(config)).is_some();
    let may_be_born = || is_new && refuse_volume(&config.data).is_ok();
    Ok(!config.data.join(RESTORING).exists() && (identity(config)?.is_some() || may_be_born()))
}

/// Refuses a new data directory that a Holdfast volume stores.
pub(crate) fn refuse_volume(data: &Path) -> std::io::Result<()> {
    holdfast_mounts::refusal_of_data(data).map_or(Ok(()), |reason| Err(std::io::Error::other(reason)))
}

fn shard_path(config: &Config, shard: ShardId) -> PathBuf {
    config.data.join(format!("shard-{}", shard.0))
}

fn owner(shard: ShardId, incarnation: u64) -> String {
    let text = format!("life {incarnation:016x} shard {}", shard.0);
    format!("{text} {:08x}\n", crc32(text.as_bytes()))
}

/// Whether an OWNER file's checksum is valid. A damaged file proves nothing about the table, and is rewritten.
fn is_intact(owner: &str) -> bool {
    owner.rsplit_once(' ').is_some_and(|(text, sum)| sum == format!("{:08x}\n", crc32(text.as_bytes())))
}

/// Refuses a missing log and a foreign table before opening them changes anything.
fn check_parts(config: &Config, shard: ShardId, incarnation: u64) -> Result<(), DiskError> {
    let log = shard_path(config, shard).join("log");
    let table = shard_path(config, shard).join("table");
    let missing = match std::fs::read_dir(&log) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    if missing {
        return Err(DiskError::LogLost { shard, path: log, id: config.id });
    }
    if std::fs::read_to_string(table.join(OWNER))
        .is_ok_and(|found| is_intact(&found) && found != owner(shard, incarnation))
    {
        return Err(DiskError::ForeignTable { path: table, id: config.id });
    }
    Ok(())
}

/// Writes a table's OWNER file. New tables, restored tables and tables of release 0.1 have none.
fn claim_table(config: &Config, shard: ShardId, incarnation: u64) -> std::io::Result<()> {
    let table = shard_path(config, shard).join("table");
    let text = owner(shard, incarnation);
    if std::fs::read(table.join(OWNER)).is_ok_and(|found| found == text.as_bytes()) {
        return Ok(());
    }
    holdfast_durable::replace(&table.join(OWNER), text.as_bytes())
}

/// Undoes a start under `first-start` that the cluster never admitted. Returns whether this was such a start.
pub(crate) fn undo_first_start(config: &Config) -> bool {
    let unused = |history: History| history.trust == Trust::Empty && history.own.run.number == 0;
    if !history::read(&config.data).is_ok_and(unused) {
        return false;
    }
    let files = ["IDENTITY", HISTORY].into_iter().try_for_each(|name| std::fs::remove_file(config.data.join(name)));
    let shards =
        || config.shards().into_iter().try_for_each(|shard| std::fs::remove_dir_all(shard_path(config, shard)));
    if let Err(error) = files.and_then(|()| shards()) {
        tracing::warn!(%error, "cannot remove the files that this start has created");
    }
    true
}

/// Makes the directory private if possible. That fails if another user owns it, which is no reason to refuse service.
pub(crate) fn make_private(data: &Path) {
    if let Err(error) = holdfast_journal::private::make_private(data) {
        tracing::warn!(%error, "other local users may be able to read the metadata; give the directory to the server's user");
    }
}

/// The kind of first start that the configuration permits, unless that permission has expired.
fn still_allowed(config: &Config) -> Option<Start> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?;
    config.first_start.as_ref().filter(|allowed| now.as_secs() < allowed.until).map(|allowed| allowed.how)
}

/// Checks that both logs have the incarnation that IDENTITY names.
fn same_incarnation(config: &Config, incarnation: u64, shards: &[Shard; 2]) -> Result<Birth, DiskError> {
    for (shard, opened) in config.shards().into_iter().zip(shards) {
        if opened.recovered.birth.as_ref().is_none_or(|birth| birth.incarnation != incarnation) {
            let path = config.data.join(format!("shard-{}", shard.0)).join("log");
            return Err(DiskError::LogLost { shard, path, id: config.id });
        }
    }
    Ok(shards[0].recovered.birth.clone().unwrap_or_default())
}

/// Performs the first start. It can be repeated after a crash before IDENTITY, because no message was sent yet.
fn be_born(config: &Config, start: Start, trust: Trust, shards: &mut [Shard; 2]) -> Result<Birth, DiskError> {
    let path = &config.data;
    let io = |source| DiskError::Io { path: path.clone(), source };
    let founders = match start {
        Start::Form if config.shards()[1] != ShardId::VOLUMES => vec![config.server_id()],
        Start::Form => config.servers.iter().map(|server| ServerId(server.id)).collect(),
        Start::Join => Vec::new(),
    };
    let birth = Birth { incarnation: draw().map_err(io)?, founders };
    for (shard, opened) in config.shards().into_iter().zip(shards) {
        let found = RecoveredLog { birth: None, ..opened.recovered.clone() };
        if found != RecoveredLog::default() || opened.table.range(KeyRange::all()).next().is_some() {
            return Err(DiskError::Halfway { path: path.clone() });
        }
        opened.log.begin(birth.clone()).map_err(|source| DiskError::Log { shard, path: path.clone(), source })?;
    }
    for shard in config.shards() {
        claim_table(config, shard, birth.incarnation).map_err(io)?;
    }
    history::write(path, &History { trust, ..History::default() }).map_err(io)?;
    write_identity(path, &format!("{}{:016x}\n", expected(config, OLDEST), birth.incarnation)).map_err(io)?;
    Ok(birth)
}

/// A random non-zero number.
pub(crate) fn draw() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

fn read_start(data: &Path) -> std::io::Result<Option<Start>> {
    match std::fs::read_to_string(data.join(START)) {
        Ok(text) if text.trim() == Start::Form.text().trim() => Ok(Some(Start::Form)),
        Ok(text) if text.trim() == Start::Join.text().trim() => Ok(Some(Start::Join)),
        Ok(_) => Err(std::io::Error::other(format!("{START} holds neither `form` nor `join`"))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Prepares a data directory for a first start.
///
/// # Errors
/// Any I/O error.
pub fn prepare(data: &Path, start: Start) -> std::io::Result<()> {
    std::fs::create_dir_all(data)?;
    let mut file = std::fs::File::create(data.join(START))?;
    file.write_all(start.text().as_bytes())?;
    file.sync_all()?;
    std::fs::File::open(data)?.sync_all()
}

pub(crate) fn open_shard(config: &Config, shard: ShardId, syncing: Syncing) -> Result<Shard, DiskError> {
    let base = shard_path(config, shard);
    let path = base.join("log");
    let disk = medium::open(&path, syncing).map_err(|source| match source.kind() {
        std::io::ErrorKind::ResourceBusy => DiskError::InUse { path: config.data.clone() },
        _ => DiskError::Io { path: path.clone(), source },
    })?;
    let id = config.cluster_id().0 ^ (u128::from(config.id) << 32) ^ u128::from(shard.0);
    let journal = JournalConfig { segment_bytes: 16 << 20, ..JournalConfig::new("raft", id) };
    let damaged = |what, path: &Path, error: &dyn std::error::Error| {
        let path = path.to_owned();
        let reason = with_causes(error);
        DiskError::Damaged { what, shard, path, reason, id: config.id }
    };
    let (log, recovered) = LogStore::open(disk, &journal).map_err(|source| match &source {
        LogError::Journal(JournalError::Damaged { .. } | JournalError::Replay { .. }) => damaged("log", &path, &source),
        LogError::Journal(JournalError::Foreign { .. }) => {
            DiskError::LogLost { shard, path: path.clone(), id: config.id }
        }
        LogError::Journal(_) => DiskError::Log { shard, path: path.clone(), source },
    })?;
    let path = base.join("table");
    // Most rows are in the volumes' table; the cluster's is small.
    let share = if shard == ShardId::CLUSTER { 1 } else { 7 };
    let cache_bytes = config.cache.0 * share / 8;
    // Scale the memtable with the cache, so that one setting limits the memory of both.
    let memtable_bytes = FjallConfig::default().memtable_bytes.min((config.cache.0 / 8).max(MIB));
    let fjall = FjallConfig { cache_bytes, memtable_bytes, ..FjallConfig::default() };
    let table = FjallTable::open(&path, fjall).map_err(|source| match &source {
        StoreError::Damaged(_) => damaged("table", &path, &source),
        StoreError::Full(_) | StoreError::Failed(_) | StoreError::InUse => DiskError::Table { shard, path, source },
    })?;
    Ok(Shard { log, recovered, table: Arc::new(table) })
}

/// The fault for which a shard halts.
pub(crate) fn fault_of(error: &(dyn std::error::Error + 'static)) -> DiskFault {
    DiskFault::caused_by(error, with_causes(error))
}

/// An error and all its causes, each once.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let said = next.to_string();
        if !text.ends_with(&said) {
            text = format!("{text}: {said}");
        }
        cause = next.source();
    }
    text
}

/// The expected text of IDENTITY in this format, up to the incarnation.
pub(crate) fn expected(config: &Config, format: u32) -> String {
    format!("format {format} cluster {} metadata {} life ", config.cluster, config.id)
}

/// The incarnation in IDENTITY, if the file exists.
fn identity(config: &Config) -> Result<Option<u64>, DiskError> {
    let path = &config.data;
    let io = |source| DiskError::Io { path: path.clone(), source };
    let found = match std::fs::read_to_string(path.join("IDENTITY")) {
        Ok(found) => found,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io(error)),
    };
    let format = format::split(&found).map_or(OLDEST, |(format, _)| format);
    if format > NEWEST {
        return Err(DiskError::Format { path: path.clone(), found: format });
    }
    if format < OLDEST {
        return Err(DiskError::OldFormat { path: path.clone(), found: format });
    }
    let expected = expected(config, format);
    let incarnation =
        found.strip_prefix(&expected).and_then(|incarnation| u64::from_str_radix(incarnation.trim(), 16).ok());
    incarnation.map(Some).ok_or_else(|| DiskError::Foreign {
        path: path.clone(),
        found: found.trim().to_owned(),
        expected: expected.trim_end_matches(" life ").to_owned(),
    })
}

#[cfg(test)]
pub(crate) mod tests;

//! Opens the stores of a node's disks. A disk that cannot be opened is left out, as long as another one can.

use crate::blank;
use crate::chunk_store::{Allotment, Ballast, DiskIdentity, IDENTITY_FILE, OpenError, StoreOptions};
use crate::config::{CAPACITY_MIN, Config, DiskConfig};
use crate::disk::Store;
use crate::error::Error;
use crate::medium;
use crate::metrics::Metrics;
use holdfast_datadir::Keeper;
use holdfast_journal::io_backend::{self, Chosen};
use holdfast_journal::volatile::in_memory_warning;
use holdfast_journal::{DirectoryDisk, Disk as _, IoBackend, Syncing};
use holdfast_store::{FjallConfig, FjallTable};
use holdfast_types::DiskId;
use holdfast_types::fault::DiskFault;
use holdfast_wire::health::MisplacedDisks;
use rustix::process::{Resource, getrlimit};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Directory of a disk's index, below the disk's own.
pub(crate) const INDEX: &str = "index";
/// The row cache gets one part in this many of the configured cache, and the index's block cache the rest.
const ROW_CACHE_PART: u64 = 4;

/// Opens all disks except the `refused` ones, whose reasons it logs. A `needed` disk must open.
pub(crate) fn open_disks(
    config: &Config,
    keeper: &Keeper,
    metrics: &Metrics,
    needed: &BTreeSet<DiskId>,
    refused: &BTreeMap<DiskId, String>,
) -> Result<Vec<(DiskId, Store)>, Error> {
    let mut stores = Vec::new();
    let mut failed = None;
    let backends: Vec<IoBackend> = config.disks.iter().map(choose_backend).collect::<Result<_, _>>()?;
    // Each disk scans its whole index, so they open in parallel.
    let results = std::thread::scope(|scope| -> Result<Vec<_>, Error> {
        let mut threads = Vec::new();
        for (disk, &backend) in config.disks.iter().zip(&backends) {
            let open = move || match refused.get(&disk.disk_id()) {
                Some(reason) => Err(DiskFault::other(reason.clone())),
                None => prepare(config, disk, keeper)
                    .and_then(|store| open_disk(config, disk, &store, backend).map_err(|error| error.to_fault())),
            };
            threads.push(std::thread::Builder::new().name(format!("open-{}", disk.id)).spawn_scoped(scope, open)?);
        }
        threads.into_iter().map(|thread| thread.join().map_err(|_| Error::Died)).collect()
    })?;
    keeper.look();
    for ((disk, backend), opened) in config.disks.iter().zip(backends).zip(results) {
        match opened {
            Ok(store) => {
                metrics.disk_uses(backend);
                stores.push((disk.disk_id(), store));
            }
            Err(DiskFault { reason, kind }) => {
                tracing::error!(disk = disk.id, path = %disk.path.display(), reason, "cannot open the disk");
                keeper.close(Some(disk.disk_id()));
                let error = Error::Disk { id: disk.id, path: disk.path.clone(), reason, kind };
                if needed.contains(&disk.disk_id()) {
                    return Err(error);
                }
                failed = Some(error);
            }
        }
    }
    match failed {
        Some(error) if stores.is_empty() => Err(error),
        _ => Ok(stores),
    }
}

/// The open disks that are where no new one would be allowed. Blocks on I/O.
pub(crate) fn misplaced(config: &Config, stores: &[(DiskId, Store)]) -> MisplacedDisks {
    let open = || config.disks.iter().filter(|disk| stores.iter().any(|(id, _)| *id == disk.disk_id()));
    MisplacedDisks {
        on_volumes: open()
            .filter_map(|disk| Some((disk.disk_id(), holdfast_mounts::volume_beneath(&disk.path)?)))
            .collect(),
        without_limits: open().filter(|disk| disk.lacks_limits).map(DiskConfig::disk_id).collect(),
    }
}

/// Selects the configured I/O backend and logs the result.
fn choose_backend(disk: &DiskConfig) -> Result<IoBackend, Error> {
    let Chosen { backend, refusal } =
        io_backend::choose(disk.io).map_err(|source| Error::Io { id: disk.id, source })?;
    let disk = disk.id;
    let name = backend.name();
    match refusal {
        None => tracing::info!(disk, io = name, "disk is read and written by {name}"),
        Some(reason) => tracing::info!(disk, io = name, %reason, "disk is read and written by {name}, not by io_uring"),
    }
    Ok(backend)
}

/// Half of the process's limit. Connections, journals and indexes need the rest.
fn descriptors_for_extents() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |limit| limit as usize / 2)
}

/// The disk's part of a file system of `total` bytes.
fn allotment(disk: &DiskConfig, total: u64) -> Result<Allotment, OpenError> {
    let left_free = disk.reserve.map_or(0, |reserve| reserve.bytes_of(total));
    let allotment = Allotment::on(total, disk.capacity.map(|size| size.0), left_free);
    let most = total.saturating_sub(CAPACITY_MIN.0);
    if allotment.left_free > most && is_new(disk) {
        return Err(OpenError::Reserve { mebibytes: total >> 20 });
    }
    // A disk with data must open, and keep a size. It then counts as full.
    Ok(Allotment { left_free: allotment.left_free.min(most), ..allotment })
}

fn is_new(disk: &DiskConfig) -> bool {
    matches!(disk.store().join(IDENTITY_FILE).try_exists(), Ok(false))
}

/// Unlocks or encrypts a disk's directory, and returns that of its store.
fn prepare(config: &Config, disk: &DiskConfig, keeper: &Keeper) -> Result<PathBuf, DiskFault> {
    let has_identity = disk.path.join(IDENTITY_FILE).exists();
    let is_encrypted = holdfast_datadir::is_encrypted(&disk.path);
    if !(has_identity || is_encrypted)
        && let Some(reason) = holdfast_mounts::refusal_of_data(&disk.path)
    {
        return Err(OpenError::Unfit(reason).to_fault());
    }
    // The store refuses what is damaged or another disk's, and that must stay as it is.
    if has_identity && !is_encrypted && DiskIdentity::of_directory(&disk.path) != Some(config.owner_of(disk)) {
        return Ok(disk.path.clone());
    }
    keeper.open(Some(disk.disk_id())).map_err(|error| DiskFault::caused_by(&error, error.to_string()))
}

fn open_disk(config: &Config, disk: &DiskConfig, path: &Path, backend: IoBackend) -> Result<Store, OpenError> {
    let syncing = if config.test_skip_sync { Syncing::SkippedForTest } else { Syncing::Real };
    if config.test_skip_sync {
        tracing::warn!("test-skip-sync is set: NOTHING IS DURABLE, a power cut loses data");
    }
    let directory = DirectoryDisk::open_with(path, syncing, backend)?;
    if let Some(warning) = in_memory_warning(&disk.path) {
        tracing::warn!(disk = disk.id, "{warning}");
    }
    let row_cache_bytes = config.cache.0 / ROW_CACHE_PART;
    let space = directory.space()?;
    let options = StoreOptions::for_part(space, allotment(disk, space.total)?);
    let options = StoreOptions { row_cache_bytes: row_cache_bytes as usize, ..options };
    let options = options.within_descriptors(descriptors_for_extents() / config.disks.len());
    // Even opening the index needs space.
    drop(Ballast::open(directory.clone(), options.ballast_bytes));
    let tables =
        FjallConfig { cache_bytes: config.cache.0 - row_cache_bytes, caches_rows: false, ..FjallConfig::default() };
    let table = Arc::new(FjallTable::open(&path.join(INDEX), tables)?);
    if let Err(error) = holdfast_journal::private::make_private(&disk.path) {
        tracing::warn!(%error, "other local users may be able to read this disk; give it to the node's user");
    }
    let owner = config.owner_of(disk);
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let options = options.made(since_1970).drawn(RandomState::new().hash_one(since_1970));
    let store = Store::open(medium::of(directory, disk.disk_id()), table, owner, options)?;
    blank::consume_consent(disk)?;
    Ok(store)
}

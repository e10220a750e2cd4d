//! An on-disk table backed by fjall 3, an LSM tree with its own journal.
//!
//! * **One keyspace per table.** A crash must leave a prefix of the commits. fjall guarantees that within one keyspace:
//!   from 3.1.14 on it syncs the journal before it flushes a memtable, and recovery skips the flushed batches and stops
//!   at the first incomplete one. Keyspaces are flushed independently, so one could keep commits that another lost with
//!   the journal's tail. fjall's documentation does not rule that out.
//! * A commit reaches the kernel before it returns, so a process crash loses nothing. It reaches the disk at
//!   [`Table::persist`]; a power loss may lose later commits.
//! * The data lives in a subdirectory `content-N`, and the file `CURRENT` names the active one. A replacement is built
//!   in its own directory, persisted, and activated by renaming a new `CURRENT` into place.
//! * Range scans go through a cache (`scan_cache`), so that they do not step over the same dead rows again. So do
//!   point reads, except those of a snapshot.
//! * [`FjallConfig`] bounds the caches, the memtables and the open files.
//!
//! fjall silently treats corruption in the unsealed part of its journal as a torn tail. The table then holds fewer
//! commits than were persisted. A caller that keeps a log will find its applied index before the start of the log, and
//! must refuse to continue. Other damage to a journal is an error (`journals`).

mod errors;
mod journals;

use crate::scan_cache::ScanCache;
use crate::table::{Batch, KeyRange, Pair, Pairs, Replacement, StoreError, Table, View};
use bytes::Bytes;
use errors::{damaged, failed, sync_failed};
use fjall::compaction::Leveled;
use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, UserKey};
use parking_lot::{Mutex, RwLock};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The file that names the active content directory.
const CURRENT: &str = "CURRENT";
/// A content directory's name is this prefix and a number.
const CONTENT_PREFIX: &str = "content-";
/// The only keyspace.
const KEYSPACE: &str = "table";
/// Shorter keys and values are copied out of their cached block, so that holding one does not pin 4 KiB.
const COPY_BELOW_BYTES: usize = 1024;

/// Maximum sealed memtables that wait for a flush. With one more, fjall would stall writers.
const SEALED_MAX: usize = 3;
/// The same limit for level-0 runs that wait for compaction.
const RUNS_MAX: usize = 29;
/// The size at which a small table's memtable is flushed. By eye: the rows of a few thousand new files.
const MEMTABLE_BYTES_LEAST: u64 = 2 << 20;
/// Target size of an SST file. It bounds the memory of a compaction, which retains the blocks that it reads until the
/// output file is finished (the output's index keys point into them). Fixed when a table is created.
const FILE_BYTES: u64 = 16 << 20;
/// Approximate size of a block in an SST file.
const BLOCK_BYTES: usize = 4 << 10;
/// How many blocks of the last flushed memtable each commit reads into the cache.
const READ_BACK: usize = 8;
/// Scans get one part in this many of the cache size, and point reads another. Of 64 MiB, that holds about 10,000 rows.
const SCAN_CACHE_PART: u64 = 16;
/// How often a stalled writer checks whether flushing and compaction have caught up.
const FLUSH_PAUSE: Duration = Duration::from_millis(2);

/// Resource limits of a [`FjallTable`].
#[derive(Clone, Copy, Debug)]
pub struct FjallConfig {
    /// Size of the block cache and the scan cache together, in bytes.
    pub cache_bytes: u64,
    /// Whether a part of that holds the results of point reads. Off for a caller that caches rows itself.
    pub caches_rows: bool,
    /// A memtable is flushed when it reaches this size, or earlier in a small table. Two or three exist at a time.
    pub memtable_bytes: u64,
    /// Maximum open files, at least 10.
    pub files_open_max: usize,
    /// Threads that flush and compact, at least 1.
    pub worker_threads: usize,
}

impl Default for FjallConfig {
    /// Small enough to run a whole cluster in one process. Chosen by eye.
    fn default() -> Self {
        Self {
            cache_bytes: 32 << 20,
            caches_rows: true,
            memtable_bytes: 8 << 20,
            files_open_max: 64,
            worker_threads: 1,
        }
    }
}

/// A table in a directory of its own.
pub struct FjallTable {
    shared: Arc<Shared>,
}

/// State shared by a table and its unfinished replacements.
struct Shared {
    path: PathBuf,
    config: FjallConfig,
    live: RwLock<Arc<Content>>,
    next_number: AtomicU64,
    /// Set if activating a replacement failed halfway. A restart could then find either content, so neither may
    /// acknowledge a commit.
    undecided: AtomicBool,
}

/// An open content directory. It stays open while the table, a snapshot or a range uses it.
struct Content {
    /// `None` only while dropping.
    open: Option<Open>,
    path: PathBuf,
    number: u64,
    /// Set while this content is not the active one. Dropping it then removes its files.
    retired: AtomicBool,
    /// The size at which the active memtable is flushed. The thread that starts the flush holds `flushing`.
    memtable_bytes: AtomicU64,
    memtable_bytes_max: u64,
    flushing: Mutex<()>,
    /// One key from each block of the last flushed memtable that has not been read back yet.
    flushed: Mutex<Vec<UserKey>>,
    scans: ScanCache,
}

struct Open {
    keyspace: Keyspace,
    database: Database,
}

impl FjallTable {
    /// Opens a table, or creates an empty one if none exists.
    ///
    /// # Errors
    /// [`StoreError`]. It is `InUse` if another process or another `FjallTable` has the table open.
    pub fn open(path: &Path, config: FjallConfig) -> Result<Self, StoreError> {
        fs::create_dir_all(path).map_err(failed)?;
        let numbers = content_numbers(path)?;
        let (content, new) = match read_current(path)? {
            Some(number) if numbers.contains(&number) => (Content::open(path, number, config, false)?, false),
            Some(number) => return Err(damaged(format!("{} lacks {CONTENT_PREFIX}{number}", path.display()))),
            None => (adopt(path, &numbers, config)?, true),
        };
        if new {
            write_current(path, content.number)?;
        }
        // We now hold the lock of the active content, so any other content is left over from a crash.
        for number in numbers.iter().filter(|number| **number != content.number) {
            fs::remove_dir_all(content_path(path, *number)).map_err(failed)?;
        }
        let next_number = AtomicU64::new(numbers.last().copied().unwrap_or(0).max(content.number) + 1);
        let live = RwLock::new(Arc::new(content));
        let undecided = AtomicBool::new(false);
        Ok(Self { shared: Arc::new(Shared { path: path.to_owned(), config, live, next_number, undecided }) })
    }

    /// Flushes the memtable and waits, so that tests read from disk.
    #[cfg(test)]
    pub(crate) fn flush_for_test(&self) -> Result<(), StoreError> {
        Ok(self.shared.live().parts().keyspace.rotate_memtable_and_wait()?)
    }
}

impl Shared {
    fn live(&self) -> Arc<Content> {
        Arc::clone(&self.live.read())
    }

    /// Returns the active content for writing.
    fn live_for_change(&self) -> Result<Arc<Content>, StoreError> {
        if self.undecided.load(Ordering::Acquire) {
            return Err(StoreError::Failed("switching to a replacement table failed".into()));
        }
        Ok(self.live())
    }
}

impl std::fmt::Debug for FjallTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FjallTable").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

/// Opens a directory without `CURRENT`. It must be new, or left by a crash during the first open. Anything else is
/// reported as damage, never treated as an empty table.
fn adopt(path: &Path, numbers: &[u64], config: FjallConfig) -> Result<Content, StoreError> {
    if numbers.iter().any(|number| *number != 1) {
        return Err(damaged(format!("{} has contents but no {CURRENT}", path.display())));
    }
    let content = Content::open(path, 1, config, false)?;
    if !content.parts().keyspace.is_empty()? {
        return Err(damaged(format!("{} has rows but no {CURRENT}", path.display())));
    }
    Ok(content)
}

/// The size at which to flush a memtable, given the size of the table's SST files.
///
/// A memtable takes nearly twice its size in memory, and fjall keeps a flushed one until the next is full. Large ones
/// pay off only in a large table, where each few flushes start a compaction that rewrites much.
fn memtable_limit(stored_bytes: u64, bytes_max: u64) -> u64 {
    stored_bytes.max(MEMTABLE_BYTES_LEAST).min(bytes_max)
}

impl Content {
    /// Opens or creates a content directory.
    fn open(path: &Path, number: u64, config: FjallConfig, retired: bool) -> Result<Self, StoreError> {
        let path = content_path(path, number);
        journals::check(&path)?;
        let scan_bytes = config.cache_bytes / SCAN_CACHE_PART;
        let row_bytes = if config.caches_rows { scan_bytes } else { 0 };
        let database = Database::builder(&path)
            .cache_size(config.cache_bytes - scan_bytes - row_bytes)
            .max_cached_files(Some(config.files_open_max.max(10)))
            .worker_threads(config.worker_threads.max(1))
            .open()?;
        // The memtable size is unlimited here because `make_room` enforces it.
        let merges = Arc::new(Leveled::default().with_table_target_size(FILE_BYTES));
        // Cache indexes and filters like data blocks, in block-sized partitions. Otherwise they stay pinned in memory
        // when compaction moves a file down a level without rewriting it, as it does with sequential keys. These
        // settings are fixed when a table is created.
        let cached = || PinningPolicy::all(false);
        let in_pieces = || PartitioningPolicy::all(true);
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(u64::MAX)
                .compaction_strategy(merges)
                .index_block_pinning_policy(cached())
                .filter_block_pinning_policy(cached())
                .index_block_partitioning_policy(in_pieces())
                .filter_block_partitioning_policy(in_pieces())
        };
        let keyspace = database.keyspace(KEYSPACE, options)?;
        let retired = AtomicBool::new(retired);
        let flushing = Mutex::new(());
        let flushed = Mutex::new(Vec::new());
        let memtable_bytes_max = config.memtable_bytes;
        let memtable_bytes = AtomicU64::new(memtable_limit(keyspace.disk_space(), memtable_bytes_max));
        let open = Some(Open { keyspace, database });
        let scans = ScanCache::new(scan_bytes as usize, row_bytes as usize);
        Ok(Self { open, path, number, retired, memtable_bytes, memtable_bytes_max, flushing, flushed, scans })
    }

    /// Bytes of commits that are not yet in an SST file.
    #[cfg(test)]
    fn in_memory(&self) -> u64 {
        self.parts().database.write_buffer_size()
    }

    fn parts(&self) -> &Open {
        self.open.as_ref().expect("open until dropped")
    }

    /// A snapshot that reads the tree directly.
    fn snapshot(self: &Arc<Self>) -> FjallSnapshot {
        FjallSnapshot { snapshot: self.parts().database.snapshot(), content: Arc::clone(self) }
    }

    fn commit(&self, batch: &Batch) -> Result<(), StoreError> {
        self.make_room()?;
        let Open { keyspace, database } = self.parts();
        let mut write = database.batch();
        for (key, value) in batch.iter() {
            match value {
                Some(value) => write.insert(keyspace, key.clone(), value.clone()),
                None => write.remove(keyspace, key.clone()),
            }
        }
        self.scans.commit(batch, || Ok(write.commit()?))?;
        self.read_back();
        Ok(())
    }

    /// Reads a few blocks of the last flushed memtable into the cache. Recent rows are likely to be read soon. It also
    /// brings the cache to its full size within minutes, rather than over months as the table grows.
    fn read_back(&self) {
        let keyspace = &self.parts().keyspace;
        let mut flushed = self.flushed.lock();
        if flushed.is_empty() || keyspace.tree.sealed_memtable_count() > 0 {
            return;
        }
        let rest = flushed.len().saturating_sub(READ_BACK);
        for key in flushed.drain(rest..) {
            // A real read of this key will report the error.
            let _ = keyspace.get(&key);
        }
    }

    /// Starts to flush a full memtable, and waits while too many flushes or compactions are pending.
    ///
    /// This replaces fjall 3.1's own flush trigger. While the memtable is over its limit, that trigger adds a request
    /// on every commit to a queue that the worker thread both fills and drains. After a thousand commits during a busy
    /// period, the worker deadlocks on its own queue (fjall-rs/fjall#323). We request one flush per memtable instead.
    /// fjall would also stall writers forever after a worker failure, so we check for that while we wait.
    fn make_room(&self) -> Result<(), StoreError> {
        let Open { keyspace, database } = self.parts();
        let is_full = || keyspace.tree.active_memtable().size() > self.memtable_bytes.load(Ordering::Relaxed);
        if !is_full() {
            return Ok(());
        }
        let _guard = self.flushing.lock();
        if !is_full() {
            return Ok(());
        }
        while keyspace.tree.sealed_memtable_count() >= SEALED_MAX || keyspace.tree.l0_run_count() >= RUNS_MAX {
            // Returns an error if the worker thread has failed.
            database.persist(PersistMode::Buffer)?;
            std::thread::sleep(FLUSH_PAUSE);
        }
        if !self.retired.load(Ordering::Acquire) {
            *self.flushed.lock() = self.a_key_of_each_block();
        }
        keyspace.rotate_memtable()?;
        self.memtable_bytes.store(memtable_limit(keyspace.disk_space(), self.memtable_bytes_max), Ordering::Relaxed);
        Ok(())
    }

    /// Returns one key for each block that the active memtable will occupy in its SST file.
    fn a_key_of_each_block(&self) -> Vec<UserKey> {
        let mut keys = Vec::new();
        let mut bytes = BLOCK_BYTES;
        for row in self.parts().keyspace.tree.active_memtable().iter() {
            if bytes >= BLOCK_BYTES {
                bytes = 0;
                keys.push(UserKey::from(&*row.key.user_key));
            }
            bytes += row.key.user_key.len() + row.value.len();
        }
        keys
    }
}

impl Drop for Content {
    fn drop(&mut self) {
        // Dropping the database stops fjall's threads. Only then may the files be removed.
        if let Some(Open { keyspace, database }) = self.open.take() {
            drop(keyspace);
            drop(database);
        }
        if *self.retired.get_mut() {
            // If this fails, the next open removes the directory.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

impl View for FjallTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        // Read through a snapshot: fjall exposes a batch key by key while applying it, but commits must be atomic.
        let content = self.shared.live();
        content.scans.get(key, || content.snapshot().get(key))
    }

    fn range(&self, range: KeyRange) -> Pairs {
        self.snapshot().range(range)
    }
}

impl Table for FjallTable {
    fn commit(&self, batch: Batch) -> Result<(), StoreError> {
        self.shared.live_for_change()?.commit(&batch)
    }

    fn snapshot(&self) -> Arc<dyn View> {
        let content = self.shared.live();
        content.scans.snapshot(|| Arc::new(content.snapshot()))
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.shared.live_for_change()?.parts().database.persist(PersistMode::SyncAll).map_err(sync_failed)
    }

    fn replace(&self) -> Result<Box<dyn Replacement>, StoreError> {
        let shared = Arc::clone(&self.shared);
        let number = shared.next_number.fetch_add(1, Ordering::Relaxed);
        let content = Content::open(&shared.path, number, shared.config, true)?;
        Ok(Box::new(FjallReplacement { shared, content }))
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        Ok(self.shared.live().parts().database.disk_space()?)
    }
}

struct FjallSnapshot {
    // Declared before `content`, so that it is dropped first.
    snapshot: fjall::Snapshot,
    content: Arc<Content>,
}

impl View for FjallSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.snapshot.get(&self.content.parts().keyspace, key)?.map(detach))
    }

    fn range(&self, range: KeyRange) -> Pairs {
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        let run = self.snapshot.range(&self.content.parts().keyspace, range.into_bounds());
        Box::new(RangeIter { run, _content: Arc::clone(&self.content) })
    }
}

/// A range iterator that keeps its content open.
struct RangeIter {
    run: fjall::Iter,
    _content: Arc<Content>,
}

fn pair(guard: fjall::Guard) -> Result<Pair, StoreError> {
    let (key, value) = guard.into_inner()?;
    Ok((detach(key), detach(value)))
}

impl Iterator for RangeIter {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.run.next().map(pair)
    }
}

impl DoubleEndedIterator for RangeIter {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.run.next_back().map(pair)
    }
}

fn detach(slice: fjall::Slice) -> Bytes {
    if slice.len() < COPY_BELOW_BYTES { Bytes::copy_from_slice(&slice) } else { slice.into() }
}

/// An unfinished replacement. Its content stays retired until activation, so dropping it removes the files.
struct FjallReplacement {
    shared: Arc<Shared>,
    content: Content,
}

impl Replacement for FjallReplacement {
    fn commit(&mut self, batch: Batch) -> Result<(), StoreError> {
        self.content.commit(&batch)
    }

    fn finish(self: Box<Self>) -> Result<(), StoreError> {
        let Self { shared, mut content } = *self;
        content.parts().database.persist(PersistMode::SyncAll)?;
        let mut live = shared.live.write();
        // From here on, keep both contents until it is certain which one is active.
        *content.retired.get_mut() = false;
        write_current(&shared.path, content.number).inspect_err(|_| shared.undecided.store(true, Ordering::Release))?;
        let old = std::mem::replace(&mut *live, Arc::new(content));
        old.retired.store(true, Ordering::Relaxed);
        Ok(())
    }
}

fn content_path(path: &Path, number: u64) -> PathBuf {
    path.join(format!("{CONTENT_PREFIX}{number}"))
}

/// Returns the numbers of all content directories, sorted.
fn content_numbers(path: &Path) -> Result<Vec<u64>, StoreError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if let Some(number) = name.to_str().and_then(|name| name.strip_prefix(CONTENT_PREFIX)?.parse().ok()) {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn read_current(path: &Path) -> Result<Option<u64>, StoreError> {
    match fs::read_to_string(path.join(CURRENT)) {
        Ok(text) => match text.strip_suffix('\n').and_then(|text| text.parse().ok()) {
            Some(number) => Ok(Some(number)),
            None => Err(damaged(format!("{} has invalid content {text:?}", path.join(CURRENT).display()))),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

/// Durably activates a content directory.
fn write_current(path: &Path, number: u64) -> Result<(), StoreError> {
    holdfast_durable::replace(&path.join(CURRENT), format!("{number}\n").as_bytes()).map_err(failed)
}

#[cfg(test)]
mod tests;

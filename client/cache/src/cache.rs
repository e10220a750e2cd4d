//! A mount's handle on the cache.
//!
//! Invariants:
//! * No method touches the disk. A fixed number of threads do, behind bounded queues, and what does not fit is dropped.
//! * Dropping the handle waits for no thread.

use crate::counters::{Counters, Counts};
use crate::entries::Entries;
use crate::key::Key;
use crate::patience::{DEADLINE, Patience};
use crate::writer::{Job, Shared, Writer};
use holdfast_client_core::CacheUse;
use holdfast_client_core::disk_cache::{Cached, Fill, NOTE_HIT_EVERY};
use holdfast_telemetry::metrics::Registry;
use holdfast_types::size::MIB;
use holdfast_types::{ChunkKey, ClusterId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::sync::oneshot;

/// The threads that look entries up. With requests of 1 MiB, they keep an NVMe disk busy.
const READERS: usize = 4;
/// The most lookups that wait for them: more than the requests of a prefetch of small files.
const LOOKUPS_MAX: usize = 1024;
/// The most jobs and bytes that wait for the writer. They bridge an eviction, or a tenth of a second of a fast network.
const JOBS_MAX: usize = 8192;
const QUEUED_BYTES_MAX: u64 = 128 * MIB;
/// How long an unmount waits for the fills in the queue, and how often it looks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL: Duration = Duration::from_millis(5);

/// The mount options of a disk cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// An absolute path.
    pub directory: PathBuf,
    /// The limit of all entries together, whichever mount has written them.
    pub size_bytes: u64,
}

/// What a mount reports about its cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub directory: String,
    /// Its limit.
    pub size_bytes: u64,
    /// The space that it took at the mount's last look.
    pub used_bytes: u64,
    /// Bytes that wait to be added.
    pub queued_bytes: u64,
    /// Why it does not work just now.
    pub problem: Option<String>,
    /// Since the mount's worker started.
    pub total: Counts,
}

/// The result of a lookup.
#[derive(Debug)]
pub struct Found {
    /// The bytes, not yet verified.
    pub cached: Cached,
    /// If they answer the read, call [`DiskCache::note_hits`].
    pub wants_note: bool,
}

struct Lookup {
    cache: CacheUse,
    range: (ChunkKey, u32, u32),
    asked: Instant,
    answer: oneshot::Sender<Option<Found>>,
}

/// A host's disk cache, as one mount uses it.
pub struct DiskCache {
    shared: Arc<Shared>,
    lookups: SyncSender<Lookup>,
    jobs: SyncSender<Job>,
    patience: Arc<Mutex<Patience>>,
    /// Each [`FillProtection`] has a clone.
    protections: Arc<()>,
}

/// While it exists, the mount's fills count as hit, which protects them from eviction.
#[derive(Debug)]
pub struct FillProtection {
    _count: Arc<()>,
}

impl fmt::Debug for DiskCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskCache").field(&self.shared.path).finish()
    }
}

impl DiskCache {
    /// Starts the threads, and registers the metrics. The directory is opened in the background.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start(settings: Settings, cluster: ClusterId, registry: &mut Registry) -> io::Result<Self> {
        Self::with_key(settings, cluster, None, registry)
    }

    pub(crate) fn with_key(
        settings: Settings,
        cluster: ClusterId,
        key: Option<Key>,
        registry: &mut Registry,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            path: settings.directory,
            size_bytes: settings.size_bytes,
            entries: Entries::new(cluster, key),
            counters: Counters::register(registry),
            queued_bytes: 0.into(),
            directory: Mutex::default(),
            problem: Mutex::default(),
        });
        let (jobs, queue) = sync_channel(JOBS_MAX);
        let writer = Writer::new(shared.clone());
        std::thread::Builder::new().name("cache-write".into()).spawn(move || writer.run(&queue))?;
        let (lookups, queue) = sync_channel(LOOKUPS_MAX);
        let queue = Arc::new(Mutex::new(queue));
        for _ in 0..READERS {
            let (shared, queue) = (shared.clone(), queue.clone());
            std::thread::Builder::new().name("cache-read".into()).spawn(move || serve_lookups(&shared, &queue))?;
        }
        let (patience, protections) = Default::default();
        Ok(Self { shared, lookups, jobs, patience, protections })
    }

    /// Loads the blocks of a chunk's range, given as chunk, offset and length. `None` if any is missing, or the disk does
    /// not answer within a short deadline.
    pub async fn look_up(&self, cache: CacheUse, range: (ChunkKey, u32, u32)) -> Option<Found> {
        let asked = Instant::now();
        let (answer, mut answered) = oneshot::channel();
        let may_wait = self.patience.lock().may_wait(asked);
        if may_wait && self.lookups.try_send(Lookup { cache, range, asked, answer }).is_ok() {
            if let Ok(found) = tokio::time::timeout(DEADLINE, &mut answered).await {
                return found.ok().flatten();
            }
            self.patience.lock().on_overdue(Instant::now());
            let patience = self.patience.clone();
            tokio::spawn(async move {
                drop(answered.await);
                patience.lock().on_ended(Instant::now());
            });
        }
        self.shared.counters.late.inc();
        None
    }

    /// Counts a read that the cache has answered.
    pub fn count_hit(&self, bytes: u64) {
        self.shared.counters.hits.inc();
        self.shared.counters.hit_bytes.inc_by(bytes);
    }

    /// Counts a read whose bytes a storage node has sent.
    pub fn count_miss(&self, bytes: u64) {
        self.shared.counters.misses.inc();
        self.shared.counters.miss_bytes.inc_by(bytes);
    }

    /// Counts a read whose cached bytes have failed their checksums.
    pub fn count_damage(&self) {
        self.shared.counters.damaged.inc();
    }

    /// Protects entries that were used from eviction.
    pub fn note_hits(&self, hits: Vec<(CacheUse, ChunkKey)>) {
        // If the queue is full, the next hit tries again.
        self.queue(Job::NoteHits(hits));
    }

    /// Adds blocks in the background, unless too many are waiting.
    pub fn fill(&self, cache: CacheUse, fill: Fill) {
        let bytes = fill.bytes.len() as u64;
        let is_protected = Arc::strong_count(&self.protections) > 1;
        if !self.queue(Job::Store { cache, fill, is_protected }) {
            self.shared.counters.skipped_bytes.inc_by(bytes);
        }
    }

    /// Returns false if the job was dropped.
    fn queue(&self, job: Job) -> bool {
        let bytes = job.bytes();
        let queued = self.shared.queued_bytes.fetch_add(bytes, Ordering::SeqCst) + bytes;
        let is_queued = queued <= QUEUED_BYTES_MAX && self.jobs.try_send(job).is_ok();
        if !is_queued {
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::SeqCst);
        }
        is_queued
    }

    /// Protects the fills from now on, for a user who has asked for them.
    pub fn protect_fills(&self) -> FillProtection {
        FillProtection { _count: self.protections.clone() }
    }

    /// Waits until the queued fills are written, for two seconds at most.
    pub async fn drain(&self) {
        let begun = Instant::now();
        while self.shared.queued_bytes.load(Ordering::SeqCst) > 0 && begun.elapsed() < DRAIN_TIMEOUT {
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }

    /// The state now.
    pub fn status(&self) -> Status {
        let Shared { path, size_bytes, counters, queued_bytes, problem, .. } = &*self.shared;
        // First, so that the rest covers every fill that has left the queue.
        let queued_bytes = queued_bytes.load(Ordering::SeqCst);
        let is_slow = !self.patience.lock().may_wait(Instant::now());
        let problem = problem.lock().clone();
        Status {
            directory: path.to_string_lossy().into_owned(),
            size_bytes: *size_bytes,
            used_bytes: counters.used_bytes.get().cast_unsigned(),
            queued_bytes,
            problem: problem.or_else(|| is_slow.then(|| "its disk is too slow".into())),
            total: counters.counts(),
        }
    }
}

fn serve_lookups(shared: &Shared, queue: &Mutex<Receiver<Lookup>>) {
    loop {
        let Ok(Lookup { cache, range, asked, answer }) = queue.lock().recv() else { return };
        let directory = shared.directory.lock().clone().filter(|_| asked.elapsed() < DEADLINE);
        let loaded = directory.and_then(|directory| shared.entries.load(&directory, cache, range));
        let found =
            loaded.map(|(cached, usage)| Found { cached, wants_note: !usage.was_hit || usage.idle >= NOTE_HIT_EVERY });
        // The runtime may be gone.
        let _ = answer.send(found);
    }
}

//! The thread that makes a mount's changes to the cache: it opens the directory, stores fills, notes hits and evicts.
//!
//! It may block for ever on its disk or on another mount's lock. No read waits for it.

use crate::counters::Counters;
use crate::directory::{Directory, NAME_BYTES};
use crate::entries::{Entries, Writing};
use crate::ledger::Ledger;
use crate::space::make_room;
use holdfast_client_core::disk_cache::{Fill, HEADER_BYTES};
use holdfast_client_core::{CacheUse, Caching};
use holdfast_types::ChunkKey;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::size::MIB;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How often the limits are checked without a fill. Other programs may have filled the disk.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// A problem is logged at most this often.
const WARN_EVERY: Duration = Duration::from_mins(5);

/// A longer queue shows that the disk is slower than the network. `holdfast cache warm` keeps it shorter.
const DIRECT_QUEUED_BYTES_MAX: u64 = 32 * MIB;

/// What the threads of one mount share. No lock is held during I/O.
pub(crate) struct Shared {
    pub path: PathBuf,
    pub size_bytes: u64,
    pub entries: Entries,
    pub counters: Counters,
    /// The bytes of the jobs that the writer has not finished.
    pub queued_bytes: AtomicU64,
    /// `None` while it cannot be opened.
    pub directory: Mutex<Option<Arc<Directory>>>,
    /// Why the writer's last attempt failed.
    pub problem: Mutex<Option<String>>,
}

pub(crate) enum Job {
    Store { cache: CacheUse, fill: Fill, is_protected: bool },
    NoteHits(Vec<(CacheUse, ChunkKey)>),
}

impl Job {
    /// The memory that it holds while it waits.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Store { fill, .. } => fill.bytes.len() as u64,
            Self::NoteHits(hits) => size_of_val(hits.as_slice()) as u64,
        }
    }
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    /// The entries without the current key are gone from the open directory.
    is_purged: bool,
    warned: Option<Instant>,
}

impl Writer {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, is_purged: false, warned: None }
    }

    /// Runs until the mount drops its handle.
    pub fn run(mut self, jobs: &Receiver<Job>) {
        let mut check_at = Instant::now();
        loop {
            if check_at <= Instant::now() {
                // A check proves less than a fill, so it ends only the problem of a directory that did not open.
                let was_closed = self.shared.directory.lock().is_none();
                let checked = self.check();
                if was_closed || checked.is_err() {
                    self.report(checked.err());
                }
                check_at = Instant::now() + CHECK_EVERY;
            }
            match jobs.recv_timeout(check_at.saturating_duration_since(Instant::now())) {
                Ok(job) => self.carry_out(job),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn check(&mut self) -> io::Result<()> {
        self.shared.entries.release_idle_buffers();
        // A deleted directory comes back with the next fill, so that `rm -r` can finish.
        let known = self.shared.directory.lock().clone();
        let directory = match known {
            Some(directory) if directory.is_deleted() => return Ok(()),
            Some(directory) => directory,
            None => self.directory()?,
        };
        self.make_room(&mut Ledger::lock(&directory)?, 0).map(drop)
    }

    fn carry_out(&mut self, job: Job) {
        let bytes = job.bytes();
        match job {
            Job::Store { cache, fill, is_protected } => {
                let stored = self.store(cache, &fill);
                if is_protected {
                    self.note_hit(cache, fill.chunk);
                }
                let counters = &self.shared.counters;
                match stored {
                    Ok(is_written) => counters.written_bytes.inc_by(if is_written { bytes } else { 0 }),
                    Err(_) => counters.skipped_bytes.inc_by(bytes),
                };
                self.report(stored.err());
            }
            Job::NoteHits(hits) => hits.into_iter().for_each(|(cache, chunk)| self.note_hit(cache, chunk)),
        }
        self.shared.queued_bytes.fetch_sub(bytes, Ordering::SeqCst);
    }

    fn note_hit(&self, cache: CacheUse, chunk: ChunkKey) {
        let directory = self.shared.directory.lock().clone();
        if let Some(directory) = directory {
            self.shared.entries.note_hit(&directory, cache, chunk);
        }
    }

    fn store(&mut self, cache: CacheUse, fill: &Fill) -> io::Result<bool> {
        let directory = self.directory()?;
        let mut ledger = Ledger::lock(&directory)?;
        if cache.caching == Caching::Encrypted && !self.is_purged {
            self.shared.entries.remove_outdated(&mut ledger)?;
            self.is_purged = true;
        }
        // The two further blocks are for a new directory, or for the file system's own records.
        let wanted =
            (fill.bytes.len() as u64).next_multiple_of(BLOCK_BYTES) + HEADER_BYTES + NAME_BYTES + 2 * BLOCK_BYTES;
        if !self.make_room(&mut ledger, wanted)? {
            return Err(io::Error::other("less than a tenth of its disk is free"));
        }
        let keeps_up = self.shared.queued_bytes.load(Ordering::Relaxed) <= DIRECT_QUEUED_BYTES_MAX;
        self.shared.entries.store(&mut ledger, cache, fill, if keeps_up { Writing::Direct } else { Writing::Buffered })
    }

    fn make_room(&self, ledger: &mut Ledger<'_>, wanted: u64) -> io::Result<bool> {
        let room = make_room(ledger, wanted, self.shared.size_bytes)?;
        self.shared.counters.evicted_bytes.inc_by(room.evicted_bytes);
        self.shared.counters.used_bytes.set(ledger.total().cast_signed());
        Ok(room.is_enough)
    }

    /// The open directory. One that was deleted is made and checked again.
    fn directory(&mut self) -> io::Result<Arc<Directory>> {
        let known = self.shared.directory.lock().clone();
        if let Some(directory) = known.filter(|directory| !directory.is_deleted()) {
            return Ok(directory);
        }
        let directory = Arc::new(Directory::open(&self.shared.path).map_err(io::Error::other)?);
        let deleted = self.shared.directory.lock().replace(directory.clone());
        // Closing it may touch the disk, so that happens after the lock is released.
        drop(deleted);
        self.is_purged = false;
        Ok(directory)
    }

    fn report(&mut self, error: Option<io::Error>) {
        if let Some(error) = error.as_ref().filter(|_| self.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY)) {
            self.warned = Some(Instant::now());
            tracing::warn!(directory = ?self.shared.path, %error, "cannot add to the disk cache; reads go to the cluster");
        }
        *self.shared.problem.lock() = error.map(|error| error.to_string());
    }
}

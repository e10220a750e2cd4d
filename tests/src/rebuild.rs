//! Measures how much storage nodes copy when one is lost or returns, compared with what was missing, and the effect on
//! a foreground load.
//!
//! * All groups hold equally many bytes of the files, so a node's data follows from the number of its groups.
//! * Overwrites visit every block once before any block twice, so the bytes written equal the bytes that differ.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::prng::Prng;

use crate::Cluster;
use crate::load::{BLOCK_BYTES, block, describe};
use crate::metrics;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Blocks per call when all blocks are written or read: 1 MiB.
const RUN_BLOCKS: u64 = 256;
/// The stride between overwritten blocks. It is prime, so that every block is visited.
const STEP: u64 = 2_654_435_761;
/// The timeout for the cluster to come to rest after a node returns.
const REST_LIMIT: Duration = Duration::from_secs(600);
/// The tags of a block's initial content and of its overwritten content.
const FILLED: &str = "filled";
const OVERWRITTEN: &str = "overwritten";

/// Files on a mount that are spread evenly over all groups.
#[derive(Debug)]
pub struct EvenFiles {
    folder: PathBuf,
    groups: u64,
    files: u64,
    /// Blocks at the beginning of each chunk; a hole follows if they do not fill it.
    blocks: u64,
    /// The numbers of overwrites started and of overwrites made durable.
    begun: AtomicU64,
    written: AtomicU64,
}

fn seen(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::SeqCst)
}

impl EvenFiles {
    /// Plans files with one chunk per group and the given bytes (whole blocks) per chunk. [`EvenFiles::fill`] writes
    /// them.
    ///
    /// # Errors
    /// When their folder cannot be made.
    pub fn new(mount: &Path, groups: u64, files: u64, chunk_bytes: u64) -> Result<Self> {
        assert!(chunk_bytes.is_multiple_of(BLOCK) && (BLOCK..=CHUNK_BYTES).contains(&chunk_bytes));
        assert!(groups > 0 && files > 0, "the files would be empty");
        let folder = mount.join("even");
        std::fs::create_dir(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
        let (begun, written) = (AtomicU64::new(0), AtomicU64::new(0));
        Ok(Self { folder, groups, files, blocks: chunk_bytes / BLOCK, begun, written })
    }

    pub fn group_bytes(&self) -> u64 {
        self.files * self.blocks * BLOCK
    }

    fn total(&self) -> u64 {
        self.files * self.groups * self.blocks
    }

    /// The file and the offset of a block.
    fn place(&self, number: u64) -> (usize, u64) {
        let (chunk, block) = (number / self.blocks, number % self.blocks);
        ((chunk / self.groups) as usize, chunk % self.groups * CHUNK_BYTES + block * BLOCK)
    }

    /// The block that an overwrite targets.
    fn met_by(&self, writing: u64) -> u64 {
        writing % self.total() * STEP % self.total()
    }

    /// Runs of adjacent blocks in a file.
    fn runs(&self, file: u64) -> impl Iterator<Item = Range<u64>> {
        let blocks = self.blocks;
        (file * self.groups..(file + 1) * self.groups).flat_map(move |chunk| {
            let end = (chunk + 1) * blocks;
            let firsts = (chunk * blocks..end).step_by(RUN_BLOCKS as usize);
            firsts.map(move |first| first..end.min(first + RUN_BLOCKS))
        })
    }

    /// Writes one of the files, durably.
    ///
    /// # Errors
    /// When that fails.
    pub fn fill(&self, file: u64) -> Result<()> {
        let to = File::create_new(self.folder.join(file.to_string()))?;
        for run in self.runs(file) {
            let at = self.place(run.start).1;
            let blocks: Vec<Vec<u8>> = run.map(|number| block(FILLED, number)).collect();
            to.write_all_at(&blocks.concat(), at)?;
        }
        to.sync_all()?;
        Ok(File::open(&self.folder)?.sync_all()?)
    }

    /// Verifies all files through a mount of the same volume. No writer may be active.
    ///
    /// # Errors
    /// When a block differs from its last write.
    pub fn check(&self, mount: &Path) -> Result<()> {
        let written = seen(&self.written);
        // The last `total()` overwrites have each hit a different block, and have replaced all earlier ones.
        let last = written.saturating_sub(self.total())..written;
        let overwritten: BTreeMap<u64, u64> = last.map(|writing| (self.met_by(writing), writing)).collect();
        for file in 0..self.files {
            let from = File::open(mount.join("even").join(file.to_string()))?;
            for run in self.runs(file) {
                let mut bytes = vec![0; (run.end - run.start) as usize * BLOCK_BYTES];
                from.read_exact_at(&mut bytes, self.place(run.start).1)?;
                for (number, got) in run.zip(bytes.chunks(BLOCK_BYTES)) {
                    let writing = overwritten.get(&number);
                    let wanted = writing.map_or_else(|| block(FILLED, number), |writing| block(OVERWRITTEN, *writing));
                    ensure!(got == wanted, "block {number}, overwritten by {writing:?}: {}", describe(got));
                }
            }
        }
        Ok(())
    }

    /// Whether a block may have this content while a writer is active.
    fn may_be(&self, number: u64, got: &[u8]) -> bool {
        let writing = got.first_chunk().map_or(u64::MAX, |bytes| u64::from_le_bytes(*bytes));
        let overwritten = writing < seen(&self.begun) && self.met_by(writing) == number;
        got == block(FILLED, number) || (overwritten && got == block(OVERWRITTEN, writing))
    }

    fn open(&self, how: &OpenOptions) -> Result<Vec<File>> {
        (0..self.files).map(|file| Ok(how.open(self.folder.join(file.to_string()))?)).collect()
    }
}

/// The foreground load. One thread overwrites blocks and syncs each. Another reads other blocks, bypassing this host's
/// caches.
#[derive(Debug)]
pub struct Foreground {
    files: Arc<EvenFiles>,
    stop: Arc<AtomicBool>,
    read: Arc<AtomicU64>,
    threads: [JoinHandle<Result<()>>; 2],
}

/// The load's progress at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    at: Instant,
    written: u64,
    read: u64,
}

impl Mark {
    /// Blocks written and read per second since an earlier mark.
    pub fn rates_since(&self, earlier: &Self) -> [f64; 2] {
        let seconds = (self.at - earlier.at).as_secs_f64().max(0.001);
        [self.written - earlier.written, self.read - earlier.read].map(|blocks| blocks as f64 / seconds)
    }
}

impl Foreground {
    /// Starts both threads. Only one such load may run at a time.
    ///
    /// # Errors
    /// When the files cannot be opened.
    pub fn start(files: &Arc<EvenFiles>) -> Result<Self> {
        let (stop, read) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let to = files.open(OpenOptions::new().write(true))?;
        let from = files.open(OpenOptions::new().read(true).custom_flags(libc::O_DIRECT))?;
        let (all, stopped) = (Arc::clone(files), Arc::clone(&stop));
        let writer = std::thread::spawn(move || -> Result<()> {
            while !stopped.load(Ordering::Relaxed) {
                let writing = all.begun.fetch_add(1, Ordering::SeqCst);
                let (file, at) = all.place(all.met_by(writing));
                to[file].write_all_at(&block(OVERWRITTEN, writing), at)?;
                to[file].sync_data()?;
                all.written.store(writing + 1, Ordering::SeqCst);
            }
            Ok(())
        });
        let (all, stopped, count) = (Arc::clone(files), Arc::clone(&stop), Arc::clone(&read));
        let reader = std::thread::spawn(move || -> Result<()> {
            let (mut prng, mut memory) = (Prng::new(1), vec![0u8; 2 * BLOCK_BYTES]);
            // Aligned for direct I/O.
            let start = memory.as_ptr().align_offset(BLOCK_BYTES);
            let bytes = &mut memory[start..start + BLOCK_BYTES];
            while !stopped.load(Ordering::Relaxed) {
                let number = prng.below(all.total());
                let (file, at) = all.place(number);
                from[file].read_exact_at(bytes, at)?;
                ensure!(all.may_be(number, bytes), "block {number}: {}", describe(bytes));
                count.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        Ok(Self { files: Arc::clone(files), stop, read, threads: [writer, reader] })
    }

    /// The current progress.
    pub fn mark(&self) -> Mark {
        Mark { at: Instant::now(), written: seen(&self.files.written), read: seen(&self.read) }
    }

    /// Waits until the given number of further blocks is overwritten.
    ///
    /// # Errors
    /// When that takes more than a minute.
    pub fn wait_for(&self, blocks: u64) -> Result<()> {
        let goal = seen(&self.files.written) + blocks;
        crate::until(&format!("{blocks} more blocks"), Duration::from_secs(60), || {
            let now = seen(&self.files.written);
            if now >= goal { Ok(()) } else { bail!("{now} of {goal}") }
        })
    }

    /// Stops both threads.
    ///
    /// # Errors
    /// When a call failed or a block had wrong content.
    pub fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    }
}

/// Bytes that each storage node's process has copied to others since it was started.
#[derive(Debug)]
pub struct Copied(BTreeMap<i32, u64>);

impl Copied {
    /// Reads the current counters of the running nodes.
    ///
    /// # Errors
    /// When one does not answer.
    pub fn now(cluster: &mut Cluster) -> Result<Self> {
        let folder = cluster.folder().to_path_buf();
        let mut copied = BTreeMap::new();
        for server in cluster.servers().iter_mut().filter(|server| server.name().starts_with("storage-")) {
            if let Some(pid) = server.pid().filter(|_| server.is_running()) {
                let said = metrics::get(&metrics::address(&folder, server.name())?, "/metrics")?;
                let bytes = metrics::value(&said, "holdfast_storage_rebuild_bytes_copied_total")?;
                copied.insert(pid, bytes as u64);
            }
        }
        Ok(Self(copied))
    }

    /// Bytes copied since an earlier reading, excluding processes that have exited since.
    pub fn since(&self, earlier: &Self) -> u64 {
        let before = |pid: &i32| earlier.0.get(pid).copied().unwrap_or(0);
        self.0.iter().map(|(pid, bytes)| bytes - before(pid)).sum()
    }
}

/// The bytes copied, and the bytes that needed copying.
#[derive(Clone, Copy, Debug)]
pub struct Copying {
    /// Copied by all storage nodes together.
    pub copied: u64,
    /// The bytes that were missing.
    pub due: u64,
}

impl Copying {
    /// The ratio of copied to missing bytes.
    pub fn ratio(&self) -> f64 {
        self.copied as f64 / self.due.max(1) as f64
    }
}

/// Kills a storage node, overwrites blocks until `enough` returns, and restarts the node. Returns the bytes that its
/// resync copied and the bytes written while it was offline.
///
/// # Errors
/// When a call fails meanwhile, or the cluster is not at rest ten minutes later.
pub fn comes_back(
    cluster: &mut Cluster,
    files: &Arc<EvenFiles>,
    name: &str,
    enough: impl FnOnce(&Foreground) -> Result<()>,
) -> Result<Copying> {
    let earlier = Copied::now(cluster)?;
    cluster.server(name)?.kill()?;
    let before = seen(&files.written);
    let foreground = Foreground::start(files)?;
    enough(&foreground)?;
    // Writes after the node's return reach it by replication, not by resync.
    foreground.stop()?;
    let due = (seen(&files.written) - before) * BLOCK;
    cluster.restart(name)?;
    cluster.wait_at_rest(REST_LIMIT)?;
    Ok(Copying { copied: Copied::now(cluster)?.since(&earlier), due })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_even_and_overwrites_cover_every_block() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = Arc::new(EvenFiles::new(folder.path(), 4, 2, 3 * BLOCK).expect("a folder"));
        assert_eq!((files.total(), files.group_bytes()), (24, 6 * BLOCK));
        (0..2).for_each(|file| files.fill(file).expect("written"));
        files.check(folder.path()).expect("the initial content is intact");
        let length = std::fs::metadata(folder.path().join("even/1")).expect("there").len();
        assert_eq!(length, 3 * CHUNK_BYTES + 3 * BLOCK);
        for round in [0, 24, 48] {
            let mut met: Vec<u64> = (round..round + 24).map(|writing| files.met_by(writing)).collect();
            met.sort_unstable();
            assert!(met.iter().copied().eq(0..24), "{met:?}");
        }
    }

    #[test]
    fn foreground_writes_verify_and_changes_are_detected() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = Arc::new(EvenFiles::new(folder.path(), 2, 1, 64 * BLOCK).expect("a folder"));
        files.fill(0).expect("written");
        for blocks in [5, 150] {
            // An in-memory file system may lack O_DIRECT, and then there is nothing to test.
            let Ok(foreground) = Foreground::start(&files) else { return };
            foreground.wait_for(blocks).expect("goes on");
            foreground.stop().expect("the load saw no error");
            files.check(folder.path()).expect("the last written data is intact");
        }
        let file = OpenOptions::new().write(true).open(folder.path().join("even/0")).expect("opened");
        file.write_all_at(b"x", CHUNK_BYTES + 100).expect("changed");
        assert!(files.check(folder.path()).is_err());
    }
}

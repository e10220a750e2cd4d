//! `holdfast cache warm`: reads files through their mount, which fills its disk cache as for any reader.
//!
//! A mount drops fills that its cache's disk cannot take in time. So the readers here wait for its queue.

use super::link::Link;
use crate::top;
use anyhow::{Context, Result};
use holdfast_admin::progress::Progress;
use holdfast_cache::Status;
use holdfast_fuse_client::activity::Warming;
use holdfast_mounts::Mounted;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::size::{KIB, MIB};
use holdfast_types::{escape, readable};
use rustix::fs::{Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::mpsc;

/// The files that are read at once. The mount reads ahead in each, and all of that must fit its queue.
const READERS: usize = 4;
const READ_BYTES: usize = MIB as usize;
const PAGE_BYTES: usize = 4096;
/// The readers wait while the mount's queue is longer than this. They look after a quarter as many bytes.
const QUEUED_BYTES_MAX: u64 = 8 * MIB;

/// Warms the paths, mount by mount.
pub(super) async fn run(paths: Vec<PathBuf>) -> Result<ExitCode> {
    let mut by_mount: BTreeMap<String, (Mounted, Vec<PathBuf>)> = BTreeMap::new();
    for path in paths {
        let real = path.canonicalize().with_context(|| format!("cannot find {}", escape::path(&path)))?;
        let mounted = top::find(&real)?;
        by_mount.entry(mounted.device.clone()).or_insert_with(|| (mounted, Vec::new())).1.push(real);
    }
    let mut is_complete = true;
    for (mounted, paths) in by_mount.into_values() {
        is_complete &= warm(&mounted, paths).await?;
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns whether the cache has taken everything.
async fn warm(mounted: &Mounted, paths: Vec<PathBuf>) -> Result<bool> {
    let mut link = Link::connect(mounted).await?;
    let before = link.status.total;
    let Listing { files, bytes: total, space_bytes, mut is_complete } = Listing::of(paths);
    // Buffered writes would be read from memory too. This fails for a read-only mount, which has none.
    let _ = holdfast_fuse_client::sync_mount(&mounted.point);
    let _warming = Warming::begin(mounted).await.context("cannot prepare the mount")?;
    let count = files.len() as u64;
    let mut reads = start_readers(files.into_values().collect())?;
    let progress = Progress::new("warming, in MiB");
    let (mut done, mut looked_at) = (0, 0);
    while let Some(read) = reads.recv().await {
        match read {
            Ok(bytes) => done += bytes,
            Err(error) => {
                eprintln!("holdfast: {error:#}");
                is_complete = false;
            }
        }
        if done - looked_at >= QUEUED_BYTES_MAX / 4 {
            looked_at = done;
            link.await_queue(QUEUED_BYTES_MAX).await?;
            progress.at(0, done / MIB, total.div_ceil(MIB));
        }
    }
    link.await_queue(0).await?;
    progress.end();

    let Status { size_bytes, used_bytes, problem, total: after, .. } = link.status;
    let counts = after.since(before);
    let cacheable = counts.hit_bytes + counts.miss_bytes;
    let [all, added, found] = [done, counts.written_bytes, counts.hit_bytes].map(readable::bytes);
    let files = readable::count(count, "file");
    println!(
        "{}: read {files} with {all}; added {added} to the disk cache, which had {found}",
        escape::path(&mounted.point)
    );
    if counts.evicted_bytes > 0 {
        println!("It has evicted {} to make room.", readable::bytes(counts.evicted_bytes));
    }
    // Holes and local replicas take no space.
    let needed = (space_bytes as f64 * cacheable.min(done) as f64 / total.max(1) as f64) as u64;
    // `used_bytes` lacks the last fill.
    let has_evicted_own = counts.evicted_bytes > 0 && used_bytes + CHUNK_BYTES < needed;
    // An earlier problem is reported until the next fill, and does not matter if the cache had everything.
    let shortfall = match problem.filter(|_| counts.skipped_bytes > 0 || cacheable == 0) {
        Some(problem) => Some(problem),
        None if counts.skipped_bytes > 0 => {
            Some(format!("it skipped {}. Run this again", readable::bytes(counts.skipped_bytes)))
        }
        None if needed > size_bytes => {
            let [needed, limit] = [needed, size_bytes].map(readable::bytes);
            Some(format!("it needs {needed}, and its limit is {limit}. Raise disk_cache_size"))
        }
        None if has_evicted_own => {
            let [needed, used] = [needed, used_bytes].map(readable::bytes);
            Some(format!(
                "it needs {needed}, and has kept {used}. Free some space on its disk, or raise disk_cache_size"
            ))
        }
        None => None,
    };
    match &shortfall {
        Some(reason) => eprintln!("holdfast: the disk cache does not have everything: {reason}"),
        None if done > cacheable + 64 * KIB => {
            println!("The rest is holes, or came from a replica on this host or from the mount's memory.")
        }
        None => {}
    }
    Ok(is_complete && shortfall.is_none())
}

/// The regular files below some paths of one mount.
struct Listing {
    /// By inode number, so that each is read once.
    files: BTreeMap<u64, PathBuf>,
    bytes: u64,
    /// What their entries would take in the cache.
    space_bytes: u64,
    is_complete: bool,
}

impl Listing {
    fn of(mut pending: Vec<PathBuf>) -> Self {
        let mut listing = Self { files: BTreeMap::new(), bytes: 0, space_bytes: 0, is_complete: true };
        let device = pending.iter().find_map(|path| path.metadata().ok()).map(|found| found.dev());
        while let Some(path) = pending.pop() {
            match listing.add(&path, device, &mut pending) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    eprintln!("holdfast: cannot list {}: {error}", escape::path(&path));
                    listing.is_complete = false;
                }
                Ok(()) | Err(_) => {}
            }
        }
        listing
    }

    fn add(&mut self, path: &Path, device: Option<u64>, pending: &mut Vec<PathBuf>) -> io::Result<()> {
        let found = path.symlink_metadata()?;
        if Some(found.dev()) != device {
            return Ok(());
        }
        if found.is_dir() {
            for entry in path.read_dir()? {
                pending.push(entry?.path());
            }
        } else if found.is_file() && self.files.insert(found.ino(), path.into()).is_none() {
            self.bytes = self.bytes.saturating_add(found.len());
            self.space_bytes = self.space_bytes.saturating_add(holdfast_cache::space_for(found.len()));
        }
        Ok(())
    }
}

/// Reads the files on threads. Each step of each thread waits until its bytes or its error are received.
fn start_readers(files: Vec<PathBuf>) -> io::Result<mpsc::Receiver<Result<u64>>> {
    let (sender, reads) = mpsc::channel(1);
    let work = Arc::new((files, AtomicUsize::new(0)));
    for _ in 0..READERS {
        let (sender, work) = (sender.clone(), work.clone());
        std::thread::Builder::new().spawn(move || {
            let mut memory = vec![0; READ_BYTES + PAGE_BYTES];
            // The kernel would split a read into an unaligned buffer in the middle of a block.
            let padding = memory.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
            let buffer = &mut memory[padding..][..READ_BYTES];
            let report = |read| drop(sender.blocking_send(read));
            while let Some(path) = work.0.get(work.1.fetch_add(1, Ordering::Relaxed)) {
                match read_file(path, buffer, |bytes| report(Ok(bytes))) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        report(Err(error).context(format!("cannot read {}", escape::path(path))));
                    }
                    Ok(()) | Err(_) => {}
                }
            }
        })?;
    }
    Ok(reads)
}

/// Reads a file past the page cache, which would answer without the mount, and skips its holes.
fn read_file(path: &Path, buffer: &mut [u8], advance: impl Fn(u64)) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    let is_sparse = found.blocks() * 512 < found.len();
    let mut at = 0;
    while at < found.len() {
        let read = file.read_at(buffer, at)?;
        if read == 0 {
            break;
        }
        let mut next = at + read as u64;
        if is_sparse && buffer[..read].iter().all(|byte| *byte == 0) {
            next = match rustix::fs::seek(&file, SeekFrom::Data(next)) {
                Err(Errno::NXIO) => next.max(found.len()),
                data => next.max(data? / READ_BYTES as u64 * READ_BYTES as u64),
            };
        }
        advance(next - at);
        at = next;
    }
    Ok(())
}

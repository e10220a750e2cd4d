//! Reads and writes the entries of one cluster.
//!
//! Invariants:
//! * A reader takes no lock. It gets the header and the blocks from one open file, and a file never changes its stamp.
//! * Plain entries and those of each key have different names, so none is ever taken for another.
//! * A clone uses its own entry of a chunk if it has one, and otherwise that of its family.

use crate::directory::{Directory, NAME_BYTES, SHARDS, shard_name, since_1970, usage_of};
use crate::key::Key;
use crate::ledger::Ledger;
use bytes::Bytes;
use holdfast_buffers::Buffers;
use holdfast_client_core::disk_cache::{Cached, Fill, HEADER_BYTES, Header, Usage};
use holdfast_client_core::{CacheUse, Caching, Offshoot};
use holdfast_types::checksum::crc32;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::size::MIB;
use holdfast_types::{ChunkKey, ClusterId, InjectedBugs};
use rustix::fs::{AtFlags, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, fcntl_setfl};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::time::Instant;

/// What a plain entry has in its name, where another has the id of its key.
const PLAIN: &str = "plain";

/// Unused buffers are kept up to this size: a few windows of read-ahead.
const BUFFER_BYTES_MAX: usize = 32 * MIB as usize;

/// A smaller fill always goes through the page cache, which gathers such writes.
const DIRECT_BYTES_MIN: usize = 256 << 10;

/// How a large fill reaches the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writing {
    /// With direct I/O. That saves a copy, and the memory for bytes that the reader has in the page cache already.
    Direct,
    /// Through the page cache, which takes a burst faster than the disk does.
    Buffered,
}

/// One cluster's part of the cache.
pub(crate) struct Entries {
    cluster: ClusterId,
    key: OnceLock<Key>,
    buffers: Buffers,
}

/// Where an entry is, and its key if it is encrypted.
struct Place<'a> {
    shard: usize,
    path: String,
    key: Option<&'a Key>,
}

/// An open entry.
struct Entry {
    file: File,
    usage: Usage,
    /// `None` if it is damaged.
    header: Option<Header>,
}

impl Entry {
    fn open(directory: &Directory, path: &str, chunk: ChunkKey, access: OFlags) -> Option<Self> {
        let file = directory.file(path, access).ok()?;
        let usage = usage_of(&rustix::fs::fstat(&file).ok()?);
        let mut start = [0; HEADER_BYTES as usize];
        let header = file.read_exact_at(&mut start, 0).ok().and_then(|()| Header::decode(&start, chunk));
        Some(Self { file, usage, header })
    }
}

impl Entries {
    /// Without a `key`, it takes that of this boot when it first needs one.
    pub fn new(cluster: ClusterId, key: Option<Key>) -> Self {
        Self { cluster, key: key.map(OnceLock::from).unwrap_or_default(), buffers: Buffers::new(BUFFER_BYTES_MAX) }
    }

    fn key(&self) -> &Key {
        self.key.get_or_init(Key::of_this_boot)
    }

    /// Where the chunk's entry is, or would be. A clone's new entry is its own if it `has_written` the chunk.
    fn find(
        &self,
        directory: &Directory,
        cache: CacheUse,
        chunk: ChunkKey,
        has_written: impl FnOnce(Offshoot) -> bool,
    ) -> Place<'_> {
        if let Some(clone) = cache.offshoot {
            let own = self.place(cache.caching, ChunkKey { volume: clone.volume, ..chunk });
            if has_written(clone) || rustix::fs::statat(directory, &own.path, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                return own;
            }
        }
        self.place(cache.caching, chunk)
    }

    fn place(&self, caching: Caching, chunk: ChunkKey) -> Place<'_> {
        let key = (caching == Caching::Encrypted).then(|| self.key());
        let ChunkKey { volume, inode, generation, index, .. } = chunk;
        let kind = key.map_or(PLAIN, |key| &key.id);
        let name = format!("{}.{kind}.{:x}.{:x}.{:x}.{:x}", self.cluster, volume.0, inode.0, generation.0, index.0);
        let shard = crc32(name.as_bytes()) as usize % SHARDS;
        Place { shard, path: format!("{}/{name}", shard_name(shard)), key }
    }

    /// The blocks that a read touches, if the entry lists them all.
    pub fn load(
        &self,
        directory: &Directory,
        cache: CacheUse,
        (chunk, offset, length): (ChunkKey, u32, u32),
    ) -> Option<(Cached, Usage)> {
        let Place { path, key, .. } = self.find(directory, cache, chunk, |_| false);
        let Entry { file, usage, header } = Entry::open(directory, &path, chunk, OFlags::RDONLY)?;
        let header = header?;
        let (span, stamp) = (header.span(offset, length)?, header.stamp());
        let mut buffer = self.buffers.take(span.len());
        if file.read_exact_at(&mut buffer, HEADER_BYTES + u64::from(span.start)).is_err() {
            // The read then finds the entry damaged, and repairs it.
            return Some((Cached { stamp, bytes: Bytes::new() }, usage));
        }
        if let Some(key) = key {
            key.apply(&path, stamp, span.start, &mut buffer);
        }
        Some((Cached { stamp, bytes: Bytes::from_owner(buffer) }, usage))
    }

    /// Adds blocks to their entry. Returns whether it lacked any. Nothing is durable.
    pub fn store(&self, ledger: &mut Ledger<'_>, cache: CacheUse, fill: &Fill, writing: Writing) -> io::Result<bool> {
        let directory = ledger.directory();
        let Place { shard, path, key } = self.find(directory, cache, fill.chunk, |clone| clone.has_written(fill.stamp));
        let old = Entry::open(directory, &path, fill.chunk, OFlags::RDWR);
        let header = old.as_ref().and_then(|old| old.header.clone());
        let Some(update) = fill.update(header, InjectedBugs::default()) else { return Ok(false) };
        let (file, was_hit) = match old {
            Some(old) if !update.is_new => {
                ledger.charge(shard, update.added_bytes, 0)?;
                (old.file, old.usage.was_hit)
            }
            old => {
                // Readers may have the old file open, so it is not reused.
                let is_removed = rustix::fs::unlinkat(directory, &path, AtFlags::empty()).is_ok();
                let removed = old.filter(|_| is_removed).map_or(0, |old| old.usage.bytes);
                ledger.charge(shard, update.added_bytes + NAME_BYTES, removed)?;
                (create(directory, shard, &path)?, false)
            }
        };
        let at = HEADER_BYTES + u64::from(fill.offset);
        if let Some(key) = key {
            let mut buffer = self.buffers.take(fill.bytes.len());
            buffer.copy_from_slice(&fill.bytes);
            key.apply(&path, fill.stamp, fill.offset, &mut buffer);
            write_blocks(&file, &buffer, at, writing)?;
        } else {
            write_blocks(&file, &fill.bytes, at, writing)?;
        }
        file.write_all_at(&update.header.encode(), 0)?;
        if was_hit {
            self.note_hit(directory, cache, fill.chunk);
        }
        Ok(true)
    }

    /// Protects an entry from eviction, if it still exists.
    pub fn note_hit(&self, directory: &Directory, cache: CacheUse, chunk: ChunkKey) {
        // The kernel's own clock is coarse, and might give the time of the fill.
        let now = since_1970();
        let times = Timestamps {
            last_access: Timespec { tv_sec: now.as_secs().cast_signed(), tv_nsec: now.subsec_nanos().into() },
            last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        };
        let Place { path, .. } = self.find(directory, cache, chunk, |_| false);
        let _ = rustix::fs::utimensat(directory, path, &times, AtFlags::SYMLINK_NOFOLLOW);
    }

    /// Removes an encrypted cluster's entries that lack the current key, unless a mount has done so. They are plain ones from
    /// before its conversion, which it overwrites first, or useless ones from before the last boot.
    pub fn remove_outdated(&self, ledger: &mut Ledger<'_>) -> io::Result<()> {
        let id = &self.key().id;
        let marker = ledger.directory().file(&format!("key-{}", self.cluster), OFlags::RDWR | OFlags::CREATE)?;
        if io::read_to_string(&marker).is_ok_and(|noted| noted == *id) {
            return Ok(());
        }
        let of_cluster = format!("{}.", self.cluster);
        for shard in 0..SHARDS {
            for file in ledger.list(shard)? {
                let rest = file.name.as_bytes().strip_prefix(of_cluster.as_bytes());
                if rest.is_some_and(|rest| !rest.starts_with(id.as_bytes())) {
                    if rest.is_some_and(|rest| rest.starts_with(PLAIN.as_bytes())) {
                        ledger.directory().overwrite(&file)?;
                    }
                    ledger.remove(&file)?;
                }
            }
        }
        ledger.save()?;
        marker.set_len(0)?;
        marker.write_all_at(id.as_bytes(), 0)
    }

    pub fn release_idle_buffers(&self) {
        self.buffers.release_idle(Instant::now());
    }
}

fn write_blocks(file: &File, bytes: &[u8], at: u64, writing: Writing) -> io::Result<()> {
    let is_aligned =
        [bytes.as_ptr().addr(), bytes.len()].iter().all(|number| number.is_multiple_of(BLOCK_BYTES as usize));
    // Some file systems refuse the flag, and others the write.
    if writing == Writing::Direct
        && is_aligned
        && bytes.len() >= DIRECT_BYTES_MIN
        && fcntl_setfl(file, OFlags::DIRECT).is_ok()
    {
        let written = file.write_all_at(bytes, at);
        fcntl_setfl(file, OFlags::empty())?;
        if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            return written;
        }
    }
    file.write_all_at(bytes, at)
}

fn create(directory: &Directory, shard: usize, path: &str) -> rustix::io::Result<File> {
    let create = || directory.file(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
    match create() {
        Err(Errno::NOENT) => rustix::fs::mkdirat(directory, shard_name(shard), Mode::RWXU).and_then(|()| create()),
        created => created,
    }
}

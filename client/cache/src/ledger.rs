//! The account of the cache's bytes, which the writers of all mounts share. It spares each of them a scan.
//!
//! Invariants:
//! * Only the holder of the directory's lock has a [`Ledger`], and only it adds entries.
//! * An entry is charged before it is written, so a killed writer leaves too much counted. Each listing of a shard
//!   corrects its count.
//! * A ledger from before the last boot may have lost charges. So it is counted again, as is a damaged or missing one.

use crate::directory::{Directory, LEDGER, Listed, SHARDS};
use holdfast_types::checksum::crc32;
use rustix::fs::{FlockOperation, OFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// The file has a count for each shard, the cursor, and a checksum over them and the boot id.
const WORD: usize = size_of::<u64>();
const CURSOR_AT: usize = SHARDS * WORD;
const SUM_AT: usize = CURSOR_AT + 1;
const FILE_BYTES: usize = SUM_AT + size_of::<u32>();
const _: () = assert!(SHARDS == 1 << u8::BITS, "the cursor is a byte that wraps");

static BOOT: LazyLock<u32> =
    LazyLock::new(|| crc32(&std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default()));

/// The lock of a directory, held until it is dropped.
struct Lock<'a>(&'a Directory);

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        // It fails only for an invalid descriptor.
        let _ = rustix::fs::flock(self.0, FlockOperation::Unlock);
    }
}

/// The locked account.
pub(crate) struct Ledger<'a> {
    lock: Lock<'a>,
    file: File,
    bytes: [u64; SHARDS],
    /// The shard at which the next sample begins.
    cursor: u8,
}

impl<'a> Ledger<'a> {
    /// Waits for the lock, and reads the account.
    pub fn lock(directory: &'a Directory) -> io::Result<Self> {
        rustix::io::retry_on_intr(|| rustix::fs::flock(directory, FlockOperation::LockExclusive))?;
        let lock = Lock(directory);
        let file = directory.file(LEDGER, OFlags::RDWR | OFlags::CREATE)?;
        let mut ledger = Self { lock, file, bytes: [0; SHARDS], cursor: 0 };
        let mut stored = [0; FILE_BYTES];
        if ledger.file.read_exact_at(&mut stored, 0).is_ok() && stored[SUM_AT..] == sum_of(&stored) {
            ledger.bytes = std::array::from_fn(|shard| u64::from_le_bytes(stored.as_chunks().0[shard]));
            ledger.cursor = stored[CURSOR_AT];
        } else {
            (0..SHARDS).try_for_each(|shard| ledger.list(shard).map(drop))?;
            // A full disk must not keep the caller from evicting. It saves the account again afterwards.
            let _ = ledger.save();
        }
        Ok(ledger)
    }

    pub fn directory(&self) -> &'a Directory {
        self.lock.0
    }

    pub fn total(&self) -> u64 {
        self.bytes.iter().sum()
    }

    /// Records that a shard's files are about to grow and shrink by so much.
    pub fn charge(&mut self, shard: usize, added: u64, removed: u64) -> io::Result<()> {
        self.bytes[shard] = self.bytes[shard].saturating_sub(removed) + added;
        self.save()
    }

    /// Lists a shard, and corrects its count.
    pub fn list(&mut self, shard: usize) -> io::Result<Vec<Listed>> {
        let files = self.directory().list(shard)?;
        self.bytes[shard] = files.iter().map(|file| file.usage.bytes).sum();
        Ok(files)
    }

    /// Lists the next shards, until it has `count` files or all. A hash chooses each entry's shard, so the sample is fair.
    pub fn sample(&mut self, count: usize) -> io::Result<Vec<Listed>> {
        let mut files = Vec::new();
        for _ in 0..SHARDS {
            if files.len() >= count {
                break;
            }
            let shard = usize::from(self.cursor);
            self.cursor = self.cursor.wrapping_add(1);
            if self.bytes[shard] > 0 {
                files.extend(self.list(shard)?);
            }
        }
        Ok(files)
    }

    /// Removes a listed file. Call [`Self::save`] after the last one.
    pub fn remove(&mut self, file: &Listed) -> io::Result<()> {
        self.directory().remove(file)?;
        self.bytes[file.shard] = self.bytes[file.shard].saturating_sub(file.usage.bytes);
        Ok(())
    }

    pub fn save(&self) -> io::Result<()> {
        let mut stored = [0; FILE_BYTES];
        stored[..CURSOR_AT].copy_from_slice(self.bytes.map(u64::to_le_bytes).as_flattened());
        stored[CURSOR_AT] = self.cursor;
        let sum = sum_of(&stored);
        stored[SUM_AT..].copy_from_slice(&sum);
        self.file.write_all_at(&stored, 0)
    }
}

fn sum_of(stored: &[u8; FILE_BYTES]) -> [u8; 4] {
    (crc32(&stored[..SUM_AT]) ^ *BOOT).to_le_bytes()
}

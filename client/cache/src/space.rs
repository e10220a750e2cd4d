//! Keeps the cache within its size, and a tenth of its disk free.
//!
//! Eviction ranks a sample of the entries, so its cost does not grow with the cache.

use crate::directory::{Directory, NAME_BYTES, SHARDS};
use crate::ledger::Ledger;
use holdfast_client_core::disk_cache::{HEADER_BYTES, victims};
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::size::{GIB, KIB, MIB};
use std::io;

/// The limit of a mount that names none.
pub const SIZE_BYTES_DEFAULT: u64 = 10 * GIB;
/// The smallest limit: room for the directories and a few chunks.
pub const SIZE_BYTES_MIN: u64 = 16 * MIB;

/// The first block of each shard's directory, and the few other files.
const OVERHEAD_BYTES: u64 = (SHARDS as u64 + 16) * 4 * KIB;
/// One part in this many of the disk's bytes and inodes stays free.
const FREE_ONE_IN: u64 = 10;
/// A sample of this size ranks nearly as well as the whole cache, and takes a few milliseconds to list.
const SAMPLE_ENTRIES: usize = 1024;
/// A sample gives up at least one part in this many of its bytes, so that its listing pays for many fills.
const EVICTED_ONE_IN_MIN: u64 = 32;
/// It gives up at most this part, unless it is the whole cache. The next sample has better victims.
const EVICTED_ONE_IN_MAX: u64 = 8;

/// The space that the entries of a whole file of this length take.
pub fn space_for(length: u64) -> u64 {
    length.div_ceil(BLOCK_BYTES) * BLOCK_BYTES + length.div_ceil(CHUNK_BYTES) * (HEADER_BYTES + NAME_BYTES)
}

/// What [`make_room`] has done.
pub(crate) struct Room {
    /// The wanted bytes may be written.
    pub is_enough: bool,
    pub evicted_bytes: u64,
}

/// Evicts entries until `wanted` more bytes fit into the limit and on the disk, or none is left.
pub(crate) fn make_room(ledger: &mut Ledger<'_>, wanted: u64, limit: u64) -> io::Result<Room> {
    // Asked once, because some file systems report freed space only later.
    let disk_lacks = disk_shortage(ledger.directory(), ledger.total(), wanted)?;
    let mut evicted_bytes = 0;
    let shortage = |ledger: &Ledger<'_>, evicted_bytes: u64| {
        let excess = (ledger.total() + OVERHEAD_BYTES + wanted).saturating_sub(limit);
        excess.max(disk_lacks.saturating_sub(evicted_bytes))
    };
    while shortage(ledger, evicted_bytes) > 0 && ledger.total() > 0 {
        let sample = ledger.sample(SAMPLE_ENTRIES)?;
        let usages: Vec<_> = sample.iter().map(|file| file.usage).collect();
        let sampled: u64 = usages.iter().map(|usage| usage.bytes).sum();
        let most = if sampled == ledger.total() { sampled } else { sampled / EVICTED_ONE_IN_MAX };
        // The listing may have shown that entries were deleted by hand.
        let goal = match shortage(ledger, evicted_bytes) {
            0 => 0,
            bytes => bytes.clamp(sampled / EVICTED_ONE_IN_MIN, most),
        };
        for at in victims(&usages, goal) {
            ledger.remove(&sample[at])?;
            evicted_bytes += usages[at].bytes;
        }
        ledger.save()?;
    }
    Ok(Room { is_enough: shortage(ledger, evicted_bytes) == 0, evicted_bytes })
}

/// The bytes to evict from a cache of `used` bytes, so that its disk keeps a tenth free after `wanted` more.
fn disk_shortage(directory: &Directory, used: u64, wanted: u64) -> io::Result<u64> {
    let disk = rustix::fs::fstatvfs(directory)?;
    let kept = disk.f_blocks.div_ceil(FREE_ONE_IN).saturating_mul(disk.f_frsize);
    // A file system without a size, such as ramfs, reports none of either.
    let needed = if kept == 0 { 0 } else { kept + wanted };
    let bytes = needed.saturating_sub(disk.f_bavail.saturating_mul(disk.f_frsize));
    let lacks_inodes = disk.f_favail < disk.f_files / FREE_ONE_IN;
    Ok(if lacks_inodes { bytes.max(used / EVICTED_ONE_IN_MIN).max(1) } else { bytes })
}

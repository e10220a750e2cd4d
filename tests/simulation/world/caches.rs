//! The hosts' disk caches: the real decisions, over files that lose, tear and flip blocks.
//!
//! A cache belongs to a host, so it outlives its mounts, and the host's clients share it. Fills are written late, out of
//! order, or never. The checks of the reads' results cover it, because no fault of a cache may change one.

use crate::stats::Stats;
use holdfast_client_core::disk_cache::{Cached, CachedRead, Fill, Header, Step};
use holdfast_client_core::{ChunkCall, ChunkReply};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::prng::Prng;
use holdfast_types::{ChunkKey, InjectedBugs};
use std::collections::BTreeMap;

const BLOCK: usize = BLOCK_BYTES as usize;
/// One in this many lookups finds its entry damaged.
const DAMAGED_ONE_IN: u64 = 6;

/// A sparse file.
#[derive(Default)]
struct Entry {
    header: Vec<u8>,
    blocks: BTreeMap<usize, [u8; BLOCK]>,
}

/// The caches of all hosts.
pub(super) struct Caches {
    /// By host and chunk.
    entries: BTreeMap<(u64, ChunkKey), Entry>,
    unwritten: Vec<(u64, Fill)>,
    /// A stream of its own, so that a run without caches draws nothing for them.
    prng: Prng,
    bugs: InjectedBugs,
}

impl Caches {
    pub(super) fn new(seed: u64, bugs: InjectedBugs) -> Self {
        Self { entries: BTreeMap::new(), unwritten: Vec::new(), prng: Prng::new(seed).fork(0xcac4e), bugs }
    }

    /// Looks a call up. `None` if it bypasses the cache.
    pub(super) fn look_up(&mut self, host: u64, call: &ChunkCall) -> Option<CachedRead> {
        let read = CachedRead::of(call)?;
        let (chunk, offset, length) = read.range();
        self.write_some();
        if self.prng.chance(1, DAMAGED_ONE_IN) {
            self.damage((host, chunk), (offset + length / 2) as usize / BLOCK);
        }
        let cached = self.entries.get(&(host, chunk)).and_then(|entry| {
            let header = Header::decode(&entry.header, chunk)?;
            let span = header.span(offset, length)?;
            let blocks = span.start as usize / BLOCK..(span.end as usize).div_ceil(BLOCK);
            let mut bytes =
                blocks.map(|at| entry.blocks.get(&at).copied().unwrap_or([0; BLOCK])).collect::<Vec<_>>().concat();
            bytes.truncate(span.len());
            Some(Cached { stamp: header.stamp(), bytes: bytes.into() })
        });
        Some(read.with(cached))
    }

    /// The reply for the core, or the read to send again.
    pub(super) fn on_reply(
        &mut self,
        host: u64,
        read: CachedRead,
        reply: ChunkReply,
        stats: &mut Stats,
    ) -> Result<ChunkReply, Box<CachedRead>> {
        match read.on_reply(reply) {
            Step::Hit(reply) => {
                stats.cache_hits += 1;
                Ok(reply)
            }
            Step::Miss(reply, fill) => {
                self.unwritten.extend(fill.map(|fill| (host, fill)));
                Ok(reply)
            }
            Step::Other(reply) => Ok(reply),
            Step::Damaged(again) => {
                stats.cache_damage += 1;
                Err(again)
            }
        }
    }

    fn write_some(&mut self) {
        while !self.unwritten.is_empty() && self.prng.chance(7, 8) {
            let (host, fill) = self.unwritten.swap_remove(self.prng.below(self.unwritten.len() as u64) as usize);
            if self.prng.chance(1, 20) {
                continue;
            }
            let entry = self.entries.entry((host, fill.chunk)).or_default();
            let Some(update) = fill.update(Header::decode(&entry.header, fill.chunk), self.bugs) else { continue };
            if update.is_new {
                entry.blocks.clear();
            }
            for (at, bytes) in (fill.offset as usize / BLOCK..).zip(fill.bytes.chunks(BLOCK)) {
                entry.blocks.entry(at).or_insert([0; BLOCK])[..bytes.len()].copy_from_slice(bytes);
            }
            entry.header = update.header.encode();
        }
    }

    /// Damages an entry, or one of its blocks.
    fn damage(&mut self, name: (u64, ChunkKey), at: usize) {
        let Some(entry) = self.entries.get_mut(&name) else { return };
        let flip =
            |bytes: &mut [u8], prng: &mut Prng| bytes[prng.below(bytes.len() as u64) as usize] ^= 1 << prng.below(8);
        match (self.prng.below(5), entry.blocks.get_mut(&at)) {
            (0, _) => flip(&mut entry.header, &mut self.prng),
            (1, Some(block)) => flip(block, &mut self.prng),
            (2, Some(block)) => block[self.prng.between(1, 7) as usize * 512..].fill(0),
            (3, _) => _ = entry.blocks.remove(&at),
            _ => _ = self.entries.remove(&name),
        }
    }
}

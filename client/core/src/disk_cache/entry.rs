//! An entry: the cached blocks of one chunk under one stamp, in a sparse file.
//!
//! ```text
//! 0                                     4096
//! │ length │ CRC-32 │ header │ unused   │ block 0 │ block 1 │ hole │ block 3 ...
//! ```
//!
//! Invariants:
//! * An entry never changes its stamp. Old blocks under a new stamp would be guarded by a CRC alone, and data that
//!   contains its own CRC always has the same one.
//! * A block is listed only if the entry has all of it, up to the chunk's length.

use bytes::Bytes;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES};
use holdfast_types::{ChunkKey, InjectedBug, InjectedBugs};
use holdfast_wire::codec;
use holdfast_wire::stamp::Stamp;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Where the chunk's first byte is in an entry.
pub const HEADER_BYTES: u64 = BLOCK_BYTES;

const BLOCK: u32 = BLOCK_BYTES as u32;
const WORDS: usize = CHUNK_BLOCKS as usize / 64;

/// What an entry holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    chunk: ChunkKey,
    stamp: Stamp,
    /// A bit for each block.
    blocks: [u64; WORDS],
}

impl Header {
    /// Decodes the start of a chunk's entry. `None` if it is damaged, or another chunk's.
    pub fn decode(bytes: &[u8], chunk: ChunkKey) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (sum, rest) = rest.split_first_chunk()?;
        let encoded = rest.get(..u16::from_le_bytes(*length).into())?;
        let header: Self = codec::decode(Some(encoded).filter(|it| crc32(it) == u32::from_le_bytes(*sum))?).ok()?;
        (header.chunk == chunk && u64::from(header.stamp.length) <= CHUNK_BYTES).then_some(header)
    }

    /// The start of the entry.
    pub fn encode(&self) -> Vec<u8> {
        let encoded = codec::encode(self);
        let bytes = [&(encoded.len() as u16).to_le_bytes()[..], &crc32(&encoded).to_le_bytes(), &encoded].concat();
        assert!(bytes.len() as u64 <= HEADER_BYTES, "a header fits its block");
        bytes
    }

    /// The stamp of all its blocks.
    pub fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// The bytes of the chunk to load for a read: the blocks that it touches. `None` unless the entry has them all.
    pub fn span(&self, offset: u32, length: u32) -> Option<Range<u32>> {
        let end = offset.saturating_add(length).min(self.stamp.length);
        let blocks = offset / BLOCK..end.div_ceil(BLOCK);
        let is_cached = offset < end && blocks.clone().all(|block| self.has(block));
        is_cached.then(|| blocks.start * BLOCK..(blocks.end * BLOCK).min(self.stamp.length))
    }

    fn has(&self, block: u32) -> bool {
        self.blocks[block as usize / 64] >> (block % 64) & 1 == 1
    }
}

/// Whole blocks that a storage node has sent, for the cache.
#[derive(Clone, Debug)]
pub struct Fill {
    pub chunk: ChunkKey,
    pub stamp: Stamp,
    /// The first byte within the chunk.
    pub offset: u32,
    /// The blocks. The last one is short if the chunk ends in it.
    pub bytes: Bytes,
    /// The entry's own copy is damaged, so the blocks are written even if its header lists them.
    pub is_repair: bool,
}

/// How a fill changes an entry. The blocks are written before the header.
#[derive(Debug)]
pub struct Update {
    /// The header afterwards.
    pub header: Header,
    /// The fill goes into a new file, which takes the place of any old one. A reader of the old one must not see it.
    pub is_new: bool,
    /// The space that the file gains.
    pub added_bytes: u64,
}

impl Fill {
    /// The whole blocks among the bytes of an answer, if there are any.
    pub(super) fn of(chunk: ChunkKey, stamp: Stamp, offset: u32, bytes: &Bytes) -> Option<Self> {
        let start = offset.next_multiple_of(BLOCK);
        let sent_to = offset + bytes.len() as u32;
        let end = if sent_to == stamp.length { sent_to } else { sent_to - sent_to % BLOCK };
        let whole = || bytes.slice((start - offset) as usize..(end - offset) as usize);
        (start < end).then(|| Self { chunk, stamp, offset: start, bytes: whole(), is_repair: false })
    }

    /// What to write, given the header of the chunk's entry. `None` if that has the blocks already. `bugs` is empty
    /// outside tests.
    pub fn update(&self, old: Option<Header>, bugs: InjectedBugs) -> Option<Update> {
        let has_other_stamp = old.as_ref().is_some_and(|old| old.stamp != self.stamp);
        let kept = old.filter(|_| !has_other_stamp || bugs.has(InjectedBug::StampIgnored));
        let is_new = kept.is_none();
        let mut header =
            Header { chunk: self.chunk, stamp: self.stamp, blocks: kept.map_or([0; WORDS], |it| it.blocks) };
        let mut added_bytes = if is_new { HEADER_BYTES } else { 0 };
        for block in self.offset / BLOCK..(self.offset + self.bytes.len() as u32).div_ceil(BLOCK) {
            added_bytes += if header.has(block) { 0 } else { BLOCK_BYTES };
            header.blocks[block as usize / 64] |= 1 << (block % 64);
        }
        (added_bytes > 0 || has_other_stamp || self.is_repair).then_some(Update { header, is_new, added_bytes })
    }
}

//! The layout of the index's rows.
//!
//! ```text
//! key                                                        value
//! 'a'                                                        applied: format u8 | journal position u64
//! 'k'                                                        checkpoint: format u8 | journal position u64
//! 'c' group volume inode generation index born               chunk:   format u8 | length u32 | epoch u64 | count u64
//!                                                                     | contenders u16 | extents u16
//!                                                                     | { session u64 | last u64 | cut u64 | end u32 }
//!                                                                     | { at u16 | blocks u16 | file u32 | start u32 }
//!                                                                     | in format 2, the reservation: { at u16 | end u16 }
//!                                                                     | in format 3, that, 0 u32, and the given-up blocks likewise
//! 'g' group                                                  group:   format u8 | last 16 | settled 16 | 0 u8
//! 'h' group epoch count                                      touched: codec version u8 | ranges of chunk keys
//! 's' group volume inode generation index born row           sums:    format u8 | written u64 | { crc32 u32 per bit }
//! ```
//!
//! * Keys are big-endian, so they sort by (group, volume, inode, generation, index, born). Values are little-endian.
//! * Checksums have their own rows of 64 blocks each. A small write rewrites one small row, and the free-space scan at
//!   every start reads only chunk rows.
//! * A checksum covers all 4,096 bytes of its block, including zeros beyond the chunk's length, so it stays valid when
//!   the chunk grows past a short last block. An unwritten block has no bit and reads as zeros, allocated or not.

use super::space::Run;
use bytes::{Buf, BufMut, Bytes, BytesMut};
pub(crate) use holdfast_storage_core::blocks::ZERO_SUM;
use holdfast_storage_core::local::{BlockSet, Contenders, KeyRange};
use holdfast_types::checksum::crc32;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS};
use holdfast_types::{ChunkKey, Epoch, OpCount, OpNumber, Sequence, SessionId};
use holdfast_wire::codec;
use holdfast_wire::group::Contender;

/// Format of a row's value.
const FORMAT: u8 = 1;
/// Format of a chunk row with a reservation. Feature level 2.
const FORMAT_RESERVED: u8 = 2;
/// Format of a chunk row with given-up blocks. Feature level 4.
const FORMAT_GIVEN_UP: u8 = 3;
/// Blocks of one sums row.
pub(crate) const ROW_BLOCKS: u32 = 64;
/// Sums rows of a chunk.
pub(crate) const CHUNK_ROWS: u32 = CHUNK_BLOCKS as u32 / ROW_BLOCKS;
/// Key of the row that says how far the journal is applied. A journal that ends earlier has lost records.
pub(crate) const APPLIED_KEY: &[u8] = b"a";
/// Key of the row with the replay position. Every earlier record is in the extents and the index.
pub(crate) const CHECKPOINT_KEY: &[u8] = b"k";

const _: () = assert!(ROW_BLOCKS == u64::BITS && CHUNK_BLOCKS <= u16::MAX as u64);
const _: () = assert!(BLOCK_BYTES == 4096, "ZERO_SUM is that of 4,096 zeros");

/// A row that does not decode. The index is damaged, so the absence of a row can no longer be trusted either.
#[derive(Debug, thiserror::Error)]
#[error("index row {key:02x?} is malformed")]
pub(crate) struct BadRow {
    key: Vec<u8>,
}

/// Some blocks of a chunk and where they lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    /// First block within the chunk.
    pub at: u32,
    /// How many.
    pub blocks: u32,
    pub file: u32,
    /// First block within the file.
    pub start: u32,
}

impl Extent {
    pub fn end(&self) -> u32 {
        self.at + self.blocks
    }
}

/// What the index says of a chunk. Extents are sorted and do not overlap; what none covers reads as zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChunkRow {
    pub length: u32,
    pub number: OpNumber,
    pub extents: Vec<Extent>,
    pub contenders: Contenders,
    /// Blocks that keep their space, written or not. Each has an extent.
    pub reserved: BlockSet,
    /// Blocks that an operator has given up. Each has a checksum that fails its reads, and needs no extent.
    pub given_up: BlockSet,
}

impl ChunkRow {
    /// The extent that holds a block, if any does.
    pub fn extent_of(&self, block: u32) -> Option<&Extent> {
        let after = self.extents.partition_point(|extent| extent.at <= block);
        self.extents[..after].last().filter(|extent| block < extent.end())
    }

    /// The space of a range of blocks, in order, each run with its first block in the chunk.
    pub fn runs(&self, blocks: std::ops::Range<u32>) -> impl Iterator<Item = (u32, Run)> + '_ {
        let first = self.extents.partition_point(|extent| extent.end() <= blocks.start);
        self.extents[first..].iter().map_while(move |extent| {
            let from = extent.at.max(blocks.start);
            let to = extent.end().min(blocks.end);
            (from < to)
                .then(|| (from, Run { file: extent.file, start: extent.start + (from - extent.at), blocks: to - from }))
        })
    }

    /// Whether the chunk is equivalent to an absent one. An empty version above layer 0 is not: it hides older ones.
    pub fn is_absent(&self, chunk: ChunkKey) -> bool {
        chunk.born.0 == 0 && self.length == 0 && self.contenders.is_empty() && self.reserved.is_empty()
    }

    /// The digest that members compare, given the block checksums.
    pub fn digest(&self, sums: &[u32]) -> u32 {
        let sums = sums.iter().flat_map(|sum| sum.to_le_bytes());
        crc32(&sums.chain(self.contenders.summed()).chain(self.reserved.summed()).collect::<Vec<u8>>())
    }

    /// Blocks that have space.
    pub fn allocated(&self) -> u32 {
        self.extents.iter().map(|extent| extent.blocks).sum()
    }

    /// Blocks up to the chunk's length.
    pub fn blocks(&self) -> u32 {
        self.length.div_ceil(BLOCK_BYTES as u32)
    }

    /// The oldest format that can hold it.
    fn format(&self) -> u8 {
        match (self.given_up.is_empty(), self.reserved.is_empty()) {
            (false, _) => FORMAT_GIVEN_UP,
            (true, false) => FORMAT_RESERVED,
            (true, true) => FORMAT,
        }
    }

    pub fn encode(&self) -> Bytes {
        let contenders = self.contenders.list();
        let mut out = BytesMut::with_capacity(25 + 12 * self.extents.len() + 28 * contenders.len());
        out.put_u8(self.format());
        out.put_u32_le(self.length);
        put_number(&mut out, self.number);
        out.put_u16_le(contenders.len() as u16);
        out.put_u16_le(self.extents.len() as u16);
        for contender in contenders {
            out.put_u64_le(contender.session.0);
            out.put_u64_le(contender.last.0);
            out.put_u64_le(contender.cut.0);
            out.put_u32_le(contender.end);
        }
        for extent in &self.extents {
            out.put_u16_le(extent.at as u16);
            out.put_u16_le(extent.blocks as u16);
            out.put_u32_le(extent.file);
            out.put_u32_le(extent.start);
        }
        let separator = (!self.given_up.is_empty()).then_some(0..0);
        for blocks in self.reserved.ranges().iter().chain(&separator).chain(self.given_up.ranges()) {
            out.put_u16_le(blocks.start as u16);
            out.put_u16_le(blocks.end as u16);
        }
        out.freeze()
    }

    pub fn decode(key: &[u8], mut value: &[u8]) -> Result<Self, BadRow> {
        let bad = || BadRow { key: key.to_vec() };
        if value.len() < 25 {
            return Err(bad());
        }
        let format = value.get_u8();
        let length = value.get_u32_le();
        let number = get_number(&mut value);
        let contending = value.get_u16_le() as usize;
        let count = value.get_u16_le() as usize;
        let rest = value.len().checked_sub(contending * 28 + count * 12).ok_or_else(bad)?;
        if !rest.is_multiple_of(4) {
            return Err(bad());
        }
        let contender = |value: &mut &[u8]| Contender {
            session: SessionId(value.get_u64_le()),
            last: Sequence(value.get_u64_le()),
            cut: Sequence(value.get_u64_le()),
            end: value.get_u32_le(),
        };
        let contenders = (0..contending).map(|_| contender(&mut value)).collect();
        let contenders = Contenders::from_list(contenders).ok_or_else(bad)?;
        let extents: Vec<Extent> = (0..count)
            .map(|_| Extent {
                at: u32::from(value.get_u16_le()),
                blocks: u32::from(value.get_u16_le()),
                file: value.get_u32_le(),
                start: value.get_u32_le(),
            })
            .collect();
        let mut ranges = (0..rest / 4).map(|_| u32::from(value.get_u16_le())..u32::from(value.get_u16_le()));
        let reserved = ranges.by_ref().take_while(|blocks| format != FORMAT_GIVEN_UP || blocks.end > 0).collect();
        let reserved = BlockSet::from_ranges(reserved).ok_or_else(bad)?;
        let given_up = BlockSet::from_ranges(ranges.collect()).ok_or_else(bad)?;
        let ordered = extents.array_windows().all(|[first, next]| first.end() <= next.at);
        let bounded = extents.iter().all(|extent| extent.blocks > 0 && extent.end() <= CHUNK_BLOCKS as u32);
        let row = Self { length, number, extents, contenders, reserved, given_up };
        if ordered && bounded && format == row.format() { Ok(row) } else { Err(bad()) }
    }
}

/// Sums of 64 consecutive blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SumsRow {
    /// Bit `i`: block `i` of the row was written.
    pub written: u64,
    /// Sums of written blocks; [`ZERO_SUM`] for the others.
    pub sums: [u32; ROW_BLOCKS as usize],
}

impl Default for SumsRow {
    fn default() -> Self {
        Self { written: 0, sums: [ZERO_SUM; ROW_BLOCKS as usize] }
    }
}

impl SumsRow {
    /// The sum of a block of the row that was written.
    pub fn get(&self, slot: u32) -> Option<u32> {
        (self.written >> slot & 1 == 1).then(|| self.sums[slot as usize])
    }

    pub fn set(&mut self, slot: u32, sum: u32) {
        self.written |= 1 << slot;
        self.sums[slot as usize] = sum;
    }

    pub fn clear(&mut self, slot: u32) {
        self.written &= !(1 << slot);
        self.sums[slot as usize] = ZERO_SUM;
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(9 + 4 * self.written.count_ones() as usize);
        out.put_u8(FORMAT);
        out.put_u64_le(self.written);
        for slot in 0..ROW_BLOCKS {
            if let Some(sum) = self.get(slot) {
                out.put_u32_le(sum);
            }
        }
        out.freeze()
    }

    pub fn decode(key: &[u8], mut value: &[u8]) -> Result<Self, BadRow> {
        let bad = || BadRow { key: key.to_vec() };
        if value.len() < 9 || value.get_u8() != FORMAT {
            return Err(bad());
        }
        let mut row = Self { written: value.get_u64_le(), ..Self::default() };
        if value.len() != 4 * row.written.count_ones() as usize {
            return Err(bad());
        }
        for slot in 0..ROW_BLOCKS {
            if row.written >> slot & 1 == 1 {
                row.sums[slot as usize] = value.get_u32_le();
            }
        }
        Ok(row)
    }
}

/// What the index says of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupRow {
    pub last: OpNumber,
    pub settled: OpNumber,
}

impl GroupRow {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(34);
        out.put_u8(FORMAT);
        put_number(&mut out, self.last);
        put_number(&mut out, self.settled);
        out.put_u8(0);
        out.freeze()
    }

    pub fn decode(key: &[u8], mut value: &[u8]) -> Result<Self, BadRow> {
        if value.len() != 34 || value.get_u8() != FORMAT {
            return Err(BadRow { key: key.to_vec() });
        }
        Ok(Self { last: get_number(&mut value), settled: get_number(&mut value) })
    }
}

pub(crate) fn encode_position(position: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(9);
    out.put_u8(FORMAT);
    out.put_u64_le(position);
    out.freeze()
}

pub(crate) fn decode_position(key: &[u8], mut value: &[u8]) -> Result<u64, BadRow> {
    if value.len() != 9 || value.get_u8() != FORMAT {
        return Err(BadRow { key: key.to_vec() });
    }
    Ok(value.get_u64_le())
}

/// Encodes the key ranges touched under one number. There are several when copies for one member share a number.
pub(crate) fn encode_touched(ranges: &[KeyRange]) -> Bytes {
    codec::encode(ranges)
}

pub(crate) fn decode_touched(key: &[u8], value: &[u8]) -> Result<Vec<KeyRange>, BadRow> {
    codec::decode(value).map_err(|_| BadRow { key: key.to_vec() })
}

fn put_number(out: &mut BytesMut, number: OpNumber) {
    out.put_u64_le(number.epoch.0);
    out.put_u64_le(number.count.0);
}

fn get_number(from: &mut &[u8]) -> OpNumber {
    OpNumber { epoch: Epoch(from.get_u64_le()), count: OpCount(from.get_u64_le()) }
}

//! The journal's on-disk format. All numbers are little-endian, and every structure starts with what identifies it.
//!
//! ```text
//! NAME.super                two copies, 4 KiB apart, written alternately: a torn write damages only one
//!   0  magic "HFJSUPER"     40  life u32          64  segment_bytes u64
//!   8  crc32 of 12..72      44  zero u32
//!  12  format u16, zero u16 48  head u64          first live position; earlier records may be gone
//!  16  journal id u128      56  durable u64       a position that was durable when this was written
//!  32  generation u64                             the valid copy with the higher generation wins
//!
//! NAME.000000 …             segments of `segment_bytes`: zero-filled once, then reused
//!   0  magic "HFJSEGMT"     16  journal id u128
//!   8  crc32 of 12..48      32  sequence u64      the range of positions that the file now holds
//!  12  format u16, zero u16 40  previous_end u64  end of the previous segment's records, which were all
//!                                                 synced before this header was written
//! 4096 records, each beginning at a multiple of 8:
//!   0  crc32 of the journal id, 4..32 and the payload
//!   4  length u32           of the payload
//!   8  position u64         of this record; unique to one location, so stale data from an earlier use of the
//!                           file cannot pass for a current record
//!  16  durable u64          a position that was already durable: a gap below it is damage, not a torn write
//!  24  life u32             counts opens of the journal and never falls along the log, so a record that an earlier
//!                           life wrote beyond its torn tail cannot follow a record of this life
//!  28  zero u32
//!  32  payload, then zeros up to a multiple of 8
//! ```
//!
//! A position `p` lies in segment `p / body` at `4096 + p % body`, where `body = segment_bytes - 4096`.

use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Versions of the format, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Format {
    /// First release.
    V1 = 1,
}

/// Distance between the two superblocks, and the offset of a segment's first record. No current disk has larger
/// sectors, so a torn write of one structure never damages another.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// Records begin at multiples of this, in bytes.
pub(super) const ALIGNMENT: u64 = 8;
pub(super) const RECORD_HEADER_BYTES: u64 = size_of::<RecordHeader>() as u64;

const SUPER_MAGIC: [u8; 8] = *b"HFJSUPER";
const SEGMENT_MAGIC: [u8; 8] = *b"HFJSEGMT";
/// The checksum of a superblock or segment header covers the bytes from here on, after the magic and the checksum.
const SUM_FROM: usize = 12;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Superblock {
    magic: [u8; 8],
    crc: U32,
    format: U16,
    zero: U16,
    pub(super) id: U128,
    pub(super) generation: U64,
    pub(super) incarnation: U32,
    zero2: U32,
    pub(super) head: U64,
    pub(super) durable: U64,
    pub(super) segment_bytes: U64,
}

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct SegmentHeader {
    magic: [u8; 8],
    crc: U32,
    format: U16,
    zero: U16,
    pub(super) id: U128,
    pub(super) sequence: U64,
    pub(super) previous_end: U64,
}

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct RecordHeader {
    pub(super) crc: U32,
    pub(super) length: U32,
    pub(super) position: U64,
    pub(super) durable: U64,
    pub(super) incarnation: U32,
    zero: U32,
}

const _: () = assert!(size_of::<Superblock>() == 72 && size_of::<SegmentHeader>() == 48);
const _: () = assert!(size_of::<RecordHeader>() == 32 && RECORD_HEADER_BYTES.is_multiple_of(ALIGNMENT));

/// The result of decoding a superblock or a segment header.
#[derive(Debug)]
pub(super) enum Found<T> {
    /// Absent or torn.
    Nothing,
    /// Written by a later release, in this format version.
    Unknown(u16),
    Valid(T),
}

/// Checks the magic, checksum and format version of a superblock or segment header.
fn found<T: FromBytes + Immutable + KnownLayout>(bytes: &[u8], magic: [u8; 8]) -> Found<T> {
    let Some(bytes) = bytes.get(..size_of::<T>()) else { return Found::Nothing };
    let sum = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    if bytes[..8] != magic || sum != crc32fast::hash(&bytes[SUM_FROM..]) {
        return Found::Nothing;
    }
    let format = u16::from_le_bytes([bytes[12], bytes[13]]);
    match T::read_from_bytes(bytes) {
        Ok(value) if format == Format::V1 as u16 => Found::Valid(value),
        _ => Found::Unknown(format),
    }
}

fn sum(bytes: &[u8]) -> U32 {
    crc32fast::hash(&bytes[SUM_FROM..]).into()
}

/// The decoded fields of a superblock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SuperFacts {
    pub(super) id: u128,
    pub(super) generation: u64,
    pub(super) incarnation: u32,
    pub(super) head: u64,
    pub(super) durable: u64,
    pub(super) segment_bytes: u64,
}

impl Superblock {
    pub(super) fn encode(facts: &SuperFacts) -> Vec<u8> {
        let mut block = Self {
            magic: SUPER_MAGIC,
            crc: 0.into(),
            format: (Format::V1 as u16).into(),
            zero: 0.into(),
            id: facts.id.into(),
            generation: facts.generation.into(),
            incarnation: facts.incarnation.into(),
            zero2: 0.into(),
            head: facts.head.into(),
            durable: facts.durable.into(),
            segment_bytes: facts.segment_bytes.into(),
        };
        block.crc = sum(block.as_bytes());
        block.as_bytes().to_vec()
    }

    pub(super) fn decode(bytes: &[u8]) -> Found<SuperFacts> {
        match found::<Self>(bytes, SUPER_MAGIC) {
            Found::Nothing => Found::Nothing,
            Found::Unknown(format) => Found::Unknown(format),
            Found::Valid(block) => Found::Valid(SuperFacts {
                id: block.id.get(),
                generation: block.generation.get(),
                incarnation: block.incarnation.get(),
                head: block.head.get(),
                durable: block.durable.get(),
                segment_bytes: block.segment_bytes.get(),
            }),
        }
    }
}

impl SegmentHeader {
    pub(super) fn encode(id: u128, sequence: u64, previous_end: u64) -> Vec<u8> {
        let mut header = Self {
            magic: SEGMENT_MAGIC,
            crc: 0.into(),
            format: (Format::V1 as u16).into(),
            zero: 0.into(),
            id: id.into(),
            sequence: sequence.into(),
            previous_end: previous_end.into(),
        };
        header.crc = sum(header.as_bytes());
        header.as_bytes().to_vec()
    }

    pub(super) fn decode(bytes: &[u8]) -> Found<Self> {
        found(bytes, SEGMENT_MAGIC)
    }
}

/// Returns the size on disk of a record with this payload size.
pub(super) fn record_bytes(payload_bytes: u64) -> u64 {
    (RECORD_HEADER_BYTES + payload_bytes).next_multiple_of(ALIGNMENT)
}

/// The header fields that all records between two syncs share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    pub(super) id: u128,
    pub(super) durable: u64,
    pub(super) incarnation: u32,
}

/// Returns a record's checksum. It covers the journal id, so that foreign bytes, including a client's data, cannot pass
/// for a record.
fn record_sum<'a>(id: u128, header: &RecordHeader, payload: impl Iterator<Item = &'a [u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&id.to_le_bytes());
    hasher.update(&header.as_bytes()[4..]);
    for part in payload {
        hasher.update(part);
    }
    hasher.finalize()
}

/// Appends a record to a buffer.
pub(super) fn encode_record(into: &mut Vec<u8>, parts: &[&[u8]], position: u64, stamp: Stamp) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let start = into.len();
    let mut header = RecordHeader {
        crc: 0.into(),
        length: u32::try_from(length).expect("the caller bounds records").into(),
        position: position.into(),
        durable: stamp.durable.into(),
        incarnation: stamp.incarnation.into(),
        zero: 0.into(),
    };
    header.crc = record_sum(stamp.id, &header, parts.iter().copied()).into();
    into.reserve(record_bytes(length as u64) as usize);
    into.extend_from_slice(header.as_bytes());
    for part in parts {
        into.extend_from_slice(part);
    }
    into.resize(start + record_bytes(length as u64) as usize, 0);
}

/// A decoded, valid record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) payload: &'a [u8],
    pub(super) durable: u64,
    pub(super) incarnation: u32,
}

/// Decodes the record at the start of `bytes`. Returns `None` unless it is complete and belongs at `position`.
pub(super) fn decode_record(bytes: &[u8], id: u128, position: u64) -> Option<Record<'_>> {
    let (header, rest) = RecordHeader::ref_from_prefix(bytes).ok()?;
    // Check the position first: it rejects most candidates without computing a checksum.
    if header.position.get() != position {
        return None;
    }
    let payload = rest.get(..header.length.get() as usize)?;
    let whole = record_sum(id, header, std::iter::once(payload)) == header.crc.get() && header.incarnation.get() > 0;
    whole.then(|| Record { payload, durable: header.durable.get(), incarnation: header.incarnation.get() })
}

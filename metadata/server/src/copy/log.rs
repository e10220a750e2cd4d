//! The format of a copy's log: changes of rows, in records with checksums.
//!
//! ```text
//! a record:  length u32 | crc u32 | changes …                                 all numbers little-endian
//! a change:  table u8 | key length u16 | value length u32 | key | value       the length u32::MAX is a removal
//! ```
//! * The table is 0 for shard 0, and 1 for the shard of volumes.
//! * The CRC also covers the generation and the record's offset, so a misplaced or stale record does not pass.
//! * It holds rows and not commands, so reading it needs no state machine.

use holdfast_store::Batch;
use holdfast_types::limits::MESSAGE_BYTES_MAX;
use std::collections::BTreeMap;
use std::io::{self, Read};

const REMOVAL: u32 = u32::MAX;
const HEADER_BYTES: usize = 8;
/// A record ends once it has this many bytes of changes.
const RECORD_BYTES: usize = 1 << 20;
/// The largest valid record. A row fits into a message.
const RECORD_BYTES_MAX: u64 = 2 * MESSAGE_BYTES_MAX;

/// A row's new value, or its removal.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) table: u8,
    pub(super) key: &'a [u8],
    pub(super) value: Option<&'a [u8]>,
}

impl Change<'_> {
    fn encode(self, out: &mut Vec<u8>) {
        let key_bytes = u16::try_from(self.key.len()).expect("a table's key is short enough");
        let value_bytes = self.value.map_or(REMOVAL, |value| u32::try_from(value.len()).expect("a row is small"));
        out.push(self.table);
        out.extend_from_slice(&key_bytes.to_le_bytes());
        out.extend_from_slice(&value_bytes.to_le_bytes());
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value.unwrap_or_default());
    }
}

/// Appends the changes of a commit.
pub(super) fn encode(table: u8, batch: &Batch, out: &mut Vec<u8>) {
    for (key, value) in batch.iter() {
        Change { table, key, value: value.map(|value| &value[..]) }.encode(out);
    }
}

/// Takes the first change from `rest`. `None` at the end, or if it is incomplete.
pub(super) fn next_change<'a>(rest: &mut &'a [u8]) -> Option<Change<'a>> {
    let (&table, after) = rest.split_first()?;
    let (key_bytes, after) = after.split_first_chunk::<2>()?;
    let (value_bytes, after) = after.split_first_chunk::<4>()?;
    let (key, after) = after.split_at_checked(usize::from(u16::from_le_bytes(*key_bytes)))?;
    let (value, after) = match u32::from_le_bytes(*value_bytes) {
        REMOVAL => (None, after),
        bytes => after.split_at_checked(bytes as usize).map(|(value, after)| (Some(value), after))?,
    };
    *rest = after;
    Some(Change { table, key, value })
}

/// The records that put these changes at `offset` of a log. Of several changes of a row, they keep the last.
pub(super) fn records(mut changes: &[u8], generation: u64, offset: u64) -> Vec<u8> {
    let mut last = BTreeMap::new();
    while let Some(change) = next_change(&mut changes) {
        last.insert((change.table, change.key), change);
    }
    assert!(changes.is_empty(), "the tap queues whole changes");
    let mut out = Vec::new();
    let mut payload = Vec::new();
    while let Some((_, change)) = last.pop_first() {
        change.encode(&mut payload);
        if payload.len() >= RECORD_BYTES || last.is_empty() {
            let sum = crc(generation, offset + out.len() as u64, &payload);
            out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
            out.extend_from_slice(&sum.to_le_bytes());
            out.append(&mut payload);
        }
    }
    out
}

/// Reads the changes of the record at `offset`, and advances that.
pub(super) fn read_record(input: &mut impl Read, generation: u64, offset: &mut u64) -> io::Result<Vec<u8>> {
    let at = *offset;
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("its log is damaged at byte {at}"));
    let mut word = || {
        let mut bytes = [0; 4];
        input.read_exact(&mut bytes).map(|()| u32::from_le_bytes(bytes))
    };
    let (length, sum) = (word()?, word()?);
    if u64::from(length) > RECORD_BYTES_MAX {
        return Err(damaged());
    }
    let mut payload = vec![0; length as usize];
    input.read_exact(&mut payload)?;
    if crc(generation, at, &payload) != sum {
        return Err(damaged());
    }
    *offset += (HEADER_BYTES + payload.len()) as u64;
    Ok(payload)
}

fn crc(generation: u64, offset: u64, payload: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&generation.to_le_bytes());
    sum.update(&offset.to_le_bytes());
    sum.update(payload);
    sum.finalize()
}

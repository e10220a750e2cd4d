//! File contents that identify the write they came from.
//!
//! The workload accesses a file in slots of 1,536 bytes: 32 at its start and 32 across the first chunk boundary. A slot
//! holds one value: the number of the write that filled it, or 0. Slots are not block-aligned, so most writes cover
//! partial blocks.

use holdfast_client_core::Seek;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};

pub(super) const SLOT_BYTES: u64 = 1536;
/// Slots per file.
pub(super) const SLOTS: u64 = 64;
/// Slots per region.
pub(super) const REGION: u64 = SLOTS / 2;

/// The file offset of a slot.
pub(super) fn offset_of(slot: u64) -> u64 {
    if slot < REGION { slot * SLOT_BYTES } else { CHUNK_BYTES - REGION / 2 * SLOT_BYTES + (slot - REGION) * SLOT_BYTES }
}

/// A run of adjacent slots within one chunk. `choice` selects one of the possible runs.
pub(super) fn slots_within(chunk: u64, choice: u64) -> Option<std::ops::Range<u64>> {
    let across = REGION + REGION / 2;
    match chunk {
        0 if choice.is_multiple_of(2) => Some(0..REGION),
        0 => Some(REGION..across),
        1 => Some(across..SLOTS),
        _ => None,
    }
}

/// The slots that a byte range covers. The range must start at a slot boundary.
pub(super) fn slots_of(offset: u64, bytes: u64) -> std::ops::Range<u64> {
    let first = first_slot_from(offset);
    debug_assert_eq!(offset_of(first), offset, "scripts touch whole slots");
    first..first + bytes / SLOT_BYTES
}

/// The slots that overlap the hole reported by an lseek(2) result.
pub(super) fn slots_of_hole(offset: u64, seek: Seek, at: Option<u64>) -> impl Iterator<Item = u64> {
    let (start, end) = match (seek, at) {
        (Seek::Data, Some(at)) => (offset, at),
        (Seek::Hole, Some(at)) => (at, (at + 1).next_multiple_of(BLOCK_BYTES)),
        (_, None) => (offset, u64::MAX),
    };
    (0..SLOTS).filter(move |slot| {
        let first = offset_of(*slot);
        start < end && first < end && first + SLOT_BYTES > start
    })
}

/// The first slot at or after an offset.
pub(super) fn first_slot_from(offset: u64) -> u64 {
    (0..SLOTS).find(|slot| offset_of(*slot) >= offset).unwrap_or(SLOTS)
}

/// The bytes that store `value` in the given slots.
pub(super) fn fill(value: u64, slots: std::ops::Range<u64>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(((slots.end - slots.start) * SLOT_BYTES) as usize);
    for slot in slots {
        let word = (value << 8 | slot).to_le_bytes();
        (0..SLOT_BYTES / 8).for_each(|_| bytes.extend(word));
    }
    bytes
}

/// Decodes the value in a slot's bytes.
pub(super) fn value_in(slot: u64, bytes: &[u8]) -> Result<u64, String> {
    // Bytes past the end of the file count as zeros.
    let mut words = bytes.chunks(8).map(|word| {
        let mut whole = [0; 8];
        whole[..word.len()].copy_from_slice(word);
        u64::from_le_bytes(whole)
    });
    let first = words.next().unwrap_or(0);
    if bytes.len() as u64 != SLOT_BYTES && bytes.iter().any(|byte| *byte != 0) {
        return Err(format!("slot {slot} ends after {} bytes that are not zero", bytes.len()));
    }
    if let Some(other) = words.find(|word| *word != first) {
        return Err(format!("slot {slot} is torn: {first:x} and {other:x}"));
    }
    if first != 0 && first & 0xff != slot {
        return Err(format!("slot {slot} holds the data of slot {}", first & 0xff));
    }
    Ok(first >> 8)
}

/// The value in a slot that holds it only up to a block boundary, and nothing or zeros from there on.
pub(super) fn value_of_cut(slot: u64, bytes: &[u8]) -> Option<u64> {
    let length = offset_of(slot).next_multiple_of(BLOCK_BYTES) - offset_of(slot);
    let (written, rest) = bytes.split_at_checked(length as usize)?;
    let value = u64::from_le_bytes(*written.first_chunk()?) >> 8;
    (fill(value, slot..slot + 1).starts_with(written) && rest.iter().all(|byte| *byte == 0)).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cut_at_a_block_boundary_has_a_value() {
        // Its first 512 bytes end a block.
        let (slot, whole) = (53, fill(183, 53..54));
        let padded = |length: usize| [&whole[..length], &vec![0; whole.len() - length][..]].concat();
        assert_eq!([&whole[..512], &padded(512)].map(|bytes| value_of_cut(slot, bytes)), [Some(183); 2]);
        let older = [&whole[..512], &fill(7, 53..54)[512..]].concat();
        for bytes in [&whole[..504], &whole[..520], &padded(256), &padded(1024), &older, &fill(183, 52..53)[..512]] {
            assert_eq!(value_of_cut(slot, bytes), None, "{} bytes", bytes.len());
        }
    }
}

//! Makes a file's retained bytes dirty again, after storage may have lost them.

use super::assembly::complement;
use super::retained::flatten;
use super::state::File;
use holdfast_types::Instant;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_wire::chunk::ByteRange;

/// The bytes count as the file's first write, so that the syncs which are waiting now wait for them too.
const FIRST_WRITE: u64 = 1;

/// Has the stored bytes above the committed size flushed again, except where newer writes replace them.
pub(crate) fn write_again(file: &mut File, now: Instant) {
    let size = file.base().size;
    // Storage may be changing those bytes, and the retained ones would undo that.
    let may_be_outdated = file.queue.is_changing_data() || file.is_truncating() || file.retained.copied_to() > size;
    if !file.has_grown() || may_be_outdated {
        return;
    }
    // If the block with the committed end is lost, the leader has marked it, and storage refuses to write a part of it.
    let uncommitted = ByteRange::new(size.next_multiple_of(BLOCK_BYTES), u64::MAX);
    for (at, piece) in flatten(file.retained.pieces()) {
        let range = ByteRange::new(at, at + piece.len() as u64).within(uncommitted);
        if range.is_empty() {
            continue;
        }
        let dirty = file.data.dirty().ranges(range).map(|part| (part.start, part.end));
        let in_flight = file.data.in_flight_within(range.start, range.end);
        let newer = dirty.chain(in_flight.map(|(start, bytes)| (start, start + bytes.len() as u64))).collect();
        for (start, end) in complement(range.start, range.end, newer) {
            file.insert(start, piece.slice((start - at) as usize..(end - at) as usize), FIRST_WRITE, now);
        }
    }
    file.losses.acknowledge(FIRST_WRITE);
    file.size.on_storage_lost();
    // A sync of the mount skips a file whose last number is synced.
    file.data.next_number();
    file.data.hurry();
}

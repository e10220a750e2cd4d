//! What the writes to a file amount to when it is closed.

use super::state::File;
use bytes::Bytes;
use holdfast_types::Timestamp;
use holdfast_wire::patch::PATCH_BYTES_MAX;

/// The content of a new or emptied file at its `close`.
pub(crate) struct ClosedContent {
    /// The bytes from offset 0, without a gap.
    pub pieces: Vec<Bytes>,
    /// The number of the file's last write in it.
    pub number: u64,
    /// The time of that write, unless the file's time was set since.
    pub mtime: Option<Timestamp>,
}

impl ClosedContent {
    /// The dirty bytes of a new or emptied file, which must have no gap. They stay dirty.
    pub fn of(file: &mut File) -> Self {
        let mut pieces = Vec::new();
        file.data.overlay_dirty(0, u64::MAX, |_, piece| pieces.push(piece));
        Self { pieces, number: file.data.last_number(), mtime: file.size.attributes().mtime }
    }

    pub fn size(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }
}

/// What a crash would leave of a file's content, if nothing waited for its writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashLeaves {
    /// The old content or the new one, which may be the same.
    OldOrNew,
    /// The new content, or the empty file that an earlier `close` has left.
    EmptyOrNew,
    /// Perhaps a content that no `close` saw.
    Anything,
}

impl CrashLeaves {
    pub fn of(file: &File, request_bytes: u64) -> Self {
        match file.stored_end() {
            _ if !file.has_unsafe_data() => Self::OldOrNew,
            _ if !changes_at_once(file, request_bytes) => Self::Anything,
            0 if file.open.was_closed_empty() => Self::EmptyOrNew,
            // The file was created or truncated for this content, perhaps through another descriptor.
            0 => Self::Anything,
            _ => Self::OldOrNew,
        }
    }
}

/// Whether all that the present writers have changed becomes visible in one step.
fn changes_at_once(file: &File, request_bytes: u64) -> bool {
    if file.open.is_exposed() {
        return false;
    }
    let dirty = file.data.dirty();
    let Some(start) = dirty.start_above(0) else { return true };
    let end = dirty.end();
    // A flush is cut at a multiple of `request_bytes`, and at the reservation.
    let is_one_write = dirty.bytes() == end - start
        && start / request_bytes == (end - 1) / request_bytes
        && !(start + 1..end).contains(&file.limit())
        && !file.data.is_flushing();
    // An overwrite shows when it is stored, and an append when the size covers it.
    let is_overwrite = end <= file.stored_end() && file.surviving_size() == file.stored_end();
    let is_append = start >= file.stored_end();
    // The primary may cut a write that is larger than a patch into pieces, and fail between two of them.
    let stays_whole = end - start <= PATCH_BYTES_MAX as u64;
    is_one_write && ((is_overwrite && stays_whole) || is_append)
}

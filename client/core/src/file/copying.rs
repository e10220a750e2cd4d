//! The description and the progress of one call that has the storage nodes copy a range to the end of a file.

use crate::call::CallId;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{Generation, InodeId};
use holdfast_wire::chunk::ByteRange;

/// Changes whenever a file is truncated, by this mount or another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Truncations {
    pub generation: Generation,
    pub cuts: u64,
    /// The service does not count a truncation that removes only uncommitted bytes.
    pub local: u64,
}

/// The arguments of a call, and the source as the call has found it.
#[derive(Clone, Copy)]
pub(crate) struct Copying {
    pub id: CallId,
    pub source: InodeId,
    pub source_offset: u64,
    pub seen: Truncations,
    pub target: InodeId,
    /// In the target.
    pub range: ByteRange,
    /// The space grants were charged for it.
    pub is_charged: bool,
}

/// A copy whose requests are with storage.
pub(crate) struct SentCopy {
    pub copying: Copying,
    /// The target's length before.
    pub old_length: u64,
    pub has_failed: bool,
}

impl Copying {
    /// Where a byte of the target comes from.
    pub fn source_of(&self, offset: u64) -> u64 {
        self.source_offset + (offset - self.range.start)
    }

    /// The ranges of the requests. Each lies within one chunk of each file. `request_bytes` must tile a chunk.
    pub fn pieces(&self, request_bytes: u64) -> Vec<ByteRange> {
        let mut pieces = Vec::new();
        let mut start = self.range.start;
        while start < self.range.end {
            let in_source = CHUNK_BYTES - self.source_of(start) % CHUNK_BYTES;
            let end = (start + 1).next_multiple_of(request_bytes).min(start + in_source).min(self.range.end);
            pieces.push(ByteRange::new(start, end));
            start = end;
        }
        pieces
    }
}

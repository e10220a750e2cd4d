//! What the writes to a file amount to when it is closed.

use bytes::Bytes;
use holdfast_types::Timestamp;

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
    pub fn size(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }
}

//! What a pending call has sent to storage without a lease, and what follows from that once its session has ended.
//!
//! Invariant: a call begins again only if no other host can have seen any of these changes.

use holdfast_types::{ChunkKey, Sequence, SessionId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Attributes;
use serde::{Deserialize, Serialize};

/// A contended change that carries bytes of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentChange {
    pub session: SessionId,
    pub sequence: Sequence,
    pub chunk: ChunkKey,
    /// Within the file.
    pub range: ByteRange,
    /// The file's committed size and its count of truncations at that time.
    pub size: u64,
    pub cuts: u64,
}

/// The changes of one call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Sent {
    Changes(Vec<SentChange>),
    /// A previous worker has begun the call.
    Unknown,
}

/// What becomes of such a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// No other host can have seen any of its bytes.
    Unseen,
    /// All its bytes have become part of the file.
    Stored,
    /// It has taken effect in part, or the file no longer tells.
    Unknown,
}

impl Fate {
    /// `applied` says which changes their chunks have recorded, and `file` was read after that. `written`: the range of
    /// a call that needs nothing but its bytes.
    pub fn of(changes: &[SentChange], applied: &[bool], file: &Attributes, written: Option<ByteRange>) -> Self {
        // A truncation may have removed the bytes after another host saw them, and with them their record.
        if changes.iter().any(|change| (change.chunk.generation, change.cuts) != (file.generation, file.cuts)) {
            return Self::Unknown;
        }
        let mut applied: Vec<&SentChange> =
            changes.iter().zip(applied).filter_map(|(change, is_applied)| is_applied.then_some(change)).collect();
        // The leader has trimmed what the session stored above the size.
        if applied.iter().all(|change| change.range.start >= file.size) {
            return Self::Unseen;
        }
        let Some(written) = written else { return Self::Unknown };
        applied.sort_by_key(|change| change.range.start);
        let reach = |reached: u64, change: &&SentChange| match change.range.start <= reached {
            true => reached.max(change.range.end.min(change.size)),
            false => reached,
        };
        if applied.iter().fold(written.start, reach) >= written.end { Self::Stored } else { Self::Unknown }
    }
}

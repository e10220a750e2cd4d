//! Data that an operator has given up. Feature level 4.
//!
//! ```text
//! a group restarts without its data ──▶ unmarked ──a shard has marked its files' blocks──▶ serves that shard's mounts
//! a block: missing ──marked──▶ given up ──overwritten, removed, or zeros accepted──▶ ordinary
//! ```
//! A storage node cannot tell a missing block from a hole, so the leader of each shard tells it which blocks its files
//! use. A group that a metadata restore could not list is unmarked too. `docs/design/storage.md` explains the design.

use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES};
use holdfast_types::{ChunkKey, Epoch, GroupId, ShardId, Term, VolumeId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The most chunks in a page of given-up chunks. Their block numbers take at most 256 KiB.
pub const LISTED_MAX: usize = 128;
/// The most versions in one [`LossRequest::AcceptZeros`]. By eye: about a second of work for one group.
pub const ACCEPTED_MAX: usize = 1024;

/// A change of the marks of one chunk. Applying it twice changes nothing more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    /// The blocks that the file uses. Those that the chunk lacks are given up.
    pub used: Vec<Range<u32>>,
    /// The other given-up blocks become holes.
    pub clears_others: bool,
    /// The file's end within the chunk, or the chunk's size if the file goes on.
    pub end: u32,
    /// The file has no holes, so a chunk that is shorter than `end` has lost bytes.
    pub is_dense: bool,
}

impl Marks {
    /// Changes no block. Like any change, it gives its layer a version of its own.
    pub const NONE: Self = Self { used: Vec::new(), clears_others: false, end: CHUNK_BYTES as u32, is_dense: false };

    /// Makes every given-up block a hole.
    pub fn zeros() -> Self {
        Self { clears_others: true, ..Self::NONE }
    }

    /// Whether its ranges are sorted, apart, and below its end.
    pub fn is_valid(&self) -> bool {
        let blocks = self.end.div_ceil(BLOCK_BYTES as u32);
        blocks <= CHUNK_BLOCKS as u32
            && self.used.iter().all(|range| range.start < range.end && range.end <= blocks)
            && self.used.is_sorted_by(|first, second| first.end < second.start)
    }
}

/// A request about given-up data. Answer: `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossRequest {
    /// The sender's shard has marked all that its files lack in these groups. Sent by metadata servers.
    Marked {
        /// The term in which the sender leads its shard.
        term: Term,
        /// Each with the epoch in which it restarted.
        groups: Vec<(GroupId, Epoch)>,
    },
    /// Starts to turn given-up blocks into holes. A new leader forgets it, so the caller lists the blocks again.
    AcceptZeros {
        /// The volume that accepts them.
        volume: VolumeId,
        /// The versions that only this volume and its snapshots read.
        cleared: Vec<ChunkKey>,
        /// The versions to create first, because other volumes read the present ones too.
        forked: Vec<ChunkKey>,
    },
}

impl LossRequest {
    /// The shard that answers it.
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Marked { .. } => ShardId::CLUSTER,
            Self::AcceptZeros { volume, .. } => volume.shard(),
        }
    }
}

//! Data that an operator has given up. Feature level 4.
//!
//! ```text
//! a group restarts without its data ──▶ unmarked ──a shard has marked its files' blocks──▶ serves that shard's mounts
//! a block: missing ──marked──▶ given up ──overwritten, removed, taken back, or zeros accepted──▶ ordinary
//! ```
//! A storage node cannot tell a missing block from a hole, so the leader of each shard tells it which blocks its files
//! use. A group that a metadata restore could not list is unmarked too. `docs/design/storage.md` explains the design.

use crate::extensions::{Extension, tag};
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES};
use holdfast_types::{ChunkKey, Epoch, GroupId, MemberId, OpNumber, SnapshotNumber, Term, VolumeId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The most chunks in a page of given-up chunks. Their block numbers take at most 256 KiB.
pub const LISTED_MAX: usize = 128;
/// The most versions in one [`LossRequest::AcceptZeros`]. By eye: about a second of work for one group.
pub const ACCEPTED_MAX: usize = 1024;
/// The most blocks that one request reads from a kept replica, or takes back: 1 MiB.
pub const TAKEN_BLOCKS_MAX: usize = 256;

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

    /// Records that a cut has split the block at `end`, if that is given up. The bytes after the cut are then never taken
    /// back, even if the chunk grows again. Feature level 5.
    pub fn cut(end: u32) -> Self {
        Self { end, ..Self::NONE }
    }

    /// Whether [`Self::cut`] has made it.
    pub fn is_cut(&self) -> bool {
        !self.end.is_multiple_of(BLOCK_BYTES as u32) && *self == Self::cut(self.end)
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

/// The replicas that are neither discarded nor resynced, because they have blocks that their groups have given up. Each
/// primary reports those of its group: an extension of the heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptReplicas(pub Vec<(GroupId, MemberId)>);

impl Extension for KeptReplicas {
    const TAG: u16 = tag::KEPT_REPLICAS;
}

/// What a disk can supply of one version of a chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntactVersion {
    pub layer: SnapshotNumber,
    /// The last operation that changed it on this disk.
    pub number: OpNumber,
    /// The blocks that are written or reserved, and not known to be lost. Sorted and apart.
    pub blocks: Vec<Range<u32>>,
}

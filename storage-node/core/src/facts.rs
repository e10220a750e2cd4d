//! What the local store reports about a chunk. [`crate::local`] has the contract.

use crate::blocks::BlockSet;
use crate::contenders::Contenders;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{ChunkKey, OpNumber};
use holdfast_wire::group::SharedBlocks;
use holdfast_wire::inventory::{Listing, StoredVersion};
use holdfast_wire::loss::IntactVersion;
use std::ops::Range;

/// The number of a block that cannot be read, and the checksum that it should have.
pub type BadBlock = (u32, u32);

/// The space that some blocks of a version have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cover {
    /// At least one block has no space, or shares its space with another version.
    Lacking,
    /// Each is written or reserved.
    Own,
    /// All are reserved, and none is written.
    Unused,
}

/// One version of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub chunk: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// Whether its contender list has entries.
    pub has_contenders: bool,
    /// The offset just past its reservation; 0 without one.
    pub reserved_end: u32,
    /// Whether a truncation has given it its length.
    pub is_cut: bool,
    /// Its blocks that no other version shares, if they were counted.
    pub unshared_blocks: u32,
}

impl Version {
    /// Whether all that it does is hide older versions.
    pub fn is_tombstone(&self) -> bool {
        self.length == 0 && !self.has_contenders && !self.has_reservation()
    }

    /// Whether it has a reservation.
    pub fn has_reservation(&self) -> bool {
        self.reserved_end > 0
    }

    /// A listing in the form in which it is sent.
    pub fn listing(versions: &[Self], through: ChunkKey) -> Listing {
        let sent = |&Self { chunk, length, reserved_end, has_contenders, is_cut, .. }: &Self| {
            let ends_at_cut = is_cut && reserved_end <= length.next_multiple_of(BLOCK_BYTES as u32);
            StoredVersion {
                chunk,
                length,
                reserved_end: if ends_at_cut { length } else { reserved_end },
                has_contenders,
            }
        };
        Listing { versions: versions.iter().map(sent).collect(), through }
    }
}

/// The parts of a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Composition {
    /// Its length in bytes.
    pub length: u32,
    /// The blocks that it shares with the older version that has the most of them.
    pub shared: Option<SharedBlocks>,
    /// Its other written blocks, sorted and disjoint.
    pub own: Vec<Range<u32>>,
    /// Its reservation.
    pub reserved: BlockSet,
    /// Last contended changes.
    pub contenders: Contenders,
}

/// A chunk, to be compared with another member's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkSums {
    /// Length in bytes.
    pub length: u32,
    /// A sum for each block that has a byte below the length.
    pub sums: Vec<u32>,
    /// The blocks that are not holes.
    pub written: BlockSet,
    /// Its reservation.
    pub reserved: BlockSet,
    /// Last contended changes.
    pub contenders: Contenders,
}

/// The state of a version's blocks, according to the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionBlocks {
    pub chunk: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// Number of the last change.
    pub number: OpNumber,
    /// The blocks that are written or reserved, and not known to be lost.
    pub intact: BlockSet,
    /// The given-up blocks, ascending.
    pub given_up: Vec<BadBlock>,
}

impl VersionBlocks {
    /// The form in which an administrator gets it.
    pub fn to_intact(&self) -> IntactVersion {
        IntactVersion { layer: self.chunk.born, number: self.number, blocks: self.intact.ranges().to_vec() }
    }
}

/// A chunk that was read whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Length in bytes.
    pub length: u32,
    /// As in [`ChunkSummary`].
    pub digest: u32,
    /// BLAKE3 over each non-zero block's number (4 bytes, little-endian) and bytes. Meaningless if a block is `bad`.
    pub hash: [u8; 32],
    /// Damaged blocks.
    pub bad: Vec<BadBlock>,
    /// Bytes read.
    pub bytes: u64,
}

/// A chunk as the store holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkSummary {
    pub chunk: ChunkKey,
    /// The offset just past the last written byte.
    pub length: u32,
    /// Number of the last change.
    pub number: OpNumber,
    /// CRC-32 of the block sums, the contenders and the reservation: equal summaries mean equal chunks.
    pub digest: u32,
}

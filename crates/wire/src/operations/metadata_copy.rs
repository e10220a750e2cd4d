//! The copy of its tables that a metadata server keeps on a data disk, and the requests with which a restore reads it
//! from that disk's storage node. Protocol level 6.
//!
//! ```text
//! STORE/.metadata-copy/shard-N/manifest          names one generation, and how much of its log counts
//!                              base-GENERATION   the rows of shard 0 and of shard N, as a metadata backup
//!                              log-GENERATION    the changes of rows since then
//! ```
//!
//! Invariant: the manifest is written last, so everything that it names is durable.

use crate::codec;
use crate::extensions::Extensions;
use crate::history::Watermark;
use bytes::Bytes;
use holdfast_types::checksum::crc32;
use holdfast_types::{ClusterId, DiskId, LogIndex, ServerId, ShardId, Term, Timestamp};
use serde::{Deserialize, Serialize};

/// The directory of the copies in a storage node's store. The node takes no name with a dot for a file of its own.
pub const DIRECTORY: &str = ".metadata-copy";
/// The name of a copy's [`Manifest`].
pub const MANIFEST: &str = "manifest";
/// The most bytes that one [`CopyRequest::Read`] returns.
pub const READ_BYTES_MAX: u64 = 1 << 20;

const MAGIC: &[u8; 8] = b"HFCOPY01";
/// One sector, which a disk overwrites atomically.
const MANIFEST_BYTES: usize = 512;

/// The directory of a shard's copy, relative to the store.
pub fn directory_of(shard: ShardId) -> String {
    format!("{DIRECTORY}/shard-{}", shard.0)
}

/// Describes one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub cluster: ClusterId,
    /// The server that wrote it.
    pub server: ServerId,
    /// That server's shard of volumes.
    pub shard: ShardId,
    /// The format of the rows, as in a server's IDENTITY.
    pub rows_format: u32,
    /// A random number in the names of the base and the log.
    pub generation: u64,
    /// The length of the base.
    pub base_bytes: u64,
    /// The length of the log. Later bytes are those of an interrupted append.
    pub log_bytes: u64,
    /// The last entry of shard 0 and of `shard` whose changes it has.
    pub at: [(LogIndex, Term); 2],
    /// When it was last known to be level with the leaders, by the server's clock.
    pub current_at: Timestamp,
    /// Later fields.
    pub extensions: Extensions,
}

impl Manifest {
    /// The content of its file: a magic, a CRC-32 of the rest, the record's length as `u16`, the record, and zeros.
    pub fn seal(&self) -> Vec<u8> {
        let record = codec::encode(self);
        let mut rest = [&(record.len() as u16).to_le_bytes()[..], &record].concat();
        assert!(rest.len() <= MANIFEST_BYTES - 12, "a manifest fits into one sector");
        rest.resize(MANIFEST_BYTES - 12, 0);
        [&MAGIC[..], &crc32(&rest).to_le_bytes(), &rest].concat()
    }

    /// `None` if the content is damaged.
    pub fn unseal(content: &[u8]) -> Option<Self> {
        let (sum, rest) = content.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
        let (length, record) = rest.split_first_chunk::<2>().filter(|_| crc32(rest) == u32::from_le_bytes(*sum))?;
        codec::decode(record.get(..usize::from(u16::from_le_bytes(*length)))?).ok()
    }

    /// The length of one of its files.
    pub fn bytes_of(&self, part: Part) -> u64 {
        match part {
            Part::Base => self.base_bytes,
            Part::Log => self.log_bytes,
        }
    }
}

/// One of the two files of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// The rows.
    Base,
    /// Their later changes.
    Log,
}

impl Part {
    /// Its name in the copy's directory.
    pub fn file_name(self, generation: u64) -> String {
        match self {
            Self::Base => format!("base-{generation:016x}"),
            Self::Log => format!("log-{generation:016x}"),
        }
    }
}

/// A request to a storage node about the copies on its disks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Answer: `Held`.
    List,
    /// Reads a piece of a file. Answer: `Piece`.
    Read {
        /// The disk that has the copy.
        disk: DiskId,
        /// The copy's shard of volumes.
        shard: ShardId,
        /// The generation in its manifest.
        generation: u64,
        /// The file.
        part: Part,
        /// Where the piece begins.
        offset: u64,
    },
}

/// An answer to a [`CopyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyAnswer {
    /// What the node's disks have.
    Held(HeldCopies),
    /// Up to [`READ_BYTES_MAX`] bytes. Empty at the end of the file.
    Piece(Bytes),
}

/// The copies on a storage node's disks, and the evidence of how new a copy should be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldCopies {
    /// Each copy, with its disk.
    pub copies: Vec<(DiskId, Manifest)>,
    /// Each disk's watermark, and when the node stored it.
    pub watermarks: Vec<(Watermark, Timestamp)>,
}

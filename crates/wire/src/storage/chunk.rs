//! Requests from clients to storage nodes. Data is sent as the frame's payload, and its checksums in the message.
//!
//! The range is split at the chunk's 4 KiB boundaries, and each piece has a CRC-32 (`types::checksum::piece_sums`).

use crate::storage::key_range::KeyRange;
use crate::storage::patch::CopyRun;
use crate::storage::stamp::Stamp;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, Generation, GroupId, InodeId, MapVersion, OpNumber, Sequence, SessionId,
    SnapshotNumber, Term, VolumeId,
};
use serde::{Deserialize, Serialize};

pub use crate::encoding::range::ByteRange;

/// A request to a group's primary. At feature level 2, any in-sync member may serve a `Read`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRequest {
    /// The requesting session.
    pub session: SessionId,
    /// The change's sequence number in its session, from 1; 0 for reads. A retry keeps it.
    pub sequence: Sequence,
    /// All of the session's changes *to this group* below this number were answered or abandoned. A late duplicate is
    /// refused.
    pub floor: Sequence,
    /// The minimum map version that the server must have.
    pub map_min: MapVersion,
    /// In a session's read, a nonzero term lets the server skip confirming its epoch with the other members. The
    /// client sets it if its lease excludes other writers, and it has confirmed this epoch since the last of them
    /// finished (docs/design/overview.md, "Reads"). The value is the lease's term, for diagnosis only.
    ///
    /// In a session's write, [`ChunkRequest::ACKNOWLEDGED`] lets the bytes use the disks' reserve. Releases before 0.6.0
    /// ignore it.
    ///
    /// In a request of the metadata service, it is the term in which the sender leads its shard. A term below that
    /// shard's in the map's `service_terms` is refused.
    pub term: Term,
    /// In a request of the metadata service about a [`crate::family::Family`]: for a purge, the layer in which the file
    /// was deleted; otherwise a layer on the branch of the volume that is meant. A session's layer is in the map.
    pub snapshot: SnapshotNumber,
    pub group: GroupId,
    /// Epoch of the view that the client knows.
    pub epoch: Epoch,
    /// Whether the chunk records the change's sequence number, and why.
    pub tracking: Tracking,
    /// For a write under the volume lease: once this write is durable, so is the file up to the write's end. The chunk
    /// records that position until the session commits the size or ends (docs/design/overview.md, "File sizes").
    ///
    /// For a metadata leader's cut, from feature level 6: the file was truncated here, which the chunk records.
    pub ends: bool,
    /// This is a retry, and an earlier attempt may have been applied.
    pub repeated: bool,
    /// The operation.
    pub op: ChunkOp,
}

impl ChunkRequest {
    /// The `term` of a write whose bytes the mount has acknowledged, so that no caller could hear of a refusal.
    pub const ACKNOWLEDGED: Term = Term(1);

    /// Whether it is such a write.
    pub fn is_acknowledged(&self) -> bool {
        let is_write = matches!(self.op, ChunkOp::Write { .. } | ChunkOp::Patch { .. });
        is_write && !self.session.is_service() && self.term == Self::ACKNOWLEDGED
    }
}

/// Why a chunk records the sequence number of a change. Up to release 0.4.0 this was a `bool`, whose two values have the
/// encoding of the first two variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tracking {
    /// It does not.
    Untracked,
    /// Other sessions may change the same chunk, and a retry must never undo their later writes. A session has at most
    /// one such change in flight per chunk.
    Contended,
    // ---- feature level 5 ----
    /// The file's only writer replaces stored bytes, and may end before it commits their time. See
    /// [`crate::overwrites`].
    Overwrite,
}

/// An operation on a group's chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum ChunkOp {
    /// Writes the payload at `offset`. The range lies within the chunk. Answer: `Done`.
    Write {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Checksums of the payload's pieces.
        sums: Vec<u32>,
    },
    /// Makes a range read as zeros; bytes beyond the chunk's length stay absent. Answer: `Done`.
    Zero {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Length in bytes.
        length: u32,
    },
    /// Removes bytes at or above `length`. Answer: `Done`.
    Cut {
        chunk: ChunkKey,
        /// The chunk's maximum length afterwards.
        length: u32,
    },
    /// Deletes every chunk of one generation of an inode, at or above an index, that this group holds. Answer: `Done`.
    Delete {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to delete.
        from: ChunkIndex,
    },
    /// Deletes every chunk of a volume that this group holds. Answer: `Done`.
    DeleteVolume { volume: VolumeId },
    /// Reads a range of a chunk. Answer: `Data`.
    Read {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Bytes wanted.
        length: u32,
    },
    /// Asks whether a contended change of this session was applied after the chunk's last cut. Answer: `Made`.
    Made {
        chunk: ChunkKey,
        /// The change's sequence number.
        sequence: Sequence,
    },
    /// Finds this group's highest chunk of an inode's generation, at or above an index. Answer: `Highest`.
    Highest {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to consider.
        from: ChunkIndex,
    },
    /// Lists the written ranges of an inode's generation in this group's chunks. Answer: `Allocated`.
    Allocated {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to consider.
        from: ChunkIndex,
        /// The last chunk index to consider.
        upto: ChunkIndex,
    },
    /// Asks for the offset up to which a session made a file durable under the volume lease. Only this group's chunks
    /// at or above an index are consulted. Answer: `End`.
    End {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to consider.
        from: ChunkIndex,
        /// The session that wrote.
        session: SessionId,
    },
    // ---- feature level 2 ----
    /// Preallocates disk space for a range, so that a full pool does not refuse writes to it. Answer: `Done`.
    Allocate {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Length in bytes.
        length: u32,
    },
    /// Examines the first chunks of a range of one family. Sent by the metadata service. Answer: `Surveyed`.
    Survey {
        /// The keys.
        range: KeyRange,
    },
    /// Deletes the versions in a range of one family that no member reads. Sent by the metadata service. Answer: `Done`.
    Collect {
        /// The keys.
        range: KeyRange,
    },
    // ---- feature level 3 ----
    /// Lists the versions of the first chunks of a range of one family. Sent by the metadata service. Answer: `Listed`.
    List {
        /// The keys.
        range: KeyRange,
    },
    /// Like `Write`, with bytes that the primary reads from a chunk of the same volume. Each attempt reads them anew.
    /// Answer: `Done`.
    Copy {
        /// The chunk to write.
        chunk: ChunkKey,
        /// First byte within that chunk.
        offset: u32,
        /// The chunk to read, in any group.
        source: ChunkKey,
        /// First byte within that chunk.
        source_offset: u32,
        /// Length in bytes, at most [`crate::copy::COPY_BYTES_MAX`].
        length: u32,
    },
    // ---- feature level 4 ----
    /// Changes which blocks of a chunk are [given up](crate::loss). Sent by the metadata service. Answer: `Done`.
    MarkLost {
        /// The chunk, in the layer of the volume or snapshot that is meant.
        chunk: ChunkKey,
        /// The change.
        marks: crate::loss::Marks,
    },
    /// Writes several ranges in one atomic step. See [`crate::patch`]. Answer: `Done`.
    Patch {
        chunk: ChunkKey,
        /// The ranges, in the order of their bytes in the payload.
        runs: Vec<CopyRun>,
    },
    // ---- feature level 5 ----
    /// Asks for a session's last [tracked](Tracking) change of this group's chunks of a file. The answer is final once the
    /// session is fenced. Answer: `LastChange`.
    LastChange {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to consider.
        from: ChunkIndex,
        /// The last chunk index to consider.
        upto: ChunkIndex,
        /// The session that wrote.
        session: SessionId,
    },
    /// Writes the payload in place of whole [given-up](crate::loss) blocks. Sent by an administrator, without a session.
    /// Answer: `Done`, `StaleSequence` if one is no longer given up, or `BadBlock` if the payload ends too early in one.
    TakeBack {
        /// The version. If it is absent, it is first forked from the one that its layer reads, even without a payload.
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Checksums of the blocks.
        sums: Vec<u32>,
    },
    /// A `Read` by a mount with a disk cache. Answer: `Unchanged` if the chunk has this stamp, and otherwise `Stamped`.
    ReadUnless {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Bytes wanted.
        length: u32,
        /// The stamp under which the mount has cached the range, if it has.
        stamp: Option<Stamp>,
    },
}

/// A node adds no more chunks to an `Allocated` answer once it has this many ranges. A chunk has at most half as many
/// ranges as blocks. Estimated to be a few milliseconds of work for a disk.
pub const ALLOCATED_RANGES_MAX: usize = 256;

impl ChunkOp {
    /// The chunk, if the operation is on a single one.
    pub fn chunk(&self) -> Option<ChunkKey> {
        match self {
            Self::Write { chunk, .. }
            | Self::Patch { chunk, .. }
            | Self::Zero { chunk, .. }
            | Self::Cut { chunk, .. }
            | Self::Allocate { chunk, .. }
            | Self::Copy { chunk, .. }
            | Self::MarkLost { chunk, .. }
            | Self::TakeBack { chunk, .. }
            | Self::Made { chunk, .. }
            | Self::ReadUnless { chunk, .. }
            | Self::Read { chunk, .. } => Some(*chunk),
            Self::Delete { .. }
            | Self::DeleteVolume { .. }
            | Self::Highest { .. }
            | Self::Allocated { .. }
            | Self::End { .. }
            | Self::LastChange { .. }
            | Self::Survey { .. }
            | Self::List { .. }
            | Self::Collect { .. } => None,
        }
    }

    /// The chunk, offset and length, if the operation reads a chunk's bytes.
    pub fn read_range(&self) -> Option<(ChunkKey, u32, u32)> {
        match *self {
            Self::Read { chunk, offset, length } | Self::ReadUnless { chunk, offset, length, .. } => {
                Some((chunk, offset, length))
            }
            _ => None,
        }
    }

    /// Whether the operation modifies data, and is therefore numbered, replicated and applied exactly once.
    pub fn is_change(&self) -> bool {
        match self {
            Self::Write { .. }
            | Self::Patch { .. }
            | Self::Zero { .. }
            | Self::Cut { .. }
            | Self::Delete { .. }
            | Self::DeleteVolume { .. }
            | Self::Allocate { .. }
            | Self::Copy { .. }
            | Self::MarkLost { .. }
            | Self::TakeBack { .. }
            | Self::Collect { .. } => true,
            Self::Read { .. }
            | Self::ReadUnless { .. }
            | Self::Made { .. }
            | Self::Highest { .. }
            | Self::Allocated { .. }
            | Self::End { .. }
            | Self::LastChange { .. }
            | Self::List { .. }
            | Self::Survey { .. } => false,
        }
    }

    /// Whether it writes or zeroes bytes of a file below the offset `end`.
    pub fn overwrites(&self, end: u64) -> bool {
        let first = match self {
            Self::Write { chunk, offset, .. } | Self::Zero { chunk, offset, .. } => Some((chunk, *offset)),
            Self::Patch { chunk, runs } => runs.first().map(|run| (chunk, run.offset)),
            _ => None,
        };
        first.is_some_and(|(chunk, offset)| {
            chunk.index.0.saturating_mul(CHUNK_BYTES).saturating_add(offset.into()) < end
        })
    }

    /// The volume it touches.
    pub fn volume(&self) -> VolumeId {
        match self {
            Self::Write { chunk, .. }
            | Self::Patch { chunk, .. }
            | Self::Zero { chunk, .. }
            | Self::Cut { chunk, .. }
            | Self::Allocate { chunk, .. }
            | Self::Copy { chunk, .. }
            | Self::MarkLost { chunk, .. }
            | Self::TakeBack { chunk, .. }
            | Self::Made { chunk, .. }
            | Self::ReadUnless { chunk, .. }
            | Self::Read { chunk, .. } => chunk.volume,
            Self::Delete { volume, .. }
            | Self::DeleteVolume { volume }
            | Self::Highest { volume, .. }
            | Self::Allocated { volume, .. }
            | Self::LastChange { volume, .. }
            | Self::End { volume, .. } => *volume,
            Self::Survey { range } | Self::Collect { range } | Self::List { range } => range.first.volume,
        }
    }
}

/// The answer to a [`ChunkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkAnswer {
    /// Durable on every member in sync.
    Done {
        /// The operation's number.
        number: OpNumber,
    },
    /// The data is the payload. If it is shorter than requested, the rest reads as zeros.
    Data {
        /// Checksums of the payload's pieces.
        sums: Vec<u32>,
    },
    /// The highest chunk and its length in bytes, if there is any.
    Highest {
        /// Index and length.
        found: Option<(ChunkIndex, u32)>,
    },
    /// The written ranges: sorted, disjoint, and in whole blocks clipped to each chunk's length. Within this group's
    /// chunks, the gaps between them read as zeros.
    Allocated {
        ranges: Vec<ByteRange>,
        /// The answer covers the group's chunks up to this index, which is at least the first one requested.
        through: ChunkIndex,
    },
    /// The answer to `Made`.
    Made {
        /// The change was applied, and the chunk has not been cut since.
        stands: bool,
    },
    /// The request was refused.
    Refused(Refusal),
    /// The answer to `End`.
    End {
        /// The file offset up to which the data is durable. 0 if none is recorded, or the record was cut.
        end: u64,
    },
    // ---- feature level 2 ----
    /// The answer to `Survey`.
    Surveyed {
        /// The answer covers the range up to this key.
        through: ChunkKey,
        /// What each member alone holds there. Too little while there is garbage.
        held: crate::family::Held,
        /// Whether a `Collect` would delete something there.
        has_garbage: bool,
    },
    // ---- feature level 3 ----
    /// The answer to `List`.
    Listed(crate::inventory::Listing),
    // ---- feature level 5 ----
    /// The answer to `LastChange`.
    LastChange(crate::overwrites::LastChange),
    /// Like `Data`, for a `ReadUnless`.
    Stamped {
        /// Checksums of the payload's pieces.
        sums: Vec<u32>,
        stamp: Stamp,
    },
    /// The chunk has the stamp of the `ReadUnless`. There is no payload.
    Unchanged {
        /// Checksums of the whole blocks that the range touches below the chunk's length, with zeros beyond that length.
        sums: Vec<u32>,
    },
}

/// Why a request was refused. A refused message will have no further effect. Only a large write that is not
/// contended may have had one: its first pieces may be stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The client's view differs from the server's. Fetch a map of at least this version, and retry.
    #[error("epoch {asked} is not the group's epoch; the server is at {current}, map {version}")]
    WrongEpoch {
        /// The client's epoch.
        asked: Epoch,
        /// The server's epoch; 0 if it is not a member.
        current: Epoch,
        /// The server's map version.
        version: MapVersion,
    },
    /// Ask the primary. A member also says this of a read that it cannot serve at the moment.
    #[error("not the group's primary")]
    NotPrimary,
    /// The server's map is older than `map_min`, and it is fetching a newer one. Retry.
    #[error("the server's map {have} is older than the request requires")]
    OldMap {
        /// The server's map version.
        have: MapVersion,
    },
    /// The session has ended permanently.
    #[error("the session is over")]
    SessionEnded,
    /// Whether the change was applied is no longer known: too many sessions have changed the chunk since.
    #[error("the outcome of the request is no longer known")]
    Unknown,
    /// The sequence number is below the floor, or the request came from a deposed metadata leader.
    #[error("stale sequence")]
    StaleSequence,
    /// The session may not do this.
    #[error("not allowed for this session")]
    Forbidden,
    /// The payload does not match its checksums: it was damaged in transit. Send it again.
    #[error("the payload does not match its checksums")]
    Damaged,
    /// The range or message is invalid.
    #[error("malformed request")]
    Malformed,
    /// The disk is full. Deletes and cuts still work.
    #[error("no space left on the group's disks")]
    NoSpace,
    /// A stored block is bad here; read another member, or wait for its repair.
    #[error("stored data is damaged")]
    BadBlock,
    /// The group is reconciling after a view change, or has too few members in sync. Retry.
    #[error("group not serving: {reason}")]
    NotServing {
        /// Why, for status and log.
        reason: String,
    },
    /// The disk has failed and is leaving its views. Retry with a newer map.
    #[error("disk failure")]
    Io,
    // ---- feature level 3 ----
    /// The source of a `Copy` is damaged, or its group has not answered.
    #[error("the source of the copy cannot be read")]
    SourceUnread,
}

impl Refusal {
    /// The answer to [`ChunkOp::DeleteVolume`] when the group has removed some chunks and has more. The leader knows it by
    /// its text, which must not change. Leaders before 0.4.0 take it for a failure, and also repeat the request.
    pub fn unfinished() -> Self {
        Self::NotServing { reason: "the deleted volume has more chunks".into() }
    }
}

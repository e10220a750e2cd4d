//! One-way messages between the members of a group, sent on one ordered stream per pair of nodes.
//!
//! ```text
//! member ── Here ───────────────────────────────────────────▶ primary      the member has entered this epoch
//! member ◀─ Query ─── primary      member ── Report ────────▶ primary      view change: what may differ
//! member ◀─ Compare ─ primary      member ── Differences ───▶ primary      reconciliation and resync
//! member ◀─ Operation, Idle ─ …    member ── Persisted ─────▶ primary      the stream of operations
//! member ◀─ Confirm ─ member       member ── Confirmed ─────▶ member       epoch check before a read
//! member ◀─ Check, Scrubbed ─ …    member ── Checked ───────▶ primary      scrub
//! member ── Fetch ──▶ member       member ── Fetched ───────▶ member       repair of damaged blocks
//! member ── Stale ──▶ a sender in an older epoch                           fetch a newer map
//! ```
//!
//! A stream belongs to one (epoch, primary, member, `stream`). Its positions start at 1 and have no gaps. It carries
//! the group's numbered operations, and copies (repairs) for this member only. A copy has the number of the preceding
//! operation, which places it in the primary's order. Messages may be lost when a connection breaks; the protocol
//! assumes nothing else.

use crate::storage::chunk::Tracking;
pub use crate::storage::key_range::KeyRange;
pub use crate::storage::patch::CopyRun;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, Generation, GroupId, InodeId, MapVersion, MemberId, OpNumber, Sequence, SessionId,
    SnapshotNumber, VolumeId,
};
use serde::{Deserialize, Serialize};

/// A message from one member of a group to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMessage {
    pub group: GroupId,
    /// The epoch of the sender's view. A receiver in another epoch ignores everything but `map`.
    pub epoch: Epoch,
    /// The sender, including its incarnation.
    pub from: MemberId,
    /// The receiver, including its incarnation.
    pub to: MemberId,
    /// Version of the sender's map.
    pub map: MapVersion,
    /// The sender knows that all operations up to this number are durable on every in-sync member.
    pub settled: OpNumber,
    /// The content.
    pub body: GroupBody,
}

/// Where a change comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The session; `SessionId::NONE` for a change that the members make themselves.
    pub session: SessionId,
    /// The change's sequence number in the session.
    pub sequence: Sequence,
    /// Whether the chunk must record the sequence number.
    pub tracking: Tracking,
    /// The chunk must record where the write ends; see [`crate::chunk::ChunkRequest::ends`].
    pub ends: bool,
}

impl Origin {
    /// The origin of changes that the members make themselves.
    pub const MEMBERS: Self =
        Self { session: SessionId::NONE, sequence: Sequence(0), tracking: Tracking::Untracked, ends: false };

    /// The key that identifies a change and its retries.
    pub fn key(self) -> (SessionId, Sequence) {
        (self.session, self.sequence)
    }
}

/// The content of a [`GroupMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupBody {
    /// To the primary: the sender is in this epoch and connected, so the primary can send what it lacks.
    Here,
    /// The receiver's epoch is outdated. It must fetch a map of at least this message's version.
    Stale,
    /// The next item of the stream. A write's data is the payload.
    Operation {
        stream: u64,
        /// Position in it, from 1.
        position: u64,
        /// Number of the operation; for a copy, of the last operation before it.
        number: OpNumber,
        /// The change's origin.
        origin: Origin,
        change: GroupChange,
    },
    /// Carries `settled` while there are no new operations, and requests a `Persisted`.
    Idle {
        stream: u64,
        /// The last position sent.
        position: u64,
    },
    /// To the primary: the member's progress in the stream.
    Persisted {
        stream: u64,
        /// All positions up to this one are durable on the member.
        durable: u64,
        /// All positions up to this one have arrived.
        received: u64,
        /// A later position has arrived or is known to have been sent. The primary must resend from `received` + 1.
        gap: bool,
        /// The disk is nearly full. The primary must not accept operations that use more space.
        low: bool,
        /// The member cannot continue in this epoch (disk full, or a damaged block). It must leave the view and resync.
        stuck: bool,
    },
    /// From a new primary: stop all older streams, finish the pending disk writes, and send a `Report`.
    Query {
        /// Streams below this one have ended.
        stream: u64,
    },
    /// Answer to `Query`.
    Report {
        /// As in the query.
        stream: u64,
        /// The last operation of the member's gapless sequence.
        last: OpNumber,
        /// The highest operation that the member knows to be settled.
        settled: OpNumber,
        /// The keys changed above `settled`, coarsened to at most [`CHANGED_RANGES_MAX`] ranges.
        changed: Vec<KeyRange>,
    },
    /// Lists the primary's chunks in a key range, and asks which of the member's differ.
    Compare {
        /// The stream that will carry the copies, or [`INSPECTION`].
        stream: u64,
        /// The request's id.
        id: u64,
        /// The range. A chunk in it that is not listed is absent at the primary.
        range: KeyRange,
        /// At most [`COMPARE_CHUNKS_MAX`].
        chunks: Vec<ChunkDigest>,
    },
    /// Answer to `Compare`.
    Differences {
        /// As in the request.
        stream: u64,
        /// As in the request.
        id: u64,
        /// The answer covers keys up to this one; the primary asks again for the rest of the range.
        through: ChunkKey,
        /// The chunks that differ, including those that only the member has.
        chunks: Vec<Difference>,
    },
    /// Asks whether the member is still in this epoch.
    Confirm {
        /// The confirmation round.
        round: u64,
    },
    /// Answer to `Confirm`: the member is still in this epoch.
    Confirmed {
        /// As in the request.
        round: u64,
    },
    /// To any member: requests good copies of blocks that are damaged on the sender.
    Fetch {
        /// The request's id.
        id: u64,
        chunk: ChunkKey,
        /// At most [`FETCH_BLOCKS_MAX`].
        blocks: Vec<u32>,
    },
    /// Answer to `Fetch`. The payload is the blocks, 4096 bytes each and zero-padded beyond the chunk's length. The
    /// requester verifies them against its own checksums.
    Fetched {
        /// As in the request.
        id: u64,
        /// As in the request.
        chunk: ChunkKey,
        /// The requested blocks that exist and pass their checksums.
        blocks: Vec<u32>,
    },
    /// To an in-sync member: read, repair and report the first [`CHECK_CHUNKS_MAX`] chunks of a range.
    Check {
        /// The request's id. A newer request replaces an older one.
        id: u64,
        /// The keys to check.
        range: KeyRange,
    },
    /// Answer to `Check`.
    Checked {
        /// As in the request.
        id: u64,
        /// The answer covers keys up to this one.
        through: ChunkKey,
        /// The chunks, in key order.
        chunks: Vec<CheckedChunk>,
    },
    /// To members in sync: a scrub of the group has ended.
    Scrubbed(ScrubResult),
    // ---- feature level 3 ----
    /// To the primary: a disk outside the view is about to discard its replica, which may have blocks that are lost.
    Leaving,
    /// To that disk: the primary has fetched what it needs.
    Released,
    /// Between the primary that makes a copy and a member of the source's group. The epoch does not matter.
    Source(Box<crate::copy::SourceMessage>),
    /// To the primary: who uses the sender's disk. It holds for all groups on that disk, in any epoch.
    DiskUse(crate::disk_use::DiskUse),
    /// To the primary: its operation has met a long queue at the sender's disk, where other volumes' small writes wait.
    Crowded,
    // ---- feature level 6 ----
    /// A `Persisted` with `low`, from a member whose reserve still takes the writes that mounts have acknowledged.
    PersistedLow {
        stream: u64,
        /// All positions up to this one are durable on the member.
        durable: u64,
        /// All positions up to this one have arrived.
        received: u64,
        /// The primary must resend from `received` + 1.
        gap: bool,
        /// The member cannot continue in this epoch.
        stuck: bool,
    },
}

/// In place of a stream: the `Compare` only asks which blocks a disk has, which may be outside the view. The answer
/// reports all others as given up. A member of release 0.4.0 answers as usual, so its holes count as blocks.
pub const INSPECTION: u64 = 0;
/// Maximum blocks in one `Fetch`.
pub const FETCH_BLOCKS_MAX: usize = 64;
/// Maximum chunks read for one `Check`: 64 MiB, or roughly a few seconds at the scrub rate.
pub const CHECK_CHUNKS_MAX: usize = 16;

/// The result of reading a whole chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedChunk {
    pub chunk: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// As in [`ChunkDigest`].
    pub digest: u32,
    /// BLAKE3 over the number and bytes of each block that is not all zeros.
    pub hash: [u8; 32],
    /// Blocks that were damaged.
    pub bad: u32,
    /// How many of those could not be repaired.
    pub left: u32,
    /// Bytes read.
    pub bytes: u64,
}

/// What a scrub of a group found, on all its members in sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubResult {
    /// Chunks, each counted once.
    pub chunks: u64,
    /// Bytes read, on all members.
    pub bytes: u64,
    /// Blocks that failed their checksums.
    pub bad: u64,
    /// How many of those were repaired from another member.
    pub repaired: u64,
    /// Chunks that differed between members, and still did after a period without writes.
    pub different: u64,
    /// How many of those were made identical.
    pub equalized: u64,
}

impl ScrubResult {
    /// Whether everything found was repaired.
    pub fn is_clean(&self) -> bool {
        self.bad == self.repaired && self.different == self.equalized
    }
}

/// Maximum ranges in a `Report`.
pub const CHANGED_RANGES_MAX: usize = 4096;
/// Maximum chunks in a `Compare`; an answer has at most twice as many. The block checksums of this many full chunks
/// take 256 KiB.
pub const COMPARE_CHUNKS_MAX: usize = 64;

/// A summary of the primary's replica of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkDigest {
    pub chunk: ChunkKey,
    /// Its length in bytes.
    pub length: u32,
    /// CRC-32 of the block checksums, and of the contenders and the reservation if there are any.
    pub digest: u32,
}

/// The member's replica of a chunk that differs from the primary's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub chunk: ChunkKey,
    /// Its length in bytes; 0 if it is absent.
    pub length: u32,
    /// The checksum of each 4096-byte block, zero-padded beyond the length. An empty version that lies above layer 0
    /// or has a reservation has one, which tells it from an absent version.
    pub sums: Vec<u32>,
    /// Last contended change of each session, in the order in which they were made.
    pub contenders: Vec<Contender>,
}

/// A chunk's record of one session: its last [tracked](Tracking) change, or the file end that it wrote under the volume lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contender {
    pub session: SessionId,
    /// Its last tracked change; 0 if it has made none.
    pub last: Sequence,
    /// Its last tracked change before the chunk's latest cut, or [`Self::UNCONTENDED`].
    pub cut: Sequence,
    /// The offset in the chunk up to which the session made the file durable under the volume lease. 0 if it never did,
    /// or if another session has recorded an end since.
    pub end: u32,
}

impl Contender {
    /// The `cut` of a session that has made no contended change, and so never asks about cuts. Feature level 5.
    pub const UNCONTENDED: Sequence = Sequence(u64::MAX);
}

/// The blocks that a version of a chunk shares with an older one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBlocks {
    /// The layer of the older version.
    pub from: SnapshotNumber,
    /// Ranges of block numbers, sorted and disjoint.
    pub blocks: Vec<std::ops::Range<u32>>,
    /// CRC-32 of their checksums. A member whose older version has other ones refuses the change.
    pub digest: u32,
}

/// A change, as replicated between members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupChange {
    /// Writes the payload at an offset.
    Write {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Checksums of the payload's pieces.
        sums: Vec<u32>,
    },
    /// Makes a range read as zeros.
    Zero {
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Length in bytes.
        length: u32,
    },
    /// Removes the bytes at or above `length`.
    Cut {
        chunk: ChunkKey,
        /// The chunk's maximum length afterwards.
        length: u32,
    },
    /// Deletes a generation's chunks at or above an index.
    Delete {
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        /// The first chunk index to delete.
        from: ChunkIndex,
    },
    DeleteChunk {
        chunk: ChunkKey,
    },
    /// Deletes all chunks of a volume.
    DeleteVolume {
        volume: VolumeId,
    },
    /// Atomically makes one member's replica equal to the sender's, in data and contenders. The payload holds the runs.
    Copy {
        chunk: ChunkKey,
        length: u32,
        /// The differing ranges below the length, sorted and disjoint.
        runs: Vec<CopyRun>,
        /// The last contended changes, in the order in which they were made.
        contenders: Vec<Contender>,
    },
    /// A no-op.
    Mark,
    // ---- feature level 2 ----
    /// Creates a version of a chunk that shares all blocks with an older one. Does nothing if the version exists.
    Fork {
        /// The new version.
        chunk: ChunkKey,
        /// The layer of the older one.
        from: SnapshotNumber,
        /// The older one's reservation moves to the new version, even if that exists.
        moves_reservation: bool,
    },
    /// Atomically replaces one member's replica of a version, whatever it held. The payload holds the runs.
    Replace {
        /// Which version.
        chunk: ChunkKey,
        length: u32,
        /// The blocks that it shares with an older version.
        shared: Option<SharedBlocks>,
        /// Its other written ranges, sorted and disjoint.
        runs: Vec<CopyRun>,
        /// The last contended changes, in the order in which they were made.
        contenders: Vec<Contender>,
    },
    /// Adds the blocks that a range touches to a chunk's reservation.
    Allocate {
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Length in bytes.
        length: u32,
    },
    /// Makes one member's reservation equal to the sender's.
    Reserve {
        chunk: ChunkKey,
        /// Ranges of block numbers, sorted and apart.
        blocks: Vec<std::ops::Range<u32>>,
    },
    // ---- feature level 3 ----
    /// Like `Cut`, within a block that no member can supply. That block stays unreadable.
    CutLost {
        chunk: ChunkKey,
        /// The chunk's maximum length afterwards.
        length: u32,
    },
    // ---- feature level 4 ----
    /// Changes which blocks of a version are [given up](crate::loss).
    MarkLost {
        /// Which version.
        chunk: ChunkKey,
        /// The change.
        marks: crate::loss::Marks,
    },
    /// Writes several ranges in one atomic step. See [`crate::patch`].
    Patch {
        chunk: ChunkKey,
        /// The ranges, in the order of their bytes in the payload.
        runs: Vec<CopyRun>,
    },
}

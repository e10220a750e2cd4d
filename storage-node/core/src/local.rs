//! The contract between the core and the local chunk store (in `storage-node/server`).
//!
//! A change is durable only when the store reports it so.
//! * The core submits a group's changes in number order, and the store keeps that order.
//! * A change is atomic, also across a crash (the write-ahead rule).
//!
//! ## Commands
//! Each `Effect::Local { disk, ticket, command, .. }` gets exactly one `Input::LocalDone { ticket, result }`.
//! * Many commands of a group may be in flight. Its `Apply`s take effect in submission order. Other commands may run at
//!   any point between them, but each sees every `Apply` that was reported done before its submission.
//! * `Apply` is reported once it is durable. Changes are positional: applying one again leaves the same content.
//! * A `LocalOp` may have the *same* number as its predecessor (repairs for one member do), but never a smaller one.
//! * A failed `Apply` (`NoSpace`, `BadBlock`) changed nothing. Later `Apply`s that were already submitted may still
//!   succeed. The core stops using the member or repairs it, so the store need not stop.
//! * The shell reports [`crate::Leeway::Spent`] while there is still room for everything in flight
//!   ([`crate::Leeway::of`]). The core then numbers no change that needs more space. `NoSpace` means that this reserve is
//!   used up too.
//!
//! ## What the store must keep
//! Durably, per group, in the same records as the changes:
//! * `last` and `settled` of the last applied `LocalOp`. `settled` never decreases: keep the greatest.
//! * The *unsettled list*: the number and keys ([`Change::keys`]) of each applied change above `settled`. A delete
//!   leaves no chunk row, so this list is its only trace. An entry may be dropped only once a later `LocalOp` brings a
//!   `settled` at or above its number. Entries for the same keys may be merged under the greater number. A list of more
//!   than 65,536 entries may be merged into `KeyRange::ALL`. `ChangesAbove` reads this list, which usually has under
//!   1,000 entries.
//! * Each chunk's [`ChunkSummary`] and block checksums. Checksums are canonical: each covers 4096 bytes, with zeros in
//!   holes and beyond the length, so equal content has equal checksums whatever its history. `digest` is `crc32` over
//!   the little-endian checksums, the chunk's contenders and its reservation.
//! * Each chunk's *reservation*: the blocks that keep their space, written or not. `Allocate` adds to it. `Zero`, `Cut`
//!   and a `Copy` that shortens the chunk remove the whole blocks of their range, and `Replace` removes all.
//! * Blocks found damaged, until they are fully overwritten. Their checksums are *reported* (`BlockSums`, `digest`) as
//!   the complement, so that the next comparison with another member repairs them.
//! * *Lost* blocks, which a copy could not bring. Each is stored as a damaged block: its checksum, over bytes that do not
//!   match it. A block that has this checksum already keeps its bytes, which may be the last good ones. So does an intact
//!   block that has its complement.
//! * *Given-up* blocks: lost ones with a checksum from [`crate::blocks::given_up_sum`]. They take no space, and their
//!   checksum is reported as it is, because no member can repair them.
//!
//! Readers cannot tell an empty chunk (`Cut` to 0) from an absent one. `Highest` omits empty chunks, and so do `List`
//! and `BlockSums` unless the chunk has contenders. `Cut` and `Zero` of an absent chunk change only numbers and
//! contenders. Above layer 0 an empty version hides older ones, so it is listed like any other.

pub use crate::blocks::BlockSet;
use crate::blocks::{given_up_bytes, touched};
pub use crate::contenders::{Contenders, Made};
pub use crate::facts::{BadBlock, Checked, ChunkSummary, ChunkSums, Composition, Cover, Version, VersionBlocks};
use bytes::Bytes;
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, InodeId, OpNumber, Sequence, SessionId, SnapshotNumber, VolumeId,
};
use holdfast_wire::chunk::{ByteRange, ChunkAnswer};
use holdfast_wire::family::Ancestry;
use holdfast_wire::group::SharedBlocks;
pub use holdfast_wire::group::{KeyRange, Origin};
use holdfast_wire::loss::Marks;
use holdfast_wire::stamp::Stamp;
use std::ops::Range;

/// A numbered change of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalOp {
    pub group: GroupId,
    /// Its number; the group's last number rises to it.
    pub number: OpNumber,
    /// As far as this member knows, all in-sync members durably hold every operation up to this number.
    pub settled: OpNumber,
    /// Where it came from. The chunk remembers a tracked change: see [`crate::contenders`].
    pub origin: Origin,
    /// What changes.
    pub change: Change,
}

/// A change of the local store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes bytes at an offset, extending the chunk if needed. `sums` are verified `types::checksum::piece_sums`.
    Write {
        chunk: ChunkKey,
        /// First byte within the chunk.
        offset: u32,
        /// Sums of the pieces.
        sums: Vec<u32>,
        bytes: Bytes,
    },
    /// Several writes that take effect together.
    Patch {
        chunk: ChunkKey,
        /// At least one range. They are sorted and disjoint, and may share a block.
        runs: Vec<Run>,
    },
    /// A range reads as zeros; the chunk does not grow.
    Zero {
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Bytes.
        length: u32,
    },
    /// Truncates the chunk and records the cut in its contenders. Length 0 leaves an empty chunk record.
    Cut {
        chunk: ChunkKey,
        /// The maximum remaining length.
        length: u32,
    },
    /// Deletes a generation's chunks at or above an index. If the index is above 0 the file still exists, so chunks
    /// with contenders are cut to length 0 instead.
    Delete { volume: VolumeId, inode: InodeId, generation: Generation, from: ChunkIndex },
    /// Deletes one chunk (resync).
    DeleteChunk { chunk: ChunkKey },
    /// Deletes all chunks of a volume.
    DeleteVolume { volume: VolumeId },
    /// Sets a chunk's length, bytes and contenders atomically. A partial copy could record a change without its bytes,
    /// or the reverse, and a client that retries the change would get a wrong answer.
    Copy {
        chunk: ChunkKey,
        /// The new length. Bytes beyond it are dropped without recording a cut in the contenders.
        length: u32,
        /// The ranges to replace: below the length, sorted and disjoint.
        runs: Vec<Run>,
        /// The lost blocks: below the length, sorted, and outside the runs.
        lost: Vec<BadBlock>,
        /// The new contender list.
        contenders: Contenders,
    },
    /// Repairs damaged local blocks. Never replicated. A block is written only if it matches the store's *current*
    /// checksum for it, so only the bytes last written there can land. The chunk's length, number and checksums do not
    /// change.
    RepairBlocks {
        chunk: ChunkKey,
        /// Which blocks, 4096 bytes each, in order.
        blocks: Vec<(u32, Bytes)>,
    },
    /// Changes only the last and settled numbers.
    Mark,
    /// Creates a version that shares all blocks with an older one, and has its contenders. Does nothing if it exists.
    Fork {
        /// The new version.
        chunk: ChunkKey,
        /// The older one's layer. If it is absent, the new version is empty.
        from: SnapshotNumber,
        /// The older one's reservation moves to the new version, even if that exists. Otherwise that has none.
        moves_reservation: bool,
    },
    /// Adds the blocks that a range touches to the reservation. Content and length stay.
    Allocate {
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Bytes.
        length: u32,
    },
    /// Replaces the reservation (resync).
    Reserve {
        chunk: ChunkKey,
        /// The new reservation.
        blocks: BlockSet,
    },
    /// Replaces a version as a whole. Fails with `BadBlock` if the older version lacks the shared blocks.
    Replace {
        /// Which version.
        chunk: ChunkKey,
        /// The new length.
        length: u32,
        /// The blocks that it shares with an older version.
        shared: Option<SharedBlocks>,
        /// Its other written ranges: below the length, sorted and disjoint.
        runs: Vec<Run>,
        /// Its other written blocks, which are lost.
        lost: Vec<BadBlock>,
        /// The new contender list.
        contenders: Contenders,
    },
    /// Like `Cut`, but succeeds if the block that it splits is damaged. That block is then lost for good, because
    /// the checksum of its remaining bytes is unknown.
    CutLost {
        chunk: ChunkKey,
        /// The maximum remaining length.
        length: u32,
    },
    /// Changes which blocks are given up.
    MarkLost {
        /// Which version.
        chunk: ChunkKey,
        /// The change.
        marks: Marks,
    },
}

/// Bytes of a copy or a patch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// First byte within the chunk.
    pub offset: u32,
    /// Sums of the pieces.
    pub sums: Vec<u32>,
    pub bytes: Bytes,
}

impl Run {
    /// The offset after its last byte.
    pub fn end(&self) -> u32 {
        self.offset + self.bytes.len() as u32
    }
}

impl Change {
    /// The keys of the chunks that it may change. None for [`Change::Mark`].
    pub fn keys(&self) -> Option<KeyRange> {
        match *self {
            Self::Fork { chunk, from, moves_reservation: true } => {
                Some(KeyRange { first: chunk.at(from), last: chunk })
            }
            Self::Write { chunk, .. }
            | Self::Allocate { chunk, .. }
            | Self::Reserve { chunk, .. }
            | Self::Patch { chunk, .. }
            | Self::Zero { chunk, .. }
            | Self::Cut { chunk, .. }
            | Self::CutLost { chunk, .. }
            | Self::MarkLost { chunk, .. }
            | Self::Copy { chunk, .. }
            | Self::Fork { chunk, .. }
            | Self::Replace { chunk, .. }
            | Self::RepairBlocks { chunk, .. }
            | Self::DeleteChunk { chunk } => Some(KeyRange::chunk(chunk)),
            Self::Delete { volume, inode, generation, from } => Some(KeyRange::tail(volume, inode, generation, from)),
            Self::DeleteVolume { volume } => Some(KeyRange::volume(volume)),
            Self::Mark => None,
        }
    }

    /// A client's change of one chunk, applied to its version in a layer. Other changes stay as they are.
    #[must_use]
    pub fn in_layer(&self, born: SnapshotNumber) -> Self {
        let mut change = self.clone();
        if let Self::Write { chunk, .. }
        | Self::Patch { chunk, .. }
        | Self::Zero { chunk, .. }
        | Self::Cut { chunk, .. }
        | Self::MarkLost { chunk, .. }
        | Self::Allocate { chunk, .. } = &mut change
        {
            chunk.born = born;
        }
        change
    }

    /// The change that a client asked for, if the primary made this one of it.
    #[must_use]
    pub fn as_requested(&self) -> Self {
        match *self {
            Self::CutLost { chunk, length } => Self::Cut { chunk: chunk.at(SnapshotNumber(0)), length },
            Self::MarkLost { .. } => self.clone(),
            _ => self.in_layer(SnapshotNumber(0)),
        }
    }

    /// Whether it may give a disk its group's first given-up block.
    pub fn gives_up(&self) -> bool {
        match self {
            Self::MarkLost { .. } => true,
            Self::Copy { lost, .. } | Self::Replace { lost, .. } => {
                lost.iter().any(|(_, sum)| given_up_bytes(*sum).is_some())
            }
            _ => false,
        }
    }

    /// Bytes that it carries.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Write { bytes, .. } => bytes.len(),
            Self::Patch { runs, .. } | Self::Copy { runs, .. } | Self::Replace { runs, .. } => {
                runs.iter().map(|run| run.bytes.len()).sum()
            }
            Self::RepairBlocks { blocks, .. } => blocks.iter().map(|(_, bytes)| bytes.len()).sum(),
            Self::Zero { .. }
            | Self::Cut { .. }
            | Self::CutLost { .. }
            | Self::MarkLost { .. }
            | Self::Delete { .. }
            | Self::DeleteChunk { .. }
            | Self::DeleteVolume { .. }
            | Self::Fork { .. }
            | Self::Allocate { .. }
            | Self::Reserve { .. }
            | Self::Mark => 0,
        }
    }

    /// The most bytes of disk space that it takes, roughly.
    pub fn space(&self) -> usize {
        match self {
            Self::Allocate { length, .. } => *length as usize,
            Self::Reserve { blocks, .. } => {
                blocks.ranges().iter().map(|blocks| blocks.len() * BLOCK_BYTES as usize).sum()
            }
            Self::Copy { lost, .. } | Self::Replace { lost, .. } => self.bytes() + lost.len() * BLOCK_BYTES as usize,
            other => other.bytes(),
        }
    }

    /// The chunk and the blocks for which a client's change needs space, unless they have some.
    /// Only a patch has more than the `part` 0.
    pub fn needs(&self, part: usize) -> Option<(ChunkKey, Range<u32>)> {
        match *self {
            Self::Patch { chunk, ref runs } => {
                runs.get(part).map(|run| (chunk, touched(run.offset, run.bytes.len() as u32)))
            }
            _ if part > 0 => None,
            Self::Write { chunk, offset, ref bytes, .. } => Some((chunk, touched(offset, bytes.len() as u32))),
            Self::Allocate { chunk, offset, length } => Some((chunk, touched(offset, length))),
            _ => None,
        }
    }
}

/// Identifies a command until it is reported done. Increasing, and never reused by one core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandTicket(pub u64);

/// A command for the store. Each variant names its [`LocalOutcome`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalCommand {
    /// Applies a change durably. Outcome: `Applied`.
    Apply(LocalOp),
    /// Bytes `offset .. offset + length`, cut at the chunk's length; each stored block is verified. Outcome: `Data`.
    Read {
        group: GroupId,
        /// Which chunk; an absent one reads as empty.
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Bytes wanted.
        length: u32,
    },
    /// Like `Read`, but reads no bytes if the chunk has this stamp. Outcome: `Unchanged` then, and otherwise `Stamped`.
    ReadUnless {
        group: GroupId,
        chunk: ChunkKey,
        /// First byte.
        offset: u32,
        /// Bytes wanted.
        length: u32,
        /// The stamp that the reader knows.
        stamp: Option<Stamp>,
    },
    /// The first chunks in a range of keys, in key order. Outcome: `Chunks`.
    List {
        group: GroupId,
        /// Which keys.
        range: KeyRange,
        /// Most chunks to return. The result is shorter only if the range holds no more.
        limit: u32,
    },
    /// Length and block sums of one chunk, from the index. Outcome: `Sums`.
    BlockSums { group: GroupId, chunk: ChunkKey },
    /// Whether a contended change was applied to a chunk. Outcome: `Contended`.
    Contended {
        group: GroupId,
        chunk: ChunkKey,
        /// The session that sent the change.
        session: SessionId,
        /// The change's sequence number.
        sequence: Sequence,
    },
    /// How far a session made a file durable as its sole writer, in chunks at or above an index. Outcome: `End`.
    End {
        group: GroupId,
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        from: ChunkIndex,
        /// The writing session.
        session: SessionId,
    },
    /// A session's last tracked change of the chunks in a range. Outcome: `LastChange`.
    LastChange {
        group: GroupId,
        /// Which keys, of one generation of one file.
        range: KeyRange,
        /// The writing session.
        session: SessionId,
    },
    /// The highest chunk of a generation at or above an index. Outcome: `Highest`.
    Highest { group: GroupId, volume: VolumeId, inode: InodeId, generation: Generation, from: ChunkIndex },
    /// The written ranges of a generation within a range of chunks. Outcome: `Allocated`.
    Allocated {
        group: GroupId,
        volume: VolumeId,
        inode: InodeId,
        generation: Generation,
        from: ChunkIndex,
        /// Up to and including which index.
        upto: ChunkIndex,
    },
    /// Verifies every written block of a chunk, bypassing the page cache where possible. It has lower priority than
    /// client reads. Outcome: `Checked`.
    Check { group: GroupId, chunk: ChunkKey },
    /// Whole blocks, for a member whose own are damaged. Outcome: `Blocks`.
    Blocks { group: GroupId, chunk: ChunkKey, blocks: Vec<u32> },
    /// The keys changed above a number, from the unsettled list. Submitted only while the group has no `Apply` in
    /// flight. Outcome: `Changes`.
    ChangesAbove {
        group: GroupId,
        /// Changes at or below this number are not needed, but may be included.
        number: OpNumber,
    },
    /// The chunks in which damaged blocks have been found. Outcome: `DamagedChunks`.
    DamagedChunks { group: GroupId },
    /// The blocks of all versions of a chunk. Outcome: `VersionBlocks`.
    VersionBlocks {
        group: GroupId,
        /// Which chunk, in any layer.
        chunk: ChunkKey,
    },
    /// The same for the first chunk that has given-up blocks, if any has. Outcome: `VersionBlocks`.
    FirstGivenUp {
        group: GroupId,
        /// The first key to consider.
        from: ChunkKey,
    },
    /// A `Read`, `ReadUnless`, `Contended`, `Cover`, `End`, `LastChange`, `Highest` or `Allocated` of the versions that a
    /// member of a family reads. Outcome: that command's, or `Damaged` in place of the error `BadBlock`.
    Through {
        /// The member's path.
        path: Ancestry,
        /// The command, whose keys name layer 0.
        command: Box<LocalCommand>,
    },
    /// All versions of the first chunks in a range, empty ones too. Outcome: `Versions`.
    Versions {
        group: GroupId,
        /// Which keys.
        range: KeyRange,
        /// No further chunk is listed after this many versions.
        limit: u32,
        /// Whether to count [`Version::unshared_blocks`].
        measures: bool,
    },
    /// What space some blocks have, in the version that is read. Outcome: `Cover`.
    Cover { group: GroupId, chunk: ChunkKey, blocks: Range<u32> },
    /// What a version consists of, for copying it. Outcome: `Composition`.
    Composition {
        group: GroupId,
        /// Which version.
        chunk: ChunkKey,
        /// The path of its layer. Without one, no block counts as shared.
        path: Option<Ancestry>,
    },
    /// Counts the written and the reserved blocks of the first chunks in a range. Outcome: `Stored`.
    Stored {
        group: GroupId,
        /// Which keys.
        range: KeyRange,
        /// Only the versions that this path reads are counted.
        path: Option<Ancestry>,
        /// Most chunks to look at.
        limit: u32,
    },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalOutcome {
    /// The change is durable.
    Applied,
    /// Bytes.
    Data {
        /// As many as were asked for, or fewer where the chunk ends.
        bytes: Bytes,
        /// Their sums (`piece_sums(offset, bytes)`), derived from verified blocks.
        sums: Vec<u32>,
    },
    /// Like `Data`.
    Stamped {
        /// As in `Data`.
        bytes: Bytes,
        /// As in `Data`.
        sums: Vec<u32>,
        /// The chunk's stamp. It may be older than the bytes, if a change overlaps the read, but never newer.
        stamp: Stamp,
    },
    /// As [`ChunkAnswer::Unchanged`].
    Unchanged {
        /// The checksums in the index.
        sums: Vec<u32>,
    },
    /// Chunks in key order.
    Chunks {
        /// As listed.
        chunks: Vec<ChunkSummary>,
    },
    /// A chunk's length, checksums and contenders.
    Sums {
        /// `None` if the chunk is absent, or empty without contenders.
        found: Option<ChunkSums>,
    },
    /// Whether a contended change was applied.
    Contended {
        /// The answer from the chunk's contender list.
        made: Made,
    },
    /// The end of a sole writer's durable data.
    End {
        /// Offset within the file, or 0 if unknown.
        end: u64,
    },
    /// What the chunks have recorded of a session.
    LastChange(holdfast_wire::overwrites::LastChange),
    /// The highest chunk and its length.
    Highest {
        /// If any.
        found: Option<(ChunkIndex, u32)>,
    },
    /// As [`holdfast_wire::chunk::ChunkAnswer::Allocated`].
    Allocated {
        /// The written ranges.
        ranges: Vec<ByteRange>,
        /// The last chunk that the answer covers.
        through: ChunkIndex,
    },
    /// The result of verifying a chunk.
    Checked {
        /// `None` if the chunk is absent or empty.
        found: Option<Checked>,
    },
    /// The requested blocks that exist and match their checksums, 4096 bytes each.
    Blocks {
        /// In the order asked for.
        blocks: Vec<(u32, Bytes)>,
    },
    /// Keys changed.
    Changes {
        /// In any order; may overlap.
        changed: Vec<KeyRange>,
    },
    /// The chunks that are known to be damaged.
    DamagedChunks {
        /// In any order.
        chunks: Vec<ChunkKey>,
    },
    /// The blocks of a chunk's versions.
    VersionBlocks {
        /// Ascending.
        versions: Vec<VersionBlocks>,
    },
    /// A read has met a damaged block.
    Damaged {
        /// The version that it read.
        chunk: ChunkKey,
    },
    /// Versions in key order.
    Versions {
        /// As listed.
        versions: Vec<Version>,
        /// The listing covers the range up to this key.
        through: ChunkKey,
    },
    /// The space of some blocks.
    Cover {
        /// What they have.
        cover: Cover,
        /// All versions of the chunk.
        versions: Vec<Version>,
    },
    /// A version's parts.
    Composition {
        /// `None` if it is absent.
        found: Option<Composition>,
    },
    /// A count of blocks.
    Stored {
        bytes: u64,
        /// The count covers the range up to this key.
        through: ChunkKey,
    },
}

impl LocalOutcome {
    /// The answer and the payload for a client's read of bytes.
    pub(crate) fn into_read_answer(self) -> (ChunkAnswer, Bytes) {
        match self {
            Self::Data { bytes, sums } => (ChunkAnswer::Data { sums }, bytes),
            Self::Stamped { bytes, sums, stamp } => (ChunkAnswer::Stamped { sums, stamp }, bytes),
            Self::Unchanged { sums } => (ChunkAnswer::Unchanged { sums }, Bytes::new()),
            other => unreachable!("a read ended in {other:?}"),
        }
    }
}

/// The stored state of a group, passed to the core at start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupState {
    pub group: GroupId,
    /// Number of the last durable change. Default: none yet.
    pub last: OpNumber,
    /// A lower bound of what was settled.
    pub settled: OpNumber,
    /// Whether it may have given-up blocks.
    pub has_marks: bool,
}

/// Why a command failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalError {
    /// Full; nothing was changed.
    #[error("disk full")]
    NoSpace,
    /// A stored block does not match its checksum.
    #[error("stored block is damaged")]
    BadBlock,
    /// The disk failed: it must leave its views, and nothing may be concluded about the change.
    #[error("disk failed")]
    Failed,
}

//! Stages operations: turns each into a record of index rows and block locations. Nothing is durable yet.
//!
//! * A failed operation leaves no trace: its space is returned, and nothing is added to the batch.
//! * Later operations in a batch see the earlier ones through the batch's rows and blocks.
//! * No data is written here. Data for *fresh* extents, which no record refers to yet, is kept apart and written first.

use super::extents::Extents;
use super::given_up;
use super::keys::{self, Keys};
use super::layout::{self, BLOCK, BLOCKS, Piece};
use super::record::{Placed, Record};
use super::rows::{self, CHUNK_ROWS, ChunkRow, Extent, GroupRow, ROW_BLOCKS};
use super::shares::Counts;
use super::space::{FreeSpace, Run};
use super::staged::{StageError, Staged};
use super::sums::{Sums, UNKNOWN_SUM};
use bytes::Bytes;
use holdfast_journal::Disk;
use holdfast_storage_core::blocks::touched;
use holdfast_storage_core::local::{BadBlock, BlockSet, Change, Contenders, KeyRange, LocalOp, Origin, Run as CopyRun};
use holdfast_store::Table;
use holdfast_types::checksum::crc32;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkKey, GroupId, InjectedBug, InjectedBugs, OpNumber, SnapshotNumber};
use holdfast_wire::chunk::Tracking;
use holdfast_wire::group::SharedBlocks;
use holdfast_wire::loss::Marks;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A group's unsettled list with more entries than this is merged into one entry that covers all keys.
const UNSETTLED_MAX: usize = holdfast_types::limits::GROUP_CHANGES_MAX;

/// The list is also merged if one number has more ranges than this. Many copies for one member can share a number, and
/// each rewrites the row.
const RANGES_PER_NUMBER_MAX: usize = 64;

/// One operation's staged changes, discarded as a whole if it fails.
#[derive(Default)]
struct Draft {
    rows: Vec<(Bytes, Option<Bytes>)>,
    ranges: Vec<Keys>,
    places: Vec<Placed>,
    /// The keys of the rows in `ranges`, because the table removes rows one by one.
    removed: Vec<Bytes>,
    taken: Vec<Run>,
    /// Space that one more version refers to.
    shared: Vec<Run>,
    freed: Vec<Run>,
    fresh: Vec<Placed>,
    /// Whether small writes may take more space than they need.
    preallocates: bool,
}

/// A chunk's content, as another member has sent it.
struct Copied<'a> {
    chunk: ChunkKey,
    length: u32,
    runs: &'a [CopyRun],
    lost: &'a [BadBlock],
    contenders: &'a Contenders,
}

/// The writer's state, which decides where data goes.
pub(crate) struct Writer<D: Disk> {
    pub table: Arc<dyn Table>,
    pub extents: Extents<D>,
    pub free: FreeSpace,
    /// For each block, the number of versions that refer to it, less one.
    pub shares: Counts,
    pub groups: BTreeMap<GroupId, GroupRow>,
    /// The unsettled list: keys that operations above each group's settled number touched.
    pub touched: BTreeMap<GroupId, BTreeMap<OpNumber, Vec<KeyRange>>>,
    pub staged: Staged,
    pub inline_bytes_max: usize,
    pub bugs: InjectedBugs,
}

impl<D: Disk> Writer<D> {
    /// Stages one operation. On error nothing of it is left.
    pub fn stage(&mut self, op: &LocalOp) -> Result<(), StageError> {
        let mut draft = Draft { preallocates: op.origin != Origin::MEMBERS, ..Draft::default() };
        match self.draft(op, &mut draft) {
            Ok(()) => {
                self.number(op, &mut draft);
                self.accept(draft);
                Ok(())
            }
            Err(error) => {
                self.free.give_back(draft.taken);
                Err(error)
            }
        }
    }

    /// Takes space from the disk's reserve for an operation that must work on a full disk, because it frees about as
    /// much: an overwrite, or a change to the ends of a hole.
    pub fn borrow_for(&mut self, op: &LocalOp) -> Result<(), StageError> {
        let blocks = match (&op.change, op.change.needs(0)) {
            (Change::Zero { .. } | Change::Cut { .. } | Change::CutLost { .. }, _) => 2,
            (_, Some((chunk, _))) => {
                let row = self.chunk_row(op.group, &chunk)?.unwrap_or_default();
                let parts = || (0..).map_while(|part| op.change.needs(part)).map(|(_, blocks)| blocks);
                let is_own = |blocks: Range<u32>| {
                    layout::uncovered(&row.extents, blocks.clone()).is_empty()
                        && self.shared_within(&row, blocks).is_empty()
                };
                if parts().all(is_own) { parts().map(|blocks| blocks.len() as u32).sum() } else { 0 }
            }
            (_, None) => 0,
        };
        self.extents.borrow(&mut self.free, blocks).map_err(StageError::of_extents)
    }

    /// A row as the batch leaves it.
    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, StageError> {
        self.staged.get(self.table.as_ref(), key)
    }

    fn chunk_row(&self, group: GroupId, chunk: &ChunkKey) -> Result<Option<ChunkRow>, StageError> {
        let key = keys::chunk(group, chunk);
        Ok(self.get(&key)?.map(|value| ChunkRow::decode(&key, &value)).transpose()?)
    }

    fn sums(&self, group: GroupId, chunk: ChunkKey) -> Sums<'_, D::File> {
        Sums::new(self.table.as_ref(), &self.staged, self.extents.files(), group, chunk)
    }

    fn draft(&mut self, op: &LocalOp, draft: &mut Draft) -> Result<(), StageError> {
        let group = op.group;
        match &op.change {
            Change::Write { chunk, offset, sums, bytes } => self.draft_write(op, *chunk, *offset, sums, bytes, draft),
            Change::Patch { chunk, runs } => self.draft_patch(op, *chunk, runs, draft),
            Change::Zero { chunk, offset, length } => {
                let end = u64::from(*offset) + u64::from(*length);
                self.draft_clear(op, *chunk, *offset, end.min(CHUNK_BYTES) as u32, draft)
            }
            Change::Cut { chunk, length } | Change::CutLost { chunk, length } => {
                self.draft_clear(op, *chunk, *length, CHUNK_BYTES as u32, draft)
            }
            Change::Delete { volume, inode, generation, from } => {
                let run = |kind| keys::of_content(kind, group, *volume, *inode, *generation, *from);
                let contended = (from.0 > 0).then_some(op.number);
                self.draft_delete(run(b'c'), run(b's'), contended, draft)
            }
            Change::DeleteChunk { chunk } => {
                let run = |kind| keys::of_chunk_rows(kind, group, chunk);
                self.draft_delete(run(b'c'), run(b's'), None, draft)
            }
            Change::DeleteVolume { volume } => {
                let run = |kind| keys::of_volume(kind, group, *volume);
                self.draft_delete(run(b'c'), run(b's'), None, draft)
            }
            Change::Copy { chunk, length, runs, lost, contenders } => {
                self.draft_copy(op, Copied { chunk: *chunk, length: *length, runs, lost, contenders }, draft)
            }
            Change::RepairBlocks { chunk, blocks } => self.draft_repair(op.group, *chunk, blocks, draft),
            Change::Fork { chunk, from, moves_reservation } => {
                self.draft_fork(op, *chunk, *from, *moves_reservation, draft)
            }
            Change::Allocate { chunk, offset, length } => {
                let mut row = self.chunk_row(group, chunk)?.unwrap_or_default();
                let mut reserved = row.reserved.clone();
                reserved.insert(touched(*offset, *length));
                row.contenders.note(op.origin, 0);
                self.draft_reserve(op, *chunk, row, reserved, draft)
            }
            Change::Reserve { chunk, blocks } => match self.chunk_row(group, chunk)? {
                None if blocks.is_empty() => Ok(()),
                row => self.draft_reserve(op, *chunk, row.unwrap_or_default(), blocks.clone(), draft),
            },
            Change::Replace { chunk, length, shared, runs, lost, contenders } => {
                let copied = Copied { chunk: *chunk, length: *length, runs, lost, contenders };
                self.draft_replace(op, copied, shared.as_ref(), draft)
            }
            Change::MarkLost { chunk, marks } => self.draft_marks(op, *chunk, marks, draft),
            Change::Mark => Ok(()),
        }
    }

    fn draft_marks(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        marks: &Marks,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let old = self.chunk_row(op.group, &chunk)?.unwrap_or_default();
        let mut sums = self.sums(op.group, chunk);
        let row = given_up::mark(&old, &mut sums, marks)?;
        if row != old || (marks.is_cut() && given_up::note_cut(&row, &mut sums, marks.end)?) {
            draft.rows = sums.into_rows();
            draft.rows.push((keys::chunk(op.group, &chunk), Some(ChunkRow { number: op.number, ..row }.encode())));
        }
        Ok(())
    }

    /// Rewrites in place the blocks that match their stored checksum. A block overwritten since does not match.
    fn draft_repair(
        &mut self,
        group: GroupId,
        chunk: ChunkKey,
        blocks: &[(u32, Bytes)],
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let Some(row) = self.chunk_row(group, &chunk)? else { return Ok(()) };
        let mut sums = self.sums(group, chunk);
        let mut pieces = Vec::with_capacity(blocks.len());
        for (at, bytes) in blocks.iter().filter(|(at, bytes)| bytes.len() == BLOCK && row.extent_of(*at).is_some()) {
            let stored = sums.get(*at)?;
            if self.bugs.has(InjectedBug::RepairUnchecked) && stored.is_some() {
                sums.set(*at, crc32(bytes))?;
            } else if stored != Some(crc32(bytes)) {
                continue;
            }
            pieces.push(Piece { at: *at, bytes: bytes.clone() });
        }
        draft.rows = sums.into_rows();
        draft.places = layout::place(&row.extents, &pieces);
        Ok(())
    }

    fn draft_write(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        offset: u32,
        piece_sums: &[u32],
        bytes: &Bytes,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = offset + bytes.len() as u32;
        assert!(u64::from(end) <= CHUNK_BYTES, "the core checks ranges");
        let blocks = offset / BLOCK as u32..end.div_ceil(BLOCK as u32);
        assert_eq!(piece_sums.len(), blocks.len(), "one sum for each block touched");
        let mut row = self.chunk_row(op.group, &chunk)?.unwrap_or_default();

        let mut sums = self.sums(op.group, chunk);
        let pieces = sums.whole_blocks(&row, offset, bytes, piece_sums)?;
        let sums = sums.into_rows();
        self.place(&mut row, blocks, bytes.len(), &pieces, draft)?;
        row.length = row.length.max(end);
        row.number = op.number;
        row.contenders.note(op.origin, end);
        draft.rows = sums;
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    fn draft_patch(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        runs: &[CopyRun],
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let end = runs.last().map_or(0, CopyRun::end);
        let mut row = self.chunk_row(op.group, &chunk)?.unwrap_or_default();
        let mut sums = self.sums(op.group, chunk);
        let pieces = sums.patched_blocks(&row, runs)?;
        draft.rows = sums.into_rows();
        draft.preallocates = false;
        for adjacent in pieces.chunk_by(|left, right| left.at + 1 == right.at) {
            let blocks = adjacent[0].at..adjacent[0].at + adjacent.len() as u32;
            self.place(&mut row, blocks, pieces.len() * BLOCK, adjacent, draft)?;
        }
        row.length = row.length.max(end);
        row.number = op.number;
        row.contenders.note(op.origin, end);
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    /// Allocates space for written blocks and records their locations. `bytes` is the size of the whole operation.
    fn place(
        &mut self,
        row: &mut ChunkRow,
        blocks: Range<u32>,
        bytes: usize,
        pieces: &[Piece],
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        row.given_up.remove(blocks.clone());
        if bytes > self.inline_bytes_max {
            let runs = self.take(blocks.len() as u32, blocks.len() as u32, draft)?;
            draft.freed.extend(layout::carve(&mut row.extents, blocks.clone()));
            layout::insert(&mut row.extents, blocks.start, &runs);
            draft.fresh.extend(layout::place(&row.extents, pieces));
            return Ok(());
        }
        for shared in self.shared_within(row, blocks.clone()) {
            draft.freed.extend(layout::carve(&mut row.extents, shared));
        }
        for gap in layout::uncovered(&row.extents, blocks) {
            let reach = if draft.preallocates { layout::reach(&row.extents, row.allocated(), &gap) } else { gap.end };
            let runs = self.take(reach - gap.start, gap.len() as u32, draft)?;
            layout::insert(&mut row.extents, gap.start, &runs);
        }
        draft.places.extend(layout::place(&row.extents, pieces));
        Ok(())
    }

    /// The blocks of a range that another version shares.
    fn shared_within(&self, row: &ChunkRow, blocks: Range<u32>) -> Vec<Range<u32>> {
        let runs = row.runs(blocks).filter(|_| !self.shares.is_empty());
        let parts = runs.flat_map(|(at, run)| {
            let shared = self.shares.parts(run).into_iter().filter(|(_, others)| *others > 0);
            shared.map(move |(part, _)| at + (part.start - run.start)..at + (part.end() - run.start))
        });
        parts.collect()
    }

    /// Places single blocks that were changed in part, or are lost.
    fn place_each(&mut self, row: &mut ChunkRow, pieces: &[Piece], draft: &mut Draft) -> Result<(), StageError> {
        draft.preallocates = false;
        for piece in pieces {
            self.place(row, piece.at..piece.at + 1, 0, std::slice::from_ref(piece), draft)?;
        }
        Ok(())
    }

    /// Gives a chunk another reservation, with space for all of it.
    fn draft_reserve(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        mut row: ChunkRow,
        reserved: BlockSet,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let dropped = row.reserved.without(&reserved).without(&self.sums(op.group, chunk).written(&row)?);
        draft.freed.extend(dropped.ranges().iter().flat_map(|blocks| layout::carve(&mut row.extents, blocks.clone())));
        for blocks in reserved.ranges() {
            for gap in layout::uncovered(&row.extents, blocks.clone()) {
                let runs = self.take(gap.len() as u32, gap.len() as u32, draft)?;
                layout::insert(&mut row.extents, gap.start, &runs);
            }
        }
        row.reserved = reserved;
        row.number = op.number;
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    /// Only written blocks are shared, so that the space of a reservation serves one version.
    fn draft_fork(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        from: SnapshotNumber,
        moves_reservation: bool,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let source = chunk.at(from);
        let exists = self.chunk_row(op.group, &chunk)?.is_some();
        let old = self.chunk_row(op.group, &source)?.unwrap_or_default();
        let written = self.sums(op.group, source).written(&old)?;
        let reserved = if moves_reservation { old.reserved.clone() } else { BlockSet::default() };
        let moved = reserved.without(&written);
        if !reserved.is_empty() {
            let mut left = ChunkRow { reserved: BlockSet::default(), ..old.clone() };
            let runs: Vec<Run> =
                moved.ranges().iter().flat_map(|blocks| layout::carve(&mut left.extents, blocks.clone())).collect();
            draft.freed.extend(runs.into_iter().filter(|_| exists));
            draft.rows.push((keys::chunk(op.group, &source), Some(left.encode())));
        }
        if exists {
            return Ok(());
        }
        for number in 0..old.blocks().div_ceil(ROW_BLOCKS) {
            let sums = self.get(&keys::sums(op.group, &source, number))?;
            draft.rows.extend(sums.map(|sums| (keys::sums(op.group, &chunk, number), Some(sums))));
        }
        let mut row = ChunkRow { number: op.number, extents: Vec::new(), reserved, ..old.clone() };
        for (at, run) in written.ranges().iter().chain(moved.ranges()).flat_map(|blocks| old.runs(blocks.clone())) {
            layout::insert(&mut row.extents, at, &[run]);
            draft.shared.extend(written.contains(at).then_some(run));
        }
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    fn draft_replace(
        &mut self,
        op: &LocalOp,
        copied: Copied<'_>,
        shared: Option<&SharedBlocks>,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let Copied { chunk, length, runs, lost, contenders } = copied;
        let block = BLOCK as u32;
        let old = self.chunk_row(op.group, &chunk)?.unwrap_or_default();
        draft.freed.extend(old.runs(0..BLOCKS).map(|(_, run)| run));
        let mut row = ChunkRow { length, number: op.number, contenders: contenders.clone(), ..ChunkRow::default() };
        let mut sums = self.sums(op.group, chunk);
        let kept = sums.matching(&old, lost)?;
        sums.clear(0..old.blocks())?;
        for (block, sum) in &kept {
            sums.set(*block, *sum)?;
            for (at, run) in old.runs(*block..block + 1) {
                layout::insert(&mut row.extents, at, &[run]);
                draft.shared.push(run);
            }
        }
        let fillers = sums.lose(lost, &kept)?;
        given_up::note_copied(&mut row, lost);
        if let Some(SharedBlocks { from, blocks, digest }) = shared {
            let base = self.chunk_row(op.group, &chunk.at(*from))?.unwrap_or_default();
            let mut base_sums = self.sums(op.group, chunk.at(*from));
            let mut found = Vec::new();
            for at in blocks.iter().flat_map(Range::clone) {
                found.push(base_sums.get(at)?);
                if base.given_up.contains(at) {
                    row.given_up.insert(at..at + 1);
                }
                found[found.len() - 1].map_or(Ok(()), |sum| sums.set(at, sum))?;
            }
            if super::versions::digest(found.into_iter()) != *digest {
                return Err(StageError::OtherBase);
            }
            for (at, run) in blocks.iter().flat_map(|blocks| base.runs(blocks.clone())) {
                layout::insert(&mut row.extents, at, &[run]);
                draft.shared.push(run);
            }
        }
        let whole = runs.iter().map(|run| sums.whole_blocks(&row, run.offset, &run.bytes, &run.sums));
        let pieces = whole.collect::<Result<Vec<_>, _>>()?;
        draft.rows = sums.into_rows();
        for (run, pieces) in runs.iter().zip(pieces) {
            let blocks = run.offset / block..(run.offset + run.bytes.len() as u32).div_ceil(block);
            // Always to fresh extents, which preallocate nothing and keep the record small.
            self.place(&mut row, blocks, usize::MAX, &pieces, draft)?;
        }
        self.place_each(&mut row, &fillers, draft)?;
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    /// Stages a copy from another member: its length, the differing bytes and its contenders.
    fn draft_copy(&mut self, op: &LocalOp, copied: Copied<'_>, draft: &mut Draft) -> Result<(), StageError> {
        let Copied { chunk, length, runs, lost, contenders } = copied;
        assert!(u64::from(length) <= CHUNK_BYTES, "the core checks lengths");
        let block = BLOCK as u32;
        let blocks_of = |run: &CopyRun| run.offset / block..(run.offset + run.bytes.len() as u32).div_ceil(block);
        let mut row = self.chunk_row(op.group, &chunk)?.unwrap_or_default();
        let mut sums = self.sums(op.group, chunk);
        let mut ends = Vec::new();
        if length < row.length {
            // If the new length splits a block, the copy either replaces that block whole or keeps its beginning.
            let replaced = runs.last().is_some_and(|run| blocks_of(run).end * block >= length)
                || lost.iter().any(|(at, _)| *at == length / block);
            let from = if replaced { length.next_multiple_of(block) } else { length };
            ends = sums.zero(&row, from, row.blocks() * block)?;
            draft.freed.extend(layout::carve(&mut row.extents, length.div_ceil(block)..BLOCKS));
            row.reserved.remove(length.div_ceil(block)..BLOCKS);
            row.given_up.remove(length.div_ceil(block)..BLOCKS);
            row.length = length;
        }
        let mut pieces = Vec::with_capacity(runs.len());
        for run in runs {
            pieces.push(sums.whole_blocks(&row, run.offset, &run.bytes, &run.sums)?);
        }
        let kept = sums.matching(&row, lost)?;
        ends.extend(sums.lose(lost, &kept)?);
        given_up::note_copied(&mut row, lost);
        let sums = sums.into_rows();
        self.place_each(&mut row, &ends, draft)?;
        // The copy is one record, so its total size decides whether the data goes through the journal.
        let total = runs.iter().map(|run| run.bytes.len()).sum();
        for (run, pieces) in runs.iter().zip(pieces) {
            self.place(&mut row, blocks_of(run), total, &pieces, draft)?;
        }
        row.length = length;
        row.number = op.number;
        row.contenders = contenders.clone();
        draft.rows = sums;
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    /// Takes space: `wanted` blocks in one piece if possible, else at least `needed`.
    fn take(&mut self, wanted: u32, needed: u32, draft: &mut Draft) -> Result<Vec<Run>, StageError> {
        let runs = self.extents.take(&mut self.free, wanted, needed).map_err(StageError::of_extents)?;
        let runs = runs.ok_or(StageError::NoSpace)?;
        draft.taken.extend(&runs);
        Ok(runs)
    }

    /// Makes `[from, to)` of a chunk read as zeros; after a cut, the chunk ends at `from` at the latest.
    fn draft_clear(
        &mut self,
        op: &LocalOp,
        chunk: ChunkKey,
        from: u32,
        to: u32,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        let cut = !matches!(op.change, Change::Zero { .. });
        let mut row = match self.chunk_row(op.group, &chunk)? {
            Some(row) => row,
            // There is nothing to clear, but the contender must be recorded.
            None if op.origin.tracking == Tracking::Contended => ChunkRow::default(),
            None => return Ok(()),
        };
        row.contenders.note(op.origin, 0);
        if cut {
            row.contenders.cut(from);
            row.contenders.mark_cut(op.origin, from);
        }
        let block = BLOCK as u32;
        let mut whole = from.div_ceil(block)..to / block;
        row.reserved.remove(whole.clone());
        // Beyond the length, the last block holds zeros.
        let reaches_end = to >= row.length && !row.reserved.contains(row.blocks().saturating_sub(1));
        let to = if reaches_end { row.blocks() * block } else { to.min(row.blocks() * block) };
        whole.end = whole.end.max(to / block);
        let mut sums = self.sums(op.group, chunk);
        let zeroed = if from < to.min(row.length) { sums.zero(&row, from, to) } else { Ok(Vec::new()) };
        let pieces = match (zeroed, &op.change) {
            // Nothing can bring the block back, so there is no repair to wait for.
            (Err(StageError::BadBlock { block: at, .. }), _) if cut && row.given_up.contains(at) => {
                sums.clear(at + 1..row.blocks())?;
                Vec::new()
            }
            (Err(StageError::BadBlock { block: at, .. }), Change::CutLost { .. }) => {
                sums.clear(at + 1..row.blocks())?;
                sums.lose(&[(at, UNKNOWN_SUM)], &[])?
            }
            (zeroed, _) => zeroed?,
        };
        let sums = sums.into_rows();
        if !whole.is_empty() {
            row.given_up.remove(whole.clone());
            draft.freed.extend(layout::carve(&mut row.extents, whole));
        }
        self.place_each(&mut row, &pieces, draft)?;
        if cut {
            row.length = row.length.min(from);
        }
        row.number = op.number;
        draft.rows = sums;
        draft.rows.push((keys::chunk(op.group, &chunk), Some(row.encode())));
        Ok(())
    }

    /// Deletes the chunks of a range. If `contended` is set, a chunk with contenders stays as an empty chunk with that
    /// operation number.
    fn draft_delete(
        &mut self,
        chunks: Keys,
        sums: Keys,
        contended: Option<OpNumber>,
        draft: &mut Draft,
    ) -> Result<(), StageError> {
        for (key, value) in self.merged(&chunks)? {
            let row = ChunkRow::decode(&key, &value)?;
            let Some((group, chunk)) = keys::parse_chunk(&key) else {
                return Err(StageError::corrupt(format!("index key {key:02x?} is malformed")));
            };
            draft.freed.extend(row.extents.iter().map(|e| Run { file: e.file, start: e.start, blocks: e.blocks }));
            let blocks = row.extents.last().map_or(0, Extent::end).max(row.blocks());
            draft
                .removed
                .extend((0..blocks.div_ceil(ROW_BLOCKS).min(CHUNK_ROWS)).map(|r| keys::sums(group, &chunk, r)));
            let mut contenders = row.contenders;
            contenders.cut(0);
            if let Some(number) = contended.filter(|_| !contenders.is_empty()) {
                let empty = ChunkRow { number, contenders, ..ChunkRow::default() };
                draft.rows.push((key.clone(), Some(empty.encode())));
            }
            draft.removed.push(key);
        }
        draft.ranges.extend([chunks, sums]);
        Ok(())
    }

    /// All rows of a range as the batch leaves them.
    fn merged(&self, range: &Keys) -> Result<BTreeMap<Bytes, Bytes>, StageError> {
        let range = holdfast_store::KeyRange::between(range.start.clone(), range.end.clone());
        let mut rows: BTreeMap<Bytes, Bytes> = self.table.range(range.clone()).collect::<Result<_, _>>()?;
        for (key, value) in self.staged.rows.range(&range) {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows)
    }

    /// Updates the group's numbers and its unsettled list.
    fn number(&mut self, op: &LocalOp, draft: &mut Draft) {
        let row = self.groups.entry(op.group).or_default();
        row.last = row.last.max(op.number);
        row.settled = row.settled.max(op.settled);
        let settled = row.settled;
        draft.rows.push((keys::group(op.group), Some(row.encode())));

        let touched = self.touched.entry(op.group).or_default();
        let above = touched.split_off(&OpNumber { count: settled.count.next(), ..settled });
        let settled_now = std::mem::replace(touched, above);
        if !settled_now.is_empty() {
            draft.ranges.push(keys::touched_up_to(op.group, settled));
            draft.removed.extend(settled_now.into_keys().map(|number| keys::touched(op.group, number)));
        }
        let Some(keys) = op.change.keys().filter(|_| op.number > settled) else { return };
        let ranges = touched.entry(op.number).or_default();
        if !ranges.contains(&keys) {
            ranges.push(keys);
            draft.rows.push((keys::touched(op.group, op.number), Some(rows::encode_touched(ranges))));
        }
        if touched.len() > UNSETTLED_MAX || touched[&op.number].len() > RANGES_PER_NUMBER_MAX {
            let all = std::mem::take(touched);
            draft.rows.retain(|(key, _)| keys::parse_touched(key).is_none());
            draft.ranges.push(keys::touched_up_to(op.group, op.number));
            draft.removed.extend(all.into_keys().map(|number| keys::touched(op.group, number)));
            touched.insert(op.number, vec![KeyRange::ALL]);
            draft.rows.push((keys::touched(op.group, op.number), Some(rows::encode_touched(&[KeyRange::ALL]))));
        }
    }

    fn accept(&mut self, draft: Draft) {
        let Staged { rows, records, bytes, fresh, freed, .. } = &mut self.staged;
        for key in draft.removed {
            rows.remove(key);
        }
        for (key, value) in &draft.rows {
            match value {
                Some(value) => rows.put(key.clone(), value.clone()),
                None => rows.remove(key.clone()),
            }
        }
        fresh.extend(draft.fresh);
        if !self.bugs.has(InjectedBug::SharedBlocksFreed) {
            for run in draft.shared {
                self.shares.add(run, 1);
            }
        }
        freed.extend(draft.freed.into_iter().flat_map(|run| self.shares.release(run)));
        let record = Record { rows: draft.rows, ranges: draft.ranges, places: draft.places };
        *bytes += record.bytes();
        records.push(record);
    }
}

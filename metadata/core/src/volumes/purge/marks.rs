//! Works out which blocks one file uses in groups that have lost data, for each volume and snapshot that has it.
//!
//! A member reads the marks of its ancestors. So it needs a request only where it differs from the nearest of them, and
//! a file that no snapshot has seen change needs one for each chunk.

use crate::block_pages::BlockMap;
use crate::error::Applied;
use crate::leftovers::InodeVersions;
use crate::tables::inode::{self, InodeRow};
use crate::tables::versions::{self, FamilyRow};
use crate::tables::{Key, number_at, volume};
use crate::txn::Txn;
use holdfast_store::KeyRange;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkIndex, ChunkKey, Generation, InodeId, VolumeId};
use holdfast_wire::blocks::RangeSet;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::family::{Ancestry, Family};
use holdfast_wire::loss::Marks;
use holdfast_wire::namespace::FileKind;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A page ends after this many inodes or requests. By eye: some milliseconds of the leader's time.
pub(super) const PAGE_MAX: usize = 1024;
/// The part of a file that is planned at once.
pub(super) const WINDOW_BYTES: u64 = PAGE_MAX as u64 * CHUNK_BYTES;

/// The requests to send, in order.
pub(super) type Requests = Vec<(ChunkKey, Marks)>;

/// What one member's file uses of its chunks.
pub(super) type Uses = BTreeMap<(Generation, ChunkIndex), Marks>;

/// The members of a family, each after its ancestors.
pub(super) struct Members {
    family: VolumeId,
    paths: Vec<(VolumeId, Ancestry)>,
}

/// The requests for a range of a file.
#[derive(Default)]
pub(super) struct Planned {
    /// In the order in which each group must apply them.
    pub(super) marks: Vec<(ChunkKey, Marks)>,
    /// The first used byte after the range.
    pub(super) next: Option<u64>,
}

impl Members {
    /// A volume that is being purged has none.
    pub(super) fn read(txn: &Txn<'_>, id: VolumeId) -> Applied<Self> {
        let family = txn.get::<FamilyRow>(&versions::family(id))?.map_or_else(|| Family::of(id), |row| row.family);
        let mut paths = Vec::new();
        for (member, layer) in family.members() {
            if txn.get_raw(&volume::dropped(member))?.is_none() {
                paths.push((member, family.ancestry(layer)));
            }
        }
        paths.sort_by_key(|(_, path)| path.tip());
        Ok(Self { family: id, paths })
    }

    pub(super) fn family(&self) -> VolumeId {
        self.family
    }

    pub(super) fn paths(&self) -> &[(VolumeId, Ancestry)] {
        &self.paths
    }

    /// Keeps only the members with some paths.
    pub(super) fn retain(&mut self, keeps: impl Fn(&Ancestry) -> bool) {
        self.paths.retain(|(_, path)| keeps(path));
    }

    /// The requests for the chunks of a range that `is_lost` selects.
    pub(super) fn plan(
        &self,
        txn: &Txn<'_>,
        inode: InodeId,
        rows: &InodeVersions,
        range: ByteRange,
        is_lost: &dyn Fn(ChunkIndex) -> bool,
    ) -> Applied<Planned> {
        let mut planned = Planned::default();
        // The members that may differ from their ancestors.
        let mut marked: Vec<(&Ancestry, Option<&InodeRow>, Uses)> = Vec::new();
        for (member, path) in &self.paths {
            let row = rows.on(path).filter(|row| row.kind == FileKind::File);
            let ancestor = marked.iter().rfind(|(other, ..)| path.contains(other.tip()));
            // A block map can change while its inode stays the same.
            if row == ancestor.and_then(|(_, row, _)| *row) && !row.is_some_and(|row| row.allocation().is_mapped()) {
                continue;
            }
            let mut uses = Uses::new();
            if let Some(row) = row {
                let (used, next) = used(txn, BlockMap(*member, inode), row, range)?;
                planned.next = planned.next.into_iter().chain(next).min();
                uses = by_chunk(row, &used, is_lost);
            }
            let none = Uses::new();
            let inherited = ancestor.map_or(&none, |(.., uses)| uses);
            for &(generation, index) in inherited.keys() {
                let end = row.filter(|row| row.generation == generation).map_or(0, |row| end_within(row, index));
                uses.entry((generation, index)).or_insert(Marks { end, ..Marks::zeros() });
            }
            for (&(generation, index), marks) in uses.iter().filter(|&(at, marks)| inherited.get(at) != Some(marks)) {
                let chunk = ChunkKey { volume: self.family, inode, generation, index, born: path.tip() };
                planned.marks.push((chunk, marks.clone()));
            }
            marked.push((path, row, uses));
        }
        Ok(planned)
    }
}

/// The end of the bytes that storage must have. A trim or a metadata restore has ended those after it.
pub(super) fn stored_end(row: &InodeRow) -> u64 {
    row.trim.map(|(from, _)| from).into_iter().chain(row.lost_from()).fold(row.size, u64::min)
}

fn end_within(row: &InodeRow, index: ChunkIndex) -> u32 {
    stored_end(row).saturating_sub(index.0 * CHUNK_BYTES).min(CHUNK_BYTES) as u32
}

/// The parts of a range that are not known to be holes, and the first such byte after it.
pub(super) fn used(txn: &Txn<'_>, map: BlockMap, row: &InodeRow, range: ByteRange) -> Applied<(RangeSet, Option<u64>)> {
    let end = stored_end(row);
    let wanted = range.within(ByteRange::new(0, end));
    let (used, next) = if row.allocation().is_mapped() {
        map.used(txn, wanted)?
    } else {
        (RangeSet::from_iter([wanted]), Some(range.end))
    };
    Ok((used, next.filter(|next| *next < end)))
}

pub(super) fn by_chunk(row: &InodeRow, used: &RangeSet, is_lost: &dyn Fn(ChunkIndex) -> bool) -> Uses {
    let mut uses = Uses::new();
    for range in used.iter() {
        let indexes = (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(ChunkIndex);
        for index in indexes.filter(|index| is_lost(*index)) {
            let start = index.0 * CHUNK_BYTES;
            let part = range.within(ByteRange::new(start, start + CHUNK_BYTES));
            let blocks = ((part.start - start) / BLOCK_BYTES) as u32..(part.end - start).div_ceil(BLOCK_BYTES) as u32;
            let empty = Marks { end: end_within(row, index), is_dense: !row.sparse, ..Marks::zeros() };
            uses.entry((row.generation, index)).or_insert(empty).used.push(blocks);
        }
    }
    uses
}

/// The first stored inode at or after a key.
pub(super) fn first_inode(txn: &Txn<'_>, family: VolumeId, inode: InodeId) -> Applied<Option<(VolumeId, InodeId)>> {
    let mut range = KeyRange::prefix(vec![inode::INODE]);
    range.start = Bound::Included(Key::of(inode::INODE).number(family.0).number(inode.0).done().into());
    let found = txn.stored_range(range, 1)?;
    Ok(found.first().map(|(key, _)| (VolumeId(number_at(key, 0)), InodeId(number_at(key, 1)))))
}

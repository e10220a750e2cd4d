//! Compares one file with its chunks in groups that a metadata restore could not list.
//!
//! Mounts may have the file cached by now, and snapshots may have it. So unlike the restore, this marks blocks and not
//! the inode:
//!
//! | the groups have | the comparison |
//! | --- | --- |
//! | less than a member's file uses | gives up the missing blocks |
//! | more | raises the size if the file is unchanged and its volume is not mounted, and otherwise cuts the chunks |
//! | chunks that no file reads | has them purged |

use super::jobs::trim_job;
use super::marks::{Members, WINDOW_BYTES, by_chunk, stored_end, used};
use crate::block_pages::BlockMap;
use crate::command::Grown;
use crate::contents::Contents;
use crate::error::Applied;
use crate::leftovers::{self, InodeVersions, Leftover};
use crate::report::Report;
use crate::tables::inode::InodeRow;
use crate::tables::purge::TrimRow;
use crate::tables::versions::{self, FamilyRow};
use crate::tables::volume::{self, VolumeRow};
use crate::txn::Txn;
use crate::volumes::context::VolumesContext;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkIndex, ChunkKey, GroupId, InodeId, SnapshotNumber as Layer, Timestamp, VolumeId};
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::inventory::StoredVersion;
use holdfast_wire::loss::Marks;
use holdfast_wire::namespace::FileKind;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A group, and the layer that a request to it names.
pub(super) type Place = (GroupId, Layer);
/// The requests to send, in order.
pub(super) type Changes = BTreeMap<Place, VecDeque<ChunkOp>>;

/// A family, and the groups that have listed it.
pub(super) struct Comparison<'a> {
    cx: &'a VolumesContext<'a>,
    readers: Readers,
    members: Members,
    groups: BTreeSet<GroupId>,
}

/// A file as one member has it.
struct Version<'a> {
    member: VolumeId,
    layer: Layer,
    row: &'a InodeRow,
    contents: Contents,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        cx: &'a VolumesContext<'a>,
        txn: &Txn<'_>,
        id: VolumeId,
        groups: BTreeSet<GroupId>,
    ) -> Applied<Self> {
        let family = txn.get::<FamilyRow>(&versions::family(id))?.map_or_else(|| Family::of(id), |row| row.family);
        Ok(Self { cx, readers: Readers::new(family), members: Members::read(txn, id)?, groups })
    }

    /// The time of the restore.
    pub(super) fn restored(&self) -> Timestamp {
        self.cx.cluster.machine.breaks.restored.unwrap_or_default()
    }

    /// What no member reads of a file's chunks. A volume that is being purged loses all of them anyway.
    pub(super) fn leftovers(&self, txn: &Txn<'_>, stored: &[StoredVersion]) -> Applied<Vec<Leftover>> {
        if self.members.paths().is_empty() { Ok(Vec::new()) } else { leftovers::find(txn, &self.readers, stored) }
    }

    /// The volumes in which a file has grown since the backup, and has not changed since the restore.
    pub(super) fn grown(&self, txn: &Txn<'_>, inode: InodeId, stored: &[StoredVersion]) -> Applied<Vec<Grown>> {
        let rows = InodeVersions::read(txn, self.members.family(), inode)?;
        let unmarked = &self.cx.cluster.machine.unmarked;
        // A group that serves has nothing above the size. That gap may be of bytes that were cut, so it ends the file.
        let is_known = |index| {
            let group = self.group(inode, index);
            self.groups.contains(&group) || unmarked.get(self.cx.volumes.shard, group).is_none()
        };
        let grown = |file: Version<'_>| {
            let Version { member: volume, row, ref contents, .. } = file;
            let length = contents.written_end();
            let is_adopted = self.is_volume(volume)
                && length > row.size
                && row.ctime <= self.restored()
                && (row.sparse || contents.first_gap(0, row.size, &|index| self.has(inode, index)).is_none())
                && contents.first_gap(row.size, length, &is_known).is_none();
            is_adopted.then_some(Grown { volume, inode, ctime: row.ctime, length })
        };
        Ok(self.versions(&rows, stored).into_iter().filter_map(grown).collect())
    }

    /// The requests for a part of a file that begins at `offset`, and where the next part begins.
    #[allow(clippy::type_complexity, reason = "a single result, destructured immediately")]
    pub(super) fn changes(
        &self,
        txn: &Txn<'_>,
        inode: InodeId,
        stored: &[StoredVersion],
        offset: u64,
    ) -> Applied<(Vec<(Place, ChunkOp)>, Option<u64>)> {
        let family = self.members.family();
        let rows = InodeVersions::read(txn, family, inode)?;
        let versions = self.versions(&rows, stored);
        let window = ByteRange::new(offset, offset + WINDOW_BYTES);
        let mut ops = Vec::new();
        let mut rest = None;
        for file in &versions {
            if offset == 0 && self.is_volume(file.member) {
                ops.extend(self.cuts(inode, file));
            }
            if self.may_lack_blocks(txn, inode, file, &versions)? {
                continue;
            }
            let (used, next) = used(txn, BlockMap(file.member, inode), file.row, window)?;
            rest = rest.into_iter().chain(next).min();
            for ((generation, index), marks) in by_chunk(file.row, &used, &|index| self.has(inode, index.0)) {
                let chunk = ChunkKey { volume: family, inode, generation, index, born: file.layer };
                let op = missing(file, index.0, marks).map(|marks| ChunkOp::MarkLost { chunk, marks });
                ops.extend(op.map(|op| ((self.group(inode, index.0), Layer(0)), op)));
            }
        }
        Ok((ops, rest.map(|next| next - next % CHUNK_BYTES)))
    }

    /// The reports of the written bytes that a file's cuts remove.
    pub(super) fn shortened(&self, txn: &Txn<'_>, inode: InodeId, stored: &[StoredVersion]) -> Applied<Vec<Report>> {
        let rows = InodeVersions::read(txn, self.members.family(), inode)?;
        let report = |file: Version<'_>| {
            let bytes = file.contents.written_end().saturating_sub(file.row.size);
            (bytes > 0 && self.is_volume(file.member)).then_some(Report::Shortened {
                volume: file.member,
                inode,
                bytes,
            })
        };
        Ok(self.versions(&rows, stored).into_iter().filter_map(report).collect())
    }

    /// Removes what lies above a volume's file, which would show if the file grew.
    fn cuts(&self, inode: InodeId, Version { layer, row, contents, .. }: &Version<'_>) -> Vec<(Place, ChunkOp)> {
        let end = contents.extent(u64::MAX).max(contents.emptied_end());
        let has_excess = contents.written_end() > row.size
            || contents.extent(u64::MAX) > row.extent().max(row.tail())
            || contents.emptied_end() > row.purge_end().next_multiple_of(CHUNK_BYTES);
        if !has_excess {
            return Vec::new();
        }
        let trim = TrimRow { generation: row.generation, from: row.size, to: end };
        let job = trim_job(self.members.family(), inode, trim, self.cx.cluster.machine.settings.groups);
        let own = job.left.into_iter().filter(|(group, _)| self.groups.contains(group));
        own.flat_map(|(group, ops)| ops.into_iter().map(move |op| ((group, *layer), op))).collect()
    }

    /// Whether a file with holes has lost nothing even if it lacks used blocks.
    fn may_lack_blocks(&self, txn: &Txn<'_>, inode: InodeId, file: &Version<'_>, all: &[Version<'_>]) -> Applied<bool> {
        if !file.row.sparse {
            return Ok(false);
        }
        let is_listed = |index| self.has(inode, index);
        if file.row.awaits_recount() && file.contents.lost_from(file.row, file.row.size, &is_listed).is_none() {
            return Ok(true);
        }
        // Blocks count before they are written, and the writes to a new file wait for this comparison.
        let floor = txn.get::<VolumeRow>(&volume::key(file.member))?.map(|row| row.generation_floor);
        let is_new = file.row.btime > self.restored() || floor.is_some_and(|floor| file.row.generation > floor);
        // Preallocated space stays with one volume, and the snapshots of the backup cannot have changed.
        let snapshots = self.cx.cluster.machine.families.snapshots();
        let is_backed_up = |member| snapshots.get(member).is_some_and(|row| row.snapshot.created < self.restored());
        let mut backed_up = all.iter().filter(|other| is_backed_up(&other.member));
        Ok(is_new || backed_up.any(|other| other.contents.is_same(other.row, &file.contents, file.row)))
    }

    fn versions<'r>(&self, rows: &'r InodeVersions, stored: &[StoredVersion]) -> Vec<Version<'r>> {
        let versions = self.members.paths().iter().filter_map(|(member, path)| {
            let row = rows.on(path).filter(|row| row.kind == FileKind::File)?;
            let contents = Contents::new(stored, path, row.generation);
            Some(Version { member: *member, layer: path.tip(), row, contents })
        });
        versions.collect()
    }

    fn is_volume(&self, member: VolumeId) -> bool {
        self.readers.family().volumes().contains_key(&member)
    }

    fn group(&self, inode: InodeId, index: u64) -> GroupId {
        GroupId::of(self.members.family(), inode, ChunkIndex(index), self.cx.cluster.machine.settings.groups)
    }

    fn has(&self, inode: InodeId, index: u64) -> bool {
        self.groups.contains(&self.group(inode, index))
    }
}

/// Those of a chunk's used blocks that lie beyond its end. The others are written, punched or preallocated.
fn missing(Version { row, contents, .. }: &Version<'_>, index: u64, mut marks: Marks) -> Option<Marks> {
    // Like the end of a chunk without holes, that of a cut one loses the rest of its block.
    let is_cut = contents.is_cut(index) && contents.extent_of(index) < marks.end;
    marks.is_dense |= is_cut;
    let first = match row.sparse {
        true if is_cut => contents.extent_of(index) / BLOCK_BYTES as u32,
        true => contents.extent_of(index).div_ceil(BLOCK_BYTES as u32),
        false => (contents.gap_in(index, stored_end(row))? % CHUNK_BYTES / BLOCK_BYTES) as u32,
    };
    marks.used.retain_mut(|blocks| {
        blocks.start = blocks.start.max(first);
        blocks.start < blocks.end
    });
    (!marks.used.is_empty()).then_some(Marks { clears_others: false, ..marks })
}

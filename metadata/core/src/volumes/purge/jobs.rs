//! The jobs of chunk removal, and the requests that each consists of.

use crate::command::Measured;
use crate::tables::overwrites::Untimed;
use crate::tables::purge::{Content, PurgeRow, TrimRow};
use crate::volumes::lengths::groups_of;
use crate::volumes::surveys::Survey;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Generation, GroupId, GroupRange, InodeId, Sequence, SetId, SnapshotNumber, VolumeId,
};
use holdfast_wire::chunk::ChunkOp;
use std::collections::{BTreeMap, VecDeque};

/// A job weighs as much as it has groups left, up to this.
pub(super) const JOB_WEIGHT_MAX: usize = 16;
/// A generation that no file ever has: deleting it changes nothing.
const NO_GENERATION: Generation = Generation(u64::MAX);

/// The subject of a job. Those that clients wait for sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The marks of given-up blocks, which must precede the trims and purges of their files.
    Marks(SetId),
    /// One group's part of a late comparison, by a number that is not used again.
    Compare(u64),
    Length(VolumeId, InodeId),
    Time(Untimed),
    Trim(VolumeId, InodeId),
    /// With the layer in which the file was deleted.
    Purge(Content, SnapshotNumber),
    Volume(VolumeId),
    Family(VolumeId),
}

impl Target {
    /// Whether a client may be waiting for the job.
    pub(super) fn is_waited_for(self) -> bool {
        matches!(self, Self::Marks(_) | Self::Compare(_) | Self::Length(..) | Self::Time(_) | Self::Trim(..))
    }
}

/// Work on one target: requests by group, in order.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) left: BTreeMap<GroupId, VecDeque<ChunkOp>>,
    pub(super) result: JobResult,
    /// See [`holdfast_wire::chunk::ChunkRequest::snapshot`].
    pub(super) layer: SnapshotNumber,
}

impl Job {
    pub(super) fn weight(&self) -> usize {
        self.left.len().clamp(1, JOB_WEIGHT_MAX)
    }
}

/// The result to commit when a job is done.
#[derive(Debug)]
pub(super) enum JobResult {
    Nothing,
    Trimmed(TrimRow),
    Measured(Measured),
    /// No group has reported a change from this sequence on.
    Unchanged(Sequence),
    /// A group has.
    Changed,
    Surveyed(Survey),
}

pub(super) fn purge_job(content: Content, row: PurgeRow, groups: u32) -> Job {
    let Content { family: volume, inode, generation } = content;
    let op = ChunkOp::Delete { volume, inode, generation, from: ChunkIndex(0) };
    let touched = groups_of(volume, inode, 0, row.end.div_ceil(CHUNK_BYTES), groups);
    ask_each(touched, &[op], JobResult::Nothing)
}

/// A job that sends the same requests to each group.
pub(super) fn ask_each(groups: impl IntoIterator<Item = GroupId>, ops: &[ChunkOp], result: JobResult) -> Job {
    Job {
        left: groups.into_iter().map(|group| (group, ops.iter().cloned().collect())).collect(),
        result,
        layer: SnapshotNumber(0),
    }
}

pub(super) fn trim_job(volume: VolumeId, inode: InodeId, row: TrimRow, groups: u32) -> Job {
    let generation = row.generation;
    let mut left: BTreeMap<GroupId, VecDeque<ChunkOp>> = BTreeMap::new();
    let within = row.from % CHUNK_BYTES;
    if within != 0 {
        let index = ChunkIndex(row.from / CHUNK_BYTES);
        let chunk = ChunkKey { volume, inode, generation, index, born: SnapshotNumber(0) };
        left.entry(GroupId::of(volume, inode, index, groups))
            .or_default()
            .push_back(ChunkOp::Cut { chunk, length: within as u32 });
    }
    let first = row.from.div_ceil(CHUNK_BYTES);
    for group in groups_of(volume, inode, first, row.to.div_ceil(CHUNK_BYTES), groups) {
        let op = ChunkOp::Delete { volume, inode, generation, from: ChunkIndex(first) };
        left.entry(group).or_default().push_back(op);
    }
    for ops in left.values_mut() {
        ops.push_back(nothing_of(volume, inode));
    }
    Job { left, result: JobResult::Trimmed(row), layer: SnapshotNumber(0) }
}

/// A request that removes nothing.
pub(super) fn nothing_of(volume: VolumeId, inode: InodeId) -> ChunkOp {
    ChunkOp::Delete { volume, inode, generation: NO_GENERATION, from: ChunkIndex(0) }
}

pub(super) fn volume_job(volume: VolumeId, groups: u32) -> Job {
    ask_each(GroupRange::of(volume, groups).ids(), &[ChunkOp::DeleteVolume { volume }], JobResult::Nothing)
}

#[cfg(test)]
mod tests;

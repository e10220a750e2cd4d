//! Judges the errors for lost blocks, by what is on the disks.
//!
//! * A block is lost if damage was injected into it, and no in-sync member has it intact.
//! * It is also lost if it is marked as given up. Only a group that had its one replica destroyed may have marks.
//! * A read may fail only if it wants bytes of a block that was lost.
//! * Any other call may fail only for a file in which a lost block has refused a change. Only the writes that the refused
//!   change may have carried become optional.

use super::Sim;
use super::blocks::{SLOT_BYTES, offset_of};
use super::node::Node;
use super::record::CallRecord;
use super::replicas::{list_range, rot_key};
use holdfast_client_core::Call;
use holdfast_journal::{Disk, DiskFile};
use holdfast_sim::WorldTime;
use holdfast_storage_core::blocks::given_up_bytes;
use holdfast_storage_core::local::{Change, KeyRange, LocalCommand, LocalOp, LocalOutcome};
use holdfast_types::checksum::crc32;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{ChunkKey, GroupId, InodeId, SessionId, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use std::collections::BTreeSet;
use std::ops::Range;

/// A block in any version of a chunk, by [`rot_key`].
type Block = ((GroupId, ChunkKey), u32);

/// The damage of a run.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Rot sometimes hits all replicas of a block.
    pub(super) is_provoked: bool,
    pub(super) injected: BTreeSet<Block>,
    /// The file and the offset of each block that was lost when a request was refused for it.
    lost: BTreeSet<(InodeId, u64)>,
    refused: Vec<Refused>,
}

/// The bytes that a client's request reads or changes.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    chunk: ChunkKey,
    /// Offsets in the file.
    bytes: Range<u64>,
    is_change: bool,
}

/// A request that was refused for a lost block.
#[derive(Debug)]
struct Refused {
    session: SessionId,
    extent: Extent,
    at: WorldTime,
}

impl Extent {
    pub(super) fn of(op: &ChunkOp, payload_bytes: usize) -> Option<Self> {
        let (chunk, offset, length) = match *op {
            ChunkOp::Read { chunk, offset, length }
            | ChunkOp::ReadUnless { chunk, offset, length, .. }
            | ChunkOp::Zero { chunk, offset, length } => (chunk, offset, length),
            ChunkOp::Patch { chunk, ref runs } => {
                let last = &runs[runs.len() - 1];
                (chunk, runs[0].offset, last.offset + last.length - runs[0].offset)
            }
            ChunkOp::Write { chunk, offset, .. } => (chunk, offset, payload_bytes as u32),
            _ => return None,
        };
        let start = chunk.index.0 * CHUNK_BYTES + u64::from(offset);
        Some(Self { chunk, bytes: start..start + u64::from(length), is_change: op.is_change() })
    }
}

fn overlaps(bytes: &Range<u64>, start: u64, length: u64) -> bool {
    start < bytes.end && bytes.start < start + length
}

/// Whether a node's block fails its checksum. Unlike a read, this does not make the store notice.
fn is_damaged(node: &Node, group: GroupId, chunk: ChunkKey, block: u32) -> Option<bool> {
    let store = &node.process.as_ref()?.store;
    let place = store.places(group, &chunk).into_iter().find(|place| place.0 == block);
    let (Some((_, file, offset)), Ok(LocalOutcome::Sums { found: Some(found) })) =
        (place, store.reader().serve(&LocalCommand::BlockSums { group, chunk }))
    else {
        return Some(false);
    };
    let mut bytes = [0; BLOCK_BYTES as usize];
    node.disk.open(&file).and_then(|file| file.read_at(&mut bytes, offset)).ok()?;
    let reported = found.sums[block as usize];
    Some(![reported, !reported].contains(&crc32(&bytes)))
}

/// The blocks that a node has marked as given up.
pub(super) fn given_up(node: &Node) -> BTreeSet<Block> {
    let mut all = BTreeSet::new();
    for (group, chunk, blocks) in node.process.iter().flat_map(|it| it.store.reader().given_up(None, usize::MAX)) {
        all.extend(blocks.blocks().map(|block| (rot_key(group, chunk), block)));
    }
    all
}

impl Losses {
    /// Whether a lost block has refused a request of one of these sessions.
    pub(super) fn has_refused(&self, sessions: &BTreeSet<SessionId>) -> bool {
        self.refused.iter().any(|refused| sessions.contains(&refused.session))
    }

    pub(super) fn has_hit(&self, inode: InodeId) -> bool {
        self.lost.range((inode, 0)..=(inode, u64::MAX)).next().is_some()
    }

    /// The lowest offset of a file at which a change was refused.
    pub(super) fn first_refused(&self, inode: InodeId) -> Option<u64> {
        let extents = self.refused.iter().map(|refused| &refused.extent);
        let changes = extents.filter(|extent| extent.is_change && extent.chunk.inode == inode);
        changes.map(|extent| extent.bytes.start).min()
    }

    /// Whether a request was refused for the lost block at this offset of a family's file.
    pub(super) fn has_lost(&self, family: VolumeId, inode: InodeId, offset: u64) -> bool {
        let is_of_file = |chunk: ChunkKey| (chunk.volume, chunk.inode) == (family, inode);
        let mut refused = self.refused.iter().map(|refused| &refused.extent);
        self.lost.contains(&(inode, offset))
            && refused.any(|extent| is_of_file(extent.chunk) && overlaps(&extent.bytes, offset, BLOCK_BYTES))
    }

    /// Whether a refused change may have carried a session's write to a slot.
    pub(super) fn may_drop(&self, session: Option<SessionId>, (inode, slot): (InodeId, u64), at: WorldTime) -> bool {
        let mut changes = self.refused.iter().filter(|refused| refused.extent.is_change && at <= refused.at);
        changes.any(|Refused { session: of, extent, .. }| {
            (Some(*of), extent.chunk.inode) == (session, inode) && overlaps(&extent.bytes, offset_of(slot), SLOT_BYTES)
        })
    }
}

impl Sim {
    /// Whether a block is damaged in some version, on a node and on all running members that it takes for in sync.
    fn is_lost(&self, at: usize, ((group, chunk), block): Block) -> bool {
        let Some(process) = &self.nodes[at].process else { return false };
        let views = process.cores.all.iter().filter_map(|core| core.map().view(group));
        let Some(view) = views.max_by_key(|view| view.epoch).filter(|view| !view.is_dormant()) else { return false };
        let versions = list_range(&process.store, group, KeyRange::versions(chunk)).unwrap_or_default();
        versions.into_iter().map(|found| found.chunk).any(|version| {
            let mut members = view.in_sync.iter().map(|member| &self.nodes[member.node.0 as usize - 1]);
            is_damaged(&self.nodes[at], group, version, block) == Some(true)
                && members.all(|node| is_damaged(node, group, version, block) != Some(false))
        })
    }

    /// The chunks that have a lost block on a node.
    pub(super) fn lost_chunks(&self, at: usize) -> impl Iterator<Item = (GroupId, ChunkKey)> {
        self.losses.injected.iter().filter(move |block| self.is_lost(at, **block)).map(|(chunk, _)| *chunk)
    }

    /// The chunks that have a lost block on a member of their view that is in sync, each with that node.
    pub(super) fn lost_in_sync(&self) -> Vec<(usize, (GroupId, ChunkKey))> {
        let Some(map) = self.leaders_map() else { return Vec::new() };
        let is_in_sync = |at: usize, group: GroupId| {
            let mut views = self.groups_in_use(&map).filter(|(id, _)| *id == group);
            views.any(|(_, view)| view.in_sync.iter().any(|member| member.node == self.nodes[at].id))
        };
        let all = (0..self.nodes.len()).flat_map(|at| self.lost_chunks(at).map(move |chunk| (at, chunk)));
        all.filter(|(at, (group, _))| is_in_sync(*at, *group)).collect()
    }

    /// Records the lost blocks of a request that a node has refused for a damaged block.
    pub(super) fn note_refusal(&mut self, at: usize, (group, session): (GroupId, SessionId), extent: Extent) {
        let (key, first) = (rot_key(group, extent.chunk), extent.chunk.index.0 * CHUNK_BYTES);
        let offset = |(_, block): &Block| first + u64::from(*block) * BLOCK_BYTES;
        let injected = self.losses.injected.range((key, 0)..=(key, u32::MAX));
        let lost =
            injected.filter(|block| overlaps(&extent.bytes, offset(block), BLOCK_BYTES) && self.is_lost(at, **block));
        let marked = given_up(&self.nodes[at]);
        let marked = marked.range((key, 0)..=(key, u32::MAX));
        let lost = lost.chain(marked.filter(|block| overlaps(&extent.bytes, offset(block), BLOCK_BYTES)));
        let lost: Vec<_> = lost.map(|block| (extent.chunk.inode, offset(block))).collect();
        if !lost.is_empty() {
            self.stats.lost_to_damage = 1;
            self.losses.lost.extend(lost);
            if extent.is_change {
                // A refused append is over, and its writer is told.
                self.logs.store(extent.chunk.inode, extent.bytes.start, extent.bytes.end);
            }
            self.losses.refused.push(Refused { session, extent, at: self.world.now() });
        }
    }

    /// Checks that a node stores as lost only blocks that are given up or have injected damage, and lets it have them.
    pub(super) fn check_lost_copy(&mut self, at: usize, op: &LocalOp) {
        if let Change::MarkLost { chunk, ref marks } = op.change
            && !marks.is_cut()
        {
            if op.group.set().replicas() != Some(1) {
                return self.fail(format!("{chunk} is given up, although {} has lost no data", op.group));
            }
            // A resync may bring the marks to any node.
            for node in &mut self.nodes {
                node.rotten.insert(rot_key(op.group, chunk));
            }
        }
        let (Change::Copy { chunk, lost, .. } | Change::Replace { chunk, lost, .. }) = &op.change else { return };
        let key = rot_key(op.group, *chunk);
        for (block, _) in lost.iter().filter(|(_, sum)| given_up_bytes(*sum).is_none()) {
            if !self.losses.injected.contains(&(key, *block)) {
                return self.fail(format!("block {block} of {chunk} is copied as lost without injected damage"));
            }
            self.stats.lost_to_damage = 1;
            self.nodes[at].rotten.insert(key);
        }
    }

    /// Whether a client's call may fail for a lost block.
    pub(super) fn may_meet_loss(&self, record: &CallRecord) -> bool {
        let inode_of = |handle| self.record.handles.get(&(record.mount, handle)).copied();
        let inode = match record.call {
            Call::Read { handle, offset, length, .. } => {
                let wanted = offset..offset + u64::from(length);
                let mut lost = self.losses.lost.iter();
                return lost.any(|(of, start)| Some(*of) == inode_of(handle) && overlaps(&wanted, *start, BLOCK_BYTES));
            }
            Call::Write { handle, .. } | Call::Zero { handle, .. } | Call::Release { handle } => inode_of(handle),
            Call::Fsync { inode, .. } | Call::SetAttributes { inode, .. } => Some(inode),
            Call::Mount
            | Call::Lookup { .. }
            | Call::ReadLink { .. }
            | Call::ReadDirectory { .. }
            | Call::GetXattr { .. }
            | Call::ListXattrs { .. }
            | Call::TestLock { .. }
            | Call::StatVolume => return false,
            // These may wait for the flush of any file.
            _ => None,
        };
        let mut changes = self.losses.refused.iter().filter(|refused| refused.extent.is_change);
        changes.any(|refused| inode.is_none_or(|inode| inode == refused.extent.chunk.inode))
    }
}

//! Recovers the length of files that a session was writing when it ended.
//!
//! With a write lease on the file or the volume, `fsync` returns once the data is durable, and the size is committed later. The write at a
//! file's end is marked, so that its chunk records the end (`ChunkRequest::ends`). If the session ends before the size
//! commit:
//! ```text
//! session fenced ──▶ the service takes over its reservation ──chunks report the end──▶ size set, the rest trimmed
//! ```
//! * Until a file's length is known, no session sees its attributes or changes it. A new session waits a while for that
//!   before it attaches. After that only the file is busy, so the rest of the volume is usable even if a group is down.

use super::changes::Asked;
use super::context::VolumesContext;
use super::purge::groups_of;
use crate::api::ticks;
use crate::command::{Measured, VolumesCommand};
use crate::error::{Applied, Fail};
use crate::ops::{Op, settle_bounds};
use crate::tables::inode::{self, InodeRow};
use crate::tables::mark;
use crate::txn::Txn;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, FileName, GroupId, InodeId, SessionId, Timestamp, VolumeId};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a new session waits for length recovery. Shorter than the time for which the leader may hold its request.
pub(super) const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(5));

/// The request for a file's end, and the groups to send it to: those of the reserved chunks above the size.
pub(super) fn question(
    (volume, inode): (VolumeId, InodeId),
    row: &InodeRow,
    session: SessionId,
    groups: u32,
) -> (BTreeSet<GroupId>, ChunkOp) {
    let (generation, bound) = (row.generation, row.bound_of(SessionId::SERVICE));
    let from = row.size / CHUNK_BYTES;
    let asked = groups_of(volume, inode, from, bound.div_ceil(CHUNK_BYTES), groups);
    (asked, ChunkOp::End { volume, inode, generation, from: ChunkIndex(from), session })
}

/// Passes an ended session's reservation to the service if it held a write lease and the length may have grown.
pub(super) fn hand_over(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow, bound: u64) {
    // No session can have written beyond an unfinished trim.
    if op.caching && row.links > 0 && row.trim.is_none() && bound > row.size {
        row.bind(SessionId::SERVICE, bound);
        op.txn.put_raw(mark::bound(SessionId::SERVICE, op.volume, inode), mark::writer(op.session));
    }
}

/// Applies recovered lengths.
pub(super) fn measured(txn: &mut Txn<'_>, stamp: Timestamp, files: &[Measured]) -> Applied<()> {
    for file in files {
        let (volume, inode, session) = (file.volume, file.inode, SessionId::SERVICE);
        let row: Option<InodeRow> = txn.get(&inode::key(volume, inode))?;
        let Some(mut row) = row.filter(|row| row.generation == file.generation && row.bound_of(session) > 0) else {
            continue;
        };
        let before = row.charges();
        let length = file.length.min(row.bound_of(session));
        if length > row.size {
            // The time of the write is unknown, but no later than now.
            (row.size, row.mtime) = (length, row.mtime.max(stamp));
            row.ctime = row.ctime.max(stamp);
        }
        let mut op = Op { txn, volume, session, caching: false, stamp, given: None };
        op.release(inode, &mut row);
        settle_bounds(&mut op, inode, &mut row);
        op.charge(before, row.charges(), 0)?;
        op.put_inode(inode, &row);
    }
    Ok(())
}

impl VolumesContext<'_> {
    /// Whether any of a volume's files is in length recovery.
    pub(super) fn is_measuring(&self, volume: VolumeId) -> bool {
        let first = (volume, InodeId(0));
        self.volumes.machine.unmeasured().range(first..).next().is_some_and(|((of, _), _)| *of == volume)
    }

    /// Notes since when each file is in length recovery.
    pub(super) fn tick_measuring(&mut self) {
        let before = std::mem::take(&mut self.volumes_lead.measuring);
        let since = |place: &(VolumeId, InodeId)| (*place, before.get(place).copied().unwrap_or(self.ticks));
        self.volumes_lead.measuring = self.volumes.machine.unmeasured().keys().map(since).collect();
    }

    /// Refuses a mutation that involves a file of unknown length.
    pub(super) fn concerns_measured(&self, asked: &Asked) -> Result<(), MetadataError> {
        let VolumesCommand::Mutate { session, mutation, .. } = &asked.command else { return Ok(()) };
        let volume = self.volumes.machine.sessions().get(session).map(|row| row.volume);
        let Some(volume) = volume.filter(|volume| self.is_measuring(*volume)) else { return Ok(()) };
        self.files_of(volume, mutation).into_iter().flatten().try_for_each(|inode| self.is_measured((volume, inode)))
    }

    /// The files that a mutation changes or that its answer may describe.
    pub(super) fn files_of(&self, volume: VolumeId, mutation: &Mutation) -> [Option<InodeId>; 2] {
        let named = |parent: &InodeId, name: &FileName| self.named(volume, *parent, name);
        match mutation {
            Mutation::Create { parent, name, .. } => [named(parent, name), None],
            Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                [named(from_parent, from_name), named(to_parent, to_name)]
            }
            Mutation::Unlink { parent, name, .. } => [named(parent, name), None],
            Mutation::Link { inode, .. }
            | Mutation::SetAttributes { inode, .. }
            | Mutation::Reserve { inode, .. }
            | Mutation::Publish { inode, .. }
            | Mutation::Open { inode, .. }
            | Mutation::SetXattr { inode, .. }
            | Mutation::RemoveXattr { inode, .. }
            | Mutation::SetAcl { inode, .. }
            | Mutation::SetLock { inode, .. } => [Some(*inode), None],
            // Asynchronous operations involve only files that the client already knows.
            Mutation::Early { .. }
            | Mutation::RemoveDirectory { .. }
            | Mutation::SetAccessTimes { .. }
            | Mutation::Close { .. }
            | Mutation::ReturnDelegation { .. }
            | Mutation::Acquire { .. }
            | Mutation::Release { .. }
            | Mutation::TakeNumbers { .. }
            | Mutation::CreateUnnamed { .. } => [None, None],
        }
    }

    fn is_measured(&self, file: (VolumeId, InodeId)) -> Result<(), MetadataError> {
        if !self.volumes.machine.unmeasured().contains_key(&file) {
            return Ok(());
        }
        let reason = format!(
            "the size of file {} is not known yet: its writer's session has ended, and the storage nodes have \
             not reported the size; try again",
            file.1
        );
        Err(MetadataError::Unavailable { reason })
    }

    /// Keeps unknown lengths out of an answer. A listing omits those attributes. After a while a lookup fails with `Busy`, because
    /// the kernel locks the directory during a lookup, which would block its other files. All other queries wait.
    pub(super) fn hide_unmeasured(&self, volume: VolumeId, outcome: &mut Outcome) -> Applied<()> {
        if !self.is_measuring(volume) {
            return Ok(());
        }
        if let Outcome::Directory { entries, .. } = outcome {
            for entry in entries.iter_mut().filter(|entry| self.is_measured((volume, entry.inode)).is_err()) {
                entry.attributes = None;
            }
            return Ok(());
        }
        if let Outcome::Usage(usage) = outcome {
            // Usage is about to grow by an unknown amount, so promise no space.
            usage.pool_share = 0;
        }
        let known = outcome.attributes().try_for_each(|attributes| self.is_measured((volume, attributes.inode)));
        let since = |inode| self.volumes_lead.measuring.get(&(volume, inode));
        let is_overdue = |inode| since(inode).is_some_and(|since| self.ticks + 1 >= since + PATIENCE_TICKS);
        match outcome {
            Outcome::Entry { attributes } if known.is_err() && is_overdue(attributes.inode) => {
                Err(NamespaceError::Busy.into())
            }
            _ => known.map_err(Fail::Unkept),
        }
    }
}

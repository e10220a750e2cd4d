//! How long the files are that a host had been writing when it ended.
//!
//! Who has a volume alone has `fsync` return when the bytes are durable, and says how long the file is a while later. The bytes with which a
//! file ends are written so that the chunk remembers it (`ChunkRequest::ends`). If the host is gone before it has said more:
//! ```text
//! the session is fenced, and taken apart ──▶ the service holds its bound ──the chunks say how far it had come──▶ size, and what lies beyond is trimmed
//! ```
//! * Until its length is known nobody is told anything of the file, and nobody changes it. Newcomers wait for that for a while before they
//!   are let in; then the file is busy, and everything else can be used though a group is gone.
//! * Only a session that has the volume alone leaves such files, so nobody else can be attached when they begin to be.

use super::changes::Asked;
use super::purge::groups_of;
use crate::api::ticks;
use crate::command::{Measured, VolumesCommand};
use crate::core::MetadataCore;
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

/// How long a newcomer waits for the length of all files. Less than what its request may be held for.
pub(super) const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(5));

/// What to ask about a file, and which groups: those with chunks in which its host may have written beyond the size.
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

/// A session is taken apart. If it had the volume alone, how far it has written is to be found out, unless that cannot matter.
pub(super) fn hand_over(op: &mut Op<'_, '_>, inode: InodeId, row: &mut InodeRow, bound: u64) {
    // Where a truncation is not finished nobody has written beyond it.
    if op.caching && row.links > 0 && row.trim.is_none() && bound > row.size {
        row.bind(SessionId::SERVICE, bound);
        op.txn.put_raw(mark::bound(SessionId::SERVICE, op.volume, inode), mark::writer(op.session));
    }
}

/// Lengths are known.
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
            // Nobody knows when it was written: not later than this.
            (row.size, row.mtime) = (length, row.mtime.max(stamp));
            row.changed(stamp);
        }
        let mut op = Op { txn, volume, session, caching: false, stamp, given: None };
        op.release(inode, &mut row);
        settle_bounds(&mut op, inode, &mut row);
        op.charge(before, row.charges(), 0)?;
        op.put_inode(inode, &row);
    }
    Ok(())
}

impl MetadataCore {
    /// Whether the length of a volume's files is being found out.
    pub(super) fn is_measuring(&self, volume: VolumeId) -> bool {
        let first = (volume, InodeId(0));
        self.volumes.machine.unmeasured().range(first..).next().is_some_and(|((of, _), _)| *of == volume)
    }

    /// Refuses what is about a file whose length is not known.
    pub(super) fn concerns_measured(&self, asked: &Asked) -> Result<(), MetadataError> {
        let VolumesCommand::Mutate { session, mutation, .. } = &asked.command else { return Ok(()) };
        let volume = self.volumes.machine.sessions().get(session).map(|row| row.volume);
        let Some(volume) = volume.filter(|volume| self.is_measuring(*volume)) else { return Ok(()) };
        self.files_of(volume, mutation).into_iter().flatten().try_for_each(|inode| self.is_measured((volume, inode)))
    }

    /// The files that a mutation is about, or may say something of.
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
            // Early changes are about what the client knows.
            Mutation::Early { .. }
            | Mutation::RemoveDirectory { .. }
            | Mutation::SetAccessTimes { .. }
            | Mutation::Close { .. }
            | Mutation::ReturnDelegation { .. }
            | Mutation::TakeNumbers { .. }
            | Mutation::CreateUnnamed { .. } => [None, None],
        }
    }

    fn is_measured(&self, file: (VolumeId, InodeId)) -> Result<(), MetadataError> {
        if !self.volumes.machine.unmeasured().contains_key(&file) {
            return Ok(());
        }
        let reason = format!(
            "the host that was writing file {} has ended, and the storage nodes that know how long it is have not answered yet",
            file.1
        );
        Err(MetadataError::Unavailable { reason })
    }

    /// An answer shows no length that is not known: a listing goes without. Who looks a name up is told that the file is busy: the kernel holds
    /// the directory meanwhile, and with it everybody who wants another file there. Everything else waits.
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
            // What is used is about to grow by who knows how much: nothing can be promised.
            usage.pool_share = 0;
        }
        let mut shown = outcome.attributes().map(|attributes| attributes.inode);
        let known = shown.try_for_each(|inode| self.is_measured((volume, inode)));
        match outcome {
            Outcome::Entry { .. } if known.is_err() => Err(NamespaceError::Busy.into()),
            _ => known.map_err(Fail::Unkept),
        }
    }
}

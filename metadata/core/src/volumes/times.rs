//! Recovers the modification times of files that a session was overwriting when it ended. Feature level 5.
//!
//! See [`holdfast_wire::overwrites`].
//! ```text
//! declared ──session fenced──▶ untimed ──a chunk has an uncovered change──▶ mtime and ctime advance
//!    │                            └──none has──▶ the times stay
//!    └──withdrawn, or unmounted──▶ forgotten
//! ```
//! * An untimed file is hidden like one in length recovery (`lengths.rs`), and no snapshot is taken meanwhile.
//! * It is hidden before any of the session's locks, opens and leases is released.

use super::lengths::groups_of;
use crate::command::Timed;
use crate::error::Applied;
use crate::ops::Op;
use crate::tables::inode::{self, InodeRow};
use crate::tables::number_at;
use crate::tables::overwrites::{self, DeclaredRow, Untimed};
use crate::txn::Txn;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, GroupId, InodeId, Sequence, SessionId, Timestamp, VolumeId, check};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::namespace::{MTIME_UNCHANGED, Mutation, NamespaceError, Outcome};
use holdfast_wire::overwrites::{DECLARED_MAX, Declaration};
use std::collections::BTreeSet;

/// Applies the declaration that a session has sent with this sequence.
pub(super) fn declare(op: &mut Op<'_, '_>, sequence: Sequence, declaration: &Declaration) -> Applied<Outcome> {
    let Declaration { added, withdrawn } = declaration;
    if added.len().max(withdrawn.len()) > DECLARED_MAX {
        return Err(NamespaceError::Invalid.into());
    }
    for inode in withdrawn {
        let key = overwrites::declared(op.session, *inode);
        // A new worker's declaration can overtake the previous worker's withdrawal.
        if op
            .txn
            .get::<DeclaredRow>(&key)?
            .is_some_and(|row| !check!("a late withdrawal is ignored", row.declared_by > sequence))
        {
            op.txn.remove(key);
        }
    }
    for &(inode, first) in added {
        let key = overwrites::declared(op.session, inode);
        let row = match op.txn.get::<DeclaredRow>(&key)? {
            Some(known) => DeclaredRow { declared_by: known.declared_by.max(sequence), ..known },
            None if op.txn.get_raw(&inode::key(op.volume, inode))?.is_none() => continue,
            None => DeclaredRow { covered_below: first, declared_by: sequence },
        };
        op.txn.put(key, &row);
    }
    Ok(Outcome::Done)
}

/// Records that a mutation covers the earlier changes of the declared files whose modification times it has set.
pub(super) fn cover(txn: &mut Txn<'_>, session: SessionId, sequence: Sequence, mutation: &Mutation) -> Applied<()> {
    let set = match mutation {
        Mutation::AsyncOps { changes, .. } => {
            return changes.iter().try_for_each(|change| cover(txn, session, sequence, &change.mutation));
        }
        Mutation::SetAttributes { inode, set } | Mutation::Resize { inode, set, .. } => {
            (set.mtime.is_some() || set.size.is_some()).then_some(*inode)
        }
        Mutation::Rewrite { inode, .. } => Some(*inode),
        _ => None,
    };
    let committed = mutation.size_commits().filter(|commit| commit.mtime != MTIME_UNCHANGED);
    for inode in committed.map(|commit| commit.inode).chain(set) {
        let key = overwrites::declared(session, inode);
        if let Some(row) = txn.get::<DeclaredRow>(&key)? {
            txn.put(key, &DeclaredRow { covered_below: row.covered_below.max(sequence), ..row });
        }
    }
    Ok(())
}

/// Starts the time recovery of up to `limit` files of a fenced session, and returns their number.
pub(super) fn hand_over(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    session: SessionId,
    reason: &EndReason,
    limit: usize,
) -> Applied<usize> {
    let declared = txn.prefix(overwrites::declared_by(session), limit)?;
    for (key, row) in &declared {
        txn.remove(key.to_vec());
        // A mount detaches only after its last commit.
        if *reason != EndReason::Detached {
            txn.put_raw(Untimed { volume, inode: InodeId(number_at(key, 1)), session }.key(), row.clone());
        }
    }
    Ok(declared.len())
}

/// The request for a session's last change of a file, and the groups to send it to: those of the chunks below the size.
/// A change above it shows only if the length is recovered, which advances the times too.
pub(super) fn question(family: VolumeId, file: Untimed, row: &InodeRow, groups: u32) -> (BTreeSet<GroupId>, ChunkOp) {
    let Untimed { inode, session, .. } = file;
    let end = row.size.div_ceil(CHUNK_BYTES);
    let (from, upto) = (ChunkIndex(0), ChunkIndex(end.saturating_sub(1)));
    let op = ChunkOp::LastChange { volume: family, inode, generation: row.generation, from, upto, session };
    (groups_of(family, inode, 0, end, groups), op)
}

/// Ends the time recovery of files.
pub(super) fn timed(txn: &mut Txn<'_>, stamp: Timestamp, files: &[Timed]) -> Applied<()> {
    for &Timed { file, is_changed } in files {
        // A rollback ends the recovery, and an earlier leader's command may have.
        if txn.get_raw(&file.key())?.is_none() {
            continue;
        }
        txn.remove(file.key());
        let key = inode::key(file.volume, file.inode);
        if let Some(mut row) = txn.get::<InodeRow>(&key)?.filter(|_| is_changed) {
            row.advance_times(stamp);
            txn.put(key, &row);
        }
    }
    Ok(())
}

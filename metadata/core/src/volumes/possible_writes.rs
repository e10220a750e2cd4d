//! Records the last log index at which a session got the right to change each file's data. Feature level 4.
//!
//! A mount that has lost its lease on a file's data names an index at which it still had it. No other session could
//! write the file then, so the mount's pages are current unless a later index is recorded. The file's times prove
//! nothing: an overwrite reaches storage before its commit, and a fence may prevent that commit.
//!
//! Invariants:
//! * The record follows the rows of leases and opens, so it depends on no report of the writer's.
//! * Nothing is recorded for a new file, of which no other mount has pages.
//! * Nothing is recorded under the volume lease. No other session exists then, and no mount keeps pages beyond its session.

use super::traces::{self, Trace};
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::{lease, mark, number_at};
use crate::txn::Txn;
use holdfast_types::{InodeId, LogIndex, VolumeId};
use holdfast_wire::lease::BATCH_MAX;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};
use std::collections::BTreeSet;

/// Records a mutation that `txn` has just applied to a shared volume.
pub(super) fn mutated(
    txn: &mut Txn<'_>,
    at: LogIndex,
    volume: VolumeId,
    mutation: &Mutation,
    outcome: &Outcome,
) -> Applied<()> {
    match (mutation, outcome) {
        // These grant rights only on new inodes.
        (Mutation::AsyncOps { .. }, _) | (_, Outcome::Created { new: true, .. }) => Ok(()),
        // A truncation needs neither a lease nor an open.
        (
            Mutation::SetAttributes { inode, set }
            | Mutation::Resize { inode, set, .. }
            | Mutation::Rewrite { inode, set, .. },
            _,
        ) if set.size.is_some() => record(txn, at, volume, *inode),
        _ => granted(txn, at, volume),
    }
}

/// Records the write leases and the opens for writing that `txn` has just stored.
pub(super) fn granted(txn: &mut Txn<'_>, at: LogIndex, volume: VolumeId) -> Applied<()> {
    let mut inodes = BTreeSet::new();
    for key in txn.written(lease::LEASE).chain(txn.written(mark::OPENER)) {
        // The row of an open for reading is empty.
        if txn.get_raw(key)?.is_some_and(|row| !row.is_empty()) {
            inodes.insert(InodeId(number_at(key, 1)));
        }
    }
    inodes.into_iter().try_for_each(|inode| record(txn, at, volume, inode))
}

fn record(txn: &mut Txn<'_>, at: LogIndex, volume: VolumeId, inode: InodeId) -> Applied<()> {
    if Revision::Revalidation.holds_at(txn.level()?) {
        Trace::Writable(inode).record(txn, volume, at, at)?;
    }
    Ok(())
}

/// Those of the files that no session can have written after their index.
pub(super) fn unchanged(txn: &Txn<'_>, volume: VolumeId, files: &[(InodeId, LogIndex)]) -> Applied<Vec<InodeId>> {
    if files.len() > BATCH_MAX {
        return Err(NamespaceError::Invalid.into());
    }
    let mut unchanged = Vec::new();
    for (inode, since) in files.iter().copied() {
        let is_known = traces::covers(txn, since)?;
        if is_known && Trace::Writable(inode).is_after(txn, volume, since)? == Some(false) {
            unchanged.push(inode);
        }
    }
    Ok(unchanged)
}

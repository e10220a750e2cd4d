//! Gives a resumed mount the write leases under which it replays its buffered changes. See [`holdfast_wire::replay`].
//!
//! Invariants:
//! * The session gets all leases or none, in the command that checks the uses since its mount fell silent.
//! * Other sessions may keep a leased file open for reading, and locked. Their reads wait for the release.
//! * A repeated request gets the same answer, because a new worker cannot know whether the first was applied.

use super::absences;
use crate::error::Applied;
use crate::ops::{Op, lease_rows};
use crate::tables::absence::{self, AbsenceRow, ReplayRow, UncommittedRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::mark;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::namespace::{NamespaceError, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::replay::{Regain, Regained};
use holdfast_wire::resume::CLAIMED_MAX;
use std::collections::BTreeSet;

/// Applies a `Regain` of the log entry `at`.
///
/// # Errors
/// `Stale`, if another session may have changed one of the inodes, or the records to tell are gone.
pub(super) fn regain(op: &mut Op<'_, '_>, at: LogIndex, regain: &Regain) -> Applied<Outcome> {
    if regain.inodes.len() + regain.if_volume_held.len() > CLAIMED_MAX
        || regain.entries.len().max(regain.written.len()) > CLAIMED_MAX
    {
        return Err(NamespaceError::Invalid.into());
    }
    let stale = NamespaceError::Stale;
    let replay: ReplayRow = op.txn.get(&absence::replay(op.session))?.ok_or(stale)?;
    let origin: AbsenceRow = op.txn.get(&absence::key(regain.origin))?.ok_or(stale)?;
    let UncommittedRow { batches, .. } = op.txn.get(&absence::uncommitted(regain.origin))?.ok_or(stale)?;
    if absences::latest(op.txn, regain.origin)? != op.session {
        holdfast_types::probe!("no replay of another mount's session");
        return Err(stale.into());
    }
    if let ReplayRow::Awaited { previous } = replay {
        let inodes = touched(op, regain, origin.had_volume)?;
        if !absences::are_unchanged(op.txn, previous, &inodes)? {
            return Err(stale.into());
        }
        let mut leased = Vec::new();
        let written = regain.written.iter().collect::<BTreeSet<_>>();
        for inode in inodes {
            let Some(row) = op.txn.get::<InodeRow>(&inode::key(op.volume, inode))? else { continue };
            if is_written_elsewhere(op, inode, &row)? || (written.contains(&inode) && is_guarded_elsewhere(op, inode)?)
            {
                holdfast_types::probe!("no replay of a file in use elsewhere");
                return Err(stale.into());
            }
            leased.push(inode);
        }
        for inode in &leased {
            op.grant_lease(Scope::Inode(*inode), Rights::WRITE, at)?;
        }
        absences::replay_granted(op, at, &leased)?;
    }
    let is_batch_applied = regain.batch.is_some_and(|sequence| batches.contains(&sequence));
    Ok(Outcome::Regained(Regained { is_batch_applied, held_volume: origin.had_volume }))
}

/// The inodes that the replay changes.
fn touched(op: &Op<'_, '_>, regain: &Regain, held_volume: bool) -> Applied<BTreeSet<InodeId>> {
    let mut inodes: BTreeSet<InodeId> = regain.inodes.iter().copied().collect();
    if held_volume {
        inodes.extend(&regain.if_volume_held);
    }
    for (parent, name) in &regain.entries {
        let entry: Option<EntryRow> = op.txn.get(&entry::key(op.volume, *parent, name))?;
        inodes.insert(*parent);
        inodes.extend(entry.map(|entry| entry.inode));
    }
    Ok(inodes)
}

/// Whether another session runs a file, or uses it as shared memory.
fn is_guarded_elsewhere(op: &Op<'_, '_>, inode: InodeId) -> Applied<bool> {
    for (key, _) in op.txn.rows_of_inode(mark::openers(op.volume, inode), usize::MAX)? {
        let session = mark::opener_in(&key);
        let opened = op.txn.get_raw(&mark::opened(session, op.volume, inode))?;
        if session != op.session && opened.is_some_and(|value| mark::guard_in(&value).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether another session has an inode leased, reserved or open for writing.
fn is_written_elsewhere(op: &Op<'_, '_>, inode: InodeId, row: &InodeRow) -> Applied<bool> {
    let openers = op.txn.rows_of_inode(mark::openers(op.volume, inode), usize::MAX)?;
    let opens = openers.iter().map(|(key, value)| mark::held(key, value));
    let writers = opens.filter(|(_, access)| *access == Access::Write).map(|(session, _)| session);
    let holder = lease_rows::holder(op.txn, op.volume, inode)?;
    Ok(writers.chain(holder).chain(row.bound_sessions()).any(|session| session != op.session))
}

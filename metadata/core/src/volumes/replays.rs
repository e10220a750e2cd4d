//! Gives a resumed mount the write leases under which it replays its buffered changes. See [`holdfast_wire::replay`].
//!
//! Invariants:
//! * The session gets all leases or none, in the command that checks the uses since its mount fell silent.
//! * Other sessions may keep a leased file open for reading, and locked. From feature level 5 they may also have it open
//!   for writing. Their reads and changes wait for the release.
//! * The lease of a shared log is a turn. No other session has reserved its end, so the size in the answer stays.
//! * A repeated request gets the same answer, because a new worker cannot know whether the first was applied.

use super::absences;
use super::resumed::latest;
use crate::error::{Applied, Fail};
use crate::ops::{Op, in_the_way, lease_rows, writers};
use crate::revisions::Revision;
use crate::tables::absence::{self, AbsenceRow, ReplayRow, UncommittedRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::mark;
use crate::tables::taking::{self, RecoveredRow};
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::footprint::Footprint;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::namespace::{LogEnd, NamespaceError, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::replay::{Regain, Regained};
use holdfast_wire::resume::CLAIMED_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// Applies a `Regain`, or with a footprint a `RegainShared`, of the log entry `at`.
///
/// # Errors
/// `Stale`, if another session may have changed one of the inodes, or the records to tell are gone.
pub(super) fn regain(
    op: &mut Op<'_, '_>,
    at: LogIndex,
    regain: &Regain,
    footprint: Option<&Footprint>,
) -> Applied<Outcome> {
    if regain.inodes.len() + regain.if_volume_held.len() > CLAIMED_MAX
        || regain.entries.len().max(regain.written.len()) > CLAIMED_MAX
        || footprint.is_some_and(Footprint::is_too_large)
    {
        return Err(NamespaceError::Invalid.into());
    }
    for log in footprint.iter().flat_map(|footprint| &footprint.logs) {
        let row: Option<InodeRow> = op.txn.get(&inode::key(op.volume, log.inode))?;
        if check!(
            "a replay waits for the end of a log",
            row.is_some_and(|row| in_the_way(&row, op.session).next().is_some())
        ) {
            return Err(Fail::Wait);
        }
    }
    let stale = NamespaceError::Stale;
    let replay: ReplayRow = op.txn.get(&absence::replay(op.session))?.ok_or(stale)?;
    let origin: AbsenceRow = op.txn.get(&absence::key(regain.origin))?.ok_or(stale)?;
    let UncommittedRow { batches, .. } = op.txn.get(&absence::uncommitted(regain.origin))?.ok_or(stale)?;
    if check!("no replay of another mount's session", latest(op.txn, regain.origin)? != op.session) {
        return Err(stale.into());
    }
    let recovered: RecoveredRow = op.txn.get(&taking::recovered(regain.origin))?.unwrap_or_default();
    let is_log = |inode: InodeId| {
        footprint.is_some_and(|of| of.rule().is_some() && of.logs.iter().any(|log| log.inode == inode))
    };
    if check!(
        "no replay of a log whose recovered length is unknown",
        recovered.is_incomplete && regain.written.iter().any(|inode| is_log(*inode))
    ) {
        return Err(stale.into());
    }
    let recovered: Vec<(InodeId, u64)> = recovered.lengths.into_iter().filter(|(inode, _)| is_log(*inode)).collect();
    if let ReplayRow::Awaited { previous } = replay {
        let inodes = touched(op, regain, origin.had_volume)?;
        let none = Footprint::default();
        let footprint = footprint.unwrap_or(&none);
        if !absences::may_replay(op.txn, op.session, previous, regain, footprint, &inodes)? {
            return Err(stale.into());
        }
        grant(op, at, regain, footprint, inodes)?;
    }
    let is_applied = |sequence: Option<_>| sequence.is_some_and(|sequence| batches.contains(&sequence));
    let regained = Regained { is_batch_applied: is_applied(regain.batch), held_volume: origin.had_volume };
    let Some(footprint) = footprint else {
        // A worker of an earlier release has taken over, and would write a log's appends to their old offsets.
        if Revision::Footprints.holds_at(op.txn.level()?) && has_turn(op, &regain.written)? {
            return Err(stale.into());
        }
        return Ok(Outcome::Regained(regained));
    };
    let mut ends = Vec::new();
    for log in &footprint.logs {
        let attributes = op.inode(log.inode)?.attributes(log.inode, op.session);
        ends.push(LogEnd { attributes, is_commit_applied: is_applied(log.commit) });
    }
    Ok(if recovered.is_empty() {
        Outcome::RegainedShared(regained, ends)
    } else {
        Outcome::RegainedRecovered(regained, ends, recovered)
    })
}

/// Grants the leases of the inodes that exist, unless another session is in the way.
fn grant(
    op: &mut Op<'_, '_>,
    at: LogIndex,
    regain: &Regain,
    footprint: &Footprint,
    inodes: BTreeSet<InodeId>,
) -> Applied<()> {
    let written = regain.written.iter().collect::<BTreeSet<_>>();
    let logs: BTreeMap<_, _> = footprint.logs.iter().map(|log| (log.inode, log)).collect();
    let mut leased = Vec::new();
    for inode in inodes {
        let Some(row) = op.txn.get::<InodeRow>(&inode::key(op.volume, inode))? else { continue };
        let log = logs.get(&inode);
        let is_taken = match log {
            Some(_) => !row.late.is_empty() || op.leased_elsewhere(inode)?.is_some(),
            None => is_written_elsewhere(op, inode, &row)?,
        };
        let reopens = log.is_some_and(|log| log.has_writers);
        if check!(
            "no replay of a file in use elsewhere",
            is_taken || ((reopens || written.contains(&inode)) && is_guarded_elsewhere(op, inode)?)
        ) {
            return Err(NamespaceError::Stale.into());
        }
        if reopens {
            op.add_opener(inode, Access::Write)?;
        }
        if check!(
            "a replay restarts other hosts' reads",
            log.is_none() && written.contains(&inode) && Revision::TurnsBesideReaders.holds_at(op.txn.level()?)
        ) {
            op.restart_others_reads(inode)?;
        }
        op.grant_lease(Scope::Inode(inode), if log.is_some() { Rights::APPEND } else { Rights::WRITE }, at)?;
        leased.push(inode);
    }
    absences::replay_granted(op, at, &leased)
}

fn has_turn(op: &Op<'_, '_>, files: &[InodeId]) -> Applied<bool> {
    for inode in files {
        if lease_rows::is_turn(op.txn, op.session, op.volume, *inode)? {
            return Ok(true);
        }
    }
    Ok(false)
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

/// Whether another session has an inode leased or reserved, or may write to it without asking.
fn is_written_elsewhere(op: &Op<'_, '_>, inode: InodeId, row: &InodeRow) -> Applied<bool> {
    let mut sessions = row.bound_sessions();
    sessions.extend(op.leased_elsewhere(inode)?);
    if !Revision::Takings.holds_at(op.txn.level()?) {
        sessions.extend(writers(op.txn, op.volume, inode)?);
    }
    Ok(sessions.into_iter().any(|session| session != op.session))
}

//! Finds the sessions whose opens are in the way of another, because of an open policy or a guard.

use super::{InodeRow, find_inode};
use crate::error::{Applied, Fail};
use crate::tables::session::{self, SessionRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{mark, taking};
use crate::txn::Txn;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::{Access, GUARD_WAIT_DEFAULT, OpenPolicy, OpenRule};

/// The most holders in one line of a log. Any number of hosts may run one program.
const NAMED_HOLDERS_MAX: usize = 3;

/// The open policy of a file, or of new files in a directory.
pub(crate) fn policy(txn: &Txn<'_>, volume: VolumeId, row: &InodeRow) -> Applied<OpenPolicy> {
    if let Some(own) = row.open.filter(|own| own.own_rule().is_some()) {
        return Ok(own);
    }
    let volume_row: Option<VolumeRow> = txn.get(&volume::key(volume))?;
    let of_volume = volume_row.ok_or_else(|| Fail::Broken(format!("{volume} has no row")))?.record.open;
    Ok(row.open.map_or(of_volume, |own| own.over(of_volume.rule)))
}

/// The seconds that a call waits for a file which a mount keeps on one host by itself. `policy` is the file's.
pub(crate) fn guard_wait(row: &InodeRow, policy: OpenPolicy) -> u16 {
    let is_chosen = row.open.is_some() || policy.wait > 0 || policy.rule == OpenRule::Exclusive;
    if is_chosen { policy.wait } else { GUARD_WAIT_DEFAULT }
}

/// Whether a user has said that all hosts may use a file, whatever it looks like.
pub(super) fn is_opted_out(row: &InodeRow) -> bool {
    row.open.and_then(OpenPolicy::own_rule) == Some(OpenRule::Shared)
}

/// Why another session's open is in the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The file's open policy does not allow both.
    Policy,
    /// One session would write to a program that the other runs.
    Program,
    /// The other session uses the file as shared memory.
    SharedMemory,
    /// The other session has unfinished stores in the file's pages.
    Stores,
}

/// The other sessions whose opens conflict with what a session is about to do.
pub(crate) fn obstacles(
    txn: &Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    session: SessionId,
    intent: Intent,
) -> Applied<Vec<(SessionId, Obstacle)>> {
    let row = find_inode(txn, volume, inode)?;
    let rule = policy(txn, volume, &row)?.rule;
    if row.kind != FileKind::File || (rule == OpenRule::Shared && intent == Intent::Open(Access::Read)) {
        return Ok(Vec::new());
    }
    let openers = txn.rows_of_inode(mark::openers(volume, inode), usize::MAX)?;
    let openers: Vec<(SessionId, Access)> = openers.iter().map(|(key, value)| mark::held(key, value)).collect();
    // A session that wrote before the guard came keeps its descriptors, and reopens the file to get a delegation.
    let is_reopen = intent == Intent::Open(Access::Write) && openers.contains(&(session, Access::Write));

    let mut found = Vec::new();
    for (other, held) in openers.into_iter().filter(|(other, _)| *other != session) {
        let guard = guard_of(txn, volume, inode, other)?;
        let honors_pages =
            matches!(guard, Some(Guard::Pages(_))) && txn.get_raw(&taking::honors_page_guards(session))?.is_some();
        let guard = guard.filter(|guard| guard.excludes(intent, honors_pages) && !is_reopen);
        let obstacle = match (intent, guard) {
            (Intent::Open(access), _) if rule.excludes(held, access) => Obstacle::Policy,
            (Intent::Execute, _) if held == Access::Write => Obstacle::Program,
            (_, Some(Guard::Program)) => Obstacle::Program,
            (_, Some(Guard::SharedMemory)) if !is_opted_out(&row) => Obstacle::SharedMemory,
            (_, Some(Guard::Pages(_))) if !is_opted_out(&row) => Obstacle::Stores,
            (_, Some(Guard::SharedMemory | Guard::Pages(_) | Guard::Overwrites) | None) => continue,
        };
        found.push((other, obstacle));
    }
    Ok(found)
}

/// Says which other sessions keep a session from a file, and why. Empty if none does.
pub(super) fn held_by(txn: &Txn<'_>, volume: VolumeId, inode: InodeId, session: SessionId) -> Applied<String> {
    let mut found = Vec::new();
    for intent in
        [Intent::Open(Access::Write), Intent::Lock, Intent::Pages(ByteRange::new(0, u64::MAX)), Intent::Execute]
    {
        if found.is_empty() {
            found = obstacles(txn, volume, inode, session, intent)?;
        }
    }
    let mut holders = Vec::new();
    for (holder, obstacle) in found.into_iter().take(NAMED_HOLDERS_MAX) {
        let usage = match obstacle {
            Obstacle::Policy => "has it open",
            Obstacle::Program if guard_of(txn, volume, inode, holder)? == Some(Guard::Program) => "runs it",
            Obstacle::Program => "has it open for writing",
            Obstacle::SharedMemory => "uses it as shared memory",
            Obstacle::Stores => "has stored into a mapping of it, and has not synced, unlocked or closed it since",
        };
        let client = txn.get::<SessionRow>(&session::key(holder))?.map(|row| row.client).unwrap_or_default();
        holders.push(format!("{}:{} (session {}) {usage}", client.host, client.mount_point, holder.0));
    }
    Ok(holders.join("; "))
}

/// The pages of a file that other sessions guard. `row` is the file's.
pub(super) fn guarded_pages(
    txn: &Txn<'_>,
    volume: VolumeId,
    inode: InodeId,
    row: &InodeRow,
    session: SessionId,
) -> Applied<Vec<ByteRange>> {
    let mut guarded = Vec::new();
    for other in writers(txn, volume, inode)?.into_iter().filter(|other| *other != session && !is_opted_out(row)) {
        if let Some(Guard::Pages(ranges)) = guard_of(txn, volume, inode, other)? {
            guarded.extend(ranges);
        }
    }
    Ok(guarded)
}

/// The sessions that overwrite a file without a turn.
pub(crate) fn overwriters(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Vec<SessionId>> {
    let mut found = Vec::new();
    for writer in writers(txn, volume, inode)? {
        if guard_of(txn, volume, inode, writer)? == Some(Guard::Overwrites) {
            found.push(writer);
        }
    }
    Ok(found)
}

/// The sessions that have recorded a file as open for writing.
pub(crate) fn writers(txn: &Txn<'_>, volume: VolumeId, inode: InodeId) -> Applied<Vec<SessionId>> {
    let openers = txn.rows_of_inode(mark::openers(volume, inode), usize::MAX)?;
    let opens = openers.iter().map(|(key, value)| mark::held(key, value));
    Ok(opens.filter(|(_, access)| *access == Access::Write).map(|(session, _)| session).collect())
}

fn guard_of(txn: &Txn<'_>, volume: VolumeId, inode: InodeId, session: SessionId) -> Applied<Option<Guard>> {
    Ok(txn.get_raw(&mark::opened(session, volume, inode))?.and_then(|value| mark::guard_in(&value)))
}

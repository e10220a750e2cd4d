//! Records takings for the mounts that are absent, and for the sharing of logs. Feature level 5.
//!
//! Invariant: a taking is on record before the absent holder can resume. Without a lease, the leader logs it before it
//! lets the taker go ahead. A lease on a held file is withheld, except that on the volume, and a resume waits until its
//! holder has committed its sizes.

use super::absences;
use super::sharers::{self, Sharers};
use super::traces::{self, Trace, WHOLE_VOLUME};
use crate::command::{Act, Taking};
use crate::error::Applied;
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::absence::{self, UsesRow, WatchRow};
use crate::tables::entry::{self, EntryRow};
use crate::tables::inode::{self, InodeRow};
use crate::tables::session::{self, SessionRow};
use crate::txn::Txn;
use holdfast_types::{LogIndex, SessionId, Timestamp, VolumeId};
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{FileKind, MTIME_UNCHANGED, Mutation, SizeCommit};
use holdfast_wire::resume::Use;

/// Applies the takings of a `Take`.
pub(super) fn record_all(txn: &mut Txn<'_>, context: &Context<'_>, takings: &[Taking]) -> Applied<()> {
    for taking in takings.iter().copied() {
        if let Some(SessionRow { volume, .. }) = txn.get(&session::key(taking.session))? {
            // They come after the absences that this command has begun.
            record(txn, context.index.next(), context.stamp, volume, taking)?;
        }
    }
    Ok(())
}

fn record(txn: &mut Txn<'_>, at: LogIndex, stamp: Timestamp, volume: VolumeId, taking: Taking) -> Applied<()> {
    let Taking { session, inode, by } = taking;
    if by == Act::Move {
        let watch: Option<WatchRow> = txn.get(&absence::watch(volume))?;
        return watch.map_or(Ok(()), |watch| Trace::Moved(inode).record(txn, volume, at, watch.newest));
    }
    let sharers = Sharers::load(txn, volume, inode)?;
    let next = sharers.after(txn, volume, inode, session, by)?;
    if next != sharers {
        next.store(txn, volume, inode)?;
    }
    absences::record(txn, at, stamp, volume, &[(inode, Use::Write)])?;
    match txn.get::<WatchRow>(&absence::watch(volume))? {
        Some(watch) if by == Act::Change && inode < watch.inode_next => {
            Trace::Altered(inode).record(txn, volume, at, watch.newest)
        }
        Some(_) | None => Ok(()),
    }
}

/// Records the renames of directories in a mutation that the holder of the volume lease has just applied. It has answered
/// them without the leader's search for held files, so they count for all files.
pub(super) fn moved_alone(txn: &mut Txn<'_>, at: LogIndex, volume: VolumeId, mutation: &Mutation) -> Applied<()> {
    let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? else { return Ok(()) };
    if !txn.level()?.has(Feature::DirectoryTakings) {
        return Ok(());
    }
    let renames = traces::parts(mutation).filter(|part| matches!(part, Mutation::Rename { .. }));
    for (parent, name) in renames.flat_map(Mutation::changed_entries) {
        if txn.get::<EntryRow>(&entry::key(volume, parent, name))?.is_some_and(|row| row.kind == FileKind::Directory) {
            return Trace::Moved(WHOLE_VOLUME).record(txn, volume, at, watch.newest);
        }
    }
    Ok(())
}

/// Whether logging a taking would change any row.
pub(super) fn is_news(txn: &Txn<'_>, volume: VolumeId, Taking { session, inode, by }: Taking) -> Applied<bool> {
    if by == Act::Move {
        let Some(watch) = txn.get::<WatchRow>(&absence::watch(volume))? else { return Ok(false) };
        return Ok(Trace::Moved(inode).is_after(txn, volume, watch.newest)? != Some(true));
    }
    let sharers = Sharers::load(txn, volume, inode)?;
    if sharers.after(txn, volume, inode, session, by)? != sharers {
        return Ok(true);
    }
    let watch: Option<WatchRow> = txn.get(&absence::watch(volume))?;
    let Some(watch) = watch.filter(|watch| inode < watch.inode_next) else { return Ok(false) };
    let uses: UsesRow = txn.get(&absence::uses(volume, inode))?.unwrap_or_default();
    let is_written = uses.after(inode, watch.newest).any(|used| used == Use::Write);
    Ok(!is_written || (by == Act::Change && Trace::Altered(inode).is_after(txn, volume, watch.newest)? != Some(true)))
}

/// What the writes before a size commit have done, if there were any.
pub(super) fn act_of_commit(txn: &Txn<'_>, volume: VolumeId, commit: &SizeCommit) -> Applied<Option<Act>> {
    let row: Option<InodeRow> = txn.get(&inode::key(volume, commit.inode))?;
    Ok(match row {
        Some(row) if commit.size > row.size && commit.generation == row.generation => Some(Act::Extend),
        Some(row) if commit.mtime != MTIME_UNCHANGED && commit.mtime != row.mtime => Some(Act::Change),
        Some(_) | None => None,
    })
}

/// Records what the size commits and closes of a mutation tell. Call it before the mutation changes the sizes.
pub(super) fn before_mutation(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    mutation: &Mutation,
) -> Applied<()> {
    let volume = row.volume;
    let closed = match mutation {
        Mutation::Close { inode, .. } | Mutation::CommitAndClose(SizeCommit { inode, .. }) => Some(*inode),
        Mutation::CommitSize { .. } | Mutation::CommitSizes { .. } => None,
        _ => return Ok(()),
    };
    let is_watched = absences::is_watched(txn, volume)?;
    if (row.lease.is_held() && !is_watched) || !Revision::Takings.holds_at(txn.level()?) {
        return Ok(());
    }
    for commit in mutation.size_commits() {
        if (is_watched || !Sharers::load(txn, volume, commit.inode)?.is_empty())
            && let Some(by) = act_of_commit(txn, volume, &commit)?
        {
            record(txn, context.index, context.stamp, volume, Taking { session, inode: commit.inode, by })?;
        }
    }
    closed.map_or(Ok(()), |inode| sharers::update(txn, volume, inode, |sharers| sharers.on_close(session)))
}

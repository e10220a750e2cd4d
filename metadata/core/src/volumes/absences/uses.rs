//! Derives the uses that a volume's watch records from mutations, and from the reports of the volume lease's holder.

use super::awaited_replay::AwaitedReplay;
use super::watch::{Watch, is_watched, record};
use crate::error::Applied;
use crate::machine::Context;
use crate::ops::find_inode;
use crate::revisions::Revision;
use crate::tables::session::SessionRow;
use crate::tables::{inode, mark, number_at};
use crate::txn::Txn;
use crate::volumes::traces;
use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::lease::{FileLease, FileUse};
use holdfast_wire::metadata::Response;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::resume::{USES_MAX, Use, UseReport};

/// Records the uses of a mutation that `txn` has just applied. Every inode row that it wrote counts, so that no
/// operation can be overlooked.
pub(crate) fn mutated(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    volume: VolumeId,
    mutation: &Mutation,
    outcome: &Outcome,
) -> Applied<()> {
    let has_footprints = Revision::Footprints.holds_at(txn.level()?);
    if has_footprints {
        traces::mutated(txn, context.index, session, volume, mutation)?;
    }
    // A resumed mount opens files for reading before it asks for its leases.
    let only_opens = has_footprints && matches!(mutation, Mutation::Open { access: Access::Read, .. });
    if only_opens || !is_watched(txn, volume)? {
        return Ok(());
    }
    AwaitedReplay::end(txn, session)?;
    // Readers send these too.
    if matches!(mutation, Mutation::SetAccessTimes { .. } | Mutation::Close { .. }) {
        return Ok(());
    }
    let written = txn.written(inode::INODE).map(|key| (InodeId(number_at(key, 1)), Use::Write));
    let mut uses: Vec<(InodeId, Use)> = written.collect();
    match (mutation, outcome) {
        (Mutation::Open { access: Access::Write, .. } | Mutation::Create { open: Some(Access::Write), .. }, _) => {
            for Attributes { inode, .. } in outcome.attributes() {
                let opener = txn.get_raw(&mark::opener(volume, *inode, session))?;
                let is_delegated = opener.is_some_and(|value| mark::delegated_since(&value).is_some());
                // Below that level, nothing announces the writes that may follow.
                if is_delegated || !Revision::Takings.holds_at(txn.level()?) {
                    uses.push((*inode, Use::Write));
                }
            }
        }
        (Mutation::TakeFile { inode, .. }, Outcome::FileTaken { lease, .. }) => {
            // A turn for reading changes nothing, and an append first needs a reservation, which counts.
            if !matches!(lease, FileLease::Turn { terms, .. } if terms.usage < FileUse::Change) {
                uses.push((*inode, Use::Write));
            }
        }
        (Mutation::SetLock { inode, lock }, Outcome::Locked { in_the_way: None, .. }) => {
            uses.extend(Use::of_lock(lock).map(|used| (*inode, used)));
        }
        (Mutation::Acquire { .. }, Outcome::Leases(granted)) => {
            // The holder opens and locks these files locally.
            for inode in granted {
                if find_inode(txn, volume, *inode)?.kind == FileKind::File {
                    uses.push((*inode, Use::Write));
                }
            }
        }
        _ => {}
    }
    record(txn, context.index, context.stamp, volume, &uses)
}

/// Records what a session did locally under the volume lease that it is about to give up.
pub(crate) fn reported(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    report: &UseReport,
) -> Applied<Response> {
    // A late copy of the report on an earlier lease says nothing about this one.
    if !row.lease.is_held() || report.event < row.lease.seq_before_recall() {
        return Ok(Response::Done);
    }
    let uses = report.uses.as_deref().filter(|uses| uses.len() <= USES_MAX);
    record(txn, context.index, context.stamp, row.volume, uses.unwrap_or_default())?;
    if let Some(watch) = Watch::of(txn, row.volume)? {
        watch.note_report(txn, context.index, session, uses.is_some());
    }
    Ok(Response::Done)
}

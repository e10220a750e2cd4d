//! The reply cache, which makes mutations exactly-once: a retry gets the first reply.
//!
//! * A sequence's first reply is kept until the session raises its floor above that sequence.
//! * A sequence below the floor is refused: it was answered, and its caller is gone.
//! * A session that acknowledges nothing gets backpressure, so that its cache stays bounded.
//! * An aborted sequence has a cached reply too, so a late copy of its mutation changes nothing.

use super::{absences, possible_writes, replays, sparing, strict, takings, times};
use crate::error::{Applied, Fail};
use crate::lease_messages::any_release;
use crate::machine::{Context, Output};
use crate::ops::Op;
use crate::revisions::Revision;
use crate::tables::answer::{self, AnswerRow, AnswersRow};
use crate::tables::session::{self, EndedRow, Phase, SessionRow};
use crate::txn::Txn;
use holdfast_store::KeyRange;
use holdfast_types::limits::ANSWERS_PER_SESSION_MAX;
use holdfast_types::{InjectedBug, Sequence, SessionId, check};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};
use holdfast_wire::open::Access;

/// A live session's row.
///
/// # Errors
/// `SessionEnded` for any other.
pub(crate) fn live(txn: &Txn<'_>, session: SessionId) -> Applied<SessionRow> {
    let row: Option<SessionRow> = txn.get(&session::key(session))?;
    match row {
        Some(row) => match row.phase {
            Phase::Attached => Ok(row),
            Phase::Ending { .. } if !check!("an ending session cannot mutate") => Ok(row),
            Phase::Ending { reason } => Err(Fail::Unkept(MetadataError::SessionEnded { reason })),
        },
        None => Err(Fail::Unkept(MetadataError::SessionEnded { reason: ended_reason(txn, session)? })),
    }
}

fn ended_reason(txn: &Txn<'_>, session: SessionId) -> Applied<EndReason> {
    let row: Option<EndedRow> = txn.get(&session::ended(session))?;
    Ok(row.map_or_else(|| EndReason::Other(format!("session {} is not attached", session.0)), |row| row.reason))
}

/// Applies a mutation or returns its cached reply. `None` aborts the sequence unless it was already applied.
pub(crate) fn mutate(
    txn: &mut Txn<'_>,
    context: &mut Context<'_>,
    session: SessionId,
    sequence: Sequence,
    answered_below: Sequence,
    mutation: Option<&Mutation>,
) -> Applied<Output> {
    let row = live(txn, session)?;
    let mut kept: AnswersRow = txn.get(&answer::answers(session))?.unwrap_or_default();
    forget(txn, session, &mut kept, answered_below)?;
    if check!("a mutation is below its session's floor", sequence < kept.floor) {
        return Err(Fail::Unkept(MetadataError::StaleSequence));
    }
    let key = answer::key(session, sequence);
    if let Some(first) = txn.get::<AnswerRow>(&key)?
        && check!("a retried mutation gets its first reply")
    {
        context.counters.answers_repeated += 1;
        txn.put(answer::answers(session), &kept);
        return Ok(output(first, true));
    }
    // Always admit the lowest unanswered sequence: the session cannot raise its floor until it has that reply.
    if kept.count as usize >= answers_max(mutation) && sequence != kept.floor {
        // Also admit a sequence below one that has a cached reply, up to a hard limit: it may be the next lowest.
        let later = KeyRange::between(key.clone(), answer::key(session, Sequence(u64::MAX)));
        if kept.count as usize >= 3 * ANSWERS_PER_SESSION_MAX || txn.range(later, 1)?.is_empty() {
            return Err(Fail::Unkept(MetadataError::Backpressure));
        }
    }
    txn.settle();
    let result = match mutation {
        Some(mutation) => apply(txn, context, session, &row, sequence, mutation)?,
        None => Ok(Outcome::Aborted),
    };
    let first = AnswerRow { applied: context.index, result };
    if context.bugs.has(InjectedBug::RepliesPurgedEarly) {
        purge_early(txn, session, &mut kept, sequence)?;
    }
    if !context.bugs.has(InjectedBug::ReplyNotCached) {
        kept.count += 1;
        txn.put(key, &first);
    }
    txn.put(answer::answers(session), &kept);
    Ok(output(first, false))
}

/// The number of cached replies at which a mutation gets backpressure.
fn answers_max(mutation: Option<&Mutation>) -> usize {
    match mutation {
        // Other sessions may wait for these, so they must proceed even while this session waits for others.
        Some(
            Mutation::CommitSize { .. }
            | Mutation::CommitSizes { .. }
            | Mutation::CommitAndClose(_)
            | Mutation::Reserve { .. }
            | Mutation::TakeTurn { .. }
            | Mutation::TakeFile { .. }
            | Mutation::Count { .. }
            | Mutation::Close { .. }
            | Mutation::Guard { .. }
            | Mutation::Stage { .. }
            | Mutation::Declare(_)
            | Mutation::AsyncOps { .. }
            | any_release!(),
        ) => 2 * ANSWERS_PER_SESSION_MAX,
        Some(_) => ANSWERS_PER_SESSION_MAX,
        // The session may need only this abort before it can raise its floor.
        None => 3 * ANSWERS_PER_SESSION_MAX,
    }
}

/// Applies a mutation that has no cached reply. A namespace error rolls back its changes.
fn apply(
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    session: SessionId,
    row: &SessionRow,
    sequence: Sequence,
    mutation: &Mutation,
) -> Applied<Result<Outcome, NamespaceError>> {
    if check!("a read-only session cannot mutate", row.read_only && !mutation.is_harmless()) {
        return Ok(Err(NamespaceError::ReadOnly));
    }
    let volume = row.volume;
    takings::before_mutation(txn, context, session, row, mutation)?;
    let mut op =
        Op { rights: row.lease.rights(), is_alone: row.lease.is_held(), ..Op::new(txn, volume, session, context) };
    let result = match mutation {
        Mutation::Regain(regain) => replays::regain(&mut op, context.index, regain, None),
        Mutation::RegainShared(regain, footprint) => replays::regain(&mut op, context.index, regain, Some(footprint)),
        Mutation::FenceStrictly => strict::begin(op.txn, volume, session).map(|()| Outcome::Done),
        Mutation::Declare(declaration) => times::declare(&mut op, sequence, declaration),
        Mutation::TakeFile { inode, .. } => sparing::is_spared(op.txn, volume, *inode, session, context.stamp)
            .and_then(|is_spared| {
                op.is_spared = is_spared;
                op.mutate(mutation, context.index)
            }),
        _ => op.mutate(mutation, context.index),
    };
    match result {
        Ok(outcome) => {
            if !op.rights.has(Rights::BUFFER_DATA) {
                if !is_spared(&op, mutation, &outcome)? {
                    op.delegate(mutation, &outcome, context.index)?;
                }
                possible_writes::mutated(txn, context.index, volume, mutation, &outcome)?;
            }
            absences::mutated(txn, context, session, volume, mutation, &outcome)?;
            if row.lease.is_held() {
                takings::moved_alone(txn, context.index, volume, mutation)?;
            }
            times::cover(txn, session, sequence, mutation)?;
            strict::mutated(txn, context.index, session, volume, mutation)?;
            Ok(Ok(outcome))
        }
        Err(Fail::Refused(MetadataError::Namespace(error))) => {
            txn.undo();
            Ok(Err(error))
        }
        Err(other) => Err(other),
    }
}

/// Whether a mutation opens a file for writing that an absent mount holds.
fn is_spared(op: &Op<'_, '_>, mutation: &Mutation, outcome: &Outcome) -> Applied<bool> {
    let opens = matches!(
        mutation,
        Mutation::Open { access: Access::Write, .. } | Mutation::Create { open: Some(Access::Write), .. }
    );
    match outcome.attributes().next() {
        Some(file) if opens && Revision::Takings.holds_at(op.txn.level()?) => {
            sparing::is_spared(op.txn, op.volume, file.inode, op.session, op.stamp)
        }
        Some(_) | None => Ok(false),
    }
}

fn output(first: AnswerRow, repeated: bool) -> Output {
    let result = first.result.map(Response::Outcome).map_err(MetadataError::Namespace);
    Output { at: first.applied, result, repeated }
}

/// Drops the replies that the session has acknowledged.
fn forget(txn: &mut Txn<'_>, session: SessionId, kept: &mut AnswersRow, below: Sequence) -> Applied<()> {
    if below <= kept.floor {
        return Ok(());
    }
    let range = KeyRange::between(answer::key(session, kept.floor), answer::key(session, below));
    for (key, _) in txn.range(range, usize::MAX)? {
        txn.remove(key.to_vec());
        kept.count -= 1;
    }
    kept.floor = below;
    Ok(())
}

/// Injected bug: drops replies that the session has not acknowledged.
fn purge_early(txn: &mut Txn<'_>, session: SessionId, kept: &mut AnswersRow, below: Sequence) -> Applied<()> {
    let range = KeyRange::between(answer::key(session, kept.floor), answer::key(session, below));
    for (key, _) in txn.range(range, usize::MAX)? {
        txn.remove(key.to_vec());
        kept.count -= 1;
    }
    Ok(())
}

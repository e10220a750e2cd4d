//! Passes each final answer to the caches, and then to the step that its purpose names.

use super::mount::Mount;
use super::purpose::{FilePurpose, Purpose, SessionPurpose, StoragePurpose, Tagged};
use super::{
    acquire, append, async_ops, atime, blocks, cache, close, dispatch, growth, guards, lease, lock, lookup, open, read,
};
use super::{pause, prefetch, recover, remove, request, resume, seek, session, setattr, size, stage, write, zero};
use crate::call::Reply;
use crate::compat;
use crate::effect::{Failure, Ticket};
use crate::error::{ClientError, End};
use crate::file::Allocated;
use crate::payload::ChunkReply;
use crate::recovery_journal::{Key, Kind};
use crate::rpc::{MetadataRequest, StorageRequest};
use crate::sink::WaitFor;
use holdfast_types::{InodeId, Instant, LogIndex, Sequence};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp};
use holdfast_wire::lease::{Leased, Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query};

pub(crate) fn metadata(cx: &mut Mount, ticket: Ticket, result: Result<Answer, Failure>) -> Result<(), End> {
    let is_urgent = |tag: &Tagged| request::is_urgent(&cx.leases, &tag.purpose);
    let Some((done, answer)) = cx.metadata.on_answer(&mut cx.sink, ticket, result, is_urgent)? else { return Ok(()) };
    let MetadataRequest { request, tag, sequence, sent_at, .. } = done;
    cx.changes.end(&tag.changed);
    let leased = cx.leases.cacheable((&request, tag.cache_epoch, sent_at), &answer, cx.now());
    let may_change = || {
        !cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS)
            && cx.metadata.requests().any(|pending| pending.tag.is_unannounced)
    };
    let leased = leased.filter(|_| !may_change());
    match tag.purpose {
        Purpose::Session(purpose) => of_session(cx, purpose, (request, sequence, sent_at), answer, leased),
        _ => of_namespace(cx, request, tag, answer, leased),
    }
}

fn of_session(
    cx: &mut Mount,
    purpose: SessionPurpose,
    (request, sequence, sent_at): (Request, Option<Sequence>, Instant),
    answer: Answer,
    leased: Option<Leased>,
) -> Result<(), End> {
    // A server that does not know a request about leases has granted none.
    let listed = || match &answer.result {
        Ok(Response::Outcome(Outcome::Leases(inodes))) => inodes.iter().copied(),
        _ => [].iter().copied(),
    };
    match purpose {
        SessionPurpose::Open => session::on_opened(cx, answer.result)?,
        SessionPurpose::Attach => session::on_attached(cx, sent_at, answer)?,
        SessionPurpose::Renew { .. } => session::on_renewed(cx, sent_at, answer)?,
        SessionPurpose::PollRecalls => session::on_polled(cx, answer),
        SessionPurpose::Detach => return Err(End::other("unmounted")),
        SessionPurpose::Map { is_subscription } => {
            let update = if let Ok(Response::Map(update)) = answer.result { Some(update) } else { None };
            if cx.metadata.cluster.on_map(update, is_subscription) {
                cx.storage.on_map(cx.metadata.cluster.map());
                request::send_chunks(cx);
                if cx.metadata.cluster.has(Feature::BlockCounts) {
                    cx.files.count_blocks();
                }
                cx.sink.calls.wake(&WaitFor::Map);
            }
            if cx.resume.is_some() && cx.metadata.cluster.lacks(Feature::Resume) {
                // A new worker began to resume before it had the map. Servers of release 0.1.0 would never answer.
                return Err(End::refused("that needs feature level 2"));
            }
            if is_subscription {
                request::subscribe_map(cx);
            }
        }
        SessionPurpose::ReportUses => cx.leases.uses.report_answered(),
        SessionPurpose::Acquire => {
            if let Request::Mutate(Mutation::Acquire { inodes }) = request {
                lease::on_acquired(cx, &inodes, listed().collect(), answer.applied);
            }
        }
        SessionPurpose::Regain => resume::on_regained(cx, &answer),
        SessionPurpose::Release(releases) => lease::on_released(cx, releases, &answer, listed().collect(), leased),
        SessionPurpose::Replay(origin) => recover::on_replayed(cx, &request, sequence, origin, &answer),
        SessionPurpose::RecoveryRenew => recover::on_renewed(cx, answer),
        SessionPurpose::ListLeases => cx.recovery.on_leases(listed().collect()),
        SessionPurpose::LocksRecorded | SessionPurpose::Flushed => {}
        SessionPurpose::AwaitGrowth => growth::on_answer(cx, answer.result),
        SessionPurpose::Paused => pause::on_answer(cx, answer.result),
    }
    Ok(())
}

fn of_namespace(
    cx: &mut Mount,
    request: Request,
    tag: Tagged,
    answer: Answer,
    leased: Option<Leased>,
) -> Result<(), End> {
    let (at, is_mutation) = (answer.applied, matches!(request, Request::Mutate(_)));
    let delegation = compat::delegation_in(&answer);
    let mut result = match answer.result {
        Ok(Response::Outcome(outcome)) => Ok(outcome),
        Ok(_) => Err(ClientError::Protocol { detail: "the reply does not match the request" }),
        Err(MetadataError::Namespace(error)) => Err(error.into()),
        Err(MetadataError::StaleSequence) => {
            Err(ClientError::Protocol { detail: "the request's sequence number is stale" })
        }
        Err(other) => Err(ClientError::Refused { reason: other.to_string() }),
    };
    cx.log.saw_answer(at);
    if let Ok(outcome) = &mut result {
        if !is_mutation && !cx.is_draining() && !cx.log.correct(outcome, at, &mut cx.names) && !tag.has_waited {
            // The answer predates changes that callers have seen.
            request::enter(cx, request, Tagged { has_waited: true, ..tag });
            return Ok(());
        }
        if is_mutation && cx.leases.has_any() {
            outcome.attributes().for_each(|shown| cx.session.clock.catch_up_with(shown.ctime, cx.sink.now()));
        }
    }
    cache::learn(cx, (&request, &tag), at, &result, leased.as_ref());
    acquire::follow_demand(cx, &request, result.as_ref().ok());
    if let Request::Query(Query::ReadDirectory { inode, after: 0, .. }) = &request {
        prefetch::find_subdirectories(cx, *inode);
    }
    let is_create = tag.purpose.is_create();
    let opens = is_mutation && (is_create || matches!(tag.purpose, Purpose::Open(..) | Purpose::Reopen(_)));
    continue_with(cx, tag, &request, at, result)?;
    if is_create && !cx.metadata.requests().any(|pending| pending.tag.purpose.is_create()) {
        cx.files.on_creates_done();
    }
    if let Some(grant) = delegation.filter(|_| opens) {
        // A woken open may keep the delegation from being used.
        dispatch::drain(cx);
        lease::on_delegated(cx, grant, at);
    }
    Ok(())
}

fn inode_of(result: &Result<Outcome, ClientError>) -> Option<InodeId> {
    result.as_ref().ok()?.attributes().next().map(|attributes| attributes.inode)
}

fn continue_with(
    cx: &mut Mount,
    tag: Tagged,
    request: &Request,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) -> Result<(), End> {
    match (tag.purpose, result) {
        (Purpose::Session(_) | Purpose::Prefetch, _) => {}
        (Purpose::Listing(inode, after), _) => prefetch::on_listed(cx, inode, after),
        (Purpose::File(inode, purpose), result) => of_file(cx, inode, purpose, result),
        (Purpose::Reply(id), result) => lookup::reply(cx, id, result),
        (Purpose::Done(id), result) => cx.sink.complete(id, result.map(|_| Reply::Done)),
        (Purpose::Create(id, call), result) => open::on_created(cx, id, *call, (at, tag.cache_epoch), result),
        (Purpose::OpenCreated(id, created), result) => {
            open::on_created_opened(cx, id, *created, (at, tag.cache_epoch), result)
        }
        (Purpose::Open(id, inode, mode), result) => {
            open::on_opened(cx, (id, inode, mode), matches!(request, Request::Mutate(_)), at, result);
        }
        (Purpose::RecordOpen(inode), result) => {
            open::on_recorded(cx, inode, result);
            acknowledge_recall(cx, inode);
        }
        (Purpose::Guard { inode, guard, caller }, result) => {
            guards::on_answer(cx, (inode, guard), caller, result);
            acknowledge_recall(cx, inode);
        }
        (Purpose::Reopen(inode), _) => cx.files.end_open(inode),
        (Purpose::RenameSource(id, call), result) => remove::on_source(cx, id, *call, inode_of(&result)),
        (Purpose::RemovalTarget(id, call), result) => remove::on_target(cx, id, *call, inode_of(&result)),
        (Purpose::Remove(id, guarded), result) => remove::on_removed(cx, id, guarded, at, result),
        (Purpose::ReadCheck(number), result) => read::on_checked(cx, number, result.map(drop)),
        (Purpose::SeekCheck(number), result) => seek::on_checked(cx, number, result.map(drop)),
        (Purpose::Lock(call), result) => lock::on_answer(cx, call, result),
        (Purpose::AwaitLock(call), result) => {
            cx.locks.cancel(call.id);
            match result {
                Ok(_) => cx.sink.calls.restart(call.id, call.call()),
                Err(error) => cx.sink.fail(call.id, error),
            }
        }
        (Purpose::HandOver(inode, lock), result) => lock::on_handed_over(cx, inode, lock, result)?,
        (Purpose::AccessTimes, result) => {
            if let Request::Mutate(Mutation::SetAccessTimes { times }) = request {
                atime::on_answer(cx, times, result.is_ok());
            }
        }
        (Purpose::AsyncBatch, result) => async_ops::on_committed(cx, at, result),
        (Purpose::Stage, result) => {
            if let Request::Mutate(Mutation::Stage { inodes }) = request {
                stage::on_announced(cx, inodes, &result);
            }
        }
        (Purpose::SizeBatch(commits), result) => size::on_batch_committed(cx, &commits, result),
        (Purpose::InodeNumbers, result) => {
            cx.log.numbers.on_answer(result.ok().filter(|_| tag.cache_epoch == cx.leases.cache_epoch()), cx.sink.now());
        }
        (Purpose::Space, result) => {
            let usage = if let Ok(Outcome::Usage(usage)) = result { Some(usage) } else { None };
            cx.space.on_answer(&mut cx.sink, &mut cx.files, usage, cx.leases.cache_epoch());
        }
        // The rest are queries that a call needed before it could go on.
        (
            Purpose::AwaitOpen(id, _) | Purpose::Size(id, _) | Purpose::Truncate(id, _) | Purpose::LockTarget(id, _),
            Err(error),
        ) => {
            cx.sink.fail(id, error);
        }
        (Purpose::AwaitOpen(id, call), Ok(_)) => cx.sink.calls.restart(id, *call),
        (Purpose::Size(id, call), Ok(_)) => read::on_size(cx, id, *call),
        (Purpose::Truncate(id, set), Ok(Outcome::Attributes { attributes })) if cx.sink.calls.is_pending(id) => {
            setattr::truncate(cx, id, &attributes, at, *set);
        }
        (Purpose::LockTarget(id, call), Ok(Outcome::Attributes { attributes })) if cx.sink.calls.is_pending(id) => {
            lock::start(cx, id, *call, Some(attributes.kind));
        }
        (Purpose::Truncate(..) | Purpose::LockTarget(..), Ok(_)) => {}
    }
    Ok(())
}

/// Sends the renewal that has waited for the service to record a file's open and its guard.
fn acknowledge_recall(cx: &mut Mount, inode: InodeId) {
    if cx.leases.read.awaits_record(inode) && !guards::record(cx, inode) && cx.leases.read.on_recorded(inode) {
        session::renew(cx);
    }
    recover::renew(cx);
}

fn of_file(cx: &mut Mount, inode: InodeId, purpose: FilePurpose, result: Result<Outcome, ClientError>) {
    match purpose {
        FilePurpose::Set { id, is_part } => setattr::on_set(cx, id, inode, is_part, result),
        FilePurpose::Commit(commit) => size::on_committed(cx, inode, &commit, result),
        FilePurpose::Reserve => size::on_reserved(cx, inode, result.map(drop)),
        FilePurpose::ReserveEnd => append::on_reserved(cx, inode, result.map(drop)),
        FilePurpose::Overdraw => size::on_overdrawn(cx, inode),
        FilePurpose::Claim => blocks::on_claimed(cx, inode, result),
        FilePurpose::Allocate => blocks::on_counted(cx, inode, result),
        FilePurpose::Free => blocks::on_freed(cx, inode, result),
        FilePurpose::AwaitTrim => size::on_trimmed(cx, inode, result.map(drop)),
        FilePurpose::Refresh => size::on_refreshed(cx, inode, result.map(drop)),
        FilePurpose::Close { .. } => close::on_closed(cx, inode),
    }
}

pub(crate) fn storage(cx: &mut Mount, ticket: Ticket, result: Result<ChunkReply, Failure>) -> Result<(), End> {
    let is_urgent = |purpose: &StoragePurpose| request::is_recalled(&cx.leases, purpose.file());
    let done = cx.storage.on_answer(&mut cx.sink, cx.metadata.cluster.map(), (ticket, result), is_urgent)?;
    request::send_chunks(cx);
    let Some((done, result)) = done else { return Ok(()) };
    // A write that an earlier recovery has replayed is still in the journal only if it succeeded.
    let was_stored = matches!((done.tag, &done.op), (StoragePurpose::Replay, ChunkOp::Write { .. }))
        && !done.is_contended
        && matches!(result, Err(ClientError::StaleWrite));
    journal_change(cx, &done, result.is_ok() || was_stored);
    match done.tag {
        StoragePurpose::Flush { inode, start, .. } => write::on_flushed(cx, inode, start, result.map(drop)),
        StoragePurpose::Stage(inode, generation) => stage::on_written(cx, inode, generation, result.is_ok()),
        StoragePurpose::Zero(inode) => zero::on_zeroed(cx, inode, result.map(drop)),
        StoragePurpose::SetAside(inode, index) => blocks::on_set_aside(cx, inode, index, result.map(drop)),
        StoragePurpose::Survey(inode, question) => zero::on_allocated(cx, inode, question, result.and_then(allocated)),
        StoragePurpose::Seek(number, question) => seek::on_allocated(cx, number, question, result.and_then(allocated)),
        StoragePurpose::Fetch(fetch) => {
            read::on_fetched(cx, fetch, (done.group, done.epoch), result.map(|reply| reply.data))
        }
        StoragePurpose::Check(inode, sequence) => {
            let survived = result.map(|reply| matches!(reply.answer, ChunkAnswer::Made { stands: true }));
            size::on_checked(cx, inode, sequence, survived);
        }
        StoragePurpose::Replay => cx.recovery.on_chunk_answer(&done, result.err().filter(|_| !was_stored)),
    }
    Ok(())
}

/// A stored contended write stays in the journal until it is confirmed. The replays that matter to the restored file, a
/// stored write and a refused zeroing, stay until the file is restored.
fn journal_change(cx: &mut Mount, done: &StorageRequest<StoragePurpose>, is_ok: bool) {
    let Some((sequence, chunk)) = done.sequence.zip(done.op.chunk()) else { return };
    match done.tag {
        StoragePurpose::Replay if done.is_zeroing() && !is_ok => {}
        StoragePurpose::Replay if !done.is_zeroing() && is_ok && !done.is_contended => {}
        StoragePurpose::Flush { .. } | StoragePurpose::Replay if !done.is_zeroing() && is_ok && done.is_contended => {
            cx.files.snapshots.on_stored(&mut cx.sink.journal, chunk.inode, sequence);
        }
        _ => cx.sink.journal.remove(Key(Kind::Change, sequence.0, 0)),
    }
}

fn allocated(reply: ChunkReply) -> Allocated {
    match reply.answer {
        ChunkAnswer::Allocated { ranges, through } => Ok((ranges, through)),
        _ => Err(ClientError::Protocol { detail: "unexpected reply from a storage node" }),
    }
}

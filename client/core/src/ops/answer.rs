//! Passes each final answer to the caches, and then to the step that its purpose names.

use super::caching::{cache, confirm, growth, leased_outcome, prefetch, revalidate};
use super::leases::{acquire, beside_readers, file_turns, guards, lease, lock, page_guards, turns};
use super::names::{async_ops, lookup, open, open_wait, remove};
use super::ordering::stage;
use super::reading::{atime, read, seek};
use super::recovery::{recover, resume};
use super::sessions::{feed, overwrites, pause, session};
use super::state::context::{Context, FileData, PendingWrites};
use super::state::mount::Mount;
use super::state::purpose::{FilePurpose, Purpose, SessionPurpose, StoragePurpose, Tagged};
use super::writing::{append, blocks, close, copy, declare, full_pool, given_up, setattr, size, write, zero};
use super::{chunks, dispatch};
use crate::call::Reply;
use crate::effect::{Failure, Notice, Ticket};
use crate::error::{ClientError, End};
use crate::file::{Allocated, Files, Guards, MountLosses, Space};
use crate::lease_messages;
use crate::namespace::Staging;
use crate::payload::ChunkReply;
use crate::recovery_journal::{Key, Kind};
use crate::rpc::{Done, MetadataRequest, StorageRequest, Tag};
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InodeId, Instant, LogIndex, Sequence};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, Refusal};
use holdfast_wire::lease::{Leased, Scope};
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query};

pub(crate) fn metadata(mount: &mut Mount, ticket: Ticket, result: Result<Answer, Failure>) -> Result<(), End> {
    let Mount { cx, data, .. } = mount;
    let is_urgent = |tag: &Tagged| tag.purpose.is_urgent(&cx.leases);
    let Some((done, answer)) = cx.metadata.on_answer(&mut cx.sink, ticket, result, is_urgent)? else { return Ok(()) };
    let MetadataRequest { request, tag, sequence, sent_at, .. } = done;
    cx.changes.end(&tag.changed);
    let answer = leased_outcome::unpack(cx, data, &tag, sent_at, answer);
    let leased = cache::cacheable(cx, &request, &tag, sent_at, &answer);
    match tag.purpose {
        Purpose::Session(purpose) => of_session(mount, purpose, request, sequence, sent_at, answer, leased),
        _ => of_namespace(mount, request, tag, answer, leased),
    }
}

fn of_session(
    mount: &mut Mount,
    purpose: SessionPurpose,
    request: Request,
    sequence: Option<Sequence>,
    sent_at: Instant,
    answer: Answer,
    leased: Option<Leased>,
) -> Result<(), End> {
    let Mount { cx, data, writes, sharing, growth, throttle, .. } = mount;
    match purpose {
        SessionPurpose::Open => session::on_opened(cx, &mut sharing.locks, answer.result)?,
        SessionPurpose::Attach => {
            session::on_attached(cx, &mut writes.space, sent_at, answer)?;
            confirm::ahead_of_reads(&mut cx.requester(), &data.files);
        }
        SessionPurpose::Renew { .. } => {
            session::on_renewed(cx, data, writes, sharing, throttle, sent_at, answer)?;
            declare::withdraw(&mut cx.requester(), data);
        }
        SessionPurpose::Declare => declare::on_answer(&mut cx.requester(), data, &request),
        SessionPurpose::PollRecalls => session::on_polled(cx, data, sharing, answer),
        SessionPurpose::Detach => return Err(End::other("unmounted")),
        SessionPurpose::Map { is_subscription, seen } => {
            let update = if let Ok(Response::Map(update)) = answer.result { Some(update) } else { None };
            let is_answered = update.is_some();
            let known_loss = given_up::last_loss(cx);
            let is_first = !cx.metadata.cluster.has_map();
            if cx.metadata.cluster.on_map(update, is_subscription) {
                if is_first {
                    data.files.touch_where(|file| !file.fresh.covers_all());
                    session::end_predecessors(cx);
                }
                if given_up::last_loss(cx) != known_loss {
                    given_up::on_loss(cx, data, &mut writes.staging);
                }
                data.storage.on_map(cx.metadata.cluster.map());
                chunks::send_due(&mut cx.requester(), data);
                data.files.count_blocks();
                cx.sink.calls.wake(&WaitFor::Map);
            }
            if is_answered {
                confirm::on_map(&mut cx.requester(), &mut data.files, seen);
            }
            if is_subscription {
                cx.requester().subscribe_map();
            }
        }
        SessionPurpose::ReportUses => cx.leases.on_uses_reported(),
        SessionPurpose::Acquire => {
            if let Request::Mutate(Mutation::Acquire { inodes }) = request {
                lease::on_acquired(cx, data, &mut writes.space, &inodes, &answer);
            }
        }
        SessionPurpose::Rejoin(inode) => resume::on_rejoined(cx, inode, &answer),
        SessionPurpose::Regain => resume::on_regained(cx, &mut writes.losses, &answer),
        SessionPurpose::Release(releases) => {
            let scopes: Vec<Scope> = releases.iter().map(|release| release.scope).collect();
            lease::on_released(cx, data, &mut writes.space, &mut sharing.locks, releases, &answer, leased);
            for scope in scopes {
                if let Scope::Inode(inode) = scope {
                    turns::on_released(&mut cx.requester(), inode);
                }
            }
        }
        SessionPurpose::Replay(origin) => {
            recover::on_replayed(&mut cx.sink, &mut cx.recovery, &request, sequence, origin, &answer)
        }
        SessionPurpose::RecoveryRenew => recover::on_renewed(cx, &writes.staging, answer),
        SessionPurpose::ListLeases => cx.recovery.on_leases(lease::listed_in(&answer).collect()),
        SessionPurpose::Revalidate => {
            let unchanged = lease::listed_in(&answer).collect();
            revalidate::on_answer(cx, &mut data.files, &request, &unchanged, answer.applied, leased.as_ref());
        }
        SessionPurpose::LocksRecorded | SessionPurpose::Flushed | SessionPurpose::EndPredecessor => {}
        SessionPurpose::AwaitGrowth => growth::on_answer(&mut cx.sink, &cx.leases, &data.files, growth, answer.result),
        SessionPurpose::AwaitChanges => feed::on_changes(&mut cx.sink, &mut sharing.feed, answer.result),
        // After a refusal, the leader finds a number missing.
        SessionPurpose::ReportWrites => sharing.feed.is_reporting = false,
        SessionPurpose::Peek(id) => match outcome_of(answer.result) {
            // A peek updates no file, so the length that a reader has seen last would hide another host's truncation.
            Ok(Outcome::Attributes { attributes })
                if !feed::is_written_here(&cx.requester(), &data.files, attributes.inode) =>
            {
                cx.sink.complete(id, Ok(Reply::Attributes(attributes)));
            }
            result => lookup::reply(&mut cx.requester(), data, &mut writes.space, id, result),
        },
        SessionPurpose::Spent => super::sessions::throttle::on_answer(&mut cx.sink, throttle, &answer.result),
        SessionPurpose::Paused => pause::on_answer(
            &cx.config,
            &mut cx.sink,
            &mut cx.session,
            &mut data.files,
            &mut writes.pause,
            answer.result,
        ),
    }
    Ok(())
}

fn outcome_of(result: Result<Response, MetadataError>) -> Result<Outcome, ClientError> {
    match result {
        Ok(Response::Outcome(outcome)) => Ok(outcome),
        Ok(_) => Err(ClientError::Protocol { detail: "the reply does not match the request" }),
        Err(MetadataError::Namespace(error)) => Err(error.into()),
        Err(MetadataError::StaleSequence) => {
            Err(ClientError::Protocol { detail: "the request's sequence number is stale" })
        }
        Err(other) => Err(ClientError::Refused { reason: other.to_string() }),
    }
}

fn of_namespace(
    mount: &mut Mount,
    request: Request,
    tag: Tagged,
    answer: Answer,
    leased: Option<Leased>,
) -> Result<(), End> {
    let Mount { cx, data, walk, .. } = mount;
    let at = answer.applied;
    let is_mutation = matches!(request, Request::Mutate(_));
    let delegation = lease_messages::delegation_in(&answer);
    let mut result = outcome_of(answer.result);
    cx.log.saw_answer(at);
    if let Ok(outcome) = &mut result {
        if !is_mutation
            && !cx.session.is_draining(&cx.leases)
            && !cx.log.correct(outcome, at, &mut cx.names)
            && !tag.has_waited
        {
            // The answer predates changes that callers have seen.
            cx.requester().enter(request, Tagged { has_waited: true, ..tag });
            return Ok(());
        }
        if is_mutation && cx.leases.has_any() {
            for shown in outcome.attributes() {
                cx.session.clock.catch_up_with(shown.ctime, cx.sink.now());
            }
        }
    }
    cache::learn(cx, data, &request, &tag, at, &result, leased.as_ref());
    if let Ok(outcome) = &result {
        super::names::footprint::on_answer(&mut cx.requester(), tag.caller(), &request, at, outcome);
    }
    acquire::follow_demand(&mut cx.requester(), &request, result.as_ref().ok());
    turns::follow_demand(&mut cx.requester(), &request, result.as_ref().ok());
    if let Request::Query(Query::ReadDirectory { inode, after: 0, .. }) = &request {
        prefetch::find_subdirectories(&cx.names, walk, *inode);
    }
    let is_create = tag.purpose.is_create();
    let opens = is_mutation && (is_create || matches!(tag.purpose, Purpose::Open(..) | Purpose::Reopen(_)));
    continue_with(mount, tag, &request, at, result)?;
    if is_create && !mount.cx.metadata.opens().any(|tag| tag.purpose.is_create()) {
        mount.data.files.on_creates_done();
    }
    if let Some(grant) = delegation.filter(|_| opens) {
        // A woken open may keep the delegation from being used.
        dispatch::drain(mount);
        let Mount { cx, data, writes, .. } = mount;
        lease::on_delegated(cx, &mut data.files, &mut writes.space, grant, at);
    }
    Ok(())
}

fn inode_of(result: &Result<Outcome, ClientError>) -> Option<InodeId> {
    result.as_ref().ok()?.attributes().next().map(|attributes| attributes.inode)
}

fn continue_with(
    mount: &mut Mount,
    tag: Tagged,
    request: &Request,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) -> Result<(), End> {
    let Mount { cx, data, writes, sharing, walk, .. } = mount;
    let answered = open::Answered { at, cache_epoch: tag.cache_epoch };
    match (tag.purpose, result) {
        (Purpose::Session(_) | Purpose::Prefetch | Purpose::HonorPageGuards, _) => {}
        (Purpose::Listing(inode, _), _) if matches!(request, Request::Query(Query::Lookup { .. })) => {
            prefetch::on_looked_up(&mut cx.requester(), walk, inode)
        }
        (Purpose::Listing(inode, after), _) => prefetch::on_listed(&mut cx.requester(), walk, inode, after),
        (Purpose::Turn(directory), result) => {
            turns::on_directory_answered(cx, data, &mut writes.space, directory, at, result)
        }
        (Purpose::TurnBesideReaders(inode), result) => {
            beside_readers::on_answer(cx, data, &mut writes.space, inode, at, &result)
        }
        (Purpose::TakeFile(inode), result) => file_turns::on_answer(cx, data, &mut writes.space, inode, at, result),
        (Purpose::TurnPolicy(inode), result) => beside_readers::on_policy(&mut data.files, inode, at, &result),
        (Purpose::TurnListing(page), result) => turns::on_listed(&mut cx.requester(), page, at, result),
        (Purpose::File(inode, purpose), result) => {
            if matches!(purpose, FilePurpose::ReserveEnd) {
                turns::on_end_answered(cx, data, inode, at, &result);
            }
            of_file(cx, data, &mut writes.space, &mut writes.losses, inode, purpose, result)
        }
        (Purpose::Reply(id), result) => lookup::reply(&mut cx.requester(), data, &mut writes.space, id, result),
        (Purpose::Done(id), result) => cx.sink.complete(id, result.map(|_| Reply::Done)),
        (Purpose::FenceStrictly(id), result) => cx.sink.complete(id, result.map(|_| cx.session.mounted())),
        (Purpose::Create(id, call), result) => {
            open::on_created(&mut cx.requester(), &mut data.files, id, *call, answered, result)
        }
        (Purpose::OpenCreated(id, created), result) => {
            let (call, created) = *created;
            open::on_created_opened(&mut cx.requester(), &mut data.files, id, call, created, answered, result);
        }
        (Purpose::Open(call), result) => {
            let is_mutation = matches!(request, Request::Mutate(_));
            open::on_opened(&mut cx.requester(), &mut data.files, call, is_mutation, at, result);
        }
        (Purpose::RecordOpen(inode), result) => {
            open::on_recorded(&mut cx.requester(), data, inode, result);
            acknowledge_recall(cx, &mut data.files, &mut writes.space, &writes.staging, &mut sharing.guards, inode);
        }
        (Purpose::Guard { inode, guard, caller }, result) => {
            guards::on_answer(&mut cx.requester(), &mut data.files, sharing, inode, guard, caller, result);
            acknowledge_recall(cx, &mut data.files, &mut writes.space, &writes.staging, &mut sharing.guards, inode);
        }
        (Purpose::Reopen(inode), _) => data.files.end_open(inode),
        (Purpose::Inquiry(id), result) => overwrites::on_attributes(&mut cx.requester(), data, id, result),
        (Purpose::RenameSource(id, call), result) => {
            remove::on_source(&mut cx.requester(), data, writes, id, *call, inode_of(&result))
        }
        (Purpose::RemovalTarget(id, call), result) => remove::on_target(
            &mut cx.requester(),
            data,
            &mut writes.space,
            &mut writes.staging,
            id,
            *call,
            inode_of(&result),
        ),
        (Purpose::Remove(id, guarded), result) => {
            remove::on_removed(&mut cx.requester(), data, &mut writes.space, id, guarded, at, result)
        }
        (Purpose::ReadCheck(number), result) => read::on_checked(&mut cx.requester(), data, number, result.map(drop)),
        (Purpose::SeekCheck(number), result) => seek::on_checked(&mut cx.requester(), data, number, result.map(drop)),
        (Purpose::Lock(call), result) => lock::on_answer(&mut cx.requester(), data, &mut sharing.locks, call, result),
        (Purpose::AwaitLock(call), result) => {
            sharing.locks.cancel(call.caller);
            match result {
                Ok(_) => cx.sink.calls.restart(call.caller, call.call()),
                Err(error) => cx.sink.fail(call.caller, error),
            }
        }
        (Purpose::HandOver(inode, lock), result) => {
            lock::on_handed_over(&mut cx.requester(), data, &mut sharing.locks, inode, lock, result)?
        }
        (Purpose::AccessTimes, result) => {
            if let Request::Mutate(Mutation::SetAccessTimes { times }) = request {
                atime::on_answer(&mut cx.requester(), data, times, result.is_ok());
            }
        }
        (Purpose::AsyncBatch, result) => {
            async_ops::on_committed(cx, data, &mut writes.staging, &mut writes.losses, at, result)
        }
        (Purpose::Stage, result) => {
            if let Request::Mutate(Mutation::Stage { inodes }) = request {
                stage::on_announced(&mut cx.requester(), data, &mut writes.staging, inodes, &result);
            }
        }
        (Purpose::SizeBatch(commits), result) => {
            size::on_batch_committed(&mut cx.requester(), data, &mut writes.sizes, &mut writes.losses, &commits, result)
        }
        (Purpose::InodeNumbers, result) => {
            cx.log.numbers.on_answer(result.ok().filter(|_| tag.cache_epoch == cx.leases.cache_epoch()), cx.sink.now());
        }
        (Purpose::Space, result) => {
            let usage = if let Ok(Outcome::Usage(usage)) = result { Some(usage) } else { None };
            writes.space.on_answer(&mut cx.sink, &mut data.files, usage, cx.leases.cache_epoch());
        }
        // The rest are queries that a call needed before it could go on.
        (Purpose::Size(id, _) | Purpose::Truncate(id, _) | Purpose::LockTarget(id, _), Err(error)) => {
            cx.sink.fail(id, error);
        }
        (Purpose::AwaitOpen(id, call), Err(error)) if !page_guards::is_wait_needless(&data.files, &call) => {
            open_wait::fail(&mut cx.sink, id, error)
        }
        (Purpose::AwaitOpen(id, call), _) => cx.sink.calls.restart(id, *call),
        (Purpose::Size(id, call), Ok(_)) => read::on_size(&mut cx.requester(), data, id, *call),
        (Purpose::Truncate(id, set), Ok(Outcome::Attributes { attributes })) if cx.sink.calls.is_pending(id) => {
            setattr::truncate(&mut cx.requester(), data, writes, id, &attributes, at, *set);
        }
        (Purpose::LockTarget(id, call), Ok(Outcome::Attributes { attributes })) if cx.sink.calls.is_pending(id) => {
            lock::start(cx, &data.files, &mut sharing.locks, id.into(), *call, Some(attributes.kind));
        }
        (Purpose::Truncate(..) | Purpose::LockTarget(..), Ok(_)) => {}
    }
    Ok(())
}

/// Sends the renewal that has waited for the service to record a file's open and its guard.
fn acknowledge_recall(
    cx: &mut Context,
    files: &mut Files,
    space: &mut Space,
    staging: &Staging,
    guards: &mut Guards,
    inode: InodeId,
) {
    if cx.session.renewal.awaits_record(inode)
        && !guards::record(&mut cx.requester(), files, guards, inode)
        && cx.session.renewal.on_recorded(inode)
    {
        session::renew(cx, space);
    }
    recover::renew(cx, staging);
}

fn of_file(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    losses: &mut MountLosses,
    inode: InodeId,
    purpose: FilePurpose,
    result: Result<Outcome, ClientError>,
) {
    match purpose {
        FilePurpose::Set { id, is_part } => {
            setattr::on_set(&mut cx.requester(), data, space, id, inode, is_part, result)
        }
        FilePurpose::Commit(commit) => size::on_committed(&mut cx.requester(), data, losses, inode, &commit, result),
        FilePurpose::CommitAndClose(commit) => {
            let is_closed = result.is_ok();
            size::on_committed(&mut cx.requester(), data, losses, inode, &commit, result);
            close::on_closed_with_size(cx, data, space, inode, is_closed);
        }
        FilePurpose::Reserve => size::on_reserved(&mut cx.requester(), data, space, losses, inode, result.map(drop)),
        FilePurpose::ReserveEnd => append::on_reserved(&mut cx.requester(), data, space, inode, result.map(drop)),
        FilePurpose::Overdraw => size::on_overdrawn(&mut data.files, space, inode),
        FilePurpose::Claim => blocks::on_claimed(&mut cx.requester(), data, space, losses, inode, result),
        FilePurpose::Allocate => blocks::on_counted(&mut cx.requester(), data, space, inode, result),
        FilePurpose::Free => blocks::on_freed(&mut data.files, space, inode, result),
        FilePurpose::PrepareCopy => copy::on_prepared(&mut cx.sink, &mut data.files, space, inode, result),
        FilePurpose::AwaitTrim => size::on_trimmed(&mut cx.sink, &mut cx.names, data, losses, inode, result.map(drop)),
        FilePurpose::Refresh => size::on_refreshed(&mut cx.requester(), data, losses, inode, result.map(drop)),
        FilePurpose::Close { .. } => close::on_closed(cx, data, space, inode),
    }
}

pub(crate) fn storage(
    cx: &mut Context,
    data: &mut FileData,
    writes: &mut PendingWrites,
    ticket: Ticket,
    result: Result<ChunkReply, Failure>,
) -> Result<(), End> {
    let PendingWrites { space, staging, losses, .. } = writes;
    let is_urgent = |purpose: &StoragePurpose| purpose.is_urgent(&cx.leases);
    let is_acknowledged = |request: &StorageRequest<StoragePurpose>| full_pool::is_acknowledged(&data.files, request);
    let is_full = result.as_ref().is_ok_and(|reply| matches!(reply.answer, ChunkAnswer::Refused(Refusal::NoSpace)));
    let was_holding = data.storage.is_holding();
    let map = cx.metadata.cluster.map();
    let done = data.storage.on_answer(&mut cx.sink, map, ticket, result, is_urgent, is_acknowledged)?;
    if is_full {
        space.on_pool_full(&mut data.files, cx.sink.now());
    }
    if data.storage.is_holding() != was_holding {
        cx.sink.notify(Notice::Holding { is_holding: !was_holding });
    }
    chunks::send_due(&mut cx.requester(), data);
    let Some(Done { request: done, result }) = done else { return Ok(()) };
    // A write that an earlier recovery has replayed is still in the journal only if it succeeded.
    let was_stored = matches!(
        (done.tag, &done.op),
        (StoragePurpose::Replay, ChunkOp::Write { .. } | ChunkOp::Patch { .. } | ChunkOp::Copy { .. })
    ) && !done.is_contended
        && matches!(result, Err(ClientError::StaleWrite));
    journal_change(&mut cx.sink, &mut data.files, &done, result.is_ok() || was_stored);
    match done.tag {
        StoragePurpose::Flush { inode, start, .. } => {
            write::on_answer(&mut cx.requester(), data, losses, inode, start, &done.op, result.map(drop))
        }
        StoragePurpose::Stage(inode, generation) => staging.on_written(inode, generation, result.is_ok()),
        StoragePurpose::Zero(inode) => zero::on_zeroed(&mut cx.sink, data, losses, inode, result.map(drop)),
        StoragePurpose::Copy(inode) => copy::on_answer(&mut cx.requester(), data, inode, &done.op, result.is_ok()),
        StoragePurpose::Preallocate(inode, index) => {
            blocks::on_preallocated(&mut cx.requester(), data, space, inode, index, result.map(drop))
        }
        StoragePurpose::Survey(inode, question) => {
            zero::on_allocated(&mut cx.requester(), data, inode, question, result.and_then(allocated))
        }
        StoragePurpose::Seek(number, question) => {
            seek::on_allocated(&mut cx.requester(), data, number, question, result.and_then(allocated))
        }
        StoragePurpose::Fetch(fetch) => {
            read::on_fetched(&mut cx.requester(), data, fetch, done.group, done.epoch, result.map(|reply| reply.data))
        }
        StoragePurpose::Check(inode, sequence) => {
            let survived = result.map(|reply| matches!(reply.answer, ChunkAnswer::Made { stands: true }));
            size::on_checked(&mut cx.sink, data, losses, inode, sequence, survived);
        }
        // The write counts as made before the truncate, so a refusal loses no data.
        StoragePurpose::Purge(inode, sequence) => {
            size::on_checked(&mut cx.sink, data, losses, inode, sequence, Ok(false))
        }
        StoragePurpose::Inquiry(id) => overwrites::on_answer(&mut cx.requester(), data, id, result),
        StoragePurpose::Replay => cx.recovery.on_chunk_answer(&done, result.err().filter(|_| !was_stored)),
    }
    Ok(())
}

/// A stored contended write stays in the journal until it is confirmed. The replays that matter to the restored file, a
/// stored write and a refused zeroing, stay until the file is restored.
fn journal_change(sink: &mut Sink, files: &mut Files, done: &StorageRequest<StoragePurpose>, is_ok: bool) {
    let Some((sequence, chunk)) = done.sequence.zip(done.op.chunk()) else { return };
    match done.tag {
        StoragePurpose::Replay if done.is_zeroing() && !is_ok => {}
        StoragePurpose::Replay if !done.is_zeroing() && is_ok && !done.is_contended => {}
        StoragePurpose::Flush { .. } | StoragePurpose::Replay if !done.is_zeroing() && is_ok && done.is_contended => {
            files.snapshots.on_stored(&mut sink.journal, chunk.inode, sequence);
        }
        _ => sink.journal.remove(Key(Kind::Change, sequence.0, 0)),
    }
}

fn allocated(reply: ChunkReply) -> Result<Allocated, ClientError> {
    match reply.answer {
        ChunkAnswer::Allocated { ranges, through } => Ok(Allocated { ranges, through }),
        _ => Err(ClientError::Protocol { detail: "unexpected reply from a storage node" }),
    }
}

//! Starts requests, in the order and with the leases that the caches demand.

use super::cache;
use super::context::{Context, FileData};
use super::purpose::{Purpose, SessionPurpose, StoragePurpose, Tagged};
use crate::effect::Expired;
use crate::file::{Basis, Question};
use crate::lease::{Leases, State};
use crate::namespace::Changed;
use crate::rpc::{Due, StorageRequest};
use bytes::Bytes;
use holdfast_types::{ChunkIndex, Generation, InjectedBug, InodeId, Sequence, Term};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, Query, SetAttributes};

pub(super) fn query(cx: &mut Context, query: Query, purpose: Purpose) -> u64 {
    submit(cx, Request::Query(query), purpose)
}

pub(super) fn attributes(cx: &mut Context, inode: InodeId, purpose: Purpose) {
    query(cx, Query::GetAttributes { inode }, purpose);
}

pub(super) fn mutate(cx: &mut Context, mutation: Mutation, purpose: Purpose) {
    submit(cx, Request::Mutate(mutation), purpose);
}

pub(super) fn session(cx: &mut Context, request: Request, purpose: SessionPurpose) -> u64 {
    submit(cx, request, Purpose::Session(purpose))
}

fn submit(cx: &mut Context, request: Request, purpose: Purpose) -> u64 {
    let has_waited = !cx.config.bugs.has(InjectedBug::AsyncChangesNotAwaited)
        && cx.log.blocks(&request, &cx.names, cx.is_draining() || cx.is_recovering(), cx.is_limited());
    let tag = Tagged { has_waited, ..tag(cx, &request, purpose) };
    enter(cx, request, tag)
}

/// Starts a tagged request, at once or after the uncommitted asynchronous operations.
pub(super) fn enter(cx: &mut Context, request: Request, tag: Tagged) -> u64 {
    let hold = tag.purpose.hold();
    let waits = tag.has_waited && !cx.log.is_empty();
    // No call waits for the periodic query, so it does not cut short the wait for a new file's content.
    if waits && !matches!(tag.purpose, Purpose::Space) {
        cx.log.hurry();
    }
    let number = cx.metadata.add(request, tag, hold);
    if waits {
        cx.log.hold_request(number)
    } else {
        start(cx, number)
    }
    number
}

pub(super) fn start(cx: &mut Context, number: u64) {
    cx.metadata.start(&mut cx.sink, number, |tag| is_urgent(&cx.leases, &tag.purpose));
}

pub(super) fn is_urgent(leases: &Leases, purpose: &Purpose) -> bool {
    purpose.is_urgent() || is_recalled(leases, purpose.file())
}

/// Whether other hosts may be waiting for a file.
pub(super) fn is_recalled(leases: &Leases, file: Option<InodeId>) -> bool {
    file.is_some_and(|inode| leases.table.is(inode, State::Draining))
}

/// Tags a request. On a shared volume, what a mutation changes is not served until its answer, because other hosts may
/// see the change before that.
pub(super) fn tag(cx: &mut Context, request: &Request, purpose: Purpose) -> Tagged {
    let bypasses_cache = !cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS);
    let mut changed = Changed::default();
    if let Request::Mutate(mutation) = request {
        changed = Changed::by(mutation, &mut cx.names);
        cx.changes.begin(&changed);
        if bypasses_cache {
            cx.sink.expire(Expired::Inodes(changed.all().collect()));
            if let Mutation::SetAttributes { inode, set: SetAttributes { size: Some(_), .. } }
            | Mutation::Resize { inode, .. }
            | Mutation::CommitSize { inode, .. } = mutation
            {
                cx.names.end_data_lease(*inode);
            } else if let Mutation::CommitSizes { sizes } = mutation {
                for size in sizes.iter() {
                    cx.names.end_data_lease(size.inode);
                }
            }
        }
    }
    // A poll for recalls renews too, but confirms nothing.
    let confirms = matches!(purpose, Purpose::Session(SessionPurpose::Renew { .. } | SessionPurpose::RecoveryRenew));
    let term = if confirms { cx.leases.read.term() } else { Term(0) };
    let cache_epoch = cx.leases.cache_epoch();
    Tagged { purpose, cache_epoch, term, changed, bypasses_cache, is_unannounced: false, has_waited: false }
}

pub(super) fn subscribe_map(cx: &mut Context) {
    session(cx, cx.metadata.cluster.subscribe(), SessionPurpose::Map { is_subscription: true });
}

/// Sends a file's queued requests, because another host waits for the file.
pub(super) fn hurry(cx: &mut Context, data: &mut FileData, inode: InodeId) {
    cx.metadata.hurry(&mut cx.sink, |tag| tag.purpose.file() == Some(inode));
    data.storage.hurry(|purpose| purpose.file() == Some(inode));
    send_chunks(cx, data);
}

/// Starts a request to the group of a file's chunk. Returns the sequence of a contended change.
pub(super) fn chunk(
    cx: &mut Context,
    data: &mut FileData,
    inode: InodeId,
    index: ChunkIndex,
    op: ChunkOp,
    payload: Vec<Bytes>,
    purpose: StoragePurpose,
) -> Option<Sequence> {
    let is_contended = op.is_change() && !cx.leases.has(inode, Rights::BUFFER_DATA);
    let request = StorageRequest::new(cx.session.group(inode, index), op, payload, is_contended, purpose);
    let sequence = data.storage.start(&mut cx.sink.journal, request);
    send_chunks(cx, data);
    sequence
}

/// Asks a group where it has data of a file.
pub(super) fn allocated(
    cx: &mut Context,
    data: &mut FileData,
    inode: InodeId,
    generation: Generation,
    question: Question,
    purpose: StoragePurpose,
) {
    let Question { name, from, upto } = question;
    let op = ChunkOp::Allocated { volume: cx.session.volume().family(), inode, generation, from, upto };
    chunk(cx, data, inode, name, op, Vec::new(), purpose);
}

/// Sends the storage requests that are due.
pub(crate) fn send_chunks(cx: &mut Context, data: &mut FileData) {
    while let Some(due) = data.storage.next_due(cx.sink.now(), cx.metadata.cluster.map()) {
        let term = read_term(cx, data, &due);
        let ends = matches!(due.tag, StoragePurpose::Flush { is_last: true, .. });
        data.storage.send(&mut cx.sink, cx.session.record(), due, term.unwrap_or(Term(0)), ends);
    }
    if data.storage.take_suspicion()
        && let Some(request) = cx.metadata.cluster.fetch()
    {
        session(cx, request, SessionPurpose::Map { is_subscription: false });
    }
}

/// The term of the lease under which a member may answer a fetch alone. Otherwise the answer may confirm its view.
fn read_term(cx: &mut Context, data: &mut FileData, due: &Due<StoragePurpose>) -> Option<Term> {
    let StoragePurpose::Fetch(number) = due.tag else { return None };
    let fetch = data.reads.fetch_mut(number)?;
    fetch.confirms = None;
    let (group, epoch) = due.view?;
    let inode = fetch.inode;
    let lease = fetch.view.lease;
    let holds = if lease.is_some() {
        cache::data_lease(cx, data, inode) == lease
    } else {
        cx.leases.may(inode, Rights::CACHE_ALL, cx.now())
    };
    let file = data.files.get(inode).filter(|_| holds)?;
    let basis = Basis { version: file.version(), cache_epoch: cx.leases.cache_epoch(), lease };
    if file.confirmed.covers(basis, group, epoch) {
        return Some(cx.leases.read.term());
    }
    data.reads.fetch_mut(number)?.confirms = Some(basis);
    None
}

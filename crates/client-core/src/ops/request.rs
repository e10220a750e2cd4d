//! Starts requests, in the order and with the leases that the caches demand.

use super::cache;
use super::mount::Mount;
use super::purpose::{Purpose, SessionPurpose, StoragePurpose, Tagged};
use crate::effect::Expired;
use crate::file::Question;
use crate::lease::{Leases, State};
use crate::namespace::Changed;
use crate::rpc::StorageRequest;
use bytes::Bytes;
use holdfast_types::{ChunkIndex, Epoch, Generation, GroupId, InjectedBug, InodeId, Sequence, Term};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, Query, SetAttributes};

pub(super) fn query(cx: &mut Mount, query: Query, purpose: Purpose) -> u64 {
    submit(cx, Request::Query(query), purpose)
}

pub(super) fn attributes(cx: &mut Mount, inode: InodeId, purpose: Purpose) {
    query(cx, Query::GetAttributes { inode }, purpose);
}

pub(super) fn mutate(cx: &mut Mount, mutation: Mutation, purpose: Purpose) {
    submit(cx, Request::Mutate(mutation), purpose);
}

pub(super) fn session(cx: &mut Mount, request: Request, purpose: SessionPurpose) -> u64 {
    submit(cx, request, Purpose::Session(purpose))
}

fn submit(cx: &mut Mount, request: Request, purpose: Purpose) -> u64 {
    let has_waited = !cx.config.bugs.has(InjectedBug::AsyncChangesNotAwaited)
        && cx.log.blocks(&request, &cx.names, cx.is_draining() || cx.is_recovering(), cx.is_limited());
    let tag = Tagged { has_waited, ..tag(cx, &request, purpose) };
    enter(cx, request, tag)
}

/// Starts a tagged request, at once or after the uncommitted asynchronous operations.
pub(super) fn enter(cx: &mut Mount, request: Request, tag: Tagged) -> u64 {
    let (hold, waits) = (tag.purpose.hold(), tag.has_waited && !cx.log.is_empty());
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

pub(super) fn start(cx: &mut Mount, number: u64) {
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
pub(super) fn tag(cx: &mut Mount, request: &Request, purpose: Purpose) -> Tagged {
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
                sizes.iter().for_each(|size| cx.names.end_data_lease(size.inode));
            }
        }
    }
    // A poll for recalls renews too, but confirms nothing.
    let confirms = matches!(purpose, Purpose::Session(SessionPurpose::Renew { .. } | SessionPurpose::RecoveryRenew));
    let term = if confirms { cx.leases.read.term() } else { Term(0) };
    let cache_epoch = cx.leases.cache_epoch();
    Tagged { purpose, cache_epoch, term, changed, bypasses_cache, is_unannounced: false, has_waited: false }
}

pub(super) fn subscribe_map(cx: &mut Mount) {
    session(cx, cx.metadata.cluster.subscribe(), SessionPurpose::Map { is_subscription: true });
}

/// Sends a file's queued requests, because another host waits for the file.
pub(super) fn hurry(cx: &mut Mount, inode: InodeId) {
    cx.metadata.hurry(&mut cx.sink, |tag| tag.purpose.file() == Some(inode));
    cx.storage.hurry(|purpose| purpose.file() == Some(inode));
    send_chunks(cx);
}

/// Starts a request to the group of a file's chunk. Returns the sequence of a contended change.
pub(super) fn chunk(
    cx: &mut Mount,
    (inode, index): (InodeId, ChunkIndex),
    op: ChunkOp,
    payload: Vec<Bytes>,
    purpose: StoragePurpose,
) -> Option<Sequence> {
    let is_contended = op.is_change() && !cx.leases.has(inode, Rights::BUFFER_DATA);
    let request = StorageRequest::new(cx.session.group(inode, index), op, payload, is_contended, purpose);
    let sequence = cx.storage.start(&mut cx.sink.journal, request);
    send_chunks(cx);
    sequence
}

/// Asks a group where it has data of a file.
pub(super) fn allocated(cx: &mut Mount, file: (InodeId, Generation), question: Question, purpose: StoragePurpose) {
    let ((inode, generation), Question { name, from, upto }) = (file, question);
    let op = ChunkOp::Allocated { volume: cx.session.volume().family(), inode, generation, from, upto };
    chunk(cx, (inode, name), op, Vec::new(), purpose);
}

/// Sends the storage requests that are due.
pub(crate) fn send_chunks(cx: &mut Mount) {
    while let Some(due) = cx.storage.next_due(cx.sink.now(), cx.metadata.cluster.map()) {
        let term = if let StoragePurpose::Fetch(fetch) = due.tag { read_term(cx, fetch, due.view) } else { None };
        let ends = matches!(due.tag, StoragePurpose::Flush { is_last: true, .. });
        cx.storage.send(&mut cx.sink, cx.session.record(), due, term.unwrap_or(Term(0)), ends);
    }
    if cx.storage.take_suspicion()
        && let Some(request) = cx.metadata.cluster.fetch()
    {
        session(cx, request, SessionPurpose::Map { is_subscription: false });
    }
}

/// The term of the lease under which a member may answer a fetch alone. Otherwise the answer may confirm its view.
fn read_term(cx: &mut Mount, number: u64, view: Option<(GroupId, Epoch)>) -> Option<Term> {
    let fetch = cx.reads.fetch_mut(number)?;
    fetch.confirms = None;
    let ((group, epoch), inode, lease) = (view?, fetch.inode, fetch.view.lease);
    let holds = if lease.is_some() {
        cache::data_lease(cx, inode) == lease
    } else {
        cx.leases.may(inode, Rights::CACHE_ALL, cx.now())
    };
    let file = cx.files.get(inode).filter(|_| holds)?;
    let basis = (file.version(), cx.leases.cache_epoch(), lease);
    if file.confirmed.covers(basis, group, epoch) {
        return Some(cx.leases.read.term());
    }
    cx.reads.fetch_mut(number)?.confirms = Some(basis);
    None
}

//! Sends requests to storage nodes, each with what its file's lease allows at that moment.

use super::cache;
use super::context::FileData;
use super::purpose::StoragePurpose;
use super::requester::Requester;
use crate::file::{Basis, Files, Question};
use crate::rpc::{Due, StorageRequest};
use bytes::Bytes;
use holdfast_types::{ChunkIndex, Epoch, Generation, GroupId, InodeId, Sequence, Term};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::lease::Rights;

/// Sends a file's queued requests, because another host waits for the file.
pub(super) fn hurry(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId) {
    cx.hurry(inode);
    data.storage.hurry(|purpose| purpose.file() == Some(inode));
    send_due(cx, data);
}

/// Starts a request to the group of a file's chunk. Returns the sequence of a contended change.
pub(super) fn request(
    cx: &mut Requester<'_>,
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
    send_due(cx, data);
    sequence
}

/// Asks a group where it has data of a file.
pub(super) fn ask_allocated(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    inode: InodeId,
    generation: Generation,
    question: Question,
    purpose: StoragePurpose,
) {
    let Question { name, from, upto } = question;
    let op = ChunkOp::Allocated { volume: cx.session.volume().family(), inode, generation, from, upto };
    request(cx, data, inode, name, op, Vec::new(), purpose);
}

/// Sends the storage requests that are due.
pub(crate) fn send_due(cx: &mut Requester<'_>, data: &mut FileData) {
    while let Some(due) = data.storage.next_due(cx.sink.now(), cx.metadata.cluster.map()) {
        let term = read_term(cx, &mut data.files, &due);
        let ends = matches!(due.tag, StoragePurpose::Flush { is_last: true, .. });
        data.storage.send(cx.sink, cx.session.record(), due, term.unwrap_or(Term(0)), ends);
    }
    if data.storage.take_suspicion() {
        cx.fetch_map();
    }
}

/// The term of the lease under which a member may answer a fetch alone. Otherwise the answer may confirm its view.
fn read_term(cx: &mut Requester<'_>, files: &mut Files, due: &Due<StoragePurpose>) -> Option<Term> {
    let StoragePurpose::Fetch(number) = due.tag else { return None };
    let fetch = files.fetch_mut(number)?;
    if fetch.prefetch.is_some() {
        return prefetch_term(cx, files, number, due.view);
    }
    fetch.confirms = None;
    let (group, epoch) = due.view?;
    let inode = fetch.inode;
    let lease = fetch.view.lease;
    let holds = if lease.is_some() {
        cache::data_lease(cx, files, inode) == lease
    } else {
        cx.leases.may(inode, Rights::CACHE_ALL, cx.now())
    };
    let file = files.get(inode).filter(|_| holds)?;
    let basis = Basis { version: file.version(), cache_epoch: cx.leases.cache_epoch(), lease };
    if file.confirmed.covers(basis, group, epoch) {
        return Some(cx.leases.term());
    }
    files.fetch_mut(number)?.confirms = Some(basis);
    None
}

/// As [`read_term`], for a fetch that began before its file was opened.
fn prefetch_term(cx: &Requester<'_>, files: &mut Files, number: u64, view: Option<(GroupId, Epoch)>) -> Option<Term> {
    let fetch = files.fetch_mut(number)?;
    let version = fetch.prefetch?.version;
    let is_confirmed = cache::is_prefetch_current(cx, fetch)
        && view.is_some_and(|(group, epoch)| files.confirmed_groups.covers(version, group, epoch));
    files.fetch_mut(number)?.prefetch.as_mut()?.confirms = (!is_confirmed).then(|| cx.names.newest_version());
    is_confirmed.then(|| cx.leases.term())
}

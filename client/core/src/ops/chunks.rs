//! Sends requests to storage nodes, each under the rules of its file's mode.

use super::caching::confirm;
use super::state::context::FileData;
use super::state::purpose::StoragePurpose;
use super::state::requester::Requester;
use crate::call::CallId;
use crate::file::{File, Question};
use crate::rpc::StorageRequest;
use crate::sink::SentChange;
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkIndex, Generation, InodeId, Sequence, Term};
use holdfast_wire::chunk::{ByteRange, ChunkOp};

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
    // Only a chunk can record a contended change, and a purge names none.
    let is_contended = op.is_change() && op.chunk().is_some() && !data.files.buffers(inode);
    let mut request = StorageRequest::new(cx.session.group(inode, index), op, payload, is_contended, purpose);
    // Without an uncommitted time, a program has set one for these bytes, which a recovery must keep.
    let untimed = data.files.get(inode).filter(|file| file.size.attributes().mtime.is_some());
    request.is_overwrite = untimed.is_some_and(|file| request.op.overwrites(file.stored_end()));
    let written = request.written();
    let sequence = data.storage.start(&mut cx.sink.journal, request);
    if let Some((sequence, file)) = sequence.zip(data.files.get(inode)) {
        for range in written {
            for id in file.writers_of(range) {
                note_sent(cx, file, id, sequence, range);
            }
        }
    }
    send_due(cx, data);
    sequence
}

/// Notes that a contended change of one chunk carries a part of a call. See `overwrites.rs`.
pub(super) fn note_sent(cx: &mut Requester<'_>, file: &File, id: CallId, sequence: Sequence, range: ByteRange) {
    let base = file.base();
    let chunk = cx.session.chunk(base, ChunkIndex(range.start / CHUNK_BYTES));
    let change = SentChange { session: cx.session.id(), sequence, chunk, range, size: base.size, cuts: base.cuts };
    cx.sink.calls.note_sent(id, change);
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
        let term = match due.tag {
            StoragePurpose::Fetch(number) => confirm::on_fetch(cx, &mut data.files, number, due.view),
            _ => None,
        };
        let ends = matches!(due.tag, StoragePurpose::Flush { is_last: true, .. });
        data.storage.send(cx.sink, cx.session.record(), due, term.unwrap_or(Term(0)), ends);
    }
    if data.storage.take_suspicion() {
        cx.fetch_map();
    }
}

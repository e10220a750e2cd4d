//! Tells the leader which files the mount may overwrite, so that it can recover their times if the session ends.
//!
//! Invariant: a file stays declared until the service has the time of its last overwrite.

use crate::file::{Backlog, File};
use crate::journal::Counter;
use crate::ops::chunks;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::SessionPurpose;
use crate::ops::state::requester::Requester;
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::overwrites::Declaration;

/// A write has entered the buffer. The next declaration takes its file along, which spares its flush the wait.
pub(super) fn on_write(cx: &Requester<'_>, data: &mut FileData, inode: InodeId, offset: u64) {
    if data.files.get(inode).is_some_and(|file| offset < file.stored_end())
        && !data.storage.declarations.has(inode)
        && cx.metadata.cluster.has_map()
    {
        data.storage.declarations.want(inode, Sequence(cx.sink.journal.peek(Counter::ChunkChange)), None);
    }
}

/// Declares the files that are wanted.
pub(in crate::ops) fn add(cx: &mut Requester<'_>, data: &mut FileData) {
    if let Some(declaration) = data.storage.declarations.begin_adding() {
        send(cx, declaration);
    }
}

/// Withdraws the files that are closed and committed. Each would otherwise cost a takeover some requests.
pub(in crate::ops) fn withdraw(cx: &mut Requester<'_>, data: &mut FileData) {
    // A new worker has yet to restore its files.
    if cx.is_recovering() || !cx.session.is_live() {
        return;
    }
    let is_at_rest = |file: &File| !file.open.has_writers() && file.backlog() >= Backlog::Close;
    // An asynchronous operation may carry the time.
    let is_finished = |inode| data.files.get(inode).is_none_or(is_at_rest) && !cx.log.changes(inode);
    for declaration in data.storage.declarations.begin_withdrawing(is_finished) {
        send(cx, declaration);
    }
}

fn send(cx: &mut Requester<'_>, declaration: Declaration) {
    cx.session_request(Request::Mutate(Mutation::Declare(declaration)), SessionPurpose::Declare);
}

/// Sends the overwrites that have waited. A refusal does not hold them back: their bytes matter more than their time.
pub(in crate::ops) fn on_answer(cx: &mut Requester<'_>, data: &mut FileData, request: &Request) {
    if let Request::Mutate(Mutation::Declare(declaration)) = request {
        data.storage.on_declared(declaration);
        chunks::send_due(cx, data);
    }
}

//! `SEEK_DATA` and `SEEK_HOLE`. Without the volume lease, a search is checked against truncates like a read.

use super::reread;
use crate::call::{CallId, Reply};
use crate::error::ClientError;
use crate::file::{Allocated, File, Question, SeekCall};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use holdfast_wire::lease::{Rights, Scope};

/// Begins once the file's size is current.
pub(super) fn begin(cx: &mut Requester<'_>, data: &mut FileData, id: CallId, request: SeekCall) {
    let is_leased = cx.leases.may(Scope::Volume, Rights::CACHE_ALL, cx.now());
    let Some((file, _)) = data.files.by_handle(request.handle) else {
        return cx.sink.fail(id, ClientError::BadHandle);
    };
    if request.offset >= file.length() {
        return cx.sink.complete(id, Ok(Reply::Position(None)));
    }
    let number = data.seeks.begin(id, request, file, is_leased);
    advance(cx, data, number);
}

fn advance(cx: &mut Requester<'_>, data: &mut FileData, number: u64) {
    let Some(search) = data.seeks.get_mut(number) else { return };
    let inode = search.inode;
    let generation = search.generation;
    let questions = search.next_round(&cx.sink.calls, cx.session.volume().groups);
    if data.files.get(inode).is_some_and(File::is_gone) {
        if let Some(search) = data.seeks.take(number) {
            cx.sink.fail(search.id, ClientError::Stale);
        }
    } else if !questions.is_empty() {
        for question in questions {
            chunks::ask_allocated(cx, data, inode, generation, question, StoragePurpose::Seek(number, question));
        }
    } else if !search.needs_check() {
        if let Some(search) = data.seeks.take(number) {
            cx.sink.complete(search.id, search.result());
        }
    } else if cache::refresh_from_lease(cx, &mut data.files, inode) {
        on_checked(cx, data, number, Ok(()));
    } else {
        cx.attributes(inode, Purpose::SeekCheck(number));
    }
}

pub(in crate::ops) fn on_allocated(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    number: u64,
    question: Question,
    answer: Result<Allocated, ClientError>,
) {
    if data.seeks.get_mut(number).is_some_and(|search| search.on_answer(question, answer)) {
        advance(cx, data, number);
    }
}

pub(in crate::ops) fn on_checked(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    number: u64,
    result: Result<(), ClientError>,
) {
    let Some(search) = data.seeks.take(number) else { return };
    if result.is_ok() && !data.files.get(search.inode).is_some_and(|file| search.is_confirmed_by(file.base())) {
        if let Some(call) = reread::admit(cx, search.id, search.inode, search.call()) {
            cx.sink.calls.restart(search.id, call);
        }
        return;
    }
    cx.sink.complete(search.id, result.and_then(|()| search.result()));
}

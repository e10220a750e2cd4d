//! `SEEK_DATA` and `SEEK_HOLE`. Without the volume lease, a search is checked against truncates like a read.

use super::mount::Mount;
use super::purpose::{Purpose, StoragePurpose};
use super::{cache, request};
use crate::call::{CallId, HandleId, Reply, Seek};
use crate::error::ClientError;
use crate::file::{Allocated, File, Question};
use holdfast_wire::lease::{Rights, Scope};

/// Begins once the file's size is current.
pub(super) fn begin(cx: &mut Mount, id: CallId, request: (HandleId, u64, Seek)) {
    let is_leased = cx.leases.may(Scope::Volume, Rights::CACHE_ALL, cx.now());
    let Some((file, ..)) = cx.files.by_handle(request.0) else { return cx.sink.fail(id, ClientError::BadHandle) };
    if request.1 >= file.length() {
        return cx.sink.complete(id, Ok(Reply::Position(None)));
    }
    let number = cx.seeks.begin(id, request, file, is_leased);
    advance(cx, number);
}

fn advance(cx: &mut Mount, number: u64) {
    let Some(search) = cx.seeks.get_mut(number) else { return };
    let (file, questions) =
        ((search.inode, search.generation), search.next_round(&cx.sink.calls, cx.session.volume().groups));
    if cx.files.get(file.0).is_some_and(File::is_gone) {
        cx.seeks.take(number).into_iter().for_each(|search| cx.sink.fail(search.id, ClientError::Stale));
    } else if !questions.is_empty() {
        for question in questions {
            request::allocated(cx, file, question, StoragePurpose::Seek(number, question));
        }
    } else if !search.needs_check() {
        cx.seeks.take(number).into_iter().for_each(|search| cx.sink.complete(search.id, search.result()));
    } else if cache::refresh_from_lease(cx, file.0) {
        on_checked(cx, number, Ok(()));
    } else {
        request::attributes(cx, file.0, Purpose::SeekCheck(number));
    }
}

pub(super) fn on_allocated(cx: &mut Mount, number: u64, question: Question, answer: Allocated) {
    if cx.seeks.get_mut(number).is_some_and(|search| search.on_answer(question, answer)) {
        advance(cx, number);
    }
}

pub(super) fn on_checked(cx: &mut Mount, number: u64, result: Result<(), ClientError>) {
    let Some(search) = cx.seeks.take(number) else { return };
    if result.is_ok() && !cx.files.get(search.inode).is_some_and(|file| search.is_confirmed_by(file.base())) {
        return cx.sink.calls.restart(search.id, search.call());
    }
    cx.sink.complete(search.id, result.and_then(|()| search.result()));
}

//! `fallocate(2)` with the flags that punch holes and zero ranges.

use super::{blocks, write};
use crate::call::{Call, CallId, Reply, ZeroMode};
use crate::error::ClientError;
use crate::file::{Allocated, Change, File, MountLosses, Op, Question, Space, Survey, Then, Zeroing, grow};
use crate::journal::CachedReply;
use crate::ops::chunks;
use crate::ops::ordering::sync;
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::{FilePurpose, Purpose, StoragePurpose};
use crate::ops::state::requester::Requester;
use crate::sink::Sink;
use holdfast_types::InodeId;
use holdfast_types::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use holdfast_types::size::pieces;
use holdfast_wire::blocks::whole_blocks;
use holdfast_wire::chunk::{ByteRange, ChunkOp};
use holdfast_wire::namespace::{NamespaceError, SetAttributes, SetTime};
use std::collections::BTreeSet;

/// Up to this length every chunk is zeroed, existing or not. By eye: a few requests cost less than another round trip.
const UNSURVEYED_BYTES_MAX: u64 = 16 * CHUNK_BYTES;

pub(in crate::ops) fn start(cx: &mut Context, data: &mut FileData, space: &mut Space, id: CallId, call: Call) {
    let Call::Zero { handle, offset, length, mode } = call else { return };
    let Some((inode, _)) = data.files.handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    if cx.config.read_only {
        return cx.sink.fail(id, NamespaceError::ReadOnly);
    }
    if offset.saturating_add(length) > FILE_BYTES_MAX {
        return cx.sink.fail(id, NamespaceError::TooLarge);
    }
    let repeated = cx.recovery.take_zeroing(&cx.sink, id);
    let is_through = !data.files.buffers(inode);
    if repeated.is_none() && !write::take_space(&cx.leases, data, space, id, call) {
        return;
    }
    if let Some(error) = repeated.and_then(|_| cx.recovery.take_zeroing_error(inode)) {
        return cx.sink.report_loss(id, error);
    }
    let file = data.files.touch(inode).expect("a handle keeps its file");
    file.run.on_other_change();
    let commits = is_through || file.turn.commits(false, cx.config.writes_before_turn);
    // If the previous worker has zeroed the range, only the count, the size or the time is left.
    let whole = Zeroing { id, offset, length, mode, needs_end: is_through && length > 0, asked_at: None };
    let zeroing = match repeated {
        Some(None) => {
            free_next(file, whole);
            return file.await_writes(id, !commits, Then::Reply(Reply::Done));
        }
        Some(_) => Zeroing { offset: offset + length, length: 0, needs_end: false, ..whole },
        None => whole,
    };
    if is_through {
        file.fresh.require(file.data.next_number());
    }
    file.queue.push(Change::Zero(zeroing));
}

/// The call is first in its queue. A large range is surveyed first.
pub(super) fn begin(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId, zeroing: Zeroing) {
    if !cx.sink.calls.is_pending(zeroing.id) {
        // An interrupted call must not zero what is written next.
        data.files.touch(inode);
        return;
    }
    let Some(file) = data.files.get_mut(inode) else { return };
    if let Some(bound) = missing_reservation(file, zeroing) {
        file.queue.push_front(Change::Zero(Zeroing { asked_at: Some(file.length()), ..zeroing }));
        let mutation = file.begin_reserve(bound, 0);
        return cx.mutate(mutation, Purpose::File(inode, FilePurpose::Reserve));
    }
    let end = (zeroing.offset + zeroing.length).min(file.stored_end());
    let generation = file.base().generation;
    if end.saturating_sub(zeroing.offset) <= UNSURVEYED_BYTES_MAX {
        return run(cx, data, inode, zeroing, None);
    }
    let first = zeroing.offset / CHUNK_BYTES;
    let last = (end - 1) / CHUNK_BYTES;
    let (survey, questions) = Survey::new(zeroing, generation, first, last, cx.session.volume().groups);
    file.queue.begin_survey(survey);
    for question in questions {
        chunks::ask_allocated(cx, data, inode, generation, question, StoragePurpose::Survey(inode, question));
    }
}

/// The size reservation to ask for, so that no other host extends the file while the range is zeroed.
///
/// The leader grants less near the volume's limit, and nothing if another host has meanwhile written past the bound. Only
/// in the second case is it asked again.
fn missing_reservation(file: &File, zeroing: Zeroing) -> Option<u64> {
    let size = file.length();
    let end = zeroing.offset + zeroing.length;
    if !zeroing.needs_end || zeroing.asked_at == Some(size) {
        return None;
    }
    match zeroing.mode {
        // An append between the zeroing and the size commit would stay in the middle of the range.
        ZeroMode::Extend => (end > file.limit()).then_some(end),
        // A write across the end would lose only its part below the size.
        ZeroMode::KeepSize | ZeroMode::Clear => {
            let crosses_end = zeroing.offset < size && size < end;
            (crosses_end && file.limit() <= size).then_some(end.min(size + CHUNK_BYTES))
        }
    }
}

pub(in crate::ops) fn on_allocated(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    inode: InodeId,
    question: Question,
    answer: Result<Allocated, ClientError>,
) {
    let Some(file) = data.files.touch(inode) else { return };
    let Some(survey) = file.queue.survey() else { return };
    let generation = survey.generation();
    if let Some(next) = survey.on_answer(question, answer) {
        return chunks::ask_allocated(cx, data, inode, generation, next, StoragePurpose::Survey(inode, next));
    }
    match file.queue.finish_survey().map(|survey| survey.finish()) {
        // An interrupted call must not zero what its caller writes next.
        Some((zeroing, _)) if !cx.sink.calls.is_pending(zeroing.id) => {}
        Some((zeroing, Err(error))) => cx.sink.fail(zeroing.id, error),
        Some((zeroing, Ok(held))) if generation == file.base().generation => run(cx, data, inode, zeroing, Some(held)),
        Some((zeroing, Ok(_))) => begin(cx, data, inode, zeroing),
        None => {}
    }
}

/// `held`: the chunks that hold data, if the range was surveyed.
fn run(cx: &mut Requester<'_>, data: &mut FileData, inode: InodeId, zeroing: Zeroing, held: Option<BTreeSet<u64>>) {
    let Zeroing { id, offset, length, mode, .. } = zeroing;
    let stamp = cx.stamp();
    let is_through = !data.files.buffers(inode);
    let Some(file) = data.files.touch(inode) else { return };
    // Other hosts drop their pages of the range when they learn of the commit.
    let commits = is_through || file.turn.commits(false, cx.config.writes_before_turn);
    let end = if mode == ZeroMode::Extend { offset + length } else { (offset + length).min(file.length()) };
    let size = (end > file.length()).then_some(end);
    let is_empty = offset >= end;
    let commits_size = is_through && mode == ZeroMode::Extend;
    if commits_size && is_empty && blocks::is_overtaken(cx.sink, file, id) {
        return cx.sink.complete(id, Ok(Reply::Done));
    }
    let sets_attributes = !commits_size && (size.is_some() || is_empty);
    if commits_size {
        grow(file, end, stamp, cx.sink.now());
        if let Some(origin) = cx.sink.calls.origin(id) {
            file.blocks.on_extended(origin.request);
        }
    } else if sets_attributes {
        let set = SetAttributes { size, mtime: is_empty.then_some(SetTime::Now), ..SetAttributes::default() };
        file.queue.push_front(Change::Set { id, set, is_part: true });
    }
    if is_empty {
        if commits_size {
            file.await_writes(id, false, Then::Grown);
        }
        return;
    }
    if cx.sink.journal.is_on() {
        file.data.enable_journal();
    }
    let number = file.zero(offset, end, stamp, cx.sink.now());
    let stored = end.min(file.stored_end()).min(file.trim_from());
    let within = |start: u64, end: u64| pieces(start.max(offset), end.min(stored).saturating_sub(start.max(offset)));
    let parts: Vec<_> = match held {
        Some(held) => held.iter().flat_map(|chunk| within(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES)).collect(),
        None => within(offset, stored).collect(),
    };
    if !parts.is_empty() {
        file.queue.begin(Op::Change { left: parts.len() });
    }
    if !sets_attributes {
        free_next(file, zeroing);
        file.await_writes(id, !commits, if commits_size { Then::Grown } else { Then::Reply(Reply::Done) });
    }
    data.buffer.recount(file);
    let base = file.base().clone();
    data.files.on_zeroed(inode, ByteRange::new(offset, end), commits.then_some(number));
    // A repetition could erase what other hosts have written since.
    cx.sink.cache_reply(id, u64::MAX, |_| CachedReply::Zeroed { size });
    for part in parts {
        let op = ChunkOp::Zero { chunk: cx.session.chunk(&base, part.index), offset: part.offset, length: part.length };
        let sequence = chunks::request(cx, data, inode, part.index, op, Vec::new(), StoragePurpose::Zero(inode));
        if let Some((sequence, file)) = sequence.zip(data.files.get(inode)) {
            let start = part.index.0 * CHUNK_BYTES + u64::from(part.offset);
            chunks::note_sent(cx, file, id, sequence, ByteRange::new(start, start + u64::from(part.length)));
        }
    }
}

/// Has the whole blocks of a punched hole freed, once storage has dropped them.
fn free_next(file: &mut File, Zeroing { offset, length, mode, .. }: Zeroing) {
    let freed = ByteRange::new(offset, whole_blocks(file.length()).min(offset + length)).inner();
    if mode == ZeroMode::KeepSize && !freed.is_empty() && file.block_view().has_free_holes() {
        file.queue.push_front(Change::Free(vec![freed]));
    }
}

pub(in crate::ops) fn on_zeroed(
    sink: &mut Sink,
    data: &mut FileData,
    losses: &mut MountLosses,
    inode: InodeId,
    result: Result<(), ClientError>,
) {
    if let Some(file) = data.files.touch(inode) {
        file.queue.finish_part();
        if result.is_err() && file.queue.is_about_to_free() {
            file.queue.pop();
        }
    }
    if let Err(error) = result {
        sync::lose(sink, data, losses, inode, 0, error);
    }
}

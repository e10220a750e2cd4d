//! The end of a step: follows up on the ready calls, the touched files and the leases until nothing more is due.

use super::dispatch::{self, drain};
use super::mount::Mount;
use super::purpose::Purpose;
use super::{
    async_ops, close, growth, guards, lease, lock, mappings, open, pause, prefetch, recover, remove, request, resume,
    session, size, stage, write,
};
use crate::call::Reply;
use crate::file::{RECORD_AFTER, Sync, Then};
use crate::sink::{Timer, WaitFor};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::Query;

pub(crate) fn run(cx: &mut Mount) {
    loop {
        // A resume may end by starting a recovery.
        resume::advance(cx);
        recover::advance(cx);
        drain(cx);
        admit_writers(cx);
        while let Some(inode) = cx.files.next_touched() {
            if mappings::advance(cx, inode) {
                lease::give_up(cx, inode);
            }
            advance_file(cx, inode);
            guards::advance(cx, inode);
        }
        if let Some(inode) = cx.buffer.next_turn() {
            cx.files.touch(inode);
            continue;
        }
        admit_writers(cx);
        cx.space.reclaim.advance(&mut cx.files, cx.sink.now());
        settle_locks(cx);
        lease::settle(cx);
        drain(cx);
        async_ops::send_batch(cx);
        size::send_batch(cx);
        prefetch::advance(cx);
        query_space(cx);
        session::settle(cx);
        if !cx.files.has_touched() {
            break;
        }
    }
    pause::settle(cx);
    growth::watch(cx);
    cx.files.journal(&mut cx.sink.journal, &cx.leases);
    cx.locks.journal(&mut cx.sink.journal);
    cx.guards.journal(&mut cx.sink.journal);
}

/// Starts the calls that wait for the buffer, in order, as far as they fit.
fn admit_writers(cx: &mut Mount) {
    while cx.buffer.next_waiting().is_some_and(|call| write::fits(cx, call)) {
        let mut rest = cx.buffer.take_queue();
        rest.pop_front().into_iter().for_each(|(id, call)| dispatch::restart(cx, id, call));
        cx.buffer.put_back(rest);
    }
    cx.buffer.note_relief();
}

fn advance_file(cx: &mut Mount, inode: InodeId) {
    let now = cx.now();
    let Some(file) = cx.files.get_mut(inode) else { return close::finish_closers(cx, inode) };
    if file.is_gone() && !file.data.dirty().is_empty() {
        file.drop_dirty(ByteRange::new(0, u64::MAX));
        cx.buffer.recount(file);
    }
    cx.buffer.recount_retained(file);
    if file.is_unrecorded()
        && !file.is_recalled()
        && now >= file.open.opened_at() + RECORD_AFTER
        && !guards::record_with_open(cx, inode)
    {
        open::record(cx, inode);
    }
    stage::hurry_for(cx, inode);
    let policy = size::policy(cx, inode);
    write::flush_due(cx, inode, &policy);
    size::advance(cx, inode, &policy);
    let done = cx.files.get_mut(inode).map(|file| file.take_finished_syncs(policy.rights.has(Rights::DEFER_SIZE)));
    done.into_iter().flatten().for_each(|sync| finish_sync(cx, sync));
    close::finish_closers(cx, inode);
    if cx.files.get(inode).is_some_and(|file| !file.is_blocked() && !file.open.is_closing()) {
        cx.sink.calls.wake(&WaitFor::File(inode));
    }
    // A woken call may keep the file in use.
    drain(cx);
    close::retire(cx, inode);
    if let Some(file) = cx.files.get_mut(inode)
        && let Some(at) = policy.next_deadline(file)
        && file.set_timer(at)
    {
        cx.sink.timer_at(at, Timer::File(inode));
    }
}

fn finish_sync(cx: &mut Mount, Sync { id, then, .. }: Sync) {
    match then {
        Then::Reply(reply) => cx.sink.complete(id, Ok(reply)),
        Then::Grown => cx.sink.complete(id, Ok(Reply::Done)),
        Then::SyncAll => cx.buffer.on_file_synced(&mut cx.sink, id, None),
        Then::SnapshotFlush => cx.flush.on_synced(),
        Then::Rename(call) if cx.sink.calls.is_pending(id) => remove::remove(cx, id, *call),
        Then::Link(call) if cx.sink.calls.is_pending(id) => dispatch::link(cx, id, *call),
        Then::Rename(_) | Then::Link(_) => {}
        Then::Restart(call) => cx.sink.calls.restart(id, *call),
    }
}

fn settle_locks(cx: &mut Mount) {
    if cx.session.is_attached() && !cx.is_recovering() {
        lock::settle(cx);
        // Calls that wait for a lock go before those that were parked.
        for (id, call) in cx.sink.calls.unpark(&WaitFor::LockDecider) {
            cx.locks.wake_waiters(&mut cx.sink, &mut cx.leases);
            dispatch::restart(cx, id, call);
        }
        cx.locks.wake_waiters(&mut cx.sink, &mut cx.leases);
    }
}

fn query_space(cx: &mut Mount) {
    let may_write = cx.session.is_live() && !cx.config.read_only && !cx.is_recovering();
    if may_write && cx.space.begin_query(&cx.files, cx.buffer.bytes(), cx.leases.cache_epoch(), cx.sink.now()) {
        request::query(cx, Query::StatVolume, Purpose::Space);
    }
}

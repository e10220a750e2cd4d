//! The end of a step: follows up on the ready calls, the touched files and the leases until nothing more is due.

use super::caching::{growth, prefetch, revalidate};
use super::dispatch::{self, drain};
use super::leases::{beside_readers, direct_io, file_turns, guards, lease, lock, mappings, page_guards};
use super::names::{async_ops, open, remove};
use super::ordering::{barriers, order, stage};
use super::recovery::{recover, resume};
use super::sessions::{pause, session, throttle};
use super::state::context::FileData;
use super::state::mount::Mount;
use super::state::purpose::Purpose;
use super::state::requester::Requester;
use super::writing::{close, copy, declare, size, write, write_backs};
use crate::call::Reply;
use crate::file::{File, RECORD_AFTER, Space, Sync, Then};
use crate::namespace::Staging;
use crate::sink::{Timer, WaitFor};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Query;

/// Each step below may cause work for the later ones. Rounds follow until one leaves no file touched.
pub(crate) fn run(mount: &mut Mount) {
    loop {
        // No call begins during a recovery, and its end wakes them all.
        advance_recovery(mount);
        throttle::make_exceptions(mount);
        // Calls come before files, so that the flushes and commits of this round cover their writes.
        drain(mount);
        admit_writers(mount);
        while let Some(inode) = mount.data.files.next_touched() {
            follow_file(mount, inode);
        }
        // Files that wait for the limit on flushes go on one at a time, before anything counts on them.
        if let Some(inode) = mount.data.buffer.next_to_flush() {
            mount.data.files.touch(inode);
            continue;
        }
        // The files may have dropped buffered bytes, which frees memory.
        admit_writers(mount);
        // Whether a refused file may retry depends on the releases that the other files have just begun.
        let holds_up_log =
            |inode| mount.cx.barriers.latch_of(inode).is_some() || mount.cx.closes.position_of(inode).is_some();
        mount.writes.space.reclaim.advance(&mut mount.data.files, mount.cx.now(), holds_up_log);
        // A lease looks drained unless the hand-over of its locks has begun.
        settle_locks(mount);
        order::settle(&mut mount.cx.requester(), &mut mount.data, &mount.writes.pause);
        barriers::settle(&mut mount.cx, &mut mount.data, &mount.writes, &mut mount.sharing);
        lease::settle(&mut mount.cx, &mut mount.data.files, &mount.sharing);
        // That has restarted the reads of released files, and woken the calls that waited for leases. It may also have
        // begun a recall that waits for the kernel.
        throttle::make_exceptions(mount);
        drain(mount);
        send_background(mount);
        if !mount.data.files.has_touched() && !mount.cx.sink.calls.has_ready() {
            break;
        }
    }
    finish(mount);
}

fn advance_recovery(mount: &mut Mount) {
    let Mount { cx, data, writes, sharing, .. } = mount;
    // A resume may end by starting a recovery.
    resume::advance(cx, data, &mut writes.staging, &mut writes.losses, &mut sharing.locks);
    recover::advance(cx, data, &writes.staging, sharing);
    close::finish_late_releases(cx, &mut data.files, writes);
}

/// Sends the requests that depend on all that the calls and files of a round have done.
fn send_background(mount: &mut Mount) {
    let Mount { cx, data, writes, sharing, walk, .. } = mount;
    // The last calls of the round may have sealed closes, or issued barriers.
    order::settle(&mut cx.requester(), data, &writes.pause);
    barriers::settle(cx, data, writes, sharing);
    // A batch takes every change of the round, and lingers unless a call is still pending.
    async_ops::send_batch(&mut cx.requester(), data, writes);
    size::send_batch(&mut cx.requester(), data, writes);
    // No call waits for these listings, so they go behind the batches.
    prefetch::advance(&mut cx.requester(), walk);
    // The query counts on the files to show all that was charged.
    query_space(&mut cx.requester(), data, &mut writes.space);
    // The volume lease and the session end only if nothing above has left work.
    lease::settle_volume(cx, data, sharing);
    session::settle(cx, data, sharing);
}

/// The steps that need a mount at rest. None of them touches a file or wakes a call.
fn finish(mount: &mut Mount) {
    throttle::report(mount);
    let Mount { cx, data, writes, sharing, growth, .. } = mount;
    // One declaration serves all overwrites of the step.
    declare::add(&mut cx.requester(), data);
    // A snapshot counts on the report that everything is committed.
    pause::settle(&mut cx.requester(), &data.files, &mut data.buffer.snapshot_flush, &mut writes.pause);
    // Only now is it known which files stay in use.
    growth::watch(&mut cx.requester(), &data.files, growth);
    super::sessions::feed::send(&mut cx.requester(), &mut sharing.feed);
    revalidate::ask(cx);
    // One record for each change of the whole step. The shell writes them before any other effect.
    data.files.journal(&mut cx.sink.journal, &cx.leases);
    sharing.locks.journal(&mut cx.sink.journal);
    sharing.guards.journal(&mut cx.sink.journal);
}

/// Starts the calls that wait for the buffer, in order, as far as they fit.
fn admit_writers(mount: &mut Mount) {
    while next_writer_fits(mount) {
        let mut rest = mount.data.buffer.take_queue();
        if let Some((id, call)) = rest.pop_front() {
            dispatch::restart(mount, id.into(), call);
        }
        mount.data.buffer.put_back(rest);
    }
    mount.data.buffer.note_relief();
}

fn next_writer_fits(mount: &Mount) -> bool {
    let Mount { cx, data, writes, .. } = mount;
    data.buffer.next_waiting().is_some_and(|call| write::fits(&cx.leases, data, &writes.space, call))
}

fn follow_file(mount: &mut Mount, inode: InodeId) {
    let Mount { cx, data, sharing, .. } = mount;
    // A recall that has waited for mapped pages begins first, so that the file is flushed for it at once.
    if mappings::advance(&cx.requester(), &data.files, sharing, inode) {
        lease::give_up(cx, data, inode);
    }
    page_guards::advance(cx.now(), &mut data.files, sharing, inode);
    file_turns::follow(cx, data, &mut sharing.mappings, inode);
    beside_readers::end_if_over(cx, data, &mut sharing.mappings, inode);
    beside_readers::ask_policy(&mut cx.requester(), &mut data.files, inode);
    advance_file(mount, inode);
    let Mount { cx, data, sharing, .. } = mount;
    write_backs::advance(&mut cx.requester(), &mut data.files, &mut sharing.mappings, inode);
    direct_io::advance(&mut cx.requester(), &mut data.files, &mut sharing.guards, inode);
    // A close that was just sent ends the guard, which then needs no request of its own.
    guards::advance(&mut cx.requester(), &mut data.files, &mut sharing.guards, inode);
}

/// Takes a file as far as it can go: flushes, then its size, then the calls that wait for those, and last its close.
fn advance_file(mount: &mut Mount, inode: InodeId) {
    let Mount { cx, data, writes, sharing, .. } = mount;
    let now = cx.now();
    let Some(file) = data.files.get_mut(inode) else {
        order::forget(cx, inode);
        return close::finish_closers(&mut cx.requester(), &mut data.files, writes, inode);
    };
    if file.is_gone() && !file.data.dirty().is_empty() {
        file.drop_dirty(ByteRange::new(0, u64::MAX));
    }
    // An answer may have confirmed writes that the journal has kept.
    data.buffer.recount(file);
    data.buffer.recount_retained(file);
    file.follow(cx.leases.cover(inode));
    write::answer_granted(&mut cx.requester(), file);
    order::follow_file(&mut cx.requester(), file);
    barriers::follow_file(cx, &writes.staging, file);
    if file.is_unrecorded()
        && !file.mode().is_leaving()
        && now >= file.open.opened_at() + RECORD_AFTER
        && !guards::record_with_open(&mut cx.requester(), &mut data.files, &mut sharing.guards, inode)
    {
        open::record(&mut cx.requester(), &mut data.files, inode);
    }
    stage::hurry_for(&cx.config, &mut cx.log, data, &writes.space, inode);
    let policy = size::policy(&cx.requester(), data, &writes.space, &writes.pause, inode);
    write::flush_due(&mut cx.requester(), data, &writes.space, &writes.pause, inode, &policy);
    size::advance(&mut cx.requester(), data, writes, inode, &policy);
    let done = data.files.get_mut(inode).map(|file| file.take_finished_syncs(policy.defers_size));
    for sync in done.unwrap_or_default() {
        finish_sync(&mut cx.requester(), data, &mut writes.space, &mut writes.staging, inode, sync);
    }
    close::finish_closers(&mut cx.requester(), &mut data.files, writes, inode);
    if data.files.get(inode).is_some_and(|file| !file.is_blocked() && !file.open.is_closing()) {
        cx.sink.calls.wake(&WaitFor::File(inode));
    }
    // A woken call may keep the file in use.
    drain(mount);
    let Mount { cx, data, .. } = mount;
    close::retire(cx, data, inode);
    if data.files.get(inode).is_none() {
        order::forget(cx, inode);
    }
    // One of these steps may have ended the work that the next mode waits for.
    let may_switch = |file: &File| !file.mode().is_steady() && file.next_mode(cx.leases.cover(inode)) != file.mode();
    if data.files.get(inode).is_some_and(may_switch) {
        data.files.touch(inode);
    }
    if let Some(file) = data.files.get_mut(inode)
        && let Some(at) = policy.next_deadline(file)
        && file.set_timer(at)
    {
        cx.sink.timer_at(at, Timer::File(inode));
    }
}

fn finish_sync(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    staging: &mut Staging,
    inode: InodeId,
    Sync { caller, then, .. }: Sync,
) {
    let waiting = caller.call().filter(|id| cx.sink.calls.is_pending(*id));
    match (then, waiting) {
        (Then::Reply(reply), _) => cx.sink.complete(caller, Ok(reply)),
        (Then::Grown, _) => cx.sink.complete(caller, Ok(Reply::Done)),
        (Then::SyncAll, _) => caller.call().into_iter().for_each(|id| data.buffer.on_file_synced(cx.sink, id, None)),
        (Then::SnapshotFlush, _) => data.buffer.snapshot_flush.on_synced(),
        (Then::Barrier, _) => {
            cx.barriers.end_sync(inode, true);
            // Later barriers may need another sync.
            data.files.touch(inode);
        }
        (Then::Closed, _) => cx.closes.forget(inode, cx.sink.now()),
        (Then::Rename(call), Some(id)) => remove::remove(cx, data, space, staging, id, *call),
        (Then::Link(call), Some(id)) => dispatch::link(cx, data, space, staging, id, *call),
        (Then::Rename(_) | Then::Link(_), None) => {}
        (Then::Copy(copying), _) => copy::enqueue(cx.sink, &mut data.files, copying),
        (Then::Restart(call), _) => cx.sink.calls.restart(caller, *call),
    }
}

fn settle_locks(mount: &mut Mount) {
    if mount.cx.session.is_attached() && !mount.cx.is_recovering() {
        lock::settle(&mut mount.cx, &mut mount.data, &mut mount.sharing);
        // Calls that wait for a lock go before those that were parked.
        for (id, call) in mount.cx.sink.calls.unpark(&WaitFor::LockDecider) {
            mount.sharing.locks.wake_waiters(&mut mount.cx.sink, &mut mount.cx.leases);
            dispatch::restart(mount, id, call);
        }
        mount.sharing.locks.wake_waiters(&mut mount.cx.sink, &mut mount.cx.leases);
    }
}

fn query_space(cx: &mut Requester<'_>, data: &FileData, space: &mut Space) {
    let may_write = cx.session.is_live() && !cx.config.read_only && !cx.is_recovering();
    if may_write && space.begin_query(&data.files, data.buffer.bytes(), cx.leases.cache_epoch(), cx.sink.now()) {
        cx.query(Query::StatVolume, Purpose::Space);
    }
}

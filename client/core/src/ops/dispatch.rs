//! Starts each call in the module for its kind, and drains the ready queue.

use super::caching::revalidate;
use super::leases::{acquire, file_turns, guards, hand_overs, lock, mappings, page_guards, turns};
use super::names::{async_ops, lookup, open, remove};
use super::ordering::{barriers, order, stage, sync};
use super::reading::{atime, read, small_files};
use super::sessions::{feed, repeat, session, throttle};
use super::state::context::FileData;
use super::state::mount::Mount;
use super::state::purpose::{Purpose, Tagged};
use super::state::requester::Requester;
use super::writing::{blocks, close, copy, full_pool, setattr, write, zero};
use crate::call::{Call, CallId, Caller, Reply};
use crate::config::Config;
use crate::error::ClientError;
use crate::file::{Space, Then};
use crate::lease::Phase;
use crate::lock::Locks;
use crate::namespace::Staging;
use crate::rpc::MetadataRpc;
use crate::sink::{Sink, Timer, WaitFor};
use holdfast_types::check;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::snapshot::PAUSE_TIMEOUT;

pub(crate) fn accept(mount: &mut Mount, id: CallId, request: u64, call: Call) {
    mount.cx.sink.calls.begin(id, request, &call);
    if let Some(reports) = &mut mount.sharing.feed.reports {
        feed::on_call(&mut mount.cx.requester(), &mount.data.files, reports, id, &call);
    }
    if let Call::SetLock { inode, lock, .. } = &call
        && lock.kind.is_none()
        && mount.cx.leases.session_left(mount.cx.now()).is_zero()
    {
        mount.sharing.locks.on_late_unlock(&mount.cx.sink.calls, id, *inode, lock);
    }
    // Another owner may hold a lock for as long as it likes, and an unmount has a limit of its own.
    let may_take_long = matches!(call, Call::SetLock { wait: true, .. } | Call::Unmount);
    start(mount, id, call);
    drain(mount);
    if let Some(soft) = mount.cx.config.soft.filter(|_| mount.cx.sink.calls.is_pending(id) && !may_take_long) {
        mount.cx.sink.timer_in(soft, Timer::Call(id));
    }
}

/// Fails a call and ends its waits at the service. Its numbered requests go on.
pub(crate) fn give_up(
    sink: &mut Sink,
    metadata: &mut MetadataRpc<Tagged>,
    locks: &mut Locks,
    id: CallId,
    error: ClientError,
) {
    for query in locks.cancel(id.into()).into_iter().chain(sink.calls.open_wait(id).map(|wait| wait.request)) {
        metadata.cancel(sink, query);
    }
    sink.fail(id, error);
}

pub(crate) fn on_timeout(
    config: &Config,
    sink: &mut Sink,
    metadata: &mut MetadataRpc<Tagged>,
    locks: &mut Locks,
    id: CallId,
) {
    if sink.calls.take_was_held(id) {
        return sink.timer_in(PAUSE_TIMEOUT, Timer::Call(id));
    }
    // A call that waits for another host's close does not wait for the cluster.
    match config.soft.filter(|_| sink.calls.open_wait(id).is_some() && !metadata.is_unreachable()) {
        Some(soft) => sink.timer_in(soft, Timer::Call(id)),
        None => give_up(sink, metadata, locks, id, ClientError::TimedOut),
    }
}

/// Starts the ready calls. The calls that one of them wakes go before the next.
pub(crate) fn drain(mount: &mut Mount) {
    for (caller, call) in mount.cx.sink.calls.take_ready() {
        restart(mount, caller, call);
    }
}

pub(super) fn restart(mount: &mut Mount, caller: Caller, call: Call) {
    let Mount { cx, data, sharing, .. } = mount;
    // An unlock counts even if its caller has given up.
    if matches!(call, Call::SetLock { lock, .. } if lock.kind.is_none()) {
        lock::start(cx, &data.files, &mut sharing.locks, caller, call, None);
    } else if let Caller::Call(id) = caller {
        start(mount, id, call);
    }
    drain(mount);
}

pub(super) fn start(mount: &mut Mount, id: CallId, call: Call) {
    let Mount { cx, data, writes, sharing, .. } = mount;
    if !cx.sink.calls.is_pending(id) {
        return;
    }
    // A recovery needs the cluster, and `sync` and `umount` must not wait for that in vain.
    let is_clean = || match &cx.resume {
        Some(attempt) => attempt.held().claim.buffered.is_empty(),
        None => cx.recovery.is_active() && cx.recovery.is_clean(),
    };
    match cx.session.phase() {
        _ if matches!(call, Call::SyncAll) && is_clean() => {}
        Phase::Over { reason, is_unmounted } => {
            return match call {
                // It was to flush what the session has lost.
                Call::Unmount if !is_unmounted && cx.sink.calls.is_replayed(id) => {
                    cx.sink.fail(id, ClientError::SessionOver { reason: reason.clone() })
                }
                Call::Release { .. } | Call::Unmount => cx.sink.complete(id, Ok(Reply::Done)),
                // Nothing could interrupt a call that blocks in `close`.
                _ if cx.config.block_when_over && !matches!(call, Call::Flush { .. } | Call::SetLock { .. }) => {}
                _ => cx.sink.fail(id, ClientError::SessionOver { reason: reason.clone() }),
            };
        }
        _ if !cx.session.is_attached() || check!("calls wait for a recovery or a replay", cx.is_recovering()) => {
            return cx.sink.calls.park(WaitFor::Session, id, call);
        }
        // Another host's pause may be waiting for the file.
        _ if writes.pause.is_draining() && file_turns::holds_up_hand_over(&data.files, &sharing.mappings, &call) => {}
        _ if writes.pause.holds_calls() && call.is_change() => return cx.sink.calls.hold(WaitFor::Unpause, id, call),
        _ if blocks::needs_map(&cx.metadata.cluster, &data.files, &call) => {
            return cx.sink.calls.park(WaitFor::Map, id, call);
        }
        _ => {}
    }
    if !repeat::answer(cx, data, &mut writes.space, &mut writes.losses, id, &call)
        && let Some(call) = full_pool::admit(&mut cx.sink, data, id, call)
        && let Some(call) = revalidate::admit(cx, &mut data.files, id, call)
        && let Some(call) = throttle::admit(mount, id, call)
        && let Some(call) = barriers::admit(&mut mount.cx, &mount.data.files, &mount.writes.space, id, call)
        && let Some(call) = stage::admit(&mut mount.cx, &mount.data.files, &mount.writes.staging, id, call)
        && let Some(call) = turns::admit(&mut mount.cx, &mut mount.data, id, call)
        && let Some(call) =
            file_turns::admit(&mut mount.cx.requester(), &mut mount.data.files, &mut mount.sharing, id, call)
        && let Some(call) = acquire::admit(&mut mount.cx.requester(), &mount.data.files, &mut mount.walk, id, call)
        && let Some(call) = order::admit(&mut mount.cx.requester(), &mut mount.data.files, id, call)
    {
        route(mount, id, call);
    }
}

pub(super) fn link(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    staging: &mut Staging,
    id: CallId,
    call: Call,
) {
    let Some(Call::Link { inode, parent, name }) = cx.lock_names(id, call) else { return };
    let mutation = Mutation::Link { inode, parent, name };
    match async_ops::try_answer(cx, data, staging, id, &mutation) {
        Some(outcome) => lookup::reply(cx, data, space, id, Ok(outcome)),
        None => cx.mutate(mutation, Purpose::Reply(id)),
    }
}

fn route(mount: &mut Mount, id: CallId, call: Call) {
    let Mount { cx, data, writes, sharing, walk, .. } = mount;
    match call {
        Call::Mount => session::confirm_mount(cx, id),
        Call::Unmount => {
            cx.session.unmount();
            cx.leases.deactivate();
            data.files.follow_all(&cx.leases);
        }
        Call::Lookup { .. }
        | Call::GetAttributes { .. }
        | Call::ReadLink { .. }
        | Call::ReadDirectory { .. }
        | Call::GetXattr { .. }
        | Call::ListXattrs { .. }
        | Call::StatVolume => lookup::start(&mut cx.requester(), data, &mut writes.space, walk, id, call),
        Call::Peek(peek) => {
            if let Some(ordinary) = feed::peek(&mut cx.requester(), &data.files, id, peek) {
                start(mount, id, ordinary);
            }
        }
        Call::Create { .. } | Call::CreateUnnamed { .. } => {
            open::create(&mut cx.requester(), data, &mut writes.space, &mut writes.staging, id, call)
        }
        Call::Link { inode, .. }
            if data.files.get(inode).is_some_and(|file| file.base().links == 0 && file.has_unsafe_data())
                || cx.closes.position_of(inode).is_some() =>
        {
            // No `close` has waited for the content.
            let file = data.files.touch(inode).expect("just seen");
            file.await_writes(id, true, Then::Link(Box::new(call)));
        }
        Call::Link { .. } => link(&mut cx.requester(), data, &mut writes.space, &mut writes.staging, id, call),
        Call::Unlink { .. } | Call::RemoveDirectory { .. } => {
            remove::remove(&mut cx.requester(), data, &mut writes.space, &mut writes.staging, id, call)
        }
        Call::Rename { .. } => remove::rename(&mut cx.requester(), data, writes, id, call),
        Call::SetAttributes { inode, set } => setattr::start(&mut cx.requester(), data, writes, id, inode, set),
        Call::SetAcl { .. } | Call::SetXattr { .. } | Call::RemoveXattr { .. } => {
            setattr::change_xattr(&mut cx.requester(), data, &mut writes.staging, id, call)
        }
        Call::Open { inode, mode } => open::open(&mut cx.requester(), &mut data.files, id, inode, mode),
        Call::Execute { handle } => {
            guards::execute(&mut cx.requester(), &mut data.files, &mut sharing.guards, id, handle)
        }
        Call::MappedStore { inode, offset, length, processes } => {
            mappings::on_stored(&mut cx.requester(), &mut data.files, sharing, inode, offset, length, processes);
            let pages = ByteRange::new(offset, offset.saturating_add(length.into()));
            page_guards::on_stored(&mut cx.requester(), &data.files, sharing, inode, pages);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::MappingsWrittenBack { inode } => {
            mappings::on_written_back(&mut data.files, &mut sharing.mappings, inode);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::HandedOver { inode, number, has_waiters } => {
            if hand_overs::on_handed_over(cx.now(), &mut data.files, &mut sharing.mappings, inode, number, has_waiters)
            {
                page_guards::on_handed_over(cx.now(), sharing, inode);
            }
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::ForeignEnd { handle } => file_turns::tell_foreign_end(&mut cx.sink, &mut data.files, id, handle),
        Call::AwaitPages { handle, pages } => {
            page_guards::await_pages(&mut cx.requester(), &mut data.files, &mut sharing.stores, id, handle, pages)
        }
        Call::Flush { handle } => {
            page_guards::on_close(&mut data.files, sharing, handle);
            close::flush(&mut cx.requester(), &mut data.files, writes, id, handle);
        }
        Call::Release { handle } => {
            page_guards::on_close(&mut data.files, sharing, handle);
            close::release(cx, &mut data.files, writes, id, handle);
        }
        Call::Read { handle, offset: 0, .. } => {
            read::start(&mut cx.requester(), data, id, call);
            let has_waited = cx.sink.calls.is_pending(id);
            small_files::on_read(&mut cx.requester(), data, &mut mount.small_files, handle, has_waited);
        }
        Call::Read { .. } | Call::Seek { .. } => read::start(&mut cx.requester(), data, id, call),
        Call::MarkRead { handle } => {
            atime::on_read(&mut cx.requester(), data, handle);
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::Write { .. } => write::start(&mut cx.requester(), data, &mut writes.space, &mut writes.losses, id, call),
        Call::SetWriteTime { inode, mtime } => {
            if let Some(file) = data.files.touch(inode) {
                file.set_write_time(mtime, cx.sink.now());
            }
            cx.sink.complete(id, Ok(Reply::Done));
        }
        Call::Zero { .. } => zero::start(cx, data, &mut writes.space, id, call),
        Call::Allocate { .. } => blocks::start(&mut cx.requester(), data, &mut writes.space, id, call),
        // Its caller then reads and writes, in pieces that the limits can pace.
        Call::Copy { .. } if mount.throttle.limits_data() => copy::decline(&mut cx.sink, id),
        Call::Copy { .. } => copy::start(&mut cx.requester(), data, &writes.losses, id, call),
        Call::Fsync { inode, .. } => {
            mappings::on_sync(&mut data.files, &mut sharing.mappings, inode);
            page_guards::finish(&mut data.files, sharing, inode);
            sync::start(&mut cx.requester(), data, &mut writes.losses, id, call);
        }
        Call::SyncAll => sync::start(&mut cx.requester(), data, &mut writes.losses, id, call),
        Call::SetLock { inode, lock, .. }
            if mappings::delay_lock(&mut cx.requester(), &mut data.files, sharing, inode, &lock)
                || page_guards::delay_lock(&mut cx.requester(), &mut data.files, sharing, inode, &lock) =>
        {
            cx.sink.calls.park(WaitFor::Guard(inode), id, call);
        }
        Call::SetLock { .. } | Call::TestLock { .. } => {
            lock::start(cx, &data.files, &mut sharing.locks, id.into(), call, None)
        }
    }
}

//! Lock calls. At the service, a call that waits alternates between `SetLock` and `AwaitLock`. The wait is a query, so
//! however long it takes, the reply cache need not keep the answers of later mutations.

use super::{acquire, lease, mappings};
use crate::call::{Call, CallId, Caller, Reply};
use crate::error::{ClientError, End};
use crate::file::{Files, Mappings};
use crate::lock::{Decider, LockCall, Locks, Next};
use crate::namespace::NameCache;
use crate::ops::caching::cache;
use crate::ops::names::open_wait;
use crate::ops::state::context::{Context, FileData, Sharing};
use crate::ops::state::purpose::{Purpose, SessionPurpose};
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InodeId, check};
use holdfast_wire::guard::Intent;
use holdfast_wire::lock::Lock;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{FileKind, Mutation, NamespaceError, Outcome, Query};

/// Starts `Call::SetLock` or `Call::TestLock`. `kind`: of the inode, if the service was asked for it.
pub(in crate::ops) fn start(
    cx: &mut Context,
    files: &Files,
    locks: &mut Locks,
    caller: Caller,
    call: Call,
    kind: Option<FileKind>,
) {
    let (Call::SetLock { inode, lock, .. } | Call::TestLock { inode, lock }) = call else { return };
    let set = if let Call::SetLock { wait, .. } = call { Some(LockCall { caller, inode, lock, wait }) } else { None };
    let is_known = kind.is_some() || exists(files, inode) || lock.is_token();
    match (locks.decider_of(inode, &lock, &cx.leases, cx.now()), set) {
        (_, Some(_)) if kind.is_some_and(|kind| kind != FileKind::File) => {
            cx.sink.fail(caller, NamespaceError::Invalid)
        }
        _ if locks.awaits_stand_in(inode, &lock)
            || check!("a lock call waits for an earlier unlock", locks.would_overtake_unlock(inode, &lock)) =>
        {
            cx.sink.calls.park(WaitFor::LockDecider, caller, call)
        }
        (None, _) => cx.sink.calls.park(WaitFor::LockDecider, caller, call),
        (Some(Decider::Service), Some(set)) => {
            if lock.kind.is_some() && !lock.is_token() {
                acquire::missed(&mut cx.requester(), inode);
            }
            if let Some(set) = locks.enqueue(set) {
                send(&mut cx.requester(), locks, set);
            }
        }
        (Some(Decider::Service), None) => ask(cx, caller, Query::TestLock { inode, lock }, Purpose::Reply),
        (Some(Decider::Local), Some(_)) if lock.start > lock.end || lock.end > i64::MAX as u64 => {
            cx.sink.fail(caller, NamespaceError::Invalid);
        }
        (Some(Decider::Local), Some(set)) if is_known || lock.kind.is_none() => {
            locks.grant(&mut cx.sink, &mut cx.leases, set)
        }
        (Some(Decider::Local), None) if is_known => {
            cx.sink.complete(caller, Ok(Reply::Conflict(locks.conflict(inode, &lock))))
        }
        (Some(Decider::Local), _) => {
            ask(cx, caller, Query::GetAttributes { inode }, |id| Purpose::LockTarget(id, Box::new(call)))
        }
    }
}

/// Sends the query of a call. The mount itself only unlocks, which needs none.
fn ask(cx: &mut Context, caller: Caller, query: Query, purpose: impl FnOnce(CallId) -> Purpose) {
    if let Caller::Call(id) = caller {
        cx.requester().query(query, purpose(id));
    }
}

/// Whether a file is known to exist. The kernel locks only open files, but other callers need not.
fn exists(files: &Files, inode: InodeId) -> bool {
    files.get(inode).is_some_and(|file| file.open.is_open() && !file.is_gone())
}

fn send(cx: &mut Requester<'_>, locks: &mut Locks, call: LockCall) {
    if call.lock.kind.is_none() && cx.has_unsafe_changes() {
        locks.on_unlock_delayed(&call);
    }
    let mutation = Mutation::SetLock { inode: call.inode, lock: call.lock };
    if locks.may_release(call.inode, &call.lock) {
        cx.mutate_behind_barrier(mutation, Purpose::Lock(call));
    } else {
        cx.mutate(mutation, Purpose::Lock(call));
    }
}

pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    locks: &mut Locks,
    call: LockCall,
    result: Result<Outcome, ClientError>,
) {
    follow_removal(cx.sink, cx.names, data, locks, call.inode, &result);
    if let Ok(Outcome::Locked { in_the_way: None, .. }) = result {
        locks.on_granted(&call, cx.now());
    }
    match locks.on_answer(&cx.sink.calls, call, result) {
        Next::Undo(unlock) => return send(cx, locks, unlock),
        Next::Wait => {
            let query = cx.query(Query::AwaitLock { inode: call.inode, lock: call.lock }, Purpose::AwaitLock(call));
            locks.wait_remotely(call, query);
        }
        // Another host uses the file as shared memory.
        Next::Reply(Err(ClientError::Namespace(NamespaceError::Busy))) if let Caller::Call(id) = call.caller => {
            open_wait::begin(cx, id, call.call(), call.inode, Intent::Lock);
        }
        Next::Reply(reply) => cx.sink.complete(call.caller, reply),
    }
    if let Some(next) = locks.next_request(&cx.sink.calls, call) {
        send(cx, locks, next);
    }
}

pub(in crate::ops) fn on_handed_over(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    locks: &mut Locks,
    inode: InodeId,
    lock: Lock,
    result: Result<Outcome, ClientError>,
) -> Result<(), End> {
    follow_removal(cx.sink, cx.names, data, locks, inode, &result);
    locks.on_handed_over(inode, lock, result)
}

/// The locks of a removed file are forgotten without their owners' knowledge, so no other owner may get one.
fn follow_removal(
    sink: &mut Sink,
    names: &mut NameCache,
    data: &mut FileData,
    locks: &mut Locks,
    inode: InodeId,
    result: &Result<Outcome, ClientError>,
) {
    if matches!(result, Err(ClientError::Namespace(NamespaceError::NotFound | NamespaceError::Stale))) {
        if check!("a local lock wait ends with its file") {
            for id in locks.take_local_waits(inode) {
                sink.fail(id, NamespaceError::Stale);
            }
        }
        if exists(&data.files, inode) {
            cache::on_gone(names, data, inode);
        }
    }
}

/// The locks that a mount needs back after its session has ended: those that their owners still count on, or did when
/// it may have ended. If it `has_changes` that the service lacks, also those under which it may have made them.
pub(in crate::ops) fn claim(cx: &Context, sharing: &mut Sharing, has_changes: bool) -> Vec<(InodeId, Lock)> {
    let mut unsent = Vec::new();
    for pending in cx.metadata.requests() {
        match pending.tag.purpose {
            // It has passed its barrier, and may have been applied.
            Purpose::Lock(call) if pending.sequence.is_some() => sharing.locks.apply_if_unlock(call.inode, &call.lock),
            Purpose::Lock(call) => unsent.push((call.inode, call.lock)),
            _ => {}
        }
    }
    for (_, call) in [WaitFor::Session, WaitFor::LockDecider].iter().flat_map(|list| cx.sink.calls.parked(list)) {
        if let Call::SetLock { inode, lock, .. } = call {
            unsent.push((*inode, *lock));
        }
    }
    let unlocking = sharing.locks.finish_unlocks(unsent);
    let late = sharing.locks.held_too_long(&cx.sink.calls);
    let released = unlocking.into_iter().chain(sharing.unlocks.locks());
    sharing.locks.claim(
        released
            .filter(|lock| check!("a resume claims the locks of buffered changes", has_changes && !late.contains(lock)))
            .chain(late.iter().copied()),
    )
}

/// An administrator is listing locks.
pub(in crate::ops) fn on_inspection(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing, number: u64) {
    // Each renewal repeats the request.
    if !cx.is_recovering() {
        for inode in sharing.locks.begin_inspection(number, &cx.leases) {
            release_lease(cx, data, &mut sharing.mappings, inode);
        }
    }
}

fn release_lease(cx: &mut Context, data: &mut FileData, mappings: &mut Mappings, inode: InodeId) {
    if !mappings::delay_recall(&mut cx.requester(), &data.files, mappings, inode) {
        lease::give_up(cx, data, inode);
    }
}

/// Follows the leases: hands locks over, and moves waiting calls to the side that decides.
pub(in crate::ops) fn settle(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing) {
    for (inode, lock) in sharing.locks.take_stand_ins() {
        start(cx, &data.files, &mut sharing.locks, Caller::Mount, Call::SetLock { inode, lock, wait: false }, None);
    }
    for (query, call) in sharing.locks.take_waits_from_service(&cx.leases, cx.sink.now()) {
        cx.metadata.cancel(&mut cx.sink, query);
        if exists(&data.files, call.inode) {
            sharing.locks.wait_locally(call)
        } else {
            start(cx, &data.files, &mut sharing.locks, call.caller, call.call(), None)
        }
    }
    for inode in sharing.locks.hidden_waits() {
        if cx.leases.get(inode).is_some() {
            release_lease(cx, data, &mut sharing.mappings, inode);
        }
    }
    sharing.locks.begin_hand_overs(&cx.leases, cx.session.is_draining(&cx.leases));
    while let Some((inode, lock)) = sharing.locks.hand_overs.next_request() {
        cx.requester().mutate(Mutation::SetLock { inode, lock }, Purpose::HandOver(inode, lock));
    }
    for call in sharing.locks.take_remote_waits(&cx.leases, cx.sink.now()) {
        start(cx, &data.files, &mut sharing.locks, call.caller, call.call(), None);
    }
    if let Some(number) = sharing.locks.finish_inspection(&cx.sink.calls) {
        cx.requester().session_request(Request::Query(Query::LocksRecorded { number }), SessionPurpose::LocksRecorded);
    }
}

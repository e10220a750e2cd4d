//! Takes guards ([`holdfast_wire::guard`]), and keeps the service's record of them in step.
//!
//! Invariants:
//! * A program starts only while no other host has its file open for writing: a lease says so, or the service does.
//! * The service has a guard on record before the mount gives up the lease that stood in for it. Under a read lease,
//!   the guard is recorded in place of the open, so a program that ends within a second costs no commit.

use crate::call::{Call, CallId, HandleId, Reply};
use crate::config::Config;
use crate::error::ClientError;
use crate::file::{Backlog, File, Files, Guards, Record};
use crate::ops::caching::cache;
use crate::ops::names::open_wait;
use crate::ops::state::context::Sharing;
use crate::ops::state::purpose::{ExecuteCall, Purpose};
use crate::ops::state::requester::Requester;
use crate::rpc::Cluster;
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InodeId, check};
use holdfast_wire::guard::{Guard, Intent};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};

/// Whether another host could use the volume, and the first map has arrived.
pub(super) fn are_available(config: &Config, cluster: &Cluster) -> bool {
    !config.client.exclusive && cluster.has_map()
}

/// Starts `Call::Execute`.
pub(in crate::ops) fn execute(
    cx: &mut Requester<'_>,
    files: &mut Files,
    guards: &mut Guards,
    id: CallId,
    handle: HandleId,
) {
    let Some((inode, _)) = files.handle(handle) else { return cx.sink.fail(id, ClientError::BadHandle) };
    if !cx.metadata.cluster.has_map() {
        return cx.sink.calls.park(WaitFor::Map, id, Call::Execute { handle });
    }
    if !are_available(cx.config, &cx.metadata.cluster) {
        return cx.sink.complete(id, Ok(Reply::Done));
    }
    if check!("a program waits for a changing guard", guards.is_changing(inode)) {
        return cx.sink.calls.park(WaitFor::Guard(inode), id, Call::Execute { handle });
    }
    if check!("shared memory cannot be run", guards.needed(inode) == Some(Guard::SharedMemory)) {
        // A process of this host has it open for writing, so the kernel would refuse too.
        return cx.sink.fail(id, NamespaceError::TextBusy);
    }
    if cx.leases.may(inode, Rights::OPEN, cx.now()) || has_no_writers(cx, inode) {
        start_program(cx.sink, files, guards, id, inode, handle);
    } else {
        send(cx, files, guards, inode, Some(Guard::Program), Some(ExecuteCall { id, handle }));
    }
}

/// Whether a read lease shows that no other host has the file open for writing.
fn has_no_writers(cx: &mut Requester<'_>, inode: InodeId) -> bool {
    cx.names.data_lease(inode).is_some() && cache::leased_attributes(cx, inode).is_some()
}

fn start_program(
    sink: &mut Sink,
    files: &mut Files,
    guards: &mut Guards,
    id: CallId,
    inode: InodeId,
    handle: HandleId,
) {
    guards.add_program(inode, handle);
    files.touch(inode);
    sink.complete(id, Ok(Reply::Done));
}

/// `caller`: the call that waits to run the file.
fn send(
    cx: &mut Requester<'_>,
    files: &mut Files,
    guards: &mut Guards,
    inode: InodeId,
    guard: Option<Guard>,
    caller: Option<ExecuteCall>,
) {
    guards.begin_change(inode);
    // A guard opens the file at the service. The last close must be sent, and must not overtake it.
    files.begin_open(inode);
    if let Some(file) = files.touch(inode).filter(|_| guard.is_some()) {
        file.open.note(Record::Maybe, false);
    }
    let is_running = guard == Some(Guard::Program) && caller.is_none();
    cx.mutate(Mutation::Guard { inode, guard: guard.clone(), is_running }, Purpose::Guard { inode, guard, caller });
}

/// Records the guard that a file needs, now. Returns whether a request about its guard is in flight.
pub(in crate::ops) fn record(cx: &mut Requester<'_>, files: &mut Files, guards: &mut Guards, inode: InodeId) -> bool {
    if !guards.is_changing(inode)
        && !guards.is_recorded(inode)
        && let Some(guard) = guards.needed(inode)
    {
        send(cx, files, guards, inode, Some(guard), None);
    }
    guards.is_changing(inode)
}

/// Records the guard of a file whose open under a read lease is to be recorded. Returns whether a request is in flight
/// that records both.
pub(in crate::ops) fn record_with_open(
    cx: &mut Requester<'_>,
    files: &mut Files,
    guards: &mut Guards,
    inode: InodeId,
) -> bool {
    !cx.leases.has(inode, Rights::OPEN) && record(cx, files, guards, inode)
}

pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    files: &mut Files,
    sharing: &mut Sharing,
    inode: InodeId,
    guard: Option<Guard>,
    caller: Option<ExecuteCall>,
    result: Result<Outcome, ClientError>,
) {
    files.end_open(inode);
    cx.sink.calls.wake(&WaitFor::Guard(inode));
    match (result, caller) {
        (Ok(Outcome::OpenElsewhere { .. }), _) => {
            if guard == Some(Guard::SharedMemory) {
                // The other host was first. The service refuses this host's locks.
                sharing.guards.set_shared_memory(inode, false);
                sharing.mappings.clear_stores(inode);
            }
            sharing.guards.set_pages(inode, &[]);
            sharing.guards.set_overwrites(inode, false);
            sharing.guards.on_refused(inode);
            if let Some(ExecuteCall { id, handle }) = caller {
                open_wait::begin(cx, id, Call::Execute { handle }, inode, Intent::Execute);
            }
        }
        (Ok(_), _) => {
            let is_recorded = guard.is_some() && !cx.leases.covers(inode, Rights::TRACK_OPENS);
            if let Some(file) = files.get_mut(inode).filter(|_| is_recorded) {
                file.open.note(Record::Yes, false);
            }
            if let Some(ExecuteCall { id, handle }) = caller.filter(|caller| cx.sink.calls.is_pending(caller.id)) {
                start_program(cx.sink, files, &mut sharing.guards, id, inode, handle);
            }
            sharing.guards.set_recorded(inode, guard);
        }
        (Err(error), Some(ExecuteCall { id, .. })) => {
            sharing.guards.on_refused(inode);
            cx.sink.fail(id, error);
        }
        // The file is gone, so no other host can write to it either.
        (Err(_), None) => sharing.guards.set_recorded(inode, guard),
    }
}

/// Follows a file's handles and leases. Call this after a close that is due has been sent.
pub(in crate::ops) fn advance(cx: &mut Requester<'_>, files: &mut Files, guards: &mut Guards, inode: InodeId) {
    if !guards.has(inode) || guards.is_changing(inode) || cx.is_recovering() {
        return;
    }
    let file = files.get(inode);
    let has_writers = file.is_some_and(|file| file.open.has_writers());
    guards.drop_closed(inode, |handle| files.handle(handle).is_some(), has_writers);
    if file.is_none_or(|file| file.open.record() == Record::No) {
        // The guard has ended with the open record, or there never was one.
        guards.set_recorded(inode, None);
    }
    guards.forget_unused(inode);
    if guards.is_recorded(inode) || !cx.session.is_attached() {
        return;
    }
    let guard = guards.needed(inode);
    let is_writing_through = |file: &File| file.mode().is_through() && file.backlog() <= Backlog::Changes;
    if guard.is_none() && check!("a guard outlasts the overwrites under it", file.is_some_and(is_writing_through)) {
        return;
    }
    let awaits_open_record = file.is_some_and(File::is_unrecorded) && !cx.leases.covers(inode, Rights::OPEN);
    let is_covered = cx.leases.has(inode, Rights::OPEN) || (awaits_open_record && has_no_writers(cx, inode));
    if guard.is_none() || !is_covered {
        send(cx, files, guards, inode, guard, None);
    }
}

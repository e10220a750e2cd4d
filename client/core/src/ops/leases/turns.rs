//! Takes turns with other hosts on a directory, or on the end of a file. See `docs/design/leases.md`.
//!
//! Invariants:
//! * Other hosts may overwrite and read a file below its committed size during this mount's turn. So the mount then
//!   only appends to it. Any other call on its data waits for the release.
//! * While a mount takes turns in a directory, its calls there wait for the next turn. As ordinary requests, they would
//!   cut another host's turn short.

use super::{acquire, lease};
use crate::call::{Call, CallId};
use crate::error::ClientError;
use crate::file::{File, Files, Space};
use crate::lease::{TURN_ENTRIES_MAX, TURN_IDLE, TurnStage as Stage};
use crate::namespace::{Found, learn};
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::{ListedPage, Purpose};
use crate::ops::state::requester::Requester;
use crate::sink::{Timer, WaitFor};
use holdfast_types::{FileName, InjectedBug, InodeId, LogIndex, check};
use holdfast_wire::lease::{Grant, Reservation, Rights, Scope};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome, Query};

/// The names in one page of a turn's listing. By eye: other requests wait while the leader lists.
const PAGE_ENTRIES: u32 = 4096;

// ---- calls ----

/// Returns a call that may begin. Otherwise it waits for a turn, or for the end of one.
pub(in crate::ops) fn admit(cx: &mut Context, data: &mut FileData, id: CallId, call: Call) -> Option<Call> {
    let awaited = match &call {
        Call::Lookup { parent, name } | Call::Create { parent, name, .. } => {
            awaited_directory(&mut cx.requester(), *parent, Some(name))
        }
        Call::GetAttributes { inode } | Call::GetXattr { inode, .. } => {
            awaited_directory(&mut cx.requester(), *inode, None)
        }
        _ => awaited_file(cx, data, &call),
    };
    let Some(inode) = awaited else { return Some(call) };
    cx.sink.calls.park(WaitFor::Turn(inode), id, call);
    None
}

/// The directory of a call, if the call must wait for a turn there. Asks for one if that is due.
fn awaited_directory(cx: &mut Requester<'_>, directory: InodeId, name: Option<&FileName>) -> Option<InodeId> {
    cx.turns.names(directory)?;
    cx.turns.on_call(directory, cx.sink.now());
    let waits = match cx.turns.stage(directory) {
        Stage::Asked | Stage::Listing(_) => true,
        Stage::Held if cx.leases.is_held(directory) => {
            if let Some(name) = name {
                cache_if_free(cx, directory, name);
            }
            false
        }
        Stage::Held => cx.leases.is_ending(directory),
        Stage::Outside => {
            let asks = cx.config.async_ops_max > 0 && begin_request(cx, directory);
            if asks {
                cx.mutate(Mutation::TakeTurn { inode: directory, end: None }, Purpose::Turn(directory));
            }
            asks
        }
    };
    waits.then_some(directory)
}

/// Caches the absence of a name that a directory has never been seen to have.
fn cache_if_free(cx: &mut Requester<'_>, parent: InodeId, name: &FileName) {
    // A request in flight may add the name.
    if !cx.changes.touches(parent)
        && cx.names.entry(parent, name) == Found::Unknown
        && let Some(at) = cx.turns.names(parent).and_then(|names| names.free_since(name))
    {
        learn::refusal(cx.names, &Query::Lookup { parent, name: name.clone() }, NamespaceError::NotFound, at);
    }
}

/// The file of a call, if the call must wait for the end of this mount's turn on it. Ends that turn.
fn awaited_file(cx: &mut Context, data: &mut FileData, call: &Call) -> Option<InodeId> {
    if let Call::Write { handle, .. } = call
        && let Some((inode, _)) = data.files.handle(*handle).filter(|(_, mode)| mode.append)
    {
        cx.turns.on_call(inode, cx.sink.now());
    }
    if let Call::Allocate { handle, .. } = call
        && let Some((file, _)) = data.files.by_handle(*handle).filter(|(file, _)| file.streak.is_asking())
    {
        // The grant of a turn beside readers would look like a truncation that has overtaken the call.
        return Some(file.inode());
    }
    if cx.config.bugs.has(InjectedBug::OverwriteKeepsTurn) && matches!(call, Call::Write { .. }) {
        return None;
    }
    let inode = data_files(&data.files, call).find(|inode| cx.leases.only_appends(*inode))?;
    let ends_turn = match call {
        Call::Read { .. } => check!("a read ends a turn"),
        Call::SetAttributes { .. } => check!("a truncate ends a turn"),
        Call::Write { .. } => check!("an overwrite ends a turn"),
        _ => true,
    };
    if !ends_turn {
        return None;
    }
    lease::give_up(cx, data, inode);
    Some(inode)
}

/// The files whose data a call reads, or changes in another way than by an append.
fn data_files(files: &Files, call: &Call) -> impl Iterator<Item = InodeId> + use<> {
    let of = |handle| files.handle(handle).map(|(inode, _)| inode);
    let inodes = match *call {
        Call::Write { handle, .. } if files.handle(handle).is_some_and(|(_, mode)| mode.append) => [None, None],
        Call::Write { handle, .. }
        | Call::Read { handle, .. }
        | Call::Seek { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Allocate { handle, .. } => [of(handle), None],
        Call::Copy { source, handle, .. } => [of(source), of(handle)],
        Call::SetAttributes { inode, ref set } => [set.size.map(|_| inode), None],
        _ => [None, None],
    };
    inodes.into_iter().flatten()
}

// ---- demand ----

fn begin_request(cx: &mut Requester<'_>, inode: InodeId) -> bool {
    acquire::is_possible(cx)
        && cx.leases.get(inode).is_none()
        && cx.leases.would_gain(inode)
        && !cx.demand.is_pending(inode)
        && cx.turns.begin_request(inode, cx.sink.now())
}

/// Adds the request for a turn to the reservation for appends, if one is due.
pub(in crate::ops) fn with_reservation(cx: &mut Requester<'_>, mutation: Mutation) -> Mutation {
    let Mutation::Reserve { inode, generation, bound, least } = mutation else { return mutation };
    let end = Reservation { generation, bound, least };
    if begin_request(cx, inode) {
        Mutation::TakeTurn { inode, end: Some(end) }
    } else if cx.metadata.cluster.has_map() {
        Mutation::ReserveAppend { inode, end }
    } else {
        mutation
    }
}

/// The service has answered a request, which a call may have waited for.
pub(in crate::ops) fn follow_demand(cx: &mut Requester<'_>, request: &Request, outcome: Option<&Outcome>) {
    let now = cx.now();
    match request {
        Request::Query(query) if !cx.turns.is_empty() => {
            if let Some(inode) = query.inode() {
                cx.turns.on_progress(inode, now);
            }
        }
        Request::Mutate(Mutation::CommitSize { inode, .. }) if cx.turns.stage(*inode) == Stage::Outside => {
            cx.turns.on_progress(*inode, now);
        }
        Request::Mutate(mutation) => {
            cx.turns.on_mutation(mutation);
            if let Mutation::Create { parent, .. } = mutation
                && matches!(outcome, Some(Outcome::Created { new: true, .. }))
                && acquire::is_possible(cx)
                && !acquire::is_committed_anyway(cx, mutation)
            {
                cx.turns.on_waited(*parent, true, now);
            }
        }
        _ => {}
    }
}

// ---- grants ----

/// The reservation for appends was answered at `at`, perhaps with a turn.
pub(in crate::ops) fn on_end_answered(
    cx: &mut Context,
    data: &mut FileData,
    inode: InodeId,
    at: LogIndex,
    result: &Result<Outcome, ClientError>,
) {
    let now = cx.now();
    cx.turns.on_waited(inode, false, now);
    cx.turns.advance(inode, Stage::Outside, now);
    if !matches!(result, Ok(Outcome::Turn { .. })) {
        return;
    }
    let is_usable = cx.session.is_live()
        && cx.leases.get(inode).is_none()
        && cx.leases.admits(inode, at)
        && has_only_appends(cx, data, inode);
    let Some(file) = data.files.touch(inode).filter(|_| !check!("a turn at a file is declined", !is_usable)) else {
        // The appends go on under the reservation.
        lease::drain(cx, data, Scope::Inode(inode), at.0);
        return end(&mut cx.requester(), inode);
    };
    cx.leases.grant(Grant { scope: Scope::Inode(inode), rights: Rights::APPEND, seq: at.0 }, now);
    file.on_turn_granted(cx.leases.cover(inode));
    data.files.uncache(inode);
    begin_use(&mut cx.requester(), inode);
}

/// Whether nothing but appends is under way on a file's data.
fn has_only_appends(cx: &Context, data: &FileData, inode: InodeId) -> bool {
    data.files.get(inode).is_some_and(File::has_only_appends)
        && data.files.reads().numbers_of(|of| of == inode).is_empty()
        && !cx.sink.calls.iter().any(|call| data_files(&data.files, call).any(|of| of == inode))
}

/// The request for a turn in a directory was answered at `at`.
pub(in crate::ops) fn on_directory_answered(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    directory: InodeId,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) {
    let now = cx.now();
    let Ok(Outcome::Turn { attributes }) = result else {
        pause(&mut cx.requester(), directory);
        cx.turns.advance(directory, Stage::Outside, now);
        return cx.sink.calls.wake(&WaitFor::Turn(directory));
    };
    let grant = Grant { scope: Scope::Inode(directory), rights: Rights::WRITE, seq: at.0 };
    if check!("a turn in a directory is declined", !lease::accept(cx, &mut data.files, space, grant, at)) {
        lease::drain(cx, data, grant.scope, at.0);
        return end(&mut cx.requester(), directory);
    }
    let cx = &mut cx.requester();
    // The write lease covers them, even if the answer has brought no read lease.
    cx.names.put_attributes(&attributes, at);
    if attributes.size > TURN_ENTRIES_MAX {
        pause(cx, directory);
        return begin_use(cx, directory);
    }
    if let Some(names) = cx.turns.names(directory) {
        names.on_granted(attributes.size);
    }
    cx.turns.advance(directory, Stage::Listing(at), now);
    list(cx, directory, at);
}

fn list(cx: &mut Requester<'_>, directory: InodeId, granted_at: LogIndex) {
    let after = cx.turns.names(directory).map_or(0, |names| names.listed_to());
    let query = Query::ReadDirectory { inode: directory, after, limit: PAGE_ENTRIES, plus: false };
    cx.query(query, Purpose::TurnListing(ListedPage { directory, after, granted_at }));
}

/// A page for a turn has arrived, which holds at `at`.
pub(in crate::ops) fn on_listed(
    cx: &mut Requester<'_>,
    page: ListedPage,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) {
    let ListedPage { directory, after, granted_at } = page;
    let is_current = cx.turns.stage(directory) == Stage::Listing(granted_at) && cx.leases.is_held(directory);
    if let Ok(Outcome::Directory { entries, end, .. }) = result
        && let Some(names) = cx.turns.names(directory)
        && names.add_page(after, &entries)
        && is_current
    {
        if !end {
            return list(cx, directory, granted_at);
        }
        names.set_complete(at);
    }
    if is_current {
        begin_use(cx, directory);
    }
}

fn begin_use(cx: &mut Requester<'_>, inode: InodeId) {
    cx.turns.advance(inode, Stage::Held, cx.sink.now());
    cx.sink.timer_in(TURN_IDLE, Timer::Turn(inode));
    cx.sink.calls.wake(&WaitFor::Turn(inode));
}

// ---- the end of a turn ----

/// Releases a turn that has lasted too long, or is no longer used. No host then waits for the rest of it.
pub(crate) fn release_if_due(cx: &mut Context, data: &mut FileData, inode: InodeId) {
    let now = cx.now();
    if cx.log.has_syncs() || data.files.get(inode).is_some_and(|file| !file.syncs().is_empty()) {
        cx.turns.on_progress(inode, now);
    }
    match cx.turns.idle_at(inode).filter(|_| cx.leases.is_held(inode)) {
        Some(_) if cx.turns.is_overdue(inode, now) => {
            // No other host has asked for it, so they may all have closed the file.
            if let Some(file) = data.files.get_mut(inode) {
                file.poll.hurry();
            }
            lease::give_up(cx, data, inode);
        }
        Some(idle_at) if now < idle_at => cx.sink.timer_at(idle_at, Timer::Turn(inode)),
        Some(_) => lease::give_up(cx, data, inode),
        None => {}
    }
}

/// The release of an inode's lease was answered.
pub(in crate::ops) fn on_released(cx: &mut Requester<'_>, inode: InodeId) {
    match cx.turns.stage(inode) {
        Stage::Listing(_) | Stage::Held => end(cx, inode),
        // A new worker has taken over the turn of its predecessor.
        Stage::Outside => cx.sink.calls.wake(&WaitFor::Turn(inode)),
        Stage::Asked => {}
    }
}

fn end(cx: &mut Requester<'_>, inode: InodeId) {
    let now = cx.now();
    if [WaitFor::Turn(inode), WaitFor::File(inode)].iter().any(|list| !cx.sink.calls.parked(list).is_empty()) {
        cx.turns.on_progress(inode, now);
    }
    if cx.turns.on_ended(inode, now) {
        pause(cx, inode);
    }
    cx.sink.calls.wake(&WaitFor::Turn(inode));
}

fn pause(cx: &mut Requester<'_>, inode: InodeId) {
    let stamp = cx.stamp();
    cx.turns.pause(inode, cx.sink.now(), stamp);
}

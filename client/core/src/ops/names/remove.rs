//! Unlink, rmdir and rename. The inode that loses a name may be open here, and the one that moves may be dirty.

use super::{async_ops, lookup};
use crate::call::{Call, CallId};
use crate::error::ClientError;
use crate::file::{File, Record, Space, Then};
use crate::lease::Leases;
use crate::namespace::{Found, NameCache, Staging};
use crate::ops::caching::cache;
use crate::ops::state::context::{FileData, PendingWrites};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use holdfast_types::{FileName, InodeId, Instant, LogIndex, check};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, Outcome, Query, RenameMode};

/// A file that replaces another must be durable before the rename commits, and so must one that a crash could leave empty.
pub(in crate::ops) fn rename(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    call: Call,
) {
    let Call::Rename { from_parent: parent, from_name: name, .. } = &call else { return };
    let source = leased_entry(&cx.leases, cx.names, cx.sink.now(), *parent, name);
    if source == Found::Unknown && (writes.losses.dropped.has_files() || data.files.iter().any(is_unsafe)) {
        // After a recovery, or on a shared volume, a dirty file's name may not be cached.
        let query = Query::Lookup { parent: *parent, name: name.clone() };
        cx.query(query, Purpose::RenameSource(id, Box::new(call)));
    } else {
        on_source(cx, data, writes, id, call, source.inode());
    }
}

fn is_unsafe(file: &File) -> bool {
    file.has_unsafe_data() && !file.mode().is_through()
}

/// Whether a rename need not wait for its file's content, because the file's create commits that first. All later
/// changes would wait for content that storage refuses, so the pool must be far from full.
fn is_stored_by_create(cx: &Requester<'_>, writes: &PendingWrites, file: &File, call: &Call) -> bool {
    let Call::Rename { from_parent, from_name, mode: RenameMode::Replace, .. } = call else { return false };
    writes.staging.covers(file.inode(), file.data.last_number())
        && writes.space.is_pool_ample()
        // A new worker and a replay tell by the name which content a rename requires.
        && cx.log.created_as(file.inode()) == Some((*from_parent, from_name))
}

fn leased_entry(leases: &Leases, names: &mut NameCache, now: Instant, parent: InodeId, name: &FileName) -> Found {
    let is_leased = leases.may(parent, Rights::CACHE_NAMES, now) && !leases.is_releasing(parent);
    if is_leased || leases.covers(parent, Rights::EXCLUDE_SESSIONS) {
        names.entry(parent, name)
    } else {
        Found::Unknown
    }
}

pub(in crate::ops) fn on_source(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    call: Call,
    source: Option<InodeId>,
) {
    let Some((parent, name)) = target_of(&call).filter(|_| cx.sink.calls.is_pending(id)) else { return };
    let replaces = leased_entry(&cx.leases, cx.names, cx.sink.now(), parent, name) != Found::Absent;
    match source.filter(|inode| replaces || cx.closes.position_of(*inode).is_some()) {
        Some(inode) if writes.losses.dropped.take_file(inode, &mut cx.sink.journal) => {
            cx.sink.report_loss(id, ClientError::Dropped);
        }
        Some(inode) if data.files.get(inode).is_some_and(|file| is_stored_by_create(cx, writes, file, &call)) => {
            if check!("a rename relies on staged content") {
                writes.staging.require(inode);
            }
            remove(cx, data, &mut writes.space, &mut writes.staging, id, call);
        }
        Some(inode) if check!("a rename waits for its file's writes", data.files.get(inode).is_some_and(is_unsafe)) => {
            data.files.touch(inode).expect("just seen").await_writes(id, true, Then::Rename(Box::new(call)));
        }
        _ => remove(cx, data, &mut writes.space, &mut writes.staging, id, call),
    }
}

pub(in crate::ops) fn remove(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    staging: &mut Staging,
    id: CallId,
    call: Call,
) {
    let Some(call) = cx.lock_names(id, call) else { return };
    let Some((parent, name)) = target_of(&call) else { return };
    let is_leased = cx.leases.has(parent, Rights::CHANGE);
    // Under a read lease, the cached entry is as current as the answer to a lookup would be.
    let found = match is_leased {
        true => cx.names.entry(parent, name),
        false => leased_entry(&cx.leases, cx.names, cx.sink.now(), parent, name),
    };
    // The request must name an inode that is open here. The service may lose its record meanwhile, and would purge it.
    if found == Found::Unknown && (is_leased || data.files.iter().any(|file| file.open.is_open())) {
        let query = Query::Lookup { parent, name: name.clone() };
        cx.query(query, Purpose::RemovalTarget(id, Box::new(call)));
    } else {
        on_target(cx, data, space, staging, id, call, found.inode());
    }
}

pub(in crate::ops) fn on_target(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    staging: &mut Staging,
    id: CallId,
    call: Call,
    target: Option<InodeId>,
) {
    if !cx.sink.calls.is_pending(id) {
        return cx.unlock_names(id);
    }
    // The request bypasses the cached target, so no recall comes for it, and opens of it must wait here.
    let target = target.or_else(|| target_of(&call).and_then(|(parent, name)| cx.names.entry(parent, name).inode()));
    // An open in flight may be answered before the removal is applied.
    let open = target.filter(|inode| data.files.is_open(*inode) || data.files.is_opening(*inode));
    // Also if it is open now: its last close may purge it before the removal is answered.
    let guarded = target.filter(|_| !matches!(call, Call::RemoveDirectory { .. }));
    let (mut mutation, found) = match call {
        Call::Unlink { parent, name } => (Mutation::Unlink { parent, name, open }, None),
        Call::RemoveDirectory { parent, name, found } => (Mutation::RemoveDirectory { parent, name }, found),
        Call::Rename { from_parent, from_name, to_parent, to_name, mode } => {
            let (mode, found) = match mode {
                RenameMode::ReplaceFound(found) => (RenameMode::Replace, Some(found)),
                mode => (mode, None),
            };
            (Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, open }, found)
        }
        _ => return,
    };
    if let Some(inode) = guarded {
        cx.begin_removal(inode);
    }
    let file = target.and_then(|inode| data.files.get(inode));
    let is_flushing = file.is_some_and(|file| file.data.is_flushing());
    let has_writes = file.is_some_and(|file| !file.data.is_clean() || file.must_outlive_removal());
    // An asynchronous answer needs the parent's write lease, under which the target cannot move.
    if (found.is_none() || found == target)
        && !is_flushing
        && let Some(outcome) = async_ops::try_answer(cx, data, staging, id, &mutation)
    {
        return on_removed(cx, data, space, id, guarded, LogIndex(0), Ok(outcome));
    }
    // A write that reached storage after the purge would leave a chunk that no file owns. So the file counts as open
    // while a flush is in flight, or may begin before the answer. Its close follows the last flush.
    if check!("a purge waits for its file's flushes", has_writes)
        && let Mutation::Unlink { open, .. } | Mutation::Rename { open, .. } = &mut mutation
    {
        *open = target;
    }
    let mutation = match found {
        Some(found) if cx.metadata.cluster.has_map() => unless_moved(mutation, found),
        _ => mutation,
    };
    // The writes of a file need not be stored for its own removal. During a turn, other hosts have it open.
    let is_deleted =
        |inode: InodeId| data.files.get(inode).is_some_and(|file| file.base().links == 1) && !cx.leases.is_turn(inode);
    let deleted = target.filter(|inode| matches!(mutation, Mutation::Unlink { .. }) && is_deleted(*inode));
    if deleted.is_some_and(|inode| cx.barriers.has_only_file(inode)) {
        cx.mutate(mutation, Purpose::Remove(id, guarded));
    } else {
        cx.mutate_behind_barrier(mutation, Purpose::Remove(id, guarded));
    }
}

/// The form of a removal that fails if the directory `found` has moved.
fn unless_moved(mut mutation: Mutation, found: InodeId) -> Mutation {
    if let Mutation::RemoveDirectory { parent, name } = mutation {
        return Mutation::RemoveFoundDirectory { parent, name, found };
    }
    if let Mutation::Rename { mode, .. } = &mut mutation {
        *mode = RenameMode::ReplaceFound(found);
    }
    mutation
}

pub(in crate::ops) fn on_removed(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    id: CallId,
    guarded: Option<InodeId>,
    at: LogIndex,
    mut result: Result<Outcome, ClientError>,
) {
    let mut closing = None;
    if let Ok(Outcome::Removed { attributes, orphan } | Outcome::Renamed { replaced: Some(attributes), orphan, .. }) =
        &mut result
    {
        // The reply shows the buffered writes, which may be dropped next.
        cache::show(data, attributes);
        let is_closing = on_unlinked(cx, data, attributes, *orphan, at);
        closing = (is_closing && cx.is_limited()).then_some(attributes.inode);
    }
    match (closing, result) {
        // The caller expects the space to be free when the call returns.
        (Some(inode), Ok(outcome)) => cx.defer_reply(inode, id, outcome),
        (_, result) => lookup::reply(cx, data, space, id, result),
    }
    if let Some(inode) = guarded {
        cx.end_removal(inode);
    }
}

/// An inode has lost a name. Returns whether it is an orphan whose close waits only for its own writes.
fn on_unlinked(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    attributes: &Attributes,
    is_orphan: bool,
    at: LogIndex,
) -> bool {
    let inode = attributes.inode;
    if attributes.links > 0 || attributes.kind == FileKind::Directory {
        return false;
    }
    let is_opening = data.files.is_opening(inode);
    match data.files.touch(inode) {
        Some(file) if is_orphan => {
            // Without a handle, a close may have followed the removal, and another host may be what keeps the orphan.
            file.open.note(if file.open.is_open() { Record::Yes } else { Record::Maybe }, false);
            let is_private = cx.leases.covers(inode, Rights::DELEGATION) && !cx.leases.is_turn(inode);
            let is_closing = !file.open.is_open() && is_private && !is_opening;
            if is_closing && !file.must_outlive_removal() {
                // No host can read its buffered writes any more.
                cache::on_gone(cx.names, data, inode);
            }
            return is_closing;
        }
        Some(_) => cache::on_gone(cx.names, data, inode),
        // It was closed while the removal was in flight, or an open in flight decides whether it stays in use. The close
        // is sent as any other, so that a later open waits for it: the close would undo the record of one that it follows.
        None if is_orphan => {
            cache::file(&cx.leases, cx.sink.now(), &mut data.files, attributes, at).open.note(Record::Maybe, false)
        }
        None => data.files.uncache(inode),
    }
    false
}

/// The name that a call removes or replaces.
fn target_of(call: &Call) -> Option<(InodeId, &FileName)> {
    match call {
        Call::Unlink { parent, name } | Call::RemoveDirectory { parent, name, .. } => Some((*parent, name)),
        Call::Rename { to_parent, to_name, .. } => Some((*to_parent, to_name)),
        _ => None,
    }
}

//! Changes of attributes, extended attributes and ACLs. On a file in use they are ordered with its writes.

use super::write;
use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::file::{Change, File, Space, Then, counting};
use crate::namespace::{Predictor, Staging};
use crate::ops::caching::cache;
use crate::ops::names::{async_ops, lookup, open_wait};
use crate::ops::state::context::{FileData, PendingWrites};
use crate::ops::state::purpose::{FilePurpose, Purpose};
use crate::ops::state::requester::Requester;
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome, SetAttributes};
use holdfast_wire::open::Access;

pub(in crate::ops) fn start(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    inode: InodeId,
    set: SetAttributes,
) {
    if set.atime.is_some() {
        data.atimes.forget(inode);
    }
    if set.size.is_none() || data.files.get(inode).is_some() {
        return enqueue(cx, data, writes, id, inode, set);
    }
    // A truncate must be ordered with later writes, so it needs a file even if none is open.
    let is_leased = cx.leases.has(inode, Rights::OPEN) && cx.leases.are_caches_current(cx.now());
    match cx.names.attributes_at(inode).filter(|_| is_leased) {
        Some((attributes, at)) => truncate(cx, data, writes, id, &attributes, at, set),
        None => cx.attributes(inode, Purpose::Truncate(id, Box::new(set))),
    }
}

pub(in crate::ops) fn truncate(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    attributes: &Attributes,
    at: LogIndex,
    set: SetAttributes,
) {
    if attributes.kind == FileKind::File {
        cache::file(&cx.leases, cx.sink.now(), &mut data.files, attributes, at);
    }
    enqueue(cx, data, writes, id, attributes.inode, set);
}

fn enqueue(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    inode: InodeId,
    set: SetAttributes,
) {
    // The file's queue waits for its uncommitted asynchronous operations. Another one need not.
    let now = cx.now();
    let delay = cx.config.writeback_delay;
    let follows_writes =
        |file: &File| file.holds_back(&set) || (set.mtime.is_some() && (file.has_grown() || file.data.is_flushing()));
    let is_idle = |file: &File| file.queue.is_idle() && file.is_at_rest(true, delay, now) && !follows_writes(file);
    let is_idle = data.files.get(inode).is_some_and(is_idle);
    if set.size.is_none() && is_idle && cx.config.async_ops_max > 0 && cx.leases.may(inode, Rights::CHANGE, now) {
        return run(cx, data, writes, id, inode, set, false);
    }
    let call = Call::SetAttributes { inode, set: set.clone() };
    if let Some(file) = data.files.touch(inode)
        && holdfast_types::check!("a change of size or time waits for the file's writes", file.holds_back(&set))
    {
        return file.await_writes(id, true, Then::Restart(Box::new(call)));
    }
    if !write::take_space(&cx.leases, data, &mut writes.space, id, call) {
        return;
    }
    if let Some(file) = data.files.touch(inode) {
        return file.queue.push(Change::Set { id, set, is_part: false });
    }
    let mutation = Mutation::SetAttributes { inode, set };
    match async_ops::try_answer(cx, data, &mut writes.staging, id, &mutation) {
        Some(outcome) => lookup::reply(cx, data, &mut writes.space, id, Ok(outcome)),
        None => cx.mutate(mutation, Purpose::Reply(id)),
    }
}

/// The change is first in the file's queue.
pub(super) fn run(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    writes: &mut PendingWrites,
    id: CallId,
    inode: InodeId,
    set: SetAttributes,
    is_part: bool,
) {
    let Some(file) = data.files.get_mut(inode) else { return };
    let size = set.size;
    let mutation = counting::begin_set(file, set);
    if let Some(size) = size {
        data.buffer.recount(file);
        writes.space.on_truncate(file, size);
        data.files.on_truncated(inode, size);
    }
    match async_ops::try_answer(cx, data, &mut writes.staging, id, &mutation) {
        Some(outcome) => on_set(cx, data, &mut writes.space, id, inode, is_part, Ok(outcome)),
        None => cx.mutate(mutation, Purpose::File(inode, FilePurpose::Set { id, is_part })),
    }
}

pub(in crate::ops) fn on_set(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    id: CallId,
    inode: InodeId,
    is_part: bool,
    result: Result<Outcome, ClientError>,
) {
    if let Some(file) = data.files.touch(inode) {
        file.on_set(result.is_ok());
    }
    if result.is_err() {
        space.on_refused(inode);
    }
    if matches!(result, Err(ClientError::Namespace(NamespaceError::Busy)))
        && let Some(call @ Call::SetAttributes { .. }) = cx.sink.calls.get(id).cloned()
    {
        // The host that is in the way of this truncation may be dead, or have just closed the file.
        return open_wait::begin(cx, id, call, inode, Intent::Open(Access::Write));
    }
    let result = result.map(|outcome| if is_part { Outcome::Done } else { outcome });
    lookup::reply(cx, data, space, id, result);
}

/// Sets or removes an extended attribute or an ACL.
pub(in crate::ops) fn change_xattr(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    staging: &mut Staging,
    id: CallId,
    call: Call,
) {
    // An ACL changes what the mode means, so earlier writes must clear the set-id bits first.
    if let Call::SetAcl { inode, .. } = call
        && let Some(file) = data.files.touch(inode).filter(|file| file.size.attributes().clear_set_ids)
    {
        return file.await_writes(id, false, Then::Restart(Box::new(call)));
    }
    let mutation = match call {
        Call::SetAcl { inode, default, value, clear_set_group_id } => {
            Mutation::SetAcl { inode, default, value, clear_set_group_id }
        }
        Call::SetXattr { inode, name, value, mode } => Mutation::SetXattr { inode, name, value, mode },
        Call::RemoveXattr { inode, name } => Mutation::RemoveXattr { inode, name },
        other => unreachable!("{other:?} changes no extended attribute"),
    };
    if removes_nothing(cx, &mutation) {
        return cx.sink.fail(id, NamespaceError::NoAttribute);
    }
    match async_ops::try_answer(cx, data, staging, id, &mutation) {
        Some(_) => cx.sink.complete(id, Ok(Reply::Done)),
        None => cx.mutate(mutation, Purpose::Done(id)),
    }
}

/// Whether a mutation removes what is known to be absent, as `cp -a` does with the default ACL of each directory.
fn removes_nothing(cx: &mut Requester<'_>, mutation: &Mutation) -> bool {
    let is_leased = mutation.altered_inode().is_some_and(|inode| cx.leases.may(inode, Rights::CHANGE, cx.now()));
    if !is_leased || cx.config.read_only {
        return false;
    }
    let stamp = cx.stamp();
    Predictor { names: cx.names, changes: &cx.changes, stamp }.finds_xattr(mutation) == Some(false)
}

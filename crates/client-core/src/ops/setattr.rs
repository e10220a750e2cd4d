//! Changes of attributes and ACLs. On a file in use they are ordered with its writes.

use super::mount::Mount;
use super::purpose::{FilePurpose, Purpose};
use super::{async_ops, cache, lookup, open_wait, request, write};
use crate::call::{Call, CallId};
use crate::error::ClientError;
use crate::file::{Change, Content, Then, counting};
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{
    Attributes, FileKind, Mutation, NamespaceError, ONLY_CLEARS_SET_IDS, Outcome, SetAttributes,
};
use holdfast_wire::open::Access;

pub(super) fn start(cx: &mut Mount, id: CallId, inode: InodeId, mut set: SetAttributes) {
    if !cx.metadata.cluster.has(Feature::RelativeModes) {
        set.mode = set.mode.map(|mode| mode & !ONLY_CLEARS_SET_IDS);
    }
    if set.atime.is_some() {
        cx.atimes.forget(inode);
    }
    if set.size.is_none() || cx.files.get(inode).is_some() {
        return enqueue(cx, id, inode, set);
    }
    // A truncate must be ordered with later writes, so it needs a file even if none is open.
    let is_leased = cx.leases.has(inode, Rights::OPEN) && cx.leases.are_caches_current(cx.now());
    match cx.names.attributes_at(inode).filter(|_| is_leased) {
        Some((attributes, at)) => truncate(cx, id, &attributes, at, set),
        None => request::attributes(cx, inode, Purpose::Truncate(id, Box::new(set))),
    }
}

pub(super) fn truncate(cx: &mut Mount, id: CallId, attributes: &Attributes, at: LogIndex, set: SetAttributes) {
    if attributes.kind == FileKind::File {
        cache::file(cx, attributes, at);
    }
    enqueue(cx, id, attributes.inode, set);
}

fn enqueue(cx: &mut Mount, id: CallId, inode: InodeId, set: SetAttributes) {
    // The file's queue waits for its uncommitted asynchronous operations. Another one need not.
    let (now, delay) = (cx.now(), cx.config.writeback_delay);
    let is_idle = cx.files.get(inode).is_some_and(|file| file.queue.is_idle() && file.is_at_rest(true, delay, now));
    if set.size.is_none() && is_idle && cx.config.async_ops_max > 0 && cx.leases.may(inode, Rights::CHANGE, now) {
        return run(cx, id, inode, set, false);
    }
    if !write::take_space(cx, id, Call::SetAttributes { inode, set: set.clone() }) {
        return;
    }
    if let Some(file) = cx.files.touch(inode) {
        return file.queue.push(Change::Set { id, set, is_part: false });
    }
    let mutation = Mutation::SetAttributes { inode, set };
    match async_ops::try_answer(cx, id, &mutation) {
        Some(outcome) => lookup::reply(cx, id, Ok(outcome)),
        None => request::mutate(cx, mutation, Purpose::Reply(id)),
    }
}

/// The change has its turn in the file's queue.
pub(super) fn run(cx: &mut Mount, id: CallId, inode: InodeId, set: SetAttributes, is_part: bool) {
    let buffers = !write::is_through(cx, inode);
    let Some(file) = cx.files.get_mut(inode) else { return };
    let (size, mutation) = (set.size, counting::begin_set(file, set));
    if let Some(size) = size {
        cx.buffer.recount(file);
        cx.space.on_truncate(file, size);
        cx.pages.remove(inode, size, u64::MAX);
        cx.reads.overwritten(inode, size, u64::MAX);
        if buffers {
            cx.reads.replace(inode, size, u64::MAX, &Content::Zeros, None);
        }
    }
    match async_ops::try_answer(cx, id, &mutation) {
        Some(outcome) => on_set(cx, id, inode, is_part, Ok(outcome)),
        None => request::mutate(cx, mutation, Purpose::File(inode, FilePurpose::Set { id, is_part })),
    }
}

pub(super) fn on_set(cx: &mut Mount, id: CallId, inode: InodeId, is_part: bool, result: Result<Outcome, ClientError>) {
    cx.files.touch(inode).into_iter().for_each(|file| file.on_set(result.is_ok()));
    if result.is_err() {
        cx.space.on_refused(inode);
    }
    if matches!(result, Err(ClientError::Namespace(NamespaceError::Busy)))
        && cx.metadata.cluster.has(Feature::Guards)
        && let Some(call @ Call::SetAttributes { .. }) = cx.sink.calls.get(id).cloned()
    {
        // The host that is in the way of this truncation may be dead, or have just closed the file.
        return open_wait::begin(cx, id, call, inode, Intent::Open(Access::Write));
    }
    lookup::reply(cx, id, result.map(|outcome| if is_part { Outcome::Done } else { outcome }));
}

pub(super) fn set_acl(cx: &mut Mount, id: CallId, call: Call) {
    let Call::SetAcl { inode, default, value, clear_set_group_id } = call.clone() else { return };
    // An ACL changes what the mode means, so earlier writes must clear the set-id bits first.
    match cx.files.touch(inode).filter(|file| file.size.attributes().clear_set_ids) {
        Some(file) => file.await_writes(id, false, Then::Restart(Box::new(call))),
        None => request::mutate(cx, Mutation::SetAcl { inode, default, value, clear_set_group_id }, Purpose::Done(id)),
    }
}

//! Creates and opens, and the service's record of them.

use super::{async_ops, lookup, open_wait};
use crate::call::{Call, CallId, HandleId, OpenMode, Reopened, Reply};
use crate::error::ClientError;
use crate::file::{File, Files, RECORD_AFTER, Record, Space};
use crate::journal::Counter;
use crate::lease::Leases;
use crate::namespace::Staging;
use crate::ops::caching::cache;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{OpenCall, Purpose};
use crate::ops::state::requester::Requester;
use crate::sink::{Timer, WaitFor};
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::guard::Intent;
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, NewNode, Outcome};
use holdfast_wire::open::Access;

/// When a create was answered.
#[derive(Clone, Copy)]
pub(in crate::ops) struct Answered {
    /// The index at which the answer holds.
    pub at: LogIndex,
    /// The cache epoch in which the request began.
    pub cache_epoch: u64,
}

pub(in crate::ops) fn create(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    staging: &mut Staging,
    id: CallId,
    call: Call,
) {
    if let Call::CreateUnnamed { parent, mode, umask, uid, gid, .. } = call {
        let mutation = Mutation::CreateUnnamed { parent, mode, umask, uid, gid };
        return cx.mutate(mutation, Purpose::Create(id, Box::new(call)));
    }
    if check!(
        "a create waits for the volume's release",
        cx.leases.is_returning(Rights::TRACK_OPENS) && matches!(call, Call::Create { open: Some(_), .. })
    ) {
        // The release does not list the file, and a create that overtook it would not be recorded either.
        return cx.sink.calls.park(WaitFor::VolumeRelease, id, call);
    }
    let Some(call) = cx.lock_names(id, call) else { return };
    let Call::Create { parent, name, node, mode, umask, uid, gid, exclusive, open } = call.clone() else { return };
    // Without `O_EXCL` the name is no lock, even if the call is exclusive.
    let is_plain = exclusive && open.is_some_and(|mode| mode.may_exist);
    let open = open.map(|mode| mode.access());
    let create =
        |node, exclusive| Mutation::Create { parent, name: name.clone(), node, mode, umask, uid, gid, exclusive, open };
    let answer = async_ops::try_answer(cx, data, staging, id, &create(node.clone(), exclusive && !is_plain));
    let node = if is_plain && cx.metadata.cluster.has(Feature::HeldNames) { NewNode::PlainFile } else { node };
    match (answer, open) {
        (Some(outcome), Some(_)) => {
            let answered = Answered { at: LogIndex(0), cache_epoch: cx.leases.cache_epoch() };
            on_created(cx, &mut data.files, id, call, answered, Ok(outcome));
        }
        (Some(outcome), None) => lookup::reply(cx, data, space, id, Ok(outcome)),
        // It could wait behind the bytes that a full pool holds up, only for its first write to fail.
        (None, Some(Access::Write)) if data.storage.is_holding() => {
            cx.unlock_names(id);
            cx.sink.fail(id, ClientError::NoSpace);
        }
        (None, Some(_)) => cx.mutate(create(node, exclusive), Purpose::Create(id, Box::new(call))),
        (None, None) => cx.mutate(create(node, exclusive), Purpose::Reply(id)),
    }
}

pub(in crate::ops) fn on_created(
    cx: &mut Requester<'_>,
    files: &mut Files,
    id: CallId,
    call: Call,
    answered: Answered,
    result: Result<Outcome, ClientError>,
) {
    cx.unlock_names(id);
    let (mode, is_unnamed) = match call {
        Call::Create { open: Some(mode), .. } => (mode, false),
        Call::CreateUnnamed { open, .. } => (open, true),
        _ => return,
    };
    let (mut attributes, new) = match result {
        Ok(Outcome::Created { attributes, new, .. }) => (attributes, new),
        Ok(Outcome::OpenElsewhere { inode, .. }) => {
            return open_wait::begin(cx, id, call, inode, Intent::Open(mode.access()));
        }
        Ok(_) => return cx.sink.fail(id, ClientError::Protocol { detail: "unexpected reply to a create request" }),
        Err(error) => return cx.sink.fail(id, error),
    };
    if attributes.kind != FileKind::File {
        return cx.sink.complete(id, Ok(Reply::Created { attributes, new, handle: None }));
    }
    let inode = attributes.inode;
    let is_old = answered.cache_epoch != cx.leases.cache_epoch();
    let is_leased = cx.leases.has(inode, Rights::TRACK_OPENS) || cx.log.is_creating(inode);
    let is_first_use = new && !is_old && files.get(inode).is_none();
    let file = cache::file(&cx.leases, cx.sink.now(), files, &attributes, answered.at);
    if is_first_use {
        file.open.on_created(answered.at);
    }
    if check!("a create waits for its file's close", file.open.is_closing()) {
        // The file existed. The close may undo this open's record, so the call starts again after it.
        return cx.sink.calls.park(WaitFor::File(inode), id, call);
    }
    if attributes.size_bound > 0 {
        file.hold_reservation();
    }
    // The service records the open of an orphan always, and others unless a lease covered them at the time.
    if !is_leased || is_unnamed || is_old {
        file.open.note(if !is_leased || is_unnamed { Record::Yes } else { Record::Maybe }, mode.write || is_unnamed);
    }
    if files.take_close_during_create(inode) && !is_leased {
        // Another handle was opened and closed since, and the record of this open went with that.
        let created = Outcome::Created { attributes, new, inherited: false };
        return send_open(cx, files, inode, mode.access(), Purpose::OpenCreated(id, Box::new((call, created))));
    }
    if cx.sink.calls.is_pending(id) {
        if is_leased && new {
            cx.names.open(inode);
        }
        if mode.write && !new {
            cx.note_writer(inode);
        }
        let handle = Some(add_handle(cx, files, &mut attributes, answered.at, mode));
        cx.sink.complete(id, Ok(Reply::Created { attributes, new, handle }));
    }
}

pub(in crate::ops) fn on_created_opened(
    cx: &mut Requester<'_>,
    files: &mut Files,
    id: CallId,
    call: Call,
    created: Outcome,
    answered: Answered,
    result: Result<Outcome, ClientError>,
) {
    for attributes in created.attributes() {
        files.end_open(attributes.inode);
    }
    // A refusal passes on, so that the call waits for the other host.
    let result = result.map(|outcome| if matches!(outcome, Outcome::Attributes { .. }) { created } else { outcome });
    on_created(cx, files, id, call, answered, result);
}

pub(in crate::ops) fn open(cx: &mut Requester<'_>, files: &mut Files, id: CallId, inode: InodeId, mode: OpenMode) {
    open_or_ask(cx, files, id, inode, mode, !mode.write && cx.leases.may(inode, Rights::CACHE_NAMES, cx.now()));
}

/// `may_get_lease`: a query may bring a read lease, which spares the open and the close a commit each.
fn open_or_ask(
    cx: &mut Requester<'_>,
    files: &mut Files,
    id: CallId,
    inode: InodeId,
    mode: OpenMode,
    may_get_lease: bool,
) {
    let now = cx.now();
    let file = files.get(inode);
    if check!("an open waits for a removal", cx.changes.is_removing(inode) && !files.is_open(inode)) {
        return cx.sink.calls.park(WaitFor::Removal(inode), id, Call::Open { inode, mode });
    }
    if check!("an open waits for a close", file.is_some_and(|file| file.open.is_closing())) {
        return cx.sink.calls.park(WaitFor::File(inode), id, Call::Open { inode, mode });
    }
    if cx.leases.may(inode, Rights::OPEN, now)
        && let Some((attributes, at)) = cx.names.attributes_at(inode)
    {
        if mode.write {
            cx.keep_lease(inode);
        }
        return finish(cx, files, id, attributes, at, mode);
    }
    if mode.write
        && has_kept_turn(&cx.leases, files, inode)
        && let Some((attributes, at)) = cache::leased_attributes(cx, inode)
    {
        return finish(cx, files, id, attributes, at, mode);
    }
    if !mode.write
        && cx.names.data_lease(inode).is_some()
        && let Some((attributes, at)) = cache::leased_attributes(cx, inode)
    {
        cx.sink.timer_in(RECORD_AFTER, Timer::File(inode));
        return finish(cx, files, id, attributes, at, mode);
    }
    if may_get_lease || needs_no_record(&cx.leases, files, inode, mode) {
        files.begin_open(inode);
        cx.attributes(inode, Purpose::Open(OpenCall { id, inode, mode }));
    } else {
        send_open(cx, files, inode, mode.access(), Purpose::Open(OpenCall { id, inode, mode }));
    }
}

fn needs_no_record(leases: &Leases, files: &Files, inode: InodeId, mode: OpenMode) -> bool {
    if leases.covers(inode, Rights::TRACK_OPENS) {
        // While that lease drains, its release may no longer list the file.
        return leases.has(inode, Rights::TRACK_OPENS);
    }
    files.get(inode).is_some_and(|file| file.open.covers(mode.write)) || has_kept_turn(leases, files, inode)
}

/// Whether a turn beside readers has outlasted the last close. The service then still has this mount on record as the
/// file's only writer.
fn has_kept_turn(leases: &Leases, files: &Files, inode: InodeId) -> bool {
    let is_kept =
        |file: &File| !file.open.has_writers() && file.open.record() == Record::Yes && file.open.is_recorded_writer();
    leases.has(inode, Rights::BESIDE_READERS) && files.get(inode).is_some_and(is_kept)
}

pub(in crate::ops) fn send_open(
    cx: &mut Requester<'_>,
    files: &mut Files,
    inode: InodeId,
    access: Access,
    purpose: Purpose,
) {
    files.begin_open(inode);
    cx.mutate(Mutation::Open { inode, access }, purpose);
}

pub(in crate::ops) fn on_opened(
    cx: &mut Requester<'_>,
    files: &mut Files,
    call: OpenCall,
    is_mutation: bool,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) {
    let OpenCall { id, inode, mode } = call;
    files.end_open(inode);
    let attributes = match result {
        Ok(Outcome::Attributes { attributes }) => attributes,
        Ok(Outcome::OpenElsewhere { .. }) => {
            return open_wait::begin(cx, id, Call::Open { inode, mode }, inode, Intent::Open(mode.access()));
        }
        Ok(_) => return cx.sink.fail(id, ClientError::Protocol { detail: "unexpected reply to an open request" }),
        Err(error) => return cx.sink.fail(id, error),
    };
    let is_recorded = is_mutation && attributes.kind == FileKind::File;
    if is_recorded {
        cache::file(&cx.leases, cx.sink.now(), files, &attributes, at).open.note(Record::Yes, mode.write);
    }
    match cx.sink.calls.is_pending(id) {
        true if is_recorded || needs_no_record(&cx.leases, files, inode, mode) => {
            finish(cx, files, id, attributes, at, mode)
        }
        // The open must be recorded, unless the answer has brought a lease.
        true => open_or_ask(cx, files, id, inode, mode, false),
        false => {}
    }
}

fn finish(
    cx: &mut Requester<'_>,
    files: &mut Files,
    id: CallId,
    mut attributes: Attributes,
    at: LogIndex,
    mode: OpenMode,
) {
    match attributes.kind {
        FileKind::File => {}
        FileKind::Directory => return cx.sink.fail(id, NamespaceError::IsDirectory),
        _ => return cx.sink.fail(id, NamespaceError::Invalid),
    }
    let inode = attributes.inode;
    if attributes.links == 0 && !files.is_open(inode) {
        // The service may keep it only for absent mounts, without the writes that its creator dropped with its name.
        return cx.sink.fail(id, ClientError::Stale);
    }
    let handle = add_handle(cx, files, &mut attributes, at, mode);
    if mode.write {
        cx.note_writer(inode);
        if attributes.size == 0
            && attributes.mtime == attributes.btime
            && let Some(file) = files.get_mut(inode)
        {
            file.open.on_found_unwritten();
        }
    }
    let keep_cache = match cx.leases.has(inode, Rights::OPEN) {
        // Pages from before the grant may be older than other hosts' writes.
        true => cx.names.open(inode),
        false => cx.names.data_lease(inode).is_some() && files.get(inode).is_some_and(|file| !file.open.has_writers()),
    };
    cx.sink.complete(id, Ok(Reply::Opened { handle, attributes, keep_cache }));
}

/// Also adds the local writes to `attributes`.
fn add_handle(
    cx: &mut Requester<'_>,
    files: &mut Files,
    attributes: &mut Attributes,
    at: LogIndex,
    mode: OpenMode,
) -> HandleId {
    let handle = HandleId(cx.sink.journal.issue(Counter::Handle));
    let inode = attributes.inode;
    if mode.write {
        cx.names.end_data_lease(inode);
    }
    cx.names.set_has_pages(inode, true);
    cache::file(&cx.leases, cx.sink.now(), files, attributes, at).show(attributes);
    files.add_handle(Reopened { handle, inode, mode }, cx.sink.now());
    handle
}

// ---- opens under a read lease ----

/// Reports an open that the service does not know of, and that no release will report. Returns whether there is one.
pub(in crate::ops) fn record(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) -> bool {
    let is_due = |file: &&mut File| file.is_unrecorded() && !cx.leases.covers(inode, Rights::OPEN);
    let Some(file) = files.get_mut(inode).filter(is_due) else { return false };
    if file.open.begin_record() {
        send_open(cx, files, inode, Access::Read, Purpose::RecordOpen(inode));
    }
    true
}

pub(in crate::ops) fn on_recorded(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    inode: InodeId,
    result: Result<Outcome, ClientError>,
) {
    data.files.end_open(inode);
    let Some(file) = data.files.get_mut(inode) else { return };
    file.open.end_record();
    match result {
        Ok(Outcome::Attributes { .. }) => file.open.note(Record::Yes, false),
        Err(ClientError::Namespace(_)) => cache::on_gone(cx.names, data, inode),
        // The open policy has changed, and another host has the file open.
        Ok(_) | Err(_) => {
            file.open.postpone_record(cx.sink.now());
            cx.sink.timer_in(RECORD_AFTER, Timer::File(inode));
        }
    }
}

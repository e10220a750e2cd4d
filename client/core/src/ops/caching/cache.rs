//! Keeps the name cache, the page cache and the files in step with the service's answers and the leases.

use crate::effect::Expired;
use crate::error::ClientError;
use crate::file::{Backlog, Fetch, File, Files, Op, View};
use crate::lease::Leases;
use crate::namespace::{Changes, NameCache, committed, learn};
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::Tagged;
use crate::ops::state::requester::Requester;
use holdfast_types::{InjectedBug, InodeId, Instant, LogIndex, check};
use holdfast_wire::lease::{Leased, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, Outcome};
use holdfast_wire::open::XATTR_PREFIX;

/// Tells the numbers of write leases from those of read leases in [`data_lease`].
const OF_WRITE_LEASE: u64 = 1 << 63;

/// Adds this mount's uncommitted writes and reads to the service's attributes.
pub(in crate::ops) fn show(data: &FileData, attributes: &mut Attributes) {
    data.atimes.show(attributes);
    if let Some(file) = data.files.get(attributes.inode).filter(|file| !file.is_gone()) {
        let committed = attributes.size.max(file.base().size);
        file.show(attributes);
        if file.mode().is_through() || file.data.has_contended() {
            // Reads end there while a write is in flight. A kernel that was told more would fill its page with zeros.
            attributes.size = committed;
        }
    }
}

/// Whether a request in flight may have outdated what is cached of an inode on a shared volume.
pub(in crate::ops) fn is_unsettled(leases: &Leases, changes: &Changes, inode: InodeId) -> bool {
    changes.touches(inode) || leases.is_releasing(inode)
}

/// What the service would say of an inode now, if a read lease tells. No recall announces the end of a trim.
pub(in crate::ops) fn leased_attributes(cx: &mut Requester<'_>, inode: InodeId) -> Option<(Attributes, LogIndex)> {
    if cx.leases.read_ttl(cx.now()).is_none()
        || check!("no cached attributes during a change or a release", is_unsettled(&cx.leases, &cx.changes, inode))
    {
        return None;
    }
    let (attributes, at) = cx.names.attributes_at(inode)?;
    attributes.trim_from.is_none().then_some((attributes, committed(at)))
}

/// Refreshes a file's attributes from its read lease, if it has one.
pub(in crate::ops) fn refresh_from_lease(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) -> bool {
    let Some((attributes, at)) = leased_attributes(cx, inode) else { return false };
    if cx.leases.has(inode, Rights::BUFFER_DATA) {
        files.update_from_cache(attributes, at);
    } else {
        files.update(&attributes, at);
    }
    true
}

/// A number that names the inode's lease under which its data may be cached. The file's attributes are then current.
pub(in crate::ops) fn data_lease(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) -> Option<u64> {
    if let Some(lease) = cx.leases.own(inode, Rights::DELEGATION) {
        return (!cx.leases.session_left(cx.now()).is_zero()).then_some(lease.seq | OF_WRITE_LEASE);
    }
    let lease = cx.names.data_lease(inode)?;
    files.get(inode).filter(|file| !file.open.has_writers() && file.backlog() == Backlog::Nothing)?;
    refresh_from_lease(cx, files, inode).then_some(lease)
}

/// The view that a read of a file would have if it was opened now, if a lease allows caching its data. The cached
/// attributes are then current. A lease of the file's own in the log ends in other ways, so the only one that may exist
/// is a write lease that has joined a read lease on the data. An open for writing ends that read lease.
pub(in crate::ops) fn unopened_view(cx: &Requester<'_>, inode: InodeId) -> Option<View> {
    let has_other_lease =
        cx.leases.get(inode).is_some_and(|own| own.rights != Rights::WRITE || !cx.leases.is_held(inode));
    if is_unsettled(&cx.leases, &cx.changes, inode) || cx.log.changes(inode) || has_other_lease {
        return None;
    }
    let lease = match cx.leases.may(inode, Rights::CACHE_ALL, cx.now()) {
        true => None,
        false => Some(cx.leases.read_ttl(cx.now()).and(cx.names.data_lease(inode))?),
    };
    let is_contended = cx.leases.is_contended(inode);
    Some(View { cache_epoch: cx.leases.cache_epoch(), lease, is_cached: true, is_contended, is_size_old: false })
}

/// Whether a fetch began before its file was opened, and the lease and the attributes are still those of then.
pub(in crate::ops) fn is_prefetch_current(cx: &Requester<'_>, fetch: &Fetch) -> bool {
    let is_same = |view: View| (view.cache_epoch, view.lease) == (fetch.view.cache_epoch, fetch.view.lease);
    fetch.prefetch.is_some_and(|prefetch| cx.names.version(fetch.inode) == Some(prefetch.version))
        && unopened_view(cx, fetch.inode).is_some_and(is_same)
}

/// The file of an inode, which is added if it is not in use.
pub(in crate::ops) fn file<'a>(
    leases: &Leases,
    now: Instant,
    files: &'a mut Files,
    attributes: &Attributes,
    at: LogIndex,
) -> &'a mut File {
    files.ensure(attributes, committed(at), leases.cover(attributes.inode), now)
}

/// The inode no longer exists.
pub(in crate::ops) fn on_gone(names: &mut NameCache, data: &mut FileData, inode: InodeId) {
    names.remove(inode);
    data.files.uncache(inode);
    if let Some(file) = data.files.touch(inode) {
        file.on_gone();
        data.buffer.recount(file);
    }
}

/// What may be cached of the answer to a request that was last sent at `sent_at`.
pub(in crate::ops) fn cacheable(
    cx: &Context,
    request: &Request,
    tag: &Tagged,
    sent_at: Instant,
    answer: &Answer,
) -> Option<Leased> {
    let leased = cx.leases.cacheable(request, tag.cache_epoch, sent_at, answer, cx.now())?;
    let may_change = !cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS) && cx.metadata.has_unannounced();
    (!may_change).then_some(leased)
}

/// Takes what an answer says, whether or not a call still waits for it. `leased`: what may be cached.
pub(in crate::ops) fn learn(
    cx: &mut Context,
    data: &mut FileData,
    request: &Request,
    tag: &Tagged,
    at: LogIndex,
    result: &Result<Outcome, ClientError>,
    leased: Option<&Leased>,
) {
    if leased.is_none() && matches!(request, Request::Mutate(_)) {
        if cx.leases.has(Scope::Volume, Rights::CACHE_ALL) {
            // It was sent before the grant and applied at some time since, so anything cached may predate it.
            cx.names.clear_to(at);
        } else if tag.bypasses_cache
            && tag.changed.all().next().is_some()
            && !matches!(result, Err(ClientError::Namespace(_)))
        {
            let shown = result.iter().flat_map(Outcome::attributes).map(|attributes| attributes.inode);
            for inode in tag.changed.all().chain(shown) {
                cx.names.forget(inode, at);
            }
        }
    }
    let outcome = match (result, request) {
        (Ok(outcome), _) => outcome,
        (Err(ClientError::Namespace(error)), Request::Query(query)) if leased.is_some() => {
            return learn::refusal(&mut cx.names, query, *error, at);
        }
        (Err(_), _) => return,
    };
    for attributes in outcome.attributes() {
        if matches!(request, Request::Mutate(_)) || !awaits_announcement(cx, &data.files, attributes.inode) {
            data.files.update(attributes, at);
        }
        data.atimes.follow(attributes);
        // A later local write must not be stamped earlier.
        cx.session.clock.not_before(attributes.ctime, cx.sink.now());
    }
    match (request, leased) {
        (Request::Query(query), Some(leased)) => learn::query(&mut cx.names, query, outcome, at, &leased.but),
        // Access times need no lease: nothing recalls them.
        (Request::Mutate(mutation), Some(_)) | (Request::Mutate(mutation @ Mutation::SetAccessTimes { .. }), None) => {
            learn::mutation(&mut cx.names, mutation, outcome, at);
            if mutation.leaves_whiteout()
                || matches!((mutation, outcome), (Mutation::Create { .. }, Outcome::Created { new: true, .. }))
            {
                // It has used quota that a reserved number stood for.
                cx.log.numbers.take();
            }
        }
        _ => {}
    }
    // This answer carries no attributes.
    if let Request::Mutate(Mutation::SetXattr { inode, name, .. }) = request
        && !name.starts_with(XATTR_PREFIX)
        && let Some(file) = data.files.get_mut(*inode)
    {
        file.on_xattr_set();
    }
    // The mount's own change of the open policy does not recall its turn.
    if let Request::Mutate(Mutation::SetXattr { inode, name, .. } | Mutation::RemoveXattr { inode, name }) = request
        && name.starts_with(XATTR_PREFIX)
        && let Some(file) = data.files.touch(*inode)
    {
        file.streak.on_policy(at, true);
    }
    if let Some(leased) = leased {
        learn_data_leases(&mut cx.requester(), &mut data.files, leased, outcome, at);
    }
    // No recall announces the deletion of an orphan. Even a sole mount foresees it only for its own orphans: the service
    // also keeps those of absent mounts for a while.
    let is_alone = cx.leases.has(Scope::Volume, Rights::CACHE_ALL);
    let is_new = matches!(outcome, Outcome::Created { .. } | Outcome::Removed { .. } | Outcome::Renamed { .. });
    for orphan in outcome.attributes().filter(|shown| shown.links == 0) {
        let is_own = is_new || data.files.is_open(orphan.inode);
        if !is_alone || !is_own {
            cx.names.forget(orphan.inode, at);
        }
    }
}

fn learn_data_leases(cx: &mut Requester<'_>, files: &mut Files, leased: &Leased, outcome: &Outcome, at: LogIndex) {
    let covers_all = leased.data.is_some() && matches!(outcome, Outcome::Directory { .. });
    let shown_files = outcome.attributes().filter(|shown| shown.kind == FileKind::File).map(|shown| shown.inode);
    for inode in shown_files.filter(|inode| leased.data == Some(*inode) || (covers_all && !leased.but.contains(inode)))
    {
        let is_new =
            cx.leases.needs_read_leases() && cx.names.grant_data_lease(inode, at) && cx.leases.is_contended(inode);
        if is_new && !cx.config.bugs.has(InjectedBug::BytesOutliveRecall) {
            files.uncache(inode);
        }
        let has_writers = files.get(inode).is_some_and(|file| file.open.has_writers());
        if is_new && !has_writers && cx.names.pages_leased_at(inode).is_some() {
            // They were filled beside a writer. If that was fenced, no recall has followed its last write.
            cx.sink.expire(Expired::Inodes(vec![inode]));
        }
        if let Some(file) = files.get_mut(inode) {
            file.poll.reset();
        }
    }
}

/// Whether the answer to a size commit may be waiting for the readers' kernels. A query must not bring that size first,
/// because `fdatasync` and an unlock would then not wait for them.
fn awaits_announcement(cx: &Context, files: &Files, inode: InodeId) -> bool {
    cx.leases.is_beside_readers(inode)
        && files.get(inode).is_some_and(|file| matches!(file.queue.current(), Some(Op::Commit { .. })))
}

//! Chooses the write leases to ask for, from the calls that have waited for the service.
//!
//! Two waits on one inode bring its lease. A program that changes many inodes once each gets them in batches instead.

use crate::call::{Call, CallId};
use crate::file::{File, Files};
use crate::lease::Wait;
use crate::namespace::{Found, Neighbours, Origin, Walk, is_ordinary_xattr};
use crate::ops::caching::prefetch;
use crate::ops::names::async_ops;
use crate::ops::state::requester::Requester;
use crate::sink::WaitFor;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{FileKind, Mutation, Outcome, Query};
use holdfast_wire::open::Access;

/// The most directories that are listed at once to find the inodes of a batch. By eye.
const LISTINGS_MAX: usize = 64;

/// Whether the mount can get write leases on inodes, and has a use for them.
pub(super) fn is_possible(cx: &Requester<'_>) -> bool {
    let is_live = cx.session.is_live() && !cx.config.read_only && !cx.is_recovering();
    is_live && !cx.leases.covers(Scope::Volume, Rights::WRITE) && cx.metadata.cluster.has_map()
}

/// A call on an inode waits for the service, which a write lease would have spared it.
pub(in crate::ops) fn missed(cx: &mut Requester<'_>, inode: InodeId) {
    if is_possible(cx) && cx.demand.waited(inode, Wait::Unleased, cx.sink.now()) >= 2 {
        cx.demand.want([inode]);
    }
}

/// The service has answered a request. Asks for what would have let the mount answer it.
pub(in crate::ops) fn follow_demand(cx: &mut Requester<'_>, request: &Request, outcome: Option<&Outcome>) {
    match (request, outcome) {
        // An answer that was not cached shows that other hosts change the directory.
        (Request::Query(Query::Lookup { parent, name }), _) if cx.names.entry(*parent, name) != Found::Unknown => {
            cx.demand.waited(*parent, Wait::Unlisted, cx.sink.now());
        }
        _ if !is_possible(cx) => {}
        (Request::Mutate(Mutation::Open { inode, access: Access::Write }), Some(_)) => missed(cx, *inode),
        _ if cx.config.async_ops_max == 0 => {}
        (
            Request::Mutate(create @ Mutation::Create { parent, .. }),
            Some(Outcome::Created { attributes, new: true, .. }),
        ) => {
            if !is_committed_anyway(cx, create) {
                missed(cx, *parent);
            }
            cx.demand.want((attributes.kind == FileKind::Directory).then_some(attributes.inode));
        }
        (
            Request::Mutate(
                Mutation::Unlink { parent, .. }
                | Mutation::RemoveDirectory { parent, .. }
                | Mutation::RemoveFoundDirectory { parent, .. },
            ),
            Some(_),
        ) => missed(cx, *parent),
        (Request::Mutate(rename @ Mutation::Rename { from_parent, to_parent, .. }), Some(_))
            if !is_committed_anyway(cx, rename) =>
        {
            missed(cx, *from_parent);
            if to_parent != from_parent {
                missed(cx, *to_parent);
            }
        }
        _ => {}
    }
}

/// Whether no lease would have spared a mutation its commit. Below feature level 6, a mutation does not say whether the
/// program has asked for `O_EXCL`.
pub(super) fn is_committed_anyway(cx: &Requester<'_>, mutation: &Mutation) -> bool {
    cx.metadata.cluster.has(Feature::HeldNames) && async_ops::may_take_contested_lock(cx, mutation)
}

// ---- batches ----

/// A write lease without which the mount cannot answer a call.
#[derive(Clone, Copy)]
struct Need<'a> {
    inode: InodeId,
    /// The entry by which the call names the inode.
    entry: Option<(InodeId, &'a FileName)>,
    /// The only kind of inode that more calls like this one would need.
    only: Option<FileKind>,
}

/// The leases that a call needs, with those of directories last. `None` if leases would not spare it the wait.
fn needs_of<'a>(cx: &mut Requester<'_>, files: &Files, call: &'a Call) -> Option<Vec<Need<'a>>> {
    if call.holds_name_in().is_some_and(|parent| async_ops::is_contested(cx, parent)) {
        return None;
    }
    let directory = |inode: &InodeId| Need { inode: *inode, entry: None, only: Some(FileKind::Directory) };
    // For a file that is being written, the open has decided. But an exclusive create asks for no lease, and programs go on
    // to set the new file's mode, owner and times.
    let is_new = |file: &File| !matches!(call, Call::Open { .. }) && file.open.is_unshared();
    let by_number = |inode: &InodeId, only| {
        let is_written = files.get(*inode).is_some_and(|file| file.open.has_writers() && !is_new(file));
        (!is_written).then_some(Need { inode: *inode, entry: None, only })
    };
    let mut by_name = |parent: &InodeId, name: &'a FileName| {
        Some(Need { inode: cx.names.entry(*parent, name).inode()?, entry: Some((*parent, name)), only: None })
    };
    Some(match call {
        Call::Open { inode, mode } if mode.write => vec![by_number(inode, Some(FileKind::File))?],
        _ if cx.config.async_ops_max == 0 => return None,
        Call::Create { parent, .. } => vec![directory(parent)],
        Call::Unlink { parent, name } | Call::RemoveDirectory { parent, name, .. } => {
            vec![by_name(parent, name)?, directory(parent)]
        }
        Call::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            let others = [by_name(from_parent, from_name)?, directory(from_parent), directory(to_parent)];
            by_name(to_parent, to_name).into_iter().chain(others).collect()
        }
        Call::SetAttributes { inode, set } if set.size.is_none() => vec![by_number(inode, None)?],
        Call::Link { inode, parent, .. } => vec![by_number(inode, Some(FileKind::File))?, directory(parent)],
        Call::SetAcl { inode, .. } => vec![by_number(inode, None)?],
        Call::SetXattr { inode, name, .. } | Call::RemoveXattr { inode, name } if is_ordinary_xattr(name) => {
            vec![by_number(inode, None)?]
        }
        _ => return None,
    })
}

/// Returns a call that may begin. In a series of changes, a call that lacks leases waits for them and for those of
/// their neighbours, which costs one commit for all.
pub(in crate::ops) fn admit(
    cx: &mut Requester<'_>,
    files: &Files,
    walk: &mut Walk,
    id: CallId,
    call: Call,
) -> Option<Call> {
    let Some(awaited) = awaited(cx, files, walk, &call) else { return Some(call) };
    cx.sink.calls.park(awaited, id, call);
    None
}

fn awaited(cx: &mut Requester<'_>, files: &Files, walk: &mut Walk, call: &Call) -> Option<WaitFor> {
    if !is_possible(cx) {
        return None;
    }
    let now = cx.now();
    let mut needs = needs_of(cx, files, call)?;
    for held in needs.extract_if(.., |need| cx.leases.has(need.inode, Rights::CHANGE)) {
        walk.series.on_use(held.inode, now);
    }
    let first = *needs.first()?;
    // A call asks once, because the leases may be recalled before it can use them.
    let has_asked = cx.demand.is_paused(first.inode, Wait::Series, now);
    if needs.iter().any(|need| cx.demand.is_paused(need.inode, Wait::Unleased, now)) {
        if has_asked {
            on_contended(cx, first.inode);
        }
        return None;
    }
    if needs.iter().all(|need| cx.demand.is_pending(need.inode)) {
        return walk.series.is_active(now).then_some(WaitFor::Leases);
    }
    let directory =
        first.entry.map(|(parent, _)| parent).or_else(|| cx.names.found_in(first.inode)).unwrap_or(first.inode);
    let is_removal = matches!(call, Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. });
    // Other hosts have no further use for what is removed.
    if has_asked || (!is_removal && cx.demand.is_paused(directory, Wait::SeriesIn, now)) {
        return None;
    }
    walk.series.on_miss(first.inode, is_removal, now);
    if !walk.series.is_active(now) {
        return None;
    }
    let found = find_neighbours(cx, walk, first, directory);
    if let Some(listed) = list_first(cx, walk, found.unlisted) {
        return Some(WaitFor::Listing(listed));
    }
    cx.demand.pause(first.inode, Wait::Series, now);
    walk.series.on_request(directory, &found.inodes);
    cx.demand.want(needs.iter().map(|need| need.inode).chain(found.inodes));
    needs.iter().all(|need| cx.demand.is_pending(need.inode)).then_some(WaitFor::Leases)
}

fn find_neighbours(cx: &Requester<'_>, walk: &Walk, need: Need<'_>, directory: InodeId) -> Neighbours {
    let now = cx.now();
    let tree = match need.only {
        // The credit would cover the directories of a far larger tree than the program has worked in.
        Some(FileKind::Directory) => Vec::new(),
        _ => walk.series.tree_around(cx.names, directory, |above| walk.has_listed(above, now)),
    };
    let origin = Origin { inode: need.inode, directory, name: need.entry.map(|(_, name)| name), tree };
    Neighbours::find(cx.names, &origin, walk.series.credit(), &|inode, kind| {
        need.only.is_none_or(|only| only == kind)
            && cx.leases.get(inode).is_none()
            && !cx.demand.is_pending(inode)
            && !cx.demand.is_paused(inode, Wait::Unleased, now)
    })
}

/// Lists directories whose entries belong into the next batch. Returns one to wait for: a listing costs less than the
/// commit of another batch.
fn list_first(cx: &mut Requester<'_>, walk: &mut Walk, mut unlisted: Vec<InodeId>) -> Option<InodeId> {
    let now = cx.now();
    unlisted.retain(|inode| walk.is_in_flight(*inode) || !cx.demand.is_paused(*inode, Wait::Unlisted, now));
    unlisted.truncate(LISTINGS_MAX);
    let last = *unlisted.last()?;
    if !cx.leases.may(Scope::Volume, Rights::CACHE_NAMES, now) || !walk.series.begin_listing() {
        return None;
    }
    for inode in unlisted {
        if !walk.is_in_flight(inode) {
            cx.demand.pause(inode, Wait::Unlisted, now);
            prefetch::list(cx, walk, inode, 0);
        }
    }
    Some(last)
}

/// Another host uses an inode, so it probably uses the inode's neighbours too.
pub(super) fn on_contended(cx: &mut Requester<'_>, inode: InodeId) {
    if let Some(directory) = cx.names.found_in(inode) {
        cx.demand.pause(directory, Wait::SeriesIn, cx.sink.now());
    }
}

//! Accepts, drains and releases the leases that the log records.
//!
//! * The mount releases a lease only when the service has everything that it buffered under it: asynchronous
//!   operations, data, size and locks. The release itself reports whether the file is open.
//! * The cache's contents are valid because of read leases, except what asynchronous operations have put there. So the
//!   mount serves nothing of an inode while its release is in flight, and keeps it only if the answer grants a read
//!   lease.
//! * An idle lease is released, so that other hosts neither wait for a recall nor depend on this host's liveness.

use super::context::{Context, FileData, Sharing};
use super::purpose::SessionPurpose;
use super::{acquire, cache, mappings, request};
use crate::compat;
use crate::config::Config;
use crate::effect::{Expired, Notice};
use crate::file::{File, Files, Pages, Record, Space};
use crate::lease::{Phase, State, WhenRecalled};
use crate::lock::Locks;
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InjectedBug, InodeId, LogIndex};
use holdfast_wire::lease::{BATCH_MAX, Grant, Leased, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request, Response};
use holdfast_wire::namespace::{FileKind, Mutation, Outcome};
use std::collections::BTreeSet;

// ---- grants ----

/// Starts to use a lease that held at `at`. Returns false if it may have ended since, or is of no use.
pub(super) fn accept(cx: &mut Context, data: &mut FileData, space: &mut Space, grant: Grant, at: LogIndex) -> bool {
    match grant.scope {
        Scope::Volume => {
            if !cx.leases.grant(grant, cx.sink.now()) {
                return false;
            }
            cx.names.clear_to(LogIndex(0));
            data.pages.clear();
            for file in data.files.touch_all() {
                file.on_volume_granted();
            }
            space.request_query();
            cx.sink.notify(Notice::VolumeGranted);
        }
        Scope::Inode(inode) => {
            if !cx.session.is_live() || !cx.leases.table.admits(inode, at) {
                return false;
            }
            let is_new = cx.leases.table.get(inode).is_none();
            if is_new && cache::data_lease(cx, data, inode).is_none() {
                // Cached data may be older than other hosts' writes.
                data.pages.remove_file(inode);
            }
            cx.leases.grant(grant, cx.sink.now());
            if let Some(file) = data.files.touch(inode) {
                file.on_granted(is_new, Some(at));
            }
        }
    }
    true
}

/// An open that was applied at `at` has brought a delegation.
pub(super) fn on_delegated(cx: &mut Context, data: &mut FileData, space: &mut Space, grant: Grant, at: LogIndex) {
    let Scope::Inode(inode) = grant.scope else { return };
    // A close or another open in flight may end it.
    let is_stable = |file: &File| !file.is_gone() && !file.open.is_closing() && !data.files.is_opening(inode);
    if cx.leases.table.get(inode).is_none() && data.files.get(inode).is_some_and(is_stable) {
        accept(cx, data, space, grant, at);
    }
}

pub(super) fn on_acquired(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    asked: &[InodeId],
    answer: &Answer,
) {
    let granted: BTreeSet<InodeId> = listed_in(answer).collect();
    let at = answer.applied;
    cx.sink.calls.wake(&WaitFor::Leases);
    cx.leases.demand.answered(asked.iter().copied().filter(|inode| !granted.contains(inode)), cx.sink.now());
    for scope in granted.into_iter().map(Scope::Inode) {
        if !accept(cx, data, space, Grant { scope, rights: Rights::WRITE, seq: at.0 }, at) {
            drain(cx, data, scope, at.0);
        }
    }
}

// ---- draining ----

/// Stops using a lease, and starts to commit what was buffered under it. `seq` is as in the recall.
pub(super) fn drain(cx: &mut Context, data: &mut FileData, scope: Scope, seq: u64) -> WhenRecalled {
    let found = cx.leases.recall(scope, seq);
    match (scope, found) {
        (Scope::Inode(inode), WhenRecalled::InUse) => {
            if let Some(file) = data.files.touch(inode) {
                file.set_recalled(true);
                request::hurry(cx, data, inode);
            }
        }
        (Scope::Inode(_), WhenRecalled::Unknown | WhenRecalled::Ending) => {}
        (Scope::Volume, WhenRecalled::InUse) => {
            drop_volume_caches(cx, data);
            cx.sink.notify(Notice::VolumeRecalled { event: seq });
            restart_reads_and_seeks(&mut cx.sink, data);
        }
        (Scope::Volume, WhenRecalled::Unknown) => {
            drop_volume_caches(cx, data);
            // The kernel may cache what only a superseded write lease covered, which the leader will not recall.
            cx.sink.expire(Expired::All);
        }
        // The newer recall has outdated a release in flight.
        (Scope::Volume, WhenRecalled::Ending) => cx.sink.calls.wake(&WaitFor::VolumeRelease),
    }
    found
}

/// Drains an inode's lease without a recall.
pub(super) fn give_up(cx: &mut Context, data: &mut FileData, inode: InodeId) {
    drain(cx, data, Scope::Inode(inode), 0);
}

fn drop_volume_caches(cx: &mut Context, data: &mut FileData) {
    // The quota behind the numbers was granted to a sole mount.
    cx.log.numbers.clear();
    cx.names.clear();
    data.pages.clear();
    for file in data.files.touch_all() {
        file.set_recalled(false);
    }
}

pub(crate) fn release_idle(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing) {
    for inode in cx.leases.sweep(cx.sink.now()) {
        // A lock that is held for long is recorded, so that administrators see it.
        let is_in_use =
            |file: &File| (file.open.has_writers() && !sharing.locks.has_unrecorded(inode)) || !file.is_committed();
        if !data.files.get(inode).is_some_and(is_in_use)
            && !mappings::delay_recall(cx, &data.files, &mut sharing.mappings, inode)
        {
            give_up(cx, data, inode);
        }
    }
}

/// Whether a file holds up no release.
pub(super) fn is_flushed(config: &Config, file: &File) -> bool {
    let is_sent = || file.data.dirty().is_empty() && file.data.is_flushing();
    file.is_settled() || (config.bugs.has(InjectedBug::ReleasedUnanswered) && is_sent())
}

fn is_drained(cx: &Context, files: &Files, sharing: &Sharing, inode: InodeId) -> bool {
    let bugs = cx.config.bugs;
    !cx.leases.table.is(inode, State::Draining)
        || ((files.get(inode).is_none_or(|file| is_flushed(&cx.config, file))
            || bugs.has(InjectedBug::ReturnedBeforeFlush))
            && (!cx.log.changes(inode) || bugs.has(InjectedBug::DirectoryReleasedBeforeCommit))
            && !sharing.locks.hand_overs.contains(inode)
            && sharing.guards.is_recorded(inode))
}

// ---- releases ----

/// Sends the releases of inodes and the request for leases that are due. The hand-overs of locks must have begun.
pub(super) fn settle(cx: &mut Context, data: &mut FileData, sharing: &Sharing) {
    // While the volume lease drains, it covers what was buffered under the leases that it has superseded.
    let is_draining = cx.leases.table.is_ending(Scope::Volume);
    if !matches!(cx.session.phase(), Phase::Live | Phase::Leaving) || cx.is_recovering() || is_draining {
        return;
    }
    let drained = cx.leases.table.draining().filter(|inode| is_drained(cx, &data.files, sharing, *inode));
    let drained: Vec<Scope> = drained.map(Scope::Inode).collect();
    for scopes in drained.chunks(BATCH_MAX) {
        release(cx, data, scopes);
    }
    if let Some(inodes) = cx.leases.next_request(acquire::is_possible(cx)) {
        request::session(cx, Request::Mutate(Mutation::Acquire { inodes }), SessionPurpose::Acquire);
    } else if !cx.leases.demand.is_asking() {
        cx.sink.calls.wake(&WaitFor::Leases);
    }
    cx.leases.schedule_sweep(&mut cx.sink);
}

/// Releases drained leases.
pub(super) fn release(cx: &mut Context, data: &mut FileData, scopes: &[Scope]) {
    let mut releases = Vec::new();
    let mut expired = Vec::new();
    for scope in scopes.iter().copied() {
        let Some(lease) = cx.leases.table.release(scope) else { continue };
        let mut open = Vec::new();
        match scope {
            Scope::Volume => {
                open.extend(data.files.iter_mut().filter_map(|file| Some((file.inode(), file.open.report()?))))
            }
            Scope::Inode(_) if lease.rights == Rights::NONE => {}
            Scope::Inode(inode) => {
                restart_reads(&mut cx.sink, data, |of| of == inode);
                if let Some(access) = data.files.touch(inode).and_then(|file| file.on_release(cx.sink.now())) {
                    open.push((inode, access));
                }
                expired.push((inode, None));
            }
        }
        releases.push(Release { scope, rights: lease.rights, seq: lease.seq, open });
    }
    cx.sink.expire_with_entries(expired);
    for (request, releases) in compat::release_requests(releases, cx.metadata.cluster.level()) {
        request::session(cx, request, SessionPurpose::Release(releases));
    }
}

/// Other hosts may write from now on, so a read must not combine bytes from before and after.
fn restart_reads(sink: &mut Sink, data: &mut FileData, matches: impl Fn(InodeId) -> bool) {
    for read in data.reads.numbers_of(matches).into_iter().filter_map(|number| data.reads.take(number)) {
        data.files.touch(read.inode);
        sink.calls.restart(read.id, read.call());
    }
}

fn restart_reads_and_seeks(sink: &mut Sink, data: &mut FileData) {
    restart_reads(sink, data, |_| true);
    data.seeks.restart_all(&mut sink.calls);
}

/// The inodes in the answer to a request about leases. A server that does not know the request has granted none.
pub(super) fn listed_in(answer: &Answer) -> impl Iterator<Item = InodeId> {
    match &answer.result {
        Ok(Response::Outcome(Outcome::Leases(inodes))) => inodes.iter().copied(),
        _ => [].iter().copied(),
    }
}

/// Releases are answered. If the answer is `leased`, the inodes that it lists have read leases instead.
pub(super) fn on_released(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    locks: &mut Locks,
    releases: Vec<Release>,
    answer: &Answer,
    leased: Option<Leased>,
) {
    let is_read_leased = |inode: &InodeId| leased.as_ref().is_some_and(|leased| !leased.but.contains(inode));
    let listed: BTreeSet<InodeId> = listed_in(answer).filter(is_read_leased).collect();
    let at = answer.applied;
    let mut uncovered = Vec::new();
    for release in releases {
        let Scope::Inode(inode) = release.scope else {
            on_volume_released(cx, data, space, &release, answer);
            continue;
        };
        let rights = cx.leases.table.released(release.scope, at);
        locks.on_lease_released(inode);
        let mut is_written = false;
        if let Some(file) = data.files.touch(inode) {
            file.set_recalled(false);
            is_written = file.open.has_writers();
            let is_recorded = !release.open.is_empty() && !cx.leases.covers(inode, Rights::TRACK_OPENS);
            if is_recorded && file.open.record() != Record::No {
                file.open.note(Record::Yes, false);
            }
        }
        if rights == Rights::NONE {
            continue;
        }
        if !listed.contains(&inode) {
            cx.names.forget(inode, at);
        }
        match cx.names.peek(inode).map(|known| known.kind == FileKind::File) {
            Some(true) if !is_written => _ = cx.names.grant_data_lease(inode, at),
            Some(false) => {}
            Some(true) | None => uncovered.push(inode),
        }
    }
    drop_data(&mut cx.sink, &mut data.pages, uncovered);
}

fn on_volume_released(cx: &mut Context, data: &mut FileData, space: &mut Space, release: &Release, answer: &Answer) {
    let Release { scope, rights, seq, .. } = *release;
    if !cx.leases.table.get(scope).is_some_and(|lease| lease.state == State::Releasing && lease.seq == seq) {
        // A newer recall has outdated this release.
        return;
    }
    if answer.result.is_err() {
        cx.leases.table.release_failed(scope);
        return cx.sink.calls.wake(&WaitFor::VolumeRelease);
    }
    cx.leases.table.released(scope, answer.applied);
    cx.metadata.adapter.on_volume_released(cx.sink.now());
    for tag in cx.metadata.tags_mut() {
        tag.bypasses_cache = true;
        tag.is_unannounced = tag.changed.all().next().is_some();
    }
    restart_reads_and_seeks(&mut cx.sink, data);
    for file in data.files.touch_all() {
        file.open.note(if file.open.is_open() { Record::Yes } else { Record::No }, false);
        file.size.forget_mark();
    }
    // The mount keeps what it is writing to.
    cx.leases.demand.want(data.files.iter().filter(|file| file.open.has_writers()).map(File::inode));
    if cx.leases.take_regrant() {
        accept(cx, data, space, Grant { scope, rights, seq: cx.metadata.adapter.event_seen() }, answer.applied);
    }
    cx.sink.calls.wake(&WaitFor::VolumeRelease);
}

/// Drops the cached data of files, here and in the kernel, because no lease covers it.
pub(super) fn drop_data(sink: &mut Sink, pages: &mut Pages, inodes: Vec<InodeId>) {
    for inode in inodes.iter() {
        pages.remove_file(*inode);
    }
    sink.expire(Expired::Inodes(inodes));
}

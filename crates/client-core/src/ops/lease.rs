//! Accepts, drains and releases the leases that the log records.
//!
//! * The mount releases a lease only when the service has everything that it buffered under it: asynchronous
//!   operations, data, size and locks. The release itself reports whether the file is open.
//! * The cache's contents are valid because of read leases, except what asynchronous operations have put there. So the
//!   mount serves nothing of an inode while its release is in flight, and keeps it only if the answer grants a read
//!   lease.
//! * An idle lease is released, so that other hosts neither wait for a recall nor depend on this host's liveness.

use super::mount::Mount;
use super::purpose::SessionPurpose;
use super::{acquire, cache, mappings, request};
use crate::compat;
use crate::effect::{Expired, Notice};
use crate::file::{File, Record};
use crate::lease::{Phase, State, WhenRecalled};
use crate::sink::WaitFor;
use holdfast_types::{InjectedBug, InodeId, LogIndex};
use holdfast_wire::lease::{BATCH_MAX, Grant, Leased, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::namespace::{FileKind, Mutation};
use std::collections::BTreeSet;

// ---- grants ----

/// Starts to use a lease that held at `at`. Returns false if it may have ended since, or is of no use.
pub(super) fn accept(cx: &mut Mount, grant: Grant, at: LogIndex) -> bool {
    match grant.scope {
        Scope::Volume => {
            if !cx.leases.grant(grant, cx.sink.now()) {
                return false;
            }
            cx.names.clear_to(LogIndex(0));
            cx.pages.clear();
            cx.files.touch_all().for_each(File::on_volume_granted);
            cx.space.request_query();
            cx.sink.notify(Notice::VolumeGranted);
        }
        Scope::Inode(inode) => {
            if !cx.session.is_live() || !cx.leases.table.admits(inode, at) {
                return false;
            }
            let is_new = cx.leases.table.get(inode).is_none();
            if is_new && cache::data_lease(cx, inode).is_none() {
                // Cached data may be older than other hosts' writes.
                cx.pages.remove_file(inode);
            }
            cx.leases.grant(grant, cx.sink.now());
            if let Some(file) = cx.files.touch(inode) {
                file.on_granted(is_new, Some(at));
            }
        }
    }
    true
}

/// An open that was applied at `at` has brought a delegation.
pub(super) fn on_delegated(cx: &mut Mount, grant: Grant, at: LogIndex) {
    let Scope::Inode(inode) = grant.scope else { return };
    // A close or another open in flight may end it.
    let is_stable = |file: &File| !file.is_gone() && !file.open.is_closing() && !cx.files.is_opening(inode);
    if cx.leases.table.get(inode).is_none() && cx.files.get(inode).is_some_and(is_stable) {
        accept(cx, grant, at);
    }
}

pub(super) fn on_acquired(cx: &mut Mount, asked: &[InodeId], granted: BTreeSet<InodeId>, at: LogIndex) {
    cx.sink.calls.wake(&WaitFor::Leases);
    cx.leases.demand.answered(asked.iter().copied().filter(|inode| !granted.contains(inode)), cx.sink.now());
    for scope in granted.into_iter().map(Scope::Inode) {
        if !accept(cx, Grant { scope, rights: Rights::WRITE, seq: at.0 }, at) {
            drain(cx, scope, at.0);
        }
    }
}

// ---- draining ----

/// Stops using a lease, and starts to commit what was buffered under it. `seq` is as in the recall.
pub(super) fn drain(cx: &mut Mount, scope: Scope, seq: u64) -> WhenRecalled {
    let found = cx.leases.recall(scope, seq);
    match (scope, found) {
        (Scope::Inode(inode), WhenRecalled::InUse) => {
            if let Some(file) = cx.files.touch(inode) {
                file.set_recalled(true);
                request::hurry(cx, inode);
            }
        }
        (Scope::Inode(_), WhenRecalled::Unknown | WhenRecalled::Ending) => {}
        (Scope::Volume, WhenRecalled::InUse) => {
            drop_volume_caches(cx);
            cx.sink.notify(Notice::VolumeRecalled { event: seq });
            restart_reads_and_seeks(cx);
        }
        (Scope::Volume, WhenRecalled::Unknown) => {
            drop_volume_caches(cx);
            // The kernel may cache what only a superseded write lease covered, which nobody will recall.
            cx.sink.expire(Expired::All);
        }
        // The newer recall has outdated a release in flight.
        (Scope::Volume, WhenRecalled::Ending) => cx.sink.calls.wake(&WaitFor::VolumeRelease),
    }
    found
}

/// Drains an inode's lease without a recall.
pub(super) fn give_up(cx: &mut Mount, inode: InodeId) {
    drain(cx, Scope::Inode(inode), 0);
}

fn drop_volume_caches(cx: &mut Mount) {
    // The quota behind the numbers was granted to a sole mount.
    cx.log.numbers.clear();
    cx.names.clear();
    cx.pages.clear();
    cx.files.touch_all().for_each(|file| file.set_recalled(false));
}

pub(crate) fn release_idle(cx: &mut Mount) {
    for inode in cx.leases.sweep(cx.sink.now()) {
        // A lock that is held for long is recorded, so that administrators see it.
        let is_in_use =
            |file: &File| (file.open.has_writers() && !cx.locks.has_unrecorded(inode)) || !file.is_committed();
        if !cx.files.get(inode).is_some_and(is_in_use) && !mappings::delay_recall(cx, inode) {
            give_up(cx, inode);
        }
    }
}

/// Whether a file holds up no release.
pub(super) fn is_flushed(cx: &Mount, file: &File) -> bool {
    let is_sent = || file.data.dirty().is_empty() && file.data.is_flushing();
    file.is_settled() || (cx.config.bugs.has(InjectedBug::ReleasedUnanswered) && is_sent())
}

fn is_drained(cx: &Mount, inode: InodeId) -> bool {
    let bugs = cx.config.bugs;
    !cx.leases.table.is(inode, State::Draining)
        || ((cx.files.get(inode).is_none_or(|file| is_flushed(cx, file)) || bugs.has(InjectedBug::ReturnedBeforeFlush))
            && (!cx.log.changes(inode) || bugs.has(InjectedBug::DirectoryReleasedBeforeCommit))
            && !cx.locks.hand_overs.contains(inode)
            && cx.guards.is_recorded(inode))
}

// ---- releases ----

/// Sends the releases of inodes and the request for leases that are due. The hand-overs of locks must have begun.
pub(super) fn settle(cx: &mut Mount) {
    // While the volume lease drains, it covers what was buffered under the leases that it has superseded.
    let is_draining = cx.leases.table.is_ending(Scope::Volume);
    if !matches!(cx.session.phase(), Phase::Live | Phase::Leaving) || cx.is_recovering() || is_draining {
        return;
    }
    let drained = cx.leases.table.draining().filter(|inode| is_drained(cx, *inode));
    let drained: Vec<Scope> = drained.map(Scope::Inode).collect();
    drained.chunks(BATCH_MAX).for_each(|scopes| release(cx, scopes));
    if let Some(inodes) = cx.leases.next_request(acquire::is_possible(cx)) {
        request::session(cx, Request::Mutate(Mutation::Acquire { inodes }), SessionPurpose::Acquire);
    } else if !cx.leases.demand.is_asking() {
        cx.sink.calls.wake(&WaitFor::Leases);
    }
    cx.leases.schedule_sweep(&mut cx.sink);
}

/// Releases drained leases.
pub(super) fn release(cx: &mut Mount, scopes: &[Scope]) {
    let (mut releases, mut expired) = (Vec::new(), Vec::new());
    for scope in scopes.iter().copied() {
        let Some(lease) = cx.leases.table.release(scope) else { continue };
        let mut open = Vec::new();
        match scope {
            Scope::Volume => {
                open.extend(cx.files.iter_mut().filter_map(|file| Some((file.inode(), file.open.report()?))))
            }
            Scope::Inode(_) if lease.rights == Rights::NONE => {}
            Scope::Inode(inode) => {
                restart_reads(cx, |of| of == inode);
                if let Some(access) = cx.files.touch(inode).and_then(|file| file.on_release(cx.sink.now())) {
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
fn restart_reads(cx: &mut Mount, matches: impl Fn(InodeId) -> bool) {
    for read in cx.reads.numbers_of(matches).into_iter().filter_map(|number| cx.reads.take(number)) {
        cx.files.touch(read.inode);
        cx.sink.calls.restart(read.id, read.call());
    }
}

fn restart_reads_and_seeks(cx: &mut Mount) {
    restart_reads(cx, |_| true);
    cx.seeks.restart_all(&mut cx.sink.calls);
}

/// Releases are answered. If the answer is `leased`, the `listed` inodes have read leases instead.
pub(super) fn on_released(
    cx: &mut Mount,
    releases: Vec<Release>,
    answer: &Answer,
    mut listed: BTreeSet<InodeId>,
    leased: Option<Leased>,
) {
    listed.retain(|inode| leased.as_ref().is_some_and(|leased| !leased.but.contains(inode)));
    let (at, mut uncovered) = (answer.applied, Vec::new());
    for release in releases {
        let Scope::Inode(inode) = release.scope else {
            on_volume_released(cx, &release, answer);
            continue;
        };
        let rights = cx.leases.table.released(release.scope, at);
        cx.locks.on_lease_released(inode);
        let mut is_written = false;
        if let Some(file) = cx.files.touch(inode) {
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
    drop_data(cx, uncovered);
}

fn on_volume_released(cx: &mut Mount, release: &Release, answer: &Answer) {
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
    cx.adapter.on_volume_released(cx.sink.now());
    for tag in cx.metadata.tags_mut() {
        tag.bypasses_cache = true;
        tag.is_unannounced = tag.changed.all().next().is_some();
    }
    restart_reads_and_seeks(cx);
    for file in cx.files.touch_all() {
        file.open.note(if file.open.is_open() { Record::Yes } else { Record::No }, false);
        file.size.forget_mark();
    }
    // The mount keeps what it is writing to.
    cx.leases.demand.want(cx.files.iter().filter(|file| file.open.has_writers()).map(File::inode));
    if cx.leases.take_regrant() {
        accept(cx, Grant { scope, rights, seq: cx.adapter.event_seen() }, answer.applied);
    }
    cx.sink.calls.wake(&WaitFor::VolumeRelease);
}

/// Drops the cached data of files, here and in the kernel, because no lease covers it.
pub(super) fn drop_data(cx: &mut Mount, inodes: Vec<InodeId>) {
    inodes.iter().for_each(|inode| cx.pages.remove_file(*inode));
    cx.sink.expire(Expired::Inodes(inodes));
}

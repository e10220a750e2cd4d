//! Accepts, drains and releases the leases that the log records.
//!
//! * The mount releases a lease only when the service has everything that it buffered under it: asynchronous
//!   operations, data, size and locks. The release itself reports whether the file is open.
//!   After a local unlock, it also waits for the mount's earlier changes of other inodes.
//! * The cache's contents are valid because of read leases, except what asynchronous operations have put there. So the
//!   mount serves nothing of an inode while its release is in flight, and keeps it only if the answer grants a read
//!   lease.
//! * An idle lease is released, so that other hosts neither wait for a recall nor depend on this host's liveness.

use super::{acquire, hand_overs, mappings};
use crate::config::Config;
use crate::effect::{Expired, Notice};
use crate::file::{Backlog, File, Files, Record, Space};
use crate::lease::{Phase, Released, WhenRecalled};
use crate::lease_messages;
use crate::lock::Locks;
use crate::ops::caching::{cache, revalidate};
use crate::ops::chunks;
use crate::ops::reading::atime;
use crate::ops::state::context::{Context, FileData, Sharing};
use crate::ops::state::purpose::SessionPurpose;
use crate::sink::{Sink, WaitFor};
use holdfast_types::{InjectedBug, InodeId, LogIndex, check};
use holdfast_wire::lease::{BATCH_MAX, Grant, Leased, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Request, Response};
use holdfast_wire::namespace::{FileKind, Mutation, Outcome};
use std::collections::BTreeSet;

// ---- grants ----

/// Starts to use a lease that held at `at`. Returns false if it may have ended since, or is of no use.
pub(in crate::ops) fn accept(
    cx: &mut Context,
    files: &mut Files,
    space: &mut Space,
    grant: Grant,
    at: LogIndex,
) -> bool {
    match grant.scope {
        Scope::Volume => {
            if !cx.leases.grant(grant, cx.sink.now()) {
                return false;
            }
            revalidate::suspend_read_leased(cx, files);
            cx.names.clear_to(LogIndex(0));
            files.uncache_all();
            for file in files.touch_all() {
                file.on_volume_granted(cx.leases.cover(file.inode()));
            }
            space.request_query();
            cx.sink.notify(Notice::VolumeGranted);
        }
        Scope::Inode(inode) => {
            if check!("an outdated write lease is declined", !cx.session.is_live() || !cx.leases.admits(inode, at)) {
                return false;
            }
            let is_new = cx.leases.get(inode).is_none();
            let is_cached_unopened =
                files.get(inode).is_none() && cache::unopened_view(&cx.requester(), inode).is_some();
            if check!(
                "a new write lease drops cached data",
                is_new && !is_cached_unopened && cache::data_lease(&mut cx.requester(), files, inode).is_none()
            ) {
                // Cached data may be older than other hosts' writes.
                files.uncache(inode);
            }
            cx.leases.grant(grant, cx.sink.now());
            if let Some(file) = files.touch(inode) {
                file.on_granted(cx.leases.cover(inode), is_new, Some(at));
            }
        }
    }
    true
}

/// An open that was applied at `at` has brought a delegation.
pub(in crate::ops) fn on_delegated(cx: &mut Context, files: &mut Files, space: &mut Space, grant: Grant, at: LogIndex) {
    let Scope::Inode(inode) = grant.scope else { return };
    // A close or another open in flight may end it.
    let is_stable = |file: &File| !file.is_gone() && !file.open.is_closing() && !files.is_opening(inode);
    if cx.leases.get(inode).is_none() && files.get(inode).is_some_and(is_stable) {
        accept(cx, files, space, grant, at);
    }
}

pub(in crate::ops) fn on_acquired(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    asked: &[InodeId],
    answer: &Answer,
) {
    let granted: BTreeSet<InodeId> = listed_in(answer).collect();
    let at = answer.applied;
    cx.sink.calls.wake(&WaitFor::Leases);
    cx.demand.answered(asked.iter().copied().filter(|inode| !granted.contains(inode)), cx.sink.now());
    for inode in granted {
        let grant = Grant { scope: inode.into(), rights: Rights::WRITE, seq: at.0 };
        if !accept(cx, &mut data.files, space, grant, at) {
            decline(cx, data, inode, at);
        }
    }
}

/// Releases a lease that [`accept`] has refused. A weaker one that a writer uses stays, because only a hand-over may end
/// it. Its release then ends both.
pub(super) fn decline(cx: &mut Context, data: &mut FileData, inode: InodeId, at: LogIndex) {
    let is_in_use = cx.leases.is_held(inode) && data.files.get(inode).is_some_and(|file| file.open.has_writers());
    if !(is_in_use && hand_overs::are_required(&cx.config, &cx.metadata.cluster)) {
        drain(cx, data, inode.into(), at.0);
    }
}

// ---- draining ----

/// Stops using a lease, and starts to commit what was buffered under it. `seq` is as in the recall.
pub(super) fn drain(cx: &mut Context, data: &mut FileData, scope: Scope, seq: u64) -> WhenRecalled {
    let found = cx.leases.recall(scope, seq);
    match (scope, found) {
        (Scope::Inode(inode), WhenRecalled::InUse) => {
            if let Some(file) = data.files.touch(inode) {
                file.follow(cx.leases.cover(inode));
                chunks::hurry(&mut cx.requester(), data, inode);
            }
        }
        (Scope::Inode(_), WhenRecalled::Unknown | WhenRecalled::Ending) => {}
        (Scope::Volume, WhenRecalled::InUse) => {
            drop_volume_caches(cx, &mut data.files);
            cx.sink.notify(Notice::VolumeRecalled { event: seq });
            restart_reads_and_seeks(&mut cx.sink, data);
        }
        (Scope::Volume, WhenRecalled::Unknown) => {
            drop_volume_caches(cx, &mut data.files);
            // The kernel may cache what only a superseded write lease covered, which the leader will not recall.
            cx.sink.expire(Expired::All);
        }
        // The newer recall has outdated a release in flight.
        (Scope::Volume, WhenRecalled::Ending) => cx.sink.calls.wake(&WaitFor::VolumeRelease),
    }
    found
}

/// Drains an inode's lease without a recall.
pub(in crate::ops) fn give_up(cx: &mut Context, data: &mut FileData, inode: InodeId) {
    drain(cx, data, Scope::Inode(inode), 0);
}

fn drop_volume_caches(cx: &mut Context, files: &mut Files) {
    // The quota behind the numbers was granted to a sole mount.
    cx.log.numbers.clear();
    cx.names.clear();
    files.uncache_all();
    files.follow_all(&cx.leases);
}

pub(crate) fn release_idle(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing) {
    cx.demand.age(cx.sink.now());
    cx.turns.age(cx.sink.now());
    for inode in cx.leases.sweep(cx.sink.now()) {
        // A lock that is held for long is recorded, so that administrators see it.
        let is_in_use = |file: &File| {
            (file.open.has_writers() && !sharing.locks.has_unrecorded(inode)) || file.backlog() < Backlog::Reservation
        };
        // Readers should not depend on a host that has stopped writing.
        if (cx.leases.is_beside_readers(inode) || !data.files.get(inode).is_some_and(is_in_use))
            && !mappings::delay_recall(&mut cx.requester(), &data.files, &mut sharing.mappings, inode)
        {
            give_up(cx, data, inode);
        }
    }
}

/// Whether a file holds up no release.
fn is_flushed(config: &Config, file: &File) -> bool {
    let is_sent = || file.data.dirty().is_empty() && file.data.is_flushing();
    file.backlog() == Backlog::Nothing || (config.bugs.has(InjectedBug::ReleasedUnanswered) && is_sent())
}

/// Whether the service has everything that was buffered in a scope.
fn is_drained(cx: &Context, files: &Files, sharing: &Sharing, scope: Scope) -> bool {
    let bugs = cx.config.bugs;
    match scope {
        // Nothing was buffered under a lease without rights.
        Scope::Inode(inode) if !cx.leases.is_draining(inode) => true,
        Scope::Inode(inode) => {
            let is_stored = files.get(inode).is_none_or(|file| is_flushed(&cx.config, file));
            (!check!("a release waits for a file's writes", !is_stored) || bugs.has(InjectedBug::ReturnedBeforeFlush))
                && (!check!("a release waits for directory operations", cx.log.changes(inode))
                    || bugs.has(InjectedBug::DirectoryReleasedBeforeCommit))
                && !check!("a release waits for its locks", sharing.locks.hand_overs.contains(inode))
                && !check!("a release waits after a local unlock", sharing.unlocks.barrier_of(inode).is_some())
                && !check!("a release waits for a guard", !sharing.guards.is_recorded(inode))
        }
        Scope::Volume => {
            // The service may not record a create, or an open from an earlier cache epoch.
            let is_opening =
                cx.metadata.opens().any(|tag| tag.purpose.is_create() || tag.cache_epoch != cx.leases.cache_epoch());
            // Locks and guards end with the session, so an unmount alone does not wait for them.
            let is_handing_over = cx.leases.is_releasable(scope)
                && (!sharing.locks.hand_overs.is_empty()
                    || !sharing.guards.are_all_recorded()
                    || mappings::any_awaits_sync(&cx.config, &cx.metadata.cluster, cx.sink.now(), files, sharing));
            !check!("the volume's release waits for an open", is_opening)
                && !check!("the volume's release waits for locks or guards", is_handing_over)
                && !check!("the volume's release waits for directory operations", !cx.log.is_empty())
                && !check!(
                    "the volume's release waits for writes",
                    files.any_waits(|file| !is_flushed(&cx.config, file))
                )
        }
    }
}

/// Returns whether the service has everything of the whole volume. The access times and the uses go last.
pub(in crate::ops) fn drain_all(cx: &mut Context, data: &mut FileData, sharing: &Sharing) -> bool {
    if cx.is_recovering() || !is_drained(cx, &data.files, sharing, Scope::Volume) {
        return false;
    }
    if !data.atimes.is_empty() {
        atime::send(&mut cx.requester(), &mut data.atimes);
        return false;
    }
    report_uses(cx)
}

/// Reports the uses of the volume lease, which is about to end. Returns whether that is done.
fn report_uses(cx: &mut Context) -> bool {
    let is_needed = cx.leases.covers(Scope::Volume, Rights::TRACK_OPENS) && cx.metadata.cluster.has_map();
    let event = cx.metadata.adapter.event_seen();
    if !is_needed || cx.leases.are_uses_reported(event) {
        return true;
    }
    if let Some(report) = cx.leases.begin_use_report(event) {
        cx.requester().session_request(Request::ReportUses(report), SessionPurpose::ReportUses);
    }
    false
}

// ---- releases ----

/// Sends the releases of inodes and the request for leases that are due. The hand-overs of locks must have begun.
pub(in crate::ops) fn settle(cx: &mut Context, files: &mut Files, sharing: &Sharing) {
    // While the volume lease drains, it covers what was buffered under the leases that it has superseded.
    let is_draining = cx.leases.is_ending(Scope::Volume);
    if !matches!(cx.session.phase(), Phase::Live | Phase::Leaving) || cx.is_recovering() || is_draining {
        return;
    }
    let draining = cx.leases.draining().map(Scope::Inode);
    let drained: Vec<Scope> = draining.filter(|scope| is_drained(cx, files, sharing, *scope)).collect();
    for scopes in drained.chunks(BATCH_MAX) {
        release(cx, files, scopes);
    }
    let may_acquire = acquire::is_possible(&cx.requester());
    if let Some(inodes) = cx.demand.next_request(|inode| may_acquire && cx.leases.would_gain(*inode)) {
        cx.requester().session_request(Request::Mutate(Mutation::Acquire { inodes }), SessionPurpose::Acquire);
    } else if !cx.demand.is_asking() {
        cx.sink.calls.wake(&WaitFor::Leases);
    }
    cx.leases.schedule_sweep(&mut cx.sink, !cx.demand.is_at_rest() || !cx.turns.is_empty());
}

/// Releases the volume lease once it is drained. A mount that is leaving detaches instead.
pub(in crate::ops) fn settle_volume(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing) {
    sharing.mappings.volume_progress_at.take_if(|_| !cx.leases.is_ending(Scope::Volume));
    let is_due = cx.leases.is_releasable(Scope::Volume) && *cx.session.phase() != Phase::Leaving;
    // `drain_all` looks at every file once all are drained, so it does not run again until the last hand-over has ended.
    let has_begun = sharing.mappings.volume_progress_at.is_some();
    if is_due
        && !sharing.feed.subscription.is_resting()
        && (has_begun || drain_all(cx, data, sharing))
        && hand_overs::hand_over_volume(cx, &data.files, &mut sharing.mappings)
        && (!has_begun || drain_all(cx, data, sharing))
    {
        release(cx, &mut data.files, &[Scope::Volume]);
    }
}

/// Releases drained leases.
fn release(cx: &mut Context, files: &mut Files, scopes: &[Scope]) {
    let mut releases = Vec::new();
    let mut expired = Vec::new();
    for scope in scopes.iter().copied() {
        let Some(lease) = cx.leases.release(scope) else { continue };
        let mut open = Vec::new();
        match scope {
            Scope::Volume => open.extend(files.iter_mut().filter_map(|file| Some((file.inode(), file.open.report()?)))),
            Scope::Inode(_) if lease.rights == Rights::NONE => {}
            Scope::Inode(inode) => {
                // Other hosts may write from now on.
                files.restart_reads(&mut cx.sink.calls, |of| {
                    check!("a release restarts the reads of its file", of == inode)
                });
                let is_safe = files.get(inode).is_none_or(|file| !file.has_unsafe_data()) && !cx.log.changes(inode);
                cx.sink.ensure(is_safe, "a lease is released after all that was buffered under it");
                if let Some(access) = files.touch(inode).and_then(|file| file.on_release(cx.sink.now())) {
                    open.push((inode, access));
                }
                expired.push((inode, None));
            }
        }
        releases.push(Release { scope, rights: lease.rights, seq: lease.seq, open });
    }
    cx.sink.expire_with_entries(expired);
    for (request, releases) in lease_messages::release_requests(releases) {
        cx.requester().session_request(request, SessionPurpose::Release(releases));
    }
}

/// Other hosts may write soon, and an answer must not combine what was there before and after.
fn restart_reads_and_seeks(sink: &mut Sink, data: &mut FileData) {
    data.files.restart_reads(&mut sink.calls, |_| true);
    data.seeks.restart_all(&mut sink.calls);
}

/// The inodes in the answer to a request about leases. A server that does not know the request has granted none.
pub(in crate::ops) fn listed_in(answer: &Answer) -> impl Iterator<Item = InodeId> {
    match &answer.result {
        Ok(Response::Outcome(Outcome::Leases(inodes))) => inodes.iter().copied(),
        _ => [].iter().copied(),
    }
}

/// Releases are answered. If the answer is `leased`, the inodes that it lists have read leases instead.
pub(in crate::ops) fn on_released(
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
        let (rights, is_regranted) = match cx.leases.on_released(&release, answer) {
            Released::Done { rights, is_regranted } => (rights, is_regranted),
            Released::Refused => {
                cx.sink.calls.wake(&WaitFor::VolumeRelease);
                continue;
            }
            Released::Outdated => continue,
        };
        let Scope::Inode(inode) = release.scope else {
            begin_sharing(cx, data);
            if is_regranted {
                let grant = cx.metadata.adapter.volume_grant();
                accept(cx, &mut data.files, space, grant, at);
            }
            cx.sink.calls.wake(&WaitFor::VolumeRelease);
            continue;
        };
        locks.on_lease_released(inode);
        let mut is_written = false;
        if let Some(file) = data.files.touch(inode) {
            file.follow(cx.leases.cover(inode));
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
            // Other hosts may have kept a file open for writing during a turn.
            Some(true) if !is_written && rights.has(Rights::CACHE_DATA) => _ = cx.names.grant_data_lease(inode, at),
            Some(false) => {}
            Some(true) | None => uncovered.push(inode),
        }
    }
    drop_data(&mut cx.sink, &mut data.files, uncovered);
}

/// The volume lease is released, so other hosts may use every inode.
fn begin_sharing(cx: &mut Context, data: &mut FileData) {
    cx.metadata.adapter.on_volume_released(cx.sink.now());
    for tag in cx.metadata.tags_mut() {
        tag.bypasses_cache = true;
    }
    cx.metadata.mark_unannounced(|tag| tag.changed.all().next().is_some());
    restart_reads_and_seeks(&mut cx.sink, data);
    for file in data.files.touch_all() {
        file.open.note(if file.open.is_open() { Record::Yes } else { Record::No }, false);
        file.size.forget_mark();
        file.follow(cx.leases.cover(file.inode()));
    }
    // The mount keeps what it is writing to.
    cx.demand.want(data.files.iter().filter(|file| file.open.has_writers()).map(File::inode));
}

/// Drops the cached data of files, here and in the kernel, because no lease covers it.
pub(in crate::ops) fn drop_data(sink: &mut Sink, files: &mut Files, inodes: Vec<InodeId>) {
    for inode in inodes.iter() {
        files.uncache(*inode);
    }
    sink.expire(Expired::Inodes(inodes));
}

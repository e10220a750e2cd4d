//! Keeps the kernel's pages of unchanged files when all leases end at once: under a new leader, after a lapse, and when
//! the volume lease comes or goes.
//!
//! ```text
//! leased ──the leases end──▶ suspended ──in use: Revalidate──┬─unchanged, and leased again──▶ leased
//!                                                            └─anything else, or too late──▶ stale
//! ```
//! Invariants:
//! * Pages are suspended only with a log index at which no other session had the right to write the file.
//! * An open or a request for the attributes of a suspended file waits for the verdict. `read(2)` needs one of them.
//! * A mapping needs neither, so the mount asks about open files at once.
//! * No suspension outlives the session or the worker.

use crate::call::{Call, CallId};
use crate::effect::{Expired, PageState};
use crate::file::{File, Files};
use crate::ops::state::context::Context;
use crate::ops::state::purpose::SessionPurpose;
use crate::sink::{Timer, WaitFor};
use holdfast_types::{InjectedBug, InodeId, Instant, LogIndex, check};
use holdfast_wire::lease::{BATCH_MAX, Leased, Rights, Scope};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Query;
use std::collections::BTreeSet;

// ---- suspending ----

/// Suspends the pages that read leases cover. Call this before the name cache is emptied.
pub(in crate::ops) fn suspend_read_leased(cx: &mut Context, files: &Files) {
    if cx.suspended.wanted().is_empty() {
        // A deadline that has passed during the lapse must not cost these files their pages.
        cx.suspended.stop_waiting();
    }
    let leased = cx.names.inodes().filter_map(|inode| Some((inode, cx.names.pages_leased_at(inode)?))).collect();
    suspend(cx, files, leased);
}

/// Suspends the pages that the volume lease covers, before its recall at `at` is carried out.
pub(in crate::ops) fn on_volume_recalled(cx: &mut Context, files: &Files, at: LogIndex) {
    if !cx.leases.has(Scope::Volume, Rights::CACHE_ALL) {
        return suspend_read_leased(cx, files);
    }
    // Under this lease writes pass through the kernel's pages, which then have bytes that storage has refused.
    if cx.sink.take_has_lost_writes() {
        return;
    }
    let opened = cx.names.inodes().filter(|inode| cx.names.was_opened(*inode));
    let inodes: BTreeSet<InodeId> = opened.chain(files.handles().map(|open| open.inode)).collect();
    suspend(cx, files, inodes.into_iter().map(|inode| (inode, at)).collect());
}

fn suspend(cx: &mut Context, files: &Files, mut leased: Vec<(InodeId, LogIndex)>) {
    leased.retain(|(inode, _)| may_suspend(cx, files, *inode));
    if leased.is_empty() {
        return;
    }
    let excess = (cx.suspended.count() + leased.len()).saturating_sub(2 * cx.config.metadata_cache_entries);
    let unused = cx.suspended.unused().take(excess).collect();
    decide(cx, unused, PageState::Stale);

    cx.suspended.add(&leased);
    let inodes: Vec<InodeId> = leased.into_iter().map(|(inode, _)| inode).collect();
    for inode in inodes.iter().filter(|inode| files.is_open(**inode)) {
        cx.suspended.want(*inode);
    }
    cx.sink.expire(Expired::Pages(inodes, PageState::Suspended(cx.suspended.round())));
}

/// The pages of a file that this mount is writing may differ from storage. Only a drop writes mapped ones back.
fn may_suspend(cx: &Context, files: &Files, inode: InodeId) -> bool {
    let is_written = |file: &File| file.open.has_writers() || !file.data.dirty().is_empty() || file.data.is_flushing();
    cx.config.expires_kernel_cache
        && cx.session.is_live()
        && cx.metadata.cluster.has_map()
        && cx.leases.get(inode).is_none()
        && !files.get(inode).is_some_and(is_written)
}

/// The index with which to suspend a file's pages, if its read lease has lapsed. No input marks that moment.
fn lapsed(cx: &Context, files: &Files, now: Instant, inode: InodeId) -> Option<LogIndex> {
    if cx.leases.are_caches_current(now) {
        return None;
    }
    cx.names.pages_leased_at(inode).filter(|_| may_suspend(cx, files, inode))
}

/// Whether a file's pages are suspended, or will be by its next call or the next renewal.
pub(crate) fn is_suspended(cx: &Context, files: &Files, now: Instant, inode: InodeId) -> bool {
    cx.suspended.has(inode) || lapsed(cx, files, now, inode).is_some()
}

/// Returns a call, or parks it until the verdict on its file's pages.
pub(in crate::ops) fn admit(cx: &mut Context, files: &mut Files, id: CallId, call: Call) -> Option<Call> {
    let (inode, waits) = match call {
        Call::Open { inode, .. } | Call::GetAttributes { inode } => (inode, true),
        // These may fill pages, but use none.
        Call::Read { handle, .. } | Call::Write { handle, .. } => match files.by_handle(handle) {
            Some((file, _)) => (file.inode(), false),
            None => return Some(call),
        },
        _ => return Some(call),
    };
    if !waits {
        // The file may have stayed open since before a recall.
        cx.names.set_has_pages(inode, true);
    }
    if !cx.suspended.has(inode) {
        let Some(since) = lapsed(cx, files, cx.now(), inode) else { return Some(call) };
        suspend(cx, files, vec![(inode, since)]);
    }
    cx.suspended.want(inode);
    if !waits {
        return Some(call);
    }
    cx.sink.calls.park(WaitFor::Revalidation, id, call);
    None
}

// ---- verdicts ----

/// Gives up the pages whose verdict is overdue.
pub(crate) fn drop_overdue(cx: &mut Context) {
    if !cx.suspended.is_overdue(cx.now()) {
        return;
    }
    let mut overdue: Vec<InodeId> = cx.suspended.wanted().iter().copied().collect();
    if cx.suspended.is_retrying() && cx.leases.are_caches_current(cx.now()) {
        // The leader has no lease to spare, and each of the others would wait as long.
        overdue.extend(cx.suspended.unused());
    }
    decide(cx, overdue, PageState::Stale);
}

/// Asks the leader about the files that are in use.
pub(in crate::ops) fn ask(cx: &mut Context) {
    let now = cx.now();
    let may_get_lease = cx.leases.are_caches_current(now);
    if cx.suspended.wanted().is_empty() {
        // Otherwise the deadline stays, so that a long drain of the volume lease does not delay each file anew.
        if may_get_lease {
            cx.suspended.stop_waiting();
        }
        return;
    }
    let is_draining = cx.leases.is_ending(Scope::Volume);
    let is_timed = match is_draining {
        // No other host writes yet. But a waiting call may hold a lock in the kernel that the drain needs.
        true => !cx.sink.calls.parked(&WaitFor::Revalidation).is_empty(),
        // Without a leader, dropped pages could not be read again.
        false => may_get_lease || cx.suspended.is_retrying(),
    };
    if is_timed || cx.suspended.is_overdue(now) {
        cx.sink.timer_at(cx.suspended.deadline(now), Timer::Revalidate);
    }
    let most = BATCH_MAX.min(cx.names.listing_entries_max());
    if !is_draining && let Some(files) = cx.suspended.begin_query(now, most) {
        cx.requester().session_request(Request::Query(Query::Revalidate { files }), SessionPurpose::Revalidate);
    }
}

/// The leader has found some of the files of a request `unchanged` at `at`.
pub(in crate::ops) fn on_answer(
    cx: &mut Context,
    files: &mut Files,
    request: &Request,
    unchanged: &BTreeSet<InodeId>,
    at: LogIndex,
    leased: Option<&Leased>,
) {
    let Request::Query(Query::Revalidate { files: asked }) = request else { return };
    let mut current = Vec::new();
    let mut stale = Vec::new();
    for (inode, _) in asked.iter().copied() {
        match leased {
            _ if !cx.suspended.has(inode) => {}
            _ if !unchanged.contains(&inode) && !cx.config.bugs.has(InjectedBug::ChangedPagesKept) => stale.push(inode),
            // Another host may write it without a recall.
            None => {}
            Some(leased)
                if !check!("suspended pages are stale", leased.but.contains(&inode))
                    && take_lease(cx, files, inode, at) =>
            {
                current.push(inode)
            }
            Some(_) => stale.push(inode),
        }
    }
    if leased.is_some() {
        cx.suspended.on_decided();
    } else {
        let retry_at = cx.suspended.on_unleased(cx.sink.now());
        cx.sink.timer_at(retry_at, Timer::Revalidate);
    }
    decide(cx, current, PageState::Current(cx.suspended.round()));
    decide(cx, stale, PageState::Stale);
}

/// Puts a file's pages under the lease that held at `at`. Returns false if a recall has overtaken the answer.
fn take_lease(cx: &mut Context, files: &mut Files, inode: InodeId, at: LogIndex) -> bool {
    if !cx.names.admits(inode, at) {
        return false;
    }
    if !cx.leases.needs_read_leases() {
        cx.names.keep_pages(inode, at);
        return true;
    }
    if cx.names.grant_data_lease(inode, at) && cx.leases.is_contended(inode) {
        files.uncache(inode);
    }
    cx.names.set_has_pages(inode, true);
    true
}

/// Ends the suspension of files, and continues the calls that wait.
fn decide(cx: &mut Context, mut inodes: Vec<InodeId>, verdict: PageState) {
    inodes.retain(|inode| cx.suspended.remove(*inode));
    if inodes.is_empty() {
        return;
    }
    if verdict == PageState::Stale {
        // Otherwise the woken calls would suspend them again while the leases are lapsed.
        for inode in &inodes {
            cx.names.set_has_pages(*inode, false);
        }
    }
    cx.sink.expire(Expired::Pages(inodes, verdict));
    cx.sink.calls.wake(&WaitFor::Revalidation);
}

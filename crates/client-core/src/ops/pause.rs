//! Flushes and pauses for a snapshot.
//!
//! A pause parks the changing calls that start, or start again. Those that are further along finish. Everything else
//! goes on, because a peer's drain may wait for this mount to release a lease.

use super::context::{Context, Writes};
use super::purpose::{FilePurpose, Purpose, SessionPurpose};
use super::request;
use crate::call::CallId;
use crate::compat::Renewal;
use crate::effect::Notice;
use crate::file::{File, Files, Then};
use crate::journal::SESSION;
use crate::pause::{Pause, SnapshotFlush};
use crate::rpc::backoff;
use crate::sink::{Timer, WaitFor};
use holdfast_types::InjectedBug;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};

/// Follows what the answer to a renewal asks for a snapshot.
pub(super) fn on_renewal(cx: &mut Context, files: &mut Files, writes: &mut Writes, renewal: &Renewal) {
    // A new worker does not have the buffered writes yet.
    if let Some(event) = renewal.flush.filter(|number| !cx.is_recovering() && writes.snapshot_flush.begin(*number)) {
        if cx.config.kernel_write_back {
            cx.sink.notify(Notice::WriteBack { event })
        } else {
            flush(files, &mut writes.snapshot_flush, event)
        }
    }
    let held_calls = writes.pause.holds_calls();
    writes.pause.on_renewal(renewal.pause);
    match (held_calls, writes.pause.holds_calls()) {
        (false, true) => files.touch_where(has_changes),
        (true, false) => cx.sink.calls.wake(&WaitFor::Unpause),
        (false, false) | (true, true) => {}
    }
}

/// Starts to make the writes so far durable. No caller waits, so a loss stays to be reported to the applications.
pub(crate) fn flush(files: &mut Files, snapshot_flush: &mut SnapshotFlush, event: u64) {
    if snapshot_flush.is_newest(event) {
        files.touch_where(File::has_unsafe_data);
        let unsafe_files = files.iter_mut().filter(|file| file.has_unsafe_data());
        snapshot_flush
            .await_syncs(unsafe_files.map(|file| file.await_writes(CallId(0), true, Then::SnapshotFlush)).count());
    }
}

/// Tells the leader how far the mount is. No call may be ready, and no file touched.
pub(super) fn settle(cx: &mut Context, files: &Files, writes: &mut Writes) {
    if let Some(number) = writes.snapshot_flush.finish() {
        // Like any query about the whole volume, it waits for the asynchronous operations before it.
        request::session(cx, Request::Query(Query::Flushed { number }), SessionPurpose::Flushed);
    }
    if writes.pause.is_draining() && (is_drained(cx, files) || cx.config.bugs.has(InjectedBug::PausedBeforeFlush)) {
        writes.pause.on_drained(&mut cx.sink.journal);
    }
    if cx.session.is_attached()
        && let Some(number) = writes.pause.begin_report()
    {
        request::session(cx, Request::Query(Query::Paused { number }), SessionPurpose::Paused);
    }
}

fn is_drained(cx: &Context, files: &Files) -> bool {
    !cx.is_recovering()
        && cx.log.is_empty()
        && !cx.metadata.requests().any(|pending| leads_to_change(&pending.request, &pending.tag.purpose))
        && !files.iter().any(has_changes)
}

fn has_changes(file: &File) -> bool {
    !file.has_committed_changes() || file.size.is_reserved()
}

/// Opens, closes, locks and leases do not count: a busy mount is never without them, and no snapshot records them.
fn leads_to_change(request: &Request, purpose: &Purpose) -> bool {
    match purpose {
        Purpose::Reply(_) | Purpose::Done(_) => matches!(request, Request::Mutate(_)),
        Purpose::File(_, FilePurpose::Close { releases }) => *releases,
        Purpose::Create(..)
        | Purpose::RenameSource(..)
        | Purpose::RemovalTarget(..)
        | Purpose::Remove(..)
        | Purpose::Truncate(..) => true,
        // The file's queue and the log of asynchronous operations show these.
        Purpose::File(..) | Purpose::SizeBatch(_) | Purpose::AsyncBatch | Purpose::Stage => false,
        Purpose::Session(_)
        | Purpose::Prefetch
        | Purpose::Listing(..)
        | Purpose::OpenCreated(..)
        | Purpose::Open(..)
        | Purpose::AwaitOpen(..)
        | Purpose::RecordOpen(_)
        | Purpose::Guard { .. }
        | Purpose::Reopen(_)
        | Purpose::Size(..)
        | Purpose::ReadCheck(_)
        | Purpose::SeekCheck(_)
        | Purpose::LockTarget(..)
        | Purpose::Lock(_)
        | Purpose::AwaitLock(_)
        | Purpose::HandOver(..)
        | Purpose::AccessTimes
        | Purpose::InodeNumbers
        | Purpose::Space => false,
    }
}

pub(super) fn on_answer(
    cx: &mut Context,
    files: &mut Files,
    pause: &mut Pause,
    result: Result<Response, MetadataError>,
) {
    let Ok(Response::Outcome(Outcome::Unpaused { map_min })) = result else {
        let delay = backoff(&mut cx.sink, 4);
        return cx.sink.timer_in(delay, Timer::ReportPause);
    };
    if !cx.config.bugs.has(InjectedBug::PauseMapForgotten) {
        cx.session.require_map(map_min);
        cx.sink.journal.put(SESSION, cx.session.record());
    }
    pause.on_unpaused(&mut cx.sink.journal);
    files.touch_where(has_changes);
    cx.sink.calls.wake(&WaitFor::Unpause);
}

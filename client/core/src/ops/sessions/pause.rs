//! Flushes and pauses for a snapshot.
//!
//! A pause parks the changing calls that start, or start again. Those that are further along finish. Everything else
//! goes on, because a peer's drain may wait for this mount to release a lease.

use crate::call::Caller;
use crate::config::Config;
use crate::effect::Notice;
use crate::file::{Backlog, File, Files, Then};
use crate::journal::SESSION;
use crate::lease::Session;
use crate::lease_messages::Renewal;
use crate::ops::state::purpose::{FilePurpose, Purpose, SessionPurpose};
use crate::ops::state::requester::Requester;
use crate::pause::{Pause, SnapshotFlush};
use crate::rpc::backoff;
use crate::sink::{Sink, Timer, WaitFor};
use holdfast_types::InjectedBug;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};

/// Follows what the answer to a renewal asks for a snapshot.
pub(super) fn on_renewal(
    cx: &mut Requester<'_>,
    files: &mut Files,
    snapshot_flush: &mut SnapshotFlush,
    pause: &mut Pause,
    renewal: &Renewal,
) {
    // A new worker does not have the buffered writes yet.
    if let Some(event) = renewal.flush.filter(|number| !cx.is_recovering() && snapshot_flush.begin(*number)) {
        if cx.config.kernel_write_back {
            cx.sink.notify(Notice::WriteBack { event })
        } else {
            flush(files, snapshot_flush, event)
        }
    }
    if renewal.flush.is_none() {
        snapshot_flush.on_withdrawn();
    }
    let held_calls = pause.holds_calls();
    pause.on_renewal(renewal.pause);
    match (held_calls, pause.holds_calls()) {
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
            .await_syncs(unsafe_files.map(|file| file.await_writes(Caller::Mount, true, Then::SnapshotFlush)).count());
    }
}

/// Tells the leader how far the mount is. No call may be ready, and no file touched.
pub(in crate::ops) fn settle(
    cx: &mut Requester<'_>,
    files: &Files,
    snapshot_flush: &mut SnapshotFlush,
    pause: &mut Pause,
) {
    if let Some(number) = snapshot_flush.finish() {
        // Like any query about the whole volume, it waits for the asynchronous operations before it.
        cx.session_request(Request::Query(Query::Flushed { number }), SessionPurpose::Flushed);
    }
    if pause.is_draining() && (is_drained(cx, files) || cx.config.bugs.has(InjectedBug::PausedBeforeFlush)) {
        pause.on_drained(&mut cx.sink.journal);
    }
    if cx.session.is_attached()
        && let Some(number) = pause.begin_report()
    {
        cx.session_request(Request::Query(Query::Paused { number }), SessionPurpose::Paused);
    }
}

fn is_drained(cx: &Requester<'_>, files: &Files) -> bool {
    !cx.is_recovering()
        && cx.log.is_empty()
        && !files.any_waits(has_changes)
        && !cx.metadata.requests().any(|pending| leads_to_change(&pending.request, &pending.tag.purpose))
}

fn has_changes(file: &File) -> bool {
    file.backlog() < Backlog::Close || file.size.is_reserved()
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
        | Purpose::Turn(_)
        | Purpose::TurnBesideReaders(_)
        | Purpose::TakeFile(_)
        | Purpose::TurnPolicy(_)
        | Purpose::TurnListing(_)
        | Purpose::OpenCreated(..)
        | Purpose::Open(..)
        | Purpose::AwaitOpen(..)
        | Purpose::RecordOpen(_)
        | Purpose::Guard { .. }
        | Purpose::Reopen(_)
        | Purpose::Size(..)
        | Purpose::Inquiry(_)
        | Purpose::ReadCheck(_)
        | Purpose::SeekCheck(_)
        | Purpose::LockTarget(..)
        | Purpose::Lock(_)
        | Purpose::AwaitLock(_)
        | Purpose::HandOver(..)
        | Purpose::AccessTimes
        | Purpose::FenceStrictly(_)
        | Purpose::HonorPageGuards
        | Purpose::InodeNumbers
        | Purpose::Space => false,
    }
}

pub(in crate::ops) fn on_answer(
    config: &Config,
    sink: &mut Sink,
    session: &mut Session,
    files: &mut Files,
    pause: &mut Pause,
    result: Result<Response, MetadataError>,
) {
    let Ok(Response::Outcome(Outcome::Unpaused { map_min })) = result else {
        let delay = backoff(sink, 4);
        return sink.timer_in(delay, Timer::ReportPause);
    };
    if !config.bugs.has(InjectedBug::PauseMapForgotten) {
        session.require_map(map_min);
        sink.journal.put(SESSION, session.record());
    }
    pause.on_unpaused(&mut sink.journal);
    files.touch_where(has_changes);
    sink.calls.wake(&WaitFor::Unpause);
}

//! Asks the leader for the volume's changes, and reports this mount's writes and closes (see [`crate::feed`]).
//!
//! ```text
//! Input::AwaitChanges ──▶ AwaitChanges ──Changes──▶ Notice::Changes
//! ```

use crate::call::{Call, CallId};
use crate::effect::Notice;
use crate::feed::{Feed, WriteReports};
use crate::file::{Backlog, File, Files};
use crate::journal::Counter;
use crate::ops::state::purpose::SessionPurpose;
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::changes::{Peek, ReportedWrite};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use std::time::Duration;

/// How long a write waits for its close, or for further writes. It bounds the reports of a stream to 50 a second.
const REPORT_DELAY: Duration = Duration::from_millis(20);

/// Starts or stops reporting, as the answer to a renewal says.
pub(in crate::ops) fn on_renewal(cx: &mut Requester<'_>, files: &Files, feed: &mut Feed, is_watched: bool) {
    if !is_watched {
        feed.reports = None;
    } else if feed.reports.is_none() {
        let reports = feed.reports.insert(WriteReports::default());
        // From the first report on, the leader no longer takes their size commits for writes.
        for file in files.iter().filter(|file| has_changes(file)) {
            queue(cx, reports, file.inode(), false);
            if !file.open.has_writers() {
                queue(cx, reports, file.inode(), true);
            }
        }
    }
}

fn has_changes(file: &File) -> bool {
    matches!(file.backlog(), Backlog::Contended | Backlog::Changes | Backlog::Appends)
}

/// Starts a read without a lease. For a file that this mount writes, returns the ordinary call instead: an answer that
/// one of its own commits has overtaken would make the kernel cut the file's pages.
pub(in crate::ops) fn peek(cx: &mut Requester<'_>, files: &Files, id: CallId, peek: Peek) -> Option<Call> {
    if let Peek::Attributes(inode) = peek
        && files.get(inode).is_some_and(|file| file.open.has_writers() || has_changes(file))
    {
        return Some(Call::GetAttributes { inode });
    }
    cx.session_request(Request::Query(Query::Peek(peek)), SessionPurpose::Peek(id));
    None
}

/// Notes a new call that writes or closes.
pub(in crate::ops) fn on_call(
    cx: &mut Requester<'_>,
    files: &Files,
    reports: &mut WriteReports,
    id: CallId,
    call: &Call,
) {
    match *call {
        Call::Write { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Allocate { handle, .. }
        | Call::Copy { handle, .. } => {
            if let Some((inode, _)) = files.handle(handle) {
                reports.begin_write(id, inode);
            }
        }
        Call::Flush { handle } => {
            if let Some((inode, _)) = files.handle(handle).filter(|(_, mode)| mode.write) {
                reports.on_close(placed(cx, inode, true));
            }
        }
        Call::Release { handle } => {
            if let Some((inode, _)) = files.handle(handle).filter(|(_, mode)| mode.write) {
                let close = reports.take_close(inode).unwrap_or_else(|| placed(cx, inode, true));
                reports.push(close);
            }
        }
        _ => {}
    }
}

/// A write or a close that happens now.
fn placed(cx: &Requester<'_>, inode: InodeId, is_close: bool) -> ReportedWrite {
    let before_mutation = Sequence(cx.sink.journal.peek(Counter::Mutation));
    ReportedWrite { inode, is_close, after_operation: cx.log.newest(), before_mutation }
}

fn queue(cx: &mut Requester<'_>, reports: &mut WriteReports, inode: InodeId, is_close: bool) {
    if reports.push(placed(cx, inode, is_close)) {
        cx.sink.timer_in(REPORT_DELAY, Timer::ReportWrites);
    }
}

/// Sends the report and the request that are due.
pub(in crate::ops) fn send(cx: &mut Requester<'_>, feed: &mut Feed) {
    if feed.reports.is_none() && !feed.subscription.is_wanted() {
        return;
    }
    let may_send = cx.session.is_attached() && !cx.is_recovering();
    if let Some(reports) = &mut feed.reports {
        for inode in reports.take_returned(|id| cx.sink.calls.is_pending(id)) {
            queue(cx, reports, inode, false);
        }
        if may_send
            && !feed.is_reporting
            && let Some(report) = reports.next_report(cx.log.oldest())
        {
            feed.is_reporting = true;
            cx.session_request(Request::Query(Query::ReportWrites(report)), SessionPurpose::ReportWrites);
        }
    }
    if cx.metadata.cluster.lacks(Feature::ChangeFeeds) && feed.subscription.refuse() {
        cx.sink.notify(Notice::Changes(None));
    }
    if may_send
        && cx.metadata.cluster.has(Feature::ChangeFeeds)
        && let Some(after) = feed.subscription.begin_request()
    {
        cx.session_request(Request::Query(Query::AwaitChanges { after }), SessionPurpose::AwaitChanges);
    }
}

pub(in crate::ops) fn on_changes(sink: &mut Sink, feed: &mut Feed, result: Result<Response, MetadataError>) {
    let Ok(Response::Outcome(Outcome::Changes(changes))) = result else {
        return sink.timer_in(LEASE_RENEWAL, Timer::AwaitChanges);
    };
    feed.subscription.on_answered();
    sink.notify(Notice::Changes(Some(changes)));
}

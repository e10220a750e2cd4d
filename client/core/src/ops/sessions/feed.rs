//! Asks the leader for the volume's changes, and reports this mount's writes and closes (see [`crate::feed`]).
//!
//! ```text
//! Input::AwaitChanges ──▶ AwaitChanges ──Changes──▶ Notice::Changes
//! ```

use crate::call::{Call, CallId};
use crate::effect::{Heard, Notice};
use crate::feed::Wish;
use crate::feed::{Company, Feed, Subscription, WriteReports};
use crate::file::{Backlog, File, Files};
use crate::journal::Counter;
use crate::lease_messages::Renewal;
use crate::ops::leases::hand_overs;
use crate::ops::state::purpose::SessionPurpose;
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{InodeId, Sequence};
use holdfast_wire::changes::{Peek, ReportedWrite};
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{NamespaceError, Outcome, Query};
use std::time::Duration;

/// How long a write or a close waits for further ones. It bounds the reports to 100 a second, and is well below the time
/// for which the leader holds later changes back.
const REPORT_DELAY: Duration = Duration::from_millis(10);

/// Starts or stops reporting, as the answer to a renewal says.
pub(in crate::ops) fn on_renewal(cx: &mut Requester<'_>, files: &Files, feed: &mut Feed, renewal: &Renewal) {
    feed.subscription.on_renewal(renewal.time);
    if !renewal.is_watched {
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

/// Whether this mount may know more of a file's size than the leader does.
pub(in crate::ops) fn is_written_here(cx: &Requester<'_>, files: &Files, inode: InodeId) -> bool {
    let may_write =
        cx.leases.covers(inode, Rights::BUFFER_DATA) || !hand_overs::are_required(cx.config, &cx.metadata.cluster);
    files.get(inode).is_some_and(|file| (file.open.has_writers() && may_write) || has_changes(file))
}

/// Starts a read without a lease. For a file that this mount writes, returns the ordinary call instead: an answer that
/// one of its own commits has overtaken would make the kernel cut the file's pages.
pub(in crate::ops) fn peek(cx: &mut Requester<'_>, files: &Files, id: CallId, peek: Peek) -> Option<Call> {
    if let Peek::Attributes(inode) = peek
        && is_written_here(cx, files, inode)
    {
        return Some(Call::GetAttributes { inode });
    }
    if peek.feature().is_some_and(|feature| !cx.metadata.cluster.has(feature)) {
        cx.sink.fail(id, NamespaceError::Invalid);
    } else if matches!(peek, Peek::Closed(inode) if files.get(inode).is_some_and(|file| file.open.has_writers())) {
        cx.sink.fail(id, NamespaceError::Busy);
    } else {
        cx.session_request(Request::Query(Query::Peek(peek)), SessionPurpose::Peek(id));
    }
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
                push(cx.sink, reports, close);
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
    let write = placed(cx, inode, is_close);
    push(cx.sink, reports, write);
}

fn push(sink: &mut Sink, reports: &mut WriteReports, write: ReportedWrite) {
    if reports.push(write) {
        sink.timer_in(REPORT_DELAY, Timer::ReportWrites);
    }
}

/// Sends the report and the request that are due.
pub(in crate::ops) fn send(cx: &mut Requester<'_>, feed: &mut Feed) {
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
    let company = company(cx);
    feed.subscription.follow(company, cx.now());
    let Some(&Wish { needs, .. }) = feed.subscription.wish() else { return };
    if needs.is_some_and(|feature| cx.metadata.cluster.lacks(feature)) && feed.subscription.refuse() {
        cx.sink.notify(Notice::Changes(Heard::Unsupported));
    }
    if may_send && cx.metadata.cluster.has_map() && needs.is_none_or(|feature| cx.metadata.cluster.has(feature)) {
        subscribe(cx, &mut feed.subscription, company);
    }
}

fn company(cx: &Requester<'_>) -> Company {
    if cx.leases.has(Scope::Volume, Rights::EXCLUDE_SESSIONS) && !cx.leases.is_ending(Scope::Volume) {
        Company::Alone
    } else if cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS)
        && !cx.leases.is_returning(Rights::EXCLUDE_SESSIONS)
    {
        Company::Expected
    } else {
        Company::Shared
    }
}

fn subscribe(cx: &mut Requester<'_>, subscription: &mut Subscription, company: Company) {
    if let Some(heard) = subscription.rest(company) {
        cx.sink.notify(Notice::Changes(heard));
    }
    let Some(wish) = subscription.begin_request(company, cx.now()) else { return };
    let query = match wish.after.zip(wish.interest.clone()) {
        Some((after, interest)) if cx.metadata.cluster.has(Feature::DefaultNotify) => {
            Query::AwaitChangesOf { after, interest }
        }
        Some(_) | None => Query::AwaitChanges { after: wish.after },
    };
    cx.session_request(Request::Query(query), SessionPurpose::AwaitChanges);
}

pub(in crate::ops) fn on_changes(sink: &mut Sink, feed: &mut Feed, result: Result<Response, MetadataError>) {
    let Ok(Response::Outcome(Outcome::Changes(changes))) = result else {
        return sink.timer_in(LEASE_RENEWAL, Timer::AwaitChanges);
    };
    sink.notify(Notice::Changes(feed.subscription.on_answered(changes)));
}

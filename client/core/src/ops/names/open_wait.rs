//! Calls that wait until another host's open of a file is no longer in their way.

use crate::call::{Call, CallId};
use crate::effect::Notice;
use crate::error::ClientError;
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::sink::{OpenWait, Sink};
use holdfast_types::InodeId;
use holdfast_wire::guard::Intent;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::Query;
use holdfast_wire::namespace::{Mutation, NamespaceError};
use holdfast_wire::open::Access;

/// An open policy or a guard has refused a call. It starts again once the other host has closed the file or is fenced,
/// and fails if that host keeps the file open.
pub(in crate::ops) fn begin(cx: &mut Requester<'_>, id: CallId, call: Call, inode: InodeId, intent: Intent) {
    if !cx.sink.calls.is_pending(id) {
        return;
    }
    // The obstacle may be a guard of pages. Few sessions ever meet one, so they say only then that they honor it.
    let honors_pages = cx.config.hands_over_files && cx.metadata.cluster.has(Feature::FileTurns);
    if honors_pages
        && matches!(intent, Intent::Open(Access::Write) | Intent::Lock)
        && cx.sink.calls.open_wait(id).is_none()
    {
        cx.mutate(Mutation::HonorPageGuards, Purpose::HonorPageGuards);
    }
    let since = cx.sink.calls.open_wait(id).map_or(cx.now(), |wait| wait.since);
    let waited_ms = u32::try_from(cx.now().since(since).as_millis()).unwrap_or(u32::MAX);
    let query = Query::AwaitAccess { inode, intent, waited_ms };
    let request = cx.query(query, Purpose::AwaitOpen(id, Box::new(call)));
    cx.sink.calls.set_open_wait(id, OpenWait { inode, since, request });
}

/// The wait has ended with an error.
pub(in crate::ops) fn fail(sink: &mut Sink, id: CallId, error: ClientError) {
    if let ClientError::Namespace(error @ (NamespaceError::Busy | NamespaceError::TextBusy)) = error
        && let Some(OpenWait { inode, since, .. }) = sink.calls.open_wait(id)
    {
        sink.notify(Notice::Refused { inode, error, waited: sink.now().since(since) });
    }
    sink.fail(id, error);
}

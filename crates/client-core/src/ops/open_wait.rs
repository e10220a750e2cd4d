//! Calls that wait until another host's open of a file is no longer in their way.

use super::mount::Mount;
use super::purpose::Purpose;
use super::request;
use crate::call::{Call, CallId};
use crate::sink::OpenWait;
use holdfast_types::InodeId;
use holdfast_wire::guard::Intent;
use holdfast_wire::namespace::Query;

/// An open policy or a guard has refused a call. It starts again once the other host has closed the file or is fenced,
/// and fails if that host keeps the file open.
pub(super) fn begin(cx: &mut Mount, id: CallId, call: Call, inode: InodeId, intent: Intent) {
    if !cx.sink.calls.is_pending(id) {
        return;
    }
    let since = cx.sink.calls.open_wait(id).map_or(cx.now(), |wait| wait.since);
    let waited_ms = u32::try_from(cx.now().since(since).as_millis()).unwrap_or(u32::MAX);
    let query = match intent {
        Intent::Open(access) if !cx.metadata.cluster.has_level_3() => Query::AwaitOpen { inode, access, waited_ms },
        _ => Query::AwaitAccess { inode, intent, waited_ms },
    };
    let request = request::query(cx, query, Purpose::AwaitOpen(id, Box::new(call)));
    cx.sink.calls.set_open_wait(id, OpenWait { since, request });
}

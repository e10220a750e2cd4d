//! Keeps a read or a search from starting again for ever beside a writer that takes turns.
//!
//! The grant of a turn looks like a truncation. A writer may earn the next one faster than this mount gets its bytes.

use crate::call::{Call, CallId};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use holdfast_types::InodeId;
use holdfast_wire::namespace::Query;

/// How often a call starts again before it asks the leader to hold turns back. An old size explains one restart, and
/// chance another.
const SILENT_REREADS_MAX: u8 = 2;

/// Returns a call that may start again at once. Otherwise it does so when the leader has answered.
pub(super) fn admit(cx: &mut Requester<'_>, id: CallId, inode: InodeId, call: Call) -> Option<Call> {
    if cx.sink.calls.count_reread(id) <= SILENT_REREADS_MAX {
        return Some(call);
    }
    cx.query(Query::Reread { inode }, Purpose::Size(id, Box::new(call)));
    None
}

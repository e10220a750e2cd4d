//! What a mount does when the pool has no space for bytes that it has acknowledged.
//!
//! ```text
//! refused ──▶ sent again, for the disks' reserve ──that is spent too──▶ held: retried until there is space
//! ```
//! Invariants:
//! * A full pool fails only calls that have not returned. Acknowledged bytes stay in flight, so all that is ordered
//!   behind them waits, as it does for a group that is down.
//! * While bytes are held, new writes fail. They could only wait behind them, or take the space that they need.

use crate::call::{Call, CallId};
use crate::error::ClientError;
use crate::file::Files;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::StoragePurpose;
use crate::rpc::StorageRequest;
use crate::sink::Sink;

/// Whether a request carries acknowledged bytes that a program could still read.
pub(in crate::ops) fn is_acknowledged(files: &Files, request: &StorageRequest<StoragePurpose>) -> bool {
    match request.tag {
        StoragePurpose::Stage(..) => true,
        StoragePurpose::Flush { inode, .. } => files.get(inode).is_some_and(|file| {
            let mut flushes = request.written().into_iter().filter_map(|range| file.data.flush_at(range.start));
            !file.is_unreadable() && flushes.any(|flush| file.losses.is_acknowledged(flush.number))
        }),
        // The callers of these wait. After a refused replay, the recovery makes the bytes dirty again.
        _ => false,
    }
}

/// Whether a call fails at once, because it needs space while acknowledged bytes wait for some.
pub(super) fn refuses(data: &FileData, call: &Call) -> bool {
    let needs_space = matches!(call, Call::Write { .. } | Call::Allocate { .. } | Call::Copy { .. });
    data.storage.is_holding() && needs_space && !data.files.is_store_after_close(call)
}

/// Returns a call that may begin.
pub(in crate::ops) fn admit(sink: &mut Sink, data: &FileData, id: CallId, call: Call) -> Option<Call> {
    if refuses(data, &call) {
        sink.fail(id, ClientError::NoSpace);
        return None;
    }
    Some(call)
}

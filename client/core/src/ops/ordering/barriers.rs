//! Makes the writes to open files safe too before an unlock, a removal or a rename takes effect. See [`crate::order`].
//!
//! | the call is answered | what waits for the barrier |
//! | --- | --- |
//! | by the service | its request |
//! | as an asynchronous operation | the batch that commits it |
//! | under the write lease of the locked file | the release of that lease |

use super::stage;
use crate::call::{Call, CallId, Caller};
use crate::file::{File, Files, Need, Space, Then};
use crate::lease::Leases;
use crate::namespace::Staging;
use crate::ops::state::context::{Context, FileData, PendingWrites, Sharing};
use crate::ops::state::purpose::Tagged;
use crate::order::{Barrier, Barriers, EarlyUnlocks};
use crate::sink::WaitFor;
use holdfast_types::{InjectedBug, InodeId, check};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Mutation, Outcome};

/// The directory in which an asynchronous operation removes or renames a name, and the one in which it may replace one.
fn directories_of(mutation: &Mutation) -> Option<[InodeId; 2]> {
    match *mutation {
        Mutation::Unlink { parent, .. } | Mutation::RemoveDirectory { parent, .. } => Some([parent, parent]),
        Mutation::Rename { from_parent, to_parent, .. } => Some([from_parent, to_parent]),
        _ => None,
    }
}

/// Whether an asynchronous operation waits in the log for the earlier writes.
pub(in crate::ops) fn is_latch(mutation: &Mutation) -> bool {
    directories_of(mutation).is_some()
}

/// The inode that loses its last name. No other host can see its writes afterwards.
pub(in crate::ops) fn removed_by(outcome: &Outcome) -> Option<InodeId> {
    match outcome {
        Outcome::Removed { attributes, .. } | Outcome::Renamed { replaced: Some(attributes), .. } => {
            (attributes.links == 0).then_some(attributes.inode)
        }
        _ => None,
    }
}

/// Whether an operation that changes `inodes` may be asynchronous: no latch, its own included, may wait for one of them.
pub(in crate::ops) fn may_queue(
    barriers: &Barriers,
    mutation: &Mutation,
    outcome: &Outcome,
    inodes: &[InodeId],
) -> bool {
    let awaits_itself = |inode| is_latch(mutation) && barriers.has_file(inode) && removed_by(outcome) != Some(inode);
    !inodes.iter().any(|inode| barriers.latch_of(*inode).is_some() || awaits_itself(*inode))
}

/// Returns a call that may begin. The requests of a file overtake the latches that wait for it, so a call waits here if
/// it must be committed after them, or may need the space that they free.
pub(in crate::ops) fn admit(cx: &mut Context, files: &Files, space: &Space, id: CallId, call: Call) -> Option<Call> {
    let inode = match call {
        _ if cx.barriers.closed_latch().is_none() => None,
        Call::SetAttributes { inode, .. } => Some(inode),
        Call::Zero { handle, .. } | Call::Allocate { handle, .. } | Call::Copy { handle, .. } => {
            files.handle(handle).map(|(inode, _)| inode)
        }
        _ => {
            let is_limited = cx.requester().is_limited();
            let may_be_refused = |need: &Need| {
                let file = files.get(need.inode);
                !space.covers(*need, file, &cx.leases) || space.needs_grant(*need, file, &cx.leases, is_limited)
            };
            Need::of(&call, files).filter(may_be_refused).map(|need| need.inode)
        }
    };
    let Some(inode) = inode.filter(|inode| check!("a call waits behind a removal", cx.barriers.holds_call(*inode, id)))
    else {
        return Some(call);
    };
    cx.log.hurry();
    cx.sink.calls.park(WaitFor::File(inode), id, call);
    None
}

/// Starts the sync of a file that a barrier waits for, or notes that none has to.
pub(in crate::ops) fn follow_file(cx: &mut Context, staging: &Staging, file: &mut File) {
    let inode = file.inode();
    if !cx.barriers.has_file(inode) || file.syncs().iter().any(|sync| matches!(sync.then, Then::Barrier)) {
        return;
    }
    // The loss of a write ends the file's syncs.
    cx.barriers.end_sync(inode, false);
    if !check!("a barrier waits for a file's writes", needs_sync(cx, staging, file)) {
        cx.barriers.forget(inode);
    } else if !cx.log.changes(inode) && cx.barriers.begin_sync(inode) {
        // Any earlier, the sync would keep the file's create from waiting for its `close`.
        file.await_writes(Caller::Mount, true, Then::Barrier);
    }
}

/// Whether another host could miss writes of a file, although the log is committed.
fn needs_sync(cx: &Context, staging: &Staging, file: &File) -> bool {
    is_unsafe(&cx.leases, file)
        && !staging.covers(file.inode(), file.data.last_number())
        && !cx.config.bugs.has(InjectedBug::UnlockedBeforeFlush)
}

/// Whether other hosts would miss writes of a file if the session ended now.
pub(super) fn is_unsafe(leases: &Leases, file: &File) -> bool {
    let inode = file.inode();
    // During a turn, other hosts have the file open.
    let is_private = file.is_gone() || (file.base().links == 0 && !leases.is_turn(inode));
    !is_private && !file.outlives_session(leases.has(inode, Rights::DEFER_SIZE))
}

/// Issues the barriers of local unlocks, touches the files that are due, and sends the requests that have waited.
pub(in crate::ops) fn settle(cx: &mut Context, data: &mut FileData, writes: &PendingWrites, sharing: &mut Sharing) {
    let now = cx.now();
    if cx.is_recovering() {
        return;
    }
    for (inode, lock) in sharing.locks.take_released() {
        if cx.requester().has_unsafe_changes() {
            sharing.unlocks.add_lock(inode, lock, cx.barriers.issue(now), &mut cx.sink.journal);
        }
    }
    if let Some(barrier) = cx.leases.draining().filter_map(|inode| sharing.unlocks.barrier_of(inode)).max()
        && cx.barriers.hurry(barrier)
    {
        cx.log.hurry();
    }
    if let Some(operation) = cx.barriers.follow_log(cx.log.oldest(), cx.log.newest()) {
        cx.log.hurry_to(operation);
    }
    if let Some(latch) = cx.barriers.closed_latch()
        && (cx.log.is_hurried(latch) || stage::is_log_awaited(&cx.requester(), &data.buffer, &writes.pause))
    {
        cx.barriers.hurry_latches();
    }
    let followers = cx.barriers.release_followers(|inode| cx.leases.is_turn(inode));
    for inode in cx.barriers.take_due(&mut cx.sink).into_iter().chain(followers) {
        data.files.touch(inode);
    }
    if (cx.barriers.has_files() || !cx.closes.is_empty()) && cx.leases.draining().next().is_some() {
        // The mutations ahead of theirs may wait for the host that waits for this lease.
        let is_due = |inode| cx.barriers.is_due(inode) || cx.closes.is_due(inode);
        cx.metadata.hurry(&mut cx.sink, |tag: &Tagged| tag.purpose.file().is_some_and(is_due));
    }
    sharing.unlocks.on_passed(cx.barriers.passed(), &mut cx.sink.journal);
    while let Some(number) = cx.barriers.release_request() {
        cx.requester().start(number);
    }
}

/// A recovery commits the log before it restores any file, so its latches cannot wait.
pub(in crate::ops) fn note_recovered_latches(cx: &mut Context, unlocks: &mut EarlyUnlocks) {
    let (queued, _) = cx.log.uncommitted();
    for directory in queued.filter_map(|change| directories_of(&change.mutation)).flatten() {
        unlocks.add_directory(directory, &mut cx.sink.journal);
    }
}

/// A recovery has restored the files. Any of their buffered writes may precede an unlock.
pub(super) fn on_restored(cx: &mut Context, buffered: &[InodeId]) {
    for inode in buffered {
        cx.barriers.on_write(*inode);
    }
    let barrier = cx.barriers.issue(cx.sink.now());
    assert_eq!(barrier, Barrier::FIRST, "a call has begun during the recovery");
}

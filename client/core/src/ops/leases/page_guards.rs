//! Keeps a page with [unfinished stores](crate::file::Stores) from the kernels of other hosts that write its file. From
//! feature level 6. `docs/design/mount.md` gives the reasons.
//!
//! | this host | does |
//! | --- | --- |
//! | has stored | records a guard before its lease ends, and clears it when the stores are finished |
//! | needs the page | learns of the guards with its turn, and waits as for a file that is open elsewhere |

use super::{guards, hand_overs};
use crate::call::{CLOSING_PID, Call, CallId, HandleId, Reply};
use crate::error::ClientError;
use crate::file::{File, Files, Stores};
use crate::ops::names::open_wait;
use crate::ops::state::context::Sharing;
use crate::ops::state::requester::Requester;
use crate::sink::Timer;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::guard::Intent;
use holdfast_wire::lock::{Lock, LockKind};

fn is_in_force(cx: &Requester<'_>) -> bool {
    hand_overs::are_required(cx.config, &cx.metadata.cluster)
}

// ---- this host's stores ----

/// The kernel writes mapped pages back.
pub(in crate::ops) fn on_stored(
    cx: &mut Requester<'_>,
    files: &Files,
    sharing: &mut Sharing,
    inode: InodeId,
    pages: ByteRange,
) {
    let Some(file) = files.get(inode).filter(|file| is_in_force(cx) && file.open.has_writers()) else { return };
    let is_locked = !sharing.locks.held_on(inode).is_empty();
    let is_doubted = sharing.stores.is_waiting(inode, |id| cx.sink.calls.is_pending(id))
        || (!cx.leases.is_turn(inode) && sharing.stores.may_be_finished(inode, file.open.opened_at(), is_locked));
    sharing.stores.add(inode, pages.outer(), is_doubted.then(|| cx.now()));
    set_timer(cx, &sharing.stores, inode);
}

fn set_timer(cx: &mut Requester<'_>, stores: &Stores, inode: InodeId) {
    if let Some(until) = stores.doubted_until(inode) {
        cx.sink.timer_at(until, Timer::File(inode));
    }
}

/// The kernel has given a file up. The release of its lease waits until the guard is recorded.
pub(in crate::ops) fn on_handed_over(now: Instant, sharing: &mut Sharing, inode: InodeId) {
    sharing.stores.on_clean(inode, now);
    sharing.guards.set_pages(inode, sharing.stores.pages(inode));
}

/// A program closes a descriptor, or ends its last use of one. Another program that has the file locked may go on.
pub(in crate::ops) fn on_close(files: &mut Files, sharing: &mut Sharing, handle: HandleId) {
    if let Some((inode, mode)) = files.handle(handle)
        && mode.write
        && !sharing.stores.pages(inode).is_empty()
        && sharing.locks.held_on(inode).is_empty()
    {
        finish(files, sharing, inode);
    }
}

/// A lock is requested or released. Returns whether the request must wait until the file's guard is recorded.
pub(in crate::ops) fn delay_lock(
    cx: &mut Requester<'_>,
    files: &mut Files,
    sharing: &mut Sharing,
    inode: InodeId,
    lock: &Lock,
) -> bool {
    match lock.kind {
        _ if !is_in_force(cx) || lock.is_token() => false,
        None => {
            on_unlock(cx, files, sharing, inode, lock);
            false
        }
        // A mount of release 0.5.0 may be waiting for a shared lock, and would not ask which pages are guarded.
        Some(LockKind::Shared) if is_downgrade(sharing, inode, lock) => {
            sharing.guards.set_pages(inode, sharing.stores.pages(inode));
            guards::advance(cx, files, &mut sharing.guards, inode);
            sharing.guards.is_changing(inode)
        }
        Some(_) => false,
    }
}

fn is_of_same_owner(held: &Lock, lock: &Lock) -> bool {
    (held.space, held.owner) == (lock.space, lock.owner)
}

fn is_downgrade(sharing: &Sharing, inode: InodeId, lock: &Lock) -> bool {
    let is_replaced = |held: &Lock| {
        let overlaps = held.start <= lock.end && lock.start <= held.end;
        is_of_same_owner(held, lock) && held.kind == Some(LockKind::Exclusive) && overlaps
    };
    !sharing.stores.pages(inode).is_empty() && sharing.locks.held_on(inode).iter().any(is_replaced)
}

/// A lock may protect another file than its own, so an unlock also finishes the stores of each file that has no lock here.
fn on_unlock(cx: &Requester<'_>, files: &mut Files, sharing: &mut Sharing, inode: InodeId, lock: &Lock) {
    sharing.stores.on_any_unlock(cx.now());
    let unlocked: Vec<InodeId> =
        sharing.stores.inodes().filter(|other| sharing.locks.held_on(*other).is_empty()).collect();
    for other in unlocked {
        finish(files, sharing, other);
    }
    if lock.pid != CLOSING_PID
        || is_last_user(&sharing.locks.held_on(inode), lock, files.get(inode).map_or(0, File::length))
    {
        finish(files, sharing, inode);
        if !cx.leases.is_turn(inode) && files.get(inode).is_some_and(|file| file.open.has_writers()) {
            sharing.stores.on_unseen_unlock(inode);
        }
    }
}

/// Whether the stores are those of a process that closes the file. It may have been killed amid them.
fn is_last_user(held: &[Lock], unlock: &Lock, length: u64) -> bool {
    let is_own = |lock: &Lock| is_of_same_owner(lock, unlock);
    let excludes_others = |lock: &Lock| lock.kind == Some(LockKind::Exclusive) && lock.start < length;
    held.iter().all(is_own) || held.iter().any(|lock| is_own(lock) && excludes_others(lock))
}

/// A sync, an unlock or a close has followed a file's stores.
pub(in crate::ops) fn finish(files: &mut Files, sharing: &mut Sharing, inode: InodeId) {
    if sharing.stores.finish(inode) {
        sharing.guards.set_pages(inode, &[]);
        files.touch(inode);
    }
}

/// Ends the guard of a file that has no writer left, or whose doubted pages have had their time.
pub(in crate::ops) fn advance(now: Instant, files: &mut Files, sharing: &mut Sharing, inode: InodeId) {
    if !files.get(inode).is_some_and(|file| file.open.has_writers()) {
        sharing.guards.set_pages(inode, &[]);
        sharing.stores.forget(inode);
    } else if sharing.stores.doubted_until(inode).is_some_and(|until| until <= now) {
        finish(files, sharing, inode);
    }
}

// ---- other hosts' stores ----

/// Starts `Call::AwaitPages`, under a lease.
pub(in crate::ops) fn await_pages(
    cx: &mut Requester<'_>,
    files: &mut Files,
    stores: &mut Stores,
    id: CallId,
    handle: HandleId,
    pages: ByteRange,
) {
    match files.by_handle(handle) {
        None => cx.sink.fail(id, ClientError::BadHandle),
        Some((file, _)) if file.is_guarded(pages) => {
            file.turn.doubt_guards();
            stores.on_wait(file.inode(), id, cx.now(), |other| cx.sink.calls.is_pending(other));
            set_timer(cx, stores, file.inode());
            open_wait::begin(cx, id, Call::AwaitPages { handle, pages }, file.inode(), Intent::Pages(pages));
        }
        Some(_) => cx.sink.complete(id, Ok(Reply::Done)),
    }
}

/// Whether a call has waited for pages of a file whose last writer here has closed it since.
pub(in crate::ops) fn is_wait_needless(files: &Files, call: &Call) -> bool {
    let Call::AwaitPages { handle, .. } = *call else { return false };
    files.handle(handle).and_then(|(inode, _)| files.get(inode)).is_some_and(|file| !file.open.has_writers())
}

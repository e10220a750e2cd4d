//! Lets several hosts overwrite and read one file at once with `O_DIRECT`. From feature level 6.
//!
//! Such calls fill no pages, so they need not take turns among themselves. But another host's page could erase an overwrite.
//! So a host that overwrites without a turn records a guard, under which the service grants no turn to others.
//!
//! ```text
//! a turn has shown other writers ──▶ guard recorded ──wanted, idle, or a lease of its own──▶ writes committed ──▶ cleared
//! ```
//! Invariant: the guard is on record from before such a write begins until it is committed.

use crate::call::Call;
use crate::file::{File, Files, Guards, Overwrites};
use crate::ops::state::requester::Requester;
use crate::sink::Timer;
use holdfast_types::InodeId;
use holdfast_wire::guard::Guard;

/// How a call goes on.
pub(super) enum Path {
    /// It needs a lease.
    InTurn,
    /// It waits for a change of the file's guard.
    AfterGuard,
    /// It begins without a lease.
    Parallel,
}

/// Chooses the path of a call on a file that is open for writing, and asks for the guard if it needs that.
pub(super) fn choose(cx: &Requester<'_>, files: &mut Files, guards: &mut Guards, inode: InodeId, call: &Call) -> Path {
    let is_unleased = |file: &&File| cx.leases.get(inode).is_none() && file.turn.is_between_writers();
    let Some(file) = files.get(inode).filter(is_unleased) else { return Path::InTurn };
    match call {
        Call::Read { is_direct: true, .. } => Path::Parallel,
        Call::Write { is_direct: true, handle, offset, data, .. }
            if offset.saturating_add(data.len() as u64) <= file.length()
                && files.handle(*handle).is_some_and(|(_, mode)| !mode.append) =>
        {
            overwrite(cx, files, guards, inode)
        }
        _ => Path::InTurn,
    }
}

fn overwrite(cx: &Requester<'_>, files: &mut Files, guards: &mut Guards, inode: InodeId) -> Path {
    let file = files.touch(inode).expect("a handle keeps its file");
    match (guards.needed(inode), guards.is_recorded(inode)) {
        (Some(Guard::Overwrites), true) => {
            file.turn.overwrites.get_or_insert(Overwrites::new(cx.now())).on_write(cx.now());
            Path::Parallel
        }
        (None, true) => {
            file.turn.overwrites = Some(Overwrites::new(cx.now()));
            guards.set_overwrites(inode, true);
            Path::AfterGuard
        }
        (Some(Guard::Overwrites) | None, false) => Path::AfterGuard,
        // An open record has one guard.
        (Some(Guard::Program | Guard::SharedMemory | Guard::Pages(_)), _) => Path::InTurn,
    }
}

/// Another host waits for a turn at a file.
pub(in crate::ops) fn on_wanted(files: &mut Files, inode: InodeId) {
    if let Some(overwrites) = files.touch(inode).and_then(|file| file.turn.overwrites.as_mut()) {
        overwrites.on_wanted();
    }
}

/// Ends a file's parallel overwrites when they are due to. [`super::guards::advance`] then clears the guard.
pub(in crate::ops) fn advance(cx: &mut Requester<'_>, files: &mut Files, guards: &mut Guards, inode: InodeId) {
    let Some(file) = files.get_mut(inode).filter(|_| !guards.is_changing(inode)) else { return };
    let Some(ends_at) = file.turn.overwrites.map(|overwrites| overwrites.ends_at()) else { return };
    if ends_at <= cx.now() || cx.leases.get(inode).is_some() {
        file.turn.overwrites = None;
        guards.set_overwrites(inode, false);
    } else if file.set_timer(ends_at) {
        cx.sink.timer_at(ends_at, Timer::File(inode));
    }
}

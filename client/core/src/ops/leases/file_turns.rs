//! From feature level 6, a mount that has a file open for writing reads and changes it only under a lease. If other hosts
//! have the file open too, that lease is a turn. [Direct calls](super::direct_io) are the exception.
//! `docs/design/leases.md` gives the reasons.
//!
//! ```text
//! a call waits ──TakeFile──▶ held ──recalled, or idle: Notice::HandOver──▶ handed over ──all is committed──▶ released
//! ```
//! Invariants:
//! * Calls use the lease until the shell has answered its [hand-over](super::hand_overs), because
//!   the kernel needs them served. No call uses it afterwards.
//! * A turn allows only the use that was asked for, because each use takes something else from the file's other holders.

use super::direct_io::{self, Path};
use super::hand_overs::is_configured;
use super::{lease, mappings};
use crate::call::{Call, CallId, HandleId, Reply};
use crate::error::ClientError;
use crate::file::{Delay, File, Files, Mappings, Space};
use crate::ops::caching::cache;
use crate::ops::state::context::{Context, FileData, Sharing};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::sink::{Sink, Timer, WaitFor};
use holdfast_types::{InodeId, LogIndex, check};
use holdfast_wire::lease::{FileLease, FileUse, Grant, Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};

// ---- calls ----

/// The file whose lease a call needs, and what for.
fn need_of(files: &Files, call: &Call) -> Option<(InodeId, FileUse)> {
    let (handle, usage) = match *call {
        Call::Read { handle, .. } | Call::AwaitPages { handle, .. } => (handle, FileUse::Read),
        Call::Write { handle, .. } if files.handle(handle)?.1.append => (handle, FileUse::Append),
        Call::Write { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Allocate { handle, .. }
        | Call::Copy { handle, .. }
        | Call::ForeignEnd { handle } => (handle, FileUse::Change),
        _ => return None,
    };
    let (inode, _) = files.handle(handle)?;
    files.get(inode).filter(|file| file.open.has_writers() && !file.is_gone()).map(|_| (inode, usage))
}

/// Returns a call that may begin. Otherwise it waits for a lease.
pub(in crate::ops) fn admit(
    cx: &mut Requester<'_>,
    files: &mut Files,
    sharing: &mut Sharing,
    id: CallId,
    call: Call,
) -> Option<Call> {
    let Sharing { mappings, guards, .. } = sharing;
    if !is_configured(cx.config) || !cx.session.is_live() || cx.leases.has(Scope::Volume, Rights::BUFFER_DATA) {
        return Some(call);
    }
    let Some((inode, usage)) = need_of(files, &call) else { return Some(call) };
    let awaited = if !cx.metadata.cluster.has_map() {
        Some(WaitFor::Map)
    } else if !cx.metadata.cluster.has(Feature::FileTurns) {
        None
    } else if cx.leases.is_ending(Scope::Volume) {
        let may_use = mappings.delayed_recall(inode).is_some() && !mappings.is_handed_over(inode);
        (mappings.volume_progress_at.is_some() && !may_use).then_some(WaitFor::VolumeRelease)
    } else {
        match direct_io::choose(cx, files, guards, inode, &call) {
            Path::InTurn => (!use_lease(cx, files, mappings, inode, usage, &call)).then_some(WaitFor::Turn(inode)),
            Path::AfterGuard => Some(WaitFor::Guard(inode)),
            Path::Parallel => None,
        }
    };
    let Some(awaited) = awaited.filter(|_| check!("a call waits for its file's turn")) else { return Some(call) };
    cx.sink.calls.park(awaited, id, call);
    None
}

/// Returns whether the file's own lease serves a call now. Otherwise asks for one that does, as soon as that is possible.
fn use_lease(
    cx: &mut Requester<'_>,
    files: &mut Files,
    mappings: &Mappings,
    inode: InodeId,
    usage: FileUse,
    call: &Call,
) -> bool {
    let file = files.get_mut(inode).expect("a handle keeps its file");
    if cx.leases.get(inode).is_none() {
        ask(cx, files, inode, usage);
        return false;
    }
    if !cx.leases.is_held(inode) || cx.leases.only_appends(inode) || mappings.is_handed_over(inode) {
        // After the release has left, this call may be the answer to another host's.
        if !cx.leases.is_releasing(inode) {
            file.turn.contest();
        }
        return false;
    }
    if !cx.leases.is_beside_readers(inode) {
        return true;
    }
    // The right to buffer raises the count of truncations, which would look like one that has overtaken these calls.
    let awaits_answer = file.turn.is_asking() && !matches!(call, Call::Read { .. } | Call::Write { .. });
    let needs_guards = matches!(call, Call::AwaitPages { .. }) && file.turn.are_guards_doubted();
    let granted = file.turn.usage().unwrap_or(FileUse::Read);
    if awaits_answer || needs_guards || granted < usage {
        ask(cx, files, inode, usage.max(granted));
        return false;
    }
    file.turn.on_used(cx.now());
    cx.keep_lease(inode);
    true
}

/// Answers `Call::ForeignEnd`.
pub(in crate::ops) fn tell_foreign_end(sink: &mut Sink, files: &mut Files, id: CallId, handle: HandleId) {
    match files.by_handle(handle) {
        None => sink.fail(id, ClientError::BadHandle),
        Some((file, _)) if file.is_blocked() => {
            sink.calls.park(WaitFor::File(file.inode()), id, Call::ForeignEnd { handle });
        }
        Some((file, _)) => {
            sink.complete(id, Ok(Reply::Position(file.turn.was_resized_elsewhere().then(|| file.length()))))
        }
    }
}

/// Counts a write that waits for its commit only because of the turn. No write waits for the request that may follow.
pub(in crate::ops) fn on_write_waits(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, is_append: bool) {
    let has_earned = files.get_mut(inode).is_some_and(|file| file.turn.on_write_waits(cx.config.writes_before_turn));
    if has_earned && !is_append {
        ask(cx, files, inode, FileUse::Buffer);
    }
}

// ---- grants ----

fn ask(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId, usage: FileUse) {
    if let Some(terms) = files.get_mut(inode).and_then(|file| file.turn.begin_request(usage, cx.now())) {
        // The answer may be a delegation, which a close must not overtake.
        files.begin_open(inode);
        cx.mutate(Mutation::TakeFile { inode, terms }, Purpose::TakeFile(inode));
    }
}

pub(in crate::ops) fn on_answer(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    at: LogIndex,
    result: Result<Outcome, ClientError>,
) {
    data.files.end_open(inode);
    if let Some(file) = data.files.touch(inode) {
        file.turn.on_answer();
    }
    match result {
        Ok(Outcome::FileTaken { lease, guarded, .. }) => {
            accept(cx, data, space, inode, lease, at);
            if let Some(file) = data.files.get_mut(inode).filter(|_| cx.leases.is_held(inode)) {
                file.turn.set_guarded(guarded);
            }
        }
        Ok(_) => {}
        Err(ClientError::Namespace(NamespaceError::NotFound)) => cache::on_gone(&mut cx.names, data, inode),
        Err(error) => {
            for (caller, _) in cx.sink.calls.unpark(&WaitFor::Turn(inode)) {
                cx.sink.complete(caller, Err(error.clone()));
            }
        }
    }
    if let Some(file) = data.files.get_mut(inode).filter(|_| !cx.leases.is_held(inode)) {
        let retry_at = file.turn.on_declined(cx.sink.now());
        cx.sink.timer_at(retry_at, Timer::File(inode));
    }
    cx.sink.calls.wake(&WaitFor::Turn(inode));
}

fn accept(cx: &mut Context, data: &mut FileData, space: &mut Space, inode: InodeId, lease: FileLease, at: LogIndex) {
    let scope = Scope::Inode(inode);
    let rights = match lease {
        FileLease::Delegation(since) => {
            let grant = Grant { scope, rights: Rights::DELEGATION, seq: since.0 };
            return lease::on_delegated(cx, &mut data.files, space, grant, at);
        }
        FileLease::Write => Rights::WRITE,
        FileLease::Turn { .. } => Rights::BESIDE_READERS,
    };
    if !lease::accept(cx, &mut data.files, space, Grant { scope, rights, seq: at.0 }, at) {
        lease::decline(cx, data, inode, at);
    } else if let FileLease::Turn { terms, has_other_writers } = lease
        && let Some(file) = data.files.get_mut(inode)
    {
        file.turn.on_granted(terms, has_other_writers, cx.sink.now());
        file.streak.on_answer(cx.sink.now());
        if terms.usage > FileUse::Append {
            file.append_ends.clear();
        }
    }
}

/// Returns whether a recall is for the lease that the mount is still waiting for. That lease first serves the waiting
/// calls, or two hosts could keep taking it from each other unused.
pub(super) fn defer_recall(cx: &Context, files: &mut Files, inode: InodeId) -> bool {
    let file = files.get_mut(inode).filter(|file| file.turn.is_asking() && cx.leases.get(inode).is_none());
    file.map(|file| file.turn.recall_early()).is_some()
}

// ---- the end of a lease ----

/// Ends a lease that is idle or was recalled early, and starts the calls again that wait for a request.
pub(in crate::ops) fn follow(cx: &mut Context, data: &mut FileData, mappings: &mut Mappings, inode: InodeId) {
    let now = cx.now();
    let Some(file) = data.files.get_mut(inode).filter(|_| is_configured(&cx.config)) else { return };
    if !cx.leases.is_held(inode) {
        if cx.leases.get(inode).is_none() && !file.turn.is_asking() {
            cx.sink.calls.wake(&WaitFor::Turn(inode));
        }
        return;
    }
    if is_busy(file) {
        file.turn.on_used(now);
    }
    let idle_at = file.turn.idle_at();
    if file.turn.take_early_recall() || idle_at.is_some_and(|at| at <= now) {
        if !mappings::delay_recall(&mut cx.requester(), &data.files, mappings, inode) {
            lease::give_up(cx, data, inode);
        }
    } else if let Some(at) = idle_at.filter(|at| file.set_timer(*at)) {
        cx.sink.timer_at(at, Timer::File(inode));
    }
}

/// Whether a call waits for the file's writes, or for its attributes.
fn is_busy(file: &File) -> bool {
    !file.syncs().is_empty() || file.is_blocked() || file.turn.is_asking()
}

/// Whether a call is a write for which a hand-over may be waiting.
pub(in crate::ops) fn holds_up_hand_over(files: &Files, mappings: &Mappings, call: &Call) -> bool {
    let is_awaited = |inode| {
        mappings
            .delayed_recall(inode)
            .is_some_and(|recall| matches!(recall.kind, Delay::HandOver(_)) && !recall.is_written_back)
    };
    matches!(call, Call::Write { .. }) && need_of(files, call).is_some_and(|(inode, _)| is_awaited(inode))
}

//! Notes how the mount uses files and names, and states that when its session ends. See [`holdfast_wire::footprint`].
//!
//! Invariant: a file counts as a log only if all that it may lack is a run of whole appends, and the leader can tell
//! which of them it has. The leader knows whether other hosts share it.

use crate::call::{Call, CallId, Reopened, Reply};
use crate::file::{File, Files, Guards, Then, retained};
use crate::journal::LostFile;
use crate::ops::state::context::Context;
use crate::ops::state::requester::Requester;
use crate::recovery::{LockNames, PlacedAppend, Statement, Tail};
use crate::sink::Doubt;
use holdfast_types::{FileName, InodeId, LogIndex, Sequence, check};
use holdfast_wire::footprint::{Footprint, LockName, ResumeRule, SharedDirectory, SharedLog};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Mutation, Outcome};
use std::collections::{BTreeMap, BTreeSet};

// ---- while the session lives ----

/// A mutation has succeeded, here or at the leader.
pub(super) fn on_mutation(cx: &mut Requester<'_>, caller: Option<CallId>, mutation: &Mutation, outcome: &Outcome) {
    if cx.metadata.cluster.has(Feature::HeldNames) {
        // The service records them. The list would only go stale.
        cx.notes.lock_names = LockNames::default();
        return;
    }
    let may_exist = match caller.and_then(|id| cx.sink.calls.get(id)) {
        Some(Call::Create { exclusive, open: Some(mode), .. }) => mode.may_exist || !exclusive,
        _ => false,
    };
    cx.notes.lock_names.on_mutation(mutation, outcome, may_exist);
}

/// The leader has answered a request at `at`.
pub(in crate::ops) fn on_answer(
    cx: &mut Requester<'_>,
    caller: Option<CallId>,
    request: &Request,
    at: LogIndex,
    outcome: &Outcome,
) {
    if let Request::Mutate(mutation) = request {
        cx.notes.on_mutated(at);
        on_mutation(cx, caller, mutation, outcome);
    }
}

// ---- at its end ----

/// What the ended session has left.
pub(in crate::ops) struct Left<'a> {
    pub files: &'a Files,
    pub guards: &'a Guards,
    pub handles: &'a [Reopened],
    pub lost: &'a [LostFile],
    /// The inodes that its asynchronous operations change.
    pub changed: &'a BTreeSet<InodeId>,
    /// Whether its writes may be out of order: it was still taking over from a previous worker or session, or had
    /// committed their removals and not yet stored their writes.
    pub is_unordered: bool,
}

pub(in crate::ops) fn state(cx: &Context, left: &Left<'_>) -> Statement {
    let mut names: BTreeMap<InodeId, BTreeSet<&FileName>> = BTreeMap::new();
    for (parent, name) in uncommitted(cx).flat_map(Mutation::changed_entries) {
        names.entry(parent).or_default().insert(name);
    }
    // The leader may lack these. Their directories are claimed instead.
    let is_committed = |lock: &LockName| names.get(&lock.parent).is_none_or(|names| !names.contains(&lock.name));
    let with_removal = |lock: LockName| {
        let removes = |mutation: &Mutation| {
            mutation.changed_entries().any(|entry| entry == (lock.parent, &lock.name))
                && mutation.removed_entry().is_some()
        };
        let removal = sent(cx).find(|(_, mutation)| removes(mutation)).map(|(sequence, _)| sequence);
        LockName { removal, ..lock }
    };
    let is_only_read = |inode: &InodeId| left.files.get(*inode).is_some_and(|file| !file.open.has_writers());
    let mut footprint = Footprint {
        contact: cx.notes.contact(),
        programs: left
            .guards
            .inodes()
            .filter(|inode| left.guards.needed(*inode).is_some())
            .filter(is_only_read)
            .collect(),
        lock_names: cx.notes.lock_names.iter().filter(is_committed).map(with_removal).collect(),
        has_all_lock_names: true,
        ..Footprint::default()
    };
    let mut tails = BTreeMap::new();
    // A new worker may lack the map.
    let is_strict = cx.config.strict_fence;
    if !is_strict && !cx.metadata.cluster.has_map() {
        return Statement { footprint, tails };
    }
    footprint.extensions.set(&ResumeRule { is_strict, mutated_at: cx.notes.mutated_at() });
    if left.is_unordered {
        return Statement { footprint, tails };
    }
    let overwriters = left.handles.iter().filter(|open| open.mode.write && !open.mode.append);
    let overwritten: BTreeSet<InodeId> = overwriters.map(|open| open.inode).collect();
    let appended = left.files.iter().filter(|file| !overwritten.contains(&file.inode()));
    for (log, tail) in appended.filter_map(|file| shared_log(cx, left, file)) {
        footprint.logs.push(log);
        tails.insert(log.inode, tail);
    }
    for (inode, names) in names {
        let sets = |mutation: &Mutation| mutation.altered_inode() == Some(inode);
        if !uncommitted(cx).any(sets) {
            footprint.directories.push(SharedDirectory { inode, names: names.into_iter().cloned().collect() });
        }
    }
    Statement { footprint, tails }
}

/// The unanswered mutations that the leader may have.
pub(super) fn sent(cx: &Context) -> impl Iterator<Item = (Sequence, &Mutation)> {
    cx.metadata.requests().filter_map(|pending| match &pending.request {
        Request::Mutate(mutation) => Some((pending.sequence?, mutation)),
        _ => None,
    })
}

/// The asynchronous operations without a confirmed commit.
fn uncommitted(cx: &Context) -> impl Iterator<Item = &Mutation> {
    let sent = cx.metadata.requests().flat_map(|pending| match &pending.request {
        Request::Mutate(Mutation::AsyncOps { changes, .. }) => changes.as_slice(),
        _ => &[],
    });
    sent.chain(cx.log.uncommitted().0).map(|change| &change.mutation)
}

fn shared_log(cx: &Context, left: &Left<'_>, file: &File) -> Option<(SharedLog, Tail)> {
    let inode = file.inode();
    let has_writers = file.open.has_writers();
    let has_changes = file.has_unsafe_data() || file.needs_commit(false);
    if !(if has_changes { file.run.is_appending() } else { has_writers }) {
        return None;
    }
    let is_changing = file.is_gone() || file.queue.has_data_change() || left.changed.contains(&inode);
    if is_changing || left.guards.has(inode) || cx.leases.covers(inode, Rights::EXCLUDE_SESSIONS) {
        return None;
    }
    // The leader may recover a length that includes an append whose caller waits, and the call would be made again.
    let may_be_recovered = cx.leases.covers(inode, Rights::DEFER_SIZE) || file.open.first_close().is_some();
    if check!(
        "a log with a recoverable append is not shared",
        may_be_recovered && acknowledged_end(file) < file.length()
    ) {
        return None;
    }
    let commit = sent_commit(cx, inode);
    let start = file.surviving_size();
    let start_if_committed = commit.map_or(start, |(_, size)| size.max(start));
    let end = if file.mode().is_through() { start } else { acknowledged_end(file).max(start) };
    let tail = Tail { start, start_if_committed, end };
    let lowest_unstored =
        file.data.dirty().start_above(0).into_iter().chain(file.data.in_flight().map(|flush| flush.start)).min();
    if check!(
        "a log has unstored bytes below its end",
        !file.mode().is_through() && lowest_unstored.is_some_and(|first| first < start)
    ) {
        return None;
    }
    // The leader may find the log as long as any flush has marked it, and a flush may end within an append.
    let marks =
        file.data.in_flight().filter(|flush| flush.is_last).map(|flush| flush.end).chain([file.size.marked_end()]);
    let mut sizes = [start, start_if_committed, end].into_iter().chain(marks.filter(|mark| *mark > start));
    let is_whole = sizes.all(|offset| file.run.is_boundary(offset));
    let has_bytes = || left.lost.iter().any(|lost| lost.inode == inode && covers(lost, tail));
    let log = SharedLog { inode, has_writers, commit: commit.map(|(sequence, _)| sequence) };
    (start == end || (!check!("a log that may end within an append is not shared", !is_whole) && has_bytes()))
        .then_some((log, tail))
}

/// A file's length without the last appends, if their callers still wait.
fn acknowledged_end(file: &File) -> u64 {
    file.syncs().iter().rev().fold(file.length(), |end, sync| match sync.then {
        Then::Reply(Reply::Written { offset, length }) if offset + u64::from(length) == end => offset,
        _ => end,
    })
}

/// Whether the mount has every byte of a tail.
fn covers(lost: &LostFile, tail: Tail) -> bool {
    let mut reached = tail.start;
    for (at, piece) in retained::flatten(&lost.pieces) {
        if at <= reached {
            reached = reached.max(at + piece.len() as u64);
        }
    }
    reached >= tail.end
}

/// The appends that have their place in a file, and whose callers still wait.
pub(in crate::ops) fn placed_appends(cx: &Context, files: &Files) -> Vec<PlacedAppend> {
    let mut placed = Vec::new();
    for sync in files.iter().flat_map(File::syncs) {
        if let Then::Reply(Reply::Written { offset, length }) = sync.then
            && let Some(id) = sync.caller.call()
            && let Some(Call::Write { handle, .. }) = cx.sink.calls.get(id)
            && let Some((inode, _)) = files.handle(*handle).filter(|(_, mode)| mode.append)
        {
            placed.push(PlacedAppend { id, inode, offset, length });
        }
    }
    placed
}

/// Whether such an append may have taken effect. Only a size commit puts it into a shared log or a contended file, and a
/// replay leaves it out of those.
pub(in crate::ops) fn doubt_of_append(
    cx: &Context,
    left: &Left<'_>,
    statement: &Statement,
    append: PlacedAppend,
) -> Option<Doubt> {
    let PlacedAppend { inode, offset, .. } = append;
    let is_uncommitted = |file: &File| {
        let knows_size = !file.mode().is_recovering() && !file.queue.has_data_change();
        file.mode().is_through() && knows_size && offset >= file.base().size
    };
    let is_left_out = match statement.tails.get(&inode) {
        Some(tail) => offset >= tail.end,
        None if left.is_unordered || !cx.metadata.cluster.has_map() => false,
        None => left.files.get(inode).is_some_and(is_uncommitted),
    };
    if !is_left_out {
        return Some(Doubt::Final);
    }
    sent_commit(cx, inode).filter(|(_, size)| offset < *size).map(|(sequence, _)| Doubt::IfApplied(sequence))
}

/// A file's unanswered size commit, with its size.
fn sent_commit(cx: &Context, inode: InodeId) -> Option<(Sequence, u64)> {
    sent(cx).find_map(|(sequence, mutation)| {
        mutation.size_commits().find(|commit| commit.inode == inode).map(|commit| (sequence, commit.size))
    })
}

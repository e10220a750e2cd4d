//! Acquires, drains and releases the write leases and delegations of single inodes.
//!
//! * The mount releases a lease only when the service has everything that it buffered under it: asynchronous
//!   operations, data, size and locks. The release itself reports whether the file is open.
//! * The cache's contents are valid because of read leases, except what asynchronous operations have put there. So the
//!   mount serves nothing of an inode while its release is in flight, and keeps it only if the answer grants a read
//!   lease.
//! * An idle lease is released, so that other hosts neither wait for a recall nor depend on this host's liveness.

use super::mount::Mount;
use super::purpose::SessionPurpose;
use super::{cache, mappings, request};
use crate::effect::Expired;
use crate::file::{File, Record};
use crate::lease::{Phase, Scope, State, Wait, compat};
use crate::namespace::Found;
use crate::sink::WaitFor;
use holdfast_types::{FileName, InjectedBug, InodeId, LogIndex};
use holdfast_wire::lease::{BATCH_MAX, Leased, Rights};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{FileKind, Mutation, Outcome, Query};
use holdfast_wire::open::Access;
use std::collections::BTreeSet;

/// The first removal in a row that waits for leases. A lease costs a release too, so it does not pay for fewer.
const REMOVALS_MIN: u32 = 3;

fn may_acquire(cx: &Mount) -> bool {
    let is_live = cx.session.is_live() && !cx.config.read_only && !cx.is_recovering();
    is_live && cx.leases.is_shared() && cx.metadata.cluster.has_level_2()
}

/// A call on an inode waits for the service, which a write lease would have spared it.
pub(super) fn missed(cx: &mut Mount, inode: InodeId) {
    if may_acquire(cx) && cx.leases.demand.waited(inode, Wait::Unleased, cx.sink.now()) >= 2 {
        cx.leases.demand.want([inode]);
    }
}

/// The service has answered a request. Asks for what would have let the mount answer it.
pub(super) fn follow_demand(cx: &mut Mount, request: &Request, outcome: Option<&Outcome>) {
    match (request, outcome) {
        // An answer that was not cached shows that other hosts change the directory.
        (Request::Query(Query::Lookup { parent, name }), _) if cx.names.entry(*parent, name) != Found::Unknown => {
            cx.leases.demand.waited(*parent, Wait::Unlisted, cx.sink.now());
        }
        _ if !may_acquire(cx) => {}
        (Request::Mutate(Mutation::Open { inode, access: Access::Write }), Some(_)) => missed(cx, *inode),
        _ if cx.config.early_changes == 0 => {}
        (Request::Mutate(Mutation::Create { parent, .. }), Some(Outcome::Created { attributes, new: true, .. })) => {
            missed(cx, *parent);
            cx.leases.demand.want((attributes.kind == FileKind::Directory).then_some(attributes.inode));
        }
        (
            Request::Mutate(
                Mutation::Unlink { parent, .. }
                | Mutation::RemoveDirectory { parent, .. }
                | Mutation::RemoveFoundDirectory { parent, .. },
            ),
            Some(_),
        ) => missed(cx, *parent),
        (Request::Mutate(Mutation::Rename { from_parent, to_parent, .. }), Some(_)) => {
            missed(cx, *from_parent);
            if to_parent != from_parent {
                missed(cx, *to_parent);
            }
        }
        _ => {}
    }
}

/// A call is about to remove or move a name. After a few in a row that lacked a lease, asks for the directory, the
/// inode and ever more of its siblings, and then of the tree that is being listed, as by `rm -r`. Returns whether the
/// call should wait for them, which costs one commit for all.
pub(super) fn awaits_for_removal(cx: &mut Mount, directory: InodeId, name: &FileName) -> bool {
    let is_able = may_acquire(cx) && cx.config.early_changes > 0;
    let Some(inode) = is_able.then(|| cx.names.entry(directory, name).inode()).flatten() else { return false };
    let (now, leases) = (cx.sink.now(), &mut cx.leases);
    let lacking: Vec<_> = [directory, inode].into_iter().filter(|of| !leases.rights(*of).has(Rights::CHANGE)).collect();
    if lacking.is_empty() || lacking.iter().any(|of| leases.demand.is_paused(*of, Wait::Unleased, now)) {
        return false;
    }
    if !leases.demand.is_paused(inode, Wait::Removal, now) {
        let streak = leases.demand.waited(InodeId::ROOT, Wait::Removal, now);
        if streak < REMOVALS_MIN {
            return false;
        }
        // A call asks once, because the leases may be recalled before it can use them.
        leases.demand.pause(inode, Wait::Removal, now);
        let children = |of, from| cx.names.children(of, from).map(|(inode, _)| inode);
        let walked = cx.walk.listed_with(directory, now).filter(|of| *of != directory && cx.names.is_complete(*of));
        let walked = walked.flat_map(|of| std::iter::once(of).chain(children(of, None)));
        let siblings = children(directory, Some(name)).chain(walked).take(4 * BATCH_MAX);
        let is_new = |inode: &_| {
            leases.table.get(Scope::Inode(*inode)).is_none() && !leases.demand.is_paused(*inode, Wait::Unleased, now)
        };
        let siblings: Vec<InodeId> = siblings.filter(is_new).take(1 << (2 * (streak - 1).min(5))).collect();
        leases.demand.want(lacking.iter().copied().chain(siblings));
    }
    lacking.iter().all(|of| leases.demand.is_pending(*of))
}

/// An open that was applied at `at` has brought a delegation.
pub(super) fn on_delegated(cx: &mut Mount, inode: InodeId, seq: LogIndex, at: LogIndex) {
    // A close or another open in flight may end it.
    let is_stable = |file: &File| !file.is_gone() && !file.open.is_closing() && !cx.files.is_opening(inode);
    if cx.leases.table.get(Scope::Inode(inode)).is_none() && cx.files.get(inode).is_some_and(is_stable) {
        accept(cx, inode, Rights::DELEGATION, seq, at);
    }
}

pub(super) fn on_acquired(cx: &mut Mount, asked: &[InodeId], granted: BTreeSet<InodeId>, at: LogIndex) {
    cx.sink.calls.wake(&WaitFor::Leases);
    cx.leases.demand.answered(asked.iter().copied().filter(|inode| !granted.contains(inode)), cx.sink.now());
    for inode in granted {
        if !accept(cx, inode, Rights::WRITE, at, at) {
            recall(cx, inode, at.0);
        }
    }
}

/// Starts to use a lease that held at `at`. Returns false if it may have ended since, or is of no use.
fn accept(cx: &mut Mount, inode: InodeId, rights: Rights, seq: LogIndex, at: LogIndex) -> bool {
    if !cx.leases.is_shared() || !cx.session.is_live() || !cx.leases.table.admits(inode, at) {
        return false;
    }
    let is_new = cx.leases.table.get(Scope::Inode(inode)).is_none();
    if is_new && cache::data_lease(cx, inode).is_none() {
        // Cached data may be older than other hosts' writes.
        cx.pages.remove_file(inode);
    }
    cx.leases.table.grant(Scope::Inode(inode), rights, seq.0, cx.sink.now());
    cx.files.touch(inode).into_iter().for_each(|file| file.on_granted(is_new, Some(at)));
    true
}

// ---- releasing ----

pub(super) fn on_recalls(cx: &mut Mount, recalls: Vec<(InodeId, LogIndex)>) {
    // Each renewal repeats the recalls.
    for (inode, seq) in if cx.is_recovering() { Vec::new() } else { recalls } {
        if !mappings::delay_recall(cx, inode) && recall(cx, inode, seq.0) {
            recall_tree(cx, inode);
        }
    }
}

/// Starts to drain a lease. `seq` counts only if the table lacks it. Returns whether it was in use until now.
pub(super) fn recall(cx: &mut Mount, inode: InodeId, seq: u64) -> bool {
    let was_held = cx.leases.table.recall(Scope::Inode(inode), seq);
    if was_held && let Some(file) = cx.files.touch(inode) {
        file.set_recalled(true);
        request::hurry(cx, inode);
    }
    was_held
}

/// A host that reads a directory is likely to go on below it. Releases the leases there that are not in use.
fn recall_tree(cx: &mut Mount, root: InodeId) {
    let (mut directories, mut unused) = (vec![root], Vec::new());
    while let Some(directory) = directories.pop().filter(|_| unused.len() < BATCH_MAX) {
        for (inode, kind) in cx.names.children(directory, None).take(4 * BATCH_MAX) {
            let is_directory = kind == FileKind::Directory;
            if cx.leases.is_spare(inode, is_directory, cx.now()) && cx.files.get(inode).is_none() {
                unused.push(inode);
                directories.extend(is_directory.then_some(inode));
            }
        }
    }
    unused.into_iter().for_each(|inode| _ = recall(cx, inode, 0));
}

pub(crate) fn release_idle(cx: &mut Mount) {
    for inode in cx.leases.sweep(cx.sink.now()) {
        // A lock that is held for long is recorded, so that administrators see it.
        let is_in_use =
            |file: &File| (file.open.has_writers() && !cx.locks.has_unrecorded(inode)) || !file.is_committed();
        if !cx.files.get(inode).is_some_and(is_in_use) && !mappings::delay_recall(cx, inode) {
            recall(cx, inode, 0);
        }
    }
}

/// Whether a file holds up no release.
pub(super) fn is_flushed(cx: &Mount, file: &File) -> bool {
    let is_sent = || file.data.dirty().is_empty() && file.data.is_flushing();
    file.is_settled() || (cx.config.bugs.has(InjectedBug::ReleasedUnanswered) && is_sent())
}

fn is_drained(cx: &Mount, inode: InodeId) -> bool {
    let bugs = cx.config.bugs;
    !cx.leases.table.is(inode, State::Draining)
        || ((cx.files.get(inode).is_none_or(|file| is_flushed(cx, file)) || bugs.has(InjectedBug::ReturnedBeforeFlush))
            && (!cx.log.changes(inode) || bugs.has(InjectedBug::DirectoryReleasedBeforeCommit))
            && !cx.locks.hand_overs.contains(inode)
            && cx.guards.is_recorded(inode))
}

/// Sends the releases and the request for leases that are due. The hand-overs of locks must have begun.
pub(super) fn settle(cx: &mut Mount) {
    // While the volume lease drains, it covers what was buffered under the leases that it has superseded.
    let is_draining = matches!(cx.leases.volume(), Some(State::Draining | State::Releasing));
    if !matches!(cx.session.phase(), Phase::Live | Phase::Leaving) || cx.is_recovering() || is_draining {
        return;
    }
    let drained: Vec<InodeId> = cx.leases.table.draining().filter(|inode| is_drained(cx, *inode)).collect();
    drained.chunks(BATCH_MAX).for_each(|inodes| release(cx, inodes));
    if let Some(inodes) = cx.leases.next_request(may_acquire(cx)) {
        request::session(cx, Request::Mutate(Mutation::Acquire { inodes }), SessionPurpose::Acquire);
    } else if !cx.leases.demand.is_asking() {
        cx.sink.calls.wake(&WaitFor::Leases);
    }
    cx.leases.schedule_sweep(&mut cx.sink);
}

fn release(cx: &mut Mount, inodes: &[InodeId]) {
    let (mut released, mut expired, mut delegations) = (Vec::new(), Vec::new(), Vec::new());
    for inode in inodes.iter().copied() {
        let Some(lease) = cx.leases.table.get(Scope::Inode(inode)) else { continue };
        cx.leases.table.release(lease.scope);
        let mut open = None;
        if lease.rights != Rights::NONE {
            restart_reads(cx, |of| of == inode);
            open = cx.files.touch(inode).and_then(|file| file.on_release(cx.sink.now()));
            expired.push((inode, None));
        }
        released.push((inode, open));
        delegations.extend((lease.rights != Rights::WRITE).then_some((inode, lease.seq)));
    }
    cx.sink.expire_with_entries(expired);
    let mutations = match cx.metadata.cluster.has_level_2() {
        true => vec![Mutation::Release { inodes: released }],
        false => delegations.into_iter().map(|(inode, seq)| compat::release_inode(inode, seq)).collect(),
    };
    for mutation in mutations {
        request::session(cx, Request::Mutate(mutation), SessionPurpose::Release);
    }
}

/// Other hosts may write from now on, so a read must not combine bytes from before and after.
pub(super) fn restart_reads(cx: &mut Mount, matches: impl Fn(InodeId) -> bool) {
    for read in cx.reads.numbers_of(matches).into_iter().filter_map(|number| cx.reads.take(number)) {
        cx.files.touch(read.inode);
        cx.sink.calls.restart(read.id, read.call());
    }
}

/// A release was applied at `at`. If it is `leased`, the `listed` inodes have read leases instead.
pub(super) fn on_released(
    cx: &mut Mount,
    request: Request,
    mut listed: BTreeSet<InodeId>,
    at: LogIndex,
    leased: Option<Leased>,
) {
    listed.retain(|inode| leased.as_ref().is_some_and(|leased| !leased.but.contains(inode)));
    let mut uncovered = Vec::new();
    for (inode, open) in compat::released_by(request) {
        let rights = cx.leases.table.released(Scope::Inode(inode), at);
        cx.locks.on_lease_released(inode);
        let mut is_written = false;
        if let Some(file) = cx.files.touch(inode) {
            file.set_recalled(false);
            is_written = file.open.has_writers();
            if open.is_some() && file.open.record() != Record::No && cx.leases.is_shared() {
                file.open.note(Record::Yes, false);
            }
        }
        if rights == Rights::NONE {
            continue;
        }
        if !listed.contains(&inode) {
            cx.names.forget(inode, at);
        }
        match cx.names.peek(inode).map(|known| known.kind == FileKind::File) {
            Some(true) if !is_written => _ = cx.names.grant_data_lease(inode, at),
            Some(false) => {}
            Some(true) | None => uncovered.push(inode),
        }
    }
    drop_data(cx, uncovered);
}

/// Drops the cached data of files, here and in the kernel, because no lease covers it.
pub(super) fn drop_data(cx: &mut Mount, inodes: Vec<InodeId>) {
    inodes.iter().for_each(|inode| cx.pages.remove_file(*inode));
    cx.sink.expire(Expired::Inodes(inodes));
}

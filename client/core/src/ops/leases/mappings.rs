//! Below feature level 6, finds the files that programs use as shared memory, and guards them before another host can open
//! or lock them.
//!
//! Without turns, mappings on two hosts are not coherent, so such programs would lose updates. The mount learns of a store only when
//! the kernel writes the page back, so it has the kernel do that before it gives up a write lease or a delegation:
//!
//! ```text
//! recalled ──Notice::WriteBackMappings──▶ written back ──synced, or judged──▶ draining ──guard recorded──▶ released
//! ```
//! The lease stays in use until then, because the writes of a draining lease wait for its release. From feature level 6, a
//! hand-over ([`super::hand_overs`]) takes the place of that notice, and [`super::page_guards`] that of the judgment.

use super::{guards, hand_overs};
use crate::config::Config;
use crate::effect::Notice;
use crate::file::{Delay, DelayedRecall, Files, Guards, Mappings};
use crate::ops::state::context::Sharing;
use crate::ops::state::requester::Requester;
use crate::rpc::Cluster;
use crate::sink::Timer;
use holdfast_types::{InodeId, Instant};
use holdfast_wire::guard::Guard;
use holdfast_wire::lease::Scope;
use holdfast_wire::lock::{Lock, LockKind};
use std::time::Duration;

/// The longest that a recall waits for the kernel, which may itself wait for a read or for the write buffer.
const RECALL_DELAY_MAX: Duration = Duration::from_secs(3);

fn has_writers(files: &Files, inode: InodeId) -> bool {
    files.get(inode).is_some_and(|file| file.open.has_writers())
}

/// Whether a file may yet turn out to be shared memory.
fn is_watched(config: &Config, cluster: &Cluster, files: &Files, guards: &Guards, inode: InodeId) -> bool {
    guards::are_available(config, cluster)
        && !hand_overs::are_required(config, cluster)
        && has_writers(files, inode)
        && guards.needed(inode) != Some(Guard::SharedMemory)
}

/// Whether the file's stores show shared memory while the host holds these locks, unless a sync follows.
fn is_suspect(
    config: &Config,
    cluster: &Cluster,
    files: &Files,
    sharing: &Sharing,
    inode: InodeId,
    held: &[Lock],
) -> bool {
    let Some(file) = files.get(inode) else { return false };
    // The same program's lock on another file may order the stores, unless it is older than the open, as on a PID file.
    let processes = sharing.mappings.processes(inode);
    let uses_locks = || held.is_empty() && sharing.locks.has_exclusive_since(processes, file.open.opened_at());
    is_watched(config, cluster, files, &sharing.guards, inode)
        && sharing.mappings.is_shared_memory(inode, file.length(), held)
        && !uses_locks()
}

/// Whether a file becomes shared memory unless a sync follows in time.
fn awaits_sync(config: &Config, cluster: &Cluster, files: &Files, sharing: &Sharing, inode: InodeId) -> bool {
    sharing.mappings.sync_deadline(inode).is_some()
        && is_suspect(config, cluster, files, sharing, inode, &sharing.locks.held_on(inode))
}

/// Whether any file does. The release of the volume lease waits for that.
pub(super) fn any_awaits_sync(
    config: &Config,
    cluster: &Cluster,
    now: Instant,
    files: &Files,
    sharing: &Sharing,
) -> bool {
    let is_early = |inode| sharing.mappings.sync_deadline(inode).is_some_and(|deadline| now < deadline);
    !hand_overs::are_required(config, cluster)
        && sharing.mappings.inodes().any(|inode| is_early(inode) && awaits_sync(config, cluster, files, sharing, inode))
}

pub(in crate::ops) fn on_stored(
    cx: &mut Requester<'_>,
    files: &mut Files,
    sharing: &mut Sharing,
    inode: InodeId,
    offset: u64,
    length: u32,
    processes: Vec<u32>,
) {
    if !is_watched(cx.config, &cx.metadata.cluster, files, &sharing.guards, inode) {
        return;
    }
    sharing.mappings.set_processes(inode, processes);
    let last = offset.saturating_add(u64::from(length).saturating_sub(1));
    if sharing.mappings.on_stored(inode, offset, last, cx.now())
        && let Some(deadline) = sharing.mappings.sync_deadline(inode)
    {
        cx.sink.timer_at(deadline, Timer::File(inode));
    }
    files.touch(inode);
}

pub(in crate::ops) fn on_sync(files: &mut Files, mappings: &mut Mappings, inode: InodeId) {
    if mappings.sync_deadline(inode).is_some() {
        mappings.clear_stores(inode);
        files.touch(inode);
    }
}

/// A lock is requested. Returns whether the request must wait until the file's guard is recorded.
pub(in crate::ops) fn delay_lock(
    cx: &mut Requester<'_>,
    files: &mut Files,
    sharing: &mut Sharing,
    inode: InodeId,
    lock: &Lock,
) -> bool {
    if lock.kind.is_none() {
        judge_unlock(sharing, inode);
        return false;
    }
    if is_watched(cx.config, &cx.metadata.cluster, files, &sharing.guards, inode) {
        sharing.mappings.on_lock(inode, lock);
        if sharing.mappings.sync_deadline(inode).is_some() {
            judge_lock(cx.config, &cx.metadata.cluster, files, sharing, inode, lock);
        }
    }
    if hand_overs::are_required(cx.config, &cx.metadata.cluster)
        && sharing.guards.needed(inode) != Some(Guard::SharedMemory)
    {
        return false;
    }
    // Another host may be waiting for a shared lock, which a downgrade would give it.
    guards::advance(cx, files, &mut sharing.guards, inode);
    sharing.guards.is_changing(inode)
}

/// Stores that were made under exclusive locks alone say nothing about the shared locks that follow.
fn judge_unlock(sharing: &mut Sharing, inode: InodeId) {
    if sharing.mappings.sync_deadline(inode).is_some()
        && sharing.locks.held_on(inode).iter().all(|held| held.kind == Some(LockKind::Exclusive))
    {
        sharing.mappings.clear_stores(inode);
    }
}

/// A program that downgrades its lock has made all the stores and syncs that it meant to make under it.
fn judge_lock(config: &Config, cluster: &Cluster, files: &Files, sharing: &mut Sharing, inode: InodeId, lock: &Lock) {
    let mut held = sharing.locks.held_on(inode);
    if held.is_empty() {
        // The stores were made under locks that are released, or under none. This lock says nothing about them.
        return sharing.mappings.clear_stores(inode);
    }
    let is_replaced = |old: &mut Lock| {
        let is_own = (old.space, old.owner) == (lock.space, lock.owner);
        is_own && old.kind == Some(LockKind::Exclusive) && old.start <= lock.end && lock.start <= old.end
    };
    let is_downgrade = lock.kind == Some(LockKind::Shared) && held.extract_if(.., is_replaced).count() > 0;
    held.push(*lock);
    if is_downgrade && is_suspect(config, cluster, files, sharing, inode, &held) {
        sharing.guards.set_shared_memory(inode, true);
    }
}

/// A file's lease is to be released. Returns whether that must wait until [`advance`] says so.
pub(in crate::ops) fn delay_recall(
    cx: &mut Requester<'_>,
    files: &Files,
    mappings: &mut Mappings,
    inode: InodeId,
) -> bool {
    // Other hosts already have a file open at which this one has a turn.
    let is_private = cx.leases.is_held(inode) && !cx.leases.only_appends(inode);
    if !cx.config.writes_back_mappings || !is_private || !has_writers(files, inode) {
        return false;
    }
    if mappings.delayed_recall(inode).is_some() {
        return true;
    }
    if hand_overs::are_required(cx.config, &cx.metadata.cluster) {
        hand_overs::begin_hand_over(cx, mappings, inode);
    } else {
        let deadline = cx.sink.now() + RECALL_DELAY_MAX;
        mappings
            .set_delayed_recall(inode, Some(DelayedRecall { kind: Delay::Until(deadline), is_written_back: false }));
        cx.sink.timer_at(deadline, Timer::File(inode));
        cx.sink.notify(Notice::WriteBackMappings { inode });
    }
    true
}

pub(in crate::ops) fn on_written_back(files: &mut Files, mappings: &mut Mappings, inode: InodeId) {
    if let Some(recall @ DelayedRecall { kind: Delay::Until(_), .. }) = mappings.delayed_recall(inode) {
        mappings.set_delayed_recall(inode, Some(DelayedRecall { is_written_back: true, ..recall }));
        files.touch(inode);
    }
}

/// Guards a file whose stores no sync has followed in time. Returns whether a delayed recall must begin now.
pub(in crate::ops) fn advance(cx: &Requester<'_>, files: &Files, sharing: &mut Sharing, inode: InodeId) -> bool {
    if !sharing.mappings.has(inode) {
        return false;
    }
    let recall = sharing.mappings.delayed_recall(inode);
    let is_held = cx.leases.is_held(inode);
    if !has_writers(files, inode) {
        sharing.mappings.forget(inode);
        return recall.is_some() && is_held;
    }
    if sharing.mappings.sync_deadline(inode).is_some_and(|deadline| cx.now() >= deadline)
        && awaits_sync(cx.config, &cx.metadata.cluster, files, sharing, inode)
    {
        sharing.guards.set_shared_memory(inode, true);
    }
    // Other hosts already have the file of a turn open, so no guard would keep them out.
    let is_judged = || cx.leases.is_turn(inode) || !awaits_sync(cx.config, &cx.metadata.cluster, files, sharing, inode);
    let is_due = recall.is_some_and(|recall| match recall.kind {
        Delay::Until(deadline) => (recall.is_written_back && is_judged()) || cx.now() >= deadline,
        Delay::HandOver(_) if is_held => recall.is_written_back && is_judged(),
        Delay::HandOver(_) => !(sharing.mappings.volume_progress_at.is_some() && cx.leases.is_ending(Scope::Volume)),
    });
    if is_due {
        sharing.mappings.set_delayed_recall(inode, None);
    }
    is_due && is_held
}

//! Finds the files that programs use as shared memory, and guards them before another host can open or lock them.
//!
//! Mappings on two hosts are not coherent, so such programs would lose updates. The mount learns of a store only when
//! the kernel writes the page back, so it has the kernel do that before it gives up a write lease or a delegation:
//!
//! ```text
//! recalled ──Notice::WriteBackMappings──▶ written back ──synced, or judged──▶ draining ──guard recorded──▶ released
//! ```
//! The lease stays in use until then, because the writes of a draining lease wait for its release.

use super::guards;
use super::mount::Mount;
use crate::effect::Notice;
use crate::file::{DelayedRecall, File};
use crate::lease::State;
use crate::sink::Timer;
use holdfast_types::InodeId;
use holdfast_wire::guard::Guard;
use holdfast_wire::lock::{Lock, LockKind};
use std::time::Duration;

/// The longest that a recall waits for the kernel, which may itself wait for a read or for the write buffer.
const RECALL_DELAY_MAX: Duration = Duration::from_secs(3);

fn has_writers(cx: &Mount, inode: InodeId) -> bool {
    cx.files.get(inode).is_some_and(|file| file.open.has_writers())
}

/// Whether a file may yet turn out to be shared memory.
fn is_watched(cx: &Mount, inode: InodeId) -> bool {
    guards::are_available(cx) && has_writers(cx, inode) && cx.guards.needed(inode) != Some(Guard::SharedMemory)
}

/// Whether the file's stores show shared memory while the host holds these locks, unless a sync follows.
fn is_suspect(cx: &Mount, inode: InodeId, held: &[Lock]) -> bool {
    let size = cx.files.get(inode).map_or(0, File::length);
    is_watched(cx, inode) && cx.mappings.is_shared_memory(inode, size, held)
}

/// Whether a file becomes shared memory unless a sync follows in time.
fn awaits_sync(cx: &Mount, inode: InodeId) -> bool {
    cx.mappings.sync_deadline(inode).is_some() && is_suspect(cx, inode, &cx.locks.held_on(inode))
}

/// Whether any file does. The release of the volume lease waits for that.
pub(super) fn any_awaits_sync(cx: &Mount) -> bool {
    let is_early = |inode| cx.mappings.sync_deadline(inode).is_some_and(|deadline| cx.now() < deadline);
    cx.mappings.inodes().any(|inode| is_early(inode) && awaits_sync(cx, inode))
}

pub(super) fn on_stored(cx: &mut Mount, inode: InodeId, offset: u64, length: u32) {
    if !is_watched(cx, inode) {
        return;
    }
    let last = offset.saturating_add(u64::from(length).saturating_sub(1));
    if cx.mappings.on_stored(inode, (offset, last), cx.now())
        && let Some(deadline) = cx.mappings.sync_deadline(inode)
    {
        cx.sink.timer_at(deadline, Timer::File(inode));
    }
    cx.files.touch(inode);
}

pub(super) fn on_sync(cx: &mut Mount, inode: InodeId) {
    if cx.mappings.sync_deadline(inode).is_some() {
        cx.mappings.clear_stores(inode);
        cx.files.touch(inode);
    }
}

/// A lock is requested. Returns whether the request must wait until the file's guard is recorded.
pub(super) fn delay_lock(cx: &mut Mount, inode: InodeId, lock: &Lock) -> bool {
    if lock.kind.is_none() {
        judge_unlock(cx, inode);
        return false;
    }
    if is_watched(cx, inode) {
        cx.mappings.on_lock(inode);
        if cx.mappings.sync_deadline(inode).is_some() {
            judge_lock(cx, inode, lock);
        }
    }
    // Another host may be waiting for a shared lock, which a downgrade would give it.
    guards::advance(cx, inode);
    cx.guards.is_changing(inode)
}

/// Stores that were made under exclusive locks alone say nothing about the shared locks that follow.
fn judge_unlock(cx: &mut Mount, inode: InodeId) {
    if cx.mappings.sync_deadline(inode).is_some()
        && cx.locks.held_on(inode).iter().all(|held| held.kind == Some(LockKind::Exclusive))
    {
        cx.mappings.clear_stores(inode);
    }
}

/// A program that downgrades its lock has made all the stores and syncs that it meant to make under it.
fn judge_lock(cx: &mut Mount, inode: InodeId, lock: &Lock) {
    let mut held = cx.locks.held_on(inode);
    if held.is_empty() {
        // The stores were made under locks that are released, or under none. This lock says nothing about them.
        return cx.mappings.clear_stores(inode);
    }
    let is_replaced = |old: &mut Lock| {
        let is_own = (old.space, old.owner) == (lock.space, lock.owner);
        is_own && old.kind == Some(LockKind::Exclusive) && old.start <= lock.end && lock.start <= old.end
    };
    let is_downgrade = lock.kind == Some(LockKind::Shared) && held.extract_if(.., is_replaced).count() > 0;
    held.push(*lock);
    if is_downgrade && is_suspect(cx, inode, &held) {
        cx.guards.set_shared_memory(inode, true);
    }
}

/// A file's lease is to be released. Returns whether that must wait until [`advance`] says so.
pub(super) fn delay_recall(cx: &mut Mount, inode: InodeId) -> bool {
    if !cx.config.writes_back_mappings || !cx.leases.table.is(inode, State::Held) || !has_writers(cx, inode) {
        return false;
    }
    if cx.mappings.delayed_recall(inode).is_none() {
        let deadline = cx.now() + RECALL_DELAY_MAX;
        cx.mappings.set_delayed_recall(inode, Some(DelayedRecall { deadline, is_written_back: false }));
        cx.sink.timer_at(deadline, Timer::File(inode));
        cx.sink.notify(Notice::WriteBackMappings { inode });
    }
    true
}

pub(super) fn on_written_back(cx: &mut Mount, inode: InodeId) {
    if let Some(recall) = cx.mappings.delayed_recall(inode) {
        cx.mappings.set_delayed_recall(inode, Some(DelayedRecall { is_written_back: true, ..recall }));
        cx.files.touch(inode);
    }
}

/// Guards a file whose stores no sync has followed in time. Returns whether a delayed recall must begin now.
pub(super) fn advance(cx: &mut Mount, inode: InodeId) -> bool {
    if !cx.mappings.has(inode) {
        return false;
    }
    let (now, recall) = (cx.now(), cx.mappings.delayed_recall(inode));
    let is_held = cx.leases.table.is(inode, State::Held);
    if !has_writers(cx, inode) {
        cx.mappings.forget(inode);
        return recall.is_some() && is_held;
    }
    if cx.mappings.sync_deadline(inode).is_some_and(|deadline| now >= deadline) && awaits_sync(cx, inode) {
        cx.guards.set_shared_memory(inode, true);
    }
    let is_due = recall.is_some_and(|recall| {
        let is_judged = recall.is_written_back && !awaits_sync(cx, inode);
        is_judged || now >= recall.deadline
    });
    if is_due {
        cx.mappings.set_delayed_recall(inode, None);
    }
    is_due && is_held
}

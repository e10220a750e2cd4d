//! Invariant checks for simulators and tests. Each owner checks its own state, and this module what spans owners.
//!
//! The cost of [`check`] is proportional to the files in use, the leases and the uncommitted operations. The product
//! makes only the cheap checks of `Sink::ensure`.

use crate::core::ClientCore;
use crate::file::{Backlog, File, Mode};
use crate::lease::Cover;
use crate::ops::state::mount::Mount;
use crate::order::{Position, Waiter};
use crate::sink::WaitFor;

/// Asserts the invariants of one core between two steps. A core with an injected bug has none, so that other checkers
/// must find the bug by its effect.
///
/// # Panics
/// If an invariant is broken, which is a bug.
pub fn check(core: &ClientCore) {
    let mount = core.state();
    let Mount { cx, data, writes, .. } = mount;
    if cx.config.bugs.any() {
        return;
    }
    assert!(!cx.sink.calls.has_ready() && !data.files.has_touched(), "a step has left work undone");
    cx.leases.check();
    cx.metadata.check();
    cx.log.check();
    cx.barriers.check();
    cx.closes.check();
    writes.staging.check();
    data.files.check();
    data.buffer.check(&data.files);
    for file in data.files.iter() {
        check_file(mount, file);
    }
    // A recovery commits its operations before it knows its files.
    if !cx.is_recovering() {
        check_order(mount);
        check_spans(mount);
    }
}

fn check_file(mount: &Mount, file: &File) {
    let (inode, mode) = (file.inode(), file.mode());
    let cover = mount.cx.leases.cover(inode);
    file.data.check();
    assert_eq!(file.next_mode(cover), mode, "{inode} has not followed {cover:?}");
    assert!(mode.is_through() || cover.keeps_others_out(), "{inode} buffers under {cover:?}");
    for flush in file.data.in_flight() {
        assert_eq!(flush.sequence.is_some(), mode.is_through(), "{inode} is {mode:?} with a flush of another mode");
    }
    assert!(mode != Mode::Buffered || file.backlog() != Backlog::Contended, "{inode} buffers beside contended writes");
    assert!(cover != Cover::Releasing || file.data.is_clean(), "the lease of {inode} is released before its writes");
    let has_own_bytes = file.data.dirty().is_empty() || !file.is_gone();
    assert!(has_own_bytes, "{inode} is deleted, and has dirty bytes");
}

/// No change waits for a file that waits for it, and nothing waits without a cause.
fn check_order(Mount { cx, data, .. }: &Mount) {
    let changed_from = |inode| Position::of_operation(cx.log.last_change_of(inode));
    for (position, inode) in cx.closes.iter() {
        let file = data.files.get(inode).expect("a file that waits for its turn is in use");
        assert!(!file.mode().is_through(), "{inode} was closed early without a lease");
        assert!(changed_from(inode) < position, "an operation behind the close of {inode} changes it");
        assert!(cx.log.sent_to() <= position.last_operation(), "a batch has overtaken the close of {inode}");
        let latch = cx.barriers.latch_of(inode).map_or(Position::END, Position::of_operation);
        assert!(position < latch, "the close of {inode} waits for a removal that waits for it");
    }
    for file in data.files.iter() {
        let (inode, latch) = (file.inode(), cx.barriers.latch_of(file.inode()));
        let is_before = |latch| cx.log.last_change_of(inode) < latch;
        assert!(latch.is_none_or(is_before), "an operation behind a latch changes {inode}, which the latch waits for");
    }
    let oldest = Position::of_operation(cx.log.oldest()).min(cx.closes.oldest());
    for (position, waiter) in cx.waiters.iter() {
        assert!(oldest < position, "{waiter:?} waits for nothing");
        if let Waiter::Call(id) = waiter {
            assert!(!cx.sink.calls.parked(&WaitFor::Order(id)).is_empty(), "{id:?} waits and is not parked");
        }
    }
    assert!(cx.waiters.inodes().all(|inode| data.files.get(inode).is_some()), "a forgotten file has a place");
}

/// Each span can leave in one batch.
fn check_spans(Mount { cx, writes, .. }: &Mount) {
    for span in writes.staging.spans() {
        assert!(cx.log.sent_to() < span.first && span.last <= cx.log.newest(), "{span:?} is not queued whole");
        let inside = Position::of_operation(span.first)..Position::of_operation(span.last);
        assert!(!cx.closes.iter().any(|(position, _)| inside.contains(&position)), "a close splits {span:?}");
    }
}

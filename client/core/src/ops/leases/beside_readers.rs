//! Takes a turn at a whole file that other hosts have open for reading, so that its writes are buffered between reads.
//!
//! ```text
//! a few writes wait ──TakeTurn──▶ the readers drop their pages ──▶ buffered ──a read, a close, or idle──▶ released
//! ```
//! The turn has the rights of a delegation. It differs in that the file's data stays in use after its removal, and that
//! the readers' kernels depend on its size commits.
//!
//! A writer that keeps reopening the file keeps the turn, its open record and its reservation across a close. Each close
//! still commits the writes, so the turn spares it the open, the reservation and the close at the service.

use super::{acquire, hand_overs, lease, mappings};
use crate::error::ClientError;
use crate::file::{File, Files, Mappings, Space};
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use crate::sink::{Timer, WaitFor};
use bytes::Bytes;
use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::lease::{Grant, Rights, Scope};
use holdfast_wire::namespace::{Mutation, Outcome, Query};
use holdfast_wire::open::{OPEN_XATTR, OpenRule};
use std::time::Duration;

/// The longest that a write stays in the buffer, as in a turn at the end of a file. Until its size commit, a copy on a
/// reader's host ends at the old size.
const WRITEBACK_DELAY_MAX: Duration = Duration::from_millis(100);
/// A turn ends after this long, because the readers may have left, and a stronger lease be possible.
const TURN_MAX: Duration = Duration::from_secs(30);

/// The write-back delay of a file.
pub(in crate::ops) fn writeback_delay(cx: &Requester<'_>, inode: InodeId) -> Duration {
    let delay = cx.config.writeback_delay;
    if cx.leases.is_beside_readers(inode) { delay.min(WRITEBACK_DELAY_MAX) } else { delay }
}

/// A write waits for the cluster only because the file has no lease. No write waits for the request that may follow.
pub(in crate::ops) fn on_write_through(cx: &mut Requester<'_>, file: &mut File) {
    let inode = file.inode();
    let is_possible = acquire::is_possible(cx)
        && !hand_overs::are_required(cx.config, &cx.metadata.cluster)
        && cx.leases.would_gain(inode);
    if is_possible && file.streak.on_write(cx.config.writes_before_turn) {
        cx.mutate(Mutation::TakeTurn { inode, end: None }, Purpose::TurnBesideReaders(inode));
    }
}

pub(in crate::ops) fn on_answer(
    cx: &mut Context,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    at: LogIndex,
    result: &Result<Outcome, ClientError>,
) {
    let is_granted = matches!(result, Ok(Outcome::Turn { .. }));
    cx.sink.calls.wake(&WaitFor::Turn(inode));
    if let Some(file) = data.files.get_mut(inode) {
        file.streak.on_answer(cx.now());
    }
    if !is_granted {
        return;
    }
    let grant = Grant { scope: Scope::Inode(inode), rights: Rights::BESIDE_READERS, seq: at.0 };
    let is_usable = cx.leases.get(inode).is_none() && data.files.get(inode).is_some_and(|file| file.open.has_writers());
    if !is_usable || !lease::accept(cx, &mut data.files, space, grant, at) {
        lease::drain(cx, data, grant.scope, at.0);
    }
}

/// Asks whether the turn of a writer that reopens its file may outlast the next close. No call waits for the answer.
pub(in crate::ops) fn ask_policy(cx: &mut Requester<'_>, files: &mut Files, inode: InodeId) {
    if cx.leases.has(inode, Rights::BESIDE_READERS)
        && files.get_mut(inode).is_some_and(|file| file.streak.take_policy_due(cx.now()))
    {
        cx.query(Query::GetXattr { inode, name: Bytes::from_static(OPEN_XATTR) }, Purpose::TurnPolicy(inode));
    }
}

pub(in crate::ops) fn on_policy(
    files: &mut Files,
    inode: InodeId,
    at: LogIndex,
    result: &Result<Outcome, ClientError>,
) {
    let is_shared = matches!(result, Ok(Outcome::Bytes(rule)) if *rule == OpenRule::Shared.to_string());
    if let Some(file) = files.touch(inode) {
        file.streak.on_policy(at, !is_shared);
    }
}

/// Until when a file without a writer keeps its turn for the next open.
fn kept_until(cx: &Context, file: &File) -> Option<Instant> {
    file.streak.keeps_turn_until().filter(|until| cx.now() < *until && file.base().links > 0)
}

/// Gives up a turn whose file has no writer left, or that has had its time.
pub(in crate::ops) fn end_if_over(cx: &mut Context, data: &mut FileData, mappings: &mut Mappings, inode: InodeId) {
    let Some(file) = data.files.get_mut(inode).filter(|_| cx.leases.is_beside_readers(inode)) else { return };
    let kept_until = kept_until(cx, file);
    if let Some(until) = kept_until
        && file.set_timer(until)
    {
        cx.sink.timer_at(until, Timer::File(inode));
    }
    let has_writer = file.open.has_writers() || kept_until.is_some();
    let is_over = !has_writer || cx.now().since(file.streak.answered_at()) >= TURN_MAX;
    if is_over && !mappings::delay_recall(&mut cx.requester(), &data.files, mappings, inode) {
        lease::give_up(cx, data, inode);
    }
}

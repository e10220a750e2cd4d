//! Appends to a contended file. The service lets one session at a time hold a reservation beyond the end:
//! ```text
//! reserve ──the answer has the size, which no other host moves now──▶ write there ──▶ commit, and release
//! ```
//! Hosts that keep appending at once get a turn with the reservation, and buffer their appends (`turns.rs`).

use super::write;
use crate::error::ClientError;
use crate::file::{Files, Space};
use crate::ops::caching::cache;
use crate::ops::leases::turns;
use crate::ops::state::context::FileData;
use crate::ops::state::purpose::{FilePurpose, Purpose};
use crate::ops::state::requester::Requester;
use crate::sink::Sink;
use holdfast_types::limits::FILE_BYTES_MAX;
use holdfast_types::size::KIB;
use holdfast_types::{InjectedBug, InodeId};
use holdfast_wire::namespace::NamespaceError;

/// What an append reserves beyond its own end, so that one request is enough if other hosts have appended meanwhile.
const SLACK_BYTES: u64 = 256 * KIB;

pub(super) const SHORT_RESERVATION: ClientError =
    ClientError::Protocol { detail: "the size reservation is smaller than requested" };

pub(super) fn begin(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, inode: InodeId) {
    if data.files.buffers(inode) || cx.config.bugs.has(InjectedBug::AppendUnreserved) {
        return write_within(cx, data, space, inode, u64::MAX);
    }
    let Some(file) = data.files.get_mut(inode) else { return };
    let end = file.queue.append_ends(file.length()).fold(file.length(), u64::max);
    let mutation = file.begin_reserve(end.saturating_add(SLACK_BYTES).min(FILE_BYTES_MAX).max(end), end);
    let mutation = turns::with_reservation(cx, mutation);
    cx.mutate(mutation, Purpose::File(inode, FilePurpose::ReserveEnd));
}

pub(in crate::ops) fn on_reserved(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    space: &mut Space,
    inode: InodeId,
    result: Result<(), ClientError>,
) {
    let Some(file) = data.files.touch(inode) else { return };
    file.queue.finish();
    match result {
        Ok(()) => file.hold_reservation(),
        Err(ClientError::Namespace(NamespaceError::NotFound)) => {
            return cache::on_gone(cx.names, data, inode);
        }
        Err(ClientError::Namespace(NamespaceError::Stale)) => return file.fresh.invalidate(),
        Err(error) => return fail_all(cx.sink, &mut data.files, inode, &error),
    }
    // The answer may have brought a turn.
    file.follow(cx.leases.cover(inode));
    let limit = file.base().size_bound;
    let ends = || file.queue.append_ends(file.length());
    // A recall does not hold these appends back, because it waits for them.
    if file.queue.has_data_change() || !file.mode().places_appends() {
        // A waiting truncate, or the new mode, comes first. Another reservation follows if one is needed.
    } else if ends().next().is_none_or(|end| end <= limit) {
        write_within(cx, data, space, inode, limit);
    } else if ends().any(|end| end > file.size.requested().least) {
        // Another host has appended first. The end stays where it is while this one asks for more.
        begin(cx, data, space, inode);
    } else {
        fail_all(cx.sink, &mut data.files, inode, &SHORT_RESERVATION);
    }
}

fn write_within(cx: &mut Requester<'_>, data: &mut FileData, space: &mut Space, inode: InodeId, limit: u64) {
    while let Some((id, call)) = data.files.get_mut(inode).and_then(|file| file.queue.pop_append(file.length(), limit))
    {
        if cx.sink.calls.is_pending(id) {
            write::buffer(cx, data, space, id, call);
        }
    }
}

pub(super) fn fail_all(sink: &mut Sink, files: &mut Files, inode: InodeId, error: &ClientError) {
    while let Some((id, _)) = files.get_mut(inode).and_then(|file| file.queue.pop_append(0, u64::MAX)) {
        sink.fail(id, error.clone());
    }
}

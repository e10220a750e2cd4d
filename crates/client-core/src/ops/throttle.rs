//! Holds calls back under the volume's rate limits, and reports what they spend.
//!
//! A call waits before it begins, so no flush or commit ever waits for a limit. But the kernel holds locks for a call
//! that waits. While a recall or a snapshot waits for the kernel, such calls pass as exceptions. They are charged too.

use super::mount::Mount;
use super::purpose::SessionPurpose;
use crate::call::{Call, CallId};
use crate::sink::{Sink, Timer, WaitFor};
use crate::throttle::{Throttle, costs};
use holdfast_types::InodeId;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use holdfast_wire::rates::{Allowance, Resource};

/// Returns a call that may begin, and parks any other.
pub(super) fn admit(mount: &mut Mount, id: CallId, call: Call) -> Option<Call> {
    let calls = &mut mount.cx.sink.calls;
    if !mount.throttle.limits_any() || calls.has_begun(id) {
        calls.set_begun(id);
        return Some(call);
    }
    if !mount.throttle.admits(&call) {
        calls.hold(WaitFor::Allowance, id, call);
        return None;
    }
    charge(mount, id, &call);
    Some(call)
}

fn charge(mount: &mut Mount, id: CallId, call: &Call) {
    // The kernel asks for whole pages, also at the end of a file. Another host may have extended that since.
    let readable = match call {
        Call::Read { handle, offset, .. } => {
            let file = mount.data.files.handle(*handle).and_then(|(inode, _)| mount.data.files.get(inode));
            let known = file.filter(|file| !mount.cx.leases.is_contended(file.inode()));
            known.map_or(u64::MAX, |file| file.length().saturating_sub(*offset))
        }
        _ => u64::MAX,
    };
    let exact = |(resource, amount): (Resource, u64)| {
        (resource, if resource == Resource::ReadBytes { amount.min(readable) } else { amount })
    };
    mount.throttle.charge(costs(call).map(exact));
    mount.cx.sink.calls.set_begun(id);
}

/// Starts the waiting calls that a recall, a snapshot or the end of the mount may depend on.
pub(super) fn make_exceptions(mount: &mut Mount) {
    if !mount.cx.sink.calls.parked(&WaitFor::Allowance).iter().any(|(_, call)| is_awaited(mount, call)) {
        return;
    }
    let now = mount.cx.now();
    if now < mount.throttle.excepts_from() {
        return mount.cx.sink.timer_at(mount.throttle.excepts_from(), Timer::Throttle);
    }
    mount.throttle.on_excepted(now);
    for (id, call) in mount.cx.sink.calls.unpark(&WaitFor::Allowance) {
        if !is_awaited(mount, &call) {
            mount.cx.sink.calls.park(WaitFor::Allowance, id, call);
        } else if mount.cx.sink.calls.is_pending(id) {
            charge(mount, id, &call);
            mount.cx.sink.calls.restart(id, call);
        }
    }
}

fn is_awaited(mount: &Mount, call: &Call) -> bool {
    let Mount { cx, data, sharing, throttle, .. } = mount;
    let is_recalled = |inode: InodeId| sharing.mappings.delayed_recall(inode).is_some_and(|due| !due.is_written_back);
    let is_file_awaited =
        |handle| cx.leases.is_invalidating() || data.files.handle(handle).is_some_and(|(inode, _)| is_recalled(inode));
    cx.session.is_leaving()
        || match call {
            Call::Write { handle, .. } => {
                is_file_awaited(*handle) || data.buffer.snapshot_flush.awaits_kernel() || throttle.is_stopping()
            }
            Call::Read { handle, .. } | Call::Zero { handle, .. } | Call::Allocate { handle, .. } => {
                is_file_awaited(*handle)
            }
            // The kernel holds the file's lock for these, and writes back its times with its pages.
            Call::SetAttributes { inode, .. }
            | Call::SetXattr { inode, .. }
            | Call::RemoveXattr { inode, .. }
            | Call::SetAcl { inode, .. }
            | Call::Link { inode, .. } => is_recalled(*inode) || data.buffer.snapshot_flush.awaits_kernel(),
            _ => false,
        }
}

/// Sends the next report, if one is due.
pub(super) fn report(mount: &mut Mount) {
    let Mount { cx, throttle, .. } = mount;
    let now = cx.now();
    if cx.session.is_live()
        && let Some(spent) = throttle.begin_report(cx.sink.prng(), now)
    {
        cx.requester().session_request(Request::Query(Query::Spent(spent)), SessionPurpose::Spent);
    }
}

/// A refusal, which only a deposed leader gives, forgives the amounts of that report.
pub(super) fn on_answer(sink: &mut Sink, throttle: &mut Throttle, result: &Result<Response, MetadataError>) {
    throttle.on_reported();
    if let Ok(Response::Outcome(Outcome::Allowed(allowance))) = result {
        throttle.on_allowance(allowance, sink.now());
    }
    wake(sink, throttle);
}

pub(super) fn on_renewal(sink: &mut Sink, throttle: &mut Throttle, allowance: &Allowance) {
    throttle.on_allowance(allowance, sink.now());
    wake(sink, throttle);
}

pub(crate) fn on_timer(sink: &mut Sink, throttle: &mut Throttle) {
    throttle.on_timer(sink.now());
    wake(sink, throttle);
}

fn wake(sink: &mut Sink, throttle: &Throttle) {
    sink.calls.wake(&WaitFor::Allowance);
    if let Some(at) = throttle.next_deadline() {
        sink.timer_at(at, Timer::Throttle);
    }
}

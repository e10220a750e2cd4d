//! Holds calls back under the volume's rate limits, and reports what they spend.
//!
//! A call waits before it begins, so no flush or commit ever waits for a limit. But while a recall, a snapshot or the
//! end of the mount waits for the kernel, two kinds of call pass as exceptions: the pages that the kernel writes back,
//! at once, and at intervals the calls for which it holds a lock that is needed.

use crate::call::{Call, CallId};
use crate::ops::state::mount::Mount;
use crate::ops::state::purpose::SessionPurpose;
use crate::sink::{Sink, Timer, WaitFor};
use crate::throttle::{Throttle, costs, moves_data};
use holdfast_types::Instant;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Outcome, Query};
use holdfast_wire::rates::{Allowance, Resource};

/// Returns a call that may begin, and parks any other.
pub(in crate::ops) fn admit(mount: &mut Mount, id: CallId, call: Call) -> Option<Call> {
    if mount.throttle.limits_any() && !mount.cx.sink.calls.has_begun(id) {
        if !mount.throttle.admits(&call) {
            mount.cx.sink.calls.hold(WaitFor::Allowance, id, call);
            return None;
        }
        charge(mount, &call);
    }
    mount.cx.sink.calls.set_begun(id);
    Some(call)
}

fn charge(mount: &mut Mount, call: &Call) {
    // The kernel asks for whole pages, also at the end of a file. Another host may have extended that since.
    let readable = match call {
        Call::Read { handle, offset, .. } => {
            let file = mount.data.files.handle(*handle).and_then(|(inode, _)| mount.data.files.get(inode));
            let known = file.filter(|file| !file.mode().is_through());
            known.map_or(u64::MAX, |file| file.length().saturating_sub(*offset))
        }
        _ => u64::MAX,
    };
    let exact = |(resource, amount): (Resource, u64)| {
        (resource, if resource == Resource::ReadBytes { amount.min(readable) } else { amount })
    };
    mount.throttle.charge(costs(call).map(exact));
}

/// Starts the waiting calls that the kernel is awaited for.
pub(in crate::ops) fn make_exceptions(mount: &mut Mount) {
    let now = mount.cx.now();
    let held = mount.cx.sink.calls.parked(&WaitFor::Allowance);
    let times: Vec<Option<Instant>> = held.iter().map(|(_, call)| excepted_from(mount, call)).collect();
    if times.iter().all(Option::is_none) {
        return;
    }
    for ((caller, call), from) in mount.cx.sink.calls.unpark(&WaitFor::Allowance).into_iter().zip(times) {
        let Some(id) = caller.call().filter(|id| mount.cx.sink.calls.is_pending(*id)) else { continue };
        if from.is_none_or(|from| now < from) {
            mount.cx.sink.calls.park(WaitFor::Allowance, id, call);
            from.into_iter().for_each(|at| mount.cx.sink.timer_at(at, Timer::Throttle));
            continue;
        }
        mount.throttle.on_excepted(&call, now);
        // One of these passes for each cached name of its directory. That debt could stop the volume for minutes.
        if moves_data(&call) || !mount.cx.leases.is_invalidating() {
            charge(mount, &call);
        }
        mount.cx.sink.calls.set_begun(id);
        mount.cx.sink.calls.restart(id, call);
    }
}

/// From when a waiting call may pass. `None` if nothing depends on it.
fn excepted_from(mount: &Mount, call: &Call) -> Option<Instant> {
    let Mount { cx, data, sharing, throttle, .. } = mount;
    let inode = match call {
        Call::Read { handle, .. }
        | Call::Write { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Allocate { handle, .. } => data.files.handle(*handle).map(|(inode, _)| inode),
        Call::SetAttributes { inode, .. }
        | Call::SetXattr { inode, .. }
        | Call::RemoveXattr { inode, .. }
        | Call::SetAcl { inode, .. }
        | Call::Link { inode, .. } => Some(*inode),
        _ => None,
    };
    let file_recall = inode.and_then(|inode| sharing.mappings.delayed_recall(inode));
    let is_recalled = cx.leases.is_invalidating() || file_recall.is_some_and(|recall| !recall.is_written_back);
    let is_flushing = data.buffer.snapshot_flush.awaits_kernel() || throttle.is_stopping();
    match call {
        _ if cx.session.is_leaving() => Some(cx.now()),
        Call::Write { from_cache: true, .. } if is_recalled || is_flushing => Some(cx.now()),
        // The kernel writes back a file's times with its pages.
        Call::SetAttributes { .. } if is_flushing => Some(throttle.excepts_from(call)),
        _ => is_recalled.then(|| throttle.excepts_from(call)),
    }
}

/// Sends the next report, if one is due.
pub(in crate::ops) fn report(mount: &mut Mount) {
    let Mount { cx, data, throttle, .. } = mount;
    let now = cx.now();
    throttle.on_fetched(data.storage.take_fetched());
    if cx.session.is_live()
        && let Some(spent) = throttle.begin_report(cx.sink.prng(), now)
    {
        cx.requester().session_request(Request::Query(Query::Spent(spent)), SessionPurpose::Spent);
    }
}

/// A refusal, which only a deposed leader gives, forgives the amounts of that report.
pub(in crate::ops) fn on_answer(sink: &mut Sink, throttle: &mut Throttle, result: &Result<Response, MetadataError>) {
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

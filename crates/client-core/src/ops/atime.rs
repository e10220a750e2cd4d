//! Sets access times on reads, and sends them to the service.

use super::mount::Mount;
use super::purpose::Purpose;
use super::{cache, request};
use crate::call::HandleId;
use crate::namespace::AccessTimes;
use holdfast_types::{Instant, Timestamp};
use holdfast_wire::namespace::{ACCESS_TIMES_MAX, AccessTime, Attributes, Mutation};

fn is_recording(cx: &Mount) -> bool {
    // A drain waits until the service has all access times, so none are added meanwhile.
    cx.config.relatime && !cx.config.read_only && !cx.atimes.is_full() && !cx.is_draining()
}

pub(crate) fn awaits_read(cx: &Mount, now: Instant, attributes: &Attributes) -> bool {
    let now = cx.session.clock.peek(now.max(cx.now()));
    is_recording(cx) && AccessTimes::is_due(attributes, now) && attributes.mtime.max(attributes.ctime) <= now
}

pub(super) fn on_read(cx: &mut Mount, handle: HandleId) {
    let open = cx.files.handle(handle).filter(|(_, mode)| !mode.keep_atime && is_recording(cx));
    let Some(file) = open.and_then(|(inode, _)| cx.files.get(inode)).filter(|file| !file.is_gone()) else { return };
    let mut shown = file.base().clone();
    cache::show(cx, &mut shown);
    let stamp = cx.session.clock.stamp(cx.sink.now());
    if AccessTimes::is_due(&shown, stamp) {
        // It is later than every change so far, even if the clock has not moved.
        let atime = Timestamp::from_nanos(stamp.as_nanos() + 1);
        cx.session.clock.not_before(atime, cx.sink.now());
        cx.atimes.add(&mut cx.sink, file.base(), atime);
        send_if_full(cx);
    }
}

fn send_if_full(cx: &mut Mount) {
    if cx.atimes.has_full_batch() {
        send(cx);
    }
}

pub(crate) fn send(cx: &mut Mount) {
    for times in cx.atimes.take_unsent().chunks(ACCESS_TIMES_MAX) {
        request::mutate(cx, Mutation::SetAccessTimes { times: times.to_vec() }, Purpose::AccessTimes);
    }
}

pub(super) fn on_answer(cx: &mut Mount, times: &[AccessTime], is_ok: bool) {
    for time in times {
        cx.atimes.on_answer(&mut cx.sink, time, is_ok);
        send_if_full(cx);
        cx.files.get_mut(time.inode).filter(|_| is_ok).into_iter().for_each(|file| file.on_accessed(time));
    }
}

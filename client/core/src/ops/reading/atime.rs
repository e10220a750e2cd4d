//! Sets access times on reads, and sends them to the service.

use crate::call::HandleId;
use crate::config::Config;
use crate::lease::{Leases, Session};
use crate::namespace::AccessTimes;
use crate::ops::caching::cache;
use crate::ops::state::context::{Context, FileData};
use crate::ops::state::purpose::Purpose;
use crate::ops::state::requester::Requester;
use holdfast_types::{Instant, Timestamp};
use holdfast_wire::namespace::{ACCESS_TIMES_MAX, AccessTime, Attributes, Mutation};

fn is_recording(config: &Config, session: &Session, leases: &Leases, atimes: &AccessTimes) -> bool {
    // A drain waits until the service has all access times, so none are added meanwhile.
    config.relatime && !config.read_only && !atimes.is_full() && !session.is_draining(leases)
}

pub(crate) fn awaits_read(cx: &Context, atimes: &AccessTimes, now: Instant, attributes: &Attributes) -> bool {
    let now = cx.session.clock.peek(now.max(cx.now()));
    is_recording(&cx.config, &cx.session, &cx.leases, atimes)
        && AccessTimes::is_due(attributes, now)
        && attributes.mtime.max(attributes.ctime) <= now
}

pub(in crate::ops) fn on_read(cx: &mut Requester<'_>, data: &mut FileData, handle: HandleId) {
    let open = data
        .files
        .handle(handle)
        .filter(|(_, mode)| !mode.keep_atime && is_recording(cx.config, &cx.session, &cx.leases, &data.atimes));
    let Some(file) = open.and_then(|(inode, _)| data.files.get(inode)).filter(|file| !file.is_gone()) else { return };
    let mut shown = file.base().clone();
    cache::show(data, &mut shown);
    let stamp = cx.stamp();
    if AccessTimes::is_due(&shown, stamp) {
        // It is later than every change so far, even if the clock has not moved.
        let atime = Timestamp::from_nanos(stamp.as_nanos() + 1);
        cx.stamp_not_before(atime);
        data.atimes.add(cx.sink, file.base(), atime);
        send_if_full(cx, &mut data.atimes);
    }
}

fn send_if_full(cx: &mut Requester<'_>, atimes: &mut AccessTimes) {
    if atimes.has_full_batch() {
        send(cx, atimes);
    }
}

pub(crate) fn send(cx: &mut Requester<'_>, atimes: &mut AccessTimes) {
    for times in atimes.take_unsent().chunks(ACCESS_TIMES_MAX) {
        cx.mutate(Mutation::SetAccessTimes { times: times.to_vec() }, Purpose::AccessTimes);
    }
}

pub(in crate::ops) fn on_answer(cx: &mut Requester<'_>, data: &mut FileData, times: &[AccessTime], is_ok: bool) {
    for time in times {
        data.atimes.on_answer(cx.sink, time, is_ok);
        send_if_full(cx, &mut data.atimes);
        if let Some(file) = data.files.get_mut(time.inode).filter(|_| is_ok) {
            file.on_accessed(time);
        }
    }
}

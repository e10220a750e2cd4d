//! Opens, renews and leaves the session, and follows the grants and recalls that renewals bring.

use super::context::{Context, FileData, Sharing, Writes};
use super::purpose::{Purpose, SessionPurpose};
use super::{atime, lease, lock, mappings, pause, recall, request};
use crate::compat::{self, Attached, Directive};
use crate::error::End;
use crate::file::Space;
use crate::journal::{SESSION, SessionRecord};
use crate::lease::{Phase, State};
use crate::lock::Locks;
use crate::rpc::backoff;
use crate::sink::{Timer, WaitFor};
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{Instant, LogIndex, Term};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::{Recall, Rights, Scope};
use holdfast_wire::level::Feature;
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::resume::Resume;
use std::time::Duration;

pub(crate) fn open(cx: &mut Context) {
    cx.session.open();
    let volume = cx.config.volume.clone();
    let client = cx.config.client.clone();
    let request = Request::OpenSession { volume, client, read_only: cx.config.read_only, nonce: cx.config.nonce };
    request::session(cx, request, SessionPurpose::Open);
}

pub(super) fn on_opened(
    cx: &mut Context,
    locks: &mut Locks,
    result: Result<Response, MetadataError>,
) -> Result<(), End> {
    let Response::SessionOpened { session, volume, map_min } =
        result.map_err(|error| End::Refused(EndReason::from(&error)))?
    else {
        return Err(End::refused("unexpected reply to OpenSession"));
    };
    let record = SessionRecord { id: session, map_min, volume };
    cx.sink.journal.put(SESSION, &record);
    adopt(cx, locks, record);
    attach(cx);
    request::subscribe_map(cx);
    Ok(())
}

pub(super) fn adopt(cx: &mut Context, locks: &mut Locks, record: SessionRecord) {
    cx.metadata.set_session(record.id);
    locks.set_session(record.id);
    cx.session.on_opened(record);
}

pub(super) fn attach(cx: &mut Context) {
    let volume = cx.session.volume().clone();
    let client = cx.config.client.clone();
    let read_only = cx.config.read_only;
    let request = match cx.resume.as_ref().map(|attempt| attempt.held().claim.clone()) {
        Some(claim) => Request::Resume(Box::new(Resume { volume, client, read_only, claim })),
        None => Request::Attach { volume, client, read_only },
    };
    request::session(cx, request, SessionPurpose::Attach);
}

pub(super) fn on_attached(cx: &mut Context, space: &mut Space, sent_at: Instant, answer: Answer) -> Result<(), End> {
    let response = answer.result.map_err(|error| End::Refused(EndReason::from(&error)))?;
    let unexpected = || End::refused("unexpected reply to Attach");
    let Attached { root, grant, time, resumed } = cx.metadata.adapter.read_attached(response).ok_or_else(unexpected)?;
    if let Some(resumed) = resumed {
        cx.resume.as_mut().ok_or_else(unexpected)?.on_admitted(resumed.gone);
        cx.sink.calls.resolve(resumed.unapplied_from);
    }
    let now = cx.now();
    cx.leases.activate(answer.term, sent_at, now);
    if let Some(grant) = grant {
        // Nothing is cached yet.
        cx.leases.grant(grant, now);
        cx.names.put_attributes(&root, answer.applied);
    } else {
        cx.leases.uses.set_known();
    }
    cx.session.on_attached(root);
    cx.session.clock.set(time, sent_at, now, cx.config.host_epoch);
    space.request_query();
    renew(cx, space);
    if !cx.is_recovering() {
        cx.sink.calls.wake(&WaitFor::Session);
    }
    Ok(())
}

// ---- renewals ----

/// Renews the session and listens for events. One such request is in flight at a time.
pub(crate) fn renew(cx: &mut Context, space: &mut Space) {
    if cx.leases.read.hold_renewal(&mut cx.sink) || !cx.session.is_attached() {
        return;
    }
    let (hold, wait) = cx.leases.renewal_hold(cx.now());
    space.on_renewal(&cx.leases, cx.sink.now());
    let unused = if cx.leases.needs_read_leases() { cx.names.take_unused() } else { Vec::new() };
    cx.leases.read.offer(&unused);
    let request =
        Request::Renew { seen: cx.metadata.adapter.event_seen(), wait, recalled: cx.leases.read.recalled(), unused };
    request::session(cx, request, SessionPurpose::Renew { hold });
}

pub(super) fn on_renewed(
    cx: &mut Context,
    data: &mut FileData,
    writes: &mut Writes,
    sharing: &mut Sharing,
    sent_at: Instant,
    answer: Answer,
) -> Result<(), End> {
    let volume = cx.leases.table.get(Scope::Volume).map(|lease| lease.state);
    let Some(mut renewal) =
        answer.result.ok().and_then(|response| cx.metadata.adapter.read_renewal(response, sent_at, volume))
    else {
        let pause = backoff(&mut cx.sink, 4);
        cx.sink.timer_in(pause, Timer::Renew);
        return Ok(());
    };
    let now = cx.now();
    let is_awaited =
        renew_read_leases(cx, data, sharing, sent_at, answer.term, answer.applied, renewal.take_read_recalls());
    cx.leases.extend_session(sent_at, now);
    cx.session.clock.set(renewal.time, sent_at, now, cx.config.host_epoch);
    pause::on_renewal(cx, &mut data.files, writes, &renewal);
    for directive in renewal.directives {
        match directive {
            Directive::Grant(grant) => _ = lease::accept(cx, data, &mut writes.space, grant, answer.applied),
            Directive::Recall(recall) => recall::carry_out(cx, data, sharing, &recall, answer.applied),
            Directive::RecordLocks(number) => lock::on_inspection(cx, data, sharing, number),
            Directive::End(reason) => return Err(End::Ended(reason)),
        }
    }
    // A server that does not hold its answers must not be asked in a tight loop.
    if !is_awaited && now.since(sent_at) < Duration::from_millis(5) && cx.leases.read.left(now) > LEASE_RENEWAL * 2 {
        cx.sink.timer_in(Duration::from_millis(20), Timer::Renew);
    } else {
        renew(cx, &mut writes.space);
    }
    Ok(())
}

/// Carries out the recalls of read leases and extends the others. Returns whether the leader awaits the next renewal.
fn renew_read_leases(
    cx: &mut Context,
    data: &mut FileData,
    sharing: &mut Sharing,
    sent_at: Instant,
    term: Term,
    at: LogIndex,
    mut recalls: Vec<Recall>,
) -> bool {
    let now = cx.now();
    let Some(is_new_leader) = cx.leases.on_term(term) else { return false };
    if is_new_leader || cx.leases.read_ttl(now).is_none() {
        recall::on_read_leases_void(cx, data, &mut sharing.guards);
    }
    cx.leases.read.accept(&mut recalls);
    cx.sink.expire_recalled(&recalls);
    for recall in &recalls {
        recall::carry_out(cx, data, sharing, recall, at);
    }
    cx.leases.read.on_recalls_done(now);
    cx.leases.extend_read_leases(sent_at, now);
    is_new_leader || !recalls.is_empty()
}

pub(crate) fn poll_recalls(cx: &mut Context) {
    if cx.leases.read.on_poll_timer() {
        let request =
            Request::Renew { seen: cx.metadata.adapter.event_seen(), wait: false, recalled: 0, unused: Vec::new() };
        request::session(cx, request, SessionPurpose::PollRecalls);
    }
}

pub(super) fn on_polled(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing, answer: Answer) {
    for recall in answer.result.map(compat::write_recalls).unwrap_or_default() {
        recall::carry_out(cx, data, sharing, &recall, answer.applied);
    }
    cx.leases.read.schedule_poll(&mut cx.sink);
}

// ---- leaving the volume to others ----

/// Releases the volume lease, or detaches, once the service has everything.
pub(super) fn settle(cx: &mut Context, data: &mut FileData, sharing: &Sharing) {
    let is_recalled = cx.leases.table.is(Scope::Volume, State::Draining) && !cx.leases.awaits_invalidation();
    let is_leaving = *cx.session.phase() == Phase::Leaving;
    if (!is_recalled && !is_leaving) || cx.is_recovering() {
        return;
    }
    // The service may not record a create, or an open from an earlier cache epoch.
    let is_opening = cx.metadata.requests().map(|pending| &pending.tag).any(|tag| {
        tag.purpose.is_create()
            || (matches!(tag.purpose, Purpose::Open(..)) && tag.cache_epoch != cx.leases.cache_epoch())
    });
    let is_handing_over = is_recalled
        && (!sharing.locks.hand_overs.is_empty()
            || !sharing.guards.are_all_recorded()
            || mappings::any_awaits_sync(cx, &data.files, sharing));
    if is_opening
        || is_handing_over
        || !cx.log.is_empty()
        || !data.files.iter().all(|file| lease::is_flushed(&cx.config, file))
    {
        return;
    }
    if !data.atimes.is_empty() {
        return atime::send(cx, &mut data.atimes);
    }
    if !report_uses(cx) {
        return;
    }
    if is_leaving && !cx.sink.calls.parked(&WaitFor::Unpause).is_empty() {
        // Those calls came first.
    } else if is_leaving {
        cx.session.detach();
        request::session(cx, Request::Detach, SessionPurpose::Detach);
    } else {
        lease::release(cx, data, &[Scope::Volume]);
    }
}

/// Reports the uses of the volume lease, which is about to end. Returns whether that is done.
fn report_uses(cx: &mut Context) -> bool {
    let is_needed = cx.leases.covers(Scope::Volume, Rights::TRACK_OPENS) && cx.metadata.cluster.has(Feature::Resume);
    let event = cx.metadata.adapter.event_seen();
    if !is_needed || cx.leases.uses.is_reported(event) {
        return true;
    }
    if let Some(report) = cx.leases.uses.begin_report(event) {
        request::session(cx, Request::ReportUses(report), SessionPurpose::ReportUses);
    }
    false
}

//! Opens, renews and leaves the session, and follows the grants and recalls that renewals bring.

use super::pause;
use crate::call::{Call, CallId};
use crate::effect::Notice;
use crate::error::End;
use crate::file::Space;
use crate::journal::{SESSION, SessionRecord};
use crate::lease::{Phase, Session, TurnStage};
use crate::lease_messages::{self, Attached, Directive};
use crate::lock::Locks;
use crate::ops::leases::{direct_io, lease, lock, recall};
use crate::ops::state::context::{Context, FileData, PendingWrites, Sharing};
use crate::ops::state::purpose::{Purpose, SessionPurpose, Tagged};
use crate::rpc::{MetadataRpc, backoff};
use crate::sink::{Timer, WaitFor};
use crate::throttle::Throttle;
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{Instant, LogIndex, Term, check};
use holdfast_wire::browsing::BrowseRequest;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::footprint::Contact;
use holdfast_wire::lease::{Recall, Rights, Scope};
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::namespace::Mutation;
use holdfast_wire::resume::Resume;
use std::time::Duration;

pub(crate) fn open(cx: &mut Context) {
    cx.session.open();
    let volume = cx.config.volume.clone();
    let client = cx.config.client.clone();
    let nonce = cx.config.nonce;
    let request = match cx.config.browse {
        Some(browse) => Request::Browse(BrowseRequest::Open { browse, nonce }),
        None => Request::OpenSession { volume, client, read_only: cx.config.read_only, nonce },
    };
    cx.requester().session_request(request, SessionPurpose::Open);
}

pub(in crate::ops) fn on_opened(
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
    adopt(&mut cx.metadata, &mut cx.session, locks, record);
    // The form of a request to resume depends on the feature level in the map.
    if cx.resume.is_none() {
        attach(cx);
    }
    cx.requester().subscribe_map();
    Ok(())
}

pub(in crate::ops) fn adopt(
    metadata: &mut MetadataRpc<Tagged>,
    session: &mut Session,
    locks: &mut Locks,
    record: SessionRecord,
) {
    metadata.set_session(record.id, record.volume.id.shard());
    locks.set_session(record.id);
    session.on_opened(record);
}

pub(in crate::ops) fn attach(cx: &mut Context) {
    let volume = cx.session.volume().clone();
    let client = cx.config.client.clone();
    let read_only = cx.config.read_only;
    let request = match &cx.resume {
        Some(attempt) => {
            let resume = Box::new(Resume { volume, client, read_only, claim: attempt.held().claim.clone() });
            match attempt.footprint() {
                Some(footprint) => Request::ResumeV2(resume, Box::new(footprint.clone())),
                None => Request::Resume(resume),
            }
        }
        None => Request::Attach { volume, client, read_only },
    };
    cx.requester().session_request(request, SessionPurpose::Attach);
}

/// Asks to end the sessions of the host's dead mounts, once the first map has arrived. A later session does not ask
/// again, because each new leader would give a clone another chance to end its original.
pub(in crate::ops) fn end_predecessors(cx: &mut Context) {
    let predecessors = std::mem::take(&mut cx.config.predecessors);
    for predecessor in predecessors {
        cx.requester().session_request(Request::EndPredecessor(predecessor), SessionPurpose::EndPredecessor);
    }
}

pub(in crate::ops) fn on_attached(
    cx: &mut Context,
    space: &mut Space,
    sent_at: Instant,
    answer: Answer,
) -> Result<(), End> {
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
        cx.leases.set_uses_unknown(false);
    }
    cx.session.on_attached(root);
    cx.notes.on_contact(Contact { index: answer.applied, time });
    cx.session.clock.set(time, sent_at, now, cx.config.host_epoch);
    space.request_query();
    renew(cx, space);
    if !cx.is_recovering() {
        cx.sink.calls.wake(&WaitFor::Session);
    }
    Ok(())
}

/// Answers `Call::Mount`. No program may begin under `strict_fence` before the service has that on record.
pub(in crate::ops) fn confirm_mount(cx: &mut Context, id: CallId) {
    if !cx.config.strict_fence {
        return cx.sink.complete(id, Ok(cx.session.mounted()));
    }
    if !cx.metadata.cluster.has_map() {
        return cx.sink.calls.park(WaitFor::Map, id, Call::Mount);
    }
    cx.requester().mutate(Mutation::FenceStrictly, Purpose::FenceStrictly(id));
}

// ---- renewals ----

/// Renews the session and listens for events. One such request is in flight at a time.
pub(crate) fn renew(cx: &mut Context, space: &mut Space) {
    if cx.session.renewal.hold(&mut cx.sink) || !cx.session.is_attached() {
        return;
    }
    let (hold, wait) = cx.leases.renewal_hold(cx.now());
    space.on_renewal(&cx.leases, cx.sink.now());
    let unused = if cx.leases.needs_read_leases() { cx.names.take_unused() } else { Vec::new() };
    cx.leases.offer(&unused);
    let request = cx.metadata.adapter.renewal(wait, cx.leases.last_recall(), unused);
    cx.requester().session_request(request, SessionPurpose::Renew { hold });
}

pub(in crate::ops) fn on_renewed(
    cx: &mut Context,
    data: &mut FileData,
    writes: &mut PendingWrites,
    sharing: &mut Sharing,
    throttle: &mut Throttle,
    sent_at: Instant,
    answer: Answer,
) -> Result<(), End> {
    let volume = cx.leases.get(Scope::Volume).map(|lease| lease.state);
    let Some(mut renewal) =
        answer.result.ok().and_then(|response| cx.metadata.adapter.read_renewal(response, sent_at, volume))
    else {
        let pause = backoff(&mut cx.sink, 4);
        cx.sink.timer_in(pause, Timer::Renew);
        return Ok(());
    };
    let now = cx.now();
    // The leader answers a shared volume's renewal early if another host must know that this one is alive.
    let may_be_probe = renewal.directives.is_empty() && cx.leases.needs_read_leases() && cx.metadata.cluster.has_map();
    let mut is_awaited =
        renew_read_leases(cx, data, sharing, sent_at, answer.term, answer.applied, renewal.take_read_recalls());
    cx.leases.extend_session(sent_at, now);
    cx.notes.on_contact(Contact { index: answer.applied, time: renewal.time });
    cx.session.clock.set(renewal.time, sent_at, now, cx.config.host_epoch);
    pause::on_renewal(
        &mut cx.requester(),
        &mut data.files,
        &mut data.buffer.snapshot_flush,
        &mut writes.pause,
        &renewal,
    );
    super::throttle::on_renewal(&mut cx.sink, throttle, &renewal.allowance);
    super::feed::on_renewal(&mut cx.requester(), &data.files, &mut sharing.feed, &renewal);
    for directive in renewal.directives {
        match directive {
            Directive::Grant(grant) => {
                lease::accept(cx, &mut data.files, &mut writes.space, grant, answer.applied);
            }
            Directive::Recall(recall) => {
                // The recall of the read lease that a turn leaves follows at once.
                is_awaited |=
                    matches!(recall.scope, Scope::Inode(inode) if cx.turns.stage(inode) != TurnStage::Outside);
                recall::carry_out(cx, data, sharing, &recall, answer.applied);
            }
            Directive::RecordLocks(number) => lock::on_inspection(cx, data, sharing, number),
            Directive::YieldToken(directory) => cx.sink.notify(Notice::TokenWanted { directory }),
            Directive::YieldFile(inode) => direct_io::on_wanted(&mut data.files, inode),
            Directive::End(reason) => return Err(End::Ended(reason)),
        }
    }
    // A server that does not hold its answers must not be asked in a tight loop.
    if !is_awaited && now.since(sent_at) < Duration::from_millis(5) && cx.leases.read_left(now) > LEASE_RENEWAL * 2 {
        cx.sink.timer_in(Duration::from_millis(if may_be_probe { 1 } else { 20 }), Timer::Renew);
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
    if is_new_leader && !cx.leases.has(Scope::Volume, Rights::EXCLUDE_SESSIONS) {
        // Only the leader that has reserved a number knows whom to ask when another host opens its file handle.
        cx.log.numbers.clear();
    }
    if is_new_leader || check!("a late renewal voids the read leases", cx.leases.read_ttl(now).is_none()) {
        recall::on_read_leases_void(cx, &mut data.files, &mut sharing.guards);
    }
    cx.leases.accept_recalls(&mut recalls);
    cx.sink.expire_recalled(&recalls);
    for recall in &recalls {
        recall::carry_out(cx, data, sharing, recall, at);
    }
    cx.leases.extend_read_leases(sent_at, now);
    is_new_leader || !recalls.is_empty()
}

pub(crate) fn poll_recalls(cx: &mut Context) {
    if cx.session.renewal.on_poll_timer() {
        let request = cx.metadata.adapter.renewal(false, 0, Vec::new());
        cx.requester().session_request(request, SessionPurpose::PollRecalls);
    }
}

pub(in crate::ops) fn on_polled(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing, answer: Answer) {
    for recall in answer.result.map(lease_messages::write_recalls).unwrap_or_default() {
        recall::carry_out(cx, data, sharing, &recall, answer.applied);
    }
    cx.session.renewal.schedule_poll(&mut cx.sink);
}

// ---- leaving ----

/// Detaches a mount that is leaving, once the service has everything. That ends all its leases.
pub(in crate::ops) fn settle(cx: &mut Context, data: &mut FileData, sharing: &Sharing) {
    if *cx.session.phase() != Phase::Leaving || !lease::drain_all(cx, data, sharing) {
        return;
    }
    // Calls that wait for the end of a pause came first, and so did the writes that subscribers must hear of.
    if cx.sink.calls.parked(&WaitFor::Unpause).is_empty() && sharing.feed.is_reported() {
        cx.session.detach();
        cx.requester().session_request(Request::Detach, SessionPurpose::Detach);
    }
}

//! Opens, renews and leaves the session, and follows the grants and recalls that renewals bring.

use super::mount::Mount;
use super::purpose::{Purpose, SessionPurpose};
use super::{atime, guards, lease, lock, mappings, open, pause, request};
use crate::effect::{Expired, Notice};
use crate::error::End;
use crate::file::{File, Record};
use crate::journal::{SESSION, SessionRecord};
use crate::lease::{Cover, Phase, Scope, State, compat};
use crate::rpc::backoff;
use crate::sink::{Timer, WaitFor};
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{InodeId, Instant, LogIndex, Term};
use holdfast_wire::lease::{Recall, Recalled};
use holdfast_wire::metadata::{Answer, Event, MetadataError, Request, Response};
use holdfast_wire::resume::{Resume, Resumed};
use std::collections::BTreeSet;
use std::time::Duration;

pub(crate) fn open(cx: &mut Mount) {
    cx.session.open();
    let (volume, client) = (cx.config.volume.clone(), cx.config.client.clone());
    let request = Request::OpenSession { volume, client, read_only: cx.config.read_only, nonce: cx.config.nonce };
    request::session(cx, request, SessionPurpose::Open);
}

pub(super) fn on_opened(cx: &mut Mount, result: Result<Response, MetadataError>) -> Result<(), End> {
    let Response::SessionOpened { session, volume, map_min } =
        result.map_err(|error| End::Refused(error.to_string()))?
    else {
        return Err(End::Refused("unexpected reply to OpenSession".into()));
    };
    let record = SessionRecord { id: session, map_min, volume };
    cx.sink.journal.put(SESSION, &record);
    adopt(cx, record);
    attach(cx);
    request::subscribe_map(cx);
    Ok(())
}

pub(super) fn adopt(cx: &mut Mount, record: SessionRecord) {
    cx.metadata.set_session(record.id);
    cx.locks.set_session(record.id);
    cx.session.on_opened(record);
}

pub(super) fn attach(cx: &mut Mount) {
    let (volume, client, read_only) = (cx.session.volume().clone(), cx.config.client.clone(), cx.config.read_only);
    let request = match cx.resume.as_ref().map(|attempt| attempt.held().claim.clone()) {
        Some(claim) => Request::Resume(Box::new(Resume { volume, client, read_only, claim })),
        None => Request::Attach { volume, client, read_only },
    };
    request::session(cx, request, SessionPurpose::Attach);
}

pub(super) fn on_attached(cx: &mut Mount, sent_at: Instant, answer: Answer) -> Result<(), End> {
    let (root, has_volume, time, event) = match (answer.result, &mut cx.resume) {
        (Ok(Response::Attached { root, caching, now, event }), _) => (root, caching, now, event),
        (Ok(Response::Resumed(resumed)), Some(attempt)) => {
            let Resumed { root, caching, now, event, unapplied_from, gone } = *resumed;
            attempt.on_admitted(gone);
            cx.sink.calls.resolve(unapplied_from);
            (root, caching, now, event)
        }
        (Ok(_), _) => return Err(End::Refused("unexpected reply to Attach".into())),
        (Err(error), _) => return Err(End::Refused(error.to_string())),
    };
    let now = cx.now();
    cx.leases.activate(answer.term, sent_at, now);
    if has_volume {
        cx.leases.grant_volume(now);
        cx.names.put_attributes(&root, answer.applied);
    } else {
        cx.leases.uses.set_known();
    }
    cx.session.on_attached(root, event);
    cx.session.clock.set(time, sent_at, now, cx.config.host_epoch);
    cx.space.request_query();
    renew(cx);
    if !cx.is_recovering() {
        cx.sink.calls.wake(&WaitFor::Session);
    }
    Ok(())
}

// ---- renewals ----

/// Renews the session and listens for events. One such request is in flight at a time.
pub(crate) fn renew(cx: &mut Mount) {
    if cx.leases.read.hold_renewal(&mut cx.sink) || !cx.session.is_attached() {
        return;
    }
    let (hold, wait) = cx.leases.renewal_hold(cx.now());
    cx.space.on_renewal(&cx.leases, cx.sink.now());
    let unused = if cx.leases.is_shared() { cx.names.take_unused() } else { Vec::new() };
    cx.leases.read.offer(&unused);
    let request = Request::Renew { seen: cx.session.event_seen(), wait, recalled: cx.leases.read.recalled(), unused };
    request::session(cx, request, SessionPurpose::Renew { hold });
}

pub(super) fn on_renewed(cx: &mut Mount, sent_at: Instant, answer: Answer) -> Result<(), End> {
    let Ok(Response::Renewed { events, recalls, wanted, caching: has_volume, now: time }) = answer.result else {
        let pause = backoff(&mut cx.sink, 4);
        cx.sink.timer_in(pause, Timer::Renew);
        return Ok(());
    };
    let (now, is_awaited) = (cx.now(), renew_read_leases(cx, sent_at, (answer.term, answer.applied), recalls));
    cx.leases.extend_session(sent_at, now);
    cx.session.clock.set(time, sent_at, now, cx.config.host_epoch);
    pause::on_events(cx, &events);
    for (number, event) in events {
        match event {
            Event::Flush | Event::Pause => {}
            Event::RecordLocks => lock::on_inspection(cx, number),
            _ if !cx.session.see_event(number) => {}
            Event::StopCaching => recall_volume(cx, number),
            Event::StartCaching => grant_volume(cx),
            Event::Ended { reason } => return Err(End::Ended(reason)),
        }
    }
    lease::on_recalls(cx, wanted);
    // The service's view of the volume lease counts, even if an event was lost.
    if !has_volume && cx.leases.volume() == Some(State::Held) {
        recall_volume(cx, cx.session.event_seen());
    } else if has_volume && cx.leases.is_new_grant(sent_at) {
        grant_volume(cx);
    }
    // A server that does not hold its answers must not be asked in a tight loop.
    if !is_awaited && now.since(sent_at) < Duration::from_millis(5) && cx.leases.read.left(now) > LEASE_RENEWAL * 2 {
        cx.sink.timer_in(Duration::from_millis(20), Timer::Renew);
    } else {
        renew(cx);
    }
    Ok(())
}

/// Carries out the recalls of read leases and extends the others. Returns whether the leader awaits the next renewal.
fn renew_read_leases(cx: &mut Mount, sent_at: Instant, (term, at): (Term, LogIndex), mut recalls: Vec<Recall>) -> bool {
    let (now, has_volume) = (cx.now(), cx.leases.has_volume());
    let Some(is_new_leader) = cx.leases.on_term(term) else { return false };
    if (is_new_leader || cx.leases.cover(now) != Cover::Read) && !has_volume {
        drop_read_leases(cx);
        // The kernel's timeouts do not run while the host sleeps.
        cx.sink.expire(Expired::All);
    }
    cx.leases.read.accept(&mut recalls);
    cx.sink.expire_recalled(&recalls);
    let mut returned = BTreeSet::new();
    for recall in &recalls {
        match &recall.what {
            Recalled::Everything if has_volume => {}
            Recalled::Everything => drop_read_leases(cx),
            Recalled::Inode(inode) => {
                record_open(cx, *inode);
                // A change follows the recall, unless the mount has asked for it.
                let is_returned = cx.leases.read.take_offer(*inode);
                returned.extend(is_returned.then_some(*inode));
                cx.names.forget(*inode, if is_returned { at } else { at.next() });
            }
            Recalled::Entry { directory, name } => cx.names.forget_entry(*directory, name, at.next()),
        }
    }
    cx.leases.read.on_returned(returned, now);
    cx.leases.extend_read_leases(sent_at, now);
    is_new_leader || !recalls.is_empty()
}

fn drop_read_leases(cx: &mut Mount) {
    let open: Vec<InodeId> = cx.files.iter().filter(|file| file.is_unrecorded()).map(File::inode).collect();
    let guarded: Vec<InodeId> = cx.guards.inodes().collect();
    open.into_iter().chain(guarded).for_each(|inode| record_open(cx, inode));
    cx.names.clear_to(LogIndex(0));
    cx.pages.clear();
    cx.leases.read.drop_all(cx.sink.now());
}

/// The service must know of an open or a guard under a read lease before it hears that the lease is dropped.
fn record_open(cx: &mut Mount, inode: InodeId) {
    if guards::record_with_open(cx, inode) || open::record(cx, inode) {
        cx.leases.read.await_record(inode);
    }
}

pub(crate) fn poll_recalls(cx: &mut Mount) {
    if cx.leases.read.on_poll_timer() {
        let request = Request::Renew { seen: cx.session.event_seen(), wait: false, recalled: 0, unused: Vec::new() };
        request::session(cx, request, SessionPurpose::PollRecalls);
    }
}

pub(super) fn on_polled(cx: &mut Mount, result: Result<Response, MetadataError>) {
    if let Ok(Response::Renewed { wanted, caching: false, .. }) = result {
        lease::on_recalls(cx, wanted);
    }
    cx.leases.read.schedule_poll(&mut cx.sink);
}

// ---- the volume lease ----

fn grant_volume(cx: &mut Mount) {
    if cx.leases.grant_volume(cx.sink.now()) {
        cx.names.clear_to(LogIndex(0));
        cx.pages.clear();
        cx.files.touch_all().for_each(File::on_volume_granted);
        cx.space.request_query();
        cx.sink.notify(Notice::StartCaching);
    }
}

fn recall_volume(cx: &mut Mount, seq: u64) {
    let Some(was_held) = cx.leases.recall_volume(seq) else { return cx.sink.calls.wake(&WaitFor::VolumeRelease) };
    // The quota behind the numbers was granted to a sole mount.
    cx.log.numbers.clear();
    cx.names.clear();
    cx.pages.clear();
    cx.files.touch_all().for_each(|file| file.set_recalled(false));
    if was_held {
        cx.sink.notify(Notice::StopCaching { event: seq });
        restart_reads(cx);
    } else {
        // The kernel may cache what only a superseded write lease covered, which nobody will recall.
        cx.sink.expire(Expired::All);
    }
}

fn restart_reads(cx: &mut Mount) {
    lease::restart_reads(cx, |_| true);
    cx.seeks.restart_all(&mut cx.sink.calls);
}

/// Releases the volume lease, or detaches, once the service has everything.
pub(super) fn settle(cx: &mut Mount) {
    let (seq, is_leaving) = (cx.leases.releasable_volume(), *cx.session.phase() == Phase::Leaving);
    if (seq.is_none() && !is_leaving) || cx.is_recovering() {
        return;
    }
    // The service may not record a create, or an open from an earlier cache epoch.
    let is_opening = cx.metadata.requests().map(|pending| &pending.tag).any(|tag| {
        tag.purpose.is_create()
            || (matches!(tag.purpose, Purpose::Open(..)) && tag.cache_epoch != cx.leases.cache_epoch())
    });
    let is_handing_over = seq.is_some()
        && (!cx.locks.hand_overs.is_empty() || !cx.guards.are_all_recorded() || mappings::any_awaits_sync(cx));
    if is_opening || is_handing_over || !cx.log.is_empty() || !cx.files.iter().all(|file| lease::is_flushed(cx, file)) {
        return;
    }
    if !cx.atimes.is_empty() {
        return atime::send(cx);
    }
    if !report_uses(cx) {
        return;
    }
    if is_leaving && !cx.sink.calls.parked(&WaitFor::Unpause).is_empty() {
        // Those calls came first.
    } else if is_leaving {
        cx.session.detach();
        request::session(cx, Request::Detach, SessionPurpose::Detach);
    } else if let Some(seq) = seq {
        cx.leases.table.release(Scope::Volume);
        let open = cx.files.iter_mut().filter_map(|file| Some((file.inode(), file.open.report()?))).collect();
        request::session(cx, compat::release_volume(seq, open), SessionPurpose::ReleaseVolume { seq });
    }
}

/// Reports the uses of the volume lease, which is about to end. Returns whether that is done.
fn report_uses(cx: &mut Mount) -> bool {
    let (cluster, event) = (&cx.metadata.cluster, cx.session.event_seen());
    if cx.leases.is_shared() || !cluster.has_level_2() || cx.leases.uses.is_reported(event) {
        return true;
    }
    if let Some(report) = cx.leases.uses.begin_report(event) {
        request::session(cx, Request::ReportUses(report), SessionPurpose::ReportUses);
    }
    false
}

pub(super) fn on_volume_released(cx: &mut Mount, seq: u64, answer: &Answer) {
    if !cx.leases.is_releasing_volume(seq) {
        return;
    }
    if answer.result.is_err() {
        cx.leases.table.recall(Scope::Volume, seq);
        return cx.sink.calls.wake(&WaitFor::VolumeRelease);
    }
    let is_regranted = cx.leases.on_volume_released(answer.applied, cx.sink.now());
    for tag in cx.metadata.tags_mut() {
        (tag.is_aside, tag.is_unannounced) = (true, tag.changed.all().next().is_some());
    }
    restart_reads(cx);
    for file in cx.files.touch_all() {
        file.open.note(if file.open.is_open() { Record::Yes } else { Record::No }, false);
        file.size.forget_mark();
    }
    // The mount keeps what it is writing to.
    cx.leases.demand.want(cx.files.iter().filter(|file| file.open.has_writers()).map(File::inode));
    if is_regranted {
        grant_volume(cx);
    }
    cx.sink.calls.wake(&WaitFor::VolumeRelease);
}

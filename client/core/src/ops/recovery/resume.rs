//! Continues a mount under a new session after the old one was ended for silence. See [`holdfast_wire::resume`].
//!
//! ```text
//! session ended ──▶ Asking ──admitted──▶ Rejoining open files ──▶ Regaining the write leases, if it has changes to replay
//!                      │                    └──▶ Reopening ──others' read leases are recalled──▶ replay ──▶ calls go on
//!                      └──refused──▶ the session is over
//! ```
//! Invariants:
//! * The mount starts afresh. Of the old session only the open files, the locks, the unreported errors, a pause, the
//!   calls in flight and the changes to replay remain: no page, attribute or name.
//! * Every acknowledged change that the cluster may lack is replayed or reported as dropped, before any later sync can
//!   succeed.
//! * No call begins before the last stage, and a new worker repeats all stages from the recovery journal.

use super::{recover, replay};
use crate::call::{Call, Reopened, Reply};
use crate::effect::{Expired, Notice};
use crate::error::ClientError;
use crate::file::{File, MountLosses, Record, WriteAttributes};
use crate::journal::{OVER, OverRecord};
use crate::lock::Locks;
use crate::namespace::{AsyncLog, Changed, Changes, NameCache, Staging};
use crate::ops::caching::cache;
use crate::ops::dispatch;
use crate::ops::leases::lock;
use crate::ops::names::{footprint, open};
use crate::ops::ordering::sync;
use crate::ops::sessions::session;
use crate::ops::state::context::{Context, FileData, Sharing};
use crate::ops::state::mount::Mount;
use crate::ops::state::purpose::{Purpose, SessionPurpose, Tagged};
use crate::ops::state::requester::Requester;
use crate::recovery::{Attempt, Finished, HELD, Holdings, KeptFile, PlacedAppend, REPLAY, STATEMENT};
use crate::recovery_journal::{Key, Kind};
use crate::rpc::{MetadataRpc, Tag};
use crate::sink::{Doubt, Sink, WaitFor};
use holdfast_types::{InjectedBug, InodeId, LogIndex, Sequence, check};
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::lease::{Rights, Scope};
use holdfast_wire::metadata::{Answer, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation, Outcome};
use holdfast_wire::open::Access;
use holdfast_wire::resume::Claim;
use std::collections::BTreeSet;

/// Whether the mount might resume after its session has ended for this reason.
pub(super) fn is_possible(cx: &Context, reason: &EndReason) -> bool {
    let is_mounted = cx.session.is_live() || cx.is_recovering();
    let is_final = matches!(reason, EndReason::Fenced | EndReason::Superseded(_) | EndReason::Denied(_))
        || cx.config.browse.is_some()
        || cx.recovery.was_leaving();
    cx.resume.is_some() || (is_mounted && !is_final)
}

pub(super) fn begin(mount: &mut Mount, reason: &EndReason) {
    let Mount { cx, data, writes, sharing, .. } = mount;
    let Some(mut attempt) = cx.resume.take() else {
        let attempt = suspend(cx, data, &mut writes.losses, sharing, reason.to_string());
        let obstacle = if attempt.held().claim.is_too_large() {
            Some("cannot resume: the mount held too many files and locks")
        } else {
            // That cache ignores the sizes that the mount reports, so it would go on showing the dropped data.
            let is_stale = cx.config.kernel_write_back && !attempt.held().dropped.is_empty();
            is_stale.then_some("cannot resume: changes were dropped under the kernel's write-back cache")
        };
        return start_over(mount, attempt, obstacle);
    };
    // The new session may have been admitted and have fallen silent too, perhaps before the answer arrived.
    let was_admitted = reason.is_silence();
    if was_admitted {
        if check!("a second fence puts the resumed calls in doubt") {
            cx.sink.calls.resolve(Sequence(u64::MAX));
        }
    } else if *reason != EndReason::NeverAttached {
        return start_over(mount, attempt, Some(&reason.to_string()));
    }
    attempt.retry(nonce(&mut cx.sink), was_admitted.then(|| cx.session.id()));
    start_over(mount, attempt, None);
}

fn nonce(sink: &mut Sink) -> u128 {
    u128::from(sink.prng().next_u64()) << 64 | u128::from(sink.prng().next_u64())
}

/// Collects what the ended session held, and its changes. Marks them as dropped if they cannot be replayed.
fn suspend(
    cx: &mut Context,
    data: &mut FileData,
    losses: &mut MountLosses,
    sharing: &mut Sharing,
    reason: String,
) -> Box<Attempt> {
    // A new worker does not know yet which of its files were written through.
    let was_recovering = cx.recovery.is_active();
    let lost_changes = cx.recovery.uncommitted().unwrap_or(cx.log.len());
    recover::restore(cx, data, sharing);
    let mut changed = uncommitted(&cx.metadata, &mut cx.names, &cx.log);
    // A write-through has not been acknowledged. `overwrites.rs` decides about its call.
    let is_dropped = |file: &File| file.unsafe_bytes() > 0 && (was_recovering || !file.mode().is_through());
    let written: BTreeSet<InodeId> = data.files.iter().filter(|file| is_dropped(file)).map(File::inode).collect();
    changed.extend(sharing.unlocks.directories().filter(|_| !written.is_empty()));
    let dropped: BTreeSet<InodeId> = changed.union(&written).copied().collect();
    let refused = data.files.iter().filter(|file| file.losses.pending().is_some()).map(File::inode).collect();
    let handles: Vec<Reopened> = data.files.handles().collect();
    mark_lost_writes(losses, &refused, &handles);
    losses.add_dropped(std::iter::empty(), data.buffer.has_failed_sync());

    let mut lost = sync::lost_files(&cx.names, &mut data.files, cx.config.kernel_write_back);
    let mut replay = replay::collect(cx, &data.files, &changed, &written);
    if replay.is_some() {
        replay::add_retained(&data.files, &mut lost);
    } else if check!("changes that cannot be replayed count as lost") {
        mark_lost_writes(losses, &written, &handles);
        losses.add_dropped(changed.iter().copied(), false);
    }

    let guards = &sharing.guards;
    let has_early_removals = !written.is_empty() && sharing.unlocks.directories().next().is_some();
    let left = footprint::Left {
        files: &data.files,
        guards,
        handles: &handles,
        lost: &lost,
        changed: &changed,
        is_unordered: was_recovering || has_early_removals,
    };
    let statement = footprint::state(cx, &left);
    mark_doubts(&mut cx.sink, &cx.metadata, &cx.changes);
    let mut appends = footprint::placed_appends(cx, &data.files);
    for append in &appends {
        if let Some(doubt) = footprint::doubt_of_append(cx, &left, &statement, *append)
            && check!("a placed append is in doubt")
        {
            cx.sink.calls.doubt(append.id, doubt);
        }
    }
    // A replay writes these, or its grant tells their fate.
    appends.retain(|append| written.contains(&append.inode) || statement.tails.contains_key(&append.inode));
    if let Some(replay) = &mut replay {
        // Also those without appends to replay: the mount must not wait for their opens while it holds leases.
        replay.inodes.extend(statement.tails.keys());
    }

    let is_buffered = |file: &&File| file.unsafe_bytes() > 0 || file.needs_commit(false);
    let buffered: BTreeSet<_> = data.files.iter().filter(is_buffered).map(File::inode).chain(dropped.clone()).collect();
    let open = data.files.iter().filter_map(|file| Some((file.inode(), file.open.access()?))).collect();
    let kept = |file: &File| {
        let base = Attributes { size_bound: 0, ..file.base().clone() };
        let uncommitted = file.size.attributes();
        // The leader moves the mtime when it recovers a length, even one that a program has set after its writes.
        let may_have_moved = replay.is_some() && file.has_grown() && !file.mode().is_recovering();
        let mtime = uncommitted.mtime.or(may_have_moved.then_some(base.mtime));
        KeptFile { base, uncommitted: WriteAttributes { mtime, ..uncommitted } }
    };
    let files = data.files.iter().filter(|file| file.open.is_open() || is_buffered(file)).map(kept).collect();
    let claim = Claim {
        previous: cx.session.id(),
        open,
        locks: lock::claim(cx, sharing, !dropped.is_empty()),
        buffered: Vec::from_iter(buffered),
    };
    let lost_bytes = data.files.iter().map(File::unsafe_bytes).sum();
    let held = Holdings { claim, reason, nonce: nonce(&mut cx.sink), files, dropped, lost_bytes, lost_changes };
    let mut attempt = Attempt::new(held, replay, Some(statement), handles, lost);
    attempt.set_appends(appends);
    attempt
}

/// Makes the next syncs of these files fail, and their writers' descriptors.
fn mark_lost_writes(losses: &mut MountLosses, files: &BTreeSet<InodeId>, handles: &[Reopened]) {
    for inode in files.iter() {
        losses.dropped.add_file(*inode);
    }
    for open in handles.iter().filter(|open| open.mode.write && files.contains(&open.inode)) {
        losses.dropped.add_handle(open.handle, false);
    }
    losses.add_dropped(files.iter().copied(), false);
}

/// Marks the calls that may have taken effect.
fn mark_doubts(sink: &mut Sink, metadata: &MetadataRpc<Tagged>, changes: &Changes) {
    let calls = &mut sink.calls;
    for pending in metadata.requests() {
        match (&pending.tag.purpose, pending.tag.caller(), pending.sequence) {
            (Purpose::OpenCreated(id, _), ..) => calls.doubt(*id, Doubt::Final),
            (_, Some(id), Some(sequence)) if check!("an unanswered mutation is in doubt") => {
                calls.doubt(id, Doubt::IfApplied(sequence))
            }
            _ => {}
        }
    }
    for id in changes.deferred_replies() {
        calls.doubt(id, Doubt::Final);
    }
}

/// The inodes that asynchronous directory operations have changed without a confirmed commit.
fn uncommitted(metadata: &MetadataRpc<Tagged>, names: &mut NameCache, log: &AsyncLog) -> BTreeSet<InodeId> {
    let sent = metadata.requests().flat_map(|pending| match &pending.request {
        Request::Mutate(Mutation::AsyncOps { changes, .. }) => changes.as_slice(),
        _ => &[],
    });
    let (queued, known) = log.uncommitted();
    let mut inodes: BTreeSet<InodeId> = known.collect();
    for change in sent.chain(queued) {
        inodes.extend(Changed::by(&change.mutation, names).all().chain([change.inode]));
    }
    inodes.remove(&InodeId(0));
    inodes
}

/// Resets the mount. It asks to resume, or its session is over if there is an `obstacle`.
fn start_over(mount: &mut Mount, attempt: Box<Attempt>, obstacle: Option<&str>) {
    let parked = mount.cx.sink.calls.unpark(&WaitFor::Session);
    let held = attempt.held();
    let old = mount.reset();
    let Mount { cx, data, writes, .. } = mount;
    if cx.config.bugs.has(InjectedBug::PagesOutliveSession) {
        data.files.inherit_cache(old.data.files);
    }
    let session = held.claim.previous;
    let reason = obstacle.map_or_else(|| held.reason.clone(), |obstacle| format!("{}; {obstacle}", held.reason));
    cx.sink.journal.end_session(&OverRecord { session, reason: reason.clone(), unmounted: false }, attempt.lost());
    if obstacle.is_some() {
        cx.session.end(session, reason.clone(), false);
        for id in cx.sink.calls.unmounts() {
            cx.sink.fail(id, ClientError::SessionOver { reason: reason.clone() });
        }
        cx.sink.expire(Expired::All);
        let lost = attempt.lost().to_vec();
        let &Holdings { lost_bytes, lost_changes, .. } = held;
        cx.sink.notify(Notice::SessionOver { reason, unmounted: false, lost_bytes, lost, lost_changes });
    } else {
        attempt.record(&mut cx.sink.journal);
        cx.sink.journal.reserve_numbers();
        writes.losses.record(&mut cx.sink.journal);
        writes.staging = old.writes.staging.after_session();
        writes.pause = old.writes.pause.after_session();
        writes.pause.record(&mut cx.sink.journal);
        cx.sink.calls.session_ended(&mut cx.sink.journal);
        cx.config.nonce = held.nonce;
        cx.resume = Some(attempt);
        session::open(cx);
        // An unlock counts even if its caller has given up.
        for (id, call) in parked {
            if check!(
                "an abandoned unlock outlives its session",
                matches!(call, Call::SetLock { lock, .. } if lock.kind.is_none() && !cx.sink.calls.is_pending(id))
            ) {
                cx.sink.calls.park(WaitFor::Session, id, call);
            }
        }
    }
    for (id, call) in cx.sink.calls.all() {
        dispatch::start(mount, id, call);
    }
}

/// Goes through the stages.
pub(in crate::ops) fn advance(
    cx: &mut Context,
    data: &mut FileData,
    staging: &mut Staging,
    losses: &mut MountLosses,
    locks: &mut Locks,
) {
    ask(cx);
    regain(cx, losses);
    let Some(attempt) = &mut cx.resume else { return };
    let mut reopened = attempt.begin_reopening();
    // Readers may have leased these files' data meanwhile. Only an open recalls that.
    reopened.retain(|inode| {
        check!("a resume waits for the recall of readers", !cx.leases.covers(*inode, Rights::EXCLUDE_SESSIONS))
    });
    for inode in reopened {
        open::send_open(&mut cx.requester(), &mut data.files, inode, Access::Write, Purpose::Reopen(inode));
    }
    if let Some(attempt) = cx.resume.take_if(|attempt| attempt.is_reopening() && !data.files.is_opening_any()) {
        finish(cx, data, staging, losses, locks, *attempt);
    }
}

/// Asks to resume once the map has arrived, and then for the opens that the leader may have left out.
fn ask(cx: &mut Context) {
    let Some(attempt) = cx.resume.as_mut().filter(|_| cx.metadata.cluster.has_map()) else { return };
    if attempt.begin_asking() {
        return session::attach(cx);
    }
    for inode in attempt.begin_rejoining(cx.leases.covers(Scope::Volume, Rights::EXCLUDE_SESSIONS)) {
        let open = Mutation::Open { inode, access: Access::Read };
        cx.requester().session_request(Request::Mutate(open), SessionPurpose::Rejoin(inode));
    }
}

pub(in crate::ops) fn on_rejoined(cx: &mut Context, inode: InodeId, answer: &Answer) {
    if let Some(attempt) = &mut cx.resume {
        attempt.on_rejoined(inode, matches!(answer.result, Ok(Response::Outcome(Outcome::Attributes { .. }))));
    }
}

/// Asks for the write leases of the replay.
fn regain(cx: &mut Context, losses: &mut MountLosses) {
    let Some(attempt) = &mut cx.resume else { return };
    let Some(regain) = attempt.begin_regaining() else { return };
    if attempt.has_all_bytes() {
        cx.requester().session_request(Request::Mutate(regain), SessionPurpose::Regain);
    } else {
        give_up_replay(cx, losses);
    }
}

pub(in crate::ops) fn on_regained(cx: &mut Context, losses: &mut MountLosses, answer: &Answer) {
    match (&answer.result, &mut cx.resume) {
        (Ok(Response::Outcome(Outcome::Regained(regained))), Some(attempt)) => {
            attempt.on_regained(*regained, Vec::new(), answer.applied);
        }
        (Ok(Response::Outcome(Outcome::RegainedShared(regained, logs))), Some(attempt)) => {
            attempt.on_regained(*regained, logs.clone(), answer.applied);
        }
        (Ok(Response::Outcome(Outcome::RegainedRecovered(regained, logs, lengths))), Some(attempt)) => {
            attempt.on_recovered(lengths);
            attempt.on_regained(*regained, logs.clone(), answer.applied);
        }
        _ => give_up_replay(cx, losses),
    }
}

/// Marks all changes of the ended session as dropped.
fn give_up_replay(cx: &mut Context, losses: &mut MountLosses) {
    let Some(mut attempt) = cx.resume.take() else { return };
    if let Some(replay) = attempt.give_up_replay()
        && check!("a replay is given up")
    {
        mark_lost_writes(losses, &replay.written, attempt.handles());
        losses.add_dropped(attempt.held().dropped.iter().copied(), false);
        losses.record(&mut cx.sink.journal);
        attempt.record(&mut cx.sink.journal);
    }
    cx.resume = Some(attempt);
}

/// Puts the locks back, and then the open files, at once or through the replay.
fn finish(
    cx: &mut Context,
    data: &mut FileData,
    staging: &mut Staging,
    losses: &mut MountLosses,
    locks: &mut Locks,
    attempt: Attempt,
) {
    let Finished { held, handles, lost, gone, replay, turns, mut appends, committed } =
        attempt.finish(cx.requester().stamp());
    for PlacedAppend { id, offset, length, .. } in committed {
        cx.sink.complete(id, Ok(Reply::Written { offset, length }));
    }
    let changes = replay.iter().flat_map(|(replay, grant)| replay.changes(grant.regained));
    let created: BTreeSet<InodeId> = changes.map(|change| change.inode).collect();
    let gone: BTreeSet<InodeId> = gone.into_iter().filter(|inode| !created.contains(inode)).collect();
    for (inode, lock) in held.claim.locks.iter().filter(|(inode, _)| !gone.contains(inode)) {
        locks.regain(*inode, lock, !created.contains(inode));
    }
    for open in handles.iter().filter(|open| gone.contains(&open.inode)) {
        losses.dropped.add_handle(open.handle, true);
    }
    let (dropped, changes) = match &replay {
        Some((replay, grant)) => (replay.exceptions(grant.regained, &gone, &handles), 0),
        None => (held.dropped, held.lost_changes),
    };
    let (lost, rest): (Vec<_>, Vec<_>) = lost.into_iter().partition(|file| dropped.contains(&file.inode));
    for file in rest.iter() {
        cx.sink.journal.remove(Key(Kind::Lost, file.inode.0, 0));
    }
    let closed = staging.take_left_over();
    match replay {
        Some((replay, grant)) => {
            mark_lost_writes(losses, &dropped, &handles);
            let remains = replay::Remains { kept: held.files, handles, lost: rest, closed, gone, turns };
            replay::begin(&mut cx.sink, &mut cx.recovery, &mut cx.log, staging, &replay, grant, remains);
            appends.retain(|append| !dropped.contains(&append.inode));
            cx.recovery.set_appends(appends);
        }
        None => restore_files(&mut cx.requester(), data, held.files, handles, &gone),
    }
    losses.record(&mut cx.sink.journal);
    for key in [HELD, REPLAY, STATEMENT, OVER] {
        cx.sink.journal.remove(key);
    }
    cx.sink.expire(Expired::All);
    let previous = held.claim.previous;
    let reason = held.reason;
    if !lost.is_empty() || changes > 0 {
        cx.sink.notify(Notice::Dropped { session: previous, reason: reason.clone(), lost, changes });
    }
    cx.sink.notify(Notice::Resumed { session: cx.session.id(), previous, reason });
    cx.sink.calls.wake(&WaitFor::Session);
}

/// Restores the open files as the service has them.
fn restore_files(
    cx: &mut Requester<'_>,
    data: &mut FileData,
    kept: Vec<KeptFile>,
    handles: Vec<Reopened>,
    gone: &BTreeSet<InodeId>,
) {
    for KeptFile { base, uncommitted } in kept {
        let file = cache::file(&cx.leases, cx.sink.now(), &mut data.files, &base, LogIndex(0));
        file.open.note(Record::Maybe, false);
        file.on_restored(cx.leases.cover(base.inode));
        file.size.restore(uncommitted);
    }
    for handle in handles {
        let Some(file) = data.files.add_handle(handle, cx.sink.now()) else { continue };
        let tracks_opens = cx.leases.covers(handle.inode, Rights::TRACK_OPENS);
        file.open.note(if tracks_opens { Record::Maybe } else { Record::Yes }, handle.mode.write);
    }
    for inode in gone.iter() {
        cache::on_gone(cx.names, data, *inode);
    }
}

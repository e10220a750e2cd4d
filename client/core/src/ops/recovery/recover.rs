//! Continues the session of a worker that has died, from its recovery journal.
//!
//! * Any numbered request of the previous worker may still arrive. So it is sent again as it was, and nothing else
//!   begins until it is answered.
//! * None of those waits for another session for longer than an attempt, because the service aborts it. Two new workers
//!   that wait for each other's files therefore both go on.
//! * No read lease survives. The worker acknowledges recalls from the start, because its own requests may wait for
//!   them.
//! * Files, buffered bytes, locks and handles are then restored. Each file is refreshed before it is used.

use crate::call::{Call, Caller, Reopened};
use crate::effect::{Expired, Notice};
use crate::file::{Guards, LateReleases, Mappings, MountLosses, Record, snapshot};
use crate::journal::{FileRecord, LostFile, NUMBERS, OVER, Origin, OverRecord, SESSION};
use crate::lease_messages;
use crate::lock::{Owner, unlock_all};
use crate::namespace::{AsyncLog, Staging};
use crate::ops::caching::cache;
use crate::ops::chunks;
use crate::ops::leases::{hand_overs, lease, lock, mappings};
use crate::ops::names::open;
use crate::ops::ordering::{barriers, order};
use crate::ops::sessions::session;
use crate::ops::state::context::{Context, FileData, PendingWrites, Sharing};
use crate::ops::state::purpose::{Purpose, SessionPurpose, StoragePurpose};
use crate::order::EarlyUnlocks;
use crate::pause::Pause;
use crate::recovery::{Attempt, ChunkChange, Recovery, STATEMENT, Stage, Unanswered};
use crate::recovery_journal::{JournalRecords, Key, Kind, Value};
use crate::rpc::StorageRequest;
use crate::sink::{Calls, Sink, Timer, WaitFor};
use holdfast_types::{InodeId, Instant, LogIndex, Sequence};
use holdfast_wire::codec::CodecError;
use holdfast_wire::lease::{Grant, Rights, Scope};
use holdfast_wire::lock::{HeldLock, Lock, LockSpace};
use holdfast_wire::metadata::{Answer, Request, Response};
use holdfast_wire::namespace::{Mutation, Outcome, Query};
use holdfast_wire::open::Access;
use std::time::Duration;

/// The pause between renewals that are answered at once and bring nothing.
const RENEW_PAUSE: Duration = Duration::from_millis(20);

/// Reads the journal into a new mount.
pub(crate) fn load(
    cx: &mut Context,
    writes: &mut PendingWrites,
    sharing: &mut Sharing,
    journaled: JournalRecords,
    mut handles: Vec<Reopened>,
) -> Result<(), CodecError> {
    if let Some(numbers) = journaled.get(NUMBERS) {
        cx.sink.journal.restore_numbers(numbers.read()?);
    }
    cx.sink.calls = Calls::recover(&journaled)?;
    writes.losses = MountLosses::restore(&journaled)?;
    writes.late_releases = LateReleases::restore(&journaled, &mut handles)?;
    writes.pause = Pause::restore(&journaled)?;
    sharing.guards = Guards::restore(&journaled)?;
    let lost = journaled.unquarantined();
    if let Some((held, replay)) = Attempt::recorded(&journaled)? {
        // The previous worker was resuming, which this one repeats from the start.
        for (key, _) in journaled.of(Kind::Mutation) {
            cx.sink.journal.remove(*key);
        }
        cx.config.nonce = held.nonce;
        let statement = journaled.get(STATEMENT).map(Value::read).transpose()?;
        cx.resume = Some(Attempt::new(held, replay, statement, handles, lost));
        return Ok(());
    }
    cx.leases.set_uses_unknown(true);
    if let Some(over) = journaled.get(OVER) {
        let OverRecord { session, reason, unmounted } = over.read()?;
        let lost = journaled.lost();
        let lost_bytes = lost.iter().map(LostFile::bytes).sum();
        cx.session.end(session, reason.clone(), unmounted);
        cx.sink.notify(Notice::SessionOver { reason, unmounted, lost_bytes, lost, lost_changes: 0 });
    } else if let Some(record) = journaled.get(SESSION) {
        session::adopt(&mut cx.metadata, &mut cx.session, &mut sharing.locks, record.read()?);
        if !lost.is_empty() {
            let reason = "the mount has since resumed under this session".into();
            cx.sink.notify(Notice::Dropped { session: cx.session.id(), reason, lost, changes: 0 });
        }
        queue_changes(&mut cx.log, &journaled)?;
        writes.staging = Staging::restore(&journaled, cx.now())?;
        sharing.unlocks = EarlyUnlocks::restore(&journaled)?;
        cx.recovery = Recovery::new(journaled, handles)?;
    }
    Ok(())
}

/// Queues the asynchronous operations that were not sent.
pub(super) fn queue_changes(log: &mut AsyncLog, journaled: &JournalRecords) -> Result<(), CodecError> {
    for (Key(_, number, _), value) in journaled.of(Kind::AsyncOp) {
        log.push(*number, None, value.read()?, Vec::new());
    }
    Ok(())
}

/// Goes from stage to stage.
pub(in crate::ops) fn advance(cx: &mut Context, data: &mut FileData, staging: &Staging, sharing: &mut Sharing) {
    if cx.recovery.is_active() && cx.log.can_send() {
        barriers::note_recovered_latches(cx, &mut sharing.unlocks);
    }
    if cx.recovery.stage() == Stage::Begin {
        cx.sink.expire(Expired::All);
        cx.requester().subscribe_map();
        replay(cx, data);
        for inode in cx.recovery.unrecorded() {
            cx.session.renewal.await_record(inode);
            open::send_open(&mut cx.requester(), &mut data.files, inode, Access::Read, Purpose::RecordOpen(inode));
        }
        renew(cx, staging);
    }
    if cx.recovery.is_settled() && cx.log.is_empty() {
        if let Some(renewal) = cx.recovery.begin_attaching() {
            cx.metadata.cancel(&mut cx.sink, renewal);
        }
        if !cx.session.is_attached() {
            session::attach(cx);
        }
    }
    if cx.session.is_attached() && cx.metadata.cluster.has_map() && cx.recovery.begin_listing() {
        cx.requester().session_request(Request::Query(Query::ListLeases), SessionPurpose::ListLeases);
    }
    if cx.recovery.may_finish() && cx.session.is_attached() {
        let unheld = restore(cx, data, sharing);
        order::on_restored(cx, &data.files);
        // These were granted to callers that had given up, or that will ask again.
        for (inode, lock) in unheld {
            let owner = Owner::of(inode, &lock);
            if sharing.locks.is_idle(owner) {
                sharing.locks.restore(owner, Vec::new());
                let lock = Lock { pid: lock.pid, ..unlock_all(owner) };
                let unlock = Call::SetLock { inode, lock, wait: false };
                lock::start(cx, &data.files, &mut sharing.locks, Caller::Mount, unlock, None);
            }
        }
        cx.sink.calls.wake(&WaitFor::Session);
    }
}

fn replay(cx: &mut Context, data: &mut FileData) {
    let (requests, changes) = cx.recovery.begin_settling();
    let tag = |Unanswered { sequence, request, origin }| {
        let tag = cx.requester().tag(&request, Purpose::Session(SessionPurpose::Replay(origin)));
        (sequence, request, tag)
    };
    let requests = requests.into_iter().map(tag).collect();
    cx.metadata.replay(&mut cx.sink, requests);
    for ChunkChange { sequence, op, is_contended, is_overwrite, payload } in changes {
        let Some(group) = op.chunk().map(|chunk| cx.session.group(chunk.inode, chunk.index)) else { continue };
        let mut request = StorageRequest::new(group, op, payload, is_contended, StoragePurpose::Replay);
        request.is_overwrite = is_overwrite;
        data.storage.replay(sequence, request);
    }
    chunks::send_due(&mut cx.requester(), data);
}

pub(in crate::ops) fn on_replayed(
    sink: &mut Sink,
    recovery: &mut Recovery,
    request: &Request,
    sequence: Option<Sequence>,
    origin: Option<Origin>,
    answer: &Answer,
) {
    if let (
        Request::Mutate(Mutation::AsyncOps { changes, .. }),
        Ok(Response::Outcome(Outcome::AsyncOps { refused, .. })),
    ) = (request, &answer.result)
    {
        for (change, error) in refused.iter().filter_map(|(i, error)| Some((changes.get(*i as usize)?, *error))) {
            sink.notify(Notice::ChangeLost { change: (&change.mutation).into(), error: error.into() });
        }
    }
    if let Some((origin, sequence)) = origin.clone().zip(sequence) {
        sink.journal.put_answer(origin, sequence, answer);
    }
    recovery.on_answer(request, sequence, origin, answer);
}

/// Acknowledges recalls while old requests are unanswered. Events are left for later.
pub(crate) fn renew(cx: &mut Context, staging: &Staging) {
    // Staged content keeps the session from attaching until storage answers.
    let is_staging = staging.has_content() && !cx.session.is_attached();
    if cx.recovery.needs_renewal(is_staging) && !cx.session.renewal.awaits_records() {
        let request = lease_messages::read_renewal_request(cx.leases.last_recall());
        let number = cx.requester().session_request(request, SessionPurpose::RecoveryRenew);
        cx.recovery.set_renewal(Some(number));
    }
}

pub(in crate::ops) fn on_renewed(cx: &mut Context, staging: &Staging, answer: Answer) {
    cx.recovery.set_renewal(None);
    let is_new_leader = cx.leases.follow(answer.term);
    let mut recalls = answer.result.map(lease_messages::read_recalls).unwrap_or_default();
    cx.sink.expire_recalled(&recalls);
    cx.leases.accept_recalls(&mut recalls);
    if is_new_leader || !recalls.is_empty() {
        renew(cx, staging)
    } else {
        cx.sink.timer_in(RENEW_PAUSE, Timer::RecoveryRenew)
    }
}

/// Releases a turn of the previous worker's. Its appends are committed together, as their boundaries are unknown.
fn end_turn(cx: &mut Context, data: &mut FileData, mappings: &mut Mappings, inode: InodeId) {
    if let Some(file) = data.files.get_mut(inode).filter(|_| cx.leases.only_appends(inode)) {
        let committed = file.base().size;
        file.append_ends.add(committed, file.length(), committed);
    }
    let hands_over = hand_overs::are_required(&cx.config, &cx.metadata.cluster);
    if !(hands_over && mappings::delay_recall(&mut cx.requester(), &data.files, mappings, inode)) {
        lease::give_up(cx, data, inode);
    }
}

/// Restores files, handles, leases, bytes and locks. Returns the locks that the service may have and no caller holds.
pub(super) fn restore(cx: &mut Context, data: &mut FileData, sharing: &mut Sharing) -> Vec<(InodeId, Lock)> {
    let was_active = cx.recovery.is_active();
    let mut left = cx.recovery.finish();
    let now = cx.now();
    // From this step on, the records of files and locks have what these answers said.
    cx.metadata.settle(&mut cx.sink, left.answered);
    sharing.guards.distrust();
    for inode in sharing.guards.inodes() {
        data.files.touch(inode);
    }
    for (Key(_, inode, _), value) in left.journaled.of(Kind::File) {
        let Ok(FileRecord { base, mut state }) = value.read() else { continue };
        let mut mtime = left.journaled.get(Key(Kind::Written, *inode, 0)).and_then(|value| value.read().ok());
        if left.closed.get(&base.inode).is_some_and(|committed| mtime == Some(*committed)) {
            // The close has ended the delegation. A second commit could undo another host's change.
            mtime = None;
            state.clear_set_ids = false;
            state.uncommitted_end = 0;
        }
        snapshot::restore(cache::file(&cx.leases, cx.sink.now(), &mut data.files, &base, LogIndex(0)), &state, mtime);
        if let Some(seq) = state.lease_seq {
            let rights = snapshot::lease_rights(&left.journaled, base.inode);
            cx.leases.grant(Grant { scope: Scope::Inode(base.inode), rights, seq: seq.0 }, now);
        }
    }
    for (attributes, at) in left.named.into_values() {
        let file = cache::file(&cx.leases, cx.sink.now(), &mut data.files, &attributes, at);
        file.open.note(Record::Maybe, true);
        if attributes.size_bound > 0 {
            file.hold_reservation();
        }
    }
    for handle in left.handles {
        let Some(file) = data.files.add_handle(handle, now) else { continue };
        let is_recorded = !cx.leases.covers(handle.inode, Rights::TRACK_OPENS);
        file.open.note(if is_recorded { Record::Yes } else { Record::No }, is_recorded && handle.mode.write);
        if handle.mode.write {
            file.losses.inherit(handle.handle);
            // The journal does not say what the previous worker has sent.
            file.open.on_sent(u64::MAX);
        }
    }
    // The cache that made the leases useful is gone. Their releases commit what the previous worker left under them.
    for inode in left.leases.unwrap_or_default() {
        cx.leases.grant(Grant { scope: Scope::Inode(inode), rights: Rights::WRITE, seq: 0 }, now);
        sharing.locks.on_lease_inherited(inode);
        if !mappings::delay_recall(&mut cx.requester(), &data.files, &mut sharing.mappings, inode) {
            lease::give_up(cx, data, inode);
        }
    }
    for file in data.files.iter_mut().filter(|_| was_active) {
        file.on_restored(cx.leases.cover(file.inode()));
    }
    // The bytes have waited long enough.
    let since = Instant(now.0.saturating_sub(cx.config.writeback_delay.as_nanos() as u64));
    for (Key(_, inode, at), value) in left.journaled.of(Kind::Bytes) {
        let Some(file) = data.files.get_mut(InodeId(*inode)).filter(|file| !file.is_gone()) else { continue };
        snapshot::restore_bytes(file, *at, &value.data, since);
    }
    for (sequence, chunk, end) in left.stored {
        cx.sink.journal.forget(Kind::Change, sequence.0);
        if let Some(file) = data.files.get_mut(chunk.inode) {
            file.restore_stored(chunk.generation, end);
        }
    }
    for write in left.contended.values().rev() {
        data.files.snapshots.on_stored(&mut cx.sink.journal, write.chunk.inode, write.sequence);
        let Some(file) = data.files.touch(write.chunk.inode) else { continue };
        snapshot::restore_stored(file, &left.journaled, write);
    }
    for file in data.files.touch_all() {
        data.buffer.recount(file);
    }
    for (key, _) in left.journaled.of(Kind::Turn) {
        // The end of the step records it again if the turn is still held.
        cx.sink.journal.remove(*key);
        left.turns.push(InodeId(key.1));
    }
    for inode in left.turns {
        end_turn(cx, data, &mut sharing.mappings, inode);
    }
    for (Key(kind, inode, number), value) in
        left.journaled.of(Kind::RangeLocks).chain(left.journaled.of(Kind::WholeLocks))
    {
        let space = if *kind == Kind::RangeLocks { LockSpace::Range } else { LockSpace::Whole };
        let owner = Owner { inode: InodeId(*inode), space, number: *number };
        let held: Vec<HeldLock> = value.read().unwrap_or_default();
        if held.is_empty() {
            // The owner has unlocked, and the service may not have heard of it.
            left.locks.push((owner.inode, unlock_all(owner)));
        }
        sharing.locks.restore(owner, held);
    }
    left.locks
}

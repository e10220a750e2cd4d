//! Continues a mount under a new session after the old one was ended for silence. See [`holdfast_wire::resume`].
//!
//! ```text
//! session ended ──▶ Asking ──admitted──▶ Reopening ──writers have recalled others' read leases──▶ calls go on
//!                      └──refused──▶ the session is over
//! ```
//! Invariants:
//! * The core starts afresh. Of the old session only the open files, the locks, the unreported errors and the calls in
//!   flight remain: no page, attribute or name.
//! * Every acknowledged change that the cluster may lack is reported as dropped, before any later sync can succeed.
//! * No call begins before the last stage, and a new worker repeats all stages from the recovery journal.

mod calls;
mod dropped;
mod uses;

use crate::above::Expired;
use crate::call::{Call, CallId, Durability, Reply};
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::effect::Notice;
use crate::error::ClientError;
use crate::file::{File, Handle, Waiter};
use crate::losses::MountLosses;
use crate::lost::LostFile;
use crate::memory::{Key, Kind, Memory};
use crate::notes::OverNote;
use crate::read::Stream;
use crate::resume::Reopened;
use crate::session::State;
use calls::Calls;
use dropped::Dropped;
use holdfast_types::{InjectedBug, InodeId, LogIndex, MapVersion, Sequence, ShardId, Timestamp};
use holdfast_wire::codec::CodecError;
use holdfast_wire::early::EarlyChange;
use holdfast_wire::level::Level;
use holdfast_wire::lock::Lock;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, Mutation, VolumeRecord};
use holdfast_wire::open::Access;
use holdfast_wire::resume::{Claim, FENCED, NEVER_ATTACHED, Resume, Resumed, SILENT, SUPERSEDED};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use uses::Uses;

/// The record of [`Held`]. The previous release does not read it, and sees a session that is over.
const HELD: Key = Key(Kind::Session, 4, 0);

/// A file that stays in use, with what it has yet to publish besides its size.
#[derive(Serialize, Deserialize)]
struct KeptFile {
    base: Attributes,
    mtime: Option<Timestamp>,
    clear_set_ids: bool,
    sparse: bool,
}

/// What the mount held when its session ended.
#[derive(Serialize, Deserialize)]
struct Held {
    claim: Claim,
    /// Why the session ended.
    reason: String,
    /// Of the new session, so that a new worker finds the same one.
    nonce: u128,
    files: Vec<KeptFile>,
    /// The files and directories whose acknowledged changes were dropped.
    dropped: BTreeSet<InodeId>,
    lost_bytes: u64,
    lost_changes: usize,
}

enum Stage {
    Asking,
    /// With the claimed inodes that do not exist.
    Admitted(Vec<InodeId>),
    Reopening(Vec<InodeId>),
}

/// A resume in progress.
struct Attempt {
    stage: Stage,
    held: Held,
    handles: Vec<Reopened>,
    lost: Vec<LostFile>,
}

/// The state that outlives a session.
#[derive(Default)]
pub(crate) struct Reconnect {
    pub calls: Calls,
    pub dropped: Dropped,
    pub uses: Uses,
    /// The session has ended in this step, for this reason.
    ended: Option<String>,
    attempt: Option<Box<Attempt>>,
}

impl Reconnect {
    /// Whether a resume is in progress.
    pub fn is_pending(&self) -> bool {
        self.attempt.is_some()
    }

    /// Whether a resume is in progress and has nothing that a sync would wait for.
    pub fn has_nothing_dirty(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.held.claim.buffered.is_empty())
    }

    /// The writes that the ended session has lost, until the resume is decided.
    pub fn lost(&self) -> Option<Vec<LostFile>> {
        self.attempt.as_ref().map(|attempt| attempt.lost.clone())
    }
}

// ---- the end of a session ----

/// Takes over the end of a session if the mount might resume. [`after_input`] does the rest.
pub(crate) fn intercepts(core: &mut ClientCore, reason: &str) -> bool {
    let map = &core.cluster.map;
    let is_possible = map.version == MapVersion(0) || map.level() >= Level::V2;
    let is_mounted = matches!(core.session.state, State::Live) || core.is_taking_up();
    let is_final = reason == FENCED || reason.starts_with(SUPERSEDED) || core.past_was_leaving();
    let intercepts = core.reconnect.is_pending() || (is_possible && is_mounted && !is_final);
    if intercepts {
        core.reconnect.ended = Some(reason.into());
        core.session.state = State::Over { reason: reason.into() };
    }
    intercepts
}

/// Replaces the core if its session has ended in this step.
pub(crate) fn after_input(core: &mut ClientCore) {
    let Some(reason) = core.reconnect.ended.take() else { return };
    let Some(mut attempt) = core.reconnect.attempt.take() else {
        let attempt = suspend(core, reason);
        let obstacle = if attempt.held.claim.is_too_large() {
            Some("cannot resume: the mount held too many files and locks")
        } else {
            // That cache ignores the sizes that we report, so it would go on showing the dropped data.
            let is_stale = core.config.times_above && !attempt.held.dropped.is_empty();
            is_stale.then_some("cannot resume: changes were dropped under the kernel's write-back cache")
        };
        return start_over(core, attempt, obstacle);
    };
    if reason.starts_with(SILENT) {
        // The new session was admitted and fell silent too, perhaps before the answer arrived.
        attempt.held.claim.previous = core.session.id;
        core.reconnect.calls.resolve(Sequence(u64::MAX));
    } else if reason != NEVER_ATTACHED {
        return start_over(core, attempt, Some(&reason));
    }
    (attempt.stage, attempt.held.nonce) = (Stage::Asking, nonce(core));
    start_over(core, attempt, None);
}

fn nonce(core: &mut ClientCore) -> u128 {
    u128::from(core.prng.next_u64()) << 64 | u128::from(core.prng.next_u64())
}

/// Collects what the ended session held, and marks what it has dropped.
fn suspend(core: &mut ClientCore, reason: String) -> Box<Attempt> {
    // A new worker does not know yet which of its files were written through.
    let recovering = core.is_taking_up();
    let lost_changes = core.past_changes().unwrap_or(core.early_changes().1);
    if recovering {
        core.restore();
    }
    mark_doubts(core);
    let mut dropped = uncommitted(core);
    let unreported = core.files.values().filter(|file| file.losses.pending().is_some());
    let mut failed: BTreeSet<InodeId> = unreported.map(|file| file.inode).collect();
    // A write-through has not been acknowledged, and its call begins again.
    let is_dropped = |file: &&File| file.unsafe_bytes() > 0 && (recovering || !core.shares_file(file.inode));
    let dirty: Vec<InodeId> = core.files.values().filter(is_dropped).map(|file| file.inode).collect();
    dropped.extend(&dirty);
    failed.extend(&dirty);
    failed.iter().for_each(|inode| core.reconnect.dropped.add_file(*inode));
    let handles = core.handles.iter().map(|(id, open)| Reopened { handle: *id, inode: open.inode, mode: open.mode });
    let handles: Vec<Reopened> = handles.collect();
    for open in handles.iter().filter(|open| open.mode.write && failed.contains(&open.inode)) {
        core.reconnect.dropped.add_handle(open.handle, false);
    }
    core.losses.add_dropped(dropped.union(&failed).copied(), core.buffer.has_failed_sync());

    let unpublished = |file: &File| file.unsafe_bytes() > 0 || file.needs_publish(false);
    let buffered = core.files.values().filter(|file| unpublished(file)).map(|file| file.inode);
    let buffered: BTreeSet<InodeId> = buffered.chain(dropped.iter().copied()).collect();
    let open = core.files.values().filter(|file| file.is_open()).map(|file| (file.inode, file.access())).collect();
    let kept = |file: &File| KeptFile {
        base: Attributes { size_bound: 0, ..file.base.clone() },
        mtime: file.mtime,
        clear_set_ids: file.clear_set_ids,
        sparse: file.sparse,
    };
    let files = core.files.values().filter(|file| file.is_open() || unpublished(file)).map(kept).collect();
    let locks = claimed_locks(core);
    let claim = Claim { previous: core.session.id, open, locks, buffered: buffered.into_iter().collect() };
    let lost_bytes = core.files.values().map(File::unsafe_bytes).sum();
    let lost = core.lost_files(core.config.times_above);
    let held = Held { claim, reason, nonce: nonce(core), files, dropped, lost_bytes, lost_changes };
    Box::new(Attempt { stage: Stage::Asking, held, handles, lost })
}

/// Marks the calls that may have taken effect.
fn mark_doubts(core: &mut ClientCore) {
    let calls = &mut core.reconnect.calls;
    for operation in core.control.operations() {
        match (&operation.purpose, operation.purpose.caller(), operation.sequence) {
            (Purpose::OpenCreated(id, _), ..) => calls.doubt(*id, Sequence(0)),
            (_, Some(id), Some(sequence)) => calls.doubt(id, sequence),
            _ => {}
        }
    }
    core.closing_removed.values().for_each(|(id, _)| calls.doubt(*id, Sequence(0)));
    // An append that has its place may be in the file already.
    let writes = core.files.values().flat_map(|file| &file.syncs);
    let placed = writes.filter_map(|sync| match sync.waiter {
        Waiter::Call(id, Reply::Written { .. }) => Some(id),
        _ => None,
    });
    let placed: BTreeSet<CallId> = placed.collect();
    for (id, call) in calls.all() {
        let Call::Write { handle, .. } = call else { continue };
        if placed.contains(&id) && core.handles.get(&handle).is_some_and(|open| open.mode.append) {
            calls.doubt(id, Sequence(0));
        }
    }
}

/// The inodes that asynchronous directory operations have changed without a confirmed commit.
fn uncommitted(core: &mut ClientCore) -> BTreeSet<InodeId> {
    let sent = core.control.operations().flat_map(|operation| match &operation.request {
        Request::Mutate(Mutation::Early { changes, .. }) => changes.as_slice(),
        _ => &[],
    });
    let (queued, known) = core.early.uncommitted();
    let mut inodes: BTreeSet<InodeId> = known.collect();
    let changes: Vec<EarlyChange> = sent.chain(queued).cloned().collect();
    for change in changes {
        inodes.extend(core.changed(&change.mutation).all().chain([change.inode]));
    }
    inodes.remove(&InodeId(0));
    inodes
}

/// The locks that their owners still count on: an unlock in flight may have been applied.
fn claimed_locks(core: &mut ClientCore) -> Vec<(InodeId, Lock)> {
    let sent = core.control.operations().filter_map(|operation| match &operation.purpose {
        Purpose::Lock(asked) => Some((asked.inode, asked.lock)),
        _ => None,
    });
    let waiting = core.session.waiting.iter().filter_map(|(_, call)| match call {
        Call::SetLock { inode, lock, .. } => Some((*inode, *lock)),
        _ => None,
    });
    std::mem::take(&mut core.locks).into_claim(core.session.id, sent.chain(waiting))
}

/// Replaces the core with one that asks to resume, or whose session is over if there is an `obstacle`.
fn start_over(core: &mut ClientCore, attempt: Box<Attempt>, obstacle: Option<&str>) {
    let mut old = core.replace_with_fresh(attempt.held.nonce);
    core.reconnect = Reconnect { uses: Uses::default(), ..std::mem::take(&mut old.reconnect) };
    core.losses = std::mem::take(&mut old.losses);
    (core.leases.served, core.leases.read) = old.served_under_leases();
    if core.config.bugs.has(InjectedBug::PagesOutliveSession) {
        std::mem::swap(&mut core.pages, &mut old.pages);
    }
    let (previous, held) = (attempt.held.claim.previous, &attempt.held);
    let reason = obstacle.map_or_else(|| held.reason.clone(), |obstacle| format!("{}; {obstacle}", held.reason));
    core.note_over(&OverNote { session: previous, reason: reason.clone(), unmounted: false }, &attempt.lost);
    core.notes.origins = std::mem::take(&mut old.notes.origins);
    if obstacle.is_some() {
        (core.session.id, core.session.state) = (previous, State::Over { reason: reason.clone() });
        core.expire(Expired::All);
        let Attempt { held: Held { lost_bytes, lost_changes, .. }, lost, .. } = *attempt;
        core.notify(Notice::SessionOver { reason, unmounted: false, lost_bytes, lost, lost_changes });
    } else {
        core.notes.put(HELD, held, Vec::new());
        core.losses.record(&mut core.notes);
        core.reconnect.dropped.record(&mut core.notes);
        core.reconnect.calls.session_ended(&mut core.notes);
        core.reconnect.attempt = Some(attempt);
        core.open_session();
        // An unlock counts even if its caller has given up.
        let unlocks = old.session.waiting.into_iter().filter(
            |(id, call)| matches!(call, Call::SetLock { lock, .. } if lock.kind.is_none() && !core.calls.contains(id)),
        );
        core.session.waiting.extend(unlocks);
    }
    for (id, call) in core.reconnect.calls.all() {
        core.start(id, call);
    }
}

// ---- the new session ----

/// The request that attaches the session.
pub(crate) fn attach_request(core: &ClientCore, volume: VolumeRecord) -> Request {
    let (client, read_only) = (core.config.client.clone(), core.config.read_only);
    match &core.reconnect.attempt {
        Some(attempt) => {
            Request::Resume(Box::new(Resume { volume, client, read_only, claim: attempt.held.claim.clone() }))
        }
        None => Request::Attach { volume, client, read_only },
    }
}

/// Takes the verdict from the answer to [`attach_request`], and returns the rest.
pub(crate) fn admitted(
    reconnect: &mut Reconnect,
    result: Result<Response, MetadataError>,
) -> Result<Response, MetadataError> {
    match (result?, &mut reconnect.attempt) {
        (Response::Resumed(resumed), Some(attempt)) => {
            let Resumed { root, caching, now, event, unapplied_from, gone } = *resumed;
            attempt.stage = Stage::Admitted(gone);
            reconnect.calls.resolve(unapplied_from);
            Ok(Response::Attached { root, caching, now, event })
        }
        (other, _) => Ok(other),
    }
}

/// Goes through the stages after the admission.
pub(crate) fn advance(core: &mut ClientCore) {
    let Some(attempt) = &mut core.reconnect.attempt else { return };
    if let Stage::Admitted(gone) = &mut attempt.stage {
        attempt.stage = Stage::Reopening(std::mem::take(gone));
        let written = attempt.held.claim.open.iter().filter(|(_, access)| *access == Access::Write);
        let written: Vec<InodeId> = written.map(|(inode, _)| *inode).collect();
        // Readers may have leased these files' data meanwhile. Only an open recalls that.
        for inode in if core.shares() { written } else { Vec::new() } {
            core.opening_begins(inode);
            core.mutate(Mutation::Open { inode, access: Access::Write }, Purpose::OpenAgain(inode));
        }
    }
    let is_ready = |attempt: &mut Box<Attempt>| matches!(attempt.stage, Stage::Reopening(_)) && core.opening.is_empty();
    if let Some(attempt) = core.reconnect.attempt.take_if(is_ready) {
        finish(core, *attempt);
    }
}

/// Puts the open files and the locks back, and lets the calls go on.
fn finish(core: &mut ClientCore, attempt: Attempt) {
    let Attempt { stage: Stage::Reopening(gone), held, handles, mut lost } = attempt else { return };
    let (shares, is_gone) = (core.shares(), |inode: &InodeId| gone.binary_search(inode).is_ok());
    for KeptFile { base, mtime, clear_set_ids, sparse } in held.files {
        let file = core.ensure_file(&base, LogIndex(0));
        (file.opener, file.refresh, file.unverified) = (true, true, true);
        (file.mtime, file.clear_set_ids, file.sparse) = (mtime, clear_set_ids, sparse);
    }
    for Reopened { handle, inode, mode } in handles {
        let Some(file) = core.files.get_mut(&inode) else { continue };
        (file.handles, file.writers) = (file.handles + 1, file.writers + u32::from(mode.write));
        (file.recorded, file.recorded_writes) = (shares, file.writers > 0);
        core.handles.insert(handle, Handle { inode, mode, stream: Stream::default() });
        if is_gone(&inode) {
            core.reconnect.dropped.add_handle(handle, true);
        }
    }
    gone.iter().for_each(|inode| core.vanished(*inode));
    for (inode, lock) in held.claim.locks.iter().filter(|(inode, _)| !is_gone(inode)) {
        core.locks.regain(core.session.id, *inode, lock);
    }
    core.reconnect.dropped.record(&mut core.notes);
    core.notes.remove(HELD);
    core.notes.remove(Key(Kind::Over, 0, 0));
    for file in lost.extract_if(.., |file| !held.dropped.contains(&file.inode)) {
        core.notes.remove(Key(Kind::Lost, file.inode.0, 0));
    }
    core.expire(Expired::All);
    let (session, previous) = (core.session.id, held.claim.previous);
    if !lost.is_empty() || held.lost_changes > 0 {
        core.notify(Notice::Dropped {
            session: previous,
            reason: held.reason.clone(),
            lost,
            changes: held.lost_changes,
        });
    }
    core.notify(Notice::Resumed { session, previous, reason: held.reason });
    core.start_waiting();
}

/// Restores a new worker's state. Returns whether the previous worker was resuming, which this one then repeats.
pub(crate) fn recover(core: &mut ClientCore, memory: &Memory, handles: &[Reopened]) -> Result<bool, CodecError> {
    let (calls, dropped) = (Calls::recover(memory)?, Dropped::recover(memory)?);
    core.reconnect = Reconnect { calls, dropped, uses: Uses::unknown(), ended: None, attempt: None };
    let lost = memory.unquarantined();
    let Some(held) = memory.get(HELD) else {
        if let Some(session) = memory.session().filter(|_| !lost.is_empty() && !memory.is_over()) {
            let reason = "the mount has since resumed under this session".into();
            core.notify(Notice::Dropped { session, reason, lost, changes: 0 });
        }
        return Ok(false);
    };
    let held: Held = held.read()?;
    // Only `Stage::Reopening` sends mutations, and it is repeated.
    memory.of(Kind::Mutation).for_each(|(key, _)| core.notes.remove(*key));
    // Nothing is done under a lease before the last stage.
    core.reconnect.uses = Uses::default();
    (core.config.nonce, core.losses) = (held.nonce, MountLosses::restore(memory)?);
    core.reconnect.attempt = Some(Box::new(Attempt { stage: Stage::Asking, held, handles: handles.to_vec(), lost }));
    Ok(true)
}

// ---- calls ----

/// Fails a call whose outcome is unknown, or that has to report dropped changes. Returns whether it did.
pub(crate) fn fails(core: &mut ClientCore, id: CallId, call: &Call) -> bool {
    let (Reconnect { calls, dropped, .. }, notes) = (&mut core.reconnect, &mut core.notes);
    let mode = |handle| core.handles.get(handle).map(|open: &Handle| open.mode).unwrap_or_default();
    if calls.is_in_doubt(id, matches!(call, Call::Write { handle, .. } if mode(handle).append)) {
        core.complete(id, Err(ClientError::OutcomeUnknown));
        return true;
    }
    let fails = match call {
        Call::Read { handle, .. } | Call::Seek { handle, .. } | Call::Flush { handle } => dropped.concerns(*handle),
        Call::Write { handle, .. } if mode(handle).durable != Durability::Buffered => {
            dropped.take_handle(*handle, notes)
        }
        Call::Write { handle, .. } | Call::Zero { handle, .. } => dropped.is_gone(*handle),
        Call::Fsync { inode, handle, .. } => {
            dropped.take_file(*inode, notes);
            let fails = handle.is_some_and(|handle| dropped.take_handle(handle, notes));
            if fails {
                core.losses.take_untold(*inode, notes);
            }
            fails
        }
        Call::Release { handle } => {
            dropped.release(*handle, notes);
            false
        }
        _ => false,
    };
    if fails {
        fail(core, id);
    }
    fails
}

/// Reports dropped changes to a call.
pub(crate) fn fail(core: &mut ClientCore, id: CallId) {
    core.note_failed(id, &ClientError::Dropped);
    core.complete(id, Err(ClientError::Dropped));
}

/// Reports the uses of the volume lease, which is about to end. Returns whether that is done.
pub(crate) fn report_uses(core: &mut ClientCore, event: u64) -> bool {
    // A new worker that has no map yet must still correct a report of its predecessor.
    let (map, uses) = (&core.cluster.map, &core.reconnect.uses);
    let is_wanted = map.level() >= Level::V2 || (map.version == MapVersion(0) && uses.is_unsettled());
    if core.shares() || !is_wanted || uses.is_reported(event) {
        return true;
    }
    if let Some(report) = core.reconnect.uses.begin_report(event) {
        core.control_start(ShardId::VOLUMES, Request::ReportUses(report), Purpose::ReportUses, None);
    }
    false
}

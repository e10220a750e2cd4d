//! Going on in the place of a core whose process has ended, from what it had remembered.
//!
//! ```text
//! Begin ──▶ Settling ──all that had a number is answered──▶ Attaching ──attached, and all calls are here again──▶ Done
//! ```
//! * Whatever was sent with a number may still arrive. So it is sent again as it was, with its number, and nothing else begins before it is
//!   answered: then nothing of the earlier life can take effect behind our back.
//! * None of that waits for another session for longer than an attempt lasts: the service aborts what would, and the call is made again later. So
//!   sessions that wait for files of each other, and whose processes end at the same moment, all go on, and return what is wanted.
//! * The session is the same one; what it was told or has said of caching is settled likewise. Of shared leases nothing is left: whoever
//!   waits until this session has given one up, which its own repeated requests may, hears so from the first moment on.
//! * Files, bytes, locks and handles are then as they were, but for what only the service knows: each file is asked about before it is used.
//! * A call that is made again, of a request that the earlier life had begun, gets the answer that the first one got; a write that had its
//!   place is not made a second time.

mod again;

use crate::Config;
use crate::above::Expired;
use crate::call::{Call, CallId, HandleId, OpenMode, Reply};
use crate::control::Purpose;
use crate::core::{ClientCore, Timer};
use crate::effect::{Effect, Notice};
use crate::file::{File, Handle, Sending};
use crate::lock::Asked;
use crate::losses::MountLosses;
use crate::lost::LostFile;
use crate::memory::{Key, Kind, Memory, Value};
use crate::notes::{CameOf, FileNote, Lost, Numbers, Origin, OverNote, SessionNote, final_result};
use crate::read::Stream;
use crate::session::State;
use bytes::Bytes;
use holdfast_types::limits::{CHUNK_BYTES, LEASE_RENEWAL};
use holdfast_types::{
    ChunkKey, Generation, InodeId, Instant, LogIndex, MapVersion, Sequence, ShardId, Term, Timestamp,
};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::codec::CodecError;
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Level;
use holdfast_wire::lock::{HeldLock, Lock, LockSpace};
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome, Query};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an answer to `Attach` may be held.
const ATTACH_HOLD: Duration = Duration::from_secs(10);
/// Pause between renewals that are answered at once and say nothing.
const UNLEASE_PAUSE: Duration = Duration::from_millis(20);

/// A handle that somebody above still has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reopened {
    /// Its name.
    pub handle: HandleId,
    /// What it is of.
    pub inode: InodeId,
    /// How it was opened.
    pub mode: OpenMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Begin,
    Settling,
    Attaching,
    Done,
}

/// A write that storage has made, while others may write, and that is not published.
struct Made {
    chunk: ChunkKey,
    offset: u32,
    sequence: Sequence,
    payload: Bytes,
}

/// An earlier life.
pub(crate) struct Past {
    stage: Stage,
    memory: Memory,
    handles: Vec<Reopened>,
    /// Requests of it without an answer.
    open: usize,
    /// Mutations of it that are answered, and on record until all is settled.
    answered: Vec<Sequence>,
    /// The renewal under way, while there are some without.
    unlease: Option<u64>,
    /// All calls that were under way are here again.
    called: bool,
    /// Its write leases, once the service has listed them.
    leases: Option<Vec<InodeId>>,
    made: Vec<Made>,
    /// Other changes of it that storage has answered, and where a write has ended: as far as that zeros must be made there, and are not
    /// there already. On record until files know of it: this life may end before.
    stored: Vec<(Sequence, ChunkKey, u64)>,
    /// Files that answers to it have named: the service may have something on record for us.
    named: BTreeMap<InodeId, (Attributes, LogIndex)>,
    /// Locks that it may have been granted at the end.
    locks: Vec<(InodeId, Lock)>,
    answers: BTreeMap<Origin, (LogIndex, Result<Outcome, NamespaceError>)>,
    wrote: BTreeMap<u64, (u64, u32)>,
    /// Ranges that were made zeros, and how long the file is to be then.
    zeroed: BTreeMap<u64, Option<u64>>,
    /// Calls that were told of lost bytes.
    failed: BTreeMap<Origin, Lost>,
}

impl ClientCore {
    /// A client that goes on where another one ended, from what that one had remembered and from the handles that are still held. Calls that
    /// were under way are to be made again, as [`crate::Input::Request`] with the numbers that they had, followed by
    /// [`crate::Input::AllCalled`]; until then nothing is answered.
    ///
    /// # Errors
    /// When the records are none that this release can read.
    ///
    /// # Panics
    /// As [`ClientCore::new`].
    pub fn successor(
        config: Config,
        memory: Memory,
        handles: Vec<Reopened>,
        now: Instant,
        seed: u64,
    ) -> Result<Self, CodecError> {
        let mut core = Self::new(Config { remember: true, ..config }, now, seed);
        if let Some(numbers) = memory.get(Key(Kind::Numbers, 0, 0)) {
            let numbers: Numbers = numbers.read()?;
            core.control.begin_at(Sequence(numbers.mutations));
            core.data.begin_at(Sequence(numbers.changes));
            core.handles_from(numbers.handles);
            core.early.next = numbers.early;
            core.notes.numbers = numbers;
        }
        if crate::reconnect::recover(&mut core, &memory, &handles)? {
            return Ok(core);
        }
        if let Some(over) = memory.get(Key(Kind::Over, 0, 0)) {
            let OverNote { session, reason, unmounted } = over.read()?;
            core.session.id = session;
            // Nobody has kept it elsewhere yet.
            let lost = memory.lost();
            let lost_bytes = lost.iter().map(LostFile::bytes).sum();
            core.notify(Notice::SessionOver { reason: reason.clone(), unmounted, lost_bytes, lost, lost_changes: 0 });
            core.session.state = State::Over { reason };
            return Ok(core);
        }
        let Some(session) = memory.get(Key(Kind::Session, 0, 0)) else { return Ok(core) };
        let SessionNote { id, map_min, volume } = session.read()?;
        (core.session.id, core.session.map_min, core.session.volume) = (id, map_min, Some(volume));
        core.session.state = State::Attaching;
        core.losses = MountLosses::restore(&memory)?;
        let mut past = Past {
            stage: Stage::Begin,
            handles,
            open: 0,
            answered: Vec::new(),
            unlease: None,
            called: false,
            leases: None,
            made: Vec::new(),
            stored: Vec::new(),
            named: BTreeMap::new(),
            locks: Vec::new(),
            answers: BTreeMap::new(),
            wrote: BTreeMap::new(),
            zeroed: BTreeMap::new(),
            failed: BTreeMap::new(),
            memory: Memory::default(),
        };
        for (Key(_, request, _), value) in memory.of(Kind::Request).filter(|(key, _)| key.2 > 0) {
            match value.read()? {
                CameOf::Answered { call, at, result } => drop(past.answers.insert((*request, call), (at, result))),
                CameOf::Wrote { offset, length } => drop(past.wrote.insert(*request, (offset, length))),
                CameOf::Zeroed { size } => drop(past.zeroed.insert(*request, size)),
                CameOf::Failed { call, why } => drop(past.failed.insert((*request, call), why)),
            }
        }
        for (Key(_, number, _), value) in memory.of(Kind::Early) {
            core.restore_early(*number, value.read()?);
        }
        past.memory = memory;
        past.check()?;
        core.past = Some(Box::new(past));
        Ok(core)
    }

    /// Whether an earlier life is not settled yet: nothing new begins.
    pub(crate) fn is_taking_up(&self) -> bool {
        self.past.as_ref().is_some_and(|past| past.stage != Stage::Done) || self.reconnect.is_pending()
    }

    /// Whether an earlier life had asked to end the session.
    pub(crate) fn past_was_leaving(&self) -> bool {
        self.past.as_ref().is_some_and(|past| past.memory.get(Key(Kind::Leaving, 0, 0)).is_some())
    }

    /// Whether an earlier life is not settled yet, and has left nothing that a sync would wait for.
    pub(crate) fn takes_up_nothing_dirty(&self) -> bool {
        let Some(Past { memory, .. }) = self.past.as_deref().filter(|_| self.is_taking_up()) else {
            return self.reconnect.has_nothing_dirty();
        };
        let is_published = |(key, value): (&Key, &Value)| {
            let written = memory.get(Key(Kind::Written, key.1, 0)).is_some();
            value.read::<FileNote>().is_ok_and(|note| !note.state.needs_publish(written))
        };
        memory.of(Kind::Bytes).chain(memory.of(Kind::Change)).next().is_none()
            && memory.changes_lost() == 0
            && memory.of(Kind::File).all(is_published)
    }

    /// How many changes an earlier life had answered that may not be made; none if it is settled.
    pub(crate) fn past_changes(&self) -> Option<usize> {
        let past = self.past.as_ref().filter(|past| past.stage != Stage::Done);
        past.map(|past| past.memory.changes_lost())
    }

    /// Whether early changes may be sent: those of an earlier life come after what that had sent, and before anything else.
    pub(crate) fn may_settle_early(&self) -> bool {
        self.past.as_ref().is_none_or(|past| match past.stage {
            Stage::Begin | Stage::Attaching => false,
            Stage::Settling => past.open == 0,
            Stage::Done => true,
        })
    }

    /// All calls that were under way are here again.
    pub(crate) fn all_called(&mut self) {
        self.reconnect.calls.all_replayed(&mut self.notes);
        if let Some(past) = &mut self.past {
            past.called = true;
        }
    }

    /// Goes from stage to stage.
    pub(crate) fn take_up(&mut self) {
        let live = matches!(self.session.state, State::Live | State::Leaving);
        let Some(past) = self.past.as_mut().filter(|past| past.stage != Stage::Done) else { return };
        if past.stage == Stage::Begin {
            past.stage = Stage::Settling;
            // The earlier life may have told something above that rested on its leases.
            self.expire(Expired::All);
            self.subscribe_map();
            self.settle_past();
            self.record_past();
            self.unlease();
        }
        let Some(past) = self.past.as_mut() else { return };
        if past.stage == Stage::Settling && past.open == 0 && self.early.is_empty() {
            past.stage = Stage::Attaching;
            if let Some(number) = past.unlease.take() {
                self.control_drop(number);
            }
            let (volume, client) = (self.session.volume().clone(), self.config.client.clone());
            let request = Request::Attach { volume, client, read_only: self.config.read_only };
            self.control_start(ShardId::VOLUMES, request, Purpose::Attach, Some(ATTACH_HOLD));
            self.list_past_leases();
        } else if past.stage == Stage::Attaching && past.called && past.leases.is_some() && live {
            self.restore();
            self.give_back_strays();
            self.start_waiting();
        }
    }

    /// Asks which write leases the session holds. A server that does not know the question has granted none.
    fn list_past_leases(&mut self) {
        if self.cluster.map.version > MapVersion(0) && self.cluster.map.level() < Level::V2 {
            return self.past_leases_listed(Ok(Response::Done));
        }
        self.ask(Query::ListLeases, Purpose::PastLeases);
    }

    pub(crate) fn past_leases_listed(&mut self, result: Result<Response, MetadataError>) {
        if let Some(past) = &mut self.past {
            let leases = if let Ok(Response::Outcome(Outcome::Leases(leases))) = result { leases } else { Vec::new() };
            past.leases = Some(leases);
        }
    }

    /// Puts on record what the earlier life had opened under leases: before they are given up.
    fn record_past(&mut self) {
        let files = self.past.iter().flat_map(|past| past.memory.of(Kind::File));
        let unrecorded = |value: &Value| value.read::<FileNote>().is_ok_and(|note| note.state.unrecorded);
        let files: Vec<InodeId> = files.filter(|(_, value)| unrecorded(value)).map(|(key, _)| InodeId(key.1)).collect();
        for inode in files {
            self.leases.owed.insert(inode);
            self.tell_open(inode);
        }
    }

    /// Says that nothing is kept here, as long as anything of an earlier life is to be settled.
    pub(crate) fn unlease(&mut self) {
        let settles = |past: &Past| past.stage == Stage::Settling && past.open > 0 && past.unlease.is_none();
        if !self.past.as_deref().is_some_and(settles) || !self.leases.owed.is_empty() {
            return;
        }
        // Events are for later: none is newer than this. What is called back is told at once.
        let request = Request::Renew { seen: u64::MAX, wait: true, recalled: self.leases.recalled, unused: Vec::new() };
        let number = self.control_start(ShardId::VOLUMES, request, Purpose::Unlease, Some(LEASE_RENEWAL));
        if let Some(past) = &mut self.past {
            past.unlease = Some(number);
        }
    }

    pub(crate) fn unleased(&mut self, term: Term, result: Result<Response, MetadataError>) {
        let Some(past) = &mut self.past else { return };
        past.unlease = None;
        let mut news = self.leases.heard(term);
        if let Ok(Response::Renewed { recalls, .. }) = result {
            self.expire_recalled(recalls.iter());
            let newest = recalls.iter().map(|recall| recall.number).max().unwrap_or(0);
            news |= newest > self.leases.recalled;
            self.leases.recalled = self.leases.recalled.max(newest);
        }
        if news {
            self.unlease();
        } else {
            self.timer(self.now + UNLEASE_PAUSE, Timer::Unlease);
        }
    }

    /// Sends again what may still be under way.
    fn settle_past(&mut self) {
        let Some(past) = &mut self.past else { return };
        let memory = std::mem::take(&mut past.memory);
        let mut requests = Vec::new();
        for (Key(_, sequence, _), value) in memory.of(Kind::Mutation) {
            let Ok((origin, mutation)) = value.read::<(Option<Origin>, Mutation)>() else { continue };
            requests.push((Some(Sequence(*sequence)), Request::Mutate(mutation), origin));
        }
        for (_, value) in memory.of(Kind::Stopped) {
            requests.extend(value.read().map(|request| (None, request, None)));
        }
        let mut changes = Vec::new();
        for (Key(_, sequence, _), value) in memory.of(Kind::Change).filter(|(key, _)| key.2 == 0) {
            let Ok((op, contended)) = value.read::<(ChunkOp, bool)>() else { continue };
            let sequence = Sequence(*sequence);
            if memory.get(Key(Kind::Change, sequence.0, 1)).is_some() {
                past.made(&op, sequence, &value.data);
            } else {
                changes.push((sequence, op, contended, value.data.clone()));
            }
        }
        past.open = requests.len() + changes.len();
        past.memory = memory;
        self.control_repeat(requests);
        self.data_repeat(changes);
    }

    /// The service has answered something of an earlier life.
    pub(crate) fn past_answered(
        &mut self,
        (sequence, origin): (Option<Sequence>, Option<Origin>),
        request: &Request,
        answer: &Answer,
    ) {
        let Some(past) = &mut self.past else { return };
        past.open -= 1;
        past.answered.extend(sequence);
        let (Some(sequence), Some(result)) = (sequence, final_result(answer)) else { return };
        if let (Request::Mutate(Mutation::Early { changes, .. }), Ok(Outcome::Early { refused, .. })) =
            (request, &result)
        {
            let lost =
                refused.iter().filter_map(|(place, error)| Some((&changes.get(*place as usize)?.mutation, *error)));
            self.out.extend(lost.map(|(change, error)| {
                Effect::Notify(Notice::ChangeLost { change: change.into(), error: error.into() })
            }));
        }
        if let Ok(
            Outcome::Created { attributes, .. }
            | Outcome::Attributes { attributes, .. }
            | Outcome::Removed { attributes, orphan: true },
        ) = &result
            && attributes.kind == FileKind::File
        {
            past.named.insert(attributes.inode, (attributes.clone(), answer.applied));
        }
        if let Request::Mutate(Mutation::SetLock { inode, lock }) = request
            && lock.kind.is_some()
        {
            past.locks.push((*inode, *lock));
        }
        if let Some(origin) = origin {
            past.answers.insert(origin.clone(), (answer.applied, result));
            self.note_came_of(&origin, sequence, answer);
        }
    }

    /// Storage has answered something of an earlier life.
    /// `made`: it was made, and not refused.
    pub(crate) fn past_changed(
        &mut self,
        sequence: Sequence,
        op: &ChunkOp,
        payload: &[Bytes],
        contended: bool,
        made: bool,
    ) {
        let Some(past) = &mut self.past else { return };
        past.open -= 1;
        if contended {
            if made {
                past.made(op, sequence, payload);
            }
            return;
        }
        let end = match op {
            ChunkOp::Write { chunk, offset, .. } if made => {
                let length: usize = payload.iter().map(Bytes::len).sum();
                chunk.index.0 * CHUNK_BYTES + u64::from(*offset) + length as u64
            }
            _ => 0,
        };
        past.stored.extend(op.chunk().map(|chunk| (sequence, chunk, end)));
    }

    /// The session has ended: what the earlier life had not flushed is lost with it. If that one had said so itself, nothing was left.
    pub(crate) fn end_past(&mut self) {
        let left = self.past_was_leaving();
        self.restore();
        if left {
            self.session.detaching = true;
            for (id, _) in std::mem::take(&mut self.session.waiting).iter().filter(|(_, c)| matches!(c, Call::Unmount))
            {
                self.complete(*id, self.losses.for_unmount().map_or(Ok(Reply::Done), Err));
            }
        }
    }

    /// Files, bytes, handles and locks are as they were.
    pub(crate) fn restore(&mut self) {
        let Some(mut past) = self.past.take() else { return };
        past.stage = Stage::Done;
        let memory = std::mem::take(&mut past.memory);
        let alone = !self.shares();
        // From this step on files and locks say themselves what the answers have said.
        self.control_settled(&past.answered);
        for sequence in std::mem::take(&mut past.answered) {
            self.notes.remove(Key(Kind::Mutation, sequence.0, 0));
        }
        for (Key(_, inode, _), value) in memory.of(Kind::File) {
            let Ok(note) = value.read::<FileNote>() else { continue };
            let written = memory.get(Key(Kind::Written, *inode, 0)).and_then(|value| value.read().ok());
            self.restore_file(&note, written, alone);
        }
        for (inode, (attributes, at)) in std::mem::take(&mut past.named) {
            let held = attributes.size_bound > 0;
            let file = self.ensure_file(&attributes, at);
            (file.opener, file.refresh, file.unverified) = (true, true, true);
            (file.recorded_writes, file.bound_held) = (true, file.bound_held || held);
            self.touched.insert(inode);
        }
        for Reopened { handle, inode, mode } in std::mem::take(&mut past.handles) {
            let Some(file) = self.files.get_mut(&inode) else { continue };
            file.handles += 1;
            file.writers += u32::from(mode.write);
            if mode.write {
                file.losses.inherit(handle);
            }
            file.recorded = !alone;
            file.recorded_writes |= !alone && mode.write;
            self.handles.insert(handle, Handle { inode, mode, stream: Stream::default() });
        }
        // The cache that made them useful is gone. The releases commit what the previous worker left under them.
        for inode in past.leases.take().unwrap_or_default() {
            if !alone {
                self.write_leases.grant(inode, Rights::WRITE, LogIndex(0), self.now);
            }
            self.recall_lease(inode, LogIndex(0));
        }
        self.restore_bytes(&memory);
        for (sequence, chunk, end) in std::mem::take(&mut past.stored) {
            self.notes.remove(Key(Kind::Change, sequence.0, 0));
            if let Some(file) = self.files.get_mut(&chunk.inode).filter(|file| file.counts(chunk.generation, end)) {
                file.unpublished_end = file.unpublished_end.max(end);
            }
        }
        for made in std::mem::take(&mut past.made) {
            self.notes.made_before(made.chunk.inode, made.sequence);
            // Also if nobody else is there any more: somebody may have read it, and written over it, since.
            self.restore_made(&made);
        }
        for (Key(kind, inode, owner), value) in memory.of(Kind::RangeLocks).chain(memory.of(Kind::WholeLocks)) {
            let space = if *kind == Kind::RangeLocks { LockSpace::Range } else { LockSpace::Whole };
            let held: Vec<HeldLock> = value.read().unwrap_or_default();
            if held.is_empty() {
                // Given back as far as its owner knows; the service may not have heard of it.
                let all = Lock { space, owner: *owner, pid: 0, start: 0, end: i64::MAX as u64, kind: None };
                past.locks.push((InodeId(*inode), all));
            }
            self.locks.restore((InodeId(*inode), space, *owner), held);
        }
        // What was answered for good is noted by itself; files are looked at, and say what is different.
        self.touched.extend(self.files.keys().copied());
        self.past = Some(past);
    }

    fn restore_file(&mut self, note: &FileNote, written: Option<Timestamp>, alone: bool) {
        let (inode, state) = (note.base.inode, note.state);
        let mut file = File::new(note.base.clone(), (LogIndex(0), 0), self.config.request_bytes, self.now);
        // To close once too often is no harm.
        file.opener = true;
        (file.gone, file.bound_held, file.recorded_writes) = (state.gone, state.bound_held, state.recorded_writes);
        (file.refresh, file.unverified) = (!state.gone, !state.gone);
        (file.mtime, file.clear_set_ids, file.sparse) = (written, state.clear_set_ids, state.sparse);
        if let Some(seq) = state.delegated.filter(|_| !alone) {
            self.write_leases.grant(inode, Rights::DELEGATION, seq, self.now);
        }
        // While others may write, what is not published is found by its changes.
        file.unpublished_end = if alone || state.delegated.is_some() { state.unpublished_end } else { 0 };
        if let Some(error) = state.error {
            file.losses.add(error.into(), false, []);
        }
        self.files.insert(inode, file);
    }

    fn restore_bytes(&mut self, memory: &Memory) {
        // They have waited for long enough.
        let since = Instant(self.now.0.saturating_sub(self.config.writeback_delay.as_nanos() as u64));
        for (Key(_, inode, at), value) in memory.of(Kind::Bytes) {
            let through = self.write_through(InodeId(*inode));
            let Some(file) = self.files.get_mut(&InodeId(*inode)).filter(|file| !file.gone) else { continue };
            file.dirty.keep();
            for bytes in &value.data {
                file.dirty.insert(*at, bytes.clone(), file.number_next, since);
            }
            file.written_at = self.now;
            file.losses.acknowledge(file.number_next);
            if through {
                file.wants_fresh = file.number_next;
            }
            file.number_next += 1;
        }
        let inodes: Vec<InodeId> = self.files.keys().copied().collect();
        inodes.into_iter().for_each(|inode| self.recount(inode));
    }

    /// Bytes that storage has: they wait for their publication, if nothing was written over them since.
    fn restore_made(&mut self, made: &Made) {
        let start = made.chunk.index.0 * CHUNK_BYTES + u64::from(made.offset);
        let end = start + made.payload.len() as u64;
        let Some(file) = self.files.get_mut(&made.chunk.inode) else { return };
        let (mut at, mut same) = (start, start < end);
        file.dirty.overlay(start, end, |from, bytes| {
            let place = (from - start) as usize;
            same &= from == at && made.payload[place..place + bytes.len()] == bytes;
            at = from + bytes.len() as u64;
        });
        if !same || at != end {
            return;
        }
        let taken = file.dirty.take(start, end);
        let generation: Generation = made.chunk.generation;
        let (pieces, number, since) = (taken.pieces, taken.number, taken.since);
        let sending =
            Sending { end, pieces, number, since, span: 0, generation, sequence: Some(made.sequence), last: false };
        if file.counts(generation, end) {
            file.unpublished_end = file.unpublished_end.max(end);
        }
        file.unconfirmed.push((start, sending));
        self.recount(made.chunk.inode);
    }

    /// Locks that were granted to callers who had given up, or will ask again: before they do.
    fn give_back_strays(&mut self) {
        let locks = self.past.as_mut().map(|past| std::mem::take(&mut past.locks)).unwrap_or_default();
        for (inode, lock) in locks {
            let owner = (inode, lock.space, lock.owner);
            if self.locks.is_idle(owner) {
                self.locks.restore(owner, Vec::new());
                let all = Lock { start: 0, end: i64::MAX as u64, kind: None, ..lock };
                self.set_lock(Asked { id: CallId(0), inode, lock: all, wait: false });
            }
        }
    }
}

fn readable<T: DeserializeOwned>(value: &Value) -> Result<(), CodecError> {
    value.read::<T>().map(|_| ())
}

impl Past {
    /// Whether all of it can be read: a worker of another release is to find out before it has done anything.
    fn check(&self) -> Result<(), CodecError> {
        for (key, value) in self.memory.iter() {
            match key.0 {
                Kind::Mutation => readable::<(Option<Origin>, Mutation)>(value)?,
                Kind::Stopped => readable::<Request>(value)?,
                Kind::Change if key.2 == 0 => readable::<(ChunkOp, bool)>(value)?,
                Kind::File => readable::<FileNote>(value)?,
                Kind::Written => readable::<Timestamp>(value)?,
                Kind::RangeLocks | Kind::WholeLocks => readable::<Vec<HeldLock>>(value)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn made(&mut self, op: &ChunkOp, sequence: Sequence, payload: &[Bytes]) {
        if let ChunkOp::Write { chunk, offset, .. } = op {
            let payload = Bytes::from(payload.concat());
            self.made.push(Made { chunk: *chunk, offset: *offset, sequence, payload });
        }
    }
}

//! What another core would have to know to go on in the place of this one: looked at after each step, said where it changed.
//!
//! Nothing is said, and next to nothing is paid, unless somebody remembers it (`Config::remember`).
//!
//! * A number is on record before anything is sent with it, and until its answer is taken up. The answer to a call of a request is kept
//!   until the request is answered, for it may be made again.
//! * Bytes are on record from when their write is answered, or sent, until they are durable and published.
//! * What of a file is said is compared with what was said last, so a step that changes nothing says nothing.

use crate::call::{Call, CallId};
use crate::control::{Operation, Purpose};
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::File;
use crate::lost::LostFile;
use crate::memory::{Change, Key, Kind, Value};
use crate::names;
use bytes::Bytes;
use holdfast_types::{Generation, InodeId, LogIndex, MapVersion, Sequence, SessionId, Timestamp};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::early::EarlyChange;
use holdfast_wire::lease::Rights;
use holdfast_wire::lock::{HeldLock, LockSpace};
use holdfast_wire::metadata::{Answer, MetadataError, Request, Response};
use holdfast_wire::namespace::{Attributes, NamespaceError, Outcome, VolumeRecord};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Numbers are taken in runs of so many, so that there is a record for each run and not for each number.
const RUN: u64 = 4096;

/// A call of a request: the request's number, and what kind of call.
pub(crate) type Origin = (u64, String);

/// The session, as it is remembered.
#[derive(Serialize, Deserialize)]
pub(crate) struct SessionNote {
    pub id: SessionId,
    pub map_min: MapVersion,
    pub volume: VolumeRecord,
}

/// The end of a session, as it is remembered.
#[derive(Serialize, Deserialize)]
pub(crate) struct OverNote {
    pub session: SessionId,
    pub reason: String,
    pub unmounted: bool,
}

/// Numbers that may be in use are below these.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Numbers {
    pub mutations: u64,
    pub changes: u64,
    pub handles: u64,
    pub early: u64,
}

/// What came of a call.
#[allow(clippy::large_enum_variant, reason = "one lives at a time, while it is written or read")]
#[derive(Serialize, Deserialize)]
pub(crate) enum CameOf {
    /// The service has answered its mutation.
    Answered { call: String, at: LogIndex, result: Result<Outcome, NamespaceError> },
    /// It has written here.
    Wrote { offset: u64, length: u32 },
    /// Storage was told to make its range zeros; then the file is to be so long.
    Zeroed { size: Option<u64> },
    /// It was told of lost bytes, as the only one.
    Failed { call: String, why: Lost },
}

/// A file in use, as it is remembered; the time of its last write apart, which changes with every write.
#[derive(Serialize, Deserialize)]
pub(crate) struct FileNote {
    pub base: Attributes,
    pub state: FileState,
}

/// What of it makes a new record when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileState {
    generation: Generation,
    pub size: u64,
    size_bound: u64,
    pub gone: bool,
    pub bound_held: bool,
    pub recorded_writes: bool,
    pub unpublished_end: u64,
    /// See [`File::length_is_found`].
    length_is_found: bool,
    pub clear_set_ids: bool,
    pub sparse: bool,
    /// It was opened under a lease, and the service does not know.
    pub unrecorded: bool,
    /// The service has delegated it.
    pub delegated: Option<LogIndex>,
    /// An error that some call has yet to report.
    pub error: Option<Lost>,
}

/// Why bytes were lost, as far as callers can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lost {
    NoSpace,
    Other,
    Dropped,
}

impl Lost {
    pub fn of(error: &ClientError) -> Self {
        match error {
            ClientError::NoSpace => Self::NoSpace,
            ClientError::Dropped => Self::Dropped,
            _ => Self::Other,
        }
    }
}

impl From<Lost> for ClientError {
    fn from(lost: Lost) -> Self {
        match lost {
            Lost::NoSpace => Self::NoSpace,
            Lost::Dropped => Self::Dropped,
            Lost::Other => Self::Protocol { detail: "bytes were lost before this client took over" },
        }
    }
}

impl FileState {
    /// `defers_size`, `must_record`: what the leases on the file allow and demand. `delegated` names its own lease.
    fn of(file: &File, defers_size: bool, must_record: bool, delegated: Option<LogIndex>) -> Self {
        Self {
            generation: file.base.generation,
            size: file.base.size,
            size_bound: file.base.size_bound,
            gone: file.gone,
            bound_held: file.bound_held,
            recorded_writes: file.recorded_writes,
            unpublished_end: file.unpublished_end,
            length_is_found: defers_size && file.length_is_found(),
            clear_set_ids: file.clear_set_ids,
            sparse: file.sparse,
            unrecorded: must_record && file.is_unrecorded(),
            delegated,
            error: file.losses.pending().map(Lost::of),
        }
    }

    /// Whether a sync has anything to publish, beyond what the service finds out by itself. `written`: the time of a write is unpublished.
    pub fn needs_publish(&self, written: bool) -> bool {
        let has_grown = self.unpublished_end > self.size;
        !self.gone && (self.clear_set_ids || self.sparse || (!self.length_is_found && (has_grown || written)))
    }

    /// How long the file is for others if nobody goes on from here.
    pub fn size_found(&self) -> u64 {
        if self.length_is_found { self.unpublished_end } else { self.size }
    }
}

/// What was said, as far as it is needed to see what is new.
#[derive(Default)]
pub(crate) struct Notes {
    pub on: bool,
    /// What is to be said of this step.
    pub changes: Vec<Change>,
    pub numbers: Numbers,
    /// Whose calls are under way.
    pub origins: BTreeMap<CallId, Origin>,
    /// Files to look at before the step ends.
    pub look: BTreeSet<InodeId>,
    files: BTreeMap<InodeId, (FileState, Option<Timestamp>)>,
    /// Writes that were made while other hosts may write, and are not published.
    made: BTreeMap<InodeId, BTreeSet<Sequence>>,
}

impl Notes {
    /// `on`: somebody remembers.
    pub fn new(on: bool) -> Self {
        Self { on, ..Self::default() }
    }

    pub fn put<T: Serialize + ?Sized>(&mut self, key: Key, message: &T, data: Vec<Bytes>) {
        if self.on {
            self.changes.push(Change::Put(key, Value::of(message, data)));
        }
    }

    pub fn remove(&mut self, key: Key) {
        if self.on {
            self.changes.push(Change::Remove(key));
        }
    }

    /// A write has its place. Where it would have another one if it were made again, or others could see it twice, that is kept.
    pub fn wrote(&mut self, id: CallId, offset: u64, length: u32) {
        if let Some((request, _)) = self.origins.get(&id) {
            let key = Key(Kind::Request, *request, u64::MAX);
            self.put(key, &CameOf::Wrote { offset, length }, Vec::new());
        }
    }

    /// A write of an earlier life is on record as made.
    pub fn made_before(&mut self, inode: InodeId, sequence: Sequence) {
        self.made.entry(inode).or_default().insert(sequence);
    }

    /// These numbers come next.
    pub fn reserve(&mut self, next: [u64; 4]) {
        let Numbers { mutations, changes, handles, early } = &mut self.numbers;
        let mut more = false;
        for (reserved, next) in [mutations, changes, handles, early].into_iter().zip(next) {
            if next >= *reserved {
                (*reserved, more) = (next + RUN, true);
            }
        }
        if more {
            let numbers = self.numbers;
            self.put(Key(Kind::Numbers, 0, 0), &numbers, Vec::new());
        }
    }

    /// A request leaves for the first time.
    pub fn sent(&mut self, operation: &Operation) {
        match (&operation.request, operation.sequence) {
            (Request::Mutate(mutation), Some(sequence)) if self.on => {
                let origin = operation.purpose.caller().and_then(|id| self.origins.get(&id));
                let value = Value::of(&(origin, mutation), Vec::new());
                self.changes.push(Change::Put(Key(Kind::Mutation, sequence.0, 0), value));
            }
            (stopped @ Request::StoppedCaching { event, .. }, _) => {
                self.put(Key(Kind::Stopped, *event, 0), stopped, Vec::new());
            }
            (Request::Detach, _) => self.put(Key(Kind::Leaving, 0, 0), &(), Vec::new()),
            _ => {}
        }
    }

    /// A change of a chunk leaves for the first time, or is sure to.
    pub fn sent_change(&mut self, sequence: Sequence, op: &ChunkOp, contended: bool, payload: &[Bytes]) {
        if self.on {
            let value = Value::of(&(op, contended), payload.to_vec());
            self.changes.push(Change::Put(Key(Kind::Change, sequence.0, 0), value));
        }
    }
}

impl ClientCore {
    /// Takes a call of a request that may be made again by another core, under the same number.
    pub(crate) fn note_origin(&mut self, id: CallId, request: u64, call: &Call) {
        if self.notes.on {
            let kind: &'static str = call.into();
            self.notes.origins.insert(id, (request, kind.into()));
        }
    }

    pub(crate) fn note_session(&mut self) {
        let Some(volume) = self.session.volume.clone().filter(|_| self.notes.on) else { return };
        let note = SessionNote { id: self.session.id, map_min: self.session.map_min, volume };
        self.notes.put(Key(Kind::Session, 0, 0), &note, Vec::new());
    }

    /// Nothing of it can be gone on with. What was lost stays on record until somebody has kept it elsewhere.
    pub(crate) fn note_over(&mut self, note: &OverNote, lost: &[LostFile]) {
        if self.notes.on {
            self.notes = Notes { on: true, numbers: self.notes.numbers, ..Notes::default() };
            self.notes.changes.push(Change::Clear);
            self.notes.put(Key(Kind::Over, 0, 0), note, Vec::new());
            self.notes.changes.extend(lost.iter().map(LostFile::note));
        }
    }

    /// A call is told of lost bytes, and nobody will be told again: if it is made again it is to hear the same.
    pub(crate) fn note_failed(&mut self, id: CallId, error: &ClientError) {
        if let Some((request, call)) = self.notes.origins.get(&id).cloned() {
            let came = CameOf::Failed { call, why: Lost::of(error) };
            self.notes.put(Key(Kind::Request, request, u64::MAX), &came, Vec::new());
        }
    }

    /// A request is answered for good.
    pub(crate) fn note_answered(&mut self, operation: &Operation, answer: &Answer) {
        if !self.notes.on {
            return;
        }
        if let Request::StoppedCaching { event, .. } = operation.request {
            self.notes.remove(Key(Kind::Stopped, event, 0));
        }
        // That of an earlier life stays until all of it is settled: what its answer says of files and locks is not on record yet.
        let own = !matches!(operation.purpose, Purpose::Past(_));
        let Some(sequence) = operation.sequence.filter(|_| own) else { return };
        self.notes.remove(Key(Kind::Mutation, sequence.0, 0));
        let origin = operation.purpose.caller().and_then(|id| self.notes.origins.get(&id)).cloned();
        if let Some(origin) = origin {
            self.note_came_of(&origin, sequence, answer);
        }
    }

    /// Keeps the answer to a mutation for as long as its request may be made again.
    pub(crate) fn note_came_of(&mut self, origin: &Origin, sequence: Sequence, answer: &Answer) {
        if let Some(result) = final_result(answer) {
            let (request, call) = origin.clone();
            let came = CameOf::Answered { call, at: answer.applied, result };
            self.notes.put(Key(Kind::Request, request, sequence.0), &came, Vec::new());
        }
    }

    /// A change was answered that the service has yet to make.
    pub(crate) fn note_early(&mut self, number: u64, early: &EarlyChange, outcome: &Outcome, caller: Option<CallId>) {
        self.notes.put(Key(Kind::Early, number, 0), early, Vec::new());
        if let Some((request, call)) = caller.and_then(|id| self.notes.origins.get(&id)).cloned() {
            // Whoever is told again asks the service what the file is like by then.
            let came = CameOf::Answered { call, at: LogIndex(0), result: Ok(outcome.clone()) };
            self.notes.put(Key(Kind::Request, request, names::early(number).0), &came, Vec::new());
        }
    }

    /// A range is being made zeros: if that were done again others could see what they wrote since vanish.
    pub(crate) fn note_zeroed(&mut self, id: CallId, size: Option<u64>) {
        if let Some((request, _)) = self.notes.origins.get(&id) {
            let key = Key(Kind::Request, *request, u64::MAX);
            self.notes.put(key, &CameOf::Zeroed { size }, Vec::new());
        }
    }

    /// It is over. `made`: it was made, in a file that others may change, and has not been published.
    pub(crate) fn note_changed(&mut self, sequence: Sequence, made: Option<InodeId>) {
        match made.filter(|_| self.notes.on) {
            Some(inode) => {
                self.notes.put(Key(Kind::Change, sequence.0, 1), &(), Vec::new());
                self.notes.made.entry(inode).or_default().insert(sequence);
            }
            None => self.notes.remove(Key(Kind::Change, sequence.0, 0)),
        }
    }

    /// Says what has changed in this step.
    pub(crate) fn take_notes(&mut self) -> Vec<Change> {
        if !self.notes.on {
            return Vec::new();
        }
        for inode in std::mem::take(&mut self.notes.look) {
            self.note_file(inode);
        }
        self.note_locks();
        std::mem::take(&mut self.notes.changes)
    }

    fn note_file(&mut self, inode: InodeId) {
        let defers_size = !self.shares() || self.write_leases.excluding(inode, Rights::DEFER_SIZE).is_some();
        let delegated = self.write_leases.excluding(inode, Rights::BUFFER_DATA).map(|lease| lease.seq);
        let must_record = self.must_record_opens(inode);
        let Self { files, notes, .. } = self;
        let Some(file) = files.get_mut(&inode) else {
            if notes.files.remove(&inode).is_some() {
                let kinds = [Kind::File, Kind::Written, Kind::Bytes];
                notes.changes.extend(kinds.map(|kind| Change::Forget(kind, inode.0)));
            }
            for sequence in notes.made.remove(&inode).unwrap_or_default() {
                notes.changes.push(Change::Forget(Kind::Change, sequence.0));
            }
            return;
        };
        if file.is_clean() && file.unconfirmed.is_empty() && file.doubtful.is_empty() {
            file.dirty.let_go(0, u64::MAX);
        }
        let (state, written) = (FileState::of(file, defers_size, must_record, delegated), file.mtime);
        let said = notes.files.insert(inode, (state, written));
        if said.map(|(state, _)| state) != Some(state) {
            notes.put(Key(Kind::File, inode.0, 0), &FileNote { base: file.base.clone(), state }, Vec::new());
        }
        if said.and_then(|(_, written)| written) != written {
            match written {
                Some(written) => notes.put(Key(Kind::Written, inode.0, 0), &written, Vec::new()),
                None => notes.remove(Key(Kind::Written, inode.0, 0)),
            }
        }
        for (at, bytes) in file.dirty.take_changes() {
            let key = Key(Kind::Bytes, inode.0, at);
            match bytes {
                Some(bytes) => notes.put(key, &(), vec![bytes]),
                None => notes.remove(key),
            }
        }
        if let Some(made) = notes.made.get_mut(&inode) {
            let under_way = file.unconfirmed.iter().chain(&file.doubtful).filter_map(|(_, sent)| sent.sequence);
            let under_way: BTreeSet<Sequence> = under_way.collect();
            let over: Vec<Sequence> = made.difference(&under_way).copied().collect();
            for sequence in over {
                made.remove(&sequence);
                notes.changes.push(Change::Forget(Kind::Change, sequence.0));
            }
        }
    }

    fn note_locks(&mut self) {
        for owner in self.locks.take_touched() {
            let (inode, space, number) = owner;
            let kind = if space == LockSpace::Range { Kind::RangeLocks } else { Kind::WholeLocks };
            let key = Key(kind, inode.0, number);
            match self.locks.known_of(owner) {
                Some(held) => {
                    let held: Vec<HeldLock> = held.to_vec();
                    self.notes.put(key, &held, Vec::new());
                }
                None => self.notes.remove(key),
            }
        }
    }
}

/// What an answer says that will not change, whoever hears it: not that a file is open elsewhere just now, nor that a request was aborted, for its
/// call is to be made again.
pub(crate) fn final_result(answer: &Answer) -> Option<Result<Outcome, NamespaceError>> {
    match &answer.result {
        Ok(Response::Outcome(Outcome::OpenElsewhere { .. } | Outcome::Aborted)) => None,
        Ok(Response::Outcome(outcome)) => Some(Ok(outcome.clone())),
        Err(MetadataError::Namespace(error)) => Some(Err(*error)),
        Ok(_) | Err(_) => None,
    }
}

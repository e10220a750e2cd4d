//! The previous worker's journal, and the answers to its requests.

use super::replay::PlacedAppend;
use crate::call::{CallId, Reopened};
use crate::error::ClientError;
use crate::journal::{CachedReply, FileRecord, LEAVING, Loss, LostFile, Origin, StoredWrite, WAITING, final_result};
use crate::recovery_journal::{JournalRecords, Key, Kind, Value};
use crate::rpc::StorageRequest;
use crate::sink::Sink;
use bytes::Bytes;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{ChunkKey, InodeId, LogIndex, Sequence, Timestamp};
use holdfast_wire::chunk::ChunkOp;
use holdfast_wire::codec::CodecError;
use holdfast_wire::lease::FileLease;
use holdfast_wire::lock::{HeldLock, Lock};
use holdfast_wire::metadata::{Answer, Request};
use holdfast_wire::namespace::{Attributes, FileKind, Mutation, NamespaceError, Outcome};
use holdfast_wire::patch;
use std::collections::BTreeMap;

/// A request to the metadata service that may still be in flight.
pub(crate) struct Unanswered {
    pub sequence: Option<Sequence>,
    pub request: Request,
    pub origin: Option<Origin>,
}

/// ```text
/// Begin ──▶ Settling ──every old request is answered──▶ Attaching ──attached, and every call is repeated──▶ Done
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    Begin,
    Settling,
    Attaching,
    #[default]
    Done,
}

/// Everything that is restored in the last step. It stays in the journal until then, because this worker may die too.
#[derive(Default)]
pub(crate) struct Inheritance {
    pub journaled: JournalRecords,
    pub handles: Vec<Reopened>,
    /// The mutations that are answered.
    pub answered: Vec<Sequence>,
    /// The write leases, once the service has listed them.
    pub leases: Option<Vec<InodeId>>,
    /// The ranges of the stored contended writes, by sequence and offset.
    pub contended: BTreeMap<(Sequence, u64), StoredWrite>,
    /// The other answered changes, each with the end of what it has stored.
    pub stored: Vec<(Sequence, ChunkKey, u64)>,
    /// Files in the answers. The service may have an open or a reservation on record for them.
    pub named: BTreeMap<InodeId, (Attributes, LogIndex)>,
    /// The files that were closed with their size at the last moment, each with the time that was committed.
    pub closed: BTreeMap<InodeId, Timestamp>,
    /// Turns that were granted at the last moment.
    pub turns: Vec<InodeId>,
    /// Locks that may have been granted at the last moment.
    pub locks: Vec<(InodeId, Lock)>,
}

/// A chunk change to send again.
pub(crate) struct ChunkChange {
    pub sequence: Sequence,
    pub op: ChunkOp,
    pub is_contended: bool,
    pub is_overwrite: bool,
    pub payload: Vec<Bytes>,
}

#[derive(Default)]
pub(crate) struct Recovery {
    stage: Stage,
    inheritance: Inheritance,
    unanswered: usize,
    /// The renewal in flight while requests are unanswered.
    renewal: Option<u64>,
    is_listing: bool,
    is_all_called: bool,
    answers: BTreeMap<Origin, (LogIndex, Result<Outcome, NamespaceError>)>,
    failed: BTreeMap<Origin, Loss>,
    /// By kernel request: the range of a write, and the size after a zeroing.
    wrote: BTreeMap<u64, (u64, u32)>,
    zeroed: BTreeMap<u64, Option<u64>>,
    /// By file: why storage has refused the previous worker's zeroing.
    unzeroed: BTreeMap<InodeId, ClientError>,
    /// The unanswered appends that a replay writes.
    appends: Vec<PlacedAppend>,
}

impl Recovery {
    /// Fails unless every record can be read, so that a worker of another release finds out before it acts.
    pub fn new(journaled: JournalRecords, handles: Vec<Reopened>) -> Result<Self, CodecError> {
        let mut new = Self { stage: Stage::Begin, ..Self::default() };
        for (&Key(kind, request, second), value) in journaled.iter() {
            match kind {
                Kind::Mutation => _ = value.read::<(Option<Origin>, Mutation)>()?,
                Kind::VolumeRelease => _ = value.read::<Request>()?,
                Kind::Change if matches!(second, 0 | WAITING) => _ = value.read::<(ChunkOp, bool)>()?,
                Kind::File => _ = value.read::<FileRecord>()?,
                Kind::Written => _ = value.read::<Timestamp>()?,
                Kind::RangeLocks | Kind::WholeLocks => _ = value.read::<Vec<HeldLock>>()?,
                Kind::Request if second > 0 => match value.read()? {
                    CachedReply::Answered { call, at, result } => {
                        _ = new.answers.insert(Origin { request, call }, (at, result))
                    }
                    CachedReply::Wrote { offset, length } => _ = new.wrote.insert(request, (offset, length)),
                    CachedReply::Zeroed { size } => _ = new.zeroed.insert(request, size),
                    CachedReply::Failed { call, why } => _ = new.failed.insert(Origin { request, call }, why),
                },
                _ => {}
            }
        }
        new.inheritance.journaled = journaled;
        new.inheritance.handles = handles;
        Ok(new)
    }

    /// The recovery of a replay, from records that this worker has made. Its session is attached, and has no request
    /// to settle.
    pub fn of_replay(journaled: JournalRecords, handles: Vec<Reopened>) -> Self {
        let inheritance = Inheritance { journaled, handles, ..Inheritance::default() };
        Self { stage: Stage::Settling, inheritance, is_all_called: true, ..Self::default() }
    }

    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub fn is_active(&self) -> bool {
        self.stage != Stage::Done
    }

    fn journaled(&self) -> &JournalRecords {
        &self.inheritance.journaled
    }

    /// Whether the previous worker had sent `Detach`.
    pub fn was_leaving(&self) -> bool {
        self.journaled().get(LEAVING).is_some()
    }

    /// The number of acknowledged asynchronous operations that may be uncommitted, until the recovery is done.
    pub fn uncommitted(&self) -> Option<usize> {
        self.is_active().then(|| self.journaled().changes_lost())
    }

    /// The previous worker's buffered writes.
    pub fn unflushed(&self) -> Vec<LostFile> {
        self.journaled().lost()
    }

    /// Whether the previous worker has left nothing that a sync would wait for.
    pub fn is_clean(&self) -> bool {
        let journaled = self.journaled();
        let is_committed = |(key, value): (&Key, &Value)| {
            let has_mtime = journaled.get(Key(Kind::Written, key.1, 0)).is_some();
            value.read::<FileRecord>().is_ok_and(|record| !record.state.needs_commit(has_mtime))
        };
        journaled.of(Kind::Bytes).chain(journaled.of(Kind::Change)).next().is_none()
            && journaled.changes_lost() == 0
            && journaled.of(Kind::File).all(is_committed)
    }

    /// Unsent asynchronous operations come after the old requests, and before anything else.
    pub fn may_send_async(&self) -> bool {
        self.stage == Stage::Done || self.is_settled()
    }

    pub fn is_settled(&self) -> bool {
        self.stage == Stage::Settling && self.unanswered == 0
    }

    /// The files that were opened under read leases, without a record at the service.
    pub fn unrecorded(&self) -> Vec<InodeId> {
        let records = self.journaled().of(Kind::File).filter_map(|(_, value)| value.read::<FileRecord>().ok());
        records.filter(|record| record.state.is_unrecorded).map(|record| record.base.inode).collect()
    }

    /// Returns the requests that may still be in flight.
    pub fn begin_settling(&mut self) -> (Vec<Unanswered>, Vec<ChunkChange>) {
        let journaled = std::mem::take(&mut self.inheritance.journaled);
        let mutations = journaled.of(Kind::Mutation).filter_map(|(key, value)| {
            let (origin, mutation) = value.read().ok()?;
            Some(Unanswered { sequence: Some(Sequence(key.1)), request: Request::Mutate(mutation), origin })
        });
        let releases = journaled
            .of(Kind::VolumeRelease)
            .filter_map(|(_, value)| Some(Unanswered { sequence: None, request: value.read().ok()?, origin: None }));
        let requests: Vec<Unanswered> = mutations.chain(releases).collect();
        let mut changes: Vec<ChunkChange> = Vec::new();
        for (&Key(_, sequence, slot), value) in journaled.of(Kind::Change).filter(|(key, _)| key.2 != 1) {
            let Ok((op, is_contended)) = value.read::<(ChunkOp, bool)>() else { continue };
            if journaled.get(Key(Kind::Change, sequence, 1)).is_some() {
                self.add_contended(Sequence(sequence), &op, &value.data);
            } else if slot == WAITING && changes.iter().all(|earlier| earlier.op.chunk() != op.chunk()) {
                // It waits for nothing, so a worker of release 0.1.0 has run since, and has taken over its bytes.
                self.inheritance.stored.extend(op.chunk().map(|chunk| (Sequence(sequence), chunk, 0)));
            } else {
                changes.push(ChunkChange {
                    sequence: Sequence(sequence),
                    is_overwrite: is_overwrite(&journaled, &op),
                    op,
                    is_contended,
                    payload: value.data.clone(),
                });
            }
        }
        self.stage = Stage::Settling;
        self.unanswered = requests.len() + changes.len();
        self.inheritance.journaled = journaled;
        (requests, changes)
    }

    pub fn on_answer(
        &mut self,
        request: &Request,
        sequence: Option<Sequence>,
        origin: Option<Origin>,
        answer: &Answer,
    ) {
        self.unanswered -= 1;
        self.inheritance.answered.extend(sequence);
        let Some(result) = final_result(answer).filter(|_| sequence.is_some()) else { return };
        if let Ok(
            Outcome::Created { attributes, .. }
            | Outcome::Attributes { attributes }
            | Outcome::Turn { attributes }
            | Outcome::FileTaken { attributes, .. }
            | Outcome::Removed { attributes, orphan: true },
        ) = &result
            && attributes.kind == FileKind::File
        {
            self.inheritance.named.insert(attributes.inode, (attributes.clone(), answer.applied));
        }
        if let (Request::Mutate(Mutation::CommitAndClose(size)), Ok(_)) = (request, &result) {
            self.inheritance.closed.insert(size.inode, size.mtime);
        }
        if let Ok(Outcome::Turn { attributes } | Outcome::FileTaken { attributes, lease: FileLease::Turn { .. }, .. }) =
            &result
        {
            self.inheritance.turns.push(attributes.inode);
        }
        if let Request::Mutate(Mutation::SetLock { inode, lock: lock @ Lock { kind: Some(_), .. } }) = request {
            self.inheritance.locks.push((*inode, *lock));
        }
        self.answers.extend(origin.map(|origin| (origin, (answer.applied, result))));
    }

    pub fn on_chunk_answer<T>(&mut self, done: &StorageRequest<T>, error: Option<ClientError>) {
        let sequence = done.sequence.unwrap_or_default();
        let StorageRequest { op, payload, is_contended, .. } = done;
        let is_ok = error.is_none();
        let is_zeroing = done.is_zeroing();
        self.unanswered -= 1;
        self.unzeroed.extend(op.chunk().filter(|_| is_zeroing).map(|chunk| chunk.inode).zip(error));
        if !is_contended || is_zeroing {
            let length = match op {
                ChunkOp::Copy { length, .. } => *length as usize,
                _ => payload.iter().map(Bytes::len).sum(),
            };
            let end = start_of(op).filter(|_| is_ok).map_or(0, |(_, start)| start + length as u64);
            self.inheritance.stored.extend(op.chunk().map(|chunk| (sequence, chunk, end)));
        } else if is_ok {
            self.add_contended(sequence, op, payload);
        }
    }

    fn add_contended(&mut self, sequence: Sequence, op: &ChunkOp, payload: &[Bytes]) {
        let payload = Bytes::from(payload.concat());
        let mut add = |chunk, start, data| {
            self.inheritance.contended.insert((sequence, start), StoredWrite { sequence, chunk, start, data });
        };
        if let ChunkOp::Patch { chunk, runs } = op {
            for (run, data) in patch::parts(runs, payload) {
                add(*chunk, chunk.index.0 * CHUNK_BYTES + u64::from(run.offset), data);
            }
        } else if let Some((chunk, start)) = start_of(op) {
            add(chunk, start, payload);
        }
    }

    pub fn needs_renewal(&self, is_staging: bool) -> bool {
        self.stage == Stage::Settling && (self.unanswered > 0 || is_staging) && self.renewal.is_none()
    }

    pub fn set_renewal(&mut self, renewal: Option<u64>) {
        self.renewal = renewal;
    }

    /// Returns the renewal to cancel.
    pub fn begin_attaching(&mut self) -> Option<u64> {
        self.stage = Stage::Attaching;
        self.renewal.take()
    }

    /// Returns true once, when the write leases are to be listed.
    pub fn begin_listing(&mut self) -> bool {
        self.stage == Stage::Attaching && !std::mem::replace(&mut self.is_listing, true)
    }

    pub fn on_leases(&mut self, leases: Vec<InodeId>) {
        self.inheritance.leases = Some(leases);
    }

    pub fn on_all_called(&mut self) {
        self.is_all_called = true;
    }

    pub fn may_finish(&self) -> bool {
        self.stage == Stage::Attaching && self.is_all_called && self.inheritance.leases.is_some()
    }

    pub fn finish(&mut self) -> Inheritance {
        self.stage = Stage::Done;
        std::mem::take(&mut self.inheritance)
    }

    // ---- repeated calls ----

    pub fn set_appends(&mut self, appends: Vec<PlacedAppend>) {
        self.appends = appends;
    }

    pub fn take_append(&mut self, id: CallId) -> Option<PlacedAppend> {
        let position = self.appends.iter().position(|append| append.id == id)?;
        Some(self.appends.swap_remove(position))
    }

    pub fn take_failure(&mut self, sink: &Sink, id: CallId) -> Option<ClientError> {
        take(&mut self.failed, || sink.origin(id)).map(Into::into)
    }

    pub fn take_answer(&mut self, sink: &Sink, id: CallId) -> Option<(LogIndex, Result<Outcome, NamespaceError>)> {
        take(&mut self.answers, || sink.origin(id))
    }

    pub fn has_answer(&self, sink: &Sink, id: CallId) -> bool {
        !self.answers.is_empty() && sink.origin(id).is_some_and(|origin| self.answers.contains_key(&origin))
    }

    pub fn has_zeroing(&self, sink: &Sink, id: CallId) -> bool {
        !self.zeroed.is_empty() && sink.origin(id).is_some_and(|origin| self.zeroed.contains_key(&origin.request))
    }

    pub fn take_zeroing_error(&mut self, inode: InodeId) -> Option<ClientError> {
        self.unzeroed.remove(&inode)
    }

    pub fn take_write(&mut self, sink: &Sink, id: CallId) -> Option<(u64, u32)> {
        take(&mut self.wrote, || Some(sink.origin(id)?.request))
    }

    pub fn take_zeroing(&mut self, sink: &Sink, id: CallId) -> Option<Option<u64>> {
        take(&mut self.zeroed, || Some(sink.origin(id)?.request))
    }
}

/// The maps are nearly always empty, so the key is computed only if needed.
fn take<K: Ord, V>(map: &mut BTreeMap<K, V>, key: impl FnOnce() -> Option<K>) -> Option<V> {
    if map.is_empty() { None } else { map.remove(&key()?) }
}

/// Whether a change of the previous worker's reaches below the stored end of a file whose time is uncommitted.
fn is_overwrite(journaled: &JournalRecords, op: &ChunkOp) -> bool {
    let record = |kind| journaled.get(Key(kind, op.chunk()?.inode.0, 0));
    let file = record(Kind::Written).and(record(Kind::File)).and_then(|value| value.read::<FileRecord>().ok());
    file.is_some_and(|file| op.overwrites(file.state.size.max(file.state.uncommitted_end)))
}

/// The chunk of a write or a copy, and its offset in the file.
fn start_of(op: &ChunkOp) -> Option<(ChunkKey, u64)> {
    let (ChunkOp::Write { chunk, offset, .. } | ChunkOp::Copy { chunk, offset, .. }) = op else { return None };
    Some((*chunk, chunk.index.0 * CHUNK_BYTES + u64::from(*offset)))
}

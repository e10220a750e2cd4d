//! The state that outlives a worker: the recovery journal, the write buffer's memory, and the request buffers.
//!
//! While a thread dispatches a request, the request is in that thread's shared buffer. If it is still unanswered
//! afterwards, it is journalled until its reply. So an inline reply costs nothing, and no request ever exists only in
//! the worker's private memory.

use super::log::{Layout, Log, LogError};
use super::rooms::Rooms;
use crate::device::{
    BUFFER_BYTES, CHANNELS, READERS, RequestBuffer, RequestLog, Unanswered, background_max, decode, threads_for_host,
};
use crate::memfd::{Arena, LANDING_BYTES, Region};
use bytes::Bytes;
use foldhash::HashSet;
use holdfast_client::RecoveryJournal;
use holdfast_client::recovery_journal::{Change, JournalRecords, Key, Kind, Value};
use parking_lot::Mutex;
use serde::Serialize;
use std::fs::File;
use std::sync::Arc;

/// A mount's recovery state.
#[derive(Debug)]
pub struct Store {
    rooms: Rooms,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    log: Log,
    memory: JournalRecords,
    /// Requests that were answered before their threads finished dispatching them.
    answered: HashSet<u64>,
    /// Requests of the previous worker that will be served again, and may be in the journal.
    again: HashSet<u64>,
    /// A change did not fit, so no worker can resume the mount.
    broken: bool,
}

impl Store {
    /// Creates an empty store for a write buffer of this size.
    ///
    /// # Errors
    /// If the memfds cannot be created or mapped.
    pub fn new(write_buffer_bytes: u64) -> std::io::Result<Arc<Self>> {
        let threads = threads_for_host();
        let arena = Arena::new(write_buffer_bytes.saturating_add((threads * LANDING_BYTES) as u64))?;
        let recorded = usize::try_from(write_buffer_bytes).map_err(|_| std::io::ErrorKind::OutOfMemory)?;
        // Background writes that wait for the buffer are recorded too. The log's own margin covers those of a small host.
        let waiting = usize::from(background_max(threads) - background_max(READERS)) * LANDING_BYTES;
        let region = Arc::new(Region::new("holdfast-record", Log::bytes(threads * BUFFER_BYTES, recorded + waiting))?);
        let log = Log::new(region.clone(), arena.clone(), threads * BUFFER_BYTES);
        Ok(Self::over(region, arena, log, JournalRecords::default()))
    }

    /// Opens the previous worker's store from the files that the supervisor held.
    ///
    /// # Errors
    /// [`LogError`] if it cannot be read.
    pub fn adopt(record: File, buffer: File) -> Result<Arc<Self>, LogError> {
        let region = Arc::new(Region::adopt(record)?);
        let arena = Arena::adopt(buffer)?;
        let (log, memory) = Log::adopt(region.clone(), arena.clone(), Layout::of(&region).rooms * BUFFER_BYTES)?;
        Ok(Self::over(region, arena, log, memory))
    }

    fn over(region: Arc<Region>, arena: Arc<Arena>, log: Log, memory: JournalRecords) -> Arc<Self> {
        let state = State { log, memory, answered: HashSet::default(), again: HashSet::default(), broken: false };
        let layout = Layout::of(&region);
        Arc::new(Self { rooms: Rooms { region, arena, layout }, state: Mutex::new(state) })
    }

    /// The files for the supervisor to hold: the journal and the write buffer.
    pub fn files(&self) -> [&File; 2] {
        [self.rooms.region.file(), self.rooms.arena.file()]
    }

    /// The write buffer's memory.
    pub fn arena(&self) -> &Arc<Arena> {
        &self.rooms.arena
    }

    /// A copy of all live records.
    pub fn memory(&self) -> JournalRecords {
        self.state.lock().memory.clone()
    }

    /// Writes a record of the FUSE layer.
    pub fn put<T: Serialize + ?Sized>(&self, key: Key, message: &T) {
        self.state.lock().change(vec![Change::Put(key, Value::of(message, Vec::new()))]);
    }

    /// Removes a record, if it exists.
    pub fn remove(&self, key: Key) {
        let mut state = self.state.lock();
        if state.memory.get(key).is_some() {
            state.change(vec![Change::Remove(key)]);
        }
    }

    /// Removes all records of a kind.
    pub fn forget_all(&self, kind: Kind) {
        let mut state = self.state.lock();
        let changes: Vec<Change> = state.memory.of(kind).map(|(key, _)| Change::Remove(*key)).collect();
        if !changes.is_empty() {
            state.change(changes);
        }
    }

    /// Returns the memory of dead records, if the journal has not changed since the last call.
    pub fn trim(&self) {
        let state = &mut *self.state.lock();
        if !state.broken
            && let Err(error) = state.log.trim(&state.memory)
        {
            state.abandon(&error);
        }
    }

    /// The requests that the previous worker may have left unanswered, in the kernel's order. Call this before any
    /// request is served.
    pub fn left(&self) -> Vec<Unanswered> {
        let mut left: Vec<Unanswered> = Vec::new();
        for thread in 0..self.threads_max() {
            left.extend(self.rooms.left(thread).map(|bytes| Unanswered { channel: thread % CHANNELS, bytes }));
        }
        let mut state = self.state.lock();
        for (_, value) in state.memory.of(Kind::Request).filter(|(key, _)| key.2 == 0) {
            let Ok((channel, request)) = value.read::<(usize, Bytes)>() else { continue };
            left.push(Unanswered { channel, bytes: [request.to_vec(), value.data.concat()].concat() });
        }
        left.sort_by_key(Unanswered::unique);
        left.dedup_by_key(|left| left.unique());
        state.again = left.iter().map(Unanswered::unique).collect();
        left
    }
}

impl State {
    fn change(&mut self, changes: Vec<Change>) {
        if self.broken {
            return;
        }
        if let Err(error) = self.log.append(&changes, &self.memory) {
            self.abandon(&error);
        }
        // Apply the changes only after the append, because a block that loses its last reference is reused at once.
        for change in changes {
            self.memory.apply(change);
        }
    }

    fn abandon(&mut self, error: &std::io::Error) {
        self.broken = true;
        self.log.abandon();
        tracing::error!(%error, "the recovery journal is full: the mount will not survive the exit of this worker");
    }

    /// Removes a request's records.
    fn forget(&mut self, unique: u64) {
        if self.memory.all_of(Kind::Request, unique).next().is_some() {
            self.change(vec![Change::Forget(Kind::Request, unique)]);
        }
    }
}

impl RecoveryJournal for Store {
    fn remember(&self, changes: Vec<Change>) {
        self.state.lock().change(changes);
    }
}

impl RequestLog for Store {
    fn threads_max(&self) -> usize {
        self.rooms.layout.rooms
    }

    fn room(&self, thread: usize) -> Box<dyn RequestBuffer> {
        Box::new(self.rooms.enter(thread))
    }

    fn served(&self, channel: usize, request: &[u8], data: Option<Bytes>) {
        let unique = decode::header(request).map_or(0, |header| header.unique);
        let mut state = self.state.lock();
        state.again.remove(&unique);
        if !state.answered.remove(&unique) {
            let value = Value::of(&(channel, Bytes::copy_from_slice(request)), data.into_iter().collect());
            state.change(vec![Change::Put(Key(Kind::Request, unique, 0), value)]);
        }
    }

    fn answered(&self, unique: u64) {
        let mut state = self.state.lock();
        if state.memory.get(Key(Kind::Request, unique, 0)).is_none() || state.again.contains(&unique) {
            state.answered.insert(unique);
        }
        state.forget(unique);
    }
}

impl Store {
    /// Removes the records of the previous worker's requests that the kernel no longer waits for.
    pub fn are_over(&self, uniques: impl IntoIterator<Item = u64>) {
        let mut state = self.state.lock();
        for unique in uniques {
            state.forget(unique);
        }
    }
}

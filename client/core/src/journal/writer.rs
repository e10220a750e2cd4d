//! Collects one step's changes to the journal, and issues the numbers that a new worker must not reuse.

use super::lost::LostFile;
use super::records::{CachedReply, NUMBERS, OVER, Origin, OverRecord, final_result};
use crate::recovery_journal::{Change, Key, Kind, Value};
use bytes::Bytes;
use holdfast_types::Sequence;
use holdfast_wire::metadata::Answer;
use serde::Serialize;

/// Numbers are reserved in runs of this length, with one record for each run.
const RUN: u64 = 4096;

/// A series of numbers. The order is that of the record.
///
/// Mutations and chunk changes draw from one series, so that the leader can tell which changes a commit follows
/// ([`holdfast_wire::overwrites`]). The record has two numbers for it, because earlier releases count them apart.
#[derive(Clone, Copy)]
pub(crate) enum Counter {
    Mutation,
    ChunkChange,
    Handle,
    AsyncOperation,
}

/// Writes nothing unless it is on.
pub(crate) struct Journal {
    is_on: bool,
    changes: Vec<Change>,
    next: [u64; 4],
    /// The journal says that numbers below these may be in use.
    reserved: [u64; 4],
}

impl Journal {
    pub fn new(is_on: bool) -> Self {
        Self { is_on, changes: Vec::new(), next: [1; 4], reserved: [0; 4] }
    }

    pub fn is_on(&self) -> bool {
        self.is_on
    }

    pub fn put<T: Serialize + ?Sized>(&mut self, key: Key, message: &T) {
        self.put_with_data(key, message, &[]);
    }

    pub fn put_with_data<T: Serialize + ?Sized>(&mut self, key: Key, message: &T, data: &[Bytes]) {
        if self.is_on {
            self.changes.push(Change::Put(key, Value::of(message, data.to_vec())));
        }
    }

    pub fn put_data(&mut self, key: Key, bytes: Bytes) {
        self.changes.extend(self.is_on.then(|| Change::Put(key, Value::of_data(bytes))));
    }

    pub fn put_value(&mut self, key: Key, value: &Value) {
        self.changes.extend(self.is_on.then(|| Change::Put(key, value.clone())));
    }

    pub fn remove(&mut self, key: Key) {
        self.changes.extend(self.is_on.then_some(Change::Remove(key)));
    }

    /// Removes all records of a kind and first number.
    pub fn forget(&mut self, kind: Kind, first: u64) {
        self.changes.extend(self.is_on.then_some(Change::Forget(kind, first)));
    }

    /// Caches the answer to a call's mutation, if it is final.
    pub fn put_answer(&mut self, origin: Origin, sequence: Sequence, answer: &Answer) {
        if let Some(result) = final_result(answer) {
            let reply = CachedReply::Answered { call: origin.call, at: answer.applied, result };
            self.put(Key(Kind::Request, origin.request, sequence.0), &reply);
        }
    }

    /// Replaces the session's records with its end. The lost writes stay until the shell has quarantined them.
    pub fn end_session(&mut self, record: &OverRecord, lost: &[LostFile]) {
        // Callers keep their handles under a new session.
        let handle = self.peek(Counter::Handle);
        *self = Self::new(self.is_on);
        self.next[Counter::Handle as usize] = handle;
        if self.is_on {
            self.changes.push(Change::Clear);
            self.put(OVER, record);
            self.changes.extend(lost.iter().map(LostFile::record));
        }
    }

    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// The number that [`Self::issue`] returns next.
    pub fn peek(&self, counter: Counter) -> u64 {
        self.next[counter as usize]
    }

    pub fn issue(&mut self, counter: Counter) -> u64 {
        self.next[counter as usize] += 1;
        self.join_requests();
        self.reserve_numbers();
        self.peek(counter) - 1
    }

    /// Makes the journal cover every number issued so far.
    pub fn reserve_numbers(&mut self) {
        let cover = |i: usize| if self.next[i] < self.reserved[i] { self.reserved[i] } else { self.next[i] + RUN };
        let reserved: [u64; 4] = std::array::from_fn(cover);
        if reserved != self.reserved {
            self.reserved = reserved;
            self.put(NUMBERS, &reserved);
        }
    }

    /// Skips the numbers that the previous worker had reserved.
    pub fn restore_numbers(&mut self, reserved: [u64; 4]) {
        self.next = reserved.map(|number| number.max(1));
        self.join_requests();
        self.reserved = reserved;
    }

    fn join_requests(&mut self) {
        let [mutation, change, ..] = &mut self.next;
        *mutation = (*mutation).max(*change);
        *change = *mutation;
    }
}

//! The recovery journal as the shell stores it, outside the worker process.
//!
//! The shell applies each [`crate::Effect::Journal`] and passes the result to [`crate::ClientCore::successor`].
//! Records are small and keyed, and refer to file data without copying it. The FUSE layer keeps its own records here
//! too ([`Key::belongs_to_shell`]).
//!
//! Invariants:
//! * The changes of one effect are applied atomically, before any other effect of the same step.
//! * A reply or a numbered request is journaled before it leaves.

use bytes::Bytes;
use holdfast_wire::codec::{self, CodecError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use strum::EnumCount;

/// The type of a record. The order is part of the format: new kinds come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, EnumCount)]
pub enum Kind {
    Session,
    /// The session is over, and why.
    Over,
    /// The service was told that the session ends.
    Leaving,
    /// Numbers below these may be in use.
    Numbers,
    /// A mutation without an answer, by its sequence.
    Mutation,
    /// An unanswered release of the volume lease, by its event.
    VolumeRelease,
    /// A chunk change that was sent, by its sequence. With 1 as the second number: storage has applied it. With 2: the
    /// change waits for its turn, and workers of release 0.1.0, which would send it out of turn, do not read it.
    Change,
    /// A file in use, by its inode.
    File,
    /// The uncommitted time of a file's last write, by its inode.
    Written,
    /// Bytes that are not known to be durable and committed, by inode and offset.
    Bytes,
    /// Byte-range locks of an owner, by inode and owner.
    RangeLocks,
    /// The same of whole files.
    WholeLocks,
    /// The cached replies of a kernel request, by its number and from 1. 0 is the FUSE layer's record of the request.
    Request,
    /// Of the FUSE layer: the mount.
    Mount,
    /// Of the FUSE layer: an open file, by the kernel's number for it.
    Handle,
    /// Of the FUSE layer: the lock owners of an open file, by inode and that number.
    Locker,
    /// A file's lost writes, by its inode, until the shell has quarantined them.
    Lost,
    /// Of the FUSE layer: the requests that were in flight when a worker crashed, and how often.
    Suspects,
    /// An asynchronous directory operation that is not sent yet, by its number.
    AsyncOp,
    /// The content that an unsent create or truncation will commit, by its inode. From feature level 3.
    Staged,
    /// The lease in a file's record is a turn at its end, by its inode. From feature level 3.
    Turn,
}

/// Names a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key(pub Kind, pub u64, pub u64);

impl Key {
    /// The mount point and what the kernel has negotiated. All keys of [`Kind::Mount`] are named here.
    pub const MOUNT: Self = Self(Kind::Mount, 0, 0);
    /// The metadata servers of the newest cluster map, with their addresses. Release 0.1 neither writes nor reads it.
    pub const METADATA_SERVERS: Self = Self(Kind::Mount, 1, 0);
    /// The sealing key of the newest cluster map, or `None`. Releases before 0.6 ignore it.
    pub const SEALING_KEY: Self = Self(Kind::Mount, 12, 0);
    /// With an inode as the second number: its append of several requests. Releases 0.1 and 0.2 ignore it.
    pub const SPLIT_APPENDS: Self = Self(Kind::Mount, 20, 0);
    /// With a slot as the second number: the snapshot that has it in `.snapshots`. Releases before 0.5 ignore it.
    pub const SNAPSHOT_SLOTS: Self = Self(Kind::Mount, 30, 0);
    /// With a range of nodes in `.snapshots` as the second number: the range of their inode numbers. From release 0.6.
    pub const SNAPSHOT_NUMBERS: Self = Self(Kind::Mount, 31, 0);
    /// The threads that have repeated other hosts' changes, for the option `notify`.
    pub const ECHO_THREADS: Self = Self(Kind::Mount, 40, 0);
    /// The position up to which they have.
    pub const ECHO_CURSOR: Self = Self(Kind::Mount, 41, 0);
    /// With a group of inodes as the second number: those that the kernel has, for the option `notify`.
    pub const ECHO_INODES: Self = Self(Kind::Mount, 42, 0);
    /// The time up to which watchers have had all events, and whether the mount was alone then. From release 0.6.
    pub const ECHO_TIME: Self = Self(Kind::Mount, 43, 0);
    /// With a handle as the second number: the directory that a program has open. Releases before 0.6 ignore it.
    pub const DIRECTORY_HANDLES: Self = Self(Kind::Mount, 220, 0);
    /// The cluster has had the feature level for locks on directories.
    pub const DIRECTORY_LOCKS: Self = Self(Kind::Mount, 221, 0);
    /// This and all higher keys of its kind: names that the kernel caches. Release 0.1 neither writes nor reads them.
    pub const CACHED_NAMES: Self = Self(Kind::Mount, 1 << 32, 0);

    /// Whether the record is not the core's.
    pub fn belongs_to_shell(self) -> bool {
        (self.0 >= Kind::Mount && !matches!(self.0, Kind::AsyncOp | Kind::Staged | Kind::Turn))
            || matches!(self, Self(Kind::Request, _, 0))
    }
}

/// A record.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Value {
    /// An encoded message.
    pub message: Bytes,
    /// Bytes of a file, as they lie in memory.
    pub data: Vec<Bytes>,
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data: Vec<usize> = self.data.iter().map(Bytes::len).collect();
        write!(f, "{:?} with {data:?} bytes", self.message)
    }
}

impl Value {
    /// Encodes one.
    pub fn of<T: Serialize + ?Sized>(message: &T, data: Vec<Bytes>) -> Self {
        Self { message: codec::encode(message), data }
    }

    /// A record of data whose message is `()`. Every write makes one, so they share that message.
    pub fn of_data(bytes: Bytes) -> Self {
        Self { message: Bytes::from_static(&[codec::VERSION]), data: vec![bytes] }
    }

    /// Decodes its message.
    ///
    /// # Errors
    /// When it is none of this kind: another release wrote it.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        codec::decode(&self.message)
    }
}

/// A change to the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds or replaces a record.
    Put(Key, Value),
    /// Removes a record.
    Remove(Key),
    /// Removes all records of a kind and first number.
    Forget(Kind, u64),
    /// Removes all of the core's records.
    Clear,
}

/// All records, in one map for each kind. Every request changes some, and so must not search through the thousands of
/// cached names or queued operations.
#[derive(Clone, Debug, Default)]
pub struct JournalRecords([BTreeMap<Key, Value>; Kind::COUNT]);

impl JournalRecords {
    /// Makes a change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Put(key, value) => drop(self.0[key.0 as usize].insert(key, value)),
            Change::Remove(key) => drop(self.0[key.0 as usize].remove(&key)),
            Change::Forget(kind, first) => {
                let keys: Vec<Key> = self.all_of(kind, first).map(|(key, _)| *key).collect();
                for key in keys.iter() {
                    self.0[kind as usize].remove(key);
                }
            }
            Change::Clear => {
                for records in &mut self.0 {
                    records.retain(|key, _| key.belongs_to_shell());
                }
            }
        }
    }

    /// One record.
    pub fn get(&self, key: Key) -> Option<&Value> {
        self.0[key.0 as usize].get(&key)
    }

    /// All records of a kind, in order.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = (&Key, &Value)> {
        self.0[kind as usize].iter()
    }

    /// All records of a kind and a first number, in order.
    pub fn all_of(&self, kind: Kind, first: u64) -> impl Iterator<Item = (&Key, &Value)> {
        self.0[kind as usize].range(Key(kind, first, 0)..=Key(kind, first, u64::MAX))
    }

    /// Everything, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Value)> {
        self.0.iter().flatten()
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(BTreeMap::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_data_has_the_encoding_of_an_empty_message() {
        let data = Bytes::from_static(b"data");
        assert_eq!(Value::of_data(data.clone()), Value::of(&(), vec![data]));
    }
}

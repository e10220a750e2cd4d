//! What a client core has remembered outside of its process, so that another one can go on where it ended.
//!
//! The core says what to remember ([`crate::Effect::Remember`]); its shell writes it where it outlives the process and hands it to
//! [`crate::ClientCore::successor`]. Records are small and named, to put one again replaces it; bytes of files are not copied into them but
//! referred to. Whoever serves a kernel above the core keeps its own records beside ([`Key::is_above`]).
//!
//! Invariants:
//! * The changes of one [`crate::Effect::Remember`] are made together or not at all, before any other effect of the same step.
//! * What was answered to a caller, or sent with a number, is on record before.

use bytes::Bytes;
use holdfast_wire::codec::{self, CodecError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// What a record is about; the two numbers of its [`Key`] say which one. The order is part of the format: new kinds come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// The session.
    Session,
    /// The session is over, and why.
    Over,
    /// The service was told that the session ends.
    Leaving,
    /// Numbers below these may be in use.
    Numbers,
    /// A mutation without an answer, by its sequence.
    Mutation,
    /// The word that caching has stopped, without an answer, by its event.
    Stopped,
    /// A change of a chunk that was sent, by its sequence; with 1 as second number, that it was made.
    Change,
    /// A file in use, by its inode.
    File,
    /// When a file was last written, by its inode, until that is published.
    Written,
    /// Bytes that are not known to be durable and published, by inode and offset.
    Bytes,
    /// Byte-range locks of an owner, by inode and owner.
    RangeLocks,
    /// The same of whole files.
    WholeLocks,
    /// What has come of a caller's request, by the request's number, from 1; 0 is the request itself, for whoever is above.
    Request,
    /// For whoever is above: the mount.
    Mount,
    /// For whoever is above: an open file, by the kernel's number for it.
    Handle,
    /// For whoever is above: who has locked through an open file, by inode and that number.
    Locker,
    /// What a file had lost when the session ended, by its inode: for whoever is above to keep elsewhere, and then to remove.
    Lost,
    /// For whoever is above: requests that were under way when a process failed, and how often.
    Suspects,
    /// A change that was answered and not sent yet, by its number.
    Early,
}

/// Names a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key(pub Kind, pub u64, pub u64);

impl Key {
    /// The mount point and what the kernel has negotiated. All keys of [`Kind::Mount`] are named here.
    pub const MOUNT: Self = Self(Kind::Mount, 0, 0);
    /// The metadata servers of the newest cluster map, with their addresses. Release 0.1 neither writes nor reads it.
    pub const METADATA_SERVERS: Self = Self(Kind::Mount, 1, 0);
    /// This and all higher keys of its kind: names that the kernel caches. Release 0.1 neither writes nor reads them.
    pub const CACHED_NAMES: Self = Self(Kind::Mount, 1 << 32, 0);

    /// Whether the record is not the core's.
    pub fn is_above(self) -> bool {
        (self.0 >= Kind::Mount && self.0 != Kind::Early) || matches!(self, Self(Kind::Request, _, 0))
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

    /// Decodes its message.
    ///
    /// # Errors
    /// When it is none of this kind: another release wrote it.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, CodecError> {
        codec::decode(&self.message)
    }
}

/// A change of what is remembered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// This is so from now on.
    Put(Key, Value),
    /// It does not matter any more.
    Remove(Key),
    /// The same of all records of a kind and a first number.
    Forget(Kind, u64),
    /// The same of everything that is the core's.
    Clear,
}

/// Everything that is remembered.
#[derive(Clone, Debug, Default)]
pub struct Memory(BTreeMap<Key, Value>);

impl Memory {
    /// Makes a change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Put(key, value) => drop(self.0.insert(key, value)),
            Change::Remove(key) => drop(self.0.remove(&key)),
            Change::Forget(kind, first) => {
                let keys: Vec<Key> = self.all_of(kind, first).map(|(key, _)| *key).collect();
                keys.iter().for_each(|key| drop(self.0.remove(key)));
            }
            Change::Clear => self.0.retain(|key, _| key.is_above()),
        }
    }

    /// One record.
    pub fn get(&self, key: Key) -> Option<&Value> {
        self.0.get(&key)
    }

    /// All records of a kind, in order.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = (&Key, &Value)> {
        self.0.range(Key(kind, 0, 0)..=Key(kind, u64::MAX, u64::MAX))
    }

    /// All records of a kind and a first number, in order.
    pub fn all_of(&self, kind: Kind, first: u64) -> impl Iterator<Item = (&Key, &Value)> {
        self.0.range(Key(kind, first, 0)..=Key(kind, first, u64::MAX))
    }

    /// Everything, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &Value)> {
        self.0.iter()
    }

    /// Whether nothing is.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

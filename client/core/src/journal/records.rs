//! The journal's records. Workers of other releases read them, so the order of fields and variants is frozen.

use crate::error::ClientError;
use crate::recovery_journal::{Key, Kind};
use bytes::Bytes;
use holdfast_types::{ChunkKey, Generation, LogIndex, MapVersion, Sequence, SessionId};
use holdfast_wire::metadata::{Answer, MetadataError, Response};
use holdfast_wire::namespace::{Attributes, NamespaceError, Outcome};
use holdfast_wire::volume::VolumeRecord;
use serde::{Deserialize, Serialize};

pub(crate) const SESSION: Key = Key(Kind::Session, 0, 0);
pub(crate) const OVER: Key = Key(Kind::Over, 0, 0);
pub(crate) const LEAVING: Key = Key(Kind::Leaving, 0, 0);
pub(crate) const NUMBERS: Key = Key(Kind::Numbers, 0, 0);
/// The second number in the key of a chunk change that waits for its turn.
pub(crate) const WAITING: u64 = 2;

/// Identifies a call across workers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The number of its kernel request.
    pub request: u64,
    /// The kind of call.
    pub call: String,
}

/// An open session.
#[derive(Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub id: SessionId,
    pub map_min: MapVersion,
    pub volume: VolumeRecord,
}

/// A session that has ended.
#[derive(Serialize, Deserialize)]
pub(crate) struct OverRecord {
    pub session: SessionId,
    pub reason: String,
    pub unmounted: bool,
}

/// The outcome of a call that must not take effect twice.
#[allow(clippy::large_enum_variant, reason = "one lives at a time, while it is written or read")]
#[derive(Serialize, Deserialize)]
pub(crate) enum CachedReply {
    /// The service has answered its mutation.
    Answered { call: String, at: LogIndex, result: Result<Outcome, NamespaceError> },
    /// It has written to this range.
    Wrote { offset: u64, length: u32 },
    /// Storage was told to zero its range. The file has yet to grow to `size`.
    Zeroed { size: Option<u64> },
    /// It has consumed the report of a lost write.
    Failed { call: String, why: Loss },
}

/// A contended write that storage has, read back from the record of its request.
pub(crate) struct StoredWrite {
    pub sequence: Sequence,
    pub chunk: ChunkKey,
    /// Its offset in the file.
    pub start: u64,
    pub data: Bytes,
}

/// A file in use. The time of its last write changes often, and has a record of its own.
#[derive(Serialize, Deserialize)]
pub(crate) struct FileRecord {
    pub base: Attributes,
    pub state: FileState,
}

/// The part of a file whose change causes a new record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileState {
    pub generation: Generation,
    pub size: u64,
    pub size_bound: u64,
    pub is_gone: bool,
    pub is_reserved: bool,
    pub is_recorded_writer: bool,
    pub uncommitted_end: u64,
    /// The service recovers `uncommitted_end` from storage if the session ends.
    pub is_size_recoverable: bool,
    pub clear_set_ids: bool,
    pub sparse: bool,
    /// It was opened under a read lease, and the service does not know.
    pub is_unrecorded: bool,
    /// The `seq` of its write lease or delegation.
    pub lease_seq: Option<LogIndex>,
    /// An error that some call has yet to report.
    pub error: Option<Loss>,
}

impl FileState {
    /// Whether a sync has to commit anything that the service cannot recover. `has_mtime`: a write time is uncommitted.
    pub fn needs_commit(&self, has_mtime: bool) -> bool {
        let has_grown = self.uncommitted_end > self.size;
        !self.is_gone && (self.clear_set_ids || self.sparse || (!self.is_size_recoverable && (has_grown || has_mtime)))
    }
}

/// Why writes were lost, as far as callers can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Loss {
    NoSpace,
    Other,
    Dropped,
}

impl Loss {
    pub fn of(error: &ClientError) -> Self {
        match error {
            ClientError::NoSpace => Self::NoSpace,
            ClientError::Dropped => Self::Dropped,
            _ => Self::Other,
        }
    }
}

impl From<Loss> for ClientError {
    fn from(loss: Loss) -> Self {
        match loss {
            Loss::NoSpace => Self::NoSpace,
            Loss::Dropped => Self::Dropped,
            Loss::Other => Self::Protocol { detail: "bytes were lost before this client took over" },
        }
    }
}

/// The result to cache for a mutation. There is none if the call is to be tried again.
pub(crate) fn final_result(answer: &Answer) -> Option<Result<Outcome, NamespaceError>> {
    match &answer.result {
        Ok(Response::Outcome(Outcome::OpenElsewhere { .. } | Outcome::Aborted)) => None,
        Ok(Response::Outcome(outcome)) => Some(Ok(outcome.clone())),
        Err(MetadataError::Namespace(error)) => Some(Err(*error)),
        Ok(_) | Err(_) => None,
    }
}

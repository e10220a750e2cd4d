//! Writes that had not reached the cluster when their session ended. The shell quarantines them.

use super::records::{FileRecord, OVER, Origin, OverRecord, SESSION, SessionRecord};
use crate::recovery_journal::{Change, JournalRecords, Key, Kind, Value};
use bytes::Bytes;
use holdfast_types::{InodeId, SessionId};
use holdfast_wire::namespace::Mutation;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The lost writes of one file.
#[derive(Clone, PartialEq, Eq)]
pub struct LostFile {
    /// The file.
    pub inode: InodeId,
    /// Its last known path from the volume's root, without a leading `/`. `None`: it has no name, or none was cached.
    pub path: Option<Bytes>,
    /// Its size in bytes as local callers saw it.
    pub size: u64,
    /// The size that other hosts see, as far as this mount knows. Bytes beyond it are lost even if storage has them.
    pub committed: u64,
    /// Bytes with their offsets, in the order of writing: where two overlap, the later one counts.
    pub pieces: Vec<(u64, Bytes)>,
}

/// The record of a [`LostFile`]. The pieces are the record's data.
#[derive(Serialize, Deserialize)]
struct LostRecord {
    path: Option<Bytes>,
    size: u64,
    committed: u64,
    offsets: Vec<u64>,
}

impl LostFile {
    /// The total length of the pieces.
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|(_, piece)| piece.len() as u64).sum()
    }

    pub(super) fn record(&self) -> Change {
        let (offsets, data) = self.pieces.iter().cloned().unzip();
        let record = LostRecord { path: self.path.clone(), size: self.size, committed: self.committed, offsets };
        Change::Put(Key(Kind::Lost, self.inode.0, 0), Value::of(&record, data))
    }

    fn of_record(inode: InodeId, value: &Value) -> Option<Self> {
        let LostRecord { path, size, committed, offsets } = value.read().ok()?;
        let pieces = offsets.into_iter().zip(value.data.iter().cloned()).collect();
        Some(Self { inode, path, size, committed, pieces })
    }

    /// What a journaled file loses if no worker takes over.
    fn of_file(inode: InodeId, value: &Value, journaled: &JournalRecords) -> Option<Self> {
        let state = value.read::<FileRecord>().ok().filter(|record| !record.state.is_gone)?.state;
        let pieces = journaled.all_of(Kind::Bytes, inode.0);
        let pieces: Vec<(u64, Bytes)> =
            pieces.flat_map(|(key, value)| value.data.iter().map(|piece| (key.2, piece.clone()))).collect();
        let committed = if state.is_size_recoverable { state.uncommitted_end } else { state.size };
        let ends = pieces.iter().map(|(at, piece)| at + piece.len() as u64);
        let size = ends.fold(committed.max(state.uncommitted_end), u64::max);
        let is_cut_short = state.uncommitted_end > committed;
        (is_cut_short || !pieces.is_empty()).then_some(Self { inode, path: None, size, committed, pieces })
    }
}

impl fmt::Debug for LostFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<_> = self.pieces.iter().map(|(at, piece)| *at..*at + piece.len() as u64).collect();
        write!(f, "{} {:?}: {:?} of {} bytes, {} published", self.inode, self.path, ranges, self.size, self.committed)
    }
}

impl JournalRecords {
    /// The writes that are lost already, or will be if no worker takes over.
    pub fn lost(&self) -> Vec<LostFile> {
        let left = self.of(Kind::File).filter_map(|(key, value)| LostFile::of_file(InodeId(key.1), value, self));
        self.unquarantined().into_iter().chain(left).collect()
    }

    /// What ended sessions have lost, as far as it is not quarantined yet.
    pub(crate) fn unquarantined(&self) -> Vec<LostFile> {
        self.of(Kind::Lost).filter_map(|(key, value)| LostFile::of_record(InodeId(key.1), value)).collect()
    }

    /// The number of asynchronous directory operations that were acknowledged and may be uncommitted.
    pub fn changes_lost(&self) -> usize {
        let sent = self.of(Kind::Mutation).filter_map(|(_, value)| value.read::<(Option<Origin>, Mutation)>().ok());
        let of_one = |(_, mutation)| if let Mutation::AsyncOps { changes, .. } = mutation { changes.len() } else { 0 };
        self.of(Kind::AsyncOp).count() + sent.map(of_one).sum::<usize>()
    }

    /// The session, if there was one.
    pub fn session(&self) -> Option<SessionId> {
        let over = || self.get(OVER)?.read::<OverRecord>().ok().map(|record| record.session);
        let open = self.get(SESSION).and_then(|value| value.read::<SessionRecord>().ok());
        open.map(|record| record.id).or_else(over)
    }
}

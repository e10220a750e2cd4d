//! Writes files to the recovery journal, and restores them from it. A step that changes nothing writes nothing.

use super::open::Record;
use super::size::WriteAttributes;
use super::state::File;
use super::writeback::Flush;
use crate::journal::{FileRecord, FileState, Journal, Loss, StoredWrite};
use crate::lease::Leases;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use bytes::Bytes;
use holdfast_types::{InodeId, Instant, LogIndex, Sequence, Timestamp};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::lease::Rights;
use std::collections::{BTreeMap, BTreeSet};

/// What the journal has of each file.
#[derive(Default)]
pub(crate) struct Snapshots {
    marked: BTreeSet<InodeId>,
    written: BTreeMap<InodeId, (FileState, Option<Timestamp>)>,
    /// The files whose lease is recorded as a turn, each with the key of that record.
    turns: BTreeMap<InodeId, Key>,
    /// Contended writes that are stored and not yet confirmed.
    stored: BTreeMap<InodeId, BTreeSet<Sequence>>,
}

impl Snapshots {
    pub(super) fn mark(&mut self, inode: InodeId) {
        self.marked.insert(inode);
    }

    pub(super) fn next_marked(&mut self) -> Option<InodeId> {
        self.marked.pop_first()
    }

    /// Keeps a contended write in the journal, marked as stored, until it is confirmed.
    pub fn on_stored(&mut self, journal: &mut Journal, inode: InodeId, sequence: Sequence) {
        if journal.is_on() {
            journal.put(Key(Kind::Change, sequence.0, 1), &());
            self.stored.entry(inode).or_default().insert(sequence);
        }
    }

    pub(super) fn write(&mut self, journal: &mut Journal, leases: &Leases, inode: InodeId, file: Option<&mut File>) {
        if let Some(stored) = self.stored.remove(&inode) {
            let undecided = file.iter().flat_map(|file| file.data.undecided()).filter_map(|flush| flush.sequence);
            let kept: BTreeSet<Sequence> = undecided.filter(|sequence| stored.contains(sequence)).collect();
            for sequence in stored.difference(&kept) {
                journal.forget(Kind::Change, sequence.0);
            }
            self.stored.extend((!kept.is_empty()).then_some((inode, kept)));
        }
        let turn = (file.is_some() && leases.is_turn(inode)).then(|| turn_key(inode, leases.is_beside_readers(inode)));
        if turn != self.turns.get(&inode).copied() {
            if let Some(key) = self.turns.remove(&inode) {
                journal.remove(key);
            }
            if let Some(key) = turn {
                self.turns.insert(inode, key);
                journal.put(key, &());
            }
        }
        let Some(file) = file else {
            if self.written.remove(&inode).is_some() {
                for kind in [Kind::File, Kind::Written, Kind::Bytes] {
                    journal.forget(kind, inode.0);
                }
            }
            return;
        };
        let state = state_of(file, leases);
        let mtime = file.size.attributes().mtime;
        let (old_state, old_mtime) = self.written.insert(inode, (state, mtime)).unzip();
        if old_state != Some(state) {
            journal.put(Key(Kind::File, inode.0, 0), &FileRecord { base: file.base().clone(), state });
        }
        match mtime {
            _ if old_mtime.flatten() == mtime => {}
            Some(mtime) => journal.put(Key(Kind::Written, inode.0, 0), &mtime),
            None => journal.remove(Key(Kind::Written, inode.0, 0)),
        }
        for (at, bytes) in file.data.take_journal_changes() {
            match bytes {
                Some(bytes) => journal.put_data(Key(Kind::Bytes, inode.0, at), bytes),
                None => journal.remove(Key(Kind::Bytes, inode.0, at)),
            }
        }
    }
}

/// A worker of release 0.3.0 takes a turn beside readers for a delegation, and releases it.
fn turn_key(inode: InodeId, is_beside_readers: bool) -> Key {
    Key(Kind::Turn, inode.0, is_beside_readers.into())
}

/// The rights of the lease that a file's record names.
pub(crate) fn lease_rights(journaled: &JournalRecords, inode: InodeId) -> Rights {
    if journaled.get(turn_key(inode, false)).is_some() {
        Rights::APPEND
    } else if journaled.get(turn_key(inode, true)).is_some() {
        Rights::BESIDE_READERS
    } else {
        Rights::DELEGATION
    }
}

fn state_of(file: &File, leases: &Leases) -> FileState {
    let inode = file.inode();
    let base = file.base();
    let attributes = file.size.attributes();
    // A new worker completes the close in flight, which ends a delegation.
    let lease = leases
        .own(inode, Rights::BUFFER_DATA)
        .filter(|lease| lease.rights != Rights::DELEGATION || !file.open.is_closing());
    FileState {
        generation: base.generation,
        size: base.size,
        size_bound: base.size_bound,
        is_gone: file.is_gone(),
        is_reserved: file.size.is_reserved(),
        is_recorded_writer: file.open.is_recorded_writer(),
        uncommitted_end: file.size.uncommitted_end(),
        is_size_recoverable: file.is_size_recoverable() && leases.covers(inode, Rights::DEFER_SIZE),
        clear_set_ids: attributes.clear_set_ids,
        sparse: attributes.sparse,
        is_unrecorded: file.is_unrecorded() && !leases.covers(inode, Rights::OPEN),
        lease_seq: lease.map(|lease| LogIndex(lease.seq)),
        error: file.losses.pending().map(Loss::of),
    }
}

/// Restores a file that was just added to the table.
pub(crate) fn restore(file: &mut File, state: &FileState, mtime: Option<Timestamp>) {
    if state.is_gone {
        file.on_gone();
    }
    file.open.note(Record::Maybe, state.is_recorded_writer);
    file.size.set_reserved(state.is_reserved);
    file.size.restore(WriteAttributes { mtime, clear_set_ids: state.clear_set_ids, sparse: state.sparse });
    file.size.extend(state.uncommitted_end);
    file.retained.add_missing(state.uncommitted_end);
    if state.is_size_recoverable {
        file.size.on_marked(state.uncommitted_end);
    }
    if let Some(error) = state.error {
        file.losses.add(error.into(), false, []);
    }
}

/// Restores acknowledged bytes as dirty.
pub(crate) fn restore_bytes(file: &mut File, at: u64, data: &[Bytes], since: Instant) {
    let number = file.data.next_number();
    file.data.enable_journal();
    for bytes in data.iter() {
        file.insert(at, bytes.clone(), number, since);
    }
    file.losses.acknowledge(number);
    // The journal does not say whether a `close` relies on that.
    file.data.keep_together();
    if file.mode().is_through() {
        file.fresh.require(number);
    }
}

/// Turns restored bytes into a contended write that storage has, except where they were overwritten since. Sending them
/// again could undo another host's write. Call it for the newest write first.
pub(crate) fn restore_stored(file: &mut File, journaled: &JournalRecords, write: &StoredWrite) {
    let written = ByteRange::new(write.start, write.start + write.data.len() as u64);
    let records = journaled.all_of(Kind::Bytes, file.inode().0);
    for (at, piece) in records.flat_map(|(key, value)| value.data.iter().map(|piece| (key.2, piece))) {
        let part = ByteRange::new(at, at + piece.len() as u64).within(written);
        if part.is_empty() {
            continue;
        }
        // Storage has the old bytes of an overwritten part, which a punched hole must remove.
        file.restore_stored(write.chunk.generation, part.end);
        let slice = |bytes: &Bytes, at: u64| bytes.slice((part.start - at) as usize..(part.end - at) as usize);
        let dirty: u64 = file.data.dirty().ranges(part).map(ByteRange::bytes).sum();
        if dirty == part.bytes() && slice(piece, at) == slice(&write.data, write.start) {
            let flush = file.data.take(part.start, part.end, write.chunk.generation);
            file.data.push_unconfirmed(Flush { sequence: Some(write.sequence), ..flush });
        }
    }
}

//! The incarnations that a disk's directory has been through. A restored copy lacks those begun after it was taken.
//!
//! ```text
//! history:  "HFLIVES1" | entries, by ascending incarnation | crc32 of all before it
//! entry:    incarnation (8) | journal position (8) | closed (1)
//! ```
//! Little-endian. The file is replaced as a whole before the identity file names a new incarnation, and at a clean
//! stop. The next start gives an entry the position at which its incarnation ended. That is lower in a copy that was
//! taken while the incarnation ran.
//! * Reading drops each entry whose incarnation is above the identity file's, or whose position is beyond the end of
//!   the journal. If a restore rolled back those files but left this one in place, the disk therefore does not claim
//!   incarnations whose data it has lost.
//! * Release 0.1.0 does not update this file, and adds one to the incarnation at each start. Reading therefore fills in
//!   a short gap between the last entry and the identity file's incarnation.

use super::error::OpenError;
use super::identity;
use holdfast_journal::Disk;
use holdfast_types::Incarnation;
use holdfast_types::checksum::crc32;
use holdfast_wire::evidence::IncarnationRecord;
use std::collections::BTreeMap;

const NAME: &str = "history";
const MAGIC: &[u8; 8] = b"HFLIVES1";
const ENTRY_BYTES: usize = 17;
/// The maximum number of entries. A disk proves its membership by listing the incarnation that the cluster map names.
/// This limit keeps that entry through 18 hours of one restart per second.
const ENTRIES_MAX: usize = 1 << 16;
/// The largest gap that reading fills in for starts by release 0.1.0, which left no entries.
const COUNTED_MAX: u64 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    record: IncarnationRecord,
    /// The journal was durable up to here when the entry was written.
    position: u64,
}

/// The contents of the history file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    entries: Vec<Entry>,
}

impl History {
    /// Reads the history of a directory whose identity file names `newest` and whose journal ends at `position`.
    pub(super) fn read<D: Disk>(disk: &D, newest: Incarnation, position: u64) -> Result<Self, OpenError> {
        let bytes_max = MAGIC.len() + ENTRIES_MAX * ENTRY_BYTES + 4;
        let mut history = match identity::read_file(disk, NAME, bytes_max as u64)? {
            Some(bytes) => {
                Self::decode(&bytes).ok_or_else(|| OpenError::Damaged("the history file fails its checksum".into()))?
            }
            None => Self::default(),
        };
        history.entries.retain(|entry| entry.record.incarnation <= newest);
        let recorded = history.entries.last().map_or(0, |entry| entry.record.incarnation.0);
        if history.entries.last().is_some_and(|entry| entry.position > position) {
            history.entries.retain(|entry| entry.position <= position);
        } else {
            let counted = recorded.max(newest.0.saturating_sub(COUNTED_MAX)) + 1..=newest.0;
            let record = |number| IncarnationRecord { incarnation: Incarnation(number), closed: false };
            history.entries.extend(counted.map(|number| Entry { record: record(number), position: 0 }));
        }
        Ok(history)
    }

    /// Notes where the last incarnation has left the journal. [`Self::begin`] makes that durable.
    pub(super) fn end_last(&mut self, position: u64) {
        if let Some(last) = self.entries.last_mut() {
            last.position = position;
        }
    }

    /// Records a new incarnation, greater than all others. Durable on return.
    pub(super) fn begin<D: Disk>(
        &mut self,
        disk: &D,
        incarnation: Incarnation,
        position: u64,
    ) -> Result<(), OpenError> {
        self.entries.push(Entry { record: IncarnationRecord { incarnation, closed: false }, position });
        self.entries.drain(..self.entries.len().saturating_sub(ENTRIES_MAX));
        identity::replace_file(disk, NAME, &self.encode())
    }

    /// Records that the current incarnation writes nothing after `position`. Durable on return.
    pub(super) fn close<D: Disk>(&mut self, disk: &D, position: u64) -> Result<(), OpenError> {
        let current = self.entries.last_mut().expect("an incarnation has begun");
        current.record.closed = true;
        current.position = position;
        identity::replace_file(disk, NAME, &self.encode())
    }

    /// The incarnations before the current one, ascending.
    pub(super) fn earlier(&self) -> Vec<IncarnationRecord> {
        self.earlier_entries().iter().map(|entry| entry.record).collect()
    }

    /// The journal position at which each of them ended.
    pub(super) fn ends(&self) -> BTreeMap<Incarnation, u64> {
        self.earlier_entries().iter().map(|entry| (entry.record.incarnation, entry.position)).collect()
    }

    fn earlier_entries(&self) -> &[Entry] {
        &self.entries[..self.entries.len().saturating_sub(1)]
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        for Entry { record, position } in &self.entries {
            out.extend(record.incarnation.0.to_le_bytes());
            out.extend(position.to_le_bytes());
            out.push(u8::from(record.closed));
        }
        out.extend(crc32(&out).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (summed, sum) = bytes.split_last_chunk::<4>()?;
        let (entries, rest) = summed.strip_prefix(MAGIC)?.as_chunks::<ENTRY_BYTES>();
        let entry = |bytes: &[u8; ENTRY_BYTES]| {
            let long = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
            Entry {
                record: IncarnationRecord { incarnation: Incarnation(long(0)), closed: bytes[16] == 1 },
                position: long(8),
            }
        };
        let sound = rest.is_empty() && crc32(summed) == u32::from_le_bytes(*sum);
        sound.then(|| Self { entries: entries.iter().map(entry).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_journal::MemoryDisk;

    /// Incarnation 10 closed at position 150, incarnation 20 began at 200.
    fn disk() -> MemoryDisk {
        let disk = MemoryDisk::new(1);
        let mut history = History::default();
        history.begin(&disk, Incarnation(10), 100).unwrap();
        history.close(&disk, 150).unwrap();
        history.begin(&disk, Incarnation(20), 200).unwrap();
        disk
    }

    fn records(disk: &MemoryDisk, newest: u64, position: u64) -> Vec<(u64, bool)> {
        let history = History::read(disk, Incarnation(newest), position).unwrap();
        history.entries.iter().map(|entry| (entry.record.incarnation.0, entry.record.closed)).collect()
    }

    #[test]
    fn the_history_claims_no_more_than_the_identity_file_and_the_journal_support() {
        let disk = disk();
        assert_eq!(records(&disk, 20, 200), [(10, true), (20, false)]);
        assert_eq!(records(&disk, 10, 200), [(10, true)], "an older identity file");
        assert_eq!(records(&disk, 20, 199), [(10, true)], "an older journal");
        assert_eq!(records(&disk, 20, 149), [], "a journal from before the clean stop");
    }

    #[test]
    fn starts_by_the_first_release_are_filled_in() {
        assert_eq!(records(&disk(), 22, 300), [(10, true), (20, false), (21, false), (22, false)]);
        let upgraded = records(&MemoryDisk::new(1), 5000, 300);
        assert_eq!((upgraded.len() as u64, upgraded.last()), (COUNTED_MAX, Some(&(5000, false))));
    }

    #[test]
    fn the_bytes_are_frozen_and_damage_is_noticed() {
        let disk = disk();
        let bytes = identity::read_file(&disk, NAME, 100).unwrap().unwrap();
        let entries = b"HFLIVES1\x0a\0\0\0\0\0\0\0\x96\0\0\0\0\0\0\0\x01\x14\0\0\0\0\0\0\0\xc8\0\0\0\0\0\0\0\0";
        assert_eq!(bytes, [&entries[..], &crc32(entries).to_le_bytes()].concat());
        disk.flip_bit(NAME, 24).unwrap();
        assert!(matches!(History::read(&disk, Incarnation(20), 200), Err(OpenError::Damaged(_))));
    }
}

//! The committed entries that a replica has yet to apply.
//!
//! No client waits for a follower's tables, but the leader waits for its log. The next append tells a follower that the
//! last one is committed, so applying at once would delay every acknowledgement. A follower instead applies the entries
//! of a tick together, which also writes a row that they all change only once.

use raft::eraftpb::{Entry, EntryType};

/// Entries of this many bytes do not wait for the tick. By eye: a few hundred changes.
const BYTES_MAX: usize = 16 << 10;

/// Committed entries, in order.
#[derive(Default)]
pub(super) struct Unapplied {
    entries: Vec<Entry>,
    bytes: usize,
    is_due: bool,
}

impl Unapplied {
    /// Adds the next entries. A membership change never waits, because Raft acts on it only once it is applied.
    pub(super) fn extend(&mut self, entries: Vec<Entry>) {
        self.bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.is_due |= self.bytes >= BYTES_MAX;
        self.is_due |= entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        self.entries.extend(entries);
    }

    /// Makes the present entries due.
    pub(super) fn tick(&mut self) {
        self.is_due |= !self.entries.is_empty();
    }

    /// Takes all entries, or none if they may wait and are not due.
    pub(super) fn take(&mut self, may_wait: bool) -> Vec<Entry> {
        if may_wait && !self.is_due { Vec::new() } else { std::mem::take(self).entries }
    }
}

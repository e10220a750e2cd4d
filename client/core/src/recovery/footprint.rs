//! The mount's footprint: what it notes while its session lives, and what an attempt to resume keeps of that.

use super::lock_names::LockNames;
use super::replay::PlacedAppend;
use crate::file::retained;
use crate::journal::LostFile;
use crate::recovery_journal::{Key, Kind};
use holdfast_types::{InodeId, LogIndex};
use holdfast_wire::footprint::{Contact, Footprint};
use holdfast_wire::namespace::LogEnd;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The record of a [`Statement`]. Release 0.3.0 does not read it, and resumes by the claim alone.
pub(crate) const STATEMENT: Key = Key(Kind::Session, 40, 0);

/// What the mount notes in case it is fenced. It outlasts a session, but not a worker.
#[derive(Default)]
pub(crate) struct Notes {
    pub lock_names: LockNames,
    /// The last two answers of the leader, the older first.
    contacts: Option<[Contact; 2]>,
    /// The index of the mount's newest answered mutation.
    mutated_at: LogIndex,
}

impl Notes {
    /// The leader has answered an attach or a renewal.
    pub fn on_contact(&mut self, contact: Contact) {
        self.contacts = Some([self.contacts.map_or(contact, |[_, newer]| newer), contact]);
    }

    /// The leader has answered a mutation at this index.
    pub fn on_mutated(&mut self, at: LogIndex) {
        self.mutated_at = self.mutated_at.max(at);
    }

    pub fn mutated_at(&self) -> LogIndex {
        self.mutated_at
    }

    /// A moment before the mount fell silent. The newest answer may have waited in a socket during a pause.
    pub fn contact(&self) -> Contact {
        self.contacts.map(|[older, _]| older).unwrap_or_default()
    }
}

/// The footprint at the end of a session.
#[derive(Serialize, Deserialize)]
pub(crate) struct Statement {
    pub footprint: Footprint,
    pub tails: BTreeMap<InodeId, Tail>,
}

/// The acknowledged appends that a shared log may lack, by their old offsets.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Tail {
    pub start: u64,
    /// The start if the unanswered size commit was applied.
    pub start_if_committed: u64,
    pub end: u64,
}

impl Tail {
    /// The leader has found the log this long in storage, so it has the appends up to there.
    pub fn on_recovered(&mut self, length: u64) {
        self.start = self.start.max(length);
        self.start_if_committed = self.start_if_committed.max(length);
    }

    /// Whether the unanswered size commit has put an append into the log.
    pub fn has_committed(self, append: PlacedAppend, log: &LogEnd) -> bool {
        let end = append.offset + u64::from(append.length);
        log.is_commit_applied && self.start <= append.offset && end <= self.start_if_committed
    }

    /// Moves the appends that the log lacks to its new end, and drops the other bytes.
    pub fn relocate(self, lost: &mut LostFile, log: &LogEnd) {
        let start = if log.is_commit_applied { self.start_if_committed } else { self.start };
        let pieces = retained::flatten(&std::mem::take(&mut lost.pieces));
        lost.committed = log.attributes.size;
        lost.size = lost.committed;
        for (at, piece) in pieces {
            let within = |offset: u64| offset.saturating_sub(at).min(piece.len() as u64) as usize;
            let range = within(start)..within(self.end);
            if !range.is_empty() {
                lost.pieces.push((lost.size, piece.slice(range.clone())));
                lost.size += range.len() as u64;
            }
        }
    }
}

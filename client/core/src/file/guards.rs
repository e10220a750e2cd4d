//! The guards ([`holdfast_wire::guard`]) that this mount's files need, and those that the service has on record.
//!
//! Invariants:
//! * A file is in the recovery journal while it needs a guard, or while the service may have one on record.
//! * At most one request about a file's guard is in flight, so that the service applies them in order.

use crate::call::HandleId;
use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::InodeId;
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::codec::CodecError;
use holdfast_wire::guard::Guard;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The first number of the journal keys. The second is the inode.
const GUARDS: u64 = 32;

/// Why a file needs a guard. This is the journal's record.
#[derive(Default, Serialize, Deserialize)]
struct Uses {
    /// The handles through which processes run it.
    programs: BTreeSet<HandleId>,
    is_shared_memory: bool,
    /// The pages with unfinished stores. The next worker knows of no stores, and clears this guard.
    #[serde(skip)]
    pages: Vec<ByteRange>,
    /// Direct overwrites go without a turn. The next worker clears this guard too.
    #[serde(skip)]
    overwrites: bool,
}

impl Uses {
    fn guard(&self) -> Option<Guard> {
        match (self.is_shared_memory, self.programs.is_empty()) {
            // It excludes all that the other guard does.
            (true, _) => Some(Guard::SharedMemory),
            (false, false) => Some(Guard::Program),
            (false, true) if !self.pages.is_empty() => Some(Guard::Pages(self.pages.clone())),
            (false, true) => self.overwrites.then_some(Guard::Overwrites),
        }
    }
}

/// What the service has on record.
#[derive(PartialEq, Eq)]
enum Recorded {
    Known(Option<Guard>),
    /// A request is in flight. `had_none`: the service had no guard before it.
    Changing {
        had_none: bool,
    },
    /// A previous worker may have changed it, or a change was refused.
    Unknown,
}

struct Entry {
    uses: Uses,
    recorded: Recorded,
}

impl Entry {
    fn is_changing(&self) -> bool {
        matches!(self.recorded, Recorded::Changing { .. })
    }
}

/// The open files bound the number of entries.
#[derive(Default)]
pub(crate) struct Guards {
    files: BTreeMap<InodeId, Entry>,
    /// Files whose uses have changed since they were last journaled.
    touched: BTreeSet<InodeId>,
}

impl Guards {
    pub fn restore(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let mut files = BTreeMap::new();
        for (Key(_, _, inode), value) in journaled.all_of(Kind::Session, GUARDS) {
            files.insert(InodeId(*inode), Entry { uses: value.read()?, recorded: Recorded::Unknown });
        }
        Ok(Self { files, touched: BTreeSet::new() })
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.files.keys().copied()
    }

    pub fn has(&self, inode: InodeId) -> bool {
        self.files.contains_key(&inode)
    }

    /// The guard that a file needs.
    pub fn needed(&self, inode: InodeId) -> Option<Guard> {
        self.files.get(&inode)?.uses.guard()
    }

    /// Whether the service has exactly the guard that a file needs.
    pub fn is_recorded(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_none_or(|entry| entry.recorded == Recorded::Known(entry.uses.guard()))
    }

    pub fn are_all_recorded(&self) -> bool {
        self.inodes().all(|inode| self.is_recorded(inode))
    }

    pub fn is_changing(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(Entry::is_changing)
    }

    fn entry(&mut self, inode: InodeId) -> &mut Entry {
        self.touched.insert(inode);
        self.files.entry(inode).or_insert_with(|| Entry { uses: Uses::default(), recorded: Recorded::Known(None) })
    }

    pub fn add_program(&mut self, inode: InodeId, handle: HandleId) {
        self.entry(inode).uses.programs.insert(handle);
    }

    pub fn set_shared_memory(&mut self, inode: InodeId, is_shared_memory: bool) {
        self.entry(inode).uses.is_shared_memory = is_shared_memory;
    }

    pub fn set_pages(&mut self, inode: InodeId, pages: &[ByteRange]) {
        if self.files.get(&inode).map(|entry| entry.uses.pages.as_slice()).unwrap_or_default() != pages {
            self.entry(inode).uses.pages = pages.to_vec();
        }
    }

    pub fn set_overwrites(&mut self, inode: InodeId, overwrites: bool) {
        if self.files.get(&inode).is_some_and(|entry| entry.uses.overwrites) != overwrites {
            self.entry(inode).uses.overwrites = overwrites;
        }
    }

    /// Ends the uses whose handles are closed.
    pub fn drop_closed(&mut self, inode: InodeId, is_open: impl Fn(HandleId) -> bool, has_writers: bool) {
        let Some(Entry { uses, .. }) = self.files.get_mut(&inode) else { return };
        let before = (uses.programs.len(), uses.is_shared_memory);
        uses.programs.retain(|handle| is_open(*handle));
        uses.is_shared_memory &= has_writers;
        uses.overwrites &= has_writers;
        if before != (uses.programs.len(), uses.is_shared_memory) {
            self.touched.insert(inode);
        }
    }

    pub fn begin_change(&mut self, inode: InodeId) {
        let entry = self.entry(inode);
        assert!(!entry.is_changing(), "the guard of {inode} is changing already");
        entry.recorded = Recorded::Changing { had_none: entry.recorded == Recorded::Known(None) };
    }

    /// The service has kept what it had.
    pub fn on_refused(&mut self, inode: InodeId) {
        let Some(entry) = self.files.get_mut(&inode) else { return };
        let had_none = entry.recorded == Recorded::Changing { had_none: true };
        entry.recorded = if had_none { Recorded::Known(None) } else { Recorded::Unknown };
        self.forget_unused(inode);
    }

    /// The service has this guard on record. Forgets a file that neither has nor needs one.
    pub fn set_recorded(&mut self, inode: InodeId, guard: Option<Guard>) {
        let Some(entry) = self.files.get_mut(&inode) else { return };
        entry.recorded = Recorded::Known(guard);
        self.forget_unused(inode);
    }

    pub fn forget_unused(&mut self, inode: InodeId) {
        if self.needed(inode).is_none() && self.is_recorded(inode) && self.files.remove(&inode).is_some() {
            self.touched.insert(inode);
        }
    }

    /// A request of the previous worker may have been applied after this worker's.
    pub fn distrust(&mut self) {
        let settled = self.files.values_mut().filter(|entry| !entry.is_changing());
        for entry in settled {
            entry.recorded = Recorded::Unknown;
        }
    }

    /// The service has dropped the session's guards, and the journal its records. The programs go on.
    pub fn on_session_ended(&mut self) {
        for entry in self.files.values_mut() {
            entry.recorded = Recorded::Known(None);
            entry.uses.pages.clear();
            entry.uses.overwrites = false;
        }
        self.touched.extend(self.files.keys());
    }

    pub fn journal(&mut self, journal: &mut Journal) {
        while let Some(inode) = self.touched.pop_first() {
            let key = Key(Kind::Session, GUARDS, inode.0);
            match self.files.get(&inode) {
                Some(entry) => journal.put(key, &entry.uses),
                None => journal.remove(key),
            }
        }
    }
}

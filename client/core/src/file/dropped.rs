//! The open files and the names that must yet report changes dropped with an ended session.
//!
//! The mount's next sync, and the next `fsync` of each file or directory, fail through `losses.rs`. In addition:
//! * Every descriptor that was open for writing fails its own next `fsync`, even if another was told before.
//! * Until then it fails `read` and `close`, so that a database cannot read back an old page and build on it. Buffered
//!   writes go on, for programs that never sync.
//! * A descriptor of a file that no longer exists fails for good.
//! * The first rename of the file over another fails, so that a truncated file does not replace a good one.

use crate::call::HandleId;
use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::InodeId;
use holdfast_wire::codec::CodecError;
use std::collections::{BTreeMap, BTreeSet};

const HANDLES: u64 = 6;
const FILES: u64 = 7;

/// Outlives the session and the worker.
#[derive(Default)]
pub(crate) struct Dropped {
    /// Each with whether its file is gone.
    handles: BTreeMap<HandleId, bool>,
    files: BTreeSet<InodeId>,
}

impl Dropped {
    /// What the previous worker had on record.
    pub fn recover(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let handles = journaled.all_of(Kind::Session, HANDLES).map(|(key, value)| Ok((HandleId(key.2), value.read()?)));
        let files = journaled.all_of(Kind::Session, FILES).map(|(key, _)| InodeId(key.2)).collect();
        Ok(Self { handles: handles.collect::<Result<_, CodecError>>()?, files })
    }

    /// Writes all records anew.
    pub fn record(&self, journal: &mut Journal) {
        for (handle, gone) in &self.handles {
            journal.put(Key(Kind::Session, HANDLES, handle.0), gone);
        }
        for inode in &self.files {
            journal.put(Key(Kind::Session, FILES, inode.0), &());
        }
    }

    /// A file has lost data. Call [`Self::record`] afterwards.
    pub fn add_file(&mut self, inode: InodeId) {
        self.files.insert(inode);
    }

    /// A descriptor is to report a loss. Call [`Self::record`] afterwards.
    pub fn add_handle(&mut self, handle: HandleId, gone: bool) {
        *self.handles.entry(handle).or_default() |= gone;
    }

    /// Whether a descriptor has a loss to report.
    pub fn concerns(&self, handle: HandleId) -> bool {
        self.handles.contains_key(&handle)
    }

    /// Whether a descriptor's file no longer exists.
    pub fn is_gone(&self, handle: HandleId) -> bool {
        self.handles.get(&handle) == Some(&true)
    }

    /// Whether a sync through a descriptor fails.
    pub fn take_handle(&mut self, handle: HandleId, journal: &mut Journal) -> bool {
        self.is_gone(handle) || self.release(handle, journal)
    }

    /// Forgets a descriptor. Returns whether it had a loss to report.
    pub fn release(&mut self, handle: HandleId, journal: &mut Journal) -> bool {
        self.handles.remove(&handle).inspect(|_| journal.remove(Key(Kind::Session, HANDLES, handle.0))).is_some()
    }

    /// Whether any rename could fail.
    pub fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Whether a file has lost data that no sync or rename has reported.
    pub fn take_file(&mut self, inode: InodeId, journal: &mut Journal) -> bool {
        self.files.take(&inode).inspect(|_| journal.remove(Key(Kind::Session, FILES, inode.0))).is_some()
    }
}

//! Writes that the cluster has refused during a session, and the calls that have yet to report that.
//!
//! * The next `close` or `fsync` of the file fails, through any handle.
//! * If the writes were acknowledged, each handle that was open for writing fails once too, as does the next sync of
//!   the mount.
//! * If no writer was told, the next `fsync` of the file fails, however much later it is opened.
//! * The unmount fails unless a writer or an `fsync` was told. A sync of the mount does not count, because `sync` and
//!   `umount` discard its result.

use super::dropped::Dropped;
use crate::call::HandleId;
use crate::error::ClientError;
use crate::journal::{Journal, Loss};
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_types::InodeId;
use holdfast_wire::codec::CodecError;
use holdfast_wire::namespace::NamespaceError;
use std::collections::{BTreeMap, BTreeSet};

/// The writes that fail after a loss, until a `close` or `fsync` reports it. One is too few: the kernel splits a
/// write(2) and turns an error in the middle into a short write. All are too many: a program that never syncs or closes
/// must be able to go on.
const WRITES_REFUSED: u8 = 2;

/// Records beside the session's own, where the previous release does not look.
const UNSYNCED: Key = Key(Kind::Session, 1, 0);
const UNTOLD: u64 = 2;

/// The losses of one file.
#[derive(Default)]
pub(crate) struct FileLosses {
    last: Option<ClientError>,
    /// No call has reported it.
    is_unheard: bool,
    writes_refused: u8,
    /// Writers that have not reported it.
    untold: BTreeSet<HandleId>,
    /// Number of the newest write that was answered from the buffer, and what that was when a loss was last reported.
    acknowledged: u64,
    reported: u64,
    /// The service has granted the space for all writes up to this number.
    granted: u64,
}

impl FileLosses {
    /// The write with this number is answered before it is stored.
    pub fn acknowledge(&mut self, number: u64) {
        self.acknowledged = self.acknowledged.max(number);
    }

    pub fn on_granted(&mut self, number: u64) {
        self.granted = number;
    }

    /// The oldest write that an error affects, if none below `number` does. A limit cannot refuse what it has granted.
    pub fn first_lost(&self, number: u64, error: &ClientError) -> u64 {
        if *error == NamespaceError::Quota.into() { number.max(self.granted + 1) } else { number }
    }

    /// Whether a loss of the writes from `number` on may include acknowledged ones.
    pub fn is_acknowledged(&self, number: u64) -> bool {
        number.max(1) <= self.acknowledged
    }

    /// Journal a loss that `writers` are to report. `heard`: a waiting call reports it now.
    pub fn add(&mut self, error: ClientError, heard: bool, writers: impl IntoIterator<Item = HandleId>) {
        self.last = Some(error);
        self.untold.extend(writers);
        if !heard {
            self.is_unheard = true;
            self.writes_refused = 0;
        }
    }

    /// A writer was inherited from an earlier worker, which does not record the handles that it has told.
    pub fn inherit(&mut self, writer: HandleId) {
        self.untold.extend(self.last.is_some().then_some(writer));
    }

    /// A handle was told, or is gone.
    pub fn forget(&mut self, handle: HandleId) {
        self.untold.remove(&handle);
    }

    /// The error that some call has yet to report.
    pub fn pending(&self) -> Option<&ClientError> {
        self.last.as_ref().filter(|_| self.is_unheard || !self.untold.is_empty())
    }

    /// Whether a `close` or `fsync` through a handle fails.
    pub fn concerns(&self, handle: HandleId) -> bool {
        self.is_unheard || self.untold.contains(&handle)
    }

    /// The error for a `close` or `fsync`, once.
    pub fn take(&mut self, handle: Option<HandleId>) -> Option<ClientError> {
        let is_untold = handle.is_some_and(|handle| self.untold.remove(&handle));
        let is_unheard = std::mem::take(&mut self.is_unheard);
        self.last.clone().filter(|_| is_untold || is_unheard)
    }

    /// The error for a write.
    pub fn refuse_write(&mut self) -> Option<ClientError> {
        let error = self.last.clone().filter(|_| self.is_unheard && self.writes_refused < WRITES_REFUSED)?;
        self.writes_refused += 1;
        Some(error)
    }
}

/// The losses of acknowledged writes in the whole mount. They outlive their files and the worker.
#[derive(Default)]
pub(crate) struct MountLosses {
    pub dropped: Dropped,
    /// For the next sync of the mount.
    unsynced: Option<ClientError>,
    /// For the unmount.
    untold: BTreeMap<InodeId, ClientError>,
}

impl MountLosses {
    /// Reads the previous worker's records.
    pub fn restore(journaled: &JournalRecords) -> Result<Self, CodecError> {
        let mut losses = Self { dropped: Dropped::recover(journaled)?, ..Self::default() };
        if let Some(value) = journaled.get(UNSYNCED) {
            losses.unsynced = Some(value.read::<Loss>()?.into());
        }
        for (Key(_, _, inode), value) in journaled.all_of(Kind::Session, UNTOLD) {
            losses.untold.insert(InodeId(*inode), value.read::<Loss>()?.into());
        }
        Ok(losses)
    }

    /// Acknowledged writes to a file were lost. `synced`: a waiting sync of the mount reports it now.
    pub fn add(&mut self, inode: InodeId, file: &FileLosses, error: &ClientError, synced: bool, journal: &mut Journal) {
        if !synced {
            self.unsynced = Some(error.clone());
            journal.put(UNSYNCED, &Loss::of(error));
        }
        // A report covers all writes before it, also those that are refused later.
        if file.reported < file.acknowledged {
            self.untold.insert(inode, error.clone());
            journal.put(Key(Kind::Session, UNTOLD, inode.0), &Loss::of(error));
        }
    }

    /// These files and directories have lost changes with their session. `unsynced`: a sync of the mount was about to
    /// report an earlier loss. Call [`Self::record`] afterwards.
    pub fn add_dropped(&mut self, inodes: impl Iterator<Item = InodeId>, mut unsynced: bool) {
        for inode in inodes {
            self.untold.entry(inode).or_insert(ClientError::Dropped);
            unsynced = true;
        }
        if unsynced {
            self.unsynced.get_or_insert(ClientError::Dropped);
        }
    }

    /// Writes all records anew.
    pub fn record(&self, journal: &mut Journal) {
        self.dropped.record(journal);
        if let Some(error) = &self.unsynced {
            journal.put(UNSYNCED, &Loss::of(error));
        }
        for (inode, error) in &self.untold {
            journal.put(Key(Kind::Session, UNTOLD, inode.0), &Loss::of(error));
        }
    }

    /// A write, an `fsync` or a writer's `close` reports a loss of a file.
    pub fn told(&mut self, inode: InodeId, file: &mut FileLosses, journal: &mut Journal) {
        file.reported = file.acknowledged;
        if self.untold.remove(&inode).is_some() {
            journal.remove(Key(Kind::Session, UNTOLD, inode.0));
        }
    }

    /// The error for an `fsync` of a file whose writers all closed it before its writes were refused, once.
    pub fn take_untold(&mut self, inode: InodeId, journal: &mut Journal) -> Option<ClientError> {
        self.untold.remove(&inode).inspect(|_| journal.remove(Key(Kind::Session, UNTOLD, inode.0)))
    }

    /// The error for a sync of the mount, once.
    pub fn take_for_sync(&mut self, journal: &mut Journal) -> Option<ClientError> {
        self.unsynced.take().inspect(|_| journal.remove(UNSYNCED))
    }

    pub fn for_unmount(&self) -> Option<ClientError> {
        self.untold.values().next().cloned()
    }
}

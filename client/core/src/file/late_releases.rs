//! The writers' handles that programs have released while the session may have ended. The mount keeps them open, so that a
//! resume claims their files. The shell has forgotten them, so they are in the recovery journal.

use crate::call::{HandleId, Reopened};
use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use holdfast_wire::codec::CodecError;
use std::collections::BTreeSet;

/// The first number of the journal keys. The second is the handle.
const LATE_RELEASES: u64 = 42;

/// The handles that were open when the session's time ran out bound their number.
#[derive(Default)]
pub(crate) struct LateReleases(BTreeSet<HandleId>);

impl LateReleases {
    /// Also adds them to the `handles` that the shell has.
    pub fn restore(journaled: &JournalRecords, handles: &mut Vec<Reopened>) -> Result<Self, CodecError> {
        let mut late = BTreeSet::new();
        let known: BTreeSet<HandleId> = handles.iter().map(|open| open.handle).collect();
        for (key, value) in journaled.all_of(Kind::Session, LATE_RELEASES) {
            let (handle, (inode, mode)) = (HandleId(key.2), value.read()?);
            late.insert(handle);
            handles.extend((!known.contains(&handle)).then_some(Reopened { handle, inode, mode }));
        }
        Ok(Self(late))
    }

    pub fn add(&mut self, Reopened { handle, inode, mode }: Reopened, journal: &mut Journal) {
        self.0.insert(handle);
        journal.put(Key(Kind::Session, LATE_RELEASES, handle.0), &(inode, mode));
    }

    pub fn take(&mut self, journal: &mut Journal) -> Option<HandleId> {
        self.0.pop_first().inspect(|handle| journal.remove(Key(Kind::Session, LATE_RELEASES, handle.0)))
    }
}

//! The conflict table: what each [touch](holdfast_wire::touches) of an inode takes from which kind of lease.

use holdfast_types::FileName;
use holdfast_wire::lease::Rights;
use holdfast_wire::touches::Touch;

/// The right that every lease in the log has, and no read lease.
pub(super) const ANY_WRITER: Rights = Rights::BUFFER_DATA;

/// The rights of another session that make a query wait. The leader checks its result for delegated files afterwards.
pub(super) const BLOCKS_QUERIES: Rights = Rights::CHANGE;

/// What a touch takes from read leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FromReaders<'a> {
    Nothing,
    /// The directory's attributes and this entry.
    Entry(&'a FileName),
    /// The whole lease. The requester keeps its own only if it bypasses its cache of the inode.
    All,
    /// The whole lease of every other session, because the requester may get a write lease or a delegation.
    AllOfOthers,
}

/// What a touch takes from the leases that the log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FromWriter {
    Nothing,
    /// Another session's lease, if it has these rights.
    With(Rights),
    /// Another session's lease, whatever its rights.
    Any,
    /// Also the requester's own write lease, unless it bypasses its cache of the inode. Otherwise it does not know that
    /// this is the target, and may open or change it meanwhile.
    AnyAndOwn,
}

impl FromWriter {
    /// The rights that no other session may have meanwhile.
    pub(super) fn rights(self) -> Option<Rights> {
        match self {
            Self::Nothing => None,
            Self::With(rights) => Some(rights),
            Self::Any | Self::AnyAndOwn => Some(ANY_WRITER),
        }
    }
}

/// A row of the conflict table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Conflict<'a> {
    pub(super) readers: FromReaders<'a>,
    pub(super) writer: FromWriter,
    /// The mutation changes the file or its answer describes it, so the file must not be in length or time recovery.
    pub(super) needs_length: bool,
}

/// The conflict table.
pub(super) fn conflict(touch: Touch<'_>) -> Conflict<'_> {
    let (readers, writer, needs_length) = match touch {
        Touch::Inherit => (FromReaders::Nothing, FromWriter::With(Rights::CHANGE), false),
        Touch::AddEntry(name) | Touch::RemoveEntry(name) => {
            (FromReaders::Entry(name), FromWriter::With(Rights::CHANGE), false)
        }
        Touch::Lock => (FromReaders::Nothing, FromWriter::With(Rights::LOCK), true),
        Touch::Open | Touch::Reserve => (FromReaders::Nothing, FromWriter::Any, true),
        Touch::OpenForWriting | Touch::Regain | Touch::TakeTurn => (FromReaders::AllOfOthers, FromWriter::Any, true),
        Touch::Alter | Touch::Extend | Touch::Cut => (FromReaders::All, FromWriter::Any, true),
        Touch::Unlink => (FromReaders::All, FromWriter::AnyAndOwn, true),
        Touch::RemoveDirectory => (FromReaders::All, FromWriter::AnyAndOwn, false),
        // The leader drops contended inodes from the request, and recalls nothing for them.
        Touch::Acquire => (FromReaders::AllOfOthers, FromWriter::Nothing, false),
    };
    Conflict { readers, writer, needs_length }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_use_recalls_only_the_leases_that_conflict() {
        let name = FileName::new(b"a").unwrap();
        // The use, what it takes from read leases, and whether it recalls a delegation and a write lease.
        let table = [
            (Touch::Inherit, FromReaders::Nothing, false, true),
            (Touch::AddEntry(&name), FromReaders::Entry(&name), false, true),
            (Touch::Lock, FromReaders::Nothing, false, true),
            (Touch::Reserve, FromReaders::Nothing, true, true),
            (Touch::Open, FromReaders::Nothing, true, true),
            (Touch::OpenForWriting, FromReaders::AllOfOthers, true, true),
            (Touch::Alter, FromReaders::All, true, true),
            (Touch::Unlink, FromReaders::All, true, true),
            (Touch::RemoveDirectory, FromReaders::All, true, true),
            (Touch::Acquire, FromReaders::AllOfOthers, false, false),
            (Touch::Regain, FromReaders::AllOfOthers, true, true),
            (Touch::TakeTurn, FromReaders::AllOfOthers, true, true),
        ];
        for (used, readers, delegation, write) in table {
            let row = conflict(used);
            let recalls = |held: Rights| row.writer.rights().is_some_and(|rights| held.has(rights));
            let found = (row.readers, recalls(Rights::DELEGATION), recalls(Rights::WRITE));
            assert_eq!(found, (readers, delegation, write), "{used:?}");
        }
    }
}

//! The conflict table: how a request uses which inodes, and what each use takes from which kind of lease.

use crate::lease_messages::any_release;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::Mutation;
use holdfast_wire::open::Access;

/// The right that every lease in the log has, and no read lease.
pub(super) const ANY_WRITER: Rights = Rights::BUFFER_DATA;

/// An inode that a request uses. The caller looks entries up, and only if it must.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target<'a> {
    Inode(InodeId),
    /// The inode that this entry of this directory names, if any.
    Entry(InodeId, &'a FileName),
}

/// How a request uses an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use<'a> {
    /// Runs a query on it.
    Query,
    /// Takes a new file's attributes from the directory, without changing it.
    Inherit,
    /// Adds, replaces or removes an entry of the directory.
    ChangeEntry(&'a FileName),
    /// Sets a lock.
    Lock,
    /// Reserves a size. The holder of a turn counts on the file's end, even before it has a reservation of its own.
    Reserve,
    /// Opens it for reading, or finds it in the way of a create.
    Open,
    /// Opens it for writing, which may delegate it.
    OpenForWriting,
    /// Changes its attributes.
    Change,
    /// Removes, moves or replaces one of its names.
    Unlink,
    /// Removes it, if it is a directory.
    RemoveDirectory,
    /// Asks for its write lease. The leader drops contended inodes from the request, and recalls nothing for them.
    Acquire,
    /// Takes its write lease back for a replay, whoever has read it meanwhile.
    Regain,
    /// Asks for a turn at its write lease.
    TakeTurn,
}

/// What a use takes from read leases.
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

/// What a use takes from the leases that the log records.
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
pub(super) fn conflict(used: Use<'_>) -> Conflict<'_> {
    let (readers, writer, needs_length) = match used {
        // The leader checks a query's result for delegated files afterwards.
        Use::Query | Use::Inherit => (FromReaders::Nothing, FromWriter::With(Rights::CHANGE), false),
        Use::ChangeEntry(name) => (FromReaders::Entry(name), FromWriter::With(Rights::CHANGE), false),
        Use::Lock => (FromReaders::Nothing, FromWriter::With(Rights::LOCK), true),
        Use::Open | Use::Reserve => (FromReaders::Nothing, FromWriter::Any, true),
        Use::OpenForWriting | Use::Regain | Use::TakeTurn => (FromReaders::AllOfOthers, FromWriter::Any, true),
        Use::Change => (FromReaders::All, FromWriter::Any, true),
        Use::Unlink => (FromReaders::All, FromWriter::AnyAndOwn, true),
        Use::RemoveDirectory => (FromReaders::All, FromWriter::AnyAndOwn, false),
        Use::Acquire => (FromReaders::AllOfOthers, FromWriter::Nothing, false),
    };
    Conflict { readers, writer, needs_length }
}

/// The inodes that a mutation uses. Directories come first: their committed entries are stale under a write lease.
pub(super) fn uses(mutation: &Mutation) -> Vec<(Target<'_>, Use<'_>)> {
    let entry = |parent: &InodeId, name| (Target::Inode(*parent), Use::ChangeEntry(name));
    match mutation {
        Mutation::Create { parent, name, open, exclusive, .. } => {
            let used = if *open == Some(Access::Write) && !exclusive { Use::OpenForWriting } else { Use::Open };
            vec![entry(parent, name), (Target::Entry(*parent, name), used)]
        }
        Mutation::CreateUnnamed { parent, .. } => vec![(Target::Inode(*parent), Use::Inherit)],
        Mutation::Link { inode, parent, name } => vec![entry(parent, name), (Target::Inode(*inode), Use::Change)],
        Mutation::Unlink { parent, name, .. } => vec![entry(parent, name), (Target::Entry(*parent, name), Use::Unlink)],
        Mutation::RemoveDirectory { parent, name } | Mutation::RemoveFoundDirectory { parent, name, .. } => {
            vec![entry(parent, name), (Target::Entry(*parent, name), Use::RemoveDirectory)]
        }
        Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            let from = (Target::Entry(*from_parent, from_name), Use::Unlink);
            let to = (Target::Entry(*to_parent, to_name), Use::Unlink);
            if from == to {
                vec![entry(from_parent, from_name), from]
            } else {
                vec![entry(from_parent, from_name), entry(to_parent, to_name), from, to]
            }
        }
        Mutation::SetAttributes { inode, .. }
        | Mutation::Resize { inode, .. }
        | Mutation::Rewrite { inode, .. }
        | Mutation::Count { inode, .. }
        | Mutation::CommitSize { inode, .. }
        | Mutation::SetXattr { inode, .. }
        | Mutation::RemoveXattr { inode, .. }
        | Mutation::SetAcl { inode, .. } => vec![(Target::Inode(*inode), Use::Change)],
        Mutation::CommitAndClose(size) => vec![(Target::Inode(size.inode), Use::Change)],
        Mutation::CommitSizes { sizes } => sizes.iter().map(|size| (Target::Inode(size.inode), Use::Change)).collect(),
        Mutation::Open { inode, access: Access::Write } => vec![(Target::Inode(*inode), Use::OpenForWriting)],
        Mutation::Open { inode, .. } | Mutation::Guard { inode, guard: Some(_), .. } => {
            vec![(Target::Inode(*inode), Use::Open)]
        }
        Mutation::SetLock { inode, .. } => vec![(Target::Inode(*inode), Use::Lock)],
        Mutation::Reserve { inode, .. } | Mutation::ReserveAppend { inode, .. } => {
            vec![(Target::Inode(*inode), Use::Reserve)]
        }
        Mutation::Acquire { inodes } => inodes.iter().map(|inode| (Target::Inode(*inode), Use::Acquire)).collect(),
        Mutation::TakeTurn { inode, .. } | Mutation::TakeFile { inode, .. } => {
            vec![(Target::Inode(*inode), Use::TakeTurn)]
        }
        Mutation::Regain(regain) | Mutation::RegainShared(regain, _) => {
            let inodes = regain.inodes.iter().chain(&regain.if_volume_held).map(|inode| Target::Inode(*inode));
            let entries = regain.entries.iter().map(|(parent, name)| Target::Entry(*parent, name));
            inodes.chain(entries).map(|target| (target, Use::Regain)).collect()
        }
        // No lease covers opens. Every host that reads a file reports its access time, and late in any case.
        // Asynchronous operations involve only inodes that the session holds, or that no other session can name yet.
        Mutation::SetAccessTimes { .. }
        | Mutation::Close { .. }
        | Mutation::Guard { guard: None, .. }
        | any_release!()
        | Mutation::AsyncOps { .. }
        | Mutation::Stage { .. }
        | Mutation::FenceStrictly
        | Mutation::HonorPageGuards
        | Mutation::Declare(_)
        | Mutation::TakeNumbers { .. } => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::namespace::{NewNode, RenameMode};

    const ONE: InodeId = InodeId(1);
    const TWO: InodeId = InodeId(2);

    #[test]
    fn each_use_recalls_only_the_leases_that_conflict() {
        let name = FileName::new(b"a").unwrap();
        // The use, what it takes from read leases, and whether it recalls a delegation and a write lease.
        let table = [
            (Use::Query, FromReaders::Nothing, false, true),
            (Use::Inherit, FromReaders::Nothing, false, true),
            (Use::ChangeEntry(&name), FromReaders::Entry(&name), false, true),
            (Use::Lock, FromReaders::Nothing, false, true),
            (Use::Reserve, FromReaders::Nothing, true, true),
            (Use::Open, FromReaders::Nothing, true, true),
            (Use::OpenForWriting, FromReaders::AllOfOthers, true, true),
            (Use::Change, FromReaders::All, true, true),
            (Use::Unlink, FromReaders::All, true, true),
            (Use::RemoveDirectory, FromReaders::All, true, true),
            (Use::Acquire, FromReaders::AllOfOthers, false, false),
            (Use::Regain, FromReaders::AllOfOthers, true, true),
            (Use::TakeTurn, FromReaders::AllOfOthers, true, true),
        ];
        for (used, readers, delegation, write) in table {
            let row = conflict(used);
            let recalls = |held: Rights| row.writer.rights().is_some_and(|rights| held.has(rights));
            let found = (row.readers, recalls(Rights::DELEGATION), recalls(Rights::WRITE));
            assert_eq!(found, (readers, delegation, write), "{used:?}");
        }
    }

    #[test]
    fn each_mutation_names_its_directories_before_its_files() {
        let (a, b) = (&FileName::new(b"a").unwrap(), &FileName::new(b"b").unwrap());
        let create = |open, exclusive| {
            let (name, node) = (a.clone(), NewNode::File);
            Mutation::Create { parent: ONE, name, node, mode: 0, umask: 0, uid: 0, gid: 0, exclusive, open }
        };
        let rename = |to_parent, to: &FileName| {
            let (from_name, to_name, mode) = (a.clone(), to.clone(), RenameMode::Replace);
            Mutation::Rename { from_parent: ONE, from_name, to_parent, to_name, mode, open: None }
        };
        let (parent, child) = ((Target::Inode(ONE), Use::ChangeEntry(a)), |used| (Target::Entry(ONE, a), used));
        let (new_parent, replaced) = ((Target::Inode(TWO), Use::ChangeEntry(b)), (Target::Entry(TWO, b), Use::Unlink));
        let file = |used| (Target::Inode(TWO), used);
        let table = [
            (create(Some(Access::Write), false), vec![parent, child(Use::OpenForWriting)]),
            (create(Some(Access::Write), true), vec![parent, child(Use::Open)]),
            (create(None, false), vec![parent, child(Use::Open)]),
            (Mutation::Link { inode: TWO, parent: ONE, name: a.clone() }, vec![parent, file(Use::Change)]),
            (Mutation::Unlink { parent: ONE, name: a.clone(), open: None }, vec![parent, child(Use::Unlink)]),
            (Mutation::RemoveDirectory { parent: ONE, name: a.clone() }, vec![parent, child(Use::RemoveDirectory)]),
            (rename(TWO, b), vec![parent, new_parent, child(Use::Unlink), replaced]),
            (rename(ONE, a), vec![parent, child(Use::Unlink)]),
            (Mutation::Open { inode: TWO, access: Access::Read }, vec![file(Use::Open)]),
            (Mutation::Open { inode: TWO, access: Access::Write }, vec![file(Use::OpenForWriting)]),
            (Mutation::Acquire { inodes: vec![TWO] }, vec![file(Use::Acquire)]),
            (Mutation::Close { inode: TWO, keep_reading: false }, vec![]),
        ];
        for (mutation, expected) in &table {
            assert_eq!(uses(mutation), *expected, "{mutation:?}");
        }
    }
}

//! Which inodes a mutation touches, and how. The leader's conflicts and takings, the record for absent mounts, and the
//! client's cache all follow from this one description. A new mutation does not compile until it has one.
//!
//! Invariant: the description of a released mutation never changes, because `apply` uses it.

use super::namespace::{Mutation, NewNode};
use crate::open::Access;
use holdfast_types::{FileName, InodeId};

/// An inode that a mutation touches. A caller that needs the inode of an entry looks it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    Inode(InodeId),
    /// The inode that this entry of this directory names, if any.
    Entry(InodeId, &'a FileName),
}

/// What a mutation does with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Touch<'a> {
    /// Takes a new file's attributes from the directory, without changing it.
    Inherit,
    /// Adds or replaces an entry of the directory.
    AddEntry(&'a FileName),
    /// Removes an entry of the directory, or moves it away.
    RemoveEntry(&'a FileName),
    Lock,
    /// Reserves a size. The holder of a turn counts on the file's end, even before it has a reservation of its own.
    Reserve,
    /// Opens it for reading, or finds it in the way of a create.
    Open,
    /// Opens it for writing, which may delegate it.
    OpenForWriting,
    /// Changes its attributes, in a way that may be an asynchronous operation.
    Alter,
    /// Records the size, times or blocks of writes.
    Extend,
    /// Truncates it or frees its blocks, together with such a record.
    Cut,
    /// Removes, moves or replaces one of its names.
    Unlink,
    /// Removes it, if it is a directory.
    RemoveDirectory,
    /// Asks for its write lease, unless other sessions use it.
    Acquire,
    /// Takes its write lease back for a replay, even if another mount has read it meanwhile.
    Regain,
    /// Asks for a turn at its write lease.
    TakeTurn,
}

impl Touch<'_> {
    /// Whether it changes the inode's attributes, other than by a change of a directory's entries.
    pub fn changes_inode(self) -> bool {
        matches!(self, Self::Alter | Self::Extend | Self::Cut | Self::Unlink | Self::RemoveDirectory)
    }
}

impl Mutation {
    /// Directories come first, because their committed entries are stale under a write lease.
    pub fn touches(&self) -> Vec<(Target<'_>, Touch<'_>)> {
        let of = |inode: &InodeId, touch| (Target::Inode(*inode), touch);
        let at = |parent: &InodeId, name, touch| (Target::Entry(*parent, name), touch);
        match self {
            Self::Create { parent, name, open, exclusive, .. } => {
                let found =
                    if *open == Some(Access::Write) && !exclusive { Touch::OpenForWriting } else { Touch::Open };
                vec![of(parent, Touch::AddEntry(name)), at(parent, name, found)]
            }
            Self::CreateUnnamed { parent, .. } => vec![of(parent, Touch::Inherit)],
            Self::Link { inode, parent, name } => vec![of(parent, Touch::AddEntry(name)), of(inode, Touch::Alter)],
            Self::Unlink { parent, name, .. } => {
                vec![of(parent, Touch::RemoveEntry(name)), at(parent, name, Touch::Unlink)]
            }
            Self::RemoveDirectory { parent, name } | Self::RemoveFoundDirectory { parent, name, .. } => {
                vec![of(parent, Touch::RemoveEntry(name)), at(parent, name, Touch::RemoveDirectory)]
            }
            Self::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                let mut touches = vec![
                    of(from_parent, Touch::RemoveEntry(from_name)),
                    of(to_parent, Touch::AddEntry(to_name)),
                    at(from_parent, from_name, Touch::Unlink),
                    at(to_parent, to_name, Touch::Unlink),
                ];
                touches.dedup();
                touches
            }
            Self::SetAttributes { inode, .. }
            | Self::Rewrite { inode, .. }
            | Self::SetXattr { inode, .. }
            | Self::RemoveXattr { inode, .. }
            | Self::SetAcl { inode, .. } => vec![of(inode, Touch::Alter)],
            Self::Count { inode, count } if count.freed.is_empty() => vec![of(inode, Touch::Extend)],
            Self::Count { inode, .. } | Self::Resize { inode, .. } => vec![of(inode, Touch::Cut)],
            Self::CommitSize { .. } | Self::CommitAndClose(_) | Self::CommitSizes { .. } => {
                self.size_commits().map(|size| of(&size.inode, Touch::Extend)).collect()
            }
            Self::Open { inode, access: Access::Write } => vec![of(inode, Touch::OpenForWriting)],
            Self::Open { inode, .. } | Self::Guard { inode, guard: Some(_), .. } => vec![of(inode, Touch::Open)],
            Self::SetLock { inode, .. } => vec![of(inode, Touch::Lock)],
            Self::Reserve { inode, .. } | Self::ReserveAppend { inode, .. } => vec![of(inode, Touch::Reserve)],
            Self::Acquire { inodes } => inodes.iter().map(|inode| of(inode, Touch::Acquire)).collect(),
            Self::TakeTurn { inode, .. } | Self::TakeFile { inode, .. } => vec![of(inode, Touch::TakeTurn)],
            Self::Regain(regain) | Self::RegainShared(regain, _) => {
                let inodes = regain.inodes.iter().chain(&regain.if_volume_held).map(|inode| of(inode, Touch::Regain));
                inodes.chain(regain.entries.iter().map(|(parent, name)| at(parent, name, Touch::Regain))).collect()
            }
            // No lease covers opens. Every host that reads a file reports its access time, and late in any case. Each
            // asynchronous operation has its own description, and touches only inodes that the session holds or that no
            // other session can name yet.
            Self::SetAccessTimes { .. }
            | Self::Close { .. }
            | Self::Guard { guard: None, .. }
            | Self::Release { .. }
            | Self::ReturnDelegation { .. }
            | Self::AsyncOps { .. }
            | Self::Stage { .. }
            | Self::FenceStrictly
            | Self::HonorPageGuards
            | Self::Declare(_)
            | Self::TakeNumbers { .. } => Vec::new(),
        }
    }

    /// The first result of `choose` for an inode that it names by number.
    fn find_touched<'a, T>(&'a self, choose: impl Fn(InodeId, Touch<'a>) -> Option<T>) -> Option<T> {
        self.touches().into_iter().find_map(|(target, touch)| match target {
            Target::Inode(inode) => choose(inode, touch),
            Target::Entry(..) => None,
        })
    }

    /// The inode of its [`Touch::Alter`].
    pub fn altered_inode(&self) -> Option<InodeId> {
        self.find_touched(|inode, touch| (touch == Touch::Alter).then_some(inode))
    }

    /// The entry that it removes or moves away, if it succeeds.
    pub fn removed_entry(&self) -> Option<(InodeId, &FileName)> {
        self.find_touched(
            |parent, touch| if let Touch::RemoveEntry(name) = touch { Some((parent, name)) } else { None },
        )
    }

    /// The entry that it adds or replaces, if it succeeds.
    pub fn added_entry(&self) -> Option<(InodeId, &FileName)> {
        self.find_touched(|parent, touch| if let Touch::AddEntry(name) = touch { Some((parent, name)) } else { None })
    }

    /// The removed and the added entry.
    pub fn changed_entries(&self) -> impl Iterator<Item = (InodeId, &FileName)> {
        self.touches().into_iter().filter_map(|touched| match touched {
            (Target::Inode(parent), Touch::RemoveEntry(name) | Touch::AddEntry(name)) => Some((parent, name)),
            _ => None,
        })
    }

    /// The entry that it adds, if its program's call fails where the name exists. Such a call can take a lock, so the
    /// mount then holds the name.
    pub fn held_entry(&self) -> Option<(InodeId, &FileName)> {
        let is_exclusive = match self {
            Self::Create { node, exclusive, .. } => *exclusive && *node != NewNode::PlainFile,
            Self::Rename { mode, .. } => mode.refuses_target(),
            _ => true,
        };
        self.added_entry().filter(|_| is_exclusive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::RenameMode;

    const ONE: InodeId = InodeId(1);
    const TWO: InodeId = InodeId(2);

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
        let [adds, removes] = [Touch::AddEntry(a), Touch::RemoveEntry(a)].map(|touch| (Target::Inode(ONE), touch));
        let (child, file) = (|touch| (Target::Entry(ONE, a), touch), |touch| (Target::Inode(TWO), touch));
        let replaced = (Target::Entry(TWO, b), Touch::Unlink);
        let table = [
            (create(Some(Access::Write), false), vec![adds, child(Touch::OpenForWriting)]),
            (create(Some(Access::Write), true), vec![adds, child(Touch::Open)]),
            (create(None, false), vec![adds, child(Touch::Open)]),
            (Mutation::Link { inode: TWO, parent: ONE, name: a.clone() }, vec![adds, file(Touch::Alter)]),
            (Mutation::Unlink { parent: ONE, name: a.clone(), open: None }, vec![removes, child(Touch::Unlink)]),
            (Mutation::RemoveDirectory { parent: ONE, name: a.clone() }, vec![removes, child(Touch::RemoveDirectory)]),
            (rename(TWO, b), vec![removes, file(Touch::AddEntry(b)), child(Touch::Unlink), replaced]),
            (rename(ONE, a), vec![removes, adds, child(Touch::Unlink)]),
            (Mutation::Open { inode: TWO, access: Access::Read }, vec![file(Touch::Open)]),
            (Mutation::Open { inode: TWO, access: Access::Write }, vec![file(Touch::OpenForWriting)]),
            (Mutation::Acquire { inodes: vec![TWO] }, vec![file(Touch::Acquire)]),
            (Mutation::Close { inode: TWO, keep_reading: false }, vec![]),
        ];
        for (mutation, expected) in &table {
            assert_eq!(mutation.touches(), *expected, "{mutation:?}");
        }
        assert_eq!(Vec::from_iter(rename(TWO, b).changed_entries()), [(ONE, a), (TWO, b)]);
    }
}

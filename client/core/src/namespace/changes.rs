//! The names and inodes that this mount's requests in flight are changing.
//!
//! One call at a time changes a name, because a removal must know whether the name refers to an open inode.

use super::cache::NameCache;
use crate::call::{Call, CallId};
use crate::lease_messages::any_release;
use crate::sink::{Calls, WaitFor};
use holdfast_types::{FileName, InodeId, check};
use holdfast_wire::namespace::{Mutation, Outcome};
use holdfast_wire::open::XATTR_PREFIX;
use std::collections::{BTreeMap, BTreeSet};

/// What a mutation changes, as far as the cache knows. The service recalls the rest.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    /// Directories that gain or lose an entry.
    directories: Vec<InodeId>,
    /// Inodes that change in another way.
    inodes: Vec<InodeId>,
}

impl Changed {
    pub fn by(mutation: &Mutation, cache: &mut NameCache) -> Self {
        let mut directories = Vec::new();
        let mut inodes = Vec::new();
        match mutation {
            Mutation::Create { parent, .. } => directories.push(*parent),
            Mutation::RemoveDirectory { .. }
            | Mutation::RemoveFoundDirectory { .. }
            | Mutation::Unlink { .. }
            | Mutation::Rename { .. } => {
                for (parent, name) in mutation.changed_entries() {
                    directories.push(parent);
                    inodes.extend(cache.entry(parent, name).inode());
                }
                if let Mutation::Unlink { open, .. } | Mutation::Rename { open, .. } = mutation {
                    inodes.extend(open);
                }
            }
            Mutation::Link { inode, parent, .. } => {
                directories.push(*parent);
                inodes.push(*inode);
            }
            // A change of the open policy recalls this session's lease too, so that its opens are recorded.
            Mutation::SetXattr { name, .. } | Mutation::RemoveXattr { name, .. } if name.starts_with(XATTR_PREFIX) => {}
            Mutation::SetAttributes { inode, .. }
            | Mutation::Resize { inode, .. }
            | Mutation::Rewrite { inode, .. }
            | Mutation::Count { inode, .. }
            | Mutation::CommitSize { inode, .. }
            | Mutation::SetXattr { inode, .. }
            | Mutation::RemoveXattr { inode, .. }
            | Mutation::SetAcl { inode, .. } => inodes.push(*inode),
            Mutation::CommitAndClose(size) => inodes.push(size.inode),
            Mutation::CommitSizes { sizes } => inodes.extend(sizes.iter().map(|size| size.inode)),
            Mutation::SetAccessTimes { .. }
            | Mutation::Reserve { .. }
            | Mutation::ReserveAppend { .. }
            | Mutation::FenceStrictly
            | Mutation::HonorPageGuards
            | Mutation::Declare(_)
            | Mutation::Open { .. }
            | Mutation::Guard { .. }
            | Mutation::Close { .. }
            | Mutation::SetLock { .. }
            | Mutation::AsyncOps { .. }
            | Mutation::TakeNumbers { .. }
            | Mutation::Stage { .. }
            | Mutation::Acquire { .. }
            | Mutation::TakeTurn { .. }
            | Mutation::TakeFile { .. }
            | Mutation::Regain(_)
            | Mutation::RegainShared(..)
            | any_release!()
            | Mutation::CreateUnnamed { .. } => {}
        }
        inodes.sort_unstable();
        inodes.dedup();
        directories.dedup();
        Self { directories, inodes }
    }

    pub fn all(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.directories.iter().chain(&self.inodes).copied()
    }
}

/// A multiset of inodes.
#[derive(Default)]
pub(super) struct Counts(BTreeMap<InodeId, u32>);

impl Counts {
    pub fn add(&mut self, inode: InodeId) {
        *self.0.entry(inode).or_default() += 1;
    }

    /// Returns whether the inode is not in the set afterwards.
    pub fn remove(&mut self, inode: InodeId) -> bool {
        let left = self.0.remove(&inode).map_or(0, |count| count - 1);
        self.0.extend((left > 0).then_some((inode, left)));
        left == 0
    }

    pub fn contains(&self, inode: InodeId) -> bool {
        self.0.contains_key(&inode)
    }

    pub fn iter(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.0.keys().copied()
    }
}

#[derive(Default)]
pub(crate) struct Changes {
    directories: Counts,
    inodes: Counts,
    locked: BTreeSet<(InodeId, FileName)>,
    locked_by: BTreeMap<CallId, Vec<(InodeId, FileName)>>,
    /// Inodes that are losing a name and were not open when the request left. Opens of them wait.
    removing: BTreeSet<InodeId>,
    /// Removals that are answered once the close of their orphan is.
    deferred: BTreeMap<InodeId, (CallId, Outcome)>,
}

impl Changes {
    pub fn begin(&mut self, changed: &Changed) {
        for inode in &changed.directories {
            self.directories.add(*inode);
        }
        for inode in &changed.inodes {
            self.inodes.add(*inode);
        }
    }

    pub fn end(&mut self, changed: &Changed) {
        for inode in &changed.directories {
            self.directories.remove(*inode);
        }
        for inode in &changed.inodes {
            self.inodes.remove(*inode);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.directories.0.is_empty() && self.inodes.0.is_empty()
    }

    pub fn touches(&self, inode: InodeId) -> bool {
        self.touches_entries(inode) || self.touches_inode(inode)
    }

    pub(super) fn touches_entries(&self, directory: InodeId) -> bool {
        self.directories.contains(directory)
    }

    pub(super) fn touches_inode(&self, inode: InodeId) -> bool {
        self.inodes.contains(inode)
    }

    pub fn is_locked(&self, parent: InodeId, name: &FileName) -> bool {
        self.locked.contains(&(parent, name.clone()))
    }

    /// Locks the names that a call changes and returns the call, or parks it until they are free.
    pub fn lock_names(&mut self, calls: &mut Calls, id: CallId, call: Call) -> Option<Call> {
        let names = match &call {
            Call::Create { parent, name, .. }
            | Call::Link { parent, name, .. }
            | Call::Unlink { parent, name }
            | Call::RemoveDirectory { parent, name, .. } => vec![(*parent, name.clone())],
            Call::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                vec![(*from_parent, from_name.clone()), (*to_parent, to_name.clone())]
            }
            _ => Vec::new(),
        };
        if let Some((parent, name)) = names.iter().find(|name| self.locked.contains(name))
            && check!("a call waits for another on its name")
        {
            calls.park(WaitFor::Name(*parent, name.clone()), id, call);
            return None;
        }
        self.locked.extend(names.iter().cloned());
        self.locked_by.insert(id, names);
        Some(call)
    }

    pub fn unlock_names(&mut self, calls: &mut Calls, id: CallId) {
        for locked in self.locked_by.remove(&id).unwrap_or_default() {
            self.locked.remove(&locked);
            let (parent, name) = locked;
            calls.wake(&WaitFor::Name(parent, name));
        }
    }

    pub fn defer_reply(&mut self, orphan: InodeId, id: CallId, outcome: Outcome) {
        self.deferred.insert(orphan, (id, outcome));
    }

    pub fn take_deferred_reply(&mut self, orphan: InodeId) -> Option<(CallId, Outcome)> {
        self.deferred.remove(&orphan)
    }

    pub fn deferred_replies(&self) -> impl Iterator<Item = CallId> {
        self.deferred.values().map(|(id, _)| *id)
    }

    pub fn begin_removal(&mut self, inode: InodeId) {
        self.removing.insert(inode);
    }

    pub fn is_removing(&self, inode: InodeId) -> bool {
        self.removing.contains(&inode)
    }

    pub fn end_removal(&mut self, calls: &mut Calls, inode: InodeId) {
        self.removing.remove(&inode);
        calls.wake(&WaitFor::Removal(inode));
    }
}

//! Keeps the directories and regular files that the kernel has in the recovery journal, for the option `notify`.
//!
//! The next worker must find every watched inode. A search from the root would miss some, because a watch keeps only its
//! own inode in the kernel, and not the directories above it. One record covers a group of 64 consecutive numbers.
//!
//! Invariant: an inode is recorded before the reply that gives it to the kernel. A record may outlast its inodes.

use crate::journal::Store;
use holdfast_client::recovery_journal::Key;
use holdfast_types::InodeId;
use holdfast_wire::namespace::FileKind;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;

/// The most records. They fill about a quarter of the journal's 64 MiB.
const GROUPS_MAX: usize = 400_000;
/// Files leave room for directories, whose watches are the more common.
const FILE_GROUPS_MAX: usize = 300_000;

/// A bit for each inode of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Members {
    directories: u64,
    files: u64,
}

impl Members {
    fn of(self, kind: FileKind) -> u64 {
        match kind {
            FileKind::Directory => self.directories,
            FileKind::File => self.files,
            _ => 0,
        }
    }

    fn only(bit: u64, kind: FileKind) -> Self {
        let bit_if = |wanted| if kind == wanted { bit } else { 0 };
        Self { directories: bit_if(FileKind::Directory), files: bit_if(FileKind::File) }
    }

    fn with(self, other: Self) -> Self {
        Self { directories: self.directories | other.directories, files: self.files | other.files }
    }

    fn without(self, bit: u64) -> Self {
        Self { directories: self.directories & !bit, files: self.files & !bit }
    }
}

#[derive(Clone, Copy, Default)]
struct Group {
    own: Members,
    /// This worker lacks their lookup counts, so the kernel's `FORGET` does not remove them.
    inherited: Members,
}

impl Group {
    fn all(self) -> Members {
        self.own.with(self.inherited)
    }
}

pub(super) struct InodeLog {
    store: Arc<Store>,
    groups: HashMap<u64, Group>,
    has_warned: bool,
}

impl InodeLog {
    /// Starts recording, with the records of the previous worker.
    pub fn open(store: Arc<Store>) -> Self {
        let Key(kind, number, _) = Key::ECHO_INODES;
        let memory = store.memory();
        let groups = memory.of(kind).filter(|(key, _)| key.1 == number).map(|(key, value)| {
            (key.2, Group { own: Members::default(), inherited: value.read().unwrap_or_default() })
        });
        Self { groups: groups.collect(), store, has_warned: false }
    }

    pub fn add(&mut self, inode: InodeId, kind: FileKind) {
        let (number, bit) = position_of(inode);
        let added = Members::only(bit, kind);
        if added == Members::default() {
            return;
        }
        let limit = if kind == FileKind::File { FILE_GROUPS_MAX } else { GROUPS_MAX };
        if self.groups.len() >= limit && !self.groups.contains_key(&number) {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    "the kernel caches too many inodes to record. If the worker is replaced and then misses changes, \
                     some watches get no event for them. Restart watching programs after an upgrade of this mount"
                );
            }
            return;
        }
        let group = self.groups.entry(number).or_default();
        let before = group.all();
        group.own = group.own.with(added);
        if group.all() != before {
            self.store.put(key_of(number), &group.all());
        }
    }

    /// Removes an inode that the kernel has forgotten as often as this worker has given it.
    pub fn remove(&mut self, inode: InodeId) {
        self.shrink(inode, |group| &mut group.own);
    }

    /// Removes an inode of the previous worker that the kernel has lacked at some time since.
    pub fn remove_inherited(&mut self, inode: InodeId) {
        self.shrink(inode, |group| &mut group.inherited);
    }

    fn shrink(&mut self, inode: InodeId, part: impl FnOnce(&mut Group) -> &mut Members) {
        let (number, bit) = position_of(inode);
        let Some(group) = self.groups.get_mut(&number) else { return };
        let members = part(group);
        *members = members.without(bit);
        if group.all() == Members::default() {
            self.groups.remove(&number);
            self.store.remove(key_of(number));
        }
    }

    pub fn inherited(&self, kind: FileKind) -> impl Iterator<Item = InodeId> {
        self.groups.iter().filter(move |(_, group)| group.inherited.of(kind) != 0).flat_map(move |(number, group)| {
            let bits = (0..64).filter(move |bit| group.inherited.of(kind) & (1 << bit) != 0);
            bits.map(move |bit| InodeId(number * 64 + bit))
        })
    }

    pub fn is_inherited(&self, inode: InodeId, kind: FileKind) -> bool {
        let (number, bit) = position_of(inode);
        self.groups.get(&number).is_some_and(|group| group.inherited.of(kind) & bit != 0)
    }
}

impl std::fmt::Debug for InodeLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InodeLog").finish_non_exhaustive()
    }
}

/// The number of an inode's group, and its bit there.
fn position_of(inode: InodeId) -> (u64, u64) {
    (inode.0 / 64, 1 << (inode.0 % 64))
}

fn key_of(group: u64) -> Key {
    let Key(kind, number, _) = Key::ECHO_INODES;
    Key(kind, number, group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_next_worker_finds_what_the_kernel_may_have() {
        let store = Store::new(1 << 20).expect("memory");
        let mut first = InodeLog::open(store.clone());
        let added = [(63, FileKind::File), (64, FileKind::Directory), (65, FileKind::File), (66, FileKind::Fifo)];
        for (inode, kind) in added.into_iter().chain([(200, FileKind::File)]) {
            first.add(InodeId(inode), kind);
        }
        first.remove(InodeId(200));
        let mut second = InodeLog::open(store.clone());
        second.add(InodeId(63), FileKind::File);
        second.remove_inherited(InodeId(63));
        second.remove(InodeId(64));
        let third = InodeLog::open(store);
        let found = |kind| third.inherited(kind).map(|inode| inode.0).collect::<BTreeSet<_>>();
        assert_eq!([found(FileKind::File), found(FileKind::Directory)], [[63, 65].into(), [64].into()]);
    }
}

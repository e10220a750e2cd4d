//! Compares a backup's records with an inventory, and decides what to change. No I/O but temporary files.
//!
//! First every name that the backup lacks is removed, entries before their directories. An inode that is still needed
//! and has no other name is parked outside the tree. Then the steps follow the records from the root down, so no name
//! is taken and no directory is moved below itself.

use super::inventory::{Inventory, Name, Segments, key, name_key};
use crate::format::{Blocks, Entry, Record, SEGMENT_BYTES, Segment};
use crate::scratch::{Log, Map, Sorted, Sorter};
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::NewNode;
use serde::{Deserialize, Serialize};
use std::iter::Peekable;
use std::ops::Range;

/// A record, and what it takes to make it true.
#[derive(Serialize, Deserialize)]
pub enum Step {
    Entry {
        entry: Entry,
        atime: Timestamp,
        /// The inode of the tree that becomes it. Without one, it is created.
        old: Option<InodeId>,
        /// That inode has this name already.
        is_named: bool,
    },
    /// With the blocks that must be written.
    Segment(Segment, Blocks),
    /// Makes a hole in the current file.
    Punch(Range<u64>),
    Xattr(Bytes, Bytes),
    Link {
        name: FileName,
        inode: InodeId,
        is_named: bool,
    },
    Leave,
}

/// A name that goes.
#[derive(Serialize, Deserialize)]
pub struct Removal {
    pub name: Name,
    /// Its inode would have no name left, and is needed.
    pub parks: bool,
}

pub struct Plan {
    /// In the order of their keys.
    pub removals: Sorted<u64, Removal>,
    pub steps: Log<Step>,
}

/// Takes the records of a backup in their order, once an outline has accepted them.
pub struct Planner<'a> {
    inventory: &'a Inventory,
    root: InodeId,
    steps: Log<Step>,
    /// The old inodes of the open directories.
    directories: Vec<Option<InodeId>>,
    /// The current file's old segments that have not been compared, and its new size.
    file: Option<(Peekable<Segments<'a>>, u64)>,
    /// The old inodes that are needed: 1 if one of their names stays, and otherwise 0.
    needed: Map<8>,
    /// A set: the names that stay.
    staying: Map<16>,
    /// The old inodes of the backup's inodes that have further names.
    linked: Map<8>,
}

impl<'a> Planner<'a> {
    pub fn new(inventory: &'a Inventory, root: InodeId) -> Self {
        Self {
            inventory,
            root,
            steps: Default::default(),
            directories: Vec::new(),
            file: None,
            needed: Default::default(),
            staying: Default::default(),
            linked: Default::default(),
        }
    }

    pub fn take(&mut self, record: Record, atime: Timestamp) {
        if !matches!(record, Record::Segment(_)) {
            self.punch_before(u64::MAX);
            self.file = None;
        }
        let step = match record {
            Record::Entry(entry) => self.entry(entry, atime),
            Record::Segment(segment) => self.segment(segment),
            Record::Xattr { name, value } => Step::Xattr(name, value),
            Record::Link { name, inode } => {
                let is_named = self.keeps(&name, self.linked.get(&key(inode)).map(InodeId));
                Step::Link { name, inode, is_named }
            }
            Record::Leave => {
                self.directories.pop();
                Step::Leave
            }
        };
        self.steps.push(&step);
    }

    fn parent(&self) -> Option<InodeId> {
        self.directories.last().copied().flatten()
    }

    fn entry(&mut self, entry: Entry, atime: Timestamp) -> Step {
        let candidate = match &entry.name {
            Some(name) => {
                let named = self.parent().and_then(|parent| self.inventory.named(parent, name));
                self.inventory.counterpart(entry.inode, named)
            }
            None => Some(self.root),
        };
        let free = candidate.filter(|local| self.needed.get(&key(*local)).is_none());
        let alike =
            free.and_then(|local| self.inventory.inode(local)).filter(|(held, _)| held.entry.node == entry.node);
        let old = alike.map(|(held, segments)| {
            self.needed.insert(&key(held.local), 0);
            if entry.linked {
                self.linked.insert(&key(entry.inode), held.local.0);
            }
            self.file = Some((segments.peekable(), entry.size));
            held.local
        });
        let is_named = entry.name.as_ref().is_none_or(|name| self.keeps(name, old));
        if entry.node == NewNode::Directory {
            self.directories.push(old);
        }
        Step::Entry { entry, atime, old, is_named }
    }

    /// Whether an old inode has this name in the current directory. If so, the name stays.
    fn keeps(&self, name: &FileName, old: Option<InodeId>) -> bool {
        let Some((parent, old)) = self.parent().zip(old) else { return false };
        let is_named = self.inventory.named(parent, name) == Some(old);
        if is_named {
            self.staying.insert(&name_key(parent, name), 0);
            self.needed.insert(&key(old), 1);
        }
        is_named
    }

    fn segment(&mut self, segment: Segment) -> Step {
        self.punch_before(segment.index);
        let old = self.file.as_mut().and_then(|(old, _)| old.next_if(|old| old.index == segment.index));
        let Some(old) = old else {
            let all = segment.blocks;
            return Step::Segment(segment, all);
        };
        self.punch(segment.index, old.blocks.without(segment.blocks));
        let changed = segment.changed_since(&old);
        Step::Segment(segment, changed)
    }

    /// Removes the old segments below an index. The backup has holes there.
    fn punch_before(&mut self, index: u64) {
        while let Some(old) = self.file.as_mut().and_then(|(old, _)| old.next_if(|old| old.index < index)) {
            self.punch(old.index, old.blocks);
        }
    }

    /// The truncation removes what lies beyond the new size.
    fn punch(&self, index: u64, blocks: Blocks) {
        let size = self.file.as_ref().map_or(0, |(_, size)| *size);
        for range in blocks.extents(index, (index + 1) * SEGMENT_BYTES).into_iter().filter(|range| range.start < size) {
            self.steps.push(&Step::Punch(range));
        }
    }

    pub fn finish(self) -> Plan {
        let mut removals = Sorter::new();
        let going =
            self.inventory.names().filter(|name| self.staying.get(&name_key(name.parent, &name.name)).is_none());
        for (position, name) in (0..).zip(going) {
            let parks = self.needed.get(&key(name.local)) == Some(0);
            if parks {
                self.needed.insert(&key(name.local), 1);
            }
            removals.push(u64::MAX - position, Removal { name, parks });
        }
        Plan { removals: removals.finish(), steps: self.steps }
    }
}

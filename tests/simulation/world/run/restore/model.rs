//! What each volume and snapshot contains, and what it may contain after a restore.

use crate::blocks::{REGION, offset_of};
use crate::snapshots::image::Node;
use holdfast_types::{FileName, InodeId, VolumeId};
use std::collections::BTreeMap;

/// A file in the root directory.
#[derive(Clone)]
pub(super) struct File {
    pub(super) name: FileName,
    /// Its contents at the backup or its creation, and after each change since.
    pub(super) states: Vec<Node>,
    pub(super) is_removed: bool,
    pub(super) is_in_backup: bool,
    pub(super) has_holes: bool,
}

/// A volume or a snapshot.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) name: String,
    /// The volume of a snapshot.
    pub(super) source: Option<VolumeId>,
    pub(super) files: BTreeMap<InodeId, File>,
    pub(super) is_in_backup: bool,
}

impl File {
    pub(super) fn now(&self) -> &Node {
        self.states.last().expect("a file has a state")
    }

    /// Adds the state after a change.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Node)) {
        let mut next = self.now().clone();
        change(&mut next);
        self.states.push(next);
    }

    /// Whether a restore may have lost it.
    pub(super) fn is_changed(&self) -> bool {
        self.is_removed || self.states.len() > 1
    }

    /// Whether it has had these contents since the backup. Only metadata records the length of a hole at the end.
    pub(super) fn has_had(&self, found: &Node) -> bool {
        let first = &self.states[0];
        let byte = |node: &Node, offset: u64| node.bytes(offset, 1).first().copied();
        let matches = |state: &Node| {
            let windows = [0, offset_of(REGION)].into_iter().zip(0..);
            let mut offsets = windows.flat_map(|(start, at): (u64, usize)| {
                start..start + state.data[at].len().max(found.data[at].len()) as u64
            });
            offsets.all(|offset| match (byte(found, offset), byte(state, offset)) {
                (Some(found), Some(had)) => found == had,
                (Some(found), None) => found == 0 && byte(first, offset) == Some(0),
                (None, had) => had == Some(0),
            })
        };
        let is_same = |state: &Node| (state.facts.size, &state.data) == (found.facts.size, &found.data);
        self.states.iter().any(is_same)
            || (self.has_holes && self.is_changed() && self.states.iter().rev().any(matches))
    }
}

impl Member {
    /// The files that have a name.
    pub(super) fn present(&self) -> impl Iterator<Item = (InodeId, &File)> {
        self.files.iter().filter(|(_, file)| !file.is_removed).map(|(inode, file)| (*inode, file))
    }

    /// Forgets the history before a backup.
    pub(super) fn on_backup(&mut self) {
        self.is_in_backup = true;
        self.files.retain(|_, file| !file.is_removed);
        for file in self.files.values_mut() {
            (file.states, file.is_in_backup) = (vec![file.now().clone()], true);
        }
    }

    /// Takes the files that the backup has.
    pub(super) fn on_restore(&mut self) {
        self.files.retain(|_, file| file.is_in_backup);
    }
}

//! The directories that a program has used last.

use holdfast_types::InodeId;
use std::collections::VecDeque;

/// The most directories that are remembered. By eye.
const DIRECTORIES_MAX: usize = 256;

/// Directories in the order of their first use. The oldest are forgotten.
#[derive(Default)]
pub(super) struct Recent {
    newest_first: VecDeque<InodeId>,
}

impl Recent {
    /// Returns whether the directory is new to the list.
    pub fn add(&mut self, directory: InodeId) -> bool {
        let is_new = !self.contains(directory);
        if is_new {
            self.newest_first.push_front(directory);
            self.newest_first.truncate(DIRECTORIES_MAX);
        }
        is_new
    }

    pub fn remove(&mut self, directory: InodeId) {
        self.newest_first.retain(|other| *other != directory);
    }

    pub fn contains(&self, directory: InodeId) -> bool {
        self.newest_first.contains(&directory)
    }

    pub fn len(&self) -> usize {
        self.newest_first.len()
    }

    /// The newest comes first.
    pub fn iter(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.newest_first.iter().copied()
    }
}

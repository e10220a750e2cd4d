//! The names that this mount may hold as locks: those that it has made with a call that fails if the name is taken.
//!
//! Invariant: it lists every such name that the mount has not removed, or says that it does not.

use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::footprint::LockName;
use holdfast_wire::namespace::{Mutation, Outcome};
use std::collections::BTreeMap;

/// The names in each of the three tables. All of them fit a claim, even at the greatest length.
const TABLE_MAX: usize = 1024;

type Entry = (InodeId, FileName);

struct Made {
    inode: InodeId,
    linked_at: Option<Timestamp>,
    /// A rename back to this entry releases the lock, and takes none.
    renamed_from: Option<Entry>,
}

/// Keeps the first names and the latest. A service takes its lock when it starts, and a job just before its work.
#[derive(Default)]
pub(crate) struct LockNames {
    first: BTreeMap<Entry, Made>,
    older: BTreeMap<Entry, Made>,
    latest: BTreeMap<Entry, Made>,
    is_incomplete: bool,
}

impl LockNames {
    /// The previous worker may have made any.
    pub fn set_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    pub fn is_complete(&self) -> bool {
        !self.is_incomplete
    }

    pub fn iter(&self) -> impl Iterator<Item = LockName> + '_ {
        self.first.iter().chain(&self.older).chain(&self.latest).map(|((parent, name), made)| LockName {
            parent: *parent,
            name: name.clone(),
            inode: made.inode,
            linked_at: made.linked_at,
            removal: None,
        })
    }

    /// A mutation of the mount's has succeeded. `may_exist`: its caller would have opened an existing file instead.
    pub fn on_mutation(&mut self, mutation: &Mutation, outcome: &Outcome, may_exist: bool) {
        let owned = |(parent, name): (InodeId, &FileName)| (parent, name.clone());
        let renamed_from = mutation.removed_entry().map(owned);
        let removed = renamed_from.as_ref().and_then(|entry| self.remove(entry));
        let Some(entry) = mutation.added_entry().map(owned) else { return };
        let (attributes, is_linked) = match outcome {
            Outcome::Created { attributes, new: true, .. } => (attributes, false),
            Outcome::Renamed { moved: attributes, .. }
            | Outcome::Attributes { attributes }
            | Outcome::Entry { attributes } => (attributes, true),
            _ => return,
        };
        let was_held = self.remove(&entry).is_some();
        let is_lock = match outcome {
            // A holder may refresh its lock file by renaming a new one over it.
            Outcome::Renamed { replaced: Some(_), .. } => was_held,
            Outcome::Renamed { .. } => removed.is_none_or(|made| made.renamed_from.as_ref() != Some(&entry)),
            _ => !may_exist,
        };
        if is_lock {
            let linked_at = is_linked.then_some(attributes.ctime);
            self.insert(entry, Made { inode: attributes.inode, linked_at, renamed_from });
        }
    }

    fn insert(&mut self, entry: Entry, made: Made) {
        if self.latest.len() >= TABLE_MAX {
            self.is_incomplete |= !self.older.is_empty();
            self.older = std::mem::take(&mut self.latest);
        }
        let table = if self.first.len() < TABLE_MAX { &mut self.first } else { &mut self.latest };
        table.insert(entry, made);
    }

    fn remove(&mut self, entry: &Entry) -> Option<Made> {
        self.latest.remove(entry).or_else(|| self.older.remove(entry)).or_else(|| self.first.remove(entry))
    }
}

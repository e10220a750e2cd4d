//! The names that this mount may hold as locks, for a cluster below feature level 6. From that level on, the service records
//! each name's maker itself.
//!
//! The list is bounded and ends with the worker, so the check that uses it is a help and no promise.

use holdfast_types::{FileName, InodeId};
use holdfast_wire::footprint::LockName;
use holdfast_wire::namespace::{Mutation, Outcome};
use std::collections::BTreeMap;

/// The names in each of the three tables. All of them fit a claim, even at the greatest length.
const TABLE_MAX: usize = 1024;

type Table = BTreeMap<(InodeId, FileName), InodeId>;

/// Keeps the first names and the latest. A service takes its lock when it starts, and a job just before its work.
#[derive(Default)]
pub(crate) struct LockNames {
    first: Table,
    older: Table,
    latest: Table,
}

impl LockNames {
    pub fn iter(&self) -> impl Iterator<Item = LockName> + '_ {
        self.first.iter().chain(&self.older).chain(&self.latest).map(|((parent, name), inode)| LockName {
            parent: *parent,
            name: name.clone(),
            inode: *inode,
            linked_at: None,
            removal: None,
        })
    }

    /// A mutation of the mount's has succeeded. `may_exist`: its caller would have opened an existing file instead.
    pub fn on_mutation(&mut self, mutation: &Mutation, outcome: &Outcome, may_exist: bool) {
        if let Some((parent, name)) = mutation.removed_entry() {
            self.remove(&(parent, name.clone()));
        }
        let Some(entry) = mutation.added_entry().map(|(parent, name)| (parent, name.clone())) else { return };
        let made = match outcome {
            Outcome::Created { attributes, new: true, .. } => (!may_exist).then_some(attributes),
            Outcome::Attributes { attributes } | Outcome::Entry { attributes } => Some(attributes),
            // A holder may refresh its lock file by renaming a new one over it.
            Outcome::Renamed { moved, replaced, .. } => (replaced.is_some() && self.remove(&entry)).then_some(moved),
            _ => return,
        };
        self.remove(&entry);
        let Some(made) = made else { return };
        if self.latest.len() >= TABLE_MAX {
            self.older = std::mem::take(&mut self.latest);
        }
        let table = if self.first.len() < TABLE_MAX { &mut self.first } else { &mut self.latest };
        table.insert(entry, made.inode);
    }

    /// Returns whether the entry was listed.
    fn remove(&mut self, entry: &(InodeId, FileName)) -> bool {
        [&mut self.latest, &mut self.older, &mut self.first].into_iter().any(|table| table.remove(entry).is_some())
    }
}

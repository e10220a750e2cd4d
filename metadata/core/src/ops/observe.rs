//! Describes what an applied mutation has changed, for the feeds of `volumes::feeds`.
//!
//! Invariant: it changes no row, so a replica that observes and one that does not stay equal.

use super::Op;
use crate::error::Applied;
use crate::txn::{Observed, Source};
use holdfast_types::{FileName, InodeId};
use holdfast_wire::changes::{Action, Name, Node, Target};
use holdfast_wire::namespace::{
    Attributes, FileKind, MTIME_UNCHANGED, Mutation, NewNode, Outcome, RenameMode, SetAttributes,
};
use holdfast_wire::open::Access;

impl Op<'_, '_> {
    /// Records the changes of a mutation that has succeeded.
    pub(super) fn observe(&mut self, mutation: &Mutation, outcome: &Outcome) -> Applied<()> {
        for (node, action) in self.exact_changes(mutation, outcome)? {
            self.txn.observe(Observed { node, action, source: Source::Mutation });
        }
        for (inode, action) in inferred_changes(mutation, outcome) {
            let node = Node { inode, kind: FileKind::File };
            self.txn.observe(Observed { node, action, source: Source::Inference });
        }
        Ok(())
    }

    fn exact_changes(&self, mutation: &Mutation, outcome: &Outcome) -> Applied<Vec<(Node, Action)>> {
        let Some((subject, node)) = outcome.attributes().next().map(|subject| (subject, node_of(subject))) else {
            let (Mutation::SetXattr { inode, .. } | Mutation::RemoveXattr { inode, .. }) = *mutation else {
                return Ok(Vec::new());
            };
            return Ok(vec![(Node { inode, kind: self.inode(inode)?.kind }, Action::Altered)]);
        };
        let added = mutation.added_entry().map(name_of);
        let removed = mutation.removed_entry().map(name_of);
        let action = match (mutation, outcome) {
            (Mutation::Create { .. }, Outcome::Created { new: true, .. }) => added.map(Action::Created),
            (Mutation::Link { .. }, _) => added.map(Action::Linked),
            (_, Outcome::Removed { .. }) => removed.map(|name| Action::Removed { name, is_last: subject.links == 0 }),
            (Mutation::Rename { mode, .. }, Outcome::Renamed { replaced, .. }) => match removed.zip(added) {
                Some((from, to)) => self.renamed(node, from, to, *mode, replaced.as_ref())?,
                None => None,
            },
            (Mutation::SetAttributes { set, .. } | Mutation::Resize { set, .. } | Mutation::Rewrite { set, .. }, _) => {
                return Ok(actions_of(set).map(|action| (node, action)).collect());
            }
            (Mutation::SetAcl { .. }, _) => Some(Action::Altered),
            _ => None,
        };
        Ok(Vec::from_iter(action.map(|action| (node, action))))
    }

    fn renamed(
        &self,
        moved: Node,
        from: Name,
        to: Name,
        mode: RenameMode,
        replaced: Option<&Attributes>,
    ) -> Applied<Option<Action>> {
        // A rename between two names of one inode does nothing.
        if self.entry(from.parent, &from.name)?.is_some_and(|entry| entry.inode == moved.inode) {
            return Ok(None);
        }
        let target = match replaced {
            None => Target::Absent,
            Some(other) if mode == RenameMode::Exchange => Target::Exchanged(node_of(other)),
            Some(other) => Target::Replaced { node: node_of(other), is_last: other.links == 0 },
        };
        Ok(Some(Action::Moved { from, to, target }))
    }
}

/// The actions that Linux reports for a change of attributes (`fsnotify_change`).
fn actions_of(set: &SetAttributes) -> impl Iterator<Item = Action> {
    let sets_both_times = set.atime.is_some() && set.mtime.is_some();
    let is_written = set.size.is_some() || (set.mtime.is_some() && !sets_both_times);
    let is_altered = set.mode.is_some() || set.uid.is_some() || set.gid.is_some() || sets_both_times;
    [is_written.then_some(Action::Written), is_altered.then_some(Action::Altered)].into_iter().flatten()
}

/// The writes and closes that a mutation suggests.
fn inferred_changes(mutation: &Mutation, outcome: &Outcome) -> Vec<(InodeId, Action)> {
    let written = mutation.size_commits().filter(|commit| commit.mtime != MTIME_UNCHANGED);
    let mut changes: Vec<_> = written.map(|commit| (commit.inode, Action::Written)).collect();
    match mutation {
        Mutation::Create { node: NewNode::Written(_), .. } | Mutation::Rewrite { .. } => {
            for file in outcome.attributes() {
                changes.extend([(file.inode, Action::Written), (file.inode, Action::Closed)]);
            }
        }
        Mutation::Close { inode, .. } => changes.push((*inode, Action::Closed)),
        Mutation::CommitAndClose(commit) => changes.push((commit.inode, Action::Closed)),
        Mutation::Release { inodes } => {
            let closed = inodes.iter().filter(|(_, access)| *access != Some(Access::Write));
            changes.extend(closed.map(|(inode, _)| (*inode, Action::Closed)));
        }
        _ => {}
    }
    changes
}

fn node_of(attributes: &Attributes) -> Node {
    Node { inode: attributes.inode, kind: attributes.kind }
}

fn name_of((parent, name): (InodeId, &FileName)) -> Name {
    Name { parent, name: name.clone() }
}

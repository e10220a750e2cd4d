//! Asynchronous directory operations, which the mount has already answered, and the inode numbers allocated for them.
//! See [`holdfast_wire::async_ops`].
//!
//! * The session must hold the volume lease, or the write lease of each inode that a change touches. A new inode
//!   inherits the write lease of its directory.
//! * Space and quota were checked when the inode numbers were allocated.

use super::Op;
use crate::error::{Applied, Fail};
use crate::revisions::Revision;
use holdfast_types::{FileName, InodeId, LogIndex, check};
use holdfast_wire::async_ops::{ASYNC_BATCH_MAX, AsyncOp, NUMBERS_MARGIN, NUMBERS_MAX};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::{Mutation, NamespaceError, Outcome};

impl Op<'_, '_> {
    /// Applies the changes in order. A refused change does not undo the others, but its dependents are refused too.
    pub(super) fn apply_async_ops(&mut self, first: u64, changes: &[AsyncOp], at: LogIndex) -> Applied<Outcome> {
        let level = self.txn.level()?;
        let needs_inode_leases = !self.rights.has(Rights::CHANGE);
        if (needs_inode_leases && !Revision::WriteLeases.holds_at(level))
            || changes.len() > ASYNC_BATCH_MAX
            || !changes.iter().all(|change| change.is_possible() && was_asynchronous(&change.mutation, level))
        {
            return Err(NamespaceError::Invalid.into());
        }
        let mut refused = Vec::new();
        for (position, change) in (0..).zip(changes) {
            self.txn.settle();
            self.txn.begin_operation(first.saturating_add(u64::from(position)));
            if check!(
                "an asynchronous operation lacks its lease",
                needs_inode_leases && !self.is_covered(&change.mutation)?
            ) {
                refused.push((position, NamespaceError::Invalid));
                continue;
            }
            let mut op = Op {
                txn: &mut *self.txn,
                volume: self.volume,
                session: self.session,
                rights: Rights::WRITE,
                is_alone: self.is_alone,
                is_spared: false,
                index: self.index,
                stamp: change.stamp,
                given: Some(change.inode),
                bugs: self.bugs,
            };
            match op.mutate(&change.mutation, at) {
                Ok(Outcome::Created { new: true, .. }) if needs_inode_leases => {
                    op.grant_lease(change.inode.into(), Rights::WRITE, at)?
                }
                Ok(_) => {}
                Err(Fail::Refused(MetadataError::Namespace(error))) => {
                    self.txn.undo();
                    refused.push((position, error));
                }
                // A size reservation would have to wait for a trim, but asynchronous operations never wait.
                Err(Fail::Wait) => {
                    self.txn.undo();
                    refused.push((position, NamespaceError::Busy));
                }
                Err(other) => return Err(other),
            }
        }
        Ok(Outcome::AsyncOps { refused, limited: self.volume_row()?.record.bytes_max.is_some() })
    }

    /// Whether the session holds the write lease of every inode that an asynchronous operation touches.
    fn is_covered(&self, mutation: &Mutation) -> Applied<bool> {
        let covers_name = |parent: &InodeId, name: &FileName| -> Applied<bool> {
            Ok(self.holds_lease(*parent)?
                && self.entry(*parent, name)?.map_or(Ok(true), |entry| self.holds_lease(entry.inode))?)
        };
        match mutation {
            Mutation::Create { parent, name, .. }
            | Mutation::Unlink { parent, name, .. }
            | Mutation::RemoveDirectory { parent, name } => covers_name(parent, name),
            Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                Ok(covers_name(from_parent, from_name)? && covers_name(to_parent, to_name)?)
            }
            Mutation::Link { inode, parent, name } => Ok(covers_name(parent, name)? && self.holds_lease(*inode)?),
            Mutation::Reserve { inode, .. } => Ok(self.holds_lease(*inode)?
                || (self.txn.level()?.has(Feature::DelegatedOverdrafts) && self.delegation(*inode)?.is_some())),
            other => other.altered_inode().map_or(Ok(false), |inode| self.holds_lease(inode)),
        }
    }

    /// Allocates a range of inode numbers to the session. The range is empty if space or quota might not suffice.
    pub(super) fn allocate_numbers(&mut self, count: u32) -> Applied<Outcome> {
        let mut row = self.volume_row()?;
        let has_space = match self.require_space() {
            Ok(()) => row.record.inodes_max.is_none_or(|max| row.inodes_used + NUMBERS_MARGIN <= max),
            Err(Fail::Refused(_)) => false,
            Err(other) => return Err(other),
        };
        // Several sessions cannot count down one limit.
        let can_promise = self.rights.has(Rights::COUNT_QUOTA)
            || (row.record.inodes_max.is_none() && Revision::WriteLeases.holds_at(self.txn.level()?));
        let count = if can_promise && has_space { count.min(NUMBERS_MAX) } else { 0 };
        let first = row.inode_next;
        if count > 0 {
            row.inode_next = InodeId(first.0 + u64::from(count));
            self.txn.put(crate::tables::volume::key(self.volume), &row);
        }
        Ok(Outcome::Numbers { first, count })
    }
}

/// Whether a change that may be asynchronous now could be so at `level`.
fn was_asynchronous(mutation: &Mutation, level: Level) -> bool {
    match mutation {
        Mutation::Reserve { .. } => Revision::Overdrafts.holds_at(level),
        Mutation::SetAttributes { set, .. } => set.size.is_none() || Revision::StagedContent.holds_at(level),
        Mutation::Rewrite { .. } => Revision::StagedContent.holds_at(level),
        other => !other.is_link_or_xattr() || Revision::AsyncLinksAndXattrs.holds_at(level),
    }
}

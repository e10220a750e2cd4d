//! Routes each mutation to its operation.

use super::rename::Location;
use super::set_attributes::Resize;
use super::{Op, block_map, create, squash};
use crate::error::Applied;
use crate::lease_messages::{any_release, released, releases_in};
use holdfast_types::LogIndex;
use holdfast_wire::namespace::{Mutation, NamespaceError, NewNode, Outcome, SizeCommit};
use holdfast_wire::open::Access;

impl Op<'_, '_> {
    /// Applies a mutation of the log entry `at`.
    pub(crate) fn mutate(&mut self, mutation: &Mutation, at: LogIndex) -> Applied<Outcome> {
        let outcome = self.route(mutation, at)?;
        if self.txn.is_observed() {
            self.observe(mutation, &outcome)?;
        }
        Ok(outcome)
    }

    fn route(&mut self, mutation: &Mutation, at: LogIndex) -> Applied<Outcome> {
        squash::check(self, mutation)?;
        match mutation {
            Mutation::Create { parent, name, node, mode, umask, uid, gid, exclusive, open } => {
                let is_held = mutation.held_entry().is_some();
                let new = create::New { node, mode: *mode, umask: *umask, uid: *uid, gid: *gid, open: *open, is_held };
                self.create(*parent, name, &new, *exclusive)
            }
            Mutation::CreateUnnamed { parent, mode, umask, uid, gid } => {
                let node = &NewNode::File;
                let open = Some(Access::Write);
                let new = create::New { node, mode: *mode, umask: *umask, uid: *uid, gid: *gid, open, is_held: false };
                self.create_unnamed(*parent, &new)
            }
            Mutation::Link { inode, parent, name } => self.link(*inode, *parent, name),
            Mutation::Unlink { parent, name, open } => self.unlink(*parent, name, *open),
            Mutation::RemoveDirectory { parent, name } => self.remove_directory(*parent, name),
            Mutation::RemoveFoundDirectory { parent, name, found } => {
                self.refuse_if_moved(*found, *parent, name)?;
                self.remove_directory(*parent, name)
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, open } => {
                let from = Location { parent: *from_parent, name: from_name };
                let to = Location { parent: *to_parent, name: to_name };
                self.rename(from, to, *mode, *open)
            }
            Mutation::SetAttributes { inode, set } => self.set_attributes(*inode, set, Resize::default()),
            Mutation::Resize { inode, set, written, is_cut } => {
                self.set_attributes(*inode, set, Resize { written: Some(*written), is_cut: *is_cut })
            }
            Mutation::Count { inode, count } => block_map::count(self, *inode, count),
            Mutation::Reserve { inode, generation, bound, least } => self.reserve(*inode, *generation, *bound, *least),
            &Mutation::CommitSize { inode, generation, size, mtime, release, clear_set_ids, sparse } => {
                let done = SizeCommit { inode, generation, size, mtime, release, clear_set_ids, sparse };
                Ok(Outcome::Attributes { attributes: self.commit_size(&done)? })
            }
            Mutation::CommitSizes { sizes } => self.commit_sizes(sizes),
            Mutation::CommitAndClose(size) => {
                let attributes = self.commit_size(size)?;
                self.closed(size.inode)?;
                Ok(Outcome::Attributes { attributes })
            }
            Mutation::SetAccessTimes { times } => self.set_access_times(times),
            Mutation::Open { inode, access } => self.open(*inode, *access),
            Mutation::Close { inode, keep_reading: false } => self.closed(*inode),
            Mutation::Close { inode, keep_reading: true } => self.close(*inode, true),
            Mutation::SetXattr { inode, name, value, mode } => self.set_xattr(*inode, name, value, *mode),
            Mutation::RemoveXattr { inode, name } => self.remove_xattr(*inode, name),
            Mutation::SetAcl { inode, default, value, clear_set_group_id } => {
                self.set_acl(*inode, *default, value.as_ref(), *clear_set_group_id)
            }
            Mutation::Guard { inode, guard, is_running } => self.guard(*inode, guard.as_ref(), *is_running),
            Mutation::HonorPageGuards => Ok(self.honor_page_guards()),
            Mutation::SetLock { inode, lock } => self.set_lock(*inode, lock),
            Mutation::AsyncOps { first, changes } => self.apply_async_ops(*first, changes, at),
            Mutation::Acquire { inodes } => self.acquire(inodes, at),
            Mutation::TakeTurn { inode, end } => self.take_turn(*inode, *end, at),
            Mutation::TakeFile { inode, terms } => self.take_file(*inode, *terms, at),
            any_release!() => {
                let readable = self.release_leases(&releases_in(mutation))?;
                Ok(released(mutation, readable))
            }
            Mutation::Stage { inodes } => self.stage(inodes),
            Mutation::Rewrite { inode, set, content } => self.rewrite(*inode, set, content),
            Mutation::TakeNumbers { count } => self.allocate_numbers(*count),
            // These concern sessions, so `volumes` applies them.
            Mutation::Regain(_) | Mutation::RegainShared(..) | Mutation::FenceStrictly | Mutation::Declare(_) => {
                Err(NamespaceError::Invalid.into())
            }
            // The leader logs it as a `Reserve`.
            Mutation::ReserveAppend { .. } => Err(NamespaceError::Invalid.into()),
        }
    }
}

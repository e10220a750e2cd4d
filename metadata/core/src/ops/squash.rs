//! Enforces root squash on the mutations of a session that has it. See [`holdfast_wire::squash`].
//!
//! Every mutation passes here, also each one that a mount has answered under a lease.

use super::Op;
use crate::error::Applied;
use crate::lease_messages::any_release;
use crate::tables::session;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{Mutation, NamespaceError, RenameMode};
use holdfast_wire::squash::{Owned, is_privileged_xattr, may_create};

/// Refuses what only root could do, if the session's root is squashed.
pub(super) fn check(op: &Op<'_, '_>, mutation: &Mutation) -> Applied<()> {
    if op.txn.get_raw(&session::squashed(op.session))?.is_none() || is_allowed(op, mutation)? {
        return Ok(());
    }
    Err(NamespaceError::NotPermitted.into())
}

fn is_allowed(op: &Op<'_, '_>, mutation: &Mutation) -> Applied<bool> {
    let owned = |inode: InodeId| op.inode(inode).map(|row| Owned { uid: row.uid, gid: row.gid, mode: row.mode });
    let may_remove = |parent: InodeId, name: &FileName| -> Applied<bool> {
        let directory = owned(parent)?;
        let guarded = if directory.guards_root() { op.entry(parent, name)? } else { None };
        Ok(directory.is_writable() && guarded.map_or(Ok(true), |entry| owned(entry.inode).map(|file| file.uid != 0))?)
    };
    Ok(match mutation {
        // An open with `O_CREAT` that finds the file creates nothing.
        Mutation::Create { parent, name, .. } if op.entry(*parent, name)?.is_some() => true,
        Mutation::Create { parent, node, uid, gid, .. } => {
            *uid != 0 && *gid != 0 && may_create(node) && owned(*parent)?.is_writable()
        }
        Mutation::CreateUnnamed { parent, uid, gid, .. } => *uid != 0 && *gid != 0 && owned(*parent)?.is_writable(),
        Mutation::Link { parent, .. } => owned(*parent)?.is_writable(),
        Mutation::Unlink { parent, name, .. }
        | Mutation::RemoveDirectory { parent, name }
        | Mutation::RemoveFoundDirectory { parent, name, .. } => may_remove(*parent, name)?,
        Mutation::Rename {
            mode: RenameMode::Whiteout { uid: 0, .. } | RenameMode::Whiteout { gid: 0, .. }, ..
        } => false,
        Mutation::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            may_remove(*from_parent, from_name)? && may_remove(*to_parent, to_name)?
        }
        Mutation::SetAttributes { inode, set }
        | Mutation::Resize { inode, set, .. }
        | Mutation::Rewrite { inode, set, .. } => owned(*inode)?.may_set(set),
        Mutation::SetAcl { inode, .. } => owned(*inode)?.uid != 0,
        Mutation::SetXattr { inode, name, .. } => !is_privileged_xattr(name) && owned(*inode)?.is_writable(),
        Mutation::RemoveXattr { inode, name } => !name.starts_with(b"trusted.") && owned(*inode)?.is_writable(),
        // These follow from an open file, which keeps its rights when the mode changes. Storage nodes know no owners, so
        // a check here would not protect the file's contents.
        Mutation::Open { .. }
        | Mutation::Guard { .. }
        | Mutation::Close { .. }
        | Mutation::Reserve { .. }
        | Mutation::ReserveAppend { .. }
        | Mutation::CommitSize { .. }
        | Mutation::CommitSizes { .. }
        | Mutation::CommitAndClose(_)
        | Mutation::Count { .. }
        | Mutation::SetAccessTimes { .. }
        | Mutation::FenceStrictly
        | Mutation::HonorPageGuards
        | Mutation::Declare(_)
        | Mutation::SetLock { .. } => true,
        // A lease grants nothing that is not checked when its changes arrive.
        Mutation::AsyncOps { .. }
        | Mutation::TakeNumbers { .. }
        | Mutation::Stage { .. }
        | Mutation::Acquire { .. }
        | Mutation::TakeTurn { .. }
        | Mutation::TakeFile { .. }
        | Mutation::Regain(_)
        | Mutation::RegainShared(..)
        | any_release!() => true,
    })
}

//! POSIX ACLs, kept consistent with modes. They are stored as Linux's extended attributes, and each mount's kernel
//! enforces them.
//!
//! Invariants (checked by `invariants`):
//! * A stored access ACL is not minimal, and its mode equals the inode's.
//! * Only a directory has a default ACL.

use super::Op;
use crate::error::Applied;
use crate::tables::inode::InodeRow;
use crate::tables::mark;
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::acl::{self, ACCESS, Acl, DEFAULT};
use holdfast_wire::async_ops;
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome};

const PERMISSIONS: u16 = 0o777;
const SET_GROUP_ID: u16 = 0o2000;

impl Op<'_, '_> {
    /// Sets (or, with no value, removes) a list.
    pub(super) fn set_acl(
        &mut self,
        inode: InodeId,
        default: bool,
        value: Option<&Bytes>,
        clear_set_group_id: bool,
    ) -> Applied<Outcome> {
        let mut row = self.inode(inode)?;
        if row.kind == FileKind::Symlink || (default && row.kind != FileKind::Directory) {
            return Err(NamespaceError::Invalid.into());
        }
        let acl = value.map(|value| Acl::parse(value).ok_or(NamespaceError::Invalid)).transpose()?;
        let key = mark::xattr(self.volume, inode, acl::attribute(default));
        if acl.is_none() && self.txn.get_raw(&key)?.is_none() {
            return Err(NamespaceError::NoAttribute.into());
        }
        if acl.is_some() {
            self.require_space()?;
        }
        if let Some(acl) = acl.as_ref().filter(|_| !default) {
            row.mode = row.mode & !PERMISSIONS | acl.mode();
        }
        if clear_set_group_id && !default {
            row.mode &= !SET_GROUP_ID;
        }
        match acl {
            Some(acl) if default || !acl.is_minimal() => {
                self.txn.put_raw(key, acl.bytes());
                row.xattrs = true;
            }
            _ => self.txn.remove(key),
        }
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Attributes { attributes: self.attributes(inode, &row) })
    }

    /// Derives a new inode's mode and ACLs from its directory's default ACL, or applies the umask if there is none.
    /// Returns the ACLs, for the caller to store under the inode's number.
    pub(super) fn inherit(
        &self,
        parent: InodeId,
        row: &mut InodeRow,
        umask: u16,
    ) -> Applied<Vec<(&'static [u8], Bytes)>> {
        if row.kind == FileKind::Symlink {
            return Ok(Vec::new());
        }
        let list = self.txn.get_raw(&mark::xattr(self.volume, parent, DEFAULT))?;
        // A list that was stored is well-formed.
        let Some((bytes, acl)) = list.and_then(|bytes| Some((bytes.clone(), Acl::parse(&bytes)?))) else {
            row.mode = async_ops::masked(row.kind, row.mode, umask);
            return Ok(Vec::new());
        };
        let (access, mode) = acl.inherited(row.mode);
        row.mode = mode;
        let mut lists = Vec::new();
        if !access.is_minimal() {
            lists.push((ACCESS, access.bytes()));
        }
        if row.kind == FileKind::Directory {
            lists.push((DEFAULT, bytes));
        }
        Ok(lists)
    }

    /// Updates the access ACL after `chmod(2)`.
    pub(super) fn follow_mode(&mut self, inode: InodeId, mode: u16) -> Applied<()> {
        let key = mark::xattr(self.volume, inode, ACCESS);
        if let Some(acl) = self.txn.get_raw(&key)?.and_then(|bytes| Acl::parse(&bytes)) {
            self.txn.put_raw(key, acl.with_mode(mode).bytes());
        }
        Ok(())
    }
}

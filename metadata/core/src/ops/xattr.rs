//! Extended attributes.

use super::obstacles::is_opted_out;
use super::{InodeRow, Op, guard_wait};
use crate::error::Applied;
use crate::revisions::Revision;
use crate::tables::mark;
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_types::limits::{XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use holdfast_wire::acl;
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome, XattrMode};
use holdfast_wire::open::{OPEN_WAIT_XATTR, OpenPolicy, OpenRule, WAL_INDEX_XATTR, XATTR_PREFIX};

/// Refuses invalid names and ACL names. ACLs have their own request, which keeps them consistent with the mode.
fn check_plain(name: &Bytes) -> Applied<()> {
    check_name(name)?;
    if [acl::ACCESS, acl::DEFAULT].contains(&&name[..]) {
        return Err(NamespaceError::Invalid.into());
    }
    Ok(())
}

/// Refuses an invalid attribute name.
pub(super) fn check_name(name: &Bytes) -> Applied<()> {
    if name.len() > XATTR_NAME_BYTES_MAX {
        return Err(NamespaceError::NameTooLong.into());
    }
    if name.is_empty() || name.contains(&0) {
        return Err(NamespaceError::Invalid.into());
    }
    Ok(())
}

impl Op<'_, '_> {
    pub(super) fn set_xattr(
        &mut self,
        inode: InodeId,
        name: &Bytes,
        value: &Bytes,
        mode: XattrMode,
    ) -> Applied<Outcome> {
        check_plain(name)?;
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return Err(NamespaceError::TooLarge.into());
        }
        let mut row = self.inode(inode)?;
        if name == WAL_INDEX_XATTR && row.kind == FileKind::File && Revision::GuardWaits.holds_at(self.txn.level()?) {
            return self.guard_wal_index(inode, row, mode);
        }
        if name.starts_with(XATTR_PREFIX) {
            return self.set_policy(inode, row, name, Some((value, mode)));
        }
        let key = mark::xattr(self.volume, inode, name);
        match (mode, self.txn.get_raw(&key)?.is_some()) {
            (XattrMode::Create, true) => return Err(NamespaceError::Exists.into()),
            (XattrMode::Replace, false) => return Err(NamespaceError::NoAttribute.into()),
            (XattrMode::Set, _) | (XattrMode::Create, false) | (XattrMode::Replace, true) => {}
        }
        self.require_space()?;
        self.txn.put_raw(key, value.clone());
        row.xattrs = true;
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Done)
    }

    pub(super) fn remove_xattr(&mut self, inode: InodeId, name: &Bytes) -> Applied<Outcome> {
        check_plain(name)?;
        let mut row = self.inode(inode)?;
        if name.starts_with(XATTR_PREFIX) {
            return self.set_policy(inode, row, name, None);
        }
        let key = mark::xattr(self.volume, inode, name);
        if self.txn.get_raw(&key)?.is_none() {
            return Err(NamespaceError::NoAttribute.into());
        }
        self.txn.remove(key);
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Done)
    }

    /// Makes SQLite's WAL index exclusive. The rule and the wait change together, so no open is refused without a wait.
    fn guard_wal_index(&mut self, inode: InodeId, mut row: InodeRow, mode: XattrMode) -> Applied<Outcome> {
        if mode == XattrMode::Create && is_opted_out(&row) {
            return Ok(Outcome::Done);
        }
        let wait = guard_wait(&row, super::policy(self.txn, self.volume, &row)?);
        row.open = Some(OpenPolicy { rule: OpenRule::Exclusive, wait });
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Done)
    }

    /// Sets the open policy of a file, or of a directory's new files. Without a value, the volume's policy applies.
    fn set_policy(
        &mut self,
        inode: InodeId,
        mut row: InodeRow,
        name: &Bytes,
        value: Option<(&Bytes, XattrMode)>,
    ) -> Applied<Outcome> {
        if !matches!(row.kind, FileKind::File | FileKind::Directory) {
            return Err(NamespaceError::NotPermitted.into());
        }
        let mut policy = super::policy(self.txn, self.volume, &row)?;
        if policy.attribute(name).is_none() {
            return Err(NamespaceError::Invalid.into());
        }
        let has_rule = row.open.and_then(OpenPolicy::own_rule).is_some();
        let is_wait = name == OPEN_WAIT_XATTR;
        // With a copy of the volume's rule `shared`, the file would lose its guards.
        let is_only_wait = is_wait && !has_rule && Revision::GuardWaits.holds_at(self.txn.level()?);
        let exists = has_rule || (row.open.is_some() && (is_wait || value.is_none()));
        row.open = match (value, exists) {
            (Some((_, XattrMode::Create)), true) => return Err(NamespaceError::Exists.into()),
            (Some((_, XattrMode::Replace)) | None, false) => return Err(NamespaceError::NoAttribute.into()),
            (Some((value, _)), _) => {
                policy.set_attribute(name, value).map_err(|_| NamespaceError::Invalid)?;
                Some(if is_only_wait { OpenPolicy::only_wait(policy.wait) } else { policy })
            }
            (None, true) => None,
        };
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        self.put_inode(inode, &row);
        Ok(Outcome::Done)
    }
}

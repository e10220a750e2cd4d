//! Unlink and rmdir. An inode is deleted with its last name unless it is open.

use super::{InodeRow, Op};
use crate::error::{Applied, ensure};
use crate::tables::inode;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{FileKind, NamespaceError, Outcome};

impl Op<'_, '_> {
    pub(super) fn unlink(&mut self, parent: InodeId, name: &FileName, open: Option<InodeId>) -> Applied<Outcome> {
        let mut directory = self.directory(parent)?;
        let entry = self.entry(parent, name)?.ok_or(NamespaceError::NotFound)?;
        if entry.kind == FileKind::Directory {
            return Err(NamespaceError::IsDirectory.into());
        }
        let mut row = self.inode_of(parent, &entry)?;
        self.drop_entry(parent, &mut directory, name, &entry)?;
        self.put_inode(parent, &directory);
        let orphan = self.lose_link(entry.inode, &mut row, open == Some(entry.inode))?;
        Ok(Outcome::Removed { attributes: self.attributes(entry.inode, &row), orphan })
    }

    pub(super) fn remove_directory(&mut self, parent: InodeId, name: &FileName) -> Applied<Outcome> {
        let mut directory = self.directory(parent)?;
        let entry = self.entry(parent, name)?.ok_or(NamespaceError::NotFound)?;
        if entry.kind != FileKind::Directory {
            return Err(NamespaceError::NotDirectory.into());
        }
        let mut row = self.inode_of(parent, &entry)?;
        if row.size > 0 {
            return Err(NamespaceError::NotEmpty.into());
        }
        self.drop_entry(parent, &mut directory, name, &entry)?;
        ensure!(directory.links > 2, "{}: {parent} has a subdirectory that its link count omits", self.volume);
        directory.links -= 1;
        self.put_inode(parent, &directory);
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        let orphan = self.unname(entry.inode, &mut row, false)?;
        Ok(Outcome::Removed { attributes: self.attributes(entry.inode, &row), orphan })
    }

    /// Fails if `found` is a directory that has another name than this one.
    pub(super) fn refuse_if_moved(&self, found: InodeId, parent: InodeId, name: &FileName) -> Applied<()> {
        if self.entry(parent, name)?.is_some_and(|entry| entry.inode == found) {
            return Ok(());
        }
        let row: Option<InodeRow> = self.txn.get(&inode::key(self.volume, found))?;
        if row.is_some_and(|row| row.kind == FileKind::Directory && row.links > 0) {
            return Err(NamespaceError::Moved.into());
        }
        Ok(())
    }

    /// Drops one link of a non-directory. Returns whether the inode is kept as an orphan.
    pub(super) fn lose_link(&mut self, inode: InodeId, row: &mut InodeRow, open_here: bool) -> Applied<bool> {
        ensure!(row.links > 0, "{}: {inode} has a name, but its link count is 0", self.volume);
        row.ctime = self.ctime_after(row.ctime, self.stamp)?;
        if row.links > 1 {
            row.links -= 1;
            self.put_inode(inode, row);
            return Ok(false);
        }
        self.unname(inode, row, open_here)
    }
}

//! Creates an inode and its entry.

use super::{Op, link_possible};
use crate::error::Applied;
use crate::tables::entry::COOKIE_FIRST;
use crate::tables::inode::{self, Charges, InodeRow};
use crate::tables::{mark, volume};
use bytes::Bytes;
use holdfast_types::limits::PATH_BYTES_MAX;
use holdfast_types::{FileName, Generation, InodeId};
use holdfast_wire::async_ops::{BOUND_FIRST, ModeAndGroup};
use holdfast_wire::lease::Rights;
use holdfast_wire::level::Feature;
use holdfast_wire::namespace::{FileKind, NamespaceError, NewNode, Outcome};
use holdfast_wire::open::Access;

/// The parameters of a new inode.
pub(super) struct New<'m> {
    pub(super) node: &'m NewNode,
    pub(super) mode: u16,
    pub(super) umask: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) open: Option<Access>,
    /// The mount holds its name.
    pub(super) is_held: bool,
}

impl Op<'_, '_> {
    /// Creates an inode under a name. If the name exists, opens that inode instead, or fails if `exclusive`.
    pub(super) fn create(
        &mut self,
        parent: InodeId,
        name: &FileName,
        new: &New<'_>,
        exclusive: bool,
    ) -> Applied<Outcome> {
        let mut directory = self.directory(parent)?;
        if let Some(entry) = self.entry(parent, name)? {
            // The mount has answered an asynchronous create with a new file already.
            if exclusive || (self.given.is_some() && self.txn.level()?.has(Feature::HeldNames)) {
                return Err(NamespaceError::Exists.into());
            }
            let row = self.inode_of(parent, &entry)?;
            if let Some(access) = new.open.filter(|_| row.kind == FileKind::File && !self.rights.has(Rights::OPEN)) {
                if let Some(refused) = self.opened_elsewhere(entry.inode, access)? {
                    return Ok(refused);
                }
                self.add_opener(entry.inode, access)?;
            }
            let attributes = self.attributes(entry.inode, &row);
            return Ok(Outcome::Created { attributes, new: false, inherited: false });
        }
        let mut row = self.new_row(parent, &directory, new)?;
        let acls = self.inherit(parent, &mut row, new.umask)?;
        if row.kind == FileKind::Directory {
            link_possible(&directory)?;
        }
        if let NewNode::Written(content) = new.node {
            self.adopt_staged(self.given.ok_or(NamespaceError::Invalid)?, &mut row, content)?;
        }
        self.require_space()?;
        self.charge(Charges::default(), row.charges(), 1)?;
        let inode = self.take_number()?;
        let inherited = self.put_acls(inode, acls);
        row.xattrs = inherited;
        if let NewNode::Symlink(target) = new.node {
            self.txn.put_raw(mark::symlink(self.volume, inode), target.clone());
        }
        if let Some(access) = new.open.filter(|_| row.kind == FileKind::File) {
            self.reserve_first(inode, &mut row)?;
            if !self.rights.has(Rights::OPEN) {
                self.add_opener(inode, access)?;
            }
        }
        if row.kind == FileKind::Directory {
            directory.links += 1;
        }
        self.add_entry(parent, &mut directory, name, inode, row.kind, new.is_held)?;
        self.put_inode(parent, &directory);
        self.put_inode(inode, &row);
        Ok(Outcome::Created { attributes: self.attributes(inode, &row), new: true, inherited })
    }

    /// Creates an orphan, which exists only while it is open, unless it is linked.
    pub(super) fn create_unnamed(&mut self, parent: InodeId, new: &New<'_>) -> Applied<Outcome> {
        let directory = self.directory(parent)?;
        let mut row = self.new_row(parent, &directory, new)?;
        let acls = self.inherit(parent, &mut row, new.umask)?;
        self.require_space()?;
        self.charge(Charges::default(), Charges::default(), 1)?;
        let inode = self.take_number()?;
        let inherited = self.put_acls(inode, acls);
        row.xattrs = inherited;
        row.links = 0;
        self.reserve_first(inode, &mut row)?;
        self.add_opener(inode, Access::Write)?;
        self.txn.put_raw(mark::orphan(self.volume, inode), Bytes::from_static(mark::MAY_BE_NAMED));
        self.put_inode(inode, &row);
        Ok(Outcome::Created { attributes: self.attributes(inode, &row), new: true, inherited })
    }

    /// Reserves space for a new file's first writes. Skipped if the volume has a byte limit, because one second of
    /// small files would reserve all remaining space.
    fn reserve_first(&mut self, inode: InodeId, row: &mut InodeRow) -> Applied<()> {
        if self.volume_row()?.record.bytes_max.is_none() {
            let before = row.charges();
            self.bind(inode, row, BOUND_FIRST);
            self.charge(before, row.charges(), 0)?;
        }
        Ok(())
    }

    /// Stores the inherited ACLs. Returns whether there were any.
    fn put_acls(&mut self, inode: InodeId, acls: Vec<(&'static [u8], Bytes)>) -> bool {
        let inherited = !acls.is_empty();
        for (name, value) in acls {
            self.txn.put_raw(mark::xattr(self.volume, inode, name), value);
        }
        inherited
    }

    fn new_row(&self, parent: InodeId, directory: &InodeRow, new: &New<'_>) -> Applied<InodeRow> {
        if let NewNode::Symlink(target) = new.node {
            check_target(target)?;
        }
        let kind = new.node.kind();
        let is_directory = kind == FileKind::Directory;
        let requested = ModeAndGroup { mode: new.mode, gid: new.gid };
        let ModeAndGroup { mode, gid } =
            requested.inside(ModeAndGroup { mode: directory.mode, gid: directory.gid }, kind);
        Ok(InodeRow {
            kind,
            mode,
            links: if is_directory { 2 } else { 1 },
            uid: new.uid,
            gid,
            rdev: new.node.rdev(),
            size: new.node.size(),
            atime: self.stamp,
            mtime: self.stamp,
            ctime: self.stamp,
            btime: self.stamp,
            generation: Generation(1),
            parent: if is_directory { parent } else { InodeId(0) },
            cookie_next: COOKIE_FIRST,
            trim: None,
            bounds: Vec::new(),
            late: Vec::new(),
            stale_bound: 0,
            emptied_end: 0,
            cuts: 0,
            sparse: false,
            xattrs: false,
            open: directory.open,
        })
    }

    /// The new inode's number: the one that an asynchronous create has chosen, or else the volume's next.
    fn take_number(&mut self) -> Applied<InodeId> {
        let mut row = self.volume_row()?;
        if let Some(given) = self.given {
            let is_free = given < row.inode_next && self.txn.get_raw(&inode::key(self.volume, given))?.is_none();
            return if is_free { Ok(given) } else { Err(NamespaceError::Invalid.into()) };
        }
        let inode = row.inode_next;
        row.inode_next = inode.next();
        self.txn.put(volume::key(self.volume), &row);
        Ok(inode)
    }
}

fn check_target(target: &Bytes) -> Applied<()> {
    if target.len() >= PATH_BYTES_MAX {
        return Err(NamespaceError::NameTooLong.into());
    }
    if target.is_empty() || target.contains(&0) {
        return Err(NamespaceError::Invalid.into());
    }
    Ok(())
}

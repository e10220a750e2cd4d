//! Predicts from the cache exactly what the service will make of a mutation. `None`: the service must be asked.

use super::cache::NameCache;
use super::changes::Changes;
use super::directory::Found;
use bytes::Bytes;
use holdfast_types::limits::{LINKS_MAX, PATH_BYTES_MAX};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::acl::DEFAULT;
use holdfast_wire::async_ops::empty;
use holdfast_wire::namespace::{
    Attributes, FileKind, Mutation, NewNode, Outcome, Query, RenameMode, SetAttributes, SetTime, without_set_ids,
};

/// What a predictable create depends on.
pub(crate) enum Create {
    /// It will succeed in this directory.
    In(Attributes),
    /// The directory may have a default ACL. This query spares the next create the wait.
    Ask(Query),
}

pub(crate) struct Predictor<'a> {
    pub names: &'a mut NameCache,
    pub changes: &'a Changes,
    /// The time of the change.
    pub stamp: Timestamp,
}

impl Predictor<'_> {
    pub fn create(&mut self, parent: InodeId, name: &FileName, node: &NewNode) -> Option<Create> {
        let is_absent = self.names.entry(parent, name) == Found::Absent;
        let is_valid = match node {
            NewNode::Symlink(target) => !target.is_empty() && target.len() < PATH_BYTES_MAX && !target.contains(&0),
            _ => true,
        };
        let directory = self.names.attributes(parent)?.clone();
        let is_usual = directory.kind == FileKind::Directory && (1..LINKS_MAX).contains(&directory.links);
        if !(is_absent && is_valid && is_usual) || self.changes.touches_inode(parent) {
            return None;
        }
        let name = Bytes::from_static(DEFAULT);
        match if directory.xattrs { self.names.xattr(parent, &name) } else { Some(None) } {
            None => Some(Create::Ask(Query::GetXattr { inode: parent, name })),
            Some(None) => Some(Create::In(directory)),
            Some(Some(_)) => None,
        }
    }

    pub fn set_attributes(&mut self, inode: InodeId, set: &SetAttributes) -> Option<Outcome> {
        let mut attributes = self.names.attributes(inode)?.clone();
        // An ACL follows the mode, and an orphan may be gone before the commit.
        if attributes.links == 0 || self.changes.touches(inode) || (attributes.xattrs && set.mode.is_some()) {
            return None;
        }
        if set.clear_set_ids && attributes.kind != FileKind::Directory {
            attributes.mode = without_set_ids(attributes.mode);
        }
        if set.size.is_some() {
            assert_eq!(set.size, Some(0), "only a truncation to zero is predicted");
            empty(&mut attributes);
            attributes.mtime = self.stamp;
        }
        let time = |time: SetTime| match time {
            SetTime::Now => self.stamp,
            SetTime::At(time) => time,
        };
        attributes.mode = set.mode_from(attributes.mode).unwrap_or(attributes.mode);
        attributes.uid = set.uid.unwrap_or(attributes.uid);
        attributes.gid = set.gid.unwrap_or(attributes.gid);
        attributes.atime = set.atime.map_or(attributes.atime, time);
        attributes.mtime = set.mtime.map_or(attributes.mtime, time);
        attributes.ctime = attributes.ctime.advanced_to(self.stamp);
        Some(Outcome::Attributes { attributes })
    }

    /// Predicts an unlink, rmdir or rename. `is_idle`: no open or file operation is pending on an inode.
    pub fn removal(&mut self, mutation: &Mutation, is_idle: impl Fn(InodeId) -> bool) -> Option<Outcome> {
        match mutation {
            Mutation::Unlink { parent, name, open: None } => {
                Some(Outcome::Removed { attributes: self.unlink(*parent, name, is_idle)?, orphan: false })
            }
            Mutation::RemoveDirectory { parent, name } => {
                let directory = self.change(*parent, name, is_idle)?;
                let is_empty = directory.size == 0 && self.names.is_empty_directory(directory.inode);
                (is_empty && !self.changes.touches_entries(directory.inode))
                    .then_some(Outcome::Removed { attributes: Attributes { links: 0, ..directory }, orphan: false })
            }
            Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, open: None } => {
                if matches!(mode, RenameMode::Exchange | RenameMode::Whiteout { .. })
                    || self.changes.touches_inode(*to_parent)
                {
                    return None;
                }
                let moved = self.change(*from_parent, from_name, &is_idle)?;
                let is_directory = moved.kind == FileKind::Directory;
                // Only the service can tell whether a directory would move into itself.
                if is_directory && (from_parent != to_parent || self.changes.touches_entries(moved.inode)) {
                    return None;
                }
                self.names.attributes(*to_parent)?;
                let replaced = match self.names.entry(*to_parent, to_name) {
                    Found::Absent => None,
                    Found::Present(inode) if inode != moved.inode && !is_directory && *mode == RenameMode::Replace => {
                        Some(self.unlink(*to_parent, to_name, is_idle)?)
                    }
                    Found::Present(_) | Found::Unknown => return None,
                };
                Some(Outcome::Renamed { moved, replaced, orphan: false })
            }
            _ => None,
        }
    }

    fn unlink(&mut self, parent: InodeId, name: &FileName, is_idle: impl Fn(InodeId) -> bool) -> Option<Attributes> {
        let attributes = self.change(parent, name, is_idle).filter(|found| found.kind != FileKind::Directory)?;
        Some(Attributes { links: attributes.links.saturating_sub(1), ..attributes })
    }

    /// The attributes behind a name with their new `ctime`, unless something is in flight on them.
    fn change(&mut self, parent: InodeId, name: &FileName, is_idle: impl Fn(InodeId) -> bool) -> Option<Attributes> {
        let inode = self.names.entry(parent, name).inode()?;
        if self.changes.touches_inode(parent) || self.changes.touches_inode(inode) || !is_idle(inode) {
            return None;
        }
        let attributes = self.names.attributes(inode)?;
        Some(Attributes { ctime: attributes.ctime.advanced_to(self.stamp), ..attributes.clone() })
    }
}

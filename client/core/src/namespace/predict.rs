//! Predicts from the cache exactly what the service will make of a mutation. `None`: the service must be asked.

use super::cache::NameCache;
use super::changes::Changes;
use super::directory::Found;
use bytes::Bytes;
use holdfast_types::limits::{LINKS_MAX, PATH_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::acl::{self, ACCESS, Acl, DEFAULT};
use holdfast_wire::async_ops::{AsyncOp, created, empty};
use holdfast_wire::namespace::{
    Attributes, FileKind, Mutation, NewNode, Outcome, Query, RenameMode, SetAttributes, SetTime, XattrMode,
    without_set_ids,
};
use holdfast_wire::open::XATTR_PREFIX;
use holdfast_wire::squash::is_privileged_xattr;

const PERMISSIONS: u16 = 0o777;
const SET_GROUP_ID: u16 = 0o2000;

/// What a predictable create depends on.
pub(crate) enum Create {
    /// It will succeed in this directory.
    In(Parent),
    /// The directory may have a default ACL. This query spares the next create the wait.
    Ask(Query),
}

/// What a new inode takes from its directory.
pub(crate) struct Parent {
    attributes: Attributes,
    default_acl: Option<Acl>,
}

impl Parent {
    /// The outcome of a create that has its inode number.
    pub fn outcome_of(self, change: &AsyncOp) -> Option<Outcome> {
        let mut attributes = created(&self.attributes, change)?;
        if let Some(default) = self.default_acl.filter(|_| attributes.kind != FileKind::Symlink)
            && let Mutation::Create { mode: requested, .. } = change.mutation
        {
            // A default ACL takes the place of the umask.
            let (access, mode) = default.inherited(attributes.mode | (requested & PERMISSIONS));
            attributes.mode = mode;
            attributes.xattrs = !access.is_minimal() || attributes.kind == FileKind::Directory;
        }
        Some(Outcome::Created { inherited: attributes.xattrs, attributes, new: true })
    }
}

/// Whether the mount may decide on a change of this extended attribute. Only the service knows whether root squash
/// forbids a privileged one, and a file's capabilities must be gone before a write to it is stored.
pub(crate) fn is_ordinary_xattr(name: &[u8]) -> bool {
    let is_valid = (1..=XATTR_NAME_BYTES_MAX).contains(&name.len()) && !name.contains(&0);
    is_valid && ![ACCESS, DEFAULT].contains(&name) && !name.starts_with(XATTR_PREFIX) && !is_privileged_xattr(name)
}

pub(crate) struct Predictor<'a> {
    pub names: &'a mut NameCache,
    pub changes: &'a Changes,
    /// The time of the change.
    pub stamp: Timestamp,
}

impl Predictor<'_> {
    pub fn create(&mut self, parent: InodeId, name: &FileName, node: &NewNode) -> Option<Create> {
        let is_valid = match node {
            NewNode::Symlink(target) => !target.is_empty() && target.len() < PATH_BYTES_MAX && !target.contains(&0),
            _ => true,
        };
        let attributes = self.directory_without(parent, name).filter(|_| is_valid)?;
        let name = Bytes::from_static(DEFAULT);
        let default_acl = match if attributes.xattrs { self.names.xattr(parent, &name) } else { Some(None) } {
            None => return Some(Create::Ask(Query::GetXattr { inode: parent, name })),
            Some(None) => None,
            Some(Some(value)) => Some(Acl::parse(&value)?),
        };
        Some(Create::In(Parent { attributes, default_acl }))
    }

    /// The attributes of a directory that can take a new name.
    fn directory_without(&mut self, parent: InodeId, name: &FileName) -> Option<Attributes> {
        let is_absent = self.names.entry(parent, name) == Found::Absent;
        let directory = self.names.attributes(parent)?;
        let is_usual = directory.kind == FileKind::Directory && (1..LINKS_MAX).contains(&directory.links);
        (is_absent && is_usual && !self.changes.touches_inode(parent)).then(|| directory.clone())
    }

    /// An inode's attributes with their new `ctime`, unless something is in flight on it.
    fn alter(&mut self, inode: InodeId) -> Option<Attributes> {
        // An orphan may be gone before the commit.
        let known = self.names.attributes(inode).filter(|known| known.links > 0 && !self.changes.touches(inode))?;
        Some(Attributes { ctime: known.ctime.advanced_to(self.stamp), ..known.clone() })
    }

    /// Predicts a link, or a change of an extended attribute or an ACL. The outcome always has the attributes.
    pub fn link_or_xattr(&mut self, mutation: &Mutation) -> Option<Outcome> {
        let mut attributes = self.alter(mutation.altered_inode()?)?;
        let succeeds = match mutation {
            Mutation::Link { parent, name, .. } => {
                self.directory_without(*parent, name)?;
                attributes.links += 1;
                attributes.kind != FileKind::Directory && attributes.links <= LINKS_MAX
            }
            Mutation::SetXattr { inode, name, mode, .. } if is_ordinary_xattr(name) => {
                attributes.xattrs = true;
                match mode {
                    XattrMode::Set => true,
                    XattrMode::Create => self.names.xattr(*inode, name)?.is_none(),
                    XattrMode::Replace => self.names.xattr(*inode, name)?.is_some(),
                }
            }
            Mutation::RemoveXattr { .. } => self.finds_xattr(mutation)?,
            Mutation::SetAcl { default, value, clear_set_group_id, .. } if takes_acl(attributes.kind, *default) => {
                if let Some(value) = value {
                    let list = Acl::parse(value)?;
                    attributes.xattrs |= *default || !list.is_minimal();
                    if !default {
                        attributes.mode = (attributes.mode & !PERMISSIONS) | list.mode();
                    }
                }
                if *clear_set_group_id && !default {
                    attributes.mode &= !SET_GROUP_ID;
                }
                value.is_some() || self.finds_xattr(mutation)?
            }
            _ => false,
        };
        succeeds.then_some(Outcome::Attributes { attributes })
    }

    /// Whether the removal of an extended attribute or an ACL finds it.
    pub fn finds_xattr(&mut self, mutation: &Mutation) -> Option<bool> {
        let Attributes { inode, kind, .. } = self.alter(mutation.altered_inode()?)?;
        let name = match mutation {
            Mutation::RemoveXattr { name, .. } if is_ordinary_xattr(name) => name.clone(),
            Mutation::SetAcl { default, value: None, .. } if takes_acl(kind, *default) => {
                Bytes::from_static(acl::attribute(*default))
            }
            _ => return None,
        };
        Some(self.names.xattr(inode, &name)?.is_some())
    }

    pub fn set_attributes(&mut self, inode: InodeId, set: &SetAttributes) -> Option<Outcome> {
        let mut attributes = self.alter(inode)?;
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

/// Whether an inode can have a default ACL, or else an access ACL.
fn takes_acl(kind: FileKind, default: bool) -> bool {
    if default { kind == FileKind::Directory } else { kind != FileKind::Symlink }
}

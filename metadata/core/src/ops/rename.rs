//! Atomic rename, as in `renameat2(2)`.
//!
//! * A replaced name keeps its position, so a concurrent listing shows it once.
//! * A directory never becomes its own ancestor.
//! * A whiteout is a new inode. If it cannot be created, the rename is rolled back with it.

use super::create::New;
use super::{InodeRow, Op, link_possible};
use crate::error::{Applied, ensure};
use crate::tables::entry::EntryRow;
use holdfast_types::{FileName, InodeId};
use holdfast_wire::namespace::{FileKind, NamespaceError, NewNode, Outcome, RenameMode};

/// Maximum depth of the walk to the root. Deeper directories exceed `PATH_MAX`, but can be created.
pub(crate) const DEPTH_MAX: u32 = if cfg!(test) { 1 << 7 } else { 1 << 20 };

/// A name in a directory.
#[derive(Clone, Copy)]
pub(super) struct Location<'m> {
    pub(super) parent: InodeId,
    pub(super) name: &'m FileName,
}

/// The source and target of a rename. `to_directory` is `None` within one directory: see `Op::put_directories`.
struct Ends<'m> {
    from: Location<'m>,
    to: Location<'m>,
    from_directory: InodeRow,
    to_directory: Option<InodeRow>,
}

impl Ends<'_> {
    /// The directory of the new name.
    fn target(&mut self) -> &mut InodeRow {
        self.to_directory.as_mut().unwrap_or(&mut self.from_directory)
    }
}

impl Op<'_, '_> {
    pub(super) fn rename(
        &mut self,
        from: Location<'_>,
        to: Location<'_>,
        mode: RenameMode,
        open: Option<InodeId>,
    ) -> Applied<Outcome> {
        if let RenameMode::ReplaceFound(found) = mode {
            self.refuse_if_moved(found, to.parent, to.name)?;
        }
        let from_directory = self.directory(from.parent)?;
        let to_directory = if from.parent == to.parent { None } else { Some(self.directory(to.parent)?) };
        let moving = self.entry(from.parent, from.name)?.ok_or(NamespaceError::NotFound)?;
        let target = self.entry(to.parent, to.name)?;
        let moved = self.inode_of(from.parent, &moving)?;
        if moving.kind == FileKind::Directory {
            self.refuse_cycle(moving.inode, to.parent)?;
        }
        let ends = Ends { from, to, from_directory, to_directory };
        let outcome = match (mode, target) {
            (_, Some(_)) if mode.refuses_target() => Err(NamespaceError::Exists.into()),
            (RenameMode::Exchange, None) => Err(NamespaceError::NotFound.into()),
            // Two names of one inode: nothing happens, and both stay.
            (_, Some(target)) if target.inode == moving.inode => {
                let moved = self.attributes(moving.inode, &moved);
                return Ok(Outcome::Renamed { moved, replaced: None, orphan: false });
            }
            (RenameMode::Exchange, Some(target)) => self.exchange(ends, moving, moved, target),
            (_, Some(target)) => self.replace(ends, moving, moved, target, open),
            (_, None) => self.shift(ends, moving, moved, mode.refuses_target()),
        }?;
        if let RenameMode::Whiteout { uid, gid, .. } = mode {
            let whiteout =
                New { node: &NewNode::CharDevice(0), mode: 0, umask: 0, uid, gid, open: None, is_held: false };
            self.create(from.parent, from.name, &whiteout, true)?;
        }
        Ok(outcome)
    }

    /// Renames to an unused name. `is_held`: the call would not have replaced one.
    fn shift(&mut self, mut ends: Ends<'_>, moving: EntryRow, mut moved: InodeRow, is_held: bool) -> Applied<Outcome> {
        let across = ends.to_directory.is_some();
        if moving.kind == FileKind::Directory && across {
            link_possible(ends.target())?;
            ends.from_directory.links -= 1;
            ends.target().links += 1;
            moved.parent = ends.to.parent;
        }
        self.drop_entry(ends.from.parent, &mut ends.from_directory, ends.from.name, &moving)?;
        self.add_entry(
            ends.to.parent,
            ends.to_directory.as_mut().unwrap_or(&mut ends.from_directory),
            ends.to.name,
            moving.inode,
            moving.kind,
            is_held,
        )?;
        moved.ctime = self.ctime_after(moved.ctime, self.stamp)?;
        self.put_inode(moving.inode, &moved);
        self.put_directories(&ends);
        Ok(Outcome::Renamed { moved: self.attributes(moving.inode, &moved), replaced: None, orphan: false })
    }

    /// Renames over another inode.
    fn replace(
        &mut self,
        mut ends: Ends<'_>,
        moving: EntryRow,
        mut moved: InodeRow,
        target: EntryRow,
        open: Option<InodeId>,
    ) -> Applied<Outcome> {
        let mut replaced = self.inode_of(ends.to.parent, &target)?;
        match (moving.kind == FileKind::Directory, target.kind == FileKind::Directory) {
            (true, false) => return Err(NamespaceError::NotDirectory.into()),
            (false, true) => return Err(NamespaceError::IsDirectory.into()),
            (true, true) if replaced.size > 0 => return Err(NamespaceError::NotEmpty.into()),
            (true, true) | (false, false) => {}
        }
        if moving.kind == FileKind::Directory {
            // The target directory gains one subdirectory and loses one, so only the source's count changes.
            ensure!(
                ends.from_directory.links > 2,
                "{}: {} has a subdirectory that its link count omits",
                self.volume,
                ends.from.parent
            );
            ends.from_directory.links -= 1;
            moved.parent = ends.to.parent;
        }
        self.drop_entry(ends.from.parent, &mut ends.from_directory, ends.from.name, &moving)?;
        self.replace_entry(ends.to.parent, ends.to.name, &target, &moving)?;
        let stamp = self.stamp;
        let directory = ends.target();
        directory.mtime = stamp;
        directory.ctime = self.ctime_after(directory.ctime, stamp)?;
        moved.ctime = self.ctime_after(moved.ctime, self.stamp)?;
        self.put_inode(moving.inode, &moved);
        self.put_directories(&ends);
        let orphan = if target.kind == FileKind::Directory {
            replaced.ctime = self.ctime_after(replaced.ctime, self.stamp)?;
            self.unname(target.inode, &mut replaced, false)?
        } else {
            self.lose_link(target.inode, &mut replaced, open == Some(target.inode))?
        };
        let moved = self.attributes(moving.inode, &moved);
        Ok(Outcome::Renamed { moved, replaced: Some(self.attributes(target.inode, &replaced)), orphan })
    }

    /// Swaps the inodes of two names.
    fn exchange(
        &mut self,
        mut ends: Ends<'_>,
        moving: EntryRow,
        mut moved: InodeRow,
        target: EntryRow,
    ) -> Applied<Outcome> {
        let mut other = self.inode_of(ends.to.parent, &target)?;
        if target.kind == FileKind::Directory {
            self.refuse_cycle(target.inode, ends.from.parent)?;
        }
        let in_directory = moving.kind == FileKind::Directory;
        let out_directory = target.kind == FileKind::Directory;
        if let Some(to_directory) = &mut ends.to_directory {
            if in_directory && !out_directory {
                link_possible(to_directory)?;
                to_directory.links += 1;
                ends.from_directory.links -= 1;
            }
            if out_directory && !in_directory {
                link_possible(&ends.from_directory)?;
                to_directory.links -= 1;
                ends.from_directory.links += 1;
            }
        }
        if in_directory {
            moved.parent = ends.to.parent;
        }
        if out_directory {
            other.parent = ends.from.parent;
        }
        self.replace_entry(ends.to.parent, ends.to.name, &target, &moving)?;
        self.replace_entry(ends.from.parent, ends.from.name, &moving, &target)?;
        self.touch_directory(&mut ends.from_directory)?;
        if let Some(to_directory) = &mut ends.to_directory {
            self.touch_directory(to_directory)?;
        }
        moved.ctime = self.ctime_after(moved.ctime, self.stamp)?;
        other.ctime = self.ctime_after(other.ctime, self.stamp)?;
        self.put_inode(moving.inode, &moved);
        self.put_inode(target.inode, &other);
        self.put_directories(&ends);
        let moved = self.attributes(moving.inode, &moved);
        Ok(Outcome::Renamed { moved, replaced: Some(self.attributes(target.inode, &other)), orphan: false })
    }

    fn put_directories(&mut self, ends: &Ends<'_>) {
        self.put_inode(ends.from.parent, &ends.from_directory);
        if let Some(directory) = &ends.to_directory {
            self.put_inode(ends.to.parent, directory);
        }
    }

    /// Refuses to put a directory into itself or below.
    fn refuse_cycle(&self, directory: InodeId, into: InodeId) -> Applied<()> {
        let mut at = into;
        for _ in 0..DEPTH_MAX {
            if at == directory {
                return Err(NamespaceError::Invalid.into());
            }
            if at == InodeId::ROOT {
                return Ok(());
            }
            at = self.inode(at)?.parent;
        }
        // Nothing limits how deep users nest directories, so this is no sign of damage.
        Err(NamespaceError::TooManyLinks.into())
    }
}

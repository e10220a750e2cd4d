//! What comes of a change, if that is known here: exactly what the service will make of it.

use super::{NUMBERS_PAUSE, Touched};
use crate::call::CallId;
use crate::control::Purpose;
use crate::core::ClientCore;
use crate::error::ClientError;
use crate::file::Lane;
use crate::names::Found;
use bytes::Bytes;
use holdfast_types::limits::{LINKS_MAX, PATH_BYTES_MAX};
use holdfast_types::{FileName, InodeId, ShardId, Timestamp};
use holdfast_wire::acl::DEFAULT;
use holdfast_wire::early::{EarlyChange, NUMBERS_MAX, created};
use holdfast_wire::lease::Rights;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{
    Attributes, FileKind, Mutation, NewNode, Outcome, Query, RenameMode, SetTime, without_set_ids,
};

impl ClientCore {
    /// What the service will answer. `None`: it has to be asked.
    pub(super) fn foresee(&mut self, early: &mut EarlyChange) -> Option<Outcome> {
        let stamp = early.stamp;
        match &early.mutation {
            Mutation::Create { .. } => self.foresee_create(early),
            Mutation::Unlink { parent, name, open: None } => {
                let attributes = self.named_alone(*parent, name)?;
                let is_directory = attributes.kind == FileKind::Directory;
                (!is_directory).then(|| Outcome::Removed { attributes: lose(attributes, stamp), orphan: false })
            }
            Mutation::RemoveDirectory { parent, name } => {
                let attributes = self.named_alone(*parent, name)?;
                let is_empty = attributes.size == 0 && self.names.is_empty_directory(attributes.inode);
                let may = is_empty && self.early.touched(attributes.inode).entries == 0;
                let gone = Attributes { links: 0, ctime: attributes.ctime.advanced_to(stamp), ..attributes };
                may.then_some(Outcome::Removed { attributes: gone, orphan: false })
            }
            Mutation::Rename { open: None, .. } => self.foresee_rename(&early.mutation, stamp),
            Mutation::SetAttributes { inode, set } if set.size.is_none() => {
                let mut attributes = self.names.attributes(*inode)?.clone();
                let Touched { entries, whole } = self.early.touched(*inode);
                // A list of access rights follows the mode. What has no name may be gone by then.
                if attributes.links == 0
                    || entries + whole > 0
                    || (attributes.xattrs && set.mode.is_some())
                    || !self.is_at_rest(*inode, true)
                {
                    return None;
                }
                if set.clear_set_ids && attributes.kind != FileKind::Directory {
                    attributes.mode = without_set_ids(attributes.mode);
                }
                let time = |time: SetTime| match time {
                    SetTime::Now => stamp,
                    SetTime::At(time) => time,
                };
                attributes.mode = set.mode.map_or(attributes.mode, |mode| mode & 0o7777);
                attributes.uid = set.uid.unwrap_or(attributes.uid);
                attributes.gid = set.gid.unwrap_or(attributes.gid);
                attributes.atime = set.atime.map_or(attributes.atime, time);
                attributes.mtime = set.mtime.map_or(attributes.mtime, time);
                attributes.ctime = attributes.ctime.advanced_to(stamp);
                Some(Outcome::Attributes { attributes })
            }
            _ => None,
        }
    }

    fn foresee_create(&mut self, early: &mut EarlyChange) -> Option<Outcome> {
        let Mutation::Create { parent, name, node, .. } = &early.mutation else { return None };
        let (parent, is_absent) = (*parent, self.names.entry(*parent, name) == Found::Absent);
        let may = match node {
            NewNode::Symlink(target) => !target.is_empty() && target.len() < PATH_BYTES_MAX && !target.contains(&0),
            _ => true,
        };
        let directory = self.names.attributes(parent)?.clone();
        let usual = directory.kind == FileKind::Directory && (1..LINKS_MAX).contains(&directory.links);
        if !(is_absent && may && usual) || self.early.touched(parent).whole > 0 {
            return None;
        }
        // It might pass on lists of access rights: that is asked once, and the next one need not wait.
        let default = Bytes::from_static(DEFAULT);
        let lists = if directory.xattrs { self.names.xattr(parent, &default) } else { Some(None) };
        if lists.is_none() {
            self.ask(Query::GetXattr { inode: parent, name: default }, Purpose::Call(CallId(0)));
        }
        if lists != Some(None) {
            return None;
        }
        early.inode = self.take_number()?;
        Some(Outcome::Created { attributes: created(&directory, early)?, new: true, inherited: false })
    }

    fn foresee_rename(&mut self, mutation: &Mutation, stamp: Timestamp) -> Option<Outcome> {
        let Mutation::Rename { from_parent, from_name, to_parent, to_name, mode, .. } = mutation else { return None };
        if matches!(mode, RenameMode::Exchange | RenameMode::Whiteout { .. })
            || self.early.touched(*to_parent).whole > 0
        {
            return None;
        }
        let mut moved = self.named_alone(*from_parent, from_name)?;
        let is_directory = moved.kind == FileKind::Directory;
        // Whether a directory would come to lie in itself is for the service to see, and its own entry of its parent.
        if is_directory && (from_parent != to_parent || self.early.touched(moved.inode).entries > 0) {
            return None;
        }
        moved.ctime = moved.ctime.advanced_to(stamp);
        self.names.attributes(*to_parent)?;
        let replaced = match self.names.entry(*to_parent, to_name) {
            Found::Absent => None,
            Found::Present(inode) if inode != moved.inode && !is_directory && *mode == RenameMode::Replace => {
                let replaced = self.named_alone(*to_parent, to_name)?;
                if replaced.kind == FileKind::Directory {
                    return None;
                }
                Some(replaced)
            }
            Found::Present(_) | Found::Unknown => return None,
        };
        Some(Outcome::Renamed { moved, replaced: replaced.map(|replaced| lose(replaced, stamp)), orphan: false })
    }

    /// What a name means, if nobody has it open and nothing is under way with it.
    fn named_alone(&mut self, parent: InodeId, name: &FileName) -> Option<Attributes> {
        let Found::Present(inode) = self.names.entry(parent, name) else { return None };
        let busy = self.early.touched(parent).whole > 0 || self.early.touched(inode).whole > 0;
        if busy || self.opening.contains_key(&inode) || !self.is_at_rest(inode, false) {
            return None;
        }
        self.names.attributes(inode).cloned()
    }

    /// Whether no change of a file waits for another one, or has waited for long.
    ///
    /// `setting`: it is about to have its attributes set, for which its lane is taken already.
    fn is_at_rest(&self, inode: InodeId, setting: bool) -> bool {
        let Some(file) = self.files.get(&inode) else { return true };
        let lane = match file.lane {
            None => true,
            Some(lane) => setting && matches!(lane, Lane::Set { .. }),
        };
        let is_new = file.is_fresh(file.wants_fresh) && !file.refresh && !file.unverified;
        // Whoever sets its times again and again must not keep it from being published.
        let delay = 2 * self.config.writeback_delay;
        let since = file.dirty.oldest().map(|(_, since, _)| since);
        let dues = [
            file.needs_publish(false).then_some(file.written_at + delay),
            file.size_due(delay),
            since.map(|at| at + delay),
        ];
        let overdue = dues.into_iter().flatten().any(|at| at <= self.now);
        let used = !setting && (file.opener || file.closing || file.recorded);
        lane && is_new
            && !overdue
            && !used
            && !file.gone
            && !file.awaiting_trim
            && file.changes.is_empty()
            && file.syncs.is_empty()
            && file.doubtful.is_empty()
            && file.standing == 0
    }

    /// Whether the attributes of a file may be set beside its lane, though early changes of it are not made yet.
    pub(crate) fn may_set_early(&self, inode: InodeId) -> bool {
        self.config.early_changes > 0
            && self.may(inode, Rights::CHANGE)
            && self.is_at_rest(inode, true)
            && self.files.get(&inode).is_some_and(|file| file.lane.is_none())
    }

    /// A number for an inode. `None`: there is none yet.
    fn take_number(&mut self) -> Option<InodeId> {
        let left = self.early.numbers.end - self.early.numbers.start;
        let refused = self.early.none_given.is_some_and(|at| self.now < at + NUMBERS_PAUSE);
        if left < u64::from(NUMBERS_MAX / 2) && !self.early.asking && !refused {
            self.early.asking = true;
            let request = Request::Mutate(Mutation::TakeNumbers { count: NUMBERS_MAX });
            self.control_start(ShardId::VOLUMES, request, Purpose::Numbers, None);
        }
        self.early.numbers.next().map(InodeId)
    }

    /// `span`: in which they were asked for.
    pub(crate) fn numbers_given(&mut self, span: u64, result: Result<Outcome, ClientError>) {
        self.early.asking = false;
        match result {
            Ok(Outcome::Numbers { first, count }) if count > 0 && span == self.session.span => {
                self.early.numbers = first.0..first.0 + u64::from(count);
            }
            _ => self.early.none_given = Some(self.now),
        }
    }
}

/// Loses a name.
fn lose(attributes: Attributes, stamp: Timestamp) -> Attributes {
    Attributes { links: attributes.links.saturating_sub(1), ctime: attributes.ctime.advanced_to(stamp), ..attributes }
}

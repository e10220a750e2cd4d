//! Changes the attributes of inodes: `chmod`, `chown`, `utimensat` and `truncate`.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::former_ends::FormerEnds;
use super::getattr::AttributeReads;
use super::mappings::Mappings;
use super::names::permissions;
use super::owners::{OwnerChecks, Right};
use super::privileges::{PrivilegeRemover, privileges_of};
use super::replies::Replies;
use super::retries::{Retries, is_gone};
use super::view::MountView;
use crate::attrs::deleted_file;
use crate::cache::Cache;
use crate::callers::Callers;
use crate::device::{Answer, Caller, NewAttributes, Reply};
use crate::errno;
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::limits::FILE_BYTES_MAX;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::{FileKind, SetAttributes, SetTime, without_set_ids};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// The arguments of SETATTR.
#[derive(Clone, Copy)]
struct Change {
    inode: InodeId,
    caller: Caller,
    new: NewAttributes,
    /// It truncates to the size that the file has just had, and so changes only the times and the privileges.
    keeps_size: bool,
}

/// Serves SETATTR.
pub(super) struct AttributeChanges {
    view: Arc<MountView>,
    cache: Arc<Cache>,
    retries: Arc<Retries>,
    calls: Arc<Calls>,
    replies: Arc<Replies>,
    reads: Arc<AttributeReads>,
    owners: Arc<OwnerChecks>,
    privileges: Arc<PrivilegeRemover>,
    mappings: Arc<Mappings>,
    former_ends: Arc<FormerEnds>,
}

impl AttributeChanges {
    pub fn new(common: &Common, former_ends: &Arc<FormerEnds>) -> Arc<Self> {
        Arc::new(Self {
            view: common.view.clone(),
            cache: common.cache.clone(),
            retries: common.retries.clone(),
            calls: common.calls.clone(),
            replies: Replies::new(common),
            reads: AttributeReads::new(common),
            owners: OwnerChecks::new(common),
            privileges: PrivilegeRemover::new(common),
            mappings: Mappings::new(common),
            former_ends: former_ends.clone(),
        })
    }

    pub fn set(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId, new: NewAttributes) {
        if is_empty(&new) && self.former_ends.is_lowering(reply.pid()) {
            return self.ignore(reply, inode);
        }
        let change = Change { inode, caller, new, keeps_size: false };
        let Some(truncation) = self.former_ends.possible_undo(inode, &new, reply.pid()) else {
            return self.write_back_mappings(reply, change);
        };
        let this = self.clone();
        self.former_ends.judge_truncation(reply, truncation, move |reply, keeps_size| {
            this.write_back_mappings(reply, Change { keeps_size, ..change });
        });
    }

    fn ignore(&self, reply: Reply, inode: InodeId) {
        let replies = self.replies.clone();
        self.calls
            .ask_attributes(reply, inode, move |reply, attributes| replies.answer_set_attributes(reply, attributes));
    }

    /// The write-back of earlier stores would replace a new mtime. A truncation blocks write-back, and with a
    /// write-back cache the kernel sets the times itself.
    fn write_back_mappings(self: &Arc<Self>, reply: Reply, change: Change) {
        if change.new.mtime.is_some() && change.new.size.is_none() && !self.cache.writes_back() {
            let this = self.clone();
            self.mappings.after_mapped_stores(change.inode, reply.pid(), move || this.check_owner(reply, change));
        } else {
            self.check_owner(reply, change);
        }
    }

    fn check_owner(self: &Arc<Self>, reply: Reply, change: Change) {
        let this = self.clone();
        self.owners
            .if_still_owner(reply, change.inode, Right::to_set(&change.new), move |reply| this.apply(reply, change));
    }

    fn apply(self: &Arc<Self>, reply: Reply, change: Change) {
        let Change { inode, caller, new, keeps_size } = change;
        let Some(reply) = self.take_times(reply, inode, &new) else { return };
        if is_empty(&new) {
            return self.change_no_owner(reply, caller, inode);
        }
        if new.size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return reply.error(Errno::FBIG);
        }
        // As in Linux, a change of owner clears the set-id bits of anything but a directory, for every caller. A change
        // of size clears them if the kernel reports that the caller is unprivileged. (With HANDLE_KILLPRIV_V2 the
        // kernel does not change the mode itself.)
        let owner_changes = new.uid.is_some() || new.gid.is_some();
        if owner_changes && self.cache.known().kind(inode).is_none() {
            // The kernel learned of this inode from a previous worker.
            let this = self.clone();
            return self.calls.ask_attributes(reply, inode, move |reply, attributes| {
                this.cache.known().told_attributes(&attributes, Duration::ZERO);
                this.apply(reply, change);
            });
        }
        let clear_owner = owner_changes && self.cache.known().kind(inode) != Some(FileKind::Directory);
        let set = SetAttributes {
            mode: new.mode.map(permissions),
            uid: new.uid,
            gid: new.gid,
            size: new.size.filter(|_| !keeps_size),
            atime: new.atime,
            mtime: new.mtime.or(keeps_size.then_some(SetTime::Now)),
            clear_set_ids: new.mode.is_none() && (clear_owner || (new.size.is_some() && new.kill_set_ids)),
        };
        let resizes = new.size.is_some();
        if !resizes && !clear_owner {
            return self.commit(reply, inode, set);
        }
        // With a change of owner the kernel sets `kill_set_ids` for every caller.
        let changer = self.privileges.changer(caller, (!clear_owner).then_some(!new.kill_set_ids));
        let this = self.clone();
        self.privileges.with_current(reply, inode, move |reply, file| {
            // Change the mode and the other attributes in one call, because the next worker can tell a request's calls
            // apart only by their kind.
            let clear_set_ids = set.clear_set_ids || (set.mode.is_none() && changer.clears_unreported(file));
            let set =
                SetAttributes { mode: set.mode.or_else(|| changer.mode_for_outsider(file)), clear_set_ids, ..set };
            let privileges = this.privileges.clone();
            privileges
                .drop_capability(reply, inode, resizes && file.capability, move |reply| this.commit(reply, inode, set));
        });
    }

    /// Handles an empty SETATTR, which the kernel sends both for a `chown(2)` that names no owner and before a
    /// `fallocate(2)` that clears set-id bits. Linux updates the ctime and clears the bits. That is a mode change,
    /// which Linux refuses to other users with `EPERM`. We skip it instead, because an error would also fail the
    /// `fallocate`, which clears the bits itself.
    fn change_no_owner(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId) {
        let this = self.clone();
        self.calls.ask_attributes(reply, inode, move |reply, attributes| {
            if !Callers::host().credentials(caller).acts_as_owner(attributes.uid, this.view.get().device) {
                return this.replies.answer_attributes(reply, attributes);
            }
            let mut set = SetAttributes::default();
            if attributes.kind != FileKind::Directory {
                set.clear_set_ids = without_set_ids(attributes.mode) != attributes.mode;
                set.mode = this.privileges.changer(caller, None).mode_for_outsider(privileges_of(&attributes));
            }
            this.commit(reply, inode, set);
        });
    }

    fn commit(self: &Arc<Self>, reply: Reply, inode: InodeId, set: SetAttributes) {
        let this = self.clone();
        self.calls.ask_all(reply, Call::SetAttributes { inode, set }, move |reply, result| match result {
            Ok(Answered::Attributes(attributes)) => this.replies.answer_set_attributes(reply, attributes),
            Ok(_) => unexpected(reply),
            // The change of a pinned link counts as made just before another host has replaced it.
            Err(error) => match this.retries.link(inode).filter(|_| is_gone(&error)) {
                Some((last, _)) => this.replies.answer_set_attributes(reply, last),
                None => reply.error(errno::of_client(&error)),
            },
        });
    }

    /// Serves a SETATTR that only writes back the kernel's cached times (see `write_back`). For any other, returns the
    /// reply unused.
    fn take_times(self: &Arc<Self>, reply: Reply, inode: InodeId, new: &NewAttributes) -> Option<Reply> {
        let is_only_time = self.cache.writes_back() && is_empty(&NewAttributes { mtime: None, ..*new });
        let Some(SetTime::At(mtime)) = new.mtime.filter(|_| is_only_time) else { return Some(reply) };
        if let Some(last) = self.cache.known().last_of(inode) {
            // The kernel sends this after each `unlink`.
            self.replies.answer_attributes(reply, last);
        } else if new.handle.is_some() {
            // The kernel sends this before each `fsync`, which would otherwise take two round trips. A SETATTR from
            // futimens(3) names no handle, so it does not get here.
            let is_changed_later = new.ctime.is_some_and(|ctime| ctime > mtime);
            let this = self.clone();
            self.calls.ask(reply, Call::SetWriteTime { inode, mtime }, move |reply, _| {
                if !is_changed_later {
                    return this.reads.answer_current(reply, inode);
                }
                // The kernel has stamped a change, such as a link, after the service did. An empty change moves the
                // service's ctime past the kernel's.
                let touch = Call::SetAttributes { inode, set: SetAttributes::default() };
                let reads = this.reads.clone();
                this.calls.ask_all(reply, touch, move |reply, _| reads.answer_current(reply, inode));
            });
        } else if self.cache.known().kind(inode) == Some(FileKind::File) {
            self.set_time_unless_gone(reply, inode, mtime);
        } else {
            return Some(reply);
        }
        None
    }

    /// A file that was removed while it was open may be deleted before the kernel writes its times back. The kernel
    /// would report an error of that at the next `syncfs`.
    fn set_time_unless_gone(&self, reply: Reply, inode: InodeId, mtime: Timestamp) {
        let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..SetAttributes::default() };
        let replies = self.replies.clone();
        self.calls.ask_all(reply, Call::SetAttributes { inode, set }, move |reply, result| match result {
            Ok(Answered::Attributes(attributes)) => replies.answer_set_attributes(reply, attributes),
            Ok(_) => unexpected(reply),
            Err(error) if is_gone(&error) => {
                reply.finish(Ok(Answer::Attributes(deleted_file(inode, mtime), Duration::ZERO)));
            }
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }
}

/// True if nothing is to be changed.
fn is_empty(new: &NewAttributes) -> bool {
    let NewAttributes { mode, uid, gid, size, atime, mtime, ctime: _, handle: _, kill_set_ids: _ } = new;
    mode.is_none() && uid.is_none() && gid.is_none() && size.is_none() && atime.is_none() && mtime.is_none()
}

//! Attributes, extended attributes, totals.

use super::names::permissions;
use super::owners::Right;
use super::privileges::privileges_of;
use super::replaced::{LINKABLE, is_gone};
use super::state::unexpected;
use super::waiting::Patience;
use super::{FileSystem, Volume};
use crate::cache::Asked;
use crate::credentials::{Capability, Credentials};
use crate::device::{Answer, Caller, NewAttributes, Reply};
use crate::errno;
use bytes::{BufMut, Bytes, BytesMut};
use holdfast_client::{Call, ClientError, HandleId, Reply as Answered, Span};
use holdfast_types::InodeId;
use holdfast_types::limits::{FILE_BYTES_MAX, XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use holdfast_wire::acl::{ACCESS, Acl, DEFAULT};
use holdfast_wire::namespace::{Attributes, FileKind, NamespaceError, SetAttributes, XattrMode, without_set_ids};
use holdfast_wire::open::{OPEN_WAIT_MAX, OPEN_WAIT_XATTR, XATTR_PREFIX};
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

const TRUSTED: &[u8] = b"trusted.";
/// The supported xattr namespaces: those of ext4, and our own.
const NAMESPACES: [&[u8]; 6] = [b"user.", b"security.", b"system.", TRUSTED, b"gnu.", XATTR_PREFIX];

impl<V: Volume> FileSystem<V> {
    /// `handle` is set when the kernel revalidates an open file before a cached read (see `access_time`).
    pub(super) fn get_attributes(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: Option<u64>) {
        self.fetch_attributes(reply, inode, handle, true);
    }

    /// `may_follow`: if another host has moved the directory, the kernel learns its new place first (see `moves`).
    fn fetch_attributes(self: &Arc<Self>, reply: Reply, inode: InodeId, handle: Option<u64>, may_follow: bool) {
        if let Some(last) = self.cache.known().last_of(inode) {
            return self.answer_attributes(reply, last);
        }
        let patience = if inode == self.view().root { Patience::LongUnlessUnmounting } else { Patience::Long };
        let (look, asked) = (self.cache.look(inode), Asked::by(reply.pid(), handle));
        let answer = move |fs: &Arc<Self>, reply, attributes| {
            fs.after_pages(asked, attributes, move |fs, attributes| {
                fs.answer_attributes(reply, attributes);
                drop(look);
            });
        };
        self.ask_patiently(reply, Call::GetAttributes { inode }, patience, move |fs, reply, answered| match answered {
            Ok(Answered::Attributes(attributes)) if may_follow && fs.needs_walk(&attributes, reply.pid()) => {
                fs.follow_then(&attributes, reply.pid(), move |fs| fs.fetch_attributes(reply, inode, handle, false));
            }
            Ok(Answered::Attributes(attributes)) => {
                match handle.filter(|number| fs.handles.reads_cached(*number) && fs.awaits_cached_read(&attributes)) {
                    Some(number) => fs.ask(reply, Call::MarkRead { handle: HandleId(number) }, move |fs, reply, _| {
                        fs.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
                            Answered::Attributes(attributes) => answer(fs, reply, attributes),
                            _ => unexpected(reply),
                        });
                    }),
                    None => answer(fs, reply, attributes),
                }
            }
            Ok(_) => unexpected(reply),
            Err(error) => match fs.last_of_removed(inode, &error) {
                Some(last) => fs.answer_attributes(reply, last),
                None => fs.fail_attributes(reply, inode, &error),
            },
        });
    }

    /// Also returns the birth time, which `stat(2)` does not show.
    pub(super) fn get_all_attributes(self: &Arc<Self>, reply: Reply, inode: InodeId) {
        if let Some(last) = self.cache.known().last_of(inode) {
            return reply.finish(Ok(Answer::AllAttributes(last, Duration::ZERO)));
        }
        let (look, asked) = (self.cache.look(inode), Asked::by(reply.pid(), None));
        self.ask_all(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
            Ok(Answered::Attributes(attributes)) => fs.after_pages(asked, attributes, move |fs, attributes| {
                let _look = look;
                let pass = fs.pass();
                let valid = fs.tell_attributes(&pass, &attributes);
                reply.finish(Ok(Answer::AllAttributes(attributes, valid)));
            }),
            Ok(_) => unexpected(reply),
            Err(error) => match fs.last_of_removed(inode, &error) {
                Some(last) => reply.finish(Ok(Answer::AllAttributes(last, Duration::ZERO))),
                None => reply.error(errno::of_client(&error)),
            },
        });
    }

    /// Calls `tell` to send attributes, once the kernel has no older pages for `read(2)`.
    pub(super) fn after_pages(
        self: &Arc<Self>,
        asked: Asked,
        attributes: Attributes,
        tell: impl FnOnce(&Self, Attributes) + Send + 'static,
    ) {
        let fs = self.clone();
        self.cache.after_pages(&self.volume, asked, attributes, move |attributes| tell(&fs, attributes));
    }

    pub(super) fn set_attributes(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId, new: &NewAttributes) {
        let (wanted, right) = (*new, Right::to_set(new));
        let change = move |fs: &Arc<Self>, reply| fs.change_attributes(reply, caller, inode, &wanted);
        self.unless_undoing_write(reply, inode, new, move |fs, reply| {
            // The write-back of earlier stores would replace the new time. A truncation blocks write-back, and with
            // a write-back cache the kernel sets the times itself.
            if wanted.mtime.is_some() && wanted.size.is_none() && !fs.writes_back() {
                fs.after_mapped_stores(inode, reply.pid(), move |fs| fs.if_still_owner(reply, inode, right, change));
            } else {
                fs.if_still_owner(reply, inode, right, change);
            }
        });
    }

    fn change_attributes(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId, new: &NewAttributes) {
        let Some(reply) = self.take_times(reply, inode, new) else { return };
        if is_empty(new) {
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
            let new = *new;
            return self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
                Answered::Attributes(attributes) => {
                    fs.cache.known().told_attributes(&attributes, Duration::ZERO);
                    fs.change_attributes(reply, caller, inode, &new);
                }
                _ => unexpected(reply),
            });
        }
        let clear_owner = owner_changes && self.cache.known().kind(inode) != Some(FileKind::Directory);
        let set = SetAttributes {
            mode: new.mode.map(permissions),
            uid: new.uid,
            gid: new.gid,
            size: new.size,
            atime: new.atime,
            mtime: new.mtime,
            clear_set_ids: new.mode.is_none() && (clear_owner || (new.size.is_some() && new.kill_set_ids)),
        };
        let resizes = new.size.is_some();
        if !resizes && !clear_owner {
            return self.set(reply, inode, set);
        }
        // With a change of owner the kernel sets `kill_set_ids` for every caller.
        let changer = self.changer(caller, (!clear_owner).then_some(!new.kill_set_ids));
        self.with_privileges(reply, inode, move |fs, reply, file| {
            // Change the mode and the other attributes in one call, because the next worker can tell a request's calls
            // apart only by their kind.
            let set = SetAttributes { mode: set.mode.or_else(|| changer.mode_for_outsider(file)), ..set };
            fs.drop_capability(reply, inode, resizes && file.capability, move |fs, reply| fs.set(reply, inode, set));
        });
    }

    /// Handles an empty SETATTR, which the kernel sends both for a `chown(2)` that names no owner and before a
    /// `fallocate(2)` that clears set-id bits. Linux updates the ctime and clears the bits. That is a mode change,
    /// which Linux refuses to other users with `EPERM`. We skip it instead, because an error would also fail the
    /// `fallocate`, which clears the bits itself.
    fn change_no_owner(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId) {
        self.ask(reply, Call::GetAttributes { inode }, move |fs, reply, answered| match answered {
            Answered::Attributes(attributes) => {
                if !Credentials::of(caller).acts_as_owner(attributes.uid, fs.view().device) {
                    return fs.answer_attributes(reply, attributes);
                }
                let mut set = SetAttributes::default();
                if attributes.kind != FileKind::Directory {
                    set.clear_set_ids = without_set_ids(attributes.mode) != attributes.mode;
                    set.mode = fs.changer(caller, None).mode_for_outsider(privileges_of(&attributes));
                }
                fs.set(reply, inode, set);
            }
            _ => unexpected(reply),
        });
    }

    fn set(self: &Arc<Self>, reply: Reply, inode: InodeId, set: SetAttributes) {
        self.ask_all(reply, Call::SetAttributes { inode, set }, move |fs, reply, result| match result {
            Ok(Answered::Attributes(attributes)) => fs.answer_set_attributes(reply, attributes),
            Ok(_) => unexpected(reply),
            // The change of a pinned link counts as made just before another host has replaced it.
            Err(error) => match fs.retries.link(inode).filter(|_| is_gone(&error)) {
                Some((last, _)) => fs.answer_set_attributes(reply, last),
                None => reply.error(errno::of_client(&error)),
            },
        });
    }

    pub(super) fn answer_set_attributes(&self, reply: Reply, attributes: Attributes) {
        self.cache.resized(&attributes);
        self.cache.known().set_owner(&attributes);
        self.answer_attributes(reply, attributes);
    }

    pub(super) fn stat_volume(self: &Arc<Self>, reply: Reply) {
        self.ask_within(reply, Call::StatVolume, Patience::LongUnlessUnmounting, |_, reply, answered| match answered {
            Answered::Usage(usage) => reply.finish(Ok(Answer::Usage(usage))),
            _ => unexpected(reply),
        });
    }

    pub(super) fn set_xattr(self: &Arc<Self>, reply: Reply, inode: InodeId, name: &[u8], value: &[u8], flags: u32) {
        let Some(reply) = xattr_name_allowed(name, reply) else { return };
        if let Some(errno) = namespace_refusal(name) {
            return reply.error(errno);
        }
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return reply.error(Errno::TOOBIG);
        }
        let mode = match i32::try_from(flags) {
            Ok(0) => XattrMode::Set,
            Ok(libc::XATTR_CREATE) => XattrMode::Create,
            Ok(libc::XATTR_REPLACE) => XattrMode::Replace,
            _ => return reply.error(Errno::INVAL),
        };
        let value = in_seconds(name, value).unwrap_or_else(|| Bytes::copy_from_slice(value));
        let name = Bytes::copy_from_slice(name);
        self.ask_done(reply, Call::SetXattr { inode, name, value, mode });
    }

    /// Sets or removes an ACL. The kernel has checked the caller's permission and the value's format.
    pub(super) fn set_acl(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        default: bool,
        value: Option<&[u8]>,
        clear_set_group_id: bool,
    ) {
        let value = value.map(Bytes::copy_from_slice);
        let removes = value.is_none();
        let call = Call::SetAcl { inode, default, value, clear_set_group_id };
        self.if_still_owner(reply, inode, Right::Owner, move |fs, reply| {
            fs.ask_all(reply, call, move |_, reply, result| match result {
                Ok(_) => reply.done(),
                // Removing an absent ACL succeeds.
                Err(ClientError::Namespace(NamespaceError::NoAttribute)) if removes => reply.done(),
                Err(error) => reply.error(errno::of_client(&error)),
            });
        });
    }

    pub(super) fn get_xattr(self: &Arc<Self>, reply: Reply, inode: InodeId, name: &[u8], size: u32) {
        let Some(reply) = xattr_name_allowed(name, reply) else { return };
        let call = Call::GetXattr { inode, name: Bytes::copy_from_slice(name) };
        let refusal = namespace_refusal(name);
        let is_acl = acl_of(name).is_some();
        if is_acl {
            self.cache.known().reads_acl(inode);
        }
        self.ask_all(reply, call, move |fs, reply, result| match result {
            Ok(Answered::Bytes(value)) => reply.finish(sized(value, size)),
            Ok(_) => unexpected(reply),
            // The kernel reads the ACL of a removed working directory before each lookup in it.
            Err(error) if fs.last_of_removed(inode, &error).is_some() => reply.error(Errno::NODATA),
            Err(error) if is_acl && is_gone(&error) => {
                fs.fail_check(reply, inode, &error, sized(Acl::of_mode(LINKABLE).bytes(), size))
            }
            Err(error) => reply.error(errno_of_xattr(&error, refusal)),
        });
    }

    pub(super) fn list_xattrs(self: &Arc<Self>, reply: Reply, caller: Caller, inode: InodeId, size: u32) {
        self.ask_all(reply, Call::ListXattrs { inode }, move |fs, reply, result| match result {
            Ok(Answered::Names(mut names)) => {
                // The kernel guards the values of trusted attributes, but leaves their names to the file system.
                let is_trusted = |name: &Bytes| name.starts_with(TRUSTED);
                if names.iter().any(is_trusted) && !Credentials::of(caller).has(Capability::Administer) {
                    names.retain(|name| !is_trusted(name));
                }
                let mut list = BytesMut::with_capacity(names.iter().map(|name| name.len() + 1).sum());
                for name in names {
                    list.put(name);
                    list.put_u8(0);
                }
                reply.finish(sized(list.freeze(), size));
            }
            Ok(_) => unexpected(reply),
            Err(error) if fs.last_of_removed(inode, &error).is_some() => reply.finish(sized(Bytes::new(), size)),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    pub(super) fn remove_xattr(self: &Arc<Self>, reply: Reply, inode: InodeId, name: &[u8]) {
        let Some(reply) = xattr_name_allowed(name, reply) else { return };
        let (call, refusal) =
            (Call::RemoveXattr { inode, name: Bytes::copy_from_slice(name) }, namespace_refusal(name));
        self.ask_all(reply, call, move |_, reply, result| {
            reply.finish(result.map(|_| Answer::Done).map_err(|error| errno_of_xattr(&error, refusal)));
        });
    }
}

/// Converts a duration in `holdfast.open_wait` to seconds, the only form that the metadata service accepts.
fn in_seconds(name: &[u8], value: &[u8]) -> Option<Bytes> {
    let text = (name == OPEN_WAIT_XATTR).then(|| std::str::from_utf8(value).ok())??;
    Some(text.parse::<Span>().ok()?.whole_seconds(OPEN_WAIT_MAX)?.to_string().into())
}

/// The `getxattr(2)` reply: the value's length if `size` is 0, otherwise the value if it fits.
fn sized(value: Bytes, size: u32) -> Result<Answer, Errno> {
    let length = u32::try_from(value.len()).map_err(|_| Errno::TOOBIG)?;
    if size == 0 {
        Ok(Answer::XattrSize(length))
    } else if length > size {
        Err(Errno::RANGE)
    } else {
        Ok(Answer::Data(vec![value]))
    }
}

/// The errno with which ext4 refuses a name that is in none of its namespaces, or is only a prefix.
fn namespace_refusal(name: &[u8]) -> Option<Errno> {
    match NAMESPACES.iter().find_map(|prefix| name.strip_prefix(*prefix)) {
        None => Some(Errno::OPNOTSUPP),
        Some([]) => Some(Errno::INVAL),
        Some(_) => None,
    }
}

/// The errno for a failed xattr call. Older mounts store attributes of any name, and those can still be read and
/// removed. So `refusal` applies only if the attribute does not exist.
fn errno_of_xattr(error: &ClientError, refusal: Option<Errno>) -> Errno {
    let errno = errno::of_client(error);
    refusal.filter(|_| errno == Errno::NODATA).unwrap_or(errno)
}

/// Replies `EOPNOTSUPP` for `system.*` names other than ACLs, because storing them would suggest they are enforced.
fn xattr_name_allowed(name: &[u8], reply: Reply) -> Option<Reply> {
    if name.starts_with(b"system.") && acl_of(name).is_none() {
        reply.error(Errno::OPNOTSUPP);
        return None;
    }
    if name.is_empty() || name.len() > XATTR_NAME_BYTES_MAX {
        reply.error(Errno::RANGE);
        return None;
    }
    Some(reply)
}

/// `Some` if the name is that of an ACL: true for the default ACL, false for the access ACL.
pub(super) fn acl_of(name: &[u8]) -> Option<bool> {
    if name == ACCESS { Some(false) } else { (name == DEFAULT).then_some(true) }
}

/// True if nothing is to be changed.
pub(super) fn is_empty(new: &NewAttributes) -> bool {
    let NewAttributes { mode, uid, gid, size, atime, mtime, ctime: _, handle: _, kill_set_ids: _ } = new;
    mode.is_none() && uid.is_none() && gid.is_none() && size.is_none() && atime.is_none() && mtime.is_none()
}

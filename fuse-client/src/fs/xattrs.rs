//! Extended attributes and ACLs.

use super::calls::{Calls, unexpected};
use super::common::Common;
use super::owners::{OwnerChecks, Right};
use super::replaced::{LINKABLE, ReplacedNames};
use super::retries::is_gone;
use crate::cache::Cache;
use crate::callers::{Callers, Capability};
use crate::device::{Answer, Caller, Reply};
use crate::errno;
use crate::volume::Volume;
use bytes::{BufMut, Bytes, BytesMut};
use holdfast_client::{Call, ClientError, Reply as Answered, Span};
use holdfast_types::InodeId;
use holdfast_types::limits::{XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use holdfast_wire::acl::{ACCESS, Acl, DEFAULT};
use holdfast_wire::namespace::{NamespaceError, XattrMode};
use holdfast_wire::open::{HELD_BY_XATTR, OPEN_WAIT_MAX, OPEN_WAIT_XATTR, WAL_INDEX_XATTR, XATTR_PREFIX};
use rustix::io::Errno;
use std::sync::Arc;

const TRUSTED: &[u8] = b"trusted.";
/// The supported xattr namespaces: those of ext4, and our own.
const NAMESPACES: [&[u8]; 6] = [b"user.", b"security.", b"system.", TRUSTED, b"gnu.", XATTR_PREFIX];

/// Serves SETXATTR, GETXATTR, LISTXATTR and REMOVEXATTR.
pub(super) struct Xattrs {
    volume: Arc<dyn Volume>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
    replaced: Arc<ReplacedNames>,
    owners: Arc<OwnerChecks>,
}

impl Xattrs {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
            replaced: ReplacedNames::new(common),
            owners: OwnerChecks::new(common),
        })
    }

    /// `clear_set_group_id` applies only to an ACL.
    pub fn set(&self, reply: Reply, inode: InodeId, name: &[u8], value: &[u8], flags: u32, clear_set_group_id: bool) {
        if let Some(default) = acl_of(name) {
            return self.set_acl(reply, inode, default, Some(value), clear_set_group_id);
        }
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
        let cache = self.cache.clone();
        self.calls.ask(reply, Call::SetXattr { inode, name, value, mode }, move |reply, _| {
            cache.known().gained_xattr(inode);
            reply.done();
        });
    }

    /// Sets or removes an ACL. The kernel has checked the caller's permission and the value's format.
    fn set_acl(&self, reply: Reply, inode: InodeId, default: bool, value: Option<&[u8]>, clear_set_group_id: bool) {
        let value = value.map(Bytes::copy_from_slice);
        let removes = value.is_none();
        let access = (!default).then(|| value.clone());
        let call = Call::SetAcl { inode, default, value, clear_set_group_id };
        let calls = self.calls.clone();
        let cache = self.cache.clone();
        self.owners.if_still_owner(reply, inode, Right::Owner, move |reply| {
            calls.ask_all(reply, call, move |reply, result| match result {
                Ok(_) => {
                    if let Some(acl) = access {
                        cache.known().saw_acl(inode, acl);
                    }
                    if !removes {
                        cache.known().gained_xattr(inode);
                    }
                    reply.done();
                }
                // Removing an absent ACL succeeds.
                Err(ClientError::Namespace(NamespaceError::NoAttribute)) if removes => reply.done(),
                Err(error) => reply.error(errno::of_client(&error)),
            });
        });
    }

    pub fn get(&self, reply: Reply, inode: InodeId, name: &[u8], size: u32) {
        let Some(reply) = xattr_name_allowed(name, reply) else { return };
        let call = Call::GetXattr { inode, name: Bytes::copy_from_slice(name) };
        let refusal = namespace_refusal(name);
        let is_acl = acl_of(name).is_some();
        if is_acl {
            self.cache.attributes().reads_acl(&*self.volume, inode);
        }
        let is_access = name == ACCESS;
        let replaced = self.replaced.clone();
        let cache = self.cache.clone();
        self.calls.ask_all(reply, call, move |reply, result| match result {
            Ok(Answered::Bytes(value)) => {
                if is_access {
                    cache.known().saw_acl(inode, Some(Bytes::copy_from_slice(&value)));
                }
                reply.finish(sized(value, size));
            }
            Ok(_) => unexpected(reply),
            Err(ClientError::Namespace(NamespaceError::NoAttribute)) if is_access => {
                cache.known().saw_acl(inode, None);
                reply.error(Errno::NODATA);
            }
            // The kernel reads the ACL of a removed working directory before each lookup in it.
            Err(error) if is_acl && replaced.last_of_removed(inode, &error).is_some() => {
                let acl = acl_of_removed(&cache, inode).filter(|_| is_access);
                reply.finish(acl.ok_or(Errno::NODATA).and_then(|acl| sized(acl, size)));
            }
            Err(error) if replaced.was_without_xattrs(inode, &error) => reply.error(Errno::NODATA),
            Err(error) if is_acl && is_gone(&error) => {
                replaced.fail_check(reply, inode, &error, sized(Acl::of_mode(LINKABLE).bytes(), size))
            }
            Err(error) => reply.error(errno_of_xattr(&error, refusal)),
        });
    }

    pub fn list(&self, reply: Reply, caller: Caller, inode: InodeId, size: u32) {
        let replaced = self.replaced.clone();
        self.calls.ask_all(reply, Call::ListXattrs { inode }, move |reply, result| match result {
            Ok(Answered::Names(mut names)) => {
                // The kernel guards the values of trusted attributes, but leaves their names to the file system.
                let is_trusted = |name: &Bytes| name.starts_with(TRUSTED);
                if names.iter().any(is_trusted) && !Callers::host().credentials(caller).has(Capability::Administer) {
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
            Err(error) if replaced.was_without_xattrs(inode, &error) => reply.finish(sized(Bytes::new(), size)),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    pub fn remove(&self, reply: Reply, inode: InodeId, name: &[u8]) {
        if let Some(default) = acl_of(name) {
            return self.set_acl(reply, inode, default, None, false);
        }
        let Some(reply) = xattr_name_allowed(name, reply) else { return };
        let call = Call::RemoveXattr { inode, name: Bytes::copy_from_slice(name) };
        let refusal = namespace_refusal(name);
        self.calls.ask_all(reply, call, move |reply, result| {
            reply.finish(result.map(|_| Answer::Done).map_err(|error| errno_of_xattr(&error, refusal)));
        });
    }
}

/// The last access ACL of a removed inode, with the changes that a later `chmod` has made to it.
fn acl_of_removed(cache: &Cache, inode: InodeId) -> Option<Bytes> {
    let acl = Acl::parse(&cache.known().last_acl(inode)?)?.with_mode(cache.known().last_of(inode)?.mode);
    (!acl.is_minimal()).then(|| acl.bytes())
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
/// The same goes for the attributes that only the mount itself uses.
fn xattr_name_allowed(name: &[u8], reply: Reply) -> Option<Reply> {
    if (name.starts_with(b"system.") && acl_of(name).is_none()) || [HELD_BY_XATTR, WAL_INDEX_XATTR].contains(&name) {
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
fn acl_of(name: &[u8]) -> Option<bool> {
    if name == ACCESS { Some(false) } else { (name == DEFAULT).then_some(true) }
}

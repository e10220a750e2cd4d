//! What the kernel may cache, and for how long.
//!
//! The mount invalidates the kernel cache ([`crate::Effect::Expire`]) before it releases a lease or sends a mutation.

use super::cache;
use crate::config::Config;
use crate::file::{Files, Mappings};
use crate::lease::Leases;
use crate::namespace::{Changes, Found, NameCache};
use crate::ops::state::context::FileData;
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, Instant};
use holdfast_wire::lease::Rights;
use holdfast_wire::namespace::{Attributes, without_set_ids};
use std::time::Duration;

/// Why the kernel may keep the pages of a file that it fills now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageLease {
    /// It may not: another host can write without a recall.
    None,
    /// It has no lease, but keeps the pages until [`crate::Expired::Pages`] says whether the file has changed.
    Suspended,
    /// No other host's write returns before an [`crate::Effect::Expire`] here, or before the lease has expired.
    Shared,
    /// No other host uses the file. Only this mount's own changes expire it.
    Exclusive,
}

/// The extended attribute that holds a file's capabilities (capabilities(7)).
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// What a write may have to remove from a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Privileges {
    /// Its mode, with the set-id bits.
    pub mode: u16,
    /// Its group.
    pub gid: u32,
    /// It may have [`CAPABILITY_XATTR`].
    pub capability: bool,
    /// False: another host may have changed these since the service last answered.
    pub current: bool,
}

pub(crate) fn privileges(
    leases: &Leases,
    names: &mut NameCache,
    now: Instant,
    files: &Files,
    inode: InodeId,
) -> Option<Privileges> {
    let is_cached = leases.are_caches_current(now);
    let file = files.get(inode)?;
    let name = Bytes::from_static(CAPABILITY_XATTR);
    let base = file.base();
    Some(Privileges {
        mode: if file.size.attributes().clear_set_ids { without_set_ids(base.mode) } else { base.mode },
        gid: base.gid,
        capability: base.xattrs && !(is_cached && names.xattr(inode, &name) == Some(None)),
        current: !file.mode().is_through() && !file.is_blocked(),
    })
}

pub(crate) fn buffered_length(leases: &Leases, files: &Files, mappings: &Mappings, inode: InodeId) -> Option<u64> {
    let file = files.get(inode)?;
    let is_recalled = file.is_blocked() || mappings.delayed_recall(inode).is_some();
    (leases.has(inode, Rights::DELEGATION) && !is_recalled).then(|| file.length())
}

pub(crate) fn serves(leases: &Leases, names: &NameCache, changes: &Changes, now: Instant, inode: InodeId) -> bool {
    let is_settled = leases.has(inode, Rights::EXCLUDE_SESSIONS) || !cache::is_unsettled(leases, changes, inode);
    // A revalidation leases a file without bringing its attributes.
    let is_cached = names.peek(inode).is_some() || names.pages_leased_at(inode).is_some();
    leases.may(inode, Rights::CACHE_NAMES, now) && is_settled && is_cached
}

pub(crate) fn page_lease(
    leases: &Leases,
    names: &NameCache,
    changes: &Changes,
    files: &Files,
    mappings: &Mappings,
    now: Instant,
    inode: InodeId,
) -> PageLease {
    // The answer to a release decides on the pages of a closed file, which nothing can read until then.
    let is_pending = leases.is_releasing(inode) && !files.is_open(inode);
    if mappings.delayed_recall(inode).is_some() {
        // Pages that a mapping fills now must be written back when a lock is released.
        return PageLease::None;
    }
    if files.get(inode).is_some_and(|file| file.turn.usage().is_some()) {
        // Other hosts use the file, so its mapped pages must be written back when a lock is released.
        PageLease::Shared
    } else if leases.unrecalled_rights(inode).has(Rights::DELEGATION) || is_pending {
        PageLease::Exclusive
    } else if serves(leases, names, changes, now, inode) {
        PageLease::Shared
    } else {
        PageLease::None
    }
}

pub(crate) fn attribute_timeout(
    config: &Config,
    leases: &Leases,
    names: &NameCache,
    changes: &Changes,
    data: &FileData,
    now: Instant,
    attributes: &Attributes,
) -> Duration {
    let inode = attributes.inode;
    // No recall announces the end of a trim.
    let is_settled = attributes.trim_from.is_none() && !cache::is_unsettled(leases, changes, inode);
    let Some(ttl) = leases.read_ttl(now).filter(|_| config.expires_kernel_cache && is_settled) else {
        return Duration::ZERO;
    };
    let Some(mut shown) = names.peek(inode).cloned() else { return Duration::ZERO };
    // Only local changes that other hosts cannot see without a recall may be cached.
    if leases.has(inode, Rights::BUFFER_DATA) {
        cache::show(data, &mut shown)
    } else {
        data.atimes.show(&mut shown)
    }
    if shown == *attributes { ttl } else { Duration::ZERO }
}

pub(crate) fn name(
    config: &Config,
    leases: &Leases,
    names: &mut NameCache,
    changes: &Changes,
    now: Instant,
    parent: InodeId,
    name: &FileName,
) -> Option<(Option<InodeId>, Duration)> {
    let is_settled = !leases.is_releasing(parent) && !changes.is_locked(parent, name);
    let ttl = leases.read_ttl(now).filter(|_| config.expires_kernel_cache && is_settled)?;
    let found = names.entry(parent, name);
    (found != Found::Unknown).then(|| (found.inode(), ttl))
}

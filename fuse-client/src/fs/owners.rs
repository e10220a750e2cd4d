//! Repeats the checks that the kernel makes against a cached owner, which another host may have changed.
//!
//! The kernel refreshes attributes before it checks permission bits. It does not before it checks that the caller owns
//! an inode (`setattr_prepare`, `set_posix_acl`), or may remove it from a sticky directory (`check_sticky`). A former
//! owner could then take a file back.

use super::calls::Calls;
use super::common::Common;
use super::view::MountView;
use crate::cache::{Cache, Place};
use crate::callers::{Callers, Capability};
use crate::device::{NewAttributes, Reply};
use crate::volume::Volume;
use holdfast_client::{Call, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::SetTime;
use rustix::io::Errno;
use std::sync::Arc;

/// Who may make a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    /// Whoever the permission bits allow.
    Permitted,
    /// The owner, or a caller with `CAP_FOWNER`.
    Owner,
    /// The owner, or a caller with `CAP_CHOWN`.
    OwnerOrChown,
}

impl Right {
    pub fn to_set(new: &NewAttributes) -> Self {
        let is_chosen = |time: Option<SetTime>| time.is_some_and(|time| time != SetTime::Now);
        if new.uid.is_some() || new.gid.is_some() {
            Self::OwnerOrChown
        } else if new.size.is_none() && (new.mode.is_some() || is_chosen(new.atime) || is_chosen(new.mtime)) {
            Self::Owner
        } else {
            Self::Permitted
        }
    }
}

/// Checks a caller against the current owner.
pub(super) struct OwnerChecks {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
}

impl OwnerChecks {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
        })
    }

    /// Calls `then` unless the kernel has granted a right because of a former owner.
    pub fn if_still_owner(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        right: Right,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        if right == Right::Permitted || self.volume.is_exclusive() {
            return then(reply);
        }
        let this = self.clone();
        self.calls.ask_all(reply, Call::GetAttributes { inode }, move |reply, result| match result {
            Ok(Answered::Attributes(now)) if this.cache.known().may_have_other_owner(&now) => {
                let caller = Callers::host().credentials(reply.caller());
                // The NFS server refreshes the attributes before each change, and its requests may name no user.
                let is_allowed = caller.is_kernel_thread()
                    || caller.acts_as_owner(now.uid, this.view.get().device)
                    || (right == Right::OwnerOrChown && caller.has(Capability::ChangeOwner));
                if is_allowed { then(reply) } else { reply.error(Errno::PERM) }
            }
            // The change itself reports an error.
            _ => then(reply),
        });
    }

    /// Calls `then` unless the name is in a sticky directory and has changed its owner. The kernel then repeats the call.
    pub fn if_removal_was_checked(
        self: &Arc<Self>,
        reply: Reply,
        place: &Place,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        if !self.cache.known().is_sticky(place.parent) || self.volume.is_exclusive() {
            return then(reply);
        }
        let this = self.clone();
        self.calls.ask_all(reply, place.lookup(), move |reply, result| match result {
            Ok(Answered::Attributes(now)) if this.cache.known().take_other_owner(&now) => {
                // The retry looks the name up again, which refreshes the owner.
                reply.error(Errno::STALE);
            }
            _ => then(reply),
        });
    }
}

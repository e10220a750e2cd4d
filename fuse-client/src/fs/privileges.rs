//! Clears set-id bits and file capabilities when a file's data or owner changes, as Linux does.
//!
//! With `HANDLE_KILLPRIV_V2` the kernel leaves that to us. An older kernel clears only the bits that it has cached, and
//! misses those that another host has just set. The rules:
//! * Every data change removes the capabilities, even for root. (On a change of owner the kernel removes them itself.)
//! * Without `CAP_FSETID`, set-user-id is cleared. So is set-group-id, if the file is group-executable or the caller is
//!   not in the group.
//!
//! A write to a file without privileges costs no extra call, because the client caches that fact.

use super::calls::Calls;
use super::common::Common;
use super::view::MountView;
use crate::cache::Cache;
use crate::callers::{Callers, Capability};
use crate::device::{Caller, Reply};
use crate::errno;
use crate::volume::Volume;
use bytes::Bytes;
use holdfast_client::{CAPABILITY_XATTR, Call, ClientError, Privileges};
use holdfast_types::InodeId;
use holdfast_wire::namespace::{Attributes, NamespaceError, ONLY_CLEARS_SET_IDS, SetAttributes, without_set_ids};
use rustix::fs::Dev;
use std::sync::Arc;

const SET_GROUP_ID: u16 = 0o2000;

/// The caller that changes a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Changer {
    caller: Caller,
    /// Whether it has `CAP_FSETID`, if the request says so.
    keeps_set_ids: Option<bool>,
    /// The mount's device number.
    device: Option<Dev>,
}

impl Changer {
    fn is_privileged(self) -> bool {
        self.keeps_set_ids.unwrap_or_else(|| Callers::host().credentials(self.caller).has(Capability::KeepSetIds))
    }

    /// The mode to set if the file must lose its set-group-id bit but is not group-executable. `clear_set_ids` leaves
    /// the bit on such a file. The mode is relative, because another host may change the other bits meanwhile.
    pub(super) fn mode_for_outsider(self, file: Privileges) -> Option<u16> {
        let left = without_set_ids(file.mode);
        let loses = left & SET_GROUP_ID != 0
            && self.caller.gid != file.gid
            && !self.is_privileged()
            && !Callers::host().credentials(self.caller).acts_as_member(file.gid, self.device);
        loses.then_some(left & !SET_GROUP_ID | ONLY_CLEARS_SET_IDS)
    }

    /// Whether the file loses set-id bits, although the request does not say so.
    pub(super) fn clears_unreported(self, file: Privileges) -> bool {
        self.keeps_set_ids.is_none() && self.clearing(file).is_some()
    }

    /// The change that clears the set-id bits, if the file loses any.
    fn clearing(self, file: Privileges) -> Option<SetAttributes> {
        let mode = self.mode_for_outsider(file);
        let loses = mode.is_some() || (without_set_ids(file.mode) != file.mode && !self.is_privileged());
        loses.then(|| SetAttributes { mode, clear_set_ids: true, ..SetAttributes::default() })
    }
}

/// What is known before a write about the privileges that it removes.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataChange {
    pub changer: Changer,
    /// The client's cached state. `None` if it has none, or the write removes nothing.
    pub seen: Option<Privileges>,
}

/// The privileges that these attributes show.
pub(super) fn privileges_of(file: &Attributes) -> Privileges {
    Privileges { mode: file.mode, gid: file.gid, capability: file.xattrs, current: true }
}

/// Makes the calls that remove privileges.
pub(super) struct PrivilegeRemover {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    calls: Arc<Calls>,
}

impl PrivilegeRemover {
    pub fn new(common: &Common) -> Arc<Self> {
        Arc::new(Self {
            volume: common.volume.clone(),
            view: common.view.clone(),
            cache: common.cache.clone(),
            calls: common.calls.clone(),
        })
    }

    /// `keeps_set_ids` is whether the caller has `CAP_FSETID`, if the request says so.
    pub fn changer(&self, caller: Caller, keeps_set_ids: Option<bool>) -> Changer {
        let is_reported = self.cache.kernel().is_none_or(|kernel| kernel.reports_unprivileged());
        let keeps_set_ids = keeps_set_ids.filter(|keeps| !keeps || is_reported);
        Changer { caller, keeps_set_ids, device: self.view.get().device }
    }

    /// Calls `then` with the current privileges of an inode.
    pub fn with_current(&self, reply: Reply, inode: InodeId, then: impl FnOnce(Reply, Privileges) + Send + 'static) {
        if let Some(file) = self.volume.privileges(inode).filter(|file| file.current) {
            return then(reply, file);
        }
        self.calls.ask_attributes(reply, inode, |reply, attributes| then(reply, privileges_of(&attributes)));
    }

    /// Clears the privileges that a data change removes, then calls `then`.
    pub fn drop_privileges(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        changer: Changer,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        let this = self.clone();
        self.with_current(reply, inode, move |reply, file| {
            let Some(set) = changer.clearing(file) else {
                return this.drop_capability(reply, inode, file.capability, then);
            };
            let calls = this.calls.clone();
            calls.ask(reply, Call::SetAttributes { inode, set }, move |reply, _| {
                // The reply to this request does not carry the mode.
                this.cache.attributes().invalidate(inode);
                this.drop_capability(reply, inode, file.capability, then);
            });
        });
    }

    /// Removes the capabilities of a file that `may_have` some, then calls `then`.
    pub fn drop_capability(
        &self,
        reply: Reply,
        inode: InodeId,
        may_have: bool,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        if !may_have {
            return then(reply);
        }
        let name = || Bytes::from_static(CAPABILITY_XATTR);
        let finish = |reply: Reply, result| match result {
            Ok(_) | Err(ClientError::Namespace(NamespaceError::NoAttribute)) => then(reply),
            Err(error) => reply.error(errno::of_client(&error)),
        };
        let calls = self.calls.clone();
        // The client caches the attribute's absence, whereas a removal always costs a Raft proposal.
        self.calls.ask_all(reply, Call::GetXattr { inode, name: name() }, move |reply, found| match found {
            Ok(_) => calls.ask_all(reply, Call::RemoveXattr { inode, name: name() }, finish),
            Err(_) => finish(reply, found),
        });
    }

    /// Before a write, clears what the write's own `clear_set_ids` does not.
    pub fn before_write(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        change: DataChange,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        let Some(seen) = change.seen else { return then(reply) };
        if change.changer.mode_for_outsider(seen).is_some() || change.changer.clears_unreported(seen) {
            self.drop_privileges(reply, inode, change.changer, then);
        } else {
            self.drop_capability(reply, inode, seen.capability, then);
        }
    }

    /// After a write, clears privileges that another host added meanwhile. The write refreshed the client's cache.
    pub fn after_write(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        change: DataChange,
        then: impl FnOnce(Reply) + Send + 'static,
    ) {
        let Some(seen) = change.seen.filter(|seen| !seen.current) else { return then(reply) };
        let Some(now) = self.volume.privileges(inode) else { return then(reply) };
        if change.changer.clearing(now).is_some() {
            self.drop_privileges(reply, inode, change.changer, then);
        } else {
            self.drop_capability(reply, inode, now.capability && !seen.capability, then);
        }
    }
}

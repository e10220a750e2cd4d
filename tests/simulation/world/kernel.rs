//! A model of the kernel's attribute cache. On a shared volume it answers calls from leased attributes.

use holdfast_client_core::{Call, ClientCore, ClientError, Expired, HandleId, OpenMode, Reply};
use holdfast_types::{InodeId, Instant};
use holdfast_wire::namespace::Attributes;
use std::collections::BTreeMap;

/// Cached attributes with their expiry times.
#[derive(Default)]
pub(super) struct Kernel(BTreeMap<InodeId, (Attributes, Instant)>);

impl Kernel {
    /// The cached reply to a call, if there is one.
    pub(super) fn answer(&self, now: Instant, call: &Call) -> Option<Result<Reply, ClientError>> {
        let Call::GetAttributes { inode } = call else { return None };
        let (attributes, until) = self.0.get(inode)?;
        (now < *until).then(|| Ok(Reply::Attributes(attributes.clone())))
    }

    /// Caches the attributes in a reply for as long as their lease allows.
    pub(super) fn told(&mut self, now: Instant, core: &ClientCore, result: &Result<Reply, ClientError>) {
        let Ok(Reply::Attributes(attributes)) = result else { return };
        let valid = core.leased_for(now, attributes);
        if !valid.is_zero() {
            self.0.insert(attributes.inode, (attributes.clone(), now + valid));
        }
    }

    /// Drops a file's attributes on I/O through a handle. That changes times and size, so the kernel fetches them
    /// again.
    pub(super) fn used(&mut self, open: &BTreeMap<HandleId, (InodeId, OpenMode)>, call: &Call) {
        if let Call::Read { handle, .. }
        | Call::Write { handle, .. }
        | Call::Zero { handle, .. }
        | Call::Copy { handle, .. } = call
            && let Some((inode, _)) = open.get(handle)
        {
            self.0.remove(inode);
        }
    }

    /// Drops the attributes that a call has changed, as Linux does on the reply. The mount expires nothing for an
    /// asynchronous operation, because no other host can see it first.
    pub(super) fn changed(&mut self, core: &ClientCore, call: &Call) {
        let removes = matches!(call, Call::Unlink { .. } | Call::RemoveDirectory { .. } | Call::Rename { .. });
        if removes || matches!(call, Call::Create { .. } | Call::SetAttributes { .. }) {
            self.0.retain(|inode, _| !core.has_async_op(*inode));
        }
    }

    pub(super) fn expire(&mut self, expired: &Expired) {
        match expired {
            Expired::Inodes(inodes) => self.0.retain(|inode, _| !inodes.contains(inode)),
            Expired::Entries(_) | Expired::Pages(..) => {}
            Expired::All => self.0.clear(),
        }
    }
}

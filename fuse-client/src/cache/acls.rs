//! Gives the ACLs in the kernel's cache the timeout of their inode's attributes.
//!
//! The kernel keeps an ACL until it next asks for the attributes, or until they are invalidated. That is enough for a
//! permission check, but `getxattr(2)` returns the cached ACL without asking (`vfs_get_acl`). So the mount invalidates
//! the attributes just before their lease could end. An invalidation while the kernel reads an ACL keeps it from
//! caching that ACL at all (`__get_acl`).
//!
//! An invalidation also makes the kernel ignore the attributes that it is waiting for, and check permissions by the old
//! ones. So it is put off while such a request is unanswered.

use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long before the end of a lease an invalidation is due. It covers two sweeps.
const LEAD: Duration = Duration::from_millis(200);

/// When to invalidate the attributes of an inode whose ACL the kernel is reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Invalidate {
    BeforeTheReply,
    InASweep,
}

#[derive(Default)]
struct Table {
    due: HashMap<InodeId, Instant>,
    /// The same, by time.
    queue: BTreeSet<(Instant, InodeId)>,
    /// The number of unanswered requests for each inode's attributes.
    requests: HashMap<InodeId, usize>,
}

impl Table {
    fn remove(&mut self, inode: InodeId) {
        if let Some(due) = self.due.remove(&inode) {
            self.queue.remove(&(due, inode));
        }
    }
}

/// The cached ACLs that await their invalidation.
#[derive(Default)]
pub(super) struct AclTimeouts(Mutex<Table>);

impl AclTimeouts {
    /// Records that the kernel reads an ACL. A lease covers the inode's attributes until `leased_until`.
    pub fn read(&self, inode: InodeId, leased_until: Option<Instant>, now: Instant) -> Invalidate {
        let mut table = self.0.lock();
        let due = match leased_until.filter(|until| *until > now + LEAD) {
            Some(until) => until - LEAD,
            None if table.requests.contains_key(&inode) => now,
            None => return Invalidate::BeforeTheReply,
        };
        // The inode's other ACL may be cached under an earlier timeout.
        let due = table.due.get(&inode).map_or(due, |earlier| due.min(*earlier));
        table.remove(inode);
        table.due.insert(inode, due);
        table.queue.insert((due, inode));
        Invalidate::InASweep
    }

    /// Records that the caller is about to invalidate an inode's attributes, and with them its ACLs.
    pub fn dropped(&self, inode: InodeId) {
        self.0.lock().remove(inode);
    }

    pub fn attribute_request_begins(&self, inode: InodeId) {
        *self.0.lock().requests.entry(inode).or_default() += 1;
    }

    pub fn attribute_request_ends(&self, inode: InodeId) {
        let mut table = self.0.lock();
        match table.requests.get_mut(&inode) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = table.requests.remove(&inode),
        }
    }

    /// An inode whose attributes the caller must invalidate at once.
    pub fn take_due(&self, now: Instant) -> Option<InodeId> {
        let mut table = self.0.lock();
        let mut due = table.queue.iter().take_while(|(due, _)| *due <= now).map(|(_, inode)| *inode);
        let inode = due.find(|inode| !table.requests.contains_key(inode))?;
        table.remove(inode);
        Some(inode)
    }

    pub fn has_due(&self, now: Instant) -> bool {
        self.0.lock().queue.first().is_some_and(|(due, _)| *due <= now)
    }

    pub fn needs_sweep(&self) -> bool {
        !self.0.lock().due.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);

    #[test]
    fn an_acl_stays_no_longer_than_the_lease() {
        let (acls, now) = (AclTimeouts::default(), Instant::now());
        assert_eq!(acls.read(A, None, now), Invalidate::BeforeTheReply);
        assert_eq!(acls.read(A, Some(now + LEAD), now), Invalidate::BeforeTheReply);
        assert_eq!(acls.read(A, Some(now + 3 * LEAD), now), Invalidate::InASweep);
        assert_eq!(acls.take_due(now + LEAD), None);
        assert_eq!(acls.take_due(now + 2 * LEAD), Some(A));
        acls.read(A, Some(now + 3 * LEAD), now);
        acls.dropped(A);
        assert!(!acls.needs_sweep());
    }

    #[test]
    fn reading_an_acl_does_not_make_the_kernel_ignore_new_attributes() {
        let (acls, now) = (AclTimeouts::default(), Instant::now());
        acls.attribute_request_begins(A);
        acls.attribute_request_begins(A);
        acls.attribute_request_ends(A);
        assert_eq!(acls.read(A, None, now), Invalidate::InASweep);
        assert_eq!(acls.take_due(now), None);
        acls.attribute_request_ends(A);
        assert_eq!(acls.take_due(now), Some(A));
        assert_eq!(acls.read(A, None, now), Invalidate::BeforeTheReply);
    }
}

//! The write leases and delegations that this mount holds on single inodes.
//!
//! ```text
//! granted, or inherited ──▶ Held ──recalled, or idle──▶ Draining ──all is committed──▶ Releasing ──answer──▶ gone
//! ```
//! Invariants:
//! * The leader's record covers every right in this table. It may list more: the leader recalls those like any other,
//!   and they pass through here without rights.
//! * A grant counts only if the log has it after the inode's last release, and no release is pending.

use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::lease::Rights;
use std::collections::{BTreeMap, BTreeSet};

/// See the diagram above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Held,
    /// The mount buffers nothing new, and commits what it has buffered.
    Draining,
    /// The release is in flight, so other hosts may already use the inode.
    Releasing,
}

/// One lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    /// As granted.
    pub rights: Rights,
    /// Differs between two grants of the same inode.
    pub seq: LogIndex,
    pub state: State,
    /// When the mount last used a right that a read lease lacks.
    pub used: Instant,
}

/// The leases, by inode.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    leases: BTreeMap<InodeId, Lease>,
    draining: BTreeSet<InodeId>,
    /// The log index of each release since the last `age`, and of those in the period before.
    released: [BTreeMap<InodeId, LogIndex>; 2],
    /// The index of the newest release that is older than those.
    released_floor: LogIndex,
}

impl LeaseTable {
    pub fn get(&self, inode: InodeId) -> Option<Lease> {
        self.leases.get(&inode).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (InodeId, Lease)> + '_ {
        self.leases.iter().map(|(inode, lease)| (*inode, *lease))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether `age` has nothing to do, and no lease can become idle.
    pub fn is_at_rest(&self) -> bool {
        self.leases.is_empty() && self.released.iter().all(BTreeMap::is_empty)
    }

    /// The rights that the mount may use now.
    pub fn rights(&self, inode: InodeId) -> Rights {
        match self.leases.get(&inode) {
            Some(Lease { rights, state: State::Held, .. }) => *rights,
            Some(Lease { rights, state: State::Draining, .. }) => rights.within(Rights::DELEGATION),
            Some(Lease { state: State::Releasing, .. }) | None => Rights::NONE,
        }
    }

    /// The lease, if it has `rights` and still keeps other hosts out.
    pub fn excluding(&self, inode: InodeId, rights: Rights) -> Option<Lease> {
        self.get(inode).filter(|lease| lease.rights.has(rights) && lease.state != State::Releasing)
    }

    /// Whether a lease with rights is in this state.
    pub fn is(&self, inode: InodeId, state: State) -> bool {
        self.leases.get(&inode).is_some_and(|lease| lease.state == state && lease.rights != Rights::NONE)
    }

    /// The leases in [`State::Draining`].
    pub fn draining(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.draining.iter().copied()
    }

    /// Whether a grant that holds at `at` may be used.
    pub fn admits(&self, inode: InodeId, at: LogIndex) -> bool {
        let released = self.released.iter().filter_map(|period| period.get(&inode).copied());
        self.leases.get(&inode).is_none_or(|lease| lease.state == State::Held)
            && at > released.fold(self.released_floor, LogIndex::max)
    }

    /// Adds a lease, or gives a held one these rights.
    pub fn grant(&mut self, inode: InodeId, rights: Rights, seq: LogIndex, now: Instant) {
        let lease = self.leases.entry(inode).or_insert(Lease { rights, seq, state: State::Held, used: now });
        (lease.rights, lease.used) = (rights, now);
    }

    /// Keeps a lease from becoming idle.
    pub fn used(&mut self, inode: InodeId, now: Instant) {
        if let Some(lease) = self.leases.get_mut(&inode) {
            lease.used = now;
        }
    }

    /// Starts to drain a lease, which this table need not know. Returns whether it had rights in use until now.
    pub fn recall(&mut self, inode: InodeId, seq: LogIndex) -> bool {
        let unknown = Lease { rights: Rights::NONE, seq, state: State::Held, used: Instant(0) };
        let lease = self.leases.entry(inode).or_insert(unknown);
        if lease.state != State::Held {
            return false;
        }
        lease.state = State::Draining;
        self.draining.insert(inode);
        lease.rights != Rights::NONE
    }

    /// The volume lease covers everything from now on: no lease keeps its rights, and all are to be released.
    pub fn supersede(&mut self) {
        for (inode, lease) in &mut self.leases {
            lease.rights = Rights::NONE;
            if lease.state == State::Held {
                lease.state = State::Draining;
                self.draining.insert(*inode);
            }
        }
    }

    /// The release of a drained lease is sent.
    pub fn release(&mut self, inode: InodeId) {
        self.draining.remove(&inode);
        self.leases.entry(inode).and_modify(|lease| lease.state = State::Releasing);
    }

    /// The release was committed at `at`. Returns the rights that the lease had.
    pub fn released(&mut self, inode: InodeId, at: LogIndex) -> Rights {
        self.released[0].insert(inode, at);
        self.leases.remove(&inode).map_or(Rights::NONE, |lease| lease.rights)
    }

    /// The last writer closes a file. Returns whether that ends a delegation.
    pub fn closed(&mut self, inode: InodeId) -> bool {
        let ends = self.rights(inode) == Rights::DELEGATION && self.is(inode, State::Held);
        ends && self.leases.remove(&inode).is_some()
    }

    /// Forgets the older releases. A grant that was in flight for so long is ignored, and recalled when it conflicts.
    pub fn age(&mut self) {
        self.released.swap(0, 1);
        let oldest = std::mem::take(&mut self.released[0]);
        self.released_floor = oldest.into_values().fold(self.released_floor, LogIndex::max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: InodeId = InodeId(7);

    #[test]
    fn a_lease_loses_its_rights_in_two_steps() {
        let mut table = LeaseTable::default();
        table.grant(F, Rights::WRITE, LogIndex(3), Instant(0));
        assert!(!table.closed(F) && table.rights(F) == Rights::WRITE);
        assert!(table.recall(F, LogIndex(3)) && !table.recall(F, LogIndex(3)));
        assert_eq!(table.rights(F), Rights::DELEGATION);
        assert!(table.excluding(F, Rights::LOCK).is_some());
        table.release(F);
        assert!(table.rights(F) == Rights::NONE && table.excluding(F, Rights::LOCK).is_none());
        assert_eq!(table.released(F, LogIndex(9)), Rights::WRITE);
    }

    #[test]
    fn a_grant_that_a_release_has_overtaken_is_never_admitted() {
        let mut table = LeaseTable::default();
        table.recall(F, LogIndex(3));
        assert!(!table.admits(F, LogIndex(99)), "the pending release may come later in the log");
        table.release(F);
        table.released(F, LogIndex(9));
        assert!(table.admits(InodeId(8), LogIndex(8)));
        for _ in 0..3 {
            assert!(!table.admits(F, LogIndex(8)) && table.admits(F, LogIndex(10)));
            table.age();
        }
        assert!(table.is_at_rest());
    }
}

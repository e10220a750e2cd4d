//! The leases that the Raft log records for this mount: the volume lease, and write leases and delegations on inodes.
//!
//! ```text
//! granted, or inherited ──▶ Held ──recalled, or idle──▶ Draining ──all is committed──▶ Releasing ──answer──▶ gone
//! ```
//! Invariants:
//! * The leader's record covers every right in this table. It may list more: the leader recalls those like any other,
//!   and they pass through here without rights.
//! * A grant on an inode counts only if the log has it after the inode's last release, and no release is pending.
//! * While the table has the volume lease, no lease on an inode has rights.

use holdfast_types::{InodeId, Instant, LogIndex};
use holdfast_wire::lease::{Grant, Rights, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// See the diagram above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Held,
    /// The mount buffers nothing new, and commits what it has buffered.
    Draining,
    /// The release is in flight, so other hosts may already use the scope.
    Releasing,
}

/// What a recall has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenRecalled {
    /// The mount was using the lease.
    InUse,
    /// The mount did not know of the lease, and has nothing to commit under it.
    Unknown,
    /// The lease was recalled before.
    Ending,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    pub scope: Scope,
    /// As granted.
    pub rights: Rights,
    /// The number that its release names.
    pub seq: u64,
    pub state: State,
    /// When the mount last used a right that a read lease lacks.
    pub used: Instant,
}

impl Lease {
    /// The rights that the mount may use now. While an inode's lease drains, its reads and writes are parked. While the
    /// volume lease drains, they go to the servers.
    fn usable(&self) -> Rights {
        match (self.state, self.scope) {
            (State::Held, _) => self.rights,
            (State::Draining, Scope::Inode(_)) => self.rights.within(Rights::DELEGATION),
            (State::Draining, Scope::Volume) | (State::Releasing, _) => Rights::NONE,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    volume: Option<Lease>,
    inodes: BTreeMap<InodeId, Lease>,
    draining: BTreeSet<InodeId>,
    /// The log index of each release since the last `age`, and of those in the period before.
    released: [BTreeMap<InodeId, LogIndex>; 2],
    /// The index of the newest release that is older than those.
    released_floor: LogIndex,
}

impl LeaseTable {
    /// The lease on exactly this scope.
    pub fn get(&self, scope: impl Into<Scope>) -> Option<Lease> {
        match scope.into() {
            Scope::Volume => self.volume,
            Scope::Inode(inode) => self.inodes.get(&inode).copied(),
        }
    }

    /// The lease that covers a scope: the volume's, or else its own.
    pub fn covering(&self, scope: impl Into<Scope>) -> Option<Lease> {
        self.volume.or_else(|| self.get(scope))
    }

    fn put(&mut self, lease: Lease) {
        match lease.scope {
            Scope::Volume => self.volume = Some(lease),
            Scope::Inode(inode) => {
                self.inodes.insert(inode, lease);
                if lease.state == State::Draining {
                    self.draining.insert(inode);
                } else {
                    self.draining.remove(&inode);
                }
            }
        }
    }

    pub fn inodes(&self) -> impl Iterator<Item = (InodeId, Lease)> + '_ {
        self.inodes.iter().map(|(inode, lease)| (*inode, *lease))
    }

    pub fn inode_count(&self) -> usize {
        self.inodes.len()
    }

    /// The inodes whose leases are in [`State::Draining`].
    pub fn draining(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.draining.iter().copied()
    }

    /// The rights on a scope that no recall has taken yet.
    pub fn rights(&self, scope: impl Into<Scope>) -> Rights {
        self.covering(scope).map_or(Rights::NONE, |lease| lease.usable())
    }

    /// An inode's own lease, if it has `rights` and still keeps other hosts out.
    pub fn own(&self, inode: InodeId, rights: Rights) -> Option<Lease> {
        self.get(inode).filter(|lease| lease.rights.has(rights) && lease.state != State::Releasing)
    }

    /// Whether exactly this scope has a lease with rights in this state.
    pub fn is(&self, scope: impl Into<Scope>, state: State) -> bool {
        self.get(scope).is_some_and(|lease| lease.state == state && lease.rights != Rights::NONE)
    }

    /// Whether exactly this scope has a lease with rights that is draining or being released.
    pub fn is_ending(&self, scope: impl Into<Scope>) -> bool {
        self.get(scope).is_some_and(|lease| lease.state != State::Held && lease.rights != Rights::NONE)
    }

    /// Whether a grant on an inode that holds at `at` may be used.
    pub fn admits(&self, inode: InodeId, at: LogIndex) -> bool {
        let released = self.released.iter().filter_map(|period| period.get(&inode).copied());
        self.volume.is_none()
            && self.inodes.get(&inode).is_none_or(|lease| lease.state == State::Held)
            && at > released.fold(self.released_floor, LogIndex::max)
    }

    /// Adds a lease, or gives an existing one these rights. Returns false if the volume lease covers it already.
    pub(super) fn grant(&mut self, grant: Grant, now: Instant) -> bool {
        if self.volume.is_some() {
            return false;
        }
        let Grant { scope, rights, seq } = grant;
        let new = Lease { scope, rights, seq, state: State::Held, used: now };
        self.put(self.get(scope).map_or(new, |old| Lease { rights, used: now, ..old }));
        if scope == Scope::Volume {
            self.supersede();
        }
        true
    }

    /// Keeps a lease from becoming idle.
    pub fn used(&mut self, inode: InodeId, now: Instant) {
        self.inodes.entry(inode).and_modify(|lease| lease.used = now);
    }

    /// Starts to drain a lease, which this table need not know.
    pub(super) fn recall(&mut self, scope: Scope, seq: u64) -> WhenRecalled {
        let known = self.get(scope);
        match (scope, known) {
            // The leader accepts only the release that names its newest recall of the volume.
            (Scope::Volume, _) => {
                self.put(Lease { scope, rights: Rights::VOLUME, seq, state: State::Draining, used: Instant(0) });
                self.supersede();
            }
            (Scope::Inode(_), None) => {
                self.put(Lease { scope, rights: Rights::NONE, seq, state: State::Draining, used: Instant(0) });
            }
            (Scope::Inode(_), Some(lease)) if lease.state == State::Held => {
                self.put(Lease { state: State::Draining, ..lease });
            }
            (Scope::Inode(_), Some(_)) => {}
        }
        match known.map(|lease| lease.state) {
            Some(State::Held) => WhenRecalled::InUse,
            Some(State::Draining | State::Releasing) => WhenRecalled::Ending,
            None => WhenRecalled::Unknown,
        }
    }

    /// The volume lease covers everything from now on: no inode's lease keeps its rights, and all are to be released.
    fn supersede(&mut self) {
        for (inode, lease) in &mut self.inodes {
            lease.rights = Rights::NONE;
            if lease.state == State::Held {
                lease.state = State::Draining;
                self.draining.insert(*inode);
            }
        }
    }

    /// The release of a drained lease is sent. Returns the lease.
    pub fn release(&mut self, scope: Scope) -> Option<Lease> {
        let lease = self.get(scope)?;
        self.put(Lease { state: State::Releasing, ..lease });
        Some(lease)
    }

    /// The release has failed, and must be sent again.
    pub fn release_failed(&mut self, scope: Scope) {
        if let Some(lease) = self.get(scope) {
            self.put(Lease { state: State::Draining, ..lease });
        }
    }

    /// The release was committed at `at`. Returns the rights that the lease had.
    pub fn released(&mut self, scope: Scope, at: LogIndex) -> Rights {
        let lease = match scope {
            Scope::Volume => self.volume.take(),
            Scope::Inode(inode) => {
                self.released[0].insert(inode, at);
                self.inodes.remove(&inode)
            }
        };
        lease.map_or(Rights::NONE, |lease| lease.rights)
    }

    /// The last writer closes a file. Returns whether that ends a delegation.
    pub fn closed(&mut self, inode: InodeId) -> bool {
        let ends = self.rights(inode) == Rights::DELEGATION && self.is(inode, State::Held);
        ends && self.inodes.remove(&inode).is_some()
    }

    /// Forgets the older releases. A grant that was in flight for so long is ignored, and recalled when it conflicts.
    pub(super) fn age(&mut self) {
        self.released.swap(0, 1);
        let oldest = std::mem::take(&mut self.released[0]);
        self.released_floor = oldest.into_values().fold(self.released_floor, LogIndex::max);
    }

    /// The number of releases that are remembered.
    #[cfg(test)]
    pub fn release_count(&self) -> usize {
        self.released.iter().map(BTreeMap::len).sum()
    }

    /// Whether `age` has nothing to do, and no lease can become idle.
    pub(super) fn is_at_rest(&self) -> bool {
        self.inodes.is_empty() && self.released.iter().all(BTreeMap::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: InodeId = InodeId(7);
    const FILE: Scope = Scope::Inode(F);

    #[test]
    fn the_volume_lease_loses_its_rights_at_once_and_answers_the_newest_recall() {
        let mut table = LeaseTable::default();
        table.grant(Grant { scope: Scope::Volume, rights: Rights::VOLUME, seq: 0 }, Instant(0));
        assert_eq!(table.rights(F), Rights::VOLUME);
        assert_eq!(table.recall(Scope::Volume, 4), WhenRecalled::InUse);
        assert_eq!(table.rights(F), Rights::NONE);
        table.release(Scope::Volume);
        assert_eq!(table.recall(Scope::Volume, 5), WhenRecalled::Ending);
        assert_eq!(table.get(Scope::Volume).map(|lease| (lease.state, lease.seq)), Some((State::Draining, 5)));
    }

    #[test]
    fn a_lease_loses_its_rights_in_two_steps() {
        let mut table = LeaseTable::default();
        table.grant(Grant { scope: FILE, rights: Rights::WRITE, seq: 3 }, Instant(0));
        assert!(!table.closed(F) && table.rights(FILE) == Rights::WRITE);
        assert_eq!([table.recall(FILE, 3), table.recall(FILE, 3)], [WhenRecalled::InUse, WhenRecalled::Ending]);
        assert_eq!(table.rights(FILE), Rights::DELEGATION);
        assert!(table.own(F, Rights::LOCK).is_some());
        table.release(FILE);
        assert!(table.rights(FILE) == Rights::NONE && table.own(F, Rights::LOCK).is_none());
        assert_eq!(table.released(FILE, LogIndex(9)), Rights::WRITE);
    }

    #[test]
    fn a_grant_that_a_release_has_overtaken_is_never_admitted() {
        let mut table = LeaseTable::default();
        table.recall(FILE, 3);
        assert!(!table.admits(F, LogIndex(99)), "the pending release may come later in the log");
        table.release(FILE);
        table.released(FILE, LogIndex(9));
        assert!(table.admits(InodeId(8), LogIndex(8)));
        for _ in 0..3 {
            assert!(!table.admits(F, LogIndex(8)) && table.admits(F, LogIndex(10)));
            table.age();
        }
        assert!(table.is_at_rest());
    }
}

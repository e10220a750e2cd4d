//! The leases that the log records, of every scope. Each keeps all other sessions from what it covers.
//!
//! Three kinds of rows hold them: a session's row has the volume lease, a lease row a write lease, and an open record a
//! delegation. This index follows all three, and the leader reads it through `leases/table.rs`.
//! A session may have both the write lease and the delegation of a file.

use holdfast_types::{InodeId, SessionId, VolumeId};
use holdfast_wire::lease::{Grant, Rights, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// A lease, and its holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoggedLease {
    pub(crate) session: SessionId,
    pub(crate) rights: Rights,
    /// As in the [`Grant`]. For an inode, the log index of the grant.
    pub(crate) seq: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LoggedLeases {
    leases: BTreeMap<(VolumeId, Scope, Rights), LoggedLease>,
    /// How many of them are on inodes.
    on_inodes: usize,
}

impl LoggedLeases {
    pub(super) fn insert(&mut self, volume: VolumeId, session: SessionId, grant: Grant) {
        let Grant { scope, rights, seq } = grant;
        let is_new = self.leases.insert((volume, scope, rights), LoggedLease { session, rights, seq }).is_none();
        if is_new && scope != Scope::Volume {
            self.on_inodes += 1;
        }
    }

    pub(super) fn remove(&mut self, volume: VolumeId, scope: Scope, rights: Rights) {
        if self.leases.remove(&(volume, scope, rights)).is_some() && scope != Scope::Volume {
            self.on_inodes -= 1;
        }
    }

    /// Removes a lease, unless another session holds it.
    pub(super) fn remove_of(&mut self, session: SessionId, volume: VolumeId, scope: Scope, rights: Rights) {
        if self.leases.get(&(volume, scope, rights)).is_some_and(|lease| lease.session == session) {
            self.remove(volume, scope, rights);
        }
    }

    /// The lease on exactly this scope that has the most rights.
    pub(crate) fn get(&self, volume: VolumeId, scope: impl Into<Scope>) -> Option<LoggedLease> {
        let scope = scope.into();
        let all = (volume, scope, Rights::NONE)..=(volume, scope, Rights::VOLUME);
        self.leases.range(all).next_back().map(|(_, lease)| *lease)
    }

    /// A file's delegation, even if it also has a write lease.
    pub(crate) fn delegation(&self, volume: VolumeId, inode: InodeId) -> Option<LoggedLease> {
        self.leases.get(&(volume, Scope::Inode(inode), Rights::DELEGATION)).copied()
    }

    /// The sessions that have `rights` through leases on inodes of a volume.
    pub(crate) fn inode_holders(&self, volume: VolumeId, rights: Rights) -> BTreeSet<SessionId> {
        self.inodes_with(volume, rights).map(|(_, session)| session).collect()
    }

    /// The inodes of a volume whose leases have `rights`, each with the holder. The highest number comes first.
    pub(crate) fn inodes_with(&self, volume: VolumeId, rights: Rights) -> impl Iterator<Item = (InodeId, SessionId)> {
        let first = (volume, Scope::Inode(InodeId(0)), Rights::NONE);
        let last = (volume, Scope::Inode(InodeId(u64::MAX)), Rights::VOLUME);
        self.leases.range(first..=last).rev().filter_map(move |((_, scope, _), lease)| match scope {
            Scope::Inode(inode) => lease.rights.has(rights).then_some((*inode, lease.session)),
            Scope::Volume => None,
        })
    }

    /// Every lease, with its scope.
    #[cfg(test)]
    pub(crate) fn all(&self) -> impl Iterator<Item = (Scope, LoggedLease)> + '_ {
        self.leases.iter().map(|((_, scope, _), lease)| (*scope, *lease))
    }

    /// The number of leases on inodes, in all volumes.
    pub(crate) fn on_inodes(&self) -> usize {
        self.on_inodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delegation_outlasts_the_write_lease_that_hides_it() {
        let (volume, inode, holder) = (VolumeId(1), InodeId(5), SessionId(1));
        let (scope, mut table) = (Scope::Inode(inode), LoggedLeases::default());
        table.insert(volume, holder, Grant { scope, rights: Rights::WRITE, seq: 8 });
        table.insert(volume, holder, Grant { scope, rights: Rights::DELEGATION, seq: 9 });
        assert_eq!(table.get(volume, inode).map(|lease| lease.seq), Some(8));
        table.remove(volume, scope, Rights::WRITE);
        table.remove_of(SessionId(2), volume, scope, Rights::DELEGATION);
        assert_eq!((table.get(volume, inode).map(|lease| lease.seq), table.on_inodes()), (Some(9), 1));
        assert!(table.inode_holders(volume, Rights::LOCK).is_empty());
    }
}

//! The membership according to the most advanced server that has reported. The local directory may predate any number
//! of membership changes.

use holdfast_types::{LogIndex, ServerId};
use holdfast_wire::history::ShardHistory;
use std::collections::BTreeSet;

/// The newest known voters of both shards, and where the servers are.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// Per shard: an applied index, and the sets of voters at that index.
    voters: [(LogIndex, Vec<Vec<ServerId>>); 2],
    /// The servers on record as of an applied index of shard 0.
    addresses: (LogIndex, Vec<(ServerId, String)>),
    /// The voters of this server's shard of volumes that are on record, as of an applied index of shard 0.
    recorded: (LogIndex, Vec<ServerId>),
}

impl Roster {
    /// Adopts a server's voters and addresses, unless newer ones are known.
    pub(super) fn learn(&mut self, shards: &[ShardHistory; 2], servers: impl FnOnce() -> Vec<(ServerId, String)>) {
        for (known, shard) in self.voters.iter_mut().zip(shards) {
            if !shard.voters.is_empty() && (shard.applied > known.0 || known.1.is_empty()) {
                *known = (shard.applied, shard.voters.clone());
            }
        }
        if shards[0].applied > self.addresses.0 {
            self.addresses = (shards[0].applied, servers());
        }
    }

    /// Adopts the recorded voters from a server of another shard, unless newer ones are known.
    pub(super) fn learn_recorded(&mut self, applied: LogIndex, voters: &[ServerId]) {
        if applied > self.recorded.0 {
            self.recorded = (applied, voters.to_vec());
        }
    }

    /// Whether the voters of shard 0 are known.
    pub(super) fn is_known(&self) -> bool {
        !self.voters[0].1.is_empty()
    }

    /// Whether `server` is the only voter of both shards.
    pub(super) fn is_sole_voter(&self, server: ServerId) -> bool {
        self.is_known() && self.sets().flatten().all(|id| *id == server)
    }

    /// Whether `server` is the only voter of the shard of volumes.
    pub(super) fn is_alone_in_shard(&self, server: ServerId) -> bool {
        self.voters[1].1 == [[server]]
    }

    /// The sets of voters of which one shard needs a quorum. A log of volumes with fewer than two voters may be a copy
    /// from before its shard grew, so the record then counts too.
    pub(super) fn sets_of(&self, shard: usize) -> impl Iterator<Item = &[ServerId]> {
        let sets = &self.voters[shard].1;
        let may_predate = shard == 1 && sets.iter().flatten().count() < 2 && !self.recorded.1.is_empty();
        sets.iter().chain(may_predate.then_some(&self.recorded.1)).map(Vec::as_slice)
    }

    /// Those of both shards.
    pub(super) fn sets(&self) -> impl Iterator<Item = &[ServerId]> {
        (0..2).flat_map(|shard| self.sets_of(shard))
    }

    pub(super) fn voters(&self) -> BTreeSet<ServerId> {
        self.sets().flatten().copied().collect()
    }

    pub(super) fn votes_in(&self, shard: usize, server: ServerId) -> bool {
        self.voters[shard].1.iter().any(|set| set.contains(&server))
    }

    /// The voters, and the servers that are joining.
    pub(super) fn members(&self) -> BTreeSet<ServerId> {
        self.voters().into_iter().chain(self.addresses.1.iter().map(|(id, _)| *id)).collect()
    }

    /// Addresses from a peer that is ahead of `applied` in shard 0.
    pub(super) fn addresses_beyond(&self, applied: LogIndex) -> (LogIndex, &[(ServerId, String)]) {
        let (at, addresses) = &self.addresses;
        if *at > applied { (*at, addresses) } else { (LogIndex(0), &[]) }
    }
}

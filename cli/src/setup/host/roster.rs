//! The hosts that run servers, and the decisions about them: ids, who gets a metadata server, and the next change. Pure.
//!
//! A host with a *seat* runs a metadata server of one shard. That server is a *candidate* until the cluster has been told
//! of it.
//!
//! Invariants, for each shard:
//! * No id is given twice.
//! * A single voter stays alone until two candidates run, because two voters stop when either fails.
//! * A host gets a seat only while fewer than three are taken: a voter receives the signing key.
//! * A leaving host hands its vote to another in one step, if another can take it.
//! * A candidate that is prepared to found the shard joins it only as its first server, because it begins a log.

#[cfg(test)]
mod tests;

use super::protocol::Stage;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::shards::{HeldShard, NewServer, ShardList};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of voters that a shard grows to.
pub const VOTERS: usize = 3;
/// Bounds the file that a token's bearer can grow. Far above the size of any tested cluster.
const HOSTS_MAX: usize = 4096;

/// A storage node as the cluster knows it.
#[derive(Clone, Debug)]
pub struct Node {
    pub address: String,
    pub place: StoragePlace,
    pub is_alive: bool,
    /// The groups that have yet to move off it.
    pub groups_left: u32,
}

/// What the registrar has found out.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub is_formed: bool,
    /// The metadata servers and the storage nodes by id, including the removed ones.
    pub servers: BTreeMap<u64, ServerPlace>,
    pub nodes: BTreeMap<u64, Node>,
    /// The ids that `admin storage add` and `admin metadata add` have written directories for.
    pub prepared: BTreeSet<u64>,
    pub shards: ShardList,
    /// The shards that a metadata restore has dropped. Their numbers cannot be used again.
    pub lost: BTreeSet<ShardId>,
    /// The candidates that answer.
    pub ready: BTreeSet<u64>,
    /// The hosts whose agent has called lately.
    pub present: BTreeSet<u64>,
}

impl View {
    fn node_place(&self, id: u64) -> Option<StoragePlace> {
        self.nodes.get(&id).map(|node| node.place)
    }

    /// The servers of a shard that have not left.
    fn servers_of(&self, shard: ShardId) -> impl Iterator<Item = (u64, ServerPlace)> {
        let all = self.servers.iter().map(|(id, place)| (*id, *place));
        all.filter(move |(id, place)| *place != ServerPlace::Gone && self.shards.shard_of(ServerId(*id)) == shard)
    }

    fn voters(&self, shard: ShardId) -> usize {
        self.servers_of(shard).filter(|(_, place)| *place == ServerPlace::Voter).count()
    }

    /// The first `count` shards that can have servers.
    fn first_shards(&self, count: u32) -> Vec<ShardId> {
        (1..=SHARDS_MAX).map(ShardId).filter(|shard| !self.lost.contains(shard)).take(count as usize).collect()
    }

    /// Whether a shard has yet to get its first server. Shard 1 has that before the cluster records it.
    fn is_unfounded(&self, shard: ShardId) -> bool {
        shard != ShardId::VOLUMES && self.servers_of(shard).next().is_none()
    }
}

/// A host. Its id is that of its storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub secret: String,
    pub metadata_address: String,
    pub storage_address: String,
    pub stage: Stage,
    /// The id of its metadata server.
    pub seat: Option<u64>,
    /// That server's shard.
    #[serde(default)]
    shard: HeldShard,
    /// Whether that server begins its shard's log.
    #[serde(default)]
    founds: bool,
}

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    AddServer { new: NewServer, replaces: Option<u64> },
    RemoveServer { id: u64 },
    RemoveNode { id: u64 },
}

/// The hosts, including those that have left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    hosts: BTreeMap<u64, Entry>,
    /// Every id that a seat has had.
    seats: BTreeSet<u64>,
    /// Whether the pool has formed, so that the cluster may hold data.
    has_formed: bool,
    /// The hosts run the shards up to this one, and one more for each that is lost. Higher ones are the operator's.
    #[serde(default)]
    last_shard: HeldShard,
}

impl Roster {
    /// The roster of a new cluster, whose first host has storage node 1 and metadata server 1.
    pub fn new(secret: &str, metadata_address: &str, storage_address: &str) -> Self {
        let first = Entry { seat: Some(1), ..Entry::new(secret, metadata_address, storage_address) };
        Self { hosts: [(1, first)].into(), seats: [1].into(), has_formed: false, last_shard: HeldShard::default() }
    }

    pub fn get(&self, id: u64) -> Option<&Entry> {
        self.hosts.get(&id)
    }

    /// The newest host with this secret, and its id.
    pub fn find(&self, secret: &str) -> Option<(u64, &Entry)> {
        self.hosts.iter().rfind(|(_, host)| host.secret == secret).map(|(id, host)| (*id, host))
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.hosts.keys().copied()
    }

    /// Whether the cluster has never held data, and has no host but the first.
    pub fn is_unused(&self) -> bool {
        !self.has_formed && self.hosts.iter().all(|(id, host)| *id == 1 || host.stage == Stage::Left)
    }

    /// The servers that the cluster has not been told of, by host.
    pub fn candidates(&self, view: &View) -> impl Iterator<Item = (u64, NewServer)> {
        self.hosts.iter().filter_map(|(id, host)| Some((*id, host.candidate(view)?)))
    }

    /// A shard's candidates whose hosts have called lately.
    fn promised(&self, shard: ShardId, view: &View) -> Vec<NewServer> {
        let present = self.candidates(view).filter(|(host, new)| new.shard == shard && view.present.contains(host));
        present.map(|(_, new)| new).collect()
    }

    fn shards(&self, view: &View) -> impl Iterator<Item = ShardId> + use<> {
        let HeldShard(ShardId(count)) = self.last_shard;
        view.first_shards(count).into_iter()
    }

    /// Sets the number of shards. It can fall only by shards that have no server yet.
    pub fn set_last_shard(&mut self, last: ShardId, view: &View) -> Result<(), String> {
        let wanted = view.first_shards(last.0);
        if !last.holds_volumes() || wanted.len() < last.0 as usize {
            let most = view.first_shards(SHARDS_MAX).len();
            return Err(format!("this cluster can have 1 to {most} metadata shards"));
        }
        let is_dropped = |shard: &ShardId| !wanted.contains(shard) && !view.is_unfounded(*shard);
        if let Some((count, ShardId(number))) =
            (1..).zip(self.shards(view)).filter(|(_, shard)| is_dropped(shard)).last()
        {
            return Err(format!("metadata shard {number} has servers, and cannot be removed; give at least {count}"));
        }
        self.last_shard = HeldShard(last);
        self.withdraw(view, |new| !wanted.contains(&new.shard));
        Ok(())
    }

    /// How many more hosts must join for every shard to have its voters.
    pub fn hosts_missing(&self, view: &View) -> usize {
        let open = |shard| VOTERS.saturating_sub(self.staying(shard, view) + self.promised(shard, view).len());
        self.shards(view).map(open).sum::<usize>().saturating_sub(self.spare_hosts(view).len())
    }

    /// Adds a host, and returns its id. One that asks again before its node has run keeps its id.
    pub fn admit(&mut self, new: Entry, view: &View) -> Result<u64, String> {
        let address = &new.storage_address;
        for (id, node) in view.nodes.iter().filter(|(_, node)| node.address == *address) {
            let is_written_off = self.hosts.get(id).is_some_and(|host| host.stage != Stage::Member);
            let is_free = node.place == StoragePlace::Gone || (is_written_off && !node.is_alive);
            if !is_free {
                return Err(format!(
                    "{address} is the address of storage node {id}. If this host replaces that one, first run on the \
                     first host: holdfast host remove {id}"
                ));
            }
        }
        let unstarted = self.hosts.iter_mut().filter(|(id, _)| **id != 1 && !view.nodes.contains_key(id));
        let mut repeated = None;
        for (id, host) in unstarted.filter(|(_, host)| host.stage == Stage::Member) {
            if (Entry { seat: host.seat, shard: host.shard, founds: host.founds, ..new.clone() }) == *host {
                repeated = Some(*id);
            } else if host.secret == new.secret || host.storage_address == *address {
                // An attempt that was given up.
                host.stage = Stage::Leaving;
            }
        }
        if let Some(id) = repeated {
            return Ok(id);
        }
        if self.hosts.len() >= HOSTS_MAX {
            return Err(format!("{HOSTS_MAX} hosts have joined, which is the limit; use `holdfast admin storage add`"));
        }
        let id = self.unused_id(view);
        self.hosts.insert(id, new);
        Ok(id)
    }

    fn unused_id(&self, view: &View) -> u64 {
        let ours = self.hosts.keys().chain(&self.seats);
        let used: BTreeSet<&u64> =
            ours.chain(view.servers.keys()).chain(view.nodes.keys()).chain(&view.prepared).collect();
        (1..).find(|id| !used.contains(id)).expect("ids do not run out")
    }

    /// Whether this host is its shard's only voter. It cannot leave, because other hosts may not learn of its successor.
    pub fn has_last_vote(&self, id: u64, view: &View) -> bool {
        let Some(Entry { seat: Some(seat), shard: HeldShard(shard), .. }) = self.hosts.get(&id) else { return false };
        view.servers.get(seat) == Some(&ServerPlace::Voter) && view.voters(*shard) == 1
    }

    /// Records that a member is [`Stage::Lost`] or [`Stage::Leaving`].
    pub fn depart(&mut self, id: u64, stage: Stage) {
        if let Some(host) = self.hosts.get_mut(&id) {
            host.stage = stage;
        }
    }

    /// Follows the cluster's changes, and gives away the free seats. `view` must be newer than the last change here.
    pub fn review(&mut self, view: &View) {
        self.has_formed |= view.is_formed;
        for (id, host) in &mut self.hosts {
            host.follow(*id, view);
        }
        self.withdraw(view, |new| view.lost.contains(&new.shard) || (new.founds && !view.is_unfounded(new.shard)));
        self.shards(view).for_each(|shard| self.give_seats(shard, view));
    }

    /// Takes their seats from some candidates.
    fn withdraw(&mut self, view: &View, is_needless: impl Fn(NewServer) -> bool) {
        for host in self.hosts.values_mut().filter(|host| host.candidate(view).is_some_and(&is_needless)) {
            host.seat = None;
        }
    }

    fn give_seats(&mut self, shard: ShardId, view: &View) {
        let free = VOTERS.saturating_sub(self.staying(shard, view));
        if free == 0 {
            return self.withdraw(view, |new| new.shard == shard);
        }
        // A candidate whose host is silent keeps its seat, but does not keep others from getting one.
        let promised = self.promised(shard, view);
        let mut lacks_founder = view.is_unfounded(shard) && !promised.iter().any(|new| new.founds);
        let wanted = free.saturating_sub(promised.len()).max(lacks_founder.into());
        if lacks_founder && promised.len() >= free {
            self.withdraw(view, |new| new == promised[0]);
        }
        let spare = self.spare_hosts(view);
        // Too few hosts for a new shard stay free to replace the voters of the others.
        if view.is_unfounded(shard) && spare.len() < wanted {
            return;
        }
        for id in spare.into_iter().take(wanted) {
            let is_used = self.seats.contains(&id) || view.servers.contains_key(&id);
            let seat = if is_used { self.unused_id(view) } else { id };
            self.seats.insert(seat);
            let host = self.hosts.get_mut(&id).expect("it was just chosen");
            host.seat = Some(seat);
            host.shard = HeldShard(shard);
            host.founds = std::mem::take(&mut lacks_founder);
        }
    }

    /// The hosts that can take a seat.
    fn spare_hosts(&self, view: &View) -> Vec<u64> {
        let seatless = self.hosts.iter().filter(|(_, host)| host.stage == Stage::Member && host.seat.is_none());
        seatless.map(|(id, _)| *id).filter(|id| view.present.contains(id)).collect()
    }

    /// The seats of the hosts that are leaving.
    fn vacating(&self) -> impl Iterator<Item = u64> {
        self.hosts.values().filter(|host| host.stage == Stage::Leaving).filter_map(|host| host.seat)
    }

    /// The number of a shard's servers that vote or are about to, and will go on doing so.
    fn staying(&self, shard: ShardId, view: &View) -> usize {
        let is_silent =
            |seat| self.hosts.iter().any(|(id, host)| host.seat == Some(seat) && !view.present.contains(id));
        let counts = |id: u64, place: &ServerPlace| match place {
            ServerPlace::Voter => true,
            ServerPlace::Joining { .. } => !is_silent(id),
            ServerPlace::Leaving | ServerPlace::Gone => false,
        };
        view.servers_of(shard)
            .filter(|(id, place)| counts(*id, place) && self.vacating().all(|seat| seat != *id))
            .count()
    }

    /// What to ask of the cluster now. It may refuse.
    pub fn steps(&self, view: &View) -> Vec<Step> {
        // The node of a host that has left is in use if it first started afterwards.
        let is_unwanted = |(id, host): &(&u64, &Entry)| {
            matches!(host.stage, Stage::Lost | Stage::Left)
                && matches!(view.node_place(**id), Some(StoragePlace::In | StoragePlace::Draining))
        };
        let nodes = self.hosts.iter().filter(is_unwanted).map(|(id, _)| Step::RemoveNode { id: *id });
        nodes.chain(self.shards(view).filter_map(|shard| self.metadata_step(shard, view))).collect()
    }

    fn metadata_step(&self, shard: ShardId, view: &View) -> Option<Step> {
        let candidates = self.candidates(view).map(|(_, new)| new);
        let ready: Vec<_> = candidates.filter(|new| new.shard == shard && view.ready.contains(&new.server.0)).collect();
        let next = ready.iter().find(|new| new.founds == view.is_unfounded(shard));
        let add = |replaces| next.map(|new| Step::AddServer { new: new.clone(), replaces });

        // A shard makes one change at a time.
        let is_changing = |place: &ServerPlace| matches!(place, ServerPlace::Joining { .. } | ServerPlace::Leaving);
        if let Some((id, place)) = view.servers_of(shard).find(|(_, place)| is_changing(place)) {
            let (host, entry) = self.hosts.iter().find(|(_, host)| host.seat == Some(id))?;
            let is_stuck = entry.stage == Stage::Leaving || (!view.present.contains(host) && !ready.is_empty());
            return (is_stuck && place != ServerPlace::Leaving).then_some(Step::RemoveServer { id });
        }
        if let Some(id) = self.vacating().find(|seat| view.servers_of(shard).any(|(voter, _)| voter == *seat)) {
            let has_heir = !self.promised(shard, view).is_empty();
            return if has_heir { add(Some(id)) } else { Some(Step::RemoveServer { id }) };
        }
        let voters = view.voters(shard);
        if voters < VOTERS && voters + ready.len() >= VOTERS { add(None) } else { None }
    }

    /// What the departure of a host waits for.
    pub fn waits_for(&self, id: u64, view: &View) -> String {
        let groups = view.nodes.get(&id).map_or(0, |node| node.groups_left);
        let heirs = self.hosts.get(&id).map(|host| self.promised(host.shard.0, view)).unwrap_or_default();
        match heirs.iter().find(|new| !view.ready.contains(&new.server.0)) {
            _ if groups > 0 => format!("{groups} groups to move to other hosts"),
            Some(new) => format!("metadata server {} to start and answer at {} (UDP)", new.server.0, new.address),
            None => "the cluster to remove the servers".into(),
        }
    }
}

impl Entry {
    /// A member without a seat.
    pub fn new(secret: &str, metadata_address: &str, storage_address: &str) -> Self {
        Self {
            secret: secret.into(),
            metadata_address: metadata_address.into(),
            storage_address: storage_address.into(),
            stage: Stage::Member,
            seat: None,
            shard: HeldShard::default(),
            founds: false,
        }
    }

    /// Its server, if the cluster has not been told of that.
    fn candidate(&self, view: &View) -> Option<NewServer> {
        let server = ServerId(self.seat.filter(|seat| !view.servers.contains_key(seat))?);
        Some(NewServer { server, address: self.metadata_address.clone(), shard: self.shard.0, founds: self.founds })
    }

    fn follow(&mut self, id: u64, view: &View) {
        let place = view.node_place(id);
        self.stage = match (self.stage, place) {
            (Stage::Lost, Some(StoragePlace::Leaving { .. } | StoragePlace::Gone)) => Stage::Leaving,
            (Stage::Lost, _) if view.nodes.get(&id).is_some_and(|node| node.is_alive) => Stage::Member,
            // An administrator has cancelled the drain.
            (Stage::Leaving, Some(StoragePlace::In)) => Stage::Member,
            (stage, _) => stage,
        };
        let is_leaving = self.stage == Stage::Leaving;
        self.seat.take_if(|seat| view.servers.get(seat).map_or(is_leaving, |place| *place == ServerPlace::Gone));
        if is_leaving && self.seat.is_none() && matches!(place, None | Some(StoragePlace::Gone)) {
            self.stage = Stage::Left;
        }
    }
}

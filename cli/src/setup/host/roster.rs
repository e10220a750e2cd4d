//! The hosts that run servers, and the decisions about them: ids, who gets a metadata server, and the next change. Pure.
//!
//! A host with a *seat* runs a metadata server. That server is a *candidate* until the cluster has been told of it.
//!
//! Invariants:
//! * No id is given twice.
//! * A single voter stays alone until two candidates run, because two voters stop when either fails.
//! * A host gets a seat only while fewer than three are taken: a voter receives the signing key.
//! * A leaving host hands its vote to another in one step, if another can take it.

#[cfg(test)]
mod tests;

use super::protocol::Stage;
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of voters that a cluster grows to.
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
    /// The servers of further shards, which are not in `servers`.
    pub foreign: BTreeSet<u64>,
    /// The candidates that answer.
    pub ready: BTreeSet<u64>,
    /// The hosts whose agent has called lately.
    pub present: BTreeSet<u64>,
}

impl View {
    fn node_place(&self, id: u64) -> Option<StoragePlace> {
        self.nodes.get(&id).map(|node| node.place)
    }

    fn voters(&self) -> usize {
        self.servers.values().filter(|place| **place == ServerPlace::Voter).count()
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
}

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    AddServer { id: u64, address: String, replaces: Option<u64> },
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
}

impl Roster {
    /// The roster of a new cluster, whose first host has storage node 1 and metadata server 1.
    pub fn new(secret: &str, metadata_address: &str, storage_address: &str) -> Self {
        let first = Entry { seat: Some(1), ..Entry::new(secret, metadata_address, storage_address) };
        Self { hosts: [(1, first)].into(), seats: [1].into(), has_formed: false }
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

    /// The seats that the cluster has not been told of, by host: the server's id and address.
    pub fn candidates<'a>(&'a self, view: &'a View) -> impl Iterator<Item = (u64, u64, &'a str)> {
        let seats = self.hosts.iter().filter_map(|(id, host)| Some((*id, host.seat?, host.metadata_address.as_str())));
        seats.filter(|(_, seat, _)| !view.servers.contains_key(seat))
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
            if (Entry { seat: host.seat, ..new.clone() }) == *host {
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
        let used: BTreeSet<&u64> = ours
            .chain(view.servers.keys())
            .chain(view.nodes.keys())
            .chain(&view.prepared)
            .chain(&view.foreign)
            .collect();
        (1..).find(|id| !used.contains(id)).expect("ids do not run out")
    }

    /// Whether this host is the only voter. It cannot leave, because other hosts would not learn of its successor.
    pub fn has_last_vote(&self, id: u64, view: &View) -> bool {
        let votes = self.hosts.get(&id).and_then(|host| view.servers.get(&host.seat?)) == Some(&ServerPlace::Voter);
        votes && view.voters() == 1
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
        let free = VOTERS.saturating_sub(self.staying(view));
        if free == 0 {
            let needless = |host: &&mut Entry| host.seat.is_some_and(|seat| !view.servers.contains_key(&seat));
            self.hosts.values_mut().filter(needless).for_each(|host| host.seat = None);
        }
        // A candidate whose host is silent keeps its seat, but does not keep others from getting one.
        let promised = self.candidates(view).filter(|(host, ..)| view.present.contains(host)).count();
        let can_serve = |(id, host): &(&u64, &Entry)| {
            host.stage == Stage::Member && host.seat.is_none() && view.present.contains(id)
        };
        let chosen: Vec<u64> =
            self.hosts.iter().filter(can_serve).map(|(id, _)| *id).take(free.saturating_sub(promised)).collect();
        for id in chosen {
            let is_used = self.seats.contains(&id) || view.servers.contains_key(&id) || view.foreign.contains(&id);
            let seat = if is_used { self.unused_id(view) } else { id };
            self.seats.insert(seat);
            self.hosts.get_mut(&id).expect("it was just chosen").seat = Some(seat);
        }
    }

    /// The seats of the hosts that are leaving.
    fn vacating(&self) -> impl Iterator<Item = u64> {
        self.hosts.values().filter(|host| host.stage == Stage::Leaving).filter_map(|host| host.seat)
    }

    /// The number of servers that vote or are about to, and will go on doing so.
    fn staying(&self, view: &View) -> usize {
        let is_silent =
            |seat| self.hosts.iter().any(|(id, host)| host.seat == Some(seat) && !view.present.contains(id));
        let counts = |id: u64, place: &ServerPlace| match place {
            ServerPlace::Voter => true,
            ServerPlace::Joining { .. } => !is_silent(id),
            ServerPlace::Leaving | ServerPlace::Gone => false,
        };
        view.servers
            .iter()
            .filter(|(id, place)| counts(**id, place) && self.vacating().all(|seat| seat != **id))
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
        nodes.chain(self.metadata_step(view)).collect()
    }

    fn metadata_step(&self, view: &View) -> Option<Step> {
        let ready: Vec<_> = self.candidates(view).filter(|(_, seat, _)| view.ready.contains(seat)).collect();
        let add =
            |replaces| ready.first().map(|(_, id, at)| Step::AddServer { id: *id, address: (*at).into(), replaces });

        // The cluster makes one change at a time.
        let is_changing = |place: &ServerPlace| matches!(place, ServerPlace::Joining { .. } | ServerPlace::Leaving);
        if let Some((&id, place)) = view.servers.iter().find(|(_, place)| is_changing(place)) {
            let (host, entry) = self.hosts.iter().find(|(_, host)| host.seat == Some(id))?;
            let is_stuck = entry.stage == Stage::Leaving || (!view.present.contains(host) && !ready.is_empty());
            return (is_stuck && *place != ServerPlace::Leaving).then_some(Step::RemoveServer { id });
        }
        if let Some(id) = self.vacating().find(|seat| view.servers.get(seat) == Some(&ServerPlace::Voter)) {
            let has_heir = self.candidates(view).any(|(host, ..)| view.present.contains(&host));
            return if has_heir { add(Some(id)) } else { Some(Step::RemoveServer { id }) };
        }
        let voters = view.voters();
        if voters < VOTERS && voters + ready.len() >= VOTERS { add(None) } else { None }
    }

    /// What the departure of a host waits for.
    pub fn waits_for(&self, id: u64, view: &View) -> String {
        let groups = view.nodes.get(&id).map_or(0, |node| node.groups_left);
        let heir =
            self.candidates(view).find(|(host, seat, _)| view.present.contains(host) && !view.ready.contains(seat));
        match heir {
            _ if groups > 0 => format!("{groups} groups to move to other hosts"),
            Some((_, seat, address)) => format!("metadata server {seat} to start and answer at {address} (UDP)"),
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
        }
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

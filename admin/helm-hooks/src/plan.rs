//! Compares the servers that a release's values ask for with those that the cluster has. Pure.
//!
//! A server's id is never reused, but a pod's ordinal is. The first server of a pod has the ordinal as its id, and
//! later ones add 100, 200 and so on.
//!
//! Invariant: a replacement starts only if the server is down, and deletes its disk only if the cluster has all data
//! without it.

use anyhow::{Result, bail, ensure};
use holdfast_args::ServerKind;
use holdfast_setup::pods;
use holdfast_types::ShardId;
use std::collections::{BTreeMap, BTreeSet};

/// The state of a server that is in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Up,
    /// It does not answer, or has no working disk.
    Down,
    /// It is being removed without a successor.
    Leaving,
    /// The cluster knows its successor.
    Superseded,
}

/// The servers of one kind.
#[derive(Debug)]
pub struct Servers {
    pub kind: ServerKind,
    /// The id in each pod's configuration, by ordinal.
    pub configured: BTreeMap<u64, u64>,
    /// The ordinal and state of each server in the cluster, by id.
    pub members: BTreeMap<u64, (u64, State)>,
    /// The ids of removed servers.
    pub gone: BTreeSet<u64>,
    /// Whether an operator keeps the cluster's directory, and may remove any server without Helm.
    pub is_managed_by_hand: bool,
    /// The ordinals whose claim is deleted, but still kept by its pod.
    pub terminating: BTreeSet<u64>,
    /// Why the cluster cannot do without another server at present.
    pub fragile: Option<String>,
}

/// A change to one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Configure a pod as a new storage node.
    Add { ordinal: u64, id: u64 },
    /// Call off the removal of a storage node.
    Keep { id: u64 },
    /// Drain a storage node, remove it, and drop its configuration.
    Remove { id: u64 },
    /// Give a pod a new disk and a new server, or finish doing so.
    Replace { ordinal: u64, old: u64, new: u64 },
}

impl Servers {
    /// Servers of which only the configuration is known.
    pub fn new(kind: ServerKind, configured: BTreeMap<u64, u64>) -> Self {
        Self {
            kind,
            configured,
            members: BTreeMap::new(),
            gone: BTreeSet::new(),
            is_managed_by_hand: false,
            terminating: BTreeSet::new(),
            fragile: None,
        }
    }

    fn unused_id(&self, ordinal: u64) -> u64 {
        let is_used = |id: &u64| {
            self.members.contains_key(id) || self.gone.contains(id) || self.configured.values().any(|other| other == id)
        };
        pods::ids_from(ordinal).find(|id| !is_used(id)).expect("ids do not run out")
    }

    /// The changes that leave `count` storage nodes. `copies` is the number of replicas of each chunk.
    pub fn resize(&self, count: u64, copies: u64) -> Result<Vec<Change>> {
        ensure!(
            count >= copies,
            "storage.replicas is {count}, but this cluster keeps {copies} copies; set it to {copies} or more"
        );
        let mut changes = Vec::new();
        // A hook drains only the last pods. A gap or a drain before a server that stays is the operator's.
        let stays = |id: &u64| !self.gone.contains(id) && !matches!(self.members.get(id), Some((_, State::Leaving)));
        let last = self.configured.range(..=count).rev().find(|(_, id)| stays(id));
        let first = last.filter(|_| self.is_managed_by_hand).map_or(1, |(ordinal, _)| ordinal + 1);
        for ordinal in first..=count {
            match self.configured.get(&ordinal).filter(|id| !self.gone.contains(id)) {
                None => changes.push(Change::Add { ordinal, id: self.unused_id(ordinal) }),
                Some(&id) if self.members.get(&id) == Some(&(ordinal, State::Leaving)) => {
                    changes.push(Change::Keep { id })
                }
                Some(_) => {}
            }
        }
        changes.extend(self.configured.range(count + 1..).rev().map(|(_, &id)| Change::Remove { id }));
        Ok(changes)
    }

    /// The change that replaces server `old`. `None` if that has been done, so its id may stay in the values.
    pub fn replace(&self, old: u64) -> Result<Option<Change>> {
        let kind = self.kind;
        let (ordinal, state) = match self.members.get(&old) {
            _ if self.gone.contains(&old) => return Ok(None),
            None => {
                bail!("{kind}.replace names {old}, but the cluster has no such server; `holdfast status` shows the ids")
            }
            Some((_, State::Superseded | State::Leaving)) => return Ok(None),
            Some(member) => *member,
        };
        let successor = self.configured.get(&ordinal).copied().filter(|id| *id != old);
        let change = Change::Replace { ordinal, old, new: successor.unwrap_or_else(|| self.unused_id(ordinal)) };
        if successor.is_some() && !self.terminating.contains(&ordinal) {
            // The old disk is gone, so waiting protects nothing.
            return Ok(Some(change));
        }
        if state != State::Down {
            ensure!(successor.is_some(), "{kind}.replace names {old}, but that server works; remove it from the list");
            // The deletion of its claim cannot be undone, but it can wait.
            ensure!(
                self.members.values().all(|(_, other)| *other != State::Down),
                "cannot finish replacing {kind} server {old} now: it works again and another is down; see `holdfast status`"
            );
        }
        if let Some(reason) = &self.fragile {
            bail!(
                "cannot replace {kind} server {old} now: {reason}; see `holdfast status` and docs/operations/runbooks.md"
            );
        }
        Ok(Some(change))
    }
}

/// The metadata pods that `shards` shards of `replicas` servers need beyond the `configured` ones, each with its shard.
/// The pods of a shard have consecutive ordinals.
pub fn new_shard_pods(
    configured: &BTreeMap<u64, ShardId>,
    replicas: u64,
    shards: ShardId,
) -> Result<Vec<(u64, ShardId)>> {
    let first =
        configured.iter().rev().find(|(_, shard)| **shard == ShardId::VOLUMES).map_or(0, |(ordinal, _)| *ordinal);
    ensure!(first == replicas, "metadata.replicas cannot change after the install; set it back to {first}");
    let last = configured.values().max().copied().unwrap_or(ShardId::VOLUMES);
    ensure!(last <= shards, "a metadata shard cannot be removed; set metadata.shards back to {}", last.0);
    let pods = (replicas + 1..=replicas * u64::from(shards.0)).filter(|ordinal| !configured.contains_key(ordinal));
    Ok(pods.map(|ordinal| (ordinal, ShardId(ordinal.div_ceil(replicas) as u32))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_only_added_and_keep_their_size() {
        let pods = |count: u64| (1..=count).map(|ordinal| (ordinal, ShardId(ordinal.div_ceil(3) as u32))).collect();
        let plan = |count, replicas, shards| new_shard_pods(&pods(count), replicas, ShardId(shards));
        assert_eq!(plan(3, 3, 1).expect("allowed"), []);
        assert_eq!(
            plan(5, 3, 3).expect("allowed"),
            [(6, 2), (7, 3), (8, 3), (9, 3)].map(|(pod, to)| (pod, ShardId(to)))
        );
        assert!(plan(6, 5, 2).expect_err("refused").to_string().contains("set it back to 3"));
        assert!(plan(6, 3, 1).expect_err("refused").to_string().contains("back to 2"));
    }

    fn running(count: u64) -> Servers {
        let configured = (1..=count).map(|id| (id, id)).collect();
        let members = (1..=count).map(|id| (id, (id, State::Up))).collect();
        Servers { members, ..Servers::new(ServerKind::Storage, configured) }
    }

    #[test]
    fn resizing_adds_and_removes_the_last_pods_and_never_reuses_an_id() {
        let resize = |servers: &Servers, count| servers.resize(count, 3).expect("allowed");
        assert_eq!(resize(&running(3), 3), []);
        assert_eq!(resize(&running(3), 4), [Change::Add { ordinal: 4, id: 4 }]);
        assert_eq!(resize(&running(5), 3), [Change::Remove { id: 5 }, Change::Remove { id: 4 }]);
        assert!(running(3).resize(2, 3).is_err());

        let mut servers = running(4);
        servers.members.insert(4, (4, State::Leaving));
        assert_eq!(resize(&servers, 4), [Change::Keep { id: 4 }], "an interrupted scale-down is called off");
        servers.members.remove(&4);
        servers.gone.insert(4);
        assert_eq!(resize(&servers, 4), [Change::Add { ordinal: 4, id: 104 }]);
    }

    #[test]
    fn only_the_last_pods_of_a_cluster_that_is_managed_by_hand_are_changed() {
        let resize = |servers: &Servers| servers.resize(5, 3).expect("allowed");
        let mut servers = Servers { is_managed_by_hand: true, ..running(5) };
        servers.configured.remove(&1);
        servers.members.insert(2, (2, State::Leaving));
        assert_eq!(resize(&servers), []);
        servers.members.insert(5, (5, State::Leaving));
        assert_eq!(resize(&servers), [Change::Keep { id: 5 }]);
        servers.members.remove(&5);
        servers.gone.insert(5);
        assert_eq!(resize(&servers), [Change::Add { ordinal: 5, id: 105 }], "a removed id never starts again");
    }

    #[test]
    fn an_interrupted_replacement_waits_while_the_old_disk_may_be_needed() {
        let change = Some(Change::Replace { ordinal: 2, old: 2, new: 102 });
        let mut servers = running(3);
        servers.configured.insert(2, 102);
        servers.terminating.insert(2);
        assert_eq!(servers.replace(2).expect("allowed"), change);
        servers.members.insert(3, (3, State::Down));
        assert!(servers.replace(2).expect_err("refused").to_string().contains("another is down"));

        servers.members.insert(2, (2, State::Down));
        servers.fragile = Some("groups wait".into());
        assert!(servers.replace(2).expect_err("refused").to_string().contains("groups wait"));
        servers.terminating.clear();
        assert_eq!(servers.replace(2).expect("allowed"), change, "the old disk is gone");
    }

    #[test]
    fn only_a_dead_and_dispensable_server_is_replaced_and_only_once() {
        let mut servers = running(3);
        let refusal = |servers: &Servers, id| servers.replace(id).expect_err("refused").to_string();
        assert!(refusal(&servers, 2).contains("that server works") && refusal(&servers, 9).contains("no such server"));
        servers.members.insert(2, (2, State::Down));
        servers.fragile = Some("groups wait".into());
        assert!(refusal(&servers, 2).contains("groups wait"));

        servers.fragile = None;
        let change = Some(Change::Replace { ordinal: 2, old: 2, new: 102 });
        assert_eq!(servers.replace(2).expect("allowed"), change);
        servers.configured.insert(2, 102);
        assert_eq!(servers.replace(2).expect("allowed"), change, "an interrupted replacement keeps its id");
        servers.members.insert(2, (2, State::Superseded));
        assert_eq!(servers.replace(2).expect("allowed"), None);
        servers.members.remove(&2);
        servers.gone.insert(2);
        assert_eq!(servers.replace(2).expect("allowed"), None);
    }
}

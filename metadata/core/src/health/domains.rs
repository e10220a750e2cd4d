//! Findings about a machine, a rack or a zone whose failure would stop a cluster in which every server runs.
//!
//! A machine is known by the address of its servers, or by a storage node's label `host`. What was made without
//! redundancy causes no finding: a cluster on one machine, a single metadata server, and groups that need all replicas.

use super::code::Code;
use super::observation::{Observation, server_subject, some_of};
use super::servers::shard_subject;
use holdfast_types::{MemberId, NodeId, ShardId, escape};
use holdfast_wire::admin::{ClusterStatus, ServerPlace, ServerRecord, StorageStatus};
use holdfast_wire::health::{CLUSTER, Finding};
use holdfast_wire::hosts::{HostStatus, Stage, VOTERS, machine_of};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The action for a Raft group that needs one machine.
pub const SPREAD_VOTES: &str = "Add a metadata server on a further machine, and remove each machine's second one.";

/// The findings of shard 0's leader.
pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let voters = || seen.status.metadata.iter().filter(|server| server.place == ServerPlace::Voter);
    let shards: BTreeSet<ShardId> = voters().map(|server| seen.shards.shard_of(server.id)).collect();
    let mut findings = Vec::new();
    for shard in shards.iter().copied() {
        let own: Vec<&ServerRecord> = voters().filter(|server| seen.shards.shard_of(server.id) == shard).collect();
        let subject = if shards.len() == 1 { CLUSTER.into() } else { shard_subject(shard) };
        findings.extend(votes_on_one_machine(seen, &subject, &own));
        findings
            .extend(["zone", "rack"].into_iter().find_map(|label| votes_in_one_domain(seen, &subject, &own, label)));
    }
    // Where each shard has a single server, none is meant to be spared.
    if shards.len() > 1 && voters().count() > shards.len() {
        let votes = |server: &&ServerRecord| seen.shards.shard_of(server.id).votes_among(shards.len());
        let own: Vec<&ServerRecord> = voters().filter(votes).collect();
        findings.extend(votes_on_one_machine(seen, &shard_subject(ShardId::CLUSTER), &own));
    }
    findings.extend(seen.crowded.iter().map(|(machine, groups)| {
        let subject = format!("machine {}", escape::name(machine));
        let summary = format!("{groups} groups have too few replicas outside {subject}");
        let action =
            "Give the storage nodes of each machine the same label `host`, and use three machines in each pool.";
        Code::NoSpareHost.finding(subject, summary, action)
    }));
    findings
}

/// All loopback addresses are one machine.
fn machine(address: &str) -> &str {
    let name = machine_of(address);
    let is_loopback = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    if is_loopback { "localhost" } else { name }
}

fn has_several_machines(status: &ClusterStatus) -> bool {
    let servers = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
    let addresses = servers.map(|server| &server.address).chain(status.storage.iter().map(|node| &node.address));
    addresses.map(|address| machine(address)).collect::<BTreeSet<_>>().len() > 1
}

fn label<'a>(node: &'a StorageStatus, name: &str) -> Option<&'a str> {
    node.labels.iter().find(|label| label.0 == name).map(|label| label.1.as_str())
}

/// The finding for a Raft group that needs one of its machines. Servers that are down have findings of their own, and
/// so do the shards of `holdfast host` with too few voters.
fn votes_on_one_machine(seen: &Observation, subject: &str, voters: &[&ServerRecord]) -> Option<Finding> {
    let is_of_hosts = voters.iter().any(|server| seen.hosts.of_server(server.id).is_some());
    if voters.len() < if is_of_hosts { VOTERS } else { 2 } || !has_several_machines(&seen.status) {
        return None;
    }
    let running = || voters.iter().filter(|server| !seen.unheard.contains(&server.id));
    let is_needed =
        |name: &&str| running().filter(|server| machine(&server.address) != *name).count() * 2 <= voters.len();
    let machines: BTreeSet<&str> = running().map(|server| machine(&server.address)).collect();
    let needed: Vec<String> = machines.iter().copied().filter(is_needed).map(str::to_owned).collect();
    let lacks_servers = running().count() < voters.len() && running().count() <= voters.len() / 2 + 1;
    if needed.is_empty() || lacks_servers {
        return None;
    }
    let owner = if subject == CLUSTER { "the metadata" } else { subject };
    let summary = format!("{owner} has no majority without any one of these machines: {}", some_of(&needed));
    let can_vote = |one: &HostStatus| {
        let runs_apart =
            |node: &StorageStatus| node.id.0 == one.id && node.alive && !machines.contains(machine(&node.address));
        one.host.stage == Stage::Member && one.host.metadata_id.is_none() && seen.status.storage.iter().any(runs_apart)
    };
    let votes_on = |name: &str| voters.iter().filter(|server| machine(&server.address) == name).count();
    let action = match voters.iter().rfind(|server| votes_on(machine(&server.address)) > 1) {
        Some(server) if is_of_hosts && seen.hosts.hosts.iter().any(can_vote) => move_vote(server, "machine"),
        Some(_) | None => SPREAD_VOTES.to_owned(),
    };
    Some(Code::NoSpareHost.finding(subject, summary, action))
}

/// The action for a server of `holdfast host`, whose free vote goes to the host that shares the fewest failure domains.
fn move_vote(server: &ServerRecord, domain: &str) -> String {
    let subject = server_subject(server.id);
    format!("Move the vote of {subject} to another {domain}: holdfast admin metadata remove {}", server.id.0)
}

/// The finding for a shard of `holdfast host` with a majority in one failure domain, although a host in a further domain
/// could vote.
fn votes_in_one_domain(seen: &Observation, subject: &str, voters: &[&ServerRecord], name: &str) -> Option<Finding> {
    // Racks in two zones may have the same name.
    let domain = |host: u64| {
        let node = seen.status.storage.iter().find(|node| node.id.0 == host && node.alive)?;
        Some((label(node, name)?, label(node, "zone")))
    };
    let votes: Vec<(_, &ServerRecord)> =
        voters.iter().filter_map(|server| Some((domain(seen.hosts.of_server(server.id)?.id)?, *server))).collect();
    let count = |value: &(&str, Option<&str>)| votes.iter().filter(|(other, _)| other == value).count();
    let spare = seen.hosts.hosts.iter().filter(|one| one.host.stage == Stage::Member && one.host.metadata_id.is_none());
    let unused: BTreeSet<_> = spare.filter_map(|one| domain(one.id)).filter(|value| count(value) == 0).collect();
    let used: BTreeSet<_> = votes.iter().map(|(value, _)| *value).collect();
    if voters.len() < VOTERS || unused.is_empty() || used.len() + unused.len() < VOTERS {
        return None;
    }
    let (value, server) = votes.iter().rfind(|(value, _)| count(value) * 2 > voters.len())?;
    let owner = if subject == CLUSTER { "the metadata" } else { subject };
    let summary =
        format!("{owner} has {} of its {} votes in {name} {}", count(value), voters.len(), escape::name(value.0));
    Some(Code::VotesInOneDomain.finding(subject, summary, move_vote(server, name)))
}

/// Counts the groups that need one machine, because it has several of their replicas.
pub(crate) struct Crowding {
    /// The machines of the nodes that share theirs with another. Usually none.
    shared: BTreeMap<NodeId, String>,
    counts: BTreeMap<String, u32>,
}

impl Crowding {
    pub(crate) fn of(status: &ClusterStatus) -> Self {
        let mut nodes: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for node in &status.storage {
            nodes.entry(label(node, "host").unwrap_or_else(|| machine(&node.address))).or_default().push(node.id);
        }
        let is_spread = nodes.len() > 1 && has_several_machines(status);
        let sharing = nodes.into_iter().filter(|(_, ids)| is_spread && ids.len() > 1);
        let shared = sharing.flat_map(|(name, ids)| ids.into_iter().map(move |id| (id, name.to_owned())));
        Self { shared: shared.collect(), counts: BTreeMap::new() }
    }

    /// Adds a group. One that lacks a replica is degraded already.
    pub(crate) fn add(&mut self, in_sync: &[MemberId], replicas: usize, min_in_sync: usize) {
        if self.shared.is_empty() || replicas <= min_in_sync || in_sync.len() < replicas {
            return;
        }
        let machines = || in_sync.iter().filter_map(|member| self.shared.get(&member.node));
        let is_needed = |name: &&String| in_sync.len() - machines().filter(|other| other == name).count() < min_in_sync;
        if let Some(name) = machines().find(is_needed) {
            *self.counts.entry(name.clone()).or_default() += 1;
        }
    }

    pub(crate) fn into_counts(self) -> BTreeMap<String, u32> {
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::assess;
    use holdfast_types::{ClusterId, DiskId, Incarnation, MapVersion, ServerId};
    use holdfast_wire::admin::{RebuildStatus, StoragePlace};
    use holdfast_wire::health::Severity;
    use holdfast_wire::hosts::Host;

    /// A cluster in which everything runs, with metadata servers and storage nodes on these machines.
    fn cluster(servers: &[&str], nodes: &[&str]) -> Observation {
        let server =
            |(id, at)| ServerRecord { id: ServerId(id), address: format!("{at}:{id}"), place: ServerPlace::Voter };
        let node = |(id, at)| StorageStatus {
            id: NodeId(id),
            address: format!("{at}:1{id}"),
            pid: 1,
            alive: true,
            primary_of: 0,
            in_sync_of: 0,
            syncing_of: 0,
            place: StoragePlace::In,
            home_of: 0,
            leaving_of: 0,
            given_up: false,
            labels: Vec::new(),
            disks: Vec::new(),
        };
        Observation::of_status(ClusterStatus {
            cluster: ClusterId(1),
            version: MapVersion(1),
            replicas: 3,
            groups_total: 8,
            groups_degraded: 0,
            groups_waiting: 0,
            degraded: Vec::new(),
            metadata: (1..).zip(servers).map(server).collect(),
            storage: (1..).zip(nodes).map(node).collect(),
            storage_gone: Vec::new(),
            rebuild: RebuildStatus::default(),
            sessions: Vec::new(),
        })
    }

    /// Each machine is a host, and the first three vote.
    fn of_hosts(machines: &[&str]) -> Observation {
        let mut seen = cluster(&machines[..3], machines);
        let host = |node: &StorageStatus| {
            let metadata_id = Some(node.id.0).filter(|id| *id <= 3);
            let host = Host { storage_address: node.address.clone(), metadata_id, ..Host::default() };
            HostStatus { id: node.id.0, host, ..HostStatus::default() }
        };
        seen.hosts.hosts = seen.status.storage.iter().map(host).collect();
        seen
    }

    fn at_least(severity: Severity, seen: &Observation) -> Vec<String> {
        assess(seen).into_iter().filter(|found| found.severity >= severity).map(|found| found.code).collect()
    }

    #[test]
    fn a_quorum_that_needs_one_of_several_machines_is_degraded() {
        let loopback = ["127.0.0.1", "127.0.0.1", "127.0.0.2"];
        for (servers, nodes, is_degraded) in [
            (&["a", "b", "c"][..], &["a", "b", "c"][..], false),
            (&["a", "b"], &["a", "b", "c"], true),
            (&["a", "b", "a"], &["a", "b", "a"], true),
            (&["a", "a", "b", "b", "c"], &["a", "b", "c"], false),
            (&["a"], &["a", "b", "c"], false),
            (&["a", "a"], &["a", "a", "a"], false),
            (&loopback, &loopback, false),
        ] {
            let expected: &[&str] = if is_degraded { &["no_spare_host"] } else { &[] };
            assert_eq!(at_least(Severity::Degraded, &cluster(servers, nodes)), expected, "{servers:?}");
        }
    }

    #[test]
    fn a_machines_second_vote_is_moved_once_a_further_machine_has_joined() {
        let action = |machines: &[&str]| findings(&of_hosts(machines)).remove(0).action;
        assert_eq!(action(&["a", "b", "b"]), SPREAD_VOTES);
        assert_eq!(action(&["a", "b", "b", "a"]), SPREAD_VOTES);
        assert!(action(&["a", "b", "b", "c"]).ends_with("machine: holdfast admin metadata remove 3"));
    }

    #[test]
    fn a_group_needs_a_machine_with_two_of_its_three_replicas() {
        let counts = |nodes: &[&str], members: &[u64], min_in_sync| {
            let member = |id: &u64| MemberId { node: NodeId(*id), disk: DiskId(1), incarnation: Incarnation(1) };
            let mut crowding = Crowding::of(&cluster(&["a", "b", "c"], nodes).status);
            crowding.add(&members.iter().map(member).collect::<Vec<_>>(), members.len(), min_in_sync);
            crowding.into_counts().into_iter().collect::<Vec<_>>()
        };
        let four = ["a", "a", "b", "c"];
        assert_eq!(counts(&four, &[1, 2, 3], 2), [("a".to_owned(), 1)]);
        assert_eq!(counts(&four, &[1, 3, 4], 2), []);
        assert_eq!(counts(&four, &[1, 2], 2), [], "it needs both replicas anyway");
        assert_eq!(counts(&["a", "a", "a"], &[1, 2, 3], 2), []);
    }

    #[test]
    fn a_majority_in_one_zone_is_a_warning_if_a_third_zone_could_vote() {
        let warnings = |zones: [&str; 4]| {
            let mut seen = of_hosts(&["a", "b", "c", "d"]);
            for (node, zone) in seen.status.storage.iter_mut().zip(zones) {
                node.labels = vec![("zone".into(), zone.into())];
            }
            at_least(Severity::Warning, &seen)
        };
        assert_eq!(warnings(["x", "x", "y", "z"]), ["votes_in_one_domain"]);
        for zones in [["x", "y", "z", "x"], ["x", "x", "y", "y"], ["x", "x", "x", "y"]] {
            assert!(warnings(zones).is_empty(), "{zones:?}");
        }
    }

    #[test]
    fn a_removed_host_that_runs_does_not_count() {
        let mut seen = of_hosts(&["a", "b", "c"]);
        assert!(at_least(Severity::Warning, &seen).is_empty());
        seen.status.metadata[0].place = ServerPlace::Gone;
        seen.hosts.hosts[0].host.stage = Stage::Lost;
        seen.hosts.hosts[0].host.metadata_id = None;
        assert_eq!(at_least(Severity::Degraded, &seen), ["voters_missing", "removed_host_runs"]);
    }
}

//! Findings about the hosts of `holdfast host`, and their names in the findings about their servers.
//!
//! A host chooses its own name, so a name appears only in a summary, never in an action that an operator may paste.

use super::code::Code;
use super::observation::{Observation, node_subject, server_subject, some_of};
use super::servers::shard_subject;
use holdfast_types::{NodeId, ServerId, ShardId, escape, readable};
use holdfast_wire::admin::{ServerPlace, ServerRecord};
use holdfast_wire::health::{CLUSTER, Finding, Severity};
use holdfast_wire::hosts::{ABSENT_AFTER, HostList, HostStatus, Stage, VOTERS};
use holdfast_wire::shards::ShardList;
use std::collections::{BTreeMap, BTreeSet};

/// The action for the storage node of a removed host, which stays listed while no other can take its data.
pub const AWAITS_HOST: &str = "Its host was removed. Let another host join, which then gets its data.";
/// The action for the storage node of a removed host while other nodes take over its groups.
pub const IS_REPLACED: &str = "Its host was removed. Wait for the rebuild. If groups wait because it has their only replica, \
                               start it, or follow the finding about them.";
/// The action for a shard that has too few hosts for its voters.
pub const LACKS_HOST: &str = "Let another host join, which then gets a vote.";

/// The findings of shard 0's leader.
pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let assigned = seen.hosts.hosts.iter().filter(|one| one.host.metadata_id.is_some());
    let shards: BTreeSet<ShardId> = assigned.map(|one| one.host.shard.0).collect();
    let status = &seen.status;
    // With fewer replicas, the operator has chosen a cluster that stops with any host.
    let is_redundant = status.replicas as usize >= VOTERS;
    let of_shard = |shard| voters_missing(shard, &seen.hosts, &status.metadata, &seen.shards, is_redundant);
    shards.into_iter().filter_map(of_shard).chain(returned(seen)).chain(shared_credential(&seen.hosts)).collect()
}

/// The finding for a shard that has fewer than three voters. A single one is in order if there are no hosts for three,
/// and the cluster is on one machine or not meant to be redundant.
fn voters_missing(
    shard: ShardId,
    hosts: &HostList,
    servers: &[ServerRecord],
    shards: &ShardList,
    is_redundant: bool,
) -> Option<Finding> {
    let votes = |server: &&ServerRecord| server.place == ServerPlace::Voter && shards.shard_of(server.id) == shard;
    let voters: BTreeSet<u64> = servers.iter().filter(votes).map(|server| server.id.0).collect();
    let could_vote = |HostStatus { host, .. }: &&HostStatus| {
        let is_free =
            host.metadata_id.is_none_or(|metadata_id| host.shard.0 == shard && !voters.contains(&metadata_id));
        host.stage == Stage::Member && host.has_servers() && is_free
    };
    let waiting: Vec<&HostStatus> = hosts.hosts.iter().filter(could_vote).collect();
    let lacks_hosts = voters.len() + waiting.len() < VOTERS;
    let with_servers = hosts.hosts.iter().filter(|one| one.host.has_servers());
    let machines: BTreeSet<&str> = with_servers.map(HostStatus::address).collect();
    let is_exposed = machines.len() > 1 && (voters.len() == 2 || (voters.len() == 1 && is_redundant));
    if voters.len() >= VOTERS || (lacks_hosts && !is_exposed) {
        return None;
    }
    let (subject, owner) = match shard == ShardId::VOLUMES && shards.0.is_empty() {
        true => (CLUSTER.to_owned(), "the metadata".to_owned()),
        false => (shard_subject(shard), shard_subject(shard)),
    };
    let obstacles: Vec<String> = waiting.into_iter().filter_map(obstacle).collect();
    let has_shrunk = !is_redundant && hosts.hosts.iter().all(|one| one.host.stage == Stage::Member);
    let or_alone = voters
        .last()
        .filter(|_| has_shrunk)
        .map(|id| format!("{LACKS_HOST} Or go on with a single voter: holdfast admin metadata remove {id}"));
    let (cause, action) = if lacks_hosts {
        ("too few hosts can vote".into(), or_alone.as_deref().unwrap_or(LACKS_HOST))
    } else if obstacles.is_empty() {
        ("more are starting".into(), "Wait. If this lasts, see which hosts have no vote: holdfast host list")
    } else {
        let action = "Let the hosts reach each other's ports through any firewall. The vote then follows by itself. If \
                      the ports are open, check on that host that its services run: journalctl -u 'holdfast-*' -n 50";
        (some_of(&obstacles), action)
    };
    let summary = format!("{owner} has {} of {VOTERS} voters: {cause}", voters.len());
    let finding = Code::VotersMissing.finding(subject, summary, action);
    if voters.is_empty() {
        return Some(Finding {
            severity: Severity::Warning,
            effect: "The shard takes no volumes yet.".into(),
            ..finding
        });
    }
    Some(finding)
}

/// The findings for the removed hosts that run.
fn returned(seen: &Observation) -> Vec<Finding> {
    let runs = |one: &&HostStatus| seen.status.storage.iter().any(|node| node.id.0 == one.id && node.alive);
    let finding = |one: &HostStatus, what: &str, action: &str| {
        let summary = format!("{} at {} was removed, but {what}", named(one), one.address());
        Code::RemovedHostRuns.finding(format!("host {}", one.id), summary, action)
    };
    let action =
        "Let another host join, which then gets its data. Or run the join command on this one, to take it back.";
    let lost = seen.hosts.hosts.iter().filter(|one| one.host.stage == Stage::Lost).filter(runs);
    let serving = lost.map(|one| finding(one, "its storage node runs again", action));
    let idle = seen.former_hosts.iter().map(|one| Finding {
        severity: Severity::Notice,
        effect: "None: the cluster refuses its servers.".into(),
        ..finding(one, "its host service runs", "Run `holdfast host leave` there, which deletes its files.")
    });
    serving.chain(idle).collect()
}

/// What keeps a host from getting a vote.
fn obstacle(one: &HostStatus) -> Option<String> {
    if one.is_candidate_silent {
        return Some(format!("{} does not answer at {} (UDP)", named(one), one.host.metadata_address));
    }
    let silence = readable::seconds(one.silent_seconds);
    (one.silent_seconds >= ABSENT_AFTER.as_secs())
        .then(|| format!("{} has not reached a voter's host service (TCP, by default 4300) for {silence}", named(one)))
}

/// The finding for a cluster whose hosts once shared `client-1`, until that is revoked.
fn shared_credential(hosts: &HostList) -> Option<Finding> {
    let sessions = hosts.shared_sessions?;
    let sharing = hosts.hosts.iter().filter(|one| one.host.stage == Stage::Member && one.host.profile.uses_shared);
    let mut users: Vec<String> = sharing.map(named).collect();
    users.extend((sessions > 0).then(|| format!("{sessions} {}", if sessions == 1 { "mount" } else { "mounts" })));
    let (summary, action) = if users.is_empty() {
        let action = "Check that `holdfast host list` shows every machine that mounts, and that no plugin has a copy of \
                      it. Then run: holdfast admin credential revoke client-1";
        ("no host needs the shared credential client-1 any more".into(), action)
    } else {
        let action = "Upgrade each host. Then unmount its volumes and mount them again, or reboot it.";
        (format!("the shared credential client-1 is still used by {}", some_of(&users)), action)
    };
    Some(Code::SharedCredential.finding(CLUSTER, summary, action))
}

fn named(one: &HostStatus) -> String {
    match one.name() {
        Some(name) => format!("host {} ({})", one.id, escape::name(name)),
        None => format!("host {}", one.id),
    }
}

/// Keeps a finding from advising the removal of a host that is removed already.
pub(super) fn note_removals(findings: &mut [Finding], hosts: &HostList) {
    for one in hosts.hosts.iter().filter(|one| one.host.stage != Stage::Member) {
        let subject = node_subject(NodeId(one.id));
        if let Some(down) = findings.iter_mut().find(|found| Code::NodeDown.matches(found) && found.subject == subject)
        {
            down.action = if one.host.stage == Stage::Lost { AWAITS_HOST } else { IS_REPLACED }.into();
        }
    }
}

/// Adds the host to each summary that begins with a server or a disk: `storage node 3 on db-3 (10.0.0.3:4200) is down`.
pub fn name_hosts(findings: &mut [Finding], hosts: &HostList) {
    let mut names = BTreeMap::new();
    for one in hosts.hosts.iter().filter(|one| one.host.has_servers()) {
        let Some(name) = one.name() else { continue };
        names.insert(node_subject(NodeId(one.id)), name);
        names.extend(one.host.metadata_id.map(|metadata_id| (server_subject(ServerId(metadata_id)), name)));
    }
    for Finding { subject, summary, .. } in findings {
        let of_disk = subject.strip_prefix("disk ").and_then(|rest| rest.split_once(" of "));
        let server = of_disk.map_or(subject.as_str(), |(_, node)| node);
        if let Some(name) = names.get(server).filter(|_| summary.starts_with(&format!("{subject} "))) {
            summary.insert_str(subject.len(), &format!(" on {}", escape::name(name)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::hosts::{Host, Profile};

    fn hosts(count: u64) -> HostList {
        let host = |id| Host {
            metadata_address: format!("10.0.0.{id}:4100"),
            storage_address: format!("10.0.0.{id}:4200"),
            metadata_id: Some(id),
            profile: Profile { name: format!("db-{id}"), ..Profile::default() },
            ..Host::default()
        };
        let hosts = (1..=count).map(|id| HostStatus { id, host: host(id), ..HostStatus::default() }).collect();
        HostList { hosts, ..HostList::default() }
    }

    fn with_voters(count: u64, hosts: &HostList) -> Option<Finding> {
        let voter = |id| ServerRecord { id: ServerId(id), address: String::new(), place: ServerPlace::Voter };
        let servers: Vec<ServerRecord> = (1..=count).map(voter).collect();
        voters_missing(ShardId::VOLUMES, hosts, &servers, &ShardList::default(), hosts.hosts.len() >= VOTERS)
    }

    #[test]
    fn three_hosts_with_fewer_voters_are_degraded_and_name_the_silent_port() {
        let mut three = hosts(3);
        three.hosts[2].is_candidate_silent = true;
        for voters in [1, 2] {
            let finding = with_voters(voters, &three).expect("a finding");
            assert_eq!(finding.severity, Severity::Degraded);
            assert!(finding.summary.ends_with("voters: host 3 (db-3) does not answer at 10.0.0.3:4100 (UDP)"));
        }
        assert_eq!(with_voters(3, &hosts(4)), None);
    }

    #[test]
    fn too_few_hosts_are_degraded_unless_the_cluster_was_made_without_redundancy() {
        let mut three = hosts(3);
        three.hosts[2].host.stage = Stage::Lost;
        for voters in [1, 2] {
            let finding = with_voters(voters, &three).expect("a finding");
            assert_eq!((finding.severity, finding.action.as_str()), (Severity::Degraded, LACKS_HOST));
        }
        let shrunk = with_voters(2, &hosts(2)).expect("nobody chooses two voters");
        assert!(shrunk.action.ends_with("a single voter: holdfast admin metadata remove 2"));
        assert_eq!([with_voters(1, &hosts(1)), with_voters(1, &hosts(2))], [None, None]);
    }

    #[test]
    fn client_1_may_be_revoked_only_when_no_host_and_no_mount_uses_it() {
        let advises_revoking = |shared_sessions, uses_shared| {
            let mut list = HostList { shared_sessions, ..hosts(2) };
            list.hosts[1].host.profile.uses_shared = uses_shared;
            shared_credential(&list).map(|finding| finding.action.contains("revoke"))
        };
        assert_eq!(advises_revoking(None, false), None);
        assert_eq!(advises_revoking(Some(1), false), Some(false));
        assert_eq!(advises_revoking(Some(0), true), Some(false));
        assert_eq!(advises_revoking(Some(0), false), Some(true));
    }

    #[test]
    fn a_summary_names_the_host_of_its_server_or_disk() {
        let mut list = hosts(2);
        list.hosts[0].host.metadata_id = Some(7);
        for (subject, host) in [
            ("storage node 2", " on db-2"),
            ("disk 1 of storage node 2", " on db-2"),
            ("metadata server 7", " on db-1"),
            ("metadata server 1", ""),
            ("volume copy of storage node 2", ""),
        ] {
            let mut findings = [Code::NodeDown.finding(subject, format!("{subject} is down"), "")];
            name_hosts(&mut findings, &list);
            assert_eq!(findings[0].summary, format!("{subject}{host} is down"));
        }
    }
}

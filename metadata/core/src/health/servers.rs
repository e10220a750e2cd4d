//! Findings about the metadata servers, their quorum, and the builds.

use super::code::Code;
use super::observation::{Observation, server_subject, some_of};
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{ServerPlace, ServerRecord, ServerStatus};
use holdfast_wire::health::{CLUSTER, Finding, Severity};
use holdfast_wire::shards::ShardSummary;
use std::collections::BTreeSet;

/// The effect of any server's fault while there is no leader.
const WITHOUT_QUORUM: &str = "Mounts wait until a majority of the metadata servers works again.";
/// The action for a server that is down, if its shard could never finish a replacement.
pub const WITHOUT_MAJORITY: &str =
    "Read the end of its log, and start it. Its shard needs a majority to replace a server.";

/// Ends the action for a cluster that lacks a majority.
pub const OR_RESTORE: &str =
    "If a majority is lost for good, restore the metadata: see `holdfast admin metadata restore --help`.";

/// A metadata server as a caller finds it.
#[derive(Clone, Debug)]
pub struct Probe {
    pub record: ServerRecord,
    /// The shard of volumes that it holds, as far as the caller knows.
    pub shard: ShardId,
    /// Its answer; `None` if it is unreachable.
    pub status: Option<ServerStatus>,
    /// What it waits for before it votes.
    pub waiting: Option<String>,
}

/// The findings of shard 0's leader.
pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let servers: Vec<&ServerRecord> = seen.status.metadata.iter().filter(|s| s.place != ServerPlace::Gone).collect();
    let mut findings: Vec<Finding> = servers.iter().copied().filter_map(membership_change).collect();
    findings.extend(seen.unpromoted.iter().map(|id| {
        let subject = server_subject(*id);
        let summary = format!("{subject} gets a vote in shard 0 once it has caught up");
        Code::MetadataMembershipChange.finding(subject, summary, "Start it if it is not running.")
    }));
    findings.extend(availability(&servers, &|id| seen.shards.shard_of(id), &|id| seen.unheard.contains(&id)));
    findings.extend(seen.shards.0.iter().filter_map(|shard| leaderless(seen, shard, &servers)));
    for server in servers.iter().filter(|server| seen.low_on_space.contains(&server.id)) {
        let summary = format!("{} is low on disk space", named(server));
        let action = "Free or add space on the file system of its data directory.";
        let mut finding = Code::MetadataDiskLow.finding(server_subject(server.id), summary, action);
        if seen.metadata_full {
            finding.effect = "Creates fail with ENOSPC until a majority of the metadata servers has space.".into();
        }
        findings.push(finding);
    }
    if seen.metadata_full {
        let summary = "too few of the running metadata servers have disk space";
        let action = "Free or add space on their data directories, and start those that are down.";
        findings.push(Code::MetadataFull.finding(CLUSTER, summary, action));
    }
    if seen.builds.len() > 1 {
        let action = "See which server runs which build: holdfast admin upgrade status";
        findings.push(Code::MixedBuilds.finding(CLUSTER, "the servers run mixed builds", action));
    }
    if seen.status.groups_total > 0 && seen.builds.iter().any(|build| build.highest > seen.level) {
        let summary = format!("feature level {}: the upgrade is not finalized", seen.level);
        let action = "Upgrade every server. When no rollback is needed, run: holdfast admin upgrade finalize";
        findings.push(Code::UpgradeNotFinalized.finding(CLUSTER, summary, action));
    }
    findings
}

/// The findings of a caller that has asked each metadata server. `no_leader` is the error if no leader has answered.
pub fn of_probes(probes: &[Probe], no_leader: Option<&str>) -> Vec<Finding> {
    let servers: Vec<&ServerRecord> = probes.iter().map(|probe| &probe.record).collect();
    let unreachable = |id| probes.iter().any(|probe| probe.record.id == id && probe.status.is_none());
    let shard_of = |id| probes.iter().find(|probe| probe.record.id == id).map_or(ShardId::VOLUMES, |probe| probe.shard);
    let mut findings = availability(&servers, &shard_of, &unreachable);
    for Probe { record, status, waiting: awaited, .. } in probes {
        let Some(status) = status else { continue };
        let subject = server_subject(record.id);
        if let Some(reason) = &status.halted {
            findings.push(halted(record.id, &named(record), reason));
        } else if let Some(reason) = awaited {
            findings.push(waiting(record.id, reason));
        } else if no_leader.is_none() && status.shards.iter().any(|shard| shard.leader.is_none()) {
            // A server that has just started answers before it has rejoined. A rolling restart must not continue yet.
            let summary = format!("{subject} has no leader");
            let action = "If this lasts, check the network between it and the other metadata servers.";
            findings.push(Code::MetadataServerWaiting.finding(subject, summary, action));
        }
    }
    if let Some(error) = no_leader {
        // The caller's list of servers may be outdated, and what remains of the redundancy no longer matters.
        findings
            .retain(|found| !Code::NoSpareMetadataServer.matches(found) && !Code::SingleMetadataServer.matches(found));
        for found in &mut findings {
            found.effect = WITHOUT_QUORUM.into();
        }
        let shards = shards_with_voters(&servers, &shard_of).len();
        let voters: Vec<&Probe> = probes.iter().filter(|probe| probe.shard.votes_among(shards)).collect();
        findings.push(without_leader(&voters, error));
    }
    findings
}

/// The finding for a server that has halted. The summary calls it `name`.
pub(crate) fn halted(id: ServerId, name: &str, reason: &str) -> Finding {
    let action = "Read its log. If its files are damaged, replace it.";
    Code::MetadataServerHalted.finding(server_subject(id), format!("{name} is halted: {reason}"), action)
}

/// The finding for a server that does not vote yet.
pub(crate) fn waiting(id: ServerId, reason: &str) -> Finding {
    Code::MetadataServerWaiting.finding(server_subject(id), reason, "Start the metadata servers that it waits for.")
}

fn without_leader(probes: &[&Probe], error: &str) -> Finding {
    let down: Vec<String> = probes.iter().filter(|p| p.status.is_none()).map(|p| named(&p.record)).collect();
    let all = probes.len();
    let needed = probes.len() / 2 + 1;
    let up = all - down.len();
    let summary = format!("no quorum: {up} of {all} metadata servers answer, and {needed} must agree; {error}");
    let action = match up {
        0 => format!("Start {}. If they run, check the network and the addresses in the cluster file.", some_of(&down)),
        _ if up < needed => format!("Start {}.", some_of(&down)),
        _ => "Follow the findings about single servers. If there are none, check the network between them.".into(),
    };
    Code::NoQuorum.finding(CLUSTER, summary, if up < needed { format!("{action} {OR_RESTORE}") } else { action })
}

/// One of several shards that has no leader.
fn leaderless(seen: &Observation, shard: &ShardSummary, servers: &[&ServerRecord]) -> Option<Finding> {
    let is_voter = |server: &&&ServerRecord| shard.servers.contains(&server.id) && server.place == ServerPlace::Voter;
    let voters: Vec<String> = servers.iter().filter(is_voter).map(|server| named(server)).collect();
    if shard.leader.is_some() || voters.is_empty() {
        return None;
    }
    let subject = shard_subject(shard.id);
    let mut action = format!("Start a majority of {}, and follow the findings about single servers.", some_of(&voters));
    let has_voted = |server: &&&ServerRecord| {
        shard.servers.contains(&server.id) && !matches!(server.place, ServerPlace::Joining { .. })
    };
    match servers.iter().filter(has_voted).find(|server| seen.unheard.contains(&server.id)) {
        Some(lost) if seen.empty_shards.contains(&shard.id) => {
            action += " The shard has no volumes. If that majority is lost, abandon the shard: ";
            action += &format!("holdfast admin metadata remove {}", lost.id.0);
        }
        Some(_) => action += " If that majority is lost, restore a metadata backup.",
        None => {}
    }
    Some(Code::ShardUnavailable.finding(&subject, format!("{subject} has no leader"), action))
}

/// The subject of findings about the quorum of one of several shards.
pub fn shard_subject(shard: ShardId) -> String {
    format!("metadata shard {}", shard.0)
}

/// The servers that are down, and how many more each shard's quorum can lose.
fn availability(
    servers: &[&ServerRecord],
    shard_of: &dyn Fn(ServerId) -> ShardId,
    is_down: &dyn Fn(ServerId) -> bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let voters = servers.iter().filter(|server| server.place == ServerPlace::Voter);
    let shards = shards_with_voters(servers, shard_of);
    let count = |votes: &dyn Fn(ShardId) -> bool| {
        let voters = voters.clone().filter(|server| votes(shard_of(server.id)));
        Quorum { all: voters.clone().count(), up: voters.filter(|server| !is_down(server.id)).count() }
    };
    for server in servers.iter().filter(|server| is_down(server.id)) {
        let summary = format!("{} is unreachable", named(server));
        let Quorum { all, up } = count(&|shard| shard == shard_of(server.id));
        let action = if all > 0 && up * 2 <= all {
            WITHOUT_MAJORITY
        } else {
            "Read the end of its log, and start it. If its data is damaged or lost, replace it."
        };
        findings.push(Code::MetadataServerDown.finding(server_subject(server.id), summary, action));
    }
    let cluster = redundancy(None, count(&|shard| shard.votes_among(shards.len())));
    if shards.len() > 1 {
        findings.extend(shards.iter().filter_map(|own| redundancy(Some(*own), count(&|shard| shard == *own))));
    }
    // Servers are added to a shard, so with several, only their own findings ask for more.
    findings.extend(cluster.filter(|finding| shards.len() == 1 || finding.severity == Severity::Degraded));
    findings
}

/// The shards of volumes, without those whose servers are only announced.
fn shards_with_voters(servers: &[&ServerRecord], shard_of: &dyn Fn(ServerId) -> ShardId) -> BTreeSet<ShardId> {
    servers.iter().filter(|server| server.place == ServerPlace::Voter).map(|server| shard_of(server.id)).collect()
}

/// The voters of a Raft group, and how many of them run.
struct Quorum {
    all: usize,
    up: usize,
}

/// The finding for a quorum that cannot lose a server: that of one of several shards, or else the cluster's.
fn redundancy(shard: Option<ShardId>, Quorum { all, up }: Quorum) -> Option<Finding> {
    let subject = shard.map_or_else(|| CLUSTER.into(), shard_subject);
    let (owner, place) = match shard {
        None => ("the cluster", String::new()),
        Some(shard) => (subject.as_str(), format!(" in shard {}", shard.0)),
    };
    let mut finding = if all == 1 {
        let action = "To survive its failure, add two more.";
        Code::SingleMetadataServer.finding(&subject, format!("{owner} has a single metadata server"), action)
    } else if up == all / 2 + 1 {
        let summary = format!("no spare metadata server{place}: {up} of {all} run, and the quorum needs {up}");
        let finding = |action: &str| Code::NoSpareMetadataServer.finding(&subject, summary, action);
        if up < all {
            finding("Start or replace the servers that are down, and stop no other meanwhile.")
        } else {
            Finding { severity: Severity::Warning, ..finding("Add a third server.") }
        }
    } else {
        return None;
    };
    if shard.is_some() {
        finding.effect = finding.effect.replace("all mounts", "the mounts of this shard's volumes");
    }
    Some(finding)
}

fn membership_change(server: &ServerRecord) -> Option<Finding> {
    let subject = server_subject(server.id);
    let start =
        format!("Start it if it is not running. To cancel, run: holdfast admin metadata remove {}", server.id.0);
    let (what, action) = match server.place {
        ServerPlace::Joining { replaces: Some(old) } => {
            (format!("will replace {} once it has caught up", old.0), start)
        }
        ServerPlace::Joining { replaces: None } => ("is joining and copying the metadata".into(), start),
        ServerPlace::Leaving => ("is leaving".into(), "Keep a majority of the other servers running.".into()),
        ServerPlace::Voter | ServerPlace::Gone => return None,
    };
    Some(Code::MetadataMembershipChange.finding(&subject, format!("{subject} {what}"), action))
}

fn named(server: &ServerRecord) -> String {
    format!("{} ({})", server_subject(server.id), server.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_has_an_effect_once_the_quorum_is_lost() {
        let record = ServerRecord { id: ServerId(1), address: "a:1".into(), place: ServerPlace::Voter };
        let probes = [Probe { record, shard: ShardId::VOLUMES, status: None, waiting: None }];
        let effect = |no_leader: Option<&str>| {
            let findings = of_probes(&probes, no_leader);
            findings.into_iter().find(|found| Code::MetadataServerDown.matches(found)).expect("a finding").effect
        };
        assert!(effect(None).starts_with("None"));
        assert_eq!(effect(Some("no answer")), WITHOUT_QUORUM);
    }

    #[test]
    fn a_shard_that_is_only_announced_does_not_count_towards_the_quorum() {
        let probe = |id: u64| {
            let place = if id > 30 { ServerPlace::Joining { replaces: None } } else { ServerPlace::Voter };
            let record = ServerRecord { id: ServerId(id), address: format!("m{id}:1"), place };
            Probe { record, shard: ShardId(id as u32 / 10), status: None, waiting: None }
        };
        let findings = of_probes(&[11, 12, 13, 21, 22, 23, 31].map(probe), Some("no answer"));
        let summary = &findings.last().expect("a finding").summary;
        assert!(summary.starts_with("no quorum: 0 of 3 metadata servers answer"), "{summary}");
    }
}

//! Findings about storage nodes, disks and groups.

use super::code::Code;
use super::observation::{Absence, Observation, disk_subject, node_subject, some_of};
use holdfast_types::{DiskId, NodeId, SetId, readable};
use holdfast_wire::admin::{DiskStatus, RebuildStatus, SlowIn, Slowness, StoragePlace, StorageStatus};
use holdfast_wire::evidence::{BlockedGroups, Risk};
use holdfast_wire::health::{CLUSTER, Finding, Severity, volume_subject};

/// The action for a node that is down because of a disk.
pub const DISK_FIRST: &str =
    "Follow the finding about its disk first, then start it. If it is lost for good, replace it.";

pub(super) fn findings(seen: &Observation) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &seen.status.storage {
        findings.extend(down(seen, node));
        findings.extend(draining(seen, node));
        findings.extend(misplaced(seen, node.id));
        for disk in &node.disks {
            findings.extend(disk_fault(seen, node, disk));
            findings.extend(damage(seen, node, disk.id));
        }
    }
    let absent: Vec<NodeId> = seen.status.storage.iter().filter(|it| !it.alive).map(|it| it.id).collect();
    findings.extend(seen.kept.iter().map(|(disk, groups)| kept(&absent, *disk, groups.len())));
    if !seen.unmarked.is_empty() {
        let summary =
            format!("{} groups were given up, and the data that they lack is being marked", seen.unmarked.len());
        let action = "Wait. If this lasts, follow the findings about these groups and the metadata shards.";
        findings.push(Code::GroupsNeedRecovery.finding("given-up groups", summary, action));
    }
    for (node, reason) in &seen.faults.refused {
        findings.push(Code::NodeRefused.finding(node_subject(*node), reason, "Do that, then run: holdfast status"));
    }
    for (one, other, takes_us) in &seen.slow_paths {
        let subject = format!("the path between storage nodes {} and {}", one.0, other.0);
        let summary = format!("{subject} is slow: a round trip takes {} ms", takes_us / 1000);
        findings.push(Code::PathSlow.finding(subject, summary, "Check the network between these nodes."));
    }
    let groups = groups(seen, &findings);
    findings.extend(groups);
    findings.extend(seen.faults.blocked.iter().map(of_blocked));
    findings.extend(rebuilding(seen));
    findings
}

fn rebuilding(seen: &Observation) -> Option<Finding> {
    let summary = rebuild_summary(&seen.status.rebuild)?;
    let Some(stranded) = seen.stranded.first() else {
        return Some(Code::Rebuilding.finding(CLUSTER, summary, "Follow its progress: holdfast admin storage wait"));
    };
    let pool = seen.pools.of_disk(*stranded);
    let nodes = || seen.status.storage.iter().filter(|node| node.alive);
    let is_in_pool = |node: &StorageStatus, disk: &DiskStatus| pool.is_none_or(|pool| pool.has((node.id, disk.id)));
    let new = match pool.map_or(0, |pool| pool.nodes_needed.saturating_sub(pool.nodes)) {
        0 | 1 => "a storage node".into(),
        missing => format!("{missing} storage nodes"),
    };
    let mut action = format!("Some have no disk to go to. Add {new}{}", in_pool_of(seen, *stranded));
    if nodes().any(|node| node.place != StoragePlace::In && node.disks.iter().any(|disk| is_in_pool(node, disk))) {
        action += ", or undo a drain";
    }
    let mut full = Vec::new();
    for node in nodes().filter(|node| node.place == StoragePlace::In) {
        let is_full = |disk: &&DiskStatus| seen.disks.get(&(node.id, disk.id)).is_some_and(|facts| facts.is_too_full);
        let disks = node.disks.iter().filter(|disk| is_in_pool(node, disk)).filter(is_full);
        full.extend(disks.map(|disk| disk_subject(node.id, disk.id)));
    }
    if !full.is_empty() {
        action += &format!(", or free those disks of other data that are too full: {}", some_of(&full));
    }
    Some(Code::Rebuilding.finding(CLUSTER, summary, action + "."))
}

/// The words that name a disk's pool. A cluster with one pool needs none.
fn in_pool_of(seen: &Observation, disk: (NodeId, DiskId)) -> String {
    let pool = seen.pools.of_disk(disk).filter(|_| seen.pools.are_named());
    pool.map(|pool| format!(" in pool {}", pool.name)).unwrap_or_default()
}

fn down(seen: &Observation, node: &StorageStatus) -> Option<Finding> {
    if node.alive {
        return None;
    }
    let subject = node_subject(node.id);
    let id = node.id.0;
    let cause = seen.absences.get(&node.id).copied().unwrap_or(Absence::Silent).cause();
    let has_empty_disk = seen.reports.get(&node.id).is_some_and(|reports| !reports.empty.is_empty());
    let action = if has_empty_disk || node.disks.iter().any(|disk| disk.failed) {
        DISK_FIRST
    } else {
        "Read the end of its log, and start it. If it is lost for good, replace it."
    };
    let finding = Code::NodeDown.finding(&subject, format!("{subject} ({}) is down: {cause}", node.address), action);
    if !(node.given_up && node.home_of == 0 && node.leaving_of == 0) {
        return Some(finding);
    }
    let remove = format!("holdfast admin storage remove {id}");
    let (effect, action) = if is_data_missing(seen) {
        (
            "It may have the only copy of data that is lost or was given up.",
            format!("Start it, and it keeps that data. If it is lost for good, run: {remove}"),
        )
    } else {
        ("None: its data is on other nodes.", format!("Start it, or run: {remove}"))
    };
    Some(Finding { severity: Severity::Warning, effect: effect.into(), action, ..finding })
}

/// Whether a group may lack data that one of its former members has.
fn is_data_missing(seen: &Observation) -> bool {
    let has_damage = |node: &StorageStatus| {
        seen.reports.get(&node.id).is_some_and(|reports| reports.damage.iter().any(|damage| damage.unrepaired > 0))
    };
    seen.status.groups_waiting > 0
        || !seen.unmarked.is_empty()
        || seen.status.storage.iter().filter(|node| node.alive).any(has_damage)
}

fn kept(down: &[NodeId], (node, disk): (NodeId, DiskId), groups: usize) -> Finding {
    let subject = disk_subject(node, disk);
    let summary = format!("{subject} has blocks that were given up, in {groups} groups");
    let action = "Take them back, which replaces no later write. They may be outdated; with --drop they are deleted \
                  instead: holdfast admin storage salvage";
    let down: Vec<String> = down.iter().copied().map(node_subject).collect();
    let first = match down.as_slice() {
        [] => String::new(),
        down => {
            format!("First start {}, unless lost for good: a disk that is down may have newer blocks. ", some_of(down))
        }
    };
    Code::ReplicaKept.finding(subject, summary, first + action)
}

fn misplaced(seen: &Observation, node: NodeId) -> Vec<Finding> {
    let Some(disks) = seen.misplaced.get(&node) else { return Vec::new() };
    let on_volumes = disks.on_volumes.iter().map(|(disk, volume)| {
        let subject = disk_subject(node, *disk);
        let summary = format!("{subject} is on the Holdfast volume {volume:?}");
        Code::DiskOnVolume.finding(subject, summary, "Replace it with a real disk, while the cluster is healthy.")
    });
    let without_limits = disks.without_limits.iter().map(|disk| {
        let subject = disk_subject(node, *disk);
        let summary = format!("{subject} shares its file system, and is not limited to the size of its claim");
        let action =
            "Check that its data fits the claim. Then set the chart's value storage.volume.limitExisting=true.";
        Code::DiskWithoutLimits.finding(subject, summary, action)
    });
    on_volumes.chain(without_limits).collect()
}

fn draining(seen: &Observation, node: &StorageStatus) -> Option<Finding> {
    let subject = node_subject(node.id);
    let id = node.id.0;
    let what = match node.place {
        StoragePlace::In | StoragePlace::Gone => return None,
        StoragePlace::Draining if node.leaving_of == 0 && is_data_missing(seen) => {
            "is drained, but may have the only copy of data that is lost or was given up".into()
        }
        StoragePlace::Draining if node.leaving_of == 0 => "is drained: it holds no data".into(),
        StoragePlace::Draining | StoragePlace::Leaving { .. } => {
            let stranded = seen.stranded.iter().find(|disk| disk.0 == node.id);
            let waits = stranded.map(|disk| format!(", which wait for another node{}", in_pool_of(seen, *disk)));
            format!("is draining: {} groups are left{}", node.leaving_of, waits.unwrap_or_default())
        }
    };
    let action = format!("To put it back in use, run: holdfast admin storage drain {id} --undo");
    Some(Code::NodeDraining.finding(&subject, format!("{subject} {what}"), action))
}

fn disk_fault(seen: &Observation, node: &StorageStatus, disk: &DiskStatus) -> Option<Finding> {
    let finding = |code: Code, what: &str, action: &str| {
        let subject = disk_subject(node.id, disk.id);
        Some(code.finding(&subject, format!("{subject} ({}) {what}", node.address), action))
    };
    let check = "Check the disk and the load and network of its host. It returns by itself once it is fast.";
    if seen.reports.get(&node.id).is_some_and(|reports| reports.empty.contains(&disk.id)) {
        let action = "Mount the disk; the node notices that. If it is a new disk, create the file `new-disk` in its \
                      directory, which the node's log names.";
        finding(Code::DiskEmpty, "is empty: its directory holds no data", action)
    } else if disk.failed {
        let action = "Read the reason in the node's log. Repair or replace the disk, then restart the node.";
        finding(Code::DiskFailed, "has failed", action)
    } else if !node.alive {
        None
    } else if let Some(slow) = &disk.slow {
        finding(Code::DiskSlow, &format!("is slow: {}", slowness(slow)), check)
    } else if seen.disks.get(&(node.id, disk.id)).is_some_and(|facts| facts.hangs) {
        finding(Code::DiskSlow, "hangs: an operation has taken more than 5 s", check)
    } else {
        None
    }
}

fn slowness(slow: &Slowness) -> String {
    let takes_ms = slow.takes_us / 1000;
    let peers_ms = slow.peers_us.div_ceil(1000);
    let what = match slow.what {
        SlowIn::Reads => "reads take",
        SlowIn::Writes => "writes take",
        SlowIn::Answers => "its node's replies take",
    };
    let bypass = if slow.out { " and bypass it where possible" } else { "" };
    let probation =
        if slow.on_probation { "; it is fast again and returns to normal use if it stays fast" } else { "" };
    format!("{what} {takes_ms} ms, against {peers_ms} ms on its peers; other disks lead its groups{bypass}{probation}")
}

fn damage(seen: &Observation, node: &StorageStatus, disk: DiskId) -> Option<Finding> {
    // A dead node's last report is outdated: its groups are rebuilt from other replicas.
    let damage = seen
        .reports
        .get(&node.id)
        .filter(|_| node.alive)?
        .damage
        .iter()
        .find(|damage| damage.disk == disk && damage.unrepaired > 0)?;
    let subject = disk_subject(node.id, disk);
    let summary =
        format!("{subject} ({}) has {} damaged blocks that are not repaired", node.address, damage.unrepaired);
    let action = "Start any node that is down, and run: holdfast admin scrub --now. If damage remains, find the files to \
                  restore: holdfast admin fsck";
    Some(Code::BlocksDamaged.finding(subject, summary, action))
}

/// The findings about groups. They name the nodes and disks among `faults` that can be the cause.
fn groups(seen: &Observation, faults: &[Finding]) -> Vec<Finding> {
    let status = &seen.status;
    let all = status.groups_total;
    let degraded = status.groups_degraded;
    let blocked = status.groups_waiting.saturating_sub(seen.blocked_elsewhere.len() as u32);
    if let Some(obstacle) = &seen.obstacle {
        let action = "Add storage nodes to that pool, or change the disks' pools in the nodes' config.toml.";
        return vec![Code::PoolNotFormed.finding(CLUSTER, format!("the cluster cannot form: {obstacle}"), action)];
    }
    if all == 0 {
        let summary = "the pool is not formed yet: some storage nodes have not joined";
        let action = "Start the storage nodes that have not joined.";
        return vec![Code::PoolNotFormed.finding(CLUSTER, summary, action)];
    }
    let is_cause = |fault: &&Finding| {
        (Code::NodeDown.matches(fault) && fault.severity > Severity::Warning)
            || [Code::NodeRefused, Code::DiskFailed, Code::DiskEmpty, Code::DiskSlow]
                .iter()
                .any(|code| code.matches(fault))
    };
    let causes: Vec<String> = faults.iter().filter(is_cause).map(|fault| fault.subject.clone()).collect();
    let follow = "the replicas catch up: holdfast admin storage wait";
    let action = match causes.as_slice() {
        [] if !seen.kept.is_empty() => "Follow the findings about the disks with blocks that were given up.".into(),
        [] => format!("Wait until {follow}"),
        causes => format!("Bring back {}. Then wait until {follow}", some_of(causes)),
    };
    let mut findings = blocked_volumes(seen, &action);
    if blocked > 0 {
        let summary = format!("{blocked} groups have too few members in sync: their writes wait");
        findings.push(Code::GroupsBlocked.finding(CLUSTER, summary, &action));
    }
    if degraded > 0 {
        let summary = format!("{degraded} of {all} groups have too few replicas");
        findings.push(Code::GroupsDegraded.finding(CLUSTER, summary, action));
    }
    findings
}

/// The findings about blocked groups outside the default set: one for each volume that has chunks in them.
fn blocked_volumes(seen: &Observation, action: &str) -> Vec<Finding> {
    let below = |group| seen.blocked_elsewhere.partition_point(|other| *other < group);
    let in_use = || seen.status.storage.iter().filter(|node| node.place == StoragePlace::In || node.home_of > 0);
    let of_volume = seen.volumes.iter().filter_map(|volume| {
        let replicas = volume.record.replicas()?;
        let subject = volume_subject(&volume.record.name);
        let set = SetId::of(volume.record.family());
        let groups = volume.record.groups;
        let blocked = Some(below(set.group(groups)) - below(set.group(0))).filter(|blocked| *blocked > 0)?;
        let pool = seen.pools.numbered(set.pool()).filter(|_| seen.pools.are_named());
        let is_in_pool =
            |node: &&StorageStatus| pool.is_none_or(|pool| node.disks.iter().any(|disk| pool.has((node.id, disk.id))));
        let nodes = in_use().filter(is_in_pool).count();
        let setting = pool.map(|pool| format!("pool={} ", pool.name)).unwrap_or_default();
        let summary = format!(
            "{subject} ({setting}replicas={replicas}): {blocked} of its {groups} groups have too few members in sync"
        );
        let action = match nodes < replicas as usize {
            true => {
                format!("It needs {replicas} storage nodes, and {nodes} are in use. Add nodes, or delete the volume.")
            }
            false => action.to_owned(),
        };
        Some(Code::VolumeBlocked.finding(subject, summary, action))
    });
    let mut findings: Vec<Finding> = of_volume.collect();
    if findings.is_empty() && !seen.blocked_elsewhere.is_empty() {
        let blocked = seen.blocked_elsewhere.len();
        let summary = format!("{blocked} groups that only snapshots or deleted volumes may use have too few members");
        findings.push(Finding { severity: Severity::Warning, ..Code::VolumeBlocked.finding(CLUSTER, summary, action) });
    }
    findings
}

/// The finding for groups that wait for an operator after all their members have stopped.
pub fn of_blocked(groups: &BlockedGroups) -> Finding {
    let disks = |disks: &[(NodeId, DiskId)]| {
        some_of(&disks.iter().map(|(node, disk)| disk_subject(*node, *disk)).collect::<Vec<_>>())
    };
    let (subject, why, otherwise) = match groups.risk {
        Risk::Unconfirmed => (
            "unconfirmed groups",
            "their members stopped, and too few have returned to rule out a disk restored from an older copy",
            "or, if no disk was restored, continue with fewer members: holdfast admin storage recover",
        ),
        Risk::DataLoss => (
            "outdated groups",
            "no reachable disk is known to hold all their data",
            "or give up the newer writes: holdfast admin storage recover --accept-data-loss",
        ),
    };
    let mut summary = format!("{} groups are unavailable: {why}", groups.groups);
    if !groups.outdated.is_empty() {
        summary += &format!(". These disks returned outdated or empty: {}", disks(&groups.outdated));
    }
    let action = match groups.absent.as_slice() {
        [] => format!("Put the current data back; {otherwise}"),
        absent => format!("Start {}; {otherwise}", disks(absent)),
    };
    Code::GroupsNeedRecovery.finding(subject, summary, action)
}

/// A rebuild's progress in one line, or `None` if no data is moving.
pub fn rebuild_summary(rebuild: &RebuildStatus) -> Option<String> {
    let RebuildStatus { lost, draining, moving, under_way, bytes_left, seconds_left } = rebuild;
    (rebuild.copies_left() > 0).then(|| {
        let time =
            seconds_left.map_or("no time estimate yet".into(), |left| format!("about {}", readable::seconds(left)));
        format!(
            "replicas to rebuild: {lost} lost, {draining} on draining nodes, {moving} for rebalancing; {under_way} in \
             progress; about {} MiB left to copy, {time}",
            bytes_left >> 20
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_for_a_kept_disk_begins_with_the_nodes_that_are_down() {
        let action = |down: &[NodeId]| kept(down, (NodeId(1), DiskId(1)), 2).action;
        assert!(action(&[]).starts_with("Take them back"));
        let waits = action(&[NodeId(3)]);
        assert!(waits.starts_with("First start storage node 3") && waits.ends_with("holdfast admin storage salvage"));
    }
}

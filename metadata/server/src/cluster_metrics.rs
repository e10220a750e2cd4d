//! The metrics of the whole cluster, encoded from the leader's last assessment when they are scraped.
//!
//! Only shard 0's leader exports them, so an unknown value is a missing series and never a zero. Every server exports
//! its findings about itself.

use holdfast_metadata_core::health::{Code, Expiry, Observation, Overview, expiries};
use holdfast_rpc::PeerIdentity;
use holdfast_telemetry::metrics::{Collector, DescriptorEncoder, MetricType, Registry, label};
use holdfast_types::{DiskId, NodeId};
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::health::{Finding, State, VolumeUse};
use holdfast_wire::pools::PoolStatus;
use holdfast_wire::scheduler::{StandbyStatus, TaskStatus};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use strum::VariantArray;

/// The most volumes that get series, by ascending id. Each has up to five.
const VOLUMES_MAX: usize = 5000;

/// The labels and the value of one series.
type Sample = (Vec<(&'static str, String)>, u64);

/// A gauge's name after `holdfast_cluster_`, its help text, and its series.
type Gauges = (&'static str, &'static str, Vec<Sample>);

#[derive(Clone, Debug, Default)]
struct Known {
    overview: Option<Arc<Overview>>,
    own: Vec<Finding>,
}

/// The source of the `holdfast_cluster_` metrics.
#[derive(Clone, Debug, Default)]
pub struct ClusterMetrics(Arc<Mutex<Known>>);

impl ClusterMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register_collector(Box::new(metrics.clone()));
        metrics
    }

    /// Replaces the leader's assessment and this server's own findings.
    pub fn set(&self, overview: Option<Arc<Overview>>, own: Vec<Finding>) {
        *self.0.lock() = Known { overview, own };
    }
}

impl Collector for ClusterMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Known { overview, own } = self.0.lock().clone();
        let all = match overview.as_deref() {
            Some(Overview { seen, findings }) => {
                let state = State::of(findings);
                let states = State::VARIANTS.iter().filter(|other| **other != State::Unknown);
                let states = by_state(states.map(|other| (<&str>::from(other), usize::from(*other == state))));
                let state = ("state", "1 for the state that the cluster is in, and 0 for the others", states);
                [
                    vec![state],
                    of_findings(findings, Code::ALL),
                    members(seen),
                    disks(seen),
                    space(seen),
                    pools(seen),
                    schedules(seen),
                    standbys(seen),
                ]
                .concat()
            }
            None => of_findings(&own, &Code::OWN),
        };
        for (name, help, samples) in all {
            let name = format!("holdfast_cluster_{name}");
            let mut gauges = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            for (labels, value) in samples {
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                if labels.is_empty() {
                    gauges.encode_gauge(&value)?;
                } else {
                    gauges.encode_family(&labels)?.encode_gauge(&value)?;
                }
            }
        }
        Ok(())
    }
}

fn by_state(counts: impl IntoIterator<Item = (&'static str, usize)>) -> Vec<Sample> {
    counts.into_iter().map(|(state, count)| (vec![("state", state.to_owned())], count as u64)).collect()
}

fn of_findings(findings: &[Finding], codes: &[Code]) -> Vec<Gauges> {
    let count = |code: &Code| {
        (vec![("code", code.name().to_owned())], findings.iter().filter(|finding| code.matches(finding)).count() as u64)
    };
    let start = |finding: &Finding| {
        let severity = <&str>::from(finding.severity).to_owned();
        let labels = vec![("code", finding.code.clone()), ("severity", severity), ("subject", label(&finding.subject))];
        Some((labels, u64::try_from(finding.since?.seconds).unwrap_or(0)))
    };
    vec![
        ("findings", "Current findings of each code", codes.iter().map(count).collect()),
        (
            "finding_start_time_seconds",
            "Start of each current finding (Unix time)",
            findings.iter().filter_map(start).collect(),
        ),
    ]
}

fn members(seen: &Observation) -> Vec<Gauges> {
    let status = &seen.status;
    let [all, short, blocked] =
        [status.groups_total, status.groups_degraded, status.groups_waiting].map(|n| n as usize);
    let groups = [("healthy", all - short), ("degraded", short - blocked), ("blocked", blocked)];
    let up = status.storage.iter().filter(|node| node.alive).count();
    let away = status.storage.iter().filter(|node| !node.alive && node.given_up).count();
    let nodes = [("up", up), ("silent", status.storage.len() - up - away), ("away", away)];
    let servers = |is_down: bool| {
        status
            .metadata
            .iter()
            .filter(|s| s.place != ServerPlace::Gone && seen.unheard.contains(&s.id) == is_down)
            .count()
    };
    let sessions = seen.volumes.iter().map(|volume| u64::from(volume.sessions)).sum();
    let left = |expiry: Expiry| (vec![("server", PeerIdentity::from(expiry.holder).to_string())], expiry.left);
    vec![
        ("groups", "Groups with all replicas, with too few, or whose writes wait", by_state(groups)),
        ("nodes", "Storage nodes that are up, silent, or away for so long that their data moves", by_state(nodes)),
        (
            "metadata_servers",
            "Metadata servers as the leader sees them",
            by_state([("up", servers(false)), ("unreachable", servers(true))]),
        ),
        (
            "certificate_remaining_seconds",
            "Running time until each server's certificate expires",
            expiries(seen).into_iter().map(left).collect(),
        ),
        ("sessions", "Live sessions: one for each mount", vec![(Vec::new(), sessions)]),
    ]
}

fn disks(seen: &Observation) -> Vec<Gauges> {
    let mut capacity = Vec::new();
    let mut free = Vec::new();
    let mut used = Vec::new();
    for node in seen.status.storage.iter().filter(|node| node.alive) {
        for disk in node.disks.iter().filter(|disk| !disk.failed) {
            let Some(facts) = seen.disks.get(&(node.id, disk.id)) else { continue };
            let labels = vec![("node", node.id.0.to_string()), ("disk", disk.id.0.to_string())];
            capacity.push((labels.clone(), disk.capacity));
            free.push((labels.clone(), disk.free.saturating_sub(facts.reserve)));
            used.push((labels, facts.stored));
        }
    }
    vec![
        ("disk_capacity_bytes", "Size of each working disk's file system", capacity),
        ("disk_available_bytes", "Bytes that each working disk takes before it refuses writes", free),
        ("disk_used_bytes", "Bytes that replicas use on each working disk", used),
    ]
}

fn space(seen: &Observation) -> Vec<Gauges> {
    let pool = |bytes: Option<u64>| bytes.map(|bytes| (Vec::new(), bytes)).into_iter().collect();
    let deleted_bytes = seen.deleted.bytes.values().fold(0, |sum, bytes| bytes.saturating_add(sum));
    let volumes = |value: fn(&VolumeUse) -> Option<u64>| {
        let some = seen.volumes.iter().take(VOLUMES_MAX);
        some.filter_map(|volume| Some((vec![("volume", label(&volume.record.name))], value(volume)?))).collect()
    };
    vec![
        (
            "pool_capacity_bytes",
            "File data that the default pool holds when full",
            pool(seen.pool.map(|pool| pool.total)),
        ),
        (
            "pool_available_bytes",
            "File data that fits until the first disk of the default pool is full",
            pool(seen.pool.map(|pool| pool.available)),
        ),
        ("deleted_volumes", "Deleted volumes that can be undeleted", vec![(Vec::new(), seen.deleted.volumes)]),
        ("deleted_bytes", "Sum of the file sizes in those volumes", vec![(Vec::new(), deleted_bytes)]),
        ("volume_used_bytes", "Sum of each volume's file sizes", volumes(|volume| Some(volume.bytes))),
        ("volume_limit_bytes", "Size limit of each volume that has one", volumes(|volume| volume.record.bytes_max)),
        ("volume_used_inodes", "Files, directories and links in each volume", volumes(|volume| Some(volume.inodes))),
        ("volume_limit_inodes", "Inode limit of each volume that has one", volumes(|volume| volume.record.inodes_max)),
        ("volume_sessions", "Live sessions of each volume", volumes(|volume| Some(volume.sessions.into()))),
    ]
}

fn pools(seen: &Observation) -> Vec<Gauges> {
    let name = |pool: &PoolStatus| ("pool", label(&pool.name));
    let each = |value: fn(&PoolStatus) -> Option<u64>| {
        seen.pools.0.iter().filter_map(|pool| Some((vec![name(pool)], value(pool)?))).collect()
    };
    let disks = seen.pools.0.iter().flat_map(|pool| {
        let labels = |(node, disk): &(NodeId, DiskId)| [("node", node.0.to_string()), ("disk", disk.0.to_string())];
        pool.disks.iter().map(move |disk| (labels(disk).into_iter().chain([name(pool)]).collect(), 1))
    });
    vec![
        (
            "storage_pool_capacity_bytes",
            "File data that each pool holds when full",
            each(|pool| Some(pool.space?.total)),
        ),
        (
            "storage_pool_available_bytes",
            "File data that fits until the first disk of each pool is full",
            each(|pool| Some(pool.space?.available)),
        ),
        ("storage_pool_nodes", "Storage nodes in use with a disk in each pool", each(|pool| Some(pool.nodes.into()))),
        ("storage_pool_disk", "1 for each disk and its pool", disks.collect()),
    ]
}

fn schedules(seen: &Observation) -> Vec<Gauges> {
    let tasks = |value: fn(&TaskStatus) -> Option<u64>| {
        let owner = |status: &TaskStatus| match &status.target {
            Some(target) if status.task.is_targets() => ("backup_target", label(target)),
            Some(_) | None => ("volume", label(&status.name)),
        };
        let labels = |status: &TaskStatus| vec![owner(status), ("task", status.task.to_string())];
        seen.tasks.iter().take(VOLUMES_MAX).filter_map(|status| Some((labels(status), value(status)?))).collect()
    };
    vec![
        (
            "schedule_last_success_time_seconds",
            "Start of each volume's last scheduled snapshot or backup that succeeded (Unix time)",
            tasks(|status| u64::try_from(status.last_success?.seconds).ok()),
        ),
        (
            "schedule_age_seconds",
            "Running time since that start, or since the schedule was set",
            tasks(|status| Some(status.age_ms / 1000)),
        ),
        (
            "schedule_overdue_seconds",
            "Running time since an overdue snapshot or backup was due, and otherwise 0",
            tasks(|status| Some(status.overdue_ms.unwrap_or(0) / 1000)),
        ),
        (
            "schedule_failures",
            "Runs that have failed since the last success",
            tasks(|status| Some(status.failures.into())),
        ),
    ]
}

fn standbys(seen: &Observation) -> Vec<Gauges> {
    let lag = |status: &StandbyStatus| (vec![("volume", label(&status.name))], status.lag_ms / 1000);
    vec![(
        "standby_lag_seconds",
        "Age of each standby's last complete point, or the time since it became a standby",
        seen.standbys.iter().take(VOLUMES_MAX).map(lag).collect(),
    )]
}

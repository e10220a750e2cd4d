//! The value of `status --json`, documented in docs/reference/monitoring.md. Fields may only be added. An unknown
//! number is null.

use crate::clock::date;
use crate::deleted::DeletedTotals;
use crate::disk_key::DirectoryReport;
use crate::pools::PoolReport;
use crate::remedies::{Remedies, Step};
use crate::sessions::seconds_since;
use crate::standby::StandbyReport;
use crate::storage::{RebuildReport, StorageReport};
use crate::upgrade::Survey;
use holdfast_metadata_server::health::{Code, Probe};
use holdfast_wire::admin::{ServerPlace, SessionStatus};
use holdfast_wire::health::{Finding, GroupState, Health, Severity, State};
use holdfast_wire::hosts::{HostList, HostStatus};
use holdfast_wire::peer::PoolSpace;
use holdfast_wire::shards::ShardSummary;
use holdfast_wire::upgrade::ClusterStatusV2;
use serde::Serialize;

/// The cluster's status.
#[derive(Serialize)]
pub struct Report {
    pub(crate) healthy: bool,
    pub(crate) state: State,
    /// Whether a scheduled backup or verification has failed or is overdue; `None` without a leader.
    pub(crate) backups_failing: Option<bool>,
    /// Worst first.
    pub(crate) findings: Vec<FindingReport>,
    /// The findings that make the cluster unhealthy, as text.
    pub(crate) reasons: Vec<String>,
    /// The other findings, as text.
    pub(crate) notes: Vec<String>,
    pub(crate) metadata: Vec<MetadataReport>,
    /// Empty without a leader, and while the cluster has one shard of volumes.
    pub(crate) shards: Vec<ShardReport>,
    pub(crate) storage: Vec<StorageReport>,
    /// How each data directory is encrypted. Empty without a leader.
    pub(crate) directories: Vec<DirectoryReport>,
    /// The default pool, in bytes of file data.
    pub(crate) pool: Option<PoolSpace>,
    pub(crate) pools: Vec<PoolReport>,
    /// The volumes that can be undeleted. `None` without a leader, or if the certificate may not see them.
    pub(crate) deleted: Option<DeletedTotals>,
    pub(crate) groups: GroupsReport,
    /// Data that is moving between storage nodes.
    pub(crate) rebuild: RebuildReport,
    /// The number of sessions.
    pub(crate) sessions: Option<usize>,
    /// The sessions that are open.
    pub session_list: Vec<SessionReport>,
    /// `None` without a leader, or if the certificate may not see them.
    pub(crate) standbys: Option<Vec<StandbyReport>>,
    /// Builds and the feature level; `None` without a leader.
    pub upgrade: Option<Survey>,
}

/// A finding, with the commands that remedy it.
#[derive(Serialize)]
pub struct FindingReport {
    pub(crate) code: String,
    pub(crate) subject: String,
    pub(crate) severity: Severity,
    pub(crate) summary: String,
    pub(crate) effect: String,
    /// `advice`, and then each step as a sentence.
    pub(crate) action: String,
    /// What to do, in words.
    #[serde(skip)]
    pub(crate) advice: String,
    pub(crate) steps: Vec<Step>,
    /// RFC 3339, in UTC.
    pub(crate) since: Option<String>,
    pub(crate) age_seconds: Option<u64>,
}

#[derive(Serialize)]
pub struct MetadataReport {
    pub id: u64,
    /// The name of its host, if `holdfast host` has set that up. `None` without a leader.
    pub host: Option<String>,
    pub address: String,
    /// `voter`, `joining` or `leaving`.
    pub place: &'static str,
    pub pid: Option<u32>,
    /// `up`, `halted` or `unreachable`.
    pub state: &'static str,
    /// `leader` or `follower`; `unknown` if the server is unreachable.
    pub role: &'static str,
    /// The shard of volumes that it holds.
    pub shard: u32,
    /// Shards that this server leads.
    pub leads: Vec<u32>,
}

#[derive(Serialize)]
pub struct ShardReport {
    pub id: u32,
    pub servers: Vec<u64>,
    pub leader: Option<u64>,
    /// Including deleted volumes.
    pub volumes: u64,
    pub inodes: u64,
    pub takes_volumes: bool,
}

impl ShardReport {
    pub(super) fn of(shard: &ShardSummary) -> Self {
        Self {
            id: shard.id.0,
            servers: shard.servers.iter().map(|id| id.0).collect(),
            leader: shard.leader.map(|id| id.0),
            volumes: shard.volumes,
            inodes: shard.inodes,
            takes_volumes: shard.takes_volumes,
        }
    }
}

#[derive(Default, Serialize)]
pub struct GroupsReport {
    pub total: Option<u32>,
    /// Includes the waiting groups.
    pub degraded: Option<u32>,
    pub waiting: Option<u32>,
    /// One letter per group: `h` healthy, `m` moving, `r` rebuilding, `d` degraded, `b` blocked.
    pub map: Option<String>,
}

/// One open session.
#[derive(Serialize)]
pub struct SessionReport {
    pub(crate) id: u64,
    pub(crate) volume: u64,
    pub(crate) host: String,
    pub(crate) pid: u32,
    pub(crate) mount_point: String,
}

impl Report {
    /// The status as the leader reports it.
    pub fn new(
        probes: &[Probe],
        status: &ClusterStatusV2,
        health: Health,
        survey: Survey,
        remedies: &Remedies,
    ) -> Self {
        let pools = status.pools();
        let hosts = status.hosts();
        let status = &status.status;
        let letter = |state: &GroupState| match state {
            GroupState::Healthy => 'h',
            GroupState::Moving => 'm',
            GroupState::Rebuilding => 'r',
            GroupState::Degraded => 'd',
            GroupState::Blocked => 'b',
        };
        let is_of_backups = |finding| Code::BackupFailed.matches(finding) || Code::BackupOverdue.matches(finding);
        Self {
            backups_failing: Some(health.findings.iter().any(is_of_backups)),
            metadata: probes.iter().map(|probe| MetadataReport::of(probe, &hosts)).collect(),
            storage: status.storage.iter().map(|node| StorageReport::of(node, &pools, &hosts)).collect(),
            pools: PoolReport::all(&pools),
            pool: health.pool,
            groups: GroupsReport {
                total: Some(status.groups_total),
                degraded: Some(status.groups_degraded),
                waiting: Some(status.groups_waiting),
                map: (!health.groups.is_empty()).then(|| health.groups.iter().map(letter).collect()),
            },
            rebuild: RebuildReport::of(&status.rebuild),
            sessions: Some(status.sessions.len()),
            session_list: status.sessions.iter().map(SessionReport::of).collect(),
            upgrade: Some(survey),
            ..Self::without_leader(probes, health.findings, remedies)
        }
    }

    /// The status with everything unknown that only a leader knows.
    pub(super) fn without_leader(probes: &[Probe], findings: Vec<Finding>, remedies: &Remedies) -> Self {
        let state = State::of(&findings);
        let is_blind = state == State::Unavailable && probes.iter().all(|probe| probe.status.is_none());
        let findings: Vec<FindingReport> =
            findings.into_iter().map(|finding| FindingReport::new(finding, remedies)).collect();
        let texts = |unhealthy: bool| {
            let some = findings.iter().filter(|finding| (finding.severity >= Severity::Degraded) == unhealthy);
            some.map(|finding| format!("{}. {}", finding.summary, finding.action)).collect()
        };
        Self {
            healthy: state == State::Healthy,
            state: if is_blind { State::Unknown } else { state },
            backups_failing: None,
            reasons: texts(true),
            notes: texts(false),
            findings,
            metadata: probes.iter().map(|probe| MetadataReport::of(probe, &HostList::default())).collect(),
            shards: Vec::new(),
            storage: Vec::new(),
            directories: Vec::new(),
            pool: None,
            pools: Vec::new(),
            deleted: None,
            groups: GroupsReport::default(),
            rebuild: RebuildReport::default(),
            sessions: None,
            session_list: Vec::new(),
            standbys: None,
            upgrade: None,
        }
    }

    pub(super) fn exit_status(&self, strict: bool) -> u8 {
        let has_warning = self.findings.iter().any(|finding| finding.severity == Severity::Warning);
        let needs_attention = !self.healthy || (strict && has_warning);
        if self.upgrade.is_none() { 2 } else { u8::from(needs_attention) }
    }
}

impl FindingReport {
    /// A finding with the commands that carry it out.
    pub fn new(finding: Finding, remedies: &Remedies) -> Self {
        let steps = remedies.steps(&finding);
        let Finding { code, subject, severity, summary, effect, action: advice, since } = finding;
        let mut action = advice.clone();
        for Step { purpose, command } in &steps {
            let separator = if action.ends_with('.') { " " } else { ". " };
            action += &format!("{separator}{purpose}: {command}");
        }
        let age_seconds = since.map(seconds_since);
        let since = since.map(date);
        Self { code, subject, severity, summary, effect, action, advice, steps, since, age_seconds }
    }
}

impl MetadataReport {
    fn of(Probe { record, shard, status, .. }: &Probe, hosts: &HostList) -> Self {
        let held = status.iter().flat_map(|status| [0, shard.0].into_iter().zip(&status.shards));
        let leads: Vec<u32> = held.filter(|(_, held)| held.leader == Some(record.id)).map(|(shard, _)| shard).collect();
        Self {
            id: record.id.0,
            host: hosts.of_server(record.id).and_then(HostStatus::name).map(str::to_owned),
            address: record.address.clone(),
            place: match record.place {
                ServerPlace::Voter => "voter",
                ServerPlace::Joining { .. } => "joining",
                ServerPlace::Leaving => "leaving",
                ServerPlace::Gone => "gone",
            },
            pid: status.as_ref().map(|status| status.pid),
            state: match status {
                None => "unreachable",
                Some(status) if status.halted.is_some() => "halted",
                Some(_) => "up",
            },
            // Shard 0 decides views, so its leader is the one that operators call "the leader".
            role: match status {
                None => "unknown",
                Some(_) if leads.contains(&0) => "leader",
                Some(_) => "follower",
            },
            shard: shard.0,
            leads,
        }
    }
}

impl SessionReport {
    fn of(session: &SessionStatus) -> Self {
        let host = session.host.clone();
        let mount_point = session.mount_point.clone();
        Self { id: session.id.0, volume: session.volume.0, host, pid: session.pid, mount_point }
    }
}

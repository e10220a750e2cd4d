//! The cluster's health: findings, the state of each group, and the usage of volumes. Protocol level 2.
//!
//! A finding carries its code and its texts as strings, so a program can show the findings of a newer server. A code is
//! never renamed, because alert rules match it.

use crate::cluster::space::PoolSpace;
use crate::extensions::{Extension, tag};
use crate::pools::PoolStatus;
use crate::volume::VolumeRecord;
use holdfast_types::{DiskId, Timestamp};
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// How much a finding matters, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// Needs no action. The cluster stays healthy.
    Notice,
    /// Needs action soon, or affects one volume only. The cluster stays healthy.
    Warning,
    /// The cluster serves with less redundancy.
    Degraded,
    /// Some reads or writes wait or fail.
    Unavailable,
}

/// The state of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// There are notices and warnings at most.
    Healthy,
    /// See [`Severity::Degraded`].
    Degraded,
    /// See [`Severity::Unavailable`].
    Unavailable,
    /// No metadata server is reachable.
    Unknown,
}

impl State {
    /// The state that the worst of these findings causes.
    pub fn of(findings: &[Finding]) -> Self {
        match findings.iter().map(|finding| finding.severity).max() {
            None | Some(Severity::Notice | Severity::Warning) => Self::Healthy,
            Some(Severity::Degraded) => Self::Degraded,
            Some(Severity::Unavailable) => Self::Unavailable,
        }
    }
}

/// One thing that is wrong, or worth knowing. The code and the subject identify it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of finding, such as `node_down`.
    pub code: String,
    /// What it is about: [`CLUSTER`], `storage node 3`, or the result of [`volume_subject`].
    pub subject: String,
    /// How much it matters.
    pub severity: Severity,
    /// What is wrong.
    pub summary: String,
    /// What users notice.
    pub effect: String,
    /// What the operator does next, with the command.
    pub action: String,
    /// When it began, by the clock of the server that found it. `None` if that is unknown.
    pub since: Option<Timestamp>,
}

/// The code of the finding that a volume has reached a limit.
pub const VOLUME_FULL: &str = "volume_full";

/// The code of the finding that a disk of a pool is full.
pub const POOL_FULL: &str = "pool_full";
/// The code of the finding that groups of the default set take no writes.
pub const GROUPS_BLOCKED: &str = "groups_blocked";
/// The code of the finding that groups of a volume outside the default set take no writes.
pub const VOLUME_BLOCKED: &str = "volume_blocked";
/// The code of the finding that blocked groups of any set wait for an operator.
pub const GROUPS_NEED_RECOVERY: &str = "groups_need_recovery";

/// The subject of a finding or event about the cluster as a whole.
pub const CLUSTER: &str = "cluster";

/// The subject of a finding about a pool. That of the default pool is the cluster, as in releases without pools.
pub fn pool_subject(pool: &PoolStatus) -> String {
    if pool.is_default() { CLUSTER.into() } else { format!("pool {}", pool.name) }
}

/// The subject of a finding or event about a volume.
pub fn volume_subject(name: &str) -> String {
    format!("volume {name}")
}

/// The name of the volume in a [`volume_subject`]. `None` for any other subject.
pub fn volume_in(subject: &str) -> Option<&str> {
    subject.strip_prefix(&volume_subject(""))
}

/// The state of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupState {
    /// All its replicas are in sync.
    Healthy,
    /// All its replicas are in sync, and one is being copied to another disk.
    Moving,
    /// It lacks a replica, and one is catching up.
    Rebuilding,
    /// It lacks a replica, and none is catching up.
    Degraded,
    /// Too few replicas are in sync, so its writes wait.
    Blocked,
}

/// The leader's assessment: an extension of the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The findings, worst first.
    pub findings: Vec<Finding>,
    /// The state of each group, in the order of their ids.
    pub groups: Vec<GroupState>,
    /// The default pool's space. `None` until the leader has heard from every live storage node.
    pub pool: Option<PoolSpace>,
}

impl Health {
    /// The findings that a volume's users notice, worst first: its own, and those that make the cluster unhealthy,
    /// except where they concern only another pool. `None` stands for the default pool.
    pub fn affecting(&self, volume: &str, pool: Option<&PoolStatus>) -> impl Iterator<Item = &Finding> {
        let subject = volume_subject(volume);
        let pool = pool.map_or(CLUSTER.into(), pool_subject);
        let blocks = |finding: &Finding| finding.code == VOLUME_BLOCKED && finding.subject == subject;
        let is_blocked = self.findings.iter().any(blocks) || (pool == CLUSTER && self.blocks(None));
        self.findings.iter().filter(move |finding| match finding.code.as_str() {
            VOLUME_BLOCKED => finding.subject == subject,
            POOL_FULL | GROUPS_BLOCKED => finding.subject == pool,
            GROUPS_NEED_RECOVERY => is_blocked,
            _ => finding.severity >= Severity::Degraded || finding.subject == subject,
        })
    }

    /// Whether writes wait in the default set, or in the groups of this volume.
    pub fn blocks(&self, volume: Option<&str>) -> bool {
        let subject = volume.map(volume_subject);
        let is_own = |finding: &Finding| finding.code == VOLUME_BLOCKED && subject.as_ref() == Some(&finding.subject);
        self.findings.iter().any(|finding| finding.code == GROUPS_BLOCKED || is_own(finding))
    }
}

impl Extension for Health {
    const TAG: u16 = tag::HEALTH;
}

/// A volume and what counts against its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUse {
    pub record: VolumeRecord,
    /// The sum of its file sizes, in whole blocks.
    pub bytes: u64,
    /// Its files, directories and symbolic links.
    pub inodes: u64,
    /// Its live sessions.
    pub sessions: u32,
}

/// What a storage node knows about its disks beyond their state in a heartbeat: an extension of the heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReports {
    /// The disks whose directories are empty although the cluster knows them.
    pub empty: Vec<DiskId>,
    /// The open disks that have found damaged blocks.
    pub damage: Vec<DiskDamage>,
}

/// The damaged blocks of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskDamage {
    pub disk: DiskId,
    /// Blocks that are damaged now.
    pub unrepaired: u64,
    /// Blocks repaired from other replicas since the disk was opened.
    pub repaired: u64,
}

impl Extension for DiskReports {
    const TAG: u16 = tag::DISK_REPORTS;
}

/// A storage node's disks in places that a new disk would not get: an extension of the heartbeat, which only findings use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MisplacedDisks {
    /// The disks that a Holdfast volume stores, each with its name.
    pub on_volumes: Vec<(DiskId, String)>,
    /// The disks that may fill a file system which they share with a Kubernetes node.
    pub without_limits: Vec<DiskId>,
}

impl Extension for MisplacedDisks {
    const TAG: u16 = tag::MISPLACED_DISKS;
}

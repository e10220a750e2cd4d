//! Finds out which build each server and mount runs, and what that means for an upgrade.

use crate::common::PROBE_TIMEOUT;
use holdfast_client::{Cluster, Member};
use holdfast_metadata_server::health::Code;
use holdfast_types::{NodeId, ServerId, SessionId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest, ClusterStatus, ServerPlace, SessionStatus, StoragePlace};
use holdfast_wire::browsing;
use holdfast_wire::build::Build;
use holdfast_wire::health::{CLUSTER, Finding};
use holdfast_wire::hosts::{HostList, Stage};
use holdfast_wire::level::Level;
use holdfast_wire::upgrade::{ClusterStatusV2, MountBuild, TakeoverFailure};
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use tokio::task::JoinSet;

/// Which servers are asked for their build directly.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// All of them: one that does not answer is unreachable.
    All,
    /// Only those whose build the leader does not know.
    Unknown,
}

/// The output of `upgrade status --json`, and `upgrade` in `status --json`. Documented in docs/operations/upgrading.md;
/// fields may only be added.
#[derive(Serialize)]
pub struct Survey {
    pub(crate) feature_level: Level,
    /// The highest level that this program or any server speaks.
    pub(crate) newest_level: Level,
    pub(crate) finalized: bool,
    /// Why the level cannot be raised now.
    pub(crate) obstacles: Vec<String>,
    servers: Vec<Server>,
    mounts: Vec<Mount>,
}

#[derive(Serialize)]
struct Server {
    role: &'static str,
    id: u64,
    address: String,
    reachable: bool,
    /// It is a dead storage node that is being removed, which holds no upgrade up.
    #[serde(skip)]
    is_given_up: bool,
    /// The server's build, or its last known build if it is unreachable.
    #[serde(serialize_with = "as_text")]
    build: Option<Build>,
    /// The highest level that the build speaks.
    level: Option<Level>,
}

#[derive(Serialize)]
struct Mount {
    session: u64,
    host: String,
    mount_point: String,
    #[serde(serialize_with = "as_text")]
    build: Option<Build>,
    level: Option<Level>,
    takeover_failure: Option<String>,
}

fn as_text<S: Serializer>(build: &Option<Build>, serializer: S) -> Result<S::Ok, S::Error> {
    build.map(|build| build.to_string()).serialize(serializer)
}

fn shown(build: Option<Build>) -> String {
    build.map_or_else(|| "unknown".into(), |build| build.to_string())
}

impl Survey {
    /// Queries the servers concurrently.
    pub async fn take(cluster: &Cluster, cluster_status: &ClusterStatusV2, probe: Probe) -> Self {
        let (servers, builds) =
            tokio::join!(servers(cluster, cluster_status, probe), mount_builds(cluster, &cluster_status.status));
        // A browser is part of a mount that is listed.
        let sessions =
            cluster_status.status.sessions.iter().filter(|session| browsing::parent_of(&session.instance).is_none());
        let mounts = sessions.map(|session| Mount::new(session, builds.get(&session.id)));
        Self::new(cluster_status.level, servers, mounts.collect())
    }

    /// As [`Survey::take`], but skips the servers whose build the leader knows.
    pub async fn brief(cluster: &Cluster, cluster_status: &ClusterStatusV2) -> Self {
        Self::take(cluster, cluster_status, Probe::Unknown).await
    }

    fn new(feature_level: Level, servers: Vec<Server>, mounts: Vec<Mount>) -> Self {
        let newest_level = servers.iter().filter_map(|server| server.level).fold(Level::NEWEST, Level::max);
        let finalized = feature_level >= newest_level;
        let obstacles = servers.iter().filter(|_| !finalized).filter_map(|server| server.obstacle(newest_level));
        Self { feature_level, newest_level, finalized, obstacles: obstacles.collect(), servers, mounts }
    }

    fn server_builds(&self) -> BTreeSet<Build> {
        self.servers.iter().filter_map(|server| server.build).collect()
    }

    /// How many mounts run a lower version than the newest server.
    fn older_mounts(&self) -> usize {
        let newest = self.server_builds().last().map(|build| build.version);
        self.mounts.iter().filter(|mount| mount.build.is_some_and(|build| Some(build.version) < newest)).count()
    }

    /// The builds of the servers and the feature level, in one line.
    pub fn summary(&self) -> String {
        let builds: Vec<String> = self.server_builds().iter().map(Build::to_string).collect();
        let builds = if builds.is_empty() { shown(None) } else { builds.join(" and ") };
        format!("{builds}, feature level {}", self.feature_level)
    }

    /// The running cluster and the mounts that this release cannot work with.
    pub(crate) fn too_old(&self) -> Vec<String> {
        let level = self.feature_level;
        let cluster = (level < Level::LOWEST).then(|| format!("the cluster runs at feature level {level}"));
        let mounts = self.mounts.iter().filter_map(|Mount { session, host, mount_point, build, .. }| {
            let build = build.filter(|build| !build.speaks(Level::LOWEST))?;
            Some(format!("the mount {host}:{mount_point} (session {session}) runs holdfast {build}"))
        });
        cluster.into_iter().chain(mounts).collect()
    }

    /// Notices for `holdfast status`. None of them makes the cluster unhealthy.
    pub(crate) fn notices(&self) -> Vec<Finding> {
        let see = "See which process runs which build: holdfast admin upgrade status";
        let mut notices = Vec::new();
        if self.server_builds().len() > 1 {
            notices.push(Code::MixedBuilds.finding(CLUSTER, "the servers run mixed builds", see));
        }
        if self.server_builds().iter().any(|build| build.highest > self.feature_level) {
            let summary = format!("feature level {}: the upgrade is not finalized", self.feature_level);
            let action = match self.obstacles.as_slice() {
                [] => "When no rollback is needed, run `holdfast admin upgrade finalize`".into(),
                obstacles => format!("Upgrade or start these first: {}", obstacles.join(", ")),
            };
            notices.push(Code::UpgradeNotFinalized.finding(CLUSTER, summary, action));
        }
        let too_old = |server: &&Server| server.level.is_some_and(|level| level < self.feature_level);
        notices.extend(self.servers.iter().filter(too_old).map(|Server { role, id, build, .. }| {
            let subject = format!("{role} server {id}");
            let summary = format!("{subject} runs {}, which is too old for the feature level", shown(*build));
            Code::MixedBuilds.finding(subject, summary, "Upgrade it.")
        }));
        if let older @ 1.. = self.older_mounts() {
            let summary = format!(
                "the servers run a newer build than {}",
                holdfast_types::readable::count(older as u64, "mount")
            );
            notices.push(Code::MixedBuilds.finding("mounts", summary, see));
        }
        notices
    }

    /// What the administrator does next.
    pub(crate) fn next_step(&self) -> String {
        match (self.finalized, self.obstacles.is_empty(), self.older_mounts()) {
            (true, _, 0) => "finalized".into(),
            (true, _, older) => {
                format!("finalized; {} to upgrade", holdfast_types::readable::count(older as u64, "mount"))
            }
            (false, true, _) => {
                "the upgrade is not finalized. When no rollback is needed, run `holdfast admin upgrade finalize`".into()
            }
            (false, false, _) => format!("the upgrade is not finalized: {}", self.obstacles.join(", ")),
        }
    }

    /// A header, then a row for each server and mount.
    pub fn table(&self) -> Vec<[String; 6]> {
        let level = |level: Option<Level>| level.map_or_else(|| "-".into(), |level| level.to_string());
        let head = ["ROLE", "ID", "WHERE", "BUILD", "LEVEL", "NOTE"].map(str::to_owned);
        let servers = self.servers.iter().map(|s| {
            let note = if s.reachable { "" } else { "unreachable" };
            [s.role.into(), s.id.to_string(), s.address.clone(), shown(s.build), level(s.level), note.into()]
        });
        let mounts = self.mounts.iter().map(|m| {
            let note = m.takeover_failure.as_ref().map(|reason| format!("kept its old worker: {reason}"));
            let at = format!("{}:{}", m.host, m.mount_point);
            ["mount".into(), m.session.to_string(), at, shown(m.build), level(m.level), note.unwrap_or_default()]
        });
        std::iter::once(head).chain(servers).chain(mounts).collect()
    }
}

impl Server {
    fn obstacle(&self, level: Level) -> Option<String> {
        let name = format!("{} {} {}", self.role, if self.role == "storage" { "node" } else { "server" }, self.id);
        match self.build.filter(|_| self.reachable) {
            _ if self.is_given_up => None,
            None => Some(format!("{name} is unreachable")),
            Some(build) => (!build.speaks(level)).then(|| format!("{name} runs the older build {build}")),
        }
    }
}

impl Mount {
    fn new(session: &SessionStatus, known: Option<&MountBuild>) -> Self {
        let failure = known.and_then(|known| known.report.get::<TakeoverFailure>().ok().flatten());
        Self {
            session: session.id.0,
            host: session.host.clone(),
            mount_point: session.mount_point.clone(),
            build: known.map(|known| known.build),
            level: known.map(|known| known.build.highest),
            takeover_failure: failure.map(|failure| failure.reason),
        }
    }
}

/// The leader's list of metadata servers. Also gives `cluster` their addresses, since the cluster file may be outdated.
fn metadata_servers(cluster: &Cluster, status: &ClusterStatus) -> BTreeMap<ServerId, String> {
    let present = status.metadata.iter().filter(|server| server.place != ServerPlace::Gone);
    let servers = present.map(|server| (server.id, server.address.clone())).collect();
    cluster.learn(&servers);
    servers
}

fn is_given_up(status: &ClusterStatus, hosts: &HostList, id: NodeId) -> bool {
    let is_lost = hosts.of_node(id).is_some_and(|one| one.host.stage == Stage::Lost);
    let is_removed = |place| is_lost || matches!(place, StoragePlace::Leaving { .. });
    status.storage.iter().any(|node| node.id == id && !node.alive && is_removed(node.place))
}

async fn servers(cluster: &Cluster, cluster_status: &ClusterStatusV2, probe: Probe) -> Vec<Server> {
    let metadata = metadata_servers(cluster, &cluster_status.status).into_iter().map(|(id, address)| {
        // The leader's status does not show whether a metadata server is reachable, so query each one.
        (Member::Metadata(id), ("metadata", id.0, address), cluster_status.metadata_builds.get(&id).copied(), None)
    });
    let storage = cluster_status.status.storage.iter().map(|node| {
        let known = cluster_status.storage_builds.get(&node.id).copied();
        let alive = (probe == Probe::Unknown && (known.is_some() || !node.alive)).then_some(node.alive);
        (Member::Storage(node.id, node.address.clone()), ("storage", node.id.0, node.address.clone()), known, alive)
    });
    let hosts = cluster_status.hosts();
    let mut queries = JoinSet::new();
    for (member, (role, id, address), known, alive) in metadata.chain(storage) {
        let cluster = cluster.clone();
        let is_given_up = matches!(&member, Member::Storage(id, _) if is_given_up(&cluster_status.status, &hosts, *id));
        queries.spawn(async move {
            let found = if alive.is_none() { cluster.build_of(&member, PROBE_TIMEOUT).await } else { None };
            let reachable = alive.unwrap_or(found.is_some());
            let build = found.or(known);
            Server { role, id, address, reachable, is_given_up, build, level: build.map(|build| build.highest) }
        });
    }
    let mut servers = queries.join_all().await;
    servers.sort_by_key(|server| (server.role, server.id));
    servers
}

/// Each session's build, from the metadata server that last renewed it.
pub async fn mount_builds(cluster: &Cluster, status: &ClusterStatus) -> BTreeMap<SessionId, MountBuild> {
    let mut queries = JoinSet::new();
    for id in metadata_servers(cluster, status).into_keys().filter(|_| !status.sessions.is_empty()) {
        let cluster = cluster.clone();
        queries.spawn(async move { cluster.ask_server(id, AdminRequest::UpgradeStatus, PROBE_TIMEOUT).await });
    }
    let mut recorded = Vec::new();
    for answer in queries.join_all().await {
        if let Some(AdminAnswer::Upgrade(server)) = answer {
            recorded.extend(server.mounts);
        }
    }
    // The most recent comes last, and so stays in the map.
    recorded.sort_by_key(|(_, mount)| std::cmp::Reverse(mount.age_ms));
    recorded.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(session: u64, highest: u32) -> Mount {
        let build = Build { highest: Level(highest), ..Build::RELEASE_0_5 };
        let (host, mount_point) = ("node-2".into(), "/mnt/db".into());
        Mount { session, host, mount_point, build: Some(build), level: Some(build.highest), takeover_failure: None }
    }

    #[test]
    fn a_cluster_or_a_mount_below_the_lowest_level_is_too_old() {
        let too_old = |level, mounts| Survey::new(Level(level), Vec::new(), mounts).too_old();
        assert!(too_old(5, vec![mount(1, 5), mount(2, 6)]).is_empty());
        assert_eq!(too_old(4, vec![mount(1, 5)]), ["the cluster runs at feature level 4"]);
        let named = too_old(5, vec![mount(1, 5), mount(2, 4)]);
        assert!(matches!(&named[..], [one] if one.starts_with("the mount node-2:/mnt/db (session 2)")), "{named:?}");
    }
}

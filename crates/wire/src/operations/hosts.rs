//! The hosts that `holdfast host` has set up, and their join tokens. Feature level 4.
//!
//! Below that level the first host keeps the [`Roster`] as JSON, which release 0.3.0 must still read. So the names of
//! its fields are fixed, and each later field has a default.

use crate::admin::ClusterStatus;
use crate::credential::CredentialId;
use crate::extensions::{Extension, Extensions, tag};
use crate::shards::HeldShard;
use holdfast_types::{DiskId, LogIndex, NodeId, ServerId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of voters that a shard grows to.
pub const VOTERS: usize = 3;
/// A host that has not called for this long gets no metadata server. Longer than most reboots.
pub const ABSENT_AFTER: Duration = Duration::from_secs(60);

/// The name or address in `HOST:PORT`.
pub fn machine_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(name, _)| name)
}

/// Where a host stands in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Stage {
    /// It is in use.
    #[default]
    Member,
    /// It was removed while it was down, but its storage node stays listed until another host joins.
    Lost,
    /// Its data and its vote are moving to other hosts.
    Leaving,
    /// The cluster has removed its servers.
    Left,
}

/// What a host says about itself. It is empty for a host of release 0.3.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// Its host name, which need not be unique.
    pub name: String,
    /// Its address, without a port.
    pub address: String,
    /// `HOST:PORT` at which it admits hosts while it votes.
    pub registrar: String,
    /// The directories of its disks.
    pub disks: Vec<String>,
    /// The port of its metadata server's metrics. Its storage node has the next. `None`: both are on loopback.
    pub metrics_port: Option<u16>,
    /// The release of its agent.
    pub version: String,
    /// Whether its mounts still use `client-1`.
    pub uses_shared: bool,
}

/// A host. One with servers has the id of its storage node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// Identifies it to a registrar. The metadata service has only the SHA-256, so a backup holds no secret.
    pub secret: String,
    /// `HOST:PORT` for a metadata server. Empty if it only mounts.
    pub metadata_address: String,
    /// `HOST:PORT` of its storage node. Empty if it only mounts.
    pub storage_address: String,
    /// Where it stands.
    pub stage: Stage,
    /// The id of its metadata server, which is a *candidate* until the cluster lists it.
    #[serde(rename = "seat")]
    pub metadata_id: Option<u64>,
    /// That server's shard.
    pub shard: HeldShard,
    /// Whether that server begins its shard's log.
    pub founds: bool,
    /// What it last said about itself.
    pub profile: Profile,
    /// The credential of its mounts.
    pub credential: Option<CredentialId>,
    /// Its administrator's credential, while it has a metadata server.
    pub admin: Option<CredentialId>,
    /// Whether it has ever had a metadata server, and with that a signing key.
    pub has_voted: bool,
    /// The disks whose data moves to others.
    pub retired_disks: BTreeSet<DiskId>,
    /// None so far.
    pub extensions: Extensions,
}

impl Host {
    /// False if it only mounts.
    pub fn has_servers(&self) -> bool {
        !self.storage_address.is_empty()
    }

    /// One of its credentials.
    pub fn credential_for(&self, purpose: Purpose) -> Option<CredentialId> {
        match purpose {
            Purpose::Mount => self.credential,
            Purpose::Administer => self.admin,
        }
    }
}

/// What a host's credential is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// It has the rights of `client-1`.
    Mount,
    /// It has the rights of `admin-1`.
    Administer,
}

impl Purpose {
    /// The name of a host's credential.
    pub fn name(self, host: u64) -> String {
        match self {
            Self::Mount => format!("host/{host}"),
            Self::Administer => format!("host/{host}/admin"),
        }
    }
}

/// What a join token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// Whether its hosts may only mount.
    pub is_for_clients: bool,
    /// Its end, in seconds since 1970.
    pub until: u64,
}

/// The hosts, including those that have left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub hosts: BTreeMap<u64, Host>,
    /// Every id that a host's metadata server has had.
    #[serde(rename = "seats")]
    pub metadata_ids: BTreeSet<u64>,
    /// Whether the pool has formed, so that the cluster may hold data.
    pub has_formed: bool,
    /// The hosts run the shards up to this one, and one more for each that is lost. Higher ones are the operator's.
    #[serde(default)]
    pub last_shard: HeldShard,
    /// The metadata servers that no host runs any more, and that the cluster has yet to remove.
    #[serde(default)]
    pub dismissed: BTreeSet<u64>,
    /// Whether no host has ever joined with `client-1`.
    #[serde(default)]
    pub never_shared: bool,
    /// The join tokens, by the id in their certificates.
    #[serde(default)]
    pub tokens: BTreeMap<u64, Permit>,
    /// [`TokenMakers`].
    #[serde(default)]
    pub extensions: Extensions,
}

/// The host that has made each join token. A token ends when that host departs.
///
/// It needs no feature level, because shard 0 stores a roster as it comes, and only registrars read this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenMakers(pub BTreeMap<u64, u64>);

impl Extension for TokenMakers {
    const TAG: u16 = tag::TOKEN_MAKERS;
}

/// A change of the roster. It revokes each credential that it takes from a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendment {
    /// The version that it was decided on. It is refused at any other.
    pub version: LogIndex,
    /// The new roster, without the hosts that stay as they are.
    pub changed: Roster,
    /// The hosts that are no longer listed.
    pub forgotten: Vec<u64>,
}

impl Amendment {
    /// The change from `old`, which has this version, to `new`.
    pub fn between(version: LogIndex, old: &Roster, new: &Roster) -> Self {
        let mut changed = new.clone();
        changed.hosts.retain(|id, host| old.hosts.get(id) != Some(host));
        let forgotten = old.hosts.keys().filter(|id| !new.hosts.contains_key(id)).copied().collect();
        Self { version, changed, forgotten }
    }
}

/// A registrar's request to shard 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostRequest {
    /// Raises a cluster whose pool has not formed to the level that has hosts. Answer: `Response::Done`.
    Begin,
    /// Reads the roster, and asks for the duty to add and remove servers. Answer: `Reading`.
    Read {
        /// A random number that tells the registrars apart.
        registrar: u64,
        /// The candidates that did not answer when it last had the duty.
        silent: BTreeSet<u64>,
    },
    /// A host's agent has called. Answer: `Version`.
    Heard {
        /// The host, unless the registrar does not know it.
        host: Option<u64>,
    },
    /// Changes the roster. Answer: `Version` or `Outdated`.
    Amend(Box<Amendment>),
    /// Gives a host a credential, unless it has a valid one. Answer: `Version` or `Outdated`.
    Issue {
        /// The version of the roster that this was decided on.
        version: LogIndex,
        host: u64,
        /// Which of its credentials.
        purpose: Purpose,
    },
    // ---- feature level 5 ----
    /// Records where a metadata server now runs. It changes no vote. Answer: `Version`.
    MoveServer {
        server: ServerId,
        /// `HOST:PORT`.
        address: String,
    },
    // ---- feature level 6 ----
    /// A metadata server has a public key recorded. Answer: `Response::Done`.
    RecordKey(crate::retirement::KeyRecord),
}

/// Answers to [`HostRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostAnswer {
    /// The roster's version.
    Version(LogIndex),
    /// The roster has another version, and was not changed.
    Outdated,
    /// The roster.
    Reading(Box<Reading>),
}

/// The roster, and what the leader knows besides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// The index of its last change. 0 if none is stored.
    pub version: LogIndex,
    pub roster: Roster,
    /// The hosts whose agents have called lately.
    pub present: BTreeSet<u64>,
    /// The credentials of hosts, and the built-in ones, that are no longer valid.
    pub revoked: BTreeSet<CredentialId>,
    /// Whether the asking registrar has the duty.
    pub has_duty: bool,
}

/// A host in the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    pub id: u64,
    /// Its entry, without the secret.
    pub host: Host,
    /// The time since its agent last called, or else since this leader was elected.
    pub silent_seconds: u64,
    /// Whether its agent has called under this leader.
    pub is_heard: bool,
    /// Whether it has a candidate that does not answer at its `metadata_address`.
    pub is_candidate_silent: bool,
}

impl HostStatus {
    /// `None` while it runs release 0.3.0, which reports no name.
    pub fn name(&self) -> Option<&str> {
        Some(self.host.profile.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Its address, without a port.
    pub fn address(&self) -> &str {
        self.host.storage_address.rsplit_once(':').map_or(&self.host.profile.address, |(address, _)| address)
    }
}

/// The hosts in the cluster's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostList {
    /// The hosts that have not left, by id.
    pub hosts: Vec<HostStatus>,
    /// The sessions of `client-1`. `None` if that is revoked, or no host has joined with it.
    pub shared_sessions: Option<u32>,
    /// The host of each session that was opened with a host's credential.
    pub sessions: BTreeMap<SessionId, u64>,
}

impl HostList {
    /// The host that runs a storage node.
    pub fn of_node(&self, node: NodeId) -> Option<&HostStatus> {
        self.get(node.0).filter(|one| one.host.has_servers())
    }

    /// The host that runs a metadata server.
    pub fn of_server(&self, server: ServerId) -> Option<&HostStatus> {
        self.hosts.iter().find(|one| one.host.metadata_id == Some(server.0))
    }

    /// The hosts' metadata servers that the cluster does not list yet, with their addresses.
    pub fn candidates<'a>(&'a self, status: &'a ClusterStatus) -> impl Iterator<Item = (ServerId, &'a str)> {
        let members = self.hosts.iter().map(|one| &one.host).filter(|host| host.stage == Stage::Member);
        let assigned = members.filter_map(|host| Some((ServerId(host.metadata_id?), host.metadata_address.as_str())));
        assigned.filter(|(id, _)| status.metadata.iter().all(|server| server.id != *id))
    }

    /// The host whose credential has opened a session.
    pub fn of_session(&self, session: SessionId) -> Option<&HostStatus> {
        self.get(*self.sessions.get(&session)?)
    }

    fn get(&self, id: u64) -> Option<&HostStatus> {
        self.hosts.get(self.hosts.binary_search_by_key(&id, |one| one.id).ok()?)
    }
}

impl Extension for HostList {
    const TAG: u16 = tag::HOST_LIST;
}

//! The registrar's messages: JSON over mutual TLS, with the cluster's certificates.
//!
//! The registrar proves itself with the administrator's certificate. Fields may only be added, with a default.
//! The names in the JSON are those that the releases use, so some differ from the names here.

use anyhow::{Context, Result, ensure};
use holdfast_rpc::{PeerIdentity, Role, ca};
use holdfast_types::{DiskId, ShardId};
use holdfast_wire::authority::{Application, Certified};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{Host, Profile, Stage};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The type of all its messages. No [`holdfast_wire::kind::Kind`] comes near it.
pub const KIND: u16 = 0x4853;
pub const REGISTRAR: PeerIdentity = PeerIdentity { role: Role::Admin, id: 1 };

/// A request. `secret` is that of the host's record. Each may be repeated.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// The bearer of a token asks for a certificate for mounts, and maybe for a storage node. Answer: [`JoinResponse`].
    Join(Joining),
    /// Answer: [`PollResponse`].
    Poll { secret: String, profile: Option<Profile> },
    /// A host asks for the files of the metadata server that its status names. Answer: [`Grant`].
    #[serde(rename = "seat")]
    MetadataServer { secret: String, application: Application },
    /// A host begins to leave. One that `is_lost` may wait for its replacement. Answer: `()`.
    Leave { secret: String, is_lost: bool },
    /// A voter sets the highest shard that the hosts run. Answer: how many more hosts that needs.
    Shards { secret: String, last: ShardId },

    // ---- release 0.4.0 ----
    /// A listed host shows a token, and gets new certificates. Answer: [`JoinResponse`].
    Return(Returning),
    /// An unlisted host calls with its storage node's certificate, or else with that for mounts. Answer: `()`.
    Enrol(Enrolment),
    /// A host asks for a certificate of its own credential. Answer: [`Certified`].
    Credential { secret: String, application: Application },
    /// A host changes its entry. Answer: `()`.
    Change { secret: String, change: Change },
    /// A voter administers.
    #[serde(rename = "order")]
    Admin {
        secret: String,
        #[serde(rename = "order")]
        command: AdminCommand,
    },
}

impl Request {
    /// What the sender says about itself.
    pub fn profile(&self) -> Option<&Profile> {
        match self {
            Self::Join(Joining { profile, .. }) | Self::Enrol(Enrolment { profile, .. }) => Some(profile),
            Self::Poll { profile, .. } => profile.as_ref(),
            _ => None,
        }
    }
}

/// What a host changes about itself.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Unless the machine still `has_former` addresses, its node must be down. Otherwise it is a copy.
    Address {
        metadata: String,
        storage: String,
        has_former: bool,
    },
    RetiredDisks(BTreeSet<DiskId>),
}

/// What only a voter may ask for.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminCommand {
    /// Makes a token. Answer: [`IssuedToken`].
    #[serde(rename = "invite")]
    CreateToken { id: u64, is_for_clients: bool, seconds: u64, application: Application },
    /// Answer: `()`.
    RevokeTokens,
    /// Finds a host by its id, name or address. Answer: [`Described`].
    Describe { host: String },
    /// Begins a host's removal. Answer: `()`.
    Remove { id: u64 },
}

/// The public parts of a token.
#[derive(Serialize, Deserialize)]
pub struct IssuedToken {
    pub registrars: Vec<String>,
    pub certified: Certified,
}

/// Another host.
#[derive(Serialize, Deserialize)]
pub struct Described {
    pub id: u64,
    pub host: Host,
    #[serde(rename = "standing")]
    pub status: PollResponse,
}

/// A new host.
#[derive(Serialize, Deserialize)]
pub struct Joining {
    /// The key for its mounts.
    pub client: Application,
    pub server: Option<Applying>,
    #[serde(default)]
    pub secret: String,
    #[serde(default)]
    pub profile: Profile,
}

/// A host that was locked out.
#[derive(Serialize, Deserialize)]
pub struct Returning {
    pub secret: String,
    /// The keys for its mounts, and for its storage node.
    pub client: Application,
    pub node: Option<Application>,
    /// Whether its metadata server can no longer reach the others.
    pub has_lost_vote: bool,
}

/// A host that the roster lacks.
#[derive(Serialize, Deserialize)]
pub struct Enrolment {
    pub secret: String,
    pub profile: Profile,
    pub metadata_address: String,
    /// The ids of all its metadata servers so far.
    #[serde(rename = "seats")]
    pub metadata_ids: Vec<u64>,
}

/// A host that wants to run servers.
#[derive(Serialize, Deserialize)]
pub struct Applying {
    pub secret: String,
    pub metadata_address: String,
    pub storage_address: String,
    /// The storage node's key.
    pub application: Application,
    /// The storage nodes whose data is on its disks.
    #[serde(default)]
    pub found: Vec<u64>,
    /// Which of their disks it has.
    #[serde(default)]
    pub found_disks: Vec<(u64, DiskId)>,
    /// Whether its data directories would all be encrypted.
    #[serde(default)]
    pub is_encrypted: bool,
}

/// What a new host gets.
#[derive(Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster_file: String,
    pub replicas: u32,
    pub client: Certified,
    pub storage: Option<Grant>,
    /// The disks of that node which have the last replica of a group, and which the host lacks.
    #[serde(default)]
    pub lacking_disks: BTreeSet<DiskId>,
}

/// A new server.
#[derive(Serialize, Deserialize)]
pub struct Grant {
    pub id: u64,
    /// The text of its config.toml, without this host's paths.
    pub config: String,
    pub certified: Certified,
}

/// A registrar's answer to a poll: the state of one host, and what it should run.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PollResponse {
    pub stage: Stage,
    /// The id of the metadata server that it should run.
    #[serde(rename = "seat")]
    pub metadata_id: Option<u64>,
    /// The ids of the cluster's metadata servers.
    pub servers: Vec<u64>,
    /// What its departure waits for.
    pub waits_for: String,
    /// Whether the metadata service has the roster, so that hosts have credentials of their own.
    pub is_replicated: bool,
    /// That of its storage node, or else its own without a port. Release 0.3.0 leaves it empty.
    pub address: String,
    /// Whether the cluster lists a metadata server on it.
    pub votes: bool,
    /// Whether its storage node counts as up.
    pub is_up: bool,
    /// Whether the cluster has a host for each vote.
    pub has_heir: bool,
    /// The credential for its mounts, and whether an administrator has revoked that.
    pub credential: Option<CredentialId>,
    pub is_revoked: bool,
    /// Its administrator's credential.
    pub admin: Option<CredentialId>,
    /// Whether `client-1` is revoked.
    pub is_shared_revoked: bool,
    /// Whether no host has joined with it.
    pub never_shared: bool,
    pub retired_disks: BTreeSet<DiskId>,
    /// Where the metadata servers are.
    pub addresses: BTreeMap<u64, String>,
    /// Whether its storage node is down, and has the last replica of a group.
    pub is_needed: bool,
    /// Whether the cluster lacks blocks, which the disks of a removed host may have. `None` if that is unknown.
    pub lacks_data: Option<bool>,
    /// Whether the cluster is encrypted, but still has a plain directory.
    pub is_half_encrypted: bool,
    /// The nonce of a restore that waits for storage nodes. The other fields then say nothing.
    pub restore: Option<u64>,
    /// Whether it has ever had a metadata server.
    pub has_voted: bool,
    /// What has become of its servers' keys, if it has left or was removed.
    pub keys: KeysLeft,
}

/// The keys that a departed host has: those of its servers, and the signing key if it has had a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeysLeft {
    /// The cluster cannot end them: its upgrade is not finalized, or it has no signing key.
    #[default]
    Valid,
    /// The cluster is replacing its signing key.
    Ending,
    /// Every running server refuses them.
    Ended {
        /// The holders for whom a retired key can still make a certificate, because theirs is older than the records.
        unrecorded: usize,
    },
}

/// Why a request has no answer.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    #[error("{0}")]
    Refused(String),
    /// The host asks again, here or elsewhere.
    #[error("{0}")]
    Busy(String),
    #[error("the first host has the list of hosts")]
    OnlyFirst,
    #[error(
        "the cluster does not list this host. Make a token with `holdfast host token` on a voter, and run here: holdfast \
         host join TOKEN"
    )]
    Unknown,
}

/// Checks that a host's two addresses are ports of one machine.
pub fn check_addresses(metadata: &str, storage: &str) -> Result<()> {
    let parse = |address: &str| {
        let host = address.parse::<holdfast_args::hosts::Host>().ok().filter(|host| host.first_port().is_some());
        host.with_context(|| format!("{address:?} is not HOST:PORT"))
    };
    ensure!(parse(metadata)?.name() == parse(storage)?.name(), "{metadata} and {storage} are not on one host");
    Ok(())
}

/// A host's secret as the metadata service has it.
pub fn digest(secret: &str) -> String {
    if secret.is_empty() { String::new() } else { ca::sha256(secret.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    /// Whether `new` has every field of `old`, with the same value.
    fn extends(new: &Value, old: &Value) -> bool {
        match old.as_object() {
            Some(fields) => fields.iter().all(|(name, old)| new.get(name).is_some_and(|new| extends(new, old))),
            None => new == old,
        }
    }

    fn check<T: Serialize + DeserializeOwned>(released: Value) {
        let read: T = serde_json::from_value(released.clone()).unwrap();
        let written = serde_json::to_value(read).unwrap();
        assert!(extends(&written, &released), "{released} has become {written}");
    }

    #[test]
    fn registrar_messages_of_release_0_3_keep_their_fields() {
        let key = json!({"public_key": [1], "wall": 2});
        let server = json!({"secret": "s", "metadata_address": "a:1", "storage_address": "a:2", "application": key});
        check::<Request>(json!({"join": {"client": key, "server": server}}));
        check::<Request>(json!({"poll": {"secret": "s"}}));
        check::<Request>(json!({"seat": {"secret": "s", "application": key}}));
        check::<Request>(json!({"leave": {"secret": "s", "is_lost": true}}));
        check::<Request>(json!({"shards": {"secret": "s", "last": 2}}));
        let certified = json!({"certificate": "c", "roots": "r"});
        let grant = json!({"id": 4, "config": "t", "certified": certified});
        check::<JoinResponse>(json!({"cluster_file": "f", "replicas": 3, "client": certified, "storage": grant}));
        for stage in ["member", "lost", "leaving", "left"] {
            check::<PollResponse>(json!({"stage": stage, "seat": 4, "servers": [1], "waits_for": "w"}));
        }
        check::<Failure>(json!({"refused": "why"}));
        check::<Failure>(json!({"busy": "why"}));
    }

    #[test]
    fn registrar_messages_of_release_0_4_keep_their_fields() {
        let key = json!({"public_key": [1], "wall": 2});
        let profile = json!({
            "name": "n", "address": "a", "registrar": "a:3", "disks": ["d"], "metrics_port": 4, "version": "v",
            "uses_shared": true,
        });
        let server = json!({
            "secret": "s", "metadata_address": "a:1", "storage_address": "a:2", "application": key, "found": [5],
        });
        check::<Request>(json!({"join": {"client": key, "server": server, "secret": "s", "profile": profile}}));
        check::<Request>(json!({"poll": {"secret": "s", "profile": profile}}));
        check::<Request>(json!({"return": {"secret": "s", "client": key, "node": key, "has_lost_vote": true}}));
        check::<Request>(
            json!({"enrol": {"secret": "s", "profile": profile, "metadata_address": "a:1", "seats": [5]}}),
        );
        check::<Request>(json!({"credential": {"secret": "s", "application": key}}));
        let address = json!({"address": {"metadata": "a:1", "storage": "a:2", "has_former": true}});
        for change in [address, json!({"retired_disks": [5]})] {
            check::<Request>(json!({"change": {"secret": "s", "change": change}}));
        }
        let create_token = json!({"invite": {"id": 5, "is_for_clients": true, "seconds": 6, "application": key}});
        for command in
            [create_token, json!("revoke_tokens"), json!({"describe": {"host": "n"}}), json!({"remove": {"id": 5}})]
        {
            check::<Request>(json!({"order": {"secret": "s", "order": command}}));
        }
        check::<IssuedToken>(json!({"registrars": ["a:3"], "certified": {"certificate": "c", "roots": "r"}}));
        let status = json!({
            "is_replicated": true, "address": "a:2", "votes": true, "is_up": true, "has_heir": true, "credential": 7,
            "is_revoked": true, "admin": 8, "is_shared_revoked": true, "never_shared": true, "retired_disks": [5],
        });
        let host = json!({
            "secret": "s", "metadata_address": "a:1", "storage_address": "a:2", "stage": "lost", "seat": 5, "shard": 2,
            "founds": true, "profile": profile, "credential": 7, "admin": 8, "has_voted": true, "retired_disks": [5],
        });
        check::<Described>(json!({"id": 5, "host": host, "standing": status}));
        check::<Failure>(json!("only_first"));
        check::<Failure>(json!("unknown"));
    }
}

//! The registrar's messages, and a host's call to it: JSON over mutual TLS, with the cluster's certificates.
//!
//! The registrar proves itself with the administrator's certificate. Fields may only be added, with a default.

use super::home::{Home, Record};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_rpc::{ConnectError, Identity, Peer, PeerIdentity, PeerOptions, Role, RpcError, Transport};
use holdfast_types::ShardId;
use holdfast_wire::authority::{Application, Certified};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// The type of all its messages. No [`holdfast_wire::kind::Kind`] comes near it.
pub const KIND: u16 = 0x4853;
const REGISTRAR: PeerIdentity = PeerIdentity { role: Role::Admin, id: 1 };

/// How long the registrar may be unreachable, how long the cluster may lack a leader, and how long one attempt may take.
const UNREACHABLE_MAX: Duration = Duration::from_secs(10);
const BUSY_MAX: Duration = Duration::from_secs(60);
const ATTEMPT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(250);

/// A request. `secret` is that of the host's record. Each may be repeated.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// The bearer of a token asks for a certificate for mounts, and maybe for a storage node. Answer: [`Welcome`].
    Join { client: Application, server: Option<Applying> },
    /// Answer: [`Standing`].
    Poll { secret: String },
    /// A host asks for the files of the metadata server that its standing names. Answer: [`Grant`].
    Seat { secret: String, application: Application },
    /// A host begins to leave. One that `is_lost` may wait for its replacement. Answer: `()`.
    Leave { secret: String, is_lost: bool },
    /// The first host sets the highest shard that the hosts run. Answer: how many more hosts that needs.
    Shards { secret: String, last: ShardId },
}

/// A host that wants to run servers.
#[derive(Serialize, Deserialize)]
pub struct Applying {
    pub secret: String,
    pub metadata_address: String,
    pub storage_address: String,
    /// The storage node's key.
    pub application: Application,
}

/// What a new host gets.
#[derive(Serialize, Deserialize)]
pub struct Welcome {
    pub cluster_file: String,
    pub replicas: u32,
    pub client: Certified,
    pub storage: Option<Grant>,
}

/// A new server.
#[derive(Serialize, Deserialize)]
pub struct Grant {
    pub id: u64,
    /// The text of its config.toml, without this host's paths.
    pub config: String,
    pub certified: Certified,
}

/// Where a host stands in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Member,
    /// It is down and to be removed, but the cluster has too few storage nodes without it.
    Lost,
    /// Its data and its vote are moving to other hosts.
    Leaving,
    Left,
}

/// What the registrar wants of a host.
#[derive(Serialize, Deserialize)]
pub struct Standing {
    pub stage: Stage,
    /// The id of the metadata server that it should run.
    pub seat: Option<u64>,
    /// The ids of the cluster's metadata servers.
    pub servers: Vec<u64>,
    /// What its departure waits for.
    pub waits_for: String,
}

/// Why a request has no answer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    Refused(String),
    /// The cluster has no leader. The host asks again.
    Busy(String),
}

/// A host's connection to the registrar.
pub struct Caller {
    peer: Peer,
    address: String,
}

impl Caller {
    pub fn new(identity: Identity, address: &str) -> Result<Self> {
        let peer = Peer::new(identity, Transport::Tls, vec![address.parse()?], Some(REGISTRAR), PeerOptions::default());
        Ok(Self { peer, address: address.into() })
    }

    /// Connects with the certificate of a host that has joined.
    pub fn of_member(home: &Home, record: &Record) -> Result<Self> {
        let tls = home.cluster_file()?.tls;
        Self::new(Identity::load(&tls.certificate, &tls.key, &tls.authority)?, &record.registrar)
    }

    /// Repeats a request until the registrar answers it.
    pub async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let address = &self.address;
        let message = Bytes::from(serde_json::to_vec(request)?);
        self.peer.until_looked_up().await;
        let started = Instant::now();
        loop {
            match self.peer.call(KIND, message.clone(), Bytes::new(), ATTEMPT).await {
                Ok(response) => {
                    let answer = serde_json::from_slice(&response.message);
                    match answer
                        .context("cannot read the first host's answer; install the same release on both hosts")?
                    {
                        Ok(answer) => return Ok(answer),
                        Err(Failure::Refused(reason)) => bail!("{reason}"),
                        Err(Failure::Busy(reason)) => ensure!(
                            started.elapsed() < BUSY_MAX,
                            "{reason}; see `holdfast admin status` on the first host, then repeat this command"
                        ),
                    }
                }
                Err(RpcError::Unreachable { source, .. }) if matches!(*source, ConnectError::Tls { .. }) => bail!(
                    "cannot trust {source}. Another cluster runs there, or the certificate authority was rotated. To \
                     join, make a new token with `holdfast host token` on the first host"
                ),
                Err(error) => ensure!(
                    started.elapsed() < UNREACHABLE_MAX,
                    "cannot reach the first host at {address} (TCP): {error}. Check the firewall, and that \
                     holdfast-host.service (`holdfast host serve`) runs there; then repeat this command"
                ),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
        check::<Welcome>(json!({"cluster_file": "f", "replicas": 3, "client": certified, "storage": grant}));
        for stage in ["member", "lost", "leaving", "left"] {
            check::<Standing>(json!({"stage": stage, "seat": 4, "servers": [1], "waits_for": "w"}));
        }
        check::<Failure>(json!({"refused": "why"}));
        check::<Failure>(json!({"busy": "why"}));
    }
}

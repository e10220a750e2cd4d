//! A host's calls to the cluster, mostly to the registrars. Every voter has one, and any that answers will do.

use crate::local::host_dir::{HostDir, Record};
use crate::local::settings::{self, with_machine};
use crate::protocol::{Failure, KIND, PollResponse, REGISTRAR, Request};
use crate::rules::View;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use holdfast_client::{Cluster, ClusterFile};
use holdfast_rpc::{ConnectError, Identity, Peer, PeerIdentity, PeerOptions, Refusal, Role, RpcError, Transport};
use holdfast_setup::layout;
use holdfast_wire::hosts::machine_of;
use holdfast_wire::kind::Kind;
use holdfast_wire::metadata::{self, Response};
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long all registrars may be unreachable, how long the cluster may lack a leader, and how long one attempt may
/// take.
const UNREACHABLE_MAX: Duration = Duration::from_secs(10);
const BUSY_MAX: Duration = Duration::from_mins(1);
const ATTEMPT: Duration = Duration::from_secs(30);
/// How long a registrar may take to follow a change of the authority.
const DISTRUSTED_MAX: Duration = Duration::from_secs(6);
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds, and each registrar's head start on the next.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a command waits for a leader that it can do without.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Why no registrar has answered. Of several reasons, the greatest is reported.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Unanswered {
    #[error(
        "cannot reach a voter at {0}. Check the firewall, and that holdfast-host.service (`holdfast host serve`) runs \
         there; then repeat this command"
    )]
    Unreachable(String),
    #[error(
        "cannot trust {0}. Another cluster runs there, or the certificate authority was rotated. To join, make a new \
         token with `holdfast host token` on a voter"
    )]
    Distrusted(String),
    #[error(
        "the first host, or the voter that has removed it, does not answer, and it alone has the list of hosts until the \
         upgrade is finalized. Start holdfast-host.service there. If that host is lost for good, remove it as `holdfast \
         status` says"
    )]
    OnlyFirst,
    #[error("the first host runs an older release; upgrade it, and restart its holdfast-host.service")]
    Older,
    #[error("{0}; see `holdfast status`, then repeat this command")]
    Busy(String),
}

impl Unanswered {
    fn patience(&self) -> Duration {
        match self {
            Self::Unreachable(_) | Self::OnlyFirst => UNREACHABLE_MAX,
            Self::Distrusted(_) => DISTRUSTED_MAX,
            Self::Older => Duration::ZERO,
            Self::Busy(_) => BUSY_MAX,
        }
    }
}

/// A host's connections to the registrars.
pub struct Caller {
    identity: Identity,
    addresses: Vec<String>,
}

impl Caller {
    /// `addresses` are tried in their order.
    pub fn new(identity: Identity, addresses: impl IntoIterator<Item = String>) -> Self {
        let mut distinct: Vec<String> = Vec::new();
        for address in addresses {
            if !distinct.contains(&address) {
                distinct.push(address);
            }
        }
        Self { identity, addresses: distinct }
    }

    /// Connects with the certificate of a host that has joined.
    pub fn of_member(host_dir: &HostDir, record: &Record) -> Result<Self> {
        Self::with_file(&host_dir.cluster_file()?, record)
    }

    /// Connects with the administrator's certificate, if this host has one.
    pub fn of_administrator(host_dir: &HostDir, record: &Record) -> Result<Self> {
        let mut file = host_dir.cluster_file()?;
        layout::prefer_admin_certificate(&mut file);
        Self::with_file(&file, record)
    }

    fn with_file(file: &ClusterFile, record: &Record) -> Result<Self> {
        let own =
            record.settings.iter().filter(|_| record.administers).map(|settings| settings.registrar_address.clone());
        let voters = settings::registrars_beside(&file.metadata);
        // The voters may not have moved with this host after all.
        let former = |at: &String| Some(with_machine(at, record.former_addresses.get(machine_of(at))?));
        let former: Vec<String> = voters.iter().filter(|_| record.is_moving).filter_map(former).collect();
        Ok(Self::new(identity(file)?, own.chain([record.registrar.clone()]).chain(voters).chain(former)))
    }

    /// The same registrars, with another certificate.
    pub fn with_identity(&self, identity: Identity) -> Self {
        Self { identity, addresses: self.addresses.clone() }
    }

    pub async fn poll(&self, record: &Record) -> Result<PollResponse> {
        self.ask(&Request::Poll { secret: record.secret.clone(), profile: None }).await
    }

    /// Whether this storage node answers at an address.
    pub async fn finds_node(&self, id: u64, address: &str) -> bool {
        answers(self.identity.clone(), PeerIdentity { role: Role::Storage, id }, address).await
    }

    /// Repeats a request until a registrar answers it. The error is a `Failure` or [`Unanswered`].
    pub async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let started = Instant::now();
        loop {
            let problem = match self.ask_once(request).await? {
                Ok(answer) => return Ok(answer),
                Err(problem) => problem,
            };
            if started.elapsed() >= problem.patience() {
                bail!(problem);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks each registrar at most once.
    pub async fn ask_once<T: DeserializeOwned>(&self, request: &Request) -> Result<Result<T, Unanswered>> {
        let message = Bytes::from(serde_json::to_vec(request)?);
        let mut problems = Vec::new();
        let mut probes = self.probe()?;
        while let Some(probed) = probes.join_next().await {
            let called = match probed? {
                Ok(peer) => peer.call(KIND, message.clone(), Bytes::new(), ATTEMPT).await,
                Err(error) => Err(error),
            };
            problems.push(match called {
                Ok(response) => match serde_json::from_slice(&response.message)
                    .context("cannot read a voter's answer; install the same release on both hosts")?
                {
                    Ok(answer) => return Ok(Ok(answer)),
                    Err(Failure::Busy(reason)) => Unanswered::Busy(reason),
                    Err(Failure::OnlyFirst) => Unanswered::OnlyFirst,
                    Err(failure @ (Failure::Refused(_) | Failure::Unknown)) => bail!(failure),
                },
                Err(error) => self.explain(error),
            });
        }
        problems.into_iter().max().context("no voter's address is known").map(Err)
    }

    /// Connects to the registrars, so that a dead one does not delay the others.
    fn probe(&self) -> Result<JoinSet<Result<Peer, RpcError>>> {
        let mut probes = JoinSet::new();
        for (position, address) in (0..).zip(&self.addresses) {
            let (identity, address) = (self.identity.clone(), address.parse()?);
            probes.spawn(async move {
                tokio::time::sleep(PAUSE * position).await;
                let peer = Peer::new(identity, Transport::Tls, vec![address], Some(REGISTRAR), PeerOptions::default());
                peer.until_looked_up().await;
                peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), PROBE_TIMEOUT).await?;
                Ok(peer)
            });
        }
        Ok(probes)
    }

    fn explain(&self, error: RpcError) -> Unanswered {
        match error {
            RpcError::Unreachable { source, .. } if matches!(*source, ConnectError::Tls { .. }) => {
                Unanswered::Distrusted(source.to_string())
            }
            RpcError::Refused { refusal: Refusal::Unsupported, .. } => Unanswered::Older,
            other => Unanswered::Unreachable(format!("{} (TCP): {other}", self.addresses.join(", "))),
        }
    }
}

/// The certificate that a cluster file names.
pub fn identity(file: &ClusterFile) -> Result<Identity> {
    Ok(Identity::load(&file.tls.certificate, &file.tls.key, &file.tls.authority)?)
}

/// Whether a server or a registrar proves itself at an address. This needs no rights.
pub async fn answers(identity: Identity, who: PeerIdentity, address: &str) -> bool {
    let Ok(address) = address.parse() else { return false };
    let transport = if who.role == Role::Metadata { Transport::Quic } else { Transport::Tls };
    let peer = Peer::new(identity, transport, vec![address], Some(who), PeerOptions::default());
    peer.until_looked_up().await;
    peer.call(Kind::Probe as u16, Bytes::new(), Bytes::new(), PROBE_TIMEOUT).await.is_ok()
}

/// Whether an error says that the cluster does not list the caller.
pub fn is_unknown(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Failure::Unknown))
}

/// The servers and shards according to a leader. `None` unless one answers soon.
pub async fn leaders_view(host_dir: &HostDir) -> Option<View> {
    let cluster = Cluster::connect(&host_dir.cluster_file().ok()?).ok()?;
    let answer = cluster.request(metadata::Request::StatusV2, LEADER_TIMEOUT).await;
    let Ok(Response::StatusV2(status)) = answer else { return None };
    let mut view = View { shards: status.extensions.get().ok()?.unwrap_or_default(), ..View::of(&status.status) };
    view.note_replicas(&cluster.map(LEADER_TIMEOUT).await.ok()?);
    Some(view)
}

//! Requests outside a session, as sent by `holdfast admin` and by `up` while it starts.

use crate::cluster_file::ClusterFile;
use crate::first_contact;
use crate::transport::{Member, Transport};
use holdfast_client_core::Failure;
use holdfast_rpc::PeerIdentity;
use holdfast_rpc::ca::{Applicant, Issued};
use holdfast_types::shards::{SHARDS_MAX, next_server};
use holdfast_types::{LogIndex, MapVersion, NodeId, ServerId, ShardId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{Application, AuthorityAnswer, AuthorityRequest, Certified, Holder};
use holdfast_wire::build::{Build, Incompatible};
use holdfast_wire::chunk::{ChunkAnswer, ChunkRequest};
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::{Envelope, MetadataError, Request, Response};
use holdfast_wire::reply::{Reply, Unexpected};
use holdfast_wire::shards::ShardList;
use holdfast_wire::upgrade::ClusterStatusV2;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How long to wait for one server before trying the next.
const ATTEMPT: Duration = Duration::from_secs(5);

/// The pause before the next server is asked about certificates.
const AUTHORITY_PAUSE: Duration = Duration::from_millis(50);

/// A connection to the metadata service as a whole. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    transport: Arc<dyn Transport>,
    servers: Arc<RwLock<Vec<ServerId>>>,
    /// Those of the cluster file.
    addresses: Arc<[holdfast_rpc::Address]>,
    /// For each shard, the index into `servers` of the server that last answered.
    favourites: Arc<[AtomicUsize; SHARDS_MAX as usize + 1]>,
}

/// A request in flight. Resolves to the response and the log index that the response reflects.
pub type Asked<'a> = Pin<Box<dyn Future<Output = Result<(Response, LogIndex), RequestError>> + Send + 'a>>;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The certificate or key is unusable.
    #[error("cannot use the certificate: {0}")]
    Identity(String),
    /// No leader answered. The request may or may not take effect.
    #[error("no metadata leader answered within {} ({detail})", holdfast_types::readable::duration(*.waited))]
    Unavailable {
        /// How long the request was retried.
        waited: Duration,
        /// The outcome of the last attempt.
        detail: String,
    },
    /// The leader refused the request.
    #[error(transparent)]
    Refused(MetadataError),
    /// The leader's build does not support the request, or no server's build does.
    #[error("this request is unsupported by metadata server {}, which runs an older build. Upgrade the servers first; see `holdfast admin upgrade status`", .server.0)]
    Unsupported {
        /// A server that refused it.
        server: ServerId,
    },
    /// The servers have no protocol level in common with this build.
    #[error("cannot talk to metadata server {}: {builds}", .server.0)]
    Incompatible {
        /// One of them.
        server: ServerId,
        /// Its build and ours.
        builds: Incompatible,
    },
    /// An answer cannot be decoded, or is of another kind than the request. The request may have taken effect.
    #[error("{0}")]
    Malformed(String),
}

impl From<Unexpected> for RequestError {
    fn from(error: Unexpected) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl Cluster {
    /// Prepares a connection; nothing is sent yet. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`RequestError::Identity`].
    pub fn connect(file: &ClusterFile) -> Result<Self, RequestError> {
        let transport = crate::transport::connect(file, None).map_err(RequestError::Identity)?;
        let servers = file.metadata.iter().map(|m| m.server()).collect();
        let servers = Arc::new(RwLock::new(servers));
        let addresses = file.metadata.iter().filter_map(|server| server.address.parse().ok()).collect();
        Ok(Self { transport: transport.into(), servers, addresses, favourites: Arc::default() })
    }

    /// Uses a mount's connections.
    pub(crate) fn over(transport: Arc<dyn Transport>) -> Self {
        let servers = Arc::new(RwLock::new(transport.servers()));
        Self { transport, servers, addresses: Arc::default(), favourites: Arc::default() }
    }

    /// Waits up to 15 s for the first lookup of the servers' names. Each request does so before its timeout begins. A
    /// caller that sets a limit around its requests does it first, because one dead name server costs 5 s.
    pub async fn until_looked_up(&self) {
        holdfast_rpc::look_up(&self.addresses).await;
    }

    /// Sends a request to the leader of its shard, retrying until that answers or `timeout` has passed.
    ///
    /// A request with an unknown outcome is sent again, so it must be safe to repeat. All requests outside a session
    /// are.
    ///
    /// # Errors
    /// [`RequestError`].
    ///
    /// # Panics
    /// If the request names no shard. [`Cluster::ask_shard`] sends those.
    pub async fn ask<R: Reply>(&self, request: Request, timeout: Duration) -> Result<R, RequestError> {
        let shard = request.route().shard.expect("the request names its shard");
        self.ask_shard(shard, request, timeout).await
    }

    /// Like [`Cluster::ask`], for a request with several kinds of reply, or whose reply does not matter.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn request(&self, request: Request, timeout: Duration) -> Result<Response, RequestError> {
        self.ask(request, timeout).await
    }

    /// Like [`Cluster::ask`], for a request that each shard of volumes answers for itself.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn ask_shard<R: Reply>(
        &self,
        shard: ShardId,
        request: Request,
        timeout: Duration,
    ) -> Result<R, RequestError> {
        Ok(R::of(self.request_at(shard, request, timeout).await?.0)?)
    }

    /// The current cluster map. Empty until the cluster has published one.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn map(&self, timeout: Duration) -> Result<ClusterMap, RequestError> {
        match self.request(Request::GetMap { have: MapVersion(0), wait: false }, timeout).await? {
            Response::Map(MapUpdate::Full(map)) => Ok(Arc::unwrap_or_clone(map)),
            Response::Map(MapUpdate::Unchanged | MapUpdate::Delta(_)) => Ok(ClusterMap::default()),
            other => Err(other.unexpected().into()),
        }
    }

    /// The shards of volumes that have servers, with those servers. Empty if there is only shard 1.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn shards(&self, timeout: Duration) -> Result<ShardList, RequestError> {
        let status: ClusterStatusV2 = self.ask(Request::StatusV2, timeout).await?;
        let list = status.extensions.get().map_err(|error| RequestError::Malformed(error.to_string()))?;
        Ok(list.unwrap_or_default())
    }

    /// Like [`Cluster::ask_shard`], and also returns the log index that the response reflects. For a read, every change
    /// that was acknowledged before the call is at or below that index.
    ///
    /// # Errors
    /// [`RequestError`].
    pub fn request_at(&self, shard: ShardId, request: Request, timeout: Duration) -> Asked<'_> {
        // Boxed so that the future is compiled once, here, and not in every calling crate.
        Box::pin(self.ask_until(shard, request, timeout))
    }

    async fn ask_until(
        &self,
        shard: ShardId,
        request: Request,
        timeout: Duration,
    ) -> Result<(Response, LogIndex), RequestError> {
        self.until_looked_up().await;
        let started = tokio::time::Instant::now();
        let mut servers = self.servers();
        let favourite = &self.favourites[shard.0.min(SHARDS_MAX) as usize];
        let preferred = favourite.load(Ordering::Relaxed) % servers.len();
        let first = first_contact::choose(preferred, servers.len(), |at| self.transport.connect(servers[at]));
        let mut at = tokio::time::timeout(timeout / 2, first).await.unwrap_or(preferred);
        let mut pause = Duration::from_millis(20);
        // Servers whose build cannot serve the request, the latest such error, and the attempts since the first one.
        let mut unfit = BTreeSet::new();
        let mut verdict = None;
        let mut since = 0;
        loop {
            let left = timeout.saturating_sub(started.elapsed());
            let envelope = Envelope::outside(shard, request.clone());
            let answer = self.transport.metadata(servers[at], envelope, left.min(ATTEMPT)).await;
            let mut hinted = None;
            let detail = match answer {
                Ok(answer) => match answer.result {
                    Ok(response) => {
                        favourite.store(at, Ordering::Relaxed);
                        return Ok((response, answer.applied));
                    }
                    Err(MetadataError::NotLeader { hint }) => {
                        // The transport may have got the address of a new server with the hint.
                        self.add_servers(self.transport.servers());
                        servers = self.servers();
                        hinted = hint.and_then(|h| servers.iter().position(|s| *s == h)).filter(|i| *i != at);
                        format!("metadata server {} is not the leader", servers[at].0)
                    }
                    Err(MetadataError::Unavailable { reason }) => {
                        format!("metadata server {}: {reason}", servers[at].0)
                    }
                    Err(error) => return Err(RequestError::Refused(error)),
                },
                Err(Failure::Unreachable) => format!("metadata server {} is not reachable", servers[at].0),
                Err(Failure::TimedOut) => format!("metadata server {} does not answer", servers[at].0),
                Err(failure @ Failure::Malformed) => {
                    return Err(RequestError::Malformed(format!("metadata server {}: {failure}", servers[at].0)));
                }
                Err(failure @ (Failure::Unsupported | Failure::Incompatible(_))) => {
                    let server = servers[at];
                    unfit.insert(at);
                    verdict = Some(match failure {
                        Failure::Incompatible(builds) => RequestError::Incompatible { server, builds },
                        _ => RequestError::Unsupported { server },
                    });
                    format!("metadata server {}: {failure}", server.0)
                }
            };
            since += usize::from(verdict.is_some());
            let leader_is_unfit = hinted.is_some_and(|leader| unfit.contains(&leader));
            if let Some(verdict) =
                verdict.take_if(|_| leader_is_unfit || unfit.len() == servers.len() || since > 2 * servers.len())
            {
                return Err(verdict);
            }
            at = hinted.unwrap_or(next_server(at, servers.len()));
            if started.elapsed() + pause >= timeout {
                // Otherwise every short request would spend its time on the same silent server.
                favourite.store(at, Ordering::Relaxed);
                return Err(RequestError::Unavailable { waited: started.elapsed(), detail });
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(500));
        }
    }

    /// Sends a request about certificates to one server after another, until one can answer it.
    ///
    /// # Errors
    /// [`RequestError`], also for a refusal.
    pub async fn ask_authority(
        &self,
        request: AuthorityRequest,
        timeout: Duration,
    ) -> Result<(ServerId, AuthorityAnswer), RequestError> {
        self.until_looked_up().await;
        let started = tokio::time::Instant::now();
        let servers = self.servers();
        let mut at = self.favourites[0].load(Ordering::Relaxed);
        loop {
            let server = servers[at % servers.len()];
            let asked = self.transport.admin(server, AdminRequest::Authority(request.clone()), timeout.min(ATTEMPT));
            let detail = match asked.await {
                Ok(AdminAnswer::Refused(reason)) => {
                    return Err(RequestError::Refused(MetadataError::Denied { reason }));
                }
                Ok(AdminAnswer::Authority(AuthorityAnswer::Refused(reason))) => {
                    return Err(RequestError::Refused(MetadataError::Invalid { reason }));
                }
                Ok(AdminAnswer::Authority(AuthorityAnswer::Unavailable)) => {
                    format!("metadata server {} has no quorum", server.0)
                }
                Ok(AdminAnswer::Authority(answer)) => return Ok((server, answer)),
                Ok(_) => {
                    return Err(RequestError::Malformed(format!(
                        "metadata server {} sent an answer of another kind",
                        server.0
                    )));
                }
                Err(failure) => format!("metadata server {}: {failure}", server.0),
            };
            if started.elapsed() >= timeout {
                return Err(RequestError::Unavailable { waited: started.elapsed(), detail });
            }
            at = next_server(at, servers.len());
            tokio::time::sleep(AUTHORITY_PAUSE).await;
        }
    }

    /// Has the metadata servers sign another's public key. A server's certificate expires; a client's lasts as long as
    /// its credential. `None`: they have no signing key.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn certify(
        &self,
        holder: Holder,
        application: Application,
        timeout: Duration,
    ) -> Result<Option<Certified>, RequestError> {
        match self.ask_authority(AuthorityRequest::Issue { holder, application }, timeout).await? {
            (_, AuthorityAnswer::Certified(certified)) => Ok(Some(certified)),
            _ => Ok(None),
        }
    }

    /// Like [`Self::certify`], for a new key.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn issue(&self, who: PeerIdentity, timeout: Duration) -> Result<Option<Issued>, RequestError> {
        let applicant = Applicant::new().map_err(|error| RequestError::Identity(error.to_string()))?;
        let certified = self.certify(who.into(), applicant.application(), timeout).await?;
        Ok(certified.map(|certified| applicant.complete(certified)))
    }

    /// Asks one server about itself. `None`: it does not answer.
    pub async fn ask_server(&self, server: ServerId, request: AdminRequest, timeout: Duration) -> Option<AdminAnswer> {
        self.transport.admin(server, request, timeout).await.ok()
    }

    /// Asks one storage node about what it holds. `None`: it does not answer.
    pub async fn ask_storage(
        &self,
        node: NodeId,
        address: &str,
        request: AdminRequest,
        timeout: Duration,
    ) -> Option<AdminAnswer> {
        self.transport.admin_storage(node, address, request, timeout).await.ok()
    }

    /// Sends an administrator's chunk request to a storage node. `None`: it does not answer.
    pub async fn ask_primary(
        &self,
        node: NodeId,
        address: &str,
        request: &ChunkRequest,
        payload: bytes::Bytes,
        timeout: Duration,
    ) -> Option<ChunkAnswer> {
        self.transport.chunk(node, address, request, payload, timeout).await
    }

    /// The build that a server announces. `None`: it is unreachable.
    pub async fn build_of(&self, member: &Member, timeout: Duration) -> Option<Build> {
        // Any request opens the connection, whose hello carries the build.
        let asked = match member {
            Member::Metadata(server) => self.transport.admin(*server, AdminRequest::ServerStatus, timeout),
            Member::Storage(node, at) => self.transport.admin_storage(*node, at, AdminRequest::ServerStatus, timeout),
        };
        match asked.await {
            Err(Failure::Incompatible(builds)) => Some(builds.theirs),
            Ok(_) | Err(_) => self.transport.build_of(member),
        }
    }

    /// The known metadata servers: those in the cluster file, and those learned since.
    pub fn servers(&self) -> Vec<ServerId> {
        self.servers.read().clone()
    }

    /// Adds metadata servers to the known ones.
    pub fn learn(&self, found: &BTreeMap<ServerId, String>) {
        self.transport.learn(found);
        self.add_servers(found.keys().copied());
    }

    /// Only appends, so that indices into the list stay valid.
    fn add_servers(&self, found: impl IntoIterator<Item = ServerId>) {
        let mut servers = self.servers.write();
        let new: Vec<ServerId> = found.into_iter().filter(|id| !servers.contains(id)).collect();
        servers.extend(new);
    }
}

//! The connection to the API server, with a deadline on every request, and this crate's errors.

use holdfast_telemetry::http::ListenError;
use holdfast_volume::VolumeError;
use kube::api::{ListParams, ObjectList};
use kube::{Client, Config};
use std::sync::OnceLock;
use std::time::Duration;

/// How long one request may take. Short, so that a connection to a dead API server is given up within a failover.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Objects in one page of a list: small enough for [`TIMEOUT`].
const PAGE: u32 = 200;

/// The API server's host. Pods usually get an address, but a kubeconfig file and some providers give a name.
static HOST: OnceLock<String> = OnceLock::new();

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There are no credentials for an API server.
    #[error("cannot find Kubernetes; run this in a pod with a service account, or set KUBECONFIG: {0}")]
    NoCluster(Box<kube::Error>),
    /// The API server refused a request, or is unreachable.
    #[error("cannot {what}: {source}")]
    Api {
        /// The request.
        what: &'static str,
        /// The cause.
        source: Box<kube::Error>,
    },
    /// The API server did not answer. The request may have taken effect.
    #[error("cannot {0}: the API server did not answer within {TIMEOUT:?}")]
    Timeout(&'static str),
    /// This replica is not the leader.
    #[error("this replica no longer leads")]
    Deposed,
    /// The Holdfast cluster refused a request, or is unreachable.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The same, for a request that is not about a volume.
    #[error(transparent)]
    Cluster(#[from] holdfast_client::RequestError),
    /// Why a node plugin cannot have its identity.
    #[error("{0}")]
    Identity(String),
    /// The telemetry address cannot be bound.
    #[error(transparent)]
    Telemetry(#[from] ListenError),
}

impl Error {
    /// Whether the object has changed or gone since it was read. The caller reads it again.
    pub(crate) fn is_outdated(&self) -> bool {
        let Self::Api { source, .. } = self else { return false };
        matches!(&**source, kube::Error::Api(status) if [404, 409].contains(&status.code))
    }
}

/// Connects with the kubeconfig file if there is one, and otherwise with the pod's service account.
pub(crate) async fn connect() -> Result<Client, Error> {
    let no_cluster = |error| Error::NoCluster(Box::new(error));
    let config = Config::infer().await.map_err(kube::Error::InferConfig).map_err(no_cluster)?;
    if let Some(host) = config.cluster_url.host() {
        HOST.get_or_init(|| host.trim_matches(['[', ']']).to_owned());
    }
    Client::try_from(config).map_err(no_cluster)
}

/// Awaits a request. `what` completes the sentence "cannot ...".
pub(crate) async fn call<T>(what: &'static str, request: impl Future<Output = kube::Result<T>>) -> Result<T, Error> {
    tokio::select! {
        biased;
        answer = Box::pin(request) => answer.map_err(|error| Error::Api { what, source: Box::new(error) }),
        () = until_overdue() => Err(Error::Timeout(what)),
    }
}

/// Lists objects in pages, and returns what `keep` makes of them. In a large cluster, a list in one request would
/// miss its deadline at every attempt.
pub(crate) async fn list<T: Clone, U, F: Future<Output = kube::Result<ObjectList<T>>>>(
    what: &'static str,
    which: ListParams,
    request: impl Fn(ListParams) -> F,
    keep: impl Fn(T) -> Option<U>,
) -> Result<Vec<U>, Error> {
    let mut kept = Vec::new();
    let mut page = which.limit(PAGE);
    loop {
        let listed = call(what, request(page.clone())).await?;
        kept.extend(listed.items.into_iter().filter_map(&keep));
        page.continue_token = listed.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok(kept);
        }
    }
}

/// Waits for [`TIMEOUT`], and then for as long as a lookup of the API server takes. Each new connection begins with
/// one, and while the first name server is down, that alone takes 5 s.
async fn until_overdue() {
    tokio::time::sleep(TIMEOUT).await;
    if let Some(host) = HOST.get() {
        let _ = tokio::time::timeout(holdfast_rpc::LOOKUP_MAX, tokio::net::lookup_host((host.as_str(), 0))).await;
    }
}

//! The node plugin's side: obtains the files that the plugin and its mounts use, and notices when they are outdated.
//!
//! ```text
//! STATE/identity/NAMESPACE.NAME/   the node's own key, certificate and cluster.toml; a reboot needs no controller
//! RUN/identity/NAMESPACE.NAME/     the shared keys, in memory, until the cluster issues credentials
//! ```
//! The two have different paths, because a running mount must keep the identity that opened its session. Each directory
//! is complete if it has its `cluster.toml`.

use super::bootstrap::{Bootstrap, SHARED};
use super::request::{Outcome, Plugins, outcome};
use crate::api::{self, Error, call};
use backon::Retryable;
use holdfast_client::{Cluster, ClusterFile, RequestError, TlsFiles};
use holdfast_rpc::ca::{Applicant, Issued};
use holdfast_rpc::{files, signing_request};
use holdfast_telemetry::http::{self, Health};
use holdfast_wire::authority::{Certified, Trust};
use holdfast_wire::metadata::{MetadataError, Request};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use std::fmt::Display;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CLUSTER_FILE: &str = "cluster.toml";
/// The pause between attempts while the plugin has no identity, and after a denial.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_DENIED: Duration = Duration::from_mins(1);
/// The pause between two checks of an identity.
const CHECK: Duration = Duration::from_secs(5);
/// A node with its own identity reads the Secret at every so many checks, which spares the API server.
const CHECKS_PER_READ: u64 = 12;

/// Which identity a plugin has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentityKind {
    /// Its node's own.
    Own,
    /// The keys that all nodes shared in release 0.1.0.
    Shared,
}

/// One node plugin's identity.
pub struct NodeIdentity {
    client: Client,
    plugins: Plugins,
    own: PathBuf,
    shared: PathBuf,
    waiting: Arc<WaitReason>,
}

/// What the plugin waits for.
#[derive(Default)]
struct WaitReason(Mutex<String>);

impl WaitReason {
    fn set(&self, reason: impl Display) {
        let reason = reason.to_string();
        if std::mem::replace(&mut *self.0.lock(), reason.clone()) != reason {
            tracing::info!(reason, "this node has no credential yet");
        }
    }
}

impl Health for WaitReason {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        Err(format!("this node has no credential yet: {}", self.0.lock()))
    }
}

fn failed(error: impl Display) -> Error {
    Error::Identity(error.to_string())
}

/// Writes a file that only root can read, if it differs.
fn put(path: &Path, text: &str) -> Result<(), Error> {
    if std::fs::read_to_string(path).is_ok_and(|has| has == text) {
        return Ok(());
    }
    let directory = path.parent().unwrap_or(path);
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| failed(format_args!("cannot create {}: {error}", directory.display())))?;
    files::replace(path, text.as_bytes(), files::PRIVATE).map_err(failed)
}

impl NodeIdentity {
    /// `name` is that of the plugins' Secret and service account. `state` survives a reboot, and `run` is in memory.
    ///
    /// # Errors
    /// [`Error::NoCluster`].
    pub async fn connect(name: String, state: &Path, run: &Path) -> Result<Self, Error> {
        let client = api::connect().await?;
        let plugins = Plugins { namespace: client.default_namespace().into(), name };
        let [own, shared] =
            [state, run].map(|base| base.join("identity").join(format!("{}.{}", plugins.namespace, plugins.name)));
        Ok(Self { client, plugins, own, shared, waiting: Arc::default() })
    }

    /// The cluster file of an identity.
    pub fn cluster_file(&self, kind: IdentityKind) -> PathBuf {
        (if kind == IdentityKind::Own { &self.own } else { &self.shared }).join(CLUSTER_FILE)
    }

    /// Waits until the node has an identity, and serves `/healthz` and `/readyz` at `telemetry` meanwhile.
    ///
    /// # Errors
    /// [`Error::Telemetry`].
    pub async fn obtain(&self, telemetry: &str) -> Result<IdentityKind, Error> {
        let endpoint = http::serve(telemetry, Default::default(), self.waiting.clone()).await?;
        let attempts = (|| self.attempt()).retry(std::iter::repeat(PAUSE));
        let kind = attempts.notify(|error, _| self.waiting.set(error)).await?;
        if let Some(endpoint) = endpoint {
            endpoint.close().await;
        }
        Ok(kind)
    }

    async fn read(&self) -> Result<Bootstrap, Error> {
        let (_, content) = Bootstrap::read(&self.client, &self.plugins.name).await?;
        content.ok_or_else(|| failed("the CSI controller has not filled the node plugins' Secret; see its log"))
    }

    async fn attempt(&self) -> Result<IdentityKind, Error> {
        let read = self.read().await;
        match &read {
            Ok(bootstrap) => self.follow(bootstrap)?,
            // The Secret is new, so the local files may be those of an earlier cluster.
            Err(error @ Error::Identity(_)) => return Err(failed(error)),
            Err(_) => {}
        }
        let has = |kind| self.cluster_file(kind).exists();
        if has(IdentityKind::Own) {
            return Ok(IdentityKind::Own);
        }
        if self.has_shared_keys() {
            return Ok(IdentityKind::Shared);
        }
        read?;
        self.enroll().await?;
        Ok(IdentityKind::Own)
    }

    fn has_shared_keys(&self) -> bool {
        self.cluster_file(IdentityKind::Shared).exists() && SHARED.iter().all(|name| self.shared.join(name).exists())
    }

    /// Updates the local files from the Secret, and discards an identity that it has outdated.
    fn follow(&self, bootstrap: &Bootstrap) -> Result<(), Error> {
        if let Some(texts) = &bootstrap.shared {
            put(&self.shared.join(&bootstrap.cluster.tls.authority), &bootstrap.roots)?;
            SHARED.iter().zip(texts).try_for_each(|(name, text)| put(&self.shared.join(name), text))?;
            put(&self.cluster_file(IdentityKind::Shared), &bootstrap.cluster.to_toml())?;
        } else if self.shared.join("admin").exists() {
            // The client's key stays for the mounts that use it.
            std::fs::remove_dir_all(self.shared.join("admin")).map_err(failed)?;
        }
        // The plugin follows a rotation of the authority by itself, unless the node was off.
        let generation = |roots: &str| Trust::parse_roots(roots).0;
        let is_current = ClusterFile::load(&self.cluster_file(IdentityKind::Own)).is_ok_and(|own| {
            let roots = std::fs::read_to_string(&own.tls.authority).unwrap_or_default();
            own.cluster == bootstrap.cluster.cluster
                && generation(&roots) >= generation(&bootstrap.roots)
                && Issued::load(&self.own).is_ok()
        });
        if is_current { self.describe_cluster(bootstrap) } else { self.discard() }
    }

    fn describe_cluster(&self, bootstrap: &Bootstrap) -> Result<(), Error> {
        let tls = TlsFiles { authority: "ca.pem".into(), certificate: "cert.pem".into(), key: "key.pem".into() };
        put(&self.cluster_file(IdentityKind::Own), &ClusterFile { tls, ..bootstrap.cluster.clone() }.to_toml())
    }

    fn discard(&self) -> Result<(), Error> {
        match std::fs::remove_file(self.cluster_file(IdentityKind::Own)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        }
    }

    /// Makes a key, and waits for its certificate.
    async fn enroll(&self) -> Result<(), Error> {
        let applicant = Applicant::new().map_err(failed)?;
        let requests = Api::<CertificateSigningRequest>::all(self.client.clone());
        let how = PostParams::default();
        let request = self.plugins.request(signing_request::write(&applicant).map_err(failed)?);
        let name = call("create a signing request", requests.create(&how, &request)).await?.name_any();
        let certificate = loop {
            match call("read the signing request", requests.get(&name)).await.map(|request| outcome(&request)) {
                Ok(Outcome::Issued(certificate)) => break certificate,
                Ok(Outcome::Pending) => self.waiting.set(format_args!("the CSI controller has not signed {name}")),
                Ok(Outcome::Denied(reason)) => {
                    let denial = format!("signing request {name} was denied: {reason}");
                    self.waiting.set(&denial);
                    tokio::time::sleep(PAUSE_DENIED).await;
                    return Err(failed(denial));
                }
                Err(error) if error.is_outdated() => return Err(error),
                Err(error) => self.waiting.set(error),
            }
            tokio::time::sleep(PAUSE).await;
        };
        let bootstrap = self.read().await?;
        let issued = applicant.complete(Certified { certificate, roots: bootstrap.roots.clone() });
        issued.identity().map_err(failed)?;
        for (name, text) in [("key.pem", &issued.key), ("ca.pem", &issued.authority), ("cert.pem", &issued.certificate)]
        {
            put(&self.own.join(name), text)?;
        }
        self.describe_cluster(&bootstrap)
    }

    /// Keeps the files current, and returns when the plugin must start again to get another identity: the cluster has
    /// begun to issue credentials, or refuses this one.
    pub async fn outdated(&self, kind: IdentityKind) {
        let own = ClusterFile::load(&self.cluster_file(kind)).ok().filter(|_| kind == IdentityKind::Own);
        let cluster = own.and_then(|file| Cluster::connect(&file).ok());
        for check in 1_u64.. {
            tokio::time::sleep(CHECK).await;
            let mut updated = Ok(());
            if let Some(cluster) = &cluster
                && is_refused(cluster).await
            {
                updated = self.discard();
            } else if kind == IdentityKind::Shared || check.is_multiple_of(CHECKS_PER_READ) {
                updated = self.read().await.and_then(|bootstrap| self.follow(&bootstrap));
            }
            if let Err(error) = updated {
                tracing::debug!(%error, "cannot update this node's identity");
            }
            let is_kept = match kind {
                IdentityKind::Own => self.cluster_file(kind).exists(),
                IdentityKind::Shared => self.has_shared_keys(),
            };
            if !is_kept {
                return;
            }
        }
    }
}

/// Whether the cluster refuses a request that every valid node plugin may make. No volume has that name.
async fn is_refused(cluster: &Cluster) -> bool {
    let answer = cluster.request(Request::DescribeVolume { name: "/".into() }, CHECK).await;
    matches!(answer, Err(RequestError::Refused(MetadataError::Denied { .. })))
}

//! The CSI controller's side: fills the node plugins' Secret, answers their requests, and revokes and unregisters
//! deleted nodes. All replicas do this at once, because every step is idempotent or conditional.

use super::bootstrap::{Bootstrap, SHARED};
use super::request::{Outcome, Plugins, condition, outcome};
use crate::api::{self, Error, call};
use holdfast_client::{Cluster, ClusterFile, list_credentials};
use holdfast_rpc::ca::Applicant;
use holdfast_rpc::signing_request;
use holdfast_volume::{Cluster as _, VolumeError, Volumes};
use holdfast_wire::authority::{AuthorityAnswer, AuthorityRequest, Holder};
use holdfast_wire::credential::{Credential, CredentialState, NewCredential, Scope};
use holdfast_wire::metadata::{Request, Response};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, PostParams};
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The pause between two looks at the requests, which a plugin's first start waits for.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause between two updates of the Secret, once the cluster issues credentials.
const REFRESH: Duration = Duration::from_secs(30);
/// The pause between two looks for deleted nodes. A node must be missing at both.
const SWEEP: Duration = Duration::from_mins(5);
/// How often the cluster must lack a signing key before that counts. A server that has just started may not have it.
const KEY_ATTEMPTS: u32 = 3;
/// How long the cluster may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Issues the credentials of one release's node plugins.
pub struct Issuer {
    client: Client,
    plugins: Plugins,
    /// The path of the controller's cluster file, which changes with its Secret.
    cluster_file: PathBuf,
    volumes: Volumes<Cluster>,
    /// Once the cluster issues credentials: the end of their names, and when the Secret was last updated. The suffix
    /// comes from the Secret's uid, so that several Kubernetes clusters can use one Holdfast cluster.
    issuing: Option<(String, Instant)>,
    swept: Instant,
    /// The credentials whose nodes were missing at the last sweep.
    orphans: BTreeSet<String>,
}

impl Issuer {
    /// `name` is that of the plugins' Secret and service account. `volumes` are those of the CSI driver.
    ///
    /// # Errors
    /// [`Error::NoCluster`].
    pub async fn connect(name: String, cluster_file: PathBuf, volumes: Volumes<Cluster>) -> Result<Self, Error> {
        let client = api::connect().await?;
        let plugins = Plugins { namespace: client.default_namespace().into(), name };
        let issuing = None;
        let swept = Instant::now();
        let orphans = BTreeSet::new();
        Ok(Self { client, plugins, cluster_file, volumes, issuing, swept, orphans })
    }

    /// Works for ever, and logs each problem once.
    pub async fn run(mut self) {
        let mut logged = None;
        loop {
            let problem = self.round().await.err().filter(|error| !error.is_outdated()).map(|error| error.to_string());
            if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
                tracing::warn!(problem, "cannot give the node plugins their own credentials yet");
            }
            logged = problem;
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn round(&mut self) -> Result<(), Error> {
        if self.issuing.as_ref().is_none_or(|(_, refreshed)| refreshed.elapsed() >= REFRESH) {
            self.refresh().await?;
        }
        let Some((suffix, _)) = self.issuing.clone() else { return Ok(()) };
        if self.swept.elapsed() >= SWEEP {
            self.swept = Instant::now();
            self.sweep(&suffix).await?;
        }
        self.answer_all(&suffix).await
    }

    async fn ask(&self, request: Request) -> Result<Response, Error> {
        Ok(self.volumes.cluster().request(request, PATIENCE).await?)
    }

    /// The cluster's authorities if it can issue credentials, and otherwise the command that it waits for.
    async fn roots(&self) -> Result<Result<String, &'static str>, Error> {
        let cluster = self.volumes.cluster();
        if cluster.status().await.map_err(|error| Error::Identity(error.to_string()))?.groups_total == 0 {
            return Err(Error::Identity("the pool is not formed yet".into()));
        }
        // Any credential may ask for a certificate of its own, which comes with the authorities. Its key is dropped.
        let trial = Applicant::new().map_err(|error| Error::Identity(error.to_string()))?.application();
        for _ in 0..KEY_ATTEMPTS {
            let (_, answer) = cluster.ask_authority(AuthorityRequest::Renew(trial.clone()), PATIENCE).await?;
            if let AuthorityAnswer::Certified(certified) = answer {
                return Ok(Ok(certified.roots));
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(Err("holdfast admin ca import"))
    }

    /// Updates the Secret. Fails after that if the cluster cannot issue credentials.
    async fn refresh(&mut self) -> Result<(), Error> {
        let (secret, present) = Bootstrap::read(&self.client, &self.plugins.name).await?;
        let file = ClusterFile::load(&self.cluster_file).map_err(|error| Error::Identity(error.to_string()))?;
        let present = present.filter(|present| present.cluster.cluster == file.cluster);
        let roots = self.roots().await?;
        if self.issuing.is_none() {
            // Plugins with their own credentials cannot do this when they register.
            self.volumes.repair_registry().await?;
        }
        let wanted = match (&roots, &present) {
            (Ok(roots), _) => Bootstrap::new(file, roots.clone(), None),
            (Err(_), Some(present)) if present.shared.is_none() => present.clone(),
            (Err(_), _) => with_shared_keys(file)?,
        };
        let suffix = format!("@{:.8}", secret.uid().unwrap_or_default());
        if present.as_ref() != Some(&wanted) {
            wanted.write(&self.client, secret).await?;
        }
        roots.map_err(|command| Error::Identity(format!("the cluster issues none until you run `{command}`")))?;
        self.issuing = Some((suffix, Instant::now()));
        Ok(())
    }

    fn requests(&self) -> Api<CertificateSigningRequest> {
        Api::all(self.client.clone())
    }

    /// Answers the pending requests. One that fails does not hold up the others.
    async fn answer_all(&self, suffix: &str) -> Result<(), Error> {
        let ours = ListParams::default().fields(&format!("spec.signerName={}", self.plugins.signer()));
        let requests = &self.requests();
        let page = |page| async move { requests.list(&page).await };
        let if_pending = |request| (outcome(&request) == Outcome::Pending).then_some(request);
        let pending = api::list("list the signing requests", ours, page, if_pending).await?;
        let nodes: BTreeSet<&str> = pending.iter().filter_map(|request| self.plugins.node_of(request).ok()).collect();
        if !nodes.is_empty() {
            // Before a node has its certificate, because it must then reach what it has mounted with the shared keys.
            self.volumes.publish_existing(&nodes).await?;
        }
        let mut result = Ok(());
        for request in &pending {
            result = result.and(self.answer(request.clone(), suffix).await);
        }
        result
    }

    async fn answer(&self, request: CertificateSigningRequest, suffix: &str) -> Result<(), Error> {
        let checked = self.plugins.node_of(&request).and_then(|node| {
            let application = signing_request::read(&request.spec.request.0).map_err(|error| error.to_string())?;
            Ok((node.to_owned(), application))
        });
        let (node, application) = match checked {
            Ok(checked) => checked,
            Err(reason) => return self.deny(request, reason).await,
        };
        match self.volumes.register_node(&node).await {
            Err(VolumeError::Invalid { reason }) => return self.deny(request, reason).await,
            registered => registered?,
        }
        let name = format!("node/{node}{suffix}");
        let scope = Scope::Node { node: node.clone() };
        let new = NewCredential { name, scope, lifetime_seconds: None, nonce: 0 };
        let created = credentials(self.ask(Request::CreateCredential(new)).await?).pop();
        let id = created.ok_or_else(|| Error::Identity("the leader returned no credential".into()))?.id;
        let certified = self.volumes.cluster().certify(Holder::Client(id.0), application, PATIENCE).await?;
        let certified = certified.ok_or_else(|| Error::Identity("the cluster has no signing key".into()))?;
        let mut request = self.decide(request, "Approved", format!("it comes from the plugin on node {node}")).await?;
        request.status.get_or_insert_default().certificate = Some(ByteString(certified.certificate.into()));
        let name = request.name_any();
        let requests = self.requests();
        let how = PostParams::default();
        call("store a certificate", requests.replace_status(&name, &how, &request)).await?;
        tracing::info!(node, "issued a node plugin's certificate");
        Ok(())
    }

    async fn deny(&self, request: CertificateSigningRequest, reason: String) -> Result<(), Error> {
        tracing::warn!(request = request.name_any(), user = request.spec.username, reason, "denied a signing request");
        // An approval is final. Another replica or an administrator may have given it.
        let kind = if condition(&request, "Approved").is_some() { "Failed" } else { "Denied" };
        self.decide(request, kind, reason).await.map(drop)
    }

    /// Adds a condition to a request, unless the request has it.
    async fn decide(
        &self,
        mut request: CertificateSigningRequest,
        kind: &str,
        message: String,
    ) -> Result<CertificateSigningRequest, Error> {
        if condition(&request, kind).is_some() {
            return Ok(request);
        }
        request.status.get_or_insert_default().conditions.get_or_insert_default().push(
            CertificateSigningRequestCondition {
                type_: kind.into(),
                status: "True".into(),
                reason: Some("HoldfastController".into()),
                message: Some(message),
                ..Default::default()
            },
        );
        let name = request.name_any();
        let requests = self.requests();
        let how = PostParams::default();
        call("decide a signing request", requests.replace_subresource("approval", &name, &how, &request)).await
    }

    async fn sweep(&mut self, suffix: &str) -> Result<(), Error> {
        let all = list_credentials(self.volumes.cluster(), PATIENCE).await?;
        let nodes = &Api::<Node>::all(self.client.clone());
        let page = |page| async move { nodes.list_metadata(&page).await };
        let nodes = api::list("list the nodes", ListParams::default(), page, |node| node.metadata.name).await?;
        let nodes = nodes.into_iter().collect();
        let departed = departed(&all, suffix, &nodes);
        let before = std::mem::replace(&mut self.orphans, orphans(all, suffix, &nodes));
        for name in before.intersection(&self.orphans) {
            self.ask(Request::RevokeCredential { name: name.clone() }).await?;
            tracing::info!(credential = name, "revoked the credential of a deleted node");
        }
        Ok(self.volumes.forget_nodes(&departed).await?)
    }
}

fn credentials(response: Response) -> Vec<Credential> {
    if let Response::Credentials(credentials) = response { credentials } else { Vec::new() }
}

/// The names of this release's valid credentials whose nodes do not exist.
fn orphans(mut all: Vec<Credential>, suffix: &str, nodes: &BTreeSet<String>) -> BTreeSet<String> {
    all.retain(|credential| credential.standing == CredentialState::Valid && credential.name.ends_with(suffix));
    all.retain(|credential| matches!(&credential.scope, Scope::Node { node } if !nodes.contains(node)));
    all.into_iter().map(|credential| credential.name).collect()
}

/// The nodes that do not exist, and whose credentials an earlier sweep has revoked.
fn departed(all: &[Credential], suffix: &str, nodes: &BTreeSet<String>) -> BTreeSet<String> {
    let revoked = all.iter().filter(|known| known.standing != CredentialState::Valid && known.name.ends_with(suffix));
    let missing = |known: &Credential| match &known.scope {
        Scope::Node { node } if !nodes.contains(node) => Some(node.clone()),
        _ => None,
    };
    revoked.filter_map(missing).collect()
}

/// What node plugins had in release 0.1.0. Nothing else works before the cluster issues credentials.
fn with_shared_keys(file: ClusterFile) -> Result<Bootstrap, Error> {
    let read = |path: &Path| {
        std::fs::read_to_string(path)
            .map_err(|error| Error::Identity(format!("cannot read {}: {error}", path.display())))
    };
    let directory = file.tls.certificate.parent().and_then(Path::parent).unwrap_or(Path::new(""));
    let shared = SHARED.into_iter().map(|name| read(&directory.join(name))).collect::<Result<_, _>>()?;
    let roots = read(&file.tls.authority)?;
    Ok(Bootstrap::new(file, roots, Some(shared)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::credential::CredentialId;

    #[test]
    fn only_this_releases_credentials_of_missing_nodes_are_orphans() {
        let credential = |name: &str, node: &str, standing| Credential {
            id: CredentialId(0),
            name: name.into(),
            scope: Scope::Node { node: node.into() },
            standing,
            created: None,
            seconds_left: None,
            sessions: 0,
            extensions: Default::default(),
        };
        let all = vec![
            credential("node/a@1", "a", CredentialState::Valid),
            credential("node/b@1", "b", CredentialState::Valid),
            credential("node/c@1", "c", CredentialState::Revoked),
            credential("node/d@2", "d", CredentialState::Valid),
        ];
        assert_eq!(departed(&all, "@1", &["a".to_owned()].into()), ["c".to_owned()].into());
        assert_eq!(departed(&all, "@1", &["c".to_owned()].into()), BTreeSet::new(), "it has come back");
        assert_eq!(orphans(all, "@1", &["a".to_owned()].into()), ["node/b@1".to_owned()].into());
    }
}

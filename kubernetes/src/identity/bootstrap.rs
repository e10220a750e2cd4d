//! The Secret that tells node plugins where the cluster is and whom to trust. The CSI controller fills it.

use crate::api::{Error, call};
use holdfast_client::{ClusterFile, TlsFiles};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use std::collections::BTreeMap;
use std::path::Path;

const CLUSTER_FILE: &str = "cluster.toml";
const ROOTS: &str = "ca.pem";
/// The shared keys, by their paths in a cluster's directory. The Secret has a dot in place of the slash.
pub(super) const SHARED: [&str; 4] = ["client/cert.pem", "client/key.pem", "admin/cert.pem", "admin/key.pem"];

/// The Secret's content.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Bootstrap {
    /// The cluster's id and addresses. It names the files of `client/`.
    pub(super) cluster: ClusterFile,
    /// The text of `ca.pem`.
    pub(super) roots: String,
    /// The texts of [`SHARED`], until the cluster can issue credentials.
    pub(super) shared: Option<Vec<String>>,
}

impl Bootstrap {
    pub(super) fn new(cluster: ClusterFile, roots: String, shared: Option<Vec<String>>) -> Self {
        let tls = TlsFiles { authority: "client/ca.pem".into(), certificate: SHARED[0].into(), key: SHARED[1].into() };
        Self { cluster: ClusterFile { tls, ..cluster }, roots, shared }
    }

    /// Reads the Secret `name`. Its content is `None` until a controller has filled it.
    pub(super) async fn read(client: &Client, name: &str) -> Result<(Secret, Option<Self>), Error> {
        let secret = call("read the node plugins' Secret", Api::default_namespaced(client.clone()).get(name)).await?;
        let content = Self::parse(&secret);
        Ok((secret, content))
    }

    fn parse(secret: &Secret) -> Option<Self> {
        let text = |key: &str| String::from_utf8(secret.data.as_ref()?.get(&key.replace('/', "."))?.0.clone()).ok();
        let cluster = ClusterFile::parse(&text(CLUSTER_FILE)?, Path::new(CLUSTER_FILE)).ok()?;
        Some(Self::new(cluster, text(ROOTS)?, SHARED.into_iter().map(text).collect()))
    }

    /// Replaces the Secret's content, unless the Secret has changed since it was `seen`.
    pub(super) async fn write(&self, client: &Client, seen: Secret) -> Result<(), Error> {
        let public = [(CLUSTER_FILE, self.cluster.to_toml()), (ROOTS, self.roots.clone())];
        let files = public.into_iter().chain(SHARED.into_iter().zip(self.shared.iter().flatten().cloned()));
        let data: BTreeMap<_, _> = files.map(|(key, text)| (key.replace('/', "."), ByteString(text.into()))).collect();
        let name = seen.metadata.name.clone().unwrap_or_default();
        let secrets = Api::default_namespaced(client.clone());
        let secret = Secret { data: Some(data), ..seen };
        call("update the node plugins' Secret", secrets.replace(&name, &Default::default(), &secret)).await.map(drop)
    }
}

//! The API calls of the chart's hooks, which create and change a cluster's servers, look up zones and guard an uninstall.

use crate::api::{self, Error, call};
use crate::objects::{self, LOST};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const ZONE: &str = "topology.kubernetes.io/zone";

/// The keys and contents of a Secret.
pub type Files = BTreeMap<String, Vec<u8>>;

/// A connection to Kubernetes, in the namespace of this pod.
pub struct Kubernetes {
    client: Client,
}

/// The zone of a node with these labels, if it has one.
pub fn zone(labels: &BTreeMap<String, String>) -> Option<String> {
    labels.get(ZONE).filter(|zone| !zone.is_empty()).cloned()
}

fn unless_gone<T>(result: Result<T, Error>) -> Result<(), Error> {
    result.map(drop).or_else(|error| if error.is_outdated() { Ok(()) } else { Err(error) })
}

impl Kubernetes {
    /// Connects with the pod's service account.
    ///
    /// # Errors
    /// [`Error::NoCluster`]. All other methods fail if the API server refuses them or does not answer.
    pub async fn connect() -> Result<Self, Error> {
        Ok(Self { client: api::connect().await? })
    }

    pub fn namespace(&self) -> &str {
        self.client.default_namespace()
    }

    /// The labels of a node.
    pub async fn node_labels(&self, node: &str) -> Result<BTreeMap<String, String>, Error> {
        let node = call("read a node's labels", Api::<Node>::all(self.client.clone()).get(node)).await?;
        Ok(node.metadata.labels.unwrap_or_default())
    }

    /// Removes the labels that start with `prefix` and that the kubelets have added for this driver.
    pub async fn remove_topology_labels(&self, driver: &str, prefix: &str) -> Result<(), Error> {
        let nodes = Api::<Node>::all(self.client.clone());
        let registrations = &Api::<CSINode>::all(self.client.clone());
        let page = |page| async move { registrations.list(&page).await };
        for registration in api::list("list the nodes' drivers", ListParams::default(), page, Some).await? {
            let ours = registration.spec.drivers.iter().find(|registered| registered.name == driver);
            let Some(keys) = ours.and_then(|registered| registered.topology_keys.as_ref()) else { continue };
            let cleared: BTreeMap<&String, ()> =
                keys.iter().filter(|key| key.starts_with(prefix)).map(|key| (key, ())).collect();
            let (name, patch) = (registration.name_any(), Patch::Merge(json!({ "metadata": { "labels": cleared } })));
            unless_gone(call("remove a node's label", nodes.patch(&name, &PatchParams::default(), &patch)).await)?;
        }
        Ok(())
    }

    /// Reads a Secret, if it exists.
    pub async fn secret(&self, name: &str) -> Result<Option<Files>, Error> {
        let secret =
            call("read a Secret", Api::<Secret>::default_namespaced(self.client.clone()).get_opt(name)).await?;
        Ok(secret.map(|secret| secret.data.into_iter().flatten().map(|(key, bytes)| (key, bytes.0)).collect()))
    }

    /// Creates a Secret from a manifest with `stringData`, or replaces all of its data.
    pub async fn put_secret(&self, manifest: &Value) -> Result<(), Error> {
        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        let Some(present) = self.secret(name).await? else {
            let secret = serde_json::from_value(manifest.clone()).expect("the caller passes a Secret");
            return call("create a Secret", secrets.create(&Default::default(), &secret)).await.map(drop);
        };
        let cleared: BTreeMap<String, ()> = present.into_keys().map(|key| (key, ())).collect();
        let patch = Patch::Merge(json!({ "data": cleared, "stringData": manifest["stringData"] }));
        call("update a Secret", secrets.patch(name, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// Adds annotations to a Secret, if it exists.
    pub async fn annotate_secret(&self, name: &str, annotations: &Value) -> Result<(), Error> {
        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        unless_gone(call("annotate a Secret", secrets.patch(name, &PatchParams::default(), &patch)).await)
    }

    /// Adds annotations to a claim, if it exists.
    pub async fn annotate_claim(&self, name: &str, annotations: &Value) -> Result<(), Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
        unless_gone(call("annotate a claim", claims.patch(name, &PatchParams::default(), &patch)).await)
    }

    /// The names of the claims in the namespace.
    pub async fn claims(&self) -> Result<Vec<String>, Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        let claims = call("list the claims", claims.list_metadata(&ListParams::default())).await?;
        Ok(claims.iter().map(ResourceExt::name_any).collect())
    }

    /// The size that a claim requests, if it exists.
    pub async fn claim_size(&self, name: &str) -> Result<Option<String>, Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        let claim = call("read a claim", claims.get_opt(name)).await?;
        Ok(claim.and_then(|claim| Some(claim.spec?.resources?.requests?.remove("storage")?.0)))
    }

    /// Changes the size that a claim requests. The API server refuses unless its class can expand volumes.
    pub async fn resize_claim(&self, name: &str, bytes: u64) -> Result<(), Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        let size = if bytes.is_multiple_of(1 << 20) { format!("{}Mi", bytes >> 20) } else { bytes.to_string() };
        let patch = Patch::Merge(json!({ "spec": { "resources": { "requests": { "storage": size } } } }));
        call("enlarge a claim", claims.patch(name, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// Whether a claim is being deleted. `None` if it does not exist.
    pub async fn is_claim_terminating(&self, name: &str) -> Result<Option<bool>, Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        let claim = call("read a claim", claims.get_opt(name)).await?;
        Ok(claim.map(|claim| claim.metadata.deletion_timestamp.is_some()))
    }

    /// Deletes a claim, if it exists. Kubernetes keeps it until its pod is gone.
    pub async fn delete_claim(&self, name: &str) -> Result<(), Error> {
        let claims = Api::<PersistentVolumeClaim>::default_namespaced(self.client.clone());
        unless_gone(call("delete a claim", claims.delete(name, &DeleteParams::default())).await)
    }

    /// Deletes a pod, if it exists, without waiting for its node.
    pub async fn delete_pod(&self, name: &str) -> Result<(), Error> {
        let pods = Api::<Pod>::default_namespaced(self.client.clone());
        unless_gone(call("delete a pod", pods.delete(name, &DeleteParams::default().grace_period(0))).await)
    }

    /// Describes everything for which a node may have a volume of this driver mounted.
    pub async fn mounts(&self, driver: &str) -> Result<Vec<String>, Error> {
        let attachments = &Api::<VolumeAttachment>::all(self.client.clone());
        let page = |page| async move { attachments.list(&page).await };
        let describe = |attachment: VolumeAttachment| {
            let volume = attachment.spec.source.persistent_volume_name.unwrap_or_default();
            (attachment.spec.attacher == driver)
                .then(|| format!("volume {volume} on node {}", attachment.spec.node_name))
        };
        let mut mounts = api::list("list the volume attachments", ListParams::default(), page, describe).await?;
        // A failover has deleted these nodes' pods and attachments, but their fenced mounts are still there.
        let nodes = Api::<Node>::all(self.client.clone());
        let lost = ListParams::default().labels(LOST);
        let lost = call("list the lost nodes", nodes.list_metadata(&lost)).await?;
        mounts.extend(lost.iter().map(|node| format!("fenced volumes on the lost node {}", node.name_any())));
        let pods = &Api::<Pod>::all(self.client.clone());
        let page = |page| async move { pods.list(&page).await };
        let describe = |pod: Pod| {
            let is_inline = objects::volumes(&pod).flat_map(|volume| &volume.csi).any(|csi| csi.driver == driver);
            let namespace = pod.namespace().unwrap_or_default();
            (is_inline && objects::is_active(&pod))
                .then(|| format!("an inline volume of pod {namespace}/{}", pod.name_any()))
        };
        mounts.extend(api::list("list the pods", ListParams::default(), page, describe).await?);
        Ok(mounts)
    }
}

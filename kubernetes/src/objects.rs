//! Translates between API objects and the planner's terms: which pods may move, and how a failover shows in a Node.
//! Pure.

use crate::plan::{Generations, NodeState, Pod};
use k8s_openapi::api::core::v1::{self as core, Node, Toleration, Volume};
use kube::ResourceExt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The key of a lost node's taint, of the label by which such nodes are listed, and of the annotation with its record.
pub(crate) const LOST: &str = "holdfast.io/lost";
/// A pod opts out with this annotation or label, set to `false`.
const OPT_OUT: &str = "holdfast.io/failover";

/// What a claim is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Bound {
    /// A volume of this driver, by its id.
    Ours(String),
    /// Anything else, or nothing.
    Other,
}

/// Whether a pod may still run. A force-deleted pod that a finalizer keeps in the API does not count.
pub(crate) fn is_active(pod: &core::Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed")) && pod.metadata.deletion_grace_period_seconds != Some(0)
}

pub(crate) fn volumes(pod: &core::Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| &spec.volumes).flatten()
}

/// The name of the claim behind a pod's volume.
pub(crate) fn claim(pod: &core::Pod, volume: &Volume) -> Option<String> {
    let generic = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name_any(), volume.name));
    volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone()).or(generic)
}

/// Describes a pod, given what its claims are bound to. `None` if it has no claim of this driver.
pub(crate) fn pod(pod: &core::Pod, claims: &BTreeMap<String, Bound>, driver: &str) -> Option<Pod> {
    let mut ours = BTreeSet::new();
    let mut unfenceable = None;
    for volume in volumes(pod) {
        match claim(pod, volume).and_then(|name| claims.get(&name)) {
            Some(Bound::Ours(id)) => ours.extend([id.clone()]),
            None if needs_no_fence(pod, volume, driver) => {}
            Some(Bound::Other) | None => unfenceable = Some(&volume.name),
        }
    }
    let unfenceable = unfenceable.map(|name| format!("Holdfast cannot fence its volume {name}"));
    let stays = objection(pod).map(str::to_owned).or(unfenceable);
    let namespace = pod.namespace()?;
    let uid = pod.uid()?;
    let has_finalizer = !pod.finalizers().is_empty();
    (!ours.is_empty()).then(|| Pod { namespace, name: pod.name_any(), uid, volumes: ours, stays, has_finalizer })
}

/// Whether a zombie can change nothing in this volume that its successor sees. Unknown kinds need a fence.
fn needs_no_fence(pod: &core::Pod, volume: &Volume, driver: &str) -> bool {
    volume.empty_dir.is_some()
        // A host's directory may be on shared storage.
        || (volume.host_path.is_some() && is_read_only(pod, volume))
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
        || volume.image.is_some()
        || volume.csi.as_ref().is_some_and(|inline| inline.driver == driver || inline.read_only == Some(true))
}

/// Whether no container mounts this volume for writing.
fn is_read_only(pod: &core::Pod, volume: &Volume) -> bool {
    pod.spec.iter().all(|spec| {
        let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| &container.volume_mounts);
        let mut mounts = regular.map(|container| &container.volume_mounts).chain(ephemeral).flatten().flatten();
        mounts.all(|mount| mount.name != volume.name || mount.read_only == Some(true))
    })
}

/// Why a pod must stay, apart from its volumes.
fn objection(pod: &core::Pod) -> Option<&'static str> {
    let controller = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    let opts_out = |map: &BTreeMap<String, String>| map.get(OPT_OUT).is_some_and(|value| value != "true");
    let mut tolerations = pod.spec.iter().flat_map(|spec| &spec.tolerations).flatten();
    // A binding has no field manager. If the field has one, the template names the node, and so would a successor.
    let mut managed = pod.metadata.managed_fields.iter().flatten().filter_map(|entry| entry.fields_v1.as_ref());
    let names_node = managed.any(|fields| fields.0.pointer("/f:spec/f:nodeName").is_some());
    // The same holds without this condition, which the scheduler sets, and the kubelet once it has seen the pod.
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    let was_scheduled = conditions.any(|condition| condition.type_ == "PodScheduled");
    let objections = [
        (controller.is_none(), "it has no controller that would replace it"),
        (opts_out(pod.annotations()) || opts_out(pod.labels()), "it opts out with holdfast.io/failover"),
        (pod.labels().get("app.kubernetes.io/name").is_some_and(|name| name == "holdfast"), "it is part of Holdfast"),
        (controller.is_some_and(|owner| ["DaemonSet", "Node"].contains(&&*owner.kind)), "it belongs to its node"),
        (names_node || !was_scheduled, "its template names the node"),
        (tolerations.any(tolerates), "it tolerates the taint holdfast.io/lost, so its successor could land there"),
    ];
    objections.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason)
}

fn tolerates(toleration: &Toleration) -> bool {
    matches!(toleration.key.as_deref(), None | Some("" | LOST))
        && matches!(toleration.effect.as_deref(), None | Some("" | "NoSchedule"))
}

fn taints(node: &Node) -> impl Iterator<Item = &core::Taint> {
    node.spec.iter().flat_map(|spec| &spec.taints).flatten()
}

fn in_use(node: &Node) -> impl Iterator<Item = &String> {
    node.status.iter().flat_map(|status| &status.volumes_in_use).flatten()
}

/// The volume's id in an entry of `volumesInUse`, if it is this driver's.
fn id_in<'a>(entry: &'a str, driver: &str) -> Option<&'a str> {
    entry.strip_prefix("kubernetes.io/csi/")?.strip_prefix(driver)?.strip_prefix('^')
}

/// The part of a node's state that is in its Node object.
pub(crate) fn node_state(node: &Node, driver: &str) -> NodeState {
    let recorded = node.annotations().get(LOST).and_then(|text| serde_json::from_str(text).ok());
    NodeState {
        tainted: taints(node).any(|taint| taint.key == LOST),
        record: node.labels().contains_key(LOST).then(|| recorded.unwrap_or_default()),
        in_use: in_use(node).filter_map(|entry| id_in(entry, driver)).map(str::to_owned).collect(),
        ..NodeState::default()
    }
}

/// A merge patch that sets the taint and the record, or removes them. It fails if the node has changed.
pub(crate) fn taint_patch(node: &Node, record: Option<&Generations>) -> Value {
    let others = taints(node).filter(|taint| taint.key != LOST).map(|taint| json!(taint));
    let taints: Vec<Value> = others.chain(record.map(|_| json!({ "key": LOST, "effect": "NoSchedule" }))).collect();
    json!({
        "metadata": {
            "resourceVersion": node.resource_version(),
            "labels": { LOST: record.map(|_| "true") },
            "annotations": { LOST: record.map(|record| json!(record).to_string()) },
        },
        "spec": { "taints": taints },
    })
}

/// A merge patch of the status that reports volumes as unmounted, as the kubelet would. Kubernetes then detaches them
/// at once. Unlike the taint `out-of-service`, this touches no other volume. It fails if the node has changed.
pub(crate) fn release_patch(node: &Node, driver: &str, volumes: &BTreeSet<String>) -> Value {
    let is_kept = |entry: &&String| !id_in(entry, driver).is_some_and(|id| volumes.contains(id));
    let kept: Vec<&String> = in_use(node).filter(is_kept).collect();
    json!({ "metadata": { "resourceVersion": node.resource_version() }, "status": { "volumesInUse": kept } })
}

/// A strategic merge patch of the status that ends a pod, as its kubelet would. A Job with a pod failure policy waits
/// for that phase, and its rules can match the condition. The patch fails for another pod of the same name.
pub(crate) fn failure_patch(pod: &Pod, node: &str, now: &str) -> Value {
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "DeletionByHoldfast",
        "message": format!("Holdfast has fenced the pod's volumes on the lost node {node}"),
        "lastTransitionTime": now,
    });
    json!({ "metadata": { "uid": pod.uid }, "status": { "phase": "Failed", "conditions": [condition] } })
}

#[cfg(test)]
mod tests;

//! Carries out the failover of one node: reads its state, asks the planner, performs the steps, and reports each as a
//! Kubernetes event.
//!
//! Invariants:
//! * No step starts unless this replica leads.
//! * Each step is conditional on what was read: a resource version, a pod's UID or an attachment's generation. A
//!   request that arrives late therefore cannot hit a newer object.

use crate::api::{Error, call};
use crate::detector::NodeVerdict;
use crate::objects::{self, Bound};
use crate::plan::{self, Generations, NodeState, Pod, Step};
use crate::shared::Shared;
use holdfast_volume::{Cluster, Volumes};
use k8s_openapi::api::core::v1::{self as core, Event, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The pause before a failed step is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// The same if the object had only changed.
const REREAD: Duration = Duration::from_millis(100);
/// How often a node with nothing to do is read again while its verdict stays the same.
const IDLE: Duration = Duration::from_secs(5);

/// The reason of a Kubernetes event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    NodeLost,
    VolumeFenced,
    FailedOver,
    VolumeReleased,
    NodeReturned,
    FailoverSuspended,
    FailoverSkipped,
}

impl Reason {
    fn name(self) -> &'static str {
        match self {
            Self::NodeLost => "NodeLost",
            Self::VolumeFenced => "VolumeFenced",
            Self::FailedOver => "FailedOver",
            Self::VolumeReleased => "VolumeReleased",
            Self::NodeReturned => "NodeReturned",
            Self::FailoverSuspended => "FailoverSuspended",
            Self::FailoverSkipped => "FailoverSkipped",
        }
    }
}

/// The failover of one node. It keeps only caches.
pub(crate) struct Failover<C> {
    shared: Arc<Shared>,
    volumes: Volumes<C>,
    name: String,
    /// The bindings of each present pod's claims, by the pod's UID. They cannot change while the pod is on a node.
    claims: BTreeMap<String, BTreeMap<String, Bound>>,
    /// The UIDs of the objects whose lack of a failover has been reported.
    reported: BTreeSet<String>,
}

impl<C: Cluster> Failover<C> {
    pub(crate) fn new(shared: Arc<Shared>, volumes: Volumes<C>, name: String) -> Self {
        Self { shared, volumes, name, claims: BTreeMap::new(), reported: BTreeSet::new() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            match self.advance().await {
                Ok(None) => {}
                Ok(Some(verdict)) => {
                    let since = Instant::now();
                    while since.elapsed() < IDLE && self.shared.verdict(&self.name) == verdict {
                        tokio::time::sleep(REREAD).await;
                    }
                }
                Err(error) if error.is_outdated() => tokio::time::sleep(REREAD).await,
                Err(error) => {
                    tracing::warn!(node = self.name, %error, "a failover step failed; retrying");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// Performs one batch of steps. Returns the verdict if there was nothing to do.
    async fn advance(&mut self) -> Result<Option<NodeVerdict>, Error> {
        let (node, state) = self.read().await?;
        let verdict = self.shared.verdict(&self.name);
        self.report_inaction(verdict, &node, &state);
        let steps = plan::next_steps(verdict, &state);
        let mut result = Ok(steps.is_empty().then_some(verdict));
        for step in steps {
            if !self.shared.leads() {
                return Err(Error::Deposed);
            }
            // A step that keeps failing, such as a deletion that a webhook denies, must not hold up the others.
            if let Err(error) = self.perform(&node, step).await {
                result = Err(error);
            }
        }
        result
    }

    async fn read(&mut self) -> Result<(Node, NodeState), Error> {
        let client = self.shared.client();
        let driver = self.shared.driver().to_owned();
        let node = call("read a node", Api::<Node>::all(client.clone()).get(&self.name)).await?;
        let mut state = objects::node_state(&node, &driver);
        let here = ListParams::default().fields(&format!("spec.nodeName={}", self.name));
        let pods = call("list a node's pods", Api::<core::Pod>::all(client).list(&here)).await?.items;
        self.claims.retain(|uid, _| pods.iter().any(|pod| pod.metadata.uid.as_ref() == Some(uid)));
        for pod in pods.iter().filter(|pod| objects::is_active(pod)) {
            let uid = pod.uid().unwrap_or_default();
            if !self.claims.contains_key(&uid) {
                let bindings = self.bindings(pod).await?;
                self.claims.insert(uid.clone(), bindings);
            }
            state.pods.extend(objects::pod(pod, &self.claims[&uid], &driver));
        }
        // Last, so that as little time as possible passes between this proof of the fence and the steps that need it.
        let ids: BTreeSet<String> =
            state.pods.iter().flat_map(|pod| &pod.volumes).chain(&state.in_use).cloned().collect();
        for id in ids {
            let Some(attachment) = self.volumes.unfenced(&id, &self.name).await? else { continue };
            state.ending.extend(attachment.ends_at.map(|_| id.clone()));
            state.attached.insert(id, attachment.generation);
        }
        Ok((node, state))
    }

    async fn bindings(&self, pod: &core::Pod) -> Result<BTreeMap<String, Bound>, Error> {
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(self.shared.client(), &pod.namespace().unwrap_or_default());
        let volumes = Api::<PersistentVolume>::all(self.shared.client());
        let names: Vec<String> = objects::volumes(pod).filter_map(|volume| objects::claim(pod, volume)).collect();
        let mut bindings = BTreeMap::new();
        for name in names {
            let claim = call("read a claim", claims.get_opt(&name)).await?;
            let volume = match claim.and_then(|claim| claim.spec?.volume_name) {
                Some(volume) => call("read a persistent volume", volumes.get_opt(&volume)).await?,
                None => None,
            };
            let ours = volume.and_then(|volume| volume.spec?.csi).filter(|csi| csi.driver == self.shared.driver());
            bindings.insert(name, ours.map_or(Bound::Other, |csi| Bound::Ours(csi.volume_handle)));
        }
        Ok(bindings)
    }

    async fn perform(&self, node: &Node, step: Step) -> Result<(), Error> {
        let nodes = Api::<Node>::all(self.shared.client());
        let params = PatchParams::default();
        let name = &self.name;
        match step {
            Step::Taint(record) => {
                let patch = Patch::Merge(objects::taint_patch(node, Some(&record)));
                call("taint a node", nodes.patch(name, &params, &patch)).await?;
                self.event(
                    of_node(node),
                    Reason::NodeLost,
                    format!("Tainted {name}: its lease is stale and its mounts are silent"),
                );
            }
            Step::Fence(attachments) => self.fence(node, attachments).await?,
            Step::Delete(pod) => {
                self.delete(&pod).await?;
                self.event(
                    of_pod(&pod),
                    Reason::FailedOver,
                    format!("Deleted pod {} after fencing it on {name}", pod.name),
                );
            }
            Step::Release(volumes) => {
                let patch = Patch::Merge(objects::release_patch(node, self.shared.driver(), &volumes));
                call("release volumes", nodes.patch_status(name, &params, &patch)).await?;
                for volume in volumes {
                    self.event(of_node(node), Reason::VolumeReleased, format!("Released volume {volume} from {name}"));
                }
            }
            Step::Untaint => {
                let patch = Patch::Merge(objects::taint_patch(node, None));
                call("untaint a node", nodes.patch(name, &params, &patch)).await?;
                self.event(
                    of_node(node),
                    Reason::NodeReturned,
                    format!("Removed the taint: {name} renews its lease again"),
                );
            }
        }
        Ok(())
    }

    /// Force-deletes a pod. One that outlasts this is ended first, because no later read would show a deleted pod.
    async fn delete(&self, pod: &Pod) -> Result<(), Error> {
        let pods = Api::<core::Pod>::namespaced(self.shared.client(), &pod.namespace);
        if pod.has_finalizer {
            let patch = Patch::Strategic(objects::failure_patch(pod, &self.name, &Timestamp::now().to_string()));
            call("mark a pod as failed", pods.patch_status(&pod.name, &PatchParams::default(), &patch)).await?;
        }
        let preconditions = Some(Preconditions { uid: Some(pod.uid.clone()), resource_version: None });
        let force = DeleteParams { grace_period_seconds: Some(0), preconditions, ..DeleteParams::default() };
        match call("delete a pod", pods.delete(&pod.name, &force)).await {
            // Its controller may have removed the failed pod already.
            Err(error) if pod.has_finalizer && error.is_outdated() => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    /// Fences attachments side by side, and waits until every storage node refuses their mounts.
    async fn fence(&self, node: &Node, attachments: Generations) -> Result<(), Error> {
        let mut fences = JoinSet::new();
        for (volume, generation) in attachments {
            let volumes = self.volumes.clone();
            fences.spawn(async move { volumes.detach_generation(&volume, generation).await.map(|()| volume) });
        }
        let mut result = Ok(());
        for fenced in fences.join_all().await {
            match fenced {
                Ok(volume) => {
                    self.event(of_node(node), Reason::VolumeFenced, format!("Fenced volume {volume} on {}", self.name))
                }
                Err(error) => result = Err(error.into()),
            }
        }
        result
    }

    /// Says once why a lost node's pods are not moved.
    fn report_inaction(&mut self, verdict: NodeVerdict, node: &Node, state: &NodeState) {
        if verdict == NodeVerdict::LostAmongMany && self.reported.insert(node.uid().unwrap_or_default()) {
            let message = format!("Not moving the pods of {}: half of the nodes or more look lost", self.name);
            self.event(of_node(node), Reason::FailoverSuspended, message);
        }
        for (pod, reason) in plan::left_behind(&state.pods) {
            if verdict == NodeVerdict::Lost && self.reported.insert(pod.uid.clone()) {
                let message = format!("Not moving pod {} off the lost node {}: {reason}", pod.name, self.name);
                self.event(of_pod(pod), Reason::FailoverSkipped, message);
            }
        }
    }

    /// Logs a message and posts it in the background. A failover never waits for its events.
    fn event(&self, about: Value, reason: Reason, message: String) {
        let kind = if reason == Reason::NodeReturned { "Normal" } else { "Warning" };
        let reason = reason.name();
        tracing::info!(node = self.name, reason, "{message}");
        let events = Api::<Event>::namespaced(self.shared.client(), about["namespace"].as_str().unwrap_or("default"));
        let now = Timestamp::now().to_string();
        let event = json!({
            "metadata": { "generateName": "holdfast-failover-" },
            "involvedObject": about,
            "type": kind,
            "reason": reason,
            "message": message,
            "source": { "component": "holdfast-failover-controller" },
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        let event: Event = serde_json::from_value(event).expect("these are the fields of an event");
        tokio::spawn(async move {
            if let Err(error) = call("post an event", events.create(&PostParams::default(), &event)).await {
                tracing::warn!(%error, reason, "an event is lost");
            }
        });
    }
}

fn of_node(node: &Node) -> Value {
    json!({ "apiVersion": "v1", "kind": "Node", "name": node.name_any(), "uid": node.uid() })
}

fn of_pod(pod: &Pod) -> Value {
    json!({ "apiVersion": "v1", "kind": "Pod", "namespace": pod.namespace, "name": pod.name, "uid": pod.uid })
}

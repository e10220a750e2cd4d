//! Chooses the next steps for one node from its present state. Pure, and without memory.
//!
//! ```text
//! taint and record ──▶ fence ──▶ delete the pods ──▶ release the volumes ··· the node returns ──▶ untaint
//! ```
//!
//! The caller reads the state again after each batch of steps, so a step never relies on an earlier one's success.
//!
//! Invariants:
//! * An attachment is fenced only if it is on record in the Node, and all pods that use it may move.
//! * A pod is deleted, and a volume released, only while the node has no attachment of its volumes.
//! * A pod whose mount was fenced is deleted even if its node returns, because that mount never works again. An
//!   operator who removes the taint ends the failover, and this duty with it.

use crate::detector::NodeVerdict;
use std::collections::{BTreeMap, BTreeSet};

/// Generations of attachments, by volume.
pub(crate) type Generations = BTreeMap<String, u64>;

/// A pod that uses claims of this driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) volumes: BTreeSet<String>,
    /// Why it may not be moved.
    pub(crate) stays: Option<String>,
    /// Whether a finalizer keeps it in the API after its deletion, as a Job's does.
    pub(crate) has_finalizer: bool,
}

/// A node's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeState {
    pub(crate) tainted: bool,
    /// The attachments that a failover set out to fence. `None` outside a failover.
    pub(crate) record: Option<Generations>,
    pub(crate) pods: Vec<Pod>,
    /// The attachments whose fence is not complete.
    pub(crate) attached: Generations,
    /// Those of them whose fence has begun.
    pub(crate) ending: BTreeSet<String>,
    /// The volumes that the kubelet last reported as mounted. Kubernetes does not detach these.
    pub(crate) in_use: BTreeSet<String>,
}

/// One action on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Set the taint and this record, atomically.
    Taint(Generations),
    Fence(Generations),
    Delete(Pod),
    /// Remove these from the volumes in use.
    Release(BTreeSet<String>),
    /// Remove the taint and the record.
    Untaint,
}

/// The steps that are safe now. They are independent of each other.
pub(crate) fn next_steps(verdict: NodeVerdict, node: &NodeState) -> Vec<Step> {
    let pinned = pinned(&node.pods);
    let chosen: BTreeSet<&String> = match verdict {
        NodeVerdict::Unknown | NodeVerdict::LostAmongMany => return Vec::new(),
        NodeVerdict::Lost => node.pods.iter().flat_map(|pod| &pod.volumes).chain(&node.in_use).collect(),
        NodeVerdict::Alive | NodeVerdict::Working => with_neighbours(&node.pods, broken(node)),
    };
    let chosen: BTreeSet<&String> = chosen.difference(&pinned).copied().collect();
    let mut fences = node.attached.clone();
    fences.retain(|volume, _| chosen.contains(volume));
    // An earlier entry wins: it shows that the pod's mount is of a generation that has been fenced.
    let mut record = fences.clone();
    record.extend(recorded(node).map(|(volume, generation)| (volume.clone(), *generation)));
    let is_recorded = node.tainted && node.record.as_ref() == Some(&record);
    if !is_recorded && (verdict == NodeVerdict::Lost || !chosen.is_empty()) {
        return vec![Step::Taint(record)];
    }

    let is_fenced = |volume: &String| !node.attached.contains_key(volume);
    let is_ready = |pod: &&Pod| pod.volumes.iter().all(|volume| chosen.contains(volume) && is_fenced(volume));
    let mut steps: Vec<Step> = node.pods.iter().filter(is_ready).cloned().map(Step::Delete).collect();
    // A live kubelet reports its volumes itself.
    if verdict != NodeVerdict::Alive && node.record.is_some() {
        let is_free = |volume: &&String| is_fenced(volume) && !is_used(&node.pods, volume);
        let free: BTreeSet<String> = node.in_use.iter().filter(is_free).cloned().collect();
        steps.extend((!free.is_empty()).then_some(Step::Release(free)));
    }
    steps.extend((!fences.is_empty()).then_some(Step::Fence(fences)));
    if steps.is_empty() && verdict == NodeVerdict::Alive && (node.tainted || node.record.is_some()) {
        steps.push(Step::Untaint);
    }
    steps
}

/// The pods that a failover leaves on their node, each with the reason.
pub(crate) fn left_behind(pods: &[Pod]) -> impl Iterator<Item = (&Pod, &str)> {
    let pinned = pinned(pods);
    let left = pods.iter().filter(move |pod| pod.volumes.iter().any(|volume| pinned.contains(volume)));
    left.map(|pod| (pod, pod.stays.as_deref().unwrap_or("it shares a volume with a pod that stays")))
}

fn is_used(pods: &[Pod], volume: &String) -> bool {
    pods.iter().any(|pod| pod.volumes.contains(volume))
}

/// The volumes that must not be fenced.
fn pinned(pods: &[Pod]) -> BTreeSet<&String> {
    with_neighbours(pods, pods.iter().filter(|pod| pod.stays.is_some()).flat_map(|pod| &pod.volumes).collect())
}

/// The record of the present failover. A record without the taint is outdated: new pods may have landed on the node.
fn recorded(node: &NodeState) -> impl Iterator<Item = (&String, &u64)> {
    node.record.as_ref().filter(|_| node.tainted).into_iter().flatten()
}

/// The volumes whose recorded attachment has been fenced under a pod that is still there.
fn broken(node: &NodeState) -> BTreeSet<&String> {
    let is_intact = |volume: &String, generation: &u64| {
        node.attached.get(volume) == Some(generation) && !node.ending.contains(volume)
    };
    let fenced = recorded(node).filter(|(volume, generation)| !is_intact(volume, generation));
    fenced.map(|(volume, _)| volume).filter(|volume| is_used(&node.pods, volume)).collect()
}

/// Adds all volumes that pods connect to these. A pod moves with all of its volumes or not at all.
fn with_neighbours<'a>(pods: &'a [Pod], mut volumes: BTreeSet<&'a String>) -> BTreeSet<&'a String> {
    loop {
        let before = volumes.len();
        for pod in pods {
            if pod.volumes.iter().any(|volume| volumes.contains(volume)) {
                volumes.extend(&pod.volumes);
            }
        }
        if volumes.len() == before {
            return volumes;
        }
    }
}

#[cfg(test)]
mod tests;

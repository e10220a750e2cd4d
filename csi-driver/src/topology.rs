//! The topology that a node reports, and the requirements that the controller accepts.
//!
//! Volumes report none: every node reaches them, and an autoscaler starts no node for a label that it does not know.
//! But the PersistentVolumes of releases up to 0.3.0 demand the label `topology.holdfast.io/cluster`, so nodes report it.
//!
//! The kubelet copies a topology into the Node's labels, never removes them, and refuses a plugin that reports another
//! value. A node whose label belongs to another cluster therefore reports a key that contains the cluster's id. It needs
//! some key, because the provisioner creates no volume for a selected node without one.

use crate::proto::{Topology, TopologyRequirement};
use std::collections::{BTreeMap, HashMap};

/// The start of all keys that belong to Holdfast.
pub const PREFIX: &str = "topology.holdfast.io/";
/// The key whose value is the cluster's id.
pub(crate) const CLUSTER: &str = "topology.holdfast.io/cluster";
/// The key of a node's zone. It is the label that Kubernetes uses, so nodes get no second one.
const ZONE: &str = "topology.kubernetes.io/zone";

/// Whether the kubelet of a Node with these labels would accept this cluster's id in the cluster label.
pub fn accepts_cluster_label(labels: &BTreeMap<String, String>, cluster: &str) -> bool {
    labels.get(CLUSTER).is_none_or(|value| value == cluster)
}

/// The topology of a node.
pub(crate) fn of_node(cluster: &str, has_cluster_label: bool, zone: Option<&str>) -> Topology {
    let (key, value) =
        if has_cluster_label { (CLUSTER.to_owned(), cluster) } else { (format!("{PREFIX}{cluster}"), "true") };
    let mut segments = HashMap::from([(key, value.to_owned())]);
    segments.extend(zone.map(|zone| (ZONE.to_owned(), zone.to_owned())));
    Topology { segments }
}

fn is_within(topology: &Topology, cluster: &str) -> bool {
    topology.segments.get(CLUSTER).is_none_or(|value| value == cluster)
}

/// Whether this cluster satisfies a topology requirement.
pub(crate) fn reaches(wanted: Option<&TopologyRequirement>, cluster: &str) -> bool {
    wanted.is_none_or(|wanted| {
        wanted.requisite.is_empty() || wanted.requisite.iter().any(|topology| is_within(topology, cluster))
    })
}

/// Whether volumes are reachable from a topology.
pub(crate) fn reaches_from(place: Option<&Topology>, cluster: &str) -> bool {
    place.is_none_or(|place| is_within(place, cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_accessible_from_its_cluster() {
        let requirement = |places: &[&str]| TopologyRequirement {
            requisite: places.iter().map(|cluster| of_node(cluster, true, None)).collect(),
            preferred: Vec::new(),
        };
        assert!(reaches(None, "c") && reaches(Some(&requirement(&[])), "c"));
        assert!(reaches(Some(&requirement(&["d", "c"])), "c"));
        assert!(!reaches(Some(&requirement(&["d"])), "c"));
        assert!(reaches_from(Some(&of_node("c", true, Some("a"))), "c"), "a volume is reachable from every zone");
        assert!(reaches_from(Some(&of_node("c", false, None)), "c"), "and without the cluster label");
        assert!(reaches_from(None, "c") && !reaches_from(Some(&of_node("d", true, None)), "c"));
    }
}

//! The node registry. A node plugin registers its id at startup, and attaching checks it. This tells a misspelt node
//! from one that is down, without heartbeats.
//!
//! The ids are labels of internal volumes without data. Each holds about 200, and `.nodes-1`, `.nodes-2` ... are
//! created as needed. An autoscaler keeps making new names, so a new node takes the first of these places:
//!
//! 1. free space, which [`Volumes::forget_nodes`] makes when an orchestrator has deleted nodes;
//! 2. that of nodes whose plugins have stopped, which count as registered until then;
//! 3. a new volume;
//! 4. that of any other node, once there are [`VOLUMES_MAX`] volumes.
//!
//! Losing an entry is harmless to a node that runs: its credential vouches for it, or its plugin registers again.

use crate::cluster::{Cluster, Refusal};
use crate::error::VolumeError;
use crate::ledger::digest;
use crate::lifecycle::Volumes;
use crate::spec::NODES_PREFIX;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{LABELS_BYTES_MAX, Labels, Limits, VolumeFacts, labels_bytes};
use std::collections::BTreeSet;

/// The most registry volumes: enough for twice the nodes that Kubernetes supports at one time.
const VOLUMES_MAX: u32 = 50;
/// The longest node id in bytes, as in Kubernetes.
const ID_BYTES_MAX: usize = 192;
/// The registry's volumes are never mounted, so they need no limits.
const UNLIMITED: Limits = Limits { bytes: None, inodes: None };
/// The limits that releases up to 0.2.0 gave them. The cluster reports such a volume as full.
const RELEASED_LIMITS: Limits = Limits { bytes: Some(0), inodes: Some(1) };
/// Replaces the first digit of a label's name when the node's plugin stops. So the mark needs no space.
const STOPPED: char = '-';

/// The name of the label of a node whose plugin has stopped.
fn stopped(node: &str) -> String {
    format!("{STOPPED}{}", &digest(node)[1..])
}

fn has(facts: &VolumeFacts, label: &str, node: &str) -> bool {
    facts.labels.get(label).is_some_and(|known| known == node)
}

/// These labels with a node, if it fits. It takes the places of as few others as it needs, among those that `may_go`.
fn with_node(labels: &Labels, node: &str, may_go: fn(&str) -> bool) -> Option<Labels> {
    let own = digest(node);
    // Digests are random, so starting at the node's own spreads the losses evenly.
    let mut others = labels.range(own.clone()..).chain(labels.range(..own.clone())).filter(|(name, _)| may_go(name));
    let mut labels = labels.clone();
    labels.remove(&stopped(node));
    labels.insert(own, node.into());
    while labels_bytes(&labels) > LABELS_BYTES_MAX {
        labels.remove(others.next()?.0);
    }
    Some(labels)
}

/// The volume that takes a node, and its new labels. `None` if the registry needs another volume.
fn place<'a>(volumes: &'a [VolumeFacts], node: &str) -> Option<(&'a VolumeFacts, Labels)> {
    let into =
        |facts: &'a VolumeFacts, may_go: fn(&str) -> bool| Some((facts, with_node(&facts.labels, node, may_go)?));
    let label = stopped(node);
    let former = volumes.iter().filter(|facts| has(facts, &label, node));
    let full = volumes.iter().filter(|_| volumes.len() >= VOLUMES_MAX as usize);
    // A node's digest also chooses the volume in which another loses its place.
    let chosen = usize::from_str_radix(&label[1..5], 16).expect("hexadecimal digits") % VOLUMES_MAX as usize;
    (former.chain(volumes).find_map(|facts| into(facts, |_| false)))
        .or_else(|| volumes.iter().find_map(|facts| into(facts, |name| name.starts_with(STOPPED))))
        .or_else(|| full.skip(chosen).find_map(|facts| into(facts, |_| true)))
}

impl<C: Cluster> Volumes<C> {
    /// A node's id in the registry. It includes the orchestrator, because one host may be a node of several
    /// orchestrators.
    fn full_id(&self, node: &str) -> String {
        format!("{}/{node}", self.driver())
    }

    /// A volume of the registry, if it exists. Lifts its [`RELEASED_LIMITS`].
    async fn registry(&self, name: &str) -> Result<Option<VolumeFacts>, VolumeError> {
        let facts = self.find(name).await?;
        if facts.as_ref().is_some_and(|facts| facts.record.limits() == RELEASED_LIMITS)
            && let Err(refusal) = self.cluster().limit(name, UNLIMITED).await
        {
            tracing::debug!(volume = name, %refusal, "cannot lift the limits of the node registry");
        }
        Ok(facts)
    }

    /// All volumes of the registry, in order.
    async fn registries(&self) -> Result<Vec<VolumeFacts>, VolumeError> {
        let mut all = Vec::new();
        for number in 1..=VOLUMES_MAX {
            let Some(facts) = self.registry(&format!("{NODES_PREFIX}{number}")).await? else { break };
            all.push(facts);
        }
        Ok(all)
    }

    /// Lifts the limits that an earlier release gave the registry's volumes.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn repair_registry(&self) -> Result<(), VolumeError> {
        self.registries().await.map(drop)
    }

    /// Registers a node.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`] for an invalid id.
    pub async fn register_node(&self, node: &str) -> Result<(), VolumeError> {
        let plain = |byte: u8| byte.is_ascii_graphic() && byte != b',';
        if node.is_empty() || node.len() > ID_BYTES_MAX || !node.bytes().all(plain) {
            let reason =
                format!("a node's id has 1 to {ID_BYTES_MAX} printable ASCII characters, no blank and no comma");
            return Err(VolumeError::Invalid { reason });
        }
        let node = &self.full_id(node);
        let label = digest(node);
        loop {
            let volumes = self.registries().await?;
            if volumes.iter().any(|facts| has(facts, &label, node)) {
                return Ok(());
            }
            if let Some((facts, labels)) = place(&volumes, node) {
                if self.cluster().label(facts, labels).await.map_err(|refusal| refusal.about(&facts.record.name))? {
                    return Ok(());
                }
            } else {
                assert!(volumes.len() < VOLUMES_MAX as usize, "a full registry makes room");
                let name = format!("{NODES_PREFIX}{}", volumes.len() + 1);
                match self.cluster().create(&name, UNLIMITED, OpenPolicy::default(), Labels::new()).await {
                    Ok(()) | Err(Refusal::Exists) => {}
                    Err(refusal) => return Err(refusal.about(&name)),
                }
            }
        }
    }

    /// Records that a node's plugin has stopped. The node stays registered until another needs its place.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn retire_node(&self, node: &str) -> Result<(), VolumeError> {
        let node = &self.full_id(node);
        self.change_registry(|labels| {
            if let Some(id) = labels.remove(&digest(node)) {
                labels.insert(stopped(node), id);
            }
        })
        .await
    }

    /// Removes nodes that the orchestrator has deleted.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn forget_nodes(&self, nodes: &BTreeSet<String>) -> Result<(), VolumeError> {
        let ids: BTreeSet<String> = nodes.iter().map(|node| self.full_id(node)).collect();
        self.change_registry(|labels| labels.retain(|_, id| !ids.contains(id))).await
    }

    /// Applies an idempotent change to the labels of each volume of the registry.
    async fn change_registry(&self, change: impl Fn(&mut Labels)) -> Result<(), VolumeError> {
        for mut facts in self.registries().await? {
            let name = facts.record.name.clone();
            loop {
                let mut labels = facts.labels.clone();
                change(&mut labels);
                if labels == facts.labels
                    || self.cluster().label(&facts, labels).await.map_err(|refusal| refusal.about(&name))?
                {
                    break;
                }
                let Some(newer) = self.registry(&name).await? else { break };
                facts = newer;
            }
        }
        Ok(())
    }

    /// Whether a node is registered. A plugin with its node's own credential cannot register, so this does that for it.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn is_node(&self, node: &str) -> Result<bool, VolumeError> {
        let id = &self.full_id(node);
        for number in 1..=VOLUMES_MAX {
            match self.registry(&format!("{NODES_PREFIX}{number}")).await? {
                None => break,
                Some(facts) if has(&facts, &digest(id), id) || has(&facts, &stopped(id), id) => return Ok(true),
                Some(_) => {}
            }
        }
        if !self.publishes() || !self.cluster().has_credential(node).await.map_err(|refusal| refusal.about(""))? {
            return Ok(false);
        }
        self.register_node(node).await.map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeCluster;

    #[tokio::test]
    async fn thousands_of_nodes_can_register() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        assert!(!volumes.is_node("a").await.expect("asked"));
        let id = |n: u32| format!("node-{n:04}.{}", "x".repeat(100));
        for n in 0..1000 {
            volumes.register_node(&id(n)).await.expect("written down");
        }
        volumes.register_node(&id(7)).await.expect("the same again");
        assert!(volumes.is_node(&id(0)).await.expect("asked") && volumes.is_node(&id(999)).await.expect("asked"));
        assert!(!volumes.is_node(&id(1000)).await.expect("asked"));
        let (listed, _) = volumes.list("", 0).await.expect("listed");
        assert!(listed.is_empty(), "they are internal: {listed:?}");
        let others = Volumes::new(volumes.cluster().clone(), "other");
        assert!(!others.is_node(&id(0)).await.expect("asked"), "another orchestrator's nodes are its own");
        for bad in ["", "a b", "a,b", "\u{e4}", &"x".repeat(193)] {
            let refused = volumes.register_node(bad).await;
            assert!(matches!(refused, Err(VolumeError::Invalid { .. })), "{bad}");
        }
    }

    /// An id so long that a volume holds few of them.
    fn long_id(number: u32) -> String {
        format!("{number:0>ID_BYTES_MAX$}")
    }

    #[tokio::test]
    async fn new_nodes_take_the_places_of_stopped_ones_only() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        for node in ["runs", "restarted"] {
            volumes.register_node(node).await.expect("written down");
        }
        volumes.retire_node("restarted").await.expect("marked");
        assert!(volumes.is_node("restarted").await.expect("asked"), "it is down, not misspelt");
        volumes.register_node("restarted").await.expect("written down");
        for number in 0..300 {
            volumes.register_node(&long_id(number)).await.expect("written down");
            volumes.retire_node(&long_id(number)).await.expect("marked");
        }
        assert_eq!(volumes.cluster().names(), [".nodes-1"]);
        for node in ["runs", "restarted", &long_id(299)] {
            assert!(volumes.is_node(node).await.expect("asked"), "{node}");
        }
    }

    #[tokio::test]
    async fn deleted_nodes_are_forgotten_by_their_own_orchestrator() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        let others = Volumes::new(volumes.cluster().clone(), "other");
        for (volumes, node) in [(&volumes, "a"), (&volumes, "b"), (&others, "a")] {
            volumes.register_node(node).await.expect("written down");
        }
        volumes.forget_nodes(&["a".to_owned()].into()).await.expect("removed");
        assert!(!volumes.is_node("a").await.expect("asked"));
        assert!(volumes.is_node("b").await.expect("asked") && others.is_node("a").await.expect("asked"));
    }

    #[tokio::test]
    async fn a_registry_that_is_full_of_killed_nodes_takes_new_ones() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        let mut killed = (1000..).map(|number| volumes.full_id(&long_id(number)));
        for number in 1..=VOLUMES_MAX {
            let mut labels = Labels::new();
            while let Some(more) = with_node(&labels, &killed.next().expect("endless"), |_| false) {
                labels = more;
            }
            let name = format!("{NODES_PREFIX}{number}");
            volumes.cluster().create(&name, UNLIMITED, OpenPolicy::default(), labels).await.expect("created");
        }
        for number in 0..20 {
            volumes.register_node(&long_id(number)).await.expect("written down");
            assert!(volumes.is_node(&long_id(number)).await.expect("asked"));
        }
        assert_eq!(volumes.cluster().names().len(), VOLUMES_MAX as usize);
    }

    #[tokio::test]
    async fn the_registry_has_no_limits_that_would_report_it_as_full() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        let limits = async || volumes.find(".nodes-1").await.expect("asked").expect("there").record.limits();
        let downgrade = async || volumes.cluster().limit(".nodes-1", RELEASED_LIMITS).await.expect("set");
        volumes.register_node("a").await.expect("written down");
        assert_eq!(limits().await, UNLIMITED);
        downgrade().await;
        volumes.repair_registry().await.expect("repaired");
        assert_eq!(limits().await, UNLIMITED);
        downgrade().await;
        assert!(volumes.is_node("a").await.expect("asked"));
        assert_eq!(limits().await, UNLIMITED);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_registrations_are_all_recorded() {
        let cluster = FakeCluster::default();
        let many: Vec<_> = (0..40)
            .map(|n| {
                let volumes = Volumes::new(cluster.clone(), "test");
                tokio::spawn(async move { volumes.register_node(&format!("n{n}")).await })
            })
            .collect();
        for one in many {
            one.await.expect("no panic").expect("written down");
        }
        let volumes = Volumes::new(cluster, "test");
        for n in 0..40 {
            assert!(volumes.is_node(&format!("n{n}")).await.expect("asked"), "n{n}");
        }
    }
}

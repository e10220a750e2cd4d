//! The node registry. A node plugin registers its id at startup, and attaching checks it. This tells a misspelt node
//! from one that is down, without heartbeats.
//!
//! The ids are labels of internal volumes without data. Each holds about 200, and `.nodes-1`, `.nodes-2` ... are
//! created as needed. A node that is gone stays registered, which is harmless.

use crate::cluster::{Cluster, Refusal};
use crate::error::VolumeError;
use crate::ledger::digest;
use crate::lifecycle::Volumes;
use crate::spec::NODES_PREFIX;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{LABELS_BYTES_MAX, Labels, Limits, VolumeFacts, labels_bytes};

/// The most registry volumes: enough for twice the nodes that Kubernetes supports.
const VOLUMES_MAX: u32 = 50;
/// The longest node id in bytes, as in Kubernetes.
const ID_BYTES_MAX: usize = 192;
/// The registry's volumes are never mounted, so they need no limits.
const UNLIMITED: Limits = Limits { bytes: None, inodes: None };
/// The limits that releases up to 0.2.0 gave them. The cluster reports such a volume as full.
const RELEASED_LIMITS: Limits = Limits { bytes: Some(0), inodes: Some(1) };

fn has(facts: &VolumeFacts, node: &str) -> bool {
    facts.labels.get(&digest(node)).is_some_and(|known| known == node)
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

    /// Lifts the limits that an earlier release gave the registry's volumes.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn repair_registry(&self) -> Result<(), VolumeError> {
        for number in 1..=VOLUMES_MAX {
            if self.registry(&format!("{NODES_PREFIX}{number}")).await?.is_none() {
                break;
            }
        }
        Ok(())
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
        for number in 1..=VOLUMES_MAX {
            let name = format!("{NODES_PREFIX}{number}");
            // Retry until this volume has the id or is full.
            loop {
                let Some(facts) = self.registry(&name).await? else {
                    match self.cluster().create(&name, UNLIMITED, OpenPolicy::default(), Labels::new()).await {
                        Ok(()) | Err(Refusal::Exists) => continue,
                        Err(refusal) => return Err(refusal.about(&name)),
                    }
                };
                if has(&facts, node) {
                    return Ok(());
                }
                let mut labels = facts.labels.clone();
                labels.insert(digest(node), node.into());
                if labels_bytes(&labels) > LABELS_BYTES_MAX {
                    break;
                }
                let done = self.cluster().label(&facts, labels).await;
                done.map_err(|refusal| refusal.about(&name))?;
            }
        }
        Err(VolumeError::Invalid { reason: "the node registry is full".into() })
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
                Some(facts) if has(&facts, id) => return Ok(true),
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

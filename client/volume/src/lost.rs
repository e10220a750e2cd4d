//! Prunes the inline volumes of a permanently lost node. Normally, only the node that owns an inline volume deletes it.
//!
//! * An operator must declare the node lost, because a partitioned node is just as silent and may return with its pods.
//! * A volume stays if it has a live mount at the check just before its deletion, or is attached after that check.
//! * An old mount that returns between that check and the fence is fenced, and its volume is deleted. At the check it
//!   looks like a mount that will never return, so pruning relies on the operator's declaration.

use crate::cluster::Cluster;
use crate::error::VolumeError;
use crate::ledger::Ledger;
use crate::lifecycle::Volumes;
use holdfast_wire::admin::{SessionState, SessionStatus};
use holdfast_wire::volume::VolumeFacts;

impl<C: Cluster> Volumes<C> {
    /// Fences the mounts of a node's inline volumes and deletes the volumes. Returns each name with its result. A
    /// repeated call handles the rest.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn prune(&self, node: &str) -> Result<Vec<(String, Result<(), VolumeError>)>, VolumeError> {
        let mut pruned = Vec::new();
        for facts in self.inline_of(node).await? {
            pruned.push((facts.record.name.clone(), self.prune_one(&facts).await));
        }
        Ok(pruned)
    }

    /// The orchestrator's ids of a node's inline volumes.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn inline_ids(&self, node: &str) -> Result<Vec<String>, VolumeError> {
        Ok(self.inline_of(node).await?.iter().map(|facts| Ledger::of(facts).asked().to_owned()).collect())
    }

    async fn inline_of(&self, node: &str) -> Result<Vec<VolumeFacts>, VolumeError> {
        let (mut all, _) = self.list("", 0).await?;
        all.retain(|facts| Ledger::of(facts).ephemeral_on() == Some(node));
        Ok(all)
    }

    async fn prune_one(&self, facts: &VolumeFacts) -> Result<(), VolumeError> {
        let name = &facts.record.name;
        // Only the attachments from before the check are ended; a later one keeps the volume.
        let seen = self.attachments(facts)?;
        if let Some(SessionStatus { pid, host, mount_point, .. }) = self.sessions(facts).await?.into_iter().find(lives)
        {
            let by = format!("process {pid} on host {host} has it mounted on {mount_point}, and is still responding");
            return Err(VolumeError::InUse { name: name.clone(), by });
        }
        {
            let _lock = self.lock_volume(name).await?;
            self.detach_all(name, |attached| seen.contains(attached)).await?;
        }
        self.delete(name, &[]).await
    }
}

fn lives(session: &SessionStatus) -> bool {
    match session.state {
        SessionState::Attaching | SessionState::Attached { .. } => true,
        SessionState::Silent { .. } | SessionState::Ending { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attachment::Access;
    use crate::fake::FakeCluster;
    use crate::spec::VolumeSpec;

    #[tokio::test]
    async fn only_a_lost_nodes_inline_volumes_are_deleted() {
        let cluster = FakeCluster::default();
        let volumes = Volumes::new(cluster.clone(), "test");
        for node in ["lost", "other"] {
            volumes.register_node(node).await.expect("written down");
        }
        let mut sessions = Vec::new();
        for (name, ephemeral_on) in [
            ("inline-dead", Some("lost")),
            ("inline-alive", Some("lost")),
            ("inline-unused", Some("lost")),
            ("inline-elsewhere", Some("other")),
            ("claim", None),
        ] {
            let spec = VolumeSpec {
                name: name.into(),
                ephemeral_on: ephemeral_on.map(str::to_owned),
                ..VolumeSpec::default()
            };
            volumes.create(&spec).await.expect("made");
            if name != "inline-unused" {
                let node = ephemeral_on.unwrap_or("lost");
                let attached = volumes.attach(name, node, Access::SingleNodeWriter, false).await.expect("attached");
                sessions.push(cluster.open(name, &attached.instance, attached.generation).expect("mounted"));
            }
        }
        cluster.silence(sessions[0]);
        let pruned = volumes.prune("lost").await.expect("asked");
        let gone: Vec<(&str, bool)> = pruned.iter().map(|(name, done)| (name.as_str(), done.is_ok())).collect();
        assert_eq!(gone, [("inline-alive", false), ("inline-dead", true), ("inline-unused", true)]);
        assert!(sessions[1..].iter().all(|session| cluster.is_open(*session)), "no live mount was fenced");
        assert_eq!(cluster.names(), [".nodes-1", "claim", "inline-alive", "inline-elsewhere"]);
        cluster.silence(sessions[1]);
        let pruned = volumes.prune("lost").await.expect("asked");
        assert!(matches!(&pruned[..], [(name, Ok(()))] if name == "inline-alive"), "{pruned:?}");
        assert!(volumes.prune("lost").await.expect("asked").is_empty());
    }

    #[tokio::test]
    async fn volume_attached_after_the_scan_is_kept() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        volumes.register_node("lost").await.expect("written down");
        let spec = VolumeSpec { name: "inline".into(), ephemeral_on: Some("lost".into()), ..VolumeSpec::default() };
        let seen = volumes.create(&spec).await.expect("made");
        let attached = volumes.attach("inline", "lost", Access::SingleNodeWriter, false).await.expect("it is back");
        let refused = volumes.prune_one(&seen).await;
        assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
        assert_eq!(volumes.attachment("inline", "lost").await.expect("still there"), attached);
    }

    #[tokio::test]
    async fn inline_volumes_are_listed_by_their_requested_ids() {
        let volumes = Volumes::new(FakeCluster::default(), "test");
        for (name, on) in [("csi/1", Some("a")), ("csi/2", Some("b")), ("claim", None)] {
            let spec = VolumeSpec { name: name.into(), ephemeral_on: on.map(str::to_owned), ..VolumeSpec::default() };
            volumes.create(&spec).await.expect("made");
        }
        assert_eq!(volumes.inline_ids("a").await.expect("asked"), ["csi/1"]);
    }
}
